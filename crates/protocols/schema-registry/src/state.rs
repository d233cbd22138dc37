//! The schemas and subjects of a tenant, and their rows.
//!
//! ```text
//! "i" KEY       a definition as JSON
//! "s" SUBJECT   a subject as JSON; the name of a context has the settings of its subjects
//! "n"           the highest id that was ever assigned in the default context
//! "k"           the number of keys that were ever assigned in the other contexts
//! ```
//!
//! In the default context, the key of a definition is its id. The keys of other contexts are above all
//! ids (ADR 126).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::context::context_of;
use crate::format::{Format, IMPORTS_MAX, SCHEMA_BYTES_MAX, Source, TOTAL_BYTES_MAX};
use crate::job::Forms;
use crate::validator::Validator;

/// The estimated memory of a row's entries, and of its parsed form per byte of the row.
const ROW_BYTES: usize = 1_024;
const PARSED_FACTOR: usize = 12;

/// The first key of a definition outside the default context.
pub(crate) const FIRST_CONTEXT_KEY: u32 = 1 << 31;

/// The compatibility level until one is set.
pub(crate) const DEFAULT_LEVEL: &str = "BACKWARD";

/// The key of a row, and its value or `None` if it is removed.
pub(crate) type Row = (String, Option<String>);

/// A schema that another one refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub(crate) name: String,
    pub(crate) subject: String,
    pub(crate) version: i64,
}

/// A registered schema. It never changes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub(crate) format: Format,
    pub(crate) text: String,
    pub(crate) canonical: String,
    /// It is `None` before the analysis.
    pub(crate) forms: Option<Forms>,
    /// The references, each with the key of its schema.
    pub(crate) references: Vec<(Reference, u32)>,
    /// Confluent's data contract fields, which clients interpret.
    pub(crate) metadata: Value,
    pub(crate) rule_set: Value,
    /// The memory that does not follow from the length of the row, in bytes.
    pub(crate) extra_bytes: usize,
    #[serde(skip)]
    pub(crate) validator: OnceLock<Result<Validator, String>>,
}

impl Definition {
    /// Sets `extra_bytes`. A validator includes imports and automata, and each object of the data
    /// contract has a B-tree node.
    pub(crate) fn estimate_memory(&mut self, validator_bytes: usize) {
        let objects = format!("{}{}", self.metadata, self.rule_set).matches('{').count();
        let counted = (PARSED_FACTOR - 1) * (self.text.len() + self.canonical.len());
        self.extra_bytes = validator_bytes.saturating_sub(counted) + objects * ROW_BYTES;
    }

    /// Returns `true` if both have the same format, references and data contract. The order of the
    /// references counts unless `normalize` is `true`.
    fn is_comparable(&self, other: &Self, normalize: bool) -> bool {
        let has_same_references = || {
            self.references == other.references
                || (normalize
                    && BTreeSet::from_iter(&self.references)
                        == BTreeSet::from_iter(&other.references))
        };
        self.format == other.format
            && self.metadata == other.metadata
            && self.rule_set == other.rule_set
            && has_same_references()
    }

    /// Returns how closely this stored definition equals a new one. Before its analysis, a new
    /// definition equals only those with the same text.
    pub(crate) fn likeness(&self, new: &Self, normalize: bool) -> Option<Likeness> {
        let has_same = |digest: fn(&Forms) -> &String| match (&self.forms, &new.forms) {
            (Some(stored), Some(new)) => digest(stored) == digest(new),
            (None, _) | (_, None) => false,
        };
        // A Protobuf schema is identified by the digest of its printed form (ADR 126).
        let has_same_canonical = self.format != Format::Protobuf && self.canonical == new.canonical;

        let likeness = if self.text == new.text {
            Likeness::Text
        } else if has_same_canonical {
            Likeness::Canonical
        } else if has_same(|forms| &forms.digest) {
            Likeness::Digest
        } else if normalize && has_same(|forms| &forms.normalized_digest) {
            Likeness::NormalizedDigest
        } else {
            return None;
        };
        self.is_comparable(new, normalize).then_some(likeness)
    }
}

/// What two definitions of the same schema have in common, in ascending order of closeness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Likeness {
    NormalizedDigest,
    Digest,
    Canonical,
    Text,
}

/// One version of a subject.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Version {
    /// The id of the schema in the subject's context.
    pub(crate) id: u32,
    /// The key of the definition, if it is not the id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<u32>,
    pub(crate) is_deleted: bool,
    /// `true` if its author could not alter the subject with the same name in the default context. The
    /// version then never stands in for that subject.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_confined: bool,
}

impl Version {
    pub(crate) fn key(self) -> u32 {
        self.key.unwrap_or(self.id)
    }
}

/// Selects whether a lookup sees soft-deleted versions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deleted {
    Included,
    Excluded,
}

impl From<bool> for Deleted {
    fn from(is_included: bool) -> Self {
        if is_included { Self::Included } else { Self::Excluded }
    }
}

/// A version, with the name of its subject and its number there.
#[derive(Clone, Copy)]
pub(crate) struct SubjectVersion<'a> {
    pub(crate) name: &'a str,
    pub(crate) number: u32,
    pub(crate) version: Version,
}

/// The versions and settings of a subject.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) versions: BTreeMap<u32, Version>,
    pub(crate) compatibility: Option<String>,
    pub(crate) mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) normalize: Option<bool>,
    /// Under the name of a context, the highest id that was ever assigned in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_id: Option<u32>,
}

impl Subject {
    /// Returns the versions with their numbers, optionally with the deleted ones.
    pub(crate) fn list(&self, deleted: Deleted) -> impl DoubleEndedIterator<Item = (u32, Version)> {
        let versions = self
            .versions
            .iter()
            .filter(move |(_, version)| deleted == Deleted::Included || !version.is_deleted);
        versions.map(|(number, version)| (*number, *version))
    }

    /// Returns the versions that are not deleted, with their numbers.
    pub(crate) fn active_versions(&self) -> impl DoubleEndedIterator<Item = (u32, Version)> {
        self.list(Deleted::Excluded)
    }

    /// Returns the versions with their numbers, including the deleted ones.
    pub(crate) fn all_versions(&self) -> impl DoubleEndedIterator<Item = (u32, Version)> {
        self.list(Deleted::Included)
    }

    /// Returns the row that stores the subject under `name`.
    pub(crate) fn row(&self, name: &str) -> Row {
        let is_used = !self.versions.is_empty()
            || self.compatibility.is_some()
            || self.mode.is_some()
            || self.normalize.is_some()
            || self.last_id.is_some();
        let value = if is_used { serde_json::to_string(self).ok() } else { None };
        (format!("s{name}"), value)
    }
}

/// A subject that has versions which are not deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectSummary<'a> {
    /// The name.
    pub name: &'a str,
    /// The type of the latest version: `AVRO`, `JSON` or `PROTOBUF`.
    pub format: &'static str,
    /// The version numbers in ascending order.
    pub versions: Vec<u32>,
    /// The id of the latest version.
    pub id: u32,
    /// The subject's own compatibility level, or else that of its context or the global one.
    pub compatibility: &'a str,
}

/// The contents of a registry at one moment.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The number of changes since the registry was opened.
    pub(crate) revision: u64,
    pub(crate) last_id: u32,
    /// The number of keys that were assigned outside the default context.
    pub(crate) context_keys: u32,
    pub(crate) schemas: BTreeMap<u32, Arc<Definition>>,
    pub(crate) subjects: BTreeMap<String, Arc<Subject>>,
    /// The estimated memory of each row, and the sum.
    sizes: BTreeMap<String, usize>,
    pub(crate) memory: usize,
}

impl State {
    /// Returns the subjects in name order. It checks no permissions.
    pub fn summaries(&self) -> impl Iterator<Item = SubjectSummary<'_>> {
        self.subjects.iter().filter_map(move |(name, subject)| {
            let (_, latest) = subject.active_versions().next_back()?;
            Some(SubjectSummary {
                name,
                format: self.schemas.get(&latest.key())?.format.name(),
                versions: subject.active_versions().map(|(number, _)| number).collect(),
                id: latest.id,
                compatibility: self.level(name),
            })
        })
    }

    /// Returns a setting of a subject, or else that of its context, or else the global one.
    pub(crate) fn inherited<'a, T>(
        &'a self,
        name: &str,
        setting: impl Fn(&'a Subject) -> Option<T>,
    ) -> Option<T> {
        [name, context_of(name), ""].iter().find_map(|name| setting(self.subjects.get(*name)?))
    }

    /// Returns the compatibility level that applies to a subject.
    pub(crate) fn level(&self, name: &str) -> &str {
        self.inherited(name, |subject| subject.compatibility.as_deref()).unwrap_or(DEFAULT_LEVEL)
    }

    /// Returns the entry of a context, and all its subjects.
    pub(crate) fn in_context(&self, context: &str) -> impl Iterator<Item = (&str, &Subject)> {
        let all = self.subjects.iter().map(|(name, subject)| (name.as_str(), &**subject));
        all.filter(move |(name, _)| context_of(name) == context)
    }

    /// Returns all versions, each with its subject and number.
    pub(crate) fn versions(&self, deleted: Deleted) -> impl Iterator<Item = SubjectVersion<'_>> {
        self.subjects.iter().flat_map(move |(name, subject)| {
            subject.list(deleted).map(move |(number, version)| SubjectVersion {
                name,
                number,
                version,
            })
        })
    }

    /// Returns the memory by which a row would grow the state.
    pub(crate) fn growth(&self, row: &Row) -> usize {
        let (key, value) = row;
        row_memory(value.as_deref()).saturating_sub(self.sizes.get(key).copied().unwrap_or(0))
    }

    /// Applies a row with a key that the module comment lists. One in an unknown format is ignored.
    pub(crate) fn apply(&mut self, key: &str, value: Option<&str>) {
        self.memory -= self.sizes.remove(key).unwrap_or(0);
        let bytes = row_memory(value);
        self.memory += bytes;
        if value.is_some() {
            self.sizes.insert(key.to_owned(), bytes);
        }

        if let Some(name) = key.strip_prefix('s') {
            match value.and_then(|value| serde_json::from_str(value).ok()) {
                Some(subject) => self.subjects.insert(name.to_owned(), Arc::new(subject)),
                None => self.subjects.remove(name),
            };
        } else if let Some(id) = key.strip_prefix('i').and_then(|id| id.parse().ok()) {
            match value.and_then(|value| serde_json::from_str(value).ok()) {
                Some(definition) => self.schemas.insert(id, Arc::new(definition)),
                None => self.schemas.remove(&id),
            };
        } else if key == "n" {
            self.last_id = value.and_then(|value| value.parse().ok()).unwrap_or(self.last_id);
        } else if key == "k" {
            let count = value.and_then(|value| value.parse().ok());
            self.context_keys = count.unwrap_or(self.context_keys);
        }
    }

    /// Returns a copy of the texts that a job needs to parse a definition.
    pub(crate) fn source(&self, definition: &Definition) -> Result<Source, String> {
        let mut imports = Vec::new();
        self.collect_imports(definition, &mut imports, 0)?;
        let bytes: usize =
            imports.iter().map(|(name, import)| name.len() + import.text.len()).sum();
        if definition.text.len() > SCHEMA_BYTES_MAX
            || definition.text.len() + bytes > TOTAL_BYTES_MAX
        {
            return Err("the schema exceeds 256 KiB, or 1 MiB with its references".to_owned());
        }

        let imports = imports.iter().map(|&(name, import)| (name.to_owned(), import.text.clone()));
        Ok(Source {
            format: definition.format,
            text: definition.text.clone(),
            imports: imports.collect(),
        })
    }

    /// Checks a payload, and returns the steps that it took. The first check builds the validator.
    pub(crate) fn check(
        &self,
        definition: &Definition,
        payload: &[u8],
        is_framed: bool,
    ) -> Result<usize, String> {
        let (validator, build_steps) = self.validator(definition)?;
        Ok(build_steps + validator.check(payload, is_framed)?)
    }

    /// Returns the validator of a definition, and the steps that this call has taken to build it.
    pub(crate) fn validator<'a>(
        &self,
        definition: &'a Definition,
    ) -> Result<(&'a Validator, usize), String> {
        if let Some(validator) = definition.validator.get() {
            return Ok((validator.as_ref()?, 0));
        }

        // Collect the imports outside `get_or_init`, so that a missing one is not cached as a
        // failure. A data shard can receive it later.
        let mut imports = Vec::new();
        self.collect_imports(definition, &mut imports, 0)?;
        let imports =
            Vec::from_iter(imports.iter().map(|&(name, import)| (name, &*import.canonical)));
        let build = || Validator::new(definition.format, &definition.canonical, &imports);
        let validator = definition.validator.get_or_init(build);

        // The build counts one step per byte of its input, and one per four bytes of its result.
        let build_steps = imports.iter().map(|(_, text)| text.len()).sum::<usize>()
            + definition.canonical.len()
            + validator.as_ref().map_or(0, Validator::memory) / 4;
        Ok((validator.as_ref()?, build_steps))
    }

    /// Adds all schemas that a definition needs with their names, dependencies first.
    fn collect_imports<'a>(
        &'a self,
        definition: &'a Definition,
        imports: &mut Vec<(&'a str, &'a Definition)>,
        depth: usize,
    ) -> Result<(), String> {
        for (Reference { name, .. }, id) in &definition.references {
            if imports.len().max(depth) >= IMPORTS_MAX {
                return Err(format!("the schema refers to more than {IMPORTS_MAX} others"));
            }
            if imports.iter().all(|(known, _)| known != name) {
                let import =
                    self.schemas.get(id).filter(|stored| stored.format == definition.format);
                let import =
                    import.ok_or_else(|| format!("reference {name:?} has another type"))?;
                self.collect_imports(import, imports, depth + 1)?;
                imports.push((name, import));
            }
        }
        Ok(())
    }
}

fn row_memory(value: Option<&str>) -> usize {
    #[derive(Deserialize)]
    struct Extra {
        extra_bytes: usize,
    }
    let extra = |value| serde_json::from_str::<Extra>(value).map_or(0, |extra| extra.extra_bytes);
    value.map_or(0, |value| ROW_BYTES + PARSED_FACTOR * value.len() + extra(value))
}
