//! Catch-up reads: delivers messages from the log to sessions that lag.
//!
//! ```text
//!  with the lock      choose the next read of a lagging session that has capacity
//!  without the lock   read the log, in a load if the records are not in memory
//!  with the lock      deliver the records that the session still needs
//! ```
//!
//! Most records of a log are usually for other subscribers. If a read finds few matches, the next one
//! skips to the session's next record with the engine's subject index or the [`BacklogIndex`].
//!
//! The session can change while the lock is released, so its cursor is checked again afterwards.
//! Records below the cursor were delivered or dropped meanwhile. If the cursor has moved back, the
//! log is read again.
//!
//! The owner of a session is its connection. The session has credit while its receive window has
//! room. A commit is handled once the broker has processed its event. The `returned` offsets of a
//! cursor await redelivery, and a cursor is sparse if its last read found few matches.

use std::ops::Range;
use std::sync::Arc;

use broker_api::{ConnId, Matched, Message};
use catalog::Catalog;
use model::filter::Filter;
use model::record::DeliveryGuarantee;
use security::Permissions;
use storage::{Engine, LogId, ReadError, ReadLimits, ranges};

use super::backlog_index::{BacklogIndex, IndexAnswer, SCANS_PER_INDEXING};
use super::cursor::SessionCursor;
use super::deliver::deliver_record;
use super::subscription::StoredSubscription;
use super::waiting::release_waiting;
use super::{Session, SessionEvent, Sessions};
use crate::auth::authorizer::Authorizer;
use crate::auth::permissions::address_steps;
use crate::connections::ConnectionStates;
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::context::ids::SessionId;
use crate::context::message::matched_in;
use crate::context::turn_steps::TurnSteps;
use crate::context::{Context, EventContext};
use crate::drops::{DropKind, DropLocation, count_client_drops};
use crate::routing::inverse_transform::{InverseTransform, as_published};
use crate::routing::router::matched;
use crate::routing::shared_router::SharedRouter;
use crate::streams::commits::CommitOffsets;

/// Maximum bytes per read.
const READ_BYTES: usize = 256 * 1024;
/// Bytes to read per free slot of the receive window. Records beyond the window must be read again.
const MESSAGE_BYTES: usize = 1024;
/// Maximum number of subscriptions for which the subject index is searched.
const SEARCH_FILTERS_MAX: usize = 64;
/// Maximum number of subscriptions for which the backlog index is searched.
const INDEX_FILTERS_MAX: usize = 1024;
/// Maximum number of subjects with the prefix of a filter for which a search counts as a lookup.
const LOOKUP_SUBJECTS_MAX: usize = 64;
/// Maximum size of the backlog index, in bytes and as a percentage of the memory budget.
const INDEX_BYTES_MAX: usize = 256 << 20;
const INDEX_SHARE: u64 = 5;
/// The average distance between a session's records from which a search costs less than reading on.
const SPARSE_OFFSETS: u64 = 64;
/// Bytes to read after a search that has skipped fewer offsets than that.
const PROBE_BYTES: usize = 16 * 1024;
/// The number of offsets to read after any other search.
const NEAR_OFFSETS: u64 = 4;
/// The bytes that can be read in the time that one record takes to be decoded and matched.
const RECORD_WORK: usize = 1024;
/// Maximum number of subscriptions that are matched one by one. Beyond it the router is used,
/// although it also visits the subscriptions of other sessions.
const MATCHED_SINGLY: usize = 512;

/// The next read of a lagging session.
#[derive(Debug)]
pub(crate) struct CatchUpRead {
    pub(crate) session: SessionId,
    pub(crate) owner: ConnId,
    pub(crate) log: LogId,
    from: u64,
    pub(crate) max_bytes: usize,
    /// If set, the read starts at the first record that the search finds.
    search: Option<RecordSearch>,
    inverse_transform: Option<InverseTransform>,
}

impl CatchUpRead {
    /// Performs the planned read of the log. If the plan has a search, it first asks the indexes
    /// for the next record that can match the session's filters, and skips the records before it.
    pub(crate) fn read(
        &self,
        engine: &dyn Engine,
        cache: &BatchCache,
        router: &SharedRouter,
    ) -> Result<CatchUpBatch, ReadError> {
        let log = self.log;
        let from = self.from;
        let read_range = |offsets, max_bytes| read_from(engine, cache, log, offsets, max_bytes);
        let read_onward = |start: u64, max_bytes| read_range(start..u64::MAX, max_bytes);
        let Some(search) = &self.search else { return read_onward(from, self.max_bytes) };

        let mut scanned = 0;
        let batch = match search.find(engine, log, from, &mut scanned)? {
            // The match is near, so read on beyond it: further ones probably follow soon.
            IndexAnswer::Start(start) if start - from < SPARSE_OFFSETS => {
                read_onward(start, PROBE_BYTES)
            }
            // The match is far away, so matches are rare. Read only a few records there.
            IndexAnswer::Start(start) => read_range(start..start + NEAR_OFFSETS, MESSAGE_BYTES),
            // The index lacks these offsets, so this read extends it for all sessions.
            IndexAnswer::Missing(offsets) => {
                let batch = read_onward(offsets.start, READ_BYTES)?;
                if search.has_room() {
                    let covered = offsets.start..offsets.end.min(batch.next);
                    search.index.add(router, log, covered, &batch.messages);
                }
                Ok(batch)
            }
        };
        Ok(CatchUpBatch { scanned, ..batch? })
    }
}

fn read_from(
    engine: &dyn Engine,
    cache: &BatchCache,
    log: LogId,
    offsets: Range<u64>,
    max_bytes: usize,
) -> Result<CatchUpBatch, ReadError> {
    let from = offsets.start;
    let end = engine.bounds(log).map_or(from, |bounds| bounds.end);
    let batches = engine.read_part(log, offsets, ReadLimits { max_bytes, include_pinned: true })?;
    let step = cache.decode(&batches, from, StepLimits { records: usize::MAX, bytes: max_bytes });
    // An empty read means that no record is left below the end offset seen before the read.
    let next = step.next.unwrap_or(end.max(from));
    Ok(CatchUpBatch { messages: step.messages, next, bytes: step.bytes, scanned: 0 })
}

/// A search for the first record that a session may need.
#[derive(Debug)]
struct RecordSearch {
    filters: Vec<Filter>,
    /// The read starts at this offset at the latest.
    upto: u64,
    /// The filters are few, and the log stores records under the subjects that they are published to.
    can_ask_engine: bool,
    index: Arc<BacklogIndex>,
    index_bytes_max: usize,
}

impl RecordSearch {
    fn has_room(&self) -> bool {
        self.index.memory() < self.index_bytes_max
    }

    /// Finds the offset to read from. No record between `from` and it matches the session.
    fn find(
        &self,
        engine: &dyn Engine,
        log: LogId,
        from: u64,
        scanned: &mut u64,
    ) -> Result<IndexAnswer, ReadError> {
        if from >= self.upto {
            return Ok(IndexAnswer::Start(from));
        }
        let answer = self.index.find(log, &self.filters, from..self.upto);
        let IndexAnswer::Missing(missing) = &answer else { return Ok(answer) };
        let found = self.ask_engine(engine, log, missing.start..self.upto, scanned)?;
        Ok(found.map_or(answer, IndexAnswer::Start))
    }

    /// Returns the first offset that matches any filter, according to the engine's subject index,
    /// and adds the offsets that the engine had to scan to `scanned`. Returns `None` if that index
    /// cannot answer, or if it is cheaper to extend the backlog index.
    fn ask_engine(
        &self,
        engine: &dyn Engine,
        log: LogId,
        offsets: Range<u64>,
        scanned: &mut u64,
    ) -> Result<Option<u64>, ReadError> {
        let from = offsets.start;
        // Use the subject index only from `contiguous_from` on. The records below that offset
        // remain only because they are pinned, and the index does not contain them.
        let is_indexed = || engine.bounds(log).is_some_and(|bounds| bounds.contiguous_from <= from);
        if !self.can_ask_engine || !is_indexed() {
            return Ok(None);
        }

        let mut first_match = offsets.end;
        for filter in &self.filters {
            let needs_scan = !is_lookup(engine, log, filter, from)?;
            // The engine must scan for some filters. Once such scans have cost more than extending
            // the backlog index would, prefer that index, which all sessions share.
            if needs_scan && self.index.is_worthwhile(log, &offsets) && self.has_room() {
                return Ok(None);
            }
            let next_match = engine.next(log, filter, from)?.unwrap_or(offsets.end).max(from);
            if needs_scan {
                self.index.count_scan(log, next_match - from);
                *scanned += next_match - from;
            }
            first_match = first_match.min(next_match);
        }

        // Check again, because records may have expired during the search.
        Ok(is_indexed().then_some(first_match))
    }
}

/// Returns `true` if the engine finds the next record of a filter without a scan: few subjects have its
/// prefix, and no matching one has records on both sides of `from`.
fn is_lookup(
    engine: &dyn Engine,
    log: LogId,
    filter: &Filter,
    from: u64,
) -> Result<bool, ReadError> {
    let text = [&filter.literal_prefix()[..], b"/#"].concat();
    let prefix = Filter::mqtt(&text.into()).ok().filter(|prefix| prefix.covers(filter));
    let Some(prefix) = prefix else { return Ok(false) };
    let examined = if filter.is_literal() { filter } else { &prefix };
    let subjects = engine.subjects(log, examined, None, LOOKUP_SUBJECTS_MAX)?;
    let mut matching = subjects.iter().filter(|(subject, _)| filter.matches(subject));
    Ok(subjects.len() < LOOKUP_SUBJECTS_MAX
        && matching.all(|(_, span)| span.first >= from || span.last < from))
}

/// The result of a read: the messages in order, and the offset to continue from.
#[derive(Debug)]
pub(crate) struct CatchUpBatch {
    pub(crate) messages: Vec<(u64, Arc<Message>)>,
    next: u64,
    pub(crate) bytes: usize,
    /// The number of offsets that the engine can have scanned to find the first record.
    scanned: u64,
}

impl CatchUpBatch {
    /// Leaves the messages that cannot be authorized in one turn for the next read. Returns the steps for
    /// the others.
    pub(crate) fn limit_to_turn(&mut self, permissions: &Permissions) -> usize {
        if permissions.check_cost().is_none() {
            return 0;
        }

        let mut steps = TurnSteps::default();
        for (index, (offset, message)) in self.messages.iter().enumerate() {
            if steps.is_spent() {
                self.next = *offset;
                self.messages.truncate(index);
                break;
            }
            steps.add(address_steps(permissions, &message.address));
        }
        steps.taken()
    }

    /// Estimates the work of the read, as the bytes that could be read in the same time.
    pub(crate) fn work(&self) -> usize {
        let scans = usize::try_from(self.scanned / SCANS_PER_INDEXING).unwrap_or(usize::MAX);
        let records = scans.saturating_add(self.messages.len());
        records.saturating_mul(RECORD_WORK).saturating_add(self.bytes)
    }
}

impl Session {
    /// Returns the filters to search for, unless they are too many.
    fn search_filters(&self) -> Option<Vec<Filter>> {
        if self.subscriptions.len() > INDEX_FILTERS_MAX {
            return None;
        }
        let unshared =
            self.subscriptions.values().filter(|subscription| subscription.group.is_none());
        Some(unshared.map(|subscription| subscription.filter.clone()).collect())
    }
}

impl Sessions {
    /// Chooses a session's next read, given the number of reads in this iteration. The logs are
    /// read in round-robin order, so that one busy log cannot starve the others. Returns `None` if
    /// no cursor lags, the session cannot receive on this worker now, or it must wait for a load,
    /// the read budget or the next iteration.
    pub(crate) fn plan_catch_up(
        &mut self,
        cx: &impl Context,
        catalog: &Catalog,
        connections: &ConnectionStates,
        commits: &CommitOffsets,
        id: SessionId,
        reads: usize,
    ) -> Option<CatchUpRead> {
        let session = self.map.get_mut(&id)?;
        let owner = session.attached_owner()?;
        let can_deliver =
            session.has_credit() && owner.worker == cx.worker() && connections.is_ready(owner);
        // One iteration makes at most as many reads as the session has logs.
        if !can_deliver || reads == session.cursors.len() || self.loading.contains(&id) {
            return None;
        }

        let (log, cursor) = next_lagging_cursor(session)?;
        if let Some(budget) = self.read_budgets.get_mut(&owner.worker)
            && budget.is_spent()
        {
            // Wait until the worker renews its read budget. Listing the session in `loading`
            // prevents further reads until then.
            budget.waiting.push_back(id);
            self.loading.insert(id);
            return None;
        }

        let from = cursor.next;
        let first_redelivery = cursor.returned.range(from..).next().copied();
        let free_window = (session.window - session.outstanding) as usize;
        // If the last read found few matches, search by the session's filters to skip ahead.
        // Otherwise read sequentially, about as many messages as the window has room for.
        let (filters, max_bytes) = match cursor.is_sparse {
            true => (session.search_filters(), READ_BYTES),
            false => (None, READ_BYTES.min(free_window.saturating_mul(MESSAGE_BYTES))),
        };
        session.round_robin = u32::try_from(log.0 + 1).unwrap_or(0);

        let upto = search_end(cx, commits, log, first_redelivery);
        let inverse_transform = InverseTransform::of(catalog, log);
        let search = filters.map(|filters| RecordSearch {
            // If the stream transforms subjects, a session can match a record's published subject.
            // The engine cannot search for that, because it indexes only the stored one.
            can_ask_engine: filters.len() <= SEARCH_FILTERS_MAX && inverse_transform.is_none(),
            filters,
            upto,
            index: self.backlog_index.clone(),
            index_bytes_max: index_bytes_max(cx, commits, log, upto),
        });
        Some(CatchUpRead { session: id, owner, log, from, max_bytes, search, inverse_transform })
    }

    /// Records that a session has a load. It reads no log until that load has completed.
    pub(crate) fn begin_catch_up_load(&mut self, id: SessionId) {
        self.loading.insert(id);
    }

    /// Records that a session's load has completed. After a failure, the session waits for
    /// [`Self::retry_catch_up`].
    pub(crate) fn end_catch_up_load(&mut self, id: SessionId, has_failed: bool) {
        if has_failed {
            self.failed_loads.push(id);
        } else {
            self.loading.remove(&id);
        }
    }

    /// Continues the sessions whose load has failed, and sweeps the backlog index. It is called once
    /// per maintenance tick.
    pub(crate) fn retry_catch_up(&mut self, cx: &impl EventContext<SessionEvent>) {
        self.backlog_index.sweep();
        for id in self.failed_loads.drain(..) {
            self.loading.remove(&id);
            cx.post(cx.worker(), SessionEvent::Resume(id));
        }
    }

    /// Delivers the result of a read, and switches a cursor that has caught up to live delivery.
    /// Returns `true` if more can be read now, and `false` if the session is done or must wait.
    pub(crate) fn apply_catch_up(
        &mut self,
        cx: &mut impl Context,
        connections: &ConnectionStates,
        authorizer: &Authorizer,
        router: &SharedRouter,
        commits: &CommitOffsets,
        plan: CatchUpRead,
        mut batch: CatchUpBatch,
    ) -> bool {
        // The session can have changed in any way while the lock was released for the read.
        let Some(session) = self.map.get_mut(&plan.session) else { return false };
        if session.attached_owner() != Some(plan.owner) || !connections.is_ready(plan.owner) {
            return false;
        }
        let Some(cursor) = session.cursors.get(&plan.log) else { return false };
        if !cursor.is_behind() {
            return false;
        }
        // If a requeue has moved the cursor back, discard this read and start there.
        if cursor.next < plan.from {
            return true;
        }

        // The catch-up must not overtake live deliveries. So cut the batch at the first message
        // whose live delivery is unfinished (a held message), and at the first record whose commit
        // event the broker has yet to handle.
        let handled_end = commits.handled(cx.engine(), plan.log);
        let deliverable_end = handled_end.min(commits.first_held(plan.log));
        batch.messages.retain(|(offset, _)| *offset < deliverable_end);
        batch.next = batch.next.min(deliverable_end);
        let id = plan.session;
        let owner = plan.owner;
        let log = plan.log;
        let is_batch_delivered = deliver_batch(cx, authorizer, router, session, plan, batch);

        let cursor = session.cursors.get_mut(&log).expect("the cursor was found above");
        // Switch to live delivery if the cursor has passed all handled commits. No record is
        // missed, because the lock is held: every later commit sees the flag.
        cursor.caught_up = is_batch_delivered && handled_end <= cursor.next;
        // Send the transient messages that waited behind the delivered records.
        release_waiting(cx, cursor, owner, cursor.first_undelivered());
        if !is_batch_delivered {
            // The window is full.
            return false;
        }

        let has_reached_held_message = (deliverable_end..handled_end).contains(&cursor.next);
        if has_reached_held_message {
            // Suspend the catch-up until the delivery of the held message has finished.
            self.parked.insert(id);
        }
        cursor.next < deliverable_end
    }

    /// Takes the sessions that have read up to an unfinished broadcast.
    pub(crate) fn take_parked(&mut self) -> impl Iterator<Item = SessionId> + use<> {
        std::mem::take(&mut self.parked).into_iter()
    }
}

/// Returns the first lagging cursor from the round-robin position on, wrapping around at the end.
#[inline]
fn next_lagging_cursor(session: &Session) -> Option<(LogId, &SessionCursor)> {
    let next_lagging = |first: u32| {
        session.cursors.iter_from(LogId(first.into())).find(|(_, cursor)| cursor.is_behind())
    };
    let (log, cursor) = next_lagging(session.round_robin).or_else(|| next_lagging(0))?;
    Some((*log, cursor))
}

/// Returns the offset up to which a search by the session's current filters can skip records.
#[inline]
fn search_end(
    cx: &impl Context,
    commits: &CommitOffsets,
    log: LogId,
    first_redelivery: Option<u64>,
) -> u64 {
    // A subscription that is created during the read applies to the records whose commits are not
    // handled yet. The search lacks its filter, so it must stop before them.
    let handled_end = commits.handled(cx.engine(), log);
    // It must also stop at a pending redelivery, which may match no current subscription.
    handled_end.min(first_redelivery.unwrap_or(u64::MAX))
}

/// Returns the size to which a search that ends at `upto` can let the backlog index grow.
#[inline]
fn index_bytes_max(cx: &impl Context, commits: &CommitOffsets, log: LogId, upto: u64) -> usize {
    // Before the first commit of the log is handled, a later subscription can still start below
    // `upto`. The backlog index would lack its entries, so it must not grow yet.
    let can_grow = upto <= commits.end(log);
    cx.budget().share(INDEX_SHARE, if can_grow { INDEX_BYTES_MAX } else { 0 })
}

/// Delivers the messages from the cursor's position on. Returns `false` if the window filled first.
fn deliver_batch(
    cx: &mut impl Context,
    authorizer: &Authorizer,
    router: &SharedRouter,
    session: &mut Session,
    plan: CatchUpRead,
    batch: CatchUpBatch,
) -> bool {
    let owner = plan.owner;
    let log = plan.log;
    // The share of matching records decides whether the next read searches ahead (`is_sparse`).
    let mut matches = 0;
    for (offset, mut message) in batch.messages {
        let Some(cursor) = session.cursors.get(&log) else {
            debug_assert!(false, "the caller checked the cursor");
            return false;
        };
        if offset < cursor.next {
            continue;
        }

        // A stream can store a record under a transformed subject. If the session subscribes to the
        // original subject, deliver the record as it was published.
        if plan.inverse_transform.is_some()
            && let Some(published) = as_published(&message)
            && matching_subscriptions(router, session, &plan, offset, &published).is_some()
        {
            message = published;
        }
        let subscriptions =
            select_subscriptions(cx, authorizer, router, session, cursor, &plan, offset, &message);

        let has_credit = session.has_credit();
        let cursor = session.cursors.get_mut(&log).expect("the caller checked the cursor");
        // Move past a record that the session does not get. That needs no room in the window.
        let Some(subscriptions) = subscriptions else {
            cursor.next = offset + 1;
            cursor.returned.remove(&offset);
            continue;
        };
        matches += 1;
        if !has_credit {
            cursor.is_sparse = is_sparse(plan.from..offset, matches);
            return false;
        }
        cursor.next = offset + 1;
        deliver_record(cx, session, owner, log, offset, message, subscriptions);
    }

    let cursor = session.cursors.get_mut(&log).expect("the caller checked the cursor");
    cursor.next = cursor.next.max(batch.next);
    cursor.is_sparse = is_sparse(plan.from..cursor.next, matches);
    // Forget the pending redeliveries below the cursor. The read did not return their records, so
    // they have been lost to damage.
    cursor.returned = cursor.returned.split_off(&cursor.next);
    true
}

/// Returns `true` if so few of these offsets have matched that the next read should search.
#[inline]
fn is_sparse(read: Range<u64>, matches: u64) -> bool {
    read.start + matches * SPARSE_OFFSETS <= read.end
}

/// Returns the subscriptions for which a record is delivered, or `None` if it is skipped. An
/// expired record is counted as dropped.
#[inline]
fn select_subscriptions(
    cx: &impl Context,
    authorizer: &Authorizer,
    router: &SharedRouter,
    session: &Session,
    cursor: &SessionCursor,
    plan: &CatchUpRead,
    offset: u64,
    message: &Message,
) -> Option<Matched> {
    // Skip an at-most-once message, which is only delivered live, and a record that is already
    // acknowledged or in flight.
    let guarantee = message.record.guarantee;
    if guarantee == DeliveryGuarantee::AtMostOnce
        || ranges::contains(&cursor.done, offset)
        || cursor.inflight.contains(offset)
    {
        return None;
    }
    if message.subject().is_some_and(|subject| !authorizer.can_receive(plan.owner, subject)) {
        return None;
    }

    let is_redelivery = cursor.returned.contains(&offset);
    let numbers = match matching_subscriptions(router, session, plan, offset, message) {
        Some(numbers) => numbers,
        // A started delivery is completed even if its subscription no longer exists.
        None if is_redelivery => Matched::Many(Box::default()),
        None => return None,
    };

    // Drop an expired message, unless its delivery to an earlier connection may have started and
    // must be completed. Assume that for every exactly-once message, because only the protocol
    // session knows whether it has, also after a restart.
    let may_have_started = is_redelivery || guarantee == DeliveryGuarantee::ExactlyOnce;
    if !may_have_started && message.record.is_expired(cx.now().unix_ms) {
        let location = DropLocation::Session(&session.name);
        count_client_drops(cx, DropKind::SessionExpired, 1, location, "it has expired", &|| {
            session.logged_client(cx.tenant())
        });
        return None;
    }
    Some(numbers)
}

/// Returns the session's subscriptions that match a record.
fn matching_subscriptions(
    router: &SharedRouter,
    session: &Session,
    plan: &CatchUpRead,
    offset: u64,
    message: &Message,
) -> Option<Matched> {
    let (exchange, subject) = matched_in(message)?;
    let wants = |s: &StoredSubscription| s.exchange == exchange && s.wants(plan.log, offset);
    let subscriptions = &session.subscriptions;

    // With many subscriptions, ask the router's index instead of testing each filter.
    if subscriptions.len() > MATCHED_SINGLY {
        let router = router.read();
        let mut numbers = router.subscriptions_of(plan.session, &exchange, subject);
        numbers.retain(|number| subscriptions.get(number).is_some_and(wants));
        return matched(numbers);
    }

    let wanted = subscriptions.iter().filter(|(_, s)| wants(s) && s.filter.matches(subject));
    matched(wanted.map(|(number, _)| *number))
}
