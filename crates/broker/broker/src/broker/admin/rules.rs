//! Stores the pipelines and connectors that were created at run time, and authorizes their ends
//! (ADR 145). The broker does not interpret a definition.
//!
//! ```text
//! key = name of the rule               value = the definition without its secrets
//! key = "secrets/" name of the rule    value = the secrets
//! ```

use broker_api::{ConnId, Original, StreamRef};
use bytes::Bytes;
use model::filter::Filter;
use security::{Action, ChangeError, Denial};
use storage::Op;

use crate::auth::denies;
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::authorize::check_publish_filter;
use crate::context::tables::{RULE_SECRETS, TableScanner, change_error, table, write_blocking};
use crate::streams::copy_origins::origins_of;
use crate::streams::gate::{self, Access};

/// The stored form of a pipeline or connector.
pub struct StoredRule {
    /// Everything that is not secret.
    pub definition: Bytes,
    /// The secrets. A recovery from an unencrypted catalog does not have them.
    pub secrets: Option<Bytes>,
}

model::opaque_debug!(StoredRule);

fn secrets_key(name: &[u8]) -> Bytes {
    [RULE_SECRETS, name].concat().into()
}

impl TenantBroker {
    /// Returns the stored rules of the tenant.
    pub fn rules(&self) -> Vec<StoredRule> {
        let engine = &*self.shared.engine;
        let rows = TableScanner::new(engine, table::RULES).flatten();
        rows.filter(|(key, _)| !key.starts_with(RULE_SECRETS))
            .map(|(key, definition)| StoredRule {
                definition,
                secrets: engine.get(table::RULES, &secrets_key(&key)),
            })
            .collect()
    }

    /// Stores or deletes a rule. It blocks until the change is durable.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] if the write fails.
    pub fn put_rule(&self, name: &str, rule: Option<StoredRule>) -> Result<(), ChangeError> {
        let (definition, secrets) =
            rule.map_or((None, None), |it| (Some(it.definition), it.secrets));
        let op = |key, value: Option<Bytes>| match value {
            Some(value) => Op::Put { table: table::RULES, key, value },
            None => Op::Remove { table: table::RULES, key },
        };
        let name = Bytes::copy_from_slice(name.as_bytes());
        let ops = vec![op(secrets_key(&name), secrets), op(name, definition)];
        write_blocking(&*self.shared.engine, ops).map_err(change_error)
    }
}

impl TenantHandle {
    /// Checks that a client can read every record of a stream that matches a filter.
    ///
    /// # Errors
    ///
    /// Returns the missing permission, such as `consume stream orders`.
    pub fn check_reads_all(
        &self,
        conn: ConnId,
        stream: &StreamRef,
        filter: &Filter,
    ) -> Result<(), Denial> {
        let permissions = self.broker.shared.authorizer.permissions(conn);
        denies::check_filter(&permissions, Action::Consume, filter)?;
        let access = Access::Read(std::slice::from_ref(filter));
        let permit = gate::authorize(&self.broker.lock().catalog, &permissions, stream, access);
        permit.map(drop).map_err(|denied| Denial::RuleInput {
            of_stream: denied.0.into(),
            filter: filter.to_string(),
        })
    }

    /// Returns `true` if a grant denies a client a part of these messages. A status must then quote none
    /// of them (ADR 161).
    pub fn denies_originals(&self, conn: ConnId, originals: &[Original]) -> bool {
        let origins = origins_of(&self.broker.lock().catalog, originals);
        self.broker.shared.authorizer.permissions(conn).denies_origins(&origins)
    }

    /// Returns the names of the streams that have captured some subjects of a filter earlier, and no
    /// longer do. Streams of copies and streams whose consumers remove records are left out.
    pub fn former_streams(&self, filter: &Filter) -> Vec<Bytes> {
        let overlaps = |filters: &[Filter]| filters.iter().any(|own| own.overlaps(filter));
        let state = self.broker.lock();
        let former = state.catalog.streams().filter(|stream| {
            let options = &stream.options;
            overlaps(&stream.former_filters)
                && !overlaps(&stream.filters)
                && options.consumption == broker_api::Consumption::Limits
                && options.sources.is_none()
                && options.copied_filters.is_empty()
        });
        former.map(|stream| stream.name.clone()).collect()
    }

    /// Checks that a client can publish to every subject that matches a filter.
    ///
    /// # Errors
    ///
    /// Returns the missing permission.
    pub fn check_publishes_all(&self, conn: ConnId, filter: &Filter) -> Result<(), Denial> {
        check_publish_filter(&self.broker.shared.authorizer.permissions(conn), filter)
    }
}
