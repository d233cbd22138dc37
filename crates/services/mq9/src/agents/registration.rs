//! Reads the documents with which agents and tools register: A2A agent cards, the simple forms and
//! tool definitions.

use admin_api::{RawJson, RawObject};
use model::json_memory::check_keys;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::environment::{check_length, check_timeout, invalid};
use super::tool_schema::{check_agent_schema, check_tool_schema};
use crate::error::Result;
use crate::mailbox::has_address_syntax;

/// Maximum size of a registered document in bytes.
pub(super) const DOCUMENT_BYTES_MAX: usize = 16 << 10;
/// Maximum memory of a parsed registration in bytes. A search parses a whole page of them.
const PARSED_BYTES_MAX: usize = 256 << 10;
/// Maximum number of consecutive digits in a registration. Python's JSON parsers reject a whole list
/// of tools or agents if one number in it has more than 4,300 digits.
const DIGITS_MAX: usize = 4000;
/// Maximum number of capabilities of an agent.
const CAPABILITIES_MAX: usize = 128;
/// Maximum length of a name in characters.
const NAME_LENGTH_MAX: usize = 64;
/// Maximum length of an agent's name in bytes, so that its default mailbox has a valid address.
const NAME_BYTES_MAX: usize = 120;
/// Only this many bytes of an agent's description and skills are searchable.
const SEARCH_TEXT_BYTES_MAX: usize = 2048;
/// The prefix that distinguishes tools from agents in grants.
pub(super) const TOOL_PREFIX: &str = "tool.";
/// The prefix that distinguishes workflows from agents in grants.
pub(super) const WORKFLOW_PREFIX: &str = "pipeline.";

/// A registered agent or tool, as it is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registration {
    pub(super) name: String,
    pub(super) is_tool: bool,
    pub(super) owner: String,
    pub(super) mailbox: String,
    pub(super) description: String,
    pub(super) kind: Option<String>,
    pub(super) capabilities: Vec<String>,
    pub(super) max_concurrency: Option<u32>,
    pub(super) max_deliveries: Option<u32>,
    pub(super) model: Option<String>,
    pub(super) heartbeat_timeout_ms: Option<u64>,
    /// The default time limit of a task.
    pub(super) timeout_ms: Option<u64>,
    /// The text that discovery searches.
    pub(super) search_text: String,
    /// The registered JSON of an agent, or the JSON Schema of a tool's arguments. Text takes far
    /// less memory than a parsed value.
    pub(super) document: String,
}

/// The fields that all forms can have.
#[derive(Deserialize)]
struct CommonFields {
    name: Option<String>,
    mailbox: Option<String>,
    description: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    max_concurrency: Option<u32>,
    max_deliveries: Option<u32>,
    model: Option<String>,
    heartbeat_timeout_ms: Option<u64>,
    timeout_ms: Option<u64>,
}

impl CommonFields {
    /// Returns the fields and the parsed document, which is only for reading.
    fn parse(raw: &RawJson) -> Result<(Self, Value)> {
        // White space and escapes do not count against the limit, up to this size.
        check_length("the registration", raw.get(), 4 * DOCUMENT_BYTES_MAX)?;
        if raw.get().split(|c: char| !c.is_ascii_digit()).any(|digits| digits.len() > DIGITS_MAX) {
            return Err(invalid(format!("a number must not have more than {DIGITS_MAX} digits")));
        }
        check_keys(raw.get().as_bytes()).map_err(|error| invalid(error.to_string()))?;

        let Some(document) = raw.parse().filter(Value::is_object) else {
            return Err(invalid("a registration must be a JSON object"));
        };
        let text = document.to_string();
        check_length("the registration", &text, DOCUMENT_BYTES_MAX)?;
        if model::json_memory::parsed_bytes(text.as_bytes()) > PARSED_BYTES_MAX {
            return Err(invalid("the registration has too many objects and values; remove some"));
        }

        let fields = Self::deserialize(&document)
            .map_err(|error| invalid(format!("invalid registration: {error}")))?;
        if fields.max_concurrency == Some(0) || fields.heartbeat_timeout_ms == Some(0) {
            return Err(invalid("max_concurrency and heartbeat_timeout_ms must be at least 1"));
        }
        if fields.max_deliveries == Some(0) {
            return Err(invalid("max_deliveries must be at least 1"));
        }
        if let Some(timeout_ms) = fields.timeout_ms {
            check_timeout(std::time::Duration::from_millis(timeout_ms))?;
        }
        Ok((fields, document))
    }
}

impl Registration {
    /// Reads an agent's document. The owner is left empty.
    pub(super) fn agent(raw: &RawJson) -> Result<Self> {
        let (fields, document) = CommonFields::parse(raw)?;
        let texts = raw.fields().unwrap_or_default();
        if let Some(schema) = texts.get("input_schema").filter(|schema| !schema.is_null()) {
            check_agent_schema(schema)?;
        }

        let card = RawJson::of(&card_of(texts));
        // The card can be JSON inside a string, which the check of the document does not read.
        check_keys(card.get().as_bytes()).map_err(|error| invalid(error.to_string()))?;
        let card: Value = card.parse().unwrap_or_default();

        // A missing name comes from the card, or else from the mailbox.
        let mailbox = fields.mailbox.filter(|mailbox| !mailbox.is_empty());
        let name = fields.name.filter(|name| !name.is_empty());
        let name = name.as_deref().or(card["name"].as_str()).or(mailbox.as_deref());
        let name = agent_name(name.unwrap_or_default());
        check_agent_name(&name)?;
        if name.starts_with(TOOL_PREFIX) || name.starts_with(WORKFLOW_PREFIX) {
            return Err(invalid("the name of an agent cannot start with tool. or pipeline."));
        }
        let description = fields.description.as_deref().or(card["description"].as_str());
        let description = description.or(document["payload"].as_str()).unwrap_or_default();

        let declared = &document["capabilities"];
        let is_list = declared.as_array().is_some_and(|list| list.iter().all(Value::is_string));
        // In an A2A card, this field is an object with protocol features, such as streaming.
        let is_card_field = declared.is_object() && !card.is_null();
        if !(is_list || declared.is_null() || is_card_field) {
            return Err(invalid("capabilities must be an array of strings"));
        }

        // The ids and tags of the card's skills are capabilities too. `text` feeds the search.
        let mut capabilities: Vec<&str> = strings(declared).collect();
        let mut text = vec![name.as_str(), description];
        for skill in card["skills"].as_array().into_iter().flatten() {
            capabilities.extend(skill["id"].as_str().into_iter().chain(strings(&skill["tags"])));
            text.extend(["name", "description"].into_iter().filter_map(|key| skill[key].as_str()));
            text.extend(strings(&skill["examples"]));
        }
        capabilities.sort_unstable();
        capabilities.dedup();
        if capabilities.len() > CAPABILITIES_MAX {
            return Err(invalid(format!("an agent has at most {CAPABILITIES_MAX} capabilities")));
        }

        text.extend(&capabilities);
        let mut search_text = text.join("\n");
        search_text.truncate(search_text.floor_char_boundary(SEARCH_TEXT_BYTES_MAX));

        Ok(Self {
            mailbox: mailbox.unwrap_or_else(|| format!("agent.{name}")),
            description: description.to_owned(),
            kind: fields.kind,
            capabilities: capabilities.into_iter().map(str::to_owned).collect(),
            max_concurrency: fields.max_concurrency,
            max_deliveries: fields.max_deliveries,
            model: fields.model,
            heartbeat_timeout_ms: fields.heartbeat_timeout_ms,
            search_text,
            timeout_ms: fields.timeout_ms,
            document: raw.to_string(),
            name,
            ..Self::default()
        })
    }

    /// Reads a tool's definition, which has `parameters` or a JSON Schema in `input_schema`.
    pub(super) fn tool(raw: &RawJson) -> Result<Self> {
        let (fields, _) = CommonFields::parse(raw)?;
        let mut texts = raw.fields().unwrap_or_default();
        let name = fields.name.unwrap_or_default();
        check_name("a tool", &name)?;

        let schema = match texts.remove("input_schema") {
            Some(schema) => schema,
            None => schema_of(&texts.remove("parameters").unwrap_or_default())?,
        };
        check_tool_schema(&schema)?;

        Ok(Self {
            is_tool: true,
            mailbox: fields.mailbox.unwrap_or_else(|| format!("{TOOL_PREFIX}{name}")),
            description: fields.description.unwrap_or_default(),
            max_concurrency: fields.max_concurrency,
            max_deliveries: fields.max_deliveries,
            timeout_ms: fields.timeout_ms,
            document: schema.to_string(),
            name,
            ..Self::default()
        })
    }

    /// Returns the name that grants match.
    pub(super) fn resource(&self) -> String {
        format!("{}{}", if self.is_tool { TOOL_PREFIX } else { "" }, self.name)
    }

    /// Returns the fields of the document.
    pub(super) fn fields(&self) -> RawObject {
        serde_json::from_str(&self.document).unwrap_or_default()
    }

    /// Returns the approximate memory of the registration and of its full-text index entries.
    pub(super) fn memory(&self) -> usize {
        1024 + 3 * self.document.len() + 32 * self.search_text.len()
    }

    /// Returns the registered A2A card, or one that describes the simple form.
    pub(super) fn card(&self) -> RawJson {
        let skill = |id: &String| json!({ "id": id, "name": id, "description": id, "tags": [id] });
        let Some(mut card) = card_of(self.fields()) else {
            return RawJson::from(json!({
                "name": self.name,
                "description": self.description,
                "version": "1",
                "supportedInterfaces": [],
                "capabilities": { "streaming": true },
                "defaultInputModes": ["text/plain", "application/json"],
                "defaultOutputModes": ["text/plain", "application/json"],
                "skills": self.capabilities.iter().map(skill).collect::<Vec<_>>(),
            }));
        };

        // These fields configure the registration, and are not a part of A2A.
        for field in [
            "mailbox",
            "max_concurrency",
            "max_deliveries",
            "heartbeat_timeout_ms",
            "timeout_ms",
            "type",
            "model",
            "metadata",
            "input_schema",
        ] {
            card.remove(field);
        }
        RawJson::of(&card)
    }
}

/// Replaces the spaces that the names in A2A cards often have, because a subject cannot have them.
pub(super) fn agent_name(name: &str) -> String {
    name.split_whitespace().collect::<Vec<_>>().join("-")
}

/// Checks the name of an agent, which can be in any script.
fn check_agent_name(name: &str) -> Result<()> {
    let is_short = name.len() <= NAME_BYTES_MAX && name.chars().count() <= NAME_LENGTH_MAX;
    if is_short && has_address_syntax(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "the name of an agent must have 1 to {NAME_LENGTH_MAX} letters, digits, hyphens, \
         underscores and inner dots, in at most {NAME_BYTES_MAX} bytes"
    )))
}

/// Checks that a name can be used in a subject, in a mailbox address and as an MCP tool name.
pub(super) fn check_name(kind: &str, name: &str) -> Result<()> {
    if name.len() <= NAME_LENGTH_MAX && name.is_ascii() && has_address_syntax(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "the name of {kind} must have 1 to {NAME_LENGTH_MAX} ASCII letters, digits, hyphens, \
         underscores and inner dots"
    )))
}

/// Finds the A2A card: the document itself, its `agent_card`, or JSON text in its `payload`.
fn card_of(document: RawObject) -> Option<RawObject> {
    let keys = ["skills", "supportedInterfaces", "defaultInputModes"];
    let is_card = |fields: &RawObject| keys.iter().any(|key| fields.contains_key(*key));
    match document.get("agent_card").and_then(RawJson::fields) {
        Some(card) => Some(card),
        None if is_card(&document) => Some(document),
        None => {
            let payload: String = document.get("payload")?.parse()?;
            serde_json::from_str(&payload).ok().filter(is_card)
        }
    }
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Converts `{NAME: {type, required, default, ...}}` to a JSON Schema.
fn schema_of(parameters: &RawJson) -> Result<RawJson> {
    let malformed = || invalid("parameters must map each name to an object with a type");
    let parameters: Option<RawObject> = parameters.parse().ok_or_else(malformed)?;
    let mut properties = RawObject::new();
    let mut required = Vec::new();
    for (name, parameter) in parameters.into_iter().flatten() {
        let mut property = parameter.fields().ok_or_else(malformed)?;
        if let Some(is_required) = property.get("required").and_then(RawJson::parse::<bool>) {
            property.remove("required");
            if is_required {
                required.push(name.clone());
            }
        }
        properties.insert(name, RawJson::of(&property));
    }

    let schema = [
        ("type", RawJson::of("object")),
        ("properties", RawJson::of(&properties)),
        ("required", RawJson::of(&required)),
    ];
    Ok(RawJson::of(&std::collections::BTreeMap::from(schema)))
}

/// Adds the defaults to a tool's arguments, and checks the presence and types of the top-level ones.
/// The values keep their text.
pub(super) fn complete_arguments(schema: &RawObject, arguments: RawJson) -> Result<RawJson> {
    let given: Option<RawObject> = arguments
        .parse()
        .ok_or_else(|| invalid("the arguments of a tool must be a JSON object"))?;
    let given_count = given.as_ref().map(RawObject::len);
    let mut fields = given.unwrap_or_default();

    for (name, property) in schema.get("properties").and_then(RawJson::fields).unwrap_or_default() {
        let mut property = property.fields().unwrap_or_default();
        let kind = property.get("type").and_then(RawJson::parse::<String>);
        match (fields.get(&name), kind, property.remove("default")) {
            (Some(value), Some(kind), _) if !has_type(value.get(), &kind) => {
                return Err(invalid(format!("the argument {name} must have the type {kind}")));
            }
            (None, _, Some(default)) => {
                fields.insert(name, default);
            }
            _ => {}
        }
    }

    let required: Value = schema.get("required").and_then(RawJson::parse).unwrap_or_default();
    if let Some(name) = strings(&required).find(|name| !fields.contains_key(*name)) {
        return Err(invalid(format!("the required argument {name} is missing")));
    }
    let is_unchanged = given_count == Some(fields.len());
    Ok(if is_unchanged { arguments } else { RawJson::of(&fields) })
}

fn has_type(json: &str, kind: &str) -> bool {
    let number = || json.parse::<f64>().ok();
    match kind {
        "string" => json.starts_with('"'),
        "number" => number().is_some(),
        "integer" => number().is_some_and(|number| number.trunc() == number),
        "boolean" => matches!(json, "true" | "false"),
        "array" => json.starts_with('['),
        "object" => json.starts_with('{'),
        _ => true,
    }
}
