//! RocketMQ's gRPC and remoting protocols: two front ends on one core (ADR 84).
//!
//! ```text
//! grpc  remoting       the front ends, which convert requests and responses
//! session              passes the driver's inputs to the tasks of a connection
//! produce transaction  normal, FIFO, delayed and transactional messages
//! pull  pop            consumption by offset, and with individual acknowledgements
//! positions  search    the position of a group in a queue, and queries for messages
//! deliveries           the counts of the messages that groups receive
//! inbox leases events  the deliveries, invisible messages and callbacks of a connection
//! waits                the waits of a connection for a message in any queue
//! registrations        the memberships and producers of a connection
//! topic message filter streams as topics, records as messages, tag and SQL92 filters
//! groups  commands     the administration of groups, and the commands for the coordinator
//! dead_letters         the origin of a dead letter, and the copy that sends it again
//! coordinator          groups, members, locks, offsets and the index of transactions
//! client  connection   the authentication, caches, requests and timers of a connection
//! ```
//!
//! This crate performs no I/O and starts no runtime.

mod client;
mod commands;
mod connection;
mod coordinator;
mod dead_letters;
mod deliveries;
mod error;
mod events;
mod filter;
pub mod groups;
mod grpc;
mod inbox;
mod leases;
mod message;
mod pop;
mod positions;
mod produce;
mod pull;
mod registrations;
mod remoting;
mod search;
mod session;
mod shared;
mod topic;
mod transaction;
mod waits;

pub use connection::BrokerConnection;
pub use dead_letters::DeadLetter;
pub use error::{Argument, Error, ErrorKind};
pub use grpc::Grpc;
pub use positions::METADATA as CONSUMER_METADATA;
pub use remoting::Remoting;
pub use shared::{Settings, Shared};
pub use topic::{renamed_topic, topic_of, topic_of_stream};

/// The name of the only broker in routes. Clients store offsets under it, so it never changes.
const BROKER_NAME: &str = "robustmq";
