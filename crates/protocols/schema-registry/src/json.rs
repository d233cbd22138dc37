//! JSON Schema, drafts 4 to 2020-12.
//!
//! Every `$ref` is rewritten to an absolute pointer into the schema or one of its references, and
//! `$id` is ignored. The library cannot be interrupted, so the work of a validation is counted
//! first, by following every keyword that could apply. The count follows `validator.rs` of boon 0.6.1.
//!
//! That work is counted in *steps*. The *weight* of a schema estimates the cost of compiling its
//! subschemas, and its *automata* are those that match its regular expressions.

use std::collections::HashMap;
use std::error::Error;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use model::json_memory::{check_keys, parsed_bytes};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use crate::format::{Steps, parse_json};
use crate::pattern::{self, AUTOMATA_BYTES_MAX};

/// The address of a document is this prefix followed by its index. The schema itself is the last.
const BASE: &str = "registry:///";
/// The characters of a pointer that a rewritten `$ref` has in percent-encoded form.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'$').remove(b'_').remove(b'-').remove(b'.').remove(b'~');
/// Each thread that matches a pattern has its own copy of the automata.
const MATCHING_THREADS: usize = 4;
/// The library compiles in quadratic time, and stores the pointer of each subschema. A worker compiles
/// only schemas up to this weight, in which a subschema counts this much more than its pointer.
const WEIGHT_MAX: usize = 4 << 20;
const SUBSCHEMA_BYTES: usize = 1_024;
/// Maximum memory of a parsed payload in bytes.
const PARSED_BYTES_MAX: usize = 32 << 20;
/// The steps of applying one subschema to one value.
const VISIT_STEPS: usize = 4;
/// Below `unevaluatedItems` or `unevaluatedProperties`, the library copies all indexes or names into
/// a hash set for each subschema, so each of them counts this much.
const UNEVALUATED_WEIGHT: usize = 3;
/// The library's errors can be far larger than the payload. A rejection is explained only up to this
/// number of steps.
const EXPLAINED_STEPS_MAX: usize = 10_000;
/// The library always builds errors below `propertyNames`, so each step counts this much more.
const ERROR_WEIGHT: usize = 12;
/// Keywords whose values map names to schemas, and keywords whose values are data.
const MAPS: [&str; 6] =
    ["properties", "patternProperties", "definitions", "$defs", "dependentSchemas", "dependencies"];
const DATA: [&str; 4] = ["const", "enum", "default", "examples"];

pub(crate) struct JsonSchema {
    documents: Vec<Value>,
    /// The validator, or the reason why the schema can only be stored and compared.
    compiled: Result<Compiled, String>,
    /// The estimated memory of the validator in bytes.
    pub(crate) memory: usize,
}

struct Compiled {
    schemas: boon::Schemas,
    root: boon::SchemaIndex,
    /// The root below two `not` keywords, where the library builds no errors.
    silent: boon::SchemaIndex,
}

model::opaque_debug!(JsonSchema, documents);

struct NoLoader;

impl boon::UrlLoader for NoLoader {
    fn load(&self, _: &str) -> Result<Value, Box<dyn Error>> {
        Err("the registry loads no documents; register it and add a reference".into())
    }
}

/// The place of a regular expression in a schema.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PatternSource {
    /// The value of `pattern`.
    Keyword,
    /// A name in `patternProperties`.
    PropertyName,
}

struct Rewriter<'a> {
    imports: &'a [(&'a str, &'a str)],
    /// The index and the `$id` of the current document.
    document_index: usize,
    document_id: String,
    /// The size of the automata of all patterns so far, or the first pattern that did not fit.
    automata_bytes: Result<usize, String>,
    /// See [`WEIGHT_MAX`].
    weight: usize,
}

impl Rewriter<'_> {
    /// Adds the automata of a pattern to the total, or records why payloads cannot be checked.
    fn charge_pattern(&mut self, text: &str, source: PatternSource) {
        let Ok(used) = self.automata_bytes else { return };
        // A name cannot be rewritten, so its word boundaries would be those of Unicode.
        let is_unsupported =
            source == PatternSource::PropertyName && (text.contains(r"\b") || text.contains(r"\B"));
        let added = if is_unsupported {
            None
        } else {
            pattern::automata_bytes(text, AUTOMATA_BYTES_MAX - used)
        };

        self.automata_bytes = added.map(|added| used + added).ok_or_else(|| {
            let text: String = text.chars().take(80).collect();
            format!(
                "the schema cannot check payloads: the pattern {text:?} is invalid or too complex"
            )
        });
    }

    /// Rewrites a subschema, or a list of them, and adds its cost to `weight` and `automata_bytes`.
    /// `pointer_bytes` is the length of its JSON pointer.
    ///
    /// The rewriting removes `$id`, makes references absolute, and limits the escapes of patterns
    /// to ASCII.
    fn rewrite(&mut self, schema: &mut Value, pointer_bytes: usize) -> Result<(), String> {
        if schema.is_object() || schema.is_boolean() {
            // Charge for the subschema, and for the metaschema's check that the values of its
            // `enum` are distinct.
            self.weight += SUBSCHEMA_BYTES + 4 * pointer_bytes + uniqueness_steps(&schema["enum"]);
        }
        if let Some(items) = schema.as_array_mut() {
            return items.iter_mut().try_for_each(|item| self.rewrite(item, pointer_bytes + 4));
        }

        let Some(object) = schema.as_object_mut() else { return Ok(()) };
        object.retain(|key, value| match key.as_str() {
            "$id" | "id" => !value.is_string(),
            // Remove this keyword, because a metaschema could use it to switch `properties` off,
            // which gives `unevaluatedProperties` more work.
            "$vocabulary" => !value.is_object(),
            _ => true,
        });

        if let Some(Value::Object(patterns)) = object.get("patternProperties") {
            for name in patterns.keys() {
                self.charge_pattern(name, PatternSource::PropertyName);
            }
        }
        if let Some(Value::String(text)) = object.get_mut("pattern") {
            self.charge_pattern(text, PatternSource::Keyword);
            *text = pattern::with_ascii_escapes(text);
        }

        self.rewrite_keywords(object, pointer_bytes)
    }

    /// Makes the reference of a schema object absolute, and rewrites its subschemas.
    fn rewrite_keywords(
        &mut self,
        object: &mut serde_json::Map<String, Value>,
        pointer_bytes: usize,
    ) -> Result<(), String> {
        for (key, value) in object.iter_mut().filter(|(key, _)| !DATA.contains(&key.as_str())) {
            if matches!(key.as_str(), "$dynamicRef" | "$recursiveRef") {
                return Err(format!("{key} is not supported"));
            } else if key == "$ref"
                && let Some(target) = value.as_str()
            {
                *value = self.absolute(target)?.into();
            } else if MAPS.contains(&key.as_str())
                && let Some(map) = value.as_object_mut()
            {
                for (name, item) in map {
                    self.rewrite(item, pointer_bytes + key.len() + name.len())?;
                }
            } else {
                self.rewrite(value, pointer_bytes + key.len())?;
            }
        }
        Ok(())
    }

    /// Returns the absolute form of the target of a `$ref`.
    fn absolute(&self, target: &str) -> Result<String, String> {
        let (name, pointer) = target.split_once('#').unwrap_or((target, ""));
        let index = match name.is_empty() || name == self.document_id {
            true => Some(self.document_index),
            false => self.imports.iter().position(|(import, _)| *import == name),
        };
        let pointer = percent_decode_str(pointer).decode_utf8_lossy();
        match index {
            Some(index) if leads_to_subschema(&pointer) => {
                Ok(format!("{BASE}{index}#{}", utf8_percent_encode(&pointer, ENCODED)))
            }
            Some(_) | None => Err(format!(
                "$ref {target:?} is not a JSON pointer to a part of the schema or of its references"
            )),
        }
    }
}

/// Returns `true` if a pointer can only end where [`Rewriter::rewrite`] has seen a schema. Data and
/// the maps of names have unchecked references and patterns.
fn leads_to_subschema(pointer: &str) -> bool {
    let mut tokens = pointer.split('/');
    if tokens.next() != Some("") || pointer.contains(char::is_control) {
        return false;
    }
    while let Some(keyword) = tokens.next() {
        if DATA.contains(&keyword) || (MAPS.contains(&keyword) && tokens.next().is_none()) {
            return false;
        }
    }
    true
}

impl JsonSchema {
    /// Parses and checks a client's schema. The work has no limit, so only a sandbox job calls this.
    pub(crate) fn parse(text: &str, imports: &[(&str, &str)]) -> Result<Self, String> {
        Self::compile(text, imports, usize::MAX)
    }

    /// Compiles a registered schema on a worker.
    pub(crate) fn build(text: &str, imports: &[(&str, &str)]) -> Result<Self, String> {
        Self::compile(text, imports, WEIGHT_MAX)
    }

    /// Compiles a schema with the documents that it imports, and estimates its memory. Fails if it
    /// is invalid, or if the cost of its subschemas exceeds `weight_max`.
    fn compile(text: &str, imports: &[(&str, &str)], weight_max: usize) -> Result<Self, String> {
        let mut compiler = boon::Compiler::new();
        compiler.use_loader(Box::new(NoLoader));
        compiler.set_default_draft(boon::Draft::V7);

        // The rewriter also sums up the cost of all documents in `automata_bytes` and `weight`.
        let mut rewriter = Rewriter {
            imports,
            document_index: 0,
            document_id: String::new(),
            automata_bytes: Ok(0),
            weight: 0,
        };
        let mut documents = Vec::new();
        let mut memory = 0;
        for (index, text) in imports.iter().map(|(_, text)| *text).chain([text]).enumerate() {
            let mut document = parse_json(text)?;
            let id = document["$id"].as_str().unwrap_or_default().trim_end_matches('#');
            rewriter.document_index = index;
            rewriter.document_id = id.to_owned();
            rewriter.rewrite(&mut document, 0)?;
            memory += parsed_bytes(text.as_bytes());
            let added = compiler.add_resource(&format!("{BASE}{index}"), document.clone());
            added.map_err(|error| error.to_string())?;
            documents.push(document);
        }

        if rewriter.weight > weight_max {
            return Err("it has too many subschemas; the limit is about 3,500".to_owned());
        }
        match rewriter.automata_bytes {
            Ok(bytes) => memory += MATCHING_THREADS * bytes + rewriter.weight.min(WEIGHT_MAX),
            // The schema cannot check payloads, but it can still be stored and compared.
            Err(reason) => return Ok(Self { documents, compiled: Err(reason), memory }),
        }

        let compiled = Self::compile_root(compiler, imports.len())?;
        Ok(Self { documents, compiled: Ok(compiled), memory })
    }

    /// Compiles the document with this index among those that were added to `compiler`.
    fn compile_root(mut compiler: boon::Compiler, index: usize) -> Result<Compiled, String> {
        let root = format!("{BASE}{index}");
        // Also compile the schema below a double negation, for large payloads. The library then
        // gives the same verdict without building errors.
        let silent = format!("{BASE}silent");
        let negated = serde_json::json!({ "not": { "not": { "$ref": root } } });
        compiler.add_resource(&silent, negated).map_err(|error| error.to_string())?;

        let mut schemas = boon::Schemas::new();
        let mut compile =
            |address| compiler.compile(address, &mut schemas).map_err(|error| format!("{error:#}"));
        let root = compile(&root)?;
        let silent = compile(&silent)?;
        Ok(Compiled { schemas, root, silent })
    }

    pub(crate) fn root(&self) -> &Value {
        self.documents.last().unwrap_or(&Value::Null)
    }

    /// Returns the schema that the `$ref` of `schema` points to, if it has one.
    pub(crate) fn target(&self, schema: &Value) -> Result<Option<&Value>, String> {
        let Some(target) = schema["$ref"].as_str() else { return Ok(None) };
        let find = || {
            let (index, pointer) = target.strip_prefix(BASE)?.split_once('#')?;
            let pointer = percent_decode_str(pointer).decode_utf8_lossy();
            self.documents.get(index.parse::<usize>().ok()?)?.pointer(&pointer)
        };
        find().map(Some).ok_or_else(|| format!("$ref {target:?} cannot be resolved"))
    }

    /// Checks a payload, and returns its value.
    pub(crate) fn read(&self, payload: &[u8], steps: &mut Steps) -> Result<Value, String> {
        const PARSED_BYTES_PER_STEP: usize = 32;

        let Compiled { schemas, root, silent } = self.compiled.as_ref().map_err(String::clone)?;
        let bytes = parsed_bytes(payload);
        if bytes > PARSED_BYTES_MAX {
            return Err("it has too many objects and values to check".to_owned());
        }
        steps.add_finished(bytes / PARSED_BYTES_PER_STEP);

        // Refuse serde_json's reserved key, with which a small text could overflow the stack.
        check_keys(payload).map_err(|error| error.to_string())?;
        let value =
            serde_json::from_slice(payload).map_err(|error| format!("invalid JSON: {error}"))?;
        // The library cannot be interrupted, so an expensive payload is rejected before it runs.
        let depth = 0;
        let tracks_unevaluated = false;
        self.count_work(self.root(), &value, steps, depth, tracks_unevaluated)?;

        // `silent` is the same schema in a form for which the library builds no errors.
        let can_afford_errors = steps.taken() <= EXPLAINED_STEPS_MAX;
        let entry_point = if can_afford_errors { *root } else { *silent };
        let check = || match schemas.validate(&value, entry_point) {
            Ok(()) => Ok(()),
            Err(error) if can_afford_errors => {
                Err(format!("{:.200}", error.causes.first().unwrap_or(&error).to_string()))
            }
            Err(_) => Err("it does not conform, and is too large for an explanation".to_owned()),
        };
        // A string that makes the library panic must not stop a worker.
        catch_unwind(AssertUnwindSafe(check)).map_err(|_| "the validator has failed")??;
        Ok(value)
    }

    /// Charges `steps` with the most work that validating `value` against a schema, or a list of
    /// them, can take.
    /// `tracks_unevaluated` is `true` if an enclosing schema has `unevaluatedItems` or
    /// `unevaluatedProperties` for `value`.
    fn count_work(
        &self,
        schema: &Value,
        value: &Value,
        steps: &mut Steps,
        depth: usize,
        tracks_unevaluated: bool,
    ) -> Result<(), String> {
        if let Some(subschemas) = schema.as_array() {
            steps.take(1, depth)?;
            for subschema in subschemas {
                let depth = if subschema.is_array() { depth + 1 } else { depth };
                self.count_work(subschema, value, steps, depth, tracks_unevaluated)?;
            }
            return Ok(());
        }

        let tracks_unevaluated = tracks_unevaluated
            || (value.is_array() && schema.get("unevaluatedItems").is_some())
            || (value.is_object() && schema.get("unevaluatedProperties").is_some());
        let scanning_steps = if tracks_unevaluated {
            UNEVALUATED_WEIGHT * scan_steps(value)
        } else if schema.is_object() {
            scan_steps(value)
        } else {
            0
        };
        steps.take(VISIT_STEPS + scanning_steps, depth)?;

        let Some(keywords) = schema.as_object() else { return Ok(()) };
        for (keyword, argument) in keywords {
            // Counting is work too, so a keyword is charged before its subschemas are followed.
            steps.take(keyword_steps(keyword, argument, value).saturating_add(1), depth)?;
            let entry = (keyword.as_str(), argument);
            self.count_subschemas(schema, entry, value, steps, depth, tracks_unevaluated)?;
        }
        Ok(())
    }

    /// Calls [`Self::count_work`] for each subschema under one keyword of `schema`, with the part
    /// of `value` to which it applies.
    #[inline]
    fn count_subschemas(
        &self,
        schema: &Value,
        (keyword, argument): (&str, &Value),
        value: &Value,
        steps: &mut Steps,
        depth: usize,
        tracks_unevaluated: bool,
    ) -> Result<(), String> {
        let items = || value.as_array().into_iter().flatten();
        let members = || value.as_object().into_iter().flatten();
        let mut visit = |schema: &Value, part: &Value| {
            // The tracking applies to the value itself, and not to its items or members.
            let tracks_unevaluated = tracks_unevaluated && std::ptr::eq(part, value);
            self.count_work(schema, part, steps, depth + 1, tracks_unevaluated)
        };
        let named_subschemas = || argument.as_object().into_iter().flat_map(|map| map.values());

        match keyword {
            "$ref" => {
                if let Some(target) = self.target(schema)? {
                    visit(target, value)?;
                }
            }
            "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" => visit(argument, value)?,
            "dependentSchemas" | "dependencies" if value.is_object() => {
                named_subschemas().try_for_each(|subschema| visit(subschema, value))?;
            }

            "items" | "prefixItems" if argument.is_array() => {
                for (subschema, item) in argument.as_array().into_iter().flatten().zip(items()) {
                    visit(subschema, item)?;
                }
            }
            "items" | "additionalItems" | "unevaluatedItems" | "contains" => {
                items().try_for_each(|item| visit(argument, item))?;
            }

            "properties" => {
                members().try_for_each(|(name, member)| visit(&argument[name], member))?
            }
            "patternProperties" => {
                for (_, member) in members() {
                    named_subschemas().try_for_each(|subschema| visit(subschema, member))?;
                }
            }
            "additionalProperties" | "unevaluatedProperties" => {
                let named = &schema["properties"];
                members()
                    .filter(|(name, _)| named.get(name).is_none())
                    .try_for_each(|(_, member)| visit(argument, member))?;
            }
            "propertyNames" => self.count_property_names(argument, value, steps, depth)?,

            "$dynamicRef" | "$recursiveRef" => {
                return Err(format!("{keyword} is not supported"));
            }
            _ => {}
        }
        Ok(())
    }

    /// Charges the work of validating the name of each member of `value` against `schema`.
    #[inline]
    fn count_property_names(
        &self,
        schema: &Value,
        value: &Value,
        steps: &mut Steps,
        depth: usize,
    ) -> Result<(), String> {
        let steps_before = steps.taken();
        let tracks_unevaluated = false;
        for (name, _) in value.as_object().into_iter().flatten() {
            self.count_work(schema, &name.as_str().into(), steps, depth + 1, tracks_unevaluated)?;
        }

        // The library always builds errors for names, which makes each of these steps cost more.
        let name_steps = steps.taken() - steps_before;
        steps.take(ERROR_WEIGHT * name_steps, depth)?;
        Ok(())
    }
}

/// Returns the steps of one pass over the text, the items or the names of a value.
fn scan_steps(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() / 16,
        Value::Array(items) => items.len(),
        Value::Object(members) => members.keys().map(|name| 1 + name.len() / 16).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

/// Returns the steps of applying a keyword to a value, without those of its subschemas.
fn keyword_steps(keyword: &str, argument: &Value, value: &Value) -> usize {
    let argument_text = argument.as_str().unwrap_or_default();
    match (keyword, value) {
        ("$ref", _) => {
            let tokens = argument_text.trim_start_matches(BASE).matches('/').count();
            (argument_text.len() / 4).max(2 * tokens)
        }
        ("enum" | "const", Value::Array(_) | Value::Object(_)) => 2 * count_values(argument),
        ("enum" | "const", _) => count_values(argument) / 2,
        // Each name is searched in a tree.
        (
            "required" | "dependencies" | "dependentRequired" | "dependentSchemas",
            Value::Object(members),
        ) => count_values(argument) * ((members.len() + 1).ilog2() as usize / 2).max(1),
        ("patternProperties", Value::Object(members)) => {
            let names: usize = members.keys().map(String::len).sum();
            names.saturating_mul(argument.as_object().map_or(0, |patterns| patterns.len())) / 8
        }
        ("uniqueItems", Value::Array(_)) => uniqueness_steps(value),
        ("pattern", Value::String(text)) => text.len() / 2,
        ("format", Value::String(text)) => format_steps(argument_text, text),
        _ => 0,
    }
}

/// Returns the steps of checking a text against a format.
fn format_steps(format: &str, text: &str) -> usize {
    let length = text.len();
    match format {
        // The checks of these formats take quadratic time.
        "regex" | "idn-hostname" | "idn-email" => {
            16 + length.saturating_mul(8 + length / 16 + 16 * text.matches('\\').count())
        }
        // Punycode takes quadratic time in each label of the host, which can be any of these parts.
        "iri" | "iri-reference" | "uri-template" => {
            let parts = text.split(['?', '#']).take(1).flat_map(|head| head.split(['/', '.']));
            let labels = parts.filter(|part| !part.is_ascii() || part.contains(['%', '-']));
            let steps = labels.map(|label| label.len().saturating_mul(label.len() / 32));
            steps.fold(16 + 4 * length, usize::saturating_add)
        }
        _ => 4 + length / 2,
    }
}

/// Returns an upper bound on the steps of finding equal items. The library compares all items with the
/// same hash, and its hash ignores the nesting of arrays and the types of the smallest values.
fn uniqueness_steps(array: &Value) -> usize {
    fn hash_leaves(value: &Value, state: &mut DefaultHasher) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| hash_leaves(item, state)),
            Value::Object(members) if !members.is_empty() => {
                let hash = |(name, member): (&String, _)| {
                    let mut state = DefaultHasher::new();
                    name.hash(&mut state);
                    hash_leaves(member, &mut state);
                    state.finish()
                };
                // A sum does not depend on the order of the members.
                state.write_u64(members.iter().map(hash).fold(0, u64::wrapping_add));
            }
            Value::String(text) if !text.is_empty() => text.hash(state),
            Value::Number(number) => {
                if let Some(float) = number.as_f64()
                    && float.is_normal()
                {
                    state.write_u64(float.to_bits());
                }
            }
            Value::Null | Value::Bool(_) | Value::String(_) | Value::Object(_) => {}
        }
    }

    // The work for an item that is compared with no other, in passes over its values.
    const BASE_PASSES: usize = 8;
    let mut counts_by_hash = HashMap::<u64, usize>::new();
    let mut steps = 0;
    for item in array.as_array().into_iter().flatten() {
        let mut state = DefaultHasher::new();
        hash_leaves(item, &mut state);
        let earlier_items = counts_by_hash.entry(state.finish()).or_default();
        steps += (BASE_PASSES + *earlier_items) * count_values(item);
        *earlier_items += 1;
    }
    steps
}

fn count_values(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / 16,
        Value::Array(items) => items.iter().map(count_values).sum(),
        Value::Object(members) => {
            members.iter().map(|(name, member)| name.len() / 16 + count_values(member)).sum()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DRAFT_2020: &str = "https://json-schema.org/draft/2020-12/schema";

    #[test]
    fn json_schema_resolves_only_registered_references() {
        let schema = JsonSchema::parse(
            r#"{"items":{"$ref":"n.json"}}"#,
            &[("n.json", r#"{"type":"number"}"#)],
        );
        let schema = schema.unwrap();
        assert_eq!(schema.read(b"[1,2]", &mut steps()).err(), None);
        assert!(schema.read(b"[1,\"x\"]", &mut steps()).is_err());
        for text in [r#"{"$ref":"file:///etc/hostname"}"#, r#"{"$schema":"file:///etc/hostname"}"#]
        {
            assert!(JsonSchema::parse(text, &[]).is_err(), "{text}");
        }
    }

    #[test]
    fn json_schema_with_exponential_work_is_stopped() {
        let level = |n: u32| {
            format!(
                r##""d{n}":{{"allOf":[{{"$ref":"#/$defs/d{0}"}},{{"$ref":"#/$defs/d{0}"}}]}}"##,
                n + 1
            )
        };
        let levels = (0..30).map(level).collect::<Vec<_>>().join(",");
        let text = format!(r##"{{"$ref":"#/$defs/d0","$defs":{{{levels},"d30":true}}}}"##);
        assert!(
            JsonSchema::parse(&text, &[])
                .unwrap()
                .read(b"1", &mut steps())
                .unwrap_err()
                .contains("complex")
        );
    }

    #[test]
    fn json_schema_with_costly_pattern_checks_no_payload() {
        let cheap = JsonSchema::parse(r#"{"pattern":"^\\w+\\b$"}"#, &[]).unwrap();
        assert_eq!(cheap.read(b"\"a_1\"", &mut steps()).err(), None);
        assert!(cheap.read("\"é\"".as_bytes(), &mut steps()).is_err() && cheap.memory > 0);
        for text in [r#"{"pattern":"a[ab]{2000}c"}"#, r#"{"patternProperties":{"(?=a)":{}}}"#] {
            let error =
                JsonSchema::parse(text, &[]).unwrap().read(b"{}", &mut steps()).unwrap_err();
            assert!(error.contains("too complex"), "{error}");
        }
    }

    #[test]
    fn json_long_string_is_not_checked_as_regex() {
        let schema = JsonSchema::parse(r#"{"format":"regex"}"#, &[]).unwrap();
        let payload = format!("\"{}\"", r"\\d".repeat(100_000));
        assert!(schema.read(payload.as_bytes(), &mut steps()).unwrap_err().contains("complex"));
    }

    #[test]
    fn json_reference_must_lead_to_a_checked_subschema() {
        let parse = |target: &str| {
            let properties = serde_json::json!({ "properties": { "default": {} }, "default": {} });
            let schema =
                serde_json::json!({ "$ref": target, "$defs": {}, "properties": properties });
            JsonSchema::parse(&schema.to_string(), &[]).is_ok()
        };
        assert!(parse("#/properties/properties") && parse("#/properties/default"));
        assert!(!parse("#/$defs") && !parse("#/properties/properties/default"));
    }

    #[test]
    fn json_reference_is_percent_decoded_once() {
        let named = json!({ "List<é> 1": { "type": "null" }, "%41": { "type": "null" }, "A": {} });
        for name in ["List%3C%C3%A9%3E%201", "List<é> 1", "%2541"] {
            let schema = json!({ "$ref": format!("#/definitions/{name}"), "definitions": named });
            assert_eq!(check(schema.clone(), Value::Null), Ok(()));
            assert!(check(schema, 1.into()).is_err(), "{name}");
        }
        assert!(check(json!({ "$ref": "#/%64efault", "default": {} }), Value::Null).is_err());
    }

    #[test]
    fn json_lists_and_property_names_count_as_work() {
        let lists = serde_json::json!({ "unevaluatedItems": vec![[0; 0]; 5_000] });
        let names = serde_json::json!({ "propertyNames": { "allOf": vec![false; 500] } });
        for (schema, payload) in [(lists, "[0,0]"), (names, r#"{"a":0}"#)] {
            let schema = JsonSchema::parse(&schema.to_string(), &[]).unwrap();
            assert!(schema.read(payload.as_bytes(), &mut steps()).unwrap_err().contains("complex"));
        }
    }

    fn steps() -> Steps {
        Steps::for_payload(0)
    }

    fn check(schema: Value, payload: Value) -> Result<(), String> {
        let payload = payload.to_string();
        JsonSchema::build(&schema.to_string(), &[])?
            .read(payload.as_bytes(), &mut Steps::for_payload(payload.len()))
            .map(drop)
    }

    fn object_of(count: usize) -> Value {
        (0..count).map(|number| (number.to_string(), 0)).collect()
    }

    #[test]
    fn json_boolean_subschemas_count_below_unevaluated_keywords() {
        for (keyword, payload) in [
            ("unevaluatedItems", vec![0; 2_000].into()),
            ("unevaluatedProperties", object_of(2_000)),
        ] {
            let mut schema =
                json!({ "$schema": DRAFT_2020, "not": { "not": { "allOf": vec![true; 200] } } });
            assert_eq!(check(schema.clone(), payload.clone()), Ok(()));
            schema[keyword] = true.into();
            assert!(check(schema, payload).unwrap_err().contains("complex"), "{keyword}");
        }
    }

    #[test]
    fn json_long_labels_of_a_url_count_as_quadratic_work() {
        for format in ["iri", "iri-reference", "uri-template"] {
            let check = |url: String| check(json!({ "format": format }), url.into());
            for label in [
                "\u{4e00}".repeat(900),
                "%E4%B8%80".repeat(900),
                format!("xn--{}", "a".repeat(1_900)),
            ] {
                assert!(check(format!("http://{label}/")).unwrap_err().contains("complex"));
                assert_eq!(check(format!("http://example.com/?{label}")), Ok(()));
            }
        }
    }

    #[test]
    fn json_comparisons_of_objects_and_searches_of_names_count_as_work() {
        let objects: Value = (0..150).map(|number| json!({ "a": number })).collect();
        let compared =
            check(json!({ "items": { "enum": objects } }), vec![json!({ "a": 149 }); 500].into());
        let names: Value = (0..2_000).map(|number| number.to_string()).collect();
        let searched =
            check(json!({ "allOf": vec![json!({ "required": names }); 60] }), object_of(2_000));
        assert!([compared, searched].into_iter().all(|it| it.unwrap_err().contains("complex")));
    }

    #[test]
    fn json_metaschema_cannot_switch_keywords_off() {
        let core = "https://json-schema.org/draft/2020-12/vocab/core";
        let meta = json!({ "$schema": DRAFT_2020, "$vocabulary": { core: true } }).to_string();
        let schema = json!({ "$schema": format!("{BASE}0"), "properties": { "a": false } });
        let schema = JsonSchema::parse(&schema.to_string(), &[("meta", &meta)]).unwrap();
        assert!(schema.read(br#"{"a":0}"#, &mut steps()).is_err());
    }

    #[test]
    fn json_ordinary_payload_of_one_mebibyte_is_accepted() {
        let fields = json!({
            "id": { "type": "integer" }, "state": { "enum": ["new", "paid", "sent"] },
            "time": { "format": "date-time" }, "link": { "format": "iri" },
        });
        let orders = json!({
            "$schema": DRAFT_2020,
            "items": { "allOf": [{ "$ref": "#/$defs/order" }], "unevaluatedProperties": false },
            "$defs": { "order": { "properties": fields, "required": ["id", "state", "time"] } },
        });
        let order = json!({ "id": 123_456, "state": "paid", "time": "2026-01-01T00:00:00Z", "link": "https://example.com/1" });
        assert_eq!(check(orders, vec![order; 12_000].into()), Ok(()));
        assert_eq!(
            check(json!({ "format": "uri" }), format!("data:,{}", "a".repeat(1 << 20)).into()),
            Ok(())
        );
    }

    #[test]
    fn json_check_is_refused_if_the_library_would_take_quadratic_time() {
        let unique = || json!({ "uniqueItems": true });
        assert!(check(unique(), (0..9_000).collect()).is_ok());
        assert!(
            check(unique(), (0..9_000).chain([7]).collect()).unwrap_err().contains("not conform")
        );
        for pair in [[json!([]), json!([[]])], [json!(0), json!(false)]] {
            let item = |number: usize| {
                Value::from_iter((0..12).map(|bit| pair[(number >> bit) & 1].clone()))
            };
            assert!(
                check(unique(), (0..4_096).map(item).collect()).unwrap_err().contains("complex")
            );
        }
        assert!(
            check(json!({ "format": "regex" }), r"\d".repeat(1_000).into())
                .unwrap_err()
                .contains("complex")
        );
        assert!(
            check(json!({ "allOf": vec![true; 5_000] }), json!(1))
                .unwrap_err()
                .contains("subschemas")
        );
    }
}
