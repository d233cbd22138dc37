//! The configurable limits, the shares of the memory, and the sizes of fields and responses.

use crate::harness::*;

/// Starts a server with the empty mailbox `box`.
fn limited(change: fn(&mut Settings)) -> Node {
    let node = Node::configured(&change);
    node.create("box", "");
    node
}

#[test]
fn mailboxes_are_limited_for_each_user() {
    let node = limited(|it| it.limits.mailboxes_per_user = 2);
    node.create("second", "");
    let node = node.crash_and_restart();
    assert_eq!(node.code("MAILBOX.CREATE", ""), 429);
    node.user("ada", CREATOR).create("", "");

    node.ok("MAILBOX.REMOVE.box", "");
    node.create("", "");
    assert_eq!(node.code("MAILBOX.CREATE", ""), 429);
}

#[test]
fn groups_are_limited_for_each_mailbox() {
    let node = limited(|it| it.limits.groups_per_mailbox = 1);
    node.fetch(1);
    assert_eq!(node.code("MSG.FETCH.box", r#"{"group_name": "second"}"#), 429);
    assert_eq!(node.fetch(1), NONE);
}

#[test]
fn full_mailbox_removes_only_what_all_groups_have_acknowledged() {
    let node = limited(|it| it.limits.messages_per_mailbox = 3);
    node.fill("box", 3);
    assert_eq!(node.code("MSG.SEND.box", "m"), 429);

    node.ack("box", 2, "ack");
    node.ok("MSG.ACK.box", r#"{"group_name": "slow", "msg_id": 0}"#);
    node.fill("box", 1);
    assert_eq!(node.code("MSG.SEND.box", "m"), 429);
    assert_eq!(node.stored_ids("box"), [1, 2, 3]);
}

#[test]
fn full_mailbox_keeps_the_messages_from_the_first_open_lease_on() {
    let node = limited(|it| it.limits.messages_per_mailbox = 3);
    node.fill("box", 3);
    node.lease(3);
    node.ack("box", 0, "ack");
    node.ack("box", 2, "ack");

    node.fill("box", 1);
    assert_eq!(node.stored_ids("box"), [1, 2, 3]);
}

#[test]
fn replacement_needs_room_only_for_its_growth() {
    let node = limited(|it| {
        it.limits.messages_per_mailbox = 1;
        it.limits.bytes_per_mailbox = 10;
    });
    for (bytes, code) in [(8, OK), (9, OK), (10, 429)] {
        assert_eq!(code_of(&node.try_send("box", &[("mq9-key", "k")], &filler(bytes))), code);
    }
}

#[test]
fn open_mailbox_can_use_three_quarters_of_the_bytes_of_its_owner() {
    let node = limited(|it| it.limits.bytes_per_user = 100);
    node.create("open", r#"{"public": true}"#);
    for (address, room) in [("open", 75), ("box", 25)] {
        node.send(address, &[], &filler(room));
        assert_eq!(node.try_send(address, &[], "m")["code"], 429, "{address}");
    }
}

#[test]
fn delayed_messages_can_fill_half_of_a_mailbox() {
    let node = limited(|it| {
        it.limits.messages_per_mailbox = 4;
        it.limits.bytes_per_mailbox = 20;
    });
    for _ in 0..2 {
        for (bytes, code) in [(6, OK), (5, 429), (4, OK), (0, 429)] {
            assert_eq!(code_of(&node.try_send("box", &[("mq9-delay", "1")], &filler(bytes))), code);
        }
        jump(secs(1));
    }

    assert_eq!(node.stored_ids("box"), [0, 1, 2, 3]);
    assert_eq!(node.try_send("box", &[("mq9-delay", "1")], "")["code"], 429);
}

#[test]
fn delayed_message_reserves_its_room() {
    let node = limited(|it| it.limits.messages_per_mailbox = 1);
    node.server.engine().hold_writes();
    node.begin_with("MSG.SEND.box", &[("mq9-delay", "1")], "m");
    assert_eq!(node.code("MSG.SEND.box", "m"), 429);
}

#[test]
fn metadata_of_a_message_is_limited() {
    let node = Node::with_mail(0);
    let code = |headers: &[(&str, &str)]| code_of(&node.try_send("box", headers, ""));
    for (excess, expected) in [(0, OK), (1, 429)] {
        assert_eq!(code(&vec![("a", "b"); 64 + excess]), expected);
        assert_eq!(code(&[("mq9-tags", &"t,".repeat(64 + excess))]), expected);
        assert_eq!(code(&[("mq9-key", &filler(16_384 + excess))]), expected);
    }
    for (tags, expected) in [(64, OK), (65, 400)] {
        assert_eq!(node.code("MSG.QUERY.box", json!({"tags": vec!["t"; tags]})), expected);
    }
}

#[test]
fn response_has_100_messages_by_default() {
    let node = Node::with_mail(0);
    node.0.connection().send("PUB $mq9.AI.MSG.SEND.box 0\r\n\r\n".repeat(101));
    assert_eq!(node.fetch(0).len(), 100);

    // The query must continue after its first step, whose messages are those of another sender.
    node.user("ada", &["allow publish mailbox box"]).fill("box", 1);
    let query = mq9::mailbox::Query { sender: Some("ada".into()), ..<_>::default() };
    let found = block_on(node.tenant().mailboxes.query(&node.caller("root"), "box", query));
    assert_eq!(found.unwrap()[0].id, 101);
}

#[test]
fn response_has_512_kib_but_at_least_one_message() {
    let node = Node::with_mail(0);
    let mailboxes = node.tenant().mailboxes;
    let root = node.caller("root");
    for bytes in [256 << 10, 256 << 10, 1, 600 << 10] {
        node.send("box", &[], &filler(bytes));
    }

    for (id, count) in [(0, 2), (3, 1)] {
        let query = mq9::mailbox::Query { from_id: Some(id), ..<_>::default() };
        assert_eq!(block_on(mailboxes.query(&root, "box", query)).unwrap().len(), count);

        let fetch = mq9::mailbox::Fetch { start: mq9::mailbox::Start::Id(id), ..<_>::default() };
        assert_eq!(block_on(mailboxes.fetch(&root, "box", fetch)).unwrap().len(), count);
    }
    assert_eq!(node.lease(9), [0]);
}

#[test]
fn fields_are_accepted_up_to_their_maximum_length() {
    let node = Node::with_mail(1);
    node.register("a", "");
    let id = node.submit("a", "");
    let task = node.take("a");
    let answer = format!("API.TASK.ANSWER.{id}");
    node.start_run(r#"[{"ask": "Go?"}]"#, "");

    for (operation, other_fields, field, max) in [
        ("MAILBOX.CREATE", "", "desc", 1024),
        ("MSG.ACK.box", r#"{"msg_id": 0}"#, "group_name", 128),
        ("API.AGENT.REGISTER", "", "name", 64),
        ("API.AGENT.REGISTER", r#"{"name": "b"}"#, "x", 16_384 - r#"{"name":"b","x":""}"#.len()),
        ("API.TOOL.REGISTER", "", "name", 64),
        ("API.AGENT.HEARTBEAT.a", "", "report_info", 1024),
        ("API.AGENT.DISCOVER", "", "text", 1024),
        ("API.AGENT.INVOKE.a", NO_WAIT, "task", 65_536),
        ("API.AGENT.INVOKE.a", NO_WAIT, "metadata", 65_534),
        ("API.AGENT.INVOKE.a", NO_WAIT, "context_id", 256),
        ("API.AGENT.INVOKE.a", NO_WAIT, "message_id", 256),
        ("API.AGENT.INVOKE.a", NO_WAIT, "idempotency_key", 256),
        ("API.PIPELINE.RUN.w", NO_WAIT, "idempotency_key", 256),
        (reply_to(&task), "", "claim", 256),
        (reply_to(&task), "", "step", 256),
        (reply_to(&task), HEARTBEAT, "model", 256),
        (reply_to(&task), QUESTION, "message_id", 256),
        (&answer, NO_WAIT, "message_id", 256),
    ] {
        for (length, code) in [(max + 1, 400), (max, OK)] {
            let body = with(json!({field: filler(length)}), other_fields);
            assert_eq!(node.code(operation, body), code, "{operation} {field} {length}");
        }
    }
}

#[test]
fn values_are_limited_in_depth() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let task = node.take("a");
    let run = node.start_run(r#"[{"ask": "Go?"}]"#, "");
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);

    for (operation, fields) in [
        ("API.AGENT.INVOKE.a", r#""wait": false, "input""#),
        ("API.PIPELINE.RUN.w", r#""input""#),
        (&format!("API.RUN.INPUT.{run}"), r#""step": "0", "input""#),
        (reply_to(&task), r#""step": "s", "result""#),
        (reply_to(&task), r#""question""#),
        (&format!("API.TASK.ANSWER.{id}"), r#""wait": false, "input""#),
    ] {
        for (depth, code) in [(101, 400), (100, OK)] {
            let body = format!("{{{fields}: {}}}", nested(depth));
            assert_eq!(node.code(operation, body), code, "{operation} {depth}");
        }
    }
}

#[test]
fn each_value_of_a_task_can_fill_a_message() {
    let node = Node::with_agent("").with_message_bytes(1 << 20);
    let large = filler(1000 << 10);
    let id = node.submit("a", json!({"input": large}));
    let task = node.serve("a", json!({"partial": large}));
    node.reply(&task, json!({"step": "s", "result": large}));
    assert_eq!(node.reply(&task, r#"{"step": "s"}"#)["result"], large);
    node.reply(&task, json!({"output": large}));

    let node = node.crash_and_restart();
    let status =
        node.ok(format!("API.TASK.STATUS.{id}"), r#"{"details": true, "partials_from": 0}"#);
    for value in [&task["input"], &status["input"], &status["partials"][0], &status["output"]] {
        assert!(*value == large);
    }

    expire_results();
    assert_eq!(node.contents("mq9.agents").records, 1, "only the agent");
}

#[test]
fn question_and_answer_can_be_large() {
    let node = Node::with_agent("");
    let large = filler(900 << 10);
    let id = node.submit("a", "");
    node.serve("a", json!({"question": large}));
    node.ok(format!("API.TASK.ANSWER.{id}"), json!({"input": large, "wait": false}));
    assert!(column(&node.take("a")["history"], "content") == [large.as_str(); 2]);
}

#[test]
fn input_is_rejected_at_once_when_the_message_of_its_task_is_too_large() {
    let node = Node::with_agent("").with_message_bytes(64 << 10);
    let reply = node.begin("API.AGENT.INVOKE.a", json!({"input": filler((64 << 10) - 99)})).reply();
    assert_eq!(reply["code"], 400);
    assert!(text(&reply["error"]).contains("limits.max_message_bytes"));
}

#[test]
fn registrations_and_workflows_are_limited_for_each_user_and_tenant() {
    let mut node = limited(|it| {
        it.agents.max_agents_per_user = 1;
        it.agents.max_agents = 2;
        it.agents.max_tools_per_user = 2;
        it.agents.max_tools = 3;
    });
    for (operation, per_user) in
        [("TOOL.REGISTER", 2), ("AGENT.REGISTER", 1), ("PIPELINE.CREATE", 2)]
    {
        let put = |client: &Client, name: &str| {
            client.code(format!("API.{operation}"), json!({"name": name, "steps": [{"ask": "?"}]}))
        };
        for name in &["a", "b"][..per_user] {
            assert_eq!(put(&node, name), OK, "{operation}");
        }
        node = node.crash_and_restart();

        assert_eq!(put(&node, "c"), 429, "{operation}");
        assert_eq!(put(&node.user("ada", CREATOR), "c"), OK, "{operation}");
        assert_eq!(put(&node.user("bob", CREATOR), "d"), 429, "{operation}");
        assert_eq!(put(&node, "a"), OK, "{operation} as an update");
    }
}

#[test]
fn unfinished_tasks_and_runs_are_limited_for_each_user_and_tenant() {
    let node = limited(|it| {
        it.agents.max_tasks_per_user = 1;
        it.agents.max_tasks = 2;
    });
    node.register("a", "");
    let task = node.submit("a", "");
    let run = node.start_run(r#"[{"ask": "Go?"}]"#, "");
    let node = node.crash_and_restart();
    let [ada, bob] = ["ada", "bob"].map(|name| node.user(name, &["allow publish agent **"]));

    for (start, cancel) in [
        ("API.AGENT.INVOKE.a", format!("API.TASK.CANCEL.{task}")),
        ("API.PIPELINE.RUN.w", format!("API.RUN.CANCEL.{run}")),
    ] {
        assert_eq!([&*node, &ada, &bob].map(|it| it.code(start, NO_WAIT)), [429, OK, 429]);
        node.ok(cancel, "");
        node.ok(start, NO_WAIT);
    }
}

#[test]
fn user_can_use_a_quarter_of_the_memory() {
    // A task takes 8 KiB, and a group that leases takes 4.5 KiB.
    for (is_task, expected) in [(true, 14..16), (false, 27..30)] {
        let node = Node::with_agent(r#"{"max_concurrency": 1}"#);
        let ada = node.user("ada", CREATOR);
        node.caller("root").memory.set_quota(512 << 10);
        let grow = |number: usize| {
            if is_task {
                return node.code("API.AGENT.INVOKE.a", NO_WAIT);
            }
            let config = r#"{"config": {"lease_ms": 100, "max_wait_ms": 0}}"#;
            node.code("MSG.FETCH.agent.a", with(json!({"group_name": number.to_string()}), config))
        };

        let accepted = (0..).map(grow).take_while(|code| *code == OK).count();
        assert!(expected.contains(&accepted), "{accepted}");
        assert_eq!(grow(accepted), 429);
        for operation in ["MAILBOX.CREATE", "MSG.SEND.agent.a"] {
            assert_eq!(node.code(operation, ""), if is_task { OK } else { 429 });
        }
        ada.register("b", "");
        ada.submit("b", "");
    }
}

#[test]
fn page_has_a_cursor_only_when_more_items_follow() {
    for (limit, next) in [(2, Some("b")), (3, None)] {
        let page = mq9::page(["a", "b", "c"].into_iter(), limit, |name| name);
        assert_eq!(page.items.len(), limit);
        assert_eq!(page.next.as_deref(), next);
    }
}
