//! The state that a connection leaves to the next connection of its session, and its encoding as a
//! [`Handover`].
//!
//! ```text
//! state     [version: u8][last packet identifier: u16][list of exchange][list of outgoing]
//!           [list of [subscription number: u32][list of offset]]
//! exchange  [packet identifier: u16][state: u8][QoS: u8][shared: u8][list of tag][list of outgoing]
//! outgoing  [QoS: u8][retain, shared, DUP, transient: u8 each][list of tag]
//!           [list of subscription identifier: u32][list of [subscription number: u32][offset]]
//! list      [count: u32][items]; an optional value is a list of at most one item
//! tag       [source: u64][offset: u64]
//! offset    [partition: u32][offset: u64]
//! ```
//!
//! Numbers are big-endian. Each `outgoing` takes the next message of the handover.

use std::sync::Arc;

use broker_api::{DeliveryTag, Handover, Message, PartitionOffset};
use bytes::{Buf, BufMut, Bytes};
use mqtt_codec::{PacketId, Qos, SubscriptionId};

use super::{InFlight, Outgoing, RowState, SendQueue, SendState};
use crate::subscriptions::DeliveryOptions;

/// The version of the encoding. State of another version is ignored, as if the server had restarted.
const VERSION: u8 = 1;

/// The states in which an exchange is inherited. The index is the encoding.
const STATES: [SendState; 3] = [SendState::Expected, SendState::Resend, SendState::Released];

/// The in-memory state that a connection leaves to the next connection of its session.
#[derive(Debug, Default)]
pub(crate) struct TakeoverState {
    pub(crate) in_flight: Vec<InFlight>,
    /// Transient messages that were still waiting for the window. A persistent session queues no
    /// bare offsets.
    pub(crate) pending: SendQueue,
    pub(crate) last_id: u16,
    /// The number and next offsets of each stream subscription.
    pub(crate) streams: Vec<(u32, Vec<PartitionOffset>)>,
}

impl TakeoverState {
    /// Returns `true` if no QoS 1 or 2 message was ever sent or queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.last_id == 0 && self.in_flight.is_empty() && self.pending.is_empty()
    }

    /// Encodes the state. Returns `None` if there is nothing to pass on.
    pub(crate) fn encode(&self) -> Option<Handover> {
        if self.is_empty() && self.streams.is_empty() {
            return None;
        }

        let mut writer = Writer { state: vec![VERSION], messages: Vec::new() };
        writer.state.put_u16(self.last_id);
        writer.list(&self.in_flight, Writer::exchange);
        writer.list(self.pending.iter(), Writer::outgoing);
        writer.list(&self.streams, |writer, (number, offsets)| {
            writer.state.put_u32(*number);
            writer.list(offsets, Writer::offset);
        });

        writer.messages.shrink_to_fit();
        Some(Handover::new(writer.state.into_boxed_slice().into(), writer.messages))
    }

    /// Decodes the state. Returns `None` if it is malformed or has another version.
    pub(crate) fn decode(handover: Handover) -> Option<Self> {
        let (state, messages) = handover.into_parts();
        let mut reader = Reader { state, messages: messages.into_iter() };
        if reader.byte()? != VERSION {
            return None;
        }

        let last_id = reader.state.try_get_u16().ok()?;
        let in_flight = reader.list(Reader::exchange)?;
        let mut pending = SendQueue::default();
        for outgoing in reader.list(Reader::outgoing)? {
            pending.push(outgoing);
        }
        let streams =
            reader.list(|reader| Some((reader.number()?, reader.list(Reader::offset)?)))?;
        Some(Self { in_flight, pending, last_id, streams })
    }
}

struct Writer {
    state: Vec<u8>,
    messages: Vec<Arc<Message>>,
}

impl Writer {
    fn list<T>(&mut self, items: impl IntoIterator<Item = T>, write: impl Fn(&mut Self, T)) {
        let start = self.state.len();
        let mut count = 0_u32;
        self.state.put_u32(0);
        for item in items {
            write(self, item);
            count += 1;
        }
        if let Some(mut prefix) = self.state.get_mut(start..) {
            prefix.put_u32(count);
        }
    }

    fn exchange(&mut self, sent: &InFlight) {
        let state =
            (0..).zip(STATES).find_map(|(code, state)| (state == sent.state).then_some(code));
        debug_assert!(state.is_some(), "an exchange is inherited in state {:?}", sent.state);
        self.state.put_u16(sent.id.get());
        self.state.extend([state.unwrap_or(u8::MAX), sent.qos.as_u8(), u8::from(sent.shared)]);
        self.list(sent.tag, Self::tag);
        self.list(sent.outgoing.as_deref(), Self::outgoing);
    }

    fn outgoing(&mut self, outgoing: &Outgoing) {
        let Outgoing { message, tag, options, dup, is_transient, memory: _ } = outgoing;
        let DeliveryOptions { qos, retain, ids, stream_offset, shared } = options;
        self.messages.push(message.clone());
        self.state.push(qos.as_u8());
        self.state.extend([*retain, *shared, *dup, *is_transient].map(u8::from));
        self.list(*tag, Self::tag);
        self.list(ids, |writer, id| writer.state.put_u32(id.get()));
        self.list(stream_offset, |writer, (number, offset)| {
            writer.state.put_u32(*number);
            writer.offset(offset);
        });
    }

    fn tag(&mut self, tag: DeliveryTag) {
        self.state.put_u64(tag.source);
        self.state.put_u64(tag.offset);
    }

    fn offset(&mut self, offset: &PartitionOffset) {
        self.state.put_u32(offset.partition);
        self.state.put_u64(offset.offset);
    }
}

struct Reader {
    state: Bytes,
    messages: std::vec::IntoIter<Arc<Message>>,
}

impl Reader {
    fn byte(&mut self) -> Option<u8> {
        self.state.try_get_u8().ok()
    }

    fn flag(&mut self) -> Option<bool> {
        Some(self.byte()? != 0)
    }

    fn number(&mut self) -> Option<u32> {
        self.state.try_get_u32().ok()
    }

    /// Reads a list. Memory is allocated for the items that are read, not for their announced count.
    fn list<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| read(self)).collect()
    }

    fn exchange(&mut self) -> Option<InFlight> {
        Some(InFlight {
            id: PacketId::new(self.state.try_get_u16().ok()?)?,
            state: *STATES.get(usize::from(self.byte()?))?,
            qos: Qos::from_u8(self.byte()?)?,
            shared: self.flag()?,
            tag: self.list(Self::tag)?.pop(),
            outgoing: self.list(Self::outgoing)?.pop().map(Box::new),
            row: RowState::Idle,
            inherited: true,
            delivery_seen: false,
            bytes: 0,
        })
    }

    fn outgoing(&mut self) -> Option<Outgoing> {
        let qos = Qos::from_u8(self.byte()?)?;
        let retain = self.flag()?;
        let shared = self.flag()?;
        let dup = self.flag()?;
        let is_transient = self.flag()?;
        let tag = self.list(Self::tag)?.pop();
        let ids = self.list(|reader| SubscriptionId::new(reader.number()?))?;
        let stream_offset = self.list(|reader| Some((reader.number()?, reader.offset()?)))?.pop();

        let options = DeliveryOptions { qos, retain, ids, stream_offset, shared };
        Some(Outgoing {
            message: self.messages.next()?,
            tag,
            options,
            dup,
            is_transient,
            memory: 0,
        })
    }

    fn tag(&mut self) -> Option<DeliveryTag> {
        let source = self.state.try_get_u64().ok()?;
        Some(DeliveryTag { source, offset: self.state.try_get_u64().ok()? })
    }

    fn offset(&mut self) -> Option<PartitionOffset> {
        Some(PartitionOffset { partition: self.number()?, offset: self.state.try_get_u64().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use model::record::{Address, Record};

    use super::*;

    fn sample() -> TakeoverState {
        let offset = PartitionOffset { partition: 3, offset: 1 << 40 };
        let outgoing = |name: &'static str, flag: bool| Outgoing {
            message: Arc::new(Message::new(Address::Queue(name.into()), Record::default(), None)),
            tag: None,
            options: DeliveryOptions {
                qos: Qos::ExactlyOnce,
                retain: flag,
                ids: SubscriptionId::new(9).into_iter().collect(),
                stream_offset: flag.then_some((5, offset)),
                shared: !flag,
            },
            dup: flag,
            is_transient: !flag,
            memory: 0,
        };
        let exchange = |(id, state)| InFlight {
            id: PacketId::new(id).unwrap(),
            state,
            qos: Qos::AtLeastOnce,
            tag: (state == SendState::Expected).then_some(DeliveryTag { source: 1, offset: 2 }),
            row: RowState::Idle,
            inherited: true,
            delivery_seen: false,
            shared: id == 1,
            bytes: 0,
            outgoing: (state == SendState::Resend).then(|| Box::new(outgoing("sent", true))),
        };
        let mut pending = SendQueue::default();
        pending.push(outgoing("queued", false));
        let in_flight = (1..).zip(STATES).map(exchange).collect();
        TakeoverState { in_flight, pending, last_id: 3, streams: vec![(5, vec![offset])] }
    }

    #[test]
    fn takeover_state_round_trips() {
        let handover = sample().encode().unwrap();
        assert_eq!(
            format!("{:?}", TakeoverState::decode(handover)),
            format!("{:?}", Some(sample()))
        );
    }

    #[test]
    fn incomplete_takeover_state_is_ignored() {
        let (state, messages) = sample().encode().unwrap().into_parts();
        for length in 0..state.len() {
            let truncated = Handover::new(state.slice(..length), messages.clone());
            assert!(TakeoverState::decode(truncated).is_none());
        }
        assert!(TakeoverState::decode(Handover::new(state, Vec::new())).is_none());
    }
}
