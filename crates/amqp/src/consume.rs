//! basic.qos, basic.consume, basic.cancel and basic.get.
//!
//! A consumer with manual acknowledgements is limited by two prefetch windows: its own, sized by
//! the prefetch count at the time it started (`global=false`), and one that all consumers of the
//! channel share (`global=true`).
//!
//! DEVIATES: the shared window always has a limit, whereas RabbitMQ delivers until it runs out of
//! memory.

use amqp_codec::{ReplyCode, ShortStr, basic};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use protocol::{Consume, Pull, Request, SendRetained, Subscribe};

use crate::arguments;
use crate::connection::{Consumer, Continuation, OpenConnection};
use crate::error::{AmqpError, not_implemented};
use crate::field_map::DIRECT_REPLY_TO;
use crate::session::Context;

/// The maximum number of unacknowledged deliveries on a channel without a prefetch limit.
const UNACKED_MAX: u32 = 100_000;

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
                    cx.out.send_oneway(Request::SetPrefetch { prefetch_id, size });
                }
            } else {
                channel.prefetch = qos.prefetch_count;
            }
        }
        cx.send(number, basic::QosOk {});
        Ok(())
    }

    pub(crate) fn consume(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        consume: basic::Consume,
    ) -> Result<(), AmqpError> {
        let queue = self.queue_name(number, &consume.queue)?;
        let tag = if consume.consumer_tag.is_empty() {
            ShortStr::new(self.names.consumer()).unwrap_or_default()
        } else {
            detached(&consume.consumer_tag)
        };
        let prefetch = match self.channel(number) {
            Some(channel) if channel.consumers.contains_key(&tag) => {
                let text = format!("attempt to reuse consumer tag '{tag}'");
                return Err(AmqpError::new(ReplyCode::NotAllowed, text));
            }
            Some(channel) => channel.prefetch,
            None => return Ok(()),
        };
        if self.consumers.len() >= self.node.limits.max_subscriptions {
            let text = format!(
                "consumer limit reached: a connection can have at most {} consumers",
                self.node.limits.max_subscriptions
            );
            return Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
        }
        if queue.as_bytes() == DIRECT_REPLY_TO {
            return self.consume_replies(cx, number, consume.no_ack, tag, consume.nowait);
        }
        let priority = arguments::consumer(consume.arguments.view(), queue.as_bytes())?;
        let window = (prefetch > 0 && !consume.no_ack).then(|| self.window(cx, prefetch.into()));
        let consumer = Consumer {
            channel: number,
            tag,
            no_ack: consume.no_ack,
            window,
            direct_reply_to: false,
        };
        let next = self.next_number();
        let request = Consume {
            number: next,
            queue: queue.clone().into_bytes(),
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            priority,
            prefetch_ids: window.into_iter().collect(),
        };
        let request = self.consume_request(cx, number, request);
        let step = Continuation::Consume { number: next, consumer, queue, nowait: consume.nowait };
        let id = (basic::CLASS_ID, basic::Consume::METHOD_ID);
        self.submit(cx, number, id, step, Request::Consume(request));
        Ok(())
    }

    /// Starts a direct reply-to consumer, which is a transient subscription to a subject that is
    /// unique to this channel.
    fn consume_replies(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        no_ack: bool,
        tag: ShortStr,
        nowait: bool,
    ) -> Result<(), AmqpError> {
        let reject = |text: &str| Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
        if !no_ack {
            return reject("reply consumer cannot acknowledge");
        }
        let subject = self.names.reply();
        let Some(channel) = self.channel(number) else { return Ok(()) };
        if channel.reply_address.is_some() {
            return reject("reply consumer already set");
        }
        channel.reply_address = Some(subject.clone());
        let consumer =
            Consumer { channel: number, tag, no_ack: true, window: None, direct_reply_to: true };
        let next = self.next_number();
        let request = Request::Subscribe(Subscribe {
            number: next,
            exchange: Exchange::SHARED,
            filter: Filter::literal(&subject),
            group: None,
            manual_ack: false,
            durable: false,
            no_local: false,
            exclusive: false,
            send_retained: SendRetained::Never,
            options_blob: Bytes::new(),
        });
        let queue = ShortStr::default();
        let step = Continuation::Consume { number: next, consumer, queue, nowait };
        let id = (basic::CLASS_ID, basic::Consume::METHOD_ID);
        self.submit(cx, number, id, step, request);
        Ok(())
    }

    /// Registers a consumer that the broker has started.
    pub(crate) fn on_consumer_started(
        &mut self,
        cx: &mut Context<'_>,
        number: u32,
        consumer: Consumer,
        nowait: bool,
    ) {
        let Some(channel) = self.channel(consumer.channel) else {
            // The channel was closed in the meantime.
            cx.out.send_oneway(if consumer.direct_reply_to {
                Request::Unsubscribe(number)
            } else {
                Request::Cancel(number)
            });
            return;
        };
        channel.consumers.insert(consumer.tag.clone(), number);
        if !nowait {
            cx.send(consumer.channel, basic::ConsumeOk { consumer_tag: consumer.tag.clone() });
        }
        self.consumers.insert(number, consumer);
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
        let replies =
            self.consumers.get(&consumer).is_some_and(|consumer| consumer.direct_reply_to);
        let request =
            if replies { Request::Unsubscribe(consumer) } else { Request::Cancel(consumer) };
        let step = Continuation::Cancel { number: consumer, nowait: cancel.nowait };
        let id = (basic::CLASS_ID, basic::Cancel::METHOD_ID);
        self.submit(cx, number, id, step, request);
    }

    /// Removes a cancelled consumer. Its unacknowledged deliveries remain with the channel.
    pub(crate) fn on_consumer_cancelled(
        &mut self,
        cx: &mut Context<'_>,
        number: u32,
        nowait: bool,
    ) {
        let Some(consumer) = self.consumers.remove(&number) else { return };
        if let Some(channel) = self.channel(consumer.channel) {
            channel.consumers.remove(&consumer.tag);
            if consumer.direct_reply_to {
                channel.reply_address = None;
            }
        }
        if let Some(window) = consumer.window {
            self.retire_window(consumer.channel, window);
        }
        if !nowait {
            cx.send(consumer.channel, basic::CancelOk { consumer_tag: consumer.tag });
        }
    }

    pub(crate) fn get(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        get: basic::Get,
    ) -> Result<(), AmqpError> {
        let queue = self.queue_name(number, &get.queue)?;
        let request = Request::Pull(Pull { queue: queue.clone().into_bytes(), no_ack: get.no_ack });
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
