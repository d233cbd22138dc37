//! Messages and their parts in the JSON forms of both versions, and as the content of mq9 tasks.
//!
//! Data and metadata stay JSON text, so that no number is rounded. Agents always see the form of
//! version 1.0.

use admin_api::{RawJson, RawObject};
use serde::{Deserialize, Serialize};

use super::rpc::{Result, Version, invalid};

/// The key in a task's metadata for the fields of a request that mq9 has no place for.
const EXTRAS: &str = "_a2a";
/// The fields of a message, and of a part, in both versions.
const MESSAGE_FIELDS: [&str; 9] = [
    "kind",
    "messageId",
    "contextId",
    "taskId",
    "role",
    "parts",
    "metadata",
    "extensions",
    "referenceTaskIds",
];
const PART_FIELDS: [&str; 10] = [
    "kind",
    "text",
    "data",
    "raw",
    "url",
    "filename",
    "mediaType",
    "media_type",
    "file",
    "metadata",
];

/// A part of a message or an artifact. It has the fields of both versions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Part {
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(deserialize_with = "RawJson::present", skip_serializing_if = "Option::is_none")]
    data: Option<RawJson>,
    /// The content of a file in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    raw: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    filename: Option<String>,
    #[serde(alias = "media_type", skip_serializing_if = "Option::is_none")]
    media_type: Option<String>,
    /// The four fields above in version 0.3.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<File>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<RawObject>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uri: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mime_type: Option<String>,
}

impl Part {
    /// Converts a part to version 1.0. Returns `None` unless it has exactly one content.
    fn normalized(mut self) -> Option<Self> {
        if let Some(File { bytes, uri, name, mime_type }) = self.file.take() {
            self.raw = bytes;
            self.url = uri;
            self.filename = name;
            self.media_type = mime_type;
        }

        let others = [&self.text, &self.raw, &self.url].into_iter().flatten().count();
        // A null is data only in a part without other content.
        self.data.take_if(|data| others > 0 && data.is_null());
        let has_one_content = if self.data.is_some() { others == 0 } else { others == 1 };
        has_one_content.then_some(self)
    }

    /// Converts a part to version 0.3.
    fn into_legacy(self) -> Self {
        let Self { text, data, raw, url, filename, media_type, metadata, .. } = self;
        let part = |kind| Self { kind: Some(kind), metadata, ..Self::default() };
        match data {
            // The data of version 0.3 is always an object.
            Some(data) if !data.get().starts_with('{') => {
                let wrapped = RawObject::from([("value".to_owned(), data)]);
                Self { data: Some(RawJson::of(&wrapped)), ..part("data") }
            }
            Some(_) => Self { data, ..part("data") },
            None if text.is_some() => Self { text, ..part("text") },
            None => {
                let file = File { bytes: raw, uri: url, name: filename, mime_type: media_type };
                Self { file: Some(file), ..part("file") }
            }
        }
    }

    /// Returns the text of a part that has nothing else for the agent.
    fn plain_text(&self) -> Option<&str> {
        let is_plain = self.metadata.as_ref().is_none_or(RawObject::is_empty)
            && self.filename.as_ref().is_none_or(String::is_empty)
            && matches!(self.media_type.as_deref(), None | Some("" | "text/plain"));
        if is_plain { self.text.as_deref() } else { None }
    }
}

/// Returns the parts of a message. An object with other fields is data, because they would be lost.
fn listed_parts(content: &RawJson) -> Option<Vec<Part>> {
    let has_only =
        |object: &RawObject, known: &[&str]| object.keys().all(|key| known.contains(&key.as_str()));
    let fields = content.fields().filter(|fields| has_only(fields, &MESSAGE_FIELDS))?;
    let listed: Vec<RawJson> = fields.get("parts")?.parse()?;
    let read = |part: &RawJson| {
        let is_part = has_only(&part.fields()?, &PART_FIELDS);
        if is_part { part.parse::<Part>()?.normalized() } else { None }
    };
    listed.iter().map(read).collect()
}

/// Converts an input, a question or a result. A string is a text part, a message with valid `parts`
/// stands for these parts, and any other value is a data part.
pub(super) fn parts(version: Version, content: &RawJson) -> Vec<Part> {
    let parts = listed_parts(content).filter(|parts| !parts.is_empty()).unwrap_or_else(|| {
        match content.parse::<String>() {
            Some(text) => vec![Part { text: Some(text), ..Part::default() }],
            None => vec![Part { data: Some(content.clone()), ..Part::default() }],
        }
    });
    if version == Version::V1 { parts } else { parts.into_iter().map(Part::into_legacy).collect() }
}

/// A message of the caller or of the agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Message {
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) kind: Option<&'static str>,
    #[serde(alias = "message_id")]
    pub(super) message_id: String,
    #[serde(alias = "context_id", skip_serializing_if = "Option::is_none")]
    pub(super) context_id: Option<String>,
    #[serde(alias = "task_id", skip_serializing_if = "Option::is_none")]
    pub(super) task_id: Option<String>,
    /// Every message in a request counts as one of the caller.
    #[serde(skip_deserializing)]
    pub(super) role: Option<&'static str>,
    pub(super) parts: Vec<Part>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) metadata: Option<RawObject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) extensions: Option<Vec<String>>,
    #[serde(alias = "reference_task_ids", skip_serializing_if = "Option::is_none")]
    pub(super) reference_task_ids: Option<Vec<String>>,
}

/// The value of [`EXTRAS`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Extras {
    /// The metadata of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<RawObject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    accepted_output_modes: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    extensions: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reference_task_ids: Option<Vec<String>>,
}

impl Message {
    /// Checks the message of a request, and converts it to version 1.0.
    pub(super) fn validated(mut self) -> Result<Self> {
        if self.message_id.is_empty() || self.parts.is_empty() {
            return Err(invalid("a message must have a messageId and at least one part"));
        }
        if self.metadata.as_ref().is_some_and(|metadata| metadata.contains_key(EXTRAS)) {
            return Err(invalid(format!("the key {EXTRAS} of a message's metadata is reserved")));
        }

        let parts: Option<_> = self.parts.into_iter().map(Part::normalized).collect();
        self.parts =
            parts.ok_or_else(|| invalid("a part must have either text, data or a file"))?;
        // The JSON form of Protocol Buffers can have an empty string for an absent one.
        self.context_id.take_if(|id| id.is_empty());
        self.task_id.take_if(|id| id.is_empty());
        self.role = Some("ROLE_USER");
        Ok(self)
    }

    /// Returns the input for the agent: the text of a message that has only text, and otherwise the
    /// message.
    pub(super) fn input(&self) -> RawJson {
        let texts: Option<Vec<&str>> = self.parts.iter().map(Part::plain_text).collect();
        texts.map_or_else(|| RawJson::of(self), |texts| RawJson::of(&texts.join("\n")))
    }

    /// Returns the metadata for the agent, which includes the other fields of the request.
    pub(super) fn into_metadata(
        self,
        of_request: RawObject,
        output_modes: Option<Vec<String>>,
    ) -> Option<RawJson> {
        let filled = |list: Option<Vec<String>>| list.filter(|list| !list.is_empty());
        let extras = Extras {
            metadata: Some(of_request).filter(|metadata| !metadata.is_empty()),
            accepted_output_modes: filled(output_modes),
            extensions: filled(self.extensions),
            reference_task_ids: filled(self.reference_task_ids),
        };

        let mut metadata = self.metadata.unwrap_or_default();
        if extras != Extras::default() {
            metadata.insert(EXTRAS.to_owned(), RawJson::of(&extras));
        }
        (!metadata.is_empty()).then(|| RawJson::of(&metadata))
    }

    /// Restores the fields that [`Self::into_metadata`] has combined.
    pub(super) fn with_metadata(self, metadata: Option<&RawJson>) -> Self {
        let mut metadata = metadata.and_then(RawJson::fields).unwrap_or_default();
        let extras: Option<Extras> = metadata.remove(EXTRAS).and_then(|extras| extras.parse());
        let Extras { extensions, reference_task_ids, .. } = extras.unwrap_or_default();
        let metadata = Some(metadata).filter(|metadata| !metadata.is_empty());
        Self { metadata, extensions, reference_task_ids, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(version: Version, content: &str) -> String {
        RawJson::of(&parts(version, &content.parse().unwrap())).to_string()
    }

    #[test]
    fn parts_convert_between_the_versions() {
        let legacy = r#"[{"kind":"file","file":{"uri":"u","name":"n","mimeType":"a/b"}}]"#;
        let current = r#"[{"url":"u","filename":"n","mediaType":"a/b"}]"#;
        assert_eq!(convert(Version::V1, &format!(r#"{{"parts":{legacy}}}"#)), current);
        assert_eq!(convert(Version::V03, &format!(r#"{{"parts":{current}}}"#)), legacy);
        assert_eq!(convert(Version::V03, "1.10"), r#"[{"kind":"data","data":{"value":1.10}}]"#);
    }

    #[test]
    fn object_is_data_when_its_parts_are_not_those_of_a_message() {
        let content = r#"{"parts":[{"wheel":4}]}"#;
        assert_eq!(convert(Version::V1, content), format!(r#"[{{"data":{content}}}]"#));
    }
}
