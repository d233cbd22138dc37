//! The conventions of the API's JSON: strict requests, RFC 3339 times and nanosecond durations.

use std::fmt;

use bytes::{BufMut, BytesMut};
use model::filter::Filter;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::{ApiError, ErrorCode};

/// Maximum size of a request in bytes. It leaves room for 128 KiB of metadata.
pub(crate) const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Maximum memory of a parsed request in bytes.
const PARSED_BYTES_MAX: usize = 4 << 20;
const NANOS_PER_MS: i128 = 1_000_000;

/// Parses the body of a request. An empty body stands for the default request.
///
/// Request types deny unknown fields, as nats-server does since 2.12.
pub(crate) fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, ApiError> {
    if body.len() > REQUEST_BYTES_MAX {
        return Err(ErrorCode::BAD_REQUEST.with("the request exceeds the limit of 256 KiB"));
    }
    if model::json_memory::parsed_bytes(body) > PARSED_BYTES_MAX {
        return Err(ErrorCode::BAD_REQUEST.with("the request has too many objects and values"));
    }
    model::json_memory::check_keys(body).map_err(|error| ErrorCode::BAD_REQUEST.with(error))?;
    if body.trim_ascii().is_empty() {
        return Ok(T::default());
    }

    let invalid = |error| ErrorCode::INVALID_JSON.with(format_args!("invalid JSON: {error}"));
    // As in Go, `null` stands for the default, for the whole request and for each field.
    let mut fields = serde_json::from_slice::<Option<Map<String, Value>>>(body)
        .map_err(invalid)?
        .unwrap_or_default();
    fields.retain(|_, value| !value.is_null());
    serde_json::from_value(fields.into()).map_err(invalid)
}

/// Encodes a configuration for the broker's metadata. It omits the fields that have their default
/// values and the `derived` ones, which the reader takes from the broker's settings.
pub(crate) fn compact<T: Serialize + Default>(config: &T, derived: &[&str]) -> bytes::Bytes {
    let defaults = serde_json::to_value(T::default()).unwrap_or_default();
    let mut value = serde_json::to_value(config).unwrap_or_default();
    if let Some(fields) = value.as_object_mut() {
        fields
            .retain(|key, value| defaults.get(key) != Some(value) && !derived.contains(&&key[..]));
    }
    value.to_string().into()
}

/// Returns `true` for a value that a response omits.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Converts a duration to milliseconds, rounding up. Returns `None` unless it is positive.
pub fn nanos_to_ms(nanos: i64) -> Option<u64> {
    u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map(|nanos| nanos.div_ceil(1_000_000))
}

/// Parses a duration in Go's notation to nanoseconds.
pub(crate) fn parse_duration(mut text: &str) -> Option<i64> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = std::time::Duration::ZERO;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c| !is_number(c))?);
        let (unit, rest) = rest.split_at(rest.find(is_number).unwrap_or(rest.len()));
        let units =
            [("h", 3600.0), ("m", 60.0), ("s", 1.0), ("ms", 1e-3), ("us", 1e-6), ("ns", 1e-9)];
        let (_, seconds) = units.into_iter().find(|(name, _)| *name == unit)?;
        let part = std::time::Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds);
        total = total.checked_add(part.ok()?)?;
        text = rest;
    }
    total.as_nanos().try_into().ok()
}

/// Formats milliseconds as Go prints a duration.
pub(crate) fn duration_text(ms: u64) -> String {
    let hours = ms / 3_600_000;
    let minutes = ms / 60_000 % 60;
    let seconds = ms / 1_000 % 60;
    let fraction = format!(".{:03}", ms % 1_000);
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    match ms {
        0..1_000 => format!("{ms}ms"),
        1_000..60_000 => format!("{seconds}{fraction}s"),
        60_000..3_600_000 => format!("{minutes}m{seconds}{fraction}s"),
        _ => format!("{hours}h{minutes}m{seconds}{fraction}s"),
    }
}

/// Parses a subject that can contain wildcards. A leading wildcard also matches `$` subjects.
pub fn parse_filter(subject: &str) -> Option<Filter> {
    let filter = Filter::nats(subject.as_bytes()).ok()?;
    Some(filter.with_scope(model::filter::WildcardScope::All))
}

/// A Unix time in milliseconds, which is an RFC 3339 string in JSON. Parsing rounds down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// The zero time of Go, which stands for "never".
    pub const ZERO: Self = Self(-62_135_596_800_000);

    /// Parses an RFC 3339 time.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        serde_json::from_value(text.into()).ok()
    }

    /// Writes the RFC 3339 form without allocating.
    pub(crate) fn write(self, out: &mut BytesMut) {
        // A Kafka producer can store any number as a timestamp.
        let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * NANOS_PER_MS);
        let length = out.len();
        let is_written =
            time.is_ok_and(|time| time.format_into(&mut out.writer(), &Rfc3339).is_ok());
        if !is_written {
            out.truncate(length);
            out.put_slice(b"0001-01-01T00:00:00Z");
        }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = BytesMut::with_capacity(32);
        self.write(&mut text);
        f.write_str(&String::from_utf8_lossy(&text))
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let time = OffsetDateTime::parse(&text, &Rfc3339).map_err(D::Error::custom)?;
        let ms = time.unix_timestamp_nanos().div_euclid(NANOS_PER_MS);
        i64::try_from(ms).map(Self).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_prints_as_in_go() {
        let cases = [(50, "50ms"), (1_500, "1.5s"), (10_000, "10s"), (3_660_000, "1h1m0s")];
        for (ms, text) in cases {
            assert_eq!(duration_text(ms), text);
        }
    }

    #[test]
    fn timestamp_parses_offsets_and_prints_utc() {
        let time: Timestamp = serde_json::from_str("\"2024-02-29T01:00:00.1239+01:00\"").unwrap();
        assert_eq!(time.to_string(), "2024-02-29T00:00:00.123Z");
        assert_eq!(Timestamp::ZERO.to_string(), "0001-01-01T00:00:00Z");
        assert_eq!(Timestamp(i64::MAX).to_string(), "0001-01-01T00:00:00Z");
    }
}
