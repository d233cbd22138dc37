//! An AMQP 0-9-1 client: one channel, confirms for publishers that nobody listens to.
//!
//! Where there are subscribers, messages go through `amq.topic` to a queue of each subscriber, or to
//! one that they share and acknowledge. Where there are none, they go to a queue that the publisher declared and that goes with it.

use amqp_codec::protocol_header::HEADER;
use amqp_codec::send::put_message;
use amqp_codec::{
    Frame, Limits, LongStr, Method, Properties, PropertyView, ShortStr, Table, TableWriter, Value,
    basic, channel, confirm, connection, decode, queue,
};
use bytes::BytesMut;

use super::BenchError;
use super::dialect::{BenchClient, Event, Role, SubscriptionScope};
use super::login::Credentials;

const CHANNEL: u16 = 1;
const FRAME_MAX: u32 = 131_072;
const EXCHANGE: &str = "amq.topic";
/// Messages that one of several consumers may hold.
const PREFETCH: u16 = 1000;
/// Durable queues belong to no connection; unused, they go after a minute.
const EXPIRES_MS: i64 = 60_000;

pub(super) struct Client {
    login: Option<Credentials>,
    key: ShortStr,
    subscriber: bool,
    /// Shares a queue with others, and acknowledges.
    is_shared: bool,
    /// The delivery that is coming in.
    delivering: Option<u64>,
    /// The last one that came in full and is not acknowledged.
    unacked: Option<u64>,
    acknowledged: bool,
    /// Not to a queue, though nobody may listen.
    to_subject: bool,
    persistent: bool,
    properties: Properties,
    frame_max: u32,
    /// Confirms up to here have been counted.
    confirmed: u64,
    /// Body of the delivery that is coming in, and how much of it is still to come.
    body: BytesMut,
    body_left: u64,
}

impl Client {
    pub(super) fn new(login: Option<&Credentials>, role: &Role, persistent: bool) -> Self {
        let (topic, subscriber, acknowledged) = match role {
            Role::Publisher { topic, acknowledged } => (topic.clone(), false, *acknowledged),
            Role::Subscriber { topic, reach: SubscriptionScope::Subtree } => {
                (format!("{topic}/#"), true, false)
            }
            Role::Subscriber {
                topic,
                reach: SubscriptionScope::Exact | SubscriptionScope::Shared,
            } => (topic.clone(), true, false),
        };
        let mode = if persistent { 2 } else { 1 };
        let view = PropertyView { delivery_mode: Some(mode), ..PropertyView::default() };
        Self {
            login: login.cloned(),
            key: ShortStr::truncated(&topic.replace('/', ".")),
            subscriber,
            is_shared: matches!(role, Role::Subscriber { reach: SubscriptionScope::Shared, .. }),
            delivering: None,
            unacked: None,
            acknowledged,
            to_subject: false,
            persistent,
            properties: view.encode(),
            frame_max: FRAME_MAX,
            confirmed: 0,
            body: BytesMut::new(),
            body_left: 0,
        }
    }

    /// Publishes to whoever listens to the topic, and waits for the server's word all the same.
    pub(super) fn confirming_to_topic(self) -> Self {
        Self { to_subject: true, ..self }
    }

    fn send(channel: u16, method: impl Into<Method>, out: &mut BytesMut) {
        Frame::Method { channel, method: method.into() }.encode(out);
    }

    fn declare(&self, queue: ShortStr, out: &mut BytesMut) {
        let declare = queue::Declare {
            reserved_1: 0,
            queue,
            passive: false,
            durable: self.persistent,
            exclusive: !self.persistent && !self.is_shared,
            auto_delete: !self.persistent && self.is_shared,
            nowait: false,
            arguments: if self.persistent {
                TableWriter::new().with("x-expires", Value::I64(EXPIRES_MS)).finish()
            } else {
                Table::default()
            },
        };
        Self::send(CHANNEL, declare, out);
    }

    fn connection(
        &mut self,
        method: connection::Method,
        out: &mut BytesMut,
    ) -> Result<(), BenchError> {
        if let connection::Method::Start(_) = method {
            let response = self.login.as_ref().map(|login| LongStr(login.plain().into()));
            let reply = connection::StartOk {
                client_properties: Table::default(),
                mechanism: ShortStr::from_static("PLAIN"),
                response: response.unwrap_or(LongStr::from_static("\0guest\0guest")),
                locale: ShortStr::from_static("en_US"),
            };
            Self::send(0, reply, out);
        } else if let connection::Method::Tune(tune) = method {
            if tune.frame_max > 0 {
                self.frame_max = self.frame_max.min(tune.frame_max);
            }
            let channel_max = tune.channel_max;
            let reply = connection::TuneOk { channel_max, frame_max: self.frame_max, heartbeat: 0 };
            Self::send(0, reply, out);
            let open = connection::Open {
                virtual_host: ShortStr::from_static("/"),
                reserved_1: ShortStr::default(),
                reserved_2: false,
            };
            Self::send(0, open, out);
        } else if let connection::Method::OpenOk(_) = method {
            Self::send(CHANNEL, channel::Open { reserved_1: ShortStr::default() }, out);
        } else if let connection::Method::Close(close) = method {
            let text = close.reply_text.to_text();
            return Err(BenchError::peer(format!(
                "the server closes: {} {text}",
                close.reply_code
            )));
        }
        Ok(())
    }

    fn queue(&mut self, method: queue::Method, out: &mut BytesMut) {
        if let queue::Method::DeclareOk(declared) = method {
            if self.subscriber {
                let bind = queue::Bind {
                    reserved_1: 0,
                    queue: declared.queue.clone(),
                    exchange: ShortStr::from_static(EXCHANGE),
                    routing_key: self.key.clone(),
                    nowait: true,
                    arguments: Table::default(),
                };
                Self::send(CHANNEL, bind, out);
                if self.is_shared {
                    let qos =
                        basic::Qos { prefetch_size: 0, prefetch_count: PREFETCH, global: false };
                    Self::send(CHANNEL, qos, out);
                }
                let consume = basic::Consume {
                    reserved_1: 0,
                    queue: declared.queue,
                    consumer_tag: ShortStr::default(),
                    no_local: false,
                    no_ack: !self.is_shared,
                    exclusive: false,
                    nowait: false,
                    arguments: Table::default(),
                };
                Self::send(CHANNEL, consume, out);
            } else {
                Self::send(CHANNEL, confirm::Select { nowait: false }, out);
            }
        }
    }

    fn method(
        &mut self,
        method: Method,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), BenchError> {
        match method {
            Method::Connection(method) => self.connection(method, out)?,
            Method::Channel(channel::Method::OpenOk(_)) => {
                if self.is_shared {
                    self.declare(self.key.clone(), out);
                } else if self.subscriber {
                    self.declare(ShortStr::default(), out);
                } else if self.to_subject {
                    Self::send(CHANNEL, confirm::Select { nowait: false }, out);
                } else if self.acknowledged {
                    self.declare(self.key.clone(), out);
                } else {
                    sink(Event::Ready);
                }
            }
            Method::Channel(channel::Method::Close(close)) => {
                let text = close.reply_text.to_text();
                return Err(BenchError::peer(format!(
                    "the server closes the channel: {} {text}",
                    close.reply_code
                )));
            }
            Method::Queue(method) => self.queue(method, out),
            Method::Confirm(confirm::Method::SelectOk(_))
            | Method::Basic(basic::Method::ConsumeOk(_)) => sink(Event::Ready),
            Method::Basic(basic::Method::Ack(ack)) => {
                // Confirms may come out of order; then they are counted one by one.
                let count =
                    if ack.multiple { ack.delivery_tag.saturating_sub(self.confirmed) } else { 1 };
                self.confirmed += count;
                sink(Event::Acked(count));
            }
            Method::Basic(basic::Method::Deliver(delivery)) if self.is_shared => {
                self.delivering = Some(delivery.delivery_tag);
            }
            Method::Basic(basic::Method::Nack(_)) => {
                return Err(BenchError::peer("the server refused a message"));
            }
            Method::Channel(_)
            | Method::Access(_)
            | Method::Exchange(_)
            | Method::Basic(_)
            | Method::Confirm(_)
            | Method::Tx(_) => {}
        }
        Ok(())
    }
}

impl BenchClient for Client {
    fn open(&mut self, out: &mut BytesMut) {
        out.extend_from_slice(&HEADER);
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), BenchError> {
        let limits = Limits { frame_max: self.frame_max };
        loop {
            let frame = decode(input, &limits);
            match frame.map_err(|error| BenchError::peer(format!("not AMQP: {error}")))? {
                None => {
                    if let Some(delivery_tag) = self.unacked.take() {
                        Self::send(CHANNEL, basic::Ack { delivery_tag, multiple: true }, out);
                    }
                    return Ok(());
                }
                Some(Frame::Heartbeat) => {}
                Some(Frame::Method { method, .. }) => self.method(method, out, sink)?,
                Some(Frame::Header { header, .. }) => {
                    self.body.clear();
                    self.body_left = header.body_size;
                    if header.body_size == 0 {
                        self.unacked = self.delivering.take();
                        sink(Event::Message(b""));
                    }
                }
                Some(Frame::Body { payload, .. }) => {
                    let left = self.body_left.saturating_sub(payload.len() as u64);
                    if left == 0 && self.body.is_empty() {
                        sink(Event::Message(&payload));
                    } else {
                        self.body.extend_from_slice(&payload);
                        if left == 0 {
                            sink(Event::Message(&self.body));
                        }
                    }
                    self.body_left = left;
                    if left == 0 {
                        self.unacked = self.delivering.take();
                    }
                }
            }
        }
    }

    fn publish(&mut self, payload: &[u8], out: &mut BytesMut) {
        let to_queue = self.acknowledged && !self.to_subject;
        let exchange = if to_queue { ShortStr::default() } else { ShortStr::from_static(EXCHANGE) };
        let publish = basic::Publish {
            reserved_1: 0,
            exchange,
            routing_key: self.key.clone(),
            mandatory: false,
            immediate: false,
        };
        put_message(out, CHANNEL, &publish.into(), &self.properties, payload, self.frame_max);
    }

    fn flush(&mut self, _out: &mut BytesMut) {}
}
