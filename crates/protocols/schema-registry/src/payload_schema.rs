//! The schema of a stream as a table: its fields, and its payloads as JSON (ADR 144).
//!
//! This runs in the server, so it uses only the validators, whose work has limits (ADR 106).

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::Value;

use crate::format::{Format, Steps, parse_json};
use crate::registry::{Registry, select};
use crate::state::State;
use crate::validator::Validator;

/// The type of a field at the top level of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldType {
    /// `true` or `false`.
    Boolean,
    /// A whole number.
    Integer,
    /// Any number.
    Number,
    /// A string or the symbol of an enum.
    String,
    /// A time in RFC 3339, or a number of units since the Unix epoch.
    Timestamp {
        /// The unit of a number, in microseconds.
        unit_us: u32,
    },
    /// A nested value, bytes, a reference, or one of several types.
    Other,
}

/// The versions of a subject at one time.
#[derive(Debug)]
pub struct PayloadSchema {
    state: Arc<State>,
    subject: String,
    /// The key of the latest version.
    latest: u32,
}

impl Registry {
    /// Returns the current versions of a subject.
    ///
    /// # Errors
    ///
    /// Fails if the subject has no version.
    pub fn payload_schema(&self, subject: String) -> Result<PayloadSchema, String> {
        let state = self.snapshot();
        let (latest, _) = select(&state, &subject, &[]).ok_or_else(|| no_version(&subject))?;
        Ok(PayloadSchema { state, subject, latest })
    }
}

impl PayloadSchema {
    /// Returns a value that differs for another subject or another latest version.
    pub fn id(&self) -> (&str, u32) {
        (&self.subject, self.latest)
    }

    /// Returns the fields of the latest version. There are none unless it describes an object.
    ///
    /// # Errors
    ///
    /// Fails for a Protobuf schema, because only the sandbox can decode its payloads.
    pub fn fields(&self) -> Result<Vec<(String, FieldType)>, String> {
        let latest =
            self.state.schemas.get(&self.latest).ok_or_else(|| no_version(&self.subject))?;
        Ok(match latest.format {
            Format::Avro => {
                let schema = parse_json(&latest.text)?;
                let field = |field: &Value| {
                    Some((field["name"].as_str()?.to_owned(), avro_type(&field["type"])))
                };
                schema["fields"].as_array().into_iter().flatten().filter_map(field).collect()
            }
            Format::Json => {
                let schema = parse_json(&latest.text)?;
                let properties = schema["properties"].as_object().into_iter().flatten();
                properties.map(|(name, schema)| (name.clone(), json_type(schema))).collect()
            }
            Format::Protobuf => return Err(PROTOBUF.to_owned()),
        })
    }

    /// Returns the JSON form of a payload, which can start with the id of its version.
    ///
    /// # Errors
    ///
    /// Returns the reason why the payload cannot be decoded.
    pub fn to_json<'a>(&self, payload: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
        let missing = || no_version(&self.subject);
        let (key, data) = select(&self.state, &self.subject, payload).ok_or_else(missing)?;
        let definition = self.state.schemas.get(&key).ok_or_else(missing)?;
        if definition.format == Format::Json {
            return Ok(data.into());
        }

        let invalid = |reason| format!("the payload does not conform to its schema: {reason}");
        if definition.validator.get().is_none() {
            // The first check of a payload builds the validator.
            let is_framed = data.len() < payload.len();
            self.state.check(definition, data, is_framed).map_err(invalid)?;
        }

        match definition.validator.get().ok_or_else(missing)?.as_ref()? {
            Validator::Avro(schema) => {
                let steps = &mut Steps::for_payload(data.len());
                let mut json = String::new();
                schema.read(data, steps, Some(&mut json)).map_err(invalid)?;
                Ok(json.into_bytes().into())
            }
            Validator::Json(_) => Ok(data.into()),
            Validator::Protobuf(_) => Err(PROTOBUF.to_owned()),
        }
    }
}

const PROTOBUF: &str =
    "columns cannot have the fields of a Protobuf payload; store `payload` as bytes";

fn no_version(subject: &str) -> String {
    format!("subject {subject} has no schema; register one")
}

/// Returns the only alternative that is not `null`, or a value that is not a list.
fn without_null(kind: &Value) -> &Value {
    let Some(branches) = kind.as_array() else { return kind };
    let mut others =
        branches.iter().filter(|branch| **branch != "null" && branch["type"] != "null");
    match (others.next(), others.next()) {
        (Some(only), None) => only,
        _ => kind,
    }
}

fn avro_type(kind: &Value) -> FieldType {
    let kind = without_null(kind);
    match (kind.as_str().or(kind["type"].as_str()), kind["logicalType"].as_str()) {
        (Some("long"), Some("timestamp-millis")) => FieldType::Timestamp { unit_us: 1_000 },
        (Some("long"), Some("timestamp-micros")) => FieldType::Timestamp { unit_us: 1 },
        (Some("boolean"), _) => FieldType::Boolean,
        (Some("int" | "long"), _) => FieldType::Integer,
        (Some("float" | "double"), _) => FieldType::Number,
        (Some("string" | "enum"), _) => FieldType::String,
        _ => FieldType::Other,
    }
}

fn json_type(schema: &Value) -> FieldType {
    let schema = schema.get("oneOf").or(schema.get("anyOf")).map_or(schema, without_null);
    match without_null(&schema["type"]).as_str() {
        Some("boolean") => FieldType::Boolean,
        Some("integer") => FieldType::Integer,
        Some("number") => FieldType::Number,
        Some("string") if schema["format"] == "date-time" => {
            FieldType::Timestamp { unit_us: 1_000 }
        }
        Some("string") => FieldType::String,
        Some(_) | None => FieldType::Other,
    }
}
