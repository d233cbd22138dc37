//! Produce, Fetch, ListOffsets, InitProducerId.

use std::time::Duration;

use broker_api::{
    AckLevel, Appended, Close, Located, Position, Read, ReadOutcome, ReadRequest, Reply, Request,
    RequestError, ServiceRequest, StreamRef, WriteRequest,
};
use bytes::{Bytes, BytesMut};
use kafka_codec::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_codec::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_codec::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_codec::messages::produce_response::PartitionProduceResponse;
use kafka_codec::messages::{
    FetchRequest, FetchResponse, InitProducerIdRequest, ListOffsetsRequest, ProduceRequest,
};
use kafka_codec::{AnyResponse, ErrorCode, Records, Uuid};

use super::client::{TestClient, batch, id, name};

fn produce(acks: i16, batches: &[Bytes]) -> ProduceRequest {
    let partition_data = (0..)
        .zip(batches)
        .map(|(index, batch)| PartitionProduceData {
            index,
            records: Some(Records::from(batch.clone())),
        })
        .collect();
    let topic = TopicProduceData { name: "t".into(), topic_id: Uuid(id("t")), partition_data };
    ProduceRequest { acks, timeout_ms: 1000, topic_data: vec![topic], ..Default::default() }
}

fn produced(response: AnyResponse) -> Vec<PartitionProduceResponse> {
    let AnyResponse::Produce(mut response) = response else { panic!("{response:?}") };
    response.responses.remove(0).partition_responses
}

fn error(response: AnyResponse) -> i16 {
    produced(response)[0].error_code
}

#[test]
fn produce_appends_the_batch_unchanged_and_returns_its_offset() {
    let sent = batch(1, 5000);
    let reply = Appended {
        base_offset: 42,
        log_start: 7,
        duplicate: false,
        append_time_ms: None,
        may_upload: false,
    };
    let (submitted, response) = TestClient::new().exchange(
        produce(-1, std::slice::from_ref(&sent)),
        9,
        Reply::Appended(reply),
    );
    let Request::Write(WriteRequest::Append(append)) = submitted else { panic!("{submitted:?}") };
    assert_eq!((append.stream, append.partition), (name("t"), 0));
    assert_eq!((append.batch, append.ack_level), (sent, AckLevel::Stored));
    let answer = &produced(response)[0];
    assert_eq!((answer.error_code, answer.base_offset), (0, 42));
    assert_eq!((answer.log_start_offset, answer.log_append_time_ms), (7, -1));
}

#[test]
fn produce_with_acks_1_waits_for_storage() {
    let mut client = TestClient::new();
    client.send(produce(1, &[batch(0, 10)]), 8).unwrap();
    let (_, Request::Write(WriteRequest::Append(append))) = client.take_request() else { panic!() };
    assert_eq!(append.ack_level, AckLevel::Stored);
}

#[test]
fn produce_uses_topic_ids_from_v13() {
    let mut client = TestClient::new();
    client.send(produce(-1, &[batch(0, 10)]), 13).unwrap();
    let (token, Request::Write(WriteRequest::Append(append))) = client.take_request() else {
        panic!()
    };
    assert_eq!(append.stream, StreamRef::Id(id("t")));
    client.reply(token, Reply::Error(RequestError::NotFound)).unwrap();
    assert_eq!(error(client.response()), ErrorCode::UnknownTopicId.number());
}

#[test]
fn produce_returns_partitions_in_request_order() {
    let mut client = TestClient::new();
    client.send(produce(-1, &[batch(0, 10), batch(7, 10), batch(0, 10)]), 8).unwrap();
    assert_eq!(client.requests.len(), 2, "the session rejects codec 7");
    let (first, _) = client.requests.remove(0);
    let (last, _) = client.requests.remove(0);
    let appended = |base_offset| {
        Reply::Appended(Appended {
            base_offset,
            log_start: 0,
            duplicate: false,
            append_time_ms: None,
            may_upload: false,
        })
    };
    client.reply(last.unwrap(), appended(2)).unwrap();
    assert!(client.received.is_empty());
    client.reply(first.unwrap(), appended(1)).unwrap();
    let offsets: Vec<_> =
        produced(client.response()).iter().map(|it| (it.index, it.base_offset)).collect();
    assert_eq!(offsets, [(0, 1), (1, -1), (2, 2)]);
}

#[test]
fn produce_with_acks_0_has_no_response() {
    let mut client = TestClient::new();
    client.send(produce(0, &[batch(0, 10)]), 9).unwrap();
    let (token, Request::Write(WriteRequest::Append(append))) = client.take_request() else {
        panic!()
    };
    assert_eq!(append.ack_level, AckLevel::Routed);
    let appended = Appended {
        base_offset: 0,
        log_start: 0,
        duplicate: false,
        append_time_ms: None,
        may_upload: false,
    };
    client.reply(token, Reply::Appended(appended)).unwrap();
    assert!(client.received.is_empty());
}

#[test]
fn produce_with_acks_0_closes_the_connection_on_error() {
    let mut client = TestClient::new();
    client.send(produce(0, &[batch(0, 10)]), 9).unwrap();
    let (token, _) = client.take_request();
    let closed = client.reply(token, Reply::Error(RequestError::NotFound));
    assert!(matches!(closed, Err(Close::Rejected(_))));
    let closed = TestClient::new().send(produce(0, &[Bytes::from_static(b"no batch")]), 9);
    assert!(matches!(closed, Err(Close::Rejected(_))));
}

fn batch_of(records: u8) -> Bytes {
    let mut batch = BytesMut::from(&batch(0, 100)[..]);
    batch[60] = records;
    batch.freeze()
}

#[test]
fn produce_with_acks_0_reports_all_refused_records_before_the_connection_closes() {
    let mut client = TestClient::new();
    client.send(produce(0, &[batch_of(3), Bytes::from_static(b"no batch")]), 9).unwrap();
    client.send(produce(0, &[batch_of(5)]), 9).unwrap();
    let (first, _) = client.requests.remove(0);
    let (second, _) = client.requests.remove(0);

    client.reply(first.unwrap(), Reply::Error(RequestError::PermissionDenied)).unwrap();
    let closed = client.reply(second.unwrap(), Reply::Error(RequestError::NotFound));

    assert!(matches!(closed, Err(Close::Rejected(_))));
    let counts: Vec<u64> = client.dropped.iter().map(|(records, _)| *records).collect();
    assert_eq!(counts, [1, 3, 5]);
    assert!(client.dropped[0].1.contains("partition 1 of topic t"), "{:?}", client.dropped);
}

#[test]
fn produce_with_acks_0_reports_the_records_of_a_failover_and_stays_connected() {
    let mut client = TestClient::new();
    client.send(produce(0, &[batch_of(3)]), 9).unwrap();
    let (token, _) = client.take_request();
    client.reply(token, Reply::Error(RequestError::ShardUnavailable)).unwrap();
    assert!(matches!(client.dropped[..], [(3, _)]));
}

#[test]
fn produce_with_acks_0_closes_a_busy_connection_a_second_after_an_error() {
    let mut client = TestClient::new();
    let refused = client.frame(&produce(0, &[Bytes::from_static(b"no batch")]).into(), 9);
    client.bytes(&[&refused[..], &refused[..8]].concat()).unwrap();
    assert!(matches!(client.timeout(Duration::from_secs(1)), Err(Close::Rejected(_))));
}

#[test]
fn produce_rejects_invalid_batch_framing() {
    let two = [batch(0, 10), batch(0, 10)].concat();
    let mut cut = batch(0, 10).to_vec();
    cut.pop();
    let mut old = BytesMut::from(&batch(0, 10)[..]);
    old[16] = 1;
    let mut negative = BytesMut::from(&batch(0, 10)[..]);
    negative[8] = 0xff;
    let cases: [(Bytes, i16, ErrorCode); 7] = [
        (Bytes::new(), 9, ErrorCode::InvalidRecord),
        (two.into(), 9, ErrorCode::InvalidRecord),
        (old.freeze(), 9, ErrorCode::InvalidRecord),
        (cut.into(), 9, ErrorCode::CorruptMessage),
        (negative.freeze(), 9, ErrorCode::CorruptMessage),
        (batch(7, 10), 9, ErrorCode::UnsupportedCompressionType),
        (batch(4, 10), 6, ErrorCode::UnsupportedCompressionType),
    ];
    for (bytes, version, code) in cases {
        let mut client = TestClient::new();
        client.send(produce(-1, &[bytes]), version).unwrap();
        assert!(client.requests.is_empty());
        assert_eq!(error(client.response()), code.number(), "{code:?}");
    }
}

#[test]
fn produce_rejects_message_set_versions() {
    for version in 0..3 {
        let mut client = TestClient::new();
        client.send(produce(1, &[batch(0, 10)]), version).unwrap();
        assert_eq!(error(client.response()), ErrorCode::UnsupportedVersion.number());
    }
}

#[test]
fn produce_rejects_invalid_acks() {
    let mut client = TestClient::new();
    client.send(produce(2, &[batch(0, 10)]), 9).unwrap();
    assert_eq!(error(client.response()), ErrorCode::InvalidRequiredAcks.number());
}

#[test]
fn idempotent_producer_gets_an_id_and_sequence_errors() {
    let mut client = TestClient::new();
    let (submitted, response) =
        client.exchange(InitProducerIdRequest::default(), 4, Reply::ProducerId(77));
    assert!(matches!(submitted, Request::Service(ServiceRequest::InitProducerId)));
    let AnyResponse::InitProducerId(response) = response else { panic!() };
    assert_eq!((response.producer_id, response.producer_epoch), (77, 0));
    for (cause, code) in [
        (RequestError::OutOfOrder, ErrorCode::OutOfOrderSequenceNumber),
        (RequestError::Fenced, ErrorCode::InvalidProducerEpoch),
        (RequestError::TooLarge(1 << 20), ErrorCode::MessageTooLarge),
        (RequestError::StorageUnavailable, ErrorCode::KafkaStorageError),
        (RequestError::UnknownOutcome, ErrorCode::RequestTimedOut),
    ] {
        let (_, response) = client.exchange(produce(-1, &[batch(0, 10)]), 9, Reply::Error(cause));
        assert_eq!(error(response), code.number());
    }
}

#[test]
fn produce_error_names_only_the_invalid_records() {
    let mut client = TestClient::new();
    for (cause, expected) in [
        (RequestError::MissingKeys(vec![1, 4]), vec![1, 4]),
        (RequestError::InvalidRecord("malformed record"), vec![]),
    ] {
        let (_, response) = client.exchange(produce(-1, &[batch(0, 10)]), 9, Reply::Error(cause));
        let AnyResponse::Produce(response) = response else { panic!() };
        let result = &response.responses[0].partition_responses[0];
        assert_eq!(result.error_code, ErrorCode::InvalidRecord.number());
        let named: Vec<i32> = result.record_errors.iter().map(|error| error.batch_index).collect();
        assert_eq!(named, expected);
    }
}

fn fetch(partitions: i32) -> FetchRequest {
    let partitions = (0..partitions)
        .map(|partition| FetchPartition {
            partition,
            fetch_offset: 10,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        })
        .collect();
    let topic = FetchTopic { topic: "t".into(), topic_id: Uuid(id("t")), partitions };
    FetchRequest {
        max_wait_ms: 500,
        min_bytes: 1,
        max_bytes: 50 << 20,
        topics: vec![topic],
        ..Default::default()
    }
}

fn outcome(batches: Vec<Bytes>) -> ReadOutcome {
    ReadOutcome {
        unstable: 0,
        stream: name("t"),
        partition: 0,
        error: None,
        end: 12,
        start: 3,
        batches,
        replica: None,
    }
}

fn fetched(response: AnyResponse) -> FetchResponse {
    let AnyResponse::Fetch(response) = response else { panic!("{response:?}") };
    response
}

#[test]
fn fetch_submits_one_read_for_all_partitions() {
    let mut client = TestClient::new();
    client.send(fetch(2), 11).unwrap();
    let (token, Request::Read(ReadRequest::Batches(read))) = client.take_request() else {
        panic!()
    };
    let Read { items, min_bytes, max_bytes, wait_ms, replicas: _ } = read;
    assert_eq!((min_bytes, max_bytes, wait_ms), (1, 50 << 20, 500));
    let partitions: Vec<_> = items.iter().map(|it| (it.partition, it.offset)).collect();
    assert_eq!(partitions, [(0, 10), (1, 10)]);
    let pieces = vec![batch(4, 5000), batch(0, 10)];
    client.reply(token, Reply::Read(vec![outcome(Vec::new()), outcome(pieces.clone())])).unwrap();
    let response = fetched(client.response());
    let partitions = &response.responses[0].partitions;
    assert!(partitions[0].records.as_ref().unwrap().is_empty());
    let second = &partitions[1];
    assert_eq!(second.records.clone().unwrap().into_bytes(), pieces.concat());
    assert_eq!((second.high_watermark, second.last_stable_offset), (12, 12));
    assert_eq!((second.log_start_offset, &second.aborted_transactions), (3, &None));
}

#[test]
fn fetch_lists_aborted_transactions_only_for_read_committed() {
    let mut client = TestClient::new();
    let request = FetchRequest { isolation_level: 1, ..fetch(1) };
    let (_, response) = client.exchange(request, 11, Reply::Read(vec![outcome(Vec::new())]));
    let partition = &fetched(response).responses[0].partitions[0];
    assert_eq!(partition.aborted_transactions, Some(Vec::new()));
}

#[test]
fn fetch_uses_topic_ids_from_v13() {
    let mut client = TestClient::new();
    client.send(fetch(1), 13).unwrap();
    let (token, Request::Read(ReadRequest::Batches(read))) = client.take_request() else {
        panic!()
    };
    assert_eq!(read.items[0].stream, StreamRef::Id(id("t")));
    let gone = ReadOutcome {
        unstable: 0,
        stream: StreamRef::Id(id("t")),
        error: Some(RequestError::NotFound),
        ..outcome(Vec::new())
    };
    client.reply(token, Reply::Read(vec![gone])).unwrap();
    let response = fetched(client.response());
    assert_eq!(response.responses[0].topic_id, Uuid(id("t")));
    let code = response.responses[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::UnknownTopicId.number());
}

#[test]
fn fetch_outside_the_log_returns_offset_out_of_range() {
    let outside = ReadOutcome { error: Some(RequestError::OutOfRange), ..outcome(Vec::new()) };
    let (_, response) = TestClient::new().exchange(fetch(1), 11, Reply::Read(vec![outside]));
    let partition = &fetched(response).responses[0].partitions[0];
    assert_eq!(partition.error_code, ErrorCode::OffsetOutOfRange.number());

    let mut negative = fetch(1);
    negative.topics[0].partitions[0].fetch_offset = -5;
    let mut client = TestClient::new();
    client.send(negative, 11).unwrap();
    assert!(client.requests.is_empty());
    let partition = &fetched(client.response()).responses[0].partitions[0];
    assert_eq!(partition.error_code, ErrorCode::OffsetOutOfRange.number());
}

#[test]
fn fetch_with_unknown_session_is_rejected() {
    let mut client = TestClient::new();
    client.send(FetchRequest { session_id: 9, session_epoch: 1, ..fetch(1) }, 12).unwrap();
    let code = fetched(client.response()).error_code;
    assert_eq!(code, ErrorCode::FetchSessionIdNotFound.number());
    // Closing any session must get a response, or the connection would stall.
    let closing = FetchRequest { session_id: 9, session_epoch: -1, topics: Vec::new(), ..fetch(0) };
    client.send(closing, 12).unwrap();
    assert_eq!(fetched(client.response()).error_code, 0);
}

#[test]
fn fetch_rejects_zstd_before_v10() {
    let reply = || Reply::Read(vec![outcome(vec![batch(0, 10), batch(4, 10)])]);
    let (_, response) = TestClient::new().exchange(fetch(1), 9, reply());
    let partition = &fetched(response).responses[0].partitions[0];
    assert_eq!(partition.error_code, ErrorCode::UnsupportedCompressionType.number());
    let (_, response) = TestClient::new().exchange(fetch(1), 10, reply());
    assert_eq!(fetched(response).responses[0].partitions[0].error_code, 0);
}

#[test]
fn fetch_rejects_a_newer_leader_epoch() {
    let mut request = fetch(1);
    request.topics[0].partitions[0].current_leader_epoch = 3;
    let mut client = TestClient::new();
    client.send(request, 11).unwrap();
    let code = fetched(client.response()).responses[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::UnknownLeaderEpoch.number());
}

fn list(timestamp: i64) -> ListOffsetsRequest {
    let partition =
        ListOffsetsPartition { timestamp, current_leader_epoch: -1, ..Default::default() };
    let topic = ListOffsetsTopic { name: "t".into(), partitions: vec![partition] };
    ListOffsetsRequest { topics: vec![topic], ..Default::default() }
}

#[test]
fn list_offsets_finds_offsets_by_position_and_time() {
    for (timestamp, position) in [
        (-1, Position::HighWatermark),
        (-2, Position::Earliest),
        (-3, Position::UncommittedMaxTimestamp),
        (-4, Position::EarliestLocal),
        (-5, Position::LatestTiered),
        (-6, Position::EarliestPendingUpload),
        (1234, Position::UncommittedTime(1234)),
    ] {
        let located = Located { offset: 9, timestamp_ms: 1500 };
        let (submitted, response) =
            TestClient::new().exchange(list(timestamp), 8, Reply::Located(Some(located)));
        let Request::Read(ReadRequest::ListOffset(stream, 0, submitted)) = submitted else {
            panic!("{submitted:?}")
        };
        assert_eq!((stream, submitted), (name("t"), position));
        let AnyResponse::ListOffsets(response) = response else { panic!() };
        let partition = &response.topics[0].partitions[0];
        assert_eq!((partition.offset, partition.timestamp, partition.leader_epoch), (9, 1500, 0));
    }
}

#[test]
fn list_offsets_of_version_0_returns_a_list() {
    let located = Reply::Located(Some(Located { offset: 9, timestamp_ms: -1 }));
    let (_, response) = TestClient::new().exchange(list(-1), 0, located);
    let AnyResponse::ListOffsets(response) = response else { panic!() };
    assert_eq!(response.topics[0].partitions[0].old_style_offsets, [9]);
}

#[test]
fn list_offsets_after_the_last_record_returns_no_offset() {
    let (_, response) = TestClient::new().exchange(list(1234), 8, Reply::Located(None));
    let AnyResponse::ListOffsets(response) = response else { panic!() };
    let partition = &response.topics[0].partitions[0];
    assert_eq!((partition.error_code, partition.offset, partition.timestamp), (0, -1, -1));
}

#[test]
fn list_offsets_rejects_an_unknown_special_timestamp() {
    let mut client = TestClient::new();
    client.send(list(-99), 9).unwrap();
    let AnyResponse::ListOffsets(response) = client.response() else { panic!() };
    let code = response.topics[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::UnsupportedVersion.number());
}

#[test]
fn incremental_fetch_reports_only_the_partitions_with_news() {
    let mut client = TestClient::new();
    let empty = || Reply::Read(vec![outcome(Vec::new()), outcome(Vec::new())]);
    let (_, full) = client.exchange(FetchRequest { session_epoch: 0, ..fetch(2) }, 12, empty());
    let session_id = fetched(full).session_id;
    assert_ne!(session_id, 0);
    let next =
        |session_epoch| FetchRequest { session_id, session_epoch, topics: Vec::new(), ..fetch(0) };
    let (_, quiet) = client.exchange(next(1), 12, empty());
    assert!(fetched(quiet).responses.is_empty());
    let reply = Reply::Read(vec![outcome(vec![batch(0, 10)]), outcome(Vec::new())]);
    let news = fetched(client.exchange(next(2), 12, reply).1);
    assert_eq!(news.responses[0].partitions.len(), 1);
    let (Request::Read(ReadRequest::Batches(read)), _) = client.exchange(next(3), 12, empty())
    else {
        panic!()
    };
    let order: Vec<u32> = read.items.iter().map(|item| item.partition).collect();
    assert_eq!(order, [1, 0], "the partition with records is read last");
    client.send(next(3), 12).unwrap();
    assert_eq!(fetched(client.response()).error_code, ErrorCode::InvalidFetchSessionEpoch.number());
}
