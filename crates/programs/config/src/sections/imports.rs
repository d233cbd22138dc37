//! `[[export]]` and `[[import]]`: the subjects that cross between tenants (ADR 130).

use std::time::Duration;

use imports::{Export, Import, Kind, ResponseType, Rules};

use crate::schema::{Key, section};
use crate::tables::{Table, TableKeys};
use crate::tasks::choice;
use crate::{Config, ConfigDuration, ConfigError, OptionalLimit};

section! {
    /// One `[[export]]`.
    pub struct ExportConfig in "export" at ExportConfig {
        /// Name of the export. It is required.
        pub(crate) name: String = String::new(),
        /// Tenant that exports the subjects. An empty value selects the default tenant.
        pub(crate) tenant: String = String::new(),
        /// Subjects whose messages importers receive, in NATS spelling. Either this key or `service`
        /// is required.
        pub(crate) stream: String = String::new(),
        /// Subjects to which importers send requests, in NATS spelling.
        pub(crate) service: String = String::new(),
        /// Tenants that can import the subjects. `""` is the default tenant. Without this key, the
        /// export is public.
        pub(crate) importers: Vec<String> = Vec::new(),
        /// Position, from 1, of the token that an import must set to the name of its own tenant. The
        /// name of the default tenant is `$G`.
        pub(crate) account_token_position: OptionalLimit<u32> = OptionalLimit(None),
        /// Number of responses of a service: `singleton` for one, or `stream` or `chunked` for
        /// several.
        pub(crate) response_type: String = "singleton".to_owned(),
        /// Time for which a request waits for its next response.
        pub(crate) response_threshold: ConfigDuration = ConfigDuration(120_000),
    }
}

section! {
    /// One `[[import]]`.
    pub struct ImportConfig in "import" at ImportConfig {
        /// Name of the import, which labels its metrics. It is required.
        pub(crate) name: String = String::new(),
        /// Tenant that imports the subjects. An empty value selects the default tenant.
        pub(crate) tenant: String = String::new(),
        /// Tenant that exports the subjects. An empty value selects the default tenant.
        pub(crate) from: String = String::new(),
        /// Subjects of a stream export, or some of them. Either this key or `service` is required.
        pub(crate) stream: String = String::new(),
        /// Subjects of a service export, or some of them.
        pub(crate) service: String = String::new(),
        /// Subjects in the importing tenant. `$1` is the first `*` of the imported subject. An empty
        /// value keeps the subjects.
        pub(crate) to: String = String::new(),
    }
}

impl TableKeys for ExportConfig {
    const NAME: &'static str = "export";
    const ABOUT: &'static str = "Each `[[export]]` table \
        [offers subjects to other tenants](../guides/clients/nats-imports.md). A change takes effect on reload.";
    const ROWS: &'static [Key<Self>] = Self::KEYS;

    fn name(&self) -> &str {
        &self.name
    }
}

impl TableKeys for ImportConfig {
    const NAME: &'static str = "import";
    const ABOUT: &'static str = "Each `[[import]]` table lets a tenant \
        [use the subjects of an export](../guides/clients/nats-imports.md). A change takes effect on reload.";
    const ROWS: &'static [Key<Self>] = Self::KEYS;

    fn name(&self) -> &str {
        &self.name
    }
}

/// Returns the exports and imports.
///
/// # Errors
///
/// Returns the first invalid key, or the first import that is not permitted.
pub fn import_rules(config: &Config) -> Result<Rules, ConfigError> {
    let rules = Rules {
        exports: config.exports.iter().map(export).collect::<Result<_, _>>()?,
        imports: config.imports.iter().map(import).collect::<Result<_, _>>()?,
    };
    match imports::check(&rules) {
        Ok(()) => Ok(rules),
        Err((index, reason)) => {
            Err(config.imports[index].invalid(rules.imports[index].kind.as_str(), reason))
        }
    }
}

fn subject<T: TableKeys>(
    table: &Table<T>,
    stream: &str,
    service: &str,
) -> Result<(Kind, String), ConfigError> {
    match (table.is_set("stream"), table.is_set("service")) {
        (true, false) => Ok((Kind::Stream, stream.to_owned())),
        (false, true) => Ok((Kind::Service, service.to_owned())),
        (true, true) | (false, false) => {
            Err(table.invalid("stream", "set exactly one of `stream` and `service`"))
        }
    }
}

/// Validates an `[[export]]` table, and converts it.
fn export(table: &Table<ExportConfig>) -> Result<Export, ConfigError> {
    let keys = &table.values;
    let (kind, subject) = subject(table, &keys.stream, &keys.service)?;
    if kind == Kind::Stream {
        table.forbid(&["response_type", "response_threshold"], "for a stream")?;
    }

    let position = keys.account_token_position.0.map(|position| position as usize);
    if let Some(position) = position {
        table.forbid(&["importers"], "with `account_token_position`")?;
        let token = position.checked_sub(1).and_then(|index| subject.split('.').nth(index));
        if token != Some("*") {
            let message = "expected the position of a `*` in the subject, counted from 1";
            return Err(table.invalid("account_token_position", message));
        }
    }
    if keys.response_threshold.0 == 0 {
        return Err(table.invalid("response_threshold", "expected a time above 0"));
    }

    let types = [ResponseType::Singleton, ResponseType::Stream, ResponseType::Chunked];
    let types = types.map(|response_type| (response_type.as_str(), response_type));
    let export = Export {
        tenant: keys.tenant.as_str().into(),
        kind,
        subject,
        importers: table
            .is_set("importers")
            .then(|| keys.importers.iter().map(|name| name.as_str().into()).collect()),
        account_token_position: position,
        response_type: choice(table, "response_type", &keys.response_type, &types)?,
        response_threshold: Some(Duration::from_millis(keys.response_threshold.0)),
    };
    export.check().map_err(|reason| table.invalid(kind.as_str(), reason))?;
    Ok(export)
}

fn import(table: &Table<ImportConfig>) -> Result<Import, ConfigError> {
    let keys = &table.values;
    let (kind, subject) = subject(table, &keys.stream, &keys.service)?;
    Ok(Import {
        name: keys.name.clone(),
        tenant: keys.tenant.as_str().into(),
        from: keys.from.as_str().into(),
        kind,
        subject,
        to: keys.to.clone(),
        ..Import::default()
    })
}
