//! The headers that a copy gains, and those that the receiving stream acts on.

use broker_api::{Rollup, SOURCE_HEADER, StreamSource};
use bytes::Bytes;
use jetstream::{StreamName, sequence};
use model::fields::SourceProtocol;
use model::record::Record;
use model::render;

use super::reader::OriginRecord;
use crate::requests::{header, stable_hash};

/// Returns the value of the first header with this name.
pub(super) fn header_value<'r>(record: &'r Record, name: &str) -> Option<&'r Bytes> {
    record.headers.iter().find(|header| header.name == name)?.value.as_ref()
}

/// Returns the older records that a record replaces.
///
/// Only a NATS publisher can replace a whole stream, because the origin has checked its permission.
/// For other protocols and for sites, the header is ordinary data that nobody has checked.
pub(super) fn rollup_of(record: &Record) -> Option<Rollup> {
    let raw = record.properties.as_ref().and_then(|properties| properties.raw.as_ref());
    let is_from_nats = raw.is_some_and(|raw| raw.protocol == SourceProtocol::Nats);
    match &header_value(record, "Nats-Rollup")?.to_ascii_lowercase()[..] {
        b"sub" => Some(Rollup::Subject),
        b"all" if is_from_nats => Some(Rollup::All),
        _ => None,
    }
}

/// Returns the value of [`SOURCE_HEADER`] in the form of nats-server: the origin, the sequence, the
/// filter, the destination of the transform and the original subject.
pub(super) fn origin_text(source: &StreamSource, copied: &OriginRecord) -> String {
    let mut name =
        StreamName { stream: source.stream.clone(), suffix: source.partition }.to_string();
    if let Some(prefix) = &source.api_prefix {
        name = format!("{name}:{:08x}", stable_hash(prefix.as_bytes()) & 0xffff_ffff);
    }

    let filter = source.filters.iter().find(|filter| filter.matches(&copied.subject));
    let filter = filter.and_then(|filter| filter.to_nats().ok()).unwrap_or_else(|| ">".into());
    let transform =
        source.transforms.iter().find(|transform| transform.source().matches(&copied.subject));
    let destination = transform.map_or(">", |transform| transform.destination_text());

    format!(
        "{name} {} {} {} {}",
        sequence(copied.offset),
        String::from_utf8_lossy(&filter),
        destination.replace(char::is_whitespace, ""),
        String::from_utf8_lossy(&render::nats::to_bytes(&copied.subject)),
    )
}

/// Sets [`SOURCE_HEADER`], in place of the header of an earlier copy.
pub(super) fn set_origin(record: &mut Record, text: String) {
    // NATS subscribers get the original header block instead of the record's headers.
    if let Some(raw) = record.properties.as_mut().and_then(|properties| properties.raw.as_mut())
        && raw.protocol == SourceProtocol::Nats
    {
        // The empty line that ends the block is removed too, and follows the new header.
        let is_kept = |line: &&[u8]| {
            !line.trim_ascii().is_empty()
                && line.split(|byte| *byte == b':').next() != Some(SOURCE_HEADER.as_bytes())
        };
        let lines = raw.block.split_inclusive(|byte| *byte == b'\n').filter(is_kept);
        let mut block: Vec<u8> = lines.flatten().copied().collect();
        block.extend_from_slice(format!("{SOURCE_HEADER}: {text}\r\n\r\n").as_bytes());
        raw.block = block.into();
    }

    record.headers.retain(|header| header.name != SOURCE_HEADER);
    record.headers.push(header(SOURCE_HEADER, text));
}

#[cfg(test)]
mod tests {
    use model::record::RawProperties;

    use super::*;

    #[test]
    fn origin_header_replaces_that_of_an_earlier_copy() {
        let mut record =
            Record { headers: vec![header(SOURCE_HEADER, "A 1")], ..Record::default() };
        let block = Bytes::from("NATS/1.0\r\nNats-Stream-Source: A 1\r\nK: v\r\n\r\n");
        record.properties_mut().raw = Some(RawProperties { protocol: SourceProtocol::Nats, block });
        set_origin(&mut record, "B 2".to_owned());
        assert_eq!(record.headers, [header(SOURCE_HEADER, "B 2")]);
        let block = &record.properties_mut().raw.as_ref().unwrap().block;
        assert_eq!(block, "NATS/1.0\r\nK: v\r\nNats-Stream-Source: B 2\r\n\r\n");
    }
}
