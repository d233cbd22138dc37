//! Pull requests, push deliveries, acknowledgements and the management of consumers.

use testkit::{NatsClient, SubmitError, advance, jump, unix_ms};

use crate::client::{
    Client, MILLISECOND, OK, SECOND, assert_cases, assert_has, assert_headers, code, only, summary,
};

#[track_caller]
fn with_consumer(settings: &str, tokens: &str) -> Client {
    let js = Client::with_stream("", tokens);
    js.add_consumer(settings);
    js
}

#[test]
fn consumer_delivers_the_selected_messages() {
    let js = Client::with_stream("", "abac");
    jump(MILLISECOND);
    js.publish("s.b", "", "5");
    let by_time = "'deliver_policy':'by_start_time','opt_start_time':'2027-01-15T08:00:00";
    let cases = [
        ("", "1, 2, 3, 4, 5"),
        ("'deliver_policy':'last'", "5"),
        ("'deliver_policy':'new'", ""),
        ("'deliver_policy':'by_start_sequence','opt_start_seq':4", "4, 5"),
        ("'deliver_policy':'last_per_subject','filter_subject':'>'", "3, 4, 5"),
        (&format!("{by_time}.0009Z'"), "1, 2, 3, 4, 5"),
        (&format!("{by_time}.000000001Z'"), "5"),
        ("'filter_subject':'s.b'", "2, 5"),
        ("'filter_subjects':['s.a','s.c']", "1, 3, 4"),
        ("'max_ack_pending':2", "1, 2"),
    ];
    assert_cases(&cases, &|settings| {
        js.call("CONSUMER.DELETE.S.C", "");
        js.add_consumer(settings);
        summary(&js.pull("'batch':9"))
    });
}

#[test]
fn delivery_has_its_position_in_the_reply_subject() {
    let js = with_consumer("'filter_subject':'s.a'", "baaaaaa");
    let second = &js.pull("'batch':2")[1];
    assert_eq!(second.subject, "s.a");
    assert_eq!(second.reply, "$JS.ACK.S.C.1.3.2.1800000000000000000.4");
}

#[test]
fn delivery_has_only_its_size_with_headers_only() {
    let js = with_consumer("'headers_only':true", "");
    js.publish("s.a", "K: v", "data");
    let message = only(js.pull(""));
    assert_eq!(message.text(), "");
    assert_eq!(message.headers, "NATS/1.0\r\nK: v\r\nNats-Msg-Size: 4\r\n\r\n");
}

#[test]
fn pull_accepts_a_number_as_its_body() {
    let js = with_consumer("", "aaaaa");
    assert_cases(&[("", "1"), ("2", "2, 3"), ("0", "4")], &|body| {
        summary(&js.replies("$JS.API.CONSUMER.MSG.NEXT.S.C", "", body))
    });
}

#[test]
fn pull_counts_subjects_and_payload_against_max_bytes() {
    let js = with_consumer("", "aaa");
    let cases = [
        ("'batch':9,'max_bytes':42", "409 Message Size Exceeds MaxBytes"),
        ("'batch':1,'max_bytes':43", "1"),
        ("'batch':1,'max_bytes':44", "2, 409 Batch Completed"),
    ];
    assert_cases(&cases, &|request| summary(&js.pull(request)));
}

#[test]
fn pull_is_rejected_beyond_the_limits_of_its_consumer() {
    let js =
        with_consumer("'max_batch':2,'max_bytes':99,'max_expires':1500000000,'max_waiting':1", "");
    let cases = [
        ("'no_wait':true", "404 No Messages"),
        ("'batch':3", "409 Exceeded MaxRequestBatch of 2"),
        ("'max_bytes':100", "409 Exceeded MaxRequestMaxBytes of 99"),
        ("'expires':1500000001", "409 Exceeded MaxRequestExpires of 1.5s"),
        ("'expires':1000,'idle_heartbeat':501", "400 Bad Request - heartbeat value too large"),
        ("'priority':10", "400 Bad Request - Priority must be between 0 and 9"),
        ("'min_pending':1", "400 Bad Request - Not a Overflow Priority consumer"),
        ("'id':'A'", "400 Bad Request - Not a Pinned Client Priority consumer"),
        ("'batch':2,'expires':1500000000", ""),
        ("'expires':1000000000", "409 Exceeded MaxWaiting"),
        ("'expires':1000000000,'idle_heartbeat':500000000", ""),
    ];
    assert_cases(&cases, &|request| summary(&js.pull(request)));
}

#[test]
fn pull_needs_a_pull_consumer() {
    let js = with_consumer("", "");
    let waiting = js.start_pull("");
    assert_has(&js.call("CONSUMER.DELETE.S.C", ""), "'success':true");
    assert_eq!(js.received(waiting), "409 Consumer Deleted");
    assert_eq!(summary(&js.pull("")), "503");

    js.add_consumer("'deliver_subject':'d'");
    assert_eq!(summary(&js.pull("")), "409 Consumer is push based");
}

#[test]
fn pull_gets_heartbeats_until_it_expires() {
    let js = with_consumer("'filter_subject':'s.a'", "ba");
    let pull =
        js.start_pull("'batch':3,'max_bytes':100,'expires':2500000000,'idle_heartbeat':1000000000");
    advance(3 * SECOND);

    let messages = js.nats.take(pull);
    assert_eq!(
        summary(&messages),
        "2, 100 Idle Heartbeat, 100 Idle Heartbeat, 408 Request Timeout"
    );
    assert_headers(&messages[1], "Nats-Last-Consumer: 1, Nats-Last-Stream: 2");
    assert_headers(&messages[3], "Nats-Pending-Messages: 2, Nats-Pending-Bytes: 57");
}

#[test]
fn answer_decides_when_a_message_is_delivered_again() {
    let cases = [
        ("", None),
        ("+ACK", None),
        ("+OK", None),
        ("+TERM", None),
        ("-NAK", Some(0)),
        ("-NAK 1s", Some(1)),
        (r#"-NAK {"delay":2000000000}"#, Some(2)),
        ("unknown", Some(3)),
        ("+WPI", Some(4)),
    ];
    assert_cases(&cases, &|answer| {
        let js = with_consumer("'ack_wait':4000000000", "a");
        let message = only(js.pull(""));
        jump(SECOND);
        js.answer(&message, answer);

        let answered_ms = unix_ms();
        let next = js.nats.receive(js.start_pull("'expires':6000000000"));
        next.status().is_none().then(|| (unix_ms() - answered_ms) / 1_000)
    });
}

#[test]
fn redelivery_follows_the_backoff_up_to_max_deliver() {
    let js = with_consumer("'backoff':[1000000000,3000000000],'max_deliver':3", "a");
    let advisories = js.nats.subscribe("$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.S.C");
    let pull = js.start_pull("'batch':9");
    let start_ms = unix_ms();
    for second in [0, 1, 4] {
        js.nats.receive(pull);
        assert_eq!((unix_ms() - start_ms) / 1_000, second);
    }

    assert_has(
        &js.nats.receive(advisories).json(),
        "'stream_seq':1,'deliveries':3,'consumer_seq':null",
    );
    assert_eq!(js.received(pull), "");
}

#[test]
fn ack_policy_decides_which_messages_an_ack_settles() {
    assert_cases(&[("explicit", 2), ("all", 1), ("none", 0)], &|policy| {
        let js = with_consumer(&format!("'ack_policy':'{policy}'"), "aaa");
        js.answer(&js.pull("'batch':3")[1], "+ACK");
        js.consumer()["num_ack_pending"].take()
    });
}

#[test]
fn ack_is_confirmed_when_it_survives_a_crash() {
    let js = with_consumer("", "aaa");
    let messages = js.pull("'batch':2");
    js.answer(&messages[0], "+ACK");
    js.server.engine().hold_writes();
    let confirmation = js.nats.send_request(&messages[1].reply, &[], b"+ACK");
    assert!(js.nats.take(confirmation).is_empty());

    js.server.engine().release_writes();
    assert_eq!(js.nats.receive(confirmation).status(), None);
    assert_has(&js.crash_and_restart().consumer(), "'ack_floor':{'stream_seq':2}");
}

#[test]
fn ack_is_not_confirmed_when_its_write_fails() {
    let js = with_consumer("", "a");
    let message = only(js.pull(""));
    js.server.engine().fail_writes(SubmitError::Full);
    let confirmation = js.nats.send_request(&message.reply, &[], b"+ACK");
    advance(SECOND);
    assert!(js.nats.take(confirmation).is_empty());
}

#[test]
fn ack_with_nxt_pulls_the_next_messages() {
    let js = with_consumer("", "aaaa");
    let first = only(js.pull(""));
    assert_eq!(summary(&js.replies(&first.reply, "", "+NXT 2")), "2, 3");
    assert_has(&js.consumer(), "'ack_floor':{'stream_seq':1}");
}

#[test]
fn ack_for_an_unknown_consumer_is_published_for_other_servers() {
    let js = with_consumer("", "a");
    js.answer(&only(js.pull("")), "+ACK");
    assert_eq!(summary(&js.replies("$JS.ACK.S.D.1.1.1.0.0", "", "")), "503");

    let peer = NatsClient::connect(&js.server);
    let answers = peer.subscribe("$JS.>");
    for (subject, reply) in [
        ("$JS.ACK.S.D.1.1.1.0.0", ""),
        ("$JS.ACK.T.C.1.1.1.0.0", ""),
        ("$JS.ACK.T.C.1.1.1.0.0", "back"),
        ("$JS.FC.S.C.text", ""),
    ] {
        js.nats.publish(subject, reply, &[("K", "v")], b"-NAK");
        let relayed = only(peer.take(answers));
        assert_eq!([&relayed.subject, &relayed.reply, relayed.text()], [subject, reply, "-NAK"]);
        assert_headers(&relayed, "K: v");
    }
}

#[test]
fn info_describes_the_progress() {
    let js = with_consumer("'filter_subject':'s.a'", "baaaaaaaaa");
    let messages = js.pull("'batch':4");
    js.nats.publish("$JS.ACK._.account.S.C.1.2.1.0.0", "", &[], b"");
    js.answer(&messages[1], "-NAK");
    js.pull("");
    assert_has(
        &js.consumer(),
        "'stream_name':'S','name':'C','delivered':{'consumer_seq':5,'stream_seq':5},
         'ack_floor':{'consumer_seq':1,'stream_seq':2},'num_ack_pending':3,'num_redelivered':1,
         'num_pending':5,'num_waiting':0,'push_bound':null,'paused':null",
    );
}

#[test]
fn events_of_a_consumer_are_announced() {
    let js = Client::with_stream("", "baa");
    let events = js.nats.subscribe("$JS.EVENT.>");
    let expect = |kind: &str, fields: &str| {
        let event = js.nats.receive(events);
        assert_eq!(event.subject, format!("$JS.EVENT.{kind}.S.C"));
        assert_has(&event.json(), &format!("'stream':'S','consumer':'C',{fields}"));
    };
    js.add_consumer("'sample_freq':'100%','filter_subject':'s.a'");
    expect("ADVISORY.CONSUMER.CREATED", "'action':'create'");

    let messages = js.pull("'batch':2");
    jump(SECOND);
    js.answer(&messages[0], "+ACK");
    expect("METRIC.CONSUMER.ACK", "'ack_time':1000000000");
    js.answer(&messages[1], "+TERM too old");
    expect(
        "ADVISORY.CONSUMER.MSG_TERMINATED",
        "'stream_seq':3,'consumer_seq':2,'reason':'too old'",
    );

    js.call("CONSUMER.PAUSE.S.C", "'pause_until':'2030-01-01T00:00:00Z'");
    expect("ADVISORY.CONSUMER.PAUSE", "'paused':true");
    js.call("CONSUMER.DELETE.S.C", "");
    expect("ADVISORY.CONSUMER.DELETED", "'action':'delete'");
}

#[test]
fn advisory_omits_the_reason_while_a_user_of_the_tenant_has_a_deny() {
    for (tenant, grant, reason) in [
        ("", "deny consume stream S", "null"),
        ("", "deny all subject s/**", "null"),
        ("", "deny publish subject s/**", "'card 42'"),
        ("acme", "deny consume stream S", "'card 42'"),
    ] {
        let js = with_consumer("", "a");
        js.server.create_tenant("acme");
        js.server.put_user(tenant, "eve", &[grant]);
        let events = js.nats.subscribe("$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.>");

        js.answer(&only(js.pull("")), "+TERM card 42");

        assert_has(&js.nats.receive(events).json(), &format!("'stream_seq':1,'reason':{reason}"));
    }
}

#[test]
fn paused_consumer_delivers_nothing_until_its_time() {
    let js = with_consumer("'pause_until':'2027-01-15T08:00:09Z'", "a");
    let pull = js.start_pull("");
    assert_has(&js.consumer(), "'paused':true,'pause_remaining':9000000000");
    let paused = js.call("CONSUMER.PAUSE.S.C", "'pause_until':'2027-01-15T08:00:02Z'");
    assert_has(&paused, "'paused':true,'pause_remaining':2000000000");

    advance(1_999 * MILLISECOND);
    assert_eq!(js.received(pull), "");
    advance(MILLISECOND);
    assert_has(&js.consumer(), "'paused':null");
    advance(SECOND);
    assert_eq!(js.received(pull), "1");
}

#[test]
fn reset_moves_a_consumer_but_not_before_its_start() {
    let js = with_consumer("'deliver_policy':'by_start_sequence','opt_start_seq':2", "aaaa");
    js.pull("'batch':3");
    assert_has(&js.call("CONSUMER.RESET.S.C", "'seq':3"), "'reset_seq':3,'num_ack_pending':0");
    assert_eq!(summary(&js.pull("")), "3");
    assert_eq!(code(&js.call("CONSUMER.RESET.S.C", "'seq':1")), 10204);
}

#[test]
fn listing_of_consumers_applies_its_offset() {
    let js = with_consumer("", "a");
    js.call("CONSUMER.CREATE.S.D", "'stream_name':'S'");
    assert_has(&js.call("CONSUMER.NAMES.S", ""), "'limit':1024,'consumers':['C','D']");
    assert_has(&js.call("CONSUMER.NAMES.S", "'offset':9"), "'offset':2,'consumers':[]");
    assert_has(
        &js.call("CONSUMER.LIST.S", "'offset':1"),
        "'total':2,'limit':256,'consumers':[{'name':'D','num_pending':1}]",
    );
}

#[test]
fn ephemeral_consumer_is_deleted_when_it_is_inactive() {
    let js = with_consumer("", "");
    js.call("CONSUMER.CREATE.S", "'stream_name':'S'");
    js.call("CONSUMER.CREATE.S", "'stream_name':'S'");
    advance(4 * SECOND);
    assert_has(&js.state(), "'consumer_count':3");
    advance(3 * SECOND);
    assert_has(&js.state(), "'consumer_count':1");
}

#[test]
fn consumer_survives_a_crash_only_when_it_is_stored() {
    let cases = [
        ("", OK),
        ("'mem_storage':true", 10014),
        ("'direct':true,'durable_name':'','deliver_subject':'d'", 10014),
    ];
    assert_cases(&cases, &|settings| {
        code(&with_consumer(settings, "").crash_and_restart().consumer())
    });
}

#[test]
fn overflow_consumer_serves_a_pull_at_its_threshold() {
    let js = with_consumer("'priority_policy':'overflow','priority_groups':['g']", "aaa");
    let cases = [
        ("", "400 Bad Request - Priority Group missing"),
        ("'group':'h'", "400 Bad Request - Invalid Priority Group"),
        ("'group':'g','min_pending':4", ""),
        ("'group':'g','min_ack_pending':2", ""),
        ("'group':'g','min_pending':2", "1"),
    ];
    assert_cases(&cases, &|request| summary(&js.pull(request)));
}

#[test]
fn prioritized_consumer_serves_the_lowest_number_first() {
    let js = with_consumer("'priority_policy':'prioritized','priority_groups':['g']", "");
    let last = js.start_pull("'group':'g','priority':9");
    let first = js.start_pull("'group':'g','priority':1");
    js.fill("aa");
    assert_eq!([js.received(first), js.received(last)], ["1", "2"]);
}

#[test]
fn pinned_consumer_serves_one_client_until_it_is_unpinned() {
    let js = with_consumer("'priority_policy':'pinned_client','priority_groups':['g']", "aaa");
    let first = only(js.pull("'group':'g'"));
    let pin = first.header("Nats-Pin-Id").unwrap();
    assert_eq!(js.consumer()["priority_groups"][0]["pinned_client_id"], pin);

    let standby = js.start_pull("'group':'g'");
    jump(SECOND);
    assert_eq!(summary(&js.pull(&format!("'group':'g','id':'{pin}'"))), "2");
    assert_eq!(only(js.pull("'group':'g','id':'other'")).status(), Some(423));

    assert_eq!(code(&js.call("CONSUMER.UNPIN.S.C", "'group':'h'")), 10160);
    assert_eq!(code(&js.call("CONSUMER.UNPIN.S.C", "'group':'g'")), OK);
    assert_eq!(js.received(standby), "3");
}

#[test]
fn push_consumer_waits_for_its_group() {
    let js = with_consumer("'deliver_subject':'d','deliver_group':'g'", "a");
    js.nats.subscribe("d other");
    advance(SECOND);
    assert_has(&js.consumer(), "'num_pending':1");

    assert_eq!(js.nats.receive(js.nats.subscribe("d g")).text(), "1");
    assert_has(&js.consumer(), "'push_bound':true");
}

#[test]
fn push_consumer_stalls_until_flow_control_is_answered() {
    let js =
        with_consumer("'deliver_subject':'d','flow_control':true,'idle_heartbeat':1000000000", "");
    let payload = "x".repeat(512 << 10);
    for _ in 0..12 {
        js.publish("s.a", "", &payload);
    }
    let deliveries = js.nats.subscribe("d");
    advance(2 * SECOND);

    let mut statuses = js.nats.take(deliveries);
    statuses.retain(|message| message.status().is_some());
    assert_eq!(summary(&statuses[..2]), "100 FlowControl Request, 100 Idle Heartbeat");
    assert_eq!(statuses[1].header("Nats-Consumer-Stalled"), Some(&*statuses[0].reply));

    js.answer(&statuses[0], "");
    assert!(js.nats.take(deliveries).iter().any(|message| message.payload == payload));
}

#[test]
fn flow_control_answer_acknowledges_only_with_its_ack_policy() {
    assert_cases(&[("flow_control", 1), ("all", 3)], &|policy| {
        let js = with_consumer(&format!("'deliver_subject':'d','ack_policy':'{policy}'"), "aaa");
        js.nats.receive(js.nats.subscribe("d"));
        js.nats.publish("$JS.FC.S.C.1", "", &[], b"");
        js.nats.publish("$JS.FC.S.C.1", "", &[("Nats-Last-Stream", "2")], b"");
        js.consumer()["num_ack_pending"].take()
    });
}

#[test]
fn original_replay_keeps_the_intervals_of_the_messages() {
    let js = Client::with_stream("", "a");
    jump(2 * SECOND);
    js.publish("s.a", "", "2");
    js.add_consumer("'replay_policy':'original'");

    let pull = js.start_pull("'batch':2");
    advance(SECOND);
    assert_eq!(js.received(pull), "1");
    advance(2 * SECOND);
    assert_eq!(js.received(pull), "2");
}

#[test]
fn rate_limit_is_in_bits_per_second() {
    let js = with_consumer("'deliver_subject':'d','rate_limit_bps':1600000", "");
    let payload = "x".repeat(100_000);
    for _ in 0..30 {
        js.publish("s.a", "", &payload);
    }
    let deliveries = js.nats.subscribe("d");
    advance(1_250 * MILLISECOND);
    js.nats.take(deliveries);

    advance(2 * SECOND);
    assert_eq!(js.nats.take(deliveries).len(), 4);
}
