//! RabbitMQ's management HTTP API (ADR 83). It has no state and no permissions of its own.
//!
//! A request becomes calls to the admin API, or broker requests that `amqp::admin` builds. Both run
//! as the caller.
//!
//! ```text
//! backend      what the server provides, and errors
//! admin        calls to the admin API
//! connection   the caller's connection to the broker
//! listing      the query parameters of lists
//! stats        message counts and rates
//! features     feature flags, exchange types and other fixed lists
//! topology     queues, exchanges and bindings
//! messages     publish and get
//! access       virtual hosts, users and limits
//! permissions  the permissions of users, as grants
//! policies     policies and operator policies
//! monitoring   the overview, nodes, health checks, connections, channels and consumers
//! definitions  import and export
//! routes       selects the handler of a request
//! ```

mod access;
mod admin;
mod backend;
mod connection;
mod definitions;
mod features;
mod listing;
mod long_lists;
mod messages;
mod monitoring;
mod permissions;
mod policies;
mod routes;
mod stats;
mod topology;

pub use backend::{ApiError, Backend, BoxFuture, PROTOCOL, Request, Response, ServerState};
pub use definitions::check_definitions;
pub use routes::{handle, import, serves};
