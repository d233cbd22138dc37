//! AMQP 1.0 with RabbitMQ's addresses and the JMS mapping, as state machines without I/O.
//!
//! ```text
//! lifecycle    protocol headers, SASL, open, heartbeats and close
//! connection   an open connection: passes frames and replies to their handlers
//! session      the windows, transfers and unsettled deliveries of an AMQP session
//! link         attach and detach
//! address      the syntax of addresses
//! target       finds the node that a client publishes to
//! source       finds the queue that a client consumes from; subscription creates those of topics
//! filter       the filters of a source; selector_fields has the values that a JMS selector tests
//! publish      incoming messages, their outcomes and the credit of publishers
//! consume      outgoing messages, their outcomes, credit and drain
//! transaction  the coordinator of local transactions
//! management   RabbitMQ's management over AMQP
//! message      converts between messages and records; fields converts their values
//! stats        reports sessions and consumers
//! error        error conditions
//! ```
//!
//! A frame that needs the broker, such as an attach, runs as a task, and the connection reads no
//! further input meanwhile. Publishes, settlements and credit are pipelined.
//!
//! The rules for queues and exchanges are those of the crate `amqp`.

mod address;
mod connection;
mod consume;
mod error;
mod fields;
mod filter;
mod lifecycle;
mod link;
mod management;
mod message;
mod publish;
mod selector_fields;
mod session;
mod source;
mod stats;
mod subscription;
mod target;
#[cfg(test)]
mod tests;
mod transaction;

use amqp10_codec::frame::{AMQP_HEADER, SASL_HEADER};
use broker_api::{Message, Node, Now, Peer, Protocol, Session};
use model::record::Record;

/// The AMQP 1.0 protocol, which shares the listeners and the settings of AMQP 0-9-1.
#[derive(Clone, Copy, Debug, Default)]
pub struct Amqp10;

impl Protocol for Amqp10 {
    fn name(&self) -> &'static str {
        amqp::Amqp.name()
    }

    fn port(&self) -> u16 {
        amqp::Amqp.port()
    }

    fn headers(&self) -> &'static [&'static [u8]] {
        &[SASL_HEADER, AMQP_HEADER]
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(lifecycle::Lifecycle::new(now, peer))
    }

    fn message_fields(&self, record: &Record) -> Vec<(&'static str, String)> {
        message::own_fields(record)
    }

    fn selector_fields(&self, message: &Message) -> Option<selector::Fields> {
        Some(selector_fields::of(message))
    }

    fn message_group<'a>(&self, message: &'a Message) -> Option<&'a [u8]> {
        message::group(&message.record)
    }

    fn counters(&self, node: &Node) -> Vec<broker_api::ProtocolCounter> {
        let help = "AMQP 1.0 outcomes whose message annotations were not stored.";
        let value = node.channel_totals.discarded_annotations.get();
        vec![broker_api::ProtocolCounter { name: "amqp_discarded_annotations_total", help, value }]
    }
}
