//! NATS sessions as pure state machines.
//!
//! ```text
//! session        one connection: operations in, messages out, PING and PONG, timeouts
//! subscriptions  what the client subscribed to, by its sids
//! publish        PUB and HPUB to a publish of the vocabulary
//! deliver        messages to MSG and HMSG
//! field_map      the header block, to and from the parts of a record
//! greeting       what INFO tells
//! ```
//!
//! The whole core protocol of a client connection, without accounts, JWT and JetStream. Absent:
//! sockets, clocks, routing, who gets a message (the broker), and any storage: core NATS messages
//! are live only, and what a stream captures of them is the broker's affair.

mod auth;
mod deliver;
mod field_map;
mod info;
mod publish;
mod session;
mod subscriptions;

use std::time::Duration;

use model::record::Exchange;
use protocol::{Now, Peer, Protocol, Session, SlowReceiver};

use crate::session::NatsSession;

/// Clients that begin with TLS at once do so within this time; others want INFO first.
const TLS_FIRST: Duration = Duration::from_millis(50);

/// NATS, for the server's registry.
#[derive(Debug)]
pub struct Nats {
    /// Where `$...` subjects of NATS clients live, unreachable from other protocols.
    private: Exchange,
}

impl Default for Nats {
    fn default() -> Self {
        Self { private: Exchange::named("nats") }
    }
}

impl Protocol for Nats {
    fn name(&self) -> &'static str {
        "nats"
    }

    fn port(&self) -> u16 {
        4222
    }

    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        Some(&[])
    }

    fn slow_receiver(&self) -> SlowReceiver {
        SlowReceiver::Close
    }

    /// As nats-server does with `handshake_first: auto`.
    fn tls_first_timeout(&self) -> Option<Duration> {
        Some(TLS_FIRST)
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(NatsSession::new(now, peer, self.private.clone()))
    }
}
