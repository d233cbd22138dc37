//! Mirrors, sources and edge sync between servers without sockets.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a helper fails its test with a panic")]

mod buffer_sources;
mod downloads;
mod fleet;
mod harness;
mod replies;
mod restores;
mod sources;
mod uploads;
