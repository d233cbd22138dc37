//! Tasks as their callers see them: results, time limits, questions, repetitions and lists.

use std::time::Duration;

use futures_util::FutureExt;
use mq9::agents::TaskEvent;

use crate::harness::*;

#[track_caller]
fn assert_times_out_after(time: Duration, client: &Client, id: &str) {
    assert_after(time, &|| client.task(id)["state"] == "timed_out");
}

fn partials(client: &Client, id: &str, from: u64) -> Value {
    client.ok(format!("API.TASK.STATUS.{id}"), json!({"partials_from": from}))
}

#[test]
fn agent_gets_the_fields_of_the_invocation_and_of_its_retry() {
    let node = Node::with_agent("");
    let fields = r#"{"task": "add", "input": [1], "context_id": "c", "message_id": "m",
        "metadata": {"k": 1}}"#;
    let fields = with(json!({"traceparent": TRACEPARENT}), fields);
    let id = node.submit("a", with(json!({"timeout_ms": 5000}), &fields));
    assert_eq!(node.code(format!("API.TASK.RETRY.{id}"), NO_WAIT), 409);

    let first = node.serve("a", ERROR);
    assert_eq!(node.ok(format!("API.TASK.RETRY.{id}"), NO_WAIT)["retry_of"], id);

    for task in [first, node.take("a")] {
        assert_has(&task, &fields);
        assert_has(&task, r#"{"type": "task", "tool": null, "caller": "root", "turn": 0}"#);
        assert_eq!(task["deadline_ms"], unix_ms() + 5000);
        assert_eq!(task["headers"]["traceparent"], TRACEPARENT);
    }
}

#[test]
fn caller_gets_the_result_which_survives_a_crash() {
    let node = Node::with_agent("");
    let call = node.begin("API.AGENT.INVOKE.a", r#"{"input": 1}"#);
    jump(ms(10));
    let task = node.take("a");
    jump(ms(20));
    node.reply(&task, r#"{"output": 3, "error": "", "model": "m", "metadata": 4}"#);

    let expected = r#"{"error": "", "state": "completed", "agent": "a", "output": 3, "model": "m",
        "result_metadata": 4, "latency_ms": 30, "started_ms": 1800000000010, "input": null}"#;
    assert_has(&call.reply(), expected);
    assert_has(&node.crash_and_restart().task(&text(&task["task_id"])), expected);
}

#[test]
fn each_end_has_its_code_and_is_final() {
    for (state, code) in [("completed", OK), ("failed", 502), ("canceled", 409), ("timed_out", 408)]
    {
        let node = Node::with_agent("");
        let call = node.begin("API.AGENT.INVOKE.a", "");
        let task = node.take("a");
        let cancel = format!("API.TASK.CANCEL.{}", text(&task["task_id"]));
        match state {
            "completed" => drop(node.reply(&task, r#"{"output": null}"#)),
            "failed" => drop(node.reply(&task, ERROR)),
            "canceled" => assert_eq!(node.ok(&cancel, "")["state"], state),
            _ => jump(secs(60)),
        }

        let reply = call.reply();
        assert_eq!(reply["state"], state);
        assert_eq!(code_of(&reply), code);
        assert_eq!(node.mail_count("a"), 0);
        assert_eq!([node.code(reply_to(&task), OUTPUT), node.code(&cancel, "")], [409, 409]);
        assert!(node.settings.agents.metrics.tasks.counts().contains(&(state, 1)));
    }
}

#[test]
fn error_of_an_agent_is_truncated() {
    let node = Node::with_agent("");
    let call = node.begin("API.AGENT.INVOKE.a", "");
    node.serve("a", json!({"error": filler(1023) + "é"}));
    assert_eq!(call.reply()["error"], filler(1023));
}

#[test]
fn invalid_requests_get_their_codes() {
    let node = Node::with_agent("");
    for (operation, body, code) in [
        ("AGENT.REGISTER", "[]", 400),
        ("AGENT.DISCOVER", r#"{"page": 0}"#, 400),
        ("AGENT.DISCOVER", r#"{"limit": 0}"#, 400),
        ("AGENT.DISCOVER", r#"{"limit": 101}"#, 400),
        ("AGENT.INVOKE", "", 400),
        ("AGENT.INVOKE.a", r#"{"tool": "t"}"#, 400),
        ("AGENT.INVOKE.a", r#"{"imput": 1}"#, 400),
        ("AGENT.INVOKE.a", r#"{"wait": 1}"#, 400),
        ("AGENT.INVOKE.a", r#"{"idempotency_key": ""}"#, 400),
        ("AGENT.INVOKE.a", r#"{"timeout_ms": 0}"#, 400),
        ("AGENT.INVOKE.a", r#"{"timeout_ms": 604800001}"#, 400),
        ("AGENT.INVOKE.a", r#"{"input_timeout_ms": 604800001}"#, 400),
        ("AGENT.INVOKE.b", "", 404),
        ("AGENT.INVOKE", r#"{"capability": "c"}"#, 404),
        ("TOOL.REGISTER", r#"{"name": "é"}"#, 400),
        ("TOOL.REGISTER", r#"{"name": "t", "parameters": {"a": 1}}"#, 400),
        ("TASK.STATUS.x", r#"{"wait_ms": 60000}"#, 404),
        ("TASK.STATUS.x", r#"{"wait_ms": 60001}"#, 400),
        ("TASK.REPLY.x.y", OUTPUT, 404),
        ("TASK.WAIT", "", 400),
        ("TASK.WAIT", &json!({"task_ids": vec!["x"; 1001]}).to_string(), 400),
        ("TASK.LIST", r#"{"after": "x"}"#, 400),
        ("PIPELINE.CREATE", r#"{"name": "a b", "steps": [{"ask": "?"}]}"#, 400),
        ("PIPELINE.RUN.w", "", 404),
        ("RUN.STATUS.x", r#"{"partials_from": 0}"#, 400),
        ("CHUNK.PUT", r#"{"data": "?"}"#, 400),
        ("NOTHING", "", 404),
    ] {
        assert_eq!(node.code(format!("API.{operation}"), body), code, "{operation} {body:.60}");
    }
}

#[test]
fn values_keep_their_text() {
    let exact = r#"{"z": 1.10, "a": 123456789012345678901234}"#;
    let node = Node::with_agent("");
    node.begin("API.AGENT.INVOKE.a", format!(r#"{{"input": {exact}}}"#));
    let task = node.serve("a", format!(r#"{{"output": {exact}}}"#));
    assert!(text(&task["payload"]).contains(exact));

    let status = format!("$mq9.AI.API.TASK.STATUS.{}", text(&task["task_id"]));
    assert_eq!(node.0.request(&status, r#"{"details": true}"#).text().matches(exact).count(), 2);
}

#[test]
fn invalid_trace_context_is_ignored() {
    let node = Node::with_agent("");
    for invalid in [
        TRACEPARENT.replace("00-", "ff-"),
        TRACEPARENT.replace("b7ad6b7169203331", "0000000000000000"),
        TRACEPARENT.replace("0af7", "0af"),
        TRACEPARENT.to_uppercase(),
        format!("{TRACEPARENT}-00"),
    ] {
        let id = node.submit("a", json!({"traceparent": invalid}));
        assert_has(&node.task(&id), r#"{"traceparent": null}"#);
    }
}

#[test]
fn time_limit_applies_across_a_restart() {
    for (registered, requested, seconds) in [
        ("", FIXED_LIMIT, 60),
        (r#"{"timeout_ms": 5000}"#, r#"{"timeout_ms": 604800000}"#, 604_800),
    ] {
        let node = Node::with_agent(registered);
        let id = node.submit("a", requested);
        jump(secs(1));
        assert_times_out_after(secs(seconds - 1), &node.crash_and_restart(), &id);
    }
}

#[test]
fn only_progress_extends_only_an_extensible_time_limit() {
    let node = Node::with_agent(r#"{"timeout_ms": 5000}"#);
    let partial = r#"{"partial": 1}"#;
    for (fields, reply, remaining) in [
        ("", partial, 5),
        ("", r#"{"step": "s", "result": 1}"#, 5),
        ("", HEARTBEAT, 1),
        ("", r#"{"step": "s", "failure": "busy", "backoff_ms": 9000}"#, 14),
        (r#"{"timeout_ms": 6000}"#, partial, 2),
        (r#"{"timeout_ms": 6000, "extend_on_progress": true}"#, partial, 6),
    ] {
        let id = node.submit("a", fields);
        let task = node.take("a");
        jump(secs(4));
        node.reply(&task, reply);
        assert_after(secs(remaining), &|| node.stored_ids("agent.a").is_empty());
        assert_eq!(node.task(&id)["state"], "timed_out");
    }
}

#[test]
fn restart_starts_an_extensible_time_limit_again() {
    let node = Node::with_agent(r#"{"timeout_ms": 5000}"#);
    let id = node.submit("a", "");
    let task = node.take("a");
    jump(secs(4));
    let node = node.crash_and_restart();
    node.reply(&task, HEARTBEAT);
    assert_times_out_after(secs(5), &node, &id);
}

#[test]
fn status_returns_with_the_next_partial_result() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let task = node.serve("a", r#"{"partial": "p0"}"#);

    let request = r#"{"partials_from": 1, "wait_ms": 5000}"#;
    let waiting = node.begin(format!("API.TASK.STATUS.{id}"), request);
    node.reply(&task, r#"{"partial": "p1"}"#);
    assert_has(&waiting.reply(), r#"{"state": "working", "partials": ["p1"], "next_partial": 2}"#);

    node.reply(&task, OUTPUT);
    assert_has(&partials(&node, &id, 0), r#"{"partials": ["p0", "p1"]}"#);
}

#[test]
fn status_waits_for_its_time_or_for_the_end() {
    let node = Node::with_agent("");
    let status = format!("API.TASK.STATUS.{}", node.submit("a", ""));
    let task = node.serve("a", r#"{"partial": 1}"#);
    let [short, long] =
        [1000, 9000].map(|wait_ms| node.begin(&status, json!({"wait_ms": wait_ms})));

    assert_after(secs(1), &|| short.is_answered());
    node.reply(&task, OUTPUT);
    assert_eq!(long.reply()["output"], "done");
}

#[test]
fn task_keeps_its_newest_256_kib_of_partial_results() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let task = node.serve("a", format!(r#"{{"partial": "{}"}}"#, filler((256 << 10) - 3)));

    for dropped in [0, 1] {
        node.reply(&task, r#"{"partial": 7}"#);
        assert_eq!(node.settings.agents.metrics.partials_dropped.get(), dropped);
    }
    assert_has(&partials(&node, &id, 0), r#"{"partials": [7, 7], "next_partial": 3}"#);
}

#[test]
fn position_in_the_partial_results_stays_valid_after_a_crash() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let task = node.serve("a", r#"{"partial": "lost"}"#);

    let node = node.crash_and_restart();
    node.reply(&task, r#"{"partial": "new"}"#);
    assert_has(&partials(&node, &id, 1), r#"{"partials": ["new"]}"#);
}

#[test]
fn handle_reports_each_event_once() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let agents = node.tenant().agents;
    let mut handle = block_on(agents.watch(&node.caller("root"), &id)).unwrap();
    let task = node.serve("a", r#"{"partial": 1}"#);
    node.reply(&task, QUESTION);

    assert_eq!(block_on(handle.next()), Some(TaskEvent::Partial(json!(1).into())));
    assert!(matches!(block_on(handle.next()), Some(TaskEvent::InputRequired(_))));
    assert_eq!(handle.next().now_or_never(), None);

    let answered = block_on(agents.answer(&node.caller("root"), &id, <_>::default())).unwrap();
    node.serve("a", OUTPUT);
    for mut handle in [handle, answered] {
        assert!(matches!(block_on(handle.next()), Some(TaskEvent::Finished(_))));
        assert_eq!(block_on(handle.next()), None);
    }
}

#[test]
fn answer_starts_a_turn_with_the_history_after_a_crash() {
    let node = Node::with_agent("");
    let call = node.begin("API.AGENT.INVOKE.a", r#"{"input": "in"}"#);
    let question = r#"{"question": "which?", "model": "m", "tokens": {"input": 1, "output": 10}}"#;
    let first = node.serve("a", question);
    assert_has(&call.reply(), r#"{"error": "", "state": "input_required", "question": "which?"}"#);

    let node = node.crash_and_restart();
    assert_eq!(node.mail_count("a"), 0);
    let id = text(&first["task_id"]);
    let call = node.begin(format!("API.TASK.ANSWER.{id}"), r#"{"input": 2, "text": "this"}"#);
    assert_has(&node.task(&id), r#"{"state": "queued", "question": null}"#);

    let second = node.take("a");
    assert_has(&second, r#"{"input": "in", "turn": 1}"#);
    assert_has(&second["history"][0], r#"{"role": "agent", "content": "which?"}"#);
    assert_has(&second["history"][1], r#"{"role": "caller", "content": 2, "text": "this"}"#);
    assert_eq!(node.code(reply_to(&first), OUTPUT), 409);

    node.reply(&second, r#"{"output": 0, "tokens": {"input": 2, "output": 20}}"#);
    assert_has(&call.reply(), r#"{"model": "m", "tokens": {"input": 3, "output": 30}}"#);
}

#[test]
fn repeated_answer_does_not_answer_a_later_question() {
    let node = Node::with_agent("");
    let answer = format!("API.TASK.ANSWER.{}", node.submit("a", ""));
    let first = r#"{"message_id": "m", "wait": false}"#;
    assert_eq!(node.code(&answer, first), 409);
    node.serve("a", r#"{"question": "first?", "message_id": "m"}"#);
    node.ok(&answer, first);
    node.serve("a", QUESTION);

    assert_eq!(node.ok(&answer, first)["state"], "input_required");
    assert_eq!(node.code(&answer, r#"{"turn": 0}"#), 409);
    node.ok(&answer, r#"{"turn": 1, "wait": false}"#);

    node.serve("a", OUTPUT);
    assert_eq!(node.ok(&answer, first)["output"], "done");
    assert_eq!(node.code(&answer, ""), 409);
}

#[test]
fn question_has_its_own_time_limit() {
    let node = Node::with_agent("");
    for (fields, seconds) in [("", 86_400), (r#"{"input_timeout_ms": 2000}"#, 2)] {
        let id = node.submit("a", fields);
        node.serve("a", QUESTION);
        assert_times_out_after(secs(seconds), &node, &id);
        assert_has(&node.task(&id), r#"{"question": null}"#);
    }
}

#[test]
fn answer_starts_the_time_limit_again() {
    let node = Node::with_agent("");
    let id = node.submit("a", FIXED_LIMIT);
    node.serve("a", QUESTION);
    jump(secs(100));

    node.answer(&id);
    assert_times_out_after(secs(60), &node, &id);
}

#[test]
fn answer_beyond_the_size_of_the_history_changes_nothing() {
    let node = Node::with_agent("").with_message_bytes(256 << 10);
    let id = node.submit("a", "");
    node.serve("a", json!({"question": filler(2 << 10)}));

    let answer = format!(r#"{{"input": "{}"}}"#, filler(253 << 10) + &filler(900));
    assert_eq!(node.code(format!("API.TASK.ANSWER.{id}"), answer), 429);
    assert_eq!(node.task(&id)["state"], "input_required");
    assert_eq!(node.agent("a")["active_tasks"], 0);
}

#[test]
fn idempotency_key_returns_the_first_task_as_long_as_its_result_is_kept() {
    let node = Node::with_agent("");
    let request = r#"{"idempotency_key": "k", "input": {"y": 2, "x": 1}, "wait": false}"#;
    let id = node.submit("a", request);
    assert_eq!(node.ok("API.AGENT.INVOKE.a", request)["task_id"], id);
    node.serve("a", OUTPUT);

    let node = node.crash_and_restart();
    assert_eq!(node.ok("API.AGENT.INVOKE.a", request)["output"], "done");
    assert_eq!(node.settings.agents.metrics.duplicates.get(), 2);
    for other in [r#"{"input": 2}"#, r#"{"task": "other"}"#] {
        assert_eq!(node.code("API.AGENT.INVOKE.a", with(parse(request), other)), 409);
    }

    expire_results();
    assert_eq!(node.ok("API.AGENT.INVOKE.a", request)["state"], "queued");
}

#[test]
fn idempotency_key_applies_to_one_user_and_receiver() {
    let node = Node::with_agent("");
    node.register("b", "");
    let request = r#"{"idempotency_key": "k"}"#;
    let id = node.submit("a", request);

    assert_ne!(node.submit("b", request), id);
    assert_ne!(node.user("ada", &["allow all agent a"]).submit("a", request), id);
}

#[test]
fn concurrent_repetition_waits_for_the_first_task_or_run() {
    let node = Node::with_agent("");
    node.start_run(r#"[{"ask": "Go?"}]"#, "");
    let headers = [("idempotency-key", "k"), ("traceparent", TRACEPARENT)];

    for (operation, id) in [("API.AGENT.INVOKE.a", "task_id"), ("API.PIPELINE.RUN.w", "run_id")] {
        node.server.engine().hold_writes();
        let calls = [(); 2].map(|()| node.begin_with(operation, &headers, NO_WAIT));
        assert!(!calls[1].is_answered());

        node.server.engine().release_writes();
        let [first, second] = calls.map(|call| call.reply());
        assert_eq!(text(&first[id]), second[id]);
        assert_eq!(first["traceparent"], TRACEPARENT);
    }
}

#[test]
fn wait_returns_the_tasks_that_have_settled_or_are_missing() {
    let node = Node::with_agent("");
    let [first, second] = [(); 2].map(|()| node.submit("a", ""));
    let wait = |ids: [&str; 2]| node.begin("API.TASK.WAIT", json!({"task_ids": ids, "wait_ms": 9}));
    assert_has(&wait([&first, "x"]).reply(), r#"{"tasks": [], "missing": ["x"]}"#);

    let waiting = wait([&second, &first]);
    node.serve("a", QUESTION);
    for call in [waiting, wait([&second, &first])] {
        assert_eq!(column(&call.reply()["tasks"], "task_id"), [first.as_str()]);
    }
}

/// Restarts a server that has four tasks with the inputs 0 to 3, of which the first has completed.
fn with_four_tasks() -> Node {
    let node = Node::with_agent("");
    node.register("b", "");
    for (input, (agent, context)) in
        [("a", "c"), ("a", "d"), ("b", "c"), ("b", "")].iter().enumerate()
    {
        node.submit(agent, json!({"input": input, "context_id": context}));
        jump(ms(1));
    }
    node.serve("a", OUTPUT);
    node.crash_and_restart()
}

#[test]
fn list_applies_its_filters() {
    let node = with_four_tasks();
    node.take("b");

    for (query, expected) in [
        ("", &[3, 2, 1, 0][..]),
        (r#"{"limit": 0}"#, &[3]),
        (r#"{"state": "working"}"#, &[2]),
        (r#"{"state": "working", "or_state": "completed"}"#, &[2, 0]),
        (r#"{"agent": "a"}"#, &[1, 0]),
        (r#"{"agent": "a", "by_update": true}"#, &[0, 1]),
        (r#"{"context_id": "c"}"#, &[2, 0]),
        (r#"{"run_id": "c"}"#, &[]),
        (r#"{"updated_after_ms": 1800000000003}"#, &[3, 2, 0]),
    ] {
        let page = node.ok("API.TASK.LIST", with(json!({"details": true}), query));
        assert_eq!(column(&page["tasks"], "input"), expected, "{query}");
    }
}

#[test]
fn list_has_pages_without_the_values() {
    let node = with_four_tasks();
    let first = node.ok("API.TASK.LIST", r#"{"limit": 2}"#);
    assert_eq!(column(&first["tasks"], "agent"), ["b", "b"]);

    let last = node.ok("API.TASK.LIST", json!({"limit": 2, "after": first["next"]}));
    assert_has(&last, r#"{"total": 4, "next": null}"#);
    assert_has(&last["tasks"][1], r#"{"state": "completed", "input": null, "output": null}"#);
}
