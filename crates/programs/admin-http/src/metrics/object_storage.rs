//! The metrics of the object stores and of backups.

use std::fmt;
use std::sync::atomic::Ordering;

use super::encoder::MetricsEncoder;
use node::registry::object_storage::ObjectStorage;
use storage::PayloadRoute;
use storage_object::RequestKind;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, storage: &ObjectStorage) -> fmt::Result {
    let tier = storage.tier.as_ref();
    let backups = storage.backups.as_ref();
    let stores = [
        tier.map(|(_, store)| ("tier", store.counters())),
        backups.map(|backups| ("backup", backups.repository().store().counters())),
    ];

    let help = "Requests to the store of the object tier or of the backups, with each retry and \
                each page of a listing.";
    let mut family = out.counters("object_store_requests_total", help)?;
    for (store, stats) in stores.iter().flatten() {
        for kind in RequestKind::ALL {
            family.sample(&[("store", store), ("operation", kind.name())], stats.requests(kind))?;
        }
    }

    let help = "Operations on an object store that have failed after their last attempt.";
    let mut family = out.counters("object_store_failures_total", help)?;
    for (store, stats) in stores.iter().flatten() {
        family.sample(&[("store", store)], &stats.failed)?;
    }

    let help = "Bytes that were sent to an object store or received from it.";
    let mut family = out.counters("object_store_bytes_total", help)?;
    for (store, stats) in stores.iter().flatten() {
        for (direction, counter) in
            [("sent", &stats.sent_bytes), ("received", &stats.received_bytes)]
        {
            family.sample(&[("store", store), ("direction", direction)], counter)?;
        }
    }

    encode_disk_cache(out, storage)?;
    encode_routes(out, storage)?;

    let last_ms = backups.map_or(0, |backups| backups.last_success_ms());
    let failures = backups.map_or(0, |backups| backups.failures());
    let help = "Start of the last backup that this process has completed, in seconds since the \
                Unix epoch, or 0.";
    out.gauge("backup_last_success_seconds", help, last_ms / 1_000)?;
    out.counter("backup_failures_total", "Operations on backups that have failed.", failures)
}

pub(super) fn encode_routes(out: &mut MetricsEncoder<'_>, storage: &ObjectStorage) -> fmt::Result {
    let tiers = storage.all_tiers();
    let help = "Payload bytes of bucket streams that were staged in the object tier, or the reason \
                for which they were replicated.";
    let mut family = out.counters("bucket_stream_bytes_total", help)?;
    for route in PayloadRoute::ALL {
        let bytes: u64 = tiers.iter().map(|tier| tier.routed_bytes(route)).sum();
        family.sample(&[("route", route.label())], bytes)?;
    }
    Ok(())
}

pub(super) fn encode_disk_cache(
    out: &mut MetricsEncoder<'_>,
    storage: &ObjectStorage,
) -> fmt::Result {
    let cache = storage.disk_cache();
    let bytes = cache.map_or(0, |cache| cache.bytes());
    out.gauge("tier_disk_cache_bytes", "Disk space of the cache for objects.", bytes)?;

    let hit_bytes = cache.map_or(0, |cache| cache.hit_bytes.load(Ordering::Relaxed));
    let help = "Bytes of objects that readers have found in the disk cache.";
    out.counter("tier_disk_cache_hit_bytes_total", help, hit_bytes)?;

    let miss_bytes = cache.map_or(0, |cache| cache.miss_bytes.load(Ordering::Relaxed));
    let help = "Bytes of objects that readers have downloaded because the disk cache lacked them.";
    out.counter("tier_disk_cache_miss_bytes_total", help, miss_bytes)
}
