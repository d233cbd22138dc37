//! Exports and imports of subjects between tenants, as between the accounts of nats-server (ADR 130).
//!
//! ```text
//! rules      the declarations of exports and imports
//! mapping    the subjects of an import in its two tenants
//! resolve    decides which imports are permitted
//! status     the state and the counters of an import
//! backlog    the messages that wait for an import
//! responses  the requests that wait for a response
//! forwarder  the task of one import
//! registry   the current imports of a server
//! ```

mod backlog;
mod forwarder;
mod mapping;
mod registry;
mod resolve;
mod responses;
mod rules;
mod status;

pub use registry::{Registry, Source};
pub use resolve::{Rejection, check};
pub use rules::{Export, Import, Kind, ResponseType, Rules};
