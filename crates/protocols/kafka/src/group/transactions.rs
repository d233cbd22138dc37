//! The transaction coordinator: fencing, timeouts and the decision of each transaction (KIP-98).
//!
//! With version 2 of KIP-890, a batch joins its transaction by itself and each transaction has an
//! epoch of its own. With version 1, the producer registers its partitions first.
//!
//! The *decision* is whether a transaction commits or aborts. It is stored in the *row* of the
//! transactional id, and written to each partition as a *marker*. `previous` is the producer ID and
//! epoch from before the epoch was last raised, with which a client may repeat its request.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::{Duration, Instant};

use broker_api::{
    Effects, IdleId, Now, Requester, SecureRandom, Seed, TransactionEnd, TransactionPart,
    TransactionalIds, Uncommitted,
};
use bytes::Bytes;
use hashbrown::HashMap;
use kafka_codec::messages::EndTxnResponse;
use kafka_codec::{ErrorCode, Message, Text};
use model::reached_limits::exceeds;

use super::context::ReplyTo;
use super::limits::{
    RESIDENT_TRANSACTIONAL_IDS, TIMERS_PER_CALL, TRANSACTION_BYTES_MAX, TRANSACTIONAL_ID_BYTES_MAX,
};
use super::offsets::{self, CommittedOffset, OffsetKey};
use super::transaction::{
    ENTRY_BYTES, FENCED_EPOCH, ProducerEpoch, TRANSACTION_BYTES, Transaction, TransactionState,
    row_key,
};
use crate::metadata::text;
use crate::settings::Settings;

/// Maximum number of EndTxn requests that wait for one transaction.
const WAITERS_MAX: usize = 16;
/// The first EndTxn version that raises the epoch.
const FIRST_WITH_NEW_EPOCH: i16 = 5;

/// The config with the lifetime of an unused id.
const EXPIRATION: &str = "transactional.id.expiration.ms";

/// A partition that has records of an open transaction.
#[derive(Debug)]
struct OpenPartition {
    /// The producer epoch of the records.
    epoch: i16,
    topic: Text,
    partition: i32,
}

fn latest_epoch(parts: &[OpenPartition]) -> i16 {
    parts.iter().map(|part| part.epoch).max().unwrap_or_default()
}

/// Returns `true` if the stored decision commits the records of `writer` that lack a marker.
fn commits_records_of(transaction: &Transaction, writer: ProducerEpoch) -> bool {
    // An id that was fenced after a loss of data can have begun another transaction after the
    // stored decision. The records of that one are aborted.
    let is_fenced = transaction.producer.epoch == FENCED_EPOCH;
    if is_fenced && transaction.previous != Some(writer) {
        return false;
    }
    transaction.state == TransactionState::Ended { is_commit: true }
}

/// Estimates the memory of a transactional id, without its partitions and offsets.
fn id_bytes(id: &Text) -> usize {
    TRANSACTION_BYTES + 3 * id.len()
}

/// The transactions of the transactional ids that are in memory.
#[derive(Debug)]
pub(super) struct Transactions {
    pub(super) by_id: BTreeMap<Text, Transaction>,
    /// The ids whose markers are being written, by the producer ID in the markers.
    ending: HashMap<i64, Text>,
    /// The number of transactions that have a pending offset for each key.
    pub(super) unstable: BTreeMap<OffsetKey, u32>,
    timers: BTreeSet<(Instant, Text)>,
    /// The open transactions that the partitions have reported at startup, by producer ID.
    open_at_startup: Option<BTreeMap<i64, Vec<OpenPartition>>>,
    random: SecureRandom,
    bytes: usize,
    /// The bytes by which the next command can grow the state.
    pub(super) available_bytes: usize,
    settings: Settings,
}

impl Transactions {
    pub(super) fn new(seed: Seed, settings: Settings) -> Self {
        Self {
            by_id: BTreeMap::new(),
            ending: HashMap::new(),
            unstable: BTreeMap::new(),
            timers: BTreeSet::new(),
            open_at_startup: None,
            random: SecureRandom::new(seed),
            bytes: 0,
            available_bytes: usize::MAX,
            settings,
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes + self.open_at_startup.as_ref().map_or(0, |open| (1 + open.len()) * ENTRY_BYTES)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(super) fn restore(&mut self, id: Text, transaction: Transaction) {
        self.insert(id, transaction);
        self.open_at_startup.get_or_insert_default();
    }

    fn insert(&mut self, id: Text, transaction: Transaction) {
        self.bytes += id_bytes(&id) + transaction.entry_bytes;
        for key in transaction.offsets.keys() {
            *self.unstable.entry(key.clone()).or_default() += 1;
        }
        self.by_id.insert(id, transaction);
    }

    /// Removes an id that has no open transaction, and its row.
    fn remove(&mut self, id: &Text, out: &mut Effects) {
        let Some(transaction) = self.by_id.remove(id) else { return };
        if let Some(timer_at) = transaction.timer_at {
            self.timers.remove(&(timer_at, id.clone()));
        }
        self.bytes -= id_bytes(id);
        out.rows.push((row_key(id), None));
    }

    pub(super) fn restore_open(&mut self, part: TransactionPart<'_>) {
        let parts =
            self.open_at_startup.get_or_insert_default().entry(part.producer_id).or_default();
        parts.push(OpenPartition {
            epoch: part.epoch,
            topic: text(part.stream),
            partition: part.partition.cast_signed(),
        });
    }

    /// Continues the restored transactions, and repeats the markers of those that were decided.
    pub(super) fn start(&mut self, now: Now, out: &mut Effects) {
        let Some(mut open) = self.open_at_startup.take() else { return };
        for id in self.by_id.keys().cloned().collect::<Vec<_>>() {
            self.resume(&id, &mut open, now, out);
            self.set_deadline(&id, now);
        }

        // No transactional id owns the others, so no request could ever end them.
        for (producer_id, parts) in open {
            out.ends.push(TransactionEnd {
                producer_id,
                epoch: latest_epoch(&parts),
                is_commit: false,
                timed_out: None,
                rows: Vec::new(),
            });
        }
    }

    /// Continues or ends the transaction of one id after a restart. `open` has the partitions with
    /// records but no commit or abort marker, by producer ID. Those of this id are taken out.
    fn resume(
        &mut self,
        id: &Text,
        open: &mut BTreeMap<i64, Vec<OpenPartition>>,
        now: Now,
        out: &mut Effects,
    ) {
        let Some(transaction) = self.by_id.get_mut(id) else { return };
        let mut producers = [transaction.producer].into_iter().chain(transaction.previous);
        let Some((producer_id, open_partitions)) =
            producers.find_map(|producer| open.remove_entry(&producer.id))
        else {
            return;
        };

        let old_bytes = transaction.entry_bytes;
        for part in &open_partitions {
            transaction.add_partition(&part.topic, part.partition);
        }
        self.bytes += transaction.entry_bytes - old_bytes;
        if transaction.state == TransactionState::Ongoing {
            return;
        }

        // A batch can begin a transaction without writing a row, so the stored state can be too
        // old. If the records have the current epoch, and no transaction has ended in that epoch,
        // they belong to such a transaction, and it continues.
        let writer = ProducerEpoch::new(producer_id, latest_epoch(&open_partitions));
        let is_current = writer == transaction.producer;
        if is_current && !transaction.has_ended_in_epoch {
            transaction.state = TransactionState::Ongoing;
            transaction.started_ms = now.unix_ms;
            return;
        }

        // Otherwise the transaction has ended, and only its markers are missing.
        let is_commit = commits_records_of(transaction, writer);
        // As in `decide`, the markers have the next epoch if the producer's epoch was raised.
        let epoch = if is_current { writer.epoch } else { writer.epoch.saturating_add(1) };
        transaction.state = TransactionState::Ending { is_commit };
        self.ending.insert(producer_id, id.clone());
        out.ends.push(TransactionEnd {
            producer_id,
            epoch,
            is_commit,
            timed_out: None,
            rows: Vec::new(),
        });
    }

    /// Starts the timeout of an ongoing transaction, or the expiry of an unused id.
    fn set_deadline(&mut self, id: &Text, now: Now) {
        // The timer gets the stored id, because the argument can refer to the buffer of a request.
        let Some((id, _)) = self.by_id.get_key_value(id) else { return };
        let id = id.clone();
        let Some(transaction) = self.by_id.get_mut(&id) else { return };

        let (since_ms, limit) = if transaction.state == TransactionState::Ongoing {
            let timeout = Duration::from_millis(transaction.timeout_ms.unsigned_abs().into());
            (transaction.started_ms, timeout)
        } else {
            (transaction.updated_ms, self.settings.duration(EXPIRATION))
        };
        let elapsed =
            Duration::from_millis(now.unix_ms.saturating_sub(since_ms).max(0).unsigned_abs());
        let deadline = now.instant + limit.saturating_sub(elapsed);
        transaction.deadline = Some(deadline);

        // A timer that fires before the deadline can stay, because `on_timeout` sets it again.
        let needs_earlier_timer = transaction.timer_at.is_none_or(|timer_at| timer_at > deadline);
        if needs_earlier_timer {
            if let Some(old_timer_at) = transaction.timer_at.replace(deadline) {
                self.timers.remove(&(old_timer_at, id.clone()));
            }
            self.timers.insert((deadline, id));
        }
    }

    /// Aborts the transactions that have timed out, and removes the ids that have expired.
    pub(super) fn on_timeout(&mut self, now: Now, out: &mut Effects) {
        for _ in 0..TIMERS_PER_CALL {
            if self.deadline().is_none_or(|at| at > now.instant) {
                return;
            }
            let Some((_, id)) = self.timers.pop_first() else { return };
            let Some(transaction) = self.by_id.get_mut(&id) else { continue };

            // If the deadline has moved into the future since the timer was set, set it again.
            transaction.timer_at = transaction.deadline.filter(|at| *at > now.instant);
            if let Some(postponed) = transaction.timer_at {
                self.timers.insert((postponed, id));
                continue;
            }

            match transaction.state {
                TransactionState::Ongoing => {
                    let decision = Decision { is_timeout: true, ..Decision::ABORT_AND_FENCE };
                    self.decide(&id, decision, now, out);
                }
                // `complete` sets the next deadline.
                TransactionState::Ending { .. } => {}
                TransactionState::Empty | TransactionState::Ended { .. } => self.remove(&id, out),
            }
        }
    }

    /// Returns the producer that follows another: its next epoch, or a new ID after the last one.
    fn next_producer(random: &mut SecureRandom, producer: Option<ProducerEpoch>) -> ProducerEpoch {
        match producer {
            Some(ProducerEpoch { id, epoch }) if epoch < FENCED_EPOCH - 1 => {
                ProducerEpoch::new(id, epoch + 1)
            }
            // The IDs of idempotent producers count up from 0 and never reach this range.
            Some(_) | None => {
                ProducerEpoch::new((random.next_u64() >> 3 | 1 << 61).cast_signed(), 0)
            }
        }
    }

    /// Executes InitProducerId. `expected` is the producer that the client already has (KIP-360).
    pub(super) fn init(
        &mut self,
        id: &Text,
        timeout_ms: i32,
        expected: Option<ProducerEpoch>,
        now: Now,
        out: &mut Effects,
    ) -> Result<ProducerEpoch, ErrorCode> {
        if self.by_id.contains_key(id) {
            self.replace_producer(id, expected, now, out)?;
        } else {
            self.create(id)?;
        }

        let transaction = self.by_id.get_mut(id).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        transaction.state = TransactionState::Empty;
        transaction.has_ended_in_epoch = false;
        transaction.timeout_ms = timeout_ms;
        transaction.updated_ms = now.unix_ms;
        out.rows.push(transaction.to_row(id));
        let producer = transaction.producer;
        self.set_deadline(id, now);
        Ok(producer)
    }

    /// Executes InitProducerId for a known id: raises its epoch, which fences the current producer.
    ///
    /// `client_producer` is the producer ID and epoch that the client already has (KIP-360). It is
    /// `None` for a newly started producer, which may always take over the id.
    fn replace_producer(
        &mut self,
        id: &Text,
        client_producer: Option<ProducerEpoch>,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), ErrorCode> {
        let transaction = self.by_id.get_mut(id).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let is_ongoing = transaction.state == TransactionState::Ongoing;

        // A client that has not learned of its raised epoch asks again with the previous one. That
        // is accepted while no transaction is ongoing. Any other outdated client is fenced.
        let is_retry = client_producer.is_some() && client_producer == transaction.previous;
        let may_replace = match client_producer {
            None => true,
            Some(producer) if producer == transaction.producer => true,
            Some(_) => is_retry && !is_ongoing,
        };
        if !may_replace {
            return Err(ErrorCode::ProducerFenced);
        }

        // An unfinished transaction must end first. Until its markers are stored, the error
        // CONCURRENT_TRANSACTIONS makes the client ask again.
        if matches!(transaction.state, TransactionState::Ending { .. }) {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if is_ongoing {
            let allows_retry = client_producer.is_some();
            self.decide(id, Decision { allows_retry, ..Decision::ABORT_AND_FENCE }, now, out);
            return Err(ErrorCode::ConcurrentTransactions);
        }

        // The first attempt has already raised the epoch. The retry gets that one if it is unused.
        if is_retry && !transaction.has_ended_in_epoch {
            return Ok(());
        }

        transaction.producer = Self::next_producer(&mut self.random, Some(transaction.producer));
        transaction.previous = client_producer;
        Ok(())
    }

    /// Adds a new transactional id with a new producer, if the limits allow it.
    fn create(&mut self, id: &Text) -> Result<(), ErrorCode> {
        if id.len() > TRANSACTIONAL_ID_BYTES_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        if id_bytes(id) > self.available_bytes {
            model::reached_limits::report("memory for transactions");
            return Err(ErrorCode::CoordinatorNotAvailable);
        }

        let producer = Self::next_producer(&mut self.random, None);
        self.insert(id.detached(), Transaction { producer, ..Transaction::default() });
        Ok(())
    }

    /// Returns the transaction of the current producer, unless it is being ended.
    fn check_current_producer(
        &mut self,
        id: &Text,
        producer: ProducerEpoch,
    ) -> Result<&mut Transaction, ErrorCode> {
        let transaction = self.by_id.get_mut(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        if producer.id != transaction.producer.id && Some(producer) != transaction.previous {
            Err(ErrorCode::InvalidProducerIdMapping)
        } else if producer != transaction.producer || producer.epoch == FENCED_EPOCH {
            Err(ErrorCode::ProducerFenced)
        } else if matches!(transaction.state, TransactionState::Ending { .. }) {
            Err(ErrorCode::ConcurrentTransactions)
        } else {
            Ok(transaction)
        }
    }

    /// Begins a transaction unless one is ongoing, and lets `change` add about `bytes` bytes to it.
    /// `change` also gets the number of transactions with a pending offset for each key.
    pub(super) fn extend(
        &mut self,
        id: &Text,
        producer: ProducerEpoch,
        bytes: usize,
        now: Now,
        change: impl FnOnce(&mut Transaction, &mut BTreeMap<OffsetKey, u32>),
    ) -> Result<&Transaction, ErrorCode> {
        let available_bytes = self.available_bytes;
        let transaction = self.check_current_producer(id, producer)?;
        if exceeds("bytes per transaction", transaction.entry_bytes + bytes, TRANSACTION_BYTES_MAX)
        {
            return Err(ErrorCode::InvalidRequest);
        } else if bytes > available_bytes {
            model::reached_limits::report("memory for transactions");
            return Err(ErrorCode::CoordinatorNotAvailable);
        }

        if transaction.state != TransactionState::Ongoing {
            transaction.state = TransactionState::Ongoing;
            transaction.started_ms = now.unix_ms;
            transaction.updated_ms = now.unix_ms;
            self.set_deadline(id, now);
        }

        let transaction = self.by_id.get_mut(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        let before = transaction.entry_bytes;
        change(transaction, &mut self.unstable);
        self.bytes = self.bytes + transaction.entry_bytes - before;
        Ok(transaction)
    }

    /// Checks that a request without a registration can continue or, with `may_begin`, begin a
    /// transaction.
    pub(super) fn check_ongoing(
        &mut self,
        id: &Text,
        producer: ProducerEpoch,
        may_begin: bool,
    ) -> Result<&Transaction, ErrorCode> {
        let transaction = self.check_current_producer(id, producer)?;
        // After a crash, its records could not be told from those of the previous transaction.
        let may_begin = may_begin && !transaction.has_ended_in_epoch;
        match may_begin || transaction.state == TransactionState::Ongoing {
            true => Ok(transaction),
            false => Err(ErrorCode::InvalidTxnState),
        }
    }

    /// Checks a batch, and adds its partition to the transaction if `may_join` is set.
    pub(super) fn admit(
        &mut self,
        id: &Text,
        may_join: bool,
        part: TransactionPart<'_>,
        now: Now,
    ) -> Result<(), ErrorCode> {
        if self.open_at_startup.is_some() {
            // The transactions from before the restart are not resumed yet. This code is one
            // that makes a producer send the batch again.
            return Err(ErrorCode::NotEnoughReplicas);
        }

        let producer = ProducerEpoch::new(part.producer_id, part.epoch);
        let key = (text(part.stream), part.partition.cast_signed());
        let transaction = self.check_ongoing(id, producer, may_join)?;
        if transaction.partitions.contains(&key) {
            return Ok(());
        }
        if !may_join {
            return Err(ErrorCode::InvalidTxnState);
        }

        // If the batch were rejected for lack of memory, the client would resend it after later
        // ones. So raise the budget until it fits. The size limit of one transaction still applies.
        let (topic, partition) = key;
        let bytes = ENTRY_BYTES + topic.len();
        self.available_bytes = self.available_bytes.max(bytes);
        self.extend(id, producer, bytes, now, |transaction, _| {
            transaction.add_partition(&topic, partition)
        })?;
        Ok(())
    }

    /// Executes EndTxn. With `Ok`, the caller sends no response: `waiter` gets it once the commit
    /// or abort markers are stored.
    pub(super) fn end(
        &mut self,
        waiter: ReplyTo,
        id: &Text,
        producer: ProducerEpoch,
        is_commit: bool,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), ErrorCode> {
        let raises_epoch = waiter.version >= FIRST_WITH_NEW_EPOCH;
        let transaction = self.by_id.get_mut(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;

        // A client that has missed the response repeats its request. If the first attempt has
        // raised the epoch, the repeated one still has the previous epoch.
        let producer_before_decision =
            if raises_epoch { transaction.previous } else { Some(transaction.producer) };
        let is_retry = producer_before_decision == Some(producer);
        if is_retry && transaction.state == (TransactionState::Ended { is_commit }) {
            out.replies
                .push((waiter.from, end_response(transaction.producer).encode(waiter.version)));
            return Ok(());
        }

        // A retry that arrives while the markers are written waits with the original request.
        if is_retry
            && transaction.state == (TransactionState::Ending { is_commit })
            && transaction.waiters.len() < WAITERS_MAX
        {
            transaction.waiters.push(waiter);
            return Ok(());
        }

        // Allow an abort that raises the epoch even without a transaction, because a producer does
        // not know whether a batch that failed has begun one.
        let is_ongoing =
            self.check_current_producer(id, producer)?.state == TransactionState::Ongoing;
        let may_be_empty = !is_commit && raises_epoch;
        if !is_ongoing && !may_be_empty {
            return Err(ErrorCode::InvalidTxnState);
        }

        let decision = Decision { is_commit, raises_epoch, allows_retry: true, is_timeout: false };
        self.decide(id, decision, now, out);

        self.by_id.entry(id.clone()).and_modify(|transaction| transaction.waiters.push(waiter));
        Ok(())
    }

    /// Aborts an ongoing transaction for an operator, and fences its producer.
    pub(super) fn abort(
        &mut self,
        id: &Text,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), ErrorCode> {
        let transaction = self.by_id.get(id).ok_or(ErrorCode::TransactionalIdNotFound)?;
        if transaction.state != TransactionState::Ongoing {
            return Err(ErrorCode::InvalidTxnState);
        }
        let action = format!("abort transaction {id}");
        out.change = Some(broker_api::AuditedChange { action, details: String::new() });
        self.decide(id, Decision::ABORT_AND_FENCE, now, out);
        Ok(())
    }

    /// Holds the reply to a successful [`Self::abort`] until the markers are stored.
    pub(super) fn reply_after_abort(&mut self, id: &Text, reply: (Requester, Bytes)) {
        if let Some(transaction) = self.by_id.get_mut(id) {
            transaction.abort_reply = Some(reply);
        }
    }

    /// Starts to commit or abort a transaction: asks the broker to store the decision, together
    /// with the offsets of a commit, and to write the markers. `complete` follows.
    fn decide(&mut self, id: &Text, decision: Decision, now: Now, out: &mut Effects) {
        let Some(transaction) = self.by_id.get_mut(id) else { return };
        let Decision { is_commit, raises_epoch, allows_retry, is_timeout } = decision;

        let ProducerEpoch { id: producer_id, epoch } = transaction.producer;
        if raises_epoch {
            transaction.previous = allows_retry.then_some(transaction.producer);
            transaction.producer =
                Self::next_producer(&mut self.random, Some(transaction.producer));
        }
        transaction.state = TransactionState::Ending { is_commit };
        transaction.has_ended_in_epoch = !raises_epoch;
        transaction.updated_ms = now.unix_ms;

        let mut rows = vec![transaction.to_row(id)];
        if is_commit {
            rows.extend(transaction.offsets.iter().map(|(key, offset)| {
                (offsets::row_key(&key.group, &key.topic, key.partition), Some(offset.to_row()))
            }));
        }

        self.ending.insert(producer_id, id.detached());
        out.ends.push(TransactionEnd {
            producer_id,
            epoch: if raises_epoch { epoch + 1 } else { epoch },
            is_commit,
            timed_out: is_timeout.then(|| id.bytes().clone()),
            rows,
        });
    }

    /// Completes a transaction whose markers are stored, and answers the requests that wait for
    /// that. Returns the offsets that it commits.
    pub(super) fn complete(
        &mut self,
        producer_id: i64,
        now: Now,
        out: &mut Effects,
    ) -> BTreeMap<OffsetKey, CommittedOffset> {
        let Some(id) = self.ending.remove(&producer_id) else { return BTreeMap::new() };
        let Some(transaction) = self.by_id.get_mut(&id) else { return BTreeMap::new() };

        let is_commit = transaction.state == TransactionState::Ending { is_commit: true };
        transaction.state = TransactionState::Ended { is_commit };
        transaction.partitions.clear();
        self.bytes -= std::mem::take(&mut transaction.entry_bytes);

        let response = end_response(transaction.producer);
        out.replies
            .extend(transaction.waiters.drain(..).map(|to| (to.from, response.encode(to.version))));
        out.replies.extend(transaction.abort_reply.take());

        let offsets = std::mem::take(&mut transaction.offsets);
        for key in offsets.keys() {
            // `unstable` counts the transactions that have a pending offset for each key.
            if let Some(count) = self.unstable.remove(key)
                && count > 1
            {
                self.unstable.insert(key.clone(), count - 1);
            }
        }
        self.set_deadline(&id, now);
        if is_commit { offsets } else { BTreeMap::new() }
    }

    /// Removes the pending offsets of a deleted topic.
    pub(super) fn remove_topic(&mut self, topic: &Text, out: &mut Effects) {
        if !self.unstable.keys().any(|key| key.topic == *topic) {
            return;
        }

        self.unstable.retain(|key, _| key.topic != *topic);
        for (id, transaction) in &mut self.by_id {
            let before = transaction.offsets.len();
            transaction.offsets.retain(|key, _| key.topic != *topic);
            if transaction.offsets.len() < before && transaction.state == TransactionState::Ongoing
            {
                out.rows.push(transaction.to_row(id));
            }
        }
    }
}

impl TransactionalIds for Transactions {
    fn touch(&mut self, now: Now, id: &Bytes) -> bool {
        let Some(transaction) = self.by_id.get_mut(&text(id)) else { return false };
        transaction.used_at = Some(now.instant);
        true
    }

    /// Returns the topics and groups that the commit of this id's transaction would affect.
    fn uncommitted(&self, id: &Bytes) -> Uncommitted {
        let transaction = self.by_id.get(&text(id));
        // Report nothing unless the transaction is ongoing. A commit that is repeated after its
        // decision changes nothing, and must still get its result.
        let Some(open) =
            transaction.filter(|transaction| transaction.state == TransactionState::Ongoing)
        else {
            return Uncommitted::default();
        };

        // Both collections are sorted by these names.
        let mut streams: Vec<_> =
            open.partitions.iter().map(|(topic, _)| topic.bytes().clone()).collect();
        let mut groups: Vec<_> = open.offsets.keys().map(|key| key.group.bytes().clone()).collect();
        streams.dedup();
        groups.dedup();

        let mut consumed_streams: Vec<_> =
            open.offsets.keys().map(|key| key.topic.bytes().clone()).collect();
        consumed_streams.sort_unstable();
        consumed_streams.dedup();
        Uncommitted { streams, groups, consumed_streams }
    }

    fn idle(&self, now: Now, after: &Bytes, limit: usize) -> Vec<IdleId> {
        // Before the start, an id does not know the transaction that a batch has begun.
        if self.by_id.len() <= RESIDENT_TRANSACTIONAL_IDS || self.open_at_startup.is_some() {
            return Vec::new();
        }
        let following = self.by_id.range((Bound::Excluded(text(after)), Bound::Unbounded));
        let idle = following.filter(|(_, transaction)| transaction.is_idle(now.instant));
        let ids = idle.take(limit).map(|(id, transaction)| IdleId {
            id: id.bytes().clone(),
            row: transaction.encode(),
            updated_ms: transaction.updated_ms,
        });
        ids.collect()
    }

    fn evict(&mut self, now: Now, archived: &IdleId, out: &mut Effects) {
        let id = text(&archived.id);
        if self.by_id.get(&id).is_some_and(|transaction| {
            transaction.is_idle(now.instant) && transaction.encode() == archived.row
        }) {
            self.remove(&id, out);
        }
    }

    fn row_key(&self, id: &Bytes) -> Bytes {
        row_key(&text(id))
    }

    fn reload(&mut self, now: Now, archived: &IdleId) {
        let Some(transaction) = Transaction::from_row(&archived.row) else { return };
        let id = text(&archived.id).detached();
        self.insert(id.clone(), Transaction { used_at: Some(now.instant), ..transaction });
        self.set_deadline(&id, now);
    }

    fn expired_until_ms(&self, now: Now) -> i64 {
        now.unix_ms.saturating_sub(self.settings.number(EXPIRATION))
    }
}

/// The way in which a transaction ends.
#[derive(Clone, Copy, Debug)]
struct Decision {
    is_commit: bool,
    raises_epoch: bool,
    /// The producer can still obtain the new epoch.
    allows_retry: bool,
    is_timeout: bool,
}

impl Decision {
    /// The coordinator's own abort, which keeps the producer from continuing the transaction.
    const ABORT_AND_FENCE: Self =
        Self { is_commit: false, raises_epoch: true, allows_retry: true, is_timeout: false };
}

fn end_response(producer: ProducerEpoch) -> EndTxnResponse {
    let ProducerEpoch { id: producer_id, epoch: producer_epoch } = producer;
    EndTxnResponse { producer_id, producer_epoch, ..Default::default() }
}
