//! The REST API of Confluent Schema Registry, version 1, as a function of a request and a state.

use broker_api::{Operation, Request};
use model::limits::Limits;
use model::reached_limits;
use security::Action;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::format::{Format, IMPORTS_MAX, SCHEMA_BYTES_MAX};
use crate::job::{Analysis, AnalysisJob, SOURCES_BYTES_MAX};
use crate::registry::write_request;
use crate::state::{DEFAULT_LEVEL, Definition, Reference, Row, State, Subject, Version};

/// Maximum length of a subject's name in bytes.
const NAME_BYTES_MAX: usize = 255;
/// Maximum size of the schemas in one listing, in bytes.
const LISTING_BYTES_MAX: usize = 8 << 20;
const LEVELS: [&str; 7] = [
    "BACKWARD",
    "BACKWARD_TRANSITIVE",
    "FORWARD",
    "FORWARD_TRANSITIVE",
    "FULL",
    "FULL_TRANSITIVE",
    "NONE",
];
const MODES: [&str; 3] = ["READWRITE", "READONLY", "IMPORT"];

/// Decides whether the caller can perform an action on a subject, or on all for the empty name.
pub type Access<'a> = &'a dyn Fn(Action, &str) -> bool;

/// Runs a job within limits. Only requests with the method `POST` call it.
pub type Analyzer<'a> = &'a dyn Fn(AnalysisJob) -> std::result::Result<Analysis, ApiError>;

/// An HTTP request.
#[derive(Clone, Copy, Debug)]
pub struct ApiRequest<'a> {
    /// The method in capitals.
    pub method: &'a str,
    /// The path below the registry's prefix, percent-encoded.
    pub path: &'a str,
    /// The query string without `?`.
    pub query: &'a str,
    /// The body.
    pub body: &'a [u8],
    /// The current limits of the node.
    pub limits: &'a Limits,
}

/// A successful response.
#[derive(Debug)]
pub struct Outcome {
    /// The body.
    pub body: String,
    /// The broker request that must succeed before the body is sent.
    pub write: Option<Request>,
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// Confluent's error code. Its first three digits are the HTTP status.
    pub code: u32,
    /// The explanation.
    pub message: String,
}

impl ApiError {
    /// Returns the error for a schema that is invalid or exceeds a limit.
    pub fn invalid_schema(reason: impl std::fmt::Display) -> Self {
        Self { code: 42201, message: format!("Invalid schema: {reason}") }
    }
}

type Result<T> = std::result::Result<T, ApiError>;

fn error<T>(code: u32, message: impl Into<String>) -> Result<T> {
    Err(ApiError { code, message: message.into() })
}

/// Checks that one more object fits beside `count` others.
fn check_limit(limit: &'static str, count: usize, max: usize) -> Result<()> {
    match reached_limits::exceeds(limit, count + 1, max) {
        true => error(42205, reached_limits::describe(limit)),
        false => Ok(()),
    }
}

fn respond(body: impl serde::Serialize) -> Result<Outcome> {
    Ok(Outcome { body: json!(body).to_string(), write: None })
}

fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part
            .split_at_checked(2)
            .and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)))
        {
            Some((byte, rest)) => bytes.extend(std::iter::once(byte).chain(rest.bytes())),
            None => bytes.extend(std::iter::once(b'%').chain(part.bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The body of a request that has a schema.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaBody {
    schema: String,
    schema_type: Option<Format>,
    references: Option<Vec<Reference>>,
    #[serde(default)]
    metadata: Value,
    #[serde(default)]
    rule_set: Value,
    id: Option<i32>,
    version: Option<i32>,
}

/// Executes a request.
///
/// # Errors
///
/// Returns the error response.
pub fn execute(
    state: &State,
    request: ApiRequest<'_>,
    access: Access<'_>,
    analyzer: Analyzer<'_>,
) -> Result<Outcome> {
    let path: Vec<String> =
        request.path.split('/').filter(|segment| !segment.is_empty()).map(percent_decode).collect();
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let api = Api { state, request, access, analyzer };
    let deleted = api.flag("deleted");
    match (request.method, &path[..]) {
        ("GET", []) => respond(json!({})),
        ("GET", ["contexts"]) => respond(["."]),
        ("GET", ["schemas", "types"]) => respond(["AVRO", "JSON", "PROTOBUF"]),
        ("GET", ["schemas"]) => api.list_schemas(),
        ("GET", ["schemas", "ids", id, rest @ ..]) => api.by_id(id, rest),
        ("GET", ["subjects"]) => respond(api.subjects().map(|(name, _)| name).collect::<Vec<_>>()),
        ("POST", ["subjects", name]) => api.look_up(name),
        ("DELETE", ["subjects", name]) => api.delete(name, None),
        ("GET", ["subjects", name, "versions"]) => respond(
            api.subject(name, deleted)?.list(deleted).map(|(number, _)| number).collect::<Vec<_>>(),
        ),
        ("POST", ["subjects", name, "versions"]) => api.register(name),
        ("GET", ["subjects", name, "versions", version, rest @ ..]) => {
            let (version, id) = api.version(name, version, deleted)?;
            match rest {
                [] => respond(api.describe(id, Some((name, version)))?),
                ["schema"] => api.text(id),
                ["referencedby"] => respond(api.referrers(name, version, false)),
                _ => error(404, "path not found"),
            }
        }
        ("DELETE", ["subjects", name, "versions", version]) => api.delete(name, Some(version)),
        ("POST", ["compatibility", "subjects", name, "versions"]) => api.test(name, None),
        ("POST", ["compatibility", "subjects", name, "versions", version]) => {
            api.test(name, Some(version))
        }
        (_, [setting @ ("config" | "mode")]) => api.setting(*setting == "mode", ""),
        (_, [setting @ ("config" | "mode"), name]) => api.setting(*setting == "mode", name),
        _ => error(404, "path not found"),
    }
}

struct Api<'a> {
    state: &'a State,
    request: ApiRequest<'a>,
    access: Access<'a>,
    analyzer: Analyzer<'a>,
}

impl<'a> Api<'a> {
    fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.request.query.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| percent_decode(value))
    }

    fn flag(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn require(&self, action: Action, name: &str) -> Result<()> {
        if name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return error(
                42208,
                "invalid subject: use at most 255 bytes without control characters",
            );
        } else if !(self.access)(action, name) {
            let name = if name.is_empty() { "**" } else { name };
            return error(
                40301,
                format!("permission denied: cannot {} schema {name}", action.as_str()),
            );
        }
        Ok(())
    }

    /// Returns the subjects that the caller can describe and that the query selects.
    fn subjects(&self) -> impl Iterator<Item = (&'a String, &'a Subject)> {
        let (deleted, access) = (self.flag("deleted"), self.access);
        let prefix =
            self.parameter("subjectPrefix").filter(|prefix| prefix != ":*:").unwrap_or_default();
        let all = self.state.subjects.iter().map(|(name, subject)| (name, &**subject));
        all.filter(move |(name, subject)| {
            name.starts_with(&prefix)
                && subject.list(deleted).next().is_some()
                && access(Action::Describe, name)
        })
    }

    fn subject(&self, name: &str, deleted: bool) -> Result<&'a Subject> {
        self.require(Action::Describe, name)?;
        match self.state.subjects.get(name).filter(|subject| subject.list(deleted).next().is_some())
        {
            Some(subject) => Ok(subject),
            None => error(40401, format!("Subject '{name}' not found.")),
        }
    }

    /// Returns the number and the schema id of a version.
    fn version(&self, name: &str, version: &str, deleted: bool) -> Result<(u32, u32)> {
        let mut versions = self.subject(name, deleted)?.list(deleted);
        let found = match (version, version.parse::<u32>()) {
            ("latest" | "-1", _) => versions.next_back(),
            (_, Ok(number @ 1..)) => versions.find(|(version, _)| *version == number),
            _ => {
                return error(
                    42202,
                    format!("invalid version {version:?}: use a positive number or latest"),
                );
            }
        };
        found.map_or_else(|| error(40402, format!("Version {version} not found.")), Ok)
    }

    fn definition(&self, id: u32) -> Result<&'a Definition> {
        self.state.schemas.get(&id).map_or_else(
            || error(40403, format!("Schema {id} not found")),
            |definition| Ok(&**definition),
        )
    }

    /// Describes a schema, with its subject and version if they are given.
    fn describe(&self, id: u32, version: Option<(&str, u32)>) -> Result<Value> {
        let definition = self.definition(id)?;
        let is_serialized = definition.format == Format::Protobuf
            && self.parameter("format").is_some_and(|format| format == "serialized");
        let mut body = json!({ "schema": if is_serialized { &definition.canonical } else { &definition.text } });
        if let Some((subject, version)) = version {
            (body["subject"], body["version"], body["id"]) =
                (subject.into(), version.into(), id.into());
        }
        let references: Vec<_> =
            definition.references.iter().map(|(reference, _)| reference).collect();
        let optional = [
            ("schemaType", json!((definition.format != Format::Avro).then_some(definition.format))),
            ("references", json!((!references.is_empty()).then_some(references))),
            ("metadata", definition.metadata.clone()),
            ("ruleSet", definition.rule_set.clone()),
        ];
        for (name, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
            body[name] = value;
        }
        Ok(body)
    }

    fn text(&self, id: u32) -> Result<Outcome> {
        Ok(Outcome { body: self.definition(id)?.text.clone(), write: None })
    }

    fn list_schemas(&self) -> Result<Outcome> {
        let number = |name| self.parameter(name).and_then(|value| value.parse::<usize>().ok());
        let (deleted, count) =
            (self.flag("deleted"), if self.flag("latestOnly") { 1 } else { usize::MAX });
        let all = self.subjects().flat_map(|(name, subject)| {
            let skipped = subject.list(deleted).count().saturating_sub(count);
            subject.list(deleted).skip(skipped).map(move |(version, id)| (name, version, id))
        });
        let (mut listed, mut bytes) = (Vec::new(), 0);
        for (name, version, id) in
            all.skip(number("offset").unwrap_or(0)).take(number("limit").unwrap_or(usize::MAX))
        {
            listed.push(self.describe(id, Some((name, version)))?);
            bytes += listed.last().map_or(0, |item| item.to_string().len());
            if bytes > LISTING_BYTES_MAX {
                return error(422, "the listing exceeds 8 MiB; use offset and limit");
            }
        }
        respond(listed)
    }

    fn by_id(&self, id: &str, rest: &[&str]) -> Result<Outcome> {
        let id = id.parse().unwrap_or(0);
        let uses = |deleted| {
            self.state
                .uses(id, deleted)
                .filter(|(subject, _)| (self.access)(Action::Describe, subject))
        };
        if uses(true).next().is_none() {
            return error(40403, format!("Schema {id} not found"));
        }
        let uses = uses(self.flag("deleted"));
        match rest {
            [] => respond(self.describe(id, None)?),
            ["schema"] => self.text(id),
            ["subjects"] => {
                respond(uses.map(|(name, _)| name).collect::<std::collections::BTreeSet<_>>())
            }
            ["versions"] => respond(
                uses.map(|(name, version)| json!({ "subject": name, "version": version }))
                    .collect::<Vec<_>>(),
            ),
            _ => error(404, "path not found"),
        }
    }

    /// Returns the ids of the schemas that refer to a version.
    fn referrers(&self, name: &str, version: u32, with_deleted: bool) -> Vec<u32> {
        let refers = |(reference, _): &(Reference, u32)| {
            reference.subject == name && reference.version == i64::from(version)
        };
        let all =
            self.state.schemas.iter().filter(|(_, schema)| schema.references.iter().any(refers));
        all.map(|(id, _)| *id)
            .filter(|id| self.state.uses(*id, with_deleted).next().is_some())
            .collect()
    }

    /// Returns the schema in the body, not yet analyzed, and the id and version that it asks for.
    fn given(&self) -> Result<(Definition, Option<u32>, Option<u32>)> {
        let too_large = || ApiError::invalid_schema("the limits are 256 KiB and 64 references");
        if self.request.body.len() > 2 * SCHEMA_BYTES_MAX {
            return Err(too_large());
        }
        let body: SchemaBody = serde_json::from_slice(self.request.body)
            .or_else(|cause| error(42201, format!("invalid request body: {cause}")))?;
        let given = body.references.unwrap_or_default();
        if given.len() > IMPORTS_MAX {
            return Err(too_large());
        }
        let mut references = Vec::new();
        for reference in given {
            self.require(Action::Describe, &reference.subject)?;
            let found = self.version(&reference.subject, &reference.version.to_string(), false);
            let (version, id) = found
                .or_else(|cause| error(42201, format!("Invalid reference: {}", cause.message)))?;
            references.push((Reference { version: version.into(), ..reference }, id));
        }
        let (format, metadata, rule_set) =
            (body.schema_type.unwrap_or_default(), body.metadata, body.rule_set);
        let definition = Definition {
            format,
            text: body.schema,
            references,
            metadata,
            rule_set,
            ..Definition::default()
        };
        let positive =
            |number: Option<i32>| number.filter(|number| *number > 0).map(i32::unsigned_abs);
        Ok((definition, positive(body.id), positive(body.version)))
    }

    fn find(
        &self,
        subject: &Subject,
        definition: &Definition,
        deleted: bool,
    ) -> Option<(u32, u32)> {
        subject
            .list(deleted)
            .rev()
            .find(|(_, id)| self.definition(*id).is_ok_and(|stored| stored.is_same(definition)))
    }

    fn look_up(&self, name: &str) -> Result<Outcome> {
        let subject = self.subject(name, self.flag("deleted"))?;
        let mut definition = self.given()?.0;
        if self.find(subject, &definition, self.flag("deleted")).is_none() {
            self.analyze(name, &mut definition, &[])?;
        }
        match self.find(subject, &definition, self.flag("deleted")) {
            Some((version, id)) => respond(self.describe(id, Some((name, version)))?),
            None => error(40403, "Schema not found"),
        }
    }

    /// Returns the mode or the compatibility level that is set on a subject.
    fn own_setting(&self, is_mode: bool, name: &str) -> Option<&'a str> {
        let subject = self.state.subjects.get(name)?;
        if is_mode { subject.mode.as_deref() } else { subject.compatibility.as_deref() }
    }

    fn effective(&self, is_mode: bool, name: &str) -> &'a str {
        let set = self.own_setting(is_mode, name).or_else(|| self.own_setting(is_mode, ""));
        set.unwrap_or(if is_mode { MODES[0] } else { DEFAULT_LEVEL })
    }

    /// Returns the numbers and schema ids of the versions that the compatibility level names, among
    /// all or `only` one.
    fn compared(&self, name: &str, only: Option<(u32, u32)>) -> Vec<(u32, u32)> {
        let level = self.effective(false, name);
        let count =
            if level.ends_with("TRANSITIVE") { usize::MAX } else { usize::from(level != "NONE") };
        let all =
            self.state.subjects.get(name).into_iter().flat_map(|subject| subject.list(false).rev());
        let mut versions: Vec<_> = only.map_or_else(|| all.collect(), |one| vec![one]);
        versions.truncate(count);
        versions
    }

    /// Completes a new definition, and returns why it is incompatible with one of `compared`.
    fn analyze(
        &self,
        name: &str,
        new: &mut Definition,
        compared: &[(u32, u32)],
    ) -> Result<Option<String>> {
        let source = |definition: &Definition| {
            self.state.source(definition).map_err(ApiError::invalid_schema)
        };
        let (mut versions, mut bytes) = (Vec::new(), 0);
        for &(version, id) in compared {
            let old = source(self.definition(id)?)?;
            bytes += old.bytes();
            if bytes > SOURCES_BYTES_MAX {
                let advice = "delete old versions or use a level that is not transitive";
                return error(
                    42205,
                    format!("the versions of subject {name} exceed 16 MiB; {advice}"),
                );
            }
            versions.push((version, old));
        }
        let level = self.effective(false, name).to_owned();
        let analysis = (self.analyzer)(AnalysisJob { schema: source(new)?, level, versions })?;
        new.canonical = analysis.canonical;
        new.estimate_memory(analysis.validator_bytes);
        Ok(analysis.incompatibility)
    }

    fn test(&self, name: &str, version: Option<&str>) -> Result<Outcome> {
        self.require(Action::Describe, name)?;
        let only = match version.map(|version| self.version(name, version, false)) {
            // Any schema is compatible with a subject that has no version yet.
            Some(Err(failed)) if failed.code == 40401 && version == Some("latest") => None,
            found => found.transpose()?,
        };
        let messages =
            Vec::from_iter(self.analyze(name, &mut self.given()?.0, &self.compared(name, only))?);
        let mut body = json!({ "is_compatible": messages.is_empty() });
        if self.flag("verbose") {
            body["messages"] = messages.into();
        }
        respond(body)
    }

    /// Returns a copy of a subject to change, or a new one.
    fn editable(&self, action: Action, name: &str) -> Result<Subject> {
        self.require(action, name)?;
        match self.state.subjects.get(name) {
            Some(subject) => Ok(Subject::clone(subject)),
            None => {
                let max = self.request.limits.max_schemas;
                check_limit("schema subjects per tenant", self.state.subjects.len(), max)?;
                Ok(Subject::default())
            }
        }
    }

    fn check_writable(&self, name: &str) -> Result<()> {
        match self.effective(true, name) {
            "READONLY" => error(42205, format!("Subject {name} is in read-only mode")),
            _ => Ok(()),
        }
    }

    fn write(
        &self,
        name: &str,
        operation: Operation,
        rows: &[Row],
        body: &Value,
    ) -> Result<Outcome> {
        Ok(Outcome {
            body: body.to_string(),
            write: Some(write_request(self.state, name, operation, rows)),
        })
    }

    fn register(&self, name: &str) -> Result<Outcome> {
        let mut subject = self.editable(Action::Alter, name)?;
        let (mut definition, wanted_id, wanted_version) = self.given()?;
        let existing = |definition: &Definition| {
            let found = self.find(&subject, definition, false).map(|(_, id)| id);
            found.filter(|id| wanted_id.is_none_or(|wanted| wanted == *id))
        };
        // Serializers register the same text at every start, which needs no job.
        let incompatibility = match (existing(&definition), wanted_id) {
            (Some(_), _) => None,
            (None, Some(_)) => self.analyze(name, &mut definition, &[])?,
            (None, None) => self.analyze(name, &mut definition, &self.compared(name, None))?,
        };
        if let Some(id) = existing(&definition) {
            return respond(json!({ "id": id }));
        }
        self.check_writable(name)?;
        let is_import = self.effective(true, name) == "IMPORT";
        if is_import != wanted_id.is_some() {
            return error(42205, "an id must be given in the mode IMPORT, and in no other");
        } else if is_import {
            // The ids are shared by all subjects.
            self.require(Action::Alter, "")?;
        } else if let Some(reason) = incompatibility {
            let level = self.effective(false, name);
            return error(
                409,
                format!(
                    "Schema being registered is incompatible with an earlier schema for subject \"{name}\" ({level}): {reason}"
                ),
            );
        }
        let known = || {
            self.state
                .schemas
                .iter()
                .find(|(_, stored)| stored.is_same(&definition))
                .map(|(id, _)| *id)
        };
        let id = wanted_id.or_else(known).unwrap_or(self.state.last_id + 1);
        let next = subject.versions.keys().next_back().map_or(1, |last| last + 1);
        let version = wanted_version.filter(|_| is_import).unwrap_or(next);
        let stored = self.state.schemas.get(&id);
        if stored.is_some_and(|stored| !stored.is_same(&definition))
            || subject.versions.contains_key(&version)
        {
            return error(42205, format!("id {id} or version {version} belongs to another schema"));
        } else if i32::try_from(id.max(version)).is_err() {
            return error(42205, format!("id {id} or version {version} exceeds 2,147,483,647"));
        }
        let Limits { max_schemas, max_schema_versions, .. } = *self.request.limits;
        check_limit("versions per schema subject", subject.versions.len(), max_schema_versions)?;
        if stored.is_none() {
            check_limit("schemas per tenant", self.state.schemas.len(), max_schemas)?;
        }
        subject.versions.insert(version, Version { id, is_deleted: false });
        let mut rows =
            vec![subject.row(name), ("n".to_owned(), Some(id.max(self.state.last_id).to_string()))];
        rows.extend(
            stored.is_none().then(|| (format!("i{id}"), serde_json::to_string(&definition).ok())),
        );
        self.write(name, Operation::AlterSchema, &rows, &json!({ "id": id }))
    }

    /// Deletes one version or all. A permanent deletion must follow a soft one.
    fn delete(&self, name: &str, version: Option<&str>) -> Result<Outcome> {
        let (mut subject, is_permanent) =
            (self.editable(Action::Delete, name)?, self.flag("permanent"));
        let mut chosen: Vec<(u32, u32)> = match version {
            Some(version) => {
                vec![self.version(name, version, is_permanent || version != "latest")?]
            }
            None => self.subject(name, true)?.list(true).collect(),
        };
        self.check_writable(name)?;
        let is_active = |(number, _): &(u32, u32)| {
            subject.versions.get(number).is_some_and(|version| !version.is_deleted)
        };
        let code = if version.is_some() { 40406 } else { 40404 };
        if is_permanent && chosen.iter().any(is_active) {
            return error(
                code + 1,
                format!("Subject '{name}' must be soft-deleted before it is deleted permanently"),
            );
        } else if !is_permanent {
            chosen.retain(is_active);
        }
        if chosen.is_empty() {
            return error(
                code,
                format!(
                    "Subject '{name}' was soft-deleted; set permanent=true to delete it permanently"
                ),
            );
        }
        let mut rows = Vec::new();
        for (number, id) in &chosen {
            if !self.referrers(name, *number, is_permanent).is_empty() {
                return error(
                    42206,
                    format!("other schemas refer to version {number} of subject {name}"),
                );
            }
            subject.versions.insert(*number, Version { id: *id, is_deleted: true });
            if is_permanent {
                subject.versions.remove(number);
                let is_shared = self.state.uses(*id, true).any(|(subject, _)| subject != name);
                let is_unused =
                    !is_shared && subject.list(true).all(|(_, schema_id)| schema_id != *id);
                rows.extend(is_unused.then(|| (format!("i{id}"), None)));
            }
        }
        if subject.list(false).next().is_none() {
            (subject.compatibility, subject.mode) = (None, None);
        }
        rows.push(subject.row(name));
        let numbers: Vec<u32> = chosen.iter().map(|(number, _)| *number).collect();
        let body = if version.is_some() { json!(numbers[0]) } else { json!(numbers) };
        self.write(name, Operation::DeleteSchema, &rows, &body)
    }

    /// Reads, sets or removes the mode or the compatibility level of a subject, or the global one.
    fn setting(&self, is_mode: bool, name: &str) -> Result<Outcome> {
        let (read_as, written_as, allowed, codes) = match is_mode {
            true => ("mode", "mode", &MODES[..], (40409, 42204)),
            false => ("compatibilityLevel", "compatibility", &LEVELS[..], (40408, 42203)),
        };
        let is_read = self.request.method == "GET";
        if !(is_read && name.is_empty()) {
            self.require(if is_read { Action::Describe } else { Action::Alter }, name)?;
        }
        let current = json!({ read_as: self.effective(is_mode, name) });
        let is_known = name.is_empty() || self.own_setting(is_mode, name).is_some();
        let (value, body) = match self.request.method {
            "GET" if is_known || self.flag("defaultToGlobal") => return respond(current),
            "DELETE" if is_known => (None, current),
            "GET" | "DELETE" => {
                return error(codes.0, format!("Subject '{name}' has no {written_as} of its own"));
            }
            "PUT" => {
                let mut body: Value = serde_json::from_slice(self.request.body).unwrap_or_default();
                // Schemas are always compared in their normalized form.
                if !is_mode && body["normalize"] == true {
                    body["normalize"] = Value::Null;
                    if body.as_object().is_some_and(|all| all.values().all(Value::is_null)) {
                        return respond(json!({ "normalize": true }));
                    }
                }
                let value = body[written_as].as_str().unwrap_or_default().to_ascii_uppercase();
                let given =
                    body.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
                if !allowed.contains(&value.as_str()) || given.count() > 1 {
                    return error(
                        codes.1,
                        format!(
                            "the body must have only {written_as}, with one of {}",
                            allowed.join(", ")
                        ),
                    );
                }
                (Some(value.clone()), json!({ written_as: value }))
            }
            _ => return error(405, "method not allowed"),
        };
        let mut subject = self.editable(Action::Alter, name)?;
        *(if is_mode { &mut subject.mode } else { &mut subject.compatibility }) = value;
        self.write(name, Operation::AlterSchema, &[subject.row(name)], &body)
    }
}
