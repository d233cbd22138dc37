//! A JSON value with the equality of JSON Schema: `1.0` equals `1`, and members have no order.
//!
//! It needs about 16 times the size of its text at most. `serde_json::Value` can need 90 times.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

pub(crate) type Member = (Box<str>, Json);

/// A value. Its order serves only for searching.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Json {
    Null,
    Bool(bool),
    Integer(i128),
    /// The bits of a number that has a fraction or is too large for an integer.
    Float(u64),
    String(Box<str>),
    Array(Box<[Self]>),
    /// The members, sorted by their distinct names.
    Object(Box<[Member]>),
}

impl Json {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(text).map_err(|error| format!("invalid JSON: {error}"))
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(bits) => Some(f64::from_bits(*bits)),
            Self::Null | Self::Bool(_) | Self::String(_) | Self::Array(_) | Self::Object(_) => None,
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Returns the items of an array. Other values have none.
    pub(crate) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    /// Returns the members of an object. Other values have none.
    pub(crate) fn members(&self) -> &[Member] {
        if let Self::Object(members) = self { members } else { &[] }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        let members = self.members();
        members.binary_search_by(|(known, _)| (**known).cmp(name)).ok().map(|at| &members[at].1)
    }

    /// Follows a JSON pointer (RFC 6901).
    pub(crate) fn pointer(&self, pointer: &str) -> Option<&Self> {
        pointer.split('/').skip(1).try_fold(self, |value, token| {
            let item = || value.items().get(token.parse::<usize>().ok()?);
            value.get(&token.replace("~1", "/").replace("~0", "~")).or_else(item)
        })
    }

    /// Returns the number of values and names in the value. Long texts count several times.
    pub(crate) fn weight(&self) -> usize {
        let members = self.members().iter().map(|(name, value)| text_weight(name) + value.weight());
        let children = members.chain(self.items().iter().map(Self::weight));
        self.text().map_or(1, text_weight) + children.sum::<usize>()
    }
}

/// Returns the steps of comparing or hashing a text.
pub(crate) fn text_weight(text: &str) -> usize {
    1 + text.len() / 32
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Integer(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Integer(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        let is_integer = value.fract() == 0.0 && value.abs() < i128::MAX as f64;
        Ok(if is_integer { Json::Integer(value as i128) } else { Json::Float(value.to_bits()) })
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::String(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = input.next_element()? {
            items.push(item);
        }
        Ok(Json::Array(items.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Json, A::Error> {
        let mut members: Vec<Member> = Vec::new();
        while let Some(member) = input.next_entry()? {
            members.push(member);
        }
        // The last member with a name counts, as in most parsers.
        members.reverse();
        members.sort_by(|one, other| one.0.cmp(&other.0));
        members.dedup_by(|one, other| one.0 == other.0);
        Ok(Json::Object(members.into()))
    }
}
