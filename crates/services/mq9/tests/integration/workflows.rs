//! The definitions of workflows, and their runs.

use crate::harness::*;

const FORK: &str = r#"[{"name": "left", "agent": "a", "task": "add"},
    {"name": "right", "agent": "a", "after": []},
    {"name": "join", "agent": "a", "after": ["left", "right"]}]"#;
const ONE_TASK: &str = r#"[{"agent": "a"}]"#;

#[test]
fn invalid_steps_are_rejected() {
    let node = Node::start();
    for fields in [
        r#"{"agent": null}"#,
        r#"{"ask": "Both?"}"#,
        r#"{"agent": null, "ask": "?", "retries": 1}"#,
        r#"{"agent": null, "ask": "?", "retry_delay_ms": 1}"#,
        r#"{"agent": null, "ask": "?", "task": "t"}"#,
        r#"{"name": "first"}"#,
        r#"{"name": "1st"}"#,
        r#"{"name": "a.b"}"#,
        r#"{"timeout_ms": 0}"#,
        r#"{"after": ["later"]}"#,
        r#"{"input_from": "step.1.output"}"#,
        r#"{"input_from": "step.0.input"}"#,
        r#"{"input_from": "user..a"}"#,
        r#"{"when": [{"value": "user"}]}"#,
        r#"{"when": [{"value": "user", "equals": 1, "exists": true}]}"#,
        r#"{"when": [{"value": "user", "equals": []}]}"#,
        r#"{"when": [{"value": "user", "one_of": [1, {}]}]}"#,
        r#"{"when": [{"value": "user", "less_than": "1"}]}"#,
    ] {
        let mut steps =
            parse(r#"[{"name": "first", "ask": "?"}, 0, {"name": "later", "ask": "?"}]"#);
        steps[1] = with(json!({"agent": "a"}), fields);
        let code = node.code("API.PIPELINE.CREATE", json!({"name": "w", "steps": steps}));
        assert_eq!(code, 400, "{fields}");
    }
}

#[test]
fn definition_is_accepted_up_to_its_limits() {
    let node = Node::start();
    let create = |count: usize, fields: Value| {
        let steps = vec![with(json!({"agent": "a"}), fields); count];
        node.code("API.PIPELINE.CREATE", json!({"name": "w", "steps": steps}))
    };
    assert_eq!(create(0, json!({})), 400);
    assert_eq!(create(1, json!({"task": filler(16 << 10)})), 400);

    for (excess, code) in [(0, OK), (1, 400)] {
        let conditions = vec![json!({"value": "user", "exists": true}); 8 + excess];
        let sources: Value =
            (0..32 + excess).map(|number| (format!("f{number}"), "user")).collect();
        let path = format!("user{}", ".a".repeat(8 + excess));
        assert_eq!(create(32 + excess, json!({})), code);
        assert_eq!(create(1, json!({"retries": 100 + excess})), code);
        assert_eq!(create(1, json!({"name": filler(64 + excess)})), code);
        assert_eq!(create(1, json!({"when": conditions})), code);
        assert_eq!(create(1, json!({"input_from": sources})), code);
        assert_eq!(create(1, json!({"input_from": path})), code);
    }
}

#[test]
fn deletion_is_durable_and_does_not_affect_a_run() {
    let node = Node::with_agent("");
    let run = node.start_run(ONE_TASK, "");
    for name in ["u", "v", "w"] {
        node.ok("API.PIPELINE.CREATE", json!({"name": name, "steps": parse(FORK)}));
    }
    node.ok("API.PIPELINE.DELETE.w", "");
    assert_eq!(node.code("API.PIPELINE.RUN.w", ""), 404);

    let node = node.crash_and_restart();
    let page = node.ok("API.PIPELINE.LIST", r#"{"after": "u"}"#);
    assert_eq!(column(&page["pipelines"], "name"), ["v"]);
    node.serve("a", OUTPUT);
    assert_eq!(node.run(&run)["state"], "completed");
}

#[test]
fn parallel_steps_are_joined_across_crashes_without_a_repetition() {
    let node = Node::with_agent("");
    let run = node.start_run(FORK, json!({"traceparent": TRACEPARENT}));
    let left = node.take("a");
    assert_has(&left, json!({"task": "add", "context_id": run, "traceparent": TRACEPARENT}));
    node.serve("a", r#"{"output": 2}"#);
    assert_eq!(node.steps(&run, "state"), ["working", "completed", "queued"]);
    assert_eq!(node.mail_count("a"), 1);

    let node = node.crash_and_restart();
    node.reply(&left, r#"{"output": 1}"#);
    let node = node.crash_and_restart();
    assert_has(&node.serve("a", OUTPUT), r#"{"input": {"left": 1, "right": 2}}"#);

    let node = node.crash_and_restart();
    assert_has(&node.run(&run), r#"{"state": "completed", "output": "done", "input": null}"#);
    assert_eq!(node.steps(&run, "attempts"), [1; 3]);
    assert_eq!(node.ok("API.TASK.LIST", json!({"run_id": run}))["total"], 3);
    assert_eq!(node.settings.agents.metrics.runs.counts()[0], ("completed", 1));
}

#[test]
fn step_shows_its_input_once_it_has_started_and_its_output_once_it_has_completed() {
    let node = Node::with_agent("");
    let step = format!("API.RUN.STEP.{}", node.start_run(FORK, ""));
    node.serve("a", OUTPUT);

    for (name, expected) in [
        ("left", r#"{"input": "in", "output": "done"}"#),
        ("right", r#"{"input": "in", "output": null}"#),
        ("join", r#"{"input": null, "error": ""}"#),
        ("absent", r#"{"code": 404}"#),
    ] {
        assert_has(&node.begin(&step, json!({"step": name})).reply(), expected);
    }
}

#[test]
fn step_waits_for_the_outputs_that_it_reads() {
    let node = Node::with_agent("");
    let steps = r#"[{"agent": "a"},
        {"agent": "a", "after": [], "input_from": "step.0.output.x.1"},
        {"agent": "a", "after": [], "input_from": {"x": "step.0.output.x", "u": "user"}},
        {"agent": "a", "after": [], "when": [{"value": "step.0.output", "exists": true}]}]"#;
    node.start_run(steps, "");
    node.serve("a", r#"{"output": {"x": [1, 2]}}"#);

    for input in ["2", r#"{"x": [1, 2], "u": "in"}"#, r#""in""#] {
        assert_eq!(node.take("a")["input"], parse(input));
    }
}

#[test]
fn condition_skips_its_branch_but_not_the_join() {
    let node = Node::with_agent("");
    let steps = r#"[
        {"agent": "a", "when": [{"value": "user", "exists": true}, {"value": "user", "equals": 1}]},
        {"agent": "a"},
        {"agent": "a", "after": []},
        {"agent": "a", "after": ["1", "2"]},
        {"ask": "Never?", "after": ["1"]}]"#;
    let run = node.start_run(steps, "");
    node.serve("a", r#"{"output": 7}"#);

    assert_has(&node.serve("a", OUTPUT), r#"{"input": {"1": null, "2": 7}}"#);
    let states = ["skipped", "skipped", "completed", "completed", "skipped"];
    assert_eq!(node.steps(&run, "state"), states);
    assert_has(&node.run(&run), r#"{"state": "completed", "output": "done"}"#);
}

#[test]
fn retry_delay_doubles_up_to_five_minutes_across_crashes() {
    for (first_ms, delays) in [(None, [1, 2, 4]), (Some(100_000), [100, 200, 300])] {
        let mut node = Node::with_agent("");
        let steps = json!([{"agent": "a", "retries": 3, "retry_delay_ms": first_ms}]);
        let run = node.start_run(&steps.to_string(), "");
        let started_ms = unix_ms();

        for delay in delays {
            node.serve("a", ERROR);
            assert_eq!(node.steps(&run, "state"), ["queued"]);
            jump(ms(500));
            node = node.crash_and_restart();
            assert_after(secs(delay) - ms(500), &|| node.mail_count("a") == 1);
        }

        node.serve("a", ERROR);
        assert_has(&node.run(&run), r#"{"state": "failed", "reason": "step 0: broken"}"#);
        let step = json!({"attempts": 4, "last_error": "broken", "started_ms": started_ms});
        assert_has(&node.run(&run)["steps"][0], step);
    }
}

#[test]
fn run_times_out_at_its_own_limit_or_that_of_a_step() {
    for (steps, fields, seconds) in [
        (ONE_TASK, "", 3600),
        (r#"[{"agent": "a", "timeout_ms": 5000}]"#, "", 5),
        (r#"[{"agent": "a", "timeout_ms": 9000, "retries": 9}]"#, r#"{"timeout_ms": 5000}"#, 5),
        (r#"[{"ask": "Go?", "timeout_ms": 5000}]"#, "", 5),
        (r#"[{"ask": "Go?"}]"#, r#"{"timeout_ms": 5000}"#, 5),
    ] {
        let node = Node::with_agent("");
        let run = node.start_run(steps, fields);
        jump(secs(1));

        let node = node.crash_and_restart();
        assert_after(secs(seconds - 1), &|| node.run(&run)["state"] == "timed_out");
        assert_eq!(node.steps(&run, "state"), ["timed_out"], "{steps}");
    }
}

#[test]
fn cancellation_of_a_run_or_of_its_task_ends_both() {
    let node = Node::with_agent("");
    for (kind, id) in [("RUN", "context_id"), ("TASK", "task_id")] {
        let run = node.start_run(r#"[{"agent": "a", "retries": 9}, {"agent": "a"}]"#, "");
        let cancel = format!("API.{kind}.CANCEL.{}", text(&node.take("a")[id]));
        assert_eq!(node.ok(&cancel, "")["state"], "canceled");

        assert_eq!(node.run(&run)["state"], "canceled");
        assert_eq!(node.steps(&run, "state"), ["canceled", "queued"]);
        assert_eq!(node.mail_count("a"), 0);
        assert_eq!(node.code(&cancel, ""), 409);
    }
}

#[test]
fn failure_cancels_the_other_steps() {
    let node = Node::with_agent("");
    node.ok("API.PIPELINE.CREATE", json!({"name": "w", "steps": parse(FORK)}));
    let call = node.begin("API.PIPELINE.RUN.w", "");
    node.serve("a", ERROR);

    let run = call.reply();
    assert_has(&run, r#"{"code": 502, "error": "step left: broken", "output": null}"#);
    assert_eq!(column(&run["steps"], "state"), ["failed", "canceled", "queued"]);
    assert_eq!(node.mail_count("a"), 0);
}

#[test]
fn retry_keeps_the_completed_steps_beyond_the_expiry_of_the_original() {
    let node = Node::with_agent("");
    let original = node.start_run(FORK, r#"{"idempotency_key": "k", "timeout_ms": 9000000}"#);
    let retry = format!("API.RUN.RETRY.{original}");
    assert_eq!(node.code(&retry, ""), 409);
    node.serve("a", r#"{"output": "kept"}"#);
    node.serve("a", ERROR);

    let run = text(&node.ok(&retry, r#"{"idempotency_key": "k"}"#)["run_id"]);
    let repeated = node.begin_with(&retry, &[("Idempotency-Key", "k")], "").reply();
    assert_has(&repeated, json!({"run_id": run, "retry_of": original}));

    expire_results();
    assert_eq!(node.serve("a", OUTPUT)["input"], "in");
    assert_has(&node.serve("a", OUTPUT), r#"{"input": {"left": "kept", "right": "done"}}"#);
    assert_eq!(node.code(format!("API.RUN.RETRY.{run}"), ""), 409);
}

#[test]
fn answer_durably_becomes_the_output_of_its_step() {
    let node = Node::with_agent("");
    let definition = r#"{"name": "w", "steps": [{"name": "ok", "ask": "Go?"}, {"agent": "a"}],
        "output_from": {"ok": "step.ok.output", "a": "step.1.output"}}"#;
    node.ok("API.PIPELINE.CREATE", definition);
    let asked = node.ok("API.PIPELINE.RUN.w", "");
    assert_has(&asked["steps"][0], r#"{"state": "input_required", "question": "Go?"}"#);

    let run = text(&asked["run_id"]);
    let input = format!("API.RUN.INPUT.{run}");
    assert_eq!(node.code(&input, r#"{"step": "1", "input": 0}"#), 409);
    assert_eq!(node.ok(&input, r#"{"step": "ok", "input": true}"#)["state"], "working");
    assert_eq!(node.code(&input, r#"{"step": "ok", "input": false}"#), 409);

    let node = node.crash_and_restart();
    assert_eq!(node.serve("a", OUTPUT)["input"], true);
    assert_has(&node.run(&run), r#"{"output": {"ok": true, "a": "done"}}"#);
}

#[test]
fn question_of_an_agent_is_answered_through_the_run() {
    let node = Node::with_agent("");
    let run = node.start_run(ONE_TASK, "");
    let waiting = node.begin(format!("API.RUN.STATUS.{run}"), r#"{"wait_ms": 9, "details": true}"#);
    node.serve("a", QUESTION);
    assert_has(&waiting.reply(), r#"{"state": "input_required", "input": "in"}"#);

    let answer = r#"{"step": "0", "input": "yes", "turn": 0}"#;
    node.ok(format!("API.RUN.INPUT.{run}"), answer);
    assert_eq!(node.serve("a", QUESTION)["history"][1]["content"], "yes");

    assert_eq!(node.code(format!("API.RUN.INPUT.{run}"), answer), 409);
    let step = r#"{"question": "which?", "turn": 1, "answered_by": "root", "agent": "a"}"#;
    assert_has(&node.run(&run)["steps"][0], step);
}

#[test]
fn outputs_of_an_unfinished_run_do_not_expire() {
    let node = Node::with_agent("");
    let steps = r#"[{"agent": "a"}, {"ask": "Go?"}, {"ask": "Sure?", "after": ["0", "1"]}]"#;
    let run = node.start_run(steps, r#"{"timeout_ms": 9000000}"#);
    node.serve("a", OUTPUT);
    node.ok(format!("API.RUN.INPUT.{run}"), r#"{"step": "1", "input": 1}"#);

    expire_results();
    let node = node.crash_and_restart();
    expire_results();
    let last = node.ok(format!("API.RUN.STEP.{run}"), r#"{"step": "2"}"#);
    assert_has(&last, r#"{"input": {"0": "done", "1": 1}}"#);
}

#[test]
fn idempotency_key_returns_the_first_run_of_a_user_as_long_as_it_is_kept() {
    let node = Node::with_agent("");
    let request = r#"{"idempotency_key": "k", "input": {"y": 2, "x": 1}, "wait": false}"#;
    let run = node.start_run(ONE_TASK, request);
    node.serve("a", OUTPUT);

    let node = node.crash_and_restart();
    assert_eq!(node.ok("API.PIPELINE.RUN.w", request)["run_id"], run);
    assert_eq!(node.code("API.PIPELINE.RUN.w", r#"{"idempotency_key": "k"}"#), 409);
    assert_ne!(node.user("ada", &["allow all agent **"]).start_run(ONE_TASK, request), run);

    node.ok("API.PIPELINE.CREATE", json!({"name": "v", "steps": parse(ONE_TASK)}));
    assert_ne!(node.ok("API.PIPELINE.RUN.v", request)["run_id"], run);
    expire_results();
    assert_ne!(node.start_run(ONE_TASK, request), run);
}

#[test]
fn step_waits_without_an_attempt_at_a_limit_of_unfinished_tasks() {
    for node in [
        Node::configured(&|it| it.agents.max_tasks = 1),
        Node::configured(&|it| it.agents.max_tasks_per_user = 1),
    ] {
        node.register("a", "");
        node.submit("a", "");
        let late = node.start_run(ONE_TASK, r#"{"timeout_ms": 300}"#);
        assert_after(ms(300), &|| node.run(&late)["state"] == "timed_out");
        assert_has(&node.run(&late)["steps"][0], r#"{"state": "queued", "attempts": 0}"#);

        let run = node.start_run(ONE_TASK, "");
        node.serve("a", OUTPUT);
        jump(secs(1));
        node.serve("a", OUTPUT);
        assert_has(&node.run(&run)["steps"][0], r#"{"state": "completed", "attempts": 1}"#);
    }
}

#[test]
fn step_uses_no_attempt_when_its_task_cannot_be_stored() {
    let node = Node::with_agent("");
    let run = node.start_run(r#"[{"agent": "a", "retries": 1}]"#, "");
    node.serve("a", ERROR);
    node.fail_writes();
    jump(secs(1));

    node.accept_writes();
    jump(secs(1));
    node.serve("a", OUTPUT);
    assert_has(&node.run(&run)["steps"][0], r#"{"state": "completed", "attempts": 2}"#);
}

#[test]
fn run_fails_when_its_joined_output_is_too_large() {
    let node = Node::with_agent("").with_message_bytes(512 << 10);
    let sources: Value = (0..32).map(|number| (format!("f{number}"), "user")).collect();
    let definition = json!({"name": "w", "steps": parse(ONE_TASK), "output_from": sources});
    node.ok("API.PIPELINE.CREATE", definition);

    let call = node.begin("API.PIPELINE.RUN.w", json!({"input": filler((16 << 10) - 1)}));
    node.serve("a", OUTPUT);
    assert_eq!(call.reply()["state"], "failed");
}

#[test]
fn runs_are_listed_newest_first() {
    let node = Node::with_agent("");
    let ids = [(); 4].map(|()| {
        jump(ms(1));
        node.start_run(ONE_TASK, "")
    });

    let agents = node.tenant().agents;
    let page = agents.runs(&node.caller("root"), &ids[3], 1, &|run| run.run_id != ids[2]);
    assert_eq!(Vec::from_iter(page.into_iter().map(|run| run.run_id)), ids[1..2]);
}
