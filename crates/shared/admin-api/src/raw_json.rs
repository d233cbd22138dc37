//! JSON that the server passes on without changing it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// The number of levels that [`RawJson::sorted`] changes. Each level reads its text again.
const SORTED_LEVELS: usize = 16;

/// A JSON object whose values keep their text.
pub type RawObject = BTreeMap<String, RawJson>;

/// The exact text of a JSON value. It is cheap to clone, and its default is `null`.
///
/// A [`Value`] rounds numbers, so user data must not pass through one, which `json!` and
/// `serde_json::to_value` would do. Serde cannot read this type inside a flattened field, or inside
/// an untagged or internally tagged enum.
///
/// An optional field needs `#[schema(value_type = Option<Value>)]`. The derived schema would be a
/// `oneOf` that rejects `null`, because both of its alternatives match.
#[derive(Clone, Debug, Default)]
pub struct RawJson(Option<Arc<RawValue>>);

impl RawJson {
    /// Serializes a value. A value that has no JSON form becomes `null`.
    pub fn of(value: &(impl Serialize + ?Sized)) -> Self {
        Self(serde_json::value::to_raw_value(value).ok().map(Arc::from))
    }

    /// Returns the text. It can contain line breaks between its tokens.
    pub fn get(&self) -> &str {
        self.0.as_deref().map_or("null", RawValue::get)
    }

    /// Returns `true` for `null`.
    pub fn is_null(&self) -> bool {
        self.get() == "null"
    }

    /// Parses the text, or returns `None` if it does not have the form of `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(self.get()).ok()
    }

    /// Returns the fields of an object.
    pub fn fields(&self) -> Option<RawObject> {
        self.parse()
    }

    /// Returns the value with sorted keys and without white space, for a comparison with a repeated
    /// request. Many encoders write the keys of a map in any order. Numbers keep their text.
    #[must_use]
    pub fn sorted(&self) -> Self {
        Self::of(&self.0.as_deref().map(|value| Sorted { value, levels: SORTED_LEVELS }))
    }

    /// Returns the number of nested arrays and objects at the deepest point.
    pub fn depth(&self) -> usize {
        let mut depth = 0;
        let mut deepest = 0;
        let mut in_string = false;
        let mut bytes = self.get().bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                // An escaped quote does not end the string.
                b'\\' => _ = bytes.next(),
                b'"' => in_string = !in_string,
                b'[' | b'{' if !in_string => depth += 1,
                b']' | b'}' if !in_string => depth -= 1,
                _ => {}
            }
            deepest = deepest.max(depth);
        }
        deepest
    }

    /// Deserializes an optional field for which `null` is a value. It needs `#[serde(default)]`.
    ///
    /// # Errors
    ///
    /// Fails if the input is not JSON.
    pub fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Self>, D::Error> {
        Self::deserialize(field).map(Some)
    }
}

/// Serializes the first `levels` levels of a value with sorted keys.
struct Sorted<'a> {
    value: &'a RawValue,
    levels: usize,
}

impl Serialize for Sorted<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.value.get();
        if let Some(levels) = self.levels.checked_sub(1)
            && text.starts_with(['{', '['])
        {
            let nested = |value| Sorted { value, levels };
            if let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(text) {
                return serializer.collect_seq(items.into_iter().map(nested));
            }
            if let Ok(fields) = serde_json::from_str::<BTreeMap<String, &RawValue>>(text) {
                let fields = fields.into_iter().map(|(key, value)| (key, nested(value)));
                return serializer.collect_map(fields);
            }
        }
        self.value.serialize(serializer)
    }
}

impl std::str::FromStr for RawJson {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(text)
    }
}

impl From<Value> for RawJson {
    fn from(value: Value) -> Self {
        Self::of(&value)
    }
}

impl PartialEq for RawJson {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl Eq for RawJson {}

impl fmt::Display for RawJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.get())
    }
}

impl Serialize for RawJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_deref().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RawJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::<RawValue>::deserialize(deserializer).map(|text| Self(Some(text.into())))
    }
}

impl PartialSchema for RawJson {
    fn schema() -> RefOr<Schema> {
        Value::schema()
    }
}

impl ToSchema for RawJson {}

#[cfg(test)]
mod tests {
    use super::RawJson;

    #[test]
    fn text_survives_a_round_trip_inside_an_object() {
        let text = r#"{"id":123456789012345678901234,"x":[1.10, -0.0, 1e400]}"#;
        let fields = text.parse::<RawJson>().ok().and_then(|raw| raw.fields());
        assert_eq!(RawJson::of(&fields).get(), text);
    }

    #[test]
    fn sorting_orders_nested_keys_and_keeps_numbers() {
        let value: RawJson = r#"{"b": [{"y": 1.10, "x": 1e400}], "a": " "}"#.parse().unwrap();
        assert_eq!(value.sorted().get(), r#"{"a":" ","b":[{"x":1e400,"y":1.10}]}"#);
    }

    #[test]
    fn depth_ignores_brackets_in_strings() {
        assert_eq!(RawJson::of(&[["\"[[{", "\\"]]).depth(), 2);
    }
}
