//! The results of tool calls, as the fields of MCP's `CallToolResult`.

use admin_api::{RawJson, RawObject};
use rmcp::model::ContentBlock;
use serde::{Deserialize, Serialize};

use super::exact::is_object;

/// The result of a call. A tool's output can also have this form, to return images and other content.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ToolResult {
    content: Vec<RawObject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    structured_content: Option<RawJson>,
    is_error: Option<bool>,
    #[serde(rename = "_meta", skip_serializing_if = "Option::is_none")]
    meta: Option<RawObject>,
    /// The Python SDK writes this field. The library sets it for the client's protocol version.
    #[serde(rename = "resultType", skip_serializing)]
    _result_type: Option<String>,
}

fn text_block(text: &str) -> RawObject {
    [("type".to_owned(), RawJson::of("text")), ("text".to_owned(), RawJson::of(text))].into()
}

/// Returns the content of a JSON string, and any other value as it is written.
pub(super) fn text_of(value: &RawJson) -> String {
    value.parse().unwrap_or_else(|| value.to_string())
}

impl ToolResult {
    pub(super) fn text(text: &str) -> Self {
        Self { content: vec![text_block(text)], is_error: Some(false), ..Self::default() }
    }

    /// Returns a failure that the model can read and react to.
    pub(super) fn error(message: &str) -> Self {
        Self { is_error: Some(true), ..Self::text(message) }
    }

    /// Returns a JSON object as structured content, and as text for clients that read only that.
    pub(super) fn structured(object: RawJson) -> Self {
        Self::text(object.get()).with_structured(object)
    }

    pub(super) fn with_structured(self, object: RawJson) -> Self {
        Self { structured_content: Some(object), ..self }
    }

    /// Reads an output that has the form of a result and no other fields.
    pub(super) fn parse(output: &RawJson) -> Option<Self> {
        if !is_object(output) {
            return None;
        }
        let mut result: Self = output.parse()?;

        // Remove null fields. SDKs write them for absent ones, but do not all accept them.
        result.content.iter_mut().for_each(|block| block.retain(|_, value| !value.is_null()));
        let content = RawJson::of(&result.content);
        // Parse the content as typed blocks only to validate it. Refuse serde_json's reserved key
        // first, with which a small text could overflow the stack.
        model::json_memory::check_keys(content.get().as_bytes()).ok()?;
        let blocks: Vec<ContentBlock> = content.parse()?;
        if blocks.is_empty() && result.structured_content.is_none() {
            return None;
        }

        // Turn structured content that is not an object into text, because clients before the
        // version 2026-07-28 accept only an object.
        if let Some(value) = result.structured_content.take_if(|value| !is_object(value)) {
            result.content.push(text_block(value.get()));
        }
        result.is_error.get_or_insert(false);
        Some(result)
    }

    pub(super) fn is_error(&self) -> bool {
        self.is_error == Some(true)
    }
}
