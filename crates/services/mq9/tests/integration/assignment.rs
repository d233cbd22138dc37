//! The agent that gets a task, and the order of tasks: capacity, capabilities and conversations.

use crate::harness::*;

const CAPABLE: &str = r#"{"capabilities": ["c"]}"#;
const CAPABLE_OF_ONE: &str = r#"{"capabilities": ["c"], "max_concurrency": 1}"#;
const SOON_OFFLINE: &str = r#"{"capabilities": ["c"], "heartbeat_timeout_ms": 1000}"#;

fn submit_for_capability(client: &Client) -> String {
    text(&client.ok("API.AGENT.INVOKE", r#"{"capability": "c", "wait": false}"#)["task_id"])
}

/// Completes the tasks of agent `a`, which must arrive one at a time, and returns their inputs.
fn serve_in_turn(client: &Client) -> Vec<Value> {
    let mut inputs = Vec::new();
    while client.mail_count("a") > 0 {
        assert_eq!(client.mail_count("a"), 1);
        inputs.push(client.serve("a", OUTPUT)["input"].take());
    }
    inputs
}

#[test]
fn max_concurrency_queues_tasks_in_order_across_a_crash() {
    let node = Node::with_agent(CAPABLE_OF_ONE);
    let ids = [0, 1, 2, 3, 4, 5].map(|input| node.submit("a", json!({"input": input})));
    node.serve("a", OUTPUT);

    let node = node.crash_and_restart();
    node.ok(format!("API.TASK.CANCEL.{}", ids[2]), "");
    node.ok("API.AGENT.HEARTBEAT.a", "");
    assert_has(&node.agent("a"), r#"{"status": "busy", "active_tasks": 1, "queued_tasks": 3}"#);

    assert_eq!(serve_in_turn(&node), [1, 3, 4, 5]);
    assert_has(&node.agent("a"), r#"{"status": "online", "active_tasks": 0, "queued_tasks": 0}"#);
}

#[test]
fn queued_tasks_use_the_capacity_that_a_question_or_an_update_frees() {
    let node = Node::with_agent(CAPABLE_OF_ONE);
    for _ in 0..5 {
        node.submit("a", "");
    }

    node.serve("a", QUESTION);
    assert_eq!(node.mail_count("a"), 1);
    node.register("a", r#"{"max_concurrency": 3}"#);
    assert_eq!(node.mail_count("a"), 3);
}

#[test]
fn deregistration_fails_only_the_tasks_that_wait_for_capacity() {
    let node = Node::with_agent(CAPABLE_OF_ONE);
    let ids = [(); 2].map(|()| node.submit("a", ""));
    node.ok("API.AGENT.DEREGISTER.a", "");
    node.serve("a", OUTPUT);

    assert_eq!(ids.map(|id| node.task(&id)["state"].take()), ["completed", "failed"]);
    assert_eq!(node.register("a", "")["queued_tasks"], 0);
}

#[test]
fn capability_selects_the_agent_with_the_fewest_tasks_and_then_the_one_seen_last() {
    let node = Node::with_agent(CAPABLE);
    jump(ms(1));
    node.register("b", CAPABLE);
    node.register("unsuitable", "");

    let agents = [(); 3].map(|()| node.task(&submit_for_capability(&node))["agent"].take());
    assert_eq!(agents, ["b", "a", "b"]);
}

#[test]
fn capability_uses_an_offline_agent_only_when_none_is_online() {
    let node = Node::with_agent(SOON_OFFLINE);
    jump(secs(1));
    let first = submit_for_capability(&node);
    assert_eq!(node.task(&first)["agent"], "a");

    node.register("b", CAPABLE_OF_ONE);
    let ids = [(); 2].map(|()| submit_for_capability(&node));
    node.ok(format!("API.TASK.CANCEL.{first}"), "");
    node.register("unsuitable", "");
    assert_eq!(node.task(&ids[0])["agent"], "b");
    assert_has(&node.task(&ids[1]), r#"{"agent": null, "state": "queued"}"#);

    node.ok("API.AGENT.HEARTBEAT.a", "");
    assert_eq!(node.task(&ids[1])["agent"], "a");
}

#[test]
fn capability_avoids_the_agents_that_the_caller_cannot_invoke() {
    let node = Node::with_agent(CAPABLE_OF_ONE);
    let ada = node.user("ada", &["allow publish agent a"]);
    node.register("b", CAPABLE);
    let ids = [(); 2].map(|()| submit_for_capability(&ada));

    node.register("c", CAPABLE);
    assert_has(&ada.task(&ids[1]), r#"{"agent": null, "state": "queued"}"#);
}

#[test]
fn answer_returns_to_the_agent_that_has_asked() {
    let node = Node::with_agent(CAPABLE);
    let id = submit_for_capability(&node);
    node.serve("a", QUESTION);
    node.submit("a", "");
    node.register("b", CAPABLE);

    node.answer(&id);
    assert_eq!(node.task(&id)["agent"], "a");
}

#[test]
fn task_leaves_an_offline_agent_unless_a_connected_worker_has_it() {
    let node = Node::with_agent(SOON_OFFLINE);
    let worker = node.log_in("root");
    let held = submit_for_capability(&node);
    let fetched = worker.fetch_tasks("agent.a", "")[0].take();
    let unfetched = submit_for_capability(&node);
    let named = node.submit("a", "");
    node.register("b", CAPABLE);

    jump(secs(2));
    assert_eq!(node.serve("b", OUTPUT)["task_id"], unfetched);
    assert_eq!(node.task(&held)["agent"], "a");

    worker.close();
    jump(secs(2));
    assert_eq!(node.code(reply_to(&fetched), OUTPUT), 409);
    assert_eq!(node.take("b")["task_id"], held);
    assert_eq!(["a", "b"].map(|name| node.agent(name)["active_tasks"].take()), [1, 1]);
    assert_eq!(column(&node.fetch_tasks("agent.a", ""), "task_id"), [named]);
    assert_eq!(node.settings.agents.metrics.tasks_moved.get(), 2);
}

#[test]
fn task_leaves_an_offline_agent_when_its_lease_has_ended() {
    let node = Node::with_agent(SOON_OFFLINE);
    let id = submit_for_capability(&node);
    node.fetch_tasks("agent.a", r#"{"lease_ms": 4000}"#);
    node.register("b", CAPABLE);

    for agent in ["a", "b"] {
        jump(secs(2));
        assert_eq!(node.task(&id)["agent"], agent);
    }
}

#[test]
fn task_leaves_an_agent_that_is_silent_for_half_of_the_time_limit() {
    for (timeout_ms, silence) in [(60_000, 30), (6_000, 5)] {
        let node = Node::with_agent(CAPABLE);
        node.begin("API.AGENT.INVOKE", json!({"capability": "c", "timeout_ms": timeout_ms}));

        // A restart counts as a sign of life.
        let node = node.crash_and_restart();
        jump(secs(silence - 2));
        node.register("b", CAPABLE);
        assert_after(secs(2), &|| node.mail_count("b") == 1);
    }
}

#[test]
fn task_stays_when_its_agent_returns_before_another_one_is_free() {
    let node = Node::with_agent(SOON_OFFLINE);
    submit_for_capability(&node);
    jump(secs(2));

    node.ok("API.AGENT.HEARTBEAT.a", "");
    assert_eq!(node.stored_ids("agent.a"), [0]);
    assert_eq!(node.agent("a")["active_tasks"], 1);
}

#[test]
fn task_of_a_deregistered_agent_goes_to_the_next_one_that_registers() {
    let node = Node::with_agent(CAPABLE);
    let id = submit_for_capability(&node);
    node.ok("API.AGENT.DEREGISTER.a", "");
    jump(secs(2));

    node.register("b", CAPABLE);
    assert_eq!(node.take("b")["task_id"], id);
}

#[test]
fn conversation_keeps_its_order_across_a_question_and_a_crash() {
    let submit = |node: &Node, input| node.submit("a", json!({"context_id": "c", "input": input}));
    let node = Node::with_agent("");
    let ids = [0, 1, 2, 3].map(|input| submit(&node, input));
    assert_eq!(node.serve("a", QUESTION)["input"], 0);
    assert_eq!(node.serve("a", r#"{"release": true}"#)["input"], 1);
    node.answer(&ids[0]);
    node.ok(format!("API.TASK.CANCEL.{}", ids[2]), "");

    let node = node.crash_and_restart();
    submit(&node, 4);
    assert_eq!(serve_in_turn(&node), [1, 0, 3, 4]);
}

#[test]
fn conversation_applies_to_one_user_and_receiver() {
    let node = Node::with_agent("");
    node.register("b", "");
    for (agent, context) in [("a", "c"), ("b", "c"), ("a", "d"), ("a", ""), ("a", "")] {
        node.submit(agent, json!({"context_id": context}));
    }
    node.user("eve", &["allow publish agent a"]).submit("a", r#"{"context_id": "c"}"#);

    assert_eq!([node.mail_count("a"), node.mail_count("b")], [5, 1]);
}
