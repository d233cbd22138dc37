//! The JetStream API of NATS, as a translation to the broker API (ADR 51).
//!
//! A NATS session passes the messages for `$JS.API`, `$JS.ACK` and `$JS.FC` to its [`JetStream`].
//! A handler turns each one into broker requests, which the broker authorizes with the permissions
//! of the connection, and turns the replies into a response. This crate stores nothing.
//!
//! ```text
//! api        dispatches requests by subject, and tracks the calls in flight
//! account    $JS.API.INFO
//! streams    $JS.API.STREAM
//! messages   $JS.API.STREAM.MSG and $JS.API.DIRECT.GET
//! publish    the headers and the acknowledgement of a published message
//! held_acks  the acknowledgements that wait for the reply of a service
//! ingest     atomic batches, fast batches and counters
//! transfers  snapshots and restores
//! archive    the formats of snapshots
//! consumers  $JS.API.CONSUMER, $JS.ACK and $JS.FC
//! schedule   scheduled messages
//! domain     the subjects of a JetStream domain
//! advisory   $JS.EVENT.ADVISORY
//! objects    the layout of an object store, for the HTTP API
//! key_value  the layout of a key-value bucket, for the HTTP API
//! admin      the operations of the HTTP API on consumers and buckets
//! monitoring the descriptions in /jsz
//! call       the input and output of a handler
//! task       runs the handlers that are written as `async fn`
//! name       stream names and sequence numbers
//! json       request parsing, times and durations
//! error      nats-server's error codes
//! ```

mod account;
pub mod admin;
mod advisory;
mod api;
mod archive;
mod call;
mod cluster;
mod consumers;
mod domain;
mod error;
mod held_acks;
mod ingest;
mod json;
pub mod key_value;
mod messages;
pub mod monitoring;
mod name;
pub mod objects;
mod publish;
mod schedule;
mod streams;
mod task;
mod transfers;

pub use api::JetStream;
pub use archive::{ArchiveEntry, ArchiveReader, EntryLimits};
pub use call::{Connection, Response};
pub use consumers::config::is_client_consumer;
pub use consumers::output::{consumer_advisory, output_headers, output_size, write_reply_subject};
pub use domain::{domain_alias, domain_interest};
pub use error::{ApiError, ErrorCode};
pub use held_acks::HeldAcks;
pub use ingest::IncomingMessage;
pub use json::{Timestamp, nanos_to_ms, parse_filter};
pub use name::{StreamName, offset, sequence};
pub use publish::{PublishAck, PublishHeaders, never_expires, without_headers};
pub use schedule::read_schedule;
pub use streams::mapping::republished;

/// The level of the JetStream API that is reported to clients (NATS ADR-44).
pub const API_LEVEL: u32 = 5;
/// The request header that adds the fields `epochs`, `lost_offsets`, `skipped_offsets` and `gap_mark`
/// to stream info (ADRs 111 and 122). nats-server ignores an unknown header, whereas it rejects
/// an unknown field of the body.
pub const EPOCHS_HEADER: &str = "Robust-Epochs";
