//! The row format of the rules for a stream's records.

use std::sync::Arc;

use broker_api::{Compression, RecordRules};
use bytes::Bytes;

use crate::row::{DecodeError, Reader, Writer};

/// Encodes the rules. A stream without any has an empty field.
pub(crate) fn write_rules(rules: Option<&RecordRules>) -> Bytes {
    let Some(rules) = rules else { return Bytes::new() };
    Writer::default()
        .flags(&[rules.uses_append_time, rules.inherits_defaults])
        .optional_number(rules.compression.map(|codec| codec as u64))
        .optional_number(rules.max_past_ms)
        .optional_number(rules.max_future_ms)
        .optional_number(rules.min_in_sync_replicas.map(u64::from))
        .bytes(rules.schema.as_deref().unwrap_or_default().as_bytes())
        .bytes(&rules.settings)
        .optional_number(rules.erase_within_ms)
        .optional_number(rules.producer_expiration_ms)
        .optional_number(rules.spared_ms)
        .optional_number(rules.spared_bytes)
        .finish()
}

pub(crate) fn read_rules(field: Bytes) -> Result<Option<Arc<RecordRules>>, DecodeError> {
    if field.is_empty() {
        return Ok(None);
    }
    let mut row = Reader::new(field)?;
    let [uses_append_time, inherits_defaults] = row.flags()?;
    let codec = |number| Compression::ALL.into_iter().find(|codec| *codec as u64 == number);
    let compression =
        row.optional_number()?.map(|number| codec(number).ok_or(DecodeError)).transpose()?;
    let (max_past_ms, max_future_ms) = (row.optional_number()?, row.optional_number()?);
    let replicas = row.optional_number()?.map(u32::try_from).transpose();
    let schema = String::from_utf8(row.bytes()?.to_vec()).map_err(|_| DecodeError)?;
    Ok(Some(Arc::new(RecordRules {
        compression,
        uses_append_time,
        max_past_ms,
        max_future_ms,
        min_in_sync_replicas: replicas.map_err(|_| DecodeError)?,
        schema: Some(schema).filter(|schema| !schema.is_empty()),
        inherits_defaults,
        settings: row.bytes()?,
        erase_within_ms: row.optional_number()?,
        producer_expiration_ms: row.optional_number()?,
        spared_ms: row.optional_number()?,
        spared_bytes: row.optional_number()?,
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_rules_round_trip() {
        let full = RecordRules {
            compression: Some(Compression::Lz4),
            uses_append_time: true,
            max_past_ms: Some(1),
            erase_within_ms: Some(3),
            producer_expiration_ms: Some(4),
            spared_ms: Some(5),
            spared_bytes: Some(6),
            max_future_ms: Some(0),
            min_in_sync_replicas: Some(2),
            schema: Some("orders-value".to_owned()),
            inherits_defaults: true,
            settings: Bytes::from_static(b"text"),
        };
        for rules in [None, Some(RecordRules::default()), Some(full)] {
            assert_eq!(read_rules(write_rules(rules.as_ref())), Ok(rules.map(Arc::new)));
        }
    }
}
