//! The routes, settings and messages of gRPC producers.

use rocketmq_codec::grpc::*;
use testkit::{advance, unix_ms};

use crate::codes::status::*;
use crate::codes::{DELETE_TOPIC, ROUTE};
use crate::grpc_client::*;
use crate::server::{CACHE_MS, COMPRESSED, options, options_with, pass_ms, start, start_with};

type Change<'a> = &'a dyn Fn(&mut SystemProperties);

fn property(name: &str, value: &str) -> Property {
    Property { name: name.to_owned(), value: value.to_owned() }
}

#[test]
fn route_creates_the_topic_and_repeats_the_access_point() {
    let (server, _) = start("");
    let client = GrpcClient::connect(&server);
    for (topic, count) in [("new", 4), ("%SUBJECT%a%b", 1), ("%DLQ%billing", 1)] {
        let queue = |id| MessageQueue {
            topic: resource(topic),
            id,
            permission: 4,
            broker: Some(Broker { name: "robustmq".to_owned(), id: 0, endpoints: endpoints() }),
            accept_message_types: vec![1, 2, 3, 4],
        };
        assert_eq!(
            client.route(resource(topic)).message_queues,
            (0..count).map(queue).collect::<Vec<_>>()
        );
    }
}

#[test]
fn route_needs_a_valid_topic_and_access_point() {
    let mut options = options();
    options.node.auto_create_streams = false;
    let (server, _) = start_with(options);
    let client = GrpcClient::connect(&server);
    let long =
        Endpoints { scheme: 3, addresses: vec![Address { host: "a".repeat(1024), port: 1 }] };
    for (topic, endpoints, code) in [
        ("new", endpoints(), TOPIC_NOT_FOUND),
        ("a.b", endpoints(), ILLEGAL_TOPIC),
        ("orders", Some(Endpoints::default()), BAD_REQUEST),
        ("orders", Some(long), BAD_REQUEST),
    ] {
        assert_eq!(
            client.code("QueryRoute", &QueryRouteRequest { topic: resource(topic), endpoints }),
            code
        );
    }
}

#[test]
fn route_shows_the_permission_of_each_queue_within_five_seconds() {
    let (server, admin) = start("");
    let client = GrpcClient::connect(&server);
    for (bits, expected) in [(6, [4, 2]), (4, [2, 2]), (2, [3, 1])] {
        admin.put_topic(2, &format!("writeQueueNums=1&perm={bits}"));
        pass_ms(CACHE_MS);
        let queues = client.route(resource("orders")).message_queues;
        assert_eq!([queues[0].permission, queues[1].permission], expected);
    }
}

#[test]
fn namespace_is_a_prefix_of_the_name() {
    let (server, admin) = start("");
    for (name, full) in [("orders", "eu%orders"), ("%DLQ%billing", "%DLQ%eu%billing")] {
        let topic = Resource { resource_namespace: "eu".to_owned(), name: name.to_owned() };
        GrpcClient::connect(&server).route(Some(topic));
        admin.call(ROUTE, &format!("topic={full}")).ok();
    }
}

#[test]
fn producer_is_told_the_lower_size_limit() {
    for (max_body_bytes, expected) in [(1000, 1000), (3000, 2000)] {
        let mut options = options_with(rocketmq::Settings { max_body_bytes, ..Default::default() });
        options.node.limits.max_message_bytes = 2000;
        let (server, _) = start_with(options);
        let client = GrpcClient::connect(&server);

        let publishing =
            Publishing { topics: vec![resource("missing").unwrap()], ..Default::default() };
        let (_, settings) =
            client.telemetry(Settings { publishing: Some(publishing), ..Default::default() });
        assert_eq!(settings.publishing.unwrap().max_body_size, expected);
        assert_eq!(settings.backoff_policy.unwrap().max_attempts, 3);
        assert_eq!(client.send(message(&"a".repeat(expected as usize + 1))), BODY_TOO_LARGE);
    }
}

#[test]
fn message_keeps_its_fields() {
    let (server, _) = start("x");
    let client = GrpcClient::connect(&server);
    let sent = SystemProperties {
        tag: Some("paid".to_owned()),
        keys: vec!["k".to_owned(), "l".to_owned()],
        message_id: "id".to_owned(),
        born_timestamp: millis(5),
        born_host: "laptop".to_owned(),
        message_group: Some("g".to_owned()),
        trace_context: Some("t".to_owned()),
        ..Default::default()
    };
    let user_properties = vec![property("color", "red")];
    let message =
        Message { user_properties, system_properties: Some(sent.clone()), ..message("a") };
    assert_eq!(client.send(message.clone()), OK);

    let received = client.receive();
    let expected = SystemProperties {
        body_digest: Some(Digest {
            kind: 2,
            checksum: "0CC175B9C0F1B6A831C399E269772661".to_owned(),
        }),
        body_encoding: 1,
        message_type: 2,
        store_timestamp: millis(unix_ms()),
        receipt_handle: Some(receipt(&received[1])),
        queue_offset: Some(1),
        invisible_duration: millis(10_000),
        delivery_attempt: Some(1),
        ..sent
    };
    assert_eq!(received[1], Message { system_properties: Some(expected), ..message });
    assert_eq!(system(&received[0]).message_type, 1);
}

#[test]
fn each_message_of_a_request_has_its_own_result() {
    let (server, admin) = start("");
    let lost = Message { topic: resource("missing"), ..message("b") };
    let response = GrpcClient::connect(&server).send_all(vec![message("a"), lost, message("c")]);

    assert_eq!(response.status.unwrap().code, MULTIPLE_RESULTS);
    let results =
        response.entries.into_iter().map(|entry| (entry.status.unwrap().code, entry.offset));
    assert_eq!(results.collect::<Vec<_>>(), [(OK, 0), (TOPIC_NOT_FOUND, 0), (OK, 1)]);
    assert_eq!(admin.pull("").bodies(), "ac");
}

#[test]
fn request_has_limits_on_its_messages_and_their_expanded_size() {
    let mut options = options();
    options.node.limits.max_message_bytes = 1000;
    let (server, admin) = start_with(options);
    let client = GrpcClient::connect(&server);
    let compressed =
        Message { body: COMPRESSED.into(), ..message_with("", &|it| it.body_encoding = 2) };

    for (count, code) in [
        (0, BAD_REQUEST),
        (10, OK),
        (11, BODY_TOO_LARGE),
        (1024, BODY_TOO_LARGE),
        (1025, BAD_REQUEST),
    ] {
        assert_eq!(
            client.send_all(vec![compressed.clone(); count]).status.unwrap().code,
            code,
            "{count}"
        );
    }
    assert_eq!(admin.pull("").bodies(), "a".repeat(1000));
}

#[test]
fn system_properties_are_checked_as_in_apache_rocketmq() {
    let (server, _) = start("");
    let client = GrpcClient::connect(&server);
    let cases: &[(Change<'_>, i32)] = &[
        (&|it| it.tag = Some("a b".into()), OK),
        (&|it| it.tag = Some(" ".into()), ILLEGAL_TAG),
        (&|it| it.tag = Some("a|b".into()), ILLEGAL_TAG),
        (&|it| it.tag = Some("a".repeat(16_385)), PROPERTIES_TOO_LARGE),
        (&|it| it.keys = vec!["a".into(), "b\n".into()], ILLEGAL_KEY),
        (&|it| it.keys = vec!["a".repeat(16_385)], PROPERTIES_TOO_LARGE),
        (&|it| it.message_id = " ".into(), ILLEGAL_ID),
        (&|it| it.message_group = Some("g".repeat(63)), OK),
        (&|it| it.message_group = Some("g".repeat(64)), ILLEGAL_MESSAGE_GROUP),
        (&|it| it.message_group = Some(" ".into()), ILLEGAL_MESSAGE_GROUP),
        (&|it| it.message_type = 5, UNSUPPORTED),
        (&|it| it.delivery_timestamp = millis(unix_ms() + 86_400_000), OK),
        (&|it| it.delivery_timestamp = millis(unix_ms() + 86_400_001), ILLEGAL_DELIVERY_TIME),
        (&|it| it.orphaned_transaction_recovery_duration = millis(3_600_000), OK),
        (&|it| it.orphaned_transaction_recovery_duration = millis(3_601_000), BAD_REQUEST),
    ];
    for (number, (change, code)) in cases.iter().enumerate() {
        assert_eq!(client.send(message_with("a", change)), *code, "case {number}");
    }
}

#[test]
fn body_and_user_properties_are_checked_as_in_apache_rocketmq() {
    let (server, _) = start("");
    let client = GrpcClient::connect(&server);
    assert_eq!(client.send(message("")), BODY_EMPTY);
    for (user_properties, code) in [
        (vec![property("TAG", ""); 128], OK),
        (vec![property("TAG", ""); 129], PROPERTIES_TOO_LARGE),
        (vec![property("a", &"b".repeat(16_383))], OK),
        (vec![property("a", &"b".repeat(16_384))], PROPERTIES_TOO_LARGE),
        (vec![property("TAGS", "")], ILLEGAL_PROPERTY),
        (vec![property("a\n", "")], ILLEGAL_PROPERTY),
        (vec![property("a", "\n")], ILLEGAL_PROPERTY),
    ] {
        assert_eq!(client.send(Message { user_properties, ..message("a") }), code);
    }
}

#[test]
fn messages_go_only_to_write_queues_also_when_they_are_delayed() {
    let (server, admin) = start("");
    admin.put_topic(8, "writeQueueNums=1");
    let client = GrpcClient::connect(&server);
    let due = millis(unix_ms() + 1000);
    for (group, time) in [("a", None), ("b", due), ("c", None), ("d", due)] {
        client.send(message_with(group, &|it| {
            it.message_group = Some(group.to_owned());
            it.delivery_timestamp = time;
        }));
    }
    assert_eq!(admin.pull("").bodies(), "ac");

    advance(std::time::Duration::from_secs(2));
    let received = client.receive();
    assert_eq!(bodies(&received), "acbd");
    assert_eq!(
        (system(&received[3]).message_type, system(&received[3]).delivery_timestamp),
        (3, due)
    );
}

#[test]
fn send_fails_when_the_topic_was_deleted_since_the_last_one() {
    let (server, admin) = start("");
    let client = GrpcClient::connect(&server);
    assert_eq!(client.send(message("a")), OK);
    admin.call(DELETE_TOPIC, "").ok();
    assert_eq!(client.send(message("b")), TOPIC_NOT_FOUND);
}
