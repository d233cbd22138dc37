//! `/storage/usage` and `/streams/{name}/subjects`: the contents of the disk and of a stream.
//!
//! *Pinned* records have expired in their stream, but a session or queue has yet to consume them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use admin_api::{DiskUsage, LargestSubjects, Search, SubjectSize};
use storage::Bounds;

use super::prelude::*;
use super::search::{Step, authorize};
use crate::api::encoding::Spelling;
use crate::metrics::totals::{self, Totals};

/// Maximum number of samples of a stream, and of records in one sample.
const SAMPLES_MAX: usize = 128;
const SAMPLE_RECORDS: u32 = 256;
const SUBJECTS_MAX: usize = 20;

define_routes!(disk, subjects);

/// Returns the mean number of replicas of a data shard on the nodes that have answered.
#[cfg_attr(not(feature = "standard"), expect(unused_variables, reason = "the build has no shards"))]
fn replicas(cx: &ApiContext, totals: &Totals) -> f64 {
    #[cfg(feature = "standard")]
    if let Some(front) = cx.cluster() {
        let view = front.node.view().borrow().clone();
        let missing = totals.missing_nodes();
        let members = view.shards.iter().flat_map(|shard| &shard.members);
        let count = members.filter(|member| !missing.contains(&member.node)).count();
        return count as f64 / view.shards.len().max(1) as f64;
    }
    1.0
}

/// Estimates the disk space that one byte of records takes. It is stored once per replica, unless
/// that exceeds the used space, as when RocksDB compresses records or a replica is behind.
fn disk_bytes_per_record_byte(replicas: f64, record_bytes: u64, used_disk_bytes: u64) -> f64 {
    // The 1 avoids a division by zero.
    replicas.min(used_disk_bytes as f64 / (record_bytes + 1) as f64)
}

/// Divides the size of the storage files by their contents.
#[route(get, "/storage/usage", AnsweredBy::Meta)]
async fn disk(cx: ApiContext) -> ApiResult<Json<DiskUsage>> {
    let totals = totals::current(cx.status(), cx.require_describe("storage")?).await;
    let mut streams = 0;
    let mut queues = 0;
    let mut pinned = 0;
    let mut uncompressed = 0;
    for tenant in super::usage::of_all_tenants(&cx).await? {
        streams += tenant.stream_bytes;
        queues += tenant.queue_bytes + tenant.delayed_bytes;
        pinned += tenant.pinned_bytes;
        uncompressed += tenant.local_bytes + tenant.delayed_bytes;
    }

    let size = |files: &str| totals.load.value(&format!("storage_{files}_bytes"));
    let total_bytes = size("disk");
    // The pool consists of free WAL segments, and the reserve is for maintenance on a full disk.
    let reserve_bytes = (size("pool") + size("reserve")).min(total_bytes);
    let used = total_bytes - reserve_bytes;

    let replicas = replicas(&cx, &totals);
    let factor = disk_bytes_per_record_byte(replicas, streams + queues + pinned, used);
    let on_disk = |bytes: u64| (bytes as f64 * factor) as u64;
    let stream_bytes = on_disk(streams);
    let queue_bytes = on_disk(queues);
    let pinned_bytes = on_disk(pinned);
    let record_bytes = stream_bytes + queue_bytes + pinned_bytes;

    // The records that are in no data file yet are in the WAL, and must not count twice.
    let non_record_bytes = used.saturating_sub(record_bytes);
    let record_bytes_in_wal = record_bytes.saturating_sub(size("data_file"));
    let wal_bytes = size("wal").saturating_sub(record_bytes_in_wal).min(non_record_bytes);

    let cache_bytes = totals.load.value("tier_disk_cache_bytes");
    Ok(Json(DiskUsage {
        stream_bytes,
        queue_bytes,
        pinned_bytes,
        wal_bytes,
        reserve_bytes,
        other_bytes: non_record_bytes - wal_bytes,
        object_cache_bytes: (cache_bytes > 0).then_some(cache_bytes),
        total_bytes: total_bytes + cache_bytes,
        uncompressed_bytes: (uncompressed as f64 * replicas) as u64,
    }))
}

/// Divides the offsets of the partitions into ranges of at most the same length.
fn ranges(partitions: &[Bounds]) -> Vec<(u32, (u64, u64))> {
    let offsets = partitions
        .iter()
        .map(|bounds| bounds.end.saturating_sub(bounds.first))
        .fold(0, u64::saturating_add);
    let length = offsets.div_ceil(SAMPLES_MAX as u64 / 2).max(1);
    let mut ranges = Vec::new();
    for (partition, bounds) in (0..).zip(partitions) {
        let starts = (bounds.first..bounds.end).step_by(length as usize);
        ranges.extend(starts.map(|start| (partition, (start, bounds.end.min(start + length)))));
    }
    ranges
}

/// Returns the largest subjects of a stream, from evenly spaced samples of its records. It requires the
/// permission to consume the stream.
#[route(get, "/streams/{name}/subjects", AnsweredBy::Home, tag = "streams")]
async fn subjects(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<LargestSubjects>> {
    let request = Search { limit: Some(SAMPLE_RECORDS), ..Search::default() };
    authorize(&cx, &name, &request)?;
    let stream = super::streams::find(&cx, &name)?;
    let ranges = ranges(&stream.partitions);
    let spelling = Spelling::of_stream(&stream);
    let stride = ranges.len().div_ceil(SAMPLES_MAX).max(1);

    let step = Step::begin(&cx, &name, &request).await?;
    let mut sums = BTreeMap::<String, (f64, f64)>::new();
    let mut is_estimate = false;
    for (partition, (start, end)) in ranges.into_iter().step_by(stride) {
        let page = step.scan(partition, Some((start, end))).await?;
        // Each record also stands for the unread rest of its range, and for the skipped ranges.
        let covered = page.next.clamp(start + 1, end) - start;
        let weight = stride as f64 * (end - start) as f64 / covered as f64;
        is_estimate |= weight > 1.0;
        for (_, message) in page.matches {
            let subject = message.subject().map(|subject| spelling.subject(subject));
            let (records, bytes) = sums.entry(subject.unwrap_or_default()).or_default();
            *records += weight;
            *bytes += weight * message.record.size() as f64;
        }
    }

    let mut items = Vec::from_iter(sums.into_iter().map(|(subject, (records, bytes))| {
        SubjectSize { subject, records: records.round() as u64, bytes: bytes as u64 }
    }));
    items.sort_by_key(|item| Reverse(item.bytes));
    items.truncate(SUBJECTS_MAX);
    Ok(Json(LargestSubjects { items, is_estimate }))
}
