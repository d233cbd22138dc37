//! AlterConfigs, IncrementalAlterConfigs and DeleteRecords.

use broker_api::{
    Alter, Cleanup, Compaction, Declared, PurgeSelector, PurgeStream, Reply, Request, RequestError,
    Retention, StreamPurged, StreamRequest, StreamStatus, WriteRequest,
};
use kafka_codec::messages::alter_configs_request as whole;
use kafka_codec::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_codec::messages::incremental_alter_configs_request as part;
use kafka_codec::messages::{
    AlterConfigsRequest, DeleteRecordsRequest, IncrementalAlterConfigsRequest,
};
use kafka_codec::{AnyResponse, ErrorCode};

use super::client::{TestClient, name, stream};

const SET: i8 = 0;
const RESET: i8 = 1;
const ADD: i8 = 2;
const REMOVE: i8 = 3;
const TOPIC: i8 = 2;

fn amend(resource: &str, changes: &[(&str, i8, Option<&str>)]) -> IncrementalAlterConfigsRequest {
    let configs = changes
        .iter()
        .map(|(name, config_operation, value)| part::AlterableConfig {
            name: (*name).into(),
            config_operation: *config_operation,
            value: value.map(Into::into),
        })
        .collect();
    let resource = part::AlterConfigsResource {
        resource_type: TOPIC,
        resource_name: resource.into(),
        configs,
    };
    IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }
}

/// Returns the retention settings that are submitted to the broker, or the error code and message
/// of the response.
fn amended(
    before: Retention,
    changes: &[(&str, i8, Option<&str>)],
) -> Result<Retention, (i16, String)> {
    let mut client = TestClient::new();
    client.send(amend("t", changes), 1).unwrap();
    let (token, _) = client.take_request();
    let status = StreamStatus { retention: before, ..stream("t", 1) };
    client.reply(token, Reply::Streams(vec![status.clone()])).unwrap();
    if client.requests.is_empty() {
        let AnyResponse::IncrementalAlterConfigs(mut response) = client.response() else {
            panic!()
        };
        let answer = response.responses.remove(0);
        return Err((answer.error_code, answer.error_message.unwrap().to_string()));
    }
    let (token, request) = client.take_request();
    let Request::Stream(StreamRequest::Alter(alter)) = request else { panic!() };
    let Alter { stream, retention, dry_run, .. } = *alter;
    assert_eq!((stream, dry_run), (name("t"), false));
    client.reply(token, Reply::Declared(Declared::Stream(Box::new(status)))).unwrap();
    let AnyResponse::IncrementalAlterConfigs(response) = client.response() else { panic!() };
    assert_eq!(response.responses[0].error_code, 0);
    Ok(retention)
}

#[test]
fn incremental_alter_configs_changes_only_the_listed_configs() {
    let before = Retention { max_bytes: Some(5), max_records: Some(7), ..Retention::default() };
    let after = amended(
        before.clone(),
        &[
            ("retention.ms", SET, Some("1000")),
            ("cleanup.policy", SET, Some("compact")),
            ("delete.retention.ms", SET, Some("60000")),
            ("min.compaction.lag.ms", SET, Some("5")),
            ("min.cleanable.dirty.ratio", SET, Some("0.01")),
            ("max.message.bytes", SET, Some("1000")),
            ("max.compaction.lag.ms", SET, Some("9")),
            ("segment.ms", SET, Some("100")),
        ],
    )
    .unwrap();
    let compaction = Compaction {
        delete_retention_ms: Some(60_000),
        min_lag_ms: Some(5),
        max_lag_ms: Some(9),
        min_dirty_percent: Some(1),
    };
    let expected = Retention {
        max_age_ms: Some(1000),
        cleanup: Cleanup::Compact,
        compaction,
        max_message_bytes: Some(1000),
        ..before
    };
    assert_eq!(Retention { rules: None, ..after.clone() }, expected);
    let rules = after.rules.as_ref().unwrap();
    assert_eq!((rules.spared_ms, rules.spared_bytes), (Some(100), Some(1 << 30)));
    let both = amended(after, &[("cleanup.policy", ADD, Some("delete"))]).unwrap();
    assert_eq!(both.cleanup, Cleanup::Both);
    let changes = [("cleanup.policy", REMOVE, Some("compact")), ("retention.ms", RESET, None)];
    let plain = amended(both, &changes).unwrap();
    assert_eq!(
        (plain.cleanup, plain.max_age_ms, plain.max_bytes),
        (Cleanup::Delete, None, Some(5))
    );
}

#[test]
fn diskless_enable_switches_a_bucket_stream_and_survives_other_changes() {
    let enabled = amended(Retention::default(), &[("diskless.enable", SET, Some("TRUE"))]).unwrap();
    assert!(enabled.is_bucket_stream);
    for (operation, value) in [(SET, Some("false")), (RESET, None)] {
        let after = amended(enabled.clone(), &[("diskless.enable", operation, value)]).unwrap();
        assert!(!after.is_bucket_stream);
    }

    // Another protocol changes the setting, but not the text that Kafka's clients have stored.
    let switched_on = Retention { is_bucket_stream: true, ..Retention::default() };
    let switched_off = Retention { is_bucket_stream: false, ..enabled };
    for before in [switched_on, switched_off] {
        let after = amended(before.clone(), &[("retention.ms", SET, Some("1000"))]).unwrap();
        assert_eq!(after.is_bucket_stream, before.is_bucket_stream);
    }
}

#[test]
fn invalid_config_is_rejected_with_its_name() {
    for (setting, operation, value) in [
        ("retention.ms", SET, Some("soon")),
        ("retention.ms", SET, None),
        ("retention.ms", ADD, Some("1")),
        ("cleanup.policy", SET, Some("squeeze")),
        ("compression.gzip.level", SET, Some("0")),
        ("min.cleanable.dirty.ratio", SET, Some("2")),
        ("max.message.bytes", SET, Some("99999999999")),
        ("min.insync.replicas", SET, Some("0")),
        ("no.such.setting", SET, Some("1")),
        ("no.such.setting", RESET, None),
    ] {
        let (code, text) =
            amended(Retention::default(), &[(setting, operation, value)]).unwrap_err();
        assert_eq!(code, ErrorCode::InvalidConfig.number(), "{setting} {value:?}");
        assert!(text.contains(setting), "{text}");
    }
    let (code, _) = amended(Retention::default(), &[("retention.ms", 9, Some("1"))]).unwrap_err();
    assert_eq!(code, ErrorCode::InvalidRequest.number());
}

#[test]
fn alter_configs_resets_omitted_configs() {
    let config = whole::AlterableConfig { name: "retention.ms".into(), value: Some("9".into()) };
    let resource = whole::AlterConfigsResource {
        resource_type: TOPIC,
        resource_name: "t".into(),
        configs: vec![config],
    };
    let request = AlterConfigsRequest { resources: vec![resource], validate_only: true };
    let mut client = TestClient::new();
    client.send(request, 2).unwrap();
    let (token, _) = client.take_request();
    let retention = Retention { max_bytes: Some(5), max_records: Some(7), ..Retention::default() };
    let status = StreamStatus { retention, ..stream("t", 1) };
    client.reply(token, Reply::Streams(vec![status])).unwrap();
    let (token, request) = client.take_request();
    let Request::Stream(StreamRequest::Alter(alter)) = request else { panic!() };
    assert!(alter.dry_run);
    let expected = Retention { max_age_ms: Some(9), max_records: Some(7), ..Retention::default() };
    assert_eq!(
        Retention { rules: None, ..alter.retention },
        expected,
        "settings without a Kafka name are kept"
    );
    client.reply(token, Reply::Error(RequestError::Reserved)).unwrap();
    let AnyResponse::AlterConfigs(response) = client.response() else { panic!() };
    assert_eq!(response.responses[0].error_code, ErrorCode::PolicyViolation.number());
}

#[test]
fn alter_configs_distinguishes_brokers_unknown_topics_and_duplicates() {
    let mut request = amend("t", &[]);
    request.resources.push(request.resources[0].clone());
    request.resources.push(part::AlterConfigsResource {
        resource_type: 4,
        resource_name: "1".into(),
        ..Default::default()
    });
    request.resources.push(part::AlterConfigsResource {
        resource_type: TOPIC,
        resource_name: "a/b".into(),
        ..Default::default()
    });
    let mut client = TestClient::new();
    client.send(request, 1).unwrap();
    let (token, _) = client.take_request();
    let gone = StreamStatus { error: Some(RequestError::NotFound), ..stream("t", 0) };
    client.reply(token, Reply::Streams(vec![gone])).unwrap();
    let AnyResponse::IncrementalAlterConfigs(response) = client.response() else { panic!() };
    let codes: Vec<i16> = response.responses.iter().map(|one| one.error_code).collect();
    let invalid = ErrorCode::InvalidRequest.number();
    let unknown = ErrorCode::UnknownTopicOrPartition.number();
    assert_eq!(codes, [unknown, invalid, invalid, ErrorCode::InvalidTopicException.number()]);
}

#[test]
fn delete_records_purges_each_partition_below_its_offset() {
    let partition = |partition_index, offset| DeleteRecordsPartition { partition_index, offset };
    let topic = DeleteRecordsTopic {
        name: "t".into(),
        partitions: vec![partition(0, 5), partition(1, -1), partition(2, -2), partition(-1, 0)],
    };
    let request = DeleteRecordsRequest { topics: vec![topic], timeout_ms: 1000 };
    let mut client = TestClient::new();
    client.send(request, 2).unwrap();
    let submitted = std::mem::take(&mut client.requests);
    assert_eq!(submitted.len(), 2);
    for ((number, below), (token, request)) in [(0, Some(5)), (1, None)].into_iter().zip(submitted)
    {
        let token = token.unwrap();
        let Request::Write(WriteRequest::Purge(PurgeStream { stream, partition, selector })) =
            request
        else {
            panic!()
        };
        assert_eq!((stream, partition, selector), (name("t"), number, PurgeSelector::Below(below)));
        let reply = if number == 0 {
            Reply::StreamPurged(StreamPurged { records: 5, first: 5 })
        } else {
            Reply::Error(RequestError::NotFound)
        };
        client.reply(token, reply).unwrap();
    }
    let AnyResponse::DeleteRecords(response) = client.response() else { panic!() };
    let answers: Vec<(i64, i16)> = response.topics[0]
        .partitions
        .iter()
        .map(|partition| (partition.low_watermark, partition.error_code))
        .collect();
    assert_eq!(answers, [(5, 0), (-1, 3), (-1, 1), (-1, 3)]);
}
