//! AMQP 0-9-1 sessions that are compatible with RabbitMQ, as state machines without I/O.
//!
//! ```text
//! session     the connection lifecycle: protocol header, handshake, heartbeats, close
//! handshake   connection.start to connection.open; sasl parses the credentials
//! connection  an open connection: channels, consumers and in-flight publishes
//! dispatch    passes frames and methods to their handlers
//! channel     channel state: incoming content, settings, consumers
//! topology    exchange.* and queue.* methods; bind builds bindings
//! consume     basic.qos, consume, cancel, get
//! stream      the consumers of stream queues
//! publish     basic.publish and returns; confirm batches the confirms; extra_keys reads CC and BCC
//! transaction tx.select, commit, rollback
//! settle      basic.ack, nack, reject, recover; unacked tracks the deliveries
//! deliver     encodes deliveries and basic.get results
//! reply       completes methods when the broker replies
//! exchange    exchange types, predeclared exchanges, binding keys; routing_key escapes bytes
//! arguments   validates and compares x-arguments, and exchange_arguments those of exchanges
//! policy      merges policies into the arguments
//! jms         the defaults of the queues that JMS clients create
//! json        arguments and bindings as JSON; stats reports channels and consumers
//! field_map   converts between properties and record fields
//! dead_letter x-death and delivery count headers
//! rules       the rules that both versions of AMQP share
//! admin       the operations of the HTTP APIs, which have no session
//! error       RabbitMQ's reply codes and texts
//! ```
//!
//! While a method waits for the broker (`connection::PendingMethod`), the connection reads no
//! further input, so replies are always in order. Only publishes are pipelined, and methods that
//! inspect queues wait for them.
//!
//! The broker implements routing and queues.

pub mod admin;
mod arguments;
mod bind;
mod channel;
mod confirm;
mod connection;
mod consume;
mod dead_letter;
mod deliver;
mod dispatch;
mod error;
mod exchange;
mod exchange_arguments;
mod extra_keys;
mod field_map;
mod handshake;
mod jms;
pub mod json;
mod names;
mod policy;
mod publish;
mod reply;
mod routing_key;
pub mod rules;
mod sasl;
mod session;
mod settle;
mod stats;
mod stream;
mod topology;
mod transaction;
mod unacked;

pub use arguments::queue_arguments;
pub use field_map::own_fields;
pub use policy::{check_policy, check_policy_effect, check_policy_key};

use broker_api::{Declare, Message, Now, Peer, Protocol, Session, ShardRouting};
use bytes::Bytes;

use crate::session::AmqpSession;

/// The AMQP 0-9-1 protocol, for the server's registry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Amqp;

impl Protocol for Amqp {
    fn name(&self) -> &'static str {
        "amqp"
    }

    fn port(&self) -> u16 {
        5672
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(AmqpSession::new(now, peer))
    }

    fn message_fields(&self, record: &model::record::Record) -> Vec<(&'static str, String)> {
        own_fields(record)
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn shard_routing(&self) -> ShardRouting {
        ShardRouting { is_queue_client: true, ..ShardRouting::default() }
    }

    fn builtins(&self) -> Vec<Declare> {
        exchange::builtins()
    }

    fn apply_policies(
        &self,
        declared: &Declare,
        matching: &[&broker_api::ResourcePolicy],
    ) -> Option<broker_api::AppliedPolicies> {
        policy::apply(declared, matching)
    }

    fn routing_headers(&self, message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
        dead_letter::routing_headers(message)
    }

    fn extra_addresses(&self, message: &Message) -> Vec<model::record::Address> {
        extra_keys::of_message(message)
    }
}

/// Builds the record of a message that another broker has delivered.
pub fn to_record(
    properties: &amqp_codec::Properties,
    body: Bytes,
    unix_ms: i64,
) -> model::record::Record {
    field_map::to_record(properties, body, unix_ms)
}

/// Returns the properties with which a message is published to another broker.
pub fn to_properties(message: &Message, unix_ms: i64) -> amqp_codec::Properties {
    field_map::properties(message, unix_ms)
}
