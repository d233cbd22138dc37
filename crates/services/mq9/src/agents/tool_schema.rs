//! Checks the JSON Schema of a tool's arguments, and converts that of an agent's input to one.
//!
//! An MCP client rejects the whole list of tools if one schema has the wrong form, and so do the APIs
//! of language models. The check covers the form of the keywords of JSON Schema draft 7 and 2020-12.
//! Nothing is compiled, so its time is linear in the size of the schema.

use std::collections::HashSet;

use admin_api::{RawJson, RawObject};
use serde_json::Value;

use super::environment::invalid;
use crate::error::Result;

/// Maximum nesting of a tool's schema. Common JSON parsers reject a message with more than 64 levels.
const DEPTH_MAX: usize = 50;
const TYPES: [&str; 7] = ["array", "boolean", "integer", "null", "number", "object", "string"];

/// A JSON pointer to a wrong value, and the form that it must have.
type Mistake = (String, &'static str);
type Checked = std::result::Result<(), Mistake>;

/// Checks that MCP clients can read a schema.
///
/// # Errors
///
/// Fails with the location of the first mistake.
pub(super) fn check_tool_schema(schema: &RawJson) -> Result<()> {
    if schema.depth() > DEPTH_MAX {
        let message = format!("the schema of the tool is nested more than {DEPTH_MAX} levels deep");
        return Err(invalid(message));
    }
    let root: Value = serde_json::from_str(schema.get())
        .map_err(|error| invalid(format!("cannot read the schema of the tool: {error}")))?;
    let fields = schema.fields().unwrap_or_default();
    check_root(&fields).and_then(|()| check_schema(&root, &root)).map_err(|(pointer, form)| {
        invalid(format!("in the schema of the tool, {pointer} must be {form}"))
    })
}

/// Checks that MCP clients can read the tool that stands for an agent with this input.
pub(super) fn check_agent_schema(input: &RawJson) -> Result<()> {
    if !input.get().starts_with('{') {
        return Err(invalid("input_schema must be a JSON Schema in the form of an object"));
    }
    let checked = check_tool_schema(&RawJson::of(&agent_arguments_schema(input)));
    checked.map_err(|error| invalid(format!("input_schema is invalid as an MCP tool: {error}")))
}

/// Returns the schema of an object whose field `input` has the schema of an agent's input.
///
/// The definitions move to the new root, where the APIs of models expect them.
pub fn agent_arguments_schema(input: &RawJson) -> RawObject {
    let mut input: RawObject =
        serde_json::from_str(&move_pointers(input.get())).unwrap_or_default();
    // With an id, the pointers would be relative to the input again.
    input.remove("$id");

    let mut root = RawObject::new();
    for keyword in ["$schema", "$defs", "definitions"] {
        root.extend(input.remove_entry(keyword));
    }
    let properties = RawObject::from([("input".to_owned(), RawJson::of(&input))]);
    root.insert("type".to_owned(), RawJson::of("object"));
    root.insert("properties".to_owned(), RawJson::of(&properties));
    root.insert("required".to_owned(), RawJson::of(&["input"]));
    root
}

/// Makes each `$ref` that points outside the definitions start at the field `input`. It edits the
/// text, so that numbers keep their digits.
fn move_pointers(schema: &str) -> String {
    const KEY: &str = r#""$ref""#;

    let mut pieces = schema.split(KEY);
    let mut moved = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        moved.push_str(KEY);
        let value = piece.trim_start().strip_prefix(':').unwrap_or_default().trim_start();
        match value.strip_prefix("\"#") {
            Some(rest) if !rest.starts_with("/$defs/") && !rest.starts_with("/definitions/") => {
                moved.push_str(":\"#/properties/input");
                moved.push_str(rest);
            }
            Some(_) | None => moved.push_str(piece),
        }
    }
    moved
}

/// Checks the fields that MCP itself defines, in the text that clients get.
fn check_root(root: &RawObject) -> Checked {
    let is_object =
        root.get("type").and_then(RawJson::parse::<String>).as_deref() == Some("object");
    require(is_object, "\"object\"").map_err(below("type"))?;
    for (keyword, first, form) in [("$schema", '"', "a string"), ("properties", '{', "an object")] {
        let is_valid = root.get(keyword).is_none_or(|value| value.get().starts_with(first));
        require(is_valid, form).map_err(below(keyword))?;
    }
    let has_names = root.get("required").is_none_or(|names| names.parse::<Vec<String>>().is_some());
    require(has_names, "an array of names").map_err(below("required"))?;
    for (name, schema) in root.get("properties").and_then(RawJson::fields).unwrap_or_default() {
        let checked = require(schema.get().starts_with('{'), "an object; {} allows any value");
        checked.map_err(below(name)).map_err(below("properties"))?;
    }
    Ok(())
}

fn require(is_valid: bool, form: &'static str) -> Checked {
    if is_valid { Ok(()) } else { Err((String::new(), form)) }
}

/// Returns a function that prepends a token to the pointer of a mistake.
fn below(token: impl std::fmt::Display) -> impl FnOnce(Mistake) -> Mistake {
    move |(pointer, form)| (format!("/{token}{pointer}"), form)
}

fn check_schema(root: &Value, schema: &Value) -> Checked {
    require(schema.is_object() || schema.is_boolean(), "a schema")?;
    let mut keywords = schema.as_object().into_iter().flatten();
    keywords.try_for_each(|(name, value)| check_keyword(root, name, value).map_err(below(name)))
}

/// Checks the value of one keyword, and the schemas in it. Unknown keywords are allowed.
fn check_keyword(root: &Value, keyword: &str, value: &Value) -> Checked {
    let is_type = |name: &Value| name.as_str().is_some_and(|name| TYPES.contains(&name));
    match keyword {
        "properties" | "patternProperties" | "dependentSchemas" | "$defs" | "definitions" => {
            require(value.is_object(), "an object")?;
            let mut schemas = value.as_object().into_iter().flatten();
            schemas.try_for_each(|(name, schema)| check_schema(root, schema).map_err(below(name)))
        }
        "items" if !value.is_array() => check_schema(root, value),
        "allOf" | "anyOf" | "oneOf" | "prefixItems" | "items" => {
            require(value.get(0).is_some(), "an array of at least one schema")?;
            let mut schemas = value.as_array().into_iter().flatten().enumerate();
            schemas.try_for_each(|(index, schema)| check_schema(root, schema).map_err(below(index)))
        }
        "not"
        | "if"
        | "then"
        | "else"
        | "contains"
        | "propertyNames"
        | "additionalItems"
        | "additionalProperties"
        | "unevaluatedItems"
        | "unevaluatedProperties" => check_schema(root, value),

        "type" => require(
            is_type(value) || (value.get(0).is_some() && is_set_of(value, is_type)),
            "array, boolean, integer, null, number, object, string, or an array of these",
        ),
        "required" => require(is_set_of(value, Value::is_string), "an array of different names"),
        // A client must not be made to fetch a document.
        "$ref" | "$dynamicRef" => {
            let pointer = value.as_str().and_then(|target| target.strip_prefix('#'));
            let target = pointer.and_then(|pointer| root.pointer(pointer));
            require(
                target.is_some_and(|target| target.is_object() || target.is_boolean()),
                "a pointer to a part of this schema, such as #/$defs/name",
            )
        }

        "$schema" | "$id" | "$comment" | "title" | "description" | "format" | "pattern" => {
            require(value.is_string(), "a string")
        }
        "enum" | "examples" => require(value.is_array(), "an array"),
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => {
            require(value.is_number(), "a number")
        }
        "minLength" | "maxLength" | "minItems" | "maxItems" | "minContains" | "maxContains"
        | "minProperties" | "maxProperties" => require(value.is_u64(), "a non-negative integer"),
        "uniqueItems" | "deprecated" | "readOnly" | "writeOnly" => {
            require(value.is_boolean(), "true or false")
        }
        _ => Ok(()),
    }
}

/// Returns `true` for an array of different strings that all meet a condition.
fn is_set_of(value: &Value, is_member: impl Fn(&Value) -> bool) -> bool {
    let mut seen = HashSet::new();
    let is_new_member = |item: &Value| is_member(item) && seen.insert(item.to_string());
    value.as_array().is_some_and(|items| items.iter().all(is_new_member))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pointers_of_an_input_keep_their_targets_among_the_arguments() {
        let items = |root: &str| json!([{"$ref": root}, {"$ref": "#/$defs/leaf"}]);
        let input =
            RawJson::from(json!({"$id": "tree", "$defs": {"leaf": {}}, "anyOf": items("#")}));
        let expected = json!({
            "$defs": {"leaf": {}},
            "type": "object",
            "properties": {"input": {"anyOf": items("#/properties/input")}},
            "required": ["input"],
        });
        assert_eq!(RawJson::of(&agent_arguments_schema(&input)).parse(), Some(expected));
        assert_eq!(check_agent_schema(&input), Ok(()));
    }

    #[test]
    fn schema_of_an_input_is_rejected_when_clients_could_not_read_it() {
        for input in [json!(true), json!({"type": "text"}), json!({"$ref": "#/$defs/missing"})] {
            assert!(check_agent_schema(&input.into()).is_err());
        }
    }
}
