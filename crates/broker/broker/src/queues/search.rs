//! Searches the ready messages of a queue without taking them, in bounded steps (ADR 136).
//!
//! A step copies some entries under the broker's lock, and reads their messages without it. Its
//! offsets are the positions of the entries, which are valid until the broker is opened again.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::{ConnId, DeliveryTag, Message, RequestError, SearchPage, SearchRequest};
use storage::Engine;

use super::Queues;
use super::backlog::LOAD_ENTRIES_MAX;
use super::clients::UnackedDelivery;
use super::entry::QueueEntry;
use crate::context::batch_cache::BatchCache;
use crate::context::ids::QueueId;
use crate::streams::search::Scan;
use crate::streams::single_records::{LOAD_BYTES, LoadedRecords};

/// Maximum number of entries that one step examines.
const STEP_ENTRIES: usize = 2_048;

/// The result of one step.
#[derive(Debug)]
pub struct QueuePage {
    /// The matches and the progress.
    pub page: SearchPage,
    /// The tag of each match by its position, and whether the message was delivered before.
    pub states: BTreeMap<u64, (DeliveryTag, bool)>,
    /// The number of ready messages in the queue.
    pub ready: u64,
}

/// The copied entries of one step.
pub(crate) struct QueueScan {
    id: QueueId,
    entries: Vec<QueueEntry>,
    end: u64,
    ready: u64,
}

impl Queues {
    /// Begins a step. Returns `None` for a stream queue, whose messages are in its stream.
    pub(crate) fn scan(&self, id: QueueId, offsets: Option<(u64, u64)>) -> Option<QueueScan> {
        let backlog = &self.get(id).filter(|it| !it.declaration.options().is_stream)?.backlog;
        let (next, end) = offsets.unwrap_or_else(|| (0, backlog.end()));
        let entries = backlog.starting_at(next, STEP_ENTRIES + 1);
        Some(QueueScan { id, entries, end, ready: backlog.ready() as u64 })
    }

    /// Turns the ready message with a position and a tag into an unsettled delivery of a connection.
    pub(crate) fn hold(&mut self, conn: ConnId, position: u64, tag: DeliveryTag) -> Option<()> {
        let id = QueueId(tag.source);
        let queue = self.get_mut(id)?;
        let copy =
            queue.backlog.starting_at(position, 1).pop().filter(|entry| entry.tag(id) == tag)?;
        let mut entry = queue.backlog.take_at(copy.priority, copy.order)?;

        entry.count_delivery();
        entry.evict();
        queue.unacked += 1;
        queue.unacked_bytes += entry.bytes();
        let unacked = UnackedDelivery { queue: id, entry, windows: Arc::default() };
        self.clients.entry(conn).unsettled.insert(tag, unacked);
        Some(())
    }
}

impl QueueScan {
    /// Reads and examines the messages. Like a consumer, it fails at one that the caller cannot receive.
    pub(crate) fn run(
        self,
        engine: &dyn Engine,
        batches: &BatchCache,
        request: &SearchRequest,
        can_receive: &dyn Fn(&Message) -> bool,
    ) -> Result<QueuePage, RequestError> {
        let Self { id, entries, end, ready } = self;
        let mut scan = Scan::new(request, SearchPage { next: end, end, ..SearchPage::default() });
        let mut loaded = LoadedRecords::default();
        let mut states = BTreeMap::new();
        let mut resume_at = end;
        let clock_ms = engine.clock_ms();

        for (index, mut entry) in entries.iter().cloned().enumerate() {
            // `entries` has up to one entry more than a step examines, so that a full step knows
            // where the next one starts.
            scan.page.next = entry.position();
            if scan.is_over() || index == STEP_ENTRIES {
                resume_at = entry.position();
                break;
            }

            // Take the message from the last read. If it is not there, read on from this entry.
            entry.supply_from(&loaded);
            if entry.unloaded().is_some() {
                loaded = load_leading(engine, batches, &entries[index..])?;
                entry.supply_from(&loaded);
            }

            // Skip an entry whose record is damaged or no longer stored.
            let Some(message) = entry.message() else { continue };
            if !can_receive(message) {
                return Err(RequestError::PermissionDenied);
            }
            scan.scanned_bytes += message.memory();
            let is_expired = entry.expires_ms().is_some_and(|at| at <= clock_ms);
            if !is_expired && scan.add(entry.position(), message) {
                states.insert(entry.position(), (entry.tag(id), entry.redelivered));
            }
        }

        scan.page.next = resume_at;
        Ok(QueuePage { page: scan.page, states, ready })
    }
}

/// Reads the record of the first entry, together with those of some following ones.
fn load_leading(
    engine: &dyn Engine,
    batches: &BatchCache,
    entries: &[QueueEntry],
) -> Result<LoadedRecords, RequestError> {
    let next = entries.iter().take(LOAD_ENTRIES_MAX);
    let wanted = Vec::from_iter(next.filter_map(QueueEntry::unloaded));
    let loaded = LoadedRecords::read(engine, batches, &wanted, LOAD_BYTES);
    let has_read_failed = loaded.is_empty();
    if has_read_failed {
        return Err(RequestError::StorageUnavailable);
    }
    Ok(loaded)
}
