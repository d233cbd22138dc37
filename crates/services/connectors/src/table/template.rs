//! The body of a webhook request, as a text with placeholders such as `${value.temp}`.
//!
//! A placeholder has the same sources as a column. Its value is escaped for its place in the body, so
//! that no record can change the structure of a request.

use std::borrow::Cow;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value as Json;
use service::task::{InputRecord, PayloadDecoder, Reason};

use super::cell::RawField;
use super::column::{COLUMNS_MAX, Column, PathTree, Source};

/// The size in bytes beyond which a body gets no further placeholder.
const BODY_BYTES_MAX: usize = 4 << 20;

/// The form in which the value of a placeholder is inserted.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    Text,
    Form,
    JsonValue,
    InJsonString,
}

/// A parsed body.
#[derive(Debug)]
pub struct BodyTemplate {
    /// The text before each placeholder, and the encoding of that placeholder.
    prefixes: Vec<(String, Encoding)>,
    placeholders: Vec<Column>,
    suffix: String,
    paths: PathTree,
    /// `true` if the body is JSON.
    pub(crate) is_json: bool,
}

impl BodyTemplate {
    /// Parses a body. Without a content type, it is JSON if it starts with an object or a list of them.
    ///
    /// # Errors
    ///
    /// Fails if a placeholder is invalid, or if a JSON body is malformed.
    pub fn new(text: &str, content_type: Option<&str>) -> Result<Self, String> {
        let is_form = content_type.is_some_and(|name| name.contains("x-www-form-urlencoded"));
        let is_json = match content_type {
            Some(name) => name.contains("json"),
            None => text.trim_start().trim_start_matches('[').trim_start().starts_with('{'),
        };

        let mut prefixes = Vec::new();
        let mut placeholders = Vec::new();
        let mut quotes = 0;
        let mut rest = text;
        while let Some((prefix, tail)) = rest.split_once("${") {
            let (source, after) = tail.split_once('}').ok_or("a placeholder lacks its `}`")?;
            quotes += prefix.replace(r"\\", "").replace(r#"\""#, "").matches('"').count();
            let encoding = match is_json {
                true if quotes % 2 == 1 => Encoding::InJsonString,
                true => Encoding::JsonValue,
                false if is_form => Encoding::Form,
                false => Encoding::Text,
            };
            prefixes.push((prefix.to_owned(), encoding));
            placeholders.push(Column::new(&format!("${{{source}}}"), source)?);
            rest = after;
        }

        if placeholders.len() > COLUMNS_MAX {
            return Err(format!("expected at most {COLUMNS_MAX} placeholders"));
        }
        let example: String =
            prefixes.iter().flat_map(|(prefix, _)| [prefix.as_str(), "null"]).collect();
        if is_json && let Err(error) = serde_json::from_str::<Json>(&(example + rest)) {
            return Err(format!(
                "it is not valid JSON ({error}); correct it, or set another Content-Type in `headers`"
            ));
        }
        let paths = PathTree::new(&placeholders);
        Ok(Self { prefixes, placeholders, suffix: rest.to_owned(), paths, is_json })
    }

    /// Returns `true` if the body has the client id or the user of a record's sender.
    pub(crate) fn needs_sender(&self) -> bool {
        self.placeholders.iter().any(|it| matches!(it.source, Source::ClientId | Source::User))
    }

    /// Returns `true` if the body has parts of the payload.
    pub(crate) fn reads_fields(&self) -> bool {
        !self.paths.is_empty()
    }

    /// Returns the body for a record. Fails if the payload lacks a field.
    pub(crate) fn render(
        &self,
        input: &InputRecord,
        decoder: &PayloadDecoder,
    ) -> Result<String, Reason> {
        let payload = if self.reads_fields() { decoder.to_json(input)? } else { Cow::default() };
        let mut parts = vec![None; self.placeholders.len()];
        if self.reads_fields() {
            let found = self.paths.find(&payload, &mut parts);
            found.map_err(|error| Reason::with_detail("the payload is not JSON", error))?;
        }

        let mut body = String::new();
        for (index, Column { name, source, .. }) in self.placeholders.iter().enumerate() {
            if body.len() > BODY_BYTES_MAX {
                return Err(format!("the body exceeds {BODY_BYTES_MAX} bytes").into());
            }
            let json = match source.get(input, parts[index]) {
                Some(RawField::Json(json)) => json.to_owned(),
                Some(RawField::Bytes(bytes)) => quote(&String::from_utf8_lossy(&bytes)),
                Some(RawField::Integer(number)) => number.to_string(),
                None if matches!(source, Source::Value(_)) => {
                    return Err(format!("the payload has no field for {name} in `body`").into());
                }
                None => quote(""),
            };
            let (prefix, encoding) = &self.prefixes[index];
            body += prefix;
            body += &encoding.apply(json);
        }
        Ok(body + &self.suffix)
    }
}

impl Encoding {
    /// Converts a value that is given as JSON text.
    fn apply(self, json: String) -> String {
        let unquote = |json: String| serde_json::from_str::<String>(&json).unwrap_or(json);
        match self {
            Self::JsonValue => json,
            Self::Text => unquote(json),
            Self::Form => utf8_percent_encode(&unquote(json), NON_ALPHANUMERIC).to_string(),
            Self::InJsonString => {
                let quoted = quote(&unquote(json));
                quoted[1..quoted.len() - 1].to_owned()
            }
        }
    }
}

fn quote(text: &str) -> String {
    Json::from(text).to_string()
}
