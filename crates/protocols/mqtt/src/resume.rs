//! Session state that outlives a connection.
//!
//! The broker stores durable subscriptions and unsettled deliveries. Everything else is kept in
//! session state rows:
//!
//! ```text
//! i [packet identifier: u16 BE] -> [content: u32 BE]        inbound QoS 2, stored and not released
//! o [packet identifier: u16 BE] -> [tag, if any: u64 BE, u64 BE][released: u8]     outbound QoS 2
//! s [number: u32 BE]            -> [options][topic filter]  a QoS 0 or stream subscription
//! p [number: u32 BE]            -> see `stream_subscription`  offsets of a stream subscription
//! ```
//!
//! While the server keeps running, a [`TakeoverState`] also passes from one connection to the next.
//! It holds the state that has no row: QoS 1 packet identifiers and transient messages.
//!
//! [`TakeoverState`]: crate::outbound::TakeoverState

use broker_api::{DeliveryTag, PartitionOffset};
use bytes::{BufMut, Bytes, BytesMut};
use mqtt_codec::PacketId;

use crate::stream_subscription;
use crate::subscriptions::GrantedOptions;

/// A decoded session state row.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StateRow {
    /// An inbound QoS 2 message that the client has not released.
    Inbound { id: PacketId, content: u32 },
    /// An outbound QoS 2 message that the client may have received, or has received if `released`
    /// is set.
    Outbound { id: PacketId, tag: Option<DeliveryTag>, released: bool },
    /// A QoS 0 or stream subscription.
    Subscription { number: u32, grant: GrantedOptions, text: Box<[u8]> },
    /// The offsets of a stream subscription.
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

/// Builds a key from a row kind and a subscription number.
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
    /// Decodes a row. Returns `None` if its format is unknown.
    pub(crate) fn read(key: &[u8], value: &[u8]) -> Option<Self> {
        let (kind, key) = key.split_first()?;
        let id = || PacketId::new(u16::from_be_bytes(key.try_into().ok()?));

        match kind {
            b'i' => Some(Self::Inbound {
                id: id()?,
                content: u32::from_be_bytes(value.try_into().ok()?),
            }),
            b'o' => {
                let (released, tag_bytes) = value.split_last()?;
                let tag = match tag_bytes.as_chunks::<8>() {
                    ([], []) => None,
                    (&[source, offset], []) => Some(DeliveryTag {
                        source: u64::from_be_bytes(source),
                        offset: u64::from_be_bytes(offset),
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
    fn state_rows_round_trip() {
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
            all_partitions: false,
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
