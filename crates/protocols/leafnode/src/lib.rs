//! The leaf node protocol of NATS, as state machines without I/O (ADR 57).
//!
//! A link joins the subjects of two servers. Each side announces the subjects that it has
//! subscribers for, and sends the messages for which the other side has announced some.
//!
//! ```text
//! session        one link, on the hub or on the connecting side
//! announcements  the interest that this server sends
//! subscriptions  the interest of the other server
//! sender         the send queue, its window and the bandwidth limit
//! compression    S2 framing
//! keepalive      the pings of a metered link
//! links          the open links, for services and monitoring
//! options        the settings of a hub and of a remote
//! rules          allow and deny lists
//! ```

mod announced_interest;
mod announcements;
mod compression;
mod keepalive;
mod leaf_links;
mod options;
mod rules;
mod sender;
mod session;
mod subscriptions;

use std::sync::Arc;
use std::time::Duration;

use broker_api::{Now, Peer, Protocol, Session, ShardRouting};
use bytes::{Bytes, BytesMut};
use nats_codec::leaf::{LeafDecoder, LeafOp};

pub use crate::compression::fuzz_compression;
pub use crate::leaf_links::{
    LeafLink, LeafLinkCounters, LeafLinkEvent, LeafLinkTotals, LeafLinks, RemoteStatus,
};
pub use crate::options::{Dialed, LeafLinkEnd, Login, RemoteOptions, Settings};
pub use crate::rules::SubjectRules;
use crate::session::LeafLinkSession;

/// The name of the protocol.
pub const NAME: &str = "leafnode";
/// The time to wait for a leaf node that starts with TLS before INFO is sent in plaintext.
const TLS_FIRST: Duration = Duration::from_millis(50);

/// The leaf node protocol, for the server's registry.
#[derive(Debug)]
pub struct Leafnode(pub Arc<LeafLinks>);

impl Leafnode {
    /// Creates the session of a connection that this server has made to a hub.
    pub fn open_outgoing(&self, now: Now, peer: Peer, dialed: Dialed) -> Box<dyn Session> {
        Box::new(LeafLinkSession::new(now, peer, self.0.clone(), Some(dialed)))
    }
}

impl Protocol for Leafnode {
    fn name(&self) -> &'static str {
        NAME
    }

    fn port(&self) -> u16 {
        0
    }

    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        Some(&[])
    }

    fn tls_first_timeout(&self, _: &broker_api::Node) -> Option<Duration> {
        Some(TLS_FIRST)
    }

    fn shard_routing(&self) -> ShardRouting {
        ShardRouting {
            publishes_directly: true,
            receives_consumer_output: true,
            works_without_home: false,
            is_queue_client: false,
        }
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(LeafLinkSession::new(now, peer, self.0.clone(), None))
    }

    fn open_websocket(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        let mut session = LeafLinkSession::new(now, peer, self.0.clone(), None);
        session.is_websocket = true;
        Box::new(session)
    }
}

/// Returns whether a hub's first line demands TLS, or `None` if the line is not INFO.
pub fn greeting_requires_tls(greeting: &Bytes) -> Option<bool> {
    let limits = nats_codec::Limits::for_client();
    let op = LeafDecoder::default().decode(&mut BytesMut::from(&greeting[..]), &limits).ok()??;
    if let LeafOp::Info(info) = op { Some(info.tls_required) } else { None }
}
