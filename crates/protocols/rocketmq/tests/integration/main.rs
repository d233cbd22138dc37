//! Scripted clients of both RocketMQ protocols against a server without sockets.
//!
//! Unless a test names others, it uses queue 0 of the topic `orders`, and the group `billing`.

#![cfg(target_os = "linux")]
#![expect(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "tests panic on unexpected values and export nothing"
)]

mod access;
mod administration;
mod codes;
mod connections;
mod groups;
mod grpc_client;
mod grpc_producers;
mod members;
mod pop;
mod positions;
mod producers;
mod pulls;
mod remoting_client;
mod server;
mod statistics;
mod transactions;
