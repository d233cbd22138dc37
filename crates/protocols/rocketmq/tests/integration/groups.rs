//! The functions through which the admin API reaches groups and dead letters.

use broker_api::{
    Call, GetRecords, GroupPosition, Protocol, ReadRequest, RecordSelector, Reply, Request,
    RequestError, StreamRef,
};
use model::record::Record;
use model::subject::Subject;
use rocketmq::{BrokerConnection, DeadLetter, ErrorKind, Grpc, groups};
use testkit::{CallError, LocalClient, TestServer, block_on};

use crate::codes::*;
use crate::grpc_client::{GrpcClient, receipt};
use crate::server::{purge_below, start};

struct Admin(LocalClient);

impl BrokerConnection for Admin {
    async fn call<T>(&self, call: impl Into<Call<T>> + Send) -> Result<T, RequestError> {
        self.0.request(call).await.map_err(|error| match error {
            CallError::Rejected(error) => error,
            CallError::Timeout => RequestError::UnknownOutcome,
        })
    }
}

fn first_record(server: &TestServer, stream: &'static str) -> (Subject, Record) {
    let get = GetRecords {
        stream: StreamRef::Name(stream.into()),
        partition: 0,
        selector: RecordSelector::Offset(0),
        batch: None,
        max_bytes: 1,
        direct: false,
    };
    let reply = block_on(server.client("").request(Request::Read(ReadRequest::Records(get))));
    let Ok(Reply::Records(mut found)) = reply else { panic!("{reply:?}") };
    let first = found.records.remove(0);
    (first.subject, first.record)
}

#[test]
fn description_has_the_position_of_the_protocol_that_is_ahead() {
    let (server, client) = start("abcdef");
    let admin = Admin(server.client(""));
    let describe = || block_on(groups::describe(&admin, "billing"));
    assert_eq!(describe().unwrap_err().kind, ErrorKind::NotFound);

    client.join("a", "*");
    client.commit(1);
    purge_below(&server, 2);
    let group = describe().unwrap();
    assert_eq!((group.members, group.lag, group.dead_letter_stream), (1, 4, None));
    let at = &group.positions[0];
    assert_eq!((&*at.topic, &*at.protocol, at.offset, at.in_flight), ("orders", "remoting", 1, 0));

    let grpc = GrpcClient::connect(&server);
    grpc.dead_letter(receipt(&grpc.receive()[0]));
    client.fill("gh");
    let group = describe().unwrap();
    assert_eq!((group.lag, group.dead_letter_stream.as_deref()), (5, Some("rocketmq.dlq.billing")));
    let at = &group.positions[0];
    assert_eq!((&*at.protocol, at.offset, at.in_flight), ("grpc", 6, 3));
}

#[test]
fn reset_moves_all_of_its_positions_or_none() {
    let (server, client) = start("ab");
    client.send("b=other", "", "a").ok();
    GrpcClient::connect(&server).consume(2);
    let admin = Admin(server.client(""));
    let at = |stream: &'static str, offset| GroupPosition {
        stream: stream.into(),
        partition: 0,
        offset,
    };
    let offsets = |only| block_on(groups::offsets(&admin, "billing", only)).unwrap();
    let reset = |to: &[GroupPosition]| block_on(groups::reset(&admin, "billing", to));

    assert_eq!(
        reset(&[at("orders", 0), at("unknown", 0)]).unwrap_err().kind,
        ErrorKind::TopicNotFound
    );
    assert_eq!(offsets(None), [at("orders", 2)]);

    reset(&[at("orders", 0), at("other", 1)]).unwrap();
    assert_eq!(offsets(None), [at("orders", 0), at("other", 1)]);
    assert_eq!(offsets(Some("other")), [at("other", 1)]);
}

#[test]
fn record_is_filtered_out_only_by_a_subscription_of_its_topic() {
    let (server, client) = start("a");
    let admin = Admin(server.client(""));
    let (_, record) = first_record(&server, "orders");
    for (tags, stream, expected) in
        [("a", "orders", false), ("b", "orders", true), ("b", "other", false)]
    {
        client.join("a", tags);
        assert_eq!(
            block_on(groups::filters_out(&admin, "billing", stream.as_bytes(), &record)),
            expected
        );
    }
}

/// Returns the system properties that the console shows, without the address of the producer.
fn shown(record: &Record) -> Vec<String> {
    let mut fields = Grpc::default().message_fields(record);
    fields.retain(|(name, _)| *name != "born_host");
    fields.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn dead_letter_of_a_classic_consumer_is_sent_again_without_its_retries() {
    let (server, client) = start("");
    client.send("g=5&j=2", "", "a").ok();
    client.call(SEND_BACK, "originTopic=orders&offset=0&delayLevel=-1").ok();
    let (subject, record) = first_record(&server, "rocketmq.dlq.billing");
    assert_eq!(shown(&record), ["born_ms=5", "retries=3", "original_topic=orders"]);
    assert!(DeadLetter::of(&first_record(&server, "orders").0, &record).is_none());
    let letter = DeadLetter::of(&subject, &record).unwrap();

    let (stream, copy) = letter.for_retry_topic().unwrap();
    assert_eq!(stream, "rocketmq.retry.billing");
    assert_eq!(shown(&copy), ["born_ms=5", "original_topic=orders"]);
    let (stream, copy) = letter.for_original_topic().unwrap();
    assert_eq!(stream, "orders");
    assert_eq!(shown(&copy), ["born_ms=5"]);

    let failure = letter.into_failure();
    assert_eq!(
        (&*failure.name, &*failure.origin, failure.attempts),
        ("billing", "orders", Some(3))
    );
}

#[test]
fn dead_letter_of_a_grpc_consumer_cannot_go_to_the_retry_topic() {
    let (server, _) = start("a");
    let client = GrpcClient::connect(&server);
    client.dead_letter(receipt(&client.receive()[0]));
    let (subject, record) = first_record(&server, "rocketmq.dlq.billing");
    assert!(DeadLetter::of(&subject, &record).unwrap().for_retry_topic().is_none());
}
