//! Selects and compares parts of JSON text without changing it (ADR 141).
//!
//! The work is linear in the size of the text, so a client's condition needs no further limit.

use std::cmp::Ordering;
use std::fmt;

use admin_api::{RawJson, StepCondition};
use serde::Deserializer as _;
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::environment::invalid;
use super::reference::is_stored_container;
use crate::error::Result;

/// Returns the part of a value that field names and array positions lead to, or else `null`.
///
/// # Errors
///
/// Fails if the path leads into an array or object that is stored in chunks.
pub(super) fn select<'a>(mut json: &'a str, path: &[String]) -> Result<&'a str> {
    for name in path {
        if is_stored_container(json) {
            return Err(invalid(format!(
                "cannot select {name} from a large array or object, which is stored in chunks; \
                 pass the whole value, or put this part into a field next to it"
            )));
        }
        let found = serde_json::Deserializer::from_str(json).deserialize_any(Member(name));
        json = found.ok().flatten().map_or("null", RawValue::get);
    }
    Ok(json)
}

/// Finds one member of an object or array, and keeps no other.
struct Member<'a>(&'a str);

impl<'de> Visitor<'de> for Member<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A>(self, mut fields: A) -> std::result::Result<Self::Value, A::Error>
    where
        A: MapAccess<'de>,
    {
        let mut found = None;
        while let Some((name, value)) = fields.next_entry::<String, &RawValue>()? {
            if name == self.0 {
                found = Some(value);
            }
        }
        Ok(found)
    }

    fn visit_seq<A>(self, mut items: A) -> std::result::Result<Self::Value, A::Error>
    where
        A: SeqAccess<'de>,
    {
        let wanted = self.0.parse::<usize>().ok();
        let mut position = 0;
        let mut found = None;
        while let Some(item) = items.next_element::<&RawValue>()? {
            if wanted == Some(position) {
                found = Some(item);
            }
            position += 1;
        }
        Ok(found)
    }
}

/// A value that a condition can compare.
#[derive(Debug)]
enum Scalar {
    Bool(bool),
    /// A number, with its exact value if it is an integer, because long ids do not fit a float.
    Number(f64, Option<i128>),
    Text(String),
}

impl Scalar {
    fn parse(json: &str) -> Option<Self> {
        match json.trim() {
            "true" => Some(Self::Bool(true)),
            "false" => Some(Self::Bool(false)),
            text if text.starts_with('"') => serde_json::from_str(text).ok().map(Self::Text),
            text => Some(Self::Number(text.parse().ok()?, text.parse().ok())),
        }
    }

    /// Returns `None` for values of different types.
    fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(left), Self::Bool(right)) => Some(left.cmp(right)),
            (Self::Text(left), Self::Text(right)) => Some(left.cmp(right)),
            (Self::Number(_, Some(left)), Self::Number(_, Some(right))) => Some(left.cmp(right)),
            (Self::Number(left, _), Self::Number(right, _)) => left.partial_cmp(right),
            _ => None,
        }
    }
}

/// Fails unless a condition has exactly one comparison, with operands of a suitable type.
pub(super) fn validate(condition: &StepCondition) -> Result<()> {
    let StepCondition { equals, not_equals, one_of, greater_than, less_than, exists, .. } =
        condition;
    let comparisons = [
        equals.is_some(),
        not_equals.is_some(),
        one_of.is_some(),
        greater_than.is_some(),
        less_than.is_some(),
        exists.is_some(),
    ];
    if comparisons.into_iter().filter(|is_set| *is_set).count() != 1 {
        return Err(invalid(
            "a condition must have exactly one of equals, not_equals, one_of, greater_than, \
             less_than and exists; use exists to test for null",
        ));
    }

    let mut operands = equals.iter().chain(not_equals).chain(one_of.iter().flatten());
    if !operands.all(|operand| Scalar::parse(operand.get()).is_some()) {
        return Err(invalid("a condition can compare only strings, numbers and booleans"));
    }

    let is_number =
        |bound: &RawJson| matches!(Scalar::parse(bound.get()), Some(Scalar::Number(..)));
    if !greater_than.iter().chain(less_than).all(is_number) {
        return Err(invalid("greater_than and less_than must be numbers"));
    }
    Ok(())
}

/// Returns `true` if a condition holds for the value with this JSON text.
pub(super) fn holds(condition: &StepCondition, json: &str) -> bool {
    let StepCondition { equals, not_equals, one_of, greater_than, less_than, exists, .. } =
        condition;
    let value = Scalar::parse(json);
    let order = |operand: &RawJson| value.as_ref()?.compare(&Scalar::parse(operand.get())?);
    let is_equal = |operand: &RawJson| order(operand) == Some(Ordering::Equal);
    equals.iter().all(is_equal)
        && !not_equals.iter().any(is_equal)
        && one_of.iter().all(|operands| operands.iter().any(is_equal))
        && greater_than.iter().all(|bound| order(bound) == Some(Ordering::Greater))
        && less_than.iter().all(|bound| order(bound) == Some(Ordering::Less))
        && exists.is_none_or(|expected| expected == (json.trim() != "null"))
}

#[cfg(test)]
mod tests {
    use super::{holds, select, validate};

    #[test]
    fn select_keeps_the_text_and_returns_null_when_absent() {
        let json = r#"{"a": [1.10, {"b": 123456789012345678901234567890}], "c": "x"}"#;
        let at = |path: &str| {
            select(json, &path.split('.').map(str::to_owned).collect::<Vec<_>>()).unwrap()
        };
        assert_eq!([at("a.0"), at("a.1.b")], ["1.10", "123456789012345678901234567890"]);
        assert_eq!([at("a.2"), at("a.b"), at("c.0"), at("d")], ["null"; 4]);
    }

    #[test]
    fn conditions_compare_by_type_and_value() {
        let cases = [
            (r#""equals": 1"#, "1.0", true),
            (r#""equals": 1"#, r#""1""#, false),
            (r#""equals": "\u0061""#, r#""a""#, true),
            (r#""equals": 9007199254740993"#, "9007199254740992", false),
            (r#""not_equals": true"#, "null", true),
            (r#""not_equals": true"#, "true", false),
            (r#""one_of": ["a", 2]"#, "2", true),
            (r#""one_of": ["a", 2]"#, "3", false),
            (r#""greater_than": 0.5"#, "1", true),
            (r#""greater_than": 5"#, "5", false),
            (r#""less_than": 5"#, "4", true),
            (r#""less_than": 5"#, "5", false),
            (r#""less_than": 5"#, "[]", false),
            (r#""exists": false"#, "null", true),
            (r#""exists": true"#, "null", false),
            (r#""exists": true"#, "false", true),
        ];
        for (comparison, value, expected) in cases {
            let text = format!(r#"{{"value": "user", {comparison}}}"#);
            let condition = serde_json::from_str(&text).unwrap();
            assert_eq!(validate(&condition), Ok(()));
            assert_eq!(holds(&condition, value), expected, "{comparison} for {value}");
        }
    }
}
