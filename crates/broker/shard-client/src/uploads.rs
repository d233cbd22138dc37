//! The state of uploads on a producer's node, which all workers of a node share (ADR 178).
//!
//! ```text
//!  producer's node                                        leader
//!  Lease ----------------------------------------------->
//!        <----------------------------------------------- the names of some objects
//!  collects batches, and uploads them as one object
//!  Download -------------------------------------------->  downloads it
//!        <----------------------------------------------- Downloaded
//!  appends with their places in the object, Release ---->  executes them with slices of it
//! ```
//!
//! An append is sent once, with its place or with its bytes, and only after the fate of its object is
//! known. No failure can therefore repeat it. `uplink/producers.rs` and `downlink/objects.rs` have the
//! part of each shard connection.

pub(crate) mod collector;
pub(crate) mod download;
pub(crate) mod object;
pub(crate) mod store;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use broker_api::ShardId;

use self::collector::Collector;
use self::download::Download;
use self::store::{UploadOptions, UploadRoute, UploadStore, WakeWorker, lock};

/// Identifies a leader from its election to its end: its shard, the name of its node, and its epoch.
pub(crate) type LeaderKey = (ShardId, Arc<str>, u64);

/// The uploads of a node for its producers, and its downloads for those of other nodes.
#[derive(Debug)]
pub struct NodeUploads {
    store: Arc<dyn UploadStore>,
    options: UploadOptions,
    /// The shard connections to a leader keep its collector alive.
    collectors: Mutex<BTreeMap<LeaderKey, Weak<Mutex<Collector>>>>,
    /// The downloads by their shard, the epoch of this leader, and the id of the object.
    downloads: Mutex<BTreeMap<(ShardId, u64, u64), Weak<Download>>>,
    bytes: [AtomicU64; UploadRoute::ALL.len()],
}

impl NodeUploads {
    /// Creates the state of a node whose object tier is in `store`.
    pub fn new(store: Arc<dyn UploadStore>, options: UploadOptions) -> Self {
        Self {
            store,
            options,
            collectors: Mutex::default(),
            downloads: Mutex::default(),
            bytes: Default::default(),
        }
    }

    /// Returns the bytes of the batches that this node could have uploaded, and that took a route.
    pub fn routed_bytes(&self, route: UploadRoute) -> u64 {
        self.bytes[route as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self, route: UploadRoute, bytes: usize) {
        self.bytes[route as usize].fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn key_id(&self) -> Option<u32> {
        self.store.key_id()
    }

    /// Returns the collector of the batches for a leader.
    pub(crate) fn collector(&self, leader: LeaderKey) -> Arc<Mutex<Collector>> {
        let create = || Mutex::new(Collector::new(self.store.clone(), self.options));
        get_or_create(&self.collectors, leader, create)
    }

    /// Returns the download of an object, which the shard connections of its node share.
    pub(crate) fn download(&self, shard: ShardId, epoch: u64, object: u64) -> Arc<Download> {
        get_or_create(&self.downloads, (shard, epoch, object), Download::default)
    }
}

/// Returns the value of a key, or a new one if nobody holds it any more.
fn get_or_create<K: Ord, V>(
    values: &Mutex<BTreeMap<K, Weak<V>>>,
    key: K,
    create: impl FnOnce() -> V,
) -> Arc<V> {
    let mut values = lock(values);
    if let Some(value) = values.get(&key).and_then(Weak::upgrade) {
        return value;
    }

    let value = Arc::new(create());
    values.retain(|_, other| other.strong_count() > 0);
    values.insert(key, Arc::downgrade(&value));
    value
}

/// One worker's access to the uploads of its node.
#[derive(Clone)]
pub struct UploadAccess {
    /// The state of the node.
    pub node: Arc<NodeUploads>,
    /// Makes this worker poll its router.
    pub wake: WakeWorker,
}

model::opaque_debug!(UploadAccess);
