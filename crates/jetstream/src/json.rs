//! The conventions of the API's JSON: strict requests, RFC 3339 times and nanosecond durations.

use std::fmt;

use model::filter::Filter;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::{ApiError, ErrorCode};

/// Maximum size of a request in bytes. It leaves room for 128 KiB of metadata.
const REQUEST_BYTES_MAX: usize = 256 << 10;
const NANOS_PER_MS: i128 = 1_000_000;

/// Parses the body of a request. An empty body stands for the default request.
///
/// Request types deny unknown fields, as nats-server does since 2.12.
pub(crate) fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, ApiError> {
    if body.len() > REQUEST_BYTES_MAX {
        return Err(ErrorCode::BAD_REQUEST.with("the request exceeds the limit of 256 KiB"));
    }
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

/// Returns `true` for a value that a response omits.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Converts a duration to milliseconds, rounding up. Returns `None` unless it is positive.
pub fn nanos_to_ms(nanos: i64) -> Option<u64> {
    u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map(|nanos| nanos.div_ceil(1_000_000))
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
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A Kafka producer can store any number as a timestamp.
        let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * NANOS_PER_MS);
        let text = time.ok().and_then(|time| time.format(&Rfc3339).ok());
        f.write_str(text.as_deref().unwrap_or("0001-01-01T00:00:00Z"))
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
    fn timestamp_parses_offsets_and_prints_utc() {
        let time: Timestamp = serde_json::from_str("\"2024-02-29T01:00:00.1239+01:00\"").unwrap();
        assert_eq!(time.to_string(), "2024-02-29T00:00:00.123Z");
        assert_eq!(Timestamp::ZERO.to_string(), "0001-01-01T00:00:00Z");
        assert_eq!(Timestamp(i64::MAX).to_string(), "0001-01-01T00:00:00Z");
    }
}
