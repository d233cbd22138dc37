//! The order of an idempotent producer's batches when one of them fails.

use broker_api::{Appended, Reply, Request, RequestError, RequestId, Session, WriteRequest};
use bytes::BytesMut;
use kafka_codec::messages::ProduceRequest;
use kafka_codec::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_codec::{AnyResponse, ErrorCode, Records};

use super::client::{TestClient, batch};

const NONE: i16 = ErrorCode::None.number();
const NOT_LEADER: i16 = ErrorCode::NotLeaderOrFollower.number();
const TIMED_OUT: i16 = ErrorCode::RequestTimedOut.number();
const TOO_LARGE: i16 = ErrorCode::MessageTooLarge.number();
const OUT_OF_ORDER: i16 = ErrorCode::OutOfOrderSequenceNumber.number();

/// A producer whose batches have one record each.
struct Producer {
    client: TestClient,
    id: i64,
}

impl Producer {
    fn new() -> Self {
        Self { client: TestClient::new(), id: 7 }
    }

    /// Returns a producer whose batch 0 has been acknowledged.
    fn known() -> Self {
        let mut producer = Self::new();
        producer.send([0]);
        producer.answer(0, Ok(()));
        assert_eq!(producer.codes(), [NONE]);
        producer
    }

    fn send(&mut self, sequences: impl IntoIterator<Item = i32>) {
        for sequence in sequences {
            let mut bytes = BytesMut::from(&batch(0, 10)[..]);
            bytes[43..51].copy_from_slice(&self.id.to_be_bytes());
            bytes[53..57].copy_from_slice(&sequence.to_be_bytes());
            bytes[57..61].copy_from_slice(&1_i32.to_be_bytes());
            let records = Some(Records::from(bytes.freeze()));
            let partition_data = vec![PartitionProduceData { index: 0, records }];
            let topic = TopicProduceData { name: "t".into(), partition_data, ..Default::default() };
            let request =
                ProduceRequest { acks: -1, topic_data: vec![topic], ..Default::default() };
            self.client.send(request, 9).unwrap();
        }
    }

    /// Returns the sequence numbers of the batches that the broker has and has not answered.
    fn submitted(&self) -> Vec<i32> {
        let sequence = |(_, request): &(Option<RequestId>, Request)| {
            let Request::Write(WriteRequest::Append(append)) = request else {
                panic!("{request:?}")
            };
            i32::from_be_bytes(*append.batch[53..].first_chunk().unwrap())
        };
        self.client.requests.iter().map(sequence).collect()
    }

    fn answer(&mut self, sequence: i32, result: Result<(), RequestError>) {
        let at = self.submitted().iter().position(|submitted| *submitted == sequence).unwrap();
        let (id, _) = self.client.requests.remove(at);
        let stored = Appended {
            base_offset: 0,
            log_start: 0,
            duplicate: false,
            append_time_ms: None,
            may_upload: false,
        };
        let reply = result.map_or_else(Reply::Error, |()| Reply::Appended(stored));
        self.client.reply(id.unwrap(), reply).unwrap();
    }

    /// Takes the error codes of the responses.
    fn codes(&mut self) -> Vec<i16> {
        let code = |(_, response)| {
            let AnyResponse::Produce(response) = response else { panic!("{response:?}") };
            response.responses[0].partition_responses[0].error_code
        };
        std::iter::from_fn(|| self.client.receive()).map(code).collect()
    }
}

/// librdkafka answers these replies, if the last one reaches it unchanged, with a new epoch. It then
/// stores batch 1 a second time.
#[test]
fn gap_after_a_failover_is_a_retriable_error() {
    let mut producer = Producer::known();
    producer.send(1..=3);
    producer.answer(1, Err(RequestError::UnknownOutcome));
    producer.answer(2, Err(RequestError::ShardUnavailable));
    producer.answer(3, Err(RequestError::OutOfOrder));
    assert_eq!(producer.codes(), [TIMED_OUT, NOT_LEADER, NOT_LEADER]);
}

#[test]
fn gap_that_is_reported_before_the_earlier_result_is_a_retriable_error() {
    let mut producer = Producer::known();
    producer.send(1..=2);
    producer.answer(2, Err(RequestError::OutOfOrder));
    producer.answer(1, Ok(()));
    assert_eq!(producer.codes(), [NONE, NOT_LEADER]);
}

#[test]
fn batches_after_a_failed_one_are_refused_until_the_retry() {
    let mut producer = Producer::known();
    producer.send([1]);
    producer.answer(1, Err(RequestError::UnknownOutcome));
    producer.send(2..=3);
    assert_eq!(producer.submitted(), [0; 0]);
    assert_eq!(producer.codes(), [TIMED_OUT, NOT_LEADER, NOT_LEADER]);
    producer.send(1..=3);
    (1..=3).for_each(|sequence| producer.answer(sequence, Ok(())));
    assert_eq!(producer.codes(), [NONE; 3]);
}

#[test]
fn second_batch_of_an_unknown_producer_never_passes_the_first() {
    for error in [RequestError::ShardUnavailable, RequestError::NotFound, RequestError::TooLarge(1)]
    {
        let mut producer = Producer::new();
        producer.send(0..=1);
        assert_eq!(producer.submitted(), [0]);
        producer.answer(0, Err(error));
        producer.send([2]);
        assert_eq!(producer.submitted(), [0; 0]);
        assert_eq!(producer.codes()[1..], [NOT_LEADER; 2]);
    }
}

#[test]
fn batches_are_pipelined_after_the_first_acknowledgement() {
    let mut producer = Producer::new();
    producer.send(0..=2);
    producer.answer(0, Ok(()));
    producer.send([3]);
    assert_eq!(producer.submitted(), [1, 2, 3]);
}

#[test]
fn batches_without_a_producer_are_neither_held_nor_refused() {
    let mut producer = Producer { id: -1, ..Producer::new() };
    producer.send(0..=1);
    producer.answer(0, Err(RequestError::UnknownOutcome));
    producer.send([2]);
    assert_eq!(producer.submitted(), [1, 2]);
}

#[test]
fn producer_continues_after_a_retry_on_another_connection() {
    let mut producer = Producer::known();
    producer.send([1]);
    producer.answer(1, Err(RequestError::UnknownOutcome));
    producer.send([2, 2]);
    producer.answer(2, Ok(()));
    assert_eq!(producer.codes(), [TIMED_OUT, NOT_LEADER, NONE]);
}

#[test]
fn gap_after_a_rejected_batch_is_reported() {
    let mut producer = Producer::known();
    producer.send([1]);
    producer.answer(1, Err(RequestError::TooLarge(1)));
    producer.send([2]);
    producer.answer(2, Err(RequestError::OutOfOrder));
    assert_eq!(producer.codes(), [TOO_LARGE, OUT_OF_ORDER]);
}

#[test]
fn remembered_producers_are_limited() {
    let mut producer = Producer::new();
    for id in 0..30_000 {
        producer.id = id;
        producer.send([0]);
        producer.answer(0, if id % 2 == 0 { Ok(()) } else { Err(RequestError::NotFound) });
    }
    assert!(producer.client.session.memory() < 2 << 20, "{}", producer.client.session.memory());
}
