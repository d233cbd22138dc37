//! NATS sessions as state machines without I/O.
//!
//! ```text
//! session        a connection: operations, PING and PONG, timeouts
//! subscriptions  the client's subscriptions, by sid
//! publish        converts PUB and HPUB to publish requests
//! deliver        encodes deliveries as MSG and HMSG
//! field_map      converts between headers and record fields
//! link           the conversions that links to other servers share
//! imports        converts the messages that cross between tenants
//! info           builds INFO
//! system         the calls for `$SYS` requests and message traces
//! activity       counts messages for monitoring
//! auth           extracts the credentials from CONNECT
//! user_limits    the limits of a user JWT, and its permission to answer requests
//! ```
//!
//! This crate implements the core client protocol. The broker
//! does the routing. Core NATS messages are transient unless a stream captures their subject. With
//! the feature `jetstream`, a session also serves the JetStream API through the crate of that name.
//! With the feature `mq9`, it forwards requests below `$mq9.AI.` to that service.

mod activity;
mod auth;
mod deliver;
mod field_map;
#[cfg(feature = "jetstream")]
pub mod imports;
mod info;
pub mod leaf_link;
mod publish;
mod session;
mod subscriptions;
#[cfg(feature = "jetstream")]
pub mod system;
mod user_limits;

use std::time::Duration;

use broker_api::{Now, Peer, Protocol, Session, SlowReceiver};
#[cfg(feature = "jetstream")]
pub use jetstream::{StreamName, is_client_consumer};
#[cfg(feature = "jetstream")]
pub use jetstream::{admin, key_value, monitoring, objects};
use model::record::Exchange;
pub use nats_codec::NATS_SERVER_VERSION;

#[cfg(feature = "jetstream")]
pub use crate::field_map::{read as read_headers, record_block};
pub use crate::info::account_name;
use crate::session::NatsSession;
pub use crate::user_limits::UserLimits;

/// The NATS protocol, for the server's registry.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Nats {
    /// The exchange for NATS subjects that start with `$`. Other protocols cannot reach it.
    #[default(Exchange::named("nats"))]
    private: Exchange,
}

impl Protocol for Nats {
    fn name(&self) -> &'static str {
        "nats"
    }

    fn port(&self) -> u16 {
        4222
    }

    fn shard_routing(&self) -> broker_api::ShardRouting {
        broker_api::ShardRouting {
            publishes_directly: true,
            receives_consumer_output: true,
            works_without_home: true,
            is_queue_client: false,
        }
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        Some(&[])
    }

    fn slow_receiver(&self) -> SlowReceiver {
        SlowReceiver::Close
    }

    fn tls_first_timeout(&self, node: &broker_api::Node) -> Option<Duration> {
        Some(node.tls_first_timeout)
    }

    #[cfg(feature = "jetstream")]
    fn envelope_size(&self, message: &broker_api::Message, unix_ms: i64) -> Option<usize> {
        let envelope = message.envelope.as_deref()?;
        let own = field_map::block(message, unix_ms);
        Some(jetstream::output_size(envelope, &message.record, own))
    }

    #[cfg(feature = "jetstream")]
    fn consumer_advisory(
        &self,
        event: &broker_api::ConsumerAdvisory,
        id: [u8; 16],
        unix_ms: i64,
    ) -> Option<broker_api::Publish> {
        jetstream::consumer_advisory(event, id, unix_ms, &self.private)
    }

    #[cfg(feature = "jetstream")]
    fn never_expires(&self, record: &model::record::Record) -> bool {
        jetstream::never_expires(record)
    }

    #[cfg(feature = "jetstream")]
    fn republished(
        &self,
        origin: &broker_api::RecordOrigin<'_>,
        record: &model::record::Record,
    ) -> Option<model::record::Record> {
        Some(jetstream::republished(origin, record))
    }

    #[cfg(feature = "jetstream")]
    fn schedule(
        &self,
        subject: &model::subject::Subject,
        record: &model::record::Record,
    ) -> Option<broker_api::ScheduleRecord> {
        jetstream::read_schedule(subject, record, &self.private)
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(NatsSession::new(now, peer, self.private.clone()))
    }

    fn open_websocket(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        let mut session = NatsSession::new(now, peer, self.private.clone());
        session.is_websocket = true;
        Box::new(session)
    }
}
