//! Notes which records of a stream the filters of the downloads select (ADR 122).
//!
//! A removed record has no subject. One task for each partition therefore compares the new records with
//! all filters that cover a part of its stream, also while their sites are offline.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broker_api::{PartitionRef, RequestError, SYNC_SERVICE, StreamRef};
use model::filter::Filter;
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::task::{History, default_partition};
use service::{LocalClient, MemoryCharge, ServiceContext, calls, ranges};

use crate::error::CopyError;
use crate::requests::{Stored, lock};

/// Maximum number of filters per partition. The removals of further ones are gaps.
const FILTERS_MAX: usize = 16_384;
/// The number of ranges that are remembered per filter.
const RANGES_MAX: usize = 128;
/// The pause after a write for each stored filter, which limits the writes of a large hub.
const PAUSE_PER_FILTER: Duration = Duration::from_millis(10);

/// The id of a stream, and a partition.
type PartitionKey = ([u8; 16], u32);
/// The stored selections, each with its encoded filter.
type Snapshot = Vec<(PartitionKey, Vec<u8>, Selection)>;

/// The records that one filter selects in one partition.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Selection {
    /// The offsets for which `selected` is complete.
    pub(super) compared: Range<u64>,
    pub(super) selected: Vec<Range<u64>>,
}

impl Selection {
    fn select(&mut self, offset: u64) {
        ranges::add(&mut self.selected, offset..offset + 1);
        if self.selected.len() > RANGES_MAX {
            self.compared.start = self.compared.start.max(self.selected.remove(0).end);
        }
    }
}

#[derive(Debug)]
struct PartitionSelections {
    /// The first offset that the task has not compared.
    next: u64,
    filters: BTreeMap<Filter, Selection>,
    memory: MemoryCharge,
}

/// The selections of all downloads of a tenant.
#[derive(Debug, Default)]
pub(super) struct Selections {
    partitions: Mutex<BTreeMap<PartitionKey, PartitionSelections>>,
    is_changed: AtomicBool,
}

impl Selections {
    pub(super) async fn read(client: &LocalClient) -> Result<Stored<Snapshot>, CopyError> {
        Stored::read(client, default_partition(), "sync/selections".into()).await
    }

    /// Stores the selections if they have changed, and returns the time until the next call.
    pub(super) async fn store(&self, client: &LocalClient) -> Duration {
        if !self.is_changed.swap(false, Ordering::Relaxed) {
            return Duration::ZERO;
        }

        let mut all = Snapshot::new();
        let mut pause = Duration::ZERO;
        for (key, followed) in lock(&self.partitions).iter() {
            for (filter, selection) in &followed.filters {
                all.push((*key, filter.to_bytes().to_vec(), selection.clone()));
                pause += PAUSE_PER_FILTER;
            }
        }

        if let Err(error) = async { Self::read(client).await?.save(client, all).await }.await {
            tracing::debug!("the stored selections of the downloads are out of date: {error}");
        }
        pause
    }

    pub(super) fn get(&self, key: PartitionKey, filter: &Filter) -> Option<Selection> {
        lock(&self.partitions).get(&key)?.filters.get(filter).cloned()
    }

    /// Starts to note which new records of a partition match `filter`. `selection` has the matches
    /// that are already known. Does nothing if the filter is present or a limit is reached.
    pub(super) fn add(
        self: &Arc<Self>,
        context: &ServiceContext,
        tenant: &TenantName,
        key: PartitionKey,
        filter: &Filter,
        mut selection: Selection,
    ) {
        let client = context.connect_privileged(tenant, SYNC_SERVICE);
        let Some((client, memory)) = client.zip(context.memory(tenant)) else { return };

        // The first filter of a partition starts the task that compares its new records.
        let mut partitions = lock(&self.partitions);
        let end = selection.compared.end;
        let PartitionSelections { next, filters, memory } =
            partitions.entry(key).or_insert_with(|| {
                let selections = self.clone();
                context.spawn(async move {
                    let Err(error) = selections.follow(&client, key, end).await;
                    tracing::debug!("the hub no longer follows a stream of its downloads: {error}");
                    lock(&selections.partitions).remove(&key);
                });
                PartitionSelections { next: end, filters: BTreeMap::new(), memory }
            });

        let bytes = filter.to_bytes().len() + 2 * RANGES_MAX * size_of::<Range<u64>>();
        if filters.len() >= FILTERS_MAX || filters.contains_key(filter) {
            return;
        }
        let Ok(()) = memory.try_add(bytes) else { return };

        // The task can be at another offset than the end of this selection. The compared range
        // must have no hole, so it then starts again at the task's offset.
        if end != *next {
            selection.compared = *next..*next;
        }
        filters.insert(filter.clone(), selection);
        self.is_changed.store(true, Ordering::Relaxed);
    }

    /// Compares each record of a partition from `next` on with all filters, until a read fails.
    async fn follow(
        &self,
        client: &LocalClient,
        key: PartitionKey,
        mut next: u64,
    ) -> Result<Infallible, RequestError> {
        let (stream_id, partition) = key;
        let origin = PartitionRef { stream: StreamRef::Id(stream_id), partition };
        loop {
            let batch = calls::tail_partition(client, 0, origin.clone(), next).await?;
            let end = batch.next_offsets.first().map_or(next, |at| at.offset);
            let start = batch.messages.first().map_or(end, |(at, _)| at.offset);

            // If records were removed before this read, the selections are complete only after
            // them.
            let mut is_overtaken = false;
            if start > next {
                let details =
                    calls::inspect_partition(client, origin.stream.clone(), partition).await?;
                is_overtaken = History::from(details.contents).missed(next..start) > 0;
            }

            next = end;
            self.compare_batch(key, &batch, start..end, is_overtaken);
            tokio::task::yield_now().await;
        }
    }

    /// Adds the matching records of a batch, which covers `offsets`, to each selection of a
    /// partition. If `is_overtaken`, records before it were missed, so the compared range restarts.
    #[inline]
    fn compare_batch(
        &self,
        key: PartitionKey,
        batch: &broker_api::TailBatch,
        offsets: Range<u64>,
        is_overtaken: bool,
    ) {
        let Range { start, end } = offsets;
        let mut partitions = lock(&self.partitions);
        let Some(followed) = partitions.get_mut(&key) else { return };
        followed.next = end;
        self.is_changed.store(true, Ordering::Relaxed);

        for (filter, selection) in &mut followed.filters {
            let from = if is_overtaken { start } else { selection.compared.start };
            selection.compared = from..end;
            for (at, message) in &batch.messages {
                if message.subject().is_some_and(|subject| filter.matches(subject)) {
                    selection.select(at.offset);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_does_not_cover_the_records_that_it_has_forgotten() {
        let mut selection = Selection { compared: 10..1_000, ..Selection::default() };
        selection.select(20);
        (100..228).for_each(|number| selection.select(2 * number));
        assert_eq!((selection.compared, selection.selected.len()), (21..1_000, RANGES_MAX));
    }
}
