//! The coordinator: the settings, members, locks and committed offsets of consumer groups, and the
//! index of open transactions.

mod clients;
mod locks;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use admin_api::RocketMqGroupSpec;
use broker_api::{ConnId, Coordinator, Effects, GroupOffset, Now, Requester};
use bytes::Bytes;
use serde::Serialize;

use self::clients::{Clients, ENTRY_BYTES};
use self::locks::Locks;
use self::rows::{
    GROUP, LOCK, OFFSET, ROW_BYTES, Rows, STREAM, TRANSACTION, key, offset_key, offset_of,
};
use crate::commands::{
    COORDINATOR, Command, Event, GroupSettings, GroupState, Queue, Rejection, Transaction, json,
};

/// The time between two checks of a transaction in milliseconds, as in Apache RocketMQ.
const CHECK_INTERVAL_MS: i64 = 30_000;
/// The time after which a check is repeated if its producer has too many waiting.
const BUSY_INTERVAL_MS: i64 = 1_000;
/// Maximum number of checks that one timeout starts.
const CHECKS_PER_STEP: usize = 256;
/// An upper bound on the memory of an open transaction, whose message is on disk, in bytes.
const TRANSACTION_BYTES: usize = 2048;

type Answer = Result<Bytes, Rejection>;

fn ok(value: &impl Serialize) -> Answer {
    Ok(json(&Ok::<_, Rejection>(value)))
}

fn transaction_key(id: u64) -> Bytes {
    key(&[TRANSACTION, &id.to_be_bytes()])
}

pub(crate) struct GroupCoordinator {
    rows: Rows,
    clients: Clients,
    locks: Locks,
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
    available_memory: usize,
}

impl Default for GroupCoordinator {
    fn default() -> Self {
        Self {
            rows: Rows::default(),
            clients: Clients::default(),
            locks: Locks::default(),
            transactions: BTreeMap::new(),
            due: BTreeSet::new(),
            parked: BTreeSet::new(),
            open_counts: BTreeMap::new(),
            now: None,
            available_memory: usize::MAX,
        }
    }
}

impl GroupCoordinator {
    fn admit(&self, entries: usize) -> Result<(), Rejection> {
        if entries * ENTRY_BYTES <= self.available_memory { Ok(()) } else { Err(Rejection::Limit) }
    }

    fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Rejection> {
        self.admit(usize::from(self.rows.get(&key).is_none()))?;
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
    ) -> Result<GroupSettings, Rejection> {
        let old = self.settings(group).unwrap_or_default();
        let settings = GroupSettings {
            fifo: spec.fifo.unwrap_or(old.fifo),
            max_retries: spec.max_retries.unwrap_or(old.max_retries),
            retry_delays_ms: spec.retry_delays_ms.unwrap_or(old.retry_delays_ms),
        };
        self.put(key(&[GROUP, group.as_bytes()]), json(&settings))?;
        Ok(settings)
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
        let mut keys: Vec<_> = own(OFFSET).chain(own(STREAM)).map(|(key, _)| key.clone()).collect();
        keys.push(key(&[GROUP, group.as_bytes()]));
        keys.into_iter().for_each(|key| self.rows.set(key, None));
        ok(&state)
    }

    /// Makes the index of the transactions agree with a row.
    fn index(&mut self, key: &[u8]) {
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

    fn add_producer(&mut self, conn: ConnId, owner: String) -> Answer {
        self.admit(1)?;
        self.clients.add_producer(conn, &owner)?;
        let parked: Vec<_> =
            self.parked.range((owner.clone(), 0)..=(owner, u64::MAX)).cloned().collect();
        for entry in parked {
            self.parked.remove(&entry);
            self.due
                .extend(self.transactions.get(&entry.1).map(|(open, _)| (open.due_ms, entry.1)));
        }
        ok(&())
    }

    fn execute(
        &mut self,
        now: Now,
        conn: ConnId,
        group: &str,
        command: Command,
        out: &mut Effects,
    ) -> Answer {
        // A repeated change writes nothing, so its answer depends on the first write too.
        out.reads_rows = matches!(
            command,
            Command::Offset(_) | Command::Commit(..) | Command::Configure(_) | Command::Describe
        );
        match command {
            Command::Open { stream } => {
                let settings = self.configure(group, RocketMqGroupSpec::default())?;
                if let Some(stream) = stream {
                    self.put(
                        key(&[STREAM, group.as_bytes(), b"\0", stream.as_bytes()]),
                        Bytes::new(),
                    )?;
                }
                return ok(&settings);
            }
            Command::Configure(spec) => drop(self.configure(group, spec)?),
            Command::Join { client, rebalances } => {
                self.configure(group, RocketMqGroupSpec::default())?;
                if !self.clients.is_member(conn, group, &client) {
                    self.admit(1)?;
                    self.clients.join(conn, group, client, rebalances, out)?;
                }
            }
            Command::Leave { client } => self.clients.leave(conn, group, client, out),
            Command::Members => return ok(&self.clients.rebalancing(group)),
            Command::Commit(queue, offset) => {
                self.configure(group, RocketMqGroupSpec::default())?;
                self.put(offset_key(group, &queue), offset.to_be_bytes().to_vec().into())?;
            }
            Command::Offset(queue) => {
                let row = self.rows.get(&offset_key(group, &queue));
                return ok(&row.and_then(|row| row[..].try_into().ok()).map(u64::from_be_bytes));
            }
            Command::Lock { client, queues } => {
                self.admit(self.locks.unlocked(group, &queues))?;
                return ok(&self.locks.lock(now.unix_ms, group, &client, queues, out));
            }
            Command::Unlock { client, queues } => self.locks.unlock(group, &client, &queues, out),
            Command::List => {
                let names = self.rows.with_prefix(GROUP.into());
                return ok(&names
                    .map(|(key, _)| String::from_utf8_lossy(&key[1..]))
                    .collect::<Vec<_>>());
            }
            Command::Describe => return ok(&self.state(group)?),
            Command::Delete => return self.delete(group),
            Command::Produce { owner, is_active: true } => return self.add_producer(conn, owner),
            Command::Produce { owner, is_active: false } => {
                self.clients.remove_producer(conn, &owner)
            }
            Command::Begin(id, transaction, _) => {
                // An owner leaves at least as much memory to the others as it uses.
                let is_new = !self.transactions.contains_key(&id);
                let open = self.open_counts.get(&transaction.owner).filter(|_| is_new);
                if open.is_some_and(|open| open * TRANSACTION_BYTES > self.available_memory) {
                    return Err(Rejection::OpenTransactions);
                }
                self.put(transaction_key(id), json(&transaction))?;
                self.index(&transaction_key(id));
            }
            Command::Find(id) => return ok(&self.transactions.get(&id).map(|(open, _)| open)),
            Command::Forget(id) => {
                self.rows.set(transaction_key(id), None);
                self.index(&transaction_key(id));
            }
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
            return self.locks.restore(key, value);
        }
        self.rows.apply(Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value)));
        self.index(key);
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
            (_, Ok(Command::Poll)) => return self.clients.poll(from, out),
            (Ok(group), Ok(command)) => self.execute(now, from.conn, group, command, out),
            _ => Err(Rejection::Malformed),
        };
        self.rows.flush(out);
        out.replies.push((from, answer.unwrap_or_else(|rejection| json(&Err::<(), _>(rejection)))));
    }

    fn on_disconnect(&mut self, _: Now, conn: ConnId, out: &mut Effects) {
        self.clients.on_disconnect(conn, out);
    }

    fn on_streams_deleted(&mut self, _: Now, streams: &[Bytes], out: &mut Effects) {
        let is_deleted = |stream: &[u8]| streams.iter().any(|deleted| deleted == stream);
        let positions =
            self.rows.with_prefix(OFFSET.into()).chain(self.rows.with_prefix(STREAM.into()));
        let positions = positions.map(|(key, _)| key);
        let positions =
            positions.filter(|key| key.split(|byte| *byte == 0).nth(1).is_some_and(is_deleted));
        let open = self
            .transactions
            .iter()
            .filter(|(_, (open, _))| is_deleted(open.queue.stream.as_bytes()));
        for key in
            positions.cloned().chain(open.map(|(id, _)| transaction_key(*id))).collect::<Vec<_>>()
        {
            self.rows.apply(key.clone(), None);
            self.index(&key);
            out.rows.push((key, None));
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let (now, (due_ms, _)) = (self.now?, self.due.first()?);
        let wait_ms = due_ms.saturating_sub(now.unix_ms).clamp(0, CHECK_INTERVAL_MS);
        Some(now.instant + Duration::from_millis(wait_ms.unsigned_abs()))
    }

    fn on_timeout(&mut self, now: Now, out: &mut Effects) {
        self.now = Some(now);
        for _ in 0..CHECKS_PER_STEP {
            let Some(&(due_ms, id)) = self.due.first().filter(|(due_ms, _)| *due_ms <= now.unix_ms)
            else {
                return;
            };
            self.due.remove(&(due_ms, id));
            let Some((open, checks)) = self.transactions.get_mut(&id) else { continue };
            let Some((conn, has_room)) = self.clients.producer(&open.owner, *checks) else {
                self.parked.insert((open.owner.clone(), id));
                continue;
            };
            open.due_ms = now.unix_ms + if has_room { CHECK_INTERVAL_MS } else { BUSY_INTERVAL_MS };
            self.due.insert((open.due_ms, id));
            if has_room {
                *checks += 1;
                self.clients.post(
                    conn,
                    Event::Check { id, transaction: open.clone(), number: *checks },
                    out,
                );
            }
        }
    }

    fn memory_bytes(&self) -> usize {
        self.rows.len() * ROW_BYTES
            + (self.transactions.len() + self.locks.len()) * ENTRY_BYTES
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
        self.index(key);
    }

    fn group_offsets(&self) -> Box<dyn Iterator<Item = GroupOffset<'_>> + '_> {
        Box::new(self.rows.with_prefix(OFFSET.into()).filter_map(offset_of))
    }
}

#[cfg(test)]
mod tests {
    use broker_api::RequestId;

    use super::*;

    struct Fixture(GroupCoordinator, Now);

    impl Fixture {
        fn new() -> Self {
            Self(GroupCoordinator::default(), Now { instant: Instant::now(), unix_ms: 0 })
        }

        /// Returns the answers that a command of a connection causes.
        fn send(&mut self, slot: u32, command: &Command) -> Vec<Bytes> {
            let conn = ConnId { worker: 0, slot, generation: 0 };
            let (from, mut out) =
                (Requester { conn, request_id: RequestId(0) }, Effects::default());
            self.0.on_command(self.1, from, "g".into(), json(command), &mut out);
            out.replies.into_iter().map(|(_, answer)| answer).collect()
        }

        fn advance(&mut self, ms: u32) -> usize {
            self.1 = Now {
                instant: self.1.instant + Duration::from_millis(ms.into()),
                unix_ms: self.1.unix_ms + i64::from(ms),
            };
            let mut out = Effects::default();
            self.0.on_timeout(self.1, &mut out);
            out.replies.len()
        }
    }

    #[test]
    fn offset_is_restored_when_its_write_is_refused() {
        let (mut fixture, queue) = (Fixture::new(), Queue::new(b"s", 0));
        fixture.send(0, &Command::Commit(queue.clone(), 2));
        fixture.0.revert(fixture.1, &offset_key("g", &queue), Some(&1_u64.to_be_bytes()[..]));
        assert_eq!(fixture.send(0, &Command::Offset(queue)), [r#"{"Ok":1}"#]);
    }

    #[test]
    fn lock_excludes_other_clients_until_it_expires() {
        let mut fixture = Fixture::new();
        let lock = |client: &str| Command::Lock {
            client: client.to_owned(),
            queues: vec![Queue::new(b"s", 0)],
        };
        let granted = fixture.send(0, &lock("a"));
        assert_eq!(fixture.send(1, &lock("b")), [r#"{"Ok":[]}"#]);
        fixture.advance(60_000);
        assert_eq!(fixture.send(1, &lock("b")), granted);
    }

    #[test]
    fn lock_is_restored_from_its_row_and_survives_a_refused_write() {
        let lock = |client: &str| Command::Lock {
            client: client.to_owned(),
            queues: vec![Queue::new(b"s", 0)],
        };
        let (mut old, mut new, mut out) = (Fixture::new(), Fixture::new(), Effects::default());
        let conn = ConnId { worker: 0, slot: 0, generation: 0 };
        old.0.execute(old.1, conn, "g", lock("a"), &mut out).unwrap();
        for (key, row) in out.best_effort_rows {
            old.0.revert(old.1, &key, None);
            new.0.restore(&key, &row.unwrap());
        }
        for fixture in [&mut old, &mut new] {
            assert_eq!(fixture.send(1, &lock("b")), [r#"{"Ok":[]}"#]);
        }
    }

    #[test]
    fn owner_with_many_open_transactions_does_not_block_another() {
        let mut fixture = Fixture::new();
        fixture.0.set_available_memory(TRANSACTION_BYTES);
        for (id, owner, is_accepted) in
            [(1, "a", true), (2, "a", true), (3, "a", false), (4, "b", true)]
        {
            let (topic, queue, owner) = ("t".to_owned(), Queue::new(b"t", 0), owner.to_owned());
            let begin = Command::Begin(
                id,
                Transaction { topic, queue, owner, due_ms: 10, is_committed: false },
                0,
            );
            assert_eq!(fixture.send(0, &begin) == [r#"{"Ok":null}"#], is_accepted, "{id}");
        }
    }

    #[test]
    fn transaction_is_checked_only_by_its_owner() {
        let mut fixture = Fixture::new();
        let (topic, queue, owner) = ("t".to_owned(), Queue::new(b"t", 0), "ada".to_owned());
        fixture.send(
            0,
            &Command::Begin(
                7,
                Transaction { topic, queue, owner, due_ms: 10, is_committed: false },
                1,
            ),
        );
        for (slot, owner, checks) in [(1, "eve", 0), (2, "ada", 1)] {
            fixture.send(slot, &Command::Produce { owner: owner.to_owned(), is_active: true });
            assert!(fixture.send(slot, &Command::Poll).is_empty());
            assert_eq!(fixture.advance(10), checks, "{owner}");
        }
        fixture.send(0, &Command::Forget(7));
        assert_eq!(fixture.0.deadline(), None);
    }
}
