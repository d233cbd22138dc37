//! The work that passes a client's schema to a library. It can overflow the stack and has no bound
//! on time or memory, so the server runs it only in a sandbox process (ADR 106).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::avro::AvroSchema;
use crate::format::{Format, Source, Steps, parse_json, shorten};
use crate::json::JsonSchema;
use crate::protobuf::ProtobufSchema;
use crate::protobuf_types::decode_file;

/// Maximum size of all schemas in a job, in bytes.
pub(crate) const SOURCES_BYTES_MAX: usize = 16 << 20;
/// The size of the decoded payloads after which the others of a job are left out, in bytes.
const DECODED_TOTAL_BYTES_MAX: usize = 1 << 20;

/// Parses a schema, and compares it with earlier versions.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnalysisJob {
    pub(crate) schema: Source,
    /// Whether the schema comes from another registry, which can have accepted invalid Avro defaults.
    pub(crate) is_import: bool,
    /// Whether the schema is to be registered in its normalized form.
    pub(crate) normalize: bool,
    /// The compatibility level, which gives the directions of the comparison.
    pub(crate) level: String,
    /// The earlier versions with their numbers.
    pub(crate) versions: Vec<(u32, Source)>,
}

/// The result of an [`AnalysisJob`] for a valid schema.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Analysis {
    pub(crate) canonical: String,
    pub(crate) forms: Forms,
    /// The estimated memory of the schema's validator in bytes.
    pub(crate) validator_bytes: usize,
    pub(crate) incompatibility: Option<String>,
}

/// What identifies a schema, and how it is shown (ADR 126).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Forms {
    /// The text for readers, if it is not the one that was given.
    pub(crate) text: Option<String>,
    /// A digest that is equal for spellings that are the same schema even without normalization.
    pub(crate) digest: String,
    pub(crate) normalized_digest: String,
}

impl AnalysisJob {
    /// Runs the job without any limit.
    ///
    /// # Errors
    ///
    /// Returns the reason why the schema is invalid.
    pub fn run_unconfined(&self) -> Result<Analysis, String> {
        let new = Parsed::new(&self.schema, self.is_import).map_err(shorten)?;
        let canonical = new.canonical(&self.schema.text).map_err(shorten)?;
        Ok(Analysis {
            forms: self.forms(&new, &canonical).map_err(shorten)?,
            canonical,
            validator_bytes: new.validator_bytes(),
            incompatibility: self.compare(&new).err().map(shorten),
        })
    }

    /// Returns the digests by which equal schemas are recognized, and the text that readers get if
    /// it is not the given one.
    fn forms(&self, new: &Parsed, canonical: &str) -> Result<Forms, String> {
        let digest = |text: &str| STANDARD.encode(Sha256::digest(text));
        let normalized = match new {
            Parsed::Avro(schema) => schema.normalized(&self.schema.text)?,
            Parsed::Json(_) => canonical.to_owned(),
            Parsed::Protobuf(schema) => schema.print(true)?,
        };
        let normalized_digest = digest(&normalized);

        // Without normalization, the order of its declarations is part of a Protobuf schema.
        if let Parsed::Protobuf(schema) = new
            && !self.normalize
        {
            let in_given_order = schema.print(false)?;
            // Readers get text even if the schema was given as a binary descriptor.
            let is_binary = decode_file(&self.schema.text).is_some();
            return Ok(Forms {
                digest: digest(&in_given_order),
                normalized_digest,
                text: is_binary.then_some(in_given_order),
            });
        }

        let text = self.normalize.then_some(normalized);
        Ok(Forms { digest: normalized_digest.clone(), normalized_digest, text })
    }

    fn compare(&self, new: &Parsed) -> Result<(), String> {
        for (version, source) in &self.versions {
            let old = Parsed::registered(source)
                .map_err(|why| format!("version {version} is invalid: {why}"))?;
            if !self.level.starts_with("FORWARD") {
                new.can_read(&old)
                    .map_err(|why| format!("it cannot read data of version {version}: {why}"))?;
            }
            if !self.level.starts_with("BACKWARD") {
                old.can_read(new)
                    .map_err(|why| format!("version {version} cannot read its data: {why}"))?;
            }
        }
        Ok(())
    }
}

/// Converts payloads to JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct DecodeJob(pub(crate) Vec<(Source, Vec<Payload>)>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Payload {
    /// The position among the caller's payloads.
    index: usize,
    is_framed: bool,
    base64: String,
}

impl Payload {
    pub(crate) fn new(index: usize, data: &[u8], is_framed: bool) -> Self {
        Self { index, is_framed, base64: STANDARD.encode(data) }
    }
}

impl DecodeJob {
    /// Runs the job without any limit. It returns the position and the JSON form of each payload
    /// that conforms to its schema.
    pub fn run_unconfined(&self) -> Vec<(usize, String)> {
        let mut bytes = 0;
        let has_room = |(_, json): &(usize, String)| {
            let before = bytes;
            bytes += json.len();
            before < DECODED_TOTAL_BYTES_MAX
        };
        self.decode_unconfined().take_while(has_room).collect()
    }

    /// Like [`Self::run_unconfined`], but leaves no payload out for the size of the result.
    pub fn decode_unconfined(&self) -> impl Iterator<Item = (usize, String)> {
        let parsed = self
            .0
            .iter()
            .filter_map(|(source, payloads)| Some((Parsed::registered(source).ok()?, payloads)));
        parsed.flat_map(|(schema, payloads)| {
            payloads.iter().filter_map(move |Payload { index, is_framed, base64 }| {
                let data = STANDARD.decode(base64).unwrap_or_default();
                Some((*index, schema.to_json(&data, *is_framed).ok()?))
            })
        })
    }
}

/// A schema together with those that it refers to.
#[derive(Debug)]
enum Parsed {
    Avro(AvroSchema),
    Json(JsonSchema),
    Protobuf(ProtobufSchema),
}

impl Parsed {
    fn new(source: &Source, is_import: bool) -> Result<Self, String> {
        let Source { format, text, imports } = source;
        let imports: &[_] = &Vec::from_iter(imports.iter().map(|(name, text)| (&**name, &**text)));
        Ok(match format {
            Format::Avro => Self::Avro(AvroSchema::parse(text, imports, !is_import)?),
            Format::Json => Self::Json(JsonSchema::parse(text, imports)?),
            Format::Protobuf => Self::Protobuf(ProtobufSchema::parse(text, imports)?),
        })
    }

    /// Parses a registered schema. An Avro schema is not validated again, because the rules of the
    /// build that accepted it can differ.
    fn registered(source: &Source) -> Result<Self, String> {
        let imports = Vec::from_iter(source.imports.iter().map(|(name, text)| (&**name, &**text)));
        match source.format {
            Format::Avro => AvroSchema::build(&source.text, &imports).map(Self::Avro),
            Format::Json => JsonSchema::parse(&source.text, &imports).map(Self::Json),
            Format::Protobuf => ProtobufSchema::parse(&source.text, &imports).map(Self::Protobuf),
        }
    }

    /// Returns the form from which a validator is built.
    fn canonical(&self, text: &str) -> Result<String, String> {
        if let Self::Protobuf(schema) = self {
            return schema.serialized();
        }
        let mut value = parse_json(text).unwrap_or_default();
        value.sort_all_objects();
        let is_primitive = matches!(self, Self::Avro(_))
            && value.as_object().is_some_and(|object| object.len() == 1);
        Ok(if is_primitive { value["type"].to_string() } else { value.to_string() })
    }

    fn validator_bytes(&self) -> usize {
        match self {
            Self::Avro(schema) => schema.memory,
            Self::Json(schema) => schema.memory,
            Self::Protobuf(schema) => schema.types.memory,
        }
    }

    /// Checks that this schema can read all data that was written with `writer`.
    fn can_read(&self, writer: &Self) -> Result<(), String> {
        match (self, writer) {
            (Self::Avro(reader), Self::Avro(writer)) => reader.can_read(writer),
            (Self::Json(reader), Self::Json(writer)) => {
                crate::json_compatibility::check(reader, writer)
            }
            (Self::Protobuf(reader), Self::Protobuf(writer)) => reader.can_read(writer),
            (Self::Avro(_) | Self::Json(_) | Self::Protobuf(_), _) => {
                Err("the schemas have different types".to_owned())
            }
        }
    }

    /// Checks a payload, and returns its JSON form.
    fn to_json(&self, payload: &[u8], is_framed: bool) -> Result<String, String> {
        let steps = &mut Steps::for_payload(payload.len());
        let mut json = String::new();
        match self {
            Self::Avro(schema) => schema.read(payload, steps, Some(&mut json)).map(|()| json),
            Self::Json(schema) => schema.read(payload, steps).map(|value| value.to_string()),
            Self::Protobuf(schema) => schema.to_json(payload, is_framed, steps),
        }
    }
}
