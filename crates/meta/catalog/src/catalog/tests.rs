//! Tests of the row format of streams.

use broker_api::{
    Cleanup, Compaction, Compression, ConsumerStart, OriginKind, RecordRules, StreamSource,
    StreamSources,
};
use model::transform::SubjectTransform;

use super::*;

fn stream(retention: Retention) -> Stream {
    Stream {
        name: Bytes::from_static(b"s"),
        id: [7; 16],
        filters: vec![Filter::mqtt(&Bytes::from_static(b"s/#")).expect("valid filter")],
        logs: vec![3, 4],
        shards: Vec::new(),
        internal: false,
        retention,
        durability: Durability::Durable,
        predecessor: None,
        options: Arc::default(),
        created_ms: 0,
        former_filters: Vec::new(),
        moves: Default::default(),
    }
}

fn read(row: Bytes) -> Result<Stream, DecodeError> {
    row::decode(row)
}

#[test]
fn stream_row_round_trips_all_options() {
    let options = StreamOptions {
        consumption: broker_api::Consumption::WorkQueue,
        max_consumers: Some(1),
        dedup_window_ms: 2,
        flush_interval_ms: 4,
        discard_new_per_subject: true,
        allow_direct: true,
        deny_delete: true,
        no_ack: true,
        message_ttl: broker_api::MessageTtl::Remove,
        markers: Some(Box::new(broker_api::DeleteMarkers {
            ttl_ms: 5,
            headers: vec![("a".into(), "b".into())],
            recognized_by: Vec::new(),
        })),
        first_offset: 3,
        compress: true,
        copied_filters: vec![Filter::nats(b"c.*").unwrap()],
        republish: Some(Box::new(broker_api::Republish {
            transform: SubjectTransform::parse("", "r.>").unwrap(),
            headers_only: true,
        })),
        private_exchange: Some(Exchange::named("private")),
        metadata: Bytes::from_static(b"{}"),
        ..StreamOptions::default()
    };
    let plain = stream(Retention::default());
    let written = Stream {
        options: options.into(),
        created_ms: 4,
        shards: vec![ShardId(2), ShardId(1)],
        former_filters: plain.filters.clone(),
        ..plain
    };
    assert_eq!(read(row::encode(&written)), Ok(written));
}

#[test]
fn stream_row_round_trips_all_settings() {
    let retention = Retention {
        rules: None,
        max_age_ms: Some(1),
        max_bytes: Some(2),
        max_records: Some(3),
        max_per_subject: Some(4),
        discard_new: true,
        keep_unread: true,
        cleanup: Cleanup::Both,
        compaction: Compaction {
            delete_retention_ms: Some(5),
            min_lag_ms: Some(6),
            max_lag_ms: Some(11),
            min_dirty_percent: Some(7),
        },
        max_message_bytes: Some(8),
        max_pinned_bytes: Some(9),
        max_pinned_age_ms: Some(10),
        local_max_age_ms: Some(12),
        local_max_bytes: Some(13),
        is_bucket_stream: true,
    };
    for retention in [retention, Retention::default()] {
        let mut written = stream(retention);
        for durability in [Durability::Memory, Durability::Async, Durability::Durable] {
            written.durability = durability;
            assert_eq!(read(row::encode(&written)), Ok(written.clone()));
        }
        let row = row::encode(&written);
        for length in 0..row.len() {
            assert_eq!(read(row.slice(..length)), Err(DecodeError));
        }
    }
}

#[test]
fn stream_row_is_outdated_only_with_the_former_interest_setting() {
    let outdated = |row: Bytes| Catalog::outdated_stream(&[kind::STREAM], &row);
    let retention = OutdatedRetention { interest_based: true };
    let old = OutdatedStream { name: "jobs".into(), retention };
    assert_eq!(outdated(row::encode(&old)), Some(old.name));

    let current = row::encode(&stream(Retention { keep_unread: true, ..Retention::default() }));
    assert!(row::decode::<OutdatedStream>(current.clone()).is_ok());
    assert_eq!(outdated(current), None);
}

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
        is_copy: true,
    };
    for rules in [None, Some(RecordRules::default()), Some(full)] {
        let written = stream(Retention { rules: rules.map(Arc::new), ..Retention::default() });
        assert_eq!(read(row::encode(&written)), Ok(written));
    }
}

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
        former_origins: vec![("a".into(), OriginKind::Queue), ("b".into(), OriginKind::Exchange)],
        renamed_filters: vec![filter],
    };
    assert_eq!(row::decode::<StreamSources>(row::encode(&sources)), Ok(sources));
}
