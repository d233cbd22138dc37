//! Stream subscriptions: `$stream/NAME[@START][/FILTER]` (ADR 31).
//!
//! Messages arrive in replies to tail requests, together with the offsets from which to continue.
//! The next request is sent once the client has consumed most of the previous batch. The session
//! itself resends in-flight messages, as it does for transient ones. A persistent session stores
//! its offsets in a state row:
//!
//! ```text
//! p [number: u32 BE] -> ([partition: u32 BE][offset: u64 BE])*
//! ```
//!
//! The row is written when the subscription starts, periodically, and when the connection ends.
//! After a crash the client receives the messages since the last write again.

use broker_api::{PartitionOffset, ReadRequest, Request, StartPosition, StreamRef, Tail};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::filter::Filter;
use mqtt_codec::{MqttString, Properties};

use crate::resume::number_key;

/// The filter prefix of stream subscriptions, as in EMQX.
const STREAM: &[u8] = b"$stream/";
/// The user property that gives the start position in SUBSCRIBE and the offset in PUBLISH.
pub(crate) const OFFSET: &str = "stream-offset";
/// The reason string for an invalid start position.
pub(crate) const INVALID_START: &str =
    "invalid start position; use first, last, next, OFFSET, PARTITION:OFFSET or time:MILLISECONDS";
/// No batch is requested while the send queue holds this many messages.
pub(crate) const MAX_QUEUED: usize = 64;
/// Number of messages after which a persistent session stores its offsets again.
const SAVE_INTERVAL: usize = 1000;

/// Returns `true` if the topic filter has the stream prefix, even if the rest is invalid.
pub(crate) fn is_stream(text: &[u8]) -> bool {
    text.starts_with(STREAM)
}

/// A parsed `$stream/` topic filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamFilter {
    stream: Bytes,
    filter: Filter,
    from: StartPosition,
}

impl StreamFilter {
    /// Parses a topic filter. The start position comes from the filter, else from the user
    /// property, and defaults to the next message.
    ///
    /// # Errors
    ///
    /// Returns a reason string if the stream name, start position or filter is invalid.
    pub(crate) fn read(text: &[u8], properties: Option<&Properties>) -> Result<Self, &'static str> {
        let text = text.strip_prefix(STREAM).unwrap_or(text);
        let (name_and_start, filter) = match text.iter().position(|byte| *byte == b'/') {
            Some(slash) => (&text[..slash], &text[slash + 1..]),
            None => (text, &b"#"[..]),
        };
        let mut parts = name_and_start.splitn(2, |byte| *byte == b'@');
        let name = parts.next().unwrap_or_default();
        let start_in_filter = parts.next().and_then(|start| std::str::from_utf8(start).ok());

        let from = match start_in_filter.or_else(|| start_property(properties?)) {
            Some(start) => parse_start(start).ok_or(INVALID_START)?,
            None => StartPosition::Next,
        };
        let filter = Filter::mqtt(&Bytes::copy_from_slice(filter))
            .map_err(|_| "invalid topic filter after the stream name")?;
        if name.is_empty() {
            return Err("stream name is missing");
        }
        Ok(Self { stream: Bytes::copy_from_slice(name), filter, from })
    }

    /// Returns `false` if the start position selects one partition.
    pub(crate) fn has_all_partitions(&self) -> bool {
        !matches!(self.from, StartPosition::Offset(Some(_), _))
    }

    /// Builds the tail request.
    pub(crate) fn request(self, number: u32, known_partitions: Option<u32>) -> Request {
        let Self { stream, filter, from } = self;
        Request::Read(ReadRequest::Tail(Tail {
            number,
            stream: StreamRef::Name(stream),
            filter,
            from,
            known_partitions,
        }))
    }
}

/// Returns the start position in the user properties of a SUBSCRIBE.
fn start_property(properties: &Properties) -> Option<&str> {
    let (_, start) = properties.user_properties.iter().find(|(name, _)| *name == OFFSET)?;
    Some(start.as_str())
}

/// Parses a start position. Accepts the keywords of RabbitMQ streams, EMQX and Kafka.
fn parse_start(text: &str) -> Option<StartPosition> {
    Some(match text {
        "first" | "earliest" => StartPosition::First,
        "last" => StartPosition::Last,
        "next" | "latest" => StartPosition::Next,
        _ => match text.split_once(':') {
            Some(("time", at)) => StartPosition::Time(at.parse().ok()?),
            Some((partition, offset)) => {
                StartPosition::Offset(Some(partition.parse().ok()?), offset.parse().ok()?)
            }
            None => StartPosition::Offset(None, text.parse().ok()?),
        },
    })
}

/// Returns the user property that carries a message's partition and offset.
pub(crate) fn offset_property(position: PartitionOffset) -> Option<(MqttString, MqttString)> {
    let value = format!("{}:{}", position.partition, position.offset);
    Some((MqttString::from_static(OFFSET), MqttString::try_from(value.as_str()).ok()?))
}

/// The state of one stream subscription.
#[derive(Debug)]
pub(crate) struct StreamSubscription {
    /// The subscription number.
    pub(crate) number: u32,
    filter: StreamFilter,
    /// The next offset to read in each partition.
    pub(crate) offsets: Vec<PartitionOffset>,
    /// Whether added partitions are read too.
    all_partitions: bool,
    /// Whether a tail request is in flight.
    is_requested: bool,
    /// Number of messages received since the offsets were last stored.
    unsaved: usize,
}

impl StreamSubscription {
    /// Creates the subscription for a topic filter, positioned at `offsets`.
    pub(crate) fn at(
        number: u32,
        text: &[u8],
        all_partitions: bool,
        offsets: Vec<PartitionOffset>,
    ) -> Option<Self> {
        let filter = StreamFilter::read(text, None).ok()?;
        Some(Self { number, filter, offsets, all_partitions, is_requested: false, unsaved: 0 })
    }

    /// Returns the next tail request, or `None` if one is already in flight.
    pub(crate) fn next_request(&mut self) -> Option<Request> {
        if self.is_requested {
            return None;
        }
        self.is_requested = true;

        let from = StartPosition::Offsets(self.offsets.clone());
        let known_partitions = if self.all_partitions { from.partitions() } else { None };
        Some(StreamFilter { from, ..self.filter.clone() }.request(self.number, known_partitions))
    }

    /// Records a batch and the offsets after it. Returns `true` if the offsets should be stored.
    pub(crate) fn on_batch(&mut self, messages: usize, offsets: Vec<PartitionOffset>) -> bool {
        self.offsets = offsets;
        self.is_requested = false;
        self.unsaved += messages;
        let due = self.unsaved >= SAVE_INTERVAL;
        if due {
            self.unsaved = 0;
        }
        due
    }
}

/// The stream subscriptions of a client. Most clients have none, and nothing is allocated for them.
#[derive(Debug, Default)]
#[expect(clippy::box_collection, reason = "an idle connection stores only one pointer")]
pub(crate) struct StreamSubscriptions(Option<Box<Vec<StreamSubscription>>>);

impl StreamSubscriptions {
    pub(crate) fn as_slice(&self) -> &[StreamSubscription] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [StreamSubscription] {
        self.0.as_deref_mut().map_or(&mut [], Vec::as_mut_slice)
    }

    pub(crate) fn push(&mut self, subscription: StreamSubscription) {
        self.0.get_or_insert_default().push(subscription);
    }

    /// Keeps only the subscriptions for which `keep` returns `true`.
    pub(crate) fn retain(&mut self, keep: impl Fn(&StreamSubscription) -> bool) {
        if let Some(all) = &mut self.0 {
            all.retain(keep);
            if all.is_empty() {
                self.0 = None;
            }
        }
    }
}

/// Returns the key of the row that stores a subscription's offsets.
pub(crate) fn offsets_key(number: u32) -> Bytes {
    number_key(b'p', number)
}

/// Encodes the row that stores a subscription's offsets.
pub(crate) fn offsets_row(number: u32, offsets: &[PartitionOffset]) -> (Bytes, Option<Bytes>) {
    let mut value = BytesMut::with_capacity(12 * offsets.len());
    for position in offsets {
        value.put_u32(position.partition);
        value.put_u64(position.offset);
    }
    (offsets_key(number), Some(value.freeze()))
}

/// Decodes the value of an offsets row.
pub(crate) fn read_offsets(mut value: &[u8]) -> Option<Vec<PartitionOffset>> {
    let mut offsets = Vec::with_capacity(value.len() / 12);
    while !value.is_empty() {
        let partition = value.try_get_u32().ok()?;
        offsets.push(PartitionOffset { partition, offset: value.try_get_u64().ok()? });
    }
    Some(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(String, String, StartPosition), &'static str> {
        let StreamFilter { stream, filter, from } = StreamFilter::read(text.as_bytes(), None)?;
        Ok((String::from_utf8_lossy(&stream).into_owned(), filter.to_string(), from))
    }

    #[test]
    fn stream_filter_parses_name_start_and_filter() {
        for (text, name, filter, from) in [
            ("$stream/orders", "orders", "#", StartPosition::Next),
            ("$stream/orders@first", "orders", "#", StartPosition::First),
            ("$stream/a.b@earliest/eu/+", "a.b", "eu/+", StartPosition::First),
            ("$stream/o@last/#", "o", "#", StartPosition::Last),
            ("$stream/o@17", "o", "#", StartPosition::Offset(None, 17)),
            ("$stream/o@2:17/a@b", "o", "a@b", StartPosition::Offset(Some(2), 17)),
            ("$stream/o@time:1700000000000", "o", "#", StartPosition::Time(1_700_000_000_000)),
        ] {
            assert_eq!(read(text), Ok((name.to_owned(), filter.to_owned(), from)), "{text}");
        }
        for text in ["$stream/o@", "$stream/o@soon", "$stream/o@-1", "$stream/o@1:", "$stream/o@:1"]
        {
            assert_eq!(read(text), Err(INVALID_START), "{text}");
        }
        assert_eq!(read("$stream/"), Err("stream name is missing"));
        assert_eq!(read("$stream/o/"), Err("invalid topic filter after the stream name"));
        assert_eq!(read("$stream/o/a#"), Err("invalid topic filter after the stream name"));
    }

    #[test]
    fn stream_start_in_filter_overrides_user_property() {
        let pair = |name, value| (MqttString::from_static(name), MqttString::from_static(value));
        let user_properties = vec![pair("other", "next"), pair(OFFSET, "7")];
        let properties = Properties { user_properties, ..Properties::default() };
        let from = |text: &[u8]| StreamFilter::read(text, Some(&properties)).unwrap().from;
        assert_eq!(from(b"$stream/o"), StartPosition::Offset(None, 7));
        assert_eq!(from(b"$stream/o@first"), StartPosition::First);
    }

    #[test]
    fn offsets_row_round_trips() {
        let offsets = vec![
            PartitionOffset { partition: 0, offset: u64::MAX },
            PartitionOffset { partition: 7, offset: 0 },
        ];
        let (_, value) = offsets_row(3, &offsets);
        let value = value.unwrap();
        assert_eq!(read_offsets(&value), Some(offsets));
        assert_eq!(read_offsets(&value[..13]), None);
    }
}
