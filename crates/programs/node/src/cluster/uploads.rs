//! Gives the I/O workers the store of the object tier, for the batches of bucket streams (ADR 178).

use std::sync::Arc;

use bytes::Bytes;
use driver::{NodeUploads, UploadCallback, UploadOptions, UploadStore};
use storage_journal::objects::{ObjectError, ObjectStore};
use storage_object::RemoteStore;
use tokio::runtime::Handle;

use crate::registry::object_storage::ObjectStorage;

/// The traffic that is worth an upload, as a multiple of that on the leader. This upload saves only one
/// crossing of zones, and the leader's saves two.
const QUIET_FACTOR: u64 = 2;

#[derive(Debug)]
struct TierStore {
    store: Arc<RemoteStore>,
    runtime: Handle,
}

impl UploadStore for TierStore {
    fn key_id(&self) -> Option<u32> {
        self.store.keys().current_id()
    }

    fn put(&self, name: &str, batches: Vec<Bytes>, done: UploadCallback) {
        let store = self.store.clone();
        let name = name.to_owned();
        // Copying and encrypting an object takes milliseconds, for which a worker must not stop.
        self.runtime.spawn_blocking(move || {
            let content = Bytes::from(batches.concat());
            drop(batches);
            // A follower on this node then needs no download for the consumers in its zone.
            let done = |result: Result<(), ObjectError>| {
                done(result.map_err(|error| error.to_string()));
            };
            store.put_cached(&name, content, Box::new(done));
        });
    }

    fn delete(&self, name: &str) {
        // The leader deletes the object too, so a failure needs no retry.
        self.store.delete(name, Box::new(drop));
    }
}

/// Returns the uploads of a node, or `None` if it has no object tier.
pub fn open(stores: &ObjectStorage, runtime: &Handle) -> Option<Arc<NodeUploads>> {
    let (tier, store) = stores.tier.as_ref()?;
    let staging = tier.staging_options();
    let options = UploadOptions {
        delay: staging.delay,
        object_bytes: staging.object_bytes,
        timeout: staging.timeout,
        quiet_bytes_per_second: staging.quiet_bytes_per_second * QUIET_FACTOR,
        batch_bytes_min: staging.batch_bytes_min,
    };

    let store = TierStore { store: store.clone(), runtime: runtime.clone() };
    Some(Arc::new(NodeUploads::new(Arc::new(store), options)))
}
