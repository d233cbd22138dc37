//! Decides whether one JSON schema accepts every document that another accepts.
//!
//! The check is conservative: a keyword that it cannot compare must be unchanged. As in Confluent's
//! registry, a new required property is compatible if it has a default.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::format::Steps;
use crate::json::JsonSchema;

const LOWER_BOUNDS: [&str; 5] =
    ["minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties"];
const UPPER_BOUNDS: [&str; 5] =
    ["maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties"];
/// The keywords that the writer must have with the same value, if the reader has them.
const UNCHANGED: [&str; 19] = [
    "pattern",
    "multipleOf",
    "uniqueItems",
    "not",
    "if",
    "then",
    "else",
    "contains",
    "minContains",
    "maxContains",
    "patternProperties",
    "propertyNames",
    "dependencies",
    "dependentRequired",
    "dependentSchemas",
    "prefixItems",
    "additionalItems",
    "unevaluatedItems",
    "unevaluatedProperties",
];

/// Checks that `reader` accepts all documents of `writer`.
pub(crate) fn check(reader: &JsonSchema, writer: &JsonSchema) -> Result<(), String> {
    let (assumed, steps) = (Vec::new(), Steps::for_comparison());
    Comparison { reader, writer, assumed, steps }.accepts(reader.root(), writer.root(), 0)
}

struct Comparison<'a> {
    reader: &'a JsonSchema,
    writer: &'a JsonSchema,
    /// The pairs of schemas that are being compared further up, after a `$ref`.
    assumed: Vec<(&'a Value, &'a Value)>,
    steps: Steps,
}

/// Returns the elements of a list, or a single value as the only element.
fn list(value: &Value) -> &[Value] {
    match value.as_array() {
        Some(all) => all,
        None if value.is_null() => &[],
        None => std::slice::from_ref(value),
    }
}

fn alternatives(schema: &Value) -> Option<&Vec<Value>> {
    schema["anyOf"].as_array().or(schema["oneOf"].as_array())
}

/// Returns the allowed values as text, if the schema lists them.
fn allowed_values(schema: &Value) -> Option<BTreeSet<String>> {
    let listed = schema["enum"].as_array().map(Vec::as_slice);
    let listed = schema.get("const").map(std::slice::from_ref).or(listed)?;
    Some(listed.iter().map(Value::to_string).collect())
}

/// Compares the keywords that have no schemas as their values.
fn check_assertions(reader: &Value, writer: &Value) -> Result<(), String> {
    let (types, written) = (list(&reader["type"]), list(&writer["type"]));
    let has_type = |kind: &Value| {
        types.contains(kind) || (kind == "integer" && types.iter().any(|it| it == "number"))
    };
    if !types.is_empty() && (written.is_empty() || !written.iter().all(has_type)) {
        return Err("the type was changed or narrowed".to_owned());
    }
    if let Some(values) = allowed_values(reader)
        && !allowed_values(writer).is_some_and(|written| written.is_subset(&values))
    {
        return Err("the allowed values were narrowed".to_owned());
    }
    let is_narrower =
        |keyword: &str, sign: f64| match (reader[keyword].as_f64(), writer[keyword].as_f64()) {
            (Some(new), Some(old)) => sign * new > sign * old,
            _ => reader.get(keyword).is_some_and(|new| *new != writer[keyword]),
        };
    let narrowed = LOWER_BOUNDS.iter().find(|keyword| is_narrower(keyword, 1.0));
    let narrowed =
        narrowed.or_else(|| UPPER_BOUNDS.iter().find(|keyword| is_narrower(keyword, -1.0)));
    let is_changed =
        |keyword: &&&str| reader.get(**keyword).is_some_and(|new| *new != writer[**keyword]);
    if let Some(keyword) = narrowed.or_else(|| UNCHANGED.iter().find(is_changed)) {
        return Err(format!("{keyword} was added or narrowed"));
    }
    let required: BTreeSet<&str> =
        list(&writer["required"]).iter().filter_map(Value::as_str).collect();
    let is_new = |name: &&str| {
        !required.contains(name) && reader["properties"][*name].get("default").is_none()
    };
    let added = list(&reader["required"]).iter().filter_map(Value::as_str).find(is_new);
    added.map_or(Ok(()), |name| Err(format!("property {name} became required without a default")))
}

impl<'a> Comparison<'a> {
    /// Compares two schemas. A missing schema, which is `null`, accepts everything.
    fn accepts(
        &mut self,
        reader: &'a Value,
        writer: &'a Value,
        depth: usize,
    ) -> Result<(), String> {
        let listed = |schema: &Value| list(&schema["enum"]).len() + list(&schema["required"]).len();
        self.steps.take(1 + listed(reader) + listed(writer), depth)?;
        let depth = depth + 1;
        if *writer == false || *reader == true || reader.is_null() {
            return Ok(());
        } else if *reader == false {
            return Err("the reader does not allow it".to_owned());
        } else if reader.is_array() || writer.is_array() {
            return (reader == writer)
                .then_some(())
                .ok_or_else(|| "the items were changed".to_owned());
        }
        let targets = (self.reader.target(reader)?, self.writer.target(writer)?);
        if targets.0.is_some() || targets.1.is_some() {
            let pair = (targets.0.unwrap_or(reader), targets.1.unwrap_or(writer));
            if self
                .assumed
                .iter()
                .any(|known| std::ptr::eq(known.0, pair.0) && std::ptr::eq(known.1, pair.1))
            {
                return Ok(());
            }
            self.assumed.push(pair);
            let result = self.accepts(pair.0, pair.1, depth);
            self.assumed.pop();
            return result;
        }
        let whole = self.accepts_keywords(reader, writer, depth);
        // A writer is also accepted if all its alternatives are, or one of its parts.
        let mut accepts = |schema: &'a Value| self.accepts(reader, schema, depth).is_ok();
        if whole.is_err()
            && (alternatives(writer).is_some_and(|all| all.iter().all(&mut accepts))
                || list(&writer["allOf"]).iter().any(&mut accepts))
        {
            return Ok(());
        }
        whole
    }

    fn accepts_keywords(
        &mut self,
        reader: &'a Value,
        writer: &'a Value,
        depth: usize,
    ) -> Result<(), String> {
        check_assertions(reader, writer)?;
        list(&reader["allOf"]).iter().try_for_each(|part| self.accepts(part, writer, depth))?;
        if let Some(all) = alternatives(reader) {
            let written = alternatives(writer).map_or(std::slice::from_ref(writer), Vec::as_slice);
            // A document that satisfies two alternatives of a `oneOf` is invalid.
            let is_exclusive = reader["anyOf"].is_null() && reader["oneOf"] != writer["oneOf"];
            for old in written {
                let mut accepting = all.iter().filter(|new| self.accepts(new, old, depth).is_ok());
                if accepting.next().is_none() {
                    return Err("no alternative of the reader accepts the writer's".to_owned());
                } else if is_exclusive && accepting.next().is_some() {
                    return Err("two alternatives of oneOf accept the same data".to_owned());
                }
            }
        }
        let names = |schema: &'a Value| {
            schema["properties"].as_object().into_iter().flat_map(|map| map.keys())
        };
        for name in names(reader).chain(names(writer)).collect::<BTreeSet<_>>() {
            let schema = |schema: &'a Value| {
                schema["properties"].get(name).unwrap_or(&schema["additionalProperties"])
            };
            let result = self.accepts(schema(reader), schema(writer), depth);
            result.map_err(|reason| format!("property {name}: {reason}"))?;
        }
        ["additionalProperties", "items"].into_iter().try_for_each(|keyword| {
            let result = self.accepts(&reader[keyword], &writer[keyword], depth);
            result.map_err(|reason| format!("{keyword}: {reason}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(reader: &str, writer: &str) -> bool {
        check(&JsonSchema::parse(reader, &[]).unwrap(), &JsonSchema::parse(writer, &[]).unwrap())
            .is_ok()
    }

    #[test]
    fn json_property_can_be_added_only_to_a_closed_object() {
        let new = r#"{"properties":{"a":{"type":"string"}},"additionalProperties":false}"#;
        assert!(accepts(new, r#"{"additionalProperties":false}"#));
        assert!(!accepts(r#"{"properties":{"a":{"type":"string"}}}"#, "{}"));
    }

    #[test]
    fn json_types_and_bounds_can_only_widen() {
        let (wide, narrow) =
            (r#"{"type":"number","maximum":9}"#, r#"{"type":"integer","maximum":5}"#);
        assert!(accepts(wide, narrow) && !accepts(narrow, wide));
        let tree = r##"{"type":"array","items":{"$ref":"#"}}"##;
        assert!(accepts(tree, tree));
    }

    #[test]
    fn json_one_of_must_not_accept_old_data_twice() {
        let old = r#"{"type":"integer"}"#;
        let overlapping = r#"{"oneOf":[{"type":"integer"},{"type":"number"}]}"#;
        assert!(accepts(r#"{"oneOf":[{"type":"integer"},{"type":"string"}]}"#, old));
        assert!(!accepts(overlapping, old) && accepts(overlapping, overlapping));
    }
}
