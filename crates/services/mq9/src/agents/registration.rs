//! Reads the documents with which agents and tools register: A2A agent cards, the simple forms and
//! tool definitions.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::environment::{check_length, invalid};
use crate::error::Result;

/// Maximum size of a registered document in bytes.
pub(super) const DOCUMENT_BYTES_MAX: usize = 16 << 10;
/// Maximum memory of a parsed registration in bytes. A search parses a whole page of them.
const PARSED_BYTES_MAX: usize = 256 << 10;
/// Maximum number of capabilities of an agent.
const CAPABILITIES_MAX: usize = 128;
/// Maximum length of a name in bytes.
const NAME_BYTES_MAX: usize = 64;
/// Only this many bytes of an agent's description and skills are searchable.
const SEARCH_TEXT_BYTES_MAX: usize = 2048;
/// The prefix that distinguishes tools from agents in grants.
pub(super) const TOOL_PREFIX: &str = "tool.";
/// The prefix that distinguishes pipelines from agents in grants.
pub(super) const PIPELINE_PREFIX: &str = "pipeline.";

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
    pub(super) model: Option<String>,
    pub(super) heartbeat_timeout_ms: Option<u64>,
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
    model: Option<String>,
    heartbeat_timeout_ms: Option<u64>,
}

impl CommonFields {
    fn parse(document: &Value) -> Result<Self> {
        if !document.is_object() {
            return Err(invalid("a registration must be a JSON object"));
        }
        let text = document.to_string();
        check_length("the registration", &text, DOCUMENT_BYTES_MAX)?;
        if model::json_memory::parsed_bytes(text.as_bytes()) > PARSED_BYTES_MAX {
            return Err(invalid("the registration has too many objects and values; remove some"));
        }
        let fields = Self::deserialize(document)
            .map_err(|error| invalid(format!("invalid registration: {error}")))?;
        if fields.max_concurrency == Some(0) || fields.heartbeat_timeout_ms == Some(0) {
            return Err(invalid("max_concurrency and heartbeat_timeout_ms must be at least 1"));
        }
        Ok(fields)
    }
}

impl Registration {
    /// Reads an agent's document. The owner is left empty.
    pub(super) fn agent(document: &Value) -> Result<Self> {
        let fields = CommonFields::parse(document)?;
        let card = card_of(document).unwrap_or(Value::Null);
        let mailbox = fields.mailbox.filter(|mailbox| !mailbox.is_empty());
        let name = fields.name.filter(|name| !name.is_empty());
        let name = name.as_deref().or(card["name"].as_str()).or(mailbox.as_deref());
        let name = agent_name(name.unwrap_or_default());
        check_name("an agent", &name)?;
        if name.starts_with(TOOL_PREFIX) || name.starts_with(PIPELINE_PREFIX) {
            return Err(invalid("the name of an agent cannot start with tool. or pipeline."));
        }
        let description = fields.description.as_deref().or(card["description"].as_str());
        let description = description.or(document["payload"].as_str()).unwrap_or_default();

        let declared = &document["capabilities"];
        let is_list = declared.as_array().is_some_and(|list| list.iter().all(Value::is_string));
        if !(is_list || declared.is_null() || (declared.is_object() && !card.is_null())) {
            return Err(invalid("capabilities must be an array of strings"));
        }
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
            model: fields.model,
            heartbeat_timeout_ms: fields.heartbeat_timeout_ms,
            search_text,
            document: document.to_string(),
            name,
            ..Self::default()
        })
    }

    /// Reads a tool's definition, which has `parameters` or a JSON Schema in `input_schema`.
    pub(super) fn tool(document: &Value) -> Result<Self> {
        let fields = CommonFields::parse(document)?;
        let name = fields.name.unwrap_or_default();
        check_name("a tool", &name)?;
        let schema = match document.get("input_schema") {
            Some(schema) if schema["type"] == "object" => schema.clone(),
            Some(_) => return Err(invalid("input_schema must have the type object")),
            None => schema_of(&document["parameters"])?,
        };
        Ok(Self {
            is_tool: true,
            mailbox: fields.mailbox.unwrap_or_else(|| format!("{TOOL_PREFIX}{name}")),
            description: fields.description.unwrap_or_default(),
            max_concurrency: fields.max_concurrency,
            document: schema.to_string(),
            name,
            ..Self::default()
        })
    }

    /// Returns the name that grants match.
    pub(super) fn resource(&self) -> String {
        format!("{}{}", if self.is_tool { TOOL_PREFIX } else { "" }, self.name)
    }

    pub(super) fn parsed(&self) -> Value {
        serde_json::from_str(&self.document).unwrap_or_default()
    }

    /// Returns the approximate memory of the registration and of its full-text index entries.
    pub(super) fn memory(&self) -> usize {
        1024 + 3 * self.document.len() + 32 * self.search_text.len()
    }

    /// Returns the registered A2A card, or one that describes the simple form.
    pub(super) fn card(&self) -> Value {
        let skill = |id: &String| json!({ "id": id, "name": id, "description": id, "tags": [id] });
        let Some(Value::Object(mut card)) = card_of(&self.parsed()) else {
            return json!({
                "name": self.name,
                "description": self.description,
                "version": "1",
                "supportedInterfaces": [],
                "capabilities": { "streaming": true },
                "defaultInputModes": ["text/plain", "application/json"],
                "defaultOutputModes": ["text/plain", "application/json"],
                "skills": self.capabilities.iter().map(skill).collect::<Vec<_>>(),
            });
        };
        for own in
            ["mailbox", "max_concurrency", "heartbeat_timeout_ms", "type", "model", "metadata"]
        {
            card.remove(own);
        }
        Value::Object(card)
    }
}

/// Replaces the spaces that the names in A2A cards often have, because a subject cannot have them.
pub(super) fn agent_name(name: &str) -> String {
    name.split_whitespace().collect::<Vec<_>>().join("-")
}

/// Checks that a name can be used in a subject, in a mailbox address and as an MCP tool name.
pub(super) fn check_name(kind: &str, name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_token = |token: &str| !token.is_empty() && token.bytes().all(is_allowed);
    if name.len() <= NAME_BYTES_MAX && name.split('.').all(is_token) {
        return Ok(());
    }
    Err(invalid(format!(
        "the name of {kind} must have 1 to {NAME_BYTES_MAX} ASCII letters, digits, hyphens, \
         underscores and inner dots"
    )))
}

/// Finds the A2A card: the document itself, its `agent_card`, or JSON text in its `payload`.
fn card_of(document: &Value) -> Option<Value> {
    let keys = ["skills", "supportedInterfaces", "defaultInputModes"];
    let is_card = |value: &Value| keys.iter().any(|key| value.get(key).is_some());
    match &document["agent_card"] {
        Value::Object(_) => Some(document["agent_card"].clone()),
        _ if is_card(document) => Some(document.clone()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            serde_json::from_str(document["payload"].as_str()?).ok().filter(is_card)
        }
    }
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Converts `{NAME: {type, required, default, ...}}` to a JSON Schema.
fn schema_of(parameters: &Value) -> Result<Value> {
    let malformed = || invalid("parameters must map each name to an object with a type");
    if !parameters.is_object() && !parameters.is_null() {
        return Err(malformed());
    }
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for (name, parameter) in parameters.as_object().into_iter().flatten() {
        let mut property = parameter.as_object().ok_or_else(malformed)?.clone();
        if property.get("required").is_some_and(Value::is_boolean)
            && property.remove("required") == Some(Value::Bool(true))
        {
            required.push(name);
        }
        properties.insert(name.clone(), property.into());
    }
    Ok(json!({ "type": "object", "properties": properties, "required": required }))
}

/// Adds the defaults to a tool's arguments, and checks the presence and types of the top-level ones.
pub(super) fn complete_arguments(schema: &Value, arguments: Value) -> Result<Value> {
    let arguments = if arguments.is_null() { json!({}) } else { arguments };
    let Value::Object(mut arguments) = arguments else {
        return Err(invalid("the arguments of a tool must be a JSON object"));
    };
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        match (arguments.get(name), property["type"].as_str(), property.get("default")) {
            (Some(value), Some(kind), _) if !has_type(value, kind) => {
                return Err(invalid(format!("the argument {name} must have the type {kind}")));
            }
            (None, _, Some(default)) => {
                arguments.insert(name.clone(), default.clone());
            }
            _ => {}
        }
    }
    match strings(&schema["required"]).find(|name| !arguments.contains_key(*name)) {
        Some(name) => Err(invalid(format!("the required argument {name} is missing"))),
        None => Ok(arguments.into()),
    }
}

fn has_type(value: &Value, kind: &str) -> bool {
    match kind {
        "string" => value.is_string(),
        "number" => value.is_number(),
        "integer" => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        "boolean" => value.is_boolean(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        _ => true,
    }
}
