//! The process and its environment: memory, logging, resource usage and the service manager.

pub mod allocator;
pub mod code_pages;
pub mod logging;
pub mod memory_pool;
pub mod process;
pub mod sandbox;
pub mod systemd;
pub mod user_semaphore;

/// The version of the server.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
