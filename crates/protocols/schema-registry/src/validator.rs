//! Checks the payloads of a stream. This runs on workers, so the work of building a validator has
//! a limit, and a check counts its steps (ADR 106).

use crate::avro::AvroSchema;
use crate::format::{Format, Steps, shorten};
use crate::json::JsonSchema;
use crate::protobuf_payload;
use crate::protobuf_types::MessageTypes;

/// Maximum size of a payload that is validated, in bytes.
const PAYLOAD_BYTES_MAX: usize = 2 << 20;

/// The form of a schema that checks payloads.
#[derive(Debug)]
pub(crate) enum Validator {
    Avro(AvroSchema),
    Json(JsonSchema),
    Protobuf(MessageTypes),
}

impl Validator {
    /// Builds a validator from the canonical forms of a schema and of its imports.
    pub(crate) fn new(
        format: Format,
        canonical: &str,
        imports: &[(&str, &str)],
    ) -> Result<Self, String> {
        let built = match format {
            Format::Avro => AvroSchema::build(canonical, imports).map(Self::Avro),
            Format::Json => JsonSchema::build(canonical, imports).map(Self::Json),
            Format::Protobuf => MessageTypes::decode(canonical, imports).map(Self::Protobuf),
        };
        built.map_err(|reason| format!("the schema cannot check payloads: {}", shorten(reason)))
    }

    /// Returns the estimated memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        match self {
            Self::Avro(schema) => schema.memory,
            Self::Json(schema) => schema.memory,
            Self::Protobuf(types) => types.memory,
        }
    }

    /// Checks a payload, and returns the steps that it took. `is_framed` is `true` if the payload
    /// followed a schema id.
    pub(crate) fn check(&self, payload: &[u8], is_framed: bool) -> Result<usize, String> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err("a payload with a schema can have at most 2 MiB".to_owned());
        }
        let mut steps = Steps::for_payload(payload.len());
        let checked = match self {
            Self::Avro(schema) => schema.read(payload, &mut steps, None),
            Self::Json(schema) => schema.read(payload, &mut steps).map(drop),
            Self::Protobuf(types) => protobuf_payload::check(types, payload, is_framed, &mut steps),
        };
        checked.map(|()| steps.taken()).map_err(shorten)
    }
}
