//! The per-input context, the packet writer, request kinds and disconnect causes.
//!
//! A *tag* identifies a delivery that the broker repeats until the session *settles* it by
//! reporting its outcome. A *row* is an entry in the stored state of a persistent session.

use broker_api::{
    Close, DeliveryTag, Now, Outbox, PutSessionState, RequestId, SessionRequest, Settle, Settlement,
};
use bytes::Bytes;
use mqtt_codec::{
    DecodeError, Disconnect, MqttString, Packet, Properties, PublishParts, ReasonCode, Version,
};

/// The kind of a broker request. The request id encodes the kind and a number, so the session needs
/// no table of in-flight requests. Each variant states the meaning of its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RequestKind {
    /// Authenticates the client, or attaches or detaches the session.
    Attach = 1,
    /// An inbound PUBLISH: its sequence number in the acknowledgement queue.
    Publish = 2,
    /// One filter of a SUBSCRIBE or UNSUBSCRIBE: the acknowledgement's number and the filter's
    /// index.
    Item = 3,
    /// The state rows of a SUBSCRIBE or UNSUBSCRIBE: the acknowledgement's number.
    Rows = 4,
    /// Deletes the receipt of a released inbound QoS 2 message: its packet identifier.
    Released = 5,
    /// Writes the row of an outbound QoS 2 message before PUBLISH: its packet identifier.
    Sending = 6,
    /// Updates the row of an outbound QoS 2 message after PUBREC: its packet identifier.
    Received = 7,
    /// A step of enhanced authentication.
    Auth = 8,
    /// The next batch of a stream subscription: the subscription number.
    Tail = 9,
    /// The messages at the front of the send queue that are known only by their offsets.
    Reread = 10,
}

impl RequestKind {
    pub(crate) const fn request_id(self, number: u64) -> RequestId {
        RequestId((self as u64) << 56 | number & 0x00FF_FFFF_FFFF_FFFF)
    }

    /// Splits the result of [`Self::request_id`] into the kind and the number.
    pub(crate) const fn of(token: RequestId) -> Option<(Self, u64)> {
        let kind = match token.0 >> 56 {
            1 => Self::Attach,
            2 => Self::Publish,
            3 => Self::Item,
            4 => Self::Rows,
            5 => Self::Released,
            6 => Self::Sending,
            7 => Self::Received,
            8 => Self::Auth,
            9 => Self::Tail,
            10 => Self::Reread,
            _ => return None,
        };
        Some((kind, token.0 & 0x00FF_FFFF_FFFF_FFFF))
    }
}

/// The reason why the connection must close.
#[derive(Debug)]
pub(crate) enum DisconnectCause {
    /// No further packet needs to be sent.
    Close(Close),
    /// The client violated the protocol. MQTT 5 clients receive this reason code.
    Violation(ReasonCode, String),
    /// The server disconnects a client that has not violated the protocol.
    Rejected(ReasonCode, &'static str),
}

impl DisconnectCause {
    pub(crate) fn violation(code: ReasonCode, reason: &str) -> Self {
        Self::Violation(code, reason.to_owned())
    }
}

impl From<DecodeError> for DisconnectCause {
    fn from(error: DecodeError) -> Self {
        Self::Violation(error.reason(), error.to_string())
    }
}

/// Encodes packets according to a client's version and limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketWriter {
    pub(crate) version: Version,
    /// The client's Maximum Packet Size, or `u32::MAX` if it set none.
    packet_bytes_max: u32,
    /// The client's Request Problem Information: whether acknowledgements may carry a reason
    /// string.
    pub(crate) wants_reasons: bool,
    /// Whether CONNECT marked the client as a bridge.
    pub(crate) is_bridge: bool,
}

impl PacketWriter {
    /// Creates the writer from the version and properties of CONNECT.
    pub(crate) fn new(version: Version, properties: &Properties) -> Self {
        Self {
            version,
            packet_bytes_max: properties.maximum_packet_size.map_or(u32::MAX, |max| max.get()),
            wants_reasons: properties.request_problem_information != Some(false),
            is_bridge: false,
        }
    }

    /// Sends a packet. If it exceeds the client's Maximum Packet Size, the connection closes after
    /// this input, because the client would wait for it forever [MQTT-3.1.2-24].
    pub(crate) fn send(self, packet: &Packet, cx: &mut Context<'_>) {
        cx.send_failed |= !self.try_send(packet, cx);
    }

    /// Sends a packet and returns `true`, unless it exceeds the client's Maximum Packet Size.
    fn try_send(self, packet: &Packet, cx: &mut Context<'_>) -> bool {
        let buffer = cx.out.buffer();
        let start = buffer.len();
        let encoded = packet.encode(self.version, buffer);
        debug_assert!(encoded.is_ok(), "server packets are always encodable: {encoded:?}");
        let fits = (buffer.len() - start) as u64 <= u64::from(self.packet_bytes_max);
        if !fits {
            buffer.truncate(start);
        }
        fits
    }

    /// Sends a packet with a reason string, or without it if the packet would be too large for the
    /// client [MQTT-3.2.2-19] [MQTT-3.4.2-2] [MQTT-3.5.2-2] [MQTT-3.9.2-1] [MQTT-3.14.2-3].
    pub(crate) fn send_with_reason(
        self,
        reason: &str,
        packet: impl Fn(Option<Box<Properties>>) -> Packet,
        cx: &mut Context<'_>,
    ) {
        if self.version.is_v5()
            && let Ok(reason) = MqttString::try_from(reason)
        {
            let properties = Properties { reason_string: Some(reason), ..Properties::default() };
            let is_sent = self.try_send(&packet(Some(Box::new(properties))), cx);
            if is_sent {
                return;
            }
        }
        self.send(&packet(None), cx);
    }

    /// Sends a DISCONNECT to an MQTT 5 client. Older versions have no DISCONNECT from the server.
    pub(crate) fn send_disconnect(self, code: ReasonCode, reason: &str, cx: &mut Context<'_>) {
        if self.version.is_v5() {
            let packet = |properties| Packet::Disconnect(Disconnect { code, properties });
            self.send_with_reason(reason, packet, cx);
        }
    }

    /// Sends a PUBLISH followed by its payload. Returns `false` if it is too large for the client
    /// [MQTT-3.1.2-24].
    #[inline(always)]
    pub(crate) fn publish(
        self,
        parts: &PublishParts<'_>,
        payload: Option<&Bytes>,
        cx: &mut Context<'_>,
    ) -> bool {
        if parts.size(self.version) as u64 > u64::from(self.packet_bytes_max) {
            return false;
        }

        if parts.encode_without_payload(self.version, cx.out.buffer()).is_err() {
            return false;
        }
        if let Some(payload) = payload {
            cx.out.frame(payload);
        }
        true
    }

    /// Sends a pre-encoded, shared PUBLISH. Returns `false` if it is too large for the client.
    pub(crate) fn publish_shared(self, frame: &Bytes, cx: &mut Context<'_>) -> bool {
        let fits = frame.len() as u64 <= u64::from(self.packet_bytes_max);
        if fits {
            cx.out.frame(frame);
        }
        fits
    }
}

/// The context of one input: the current time, the outbox, and requests that are batched until the
/// input has been handled.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) out: &'a mut Outbox,
    /// A required packet was too large for the client.
    pub(crate) send_failed: bool,
    settled: Vec<DeliveryTag>,
    /// The deliveries that end without an acknowledgement of the client.
    unacknowledged: Vec<(Settlement, DeliveryTag)>,
    deleted_rows: Vec<(Bytes, Option<Bytes>)>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(now: Now, out: &'a mut Outbox) -> Self {
        Self {
            now,
            out,
            send_failed: false,
            settled: Vec::new(),
            unacknowledged: Vec::new(),
            deleted_rows: Vec::new(),
        }
    }

    /// Acknowledges a delivery to the broker.
    pub(crate) fn settle(&mut self, tag: DeliveryTag) {
        self.settled.push(tag);
    }

    /// Returns a delivery whose subscription ended while it was in transit.
    pub(crate) fn return_delivery(&mut self, tag: DeliveryTag) {
        self.unacknowledged.push((Settlement::Unsubscribed, tag));
    }

    /// Ends a delivery that the client will not acknowledge, because it was dropped or has QoS 0.
    pub(crate) fn discard(&mut self, tag: DeliveryTag) {
        self.unacknowledged.push((Settlement::Discard, tag));
    }

    /// Deletes a session state row, atomically with the settlements of this input.
    pub(crate) fn delete_row(&mut self, key: Bytes) {
        self.deleted_rows.push((key, None));
    }

    /// Sends the batched requests. A delivery's row is deleted in the same write that settles it,
    /// because a crash between the two would send the message again.
    pub(crate) fn finish(self) {
        let Self { out, settled, unacknowledged, deleted_rows, .. } = self;
        // `Settle` always gets the tags. If rows are deleted, their write gets the tags too.
        let settled_with_rows = if deleted_rows.is_empty() { Vec::new() } else { settled.clone() };

        if !settled.is_empty() {
            out.send_oneway(SessionRequest::Settle(Settle {
                tags: settled,
                outcome: Settlement::Ack,
            }));
        }
        for run in unacknowledged.chunk_by(|(outcome, _), (next, _)| outcome == next) {
            let (outcome, _) = run[0];
            let tags = run.iter().map(|(_, tag)| *tag).collect();
            out.send_oneway(SessionRequest::Settle(Settle { tags, outcome }));
        }

        if !deleted_rows.is_empty() {
            out.send_oneway(SessionRequest::PutState(PutSessionState {
                settled: settled_with_rows,
                ..PutSessionState::new(deleted_rows)
            }));
        }
    }
}
