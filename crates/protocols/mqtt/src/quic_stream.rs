//! Additional streams of a QUIC connection, as EMQX's clients use them. Such a stream starts with
//! any packet other than CONNECT and belongs to the client that authenticated on the first stream.
//!
//! Each stream has its own session, which ends with the stream and owns its packet identifiers,
//! subscriptions and deliveries. The session is opened by replaying the first stream's CONNECT, and
//! the resulting CONNACK is suppressed. A stream that starts with its own CONNECT is an independent
//! connection.

use std::sync::Arc;
use std::time::Instant;

use broker_api::{Close, Input, Now, Outbox, Peer, Request, SessionRequest};
use bytes::{Bytes, BytesMut};
use mqtt_codec::{Limits, Version, decode, decode_connect};

use crate::Session;
use crate::rewrite::RewriteRules;

/// The first byte of a CONNACK.
const CONNACK: u8 = 0x20;

/// The packet type of CONNECT, found in the upper four bits of the first byte.
const CONNECT: u8 = 1;

/// The session of an additional QUIC stream.
#[derive(Debug)]
pub(crate) struct DataStreamSession {
    session: Session,
    /// Makes the session name unique among the streams of one client.
    suffix: u64,
    /// The stream has its own CONNECT, and so belongs to another client.
    is_client: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    /// No data has arrived yet.
    AwaitingData(Box<StreamOrigin>),
    /// The replayed CONNECT is being processed.
    Attaching(Version),
    /// Input and output pass through unchanged.
    Established,
}

#[derive(Debug)]
struct StreamOrigin {
    /// The first bytes of the first stream.
    first: Bytes,
    rules: RewriteRules,
    peer: Peer,
}

impl DataStreamSession {
    /// Creates the session of a new stream.
    pub(crate) fn new(rules: RewriteRules, now: Now, peer: Peer, first: Bytes) -> Self {
        let session = Session::with_rules(rules.clone(), now, &peer);
        let suffix = peer.seed.short_value(0);
        let origin = Box::new(StreamOrigin { first, rules, peer });
        Self { session, suffix, is_client: false, state: State::AwaitingData(origin) }
    }

    /// Gives the session a name distinct from the first stream's, and removes the CONNACK from the
    /// output.
    fn rename_session_and_hide_connack(&mut self, version: Version, out: &mut Outbox) {
        for (_, request) in &mut out.requests {
            if let Request::Session(SessionRequest::Attach(claim)) = request {
                let name = String::from_utf8_lossy(&claim.name);
                claim.name = format!("{name}~{:016x}", self.suffix).into();
            }
        }
        let output = out.buffer();
        if output.first() == Some(&CONNACK) {
            let taken = decode(output, version, &Limits::default());
            debug_assert!(matches!(taken, Ok(Some(_))), "the CONNACK is a complete packet");
            self.state = State::Established;
        }
    }
}

/// Derives the CONNECT for an additional stream from that of the first stream, and returns it with
/// its version.
fn derive_connect(first: Bytes) -> Result<(BytesMut, Version), Close> {
    let violation = || {
        let reason = "the first QUIC stream did not start with a CONNECT, or its CONNECT is too \
                 large for additional streams";
        Close::Violation(reason.to_owned())
    };
    let connect = decode_connect(&mut BytesMut::from(first), &Limits::default());
    let mut connect = connect.ok().flatten().ok_or_else(violation)?;

    // The session ends with its stream. The keep-alive and the will belong to the first stream.
    connect.clean_start = true;
    connect.keep_alive_secs = 0;
    connect.will = None;
    if let Some(properties) = &mut connect.properties {
        if properties.authentication_method.is_some() {
            // The exchange cannot be replayed, and the client expects no challenge on this stream.
            let reason =
                "clients that use enhanced authentication must send a CONNECT on every stream";
            return Err(Close::Rejected(reason.to_owned()));
        }
        properties.session_expiry_secs = None;
    }

    let mut bytes = BytesMut::new();
    connect.encode(&mut bytes).map_err(|_| violation())?;
    Ok((bytes, connect.version))
}

impl broker_api::Session for DataStreamSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        let outcome = match (&mut self.state, input) {
            (State::AwaitingData(origin), Input::Bytes(bytes)) if !bytes.is_empty() => {
                // A stream that starts with its own CONNECT is an independent client.
                if bytes[0] >> 4 == CONNECT {
                    self.state = State::Established;
                    self.is_client = true;
                    return self.session.handle(now, Input::Bytes(bytes), out);
                }

                // Any other stream logs in with a CONNECT derived from that of the first stream.
                let (mut connect, version) = derive_connect(std::mem::take(&mut origin.first))?;
                // Automatic subscriptions and client events apply only to the first stream.
                Arc::make_mut(&mut origin.peer.node).auto_subscribe.clear();
                self.session = Session::with_rules(origin.rules.clone(), now, &origin.peer);
                self.state = State::Attaching(version);
                // The session pauses, so the client's bytes wait until it is attached.
                self.session.handle(now, Input::Bytes(&mut connect), out)
            }
            (_, input) => self.session.handle(now, input, out),
        };

        if let State::Attaching(version) = self.state {
            self.rename_session_and_hide_connack(version, out);
        }
        outcome
    }

    fn deadline(&self) -> Option<Instant> {
        self.session.deadline()
    }

    fn memory(&self) -> usize {
        self.session.memory()
    }

    fn close_reason(&self) -> Option<Close> {
        self.session.close_reason()
    }

    fn client(&self) -> Option<broker_api::ClientDescription> {
        if self.is_client { self.session.client() } else { None }
    }

    fn stats(&self) -> Option<broker_api::SessionStats> {
        if self.is_client { self.session.stats() } else { None }
    }

    fn on_read_delayed(&mut self, now: Now) {
        self.session.on_read_delayed(now);
    }
}
