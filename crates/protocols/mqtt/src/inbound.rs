//! Inbound PUBLISH packets and their acknowledgements.
//!
//! Acknowledgements are sent in the order in which the messages arrived [MQTT-4.6.0-2]
//! [MQTT-4.6.0-3], even if the broker replies out of order. They wait in a queue, and each request
//! id contains its sequence number in that queue.

use std::collections::VecDeque;
use std::num::NonZeroU16;

use broker_api::{
    AckLevel, BoxedExtras, ClientReport, Published, PutSessionState, Reply, Request, RequestError,
    SessionRequest,
};
use bytes::Bytes;
use model::limits::Limits;
use model::record::Address;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{Ack, Packet, PacketId, Publish, Qos, ReasonCode, Version};

use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::error::ErrorClass;
use crate::fields;
use crate::qos2::{InboundQos2, PublishAction, ReceiveMaximumExceeded};
use crate::resume;
use crate::will;

/// Maximum number of inbound QoS 1 and 2 messages in flight, announced to MQTT 5 clients.
pub(crate) const RECEIVE_MAXIMUM: u16 = 1000;

/// Maximum number of topic aliases that an MQTT 5 client may use. Each alias stores a topic name.
pub(crate) const TOPIC_ALIAS_MAXIMUM: u16 = 64;

/// Maximum delay of a delayed publish: 49 days, as in EMQX.
const DELAY_SECS_MAX: u64 = 4_294_967;

/// Capacity that the acknowledgement queue keeps while it is empty.
const MIN_ACK_CAPACITY: usize = 16;

/// An acknowledgement that waits to be sent in order.
#[derive(Debug)]
struct PendingAck {
    id: PacketId,
    qos: Qos,
    /// `None` while the request is in flight.
    code: Option<ReasonCode>,
    /// The broker's error, for the reason string.
    error: Option<Box<RequestError>>,
}

/// The receiving half of a connection.
#[derive(Debug)]
pub(crate) struct Inbound {
    pending: VecDeque<PendingAck>,
    /// Sequence number of the first entry in `pending`.
    first: u64,
    /// Number of QoS 1 entries in `pending`.
    at_least_once: usize,
    pub(crate) qos2: InboundQos2,
    aliases: Option<Box<InboundAliases>>,
}

/// Topic names by topic alias. Aliases last as long as the connection [MQTT-3.3.2-7].
type InboundAliases = [Option<Bytes>; TOPIC_ALIAS_MAXIMUM as usize];

/// The action to take for the broker's reply to a publish.
enum ReplyAction {
    Ack(ReasonCode),
    Disconnect(DisconnectCause),
}

impl Inbound {
    pub(crate) fn new(version: Version) -> Self {
        let receive_maximum = if version.is_v5() { RECEIVE_MAXIMUM } else { u16::MAX };
        Self {
            pending: VecDeque::new(),
            first: 0,
            at_least_once: 0,
            qos2: InboundQos2::new(receive_maximum),
            aliases: None,
        }
    }

    /// Returns `true` if the state still equals a new one.
    pub(crate) fn is_unused(&self) -> bool {
        self.first == 0 && self.pending.is_empty() && self.qos2.is_empty() && self.aliases.is_none()
    }

    /// Returns `true` if the client is waiting for an acknowledgement.
    pub(crate) fn has_pending_acks(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the approximate size in bytes of the topic aliases and the pending acknowledgements.
    pub(crate) fn memory(&self) -> usize {
        let aliases = self.aliases.as_deref().map_or(0, |aliases| {
            size_of::<InboundAliases>() + aliases.iter().flatten().map(Bytes::len).sum::<usize>()
        });
        aliases + self.pending.capacity() * size_of::<PendingAck>()
    }

    /// Handles a PUBLISH.
    #[inline(always)]
    pub(crate) fn publish(
        &mut self,
        publish: Publish,
        writer: PacketWriter,
        durable: bool,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        check_publish(&publish, limits, cx)?;
        let well_formed = publish.payload_is_as_indicated();
        let Publish { qos: publish_qos, retain, topic, topic_alias, properties, payload, .. } =
            publish;

        // The alias comes first, so that even a rejected message defines it.
        let mut topic = topic.into_bytes();
        if let Some(alias) = topic_alias {
            self.apply_alias(alias, &mut topic)?;
        }
        // Remove a `$delayed/SECONDS/` prefix. Without one the delay is 0, and `None` is invalid.
        let Some(delay_ms) = take_delay(&mut topic) else {
            return self.reject(publish_qos, ReasonCode::TopicNameInvalid, writer, cx);
        };
        let Ok(to) = fields::address(topic) else {
            return self.reject(publish_qos, ReasonCode::TopicNameInvalid, writer, cx);
        };
        if !well_formed {
            return self.reject(publish_qos, ReasonCode::PayloadFormatInvalid, writer, cx);
        }
        if will::is_reserved(&to) {
            let reason = "only the server publishes to $SYS and to Sparkplug certificates";
            report_rejection(reason.to_owned(), cx);
            return self.deny(publish_qos, writer, cx);
        }

        let qos = publish_qos.level();
        let mut extras = BoxedExtras::default();
        if delay_ms > 0 {
            extras.to_mut().delay_ms = delay_ms;
        }

        // A QoS 1 or 2 message needs a slot in the receive window.
        let id = match publish_qos {
            PublishQos::AtMostOnce => None,
            PublishQos::AtLeastOnce(id) => {
                if !self.qos2.has_capacity(self.at_least_once) {
                    return Err(exceeded(ReceiveMaximumExceeded));
                }
                Some(id)
            }
            PublishQos::ExactlyOnce(id) => {
                let content = content_hash(&to, &payload);
                match self.qos2.publish(id, content, self.at_least_once).map_err(exceeded)? {
                    PublishAction::Append => {}
                    // This repeats a message that is still being stored, whose PUBREC follows.
                    PublishAction::Wait => return Ok(()),
                    PublishAction::Duplicate => {
                        self.queue_ack(id, qos, Some(ReasonCode::Success));
                        self.send_ready_acks(writer, cx);
                        return Ok(());
                    }
                }
                // A persistent session must recognize a repetition even after a crash, so the
                // packet identifier is stored atomically with the message.
                if durable {
                    extras.to_mut().session_state = Some(resume::inbound_row(id, content));
                }
                Some(id)
            }
        };

        // The acknowledgement takes its place in the queue now, and gets its code from the reply.
        let request_id = id.map(|id| {
            let number = self.queue_ack(id, qos, None);
            RequestKind::Publish.request_id(number)
        });
        let published_at_ms = cx.now.unix_ms.saturating_add_unsigned(delay_ms);
        let request = broker_api::Publish {
            record: fields::record(payload, qos, retain, properties.as_deref(), published_at_ms),
            to,
            ack_level: if id.is_some() { AckLevel::Stored } else { AckLevel::Routed },
            // Before MQTT 5 a publish cannot be rejected, so it blocks until there is capacity.
            block_when_full: id.is_some() && !writer.version.is_v5(),
            mandatory: false,
            report_queue_drops: false,
            retain_only: false,
            is_response: false,
            unroutable: broker_api::Unroutable::Ignored,
            extras,
        };
        cx.out.requests.push((request_id, Request::Publish(request)));
        Ok(())
    }

    /// Defines an alias for a topic name, or replaces an empty name with that of the alias.
    fn apply_alias(&mut self, alias: NonZeroU16, topic: &mut Bytes) -> Result<(), DisconnectCause> {
        let aliases = self
            .aliases
            .get_or_insert_with(|| Box::new([const { None }; TOPIC_ALIAS_MAXIMUM as usize]));
        let Some(slot) = aliases.get_mut(usize::from(alias.get()) - 1) else {
            let reason = format!("topic alias exceeds the maximum of {TOPIC_ALIAS_MAXIMUM}"); // [MQTT-3.3.2-9]
            return Err(DisconnectCause::Violation(ReasonCode::TopicAliasInvalid, reason));
        };

        if topic.is_empty() {
            let unknown =
                || DisconnectCause::violation(ReasonCode::ProtocolError, "unknown topic alias");
            *topic = slot.clone().ok_or_else(unknown)?;
        } else {
            *slot = Some(Bytes::copy_from_slice(topic));
        }
        Ok(())
    }

    /// Rejects an invalid message with a reason code, or closes the connection if no code can be
    /// sent.
    fn reject(
        &mut self,
        publish_qos: PublishQos,
        code: ReasonCode,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        report_rejection(format!("PUBLISH rejected: {code:?}"), cx);
        match publish_qos.packet_id() {
            Some(id) if writer.version.is_v5() => {
                self.queue_ack(id, publish_qos.level(), Some(code));
                self.send_ready_acks(writer, cx);
                Ok(())
            }
            Some(_) | None => {
                Err(DisconnectCause::Violation(code, format!("PUBLISH rejected: {code:?}")))
            }
        }
    }

    /// Responds to a message that the client may not publish. Before MQTT 5, which has no code for
    /// this, the message is acknowledged normally [MQTT311-3.3.5-2].
    fn deny(
        &mut self,
        publish_qos: PublishQos,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        if let Some(id) = publish_qos.packet_id() {
            // Before MQTT 5, the client sees no error and continues with PUBREL. So register the
            // identifier as received. No message is stored, and 0 stands in for its content hash.
            if publish_qos.level() == Qos::ExactlyOnce && !writer.version.is_v5() {
                match self.qos2.publish(id, 0, self.at_least_once).map_err(exceeded)? {
                    PublishAction::Append => self.qos2.confirm(id),
                    PublishAction::Wait => return Ok(()),
                    PublishAction::Duplicate => {}
                }
            }
            self.queue_ack(id, publish_qos.level(), Some(ReasonCode::NotAuthorized));
            self.send_ready_acks(writer, cx);
        }
        Ok(())
    }

    /// Queues an acknowledgement and returns its sequence number.
    #[inline(always)]
    fn queue_ack(&mut self, id: PacketId, qos: Qos, code: Option<ReasonCode>) -> u64 {
        let number = self.first + self.pending.len() as u64;
        self.pending.push_back(PendingAck { id, qos, code, error: None });
        if qos == Qos::AtLeastOnce {
            self.at_least_once += 1;
        }
        number
    }

    /// Handles the broker's reply for the message with this sequence number.
    pub(crate) fn on_reply(
        &mut self,
        number: u64,
        reply: &Reply,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let code = match reply_action(reply, writer.version) {
            ReplyAction::Ack(code) => code,
            ReplyAction::Disconnect(disconnect) => return Err(disconnect),
        };
        let error = if let Reply::Error(error) = reply { Some(error) } else { None };
        self.complete(number, code, error, writer);
        self.send_ready_acks(writer, cx);
        Ok(())
    }

    /// Records the outcome of the message with this sequence number.
    #[inline]
    pub(crate) fn complete(
        &mut self,
        number: u64,
        code: ReasonCode,
        error: Option<&RequestError>,
        writer: PacketWriter,
    ) {
        let index = usize::try_from(number.wrapping_sub(self.first)).ok();
        let Some(pending) = index.and_then(|index| self.pending.get_mut(index)) else {
            debug_assert!(false, "reply to the unknown publish {number}");
            return;
        };
        pending.code = Some(code);
        pending.error = if writer.wants_reasons { error.cloned().map(Box::new) } else { None };

        let id = pending.id;
        if pending.qos == Qos::ExactlyOnce {
            // Before MQTT 5, PUBREC cannot report a failure, so the client continues with PUBREL.
            if code.is_failure() && writer.version.is_v5() {
                self.qos2.reject(id);
            } else {
                self.qos2.confirm(id);
            }
        }
    }

    /// Sends the acknowledgements at the front of the queue whose result is known.
    pub(crate) fn send_ready_acks(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        while let Some(PendingAck { id, qos, code: Some(code), error: reason }) =
            self.pending.pop_front_if(|pending| pending.code.is_some())
        {
            self.first += 1;
            if qos == Qos::AtLeastOnce {
                self.at_least_once -= 1;
            }

            let packet = |properties| {
                let ack = Ack { packet_id: id, code, properties };
                if qos == Qos::AtLeastOnce { Packet::PubAck(ack) } else { Packet::PubRec(ack) }
            };
            match reason {
                Some(reason) => writer.send_with_reason(&reason.to_string(), packet, cx),
                None => writer.send(&packet(None), cx),
            }
        }

        if self.pending.is_empty() && self.pending.capacity() > MIN_ACK_CAPACITY {
            self.pending.shrink_to(MIN_ACK_CAPACITY);
        }
    }

    /// Handles a PUBREL. In a persistent session the stored receipt is deleted first, because
    /// PUBCOMP lets the client reuse the packet identifier.
    pub(crate) fn release(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        durable: bool,
        cx: &mut Context<'_>,
    ) {
        let was_stored = self.qos2.release(id);
        if !was_stored {
            let unknown = Ack::new(id, ReasonCode::PacketIdentifierNotFound);
            writer.send(&Packet::PubComp(unknown), cx);
            return;
        }

        if durable {
            let rows = vec![(resume::inbound_key(id), None)];
            let token = RequestKind::Released.request_id(u64::from(id.get()));
            cx.out.send_request(token, SessionRequest::PutState(PutSessionState::new(rows)));
        } else {
            self.released(id, writer, cx);
        }
    }

    /// Sends PUBCOMP once no state of the released message remains.
    pub(crate) fn released(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        writer.send(&Packet::PubComp(Ack::new(id, ReasonCode::Success)), cx);
    }
}

/// Checks that a PUBLISH has no subscription identifier, and that its payload is within the limit.
#[inline(always)]
fn check_publish(
    publish: &Publish,
    limits: &Limits,
    cx: &mut Context<'_>,
) -> Result<(), DisconnectCause> {
    if !publish.subscription_ids.is_empty() {
        let reason = "PUBLISH from a client contains a subscription identifier"; // [MQTT-3.3.4-6]
        return Err(DisconnectCause::violation(ReasonCode::ProtocolError, reason));
    }
    if publish.payload.len() > limits.max_message_bytes {
        cx.out.oversized = Some(limits.message_limit());
        let reason = format!("payload exceeds the limit of {} bytes", limits.max_message_bytes);
        return Err(DisconnectCause::Violation(ReasonCode::PacketTooLarge, reason));
    }
    Ok(())
}

/// Removes EMQX's prefix `$delayed/SECONDS/` from a topic, and returns the delay in milliseconds.
/// Other topics have a delay of 0. Returns `None` if the delay is invalid.
#[inline(always)]
pub(crate) fn take_delay(topic: &mut Bytes) -> Option<u64> {
    let Some(rest) = topic.strip_prefix(b"$delayed/") else { return Some(0) };
    let slash = rest.iter().position(|byte| *byte == b'/')?;
    let seconds: u64 = std::str::from_utf8(rest.get(..slash)?).ok()?.parse().ok()?;
    *topic = Bytes::copy_from_slice(rest.get(slash + 1..)?);
    (1..=DELAY_SECS_MAX).contains(&seconds).then(|| seconds * 1000)
}

/// Hashes the topic and payload, to tell a retransmission from a new message with the same
/// identifier.
fn content_hash(to: &Address, payload: &[u8]) -> u32 {
    let to = match to {
        Address::Subject(_, subject) => subject.as_bytes(),
        Address::Queue(name) => name,
    };
    crc32c::crc32c_append(crc32c::crc32c(to), payload)
}

fn exceeded(ReceiveMaximumExceeded: ReceiveMaximumExceeded) -> DisconnectCause {
    DisconnectCause::violation(
        ReasonCode::ReceiveMaximumExceeded,
        "in-flight messages exceed the Receive Maximum",
    )
}

/// Returns the reason code for a message that the broker has accepted.
pub(crate) fn success_code(published: Published) -> ReasonCode {
    if published.matched == 0 { ReasonCode::NoMatchingSubscribers } else { ReasonCode::Success }
}

/// Reports a message that does not reach the broker, for the history of the client.
#[cold]
fn report_rejection(reason: String, cx: &mut Context<'_>) {
    cx.out.send_oneway(SessionRequest::Report(ClientReport::Rejected(reason)));
}

/// Maps the broker's reply to an acknowledgement or a disconnect.
fn reply_action(reply: &Reply, version: Version) -> ReplyAction {
    if let Reply::Published(published) = reply {
        return ReplyAction::Ack(success_code(*published));
    }

    let cause = ErrorClass::of(reply.error());
    let (code, reason) = match cause {
        ErrorClass::Permission => return ReplyAction::Ack(ReasonCode::NotAuthorized),
        ErrorClass::Unmatched => return ReplyAction::Ack(ReasonCode::NoMatchingSubscribers),
        ErrorClass::Limit => {
            (ReasonCode::QuotaExceeded, "publish rejected: limit or quota exceeded")
        }
        ErrorClass::Storage => {
            (ReasonCode::UnspecifiedError, "publish rejected: storage is unavailable")
        }
        ErrorClass::Name => (ReasonCode::TopicNameInvalid, "publish rejected: invalid topic name"),
        ErrorClass::Other => (ReasonCode::ImplementationSpecific, "refused"),
    };

    if version.is_v5() {
        ReplyAction::Ack(code)
    } else {
        // Older versions cannot reject a message, and a PUBACK would falsely confirm it
        // [MQTT311-3.3.5-2].
        ReplyAction::Disconnect(DisconnectCause::Rejected(code, reason))
    }
}
