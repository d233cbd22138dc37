//! PUBLISH from the client, and the acknowledgements that are owed for it.
//!
//! Acknowledgements go out in the order in which the messages came in [MQTT-4.6.0-2] [MQTT-4.6.0-3],
//! whatever the order in which the answers come: they wait in a queue, and a request's token is its
//! number there.

use std::collections::VecDeque;
use std::num::NonZeroU16;

use bytes::Bytes;
use model::limits::Limits;
use model::record::Address;
use model::subject::SubjectError;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{Ack, Packet, PacketId, Publish, Qos, ReasonCode, Version};
use protocol::{AckLevel, Published, PutSessionState, Reply, Request, RequestError};

use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::error::ErrorClass;
use crate::fields;
use crate::qos2::{InboundQos2, PublishAction, ReceiveMaximumExceeded};
use crate::resume;
use crate::will;

/// QoS 1 and 2 messages that a client may have in flight towards us, as MQTT 5 clients are told.
pub(crate) const RECEIVE_MAXIMUM: u16 = 1000;

/// Topic aliases that an MQTT 5 client may use; each keeps a topic name.
pub(crate) const TOPIC_ALIAS_MAXIMUM: u16 = 64;

/// The longest time that a message may wait to be published: 49 days, as in EMQX.
const DELAY_SECS_MAX: u64 = 4_294_967;

/// Acknowledgements to this number keep their place in memory while none is owed.
const MIN_ACK_CAPACITY: usize = 4;

/// An acknowledgement in its place in the order.
#[derive(Debug)]
struct PendingAck {
    id: PacketId,
    qos: Qos,
    /// `None` while the request is in flight.
    code: Option<ReasonCode>,
    /// Why the broker refused it.
    error: Option<Box<RequestError>>,
}

/// The receiving half of a connection.
#[derive(Debug)]
pub(crate) struct Inbound {
    pending: VecDeque<PendingAck>,
    /// Number of the first in `owed`.
    first: u64,
    /// QoS 1 messages among them.
    at_least_once: usize,
    pub(crate) qos2: InboundQos2,
    aliases: Option<Box<InboundAliases>>,
}

/// Topics by alias; they live as long as the connection [MQTT-3.3.2-7].
type InboundAliases = [Option<Address>; TOPIC_ALIAS_MAXIMUM as usize];

/// What becomes of a message that the broker did not take.
enum ReplyAction {
    Ack(ReasonCode),
    Disconnect(DisconnectCause),
}

fn alias_slot(aliases: &mut InboundAliases, alias: NonZeroU16) -> Option<&mut Option<Address>> {
    aliases.get_mut(usize::from(alias.get()) - 1)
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

    /// Whether the client waits for an acknowledgement.
    pub(crate) fn has_pending_acks(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Takes in a PUBLISH.
    pub(crate) fn publish(
        &mut self,
        publish: Publish,
        writer: PacketWriter,
        durable: bool,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        if !publish.subscription_ids.is_empty() {
            let reason = "a client sent a subscription identifier"; // [MQTT-3.3.4-6]
            return Err(DisconnectCause::violation(ReasonCode::ProtocolError, reason));
        }
        if publish.payload.len() > limits.max_message_bytes {
            let reason = format!("payload above {} bytes", limits.max_message_bytes);
            return Err(DisconnectCause::Violation(ReasonCode::PacketTooLarge, reason));
        }
        let well_formed = publish.payload_is_as_indicated();
        let Publish { qos: publish_qos, retain, topic, topic_alias, properties, payload, .. } =
            publish;
        let Ok(to) = self.address(topic.into_bytes(), topic_alias)? else {
            return self.reject(publish_qos, ReasonCode::TopicNameInvalid, writer, cx);
        };
        if !well_formed {
            return self.reject(publish_qos, ReasonCode::PayloadFormatInvalid, writer, cx);
        }
        let Some((to, delay_ms)) = delayed(to) else {
            return self.reject(publish_qos, ReasonCode::TopicNameInvalid, writer, cx);
        };
        if will::is_reserved(&to) {
            return self.deny(publish_qos, writer, cx);
        }
        let at_ms = cx.now.unix_ms.saturating_add_unsigned(delay_ms);
        let qos = publish_qos.level();
        let record = fields::record(payload, qos, retain, properties.as_deref(), at_ms);
        let mut request = protocol::Publish { delay_ms, ..protocol::Publish::new(to, record) };
        let id = match publish_qos {
            PublishQos::AtMostOnce => {
                cx.out.send_oneway(Request::Publish(request));
                return Ok(());
            }
            PublishQos::AtLeastOnce(id) => {
                if !self.qos2.has_capacity(self.at_least_once) {
                    return Err(exceeded(ReceiveMaximumExceeded));
                }
                id
            }
            PublishQos::ExactlyOnce(id) => {
                let content = content_hash(&request);
                match self.qos2.publish(id, content, self.at_least_once).map_err(exceeded)? {
                    PublishAction::Append => {}
                    PublishAction::Wait => return Ok(()),
                    PublishAction::Duplicate => {
                        self.queue_ack(id, qos, Some(ReasonCode::Success));
                        self.send_ready_acks(writer, cx);
                        return Ok(());
                    }
                }
                request.session_state = durable.then(|| resume::inbound_row(id, content));
                id
            }
        };
        request.ack_level = AckLevel::Stored;
        // A version that cannot say no must not lie either: its acknowledgement waits for room.
        request.block_when_full = !writer.version.is_v5();
        let number = self.queue_ack(id, qos, None);
        cx.out.send_request(RequestKind::Publish.request_id(number), Request::Publish(request));
        Ok(())
    }

    /// The address of a topic name, or of the alias in its place; the inner error is a topic that
    /// is right in MQTT and no subject here.
    fn address(
        &mut self,
        topic: Bytes,
        alias: Option<NonZeroU16>,
    ) -> Result<Result<Address, SubjectError>, DisconnectCause> {
        let Some(alias) = alias else { return Ok(fields::address(&topic)) };
        let aliases = self
            .aliases
            .get_or_insert_with(|| Box::new([const { None }; TOPIC_ALIAS_MAXIMUM as usize]));
        let Some(slot) = alias_slot(aliases, alias) else {
            let reason = format!("topic alias above {TOPIC_ALIAS_MAXIMUM}"); // [MQTT-3.3.2-9]
            return Err(DisconnectCause::Violation(ReasonCode::TopicAliasInvalid, reason));
        };
        if topic.is_empty() {
            return match slot {
                Some(address) => Ok(Ok(address.clone())),
                None => Err(DisconnectCause::violation(
                    ReasonCode::ProtocolError,
                    "unknown topic alias",
                )),
            };
        }
        let address = fields::address(&Bytes::copy_from_slice(&topic));
        *slot = address.clone().ok();
        Ok(address)
    }

    /// Answers a message that cannot be taken as it is.
    fn reject(
        &mut self,
        publish_qos: PublishQos,
        code: ReasonCode,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        match publish_qos.packet_id() {
            Some(id) if writer.version.is_v5() => {
                self.queue_ack(id, publish_qos.level(), Some(code));
                self.send_ready_acks(writer, cx);
                Ok(())
            }
            Some(_) | None => {
                Err(DisconnectCause::Violation(code, format!("PUBLISH refused: {code:?}")))
            }
        }
    }

    /// Answers a message that the client may not publish: where its version has no word for that,
    /// as if it had been published [MQTT311-3.3.5-2].
    fn deny(
        &mut self,
        publish_qos: PublishQos,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        if let Some(id) = publish_qos.packet_id() {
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

    fn queue_ack(&mut self, id: PacketId, qos: Qos, code: Option<ReasonCode>) -> u64 {
        let number = self.first + self.pending.len() as u64;
        self.pending.push_back(PendingAck { id, qos, code, error: None });
        self.at_least_once += usize::from(qos == Qos::AtLeastOnce);
        number
    }

    /// The broker has answered for the message of this number.
    pub(crate) fn on_reply(
        &mut self,
        number: u64,
        reply: &Reply,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let index = usize::try_from(number.wrapping_sub(self.first)).ok();
        let Some(pending) = index.and_then(|index| self.pending.get_mut(index)) else {
            debug_assert!(false, "an answer to nothing: {reply:?}");
            return Ok(());
        };
        let code = match reply_action(reply, writer.version) {
            ReplyAction::Ack(code) => code,
            ReplyAction::Disconnect(disconnect) => return Err(disconnect),
        };
        pending.code = Some(code);
        if let Reply::Error(rejection) = reply
            && writer.wants_reasons
        {
            pending.error = Some(Box::new(rejection.clone()));
        }
        let id = pending.id;
        if pending.qos == Qos::ExactlyOnce {
            if code.is_failure() && writer.version.is_v5() {
                self.qos2.reject(id);
            } else {
                self.qos2.confirm(id);
            }
        }
        self.send_ready_acks(writer, cx);
        Ok(())
    }

    /// Sends what is owed, as far as it is known without a gap.
    fn send_ready_acks(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        while let Some(PendingAck { id, qos, code: Some(code), error: reason }) =
            self.pending.pop_front_if(|pending| pending.code.is_some())
        {
            self.first += 1;
            self.at_least_once -= usize::from(qos == Qos::AtLeastOnce);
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

    /// Takes in a PUBREL. Of a durable session's message the receipt goes first: PUBCOMP lets the
    /// client use the identifier for another message.
    pub(crate) fn release(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        durable: bool,
        cx: &mut Context<'_>,
    ) {
        if !self.qos2.release(id) {
            let unknown = Ack::new(id, ReasonCode::PacketIdentifierNotFound);
            return writer.send(&Packet::PubComp(unknown), cx);
        }
        if durable {
            let rows = vec![(resume::inbound_key(id), None)];
            let token = RequestKind::Released.request_id(u64::from(id.get()));
            cx.out.send_request(token, Request::PutSessionState(PutSessionState::new(rows)));
        } else {
            self.released(id, writer, cx);
        }
    }

    /// Nothing is left of a released message.
    pub(crate) fn released(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        writer.send(&Packet::PubComp(Ack::new(id, ReasonCode::Success)), cx);
    }
}

/// Where a message goes and after how many milliseconds: `$delayed/SECONDS/TOPIC` says both, as
/// EMQX has it. `None`: it says nothing that can be done.
pub(crate) fn delayed(to: Address) -> Option<(Address, u64)> {
    let topic = match &to {
        Address::Subject(_, subject) => subject.as_bytes().strip_prefix(b"$delayed/"),
        Address::Queue(_) => None,
    };
    let Some(topic) = topic else { return Some((to, 0)) };
    let slash = topic.iter().position(|byte| *byte == b'/')?;
    let seconds: u64 = std::str::from_utf8(topic.get(..slash)?).ok()?.parse().ok()?;
    let to = fields::address(&Bytes::copy_from_slice(topic.get(slash + 1..)?)).ok()?;
    (1..=DELAY_SECS_MAX).contains(&seconds).then_some((to, seconds * 1000))
}

/// What a repeat has in common with the message that it repeats.
fn content_hash(publish: &protocol::Publish) -> u32 {
    let to = match &publish.to {
        Address::Subject(_, subject) => subject.as_bytes(),
        Address::Queue(name) => name,
    };
    let payload = publish.record.value.as_deref().unwrap_or_default();
    crc32c::crc32c_append(crc32c::crc32c(to), payload)
}

fn exceeded(ReceiveMaximumExceeded: ReceiveMaximumExceeded) -> DisconnectCause {
    DisconnectCause::violation(
        ReasonCode::ReceiveMaximumExceeded,
        "more in flight than the receive maximum",
    )
}

/// The acknowledgement for what the broker says.
fn reply_action(reply: &Reply, version: Version) -> ReplyAction {
    if let Reply::Published(Published { matched, .. }) = reply {
        let unmatched = ReasonCode::NoMatchingSubscribers;
        return ReplyAction::Ack(if *matched == 0 { unmatched } else { ReasonCode::Success });
    }
    let cause = if let Reply::Error(rejection) = reply {
        ErrorClass::of(rejection)
    } else {
        ErrorClass::Other
    };
    let (code, reason) = match cause {
        ErrorClass::Permission => return ReplyAction::Ack(ReasonCode::NotAuthorized),
        ErrorClass::Unmatched => return ReplyAction::Ack(ReasonCode::NoMatchingSubscribers),
        ErrorClass::Limit => (ReasonCode::QuotaExceeded, "over a limit"),
        ErrorClass::Storage => (ReasonCode::UnspecifiedError, "storage takes no writes"),
        ErrorClass::Name => (ReasonCode::TopicNameInvalid, "the topic is not accepted"),
        ErrorClass::Other => (ReasonCode::ImplementationSpecific, "refused"),
    };
    // A quota may stay used up: whoever cannot be told would send the message again for ever.
    if version.is_v5() || matches!(reply, Reply::Error(RequestError::OverQuota)) {
        ReplyAction::Ack(code)
    } else {
        // Older versions cannot say no: a PUBACK would be a lie [MQTT311-3.3.5-2].
        ReplyAction::Disconnect(DisconnectCause::Rejected(code, reason))
    }
}
