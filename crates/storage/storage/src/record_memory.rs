//! Counts the memory of the batches that are not on a disk.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use hashbrown::HashMap;

use crate::engine::LogId;
use crate::namespace::tenant_of_log;

/// The approximate memory of a batch's index entry and allocations, in bytes.
const BATCH_OVERHEAD: u64 = 192;

/// The memory of batches in bytes, in total and by tenant.
#[derive(Debug, Default)]
pub(crate) struct RecordMemory {
    total: Arc<AtomicU64>,
    tenants: Mutex<HashMap<u32, Arc<AtomicU64>>>,
}

impl RecordMemory {
    fn of_tenant(&self, tenant: u32) -> Arc<AtomicU64> {
        let mut tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        tenants.entry(tenant).or_default().clone()
    }

    pub(crate) fn tenant_bytes(&self, tenant: u32) -> u64 {
        let tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        tenants.get(&tenant).map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Returns a copy of a batch that counts until its last reference is dropped.
    pub(crate) fn charge(&self, log: LogId, batch: &[u8]) -> Bytes {
        let counters = [self.total.clone(), self.of_tenant(tenant_of_log(log))];
        for counter in &counters {
            counter.fetch_add(batch.len() as u64 + BATCH_OVERHEAD, Ordering::Relaxed);
        }
        Bytes::from_owner(ChargedBatch { bytes: batch.into(), counters })
    }
}

struct ChargedBatch {
    bytes: Box<[u8]>,
    counters: [Arc<AtomicU64>; 2],
}

impl AsRef<[u8]> for ChargedBatch {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for ChargedBatch {
    fn drop(&mut self) {
        let charged = self.bytes.len() as u64 + BATCH_OVERHEAD;
        for counter in &self.counters {
            let before = counter.fetch_sub(charged, Ordering::Relaxed);
            debug_assert!(before >= charged, "the batch was charged to this counter");
        }
    }
}
