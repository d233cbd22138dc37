//! Encodes a message as a PUBLISH for one client, with its properties and topic alias.

use std::sync::Arc;

use broker_api::{Delivery, Message};
use bytes::Bytes;
use model::fields::SourceProtocol;
use mqtt_codec::PublishParts;
use mqtt_codec::publish::PublishQos;

use super::Outgoing;
use crate::aliases::OutboundAliases;
use crate::context::{Context, PacketWriter};
use crate::fields;
use crate::stream_subscription;
use crate::subscriptions::DeliveryOptions;

/// Maximum payload size that is copied into a frame shared by all subscribers. Larger payloads are
/// shared by reference anyway.
const SHARED_MAX: usize = 1024;

/// The frame cache key of an MQTT 5 packet without per-subscriber fields. The lowest bit is RETAIN.
const FORM: u32 = (SourceProtocol::Mqtt as u32) << 24 | 5 << 8;

/// The fields of a PUBLISH that belong to one transmission of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transmission {
    pub(super) qos: PublishQos,
    pub(super) dup: bool,
}

impl Transmission {
    pub(super) const AT_MOST_ONCE: Self = Self { qos: PublishQos::AtMostOnce, dup: false };
}

/// Writes a PUBLISH. If the client cannot receive it, counts it as dropped and returns `false`.
pub(super) fn write(
    outgoing: &Outgoing,
    transmission: Transmission,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    let Outgoing { message, options, .. } = outgoing;
    let sent = send(message, options, transmission, aliases, writer, cx);
    if !sent {
        drop_unsendable(message, cx);
    }
    sent
}

/// Drops a message that has expired or that [`send`] has refused.
#[cold]
pub(super) fn drop_unsendable(message: &Arc<Message>, cx: &mut Context<'_>) {
    let cause = if message.record.is_expired(cx.now.unix_ms) {
        "it has expired"
    } else if message.subject().is_none_or(model::subject::Subject::is_none) {
        "it has no topic"
    } else {
        "it exceeds the client's Maximum Packet Size"
    };
    cx.out.dropped.push((Arc::clone(message), cause));
}

/// Encodes a message as a PUBLISH. Returns `false` if MQTT cannot express it or it is too large for
/// the client.
#[inline(always)]
fn send(
    message: &Message,
    options: &DeliveryOptions,
    transmission: Transmission,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    let Some(subject) = message.subject().filter(|subject| !subject.is_none()) else {
        return false;
    };

    let payload = message.record.value.as_ref();
    let without_properties = || PublishParts {
        dup: transmission.dup,
        qos: transmission.qos,
        retain: options.retain,
        ..PublishParts::new(subject.as_bytes(), payload.map_or(0, Bytes::len))
    };

    let has_properties = writer.version.is_v5()
        && (aliases.is_some()
            || !options.ids.is_empty()
            || options.stream_offset.is_some()
            || !message.record.has_only_payload());
    match has_properties {
        true => send_with_properties(message, options, &without_properties(), aliases, writer, cx),
        false => writer.publish(&without_properties(), payload, cx),
    }
}

/// Adds the properties of MQTT 5 to the packet `bare`, and sends it. Returns `false` if it cannot
/// be sent, as when it is too large for the client.
fn send_with_properties(
    message: &Message,
    options: &DeliveryOptions,
    bare: &PublishParts<'_>,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    // If nothing in the packet is specific to this client, all receivers share one encoding.
    if aliases.is_none() && bare.qos == PublishQos::AtMostOnce && is_shared(message, options) {
        return send_cached_frame(message, bare, writer, cx);
    }

    let payload = message.record.value.as_ref();
    let mut properties = fields::properties(message, cx.now.unix_ms);
    if let Some((_, position)) = options.stream_offset {
        properties
            .get_or_insert_default()
            .user_properties
            .extend(stream_subscription::offset_property(position));
    }
    let without_alias =
        PublishParts { subscription_ids: &options.ids, properties: properties.as_deref(), ..*bare };

    if let Some(aliases) = aliases
        && let Some(alias) = aliases.lookup(without_alias.topic)
    {
        let topic = if alias.is_known { &[] } else { without_alias.topic };
        let parts = PublishParts { topic, topic_alias: Some(alias.number), ..without_alias };
        let is_sent = writer.publish(&parts, payload, cx);
        if is_sent {
            if !alias.is_known {
                aliases.record(alias, without_alias.topic);
            }
            return true;
        }
    }

    // A packet that is too large with a new alias can still fit without it.
    writer.publish(&without_alias, payload, cx)
}

/// Sends the frame that all MQTT 5 subscribers share, which the first of them encodes.
#[inline]
fn send_cached_frame(
    message: &Message,
    bare: &PublishParts<'_>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    let form = FORM | u32::from(bare.retain);
    let frame = message.frames.get(form, || {
        let properties = fields::properties(message, cx.now.unix_ms);
        let parts = PublishParts { properties: properties.as_deref(), ..*bare };
        let payload = message.record.value.as_deref().unwrap_or_default();
        parts.encode_shared(writer.version, payload).unwrap_or_default()
    });

    // The frame is empty if the message cannot be encoded.
    !frame.is_empty() && writer.publish_shared(&frame, cx)
}

/// Sends a delivery with QoS 0, unless it has expired.
#[inline(always)]
pub(crate) fn send_once(
    delivery: &Delivery,
    options: &DeliveryOptions,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) {
    let Delivery { message, tag, .. } = delivery;
    let is_sent = !message.record.is_expired(cx.now.unix_ms)
        && send(message, options, Transmission::AT_MOST_ONCE, aliases, writer, cx);
    if !is_sent {
        drop_unsendable(message, cx);
    }
    if let Some(tag) = tag {
        cx.discard(*tag);
    }
}

/// Returns `true` if all MQTT 5 subscribers get identical bytes and caching the frame pays off. For
/// a small packet, converting the properties is the dominant cost.
fn is_shared(message: &Message, options: &DeliveryOptions) -> bool {
    let record = &message.record;
    let inner = record.properties.as_deref();
    let payload = record.value.as_ref();
    options.ids.is_empty()
        && options.stream_offset.is_none()
        && inner.is_none_or(|inner| inner.expires_at_ms.is_none() && inner.reply_to.is_none())
        && payload.is_none_or(|payload| payload.len() <= SHARED_MAX)
}
