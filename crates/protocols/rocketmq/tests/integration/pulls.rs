//! The pulls, filters and retries of classic consumers.

use std::time::Duration;

use testkit::advance;

use crate::codes::*;
use crate::server::{CACHE_MS, counter, pass_ms, purge_below, start};

const RETRIES: &str = "topic=%RETRY%billing";
const DEAD_LETTERS: &str = "topic=%DLQ%billing";

#[test]
fn pull_returns_the_messages_at_its_offset() {
    let (_server, client) = start("abcde");
    for (offset, count, bodies, next) in
        [(0, 2, "ab", 2), (2, 0, "c", 3), (1, 1, "b", 2), (3, 9, "de", 5)]
    {
        let response = client.pull(&format!("queueOffset={offset}&maxMsgNums={count}"));
        assert_eq!(response.bodies(), bodies);
        assert_eq!(response.progress(), (SUCCESS, next));
    }
}

#[test]
fn pull_and_pop_return_at_most_32_messages() {
    let (_server, client) = start(&"a".repeat(33));
    assert_eq!([client.pull("").messages().len(), client.pop("").messages().len()], [32, 32]);
}

#[test]
fn pull_outside_the_queue_gets_the_nearest_offset() {
    let (server, client) = start("abc");
    purge_below(&server, 1);
    for (offset, expected) in [
        (-1, (OFFSET_MOVED, 1)),
        (0, (OFFSET_MOVED, 1)),
        (1, (SUCCESS, 3)),
        (3, (PULL_NOT_FOUND, 3)),
        (4, (OFFSET_MOVED, 3)),
    ] {
        let response = client.pull(&format!("queueOffset={offset}"));
        assert_eq!(response.progress(), expected, "{offset}");
        assert_eq!([response.number("minOffset"), response.number("maxOffset")], [1, 3]);
    }
}

#[test]
fn waiting_pull_ends_with_the_first_matching_message() {
    let (_server, client) = start("");
    let pull = client.start_pull("sysFlag=6&suspendTimeoutMillis=9000&subscription=b");
    client.fill("a");
    assert!(client.response(pull).is_none());

    client.fill("b");
    let response = client.response(pull).unwrap();
    assert_eq!((&*response.bodies(), response.number("maxOffset")), ("b", 2));
}

#[test]
fn pull_waits_only_with_its_flag_and_at_most_a_minute() {
    let (_server, client) = start("");
    assert_eq!(client.pull("suspendTimeoutMillis=9000").code, PULL_NOT_FOUND);
    for (asked_ms, waited_ms) in [(500, 500), (90_000, 60_000)] {
        let pull = client.start_pull(&format!("sysFlag=2&suspendTimeoutMillis={asked_ms}"));
        pass_ms(waited_ms - 1);
        assert!(client.response(pull).is_none());
        pass_ms(3);
        assert_eq!(client.response(pull).unwrap().progress(), (PULL_NOT_FOUND, 0));
    }
}

#[test]
fn pull_without_a_match_moves_past_the_skipped_messages() {
    let (server, client) = start("ab");
    let pull = client.start_pull("sysFlag=4&subscription=c");
    pass_ms(2_002);
    assert_eq!(client.response(pull).unwrap().progress(), (RETRY_IMMEDIATELY, 2));
    assert_eq!(counter(&server, "messages_filtered"), 2);
}

#[test]
fn filter_of_the_heartbeat_applies_unless_the_pull_has_its_own() {
    let (_server, client) = start("abc");
    client.send("", "", "d").ok();
    client.join("a", "a || c");
    assert_eq!(client.pull("").bodies(), "ac");
    assert_eq!(client.pull("sysFlag=4&subscription=b").bodies(), "b");

    client
        .subscribe("a", r#""topic":"orders","expressionType":"SQL92","subString":"TAGS IS NULL""#);
    assert_eq!(client.pull("expressionType=SQL92").bodies(), "d");
    client.call(UNREGISTER, "clientID=a").ok();
    assert_eq!(client.pull("expressionType=SQL92").code, NO_SUBSCRIPTION);
}

#[test]
fn sql_filter_selects_messages_by_their_properties() {
    let (_server, client) = start("");
    client.send("", "n=1&id=1234567890123456789&KEYS=k&rush=TRUE", "a").ok();
    client.send("", "n=2&id=1234567890123456700&KEYS=lk&rush=no", "b").ok();
    client.send("", &format!("n=3&id={}", "1".repeat(65)), "c").ok();

    for (expression, bodies) in [
        ("n < 2", "a"),
        ("n <= 2", "ab"),
        ("n > 2", "c"),
        ("n >= 2", "bc"),
        ("n <> 2", "ac"),
        ("n > -2 AND n > -2.5 AND n < 2.5", "ab"),
        ("n NOT BETWEEN 2 AND 2", "ac"),
        ("n IN (9, 3, 'x', 7.5, 8, 1, 0)", "ac"),
        ("id > 1234567890123456700", "a"),
        ("rush = FALSE", "b"),
        ("KEYS NOT STARTSWITH 'k' OR KEYS CONTAINS ''", "b"),
        ("KEYS ENDSWITH 'l' OR n = 1", "a"),
        ("NOT (missing = 1 AND n = 1)", "bc"),
    ] {
        let fields = format!("sysFlag=4&expressionType=SQL92&subscription={expression}");
        assert_eq!(client.pull(&fields).bodies(), bodies, "{expression}");
    }
}

#[test]
fn filter_is_accepted_up_to_each_limit() {
    let (_server, client) = start("");
    for (excess, code) in [(0, SUCCESS), (1, INVALID_FILTER)] {
        for expression in [
            format!("TRUE{}", " ".repeat(16_380 + excess)),
            format!("{}TRUE{} AND (TRUE)", "(".repeat(31 + excess), ")".repeat(31 + excess)),
            format!("a IN ({}0)", "-1,".repeat(255 + excess)),
            format!("a = {}", "1".repeat(64 + excess)),
        ] {
            let body = format!(
                r#""subscriptionData":{{"topic":"t","expressionType":"SQL92","subString":"{expression}"}}"#
            );
            assert_eq!(client.post(CHECK_FILTER, &body).code, code, "{expression:.30}");
        }
    }
}

#[test]
fn pull_commits_only_with_its_flag_and_every_five_seconds() {
    let (_server, client) = start("abc");
    client.pull("commitOffset=3");
    assert_eq!(client.position(), None);

    client.pull("sysFlag=1&commitOffset=1");
    client.pull("sysFlag=1&commitOffset=2");
    assert_eq!(client.position(), Some(1));
    pass_ms(CACHE_MS);
    client.pull("sysFlag=1&commitOffset=3");
    assert_eq!(client.position(), Some(3));
}

#[test]
fn returned_message_is_retried_with_growing_delays_and_then_becomes_a_dead_letter() {
    let (server, client) = start("x");
    client.put_topic(2, "");
    let mut physical = client.send("e=1", "UNIQ_KEY=id", "a").physical_offset();
    let send_back = |physical| {
        client
            .call(
                SEND_BACK,
                &format!("originTopic=orders&delayLevel=0&maxReconsumeTimes=2&offset={physical}"),
            )
            .ok()
    };

    for (offset, delay_ms) in [(0, 10_000), (1, 30_000)] {
        let pull = || client.pull(&format!("{RETRIES}&queueOffset={offset}"));
        send_back(physical);
        pass_ms(delay_ms - 1);
        assert_eq!(pull().code, PULL_NOT_FOUND);

        advance(Duration::from_secs(1));
        let message = pull().message();
        assert_eq!(message.retries, offset + 1);
        assert!(!message.properties.contains_key("TIMER_DELIVER_MS"));
        physical = message.physical_offset;
    }

    send_back(physical);
    let letter = client.pull(DEAD_LETTERS).message();
    assert_eq!((&*letter.body, letter.retries), ("a", 3));
    assert_eq!(
        [&letter.properties["RETRY_TOPIC"], &letter.properties["ORIGIN_MESSAGE_ID"]],
        ["orders", "id"]
    );
    assert!(!letter.properties.contains_key("DELAY"));
    assert_eq!(
        [counter(&server, "messages_retried"), counter(&server, "messages_dead_lettered")],
        [2, 1]
    );
}

#[test]
fn consumer_can_choose_the_delay_of_a_retry_or_give_up() {
    let (_server, client) = start("ab");
    client.call(SEND_BACK, "originTopic=orders&offset=0&delayLevel=1").ok();
    client.call(SEND_BACK, "originTopic=orders&offset=1&delayLevel=-1").ok();
    advance(Duration::from_secs(2));
    assert_eq!([client.pull(RETRIES).bodies(), client.pull(DEAD_LETTERS).bodies()], ["a", "b"]);
}

#[test]
fn message_for_a_retry_topic_becomes_a_dead_letter_after_its_last_retry() {
    let (_server, client) = start("");
    for (fields, body) in [("j=2&l=2", "a"), ("j=3&l=2", "b"), ("j=16", "c"), ("j=17", "d")] {
        client.send(&format!("b=%RETRY%billing&{fields}"), "TRAN_MSG=true&PGROUP=shop", body).ok();
    }
    assert_eq!([client.pull(RETRIES).bodies(), client.pull(DEAD_LETTERS).bodies()], ["ac", "bd"]);
    assert!(!client.pull(RETRIES).messages()[0].properties.contains_key("PGROUP"));
}
