//! The results of tool calls, as the fields of MCP's `CallToolResult`.

use admin_api::{RawJson, RawObject};
use rmcp::model::ContentBlock;
use serde::{Deserialize, Serialize};

use super::exact::is_object;
use super::media;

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

    /// Converts an output that has images or other media to content that a model can perceive.
    /// Returns `None` for any other output.
    pub(super) fn with_media(output: &RawJson) -> Option<Self> {
        let mut found = Vec::new();
        let rest = media::extract(output, &mut found)?;

        // A block, or a list of blocks and texts, is the whole content.
        let items = output.parse::<Vec<RawJson>>().unwrap_or_else(|| vec![output.clone()]);
        let as_block = |item: &RawJson| match item.parse::<String>() {
            Some(text) => Some(text_block(&text)),
            None => media::block(item),
        };
        if let Some(content) = items.iter().map(as_block).collect() {
            return Some(Self { content, is_error: Some(false), ..Self::default() });
        }

        let mut result =
            if is_object(&rest) { Self::structured(rest) } else { Self::text(rest.get()) };
        result.content.extend(found);
        Some(result)
    }

    pub(super) fn is_error(&self) -> bool {
        self.is_error == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn image() -> Value {
        json!({"type": "image", "mimeType": "image/png", "data": "iVBO+w=="})
    }

    fn convert(output: Value) -> Option<Value> {
        RawJson::of(&ToolResult::with_media(&output.into())?).parse()
    }

    #[test]
    fn blocks_and_texts_are_the_content_in_their_order() {
        let text = json!({"type": "text", "text": "a"});
        assert_eq!(convert(image()).unwrap()["content"], json!([image()]));

        let result = convert(json!(["a", image(), text])).unwrap();
        assert_eq!(result, json!({"content": [text, image(), text], "isError": false}));
    }

    #[test]
    fn image_in_an_object_follows_the_other_fields() {
        let result = convert(json!({"charts": [image()], "total": 2})).unwrap();
        let rest = json!({"charts": [{"mimeType": "image/png", "type": "image"}], "total": 2});
        assert_eq!(result["structuredContent"], rest);
        assert_eq!(result["content"], json!([{"type": "text", "text": rest.to_string()}, image()]));
    }

    #[test]
    fn object_stays_data_when_a_client_would_reject_it_or_lose_a_field() {
        for (field, value) in
            [("data", json!("not base64")), ("mimeType", json!(1)), ("width", json!(9))]
        {
            let mut output = image();
            output[field] = value;
            assert_eq!(convert(output), None, "{field}");
        }
    }
}
