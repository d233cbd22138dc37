//! Session tests in which the test acts as both the client and the broker.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod alter;
mod client;
mod every_version;
mod groups;
mod hostile;
mod order;
mod producers;
mod read_replicas;
mod records;
mod security;
mod topics;
