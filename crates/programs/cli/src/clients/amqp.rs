//! An AMQP 0-9-1 client with one channel.
//!
//! If the workload has subscribers, messages go through `amq.topic` to one queue per subscriber, or
//! to one shared queue with manual acknowledgements. Otherwise each publisher declares its own
//! queue and uses publisher confirms.

use amqp_codec::protocol_header::HEADER;
use amqp_codec::send::put_message;
use amqp_codec::{
    Frame, Limits, LongStr, Method, Properties, PropertyView, ShortStr, Table, TableWriter, Value,
    basic, channel, confirm, connection, decode, queue,
};
use bytes::BytesMut;

use super::credentials::Credentials;
use super::error::ClientError;
use super::{BenchClient, Event, Role, SubscriptionScope};

/// The values of the property `delivery_mode`.
const TRANSIENT: u8 = 1;
const PERSISTENT: u8 = 2;
const CHANNEL: u16 = 1;
const FRAME_MAX: u32 = 131_072;
const EXCHANGE: &str = "amq.topic";
/// Prefetch limit of each consumer of a shared queue.
const PREFETCH: u16 = 1000;
/// Idle time after which the server deletes a durable queue, which outlives its connection.
const EXPIRES_MS: i64 = 60_000;

pub(crate) struct Client {
    credentials: Option<Credentials>,
    key: ShortStr,
    subscriber: bool,
    /// Whether the client consumes a shared queue and acknowledges deliveries.
    is_shared: bool,
    /// Tag of the delivery that is being received.
    delivering: Option<u64>,
    /// Tag of the last complete delivery, until it is acknowledged.
    unacked: Option<u64>,
    reports_acks: bool,
    /// Whether to publish to `amq.topic` even with publisher confirms.
    to_subject: bool,
    persistent: bool,
    properties: Properties,
    frame_max: u32,
    /// Number of confirms counted so far.
    confirmed: u64,
    /// The body of the delivery that is being received; `body_left` bytes are still missing.
    body: BytesMut,
    body_left: u64,
}

impl Client {
    pub(crate) fn new(credentials: Option<&Credentials>, role: &Role, persistent: bool) -> Self {
        let topic = match role {
            Role::Subscriber { topic, scope: SubscriptionScope::Subtree } => format!("{topic}/#"),
            Role::Publisher { topic, .. }
            | Role::Subscriber {
                topic,
                scope: SubscriptionScope::Exact | SubscriptionScope::Shared,
            } => topic.clone(),
        };
        let mode = if persistent { PERSISTENT } else { TRANSIENT };
        let view = PropertyView { delivery_mode: Some(mode), ..PropertyView::default() };

        Self {
            credentials: credentials.cloned(),
            key: ShortStr::truncated(&topic.replace('/', ".")),
            subscriber: role.is_subscriber(),
            is_shared: matches!(role, Role::Subscriber { scope: SubscriptionScope::Shared, .. }),
            delivering: None,
            unacked: None,
            reports_acks: role.reports_acks(),
            to_subject: false,
            persistent,
            properties: view.encode(),
            frame_max: FRAME_MAX,
            confirmed: 0,
            body: BytesMut::new(),
            body_left: 0,
        }
    }

    /// Makes a publisher send to `amq.topic`, instead of to its own queue, and wait for confirms.
    pub(crate) fn confirming_to_topic(self) -> Self {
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

    /// Answers the steps of the connection handshake on channel 0, and then opens the channel.
    fn on_connection_method(
        &mut self,
        method: connection::Method,
        out: &mut BytesMut,
    ) -> Result<(), ClientError> {
        if let connection::Method::Start(_) = method {
            let response =
                self.credentials.as_ref().map(|credentials| LongStr(credentials.plain().into()));
            let reply = connection::StartOk {
                client_properties: Table::default(),
                mechanism: ShortStr::from_static("PLAIN"),
                response: response.unwrap_or(LongStr::from_static("\0guest\0guest")),
                locale: ShortStr::from_static("en_US"),
            };
            Self::send(0, reply, out);
        } else if let connection::Method::Tune(tune) = method {
            // A server without a limit sends 0.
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
            return Err(ClientError::peer(format!(
                "the server closed the connection: {} {text}",
                close.reply_code
            )));
        }
        Ok(())
    }

    /// Continues the setup after the declaration of the queue. A publisher enables confirms, and a
    /// subscriber binds and consumes the queue.
    fn on_queue_method(&mut self, method: queue::Method, out: &mut BytesMut) {
        let queue::Method::DeclareOk(declared) = method else { return };
        if !self.subscriber {
            Self::send(CHANNEL, confirm::Select { nowait: false }, out);
            return;
        }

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
            let qos = basic::Qos { prefetch_size: 0, prefetch_count: PREFETCH, global: false };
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
    }

    /// Takes the first step of the setup that the client's role needs.
    fn on_channel_open(&self, out: &mut BytesMut, sink: &mut dyn FnMut(Event<'_>)) {
        if self.is_shared {
            self.declare(self.key.clone(), out);
        } else if self.subscriber {
            // The server generates the name of the queue.
            self.declare(ShortStr::default(), out);
        } else if self.to_subject {
            Self::send(CHANNEL, confirm::Select { nowait: false }, out);
        } else if self.reports_acks {
            self.declare(self.key.clone(), out);
        } else {
            sink(Event::Ready);
        }
    }

    /// Collects a body frame, and reports the message once it is complete.
    #[inline]
    fn on_body(&mut self, payload: &[u8], sink: &mut dyn FnMut(Event<'_>)) {
        self.body_left = self.body_left.saturating_sub(payload.len() as u64);
        if self.body_left > 0 {
            self.body.extend_from_slice(payload);
            return;
        }

        if self.body.is_empty() {
            // A body in a single frame needs no copy.
            sink(Event::Message(payload));
        } else {
            self.body.extend_from_slice(payload);
            sink(Event::Message(&self.body));
        }
        self.unacked = self.delivering.take();
    }

    fn on_method(
        &mut self,
        method: Method,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        match method {
            Method::Connection(method) => self.on_connection_method(method, out)?,
            Method::Channel(channel::Method::OpenOk(_)) => self.on_channel_open(out, sink),
            Method::Channel(channel::Method::Close(close)) => {
                let text = close.reply_text.to_text();
                return Err(ClientError::peer(format!(
                    "the server closed the channel: {} {text}",
                    close.reply_code
                )));
            }
            Method::Queue(method) => self.on_queue_method(method, out),
            Method::Confirm(confirm::Method::SelectOk(_))
            | Method::Basic(basic::Method::ConsumeOk(_)) => sink(Event::Ready),

            Method::Basic(basic::Method::Ack(ack)) => {
                // Confirms without `multiple` can arrive out of order, so each counts as one.
                let count =
                    if ack.multiple { ack.delivery_tag.saturating_sub(self.confirmed) } else { 1 };
                self.confirmed += count;
                sink(Event::Acked(count));
            }
            Method::Basic(basic::Method::Deliver(delivery)) if self.is_shared => {
                self.delivering = Some(delivery.delivery_tag);
            }
            Method::Basic(basic::Method::Nack(_)) => {
                return Err(ClientError::peer("the server rejected a message (basic.nack)"));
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
    ) -> Result<(), ClientError> {
        let limits = Limits { frame_max: self.frame_max };
        let invalid = |error| ClientError::peer(format!("invalid AMQP frame: {error}"));
        while let Some(frame) = decode(input, &limits).map_err(invalid)? {
            match frame {
                Frame::Heartbeat => {}
                Frame::Method { method, .. } => self.on_method(method, out, sink)?,
                Frame::Header { header, .. } => {
                    self.body.clear();
                    self.body_left = header.body_size;
                    // An empty message has no body frame.
                    if header.body_size == 0 {
                        self.unacked = self.delivering.take();
                        sink(Event::Message(b""));
                    }
                }
                Frame::Body { payload, .. } => self.on_body(&payload, sink),
            }
        }

        // One acknowledgement covers all complete deliveries of this input.
        if let Some(delivery_tag) = self.unacked.take() {
            Self::send(CHANNEL, basic::Ack { delivery_tag, multiple: true }, out);
        }
        Ok(())
    }

    fn publish(&mut self, payload: &[u8], out: &mut BytesMut) {
        let to_queue = self.reports_acks && !self.to_subject;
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
