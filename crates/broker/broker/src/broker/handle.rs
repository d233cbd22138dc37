//! The entry point of one worker into the broker, with its route and permission caches.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::ConnId;
use hashbrown::{HashMap, HashSet};

use super::TenantBroker;
use crate::auth::authorizer::PermissionCache;
use crate::context::sink::ReplyTo;
use crate::publish::batch::PublishBatch;
use crate::publish::broadcast::Broadcasts;
use crate::publish::fan_out::FanOuts;
use crate::publish::order::PublishOrder;
use crate::publish::pending::PendingPublish;
use crate::routing::cache::RouteCache;
use crate::sharding::moves::ParkedRequest;

/// A reference to the broker whose count only one worker changes.
#[derive(Debug, derive_more::Deref)]
#[repr(align(64))]
pub(crate) struct WorkerReference(pub(crate) Arc<TenantBroker>);

/// One worker's handle to the broker, with its route and permission caches.
#[derive(Debug)]
pub struct TenantHandle {
    pub(crate) broker: Arc<TenantBroker>,
    /// The same broker, for the clone that each request needs.
    pub(crate) local: Arc<WorkerReference>,
    pub(crate) worker: u16,
    pub(crate) routes: RouteCache,
    pub(crate) permissions: PermissionCache,
    pub(crate) order: PublishOrder<Box<PendingPublish>>,
    pub(crate) batch: PublishBatch,
    pub(crate) fan_outs: FanOuts,
    pub(crate) broadcasts: Broadcasts,
    /// The publishers whose requests wait for broadcasts.
    pub(crate) suspended: HashSet<ConnId>,
    /// The producers whose requests wait for writes to bucket streams, with the number of those.
    pub(crate) bucket_producers: HashMap<ConnId, i32>,
    /// The unsubscribe requests that wait for broadcasts, with their subscription numbers.
    pub(crate) unsubscribing: HashMap<ConnId, (ReplyTo, u32)>,
    /// Connections whose authentication is in progress.
    pub(crate) authenticating: HashSet<ConnId>,
    /// The connections whose publishes go straight to the shards of their partitions.
    pub(crate) direct_publishers: HashSet<ConnId>,
    /// Outside the home, the connections whose writes the home must authorize. They stay here, because
    /// a later write must not overtake one that is on its way through the home.
    pub(crate) restricted_writers: HashSet<ConnId>,
    /// At home, the number of completed moves when a write of each connection was last returned.
    pub(crate) announced_moves: HashMap<ConnId, u64>,
    /// Outside the home, the hash of the session name of each publisher that has a session.
    pub(crate) session_hashes: HashMap<ConnId, u64>,
    /// The requests that wait until a sealed partition has moved.
    pub(crate) parked: BTreeMap<ConnId, Vec<ParkedRequest>>,
    /// The names of this worker's clients, as far as events or the senders of messages need them.
    pub(crate) senders: HashMap<ConnId, Arc<model::record::Sender>>,
    /// `true` while the worker repeats the requests that have waited for the archive of ids.
    pub(crate) has_searched_archive: bool,
    /// The bytes that this worker's publishes may have added to the engine's index since it last
    /// measured the index.
    pub(crate) unmeasured_bytes: usize,
    /// The last event-loop iteration that has decoded batches for filter views, and their memory.
    pub(crate) decoded_for_views: Option<(std::time::Instant, usize)>,
    /// The time for commits that the shared figures do not contain yet.
    pub(crate) unreported_commit_time: std::time::Duration,
}
