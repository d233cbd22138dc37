//! A core NATS client.

use bytes::BytesMut;
use nats_codec::{Connect, Limits, ServerDecoder, ServerOp, encode};

use super::credentials::Credentials;
use super::error::ClientError;
use super::{BenchClient, Event, Role, SHARE_GROUP, SubscriptionScope};

#[derive(Debug)]
pub(crate) struct Client {
    decoder: ServerDecoder,
    credentials: Option<Credentials>,
    subject: String,
    /// The queue group, for a shared subscription.
    group: Option<&'static str>,
    subscriber: bool,
    reports_acks: bool,
    ready: bool,
    sent: u64,
    /// Number of messages sent before the outstanding PING.
    sent_before_ping: Option<u64>,
    acked: u64,
}

impl Client {
    pub(crate) fn new(credentials: Option<&Credentials>, role: &Role) -> Self {
        let subject = match role {
            Role::Subscriber { topic, scope: SubscriptionScope::Subtree } => format!("{topic}/>"),
            Role::Publisher { topic, .. }
            | Role::Subscriber {
                topic,
                scope: SubscriptionScope::Exact | SubscriptionScope::Shared,
            } => topic.clone(),
        };
        let is_shared = matches!(role, Role::Subscriber { scope: SubscriptionScope::Shared, .. });

        Self {
            decoder: ServerDecoder::default(),
            credentials: credentials.cloned(),
            group: is_shared.then_some(SHARE_GROUP),
            subject: subject.replace('/', "."),
            subscriber: role.is_subscriber(),
            reports_acks: role.reports_acks(),
            ready: false,
            sent: 0,
            sent_before_ping: None,
            acked: 0,
        }
    }
}

impl BenchClient for Client {
    fn open(&mut self, out: &mut BytesMut) {
        // The client needs nothing from INFO, so it does not wait for it.
        let mut connect = Connect::modern();
        if let Some(credentials) = &self.credentials {
            connect.text.user = Some(credentials.user.clone());
            connect.text.pass = Some(credentials.password.clone());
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
    ) -> Result<(), ClientError> {
        let limits = Limits::for_client();
        loop {
            let op = self.decoder.decode(input, &limits);
            match op.map_err(|error| ClientError::peer(format!("invalid NATS message: {error}")))? {
                None => return Ok(()),
                Some(ServerOp::Message(message)) => sink(Event::Message(&message.payload)),
                Some(ServerOp::Ping) => encode::pong(out),
                // The first PONG answers the PING of `open`, so the server has handled the setup.
                Some(ServerOp::Pong) if !self.ready => {
                    self.ready = true;
                    sink(Event::Ready);
                }
                // A later one acknowledges the messages before the PING of `flush`.
                Some(ServerOp::Pong) => {
                    if let Some(sent) = self.sent_before_ping.take() {
                        sink(Event::Acked(sent - self.acked));
                        self.acked = sent;
                    }
                }
                Some(ServerOp::Info(_) | ServerOp::Ok) => {}
                Some(ServerOp::Err(text)) => {
                    return Err(ClientError::peer(format!(
                        "the server returned an error: {}",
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
        if self.reports_acks && self.sent_before_ping.is_none() && self.sent > self.acked {
            self.sent_before_ping = Some(self.sent);
            encode::ping(out);
        }
    }
}
