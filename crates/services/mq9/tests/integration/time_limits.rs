//! The default time limit, which counts only the time without progress.

use crate::harness::*;

const PARTIAL: &str = r#"{"partial": 1}"#;

#[test]
fn task_waits_behind_one_that_makes_progress_and_then_gets_the_whole_limit() {
    let conversation = r#"{"context_id": "c"}"#;
    for (registered, requested) in [("", ""), (r#"{"max_concurrency": 1}"#, ""), ("", conversation)]
    {
        let node = Node::with_agent(registered);
        let [_, id] = [(); 2].map(|()| node.submit("a", requested));
        let first = node.take("a");
        for _ in 0..10 {
            jump(secs(50));
            node.reply(&first, PARTIAL);
        }
        node.reply(&first, OUTPUT);

        let second = node.take("a");
        assert_eq!(second["progress_timeout_ms"], 60_000);
        assert!(second["deadline_ms"].as_i64().unwrap() > unix_ms() + 60_000);
        assert_after(secs(60), &|| node.task(&id)["state"] == "timed_out");
        assert!(text(&node.task(&id)["reason"]).contains("no progress for 60000 ms"));
    }
}

#[test]
fn waiting_task_ends_when_its_agent_is_offline() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    jump(secs(60));

    assert_after(secs(60), &|| node.task(&id)["state"] == "timed_out");
    assert!(text(&node.task(&id)["reason"]).contains("no worker took the task"));
}

#[test]
fn waiting_task_survives_a_restart_after_its_first_deadline() {
    let node = Node::with_agent(r#"{"max_concurrency": 1}"#);
    let [_, id] = [(); 2].map(|()| node.submit("a", ""));
    let first = node.take("a");
    for _ in 0..3 {
        jump(secs(50));
        node.reply(&first, PARTIAL);
    }

    let node = node.crash_and_restart();
    node.reply(&first, OUTPUT);
    assert_eq!(node.take("a")["task_id"], id);
}

#[test]
fn retries_use_up_the_limit_but_their_wait_for_a_worker_does_not() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    let task = node.take("a");
    jump(secs(10));
    node.reply(&task, r#"{"retry_ms": 20000}"#);

    jump(secs(70));
    node.take("a");
    assert_after(secs(30), &|| node.task(&id)["state"] == "timed_out");
}

#[test]
fn retry_beyond_the_limit_does_not_postpone_it() {
    let node = Node::with_agent("");
    let id = node.submit("a", "");
    node.serve("a", r#"{"retry_ms": 18446744073709551615}"#);
    assert_after(secs(60), &|| node.task(&id)["state"] == "timed_out");
}
