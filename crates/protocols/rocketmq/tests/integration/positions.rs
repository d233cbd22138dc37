//! Committed offsets and resets, which both protocols share.

use testkit::{SubmitError, unix_ms};

use crate::codes::*;
use crate::grpc_client::GrpcClient;
use crate::remoting_client::{RemotingClient, command};
use crate::server::{crash, pass_ms, purge_below, start};

#[test]
fn new_group_starts_at_zero_only_while_the_queue_is_complete() {
    let (server, client) = start("ab");
    assert_eq!(client.call(GET_OFFSET, "").number("offset"), 0);
    purge_below(&server, 1);
    assert_eq!(client.call(GET_OFFSET, "").code, QUERY_NOT_FOUND);
}

#[test]
fn commit_cannot_pass_the_end_of_its_queue() {
    let (_server, client) = start("ab");
    client.put_topic(2, "");
    client.commit(2);
    assert_eq!(client.call(COMMIT, "commitOffset=3").code, SYSTEM_ERROR);
    assert_eq!(client.call(COMMIT, "queueId=1&commitOffset=1").code, SYSTEM_ERROR);
    client.call(COMMIT, "queueId=1&commitOffset=0").ok();
    assert_eq!(client.position(), Some(2));
}

#[test]
fn commit_its_repetition_and_a_query_wait_for_the_write() {
    let (server, client) = start("ab");
    server.engine().hold_writes();
    let numbers =
        [COMMIT, COMMIT, GET_OFFSET].map(|code| client.start(command(code, "commitOffset=1", b"")));
    assert!(numbers.iter().all(|number| client.response(*number).is_none()));

    server.engine().release_writes();
    assert_eq!(numbers.map(|number| client.response(number).unwrap().code), [SUCCESS; 3]);
    let (_server, client) = crash(server);
    assert_eq!(client.position(), Some(1));
}

#[test]
fn failed_commit_keeps_the_old_offset() {
    let (server, client) = start("ab");
    client.commit(1);
    server.engine().fail_writes(SubmitError::Full);
    assert_eq!(client.call(COMMIT, "commitOffset=2").code, BUSY);
    assert_eq!(client.position(), Some(1));
}

#[test]
fn group_has_one_position_for_both_protocols() {
    let (server, client) = start("abcdefgh");
    let grpc = GrpcClient::connect(&server);
    for (offset, bodies) in [(2, "cd"), (1, "bc"), (1, "bc"), (6, "gh")] {
        client.commit(offset);
        assert_eq!(grpc.consume(2), bodies);
        assert_eq!(client.position(), Some(offset as i64 + 2));
    }
}

#[test]
fn repeated_commit_of_a_member_does_not_move_other_consumers_back() {
    let (server, client) = start("abcd");
    client.join("a", "*");
    for body in ["b", "c", "d"] {
        client.commit(1);
        assert_eq!(GrpcClient::connect(&server).consume(1), body);
    }
}

#[test]
fn commit_settles_the_messages_in_flight_only_if_it_passes_all_of_them() {
    for (offset, again) in [(0, "ab"), (1, "ab"), (2, "")] {
        let (_server, client) = start("ab");
        client.pop("").ok();
        client.commit(offset);
        assert_eq!(client.pop("").code, POLLING_TIMEOUT);
        assert_eq!(client.position(), Some(offset as i64));

        pass_ms(11_000);
        assert_eq!(client.pop("").bodies(), again);
    }
}

#[test]
fn reset_moves_a_grpc_group_to_an_offset_or_a_time() {
    let (server, client) = start("ab");
    client.put_topic(2, "");
    pass_ms(1000);
    client.fill("c");
    let grpc = GrpcClient::connect(&server);
    grpc.receive();

    for (fields, table, bodies) in [
        ("offset=1", r#"{"0@orders":1,"1@orders":null}"#, "b"),
        ("queueId=-1&timestamp=-1", r#"{"0@orders":3,"1@orders":0}"#, ""),
        ("offset=-1&timestamp=0", r#"{"0@orders":0,"1@orders":null}"#, "a"),
        (&format!("timestamp={}", unix_ms()), r#"{"0@orders":2}"#, "c"),
    ] {
        client.call(RESET, fields).assert_json(&format!(r#"{{"offsetTable":{table}}}"#));
        assert_eq!(grpc.consume(1), bodies);
    }
}

#[test]
fn reset_needs_a_group_and_an_offset_within_the_queue() {
    let (server, client) = start("ab");
    assert_eq!(client.call(RESET, "offset=1").code, GROUP_NOT_FOUND);
    client.commit(0);
    purge_below(&server, 1);
    let codes = [0, 1, 2, 3].map(|offset| client.call(RESET, &format!("offset={offset}")).code);
    assert_eq!(codes, [SYSTEM_ERROR, SUCCESS, SUCCESS, SYSTEM_ERROR]);
}

#[test]
fn each_reset_ends_the_waiting_pull_of_a_member_and_moves_its_next_one() {
    let (server, admin) = start("abc");
    let member = RemotingClient::connect(&server);
    member.join("a", "*");
    for offset in [1, 0] {
        let pull = member.start_pull("queueOffset=3&sysFlag=2&suspendTimeoutMillis=9000");
        admin.call(RESET, &format!("offset={offset}")).ok();
        assert_eq!(member.response(pull).unwrap().progress(), (RETRY_IMMEDIATELY, 3));

        let next = member.pull("queueOffset=3&sysFlag=1&commitOffset=3");
        assert_eq!(next.progress(), (OFFSET_MOVED, offset));
        assert_eq!(admin.position(), Some(offset));
    }
}

#[test]
fn commits_are_ignored_until_a_pull_has_learned_of_a_reset_also_after_a_crash() {
    for joins in [false, true] {
        let (server, client) = start("abc");
        client.commit(3);
        client.call(RESET, "offset=1").ok();

        let (_server, client) = crash(server);
        client.commit(3);
        client.commit(0);
        if joins {
            client.join("a", "*");
        }
        assert_eq!(client.pull("queueOffset=3").progress(), (OFFSET_MOVED, 1));
        client.commit(2);
        assert_eq!(client.position(), Some(2));
    }
}

#[test]
fn pull_at_the_offset_of_a_reset_gets_its_messages() {
    let (_server, client) = start("ab");
    client.commit(2);
    client.call(RESET, "offset=1").ok();
    assert_eq!(client.pull("queueOffset=1").bodies(), "b");
}

#[test]
fn reset_that_a_grpc_consumer_has_taken_survives_an_old_commit() {
    for (target, body) in [(0, "a"), (4, "e")] {
        let (server, client) = start("abcdef");
        client.commit(2);
        client.pop("").ok();
        client.call(RESET, &format!("offset={target}")).ok();
        assert_eq!(GrpcClient::connect(&server).consume(1), body);

        client.commit(3);
        assert_eq!(client.pull("queueOffset=3").progress(), (OFFSET_MOVED, target + 1));
    }
}

#[test]
fn first_commit_counts_after_a_grpc_consumer_has_taken_a_reset() {
    let (server, client) = start("abc");
    client.pop("").ok();
    client.call(RESET, "timestamp=-1").ok();
    let grpc = GrpcClient::connect(&server);
    assert_eq!(grpc.consume(10), "");

    client.commit(2);
    assert_eq!(grpc.consume(10), "c");
}

#[test]
fn clone_copies_the_positions_of_an_existing_group() {
    let (server, client) = start("abc");
    assert_eq!(client.call(CLONE, "srcGroup=billing&destGroup=copy").code, GROUP_NOT_FOUND);
    for (topic, offset) in [("orders", 1), ("", 2)] {
        GrpcClient::connect(&server).consume(1);
        client.call(CLONE, &format!("srcGroup=billing&destGroup=copy&topic={topic}")).ok();
        assert_eq!(client.call(GET_OFFSET, "consumerGroup=copy").number("offset"), offset);
    }
}
