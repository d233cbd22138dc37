//! Tools, their schemas and their arguments.

use crate::harness::*;

fn register(client: &Client, schema: &Value) -> Value {
    client.begin("API.TOOL.REGISTER", json!({"name": "t", "input_schema": schema})).reply()
}

#[test]
fn invocation_requires_arguments_and_adds_defaults() {
    let node = Node::start();
    let tool = r#"{"name": "t", "parameters": {"q": {"required": true}, "r": {"required": false},
        "limit": {"default": 5}, "page": {"default": 1}}}"#;
    assert_has(&node.ok("API.TOOL.REGISTER", tool)["input_schema"], r#"{"required": ["q"]}"#);
    for arguments in ["", "[]"] {
        assert_eq!(node.code("API.TOOL.INVOKE.t", arguments), 400);
    }

    let call = node.begin("API.TOOL.INVOKE.t", r#"{"q": "x", "page": 2}"#);
    let task = &node.fetch_tasks("tool.t", "")[0];
    assert_has(task, r#"{"tool": "t", "input": {"q": "x", "limit": 5, "page": 2}}"#);
    node.reply(task, OUTPUT);
    assert_eq!(call.reply()["output"], "done");
}

#[test]
fn invocation_checks_the_types_of_the_arguments() {
    let node = Node::start();
    for (kind, valid, invalid) in [
        ("string", r#""1""#, "1"),
        ("number", "1.5", r#""1""#),
        ("integer", "1.0", "1.5"),
        ("boolean", "false", "null"),
        ("array", "[]", "{}"),
        ("object", "{}", "[]"),
    ] {
        register(&node, &json!({"type": "object", "properties": {"v": {"type": kind}}}));
        for (value, code) in [(valid, OK), (invalid, 400)] {
            let body = format!(r#"{{"tool": "t", "wait": false, "input": {{"v": {value}}}}}"#);
            assert_eq!(node.code("API.AGENT.INVOKE", body), code, "{kind} {value}");
        }
    }
}

#[test]
fn tools_are_separate_from_agents() {
    let node = Node::with_agent("");
    for name in ["c", "b", "a"] {
        node.ok("API.TOOL.REGISTER", json!({"name": name}));
    }
    node.ok("API.TOOL.DEREGISTER.a", "");

    assert_eq!(node.agent("a")["name"], "a");
    assert_eq!(node.code("API.AGENT.INVOKE.tool.b", ""), 404);
    assert_eq!(column(&node.ok("API.TOOL.LIST", "")["tools"], "name"), ["b", "c"]);
    assert_eq!(column(&node.ok("API.TOOL.LIST", r#"{"after": "b"}"#)["tools"], "name"), ["c"]);
}

#[test]
fn tool_has_its_own_mailbox_capacity_and_timeout() {
    let node = Node::start();
    let tool = r#"{"name": "t", "mailbox": "box", "max_concurrency": 1, "timeout_ms": 500}"#;
    node.ok("API.TOOL.REGISTER", tool);

    let calls = [(); 2].map(|()| node.begin("API.TOOL.INVOKE.t", ""));
    assert_eq!(node.stored_ids("box"), [0]);
    node.fetch(1);
    assert_after(ms(500), &|| calls[0].is_answered());
}

#[test]
fn schema_with_valid_keywords_is_accepted() {
    let schema = parse(
        r##"{"type": "object", "required": ["a"], "additionalProperties": false, "own": 1,
            "$defs": {"n": {"type": ["integer", "null"], "minimum": -0.5}},
            "properties": {"a": {"items": {"$ref": "#/$defs/n"}, "minItems": 0},
                           "b": {"anyOf": [true, {"enum": [1]}], "items": [{}]}}}"##,
    );
    assert_eq!(register(&Node::start(), &schema)["input_schema"], schema);
}

#[test]
fn schema_is_rejected_with_the_location_of_its_mistake() {
    let node = Node::start();
    for (fields, pointer) in [
        (r#"{"type": "array"}"#, "/type"),
        (r#"{"properties": []}"#, "/properties"),
        (r#"{"properties": {"a": true}}"#, "/properties/a"),
        (r#"{"properties": {"a": {"type": "text"}}}"#, "/properties/a/type"),
        (r#"{"required": ["a", "a"]}"#, "/required"),
        (r#"{"$defs": []}"#, "/$defs"),
        (r#"{"anyOf": []}"#, "/anyOf"),
        (r#"{"oneOf": [{}, 1]}"#, "/oneOf/1"),
        (r#"{"items": {"type": []}}"#, "/items/type"),
        (r#"{"not": {"required": [1]}}"#, "/not/required"),
        (r#"{"$ref": "https://example.com/schema"}"#, "/$ref"),
        (r##"{"$ref": "#/absent"}"##, "/$ref"),
        (r##"{"$ref": "#/type"}"##, "/$ref"),
        (r#"{"title": 1}"#, "/title"),
        (r#"{"enum": 1}"#, "/enum"),
        (r#"{"minimum": "1"}"#, "/minimum"),
        (r#"{"maxLength": -1}"#, "/maxLength"),
        (r#"{"uniqueItems": 1}"#, "/uniqueItems"),
    ] {
        let reply = register(&node, &with(json!({"type": "object"}), fields));
        assert!(text(&reply["error"]).contains(&format!(" {pointer} must")), "{fields}: {reply}");
    }
}

#[test]
fn schema_has_at_most_50_levels() {
    let node = Node::start();
    for (depth, code) in [(50, OK), (51, 400)] {
        let schema = (1..depth).fold(json!({}), |inner, _| json!({"type": "object", "not": inner}));
        assert_eq!(code_of(&register(&node, &schema)), code);
    }
}
