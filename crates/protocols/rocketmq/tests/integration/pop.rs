//! Consumption with invisibility times and single acknowledgements, through both protocols.

use broker_api::{
    ConsumerConfig, ConsumerName, ConsumerOperation, ConsumerRequest, PutMode, Request,
};
use rocketmq_codec::grpc::*;
use testkit::{run_until_idle, unix_ms};

use crate::codes::status::OK;
use crate::codes::*;
use crate::grpc_client::*;
use crate::remoting_client::{Frame, command};
use crate::server::{CACHE_MS, counter, crash, execute, options_with, pass_ms, start, start_with};

/// A time in milliseconds after which the messages of [`receive_request`] are visible again.
const EXPIRED_MS: u64 = 10_200;

fn waiting() -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        long_polling_timeout: millis(50_000),
        batch_size: 1,
        ..receive_request()
    }
}

fn push() -> ReceiveMessageRequest {
    ReceiveMessageRequest { auto_renew: true, invisible_duration: None, ..receive_request() }
}

#[test]
fn message_returns_after_the_invisibility_time_of_its_last_receive() {
    let (server, _) = start("a");
    let client = GrpcClient::connect(&server);
    for (attempt, ms) in [(1, 3_000), (2, 8_000), (3, 1_000), (4, 3_000)] {
        let received = client.receive_with(&ReceiveMessageRequest {
            invisible_duration: millis(ms),
            ..receive_request()
        });
        assert_eq!(system(&received[0]).delivery_attempt, Some(attempt));
        pass_ms(ms as u64 - 1);
        assert_eq!(client.consume(1), "");
        pass_ms(200);
    }
    assert_eq!(counter(&server, "messages_retried"), 3);
}

#[test]
fn receive_returns_1_to_32_messages() {
    let (server, _) = start(&"a".repeat(34));
    let client = GrpcClient::connect(&server);
    assert_eq!([client.consume(0).len(), client.receive().len()], [1, 32]);
}

#[test]
fn acknowledgement_is_answered_after_its_write_and_survives_a_crash() {
    let (server, _) = start("abc");
    let client = GrpcClient::connect(&server);
    let received = client.receive();
    server.engine().hold_writes();
    let call = client.start_ack(receipt(&received[1]));
    assert!(!client.has_ended(call));
    server.engine().release_writes();
    assert!(client.has_ended(call));

    let (server, _) = crash(server);
    pass_ms(EXPIRED_MS);
    assert_eq!(GrpcClient::connect(&server).consume(10), "ac");
}

#[test]
fn receipt_ends_with_its_invisibility_time() {
    let (server, _) = start("ab");
    let client = GrpcClient::connect(&server);
    let received = client.receive();
    assert_eq!(client.ack("0-0".to_owned()), status::INVALID_RECEIPT);

    pass_ms(9_999);
    assert_eq!(client.ack(receipt(&received[0])), OK);
    pass_ms(1);
    assert_eq!(client.ack(receipt(&received[1])), status::INVALID_RECEIPT);
    assert_eq!(client.dead_letter(receipt(&received[1])), status::INVALID_RECEIPT);
}

#[test]
fn changed_invisibility_time_comes_with_a_new_receipt() {
    let (server, _) = start("a");
    let client = GrpcClient::connect(&server);
    let change = |receipt_handle, ms| -> ChangeInvisibleDurationResponse {
        let request = ChangeInvisibleDurationRequest {
            group: resource("billing"),
            topic: resource("orders"),
            receipt_handle,
            invisible_duration: millis(ms),
        };
        client.call("ChangeInvisibleDuration", &request)
    };
    let old = receipt(&client.receive()[0]);
    let new = change(old.clone(), 20_000).receipt_handle;

    pass_ms(19_999);
    assert_eq!(change(old, 0).status.unwrap().code, status::INVALID_RECEIPT);
    assert_eq!(client.consume(1), "");
    change(new, 0);
    assert_eq!(client.consume(1), "a");
}

#[test]
fn receive_is_refused_when_an_argument_is_invalid() {
    let (server, _) = start("a");
    let client = GrpcClient::connect(&server);
    let invisible =
        |ms| ReceiveMessageRequest { invisible_duration: millis(ms), ..receive_request() };
    let queue = |topic, id| Some(MessageQueue { topic: resource(topic), id, ..Default::default() });
    let filter_expression = Some(FilterExpression { kind: 2, expression: "a IN (b)".to_owned() });
    for (request, code) in [
        (invisible(0), status::ILLEGAL_INVISIBLE_TIME),
        (invisible(43_200_001), status::ILLEGAL_INVISIBLE_TIME),
        (invisible(43_200_000), OK),
        (ReceiveMessageRequest { group: resource("a b"), ..push() }, status::ILLEGAL_GROUP),
        (ReceiveMessageRequest { filter_expression, ..push() }, status::ILLEGAL_FILTER),
        (
            ReceiveMessageRequest { message_queue: queue("missing", 0), ..push() },
            status::TOPIC_NOT_FOUND,
        ),
        (
            ReceiveMessageRequest { message_queue: queue("orders", 1), ..push() },
            status::BAD_REQUEST,
        ),
    ] {
        assert_eq!(client.code("ReceiveMessage", &request), code);
    }
}

#[test]
fn filtered_messages_are_acknowledged() {
    let (server, admin) = start("abc");
    let filter_expression = Some(FilterExpression { kind: 1, expression: "c".to_owned() });
    let request = ReceiveMessageRequest { filter_expression, batch_size: 1, ..receive_request() };
    assert_eq!(bodies(&GrpcClient::connect(&server).receive_with(&request)), "c");
    assert_eq!(admin.position(), Some(2));
    assert_eq!(counter(&server, "messages_filtered"), 2);
}

#[test]
fn only_a_simple_consumer_reads_the_other_queues() {
    let (server, admin) = start("a");
    admin.put_topic(3, "");
    admin.send("e=2", "", "c").ok();
    let client = GrpcClient::connect(&server);
    let queue = MessageQueue { topic: resource("orders"), id: 1, ..Default::default() };

    for (request, expected) in [(push(), ""), (receive_request(), "c"), (receive_request(), "a")] {
        let request = ReceiveMessageRequest { message_queue: Some(queue.clone()), ..request };
        assert_eq!(bodies(&client.receive_with(&request)), expected);
    }
}

#[test]
fn waiting_receives_each_get_a_new_message_at_once() {
    for queues in [1, 3] {
        let (server, admin) = start("");
        admin.put_topic(queues, "");
        let client = GrpcClient::connect(&server);
        let mut calls = vec![
            client.start("ReceiveMessage", &waiting()),
            client.start("ReceiveMessage", &waiting()),
        ];

        for body in ["a", "b"] {
            admin.send(&format!("e={}", queues - 1), "", body).ok();
            let ended = calls.iter().position(|call| client.has_ended(*call)).unwrap();
            let received = client.received(calls.remove(ended));
            assert_eq!(bodies(&received), body);
            assert_eq!(system(&received[0]).queue_id as u32, queues - 1);
        }
    }
}

#[test]
fn receive_ends_after_its_polling_time_and_before_the_deadline_of_its_call() {
    let (server, admin) = start("");
    admin.put_topic(2, "");
    let mut client = GrpcClient::connect(&server);
    for (polling, timeout, waited_ms) in [
        (millis(500), "", 500),
        (None, "", 20_000),
        (millis(90_000), "1H", 60_000),
        (millis(90_000), "1M", 58_500),
        (millis(90_000), "2S", 1_800),
        (None, "2000m", 1_000),
        (None, "200000u", 100),
    ] {
        client.headers.insert("grpc-timeout", timeout.to_owned());
        let call = client.start(
            "ReceiveMessage",
            &ReceiveMessageRequest { long_polling_timeout: polling, ..receive_request() },
        );
        pass_ms(waited_ms - 1);
        assert!(!client.has_ended(call), "{waited_ms}");
        pass_ms(3);
        assert!(client.received(call).is_empty());
    }
}

#[test]
fn cancelled_receive_hides_no_message() {
    let (server, admin) = start("");
    let client = GrpcClient::connect(&server);
    client.cancel(client.start("ReceiveMessage", &waiting()));
    admin.fill("a");
    assert_eq!(client.consume(1), "a");
}

#[test]
fn message_of_a_push_consumer_is_invisible_until_its_connection_ends() {
    let (server, admin) = start("a");
    let holder = GrpcClient::connect(&server);
    let other = GrpcClient::connect(&server);
    // The renewals stop without messages, and must start again.
    assert_eq!(holder.ack(receipt(&holder.receive_with(&push())[0])), OK);
    pass_ms(EXPIRED_MS);
    admin.fill("b");
    holder.receive_with(&push());

    for _ in 0..8 {
        pass_ms(EXPIRED_MS);
        assert_eq!(other.consume(10), "");
    }
    drop(holder);
    run_until_idle();
    assert_eq!(other.consume(10), "b");
}

#[test]
fn message_that_a_push_consumer_postpones_is_no_longer_renewed() {
    let (server, _) = start("a");
    let client = GrpcClient::connect(&server);
    let request = ChangeInvisibleDurationRequest {
        group: resource("billing"),
        topic: resource("orders"),
        receipt_handle: receipt(&client.receive_with(&push())[0]),
        invisible_duration: millis(15_000),
    };
    assert_eq!(client.code("ChangeInvisibleDuration", &request), OK);
    pass_ms(EXPIRED_MS);
    pass_ms(5_000);
    assert_eq!(client.consume(1), "a");
}

#[test]
fn message_becomes_a_dead_letter_after_its_last_retry() {
    let (_server, client) = start("a");
    client.put_group(r#""retryMaxTimes":1"#).ok();
    for retries in 0..2 {
        assert_eq!(client.pop("").message().retries, retries);
        pass_ms(EXPIRED_MS);
    }

    assert_eq!(client.pop("").code, POLLING_TIMEOUT);
    assert_eq!(client.pull("topic=%DLQ%billing").bodies(), "a");
    assert_eq!(client.position(), Some(1));
}

#[test]
fn message_stays_while_its_dead_letter_cannot_be_stored() {
    let (server, client) = start("a");
    client.put_group(r#""retryMaxTimes":0"#).ok();
    client.put_topic(1, "topic=%DLQ%billing&perm=4");
    let grpc = GrpcClient::connect(&server);
    assert_eq!(grpc.dead_letter(receipt(&grpc.receive()[0])), status::FORBIDDEN);
    pass_ms(EXPIRED_MS);
    assert_eq!(client.pop("").code, POLLING_TIMEOUT);

    client.put_topic(1, "topic=%DLQ%billing");
    pass_ms(EXPIRED_MS);
    client.pop("");
    assert_eq!(client.pull("topic=%DLQ%billing").bodies(), "a");
}

#[test]
fn forwarded_dead_letter_is_acknowledged_and_names_its_origin() {
    let (server, admin) = start("");
    let client = GrpcClient::connect(&server);
    client.send(message("a"));
    assert_eq!(client.dead_letter("0-1-0".to_owned()), status::NOT_FOUND);
    assert_eq!(client.dead_letter(receipt(&client.receive()[0])), OK);
    assert_eq!(admin.position(), Some(1));

    let message_queue =
        Some(MessageQueue { topic: resource("%DLQ%billing"), ..Default::default() });
    let letters =
        client.receive_with(&ReceiveMessageRequest { message_queue, ..receive_request() });
    let origin = DeadLetterQueue { topic: "orders".to_owned(), message_id: "id".to_owned() };
    assert_eq!(system(&letters[0]).dead_letter_queue, Some(origin));
}

#[test]
fn group_that_becomes_fifo_gets_one_message_of_each_message_group() {
    let (server, admin) = start("");
    let client = GrpcClient::connect(&server);
    client.receive();
    admin.put_group(r#""consumeMessageOrderly":true"#).ok();
    pass_ms(CACHE_MS);
    for body in ["a1", "a2", "b1", "b2"] {
        admin.send("", &format!("__SHARDINGKEY={body:.1}"), body).ok();
    }

    let received = client.receive();
    assert_eq!(bodies(&received), "a1b1");
    client.ack(receipt(&received[1]));
    assert_eq!(client.consume(10), "b2");
}

#[test]
fn receive_fails_once_when_its_group_was_deleted() {
    let (server, admin) = start("a");
    let client = GrpcClient::connect(&server);
    assert_eq!(client.consume(1), "a");
    admin.call(DELETE_GROUP, "groupName=billing").ok();
    assert_eq!(client.code("ReceiveMessage", &receive_request()), status::SERVER_ERROR);
    assert_eq!(client.consume(1), "a");
}

#[test]
fn group_does_not_use_the_consumer_of_another_protocol() {
    let (server, client) = start("a");
    let consumer = ConsumerName { stream: "orders".into(), partition: 0, name: "billing".into() };
    let config = ConsumerConfig { ack_wait_ms: vec![1000], ..ConsumerConfig::default() };
    let operation = ConsumerOperation::Put(Box::new(config), PutMode::Create);
    execute(&server, Request::Consumer(Box::new(ConsumerRequest { consumer, operation })));

    assert_eq!(client.pop("").code, SYSTEM_ERROR);
    assert_eq!(client.position(), None);
}

fn extra_info(response: &Frame) -> String {
    format!("extraInfo=0 {} {} 7", response.number("popTime"), response.number("invisibleTime"))
}

#[test]
fn classic_consumer_acknowledges_and_postpones_with_the_times_of_its_response() {
    let (_server, client) = start("abc");
    let popped = client.pop("");
    assert_eq!(popped.number("popTime"), unix_ms());
    let first = extra_info(&popped);
    pass_ms(9_999);
    client.call(ACK, &format!("offset=0&{first}")).ok();
    let second =
        extra_info(&client.call(POSTPONE, &format!("offset=1&invisibleTime=5000&{first}")));

    pass_ms(1);
    assert_eq!(client.call(ACK, &format!("offset=2&{first}")).code, SYSTEM_ERROR);
    assert_eq!(client.call(ACK, "offset=2").code, SYSTEM_ERROR);
    pass_ms(200);
    assert_eq!(client.pop("").bodies(), "c");
    client.call(ACK, &format!("offset=1&{second}")).ok();
    assert_eq!(client.position(), Some(2));
}

#[test]
fn classic_pop_applies_its_queue_filter_and_polling_time() {
    let (_server, client) = start("ab");
    client.put_topic(2, "");
    assert_eq!(client.pop("order=true").code, NOT_SUPPORTED);
    assert_eq!(client.pop("queueId=1").code, POLLING_TIMEOUT);
    assert_eq!(client.pop("expType=SQL92&exp=TAGS = 'b'").bodies(), "b");

    let number =
        client.start(command(POP, "queueId=-1&maxMsgNums=1&invisibleTime=1&pollTime=900", b""));
    client.send("e=1", "", "c").ok();
    assert_eq!(client.response(number).unwrap().bodies(), "c");
}

#[test]
fn response_above_8_mib_has_a_single_message() {
    let (_server, client) = start_with(options_with(rocketmq::Settings {
        max_body_bytes: 9 << 20,
        ..Default::default()
    }));
    let sizes = [1, (8 << 20) + 1, 1];
    for size in sizes {
        client.send("", "", &"a".repeat(size)).ok();
    }
    assert_eq!(sizes.map(|_| client.pop("").bodies().len()), sizes);
}
