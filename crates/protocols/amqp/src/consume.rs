//! basic.qos, basic.consume, basic.cancel and basic.get.
//!
//! A consumer with manual acknowledgements is limited by two prefetch windows: its own, sized by
//! the prefetch count at the time it started (`global=false`), and one that all consumers of the
//! channel share (`global=true`).
//!
//! DEVIATES: the shared window always has a limit, whereas RabbitMQ delivers until it runs out of
//! memory.

use std::time::Duration;

use amqp_codec::{ReplyCode, ShortStr, basic};
use broker_api::{
    Consume, Pull, QueueOptions, QueueRequest, Reply, Request, RequestError, SessionRequest,
    StartPosition, Subscribe,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;

use crate::arguments;
use crate::connection::{Consumer, Continuation, OpenConnection, StartingConsumer};
use crate::error::{AmqpError, Resource, not_implemented};
use crate::field_map::DIRECT_REPLY_TO;
use crate::reply::reply_error;
use crate::session::Context;
use crate::stream::{self, StreamReader};

/// The maximum number of unacknowledged deliveries on a channel without a prefetch limit.
const UNACKED_MAX: u32 = 100_000;
/// The maximum size of the arguments that a consumer keeps for monitoring, in bytes.
const ARGUMENTS_MAX: usize = 256;
/// The class ID and method ID of basic.consume.
const CONSUME: (u16, u16) = (basic::CLASS_ID, basic::Consume::METHOD_ID);

/// Returns the encoded arguments that a consumer keeps for monitoring: none if they are too large.
fn monitored_arguments(encoded: &[u8]) -> Box<[u8]> {
    if encoded.len() <= ARGUMENTS_MAX { encoded.into() } else { Box::default() }
}

/// Returns the size of the window that the consumers of a channel share.
pub(crate) fn channel_window(prefetch: u32) -> u32 {
    if prefetch == 0 { UNACKED_MAX } else { prefetch }
}

impl OpenConnection {
    pub(crate) fn qos(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        qos: &basic::Qos,
    ) -> Result<(), AmqpError> {
        if qos.prefetch_size != 0 {
            let text = format!("prefetch_size!=0 ({})", qos.prefetch_size);
            return Err(not_implemented(text));
        }

        if let Some(channel) = self.channel(number) {
            if qos.global {
                channel.prefetch_shared = qos.prefetch_count;
                if let Some(prefetch_id) = channel.window {
                    let size = channel_window(qos.prefetch_count.into());
                    cx.out.send_oneway(QueueRequest::SetPrefetch { prefetch_id, size });
                }
            } else {
                channel.prefetch = qos.prefetch_count;
            }
        }
        cx.send(number, basic::QosOk {});
        Ok(())
    }

    /// Checks the tag and the consumer limit for basic.consume. Except for direct reply-to,
    /// `consume_from` then starts the consumer.
    pub(crate) fn consume(
        &mut self,
        cx: &mut Context<'_>,
        channel_number: u16,
        consume: basic::Consume,
    ) -> Result<(), AmqpError> {
        let queue = self.queue_name(channel_number, &consume.queue)?;
        let tag = if consume.consumer_tag.is_empty() {
            ShortStr::new(self.names.consumer()).unwrap_or_default()
        } else {
            detached(&consume.consumer_tag)
        };

        if self.channel(channel_number).is_some_and(|channel| channel.consumers.contains_key(&tag))
        {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(AmqpError::new(ReplyCode::NotAllowed, text));
        }
        if self.consumers.len() >= self.node.limits.max_subscriptions {
            model::reached_limits::report("subscriptions per connection");
            let text = format!(
                "consumer limit reached: a connection can have at most {} consumers",
                self.node.limits.max_subscriptions
            );
            return Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
        }

        if queue.as_bytes() == DIRECT_REPLY_TO {
            return self.consume_replies(cx, channel_number, consume.no_ack, tag, consume.nowait);
        }
        // The type of the queue decides how it is consumed, so the queue is looked up first.
        let request = Request::Queue(QueueRequest::Describe(queue.clone().into_bytes()));
        let step =
            Continuation::ConsumeFrom(basic::Consume { queue, consumer_tag: tag, ..consume });
        self.submit(cx, channel_number, CONSUME, step, request);
        Ok(())
    }

    /// Continues basic.consume once the type and the consumer timeout of the queue are known.
    pub(crate) fn consume_from(
        &mut self,
        cx: &mut Context<'_>,
        channel: u16,
        consume: basic::Consume,
        reply: &Reply,
    ) -> Result<(), AmqpError> {
        let basic::Consume { queue, consumer_tag: tag, no_ack, exclusive, nowait, .. } = consume;
        let name = queue.as_bytes();
        let table = consume.arguments.view();
        let default_options = QueueOptions::default();
        let options = if let Reply::Queue(status) = reply {
            status.declaration.options()
        } else if let Reply::Error(RequestError::PermissionDenied) = reply {
            // Continue with the defaults, because a client may consume from a queue that it may not
            // describe. The next request checks the permission to consume.
            &default_options
        } else {
            return Err(reply_error(&Resource::Queue(name), reply));
        };

        let arguments = arguments::consumer(table, name)?;
        let prefetch = self.channel(channel).map_or(0, |open| open.prefetch);
        let stream = if options.is_stream {
            if no_ack {
                return Err(Resource::Queue(name).not_for_streams("automatic acknowledgement"));
            }
            Some(Box::new(StreamReader::new(
                queue.clone().into_bytes(),
                &consume.arguments,
                prefetch,
                cx.now.unix_ms,
            )?))
        } else {
            stream::check_no_arguments(table, name)?;
            None
        };

        // A window is the broker's limit on unacknowledged deliveries. A stream reader needs none,
        // because it counts its prefetch credit itself.
        let has_window = prefetch > 0 && !no_ack && stream.is_none();
        let window =
            if has_window { Some(self.allocate_window(cx, prefetch.into())) } else { None };
        let timeout =
            arguments.timeout_ms.or(options.consumer_timeout_ms).map(Duration::from_millis);
        let consumer = Consumer {
            channel,
            tag,
            no_ack,
            window,
            direct_reply_to: false,
            timeout,
            arguments: monitored_arguments(consume.arguments.as_bytes()),
            stream,
        };

        let number = self.next_number();
        let request = Consume {
            number,
            queue: queue.clone().into_bytes(),
            no_ack,
            exclusive,
            priority: arguments.priority,
            prefetch_ids: window.into_iter().collect(),
            needs_credit: false,
            selector: None,
        };
        let request =
            Request::Queue(QueueRequest::Consume(self.with_channel_window(cx, channel, request)));
        let step = Continuation::Consume(StartingConsumer { number, consumer, queue, nowait });
        self.submit(cx, channel, CONSUME, step, request);
        Ok(())
    }

    /// Continues basic.consume after the broker has added the consumer. A stream consumer resolves
    /// its start position first, so that it gets every message that is published after consume-ok.
    pub(crate) fn on_consumer_added(
        &mut self,
        cx: &mut Context<'_>,
        mut starting: StartingConsumer,
    ) {
        let reader = starting.consumer.stream.as_deref_mut();
        match reader.and_then(|reader| reader.take_read(starting.number)) {
            Some(read) => {
                let channel = starting.consumer.channel;
                self.submit(cx, channel, CONSUME, Continuation::Seek(starting), read);
            }
            None => self.on_consumer_started(cx, starting),
        }
    }

    /// Completes basic.consume once the start position in the stream is known.
    pub(crate) fn on_seek(
        &mut self,
        cx: &mut Context<'_>,
        mut starting: StartingConsumer,
        reply: Reply,
    ) -> Result<(), AmqpError> {
        let Some(reader) = starting.consumer.stream.as_deref_mut() else { return Ok(()) };
        if let Reply::TailBatch(batch) = reply {
            reader.seek(StartPosition::Offsets(batch.next_offsets));
            self.on_consumer_started(cx, starting);
        } else if let Reply::Error(RequestError::OutOfRange) = reply {
            // As in RabbitMQ, an offset beyond the end selects the next message.
            reader.seek(StartPosition::Next);
            self.on_consumer_added(cx, starting);
        } else {
            starting.consumer.end(cx, starting.number);
            return Err(reply_error(&Resource::Queue(starting.queue.as_bytes()), &reply));
        }
        Ok(())
    }

    /// Starts a direct reply-to consumer, which is a transient subscription to a subject that is
    /// unique to this channel.
    fn consume_replies(
        &mut self,
        cx: &mut Context<'_>,
        channel_number: u16,
        no_ack: bool,
        tag: ShortStr,
        nowait: bool,
    ) -> Result<(), AmqpError> {
        let reject = |text: &str| Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
        if !no_ack {
            return reject("reply consumer cannot acknowledge");
        }

        let subject = self.names.reply();
        let Some(channel) = self.channel(channel_number) else { return Ok(()) };
        if channel.reply_address.is_some() {
            return reject("reply consumer already set");
        }
        channel.reply_address = Some(subject.clone());

        let consumer = Consumer {
            channel: channel_number,
            tag,
            no_ack: true,
            window: None,
            direct_reply_to: true,
            timeout: None,
            arguments: Box::default(),
            stream: None,
        };

        let consumer_number = self.next_number();
        let subscribe =
            Subscribe::live(consumer_number, Exchange::SHARED, Filter::literal(&subject));
        let request = Request::Session(SessionRequest::Subscribe(subscribe));
        let queue = ShortStr::default();
        let starting = StartingConsumer { number: consumer_number, consumer, queue, nowait };
        self.submit(cx, channel_number, CONSUME, Continuation::Consume(starting), request);
        Ok(())
    }

    /// Registers a consumer that the broker has started.
    fn on_consumer_started(&mut self, cx: &mut Context<'_>, starting: StartingConsumer) {
        let StartingConsumer { number, consumer, nowait, .. } = starting;
        let Some(channel) = self.channel(consumer.channel) else {
            // The channel was closed in the meantime.
            consumer.end(cx, number);
            return;
        };
        channel.consumers.insert(consumer.tag.clone(), number);
        if !nowait {
            cx.send(consumer.channel, basic::ConsumeOk { consumer_tag: consumer.tag.clone() });
        }
        self.consumers.insert(number, consumer);
        self.continue_stream(cx, number);
    }

    /// Handles basic.cancel. Cancelling an unknown consumer tag succeeds.
    pub(crate) fn cancel(&mut self, cx: &mut Context<'_>, number: u16, cancel: basic::Cancel) {
        let Some(channel) = self.channel(number) else { return };
        let Some(consumer) = channel.consumers.get(&cancel.consumer_tag).copied() else {
            if !cancel.nowait {
                cx.send(number, basic::CancelOk { consumer_tag: cancel.consumer_tag });
            }
            return;
        };

        let is_direct_reply_to =
            self.consumers.get(&consumer).is_some_and(|consumer| consumer.direct_reply_to);
        let request = if is_direct_reply_to {
            Request::Session(SessionRequest::Unsubscribe(consumer))
        } else {
            Request::Queue(QueueRequest::Cancel(consumer))
        };
        let response =
            (!cancel.nowait).then_some(basic::CancelOk { consumer_tag: cancel.consumer_tag });
        let step = Continuation::Cancel { number: consumer, response };
        let id = (basic::CLASS_ID, basic::Cancel::METHOD_ID);
        self.submit(cx, number, id, step, request);
    }

    pub(crate) fn get(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        get: basic::Get,
    ) -> Result<(), AmqpError> {
        let queue = self.queue_name(number, &get.queue)?;
        let request = Request::Queue(QueueRequest::Pull(Pull {
            queue: queue.clone().into_bytes(),
            no_ack: get.no_ack,
        }));
        let step = Continuation::Get { queue, no_ack: get.no_ack };
        let id = (basic::CLASS_ID, basic::Get::METHOD_ID);
        self.submit(cx, number, id, step, request);
        Ok(())
    }
}

/// Returns a copy that does not keep the read buffer alive.
pub(crate) fn detached(text: &ShortStr) -> ShortStr {
    ShortStr::new(Bytes::copy_from_slice(text.as_bytes())).unwrap_or_default()
}
