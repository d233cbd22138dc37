//! JSON Schema, drafts 4 to 2020-12.
//!
//! Every `$ref` is rewritten to an absolute pointer into the schema or one of its references, and
//! `$id` is ignored. The library checks the schema, and `json_payload` checks payloads.

use std::error::Error;

use serde_json::Value;

use crate::format::parse_json;
use crate::json_rules::JsonRules;
use crate::pattern::{self, PatternCompiler};

/// The address of a document is this prefix followed by its index. The schema itself is the last.
const BASE: &str = "registry:///";
/// Keywords whose values map names to schemas, and keywords whose values are data.
const MAPS: [&str; 6] =
    ["properties", "patternProperties", "definitions", "$defs", "dependentSchemas", "dependencies"];
const DATA: [&str; 4] = ["const", "enum", "default", "examples"];

#[derive(Debug)]
pub(crate) struct JsonSchema {
    documents: Vec<Value>,
    /// The rules for payloads, or the reason why the schema can only be stored and compared.
    pub(crate) rules: Result<JsonRules, String>,
}

struct NoLoader;

impl boon::UrlLoader for NoLoader {
    fn load(&self, _: &str) -> Result<Value, Box<dyn Error>> {
        Err("the registry loads no documents; register it and add a reference".into())
    }
}

struct Rewriter<'a> {
    imports: &'a [(&'a str, &'a str)],
    /// The index and the `$id` of the current document.
    own: (usize, String),
    /// It is `None` after a pattern that is not supported or did not fit.
    patterns: Option<PatternCompiler>,
}

impl Rewriter<'_> {
    fn measure(&mut self, text: &str) {
        self.patterns.take_if(|patterns| patterns.compile(text).is_err());
    }

    fn rewrite(&mut self, schema: &mut Value) -> Result<(), String> {
        if let Some(items) = schema.as_array_mut() {
            return items.iter_mut().try_for_each(|item| self.rewrite(item));
        }
        let Some(object) = schema.as_object_mut() else { return Ok(()) };
        object.retain(|key, value| !(matches!(key.as_str(), "$id" | "id") && value.is_string()));
        let named = object.get("patternProperties").and_then(Value::as_object).into_iter();
        named.flat_map(|map| map.keys()).for_each(|name| self.measure(name));
        if let Some(Value::String(text)) = object.get_mut("pattern") {
            self.measure(text);
            *text = pattern::with_ascii_escapes(text);
        }
        for (key, value) in object.iter_mut().filter(|(key, _)| !DATA.contains(&key.as_str())) {
            if matches!(key.as_str(), "$dynamicRef" | "$recursiveRef") {
                return Err(format!("{key} is not supported"));
            } else if let Some(target) = value.as_str().filter(|_| key == "$ref") {
                *value = self.absolute(target)?.into();
            } else if let Some(map) = value.as_object_mut().filter(|_| MAPS.contains(&key.as_str()))
            {
                map.values_mut().try_for_each(|item| self.rewrite(item))?;
            } else {
                self.rewrite(value)?;
            }
        }
        Ok(())
    }

    fn absolute(&self, target: &str) -> Result<String, String> {
        let (name, pointer) = target.split_once('#').unwrap_or((target, ""));
        let index = match name.is_empty() || name == self.own.1 {
            true => Some(self.own.0),
            false => self.imports.iter().position(|(import, _)| *import == name),
        };
        // Data is not rewritten, so a pointer must not lead into it.
        let tokens: Vec<&str> = pointer.split('/').collect();
        let enters_data =
            tokens.windows(2).any(|pair| DATA.contains(&pair[1]) && !MAPS.contains(&pair[0]));
        let is_plain = tokens[0].is_empty() && !pointer.contains('%') && !enters_data;
        index.filter(|_| is_plain).map(|index| format!("{BASE}{index}#{pointer}")).ok_or_else(
            || {
                format!(
                    "$ref {target:?} is not a JSON pointer into the schema or one of its references"
                )
            },
        )
    }
}

impl JsonSchema {
    pub(crate) fn parse(text: &str, imports: &[(&str, &str)]) -> Result<Self, String> {
        let mut compiler = boon::Compiler::new();
        compiler.use_loader(Box::new(NoLoader));
        compiler.set_default_draft(boon::Draft::V7);
        let mut rewriter =
            Rewriter { imports, own: (0, String::new()), patterns: Some(PatternCompiler::new()) };
        let mut documents = Vec::new();
        for (index, text) in imports.iter().map(|(_, text)| *text).chain([text]).enumerate() {
            let mut document = parse_json(text)?;
            let id = document["$id"].as_str().unwrap_or_default().trim_end_matches('#');
            rewriter.own = (index, id.to_owned());
            rewriter.rewrite(&mut document)?;
            let added = compiler.add_resource(&format!("{BASE}{index}"), document.clone());
            added.map_err(|error| error.to_string())?;
            documents.push(document);
        }
        // The library would reject patterns that clients can use, such as those with lookahead.
        if rewriter.patterns.is_some() {
            let root = format!("{BASE}{}", imports.len());
            compiler
                .compile(&root, &mut boon::Schemas::new())
                .map_err(|error| format!("{error:#}"))?;
        }
        Ok(Self { documents, rules: JsonRules::new(text, imports) })
    }

    pub(crate) fn root(&self) -> &Value {
        self.documents.last().unwrap_or(&Value::Null)
    }

    /// Returns the schema that the `$ref` of `schema` points to, if it has one.
    pub(crate) fn target(&self, schema: &Value) -> Result<Option<&Value>, String> {
        let Some(target) = schema["$ref"].as_str() else { return Ok(None) };
        let find = || {
            let (index, pointer) = target.strip_prefix(BASE)?.split_once('#')?;
            self.documents.get(index.parse::<usize>().ok()?)?.pointer(pointer)
        };
        find().map(Some).ok_or_else(|| format!("$ref {target:?} cannot be resolved"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_schema_resolves_only_registered_references() {
        let schema = JsonSchema::parse(
            r#"{"items":{"$ref":"n.json"}}"#,
            &[("n.json", r#"{"type":"number"}"#)],
        );
        assert!(schema.unwrap().rules.is_ok());
        for text in [r#"{"$ref":"file:///etc/hostname"}"#, r#"{"$schema":"file:///etc/hostname"}"#]
        {
            assert!(JsonSchema::parse(text, &[]).is_err(), "{text}");
        }
    }

    #[test]
    fn json_schema_with_unsupported_pattern_checks_no_payload() {
        let schema = JsonSchema::parse(r#"{"patternProperties":{"(?=a)":{}}}"#, &[]).unwrap();
        assert!(schema.rules.unwrap_err().contains("invalid or too complex"));
    }
}
