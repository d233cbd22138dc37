//! The saved steps of a task that has not completed, and the retries that keep them.

use crate::harness::*;

const SAVE: &str = r#"{"step": "s", "result": 1, "metadata": 2}"#;
const READ: &str = r#"{"step": "s"}"#;
const SAVED: &str = r#"{"result": 1, "metadata": 2}"#;
const NOT_SAVED: &str = r#"{"result": null}"#;

fn retry(client: &Client, id: &str) -> String {
    text(&client.ok(format!("API.TASK.RETRY.{id}"), NO_WAIT)["task_id"])
}

fn details(client: &Client, id: &str) -> Value {
    client.ok(format!("API.TASK.STATUS.{id}"), r#"{"details": true}"#)
}

#[test]
fn retry_keeps_the_steps_of_an_unsuccessful_task_across_a_crash() {
    for state in ["failed", "canceled", "timed_out"] {
        let node = Node::with_agent("");
        let first = node.submit("a", "");
        let task = node.serve("a", SAVE);
        match state {
            "failed" => drop(node.reply(&task, ERROR)),
            "canceled" => drop(node.ok(format!("API.TASK.CANCEL.{first}"), "")),
            _ => jump(secs(60)),
        }
        jump(secs(1));

        let node = node.crash_and_restart();
        jump(secs(1));
        let second = retry(&node, &first);
        let node = node.crash_and_restart();
        let task = node.take("a");
        assert_has(&node.reply(&task, READ), SAVED);

        node.reply(&task, r#"{"step": "t", "result": 3}"#);
        node.reply(&task, OUTPUT);
        let steps = &details(&node, &second)["steps"];
        assert_eq!(column(steps, "name"), ["s", "t"], "{state}");
        assert_eq!(column(steps, "task_id"), [first, second]);
    }
}

#[test]
fn retry_of_a_completed_task_starts_without_steps() {
    let node = Node::with_agent("");
    let first = node.submit("a", "");
    node.reply(&node.serve("a", SAVE), OUTPUT);

    retry(&node, &first);
    assert_has(&node.reply(&node.take("a"), READ), NOT_SAVED);
}

#[test]
fn steps_expire_with_their_task_but_not_those_of_its_retry() {
    let node = Node::with_agent("");
    let first = node.submit("a", r#"{"timeout_ms": 86400000}"#);
    node.reply(&node.serve("a", SAVE), ERROR);
    retry(&node, &first);

    expire_results();
    assert_eq!(node.contents("mq9.agents").records, 3, "the agent, the retry and its step");
    assert_has(&node.reply(&node.take("a"), READ), SAVED);
}

#[test]
fn retry_keeps_the_answers_on_which_its_steps_can_depend() {
    let node = Node::with_agent("");
    let first = node.submit("a", "");
    node.serve("a", QUESTION);
    node.answer(&first);
    node.reply(&node.serve("a", SAVE), QUESTION);
    node.ok(format!("API.TASK.CANCEL.{first}"), "");

    retry(&node, &first);
    let task = node.take("a");
    assert_eq!(column(&task["history"], "role"), ["agent", "caller"]);
    assert_eq!(task["turn"], 1);
}

#[test]
fn retry_with_an_idempotency_key_starts_one_task() {
    let node = Node::with_agent("");
    let retry = format!("API.TASK.RETRY.{}", node.submit("a", ""));
    node.serve("a", ERROR);

    let body = r#"{"idempotency_key": "k", "wait": false}"#;
    assert_eq!(text(&node.ok(&retry, body)["task_id"]), node.ok(&retry, body)["task_id"]);
    assert_eq!(node.mail_count("a"), 1);
}

#[test]
fn next_attempt_and_retry_of_a_run_keep_the_steps() {
    let node = Node::with_agent("");
    let run = node.start_run(r#"[{"agent": "a", "retries": 1}]"#, "");
    node.reply(&node.serve("a", SAVE), ERROR);
    jump(secs(1));

    let second = node.take("a");
    assert_has(&node.reply(&second, READ), SAVED);
    node.reply(&second, ERROR);

    node.ok(format!("API.RUN.RETRY.{run}"), "");
    assert_has(&node.reply(&node.take("a"), READ), SAVED);
}

#[test]
fn result_of_a_step_is_hidden_from_a_caller_and_from_the_agent_of_another_user() {
    let node = Node::with_agent(r#"{"capabilities": ["c"]}"#);
    let grants = [CREATOR, &["allow publish agent a"]].concat();
    let eve = node.user("eve", &grants);
    let body = r#"{"capability": "c", "wait": false}"#;
    let id = text(&eve.ok("API.AGENT.INVOKE", body)["task_id"]);
    node.reply(&node.serve("a", SAVE), ERROR);

    assert_has(&node.ok(format!("API.TASK.STEP.{id}"), READ), SAVED);
    assert_eq!(eve.code(format!("API.TASK.STEP.{id}"), READ), 403);

    node.ok("API.AGENT.DEREGISTER.a", "");
    eve.register("own", r#"{"capabilities": ["c"]}"#);
    let second = retry(&eve, &id);
    let task = eve.take("own");
    assert_has(&eve.reply(&task, READ), NOT_SAVED);
    assert_eq!(eve.code(format!("API.TASK.STEP.{second}"), READ), 403);

    eve.reply(&task, r#"{"step": "s", "result": 9}"#);
    assert_eq!(eve.reply(&task, READ)["result"], 9);
}

#[test]
fn task_shows_the_failures_of_its_steps() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let task = node.serve("a", r#"{"step": "s", "failure": "overloaded"}"#);
    node.reply(&task, OUTPUT);

    let expected = r#"{"step_retries": 1, "last_step_error": "s: overloaded", "saved_steps": 0}"#;
    assert_has(&node.task(&id), expected);
}
