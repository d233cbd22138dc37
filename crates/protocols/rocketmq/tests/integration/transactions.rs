//! Half messages, their outcomes and their checks.

use rocketmq_codec::grpc::{EndTransactionRequest, Publishing, Settings, TelemetryCommand};
use testkit::SubmitError;

use crate::codes::*;
use crate::grpc_client::{GrpcClient, message_with, millis, resource, system};
use crate::remoting_client::{RemotingClient, command};
use crate::server::{ALL_GRANTS, counter, crash, pass_ms, start};

const HALF: &str = "TRAN_MSG=true&PGROUP=shop&UNIQ_KEY=id";
const UNKNOWN: i32 = 0;
const COMMITTED: i32 = 8;
const ROLLED_BACK: i32 = 12;

fn begin(client: &RemotingClient) -> u64 {
    client.send("", HALF, "a").physical_offset()
}

fn end(client: &RemotingClient, id: u64, outcome: i32) -> i32 {
    client.call(END_TRANSACTION, &format!("commitLogOffset={id}&commitOrRollback={outcome}")).code
}

/// Lets time pass, keeps the connection alive, and counts the checks that have arrived.
fn checks_after(client: &RemotingClient, ms: u64) -> usize {
    pass_ms(ms);
    client.call(CLUSTER, "");
    client.callbacks(CHECK_TRANSACTION).len()
}

#[test]
fn first_outcome_ends_a_transaction() {
    for (first, bodies, counted) in
        [(COMMITTED, "a", "transactions_committed"), (ROLLED_BACK, "", "transactions_rolled_back")]
    {
        let (server, client) = start("");
        client.put_topic(4, "");
        let id = client.send("e=3", HALF, "a").physical_offset();
        assert_eq!(end(&client, id, UNKNOWN), SUCCESS);
        assert_eq!(client.pull("queueId=3").code, PULL_NOT_FOUND);

        for outcome in [first, COMMITTED, ROLLED_BACK] {
            assert_eq!(end(&client, id, outcome), SUCCESS);
        }
        assert_eq!(checks_after(&client, 60_000), 0);
        assert_eq!(client.pull("queueId=3").bodies(), bodies);
        assert_eq!(counter(&server, counted), 1);
    }
}

#[test]
fn concurrent_commits_store_the_message_once() {
    let (server, client) = start("");
    let fields = format!("commitLogOffset={}&commitOrRollback={COMMITTED}", begin(&client));
    server.engine().hold_writes();
    client.start(command(END_TRANSACTION, &fields, b""));
    client.start(command(END_TRANSACTION, &fields, b""));

    server.engine().release_writes();
    assert_eq!(checks_after(&client, 60_000), 0);
    assert_eq!(client.pull("").bodies(), "a");
}

#[test]
fn message_is_discarded_after_15_checks() {
    let (server, client) = start("");
    let id = begin(&client);
    for interval_ms in [6_000].into_iter().chain([30_000; 14]) {
        assert_eq!(checks_after(&client, interval_ms - 1), 0);
        assert_eq!(checks_after(&client, 200), 1);
    }

    assert_eq!(checks_after(&client, 31_000), 0);
    end(&client, id, COMMITTED);
    assert_eq!(client.pull("").code, PULL_NOT_FOUND);
    assert_eq!(counter(&server, "transaction_checks"), 15);
    assert_eq!(counter(&server, "transactions_abandoned"), 1);
}

#[test]
fn check_after_a_crash_waits_for_a_producer_of_the_same_group_and_user() {
    let (server, client) = start("");
    let id = begin(&client);
    let (server, client) = crash(server);
    let eve = RemotingClient::log_in(&server, "eve", &ALL_GRANTS);
    eve.announce_producer("shop");
    client.announce_producer("other");
    assert_eq!(checks_after(&eve, 10_000) + checks_after(&client, 0), 0);

    client.announce_producer("shop");
    pass_ms(200);
    let check = client.callbacks(CHECK_TRANSACTION).pop().unwrap();
    assert_eq!(check.number("commitLogOffset") as u64, id);
    assert_eq!(check.fields["transactionId"], "id");
    assert_eq!(check.message().properties["PGROUP"], "shop");
    end(&client, id, COMMITTED);
    assert_eq!(client.pull("").bodies(), "a");
}

#[test]
fn checks_alternate_between_the_registered_producers() {
    let (server, first) = start("");
    let second = RemotingClient::connect(&server);
    second.announce_producer("shop");
    begin(&first);
    pass_ms(7_000);
    assert_eq!([checks_after(&first, 31_000), checks_after(&second, 0)], [1, 1]);

    first.call(UNREGISTER, "clientID=p&producerGroup=shop").ok();
    pass_ms(31_000);
    assert_eq!([checks_after(&first, 31_000), checks_after(&second, 0)], [0, 2]);
}

#[test]
fn rejected_commit_is_completed_later_and_cannot_be_rolled_back() {
    for is_rolled_back in [false, true] {
        let (_server, client) = start("");
        let id = begin(&client);
        client.put_topic(1, "perm=4");
        assert_eq!(end(&client, id, COMMITTED), NO_PERMISSION);

        client.put_topic(1, "perm=6");
        if is_rolled_back {
            end(&client, id, ROLLED_BACK);
        }
        assert_eq!(checks_after(&client, 7_000), 0);
        assert_eq!(client.pull("").bodies(), "a");
    }
}

#[test]
fn half_message_is_refused_when_one_of_its_two_writes_fails() {
    for completed in 0..2 {
        let (server, client) = start("");
        server.engine().hold_writes();
        let number = client.start(command(SEND, "i=TRAN_MSG\u{1}true\u{2}PGROUP\u{1}shop", b"a"));
        (0..completed).for_each(|_| server.engine().release_one());
        server.engine().fail_writes(SubmitError::Full);
        server.engine().release_writes();

        assert_eq!(client.response(number).unwrap().code, BUSY);
        assert_eq!(counter(&server, "transactions_refused"), 1 - completed);
        assert_eq!(checks_after(&client, 7_000), 0);
    }
}

#[test]
fn half_message_needs_a_group_no_delay_and_a_check_within_a_day() {
    let (_server, client) = start("");
    for (property, code) in [
        ("PGROUP=", SYSTEM_ERROR),
        ("DELAY=1", MESSAGE_ILLEGAL),
        ("CHECK_IMMUNITY_TIME_IN_SECONDS=86401", MESSAGE_ILLEGAL),
        ("CHECK_IMMUNITY_TIME_IN_SECONDS=86400", SUCCESS),
    ] {
        assert_eq!(client.send("", &format!("{HALF}&{property}"), "a").code, code, "{property}");
    }
    assert_eq!(checks_after(&client, 100_000), 0);
}

fn begin_with_grpc(client: &GrpcClient, body: &str) -> String {
    let half = message_with(body, &|it| {
        it.message_type = 4;
        it.orphaned_transaction_recovery_duration = millis(1);
    });
    client.send_all(vec![half]).entries.remove(0).transaction_id
}

#[test]
fn grpc_transaction_ends_with_its_first_resolution() {
    let (server, _) = start("");
    let client = GrpcClient::connect(&server);
    let end = |id: &str, resolution| {
        client.code(
            "EndTransaction",
            &EndTransactionRequest { topic: None, transaction_id: id.to_owned(), resolution },
        )
    };
    assert_eq!(end("no number", 1), status::INVALID_TRANSACTION);

    for (body, resolutions) in [("a", [0, 2, 1]), ("b", [0, 1, 2])] {
        let id = begin_with_grpc(&client, body);
        assert_eq!(resolutions.map(|resolution| end(&id, resolution)), [status::OK; 3]);
    }
    assert_eq!(client.consume(10), "b");
}

#[test]
fn grpc_producer_of_the_topic_gets_the_check_after_at_least_a_second() {
    let (server, _) = start("");
    let id = begin_with_grpc(&GrpcClient::connect(&server), "a");
    let client = GrpcClient::connect(&server);
    let publishing = Publishing { topics: vec![resource("orders").unwrap()], ..Default::default() };
    let settings = Settings { publishing: Some(publishing), ..Default::default() };
    // The end of a client's old stream must not remove its new one.
    let (old, _) = client.telemetry(settings.clone());
    let (stream, _) = client.telemetry(settings);
    client.cancel(old);

    pass_ms(999);
    assert!(client.next::<TelemetryCommand>(stream).is_none());
    pass_ms(200);
    let command: TelemetryCommand = client.next(stream).unwrap();
    let check = command.recover_orphaned_transaction_command.unwrap();
    assert_eq!(check.transaction_id, id);
    assert_eq!(system(&check.message.unwrap()).message_type, 4);
}
