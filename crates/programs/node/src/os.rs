//! The process and its environment: memory, logging, resource usage and the service manager.

pub mod code_pages;
pub mod logging;
pub mod memory_pool;
pub mod process;
pub mod sandbox;
pub mod systemd;
pub mod user_semaphore;

/// The version of the server.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// `true` in the builds of `make run` and `make test`, which optimize only the message path (ADR 97).
pub const IS_QUICK_BUILD: bool = cfg!(quick_build);

/// The version for people to read, with a note if this is the quick build.
pub const VERSION_TEXT: &str = if IS_QUICK_BUILD {
    concat!(env!("CARGO_PKG_VERSION"), " (quick build; use `make build` for production)")
} else {
    VERSION
};
