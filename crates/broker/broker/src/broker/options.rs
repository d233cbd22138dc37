//! The settings with which a broker is opened.

use std::sync::Arc;

use broker_api::{
    Coordinator, CurrentNode, Declare, Durability, Now, Retention, StreamDeclaration,
};
use catalog::Catalog;
use model::budget::MemoryBudget;
use security::{Quota, TenantName};

use crate::auth::audit::AuditOptions;
use crate::auth::authenticator::Authenticator;
use crate::auth::caller::ServiceHost;
use crate::client_history::ClientHistoryOptions;
use crate::context::tables::DEFAULT_STREAM;
use crate::retained::store::RetainedLimits;
use crate::routing::groups::SharedSubscriptionConfig;
use crate::serial_work::StatisticsClock;
use crate::shared::Protocols;

/// The settings of the default stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultStream {
    /// The number of partitions. It cannot change after the stream is created.
    pub partitions: u32,
    /// Maximum age of a record in milliseconds.
    pub max_age_ms: Option<u64>,
    /// Maximum size in bytes over all partitions. The oldest records expire beyond it.
    pub max_bytes: Option<u64>,
    /// The durability. It cannot change after the stream is created.
    pub durability: Durability,
}

impl DefaultStream {
    /// Returns the number of partitions that the stream has, or gets if it does not exist yet.
    pub(super) fn partitions_in(self, catalog: &Catalog) -> u32 {
        let configured = self.partitions.max(1);
        let Some(stream) = catalog.stream(DEFAULT_STREAM) else { return configured };
        let stored = u32::try_from(stream.logs.len()).unwrap_or(u32::MAX);
        if stored != configured {
            tracing::warn!(
                "default_stream.partitions = {configured} has no effect: the stream was created \
                 with {stored} partitions, and the backlog of a session is in publish order only \
                 within each; set default_stream.partitions = {stored} or use a new data directory"
            );
        }
        stored
    }

    pub(super) fn retention(self, partitions: u32) -> Retention {
        let max_bytes = self.max_bytes.map(|bytes| bytes / u64::from(partitions));
        Retention { max_age_ms: self.max_age_ms, max_bytes, ..Retention::default() }
    }
}

/// The options for opening a broker.
pub struct TenantOptions {
    /// The node's identity and limits.
    pub node: CurrentNode,
    /// The secret seed from which the broker derives all random values.
    pub seed: broker_api::Seed,
    /// The settings of the default stream.
    pub default_stream: DefaultStream,
    /// The streams that the configuration declares.
    pub streams: Vec<StreamDeclaration>,
    /// Predeclared resources.
    pub builtins: Vec<Declare>,
    /// The protocols. The broker asks them for the routing headers of dead letters and for the
    /// deliveries recorded in session state.
    pub protocols: Protocols,
    /// The coordinators of the protocols.
    pub coordinators: Vec<Box<dyn Coordinator>>,
    /// The authenticator. With `None`, clients are accepted under the name that they present and
    /// get the anonymous permissions.
    pub authenticator: Option<Arc<dyn Authenticator>>,
    /// The services that clients can call, if the server has any.
    pub services: Option<Arc<dyn ServiceHost>>,
    /// The default quota, which tenants, roles and users can override.
    pub quota: Quota,
    /// The tenant name.
    pub tenant: TenantName,
    /// The settings of the audit log.
    pub audit: AuditOptions,
    /// The limits on retained messages.
    pub retained: RetainedLimits,
    /// Maximum size of the delayed messages on disk in bytes.
    pub max_delayed_bytes: Option<u64>,
    /// The settings of the client history.
    pub client_history: ClientHistoryOptions,
    /// The settings of shared subscriptions.
    pub shared_subscriptions: SharedSubscriptionConfig,
    /// The memory budget.
    pub budget: Arc<MemoryBudget>,
    /// The reads that share that budget.
    pub read_memory: Arc<storage::ReadMemory>,
    /// The current time.
    pub now: Now,
    /// The clock that measures the serial work. With `None`, it is reported as zero.
    pub statistics_clock: Option<StatisticsClock>,
}

model::opaque_debug!(TenantOptions, default_stream);
