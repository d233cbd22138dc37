//! Registers a schema as a version of a subject, and assigns its id and its version number.
//!
//! A *context* is a separate set of subjects and ids. The default context has the empty name. A
//! named context keeps its id counter in an entry that is stored like a subject of that name.
//!
//! A *definition* is a schema with its references, and is stored under a *key*. In the default
//! context, the key is the id. Named contexts can have equal ids, so they take their keys from one
//! range above all ids.
//!
//! An *import* copies a version of another registry with its id. A version is *confined* if its
//! author could not alter the subject of the same name in the default context. It then never stands
//! in for that subject.

use std::collections::BTreeMap;

use broker_api::Operation;
use security::Action;
use serde_json::json;

use super::{Api, GivenSchema, Outcome, Result, check_limit, error, respond};
use crate::context::{self, context_of};
use crate::state::{Definition, Deleted, FIRST_CONTEXT_KEY, Row, Subject, Version};

impl Api<'_> {
    /// Adds the schema of the body to a subject unless it is there already, and answers with its
    /// id.
    pub(super) fn register(&self, name: &str) -> Result<Outcome> {
        let mut subject = self.editable(Action::Alter, name)?;
        let context = context_of(name);
        if context == name {
            return error(42208, "invalid subject: the name of a context must be followed by one");
        }
        let GivenSchema { mut definition, wanted_id, wanted_version } =
            self.parse_given_schema(name)?;

        // An import with an unused version number adds a version even if the subject has the
        // schema. The other registry has two such versions after a deletion and a new registration.
        let forces_new_version = self.flag("import")
            && wanted_version.is_some_and(|number| !subject.versions.contains_key(&number));
        let reusable_id = |definition: &Definition| -> Result<Option<u32>> {
            let id = self.registered_id(name, definition, wanted_id)?;
            Ok(if forces_new_version { None } else { id })
        };

        // Look for the same text before the costly analysis, because serializers register it at
        // every start.
        if let Some(id) = reusable_id(&definition)? {
            return respond(json!({ "id": id }));
        }

        // Only an import may give an id, and it skips the compatibility check.
        let is_import = wanted_id.is_some();
        let compared = if is_import { Vec::new() } else { self.compared(name, None) };
        let incompatibility = self.analyze(name, &mut definition, &compared)?;
        // After the analysis, other spellings of the schema are found too.
        if let Some(id) = reusable_id(&definition)? {
            return respond(json!({ "id": id }));
        }

        self.check_registration(name, wanted_id, incompatibility)?;
        let (version, mut rows) = self.assign_id(name, &definition, wanted_id)?;
        let number = self.assign_number(&subject, if is_import { wanted_version } else { None })?;

        let (_, unqualified_name) = context::split(name);
        let is_confined = !(self.access)(Action::Alter, unqualified_name);
        subject.versions.insert(number, Version { is_confined, ..version });
        rows.push(subject.row(name));
        self.write(name, Operation::AlterSchema, &rows, &json!({ "id": version.id }))
    }

    /// Returns the id under which a subject already has a definition, unless another id is wanted.
    fn registered_id(
        &self,
        name: &str,
        definition: &Definition,
        wanted_id: Option<u32>,
    ) -> Result<Option<u32>> {
        let Some((_, version)) = self.find(name, definition, Deleted::Excluded)? else {
            return Ok(None);
        };
        let is_wanted = wanted_id.is_none_or(|wanted| wanted == version.id);
        Ok(is_wanted.then_some(version.id))
    }

    /// Checks that a subject may get a new version. An import must give an id. Any other
    /// registration must give none, and its schema must be compatible.
    fn check_registration(
        &self,
        name: &str,
        wanted_id: Option<u32>,
        incompatibility: Option<String>,
    ) -> Result<()> {
        self.check_writable(name)?;
        let is_import = self.mode(name) == "IMPORT" || self.flag("import");
        if is_import != wanted_id.is_some() {
            return error(42205, "an id must be given in the mode IMPORT, and in no other");
        }
        if is_import {
            // Choosing an id needs access to the whole context, because its subjects share the ids.
            self.require_with_subjects(Action::Alter, context_of(name))?;
        } else if let Some(reason) = incompatibility {
            let level = self.state.level(name);
            return error(
                409,
                format!(
                    "Schema being registered is incompatible with an earlier schema for subject \"{name}\" ({level}): {reason}"
                ),
            );
        }
        Ok(())
    }

    /// Returns the number for a new version of a subject, which is the wanted or the next one.
    fn assign_number(&self, subject: &Subject, wanted: Option<u32>) -> Result<u32> {
        let next = subject.versions.keys().next_back().map_or(1, |last| last + 1);
        let number = wanted.unwrap_or(next);
        if subject.versions.contains_key(&number) {
            return error(42205, format!("version {number} belongs to another schema"));
        } else if i32::try_from(number).is_err() {
            return error(42205, format!("version {number} exceeds 2,147,483,647"));
        }

        let max = self.request.limits.max_schema_versions;
        check_limit("versions per schema subject", subject.versions.len(), max)?;
        Ok(number)
    }

    /// Returns the ids that a context uses, each with a new version for its schema.
    fn assigned_ids(&self, context: &str) -> BTreeMap<u32, Version> {
        if context.is_empty() {
            let schemas = self.state.schemas.range(..FIRST_CONTEXT_KEY);
            return schemas.map(|(id, _)| (*id, new_version(*id, *id))).collect();
        }
        let subjects = self.state.in_context(context);
        let versions = subjects.flat_map(|(_, subject)| subject.list(Deleted::Included));
        versions.map(|(_, version)| (version.id, new_version(version.id, version.key()))).collect()
    }

    /// Returns the version for a definition in the context of a subject, and the rows that store the
    /// definition if the context does not have it yet.
    fn assign_id(
        &self,
        name: &str,
        new: &Definition,
        wanted_id: Option<u32>,
    ) -> Result<(Version, Vec<Row>)> {
        let state = self.state;
        let context = context_of(name);
        let normalize = self.normalizes(name);
        let versions_by_id = self.assigned_ids(context);

        // A requested id that is in use must already stand for an equal schema.
        if let Some(taken) = wanted_id.and_then(|id| versions_by_id.get(&id)) {
            let stored = self.definition(*taken)?;
            return match stored.likeness(new, normalize) {
                Some(_) => Ok((*taken, Vec::new())),
                None => error(42205, format!("id {} belongs to another schema", taken.id)),
            };
        }

        // The closest equal schema is reused. The reverse order makes the lowest id win a tie.
        let equal = versions_by_id.values().rev().filter_map(|known| {
            let stored = state.schemas.get(&known.key())?;
            Some((stored.likeness(new, normalize)?, *known))
        });
        if wanted_id.is_none()
            && let Some((_, known)) = equal.max_by_key(|(likeness, _)| *likeness)
        {
            return Ok((known, Vec::new()));
        }

        let highest_in_use = versions_by_id.keys().next_back().copied().unwrap_or(0);
        self.add_definition(name, new, wanted_id, highest_in_use)
    }

    /// Gives a new definition the wanted id, or else the next one of the subject's context. Returns
    /// its version and the rows that store it.
    fn add_definition(
        &self,
        name: &str,
        new: &Definition,
        wanted_id: Option<u32>,
        highest_in_use: u32,
    ) -> Result<(Version, Vec<Row>)> {
        let state = self.state;
        let context = context_of(name);
        check_limit("schemas per tenant", state.schemas.len(), self.request.limits.max_schemas)?;

        let last_id = self.id_counter(context).max(highest_in_use);
        let id = wanted_id.unwrap_or(last_id + 1);
        // Ids must stay below the keys of named contexts, and those keys must fit 32 bits.
        if id >= FIRST_CONTEXT_KEY || state.context_keys + 1 >= FIRST_CONTEXT_KEY {
            return error(42205, "the ids have reached 2,147,483,647");
        }

        let new_last_id = id.max(last_id);
        let (key, mut rows) = if context.is_empty() {
            let last_id_row = ("n".to_owned(), Some(new_last_id.to_string()));
            (id, vec![last_id_row])
        } else {
            self.allocate_context_key(name, new_last_id)?
        };
        let definition_row = (format!("i{key}"), serde_json::to_string(new).ok());
        rows.push(definition_row);
        Ok((new_version(id, key), rows))
    }

    /// Returns the highest id that a context has recorded as assigned, or 0.
    fn id_counter(&self, context: &str) -> u32 {
        if context.is_empty() {
            return self.state.last_id;
        }
        self.state.subjects.get(context).and_then(|entry| entry.last_id).unwrap_or(0)
    }

    /// Returns the key for a new definition of a subject in a named context, and the rows that
    /// mark the key as taken and set the context's id counter to `last_id`.
    fn allocate_context_key(&self, name: &str, last_id: u32) -> Result<(u32, Vec<Row>)> {
        let state = self.state;
        let context = context_of(name);
        if !state.subjects.contains_key(context) {
            // The new entry of the context counts as a subject too.
            let new_subjects = if state.subjects.contains_key(name) { 1 } else { 2 };
            self.check_subject_limit(new_subjects)?;
        }

        let mut context_entry =
            state.subjects.get(context).map(|entry| Subject::clone(entry)).unwrap_or_default();
        context_entry.last_id = Some(last_id);

        let key = FIRST_CONTEXT_KEY + state.context_keys;
        let key_count_row = ("k".to_owned(), Some((state.context_keys + 1).to_string()));
        Ok((key, vec![key_count_row, context_entry.row(context)]))
    }
}

/// Returns an active version for the definition with this id and key.
fn new_version(id: u32, key: u32) -> Version {
    let key = (key != id).then_some(key);
    Version { id, key, is_deleted: false, is_confined: false }
}
