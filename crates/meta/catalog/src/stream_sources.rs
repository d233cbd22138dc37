//! The row format of a stream's mirror or sources.

use broker_api::{ConsumerStart, OriginKind, StreamSource, StreamSources};
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use model::transform::SubjectTransform;

use crate::row::{DecodeError, Reader, Writer};

pub(crate) fn write_sources(sources: &StreamSources) -> Bytes {
    let StreamSources { is_mirror, serves_origin, has_private_copies, .. } = *sources;
    let former = &sources.former_origins;
    let mut row = Writer::default().flags(&[
        is_mirror,
        serves_origin,
        has_private_copies,
        !former.is_empty(),
    ]);
    for (number, (name, kind)) in (1..).zip(former) {
        let (is_queue, is_exchange) = (*kind == OriginKind::Queue, *kind == OriginKind::Exchange);
        row = row.bytes(name).flags(&[is_queue, number < former.len(), is_exchange]);
    }
    let row = write_filters(row, &sources.renamed_filters);
    sources.sources.iter().fold(row, |row, source| row.bytes(&write_source(source))).finish()
}

pub(crate) fn read_sources(bytes: Bytes) -> Result<StreamSources, DecodeError> {
    let mut row = Reader::new(bytes)?;
    let [is_mirror, serves_origin, has_private_copies, mut has_former] = row.flags()?;
    let mut former_origins = Vec::new();
    while has_former {
        let (name, [is_queue, has_next, is_exchange]) = (row.bytes()?, row.flags()?);
        let kind = match (is_queue, is_exchange) {
            (true, _) => OriginKind::Queue,
            (false, true) => OriginKind::Exchange,
            (false, false) => OriginKind::Stream,
        };
        former_origins.push((name, kind));
        has_former = has_next;
    }
    let (renamed_filters, mut sources) = (read_filters(&mut row)?, Vec::new());
    while !row.is_done() {
        sources.push(read_source(row.bytes()?)?);
    }
    Ok(StreamSources {
        sources,
        is_mirror,
        serves_origin,
        renamed_filters,
        has_private_copies,
        former_origins,
    })
}

fn write_source(source: &StreamSource) -> Bytes {
    let (offset, time) = match source.start {
        ConsumerStart::Offset(offset) => (Some(offset), None),
        ConsumerStart::Time(ms) => (None, Some(ms.cast_unsigned())),
        ConsumerStart::First
        | ConsumerStart::New
        | ConsumerStart::Last
        | ConsumerStart::LastPerSubject => (None, None),
    };
    let mut row = Writer::default()
        .bytes(&source.stream)
        .optional_number(source.partition.map(u64::from))
        .optional_number(offset)
        .optional_number(time)
        .bytes(&source.creator)
        .bytes(source.consumer.as_ref().map_or(&b""[..], |(name, _)| name));
    let deliver = source.consumer.as_ref().map(|(_, subject)| subject);
    for subject in [deliver, source.api_prefix.as_ref(), source.deliver_prefix.as_ref()] {
        row = row.bytes(subject.map_or(&b""[..], Subject::as_bytes));
    }
    row = write_filters(row, &source.filters).number(source.transforms.len() as u64);
    for transform in &source.transforms {
        row = row.bytes(transform.source_text().as_bytes());
        row = row.bytes(transform.destination_text().as_bytes());
    }
    row.finish()
}

fn read_source(bytes: Bytes) -> Result<StreamSource, DecodeError> {
    let row = &mut Reader::new(bytes)?;
    let stream = row.bytes()?;
    let partition =
        row.optional_number()?.map(u32::try_from).transpose().map_err(|_| DecodeError)?;
    let start = match (row.optional_number()?, row.optional_number()?) {
        (Some(offset), _) => ConsumerStart::Offset(offset),
        (None, Some(ms)) => ConsumerStart::Time(ms.cast_signed()),
        (None, None) => ConsumerStart::First,
    };
    let (creator, consumer) = (row.bytes()?, row.bytes()?);
    let consumer = read_subject(row)?.map(|subject| (consumer, subject));
    let (api_prefix, deliver_prefix) = (read_subject(row)?, read_subject(row)?);
    let filters = read_filters(row)?;
    let transforms = (0..row.number()?).map(|_| read_transform(row)).collect::<Result<_, _>>()?;
    Ok(StreamSource {
        stream,
        partition,
        start,
        filters,
        transforms,
        api_prefix,
        deliver_prefix,
        consumer,
        creator,
    })
}

fn write_filters(row: Writer, filters: &[Filter]) -> Writer {
    let row = row.number(filters.len() as u64);
    filters.iter().fold(row, |row, filter| row.bytes(&filter.to_bytes()))
}

fn read_filters(row: &mut Reader) -> Result<Vec<Filter>, DecodeError> {
    (0..row.number()?).map(|_| Filter::from_bytes(&row.bytes()?).map_err(|_| DecodeError)).collect()
}

fn read_subject(row: &mut Reader) -> Result<Option<Subject>, DecodeError> {
    let bytes = Some(row.bytes()?).filter(|bytes| !bytes.is_empty());
    bytes.map(Subject::from_canonical).transpose().map_err(|_| DecodeError)
}

fn read_transform(row: &mut Reader) -> Result<SubjectTransform, DecodeError> {
    let mut text = || String::from_utf8(row.bytes()?.to_vec()).map_err(|_| DecodeError);
    SubjectTransform::parse(&text()?, &text()?).map_err(|_| DecodeError)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_round_trip() {
        let subject = |text: &'static str| Subject::from_canonical(text.into()).unwrap();
        let filter = Filter::nats(b"a.*").unwrap();
        let full = StreamSource {
            stream: "A".into(),
            partition: Some(2),
            start: ConsumerStart::Time(-5),
            filters: vec![filter.clone()],
            transforms: vec![SubjectTransform::parse("a.*", "b.{{wildcard(1)}}").unwrap()],
            api_prefix: Some(subject("$JS/hub/API")),
            deliver_prefix: Some(subject("d")),
            consumer: Some(("C".into(), subject("e"))),
            creator: "user".into(),
        };
        let plain = StreamSource { start: ConsumerStart::Offset(0), ..StreamSource::default() };
        let sources = StreamSources {
            sources: vec![full, plain],
            is_mirror: false,
            serves_origin: true,
            has_private_copies: true,
            former_origins: vec![
                ("a".into(), OriginKind::Queue),
                ("b".into(), OriginKind::Exchange),
            ],
            renamed_filters: vec![filter],
        };
        assert_eq!(read_sources(write_sources(&sources)), Ok(sources));
    }
}
