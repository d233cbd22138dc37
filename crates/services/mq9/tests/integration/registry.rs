//! The registration, liveness and discovery of agents.

use std::sync::Arc;

use agent_search::{EmbedError, Embedder};

use crate::harness::*;

const CARD: &str = r#"{"name": "Route Planner", "description": "Plans trips",
    "capabilities": {"streaming": true},
    "skills": [{"id": "routes", "description": "Avoids jams", "tags": ["maps", "routes"],
                "examples": ["To Rome"]}]}"#;

#[track_caller]
fn discover(client: &Client, query: &str) -> Vec<Value> {
    column(&client.ok("API.AGENT.DISCOVER", query)["agents"], "name")
}

fn is_offline(client: &Client) -> bool {
    client.agent("a")["status"] == "offline"
}

#[test]
fn last_registration_survives_a_crash_and_is_offline() {
    let node = Node::with_agent(r#"{"description": "old"}"#);
    let fields = r#"{"description": "new", "type": "llm", "capabilities": ["c"], "model": "m",
        "max_concurrency": 4, "metadata": {"team": "docs"}}"#;
    assert_eq!(node.register("a", fields)["status"], "online");

    let node = node.crash_and_restart();
    assert_has(&node.agent("a"), fields);
    assert_has(&node.agent("a"), r#"{"error": "", "status": "offline", "mailbox": "agent.a"}"#);
    assert_has(&node.info("agent.a"), r#"{"owner": "root", "expires_ms": null, "public": false}"#);
}

#[test]
fn deregistration_durably_removes_all_versions_and_keeps_the_mailbox() {
    let node = Node::with_agent("");
    node.register("a", r#"{"description": "new"}"#);
    node.ok("API.AGENT.DEREGISTER.a", "");
    assert_eq!(node.tenant().agents.stats().agents, 0);

    let node = node.crash_and_restart();
    assert_eq!(node.code("API.AGENT.STATUS.a", ""), 404);
    assert_eq!(node.mail_count("a"), 0);
}

#[test]
fn card_is_accepted_in_each_form() {
    let node = Node::start();
    let whole = with(parse(CARD), r#"{"max_concurrency": 2, "metadata": 1, "mailbox": ""}"#);
    for document in [whole, json!({"agent_card": parse(CARD)}), json!({"payload": CARD})] {
        let agent = node.ok("AGENT.REGISTER", document);
        assert_has(&agent, r#"{"description": "Plans trips", "capabilities": ["maps", "routes"]}"#);
        assert_eq!(node.ok("API.AGENT.INFO.Route-Planner", "")["agent_card"], parse(CARD));
    }
    node.ok("AGENT.UNREGISTER", r#"{"name": "Route Planner"}"#);
}

#[test]
fn info_has_a_card_and_the_registered_fields_that_are_not_reserved() {
    let node = Node::with_agent(
        r#"{"payload": "text", "capabilities": ["c"], "team": "x", "owner": "eve", "error": "e",
            "code": 500, "score": 9}"#,
    );
    let info = node.ok("API.AGENT.INFO.a", "");
    assert_has(
        &info,
        r#"{"description": "text", "agent_info": "text", "agent_id": "a", "team": "x",
            "owner": "root", "error": "", "score": null}"#,
    );
    assert_eq!(column(&info["agent_card"]["skills"], "id"), ["c"]);
}

#[test]
fn version_2_finds_an_agent_by_its_mailbox() {
    let node = Node::with_agent(r#"{"mailbox": "own"}"#);
    node.ok("AGENT.REPORT", r#"{"name": "", "mailbox": "own", "report_info": "idle"}"#);
    node.ok("API.AGENT.HEARTBEAT.a", "");
    assert_eq!(node.ok("AGENT.DISCOVER", "")["agents"][0]["report_info"], "idle");

    for code in [OK, 404] {
        assert_eq!(node.code("AGENT.UNREGISTER", r#"{"mailbox": "own"}"#), code);
    }
}

#[test]
fn invalid_registrations_are_rejected() {
    let node = Node::start();
    let capabilities = |count| {
        let all: Vec<_> = (0..count).map(|number| format!("c{number}")).collect();
        json!({"capabilities": all}).to_string()
    };
    node.register("a", &capabilities(128));
    node.register(&"翻".repeat(40), "");

    for fields in [
        r#"{"name": ""}"#,
        r#"{"name": "a/b", "mailbox": "box"}"#,
        r#"{"name": "tool.x"}"#,
        r#"{"name": "pipeline.x"}"#,
        r#"{"max_concurrency": 0}"#,
        r#"{"max_deliveries": 0}"#,
        r#"{"heartbeat_timeout_ms": 0}"#,
        r#"{"timeout_ms": 0}"#,
        r#"{"capabilities": [1]}"#,
        r#"{"capabilities": {}}"#,
        &capabilities(129),
        &json!({"name": "翻".repeat(40) + "x"}).to_string(),
        &json!({"x": "1".repeat(4001)}).to_string(),
        &json!({"x": vec![json!({"a": 1}); 1000]}).to_string(),
    ] {
        let document = with(json!({"name": "a"}), fields);
        assert_eq!(node.code("API.AGENT.REGISTER", document), 400, "{fields:.60}");
    }
}

#[test]
fn agent_is_offline_after_its_own_or_the_default_timeout() {
    for (fields, seconds) in [("", 90), (r#"{"heartbeat_timeout_ms": 2000}"#, 2)] {
        let node = Node::with_agent(fields);
        assert_eq!(node.service.agent_metrics().1[0].online, 1);

        assert_after(secs(seconds), &|| is_offline(&node));
        assert_eq!(node.service.agent_metrics().1[0].online, 0);
    }
}

#[test]
fn each_sign_of_life_brings_an_agent_online() {
    let node = Node::with_agent(r#"{"heartbeat_timeout_ms": 1000}"#);
    node.submit("a", "");
    let task = node.take("a");

    for (operation, body) in [
        ("API.AGENT.HEARTBEAT.a", ""),
        ("API.AGENT.REGISTER", r#"{"name": "a", "heartbeat_timeout_ms": 1000}"#),
        ("MSG.FETCH.agent.a", r#"{"config": {"max_wait_ms": 0}}"#),
        ("MSG.ACK.agent.a", r#"{"group_name": "g", "msg_id": 0}"#),
        (reply_to(&task), HEARTBEAT),
    ] {
        jump(secs(1));
        assert!(is_offline(&node));

        node.ok(operation, body);
        assert_has(&node.agent("a"), r#"{"status": "online", "uptime_seconds": 0}"#);
    }
}

#[test]
fn waiting_fetch_counts_until_it_ends_or_its_connection_closes() {
    let node = Node::with_agent(r#"{"heartbeat_timeout_ms": 1000}"#);
    let worker = node.log_in("root");
    worker.begin_fetch("agent.a", r#"{"max_wait_ms": 5000}"#);
    jump(secs(5));
    assert_after(secs(1), &|| is_offline(&node));

    worker.begin_fetch("agent.a", r#"{"max_wait_ms": 60000}"#);
    jump(secs(5));
    assert!(!is_offline(&node));

    worker.close();
    assert!(is_offline(&node));
}

#[test]
fn agent_is_offline_and_gets_no_tasks_without_its_mailbox() {
    let node = Node::start();
    node.create("agent.a", r#"{"ttl": 2}"#);
    node.register("a", r#"{"capabilities": ["c"]}"#);
    assert_after(secs(2), &|| is_offline(&node));
    assert_eq!(node.code("API.AGENT.INVOKE", r#"{"capability": "c"}"#), 404);

    node.create("agent.a", "");
    assert!(!is_offline(&node));
    node.ok("MAILBOX.REMOVE.agent.a", "");
    assert!(is_offline(&node));
}

#[test]
fn status_counts_the_results_across_an_update() {
    let node = Node::with_agent("");
    for (seconds, reply) in [(1, OUTPUT), (3, ERROR)] {
        node.submit("a", "");
        jump(secs(seconds));
        node.serve("a", reply);
    }
    assert_has(
        &node.register("a", r#"{"description": "new"}"#),
        r#"{"total_processed": 2, "avg_latency_ms": 2000, "uptime_seconds": 4}"#,
    );
}

#[test]
fn discovery_applies_its_filters_and_pages() {
    let node = Node::with_agent(r#"{"capabilities": ["z", "y", "c"], "heartbeat_timeout_ms": 1}"#);
    node.register("b", r#"{"capabilities": ["c"], "description": "Translates documents"}"#);
    node.ok("AGENT.REGISTER", CARD);
    node.ok("API.TOOL.REGISTER", r#"{"name": "t"}"#);
    jump(ms(1));

    for (query, expected) in [
        (r#"{"limit": 100, "text": " "}"#, &["Route-Planner", "a", "b"][..]),
        (r#"{"limit": 2, "page": 2}"#, &["b"]),
        (r#"{"capability": "c"}"#, &["a", "b"]),
        (r#"{"capability": "c", "online": true}"#, &["b"]),
        (r#"{"online": false}"#, &["a"]),
        (r#"{"text": "translation"}"#, &["b"]),
        (r#"{"text": "translation", "online": false}"#, &[]),
        (r#"{"text": "jam"}"#, &["Route-Planner"]),
        (r#"{"text": "Rome"}"#, &["Route-Planner"]),
        (r#"{"text": "maps"}"#, &["Route-Planner"]),
    ] {
        assert_eq!(discover(&node, query), expected, "{query}");
    }
    assert_has(&node.ok("API.AGENT.LIST", r#"{"limit": 1}"#), r#"{"total": 3, "mode": "list"}"#);
}

#[test]
fn list_continues_after_a_name() {
    let node = Node::with_agent("");
    node.register("b", "");
    node.register("c", "");

    let agents = node.tenant().agents;
    let root = node.caller("root");
    let found = agents.list(&root, "a", |name| name != "c");
    assert_eq!(Vec::from_iter(found.map(|agent| agent.name)), ["b"]);
}

/// A model whose dimensions are weather and food. It fails for other texts.
#[derive(Debug)]
struct TwoTopics;

impl Embedder for TwoTopics {
    fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>, EmbedError> {
        let embed = |text: &&str| match text.split_whitespace().last() {
            Some("rain" | "umbrella") => Ok(vec![1.0, 0.0]),
            Some("recipes") => Ok(vec![0.0, 1.0]),
            _ => Err(EmbedError("unknown topic".into())),
        };
        texts.iter().map(embed).collect()
    }
}

#[test]
fn semantic_search_ranks_by_meaning_and_overrides_the_text() {
    let node = Node::configured(&|it| it.agents.embedder = Some(Arc::new(TwoTopics)));
    node.register("chef", r#"{"description": "Suggests recipes"}"#);
    node.register("weather", r#"{"description": "Forecasts rain"}"#);

    let reply = node.ok("AGENT.DISCOVER", r#"{"semantic": "umbrella", "text": "recipes"}"#);
    assert_has(&reply, r#"{"mode": "semantic", "fallback": null}"#);
    assert_eq!(column(&reply["agents"], "name"), ["weather", "chef"]);
    assert_eq!(reply["agents"][0]["score"], 1.0);
}

#[test]
fn semantic_search_uses_full_text_when_the_model_fails_or_is_missing() {
    let with_model = Node::configured(&|it| it.agents.embedder = Some(Arc::new(TwoTopics)));
    for (node, reason) in [(with_model, "unknown topic"), (Node::start(), "no embedding model")] {
        node.register("chef", r#"{"description": "Suggests recipes"}"#);

        let reply = node.ok("AGENT.DISCOVER", r#"{"semantic": "a recipe"}"#);
        assert_has(&reply, r#"{"mode": "text", "total": 1}"#);
        assert!(text(&reply["fallback"]).starts_with(reason), "{reply}");
        assert_eq!(node.settings.agents.metrics.search_fallbacks.get(), 1);
    }
}
