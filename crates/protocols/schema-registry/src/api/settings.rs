//! The paths `mode` and `config`. Their `name` is a subject, a context, or empty for the global
//! setting. Only a subject can lack a setting: a context reports the inherited or the default one.

use std::collections::BTreeMap;

use broker_api::Operation;
use security::Action;
use serde_json::{Value, json};

use super::{Api, LEVELS, MODES, Outcome, Result, error, respond};
use crate::context::context_of;
use crate::state::Subject;

impl Api<'_> {
    /// Reads, sets or removes a mode.
    pub(super) fn serve_mode(&self, name: &str) -> Result<Outcome> {
        self.authorize_setting(name)?;
        let current = json!({ "mode": self.mode(name) });
        let is_context = context_of(name) == name;
        let exists = is_context
            || self.state.subjects.get(name).is_some_and(|subject| subject.mode.is_some());

        match self.request.method {
            "GET" if exists || self.flag("defaultToGlobal") => respond(current),
            "DELETE" if exists => self.edit_setting(name, |subject| {
                subject.mode = None;
                Ok(current)
            }),
            "PUT" => self.edit_setting(name, |subject| set_mode(subject, self.request.body)),
            "GET" | "DELETE" => error(40409, format!("Subject '{name}' has no mode of its own")),
            _ => error(405, "method not allowed"),
        }
    }

    /// Reads, sets or removes a config.
    pub(super) fn serve_config(&self, name: &str) -> Result<Outcome> {
        self.authorize_setting(name)?;
        let mut current = json!({ "compatibilityLevel": self.state.level(name) });
        if let Some(normalize) = self.state.inherited(name, |subject| subject.normalize) {
            current["normalize"] = normalize.into();
        }
        let is_context = context_of(name) == name;
        let exists = is_context
            || self.state.subjects.get(name).is_some_and(|subject| {
                subject.compatibility.is_some() || subject.normalize.is_some()
            });

        match self.request.method {
            "GET" if exists || self.flag("defaultToGlobal") => respond(current),
            "DELETE" if exists => self.edit_setting(name, |subject| {
                subject.compatibility = None;
                subject.normalize = None;
                Ok(current)
            }),
            "PUT" => self.edit_setting(name, |subject| set_config(subject, self.request.body)),
            "GET" | "DELETE" => error(40408, format!("Subject '{name}' has no config of its own")),
            _ => error(405, "method not allowed"),
        }
    }

    /// Checks the permission for the request. Every caller can read the global settings.
    fn authorize_setting(&self, name: &str) -> Result<()> {
        if self.request.method != "GET" {
            self.require_with_subjects(Action::Alter, name)?;
        } else if !name.is_empty() {
            self.require(Action::Describe, name)?;
        }
        Ok(())
    }

    /// Stores the changes of `edit`, and answers with the body that it returns.
    fn edit_setting(
        &self,
        name: &str,
        edit: impl FnOnce(&mut Subject) -> Result<Value>,
    ) -> Result<Outcome> {
        let mut subject = self.editable(Action::Alter, name)?;
        let body = edit(&mut subject)?;
        self.write(name, Operation::AlterSchema, &[subject.row(name)], &body)
    }
}

/// Applies the mode of a body, and returns the body of the response.
fn set_mode(subject: &mut Subject, body: &[u8]) -> Result<Value> {
    let given = given_fields(body);
    let mode = given.get("mode").and_then(Value::as_str).unwrap_or_default().to_ascii_uppercase();
    if given.len() != 1 || !MODES.contains(&mode.as_str()) {
        let allowed = MODES.join(", ");
        return error(42204, format!("the body must have only mode, with one of {allowed}"));
    }

    let response = json!({ "mode": mode });
    subject.mode = Some(mode);
    Ok(response)
}

/// Applies the fields of a body to the config, and returns them.
fn set_config(subject: &mut Subject, body: &[u8]) -> Result<Value> {
    let invalid = || {
        let allowed = LEVELS.join(", ");
        error(
            42203,
            format!("the body must have only normalize or compatibility, with one of {allowed}"),
        )
    };
    let mut given = given_fields(body);
    if given.is_empty() {
        return invalid();
    }

    for (name, value) in &mut given {
        let level = value.as_str().unwrap_or_default().to_ascii_uppercase();
        if name == "compatibility" && LEVELS.contains(&level.as_str()) {
            *value = level.as_str().into();
            subject.compatibility = Some(level);
        } else if name == "normalize" && value.is_boolean() {
            subject.normalize = value.as_bool();
        } else {
            return invalid();
        }
    }
    Ok(json!(given))
}

/// Returns the fields of a body that are not null. A malformed body has none.
fn given_fields(body: &[u8]) -> BTreeMap<String, Value> {
    let mut given: BTreeMap<String, Value> = serde_json::from_slice(body).unwrap_or_default();
    given.retain(|_, value| !value.is_null());
    given
}
