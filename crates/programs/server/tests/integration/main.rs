//! Integration tests of the server and the driver, over real sockets and files.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod binary;
mod certificates;
mod config;
mod driver;
#[cfg(feature = "standard")]
mod embedded;
mod fake_protocol;
#[cfg(feature = "standard")]
mod fuzz_seeds;
mod http;
mod lifecycle;
#[cfg(feature = "standard")]
mod openapi;
mod proxy;
#[cfg(feature = "standard")]
mod quic;
mod tls;
mod websocket;
