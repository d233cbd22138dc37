//! The coordinator: the settings, members, locks and committed offsets of consumer groups, the
//! settings of topics, the index of open transactions, and the replies that connections wait for.
//!
//! Its durable state consists of key-value *rows*. A *classic* member divides the queues with the
//! other members by itself. With *POP*, members share the queues and acknowledge single messages,
//! which a *shared consumer* in the broker tracks.

mod clients;
mod locks;
mod rates;
mod replies;
mod rows;
mod unsubscribed;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use admin_api::RocketMqGroupSpec;
use broker_api::{
    AuditedChange, ConnId, ConsumerName, Coordinator, Effects, GroupInfo, GroupOffset, Member,
    MemberFilter, Now, Requester, UnsubscribedStream,
};
use bytes::Bytes;
use serde::Serialize;

use self::clients::{Clients, ENTRY_BYTES};
use self::locks::Locks;
use self::rates::Rates;
use self::replies::Replies;
use self::rows::{
    FORMER, GROUP, GROUP_STREAM_KINDS, KIND, LOCK, OFFSET, POP, RESET, ROW_BYTES, Rows, STREAM,
    TOPIC, TRANSACTION, key, offset_key, offset_of, queue_key, stream_key,
};
use self::unsubscribed::Comparisons;
use crate::commands::{
    COORDINATOR, ClientDetails, Command, Event, Frame, GroupSettings, GroupState, Queue, Rejection,
    TopicSettings, Transaction, json,
};

/// The time between two checks of a transaction in milliseconds, as in Apache RocketMQ.
const CHECK_INTERVAL_MS: i64 = 30_000;
/// The time after which a check is repeated if its producer has too many waiting.
const BUSY_INTERVAL_MS: i64 = 1_000;
/// Maximum number of checks that one timeout starts.
const CHECKS_PER_STEP: usize = 256;
/// An upper bound on the memory of an open transaction, whose message is on disk, in bytes.
const TRANSACTION_BYTES: usize = 2048;

/// The time for which a consumer that pulls is expected to return with its old offset, in milliseconds.
const RECONNECT_MS: i64 = 15 * 60_000;

/// The memory of the counts of a group in a stream, in units of [`ENTRY_BYTES`].
const RATE_ENTRIES: usize = 2;

type Answer = Result<Bytes, Rejection>;

fn ok(value: &impl Serialize) -> Answer {
    Ok(json(&Ok::<_, Rejection>(value)))
}

/// Returns `true` if the answer to a command must wait for earlier writes. A repeated change writes
/// nothing, so its answer depends on the first write too.
fn reads_rows(command: &Command) -> bool {
    matches!(
        command,
        Command::Offset(_)
            | Command::Commit(..)
            | Command::Configure(..)
            | Command::Describe
            | Command::Reset(_)
            | Command::SetPop { .. }
            | Command::ConfigureTopic { .. }
    )
}

/// Describes a command for the audit log, if it changes settings or resets offsets.
fn audited_change(group: &str, command: &Command) -> Option<AuditedChange> {
    let (action, values) = if let Command::Configure(spec, _) = command {
        (format!("alter group {group}"), json(spec))
    } else if let Command::Reset(offsets) = command {
        (format!("reset group {group}"), json(offsets))
    } else if let Command::ConfigureTopic { stream, settings } = command {
        (format!("alter stream {stream}"), json(settings))
    } else {
        return None;
    };
    Some(AuditedChange { action, details: String::from_utf8_lossy(&values).into_owned() })
}

fn transaction_key(id: u64) -> Bytes {
    key(&[TRANSACTION, &id.to_be_bytes()])
}

#[derive(smart_default::SmartDefault)]
pub(crate) struct GroupCoordinator {
    rows: Rows,
    clients: Clients,
    locks: Locks,
    rates: Rates,
    replies: Replies,
    comparisons: Comparisons,
    /// The open transactions with the number of their checks since the start.
    transactions: BTreeMap<u64, (Transaction, u32)>,
    /// The Unix time of each transaction's next check, unless it waits for a producer.
    due: BTreeSet<(i64, u64)>,
    /// The owners and ids of the transactions that wait for a producer.
    parked: BTreeSet<(String, u64)>,
    /// The number of open transactions of each owner that has any.
    open_counts: BTreeMap<String, usize>,
    /// The time of the last call, which relates Unix times to deadlines.
    now: Option<Now>,
    #[default(usize::MAX)]
    available_memory: usize,
}

impl GroupCoordinator {
    /// Checks that the memory budget has room for this many more entries.
    fn check_memory_for(&self, entries: usize) -> Result<(), Rejection> {
        if entries * ENTRY_BYTES <= self.available_memory { Ok(()) } else { Err(Rejection::Limit) }
    }

    fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Rejection> {
        if self.rows.get(&key).is_none() {
            self.check_memory_for(1)?;
        }
        self.rows.set(key, Some(value));
        Ok(())
    }

    fn settings(&self, group: &str) -> Option<GroupSettings> {
        serde_json::from_slice(self.rows.get(&key(&[GROUP, group.as_bytes()]))?).ok()
    }

    /// Creates or changes a group.
    fn configure(
        &mut self,
        group: &str,
        spec: RocketMqGroupSpec,
        stored: Option<String>,
    ) -> Result<GroupSettings, Rejection> {
        let old = self.settings(group).unwrap_or_default();
        let settings = GroupSettings {
            fifo: spec.fifo.unwrap_or(old.fifo),
            max_retries: spec.max_retries.unwrap_or(old.max_retries),
            retry_delays_ms: spec.retry_delays_ms.unwrap_or(old.retry_delays_ms),
            stored: stored.unwrap_or(old.stored),
        };
        self.put(key(&[GROUP, group.as_bytes()]), json(&settings))?;
        Ok(settings)
    }

    /// Returns the settings of a group, which is created if it does not exist.
    fn ensure_group(&mut self, group: &str) -> Result<GroupSettings, Rejection> {
        self.configure(group, RocketMqGroupSpec::default(), None)
    }

    /// Executes [`Command::Open`].
    fn open(&mut self, group: &str, stream: Option<String>) -> Answer {
        let settings = self.ensure_group(group)?;
        if let Some(stream) = stream {
            self.put(stream_key(STREAM, group, &stream), Bytes::new())?;
            unsubscribed::on_open(&mut self.rows, &mut self.clients, group, &stream);
        }
        ok(&settings)
    }

    fn state(&self, group: &str) -> Result<GroupState, Rejection> {
        let own = |kind: &[u8]| self.rows.with_prefix(key(&[kind, group.as_bytes(), b"\0"]));
        let offsets = own(OFFSET).filter_map(offset_of);
        let stream = |key: &Bytes| String::from_utf8_lossy(&key[group.len() + 2..]).into_owned();
        Ok(GroupState {
            settings: self.settings(group).ok_or(Rejection::NotFound)?,
            members: u32::try_from(self.clients.member_count(group)).unwrap_or(u32::MAX),
            offsets: offsets.map(|at| (Queue::new(at.stream, at.partition), at.offset)).collect(),
            streams: own(STREAM).map(|(key, _)| stream(key)).collect(),
        })
    }

    fn delete(&mut self, group: &str) -> Answer {
        let state = self.state(group)?;
        if state.members > 0 {
            return Err(Rejection::InUse);
        }
        let own = |kind: &[u8]| self.rows.with_prefix(key(&[kind, group.as_bytes(), b"\0"]));
        let mut keys: Vec<_> =
            GROUP_STREAM_KINDS.into_iter().flat_map(own).map(|(key, _)| key.clone()).collect();
        keys.push(key(&[GROUP, group.as_bytes()]));
        keys.into_iter().for_each(|key| self.rows.set(key, None));
        self.rates.remove(|own, _| own == group);
        ok(&state)
    }

    fn has_prefix(&self, prefix: Bytes) -> bool {
        self.rows.with_prefix(prefix).next().is_some()
    }

    fn has_classic_members(&self, group: &str) -> bool {
        self.clients.classic(group).next().is_some()
    }

    fn group_names(&self) -> impl Iterator<Item = &str> {
        self.rows.with_prefix(GROUP.into()).filter_map(|(key, _)| str::from_utf8(&key[1..]).ok())
    }

    fn offset(&self, group: &str, queue: &Queue) -> Option<u64> {
        let row = self.rows.get(&offset_key(group, queue))?;
        row[..].try_into().ok().map(u64::from_be_bytes)
    }

    fn unix_ms(&self) -> i64 {
        self.now.map_or(0, |now| now.unix_ms)
    }

    /// Notes the committed offset before it is replaced or removed, unless a reset has set it.
    fn keep_former_offset(&mut self, group: &str, queue: &Queue) {
        if let Some(offset) = self.offset(group, queue)
            && self.rows.get(&queue_key(RESET, group, queue)).is_none()
        {
            let row = [offset.to_be_bytes(), self.unix_ms().to_be_bytes()].concat();
            self.rows.set(queue_key(FORMER, group, queue), Some(row.into()));
        }
    }

    /// Returns the last commit of a consumer that can still return.
    fn former_offset(&self, group: &str, queue: &Queue) -> Option<u64> {
        let (offset, time) =
            self.rows.get(&queue_key(FORMER, group, queue))?.split_first_chunk()?;
        let age_ms = self.unix_ms().saturating_sub(i64::from_be_bytes(time.try_into().ok()?));
        (age_ms < RECONNECT_MS).then_some(u64::from_be_bytes(*offset))
    }

    /// Returns the lowest offset whose commit is ignored, while a reset has to reach a pull.
    fn first_ignored_offset(&self, group: &str, queue: &Queue) -> Option<u64> {
        self.rows.get(&queue_key(RESET, group, queue))?;
        match self.offset(group, queue) {
            Some(_) => Some(0),
            // A shared consumer has taken over the reset, but a consumer that pulls has missed it.
            None => self.former_offset(group, queue),
        }
    }

    fn commit(&mut self, group: &str, queue: &Queue, offset: u64) -> Answer {
        self.ensure_group(group)?;
        // A consumer that reconnects commits its old offset before it joins the group again.
        let is_stored = self.first_ignored_offset(group, queue).is_none_or(|first| offset < first);
        if is_stored {
            self.put(offset_key(group, queue), offset.to_be_bytes().to_vec().into())?;
            self.rows.set(queue_key(RESET, group, queue), None);
            unsubscribed::unmark(&mut self.rows, group, &queue.stream);
        }
        ok(&is_stored)
    }

    fn reset(&mut self, group: &str, offsets: &[(Queue, u64)], out: &mut Effects) -> Answer {
        self.check_memory_for(
            offsets.iter().filter(|(at, _)| self.offset(group, at).is_none()).count(),
        )?;
        self.ensure_group(group)?;
        for (queue, offset) in offsets {
            self.keep_former_offset(group, queue);
            self.rows.set(offset_key(group, queue), Some(offset.to_be_bytes().to_vec().into()));
            // The mark is needed without members too, because they rejoin after a failover.
            self.rows.set(queue_key(RESET, group, queue), Some(Bytes::new()));
            unsubscribed::unmark(&mut self.rows, group, &queue.stream);
        }
        self.clients.announce(group, Event::Reset, out);
        ok(&())
    }

    fn release(&mut self, group: &str, queue: &Queue, offset: u64) {
        // Classic members that use POP commit no offsets.
        let is_pop = self.rows.get(&stream_key(POP, group, &queue.stream)).is_some();
        if self.offset(group, queue) == Some(offset) && (is_pop || !self.has_classic_members(group))
        {
            self.keep_former_offset(group, queue);
            self.rows.set(offset_key(group, queue), None);
            if self.former_offset(group, queue).is_none() {
                self.rows.set(queue_key(RESET, group, queue), None);
            }
        }
    }

    fn readers(&self, stream: &str) -> Answer {
        let reads = |group: &&str| {
            self.rows.get(&stream_key(STREAM, group, stream)).is_some()
                || self.has_prefix(key(&[&stream_key(OFFSET, group, stream), b"\0"]))
        };
        ok(&self.group_names().filter(reads).collect::<Vec<_>>())
    }

    fn topics(&self, stream: Option<&str>) -> Answer {
        let prefix = key(&[TOPIC, stream.unwrap_or_default().as_bytes()]);
        let rows = self.rows.with_prefix(prefix.clone());
        let rows = rows.take_while(|(key, _)| stream.is_none() || **key == prefix);
        let topics = rows.filter_map(|(key, row)| {
            Some((str::from_utf8(&key[1..]).ok()?, serde_json::from_slice(row).ok()?))
        });
        ok(&topics.collect::<BTreeMap<&str, TopicSettings>>())
    }

    /// Puts a row, or removes it.
    fn put_or_remove(&mut self, key: Bytes, value: Option<Bytes>) -> Answer {
        match value {
            Some(value) => self.put(key, value)?,
            None => self.rows.set(key, None),
        }
        ok(&())
    }

    fn expect_answer(
        &mut self,
        now: Now,
        conn: ConnId,
        token: u128,
        wait_ms: u32,
    ) -> Result<(), Rejection> {
        self.replies.expire(conn, now.unix_ms);
        self.check_memory_for(1)?;
        self.replies.expect(conn, token, now.unix_ms + i64::from(wait_ms))
    }

    /// Passes a frame to a connection, as the event that `event` creates.
    fn forward(
        &mut self,
        conn: ConnId,
        frame: Frame,
        event: impl FnOnce(Frame) -> Event,
        out: &mut Effects,
    ) -> Answer {
        let bytes = frame.memory();
        self.check_memory_for(1 + bytes / ENTRY_BYTES)?;
        self.clients.post_frame(conn, event(frame), bytes, out)?;
        ok(&true)
    }

    fn join(
        &mut self,
        conn: ConnId,
        group: &str,
        client: String,
        rebalances: bool,
        details: Option<ClientDetails>,
        out: &mut Effects,
    ) -> Answer {
        self.ensure_group(group)?;

        if !self.clients.is_member(conn, group, &client) {
            self.check_memory_for(1)?;
            self.clients.join(conn, group, client.clone(), rebalances, out)?;
            // Tell the new member of a pending offset reset, because it has missed the
            // announcement.
            if rebalances && self.has_prefix(stream_key(RESET, group, "")) {
                self.clients.post(conn, Event::Reset(group.to_owned()), out);
            }
        }

        if let Some(details) = details {
            self.clients.describe_member(conn, group, client, details, self.available_memory);
        }
        ok(&())
    }

    fn begin(&mut self, id: u64, transaction: &Transaction) -> Answer {
        // An owner leaves at least as much memory to the others as it uses.
        let is_new = !self.transactions.contains_key(&id);
        if is_new
            && let Some(open_count) = self.open_counts.get(&transaction.owner)
            && open_count * TRANSACTION_BYTES > self.available_memory
        {
            return Err(Rejection::OpenTransactions);
        }
        self.put(transaction_key(id), json(transaction))?;
        self.reindex_transaction(&transaction_key(id));
        ok(&())
    }

    /// Makes the index of the transactions agree with a row. Rows of other kinds are ignored.
    fn reindex_transaction(&mut self, key: &[u8]) {
        let id = key.strip_prefix(TRANSACTION).and_then(|id| id.try_into().ok());
        let Some(id) = id.map(u64::from_be_bytes) else { return };

        if let Some((old, _)) = self.transactions.remove(&id) {
            self.due.remove(&(old.due_ms, id));
            let rest = self.open_counts.remove(&old.owner).unwrap_or(0).saturating_sub(1);
            if rest > 0 {
                self.open_counts.insert(old.owner.clone(), rest);
            }
            self.parked.remove(&(old.owner, id));
        }

        if let Some(new) =
            self.rows.get(key).and_then(|row| serde_json::from_slice::<Transaction>(row).ok())
        {
            self.due.insert((new.due_ms, id));
            *self.open_counts.entry(new.owner.clone()).or_default() += 1;
            self.transactions.insert(id, (new, 0));
        }
    }

    fn add_producer(
        &mut self,
        conn: ConnId,
        owner: String,
        details: Option<ClientDetails>,
    ) -> Answer {
        self.check_memory_for(1)?;
        self.clients.add_producer(conn, &owner, details)?;

        // The transactions that have waited for a producer of this owner can be checked now.
        let parked: Vec<_> =
            self.parked.range((owner.clone(), 0)..=(owner, u64::MAX)).cloned().collect();
        for entry in parked {
            self.parked.remove(&entry);
            let (_, id) = entry;
            if let Some((transaction, _)) = self.transactions.get(&id) {
                self.due.insert((transaction.due_ms, id));
            }
        }
        ok(&())
    }

    /// Commits an offset, and notes the connection as the one that reads the queue.
    fn commit_as_reader(&mut self, conn: ConnId, group: &str, queue: Queue, offset: u64) -> Answer {
        let answer = self.commit(group, &queue, offset)?;
        // The queue can still lack an offset, if the commit was ignored because of a reset.
        if self.offset(group, &queue).is_some() {
            self.clients.set_reader(conn, group, queue);
        }
        Ok(answer)
    }

    /// Answers whether the offset of a queue was reset, and clears that mark.
    fn take_reset(&mut self, group: &str, queue: &Queue) -> Answer {
        let was_reset = self.first_ignored_offset(group, queue).is_some();
        self.rows.set(queue_key(RESET, group, queue), None);
        ok(&was_reset)
    }

    /// Stores whether a group uses POP in a stream. An empty row means that it does.
    fn set_pop(&mut self, group: &str, stream: &str, is_pop: bool) -> Answer {
        self.ensure_group(group)?;
        self.put_or_remove(stream_key(POP, group, stream), is_pop.then(Bytes::new))
    }

    /// Passes a frame to the connection that waits for `token`. Answers whether there is one.
    fn relay_answer(&mut self, token: u128, frame: Frame, out: &mut Effects) -> Answer {
        let Some(receiver) = self.replies.receiver(token) else { return ok(&false) };
        self.forward(receiver, frame, |frame| Event::Answer { token, frame }, out)?;
        self.replies.remove(token);
        ok(&true)
    }

    /// Executes a command. An arm that does not return its own answer gives the empty one.
    fn execute(
        &mut self,
        now: Now,
        conn: ConnId,
        group: &str,
        command: Command,
        out: &mut Effects,
    ) -> Answer {
        // An answer that depends on stored rows must wait for the earlier writes.
        out.reads_rows = reads_rows(&command);
        match command {
            Command::Open { stream } => return self.open(group, stream),
            Command::Configure(spec, stored) => drop(self.configure(group, spec, stored)?),
            Command::Join { client, rebalances, details } => {
                let answer = self.join(conn, group, client, rebalances, details, out)?;
                // Each heartbeat joins again, so a running group is compared regularly.
                self.comparisons.schedule(now.instant, group);
                return Ok(answer);
            }
            Command::Leave { client } => self.clients.leave(conn, group, client, out),
            Command::Members => return ok(&self.clients.rebalancing(group)),
            Command::Consumers => return ok(&self.clients.consumers(group)),
            Command::Producers => return ok(&self.clients.producers(&format!("group:{group} "))),

            Command::Commit(queue, offset) => {
                return self.commit_as_reader(conn, group, queue, offset);
            }
            Command::Offset(queue) => return ok(&self.offset(group, &queue)),
            Command::Reset(offsets) => return self.reset(group, &offsets, out),
            Command::TakeReset(queue) => return self.take_reset(group, &queue),
            Command::Release(queue, offset) => self.release(group, &queue, offset),

            Command::SetPop { stream, is_pop } => return self.set_pop(group, &stream, is_pop),
            Command::IsPop { stream } => {
                return ok(&self.rows.get(&stream_key(POP, group, &stream)).is_some());
            }

            // These record and report the numbers of delivered messages.
            Command::Count { stream, messages } => {
                self.settings(group).ok_or(Rejection::NotFound)?;
                self.check_memory_for(RATE_ENTRIES)?;
                self.rates.add(now.unix_ms, group, stream, messages);
            }
            Command::Deliveries { stream } => {
                let selection = stream.map(|stream| (group.to_owned(), stream));
                return ok(&self.rates.sums(now.unix_ms, selection));
            }

            Command::Readers { stream } => return self.readers(&stream),
            Command::ConfigureTopic { stream, settings } => {
                let row = (settings != TopicSettings::default()).then(|| json(&settings));
                return self.put_or_remove(key(&[TOPIC, stream.as_bytes()]), row);
            }
            Command::Topics { stream } => return self.topics(stream.as_deref()),

            // These relay a frame between two connections. `token` pairs an answer with the
            // connection that waits for it, and `false` means that the receiver is missing.
            Command::Expect { token, wait_ms } => self.expect_answer(now, conn, token, wait_ms)?,
            Command::Ask { client, token, wait_ms, frame } => {
                let member = self.clients.classic(group).find(|(id, _)| *id == client);
                let Some(&(_, member)) = member else { return ok(&false) };
                self.expect_answer(now, conn, token, wait_ms)?;
                return self.forward(member, frame, |frame| Event::Question { token, frame }, out);
            }
            Command::Answer { token, frame } => return self.relay_answer(token, frame, out),

            Command::Lock { client, queues } => {
                self.check_memory_for(self.locks.unlocked(group, &queues))?;
                return ok(&self.locks.lock(now.unix_ms, group, &client, queues, out));
            }
            Command::Unlock { client, queues } => self.locks.unlock(group, &client, &queues, out),

            Command::List => return ok(&self.group_names().collect::<Vec<_>>()),
            Command::Describe => return ok(&self.state(group)?),
            Command::Delete => return self.delete(group),

            // These track the open transactions, and the producers that can tell their outcomes.
            Command::Produce { owner, is_active: true, details } => {
                return self.add_producer(conn, owner, details);
            }
            Command::Produce { owner, is_active: false, .. } => {
                self.clients.remove_producer(conn, &owner)
            }
            Command::Begin(id, transaction) => return self.begin(id, &transaction),
            Command::Find(id) => return ok(&self.transactions.get(&id).map(|(open, _)| open)),
            Command::Forget(id) => {
                self.rows.set(transaction_key(id), None);
                self.reindex_transaction(&transaction_key(id));
            }

            // `on_command` handles this itself, because its answer can come later.
            Command::Poll => return Err(Rejection::Malformed),
        }
        ok(&())
    }
}

impl Coordinator for GroupCoordinator {
    fn name(&self) -> &'static str {
        COORDINATOR
    }

    fn restore(&mut self, key: &[u8], value: &[u8]) {
        if key.starts_with(LOCK) {
            self.locks.restore(key, value);
            return;
        }
        self.rows.apply(Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value)));
        self.reindex_transaction(key);
    }

    fn on_command(
        &mut self,
        now: Now,
        from: Requester,
        key: Bytes,
        command: Bytes,
        out: &mut Effects,
    ) {
        self.now = Some(now);
        let answer = match (str::from_utf8(&key), serde_json::from_slice(&command)) {
            (_, Ok(Command::Poll)) => {
                // The answer waits until the connection has an event.
                self.clients.poll(from, out);
                return;
            }
            (Ok(group), Ok(command)) => {
                let change = audited_change(group, &command);
                let answer = self.execute(now, from.conn, group, command, out);
                out.change = if answer.is_ok() { change } else { None };
                answer
            }
            _ => Err(Rejection::Malformed),
        };

        self.rows.flush(out);
        out.replies.push((from, answer.unwrap_or_else(|rejection| json(&Err::<(), _>(rejection)))));
    }

    fn on_disconnect(&mut self, _: Now, conn: ConnId, out: &mut Effects) {
        self.clients.on_disconnect(conn, out);
        self.replies.expire(conn, i64::MAX);
    }

    /// Removes the rates, the readers and the rows of deleted streams, including their open
    /// transactions.
    fn on_streams_deleted(&mut self, _: Now, streams: &[Bytes], out: &mut Effects) {
        let is_deleted = |stream: &[u8]| streams.iter().any(|deleted| deleted == stream);
        self.rates.remove(|_, stream| is_deleted(stream.as_bytes()));
        self.clients.remove_readers(is_deleted);

        let mut obsolete_keys = Vec::new();
        for kind in GROUP_STREAM_KINDS {
            for (key, _) in self.rows.with_prefix(kind.into()) {
                // These keys start with `[kind][group] 0 [stream]`.
                let stream = key.split(|byte| *byte == 0).nth(1);
                if stream.is_some_and(is_deleted) {
                    obsolete_keys.push(key.clone());
                }
            }
        }
        let topic_keys = streams.iter().map(|stream| key(&[TOPIC, stream]));
        obsolete_keys.extend(topic_keys.filter(|key| self.rows.get(key).is_some()));
        for (id, (transaction, _)) in &self.transactions {
            if is_deleted(transaction.queue.stream.as_bytes()) {
                obsolete_keys.push(transaction_key(*id));
            }
        }

        for key in obsolete_keys {
            self.rows.apply(key.clone(), None);
            self.reindex_transaction(&key);
            out.rows.push((key, None));
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let next_check = self.now.zip(self.due.first()).map(|(now, (due_ms, _))| {
            let wait_ms = due_ms.saturating_sub(now.unix_ms).clamp(0, CHECK_INTERVAL_MS);
            now.instant + Duration::from_millis(wait_ms.unsigned_abs())
        });
        next_check.into_iter().chain(self.comparisons.deadline()).min()
    }

    /// Marks the unsubscribed streams of groups, and asks producers for the outcomes of the
    /// transactions that are due.
    fn on_timeout(&mut self, now: Now, out: &mut Effects) {
        self.now = Some(now);
        self.comparisons.run_due(now.instant, &self.clients, &mut self.rows);
        self.rows.flush(out);

        for _ in 0..CHECKS_PER_STEP {
            let Some(&(due_ms, id)) = self.due.first() else { return };
            if due_ms > now.unix_ms {
                return;
            }
            self.due.remove(&(due_ms, id));

            let Some((transaction, checks)) = self.transactions.get_mut(&id) else {
                debug_assert!(false, "only open transactions are due");
                continue;
            };
            // The number of checks selects the producer, so that each check asks the next one.
            let Some((conn, has_room)) = self.clients.producer(&transaction.owner, *checks) else {
                // No producer is connected. Set the transaction aside until `add_producer` makes it
                // due again.
                self.parked.insert((transaction.owner.clone(), id));
                continue;
            };

            if !has_room {
                // The producer cannot take another check now, so try again later.
                transaction.due_ms = now.unix_ms + BUSY_INTERVAL_MS;
                self.due.insert((transaction.due_ms, id));
                continue;
            }

            transaction.due_ms = now.unix_ms + CHECK_INTERVAL_MS;
            self.due.insert((transaction.due_ms, id));
            *checks += 1;
            let check = Event::Check { id, transaction: transaction.clone(), number: *checks };
            self.clients.post(conn, check, out);
        }
    }

    fn memory_bytes(&self) -> usize {
        self.rows.len() * ROW_BYTES
            + (self.transactions.len() + self.locks.len() + self.replies.len()) * ENTRY_BYTES
            + self.rates.len() * RATE_ENTRIES * ENTRY_BYTES
            + self.comparisons.len() * ENTRY_BYTES
            + self.clients.memory()
    }

    fn set_available_memory(&mut self, bytes: usize) {
        self.available_memory = bytes;
    }

    fn revert(&mut self, _: Now, key: &[u8], stored: Option<&[u8]>) {
        if key.starts_with(LOCK) {
            // The client has been granted the lock, and its next renewal writes the row again.
            return;
        }
        self.rows.apply(Bytes::copy_from_slice(key), stored.map(Bytes::copy_from_slice));
        self.reindex_transaction(key);
    }

    fn group_offsets(&self) -> Box<dyn Iterator<Item = GroupOffset<'_>> + '_> {
        let offsets = self.rows.with_prefix(OFFSET.into()).filter_map(offset_of);
        Box::new(offsets.map(|at| {
            let row = self.rows.get(&key(&[STREAM, at.group, b"\0", at.stream]));
            GroupOffset { has_consumers: row.is_some(), ..at }
        }))
    }

    fn unsubscribed_streams(&self) -> Vec<UnsubscribedStream<'_>> {
        unsubscribed::marked(&self.rows)
    }

    fn groups(&self) -> Box<dyn Iterator<Item = GroupInfo<'_>> + '_> {
        Box::new(self.group_names().map(|group| self.clients.info(group)))
    }

    fn members(&self, filter: MemberFilter<'_>) -> Vec<(GroupInfo<'_>, Member)> {
        self.clients.describe(filter)
    }

    fn owner_of(&self, _: &ConsumerName, metadata: &[u8]) -> Option<&'static str> {
        (metadata == crate::positions::METADATA).then_some(KIND)
    }
}

#[cfg(test)]
mod tests;
