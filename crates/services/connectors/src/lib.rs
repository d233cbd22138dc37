//! Connectors: sinks that send records to other systems, and sources that receive them (ADR 63).
//!
//! ```text
//! definition  the settings of a connector
//! tls         certificates for outgoing connections
//! transport   outgoing connections
//! hops        loop prevention
//! connector_client
//!             the local side of a running connector
//! sink        the loop of every sink
//! source      the loop of every source
//! mqtt, kafka, amqp, webhook
//!             one remote system each
//! connector   starts, pauses and resumes a connector
//! ```
//!
//! To add a connector, implement `Sink` or `Source` in a new module and add a variant to [`Kind`].

mod amqp;
mod connector;
mod connector_client;
mod definition;
mod hops;
mod kafka;
mod losses;
mod mqtt;
mod sink;
mod source;
mod tls;
mod transport;
mod webhook;

pub use connector::Connector;
pub use definition::{Definition, Kind, Login, Mechanism, Remote, WebhookFormat};
pub use tls::TlsSettings;
