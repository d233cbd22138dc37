//! The life of a connection: CONNECT, login, the claim of its session, packets, the end.
//!
//! ```text
//! Fresh --CONNECT--> Claiming --Authenticated, Claimed--> Open --> Ended
//!   |                 ^    '-AUTH-.                                 ^
//!   |                 '-----------'                                 |
//!   '------- refused, malformed, too late --------------------------'
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use mqtt_codec::connect::level_of;
use mqtt_codec::{
    ConnAck, Connect, Limits, Malformed, Packet, PacketType, Properties, ReasonCode, Text, Version,
    decode, decode_connect,
};
use protocol::{
    Authenticate, Claim, Close, Credentials, Expiry, Input, Node, Notice, Now, Outbox, Peer, Reply,
    Request, Secret,
};

use crate::client::Client;
use crate::inbound::{RECEIVE_MAXIMUM, TOPIC_ALIAS_MAXIMUM};
use crate::open::{Open, Terms, expiry_of};
use crate::outbound::WINDOW_MAX;
use crate::proving::Proving;
use crate::refusal::{Cause, not_let_in};
use crate::rewrite::Rules;
use crate::subscribing;
use crate::turn::{Asked, Ending, Link, Turn};
use crate::will::Will;

/// How long a client may take from its first byte, or from none, to a session.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// What a packet may be longer than the largest payload: topic and properties.
const HEAD_BYTES_MAX: usize = 64 * 1024 + 4096;

/// One MQTT connection, from its first byte to its last.
#[derive(Debug)]
pub struct Session {
    node: Arc<Node>,
    /// Where something is done for clients unasked.
    client: Option<Box<Client>>,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Nothing but a CONNECT is accepted, and that soon.
    Fresh(Box<Fresh>),
    /// The session is asked for; an earlier owner may have to let go first.
    Claiming(Box<Claiming>),
    Open(Box<Open>),
    Ended,
}

/// What is known before a client says anything.
#[derive(Clone, Copy, Debug)]
struct Fresh {
    deadline: Instant,
    /// What names are made of that nobody else has.
    seed: u64,
    /// Nobody is served without having been let in.
    login: bool,
}

#[derive(Debug)]
struct Claiming {
    deadline: Instant,
    terms: Terms,
    clean: bool,
    /// The session's name: the client identifier.
    name: Bytes,
    /// Who was let in.
    user: Bytes,
    /// What an MQTT 5 client is told in CONNACK.
    announced: Option<Box<Properties>>,
    /// What is left to do.
    step: Step,
}

#[derive(Debug)]
enum Step {
    /// To be let in, and then to claim the session.
    Login {
        password: bool,
    },
    /// The same by a method that takes several messages.
    Prove,
    Claim,
}

/// A name that nobody else has [MQTT-3.1.3-6].
fn assigned_id(seed: u64) -> Text {
    Text::new(Bytes::from(format!("auto-{seed:016x}")))
        .expect("a short ASCII text is a valid field")
}

/// Where a client can have answers sent that asks for it: a subject of its own, which it may
/// subscribe to without a right and which others answer to [MQTT-3.1.2-28].
fn response_information(own: &Properties, seed: u64) -> Option<Text> {
    own.request_response_information.filter(|wants| *wants)?;
    Text::new(Bytes::from(format!("_INBOX/{seed:016x}"))).ok()
}

impl Session {
    /// A connection that has said nothing yet.
    pub fn new(now: Now, peer: &Peer) -> Self {
        Self::under(Rules::of(&peer.node), now, peer)
    }

    /// The same at a server whose rules were read already.
    pub(crate) fn under(rules: Rules, now: Now, peer: &Peer) -> Self {
        let deadline = now.instant + CONNECT_TIMEOUT;
        let fresh = Fresh { deadline, seed: peer.seed, login: peer.login };
        Self {
            node: Arc::clone(&peer.node),
            client: Client::new(peer, rules),
            state: State::Fresh(Box::new(fresh)),
        }
    }

    /// The largest packet that is accepted, as MQTT 5 clients are told.
    fn packet_bytes_max(&self) -> u32 {
        let bytes = self.node.limits.message_bytes.saturating_add(HEAD_BYTES_MAX);
        u32::try_from(bytes).unwrap_or(u32::MAX)
    }

    fn wire_limits(&self) -> Limits {
        Limits {
            packet_bytes_max: self.packet_bytes_max(),
            user_properties_max: u16::try_from(self.node.limits.headers).unwrap_or(u16::MAX),
            ..Limits::default()
        }
    }

    fn input(&mut self, input: Input<'_>, turn: &mut Turn<'_>) -> Result<(), Ending> {
        match input {
            Input::Opened => Ok(()),
            Input::Bytes(buffer) => self.bytes(buffer, turn),
            Input::Reply(token, reply) => match &mut self.state {
                State::Claiming(_) => self.progressed(reply, turn),
                State::Open(open) => open.reply(token, reply, &self.node.limits, turn),
                State::Fresh(_) | State::Ended => Ok(()),
            },
            Input::Deliveries(deliveries) => {
                if let State::Open(open) = &mut self.state {
                    open.deliver(deliveries, &self.node.limits, turn);
                }
                Ok(())
            }
            Input::Notice(notice) => self.notice(&notice, turn),
            Input::Timeout => self.timeout(turn),
            Input::End => {
                self.end(turn);
                if let Some(client) = &mut self.client {
                    client.disconnected(turn);
                }
                Ok(())
            }
        }
    }

    fn bytes(&mut self, buffer: &mut BytesMut, turn: &mut Turn<'_>) -> Result<(), Ending> {
        let wire = self.wire_limits();
        if let State::Fresh(fresh) = &self.state {
            let fresh = **fresh;
            let level = level_of(buffer);
            match decode_connect(buffer, &wire) {
                Ok(None) => return Ok(()),
                Ok(Some(mut connect)) => {
                    if let Some(client) = &mut self.client {
                        client.connects(&mut connect);
                    }
                    self.connect(&connect, fresh, turn)?;
                }
                Err(malformed) => return Err(refuse_malformed(malformed, level, turn)),
            }
        }
        if let State::Claiming(claiming) = &mut self.state {
            return claiming.bytes(buffer, &wire, turn);
        }
        if let State::Open(open) = &mut self.state {
            let version = open.link().version;
            let mut packets = 0;
            while let Some(mut packet) = decode(buffer, version, &wire)? {
                if let Some(client) = &self.client {
                    client.translate(&mut packet);
                    if let Packet::Unsubscribe(unsubscribe) = &packet {
                        let filters = unsubscribe.filters.iter().map(Text::as_bytes);
                        let there = filters.filter(|filter| open.is_subscribed(filter));
                        there.for_each(|filter| client.unsubscribed(filter, turn));
                    }
                }
                open.packet(packet, &self.node.limits, turn)?;
                packets += 1;
            }
            open.keep_alive.received(packets, buffer.len(), turn.now.instant);
        }
        Ok(())
    }

    /// Takes in the CONNECT: says no at once, or asks for the session.
    fn connect(
        &mut self,
        connect: &Connect,
        Fresh { deadline, seed, login }: Fresh,
        turn: &mut Turn<'_>,
    ) -> Result<(), Ending> {
        let none = Properties::default();
        let own = connect.properties.as_deref().unwrap_or(&none);
        let version = connect.version;
        let mut link = Link::new(version, own);
        link.is_bridge = connect.is_bridge;
        if let Some(other) = &self.node.redirect {
            return Err(redirect(link, other, turn));
        }
        let must_name = match version {
            Version::V31 => true,
            Version::V311 => !connect.clean_start, // [MQTT311-3.1.3-8]
            Version::V5 => false,
        };
        if connect.client_id.is_empty() && must_name {
            let why = "no client identifier";
            return Err(refuse(link, ReasonCode::ClientIdentifierNotValid, why, turn));
        }
        let will = match connect.will.as_deref().map(Will::new).transpose() {
            Ok(will) => will.flatten().map(Box::new),
            Err((code, why)) => return Err(refuse(link, code, why, turn)),
        };
        let assigned = connect.client_id.is_empty().then(|| assigned_id(seed));
        let name = assigned.clone().unwrap_or_else(|| connect.client_id.detached()).into_bytes();
        let proving = match &own.authentication_method {
            None => None,
            Some(method) => match Proving::by(method, name.clone()) {
                Some(proving) => Some(Box::new(proving)),
                None => {
                    let why = "the authentication method is not supported"; // [MQTT-4.12.0-1]
                    return Err(refuse(link, ReasonCode::BadAuthenticationMethod, why, turn));
                }
            },
        };
        let keep_alive_secs = self.keep_alive_secs(connect);
        let announced = version.is_v5().then(|| {
            let server_keep_alive_secs =
                (keep_alive_secs != connect.keep_alive_secs).then_some(keep_alive_secs);
            let own = Properties {
                assigned_client_id: assigned,
                server_keep_alive_secs,
                response_information: response_information(own, seed),
                ..self.announce()
            };
            Box::new(own)
        });
        let terms = Terms {
            link,
            keep_alive_secs,
            expiry: expiry_at(connect, own),
            will,
            window: own.receive_maximum.map_or(WINDOW_MAX, |max| max.get().min(WINDOW_MAX)),
            topic_alias_maximum: own.topic_alias_maximum.unwrap_or(0),
            proving,
        };
        let clean = connect.clean_start;
        let mut claiming = Box::new(Claiming {
            deadline,
            terms,
            clean,
            name,
            user: Bytes::new(),
            announced,
            step: Step::Claim,
        });
        claiming.begin(credentials_of(connect), own, login, turn);
        self.state = State::Claiming(claiming);
        Ok(())
    }

    /// The keep alive that holds: MQTT 5 clients can be told to be heard from more often.
    fn keep_alive_secs(&self, connect: &Connect) -> u16 {
        let asked = connect.keep_alive_secs;
        match self.node.limits.keep_alive_secs.filter(|_| connect.version.is_v5()) {
            Some(most) if asked == 0 || asked > most => most,
            Some(_) | None => asked,
        }
    }

    /// An answer on the way to the session.
    fn progressed(&mut self, reply: Reply, turn: &mut Turn<'_>) -> Result<(), Ending> {
        let State::Claiming(claiming) = &mut self.state else { return Ok(()) };
        let link = claiming.terms.link;
        if let Reply::Authenticated(is) = &reply {
            claiming.user = is.user.clone();
        }
        let (code, why) = match claiming.step {
            Step::Claim => return self.claimed(reply, turn),
            Step::Prove => match claiming.proven(reply, turn) {
                Ok(()) => return Ok(()),
                Err(no) => no,
            },
            Step::Login { .. } if matches!(reply, Reply::Authenticated(_)) => {
                claiming.claim(turn);
                return Ok(());
            }
            Step::Login { password: true } => {
                let why = "the name or the password is wrong";
                not_let_in(&reply, (ReasonCode::BadUserNameOrPassword, why))
            }
            Step::Login { password: false } => {
                let why = "nobody is let in without a name and a password";
                not_let_in(&reply, (ReasonCode::NotAuthorized, why))
            }
        };
        Err(refuse(link, code, why, turn))
    }

    /// The session is ours, or is not to be had.
    fn claimed(&mut self, reply: Reply, turn: &mut Turn<'_>) -> Result<(), Ending> {
        let State::Claiming(claiming) = std::mem::replace(&mut self.state, State::Ended) else {
            return Ok(());
        };
        let Claiming { terms, clean, name, user, announced, .. } = *claiming;
        let link = terms.link;
        let Reply::Claimed(claimed) = reply else {
            let cause = if let Reply::Refused(no) = &reply { Cause::of(no) } else { Cause::Other };
            let code = match cause {
                Cause::Right => ReasonCode::NotAuthorized,
                Cause::Limit => ReasonCode::QuotaExceeded,
                Cause::Name => ReasonCode::ClientIdentifierNotValid,
                Cause::Storage | Cause::Nobody | Cause::Other => ReasonCode::ServerUnavailable,
            };
            return Err(refuse(link, code, "the session is not to be had", turn));
        };
        let present = claimed.present && !clean;
        let expiry_secs = match terms.expiry {
            Expiry::After(ms) => ms / 1000,
            Expiry::Never => u32::MAX.into(),
        };
        let said = (clean, terms.keep_alive_secs, expiry_secs);
        let code = ReasonCode::Success;
        let connack = ConnAck { session_present: present, code, properties: announced };
        link.send(&Packet::ConnAck(connack), turn);
        if let Some(client) = &mut self.client {
            client.connected(&name, said, turn);
        }
        let mut open = Box::new(Open::new(terms, turn.now.instant));
        if present {
            open.resume(*claimed, &self.node.limits, turn);
        }
        let given = subscribing::given(&self.node.subscriptions, &name, &user);
        open.give(&given, &self.node.limits, turn);
        self.state = State::Open(open);
        Ok(())
    }

    /// What all MQTT 5 clients are told in CONNACK, where it is not the default.
    fn announce(&self) -> Properties {
        Properties {
            receive_maximum: RECEIVE_MAXIMUM.try_into().ok(),
            topic_alias_maximum: Some(TOPIC_ALIAS_MAXIMUM),
            maximum_packet_size: self.packet_bytes_max().try_into().ok(),
            ..Properties::default()
        }
    }

    fn notice(&mut self, notice: &Notice, turn: &mut Turn<'_>) -> Result<(), Ending> {
        let (code, why, close) = match notice {
            Notice::Displaced => {
                (ReasonCode::SessionTakenOver, "another connection took over", Close::Displaced)
            }
            Notice::Draining => {
                (ReasonCode::ServerShuttingDown, "the server is going down", Close::Draining)
            }
            Notice::Expelled => {
                let why = "an administrator ended the connection";
                (ReasonCode::AdministrativeAction, why, Close::Refused(why.to_owned()))
            }
            Notice::SlowReceiver => {
                let why = "too much waits to be read";
                (ReasonCode::QuotaExceeded, why, Close::Refused(why.to_owned()))
            }
            Notice::Narrowed(scope) => {
                if let State::Open(open) = &mut self.state {
                    open.narrow(scope, turn);
                }
                return Ok(());
            }
            // A QoS 0 publish has no answer.
            Notice::ConsumerGone(_)
            | Notice::Pressure(_)
            | Notice::Throttled(_)
            | Notice::Denied(_) => return Ok(()),
        };
        match &self.state {
            State::Open(open) => open.link().goodbye(code, why, turn),
            State::Claiming(claiming) => {
                refuse(claiming.terms.link, ReasonCode::ServerUnavailable, why, turn);
            }
            State::Fresh(_) | State::Ended => {}
        }
        self.end(turn);
        Err(Ending::Close(close))
    }

    fn timeout(&mut self, turn: &mut Turn<'_>) -> Result<(), Ending> {
        let now = turn.now.instant;
        match &mut self.state {
            State::Fresh(fresh) if now >= fresh.deadline => Err(Ending::Close(Close::Timeout)),
            State::Claiming(claiming) if now >= claiming.deadline => {
                let link = claiming.terms.link;
                let why = "the session's former owner does not let go";
                Err(refuse(link, ReasonCode::ServerUnavailable, why, turn))
            }
            State::Open(open) => open.timeout(turn),
            State::Fresh(_) | State::Claiming(_) | State::Ended => Ok(()),
        }
    }

    /// Lets go of the session, once.
    fn end(&mut self, turn: &mut Turn<'_>) {
        if let State::Open(mut open) = std::mem::replace(&mut self.state, State::Ended) {
            open.end(turn);
        }
    }

    /// Says what is left to say.
    fn close(&self, ending: Ending, turn: &mut Turn<'_>) -> Close {
        let mut goodbye = |code: ReasonCode, why: &str| match &self.state {
            State::Open(open) => open.link().goodbye(code, why, turn),
            // No DISCONNECT comes before a CONNACK [MQTT-3.14.0-1].
            State::Claiming(claiming) => {
                let is_valid = code.is_valid_in(PacketType::ConnAck);
                let code = if is_valid { code } else { ReasonCode::ProtocolError };
                refuse(claiming.terms.link, code, why, turn);
            }
            State::Fresh(_) | State::Ended => {}
        };
        match ending {
            Ending::Close(close) => close,
            Ending::Fault(code, why) => {
                goodbye(code, &why);
                Close::Violation(why)
            }
            Ending::Refused(code, why) => {
                goodbye(code, why);
                Close::Refused(why.to_owned())
            }
        }
    }
}

impl Claiming {
    /// Asks for the client to be let in, where that has to be, or for its session.
    fn begin(
        &mut self,
        credentials: Credentials,
        own: &Properties,
        login: bool,
        turn: &mut Turn<'_>,
    ) {
        let password = !credentials.is_none();
        if let Some(proving) = &mut self.terms.proving {
            self.step = Step::Prove;
            proving.ask(own.authentication_data.as_ref(), self.terms.link, turn);
        } else if password || login {
            self.step = Step::Login { password };
            let request = Authenticate { credentials, client: self.name.clone() };
            turn.out.ask(Asked::Claim.token(0), Request::Authenticate(request));
        } else {
            self.claim(turn);
        }
    }

    /// Whether the client has to say something before it goes on.
    fn waits_for_client(&self) -> bool {
        self.terms.proving.as_ref().is_some_and(|proving| proving.is_challenged())
    }

    /// Takes in the AUTH that answers a challenge; the client has nothing else to say
    /// [MQTT-3.1.2-30].
    fn bytes(
        &mut self,
        buffer: &mut BytesMut,
        wire: &Limits,
        turn: &mut Turn<'_>,
    ) -> Result<(), Ending> {
        let link = self.terms.link;
        let Some(proving) = self.terms.proving.as_mut().filter(|one| one.is_challenged()) else {
            return Ok(());
        };
        let Some(packet) = decode(buffer, link.version, wire)? else { return Ok(()) };
        if let Packet::Auth(auth) = packet {
            proving.packet(&auth, link, turn)
        } else if let Packet::Disconnect(_) = packet {
            Err(Ending::Close(Close::Done))
        } else {
            Err(Ending::fault(ReasonCode::ProtocolError, "AUTH was to come"))
        }
    }

    /// The client has proven itself, or not, or has to say more.
    fn proven(
        &mut self,
        reply: Reply,
        turn: &mut Turn<'_>,
    ) -> Result<(), (ReasonCode, &'static str)> {
        let Some(proving) = &mut self.terms.proving else { return Ok(()) };
        let Some(last) = proving.answered(reply, self.terms.link, turn)? else { return Ok(()) };
        if let Some(announced) = &mut self.announced {
            proving.sign(last, announced);
        }
        self.claim(turn);
        Ok(())
    }

    fn claim(&mut self, turn: &mut Turn<'_>) {
        self.step = Step::Claim;
        let Terms { expiry, window, .. } = self.terms;
        let name = self.name.clone();
        let claim = Claim { name, clean: self.clean, expiry, window: u32::from(window) };
        turn.out.ask(Asked::Claim.token(0), Request::Claim(claim));
    }
}

/// How long the session is to last after the connection.
fn expiry_at(connect: &Connect, own: &Properties) -> Expiry {
    match connect.version {
        Version::V5 => expiry_of(own.session_expiry_secs.unwrap_or(0)),
        // [MQTT311-3.1.2-4] [MQTT311-3.1.2-6]
        Version::V31 | Version::V311 if connect.clean_start => Expiry::After(0),
        Version::V31 | Version::V311 => Expiry::Never,
    }
}

/// A password without a name is allowed from MQTT 5 on (§3.1.2.9): a token.
fn credentials_of(connect: &Connect) -> Credentials {
    let password = connect
        .password
        .as_ref()
        .map(|password| Secret(Bytes::copy_from_slice(password.as_bytes())));
    match (&connect.user_name, password) {
        (None, None) => Credentials::None,
        (None, Some(token)) => Credentials::Token(token),
        (Some(user), password) => Credentials::Password {
            user: user.detached().into_bytes(),
            password: password.unwrap_or_default(),
        },
    }
}

impl protocol::Session for Session {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        let mut turn = Turn::new(now, out);
        let tells = self.client.as_ref().is_some_and(|client| client.tells("subscribed"));
        turn.subscribed = tells.then(Vec::new);
        let result = self.input(input, &mut turn);
        let mut result = result.map_err(|ending| self.close(ending, &mut turn));
        if turn.is_stuck && result.is_ok() {
            let why = "an answer is above the client's maximum packet size";
            result = Err(Close::Refused(why.to_owned()));
        }
        if let State::Open(open) = &mut self.state {
            open.go_on(&mut turn);
            for number in turn.subscribed.take().unwrap_or_default() {
                if let (Some(client), Some((filter, grant))) =
                    (&self.client, open.subscription(number))
                {
                    client.subscribed(filter, grant, &mut turn);
                }
            }
        }
        if let (Err(close), Some(client)) = (&result, &mut self.client) {
            client.leaves(close);
        }
        turn.finish();
        if matches!(&self.state, State::Claiming(claiming) if !claiming.waits_for_client()) {
            out.pause();
        }
        if let State::Open(open) = &self.state {
            open.tell_waiting(&self.node.limits, out);
        }
        result
    }

    fn deadline(&self) -> Option<Instant> {
        match &self.state {
            State::Fresh(fresh) => Some(fresh.deadline),
            State::Claiming(claiming) => Some(claiming.deadline),
            State::Open(open) => open.keep_alive.deadline(),
            State::Ended => None,
        }
    }

    fn unread(&mut self, now: Now) {
        if let State::Open(open) = &mut self.state {
            open.keep_alive.renew(now.instant);
        }
    }
}

/// Sends the CONNACK that says no; no packet follows it [MQTT-3.1.4-6].
fn refuse(link: Link, code: ReasonCode, why: &str, turn: &mut Turn<'_>) -> Ending {
    let packet = |properties| {
        Packet::ConnAck(ConnAck { session_present: false, code, properties }) // [MQTT-3.2.2-6]
    };
    link.explain(why, packet, turn);
    Ending::Close(Close::Refused(why.to_owned()))
}

/// Sends the client to another server (MQTT 5.0 §4.11).
fn redirect(link: Link, other: &str, turn: &mut Turn<'_>) -> Ending {
    let server_reference = Text::try_from(other).ok().filter(|_| link.version.is_v5());
    let properties = Some(Box::new(Properties { server_reference, ..Properties::default() }));
    let code = ReasonCode::UseAnotherServer;
    link.send(&Packet::ConnAck(ConnAck { session_present: false, code, properties }), turn);
    Ending::Close(Close::Refused(format!("sent to {other}")))
}

/// Answers a CONNECT that could not be read: in MQTT 5 and after an unknown version by CONNACK,
/// otherwise by closing the connection [MQTT-3.1.4-1] [MQTT311-3.1.4-1].
fn refuse_malformed(malformed: Malformed, level: Option<u8>, turn: &mut Turn<'_>) -> Ending {
    let code = malformed.reason();
    let version = match malformed {
        // A level with the upper bit is a bridge's; none speaks MQTT 5.
        Malformed::UnsupportedVersion { level: 6..0x80 } => Some(Version::V5),
        Malformed::UnsupportedVersion { .. } => Some(Version::V311),
        Malformed::Packet(_)
        | Malformed::Protocol(_)
        | Malformed::TooLarge { .. }
        | Malformed::TopicName
        | Malformed::TopicAlias
        | Malformed::TooMany(_) => (level == Some(5)).then_some(Version::V5),
    };
    if let Some(version) = version.filter(|_| code.is_valid_in(PacketType::ConnAck)) {
        let link = Link::new(version, &Properties::default());
        refuse(link, code, &malformed.to_string(), turn);
    }
    Ending::Close(Close::Violation(malformed.to_string()))
}
