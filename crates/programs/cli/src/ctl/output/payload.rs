//! Reads payloads from the command line and formats them for display.

use std::io::{self, Read};
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::table::{escape, instant};
use crate::ctl::error::{CliError, CliResult};

/// The display format of a payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum PayloadFormat {
    /// UTF-8 text; binary data is shown in hexadecimal with a 0x prefix.
    #[default]
    Text,
    /// Compact JSON, if the payload is valid JSON.
    Json,
    /// Hexadecimal.
    Hex,
    /// Base64.
    Base64,
}

/// Returns `true` if a text can have the key `$serde_json::private::RawValue`, also with escaped
/// letters. A [`Value`] parses the string under that key again, which can overflow the stack.
fn can_have_reserved_key(text: &str) -> bool {
    ["RawValue", r"\u005", r"\u006", r"\u007"].iter().any(|part| text.contains(*part))
}

impl PayloadFormat {
    /// Formats an API payload, which is `{"text": ..}`, `{"base64": ..}` or `null`.
    pub(crate) fn show(self, content: &Value) -> String {
        let Some(bytes) = bytes_of(content) else { return "-".to_owned() };
        self.show_bytes(&bytes)
    }

    /// Formats an API payload for a column. A missing one stays null, so its CSV cell is empty.
    pub(crate) fn cell(self, content: &Value) -> Value {
        bytes_of(content).map_or(Value::Null, |bytes| self.show_bytes(&bytes).into())
    }

    /// Formats raw bytes.
    pub(crate) fn show_bytes(self, bytes: &[u8]) -> String {
        let text = std::str::from_utf8(bytes);
        match (self, text) {
            (Self::Hex, _) => hex::encode(bytes),
            (Self::Base64, _) => BASE64_STANDARD.encode(bytes),
            (Self::Json, Ok(text)) if can_have_reserved_key(text) => escape(text),
            (Self::Json, Ok(text)) => match serde_json::from_str::<Value>(text) {
                Ok(value) => escape(&value.to_string()),
                Err(_) => escape(text),
            },
            (Self::Text, Ok(text)) => escape(text),
            (Self::Text | Self::Json, Err(_)) => format!("0x{}", hex::encode(bytes)),
        }
    }

    /// Formats a message as one line with its time, subject and payload.
    pub(crate) fn line(self, message: &Value) -> String {
        let field = |name: &str| message.get(name).unwrap_or(&Value::Null);
        let time = field("time_ms").as_u64().map_or_else(|| "-".to_owned(), instant);
        let subject = escape(field("subject").as_str().unwrap_or("-"));
        let value = self.show(field("value"));
        match field("dropped").as_u64() {
            None | Some(0) => format!("{time}  {subject}  {value}\n"),
            Some(dropped) => format!("({dropped} messages dropped)\n{time}  {subject}  {value}\n"),
        }
    }
}

/// Decodes an API payload.
pub(crate) fn bytes_of(content: &Value) -> Option<Vec<u8>> {
    let part = |name| content.get(name).and_then(Value::as_str);
    match (part("text"), part("base64")) {
        (Some(text), _) => Some(text.as_bytes().to_vec()),
        (None, Some(text)) => BASE64_STANDARD.decode(text).ok(),
        (None, None) => None,
    }
}

/// Encodes bytes as an API payload.
pub(crate) fn content(bytes: Vec<u8>) -> Value {
    match String::from_utf8(bytes) {
        Ok(text) => json!({ "text": text }),
        Err(error) => json!({ "base64": BASE64_STANDARD.encode(error.as_bytes()) }),
    }
}

/// The source of a payload.
#[derive(Clone, Debug, Args)]
#[group(multiple = false)]
pub(crate) struct PayloadArgs {
    /// The payload [default: standard input]
    payload: Option<String>,
    /// Read the payload from this file.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Publish a null payload: a tombstone for the key.
    #[arg(long)]
    null: bool,
}

impl PayloadArgs {
    /// Reads the payload. Returns `None` for `--null`.
    pub(crate) fn read(&self) -> CliResult<Option<Vec<u8>>> {
        if self.null {
            return Ok(None);
        }
        if let Some(text) = &self.payload {
            return Ok(Some(text.clone().into_bytes()));
        }
        if let Some(path) = &self.file {
            let bytes = std::fs::read(path);
            return bytes.map(Some).map_err(|error| CliError::local(path.display(), error));
        }
        let mut bytes = Vec::new();
        let read = io::stdin().lock().read_to_end(&mut bytes);
        read.map(|_| Some(bytes))
            .map_err(|error| CliError::local("failed to read standard input", error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_is_shown_in_each_format() {
        let text = json!({ "text": "{ \"a\": 1 }\u{7}" });
        assert_eq!(PayloadFormat::Text.show(&text), "{ \"a\": 1 }\\u{7}");
        assert_eq!(PayloadFormat::Json.show(&json!({ "text": "{ \"a\": 1 }" })), r#"{"a":1}"#);
        assert_eq!(PayloadFormat::Hex.show(&json!({ "text": "az" })), "617a");
        let binary = content(vec![0xff, 0]);
        assert_eq!(binary, json!({ "base64": "/wA=" }));
        assert_eq!(PayloadFormat::Text.show(&binary), "0xff00");
        assert_eq!(PayloadFormat::Base64.show(&binary), "/wA=");
        assert_eq!(PayloadFormat::Text.show(&Value::Null), "-");
    }
}
