//! The core client protocol: the responses to each operation and their order.

use crate::harness::{TestBroker, check};
use broker_api::{Close, Limit, Notice, RequestError};
use model::limits::Limits;

#[test]
fn client_without_connect_gets_the_default_options() {
    check(
        "
        a> SUB foo 1
        a> PUB foo 2
        a> hi
        a> UNSUB 1
        a> PING
        a< +OK
        a< +OK
        a< +OK
        a< MSG foo 1 2
        a< hi
        a< PONG
        ",
    );
}

#[test]
fn pong_follows_all_earlier_operations() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB foo 1
        a> PUB foo 1
        a> 1
        a> PING
        a> PUB foo 1
        a> 2
        a> PING
        a> PING
        a< MSG foo 1 1
        a< 1
        a< PONG
        a< MSG foo 1 1
        a< 2
        a< PONG
        a< PONG
        "#,
    );
}

#[test]
fn ping_is_answered_immediately_when_idle() {
    check("a> PING\na< PONG\na> ping\na> PiNg\na< PONG\na< PONG");
}

#[test]
fn pong_waits_for_the_publishes_of_earlier_reads_in_a_cluster() {
    let barriers = [false, true].map(|is_clustered| {
        let mut broker = TestBroker::new();
        broker.is_clustered = is_clustered;
        broker.send("a", b"PUB foo 1\r\n1\r\n");
        broker.send("a", b"PING\r\n");
        assert!(broker.take_output("a").ends_with("PONG\r\n"));
        broker.replies
    });
    assert_eq!(barriers, [0, 1]);
}

#[test]
fn first_pong_is_followed_by_info_for_protocol_1() {
    let mut broker = TestBroker::new();
    broker.run(
        r#"
        a> CONNECT {"verbose":false,"protocol":1}
        a> PING
        a< PONG
        a< INFO
        a> PING
        a< PONG
        b> CONNECT {"verbose":false,"protocol":0}
        b> PING
        b< PONG
        "#,
    );
    broker.send("c", b"PING\r\nCONNECT {\"verbose\":false,\"protocol\":1}\r\nPING\r\n");
    let output = broker.take_output("c");
    let (before, info) = output.split_once("INFO ").expect("an INFO");
    assert_eq!(before, "PONG\r\nPONG\r\n");
    assert!(info.contains(r#""connect_info":true,"remote_account":"$G""#), "{info}");
    assert!(info.contains(r#""max_payload":1048576"#) && info.contains(r#""headers":true"#));
    assert!(info.contains(r#""go":""#), "some clients need it: {info}");
}

#[test]
fn verbose_client_gets_ok_for_each_operation() {
    check(
        r#"
        a> CONNECT {"verbose":true}
        a> SUB foo 1
        a> UNSUB 1
        a> PUB foo 0
        a>
        a> PING
        a< +OK
        a< +OK
        a< +OK
        a< +OK
        a< PONG
        "#,
    );
}

#[test]
fn wildcards_deliver_one_copy_per_subscription() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB foo.* one
        a> SUB foo.> tail
        a> SUB > all
        a> SUB * single
        a> PUB foo.bar 1
        a> x
        a> PUB foo 1
        a> y
        a> PUB foo.bar.baz 1
        a> z
        a> PING
        a< MSG foo.bar one 1
        a< x
        a< MSG foo.bar tail 1
        a< x
        a< MSG foo.bar all 1
        a< x
        a< MSG foo all 1
        a< y
        a< MSG foo single 1
        a< y
        a< MSG foo.bar.baz tail 1
        a< z
        a< MSG foo.bar.baz all 1
        a< z
        a< PONG
        "#,
    );
}

#[test]
fn private_subjects_match_nats_literals_and_leading_wildcards() {
    let mut broker = TestBroker::new();
    broker.run(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB $SRV.PING s
        a> SUB > all
        a> SUB *.PING star
        a> PUB $SRV.PING 1
        a> x
        a> UNSUB all
        a> UNSUB star
        a> PUB $SRV.PING 1
        a> y
        a> PING
        a< MSG $SRV.PING s 1
        a< x
        a< MSG $SRV.PING all 1
        a< x
        a< MSG $SRV.PING star 1
        a< x
        a< MSG $SRV.PING s 1
        a< y
        a< PONG
        "#,
    );
    assert!(broker.published.iter().all(|(to, _)| matches!(
        to,
        model::record::Address::Subject(space, _) if space.name() == Some("nats")
    )));
}

#[test]
fn queue_group_delivers_to_one_member() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB jobs workers 1
        a> SUB jobs workers 2
        a> SUB jobs 3
        a> PUB jobs 1
        a> x
        a> PING
        a< MSG jobs 1 1
        a< x
        a< MSG jobs 3 1
        a< x
        a< PONG
        "#,
    );
}

#[test]
fn auto_unsubscribe_counts_from_the_start_of_the_subscription() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB foo 1
        a> PUB foo 1
        a> 1
        a> PING
        a< MSG foo 1 1
        a< 1
        a< PONG
        a> UNSUB 1 3
        a> PUB foo 1
        a> 2
        a> PUB foo 1
        a> 3
        a> PUB foo 1
        a> 4
        a> PING
        a< MSG foo 1 1
        a< 2
        a< MSG foo 1 1
        a< 3
        a< PONG
        "#,
    );
}

#[test]
fn auto_unsubscribe_ends_immediately_when_the_count_is_reached() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB foo 1
        a> PUB foo 1
        a> 1
        a> PING
        a> UNSUB 1 1
        a> PUB foo 1
        a> 2
        a> SUB foo 1
        a> PUB foo 1
        a> 3
        a> UNSUB 7
        a> PING
        a< MSG foo 1 1
        a< 1
        a< PONG
        a< MSG foo 1 1
        a< 3
        a< PONG
        "#,
    );
}

#[test]
fn duplicate_sid_keeps_the_first_subscription() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB foo 1
        a> SUB bar 1
        a> PUB bar 1
        a> x
        a> PUB foo 1
        a> y
        a> PING
        a< MSG foo 1 1
        a< y
        a< PONG
        "#,
    );
}

#[test]
fn echo_off_suppresses_own_messages() {
    check(
        r#"
        a> CONNECT {"verbose":false,"echo":false}
        a> SUB foo 1
        b> CONNECT {"verbose":false}
        b> SUB foo 9
        a> PUB foo 1
        a> x
        a> PING
        a< PONG
        b< MSG foo 9 1
        b< x
        b> PUB foo 1
        b> y
        b< MSG foo 9 1
        b< y
        a< MSG foo 1 1
        a< y
        "#,
    );
}

#[test]
fn request_is_answered_through_the_reply_subject() {
    check(
        r#"
        s> CONNECT {"verbose":false}
        s> SUB help q 1
        c> CONNECT {"verbose":false,"headers":true,"no_responders":true}
        c> SUB _INBOX.abc.* 1
        c> PUB help _INBOX.abc.1 3
        c> how
        s< MSG help 1 _INBOX.abc.1 3
        s< how
        s> PUB _INBOX.abc.1 4
        s> thus
        c< MSG _INBOX.abc.1 1 4
        c< thus
        "#,
    );
}

#[test]
fn request_without_responders_gets_503_before_the_pong() {
    check(
        r#"
        a> CONNECT {"verbose":false,"pedantic":false,"headers":true,"no_responders":true}
        a> SUB r.* q 1
        a> SUB r.* 2
        a> PUB foo r.1 2
        a> hi
        a> PUB foo.* r.2 0
        a>
        a> PUB foo elsewhere 0
        a>
        a> PUB foo 0
        a>
        a> PING
        a< HMSG r.1 2 35 35
        a< NATS/1.0 503
        a< Nats-Subject: foo
        a<
        a<
        a< HMSG r.2 2 37 37
        a< NATS/1.0 503
        a< Nats-Subject: foo.*
        a<
        a<
        a< PONG
        "#,
    );
}

#[test]
fn request_gets_no_503_when_no_responders_is_off() {
    check(
        r#"
        a> CONNECT {"verbose":false,"headers":true}
        a> SUB r 1
        a> PUB foo r 2
        a> hi
        a> PING
        a< PONG
        "#,
    );
}

#[test]
fn no_responders_requires_headers() {
    let mut broker = TestBroker::new();
    broker.run(
        r#"
        a> CONNECT {"no_responders":true}
        a< -ERR 'no responders requires headers support'
        "#,
    );
    assert!(matches!(broker.closed("a"), Some(Close::Violation(_))));
}

#[test]
fn unknown_protocol_version_is_rejected() {
    let mut broker = TestBroker::new();
    broker.run("a> CONNECT {\"protocol\":2}\na< -ERR 'invalid client protocol'");
    assert!(broker.closed("a").is_some());
}

#[test]
fn second_connect_resets_subscriptions_and_options() {
    check(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB foo 1
        a> CONNECT {"verbose":true}
        a> PUB foo 1
        a> x
        a> PING
        a< +OK
        a< +OK
        a< PONG
        "#,
    );
}

#[test]
fn wildcard_token_in_a_publish_is_an_ordinary_token() {
    check(
        r#"
        a> CONNECT {"verbose":false,"pedantic":false,"headers":true}
        a> SUB foo.> 1
        a> SUB foo.plain 2
        a> PUB foo.* 1
        a> a
        a> PUB foo.>.x 1
        a> b
        a> PUB foo.%2A 1
        a> c
        a> PING
        a< MSG foo.* 1 1
        a< a
        a< MSG foo.>.x 1 1
        a< b
        a< MSG foo.%2A 1 1
        a< c
        a< PONG
        "#,
    );
}

#[test]
fn pedantic_client_gets_subject_errors_and_stays_connected() {
    check(
        r#"
        a> CONNECT {"verbose":false,"pedantic":true}
        a> PUB foo.* 2
        a> hi
        a> PUB foo..bar 0
        a>
        a> SUB foo. 1
        a> SUB >.foo 1
        a> PING
        a< -ERR 'Invalid Publish Subject'
        a< -ERR 'Invalid Publish Subject'
        a< -ERR 'Invalid Subject'
        a< -ERR 'Invalid Subject'
        a< PONG
        "#,
    );
}

#[test]
fn protocol_violation_sends_err_and_closes() {
    let cases = [
        ("FOO", "Unknown Protocol Operation"),
        ("PUB foo", "Unknown Protocol Operation"),
        ("PUB foo 1048577", "Maximum Payload Violation"),
        ("CONNECT {", "Unknown Protocol Operation"),
        ("HPUB foo 12 12", "message headers not supported"),
    ];
    for (line, text) in cases {
        let mut broker = TestBroker::new();
        broker.send("a", format!("PING\r\n{line}\r\nNATS/1.0\r\n\r\n\r\n").as_bytes());
        assert_eq!(broker.take_output("a"), format!("PONG\r\n-ERR '{text}'\r\n"), "{line}");
        assert!(matches!(broker.closed("a"), Some(Close::Violation(_))), "{line}");
    }
    let mut broker = TestBroker::new();
    broker.send("a", format!("SUB {}", "x".repeat(5000)).as_bytes());
    assert_eq!(broker.take_output("a"), "-ERR 'maximum control line exceeded'\r\n");
}

#[test]
fn payload_limit_follows_the_configuration() {
    let limits = Limits { max_message_bytes: 4, ..Limits::default() };
    let mut broker = TestBroker::with_limits(limits);
    broker.run("a> CONNECT {\"verbose\":false}\na> PUB foo 4\na> 1234\na> PING\na< PONG");
    broker.run("a> PUB foo 5\na< -ERR 'Maximum Payload Violation'");
    assert!(broker.closed("a").is_some());
}

#[test]
fn subscriptions_are_limited() {
    let limits = Limits { max_subscriptions: 2, ..Limits::default() };
    TestBroker::with_limits(limits).run(
        r#"
        a> CONNECT {"verbose":false}
        a> SUB a 1
        a> SUB b 2
        a> SUB c 3
        a> UNSUB 1
        a> SUB c 3
        a> PUB c 0
        a>
        a< -ERR 'maximum subscriptions exceeded'
        a< MSG c 3 0
        a<
        "#,
    );
}

#[test]
fn broker_errors_use_nats_server_texts() {
    let mut broker = TestBroker::new();
    broker.reject_with = Some(RequestError::PermissionDenied);
    broker.run(
        r#"
        a> CONNECT {"verbose":false,"headers":true,"no_responders":true}
        a> SUB a 1
        a> SUB b q 2
        a> PUB c r 0
        a>
        a> PING
        a< -ERR 'Permissions Violation for Subscription to "a"'
        a< -ERR 'Permissions Violation for Subscription to "b" using queue "q"'
        a< -ERR 'Permissions Violation for Publish to "c"'
        a< PONG
        "#,
    );
    broker.reject_with = Some(RequestError::Limit(Limit::SubscriptionsPerConnection));
    broker.run("a> SUB a 1\na> PING\na< -ERR 'maximum subscriptions exceeded'\na< PONG");
}

#[test]
fn unknown_outcome_closes_without_error_or_pong() {
    let mut broker = TestBroker::new();
    broker.open("a");
    broker.reject_with = Some(RequestError::UnknownOutcome);
    broker.run("a> SUB a 1\na> PING\na< +OK");
    let reason = RequestError::UnknownOutcome.to_string();
    assert_eq!(broker.closed("a"), Some(&Close::Rejected(reason)));
}

#[test]
fn request_that_a_failover_has_lost_gets_no_response() {
    let mut broker = TestBroker::new();
    broker.open("a");
    broker.run(
        r#"
        a> CONNECT {"verbose":false,"headers":true,"no_responders":true}
        a> SUB inbox 1
        "#,
    );
    broker.notice("a", Notice::Interrupted);
    broker.reject_with = Some(RequestError::UnknownOutcome);
    broker.send("a", b"PUB service inbox 0\r\n\r\nPING\r\n");
    assert_eq!((broker.take_output("a").trim(), broker.closed("a")), ("PONG", None));
}

#[test]
fn first_operation_can_be_late_when_authentication_is_not_required() {
    let mut broker = TestBroker::new();
    broker.open("a");
    broker.run("wait 60\na> PING\na< PONG");
}

#[test]
fn silent_new_connection_becomes_stale_when_authentication_is_not_required() {
    let mut broker = TestBroker::new();
    broker.open("a");
    broker.run("wait 120\na< PING\nwait 120\na< PING\nwait 120\na< -ERR 'Stale Connection'");
    assert_eq!(broker.closed("a"), Some(&Close::Timeout));
}

#[test]
fn payload_is_rejected_by_its_control_line_when_unauthenticated() {
    let mut broker = TestBroker::new();
    broker.auth_required = true;
    broker.run("a> PUB foo 100000\na< -ERR 'Authorization Violation'");
    assert!(broker.closed("a").is_some());
}

#[test]
fn silent_new_connection_times_out_when_authentication_is_required() {
    let mut broker = TestBroker::new();
    broker.auth_required = true;
    broker.open("a");
    broker.send("a", b"CONN");
    broker.run("wait 9");
    broker.run("wait 1\na< -ERR 'Authentication Timeout'");
    assert_eq!(broker.closed("a"), Some(&Close::Timeout));
}

#[test]
fn idle_connection_is_stale_after_two_unanswered_pings() {
    let mut broker = TestBroker::new();
    broker.run(
        r#"
        a> CONNECT {"verbose":false}
        wait 119
        wait 1
        wait 120
        a< PING
        a> PONG
        wait 120
        wait 120
        a< PING
        wait 120
        a< PING
        wait 119
        wait 1
        a< -ERR 'Stale Connection'
        "#,
    );
    assert_eq!(broker.closed("a"), Some(&Close::Timeout));
}

#[test]
fn active_connection_is_not_pinged() {
    check("a> PING\na< PONG\nwait 119\na> PING\na< PONG\nwait 119\na> PING\na< PONG\nwait 119");
}

#[test]
fn shutdown_sends_lame_duck_info_for_protocol_1() {
    let mut broker = TestBroker::new();
    broker.run("a> CONNECT {\"verbose\":false,\"protocol\":1}\nb> CONNECT {\"verbose\":false}");
    broker.notice("a", Notice::Draining);
    assert!(broker.take_output("a").contains("\"ldm\":true"));
    assert_eq!(broker.closed("a"), Some(&Close::Draining));
    broker.notice("b", Notice::Draining);
    assert_eq!(broker.take_output("b"), "");
}

#[test]
fn large_payloads_pass_unchanged() {
    let mut broker = TestBroker::new();
    let payload = "x".repeat(100_000);
    broker.send("a", b"CONNECT {\"verbose\":false}\r\nSUB foo 1\r\n");
    broker.send("a", format!("PUB foo 100000\r\n{payload}\r\nPING\r\n").as_bytes());
    assert_eq!(broker.take_output("a"), format!("MSG foo 1 100000\r\n{payload}\r\nPONG\r\n"));
}

#[test]
fn slow_consumer_is_closed_without_err() {
    let mut broker = TestBroker::new();
    broker.run("a> CONNECT {\"verbose\":false}");
    broker.notice("a", Notice::SlowReceiver);
    assert_eq!(broker.take_output("a"), "");
    assert!(matches!(broker.closed("a"), Some(Close::Rejected(_))));
}

#[test]
fn copies_for_many_subscriptions_end_at_the_output_limit() {
    let mut requests = vec!["PUB inbox 0\r\n\r\n"];
    // An empty direct get has a response without a request to the broker.
    requests
        .extend(cfg!(feature = "jetstream").then_some("PUB $JS.API.DIRECT.GET.s inbox 0\r\n\r\n"));
    for request in requests {
        let mut broker =
            TestBroker::with_limits(Limits { slow_consumer_bytes: 1000, ..Limits::default() });
        (0..500).for_each(|sid| broker.send("a", format!("SUB inbox {sid}\r\n").as_bytes()));
        broker.take_output("a");
        broker.send("a", request.as_bytes());
        let bytes = broker.take_output("a").len();
        assert!((1000..1100).contains(&bytes), "{bytes} bytes for {request}");
    }
}
