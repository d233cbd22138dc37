//! The REST API of Confluent Schema Registry, version 1, as a function of a request and a state.
//!
//! A *context* is a separate set of subjects and schema ids, and prefixes the names of its
//! subjects. The default context has the empty prefix. An *import* copies the versions of another
//! registry with their ids.

mod messages;
mod registration;
mod settings;

use std::collections::{BTreeMap, BTreeSet};

use broker_api::Operation;
use model::reached_limits;
use percent_encoding::percent_decode_str;
use security::Action;
use serde::Deserialize;
use serde_json::{Value, json};

pub use self::messages::{ApiError, ApiRequest, Outcome};
use crate::context::{self, ALL_CONTEXTS, DEFAULT_CONTEXT, context_of};
use crate::format::{Format, IMPORTS_MAX, SCHEMA_BYTES_MAX};
use crate::job::{Analysis, AnalysisJob, SOURCES_BYTES_MAX};
use crate::registry::write_request;
use crate::state::{Definition, Deleted, Reference, Row, State, Subject, SubjectVersion, Version};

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

type Result<T> = std::result::Result<T, ApiError>;

fn error<T>(code: u32, message: impl Into<String>) -> Result<T> {
    Err(ApiError::new(code, message))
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
    percent_decode_str(text).decode_utf8_lossy().into_owned()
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

/// The schema of a request, with the id and the version number that it asks for.
struct GivenSchema {
    definition: Definition,
    wanted_id: Option<u32>,
    wanted_version: Option<u32>,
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
    let mut path: Vec<String> =
        request.path.split('/').filter(|segment| !segment.is_empty()).map(percent_decode).collect();
    let mut api = Api { state, request, access, analyzer, context: String::new() };

    // Any path can follow the prefix `contexts/NAME`.
    if let [first, segment, rest @ ..] = &path[..]
        && first == "contexts"
    {
        let Some(context) = context::parse(segment) else {
            return error(400, "invalid context: its name must not contain a colon");
        };
        api.context = context;
        if rest.is_empty() && request.method == "DELETE" {
            return api.delete_context();
        }
        path.drain(..2);
    }

    // The handlers get the subject of the path with its context.
    let subject_segment = match path.first().map(String::as_str) {
        Some("subjects" | "config" | "mode") => path.get_mut(1),
        Some("compatibility") => path.get_mut(2),
        Some(_) | None => None,
    };
    if let Some(name) = subject_segment {
        *name = api.qualify(&api.context, name);
    }

    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let deleted = api.flag("deleted").into();
    match (request.method, &path[..]) {
        ("GET", []) => respond(json!({})),
        ("GET", ["contexts"]) => api.list_contexts(),
        ("GET", ["schemas", "types"]) => respond(["AVRO", "JSON", "PROTOBUF"]),
        ("GET", ["schemas"]) => api.list_schemas(),
        ("GET", ["schemas", "ids", id, rest @ ..]) => api.by_id(id, rest),
        ("GET", ["subjects"]) => api.list_subjects(),
        ("POST", ["subjects", name]) => api.look_up(name),
        ("DELETE", ["subjects", name]) => api.delete(name, None),
        ("GET", ["subjects", name, "versions"]) => api.list_versions(name),
        ("POST", ["subjects", name, "versions"]) => api.register(name),
        ("GET", ["subjects", name, "versions", version, rest @ ..]) => {
            let (number, version) = api.version(name, version, deleted)?;
            match rest {
                [] => respond(api.describe(version, Some((name, number)))?),
                ["schema"] => api.text(version),
                ["referencedby"] => {
                    api.respond_with_page(api.referrers(name, number, Deleted::Excluded))
                }
                _ => error(404, "path not found"),
            }
        }
        ("DELETE", ["subjects", name, "versions", version]) => api.delete(name, Some(version)),
        ("POST", ["compatibility", "subjects", name, "versions"]) => {
            api.test_compatibility(name, None)
        }
        ("POST", ["compatibility", "subjects", name, "versions", version]) => {
            api.test_compatibility(name, Some(version))
        }
        (_, ["config"]) => api.serve_config(&api.context),
        (_, ["config", name]) => api.serve_config(name),
        (_, ["mode"]) => api.serve_mode(&api.context),
        (_, ["mode", name]) => api.serve_mode(name),
        _ => error(404, "path not found"),
    }
}

struct Api<'a> {
    state: &'a State,
    request: ApiRequest<'a>,
    access: Access<'a>,
    analyzer: Analyzer<'a>,
    /// The context that the path names.
    context: String,
}

impl<'a> Api<'a> {
    fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.request.query.split('&').filter_map(|pair| pair.split_once('='));
        pairs
            .find(|(key, _)| *key == name)
            .map(|(_, value)| percent_decode(&value.replace('+', " ")))
    }

    fn flag(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Applies `offset` and `limit`. A negative limit is no limit.
    fn page<T>(&self, all: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        let number = |name| self.parameter(name).and_then(|value| value.parse::<usize>().ok());
        let offset = number("offset").unwrap_or(0);
        let limit = number("limit");
        all.into_iter().skip(offset).take(limit.unwrap_or(usize::MAX))
    }

    fn respond_with_page(&self, all: impl IntoIterator<Item: serde::Serialize>) -> Result<Outcome> {
        respond(Vec::from_iter(self.page(all)))
    }

    /// Returns the name under which a subject is stored and authorized.
    fn qualify(&self, context: &str, name: &str) -> String {
        // Builds without contexts have stored names such as `:.:a` as they were given.
        match context.is_empty() && self.state.subjects.contains_key(name) {
            true => name.to_owned(),
            false => context::qualify(context, name),
        }
    }

    fn require(&self, action: Action, name: &str) -> Result<()> {
        if name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return error(
                42208,
                "invalid subject: use at most 255 bytes without control characters",
            );
        } else if !(self.access)(action, name) {
            let name = if name.is_empty() { "**" } else { name };
            return Err(ApiError::denied(action, name));
        }
        Ok(())
    }

    /// Requires an action on a name. The name of a context also stands for all its subjects.
    fn require_with_subjects(&self, action: Action, name: &str) -> Result<()> {
        self.require(action, name)?;
        let is_context = !name.is_empty() && context_of(name) == name;
        if is_context && self.state.in_context(name).any(|(it, _)| !(self.access)(action, it)) {
            return Err(ApiError::denied(action, &format!("{name}**")));
        }
        Ok(())
    }

    /// Returns the subjects that the caller can describe and that `subjectPrefix` selects, or else
    /// `default_prefix`.
    fn subjects(&self, default_prefix: &str) -> impl Iterator<Item = (&'a String, &'a Subject)> {
        let given = self.parameter("subjectPrefix").unwrap_or_else(|| default_prefix.to_owned());
        let (context, prefix) = match given.strip_prefix(ALL_CONTEXTS) {
            Some(prefix) => (None, prefix.to_owned()),
            None => {
                let qualified = context::qualify(&self.context, &given);
                let (context, prefix) = context::split(&qualified);
                (Some(context.to_owned()), prefix.to_owned())
            }
        };

        let access = self.access;
        let all = self.state.subjects.iter().map(|(name, subject)| (name, &**subject));
        all.filter(move |(name, _)| {
            let (subject_context, rest) = context::split(name);
            context.as_ref().is_none_or(|context| context == subject_context)
                && rest.starts_with(&prefix)
                && access(Action::Describe, name)
        })
    }

    fn list_subjects(&self) -> Result<Outcome> {
        let deleted = self.flag("deleted");
        let only_deleted = self.flag("deletedOnly");
        let all = self.subjects(if self.context.is_empty() { ALL_CONTEXTS } else { "" });
        let listed = all.filter(|(_, subject)| match subject.list(Deleted::Excluded).next() {
            Some(_) => !only_deleted,
            None => (deleted || only_deleted) && !subject.versions.is_empty(),
        });
        self.respond_with_page(listed.map(|(name, _)| name))
    }

    fn list_versions(&self, name: &str) -> Result<Outcome> {
        let only_deleted = self.flag("deletedOnly");
        let deleted = Deleted::from(only_deleted || self.flag("deleted"));
        let all = self.subject(name, deleted)?.list(deleted);
        let listed = all.filter(|(_, version)| version.is_deleted || !only_deleted);
        self.respond_with_page(listed.map(|(number, _)| number))
    }

    /// Lists the default context, and those in which the caller can describe something.
    fn list_contexts(&self) -> Result<Outcome> {
        let names = self.state.subjects.keys().filter(|name| !context_of(name).is_empty());
        let visible = names.filter(|name| (self.access)(Action::Describe, name));
        let contexts = visible.map(|name| context_of(name)).chain([DEFAULT_CONTEXT]);
        let prefix = self.parameter("contextPrefix").unwrap_or_default();
        let contexts = contexts.map(|context| context.trim_matches(':'));
        self.respond_with_page(BTreeSet::from_iter(contexts.filter(|it| it.starts_with(&prefix))))
    }

    /// Returns a subject that has a version and that the caller can describe.
    fn subject(&self, name: &str, deleted: Deleted) -> Result<&'a Subject> {
        self.require(Action::Describe, name)?;
        match self.state.subjects.get(name) {
            Some(subject) if subject.list(deleted).next().is_some() => Ok(subject),
            Some(_) | None => error(40401, format!("Subject '{name}' not found.")),
        }
    }

    /// Returns a version with its number.
    fn version(&self, name: &str, version: &str, deleted: Deleted) -> Result<(u32, Version)> {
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

    fn definition(&self, version: Version) -> Result<&'a Definition> {
        self.state.schemas.get(&version.key()).map_or_else(
            || error(40403, format!("Schema {} not found", version.id)),
            |definition| Ok(&**definition),
        )
    }

    /// Returns a schema in the form that the query asks for.
    fn shown(&self, stored: &'a Definition) -> &'a str {
        let is_protobuf = stored.format == Format::Protobuf;
        if is_protobuf && self.parameter("format").is_some_and(|format| format == "serialized") {
            return &stored.canonical;
        }
        stored.forms.as_ref().and_then(|forms| forms.text.as_deref()).unwrap_or(&stored.text)
    }

    /// Describes a schema, with its subject and version number if they are given.
    fn describe(&self, version: Version, place: Option<(&str, u32)>) -> Result<Value> {
        let definition = self.definition(version)?;
        let mut body = json!({ "schema": self.shown(definition) });
        if let Some((subject, number)) = place {
            body["subject"] = subject.into();
            body["version"] = number.into();
            body["id"] = version.id.into();
        }

        let references: Vec<_> =
            definition.references.iter().map(|(reference, _)| reference).collect();
        if definition.format != Format::Avro {
            body["schemaType"] = json!(definition.format);
        }
        if !references.is_empty() {
            body["references"] = json!(references);
        }
        if !definition.metadata.is_null() {
            body["metadata"] = definition.metadata.clone();
        }
        if !definition.rule_set.is_null() {
            body["ruleSet"] = definition.rule_set.clone();
        }
        Ok(body)
    }

    fn text(&self, version: Version) -> Result<Outcome> {
        Ok(Outcome { body: self.shown(self.definition(version)?).to_owned(), write: None })
    }

    fn list_schemas(&self) -> Result<Outcome> {
        let deleted = Deleted::from(self.flag("deleted"));
        let count = if self.flag("latestOnly") { 1 } else { usize::MAX };
        let all = self.subjects("").flat_map(|(name, subject)| {
            let skipped = subject.list(deleted).count().saturating_sub(count);
            subject.list(deleted).skip(skipped).map(move |(number, it)| (name, number, it))
        });

        let mut listed = Vec::new();
        let mut bytes = 0;
        for (name, number, version) in self.page(all) {
            let item = self.describe(version, Some((name, number)))?;
            bytes += item.to_string().len();
            listed.push(item);
            if bytes > LISTING_BYTES_MAX {
                return error(422, "the listing exceeds 8 MiB; use offset and limit");
            }
        }
        respond(listed)
    }

    /// Finds the version with a schema id. Each context (a namespace of subjects) has its own ids,
    /// so the parameter `subject` selects among them, in this order:
    ///
    /// 1. That subject itself.
    /// 2. If it names no context, a subject of the same name in any context. The caller must be
    ///    able to describe it, and its author must have been able to alter that name in the
    ///    default context (otherwise the version `is_confined`).
    /// 3. Any other subject of its context.
    fn resolve_id(&self, id: u32) -> Option<Version> {
        let wanted_subject =
            self.qualify(&self.context, &self.parameter("subject").unwrap_or_default());
        let context = context_of(&wanted_subject);

        let rank = |name: &str, version: Version| {
            if name == wanted_subject {
                return Some(1);
            }
            let names_context = !context.is_empty();
            if names_context {
                return (context_of(name) == context).then_some(3);
            }

            let (_, unqualified_name) = context::split(name);
            if unqualified_name == wanted_subject
                && !version.is_confined
                && (self.access)(Action::Describe, name)
            {
                return Some(2);
            }
            let is_in_default_context = version.key.is_none();
            is_in_default_context.then_some(3)
        };

        let uses = self.state.versions(Deleted::Included).filter(|entry| entry.version.id == id);
        let ranked = uses.filter_map(|SubjectVersion { name, version, .. }| {
            Some((rank(name, version)?, version))
        });
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, version)| version)
    }

    /// Serves the paths below `schemas/ids/ID`.
    fn by_id(&self, id: &str, rest: &[&str]) -> Result<Outcome> {
        // No schema has the id 0, so a malformed id is not found.
        let id = id.parse().unwrap_or(0);
        let found = self.resolve_id(id);
        let visible_uses = |deleted: Deleted| {
            self.state.versions(deleted).filter(|SubjectVersion { name, version, .. }| {
                found.is_some_and(|found| found.key() == version.key())
                    && (self.access)(Action::Describe, name)
            })
        };
        // A caller can read a schema only through a subject that uses it.
        let Some(SubjectVersion { version, .. }) = visible_uses(Deleted::Included).next() else {
            return error(40403, format!("Schema {id} not found"));
        };

        let uses = visible_uses(self.flag("deleted").into());
        match rest {
            [] => respond(self.describe(version, None)?),
            ["schema"] => self.text(version),
            ["subjects"] => {
                self.respond_with_page(BTreeSet::from_iter(uses.map(|entry| entry.name)))
            }
            ["versions"] => self.respond_with_page(
                uses.map(|entry| json!({ "subject": entry.name, "version": entry.number })),
            ),
            _ => error(404, "path not found"),
        }
    }

    /// Returns the ids of the schemas that refer to a version.
    fn referrers(&self, name: &str, number: u32, deleted: Deleted) -> BTreeSet<u32> {
        let refers = |(reference, _): &(Reference, u32)| {
            reference.version == i64::from(number) && self.qualify("", &reference.subject) == name
        };
        let all =
            self.state.schemas.iter().filter(|(_, schema)| schema.references.iter().any(refers));
        let keys: BTreeSet<u32> = all.map(|(key, _)| *key).collect();
        if keys.is_empty() {
            return keys;
        }
        let versions = self.state.versions(deleted).map(|entry| entry.version);
        versions.filter(|version| keys.contains(&version.key())).map(|version| version.id).collect()
    }

    /// Parses the schema that the body has for a subject, and resolves its references.
    fn parse_given_schema(&self, name: &str) -> Result<GivenSchema> {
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
            references.push(self.resolve_reference(name, reference)?);
        }

        let definition = Definition {
            format: body.schema_type.unwrap_or_default(),
            text: body.schema,
            references,
            metadata: body.metadata,
            rule_set: body.rule_set,
            ..Definition::default()
        };
        let positive =
            |number: Option<i32>| number.filter(|number| *number > 0).map(i32::unsigned_abs);
        Ok(GivenSchema {
            definition,
            wanted_id: positive(body.id),
            wanted_version: positive(body.version),
        })
    }

    /// Resolves a reference in a schema of the subject `referrer`. Returns it with a qualified
    /// subject and a version number, and the key under which its target is stored.
    fn resolve_reference(&self, referrer: &str, reference: Reference) -> Result<(Reference, u32)> {
        let mut subject = self.qualify(context_of(referrer), &reference.subject);
        self.require(Action::Describe, &subject)?;

        // Let an import refer to soft-deleted versions, because a soft-deleted version of the
        // other registry can do so.
        let deleted = Deleted::from(self.flag("import"));
        let found = self.version(&subject, &reference.version.to_string(), deleted);
        let (number, version) =
            found.or_else(|cause| error(42201, format!("Invalid reference: {}", cause.message)))?;

        // Name the default context explicitly, because a client resolves a name without a context
        // in the context of the referring schema.
        if context_of(&subject).is_empty() && !context_of(referrer).is_empty() {
            subject.insert_str(0, DEFAULT_CONTEXT);
        }
        Ok((Reference { subject, version: number.into(), ..reference }, version.key()))
    }

    fn normalizes(&self, name: &str) -> bool {
        self.flag("normalize") || self.state.inherited(name, |it| it.normalize).unwrap_or(false)
    }

    /// Returns the version of a subject that is closest to a definition, among those that equal it.
    fn find(
        &self,
        name: &str,
        new: &Definition,
        deleted: Deleted,
    ) -> Result<Option<(u32, Version)>> {
        let Some(subject) = self.state.subjects.get(name) else { return Ok(None) };
        let normalize = self.normalizes(name);
        let mut equal = BTreeMap::new();
        for (number, version) in subject.list(deleted) {
            let stored = self.definition(version)?;
            if let Some(likeness) = stored.likeness(new, normalize) {
                equal.insert(likeness, (number, version));
            }
        }
        Ok(equal.into_values().next_back())
    }

    fn look_up(&self, name: &str) -> Result<Outcome> {
        let deleted = Deleted::from(self.flag("deleted"));
        self.subject(name, deleted)?;
        let mut definition = self.parse_given_schema(name)?.definition;
        // Only the same text is found without an analysis.
        if self.find(name, &definition, deleted)?.is_none() {
            self.analyze(name, &mut definition, &[])?;
        }
        match self.find(name, &definition, deleted)? {
            Some((number, version)) => respond(self.describe(version, Some((name, number)))?),
            None => error(40403, "Schema not found"),
        }
    }

    fn mode(&self, name: &str) -> &'a str {
        self.state.inherited(name, |subject| subject.mode.as_deref()).unwrap_or(MODES[0])
    }

    /// Returns the versions that the compatibility level names, among all or `only` one.
    fn compared(&self, name: &str, only: Option<(u32, Version)>) -> Vec<(u32, Version)> {
        let level = self.state.level(name);
        let count = if level.ends_with("TRANSITIVE") {
            usize::MAX
        } else if level == "NONE" {
            0
        } else {
            1
        };
        let mut versions = match (only, self.state.subjects.get(name)) {
            (Some(version), _) => vec![version],
            (None, Some(subject)) => subject.list(Deleted::Excluded).rev().collect(),
            (None, None) => Vec::new(),
        };
        versions.truncate(count);
        versions
    }

    /// Analyzes `new`, and stores in it its canonical text, its memory estimate and its forms,
    /// which have the digests that identify equal schemas. Returns the reason if it is incompatible
    /// with one of `compared`, and `None` if it is compatible with all.
    fn analyze(
        &self,
        name: &str,
        new: &mut Definition,
        compared: &[(u32, Version)],
    ) -> Result<Option<String>> {
        let source = |definition: &Definition| {
            self.state.source(definition).map_err(ApiError::invalid_schema)
        };

        let mut versions = Vec::new();
        let mut bytes = 0;
        for &(number, version) in compared {
            let old = source(self.definition(version)?)?;
            bytes += old.bytes();
            if bytes > SOURCES_BYTES_MAX {
                let advice = "delete old versions or use a level that is not transitive";
                return error(
                    42205,
                    format!("the versions of subject {name} exceed 16 MiB; {advice}"),
                );
            }
            versions.push((number, old));
        }

        let level = self.state.level(name).to_owned();
        let normalize = self.normalizes(name);
        let is_import = self.flag("import");
        let job = AnalysisJob { schema: source(new)?, is_import, normalize, level, versions };
        let analysis = (self.analyzer)(job)?;

        new.canonical = analysis.canonical;
        new.forms = Some(analysis.forms);
        new.estimate_memory(analysis.validator_bytes);
        Ok(analysis.incompatibility)
    }

    /// Tests whether the schema of the body is compatible with a subject, or with one version of
    /// it.
    fn test_compatibility(&self, name: &str, version: Option<&str>) -> Result<Outcome> {
        self.require(Action::Describe, name)?;
        let only = match version.map(|version| self.version(name, version, Deleted::Excluded)) {
            // Any schema is compatible with a subject that has no version yet.
            Some(Err(failed)) if failed.code == 40401 && version == Some("latest") => None,
            found => found.transpose()?,
        };

        let mut definition = self.parse_given_schema(name)?.definition;
        let incompatibility = self.analyze(name, &mut definition, &self.compared(name, only))?;
        let messages = Vec::from_iter(incompatibility);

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
            None => self.check_subject_limit(1).map(|()| Subject::default()),
        }
    }

    /// Checks that more subjects fit. A context counts as a subject.
    fn check_subject_limit(&self, added: usize) -> Result<()> {
        let max = self.request.limits.max_schemas;
        check_limit("schema subjects per tenant", self.state.subjects.len() + added - 1, max)
    }

    fn check_writable(&self, name: &str) -> Result<()> {
        match self.mode(name) {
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

    /// Removes the settings and the id counter of a context that has no versions.
    fn delete_context(&self) -> Result<Outcome> {
        let context = &self.context;
        if context.is_empty() {
            return error(42205, "the default context cannot be deleted");
        }
        self.require_with_subjects(Action::Delete, context)?;
        self.check_writable(context)?;
        if self.state.in_context(context).any(|(_, subject)| !subject.versions.is_empty()) {
            let advice = "delete its subjects permanently first";
            return error(42211, format!("context {context} is not empty; {advice}"));
        }

        let names = self.state.in_context(context).map(|(name, _)| name);
        match Vec::from_iter(names.map(|name| Subject::default().row(name))) {
            rows if rows.is_empty() => respond(json!({})),
            rows => self.write(context, Operation::DeleteSchema, &rows, &json!({})),
        }
    }

    /// Deletes one version or all. A permanent deletion must follow a soft one.
    fn delete(&self, name: &str, version: Option<&str>) -> Result<Outcome> {
        let mut subject = self.editable(Action::Delete, name)?;
        let is_permanent = self.flag("permanent");
        let chosen = self.versions_to_delete(name, version)?;

        let mut rows = if is_permanent {
            self.remove_versions(name, &mut subject, &chosen)?
        } else {
            self.soft_delete_versions(name, &mut subject, &chosen)?;
            Vec::new()
        };

        // A subject loses its settings with its last active version.
        if subject.list(Deleted::Excluded).next().is_none() {
            subject.compatibility = None;
            subject.mode = None;
            subject.normalize = None;
        }

        rows.push(subject.row(name));
        let numbers: Vec<u32> = chosen.iter().map(|(number, _)| *number).collect();
        let body = if version.is_some() { json!(numbers[0]) } else { json!(numbers) };
        self.write(name, Operation::DeleteSchema, &rows, &body)
    }

    /// Returns the versions that a deletion affects, with their numbers. Fails if there is none, or
    /// if a permanent deletion includes a version that is still active.
    fn versions_to_delete(&self, name: &str, version: Option<&str>) -> Result<Vec<(u32, Version)>> {
        let is_permanent = self.flag("permanent");
        let mut chosen: Vec<(u32, Version)> = match version {
            Some(version) => {
                // A soft deletion of `latest` means the latest version that is not deleted yet.
                let deleted = Deleted::from(is_permanent || version != "latest");
                vec![self.version(name, version, deleted)?]
            }
            None => self.subject(name, Deleted::Included)?.list(Deleted::Included).collect(),
        };
        self.check_writable(name)?;

        let is_active = |(_, version): &(u32, Version)| !version.is_deleted;
        if !is_permanent {
            chosen.retain(is_active);
        } else if chosen.iter().any(is_active) {
            let not_deleted_code = if version.is_some() { 40407 } else { 40405 };
            return error(
                not_deleted_code,
                format!("Subject '{name}' must be soft-deleted before it is deleted permanently"),
            );
        }
        if chosen.is_empty() {
            let already_deleted_code = if version.is_some() { 40406 } else { 40404 };
            return error(
                already_deleted_code,
                format!(
                    "Subject '{name}' was soft-deleted; set permanent=true to delete it permanently"
                ),
            );
        }
        Ok(chosen)
    }

    /// Marks versions as deleted. Fails if an active schema refers to one.
    fn soft_delete_versions(
        &self,
        name: &str,
        subject: &mut Subject,
        versions: &[(u32, Version)],
    ) -> Result<()> {
        for &(number, version) in versions {
            self.check_unreferenced(name, number, Deleted::Excluded)?;
            subject.versions.insert(number, Version { is_deleted: true, ..version });
        }
        Ok(())
    }

    /// Removes versions, and returns the rows that delete the definitions that become unused.
    /// Fails if any schema refers to one, even a soft-deleted schema.
    fn remove_versions(
        &self,
        name: &str,
        subject: &mut Subject,
        versions: &[(u32, Version)],
    ) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (number, version) in versions {
            self.check_unreferenced(name, *number, Deleted::Included)?;
            subject.versions.remove(number);
            if !self.is_in_use(version.key(), name, subject) {
                rows.push((format!("i{}", version.key()), None));
            }
        }
        Ok(rows)
    }

    fn check_unreferenced(&self, name: &str, number: u32, deleted: Deleted) -> Result<()> {
        if self.referrers(name, number, deleted).is_empty() {
            return Ok(());
        }
        error(42206, format!("other schemas refer to version {number} of subject {name}"))
    }

    /// Returns `true` if any version, even a soft-deleted one, has the definition with this key
    /// once `edited` has replaced the subject `name`.
    fn is_in_use(&self, key: u32, name: &str, edited: &Subject) -> bool {
        self.state
            .versions(Deleted::Included)
            .any(|other| other.version.key() == key && other.name != name)
            || edited.list(Deleted::Included).any(|(_, version)| version.key() == key)
    }
}
