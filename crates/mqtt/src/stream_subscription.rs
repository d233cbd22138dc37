//! Streams that a client follows: `$stream/NAME[@START][/FILTER]` (ADR 31).
//!
//! Messages come as answers to requests, each with the place to go on from, and the next request goes
//! out once the client has taken most of what came before. What is in flight is sent again as any
//! message that nobody else has. Of a durable session a row says where its client is:
//!
//! ```text
//! p [number: u32 BE] -> ([partition: u32 BE][offset: u64 BE])*
//! ```
//!
//! It is written when following begins, from time to time, and when the connection ends. After a crash
//! the client gets again what came since.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::filter::Filter;
use mqtt_codec::{MqttString, Properties};
use protocol::{PartitionOffset, Request, StartPosition, StreamRef, Tail};

use crate::resume::number_key;

/// What the topic filters of such subscriptions begin with, as in EMQX.
const STREAM: &[u8] = b"$stream/";
/// The user property that says where to begin, and where a message was found.
pub(crate) const OFFSET: &str = "stream-offset";
/// Where to begin, for a client that said something else.
pub(crate) const INVALID_START: &str = "a stream is followed from first, last, next, OFFSET, \
                                 PARTITION:OFFSET or time:MILLISECONDS";
/// Most streams that one connection follows.
pub(crate) const MAX_STREAMS: usize = 16;
/// While so many messages wait for their client, none are asked for.
pub(crate) const MAX_QUEUED: usize = 64;
/// The row of a durable session's place is written again after so many messages.
const SAVE_INTERVAL: usize = 1000;

/// Whether a topic filter means a stream, well formed or not.
pub(crate) fn is_stream(text: &[u8]) -> bool {
    text.starts_with(STREAM)
}

/// What a topic filter asks of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamFilter {
    stream: Bytes,
    filter: Filter,
    from: StartPosition,
}

impl StreamFilter {
    /// Takes such a topic filter apart. What it does not say of the start is said by the properties,
    /// or it is what comes next.
    ///
    /// # Errors
    ///
    /// What is wrong with it.
    pub(crate) fn read(text: &[u8], properties: Option<&Properties>) -> Result<Self, &'static str> {
        let text = text.strip_prefix(STREAM).unwrap_or(text);
        let at = text.iter().position(|byte| *byte == b'/');
        let (name, filter) = at.map_or((text, &b"#"[..]), |at| (&text[..at], &text[at + 1..]));
        let mut parts = name.splitn(2, |byte| *byte == b'@');
        let name = parts.next().unwrap_or_default();
        let value = parts.next().and_then(|start| std::str::from_utf8(start).ok()).or_else(|| {
            let pairs = &properties?.user_properties;
            pairs.iter().find(|(name, _)| *name == OFFSET).map(|(_, start)| start.as_str())
        });
        let from = value.map_or(Some(StartPosition::Next), parse_start).ok_or(INVALID_START)?;
        let filter =
            Filter::mqtt(&Bytes::copy_from_slice(filter)).map_err(|_| "no topic filter")?;
        if name.is_empty() {
            return Err("no stream is named");
        }
        Ok(Self { stream: Bytes::copy_from_slice(name), filter, from })
    }

    /// The request that begins.
    pub(crate) fn request(self, number: u32) -> Request {
        let Self { stream, filter, from } = self;
        Request::Tail(Tail { number, stream: StreamRef::Name(stream), filter, from })
    }
}

/// Where to begin, in the words of RabbitMQ's streams, and in those of EMQX and Kafka.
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

/// The property that says where a message was found.
pub(crate) fn offset_property(position: PartitionOffset) -> Option<(MqttString, MqttString)> {
    let value = format!("{}:{}", position.partition, position.offset);
    Some((MqttString::from_static(OFFSET), MqttString::try_from(value.as_str()).ok()?))
}

/// One stream that a client follows.
#[derive(Debug)]
pub(crate) struct StreamSubscription {
    /// Its subscription.
    pub(crate) number: u32,
    filter: StreamFilter,
    /// Where to go on.
    pub(crate) offsets: Vec<PartitionOffset>,
    /// Messages are asked for.
    is_requested: bool,
    /// Messages since its row was written.
    unsaved: usize,
}

impl StreamSubscription {
    /// A subscription with this topic filter goes on there.
    pub(crate) fn at(number: u32, text: &[u8], offsets: Vec<PartitionOffset>) -> Option<Self> {
        let filter = StreamFilter::read(text, None).ok()?;
        Some(Self { number, filter, offsets, is_requested: false, unsaved: 0 })
    }

    /// Asks for more, unless that was done.
    pub(crate) fn next_request(&mut self) -> Option<Request> {
        let offsets = self.offsets.clone();
        let from = StartPosition::Offsets(offsets);
        (!std::mem::replace(&mut self.is_requested, true))
            .then(|| StreamFilter { from, ..self.filter.clone() }.request(self.number))
    }

    /// So many messages came, and it goes on there; whether its row is to be written.
    pub(crate) fn on_batch(&mut self, messages: usize, offsets: Vec<PartitionOffset>) -> bool {
        (self.offsets, self.is_requested) = (offsets, false);
        self.unsaved += messages;
        let due = self.unsaved >= SAVE_INTERVAL;
        if due {
            self.unsaved = 0;
        }
        due
    }
}

/// All streams that a client follows. Most clients follow none, and have no room for them.
#[derive(Debug, Default)]
#[expect(clippy::box_collection, reason = "a pointer is all that an idle connection pays")]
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

    /// Forgets those whose subscription is gone.
    pub(crate) fn retain(&mut self, keep: impl Fn(&StreamSubscription) -> bool) {
        if let Some(all) = &mut self.0 {
            all.retain(keep);
            if all.is_empty() {
                self.0 = None;
            }
        }
    }
}

/// The key of the row that says where a client is.
pub(crate) fn offsets_key(number: u32) -> Bytes {
    number_key(b'p', number)
}

/// The row itself.
pub(crate) fn offsets_row(number: u32, offsets: &[PartitionOffset]) -> (Bytes, Option<Bytes>) {
    let mut value = BytesMut::with_capacity(12 * offsets.len());
    for position in offsets {
        value.put_u32(position.partition);
        value.put_u64(position.offset);
    }
    (offsets_key(number), Some(value.freeze()))
}

/// Reads the value of such a row back.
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
    fn a_topic_filter_says_which_stream_and_from_where() {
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
        assert_eq!(read("$stream/"), Err("no stream is named"));
        assert_eq!(read("$stream/o/"), Err("no topic filter"));
        assert_eq!(read("$stream/o/a#"), Err("no topic filter"));
    }

    #[test]
    fn a_property_says_where_to_begin_unless_the_filter_does() {
        let pair = |name, value| (MqttString::from_static(name), MqttString::from_static(value));
        let user_properties = vec![pair("other", "next"), pair(OFFSET, "7")];
        let properties = Properties { user_properties, ..Properties::default() };
        let from = |text: &[u8]| StreamFilter::read(text, Some(&properties)).unwrap().from;
        assert_eq!(from(b"$stream/o"), StartPosition::Offset(None, 7));
        assert_eq!(from(b"$stream/o@first"), StartPosition::First);
    }

    #[test]
    fn places_come_back_from_their_row() {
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
