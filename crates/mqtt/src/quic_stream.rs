//! A further stream of a connection over QUIC, as EMQX's clients use them: it begins with any packet but
//! CONNECT, and its client is the one that the first stream let in.
//!
//! Below it is a session of its own, which forgets everything with the stream: packet identifiers,
//! subscriptions and what is delivered for them are the stream's. It is opened by the first stream's
//! CONNECT, and its CONNACK is kept from the client. A stream that begins with a CONNECT is a connection
//! like any other.

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use mqtt_codec::{Limits, Version, decode, decode_connect};
use protocol::{Close, Input, Now, Outbox, Peer, Request};

use crate::Session;
use crate::rewrite::RewriteRules;

/// A CONNACK's first byte.
const CONNACK: u8 = 0x20;

/// The kind of packet that opens a connection, in the upper half of its first byte.
const CONNECT: u8 = 1;

/// See the module's text.
#[derive(Debug)]
pub(crate) struct DataStreamSession {
    session: Session,
    /// Tells the sessions of one client apart.
    seed: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Nothing has come.
    AwaitingData(Box<StreamOrigin>),
    /// The session is asked for.
    Attaching(Version),
    /// The client speaks to the session itself.
    Established,
}

#[derive(Debug)]
struct StreamOrigin {
    /// What the first stream began with.
    first: Bytes,
    rules: RewriteRules,
    peer: Peer,
}

/// What is done unasked for a client, and told of its connection, is done once: for the first stream.
fn disable_first_stream_hooks(peer: &mut Peer) {
    let node = Arc::make_mut(&mut peer.node);
    node.auto_subscribe.clear();
    node.clients.events.retain(|event| !matches!(event.as_str(), "connected" | "disconnected"));
}

impl DataStreamSession {
    /// A stream that has said nothing yet.
    pub(crate) fn new(rules: RewriteRules, now: Now, peer: Peer, first: Bytes) -> Self {
        let session = Session::with_rules(rules.clone(), now, &peer);
        let (seed, origin) = (peer.seed, Box::new(StreamOrigin { first, rules, peer }));
        Self { session, seed, state: State::AwaitingData(origin) }
    }

    /// Keeps the session apart from that of the first stream, and the CONNACK from the client.
    fn join(&mut self, version: Version, out: &mut Outbox) {
        for (_, request) in &mut out.requests {
            if let Request::AttachSession(claim) = request {
                let name = String::from_utf8_lossy(&claim.name);
                claim.name = format!("{name}~{:016x}", self.seed).into();
            }
        }
        let output = out.buffer();
        if output.first() == Some(&CONNACK) {
            let taken = decode(output, version, &Limits::default());
            debug_assert!(matches!(taken, Ok(Some(_))), "it was written as one piece");
            self.state = State::Established;
        }
    }
}

/// The CONNECT of a further stream, and its version.
fn derive_connect(first: Bytes) -> Result<(BytesMut, Version), Close> {
    let violation = || {
        let reason =
            "the first stream did not begin with a CONNECT, or with one too long to be kept";
        Close::Violation(reason.to_owned())
    };
    let connect = decode_connect(&mut BytesMut::from(first), &Limits::default());
    let mut connect = connect.ok().flatten().ok_or_else(violation)?;
    (connect.clean_start, connect.keep_alive_secs, connect.will) = (true, 0, None);
    if let Some(properties) = &mut connect.properties {
        if properties.authentication_method.is_some() {
            // It would have to be challenged again, and expects that on no other stream.
            let reason = "a client that proves itself by AUTH begins each stream with a CONNECT";
            return Err(Close::Rejected(reason.to_owned()));
        }
        properties.session_expiry_secs = None;
    }
    let mut bytes = BytesMut::new();
    connect.encode(&mut bytes).map_err(|_| violation())?;
    Ok((bytes, connect.version))
}

impl protocol::Session for DataStreamSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        let outcome = match (&mut self.state, input) {
            (State::AwaitingData(origin), Input::Bytes(bytes)) if !bytes.is_empty() => {
                if bytes[0] >> 4 == CONNECT {
                    self.state = State::Established;
                    return self.session.handle(now, Input::Bytes(bytes), out);
                }
                let (mut connect, version) = derive_connect(std::mem::take(&mut origin.first))?;
                disable_first_stream_hooks(&mut origin.peer);
                self.session = Session::with_rules(origin.rules.clone(), now, &origin.peer);
                self.state = State::Attaching(version);
                // It pauses, so that what has come waits until the session stands.
                self.session.handle(now, Input::Bytes(&mut connect), out)
            }
            (_, input) => self.session.handle(now, input, out),
        };
        if let State::Attaching(version) = self.state {
            self.join(version, out);
        }
        outcome
    }

    fn deadline(&self) -> Option<Instant> {
        self.session.deadline()
    }

    fn on_read_delayed(&mut self, now: Now) {
        self.session.on_read_delayed(now);
    }
}
