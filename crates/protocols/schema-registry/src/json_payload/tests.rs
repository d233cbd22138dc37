//! Compares the checks of JSON payloads with the library, and tests their limits.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::*;
use crate::json_rules::TYPES;

fn run(schema: &Value, payload: &Value) -> Result<(), String> {
    let (rules, payload) = (JsonRules::new(&schema.to_string(), &[])?, payload.to_string());
    check(&rules, payload.as_bytes(), &mut Steps::for_payload(payload.len()))
}

fn names() -> impl Strategy<Value = &'static str> + Clone {
    select(&["a", "b", "ab"][..])
}

fn values() -> BoxedStrategy<Value> {
    let leaves = json!([null, true, 0, 1, 1.0, 1.5, 2, 1e40, "", "a", "ab", "éb", "1.2.3.4"]);
    let tree = select(leaves.as_array().unwrap().clone()).prop_recursive(2, 16, 3, |inner| {
        let array = vec(inner.clone(), 0..4).prop_map(Value::from);
        prop_oneof![array, btree_map(names(), inner, 0..4).prop_map(|members| json!(members))]
    });
    tree.boxed()
}

/// Generates one of the keywords, which are separated by spaces, with a value.
fn keyword<S>(keywords: &'static str, value: S) -> BoxedStrategy<(&'static str, Value)>
where
    S: Strategy<Value: serde::Serialize> + 'static,
{
    (select(keywords.split(' ').collect::<Vec<_>>()), value.prop_map(|value| json!(value))).boxed()
}

fn schemas(depth: usize) -> BoxedStrategy<Value> {
    let assertion = prop_oneof![
        keyword("type", proptest::sample::subsequence(&TYPES[..], 1..6)),
        keyword("const", values()),
        keyword("enum", vec(values(), 1..4)),
        keyword("minimum maximum exclusiveMinimum exclusiveMaximum multipleOf", 1..3),
        keyword("minLength maxLength minItems maxItems minProperties maxProperties", 0..3),
        keyword("pattern", select(&["^a", "b$", "^.b", r"^\d(\.\d)+$", "^(|a|ab)$"][..])),
        keyword("format", select(&["ipv4", "unknown"][..])),
        keyword("uniqueItems", any::<bool>()),
        keyword("required", [names()]),
        keyword("dependencies dependentRequired", btree_map(names(), [names()], 1)),
    ];
    if depth == 0 {
        return vec(assertion, 0..2).prop_map(Value::from_iter).boxed();
    }
    let inner = schemas(depth - 1);
    let inner = prop_oneof![12 => inner, 1 => Just(json!(false)), 1 => Just(json!({ "$ref": "#/definitions/a~1b" }))].boxed();
    let single = prop_oneof![
        assertion,
        keyword("items not propertyNames additionalProperties", inner.clone()),
        keyword("unevaluatedItems unevaluatedProperties", inner.clone()),
        keyword("allOf anyOf oneOf", vec(inner.clone(), 1..3)),
        keyword(
            "properties patternProperties dependentSchemas",
            btree_map(names(), inner.clone(), 1..3)
        ),
    ];
    let group = prop_oneof![
        6 => vec![single],
        1 => vec![keyword("if", inner.clone()), keyword("then else", inner.clone())],
        1 => vec![keyword("contains", inner.clone()), keyword("minContains maxContains", 0..3)],
        1 => vec![keyword("items prefixItems", [inner.clone()]), keyword("additionalItems", inner)],
    ];
    vec(group, 1..4).prop_map(|groups| groups.into_iter().flatten().collect()).boxed()
}

proptest! {
    #[test]
    fn json_verdict_equals_that_of_the_library(
        mut schema in prop_oneof![schemas(0), schemas(1), schemas(2)],
        draft in select(&["draft-04", "draft-06", "draft-07", "draft/2019-09", "draft/2020-12"][..]),
        payloads in vec(values(), 30),
    ) {
        schema["$schema"] = format!("http://json-schema.org/{draft}/schema#").into();
        schema["definitions"] = json!({ "a/b": { "properties": { "a": { "type": "integer" } } } });
        let (mut compiler, mut compiled) = (boon::Compiler::new(), boon::Schemas::new());
        compiler.add_resource("test:///", schema.clone()).unwrap();
        let index = compiler.compile("test:///", &mut compiled);
        prop_assume!(index.is_ok());
        let index = index.unwrap();
        for payload in payloads {
            let expected = compiled.validate(&payload, index).is_ok();
            prop_assert_eq!(run(&schema, &payload).is_ok(), expected, "{} {}", schema, payload);
        }
    }
}

#[test]
fn json_violation_names_the_property_and_the_keyword() {
    let schema = json!({ "properties": { "id": { "minimum": 1, "exclusiveMinimum": true } } });
    assert_eq!(run(&schema, &json!({ "id": 1 })).unwrap_err(), "property id violates `minimum`");
}

#[test]
fn json_reference_leads_into_another_schema() {
    let imports = [("n.json", r##"{"$ref":"#/$defs/n","$defs":{"n":{"type":"number"}}}"##)];
    let rules = JsonRules::new(r#"{"items":{"$ref":"n.json"}}"#, &imports).unwrap();
    let is_valid = |payload: &[u8]| check(&rules, payload, &mut Steps::for_payload(0)).is_ok();
    assert!(is_valid(b"[1,2]") && !is_valid(b"[1,\"x\"]"));
}

#[test]
fn json_check_with_too_much_work_is_stopped_even_inside_not() {
    let level =
        |n: u32| json!({ "allOf": vec![json!({ "$ref": format!("#/levels/{}", n + 1) }); 2] });
    let levels: Vec<_> = (0..25).map(level).chain([json!(true)]).collect();
    let cases = [
        (json!({ "$ref": "#/levels/0" }), json!(1)),
        (json!({ "$ref": "#" }), json!(1)),
        (json!({ "pattern": "a[ab]{2000}c" }), json!("a".repeat(3_000))),
        (json!({ "format": "regex" }), json!(r"\d".repeat(1_000))),
        (json!({ "allOf": vec![json!({ "uniqueItems": true }); 100] }), (0..1_000).collect()),
    ];
    for (schema, payload) in cases {
        let error = run(&json!({ "not": schema, "levels": levels }), &payload).unwrap_err();
        assert!(error.contains("too complex"), "{schema}: {error}");
    }
}
