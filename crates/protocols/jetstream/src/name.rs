//! Maps the names and positions of JetStream to those of the broker.
//!
//! ```text
//! broker                               JetStream
//! stream ORDERS                        ORDERS
//! stream orders.eu                     orders~eu     a dot would end the subject token
//! partition 2 of a stream with more    clicks:2
//! offset 0                             sequence 1
//! ```

use std::fmt;

use broker_api::{StreamDetails, StreamRef};
use bytes::{BufMut, Bytes, BytesMut};
use nats_codec::encode::put_number;

/// Returns the sequence number of the record at an offset.
pub fn sequence(offset: u64) -> u64 {
    offset.saturating_add(1)
}

/// Returns the offset of a sequence number, or `None` for 0, which means "none" in the API.
pub fn offset(sequence: u64) -> Option<u64> {
    sequence.checked_sub(1)
}

/// Writes the name for the fields of a [`StreamName`].
pub(crate) fn write_name(stream: &[u8], suffix: Option<u32>, out: &mut BytesMut) {
    let start = out.len();
    out.extend_from_slice(stream);
    out[start..].iter_mut().filter(|byte| **byte == b'.').for_each(|dot| *dot = b'~');
    if let Some(partition) = suffix {
        out.put_u8(b':');
        put_number(out, partition.into());
    }
}

/// The name of a JetStream stream, which is one partition of a stream of the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamName {
    /// The name in the broker.
    pub stream: Bytes,
    /// The partition, if the stream has several.
    pub suffix: Option<u32>,
}

impl StreamName {
    /// Parses a token of an API subject. The broker validates the result.
    pub fn parse(token: &str) -> Self {
        let split = token.rsplit_once(':').and_then(|(name, suffix)| {
            let partition: u32 = suffix.parse().ok()?;
            (partition.to_string() == suffix).then_some((name, Some(partition)))
        });
        let (name, suffix) = split.unwrap_or((token, None));
        Self { stream: name.replace('~', ".").into(), suffix }
    }

    /// Returns the name of one partition of a stream with `partitions` partitions.
    pub fn of_partition(stream: Bytes, partition: u32, partitions: u32) -> Self {
        Self { stream, suffix: (partitions > 1).then_some(partition) }
    }

    /// Returns the name of a partition that the broker has described.
    pub fn of(details: &StreamDetails) -> Self {
        let declaration = &details.declaration;
        Self::of_partition(declaration.name.clone(), details.partition, declaration.partitions)
    }

    /// Writes the name without allocating.
    pub(crate) fn write(&self, out: &mut BytesMut) {
        write_name(&self.stream, self.suffix, out);
    }

    /// Returns the reference to the stream in broker requests.
    pub fn stream_ref(&self) -> StreamRef {
        StreamRef::Name(self.stream.clone())
    }

    /// Returns the partition.
    pub fn partition(&self) -> u32 {
        self.suffix.unwrap_or(0)
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, part) in String::from_utf8_lossy(&self.stream).split('.').enumerate() {
            f.write_str(if index > 0 { "~" } else { "" })?;
            f.write_str(part)?;
        }
        self.suffix.map_or(Ok(()), |partition| write!(f, ":{partition}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_name_round_trips() {
        let cases = [("A", "A", None), ("a~b:12", "a.b", Some(12)), ("a:01", "a:01", None)];
        for (token, stream, suffix) in cases {
            let name = StreamName::parse(token);
            assert_eq!(name, StreamName { stream: stream.into(), suffix });
            assert_eq!(name.to_string(), token);
        }
    }
}
