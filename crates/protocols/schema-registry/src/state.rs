//! The schemas and subjects of a tenant, and their rows.
//!
//! ```text
//! "i" ID        a definition as JSON
//! "s" SUBJECT   a subject as JSON; the empty name has the settings of all subjects
//! "n"           the highest id that was ever assigned
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::format::{Format, IMPORTS_MAX, SCHEMA_BYTES_MAX, Source, TOTAL_BYTES_MAX};
use crate::validator::Validator;

/// The estimated memory of a row's entries, and of its parsed form per byte of the row.
const ROW_BYTES: usize = 1_024;
const PARSED_FACTOR: usize = 12;

/// The compatibility level until one is set.
pub(crate) const DEFAULT_LEVEL: &str = "BACKWARD";

/// The key of a row, and its value or `None` if it is removed.
pub(crate) type Row = (String, Option<String>);

/// A schema that another one refers to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The references, each with the id of its schema.
    pub(crate) references: Vec<(Reference, u32)>,
    /// Confluent's data contract fields, which clients interpret.
    pub(crate) metadata: Value,
    pub(crate) rule_set: Value,
    /// The memory that does not follow from the length of the row, in bytes.
    #[serde(default)]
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

    /// Returns `true` if both are the same schema. Before its analysis, a definition has no canonical
    /// form and equals only those with the same text.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (self.canonical == other.canonical || self.text == other.text)
            && (self.format, &self.references, &self.metadata, &self.rule_set)
                == (other.format, &other.references, &other.metadata, &other.rule_set)
    }
}

/// One version of a subject.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) id: u32,
    pub(crate) is_deleted: bool,
}

/// The versions and settings of a subject.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) versions: BTreeMap<u32, Version>,
    pub(crate) compatibility: Option<String>,
    pub(crate) mode: Option<String>,
}

impl Subject {
    /// Returns the numbers and schema ids of the versions, optionally with the deleted ones.
    pub(crate) fn list(&self, with_deleted: bool) -> impl DoubleEndedIterator<Item = (u32, u32)> {
        let versions =
            self.versions.iter().filter(move |(_, version)| with_deleted || !version.is_deleted);
        versions.map(|(number, version)| (*number, version.id))
    }

    /// Returns the row that stores the subject under `name`.
    pub(crate) fn row(&self, name: &str) -> Row {
        let is_used =
            !self.versions.is_empty() || self.compatibility.is_some() || self.mode.is_some();
        (format!("s{name}"), serde_json::to_string(self).ok().filter(|_| is_used))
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
    /// The subject's own compatibility level, or else the global one.
    pub compatibility: &'a str,
}

/// The contents of a registry at one moment.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The number of changes since the registry was opened.
    pub(crate) revision: u64,
    pub(crate) last_id: u32,
    pub(crate) schemas: BTreeMap<u32, Arc<Definition>>,
    pub(crate) subjects: BTreeMap<String, Arc<Subject>>,
    /// The estimated memory of each row, and the sum.
    sizes: BTreeMap<String, usize>,
    pub(crate) memory: usize,
}

impl State {
    /// Returns the subjects in name order. It checks no permissions.
    pub fn summaries(&self) -> impl Iterator<Item = SubjectSummary<'_>> {
        let global = self.subjects.get("").and_then(|all| all.compatibility.as_deref());
        self.subjects.iter().filter_map(move |(name, subject)| {
            let (_, id) = subject.list(false).next_back()?;
            Some(SubjectSummary {
                name,
                format: self.schemas.get(&id)?.format.name(),
                versions: subject.list(false).map(|(number, _)| number).collect(),
                id,
                compatibility: subject.compatibility.as_deref().or(global).unwrap_or(DEFAULT_LEVEL),
            })
        })
    }

    /// Returns the memory by which a row would grow the state.
    pub(crate) fn growth(&self, row: &Row) -> usize {
        let (key, value) = row;
        row_memory(value.as_deref()).saturating_sub(self.sizes.get(key).copied().unwrap_or(0))
    }

    /// Applies a row. One in an unknown format is ignored.
    pub(crate) fn apply(&mut self, key: &str, value: Option<&str>) {
        self.memory -= self.sizes.remove(key).unwrap_or(0);
        let bytes = row_memory(value);
        self.memory += bytes;
        self.sizes.extend(value.map(|_| (key.to_owned(), bytes)));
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
        }
    }

    /// Returns the subjects and version numbers that have a schema.
    pub(crate) fn uses(&self, id: u32, with_deleted: bool) -> impl Iterator<Item = (&str, u32)> {
        self.subjects.iter().flat_map(move |(name, subject)| {
            let versions =
                subject.list(with_deleted).filter(move |(_, schema_id)| *schema_id == id);
            versions.map(move |(number, _)| (name.as_str(), number))
        })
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
        let mut build_steps = 0;
        let validator = match definition.validator.get() {
            Some(validator) => validator,
            None => {
                // This failure is not kept, because a data shard can receive an import later.
                let mut imports = Vec::new();
                self.collect_imports(definition, &mut imports, 0)?;
                let imports =
                    Vec::from_iter(imports.iter().map(|&(name, it)| (name, &*it.canonical)));
                let build = || Validator::new(definition.format, &definition.canonical, &imports);
                let validator = definition.validator.get_or_init(build);
                build_steps = imports.iter().map(|(_, text)| text.len()).sum::<usize>()
                    + definition.canonical.len()
                    + validator.as_ref().map_or(0, Validator::memory) / 4;
                validator
            }
        };
        Ok(build_steps + validator.as_ref()?.check(payload, is_framed)?)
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
