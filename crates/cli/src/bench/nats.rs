//! A core NATS client.

use bytes::BytesMut;
use nats_codec::{Connect, Limits, ServerDecoder, ServerOp, encode};

use super::BenchError;
use super::dialect::{BenchClient, Event, Role, SHARE_GROUP, SubscriptionScope};
use super::login::Credentials;

#[derive(Debug)]
pub(super) struct Client {
    decoder: ServerDecoder,
    login: Option<Credentials>,
    subject: String,
    /// The queue group whose members share.
    group: Option<&'static str>,
    subscriber: bool,
    acknowledged: bool,
    ready: bool,
    sent: u64,
    /// Messages before the PING that is unanswered.
    sent_before_ping: Option<u64>,
    acked: u64,
}

impl Client {
    pub(super) fn new(login: Option<&Credentials>, role: &Role) -> Self {
        let (subject, subscriber, acknowledged) = match role {
            Role::Publisher { topic, acknowledged } => (topic.clone(), false, *acknowledged),
            Role::Subscriber { topic, reach: SubscriptionScope::Subtree } => {
                (format!("{topic}/>"), true, false)
            }
            Role::Subscriber {
                topic,
                reach: SubscriptionScope::Exact | SubscriptionScope::Shared,
            } => (topic.clone(), true, false),
        };
        let shares = matches!(role, Role::Subscriber { reach: SubscriptionScope::Shared, .. });
        Self {
            decoder: ServerDecoder::default(),
            login: login.cloned(),
            group: shares.then_some(SHARE_GROUP),
            subject: subject.replace('/', "."),
            subscriber,
            acknowledged,
            ready: false,
            sent: 0,
            sent_before_ping: None,
            acked: 0,
        }
    }
}

impl BenchClient for Client {
    fn open(&mut self, out: &mut BytesMut) {
        // Nothing needs to be known from INFO.
        let mut connect = Connect::modern();
        if let Some(login) = &self.login {
            connect.text.user = Some(login.user.clone());
            connect.text.pass = Some(login.password.clone());
        }
        encode::connect(out, &connect);
        if self.subscriber {
            let group = self.group.map(str::as_bytes);
            encode::subscribe(out, self.subject.as_bytes(), group, b"1");
        }
        encode::ping(out);
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), BenchError> {
        let limits = Limits::for_client();
        loop {
            let op = self.decoder.decode(input, &limits);
            match op.map_err(|error| BenchError::peer(format!("not NATS: {error}")))? {
                None => return Ok(()),
                Some(ServerOp::Message(message)) => sink(Event::Message(&message.payload)),
                Some(ServerOp::Ping) => encode::pong(out),
                Some(ServerOp::Pong) if !self.ready => {
                    self.ready = true;
                    sink(Event::Ready);
                }
                Some(ServerOp::Pong) => {
                    if let Some(sent) = self.sent_before_ping.take() {
                        sink(Event::Acked(sent - self.acked));
                        self.acked = sent;
                    }
                }
                Some(ServerOp::Info(_) | ServerOp::Ok) => {}
                Some(ServerOp::Err(text)) => {
                    return Err(BenchError::peer(format!(
                        "the server says: {}",
                        String::from_utf8_lossy(&text)
                    )));
                }
            }
        }
    }

    fn publish(&mut self, payload: &[u8], out: &mut BytesMut) {
        encode::publish(out, self.subject.as_bytes(), None, b"", payload);
        self.sent += 1;
    }

    fn flush(&mut self, out: &mut BytesMut) {
        if self.acknowledged && self.sent_before_ping.is_none() && self.sent > self.acked {
            self.sent_before_ping = Some(self.sent);
            encode::ping(out);
        }
    }
}
