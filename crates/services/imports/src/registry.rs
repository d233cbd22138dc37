//! The current exports and imports of a server, and the tasks that run them.
//!
//! Every node of a cluster has the declarations, and the leader of shard 0 runs them.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use admin_api::{TenantExport, TenantImport};
use broker_api::Node;
use security::TenantName;
use service::ServiceContext;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use crate::forwarder::Forwarder;
use crate::resolve::resolve;
use crate::rules::{Kind, Rules};
use crate::status::ImportEntry;

/// The interval at which an import checks whether its tenants have become available.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The origin of declarations. Where imports conflict, those of the earlier source stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The tables `[[export]]` and `[[import]]`.
    Configuration,
    /// The JWTs of NATS accounts.
    AccountJwts,
}

/// The importing tenant and the name of an import.
type ImportKey = (TenantName, String);

/// The exports and imports of a server.
#[derive(Debug, Default)]
pub struct Registry {
    sources: Mutex<BTreeMap<Source, Rules>>,
    imports: watch::Sender<BTreeMap<ImportKey, Arc<ImportEntry>>>,
    tenant_created: Notify,
}

impl Registry {
    fn sources(&self) -> MutexGuard<'_, BTreeMap<Source, Rules>> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the declarations of a source. Unchanged imports keep running, and those that are not
    /// permitted are logged. It can be called on any thread.
    pub fn declare(&self, source: Source, rules: Rules) {
        let mut sources = self.sources();
        let declared = sources.entry(source).or_default();
        if *declared == rules {
            return;
        }
        *declared = rules;

        let combined = Rules {
            exports: sources.values().flat_map(|rules| rules.exports.clone()).collect(),
            imports: sources.values().flat_map(|rules| rules.imports.clone()).collect(),
        };
        let routes = resolve(&combined);

        let old = self.imports.borrow().clone();
        let mut entries = BTreeMap::new();
        for (index, (mut import, route)) in combined.imports.into_iter().zip(routes).enumerate() {
            // A name that repeats within a tenant gets a suffix.
            while entries.contains_key(&(import.tenant.clone(), import.name.clone())) {
                import.name = format!("{}-{index}", import.name);
            }
            let key = (import.tenant.clone(), import.name.clone());

            // `supervise` keeps the task of an import for as long as its entry is the same object.
            if let Some(entry) = old.get(&key)
                && entry.import == import
                && entry.route == route
            {
                entries.insert(key, entry.clone());
                continue;
            }
            if let Err(reason) = &route {
                let tenant = import.tenant.api_name();
                let import = import.name.as_str();
                tracing::warn!(tenant, import, "rejected an import: {reason}");
            }
            entries.insert(key, Arc::new(ImportEntry::new(import, route)));
        }
        self.imports.send_replace(entries);
    }

    /// Starts the imports that wait for a tenant, without the delay of their next attempt.
    pub fn on_tenant_created(&self) {
        self.tenant_created.notify_waiters();
    }

    /// Describes all imports, ordered by tenant and name. The counters are those of this server.
    pub fn describe_imports(&self) -> Vec<TenantImport> {
        self.imports.borrow().values().map(|entry| entry.describe()).collect()
    }

    /// Describes all exports, in the order of their declaration.
    pub fn describe_exports(&self) -> Vec<TenantExport> {
        let sources = self.sources();
        let all = sources.values().flat_map(|rules| &rules.exports).map(|export| {
            let is_service = export.kind == Kind::Service;
            let threshold_ms = u64::try_from(export.threshold().as_millis()).unwrap_or(u64::MAX);
            TenantExport {
                tenant: export.tenant.api_name().to_owned(),
                kind: export.kind.as_str().to_owned(),
                subject: export.subject.clone(),
                importers: export
                    .importers
                    .as_ref()
                    .map(|all| all.iter().map(|tenant| tenant.api_name().to_owned()).collect()),
                account_token_position: export.account_token_position.map(|at| at as u64),
                response_type: is_service.then(|| export.response_type.as_str().to_owned()),
                response_threshold_ms: is_service.then_some(threshold_ms),
            }
        });
        all.collect()
    }

    /// Runs the current and the future imports in the kernel of shard 0, until its runtime ends.
    pub fn start(self: &Arc<Self>, context: &ServiceContext, node: Arc<Node>) {
        context.spawn(self.clone().supervise(context.clone(), node));
    }

    /// Keeps one task running for each permitted import, and replaces it when the import changes.
    async fn supervise(self: Arc<Self>, context: ServiceContext, node: Arc<Node>) {
        let mut declared = self.imports.subscribe();
        let mut running = HashMap::<ImportKey, (Arc<ImportEntry>, JoinHandle<()>)>::new();
        loop {
            let wanted = declared.borrow_and_update().clone();
            let ended = running
                .extract_if(|key, (entry, _)| {
                    wanted.get(key).is_none_or(|new| !Arc::ptr_eq(new, entry))
                })
                .map(|(_, (_, task))| task)
                .collect::<Vec<_>>();
            ended.iter().for_each(JoinHandle::abort);
            for task in ended {
                // Wait for the task to end, because a message would be forwarded twice if the
                // successor subscribed before that.
                let _ = task.await;
            }

            for (key, entry) in wanted.into_iter().filter(|(_, entry)| entry.route.is_ok()) {
                running.entry(key).or_insert_with_key(|(tenant, _)| {
                    let task = self.clone().run(context.clone(), node.clone(), entry.clone());
                    (entry, context.for_tenant(tenant).spawn(task))
                });
            }

            if declared.changed().await.is_err() {
                return;
            }
        }
    }

    async fn run(
        self: Arc<Self>,
        context: ServiceContext,
        node: Arc<Node>,
        entry: Arc<ImportEntry>,
    ) {
        loop {
            if let Some(forwarder) = Forwarder::connect(&context, &node, &entry).await {
                forwarder.run().await;
            }
            // Either event is a reason to try again.
            let _ = tokio::time::timeout(RETRY_INTERVAL, self.tenant_created.notified()).await;
        }
    }
}
