//! One input's worth of output, and the ways in which a connection ends.

use bytes::Bytes;
use mqtt_codec::{
    DecodeError, Disconnect, MqttString, Packet, Properties, PublishParts, ReasonCode, Version,
};
use protocol::{
    Close, DeliveryTag, Now, Outbox, PutSessionState, Request, RequestId, Settle, Settlement,
};

/// What the answer to a request is for; with a number it makes the token, so that nothing has to be
/// kept for a request in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RequestKind {
    /// The claim of the session.
    Attach = 1,
    /// An inbound PUBLISH: its number among the acknowledgements owed.
    Publish = 2,
    /// An item of a SUBSCRIBE or UNSUBSCRIBE: the answer's number and the item's.
    Item = 3,
    /// The rows of a SUBSCRIBE or UNSUBSCRIBE: the answer's number.
    Rows = 4,
    /// The receipt of a released inbound QoS 2 message is gone: its packet identifier.
    Released = 5,
    /// An outbound QoS 2 message is about to be sent: its packet identifier.
    Sending = 6,
    /// An outbound QoS 2 message was received: its packet identifier.
    Received = 7,
    /// A message of a client that proves itself again.
    Auth = 8,
    /// Messages of a stream that is followed: the subscription's number.
    Tail = 9,
}

impl RequestKind {
    pub(crate) const fn request_id(self, number: u64) -> RequestId {
        RequestId((self as u64) << 56 | number & 0x00FF_FFFF_FFFF_FFFF)
    }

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
            _ => return None,
        };
        Some((kind, token.0 & 0x00FF_FFFF_FFFF_FFFF))
    }
}

/// The connection must end.
#[derive(Debug)]
pub(crate) enum DisconnectCause {
    /// Everything has been said.
    Close(Close),
    /// The client did wrong: MQTT 5 clients are told by this code.
    Violation(ReasonCode, String),
    /// The client did nothing wrong, and is sent away.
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

/// How a client is written to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketWriter {
    pub(crate) version: Version,
    /// The client's Maximum Packet Size, `u32::MAX` when it named none.
    packet_bytes_max: u32,
    /// The client wants to know why a request was refused: its Request Problem Information.
    pub(crate) wants_reasons: bool,
    /// The client said in CONNECT that it is a bridge.
    pub(crate) is_bridge: bool,
}

impl PacketWriter {
    /// To a client that said this of itself in CONNECT.
    pub(crate) fn new(version: Version, properties: &Properties) -> Self {
        Self {
            version,
            packet_bytes_max: properties.maximum_packet_size.map_or(u32::MAX, |max| max.get()),
            wants_reasons: properties.request_problem_information != Some(false),
            is_bridge: false,
        }
    }

    /// Sends a packet. If the client takes none that large, the connection ends after this input:
    /// it waits for an answer that it cannot get [MQTT-3.1.2-24].
    pub(crate) fn send(self, packet: &Packet, cx: &mut Context<'_>) {
        cx.send_failed |= !self.try_send(packet, cx);
    }

    /// Sends a packet, unless the client takes none that large.
    fn try_send(self, packet: &Packet, cx: &mut Context<'_>) -> bool {
        let buffer = cx.out.buffer();
        let start = buffer.len();
        let encoded = packet.encode(self.version, buffer);
        debug_assert!(encoded.is_ok(), "what a server says is short: {encoded:?}");
        let fits = (buffer.len() - start) as u64 <= u64::from(self.packet_bytes_max);
        if !fits {
            buffer.truncate(start);
        }
        fits
    }

    /// Sends a packet with a reason string in its properties, where the client has room for one
    /// [MQTT-3.2.2-19] [MQTT-3.4.2-2] [MQTT-3.5.2-2] [MQTT-3.9.2-1] [MQTT-3.14.2-3].
    pub(crate) fn send_with_reason(
        self,
        reason: &str,
        packet: impl Fn(Option<Box<Properties>>) -> Packet,
        cx: &mut Context<'_>,
    ) {
        let reason_string = MqttString::try_from(reason).ok().filter(|_| self.version.is_v5());
        let explained = reason_string.is_some()
            && self.try_send(
                &packet(Some(Box::new(Properties { reason_string, ..Properties::default() }))),
                cx,
            );
        if !explained {
            self.send(&packet(None), cx);
        }
    }

    /// Sends the DISCONNECT that MQTT 5 has for a server; nothing before it.
    pub(crate) fn send_disconnect(self, code: ReasonCode, reason: &str, cx: &mut Context<'_>) {
        if self.version.is_v5() {
            let packet = |properties| Packet::Disconnect(Disconnect { code, properties });
            self.send_with_reason(reason, packet, cx);
        }
    }

    /// Sends a PUBLISH with its payload behind it; `false` if the client takes no such packet
    /// [MQTT-3.1.2-24].
    pub(crate) fn publish(
        self,
        parts: &PublishParts<'_>,
        payload: Option<&Bytes>,
        cx: &mut Context<'_>,
    ) -> bool {
        if parts.size(self.version) as u64 > u64::from(self.packet_bytes_max)
            || parts.encode_without_payload(self.version, cx.out.buffer()).is_err()
        {
            return false;
        }
        if let Some(payload) = payload {
            cx.out.frame(payload);
        }
        true
    }

    /// Sends a PUBLISH that was encoded for many; `false` if the client takes none that large.
    pub(crate) fn publish_shared(self, frame: &Bytes, cx: &mut Context<'_>) -> bool {
        let fits = frame.len() as u64 <= u64::from(self.packet_bytes_max);
        if fits {
            cx.out.frame(frame);
        }
        fits
    }
}

/// One input: the time, and what is to be sent and asked because of it.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) out: &'a mut Outbox,
    /// The client was to be told something and cannot be.
    pub(crate) send_failed: bool,
    /// Subscriptions that stand since now, for whoever wants to know.
    pub(crate) subscribed: Option<Vec<u32>>,
    settled: Vec<DeliveryTag>,
    unsubscribed: Vec<DeliveryTag>,
    deleted_rows: Vec<(Bytes, Option<Bytes>)>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(now: Now, out: &'a mut Outbox) -> Self {
        let (settled, unsubscribed, deleted_rows) = (Vec::new(), Vec::new(), Vec::new());
        Self { now, out, send_failed: false, subscribed: None, settled, unsubscribed, deleted_rows }
    }

    /// The delivery is done with.
    pub(crate) fn settle(&mut self, tag: DeliveryTag) {
        self.settled.push(tag);
    }

    /// The delivery was on its way when its subscription ended.
    pub(crate) fn return_delivery(&mut self, tag: DeliveryTag) {
        self.unsubscribed.push(tag);
    }

    /// A row of the session's memory is done with: it goes with what was settled.
    pub(crate) fn delete_row(&mut self, key: Bytes) {
        self.deleted_rows.push((key, None));
    }

    /// Asks what was collected. A row that vouches for a delivery goes in the write that settles it:
    /// a crash between the two would send the message again.
    pub(crate) fn finish(self) {
        let Self { out, settled, unsubscribed, deleted_rows, .. } = self;
        let settled_with_rows = if deleted_rows.is_empty() { Vec::new() } else { settled.clone() };
        if !settled.is_empty() {
            out.send_oneway(Request::Settle(Settle { tags: settled, outcome: Settlement::Ack }));
        }
        if !unsubscribed.is_empty() {
            out.send_oneway(Request::Settle(Settle {
                tags: unsubscribed,
                outcome: Settlement::Unsubscribed,
            }));
        }
        if !deleted_rows.is_empty() {
            out.send_oneway(Request::PutSessionState(PutSessionState {
                rows: deleted_rows,
                settled: settled_with_rows,
            }));
        }
    }
}
