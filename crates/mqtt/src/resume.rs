//! What of a session outlives a connection.
//!
//! Durable subscriptions and unsettled deliveries are the broker's to keep. The rest is rows of the
//! session's memory:
//!
//! ```text
//! i [packet identifier: u16 BE] -> [content: u32 BE]   inbound QoS 2, owned and not released
//! o [packet identifier: u16 BE] -> [tag, if any: u64 BE, u64 BE][released: u8]     outbound QoS 2
//! s [number: u32 BE]            -> [grant][topic filter]      a QoS 0 subscription, or of a stream
//! p [number: u32 BE]            -> see `replay`               where its client is in a stream
//! ```
//!
//! Within one run of the server a [`Parting`] goes from one connection to the next besides, with
//! what has no row: packet identifiers of QoS 1, and live messages that were never stored.

use bytes::{BufMut, Bytes, BytesMut};
use mqtt_codec::PacketId;
use protocol::{DeliveryTag, PartitionOffset};

use crate::outbound::{InFlight, SendQueue};
use crate::stream_subscription;
use crate::subscriptions::GrantedOptions;

/// What one connection leaves to the next owner of its session.
#[derive(Debug, Default)]
pub(crate) struct TakeoverState {
    pub(crate) in_flight: Vec<InFlight>,
    /// Live messages that found no room.
    pub(crate) pending: SendQueue,
    pub(crate) last_id: u16,
    /// Subscriptions to streams, and where they go on.
    pub(crate) streams: Vec<(u32, Vec<PartitionOffset>)>,
}

impl TakeoverState {
    /// Whether nothing was ever sent that the client acknowledges.
    pub(crate) fn is_empty(&self) -> bool {
        self.last_id == 0 && self.in_flight.is_empty() && self.pending.is_empty()
    }
}

/// One row, read back.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StateRow {
    /// An inbound QoS 2 message that the client has not released.
    Inbound { id: PacketId, content: u32 },
    /// An outbound QoS 2 message that the client may have got; `released`: has got.
    Outbound { id: PacketId, tag: Option<DeliveryTag>, released: bool },
    /// A QoS 0 subscription.
    Subscription { number: u32, grant: GrantedOptions, text: Box<[u8]> },
    /// Where the client is in the stream that this subscription follows.
    Offsets { number: u32, offsets: Vec<PartitionOffset> },
}

fn id_key(kind: u8, id: PacketId) -> Bytes {
    let [high, low] = id.get().to_be_bytes();
    Bytes::copy_from_slice(&[kind, high, low])
}

/// The key of an inbound QoS 2 message.
pub(crate) fn inbound_key(id: PacketId) -> Bytes {
    id_key(b'i', id)
}

/// The row of an inbound QoS 2 message, with the hash of its content.
pub(crate) fn inbound_row(id: PacketId, content: u32) -> (Bytes, Bytes) {
    (inbound_key(id), Bytes::copy_from_slice(&content.to_be_bytes()))
}

/// The key of an outbound QoS 2 message.
pub(crate) fn outbound_key(id: PacketId) -> Bytes {
    id_key(b'o', id)
}

/// The row of an outbound QoS 2 message.
pub(crate) fn outbound_row(
    id: PacketId,
    tag: Option<DeliveryTag>,
    released: bool,
) -> (Bytes, Option<Bytes>) {
    let mut value = BytesMut::with_capacity(17);
    if let Some(DeliveryTag { source, offset }) = tag {
        value.put_u64(source);
        value.put_u64(offset);
    }
    value.put_u8(u8::from(released));
    (outbound_key(id), Some(value.freeze()))
}

/// A key with the number of a subscription.
pub(crate) fn number_key(kind: u8, number: u32) -> Bytes {
    let mut key = BytesMut::with_capacity(5);
    key.put_u8(kind);
    key.put_u32(number);
    key.freeze()
}

/// The key of a QoS 0 subscription.
pub(crate) fn subscription_key(number: u32) -> Bytes {
    number_key(b's', number)
}

/// The row of a QoS 0 subscription.
pub(crate) fn subscription_row(
    number: u32,
    grant: GrantedOptions,
    text: &[u8],
) -> (Bytes, Option<Bytes>) {
    let mut value = BytesMut::with_capacity(5 + text.len());
    grant.write(&mut value);
    value.put_slice(text);
    (subscription_key(number), Some(value.freeze()))
}

impl StateRow {
    /// Reads a row back; `None` for one that no version of this crate wrote.
    pub(crate) fn read(key: &[u8], value: &[u8]) -> Option<Self> {
        let (kind, key) = key.split_first()?;
        let id = || PacketId::new(u16::from_be_bytes(key.try_into().ok()?));
        match kind {
            b'i' => Some(Self::Inbound {
                id: id()?,
                content: u32::from_be_bytes(value.try_into().ok()?),
            }),
            b'o' => {
                let (released, tag) = value.split_last()?;
                let tag = match tag.as_chunks() {
                    ([], []) => None,
                    (&[source, place], []) => Some(DeliveryTag {
                        source: u64::from_be_bytes(source),
                        offset: u64::from_be_bytes(place),
                    }),
                    _ => return None,
                };
                Some(Self::Outbound { id: id()?, tag, released: *released != 0 })
            }
            b's' => {
                let number = u32::from_be_bytes(key.try_into().ok()?);
                let (grant, text) = GrantedOptions::read(value)?;
                Some(Self::Subscription { number, grant, text: text.into() })
            }
            b'p' => {
                let number = u32::from_be_bytes(key.try_into().ok()?);
                Some(Self::Offsets { number, offsets: stream_subscription::read_offsets(value)? })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use mqtt_codec::Qos;

    use super::*;

    #[test]
    fn rows_come_back_from_their_bytes() {
        let id = PacketId::new(0x1234).unwrap();
        let tag = DeliveryTag { source: 1, offset: u64::MAX };
        let (key, value) = inbound_row(id, 7);
        assert_eq!(StateRow::read(&key, &value), Some(StateRow::Inbound { id, content: 7 }));
        for (tag, released) in [(Some(tag), false), (Some(tag), true), (None, true)] {
            let (key, value) = outbound_row(id, tag, released);
            let row = StateRow::read(&key, &value.unwrap());
            assert_eq!(row, Some(StateRow::Outbound { id, tag, released }));
        }
        let grant = GrantedOptions {
            qos: Qos::AtMostOnce,
            retain_as_published: true,
            no_local: true,
            exclusive: true,
            id: None,
        };
        let (key, value) = subscription_row(9, grant, b"a/#");
        let row = StateRow::Subscription { number: 9, grant, text: b"a/#".as_slice().into() };
        assert_eq!(StateRow::read(&key, &value.unwrap()), Some(row));
        for (key, value) in
            [(&b""[..], &b""[..]), (b"i\0\0", b""), (b"o\0\x01", b"short"), (b"x", b"")]
        {
            assert_eq!(StateRow::read(key, value), None);
        }
    }
}
