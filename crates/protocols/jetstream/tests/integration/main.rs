//! Scripted tests of the JetStream API, through a NATS session on a server without sockets.
//!
//! JSON is written with single quotes and without its outer braces. The error codes are those of
//! nats-server, and every test starts at 2027-01-15T08:00:00Z.
#![cfg(target_os = "linux")]

mod api;
mod batches;
mod buckets;
mod calls;
mod client;
mod consumer_config;
mod consumers;
mod held_acks;
mod messages;
mod publish;
mod sources;
mod stream_config;
mod streams;
mod transfers;
