//! Encodes deliveries and basic.get results as frames.
//!
//! Three tags occur here. The *consumer tag* names a consumer. The *delivery tag* numbers the
//! deliveries of a channel for the client. The *broker's tag* identifies a delivery to its queue.

use std::borrow::Cow;

use amqp_codec::frame::FRAME_END;
use amqp_codec::send::{self, Delivery as Head};
use amqp_codec::{ShortStr, basic};
use broker_api::{Delivery, DeliveryTag, MessageEvent, Outbox, Pulled, Settlement};
use bytes::{BufMut, Bytes};
use model::record::Address;

use crate::connection::OpenConnection;
use crate::dead_letter;
use crate::exchange;
use crate::extra_keys;
use crate::field_map;
use crate::session::Context;
use crate::settle::settle;

/// Bodies up to this size are copied into the output buffer. Larger bodies are shared.
const COPY_MAX: usize = 2048;

/// Writes header and body frames.
pub(crate) fn put_content(
    out: &mut Outbox,
    channel: u16,
    properties: &[u8],
    body: &Bytes,
    frame_max: u32,
) {
    if body.len() <= COPY_MAX {
        send::put_content(out.buffer(), channel, properties, body, frame_max);
        return;
    }

    send::put_content_header(out.buffer(), channel, properties, body.len() as u64);
    for part in send::body_parts(body, frame_max) {
        send::put_body_head(out.buffer(), channel, part.len());
        out.frame(&part);
        out.buffer().put_u8(FRAME_END);
    }
}

/// Returns the encoded properties of a delivery.
pub(crate) fn properties(delivery: &Delivery, unix_ms: i64) -> Cow<'_, Bytes> {
    let message = &*delivery.message;
    if let Some(block) = field_map::raw_block(&message.record)
        && !extra_keys::may_have_bcc(block)
        && !dead_letter::has_server_headers(message, delivery.deliveries)
    {
        return Cow::Borrowed(block);
    }
    let plain = field_map::properties(message, unix_ms);
    let changed = dead_letter::with_server_headers(plain, message, delivery.deliveries);
    Cow::Owned(changed.as_bytes().clone())
}

/// The content of one basic.deliver. It is borrowed, because the first clone of `Bytes` allocates.
pub(crate) struct Outgoing<'a> {
    /// The exchange and the routing key.
    pub(crate) origin: (&'a [u8], &'a [u8]),
    pub(crate) properties: &'a [u8],
    pub(crate) body: Option<&'a Bytes>,
    /// The tag with which the delivery is settled.
    pub(crate) tag: Option<DeliveryTag>,
    pub(crate) redelivered: bool,
}

impl OpenConnection {
    /// Sends deliveries to this connection's consumers. Deliveries for a cancelled consumer are
    /// requeued, or count as dropped if they need no acknowledgement.
    pub(crate) fn on_deliveries(&mut self, cx: &mut Context<'_>, deliveries: &[Delivery]) {
        let mut undelivered = Vec::new();
        for delivery in deliveries {
            let mut delivered = false;
            for number in delivery.matched.as_slice() {
                delivered |= self.deliver(cx, *number, delivery);
            }
            if delivered {
                continue;
            }

            match delivery.tag {
                Some(tag) => undelivered.push(tag),
                None => cx.out.dropped.push((delivery.message.clone(), "its consumer has ended")),
            }
        }
        settle(cx, undelivered, Settlement::RequeueUndelivered);
    }

    /// Sends a delivery to the consumer `number`. Returns `false` if the consumer is gone.
    fn deliver(&mut self, cx: &mut Context<'_>, number: u32, delivery: &Delivery) -> bool {
        let message = &*delivery.message;
        let routing_key;
        let origin = match &message.address {
            // The default exchange has an empty name, and its routing key is the queue name.
            Address::Queue(name) => (&[][..], &name[..]),
            Address::Subject(_, subject) => {
                let (exchange_name, key) = exchange::origin(&message.address);
                let is_direct_reply = subject.is_inbox()
                    && self.consumers.get(&number).is_some_and(|consumer| consumer.direct_reply_to);
                routing_key = if is_direct_reply {
                    exchange::direct_reply_key(subject).unwrap_or_default()
                } else {
                    key
                };
                (exchange_name, &routing_key[..])
            }
        };

        let outgoing = Outgoing {
            origin,
            properties: &properties(delivery, cx.now.unix_ms),
            body: message.record.value.as_ref(),
            tag: delivery.tag,
            redelivered: delivery.redelivered,
        };
        self.send_delivery(cx, number, outgoing)
    }

    /// Sends basic.deliver. Returns `false` if the consumer is gone.
    pub(crate) fn send_delivery(
        &mut self,
        cx: &mut Context<'_>,
        consumer_number: u32,
        outgoing: Outgoing<'_>,
    ) -> bool {
        let Outgoing {
            origin: (exchange, routing_key),
            properties,
            body,
            tag: broker_tag,
            redelivered,
        } = outgoing;
        let Some(consumer) = self.consumers.get(&consumer_number) else { return false };
        let Some(crate::channel::ChannelSlot::Open(channel)) =
            self.channels.get_mut(&consumer.channel)
        else {
            return false;
        };

        let event = MessageEvent::deliver(!consumer.no_ack);
        let delivery_tag = channel.next_delivery(cx.now.unix_ms, event, redelivered);
        let ack_deadline = consumer.timeout.and_then(|timeout| cx.now.instant.checked_add(timeout));
        // The client acknowledges the channel's `delivery_tag`, so map that to the broker's tag.
        if let Some(broker_tag) = broker_tag
            && !consumer.no_ack
        {
            channel.unacked.push(delivery_tag, broker_tag, ack_deadline);
        }

        let head = Head {
            consumer_tag: consumer.tag.as_bytes(),
            delivery_tag,
            redelivered,
            exchange,
            routing_key,
        };
        let empty = Bytes::new();
        let body = body.unwrap_or(&empty);
        let frame_max = self.params.frame_max;
        if body.len() <= COPY_MAX {
            let out = cx.out.buffer();
            send::put_deliver(out, consumer.channel, &head, properties, body, frame_max);
        } else {
            send::put_deliver_method(cx.out.buffer(), consumer.channel, &head);
            put_content(cx.out, consumer.channel, properties, body, frame_max);
        }

        if ack_deadline.is_some() {
            self.watch_timeout(ack_deadline);
        }
        true
    }

    /// Sends the result of basic.get, which is get-empty for `None`. Unless `no_ack` is set, the
    /// channel also records the message as unacknowledged.
    pub(crate) fn on_pulled(
        &mut self,
        cx: &mut Context<'_>,
        channel_number: u16,
        no_ack: bool,
        pulled: Option<Box<Pulled>>,
    ) {
        let Some(channel) = self.channel(channel_number) else {
            // The channel was closed while the request was in flight.
            let tag = pulled.and_then(|pulled| pulled.delivery.tag);
            settle(cx, tag, Settlement::RequeueUndelivered);
            return;
        };
        let Some(pulled) = pulled else {
            channel.meter.add(cx.now.unix_ms, MessageEvent::GetEmpty, 1);
            cx.send(channel_number, basic::GetEmpty::default());
            return;
        };

        let Pulled { delivery, remaining } = *pulled;
        let event = MessageEvent::get(!no_ack);
        let delivery_tag = channel.next_delivery(cx.now.unix_ms, event, delivery.redelivered);
        if let Some(tag) = delivery.tag
            && !no_ack
        {
            channel.unacked.push(delivery_tag, tag, None);
        }

        let message = &*delivery.message;
        let (exchange, routing_key) = exchange::origin(&message.address);
        let short = |bytes: Bytes| ShortStr::new(bytes).unwrap_or_default();
        let get_ok = basic::GetOk {
            delivery_tag,
            redelivered: delivery.redelivered,
            exchange: short(Bytes::copy_from_slice(exchange)),
            routing_key: short(routing_key),
            message_count: u32::try_from(remaining).unwrap_or(u32::MAX),
        };
        cx.send(channel_number, get_ok);

        let properties = properties(&delivery, cx.now.unix_ms);
        let body = message.record.value.clone().unwrap_or_default();
        put_content(cx.out, channel_number, &properties, &body, self.params.frame_max);
    }
}
