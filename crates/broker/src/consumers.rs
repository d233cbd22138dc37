//! Shared consumers: a durable cursor on one log that several members share. Each record is
//! delivered to one member and acknowledged individually.
//!
//! ```text
//! log -> next -> member with credit --ack----> done
//!         ^             |   |  |
//!         |   ack wait, |   |  +-- reject, delivery limit --> dead letter (one atomic write)
//!         +-- requeue, <+   +-- extend: a new deadline
//!             disconnect
//! ```
//!
//! The number of pending records is limited, which also bounds the acknowledged ranges above the
//! ack floor. No new record is delivered while the limit is reached. Shared consumers do not pin
//! records, so expired records are skipped.
//!
//! The state is written by the periodic cursor flush. After a crash, records acknowledged since the
//! last flush are redelivered, and pending records are redelivered at their deadlines.

pub(crate) mod dead_letters;
pub(crate) mod dispatch;
pub(crate) mod load;
pub(crate) mod pending;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;
use meta::memory::dead_letter_memory;
use meta::row::{Reader, Writer};
use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;
use model::record::DeadLetterReason;
use protocol::{ConnId, CursorPolicy, Message, OpenCursor, RequestError};
use storage::{LogId, Op};

use self::load::ConsumerLoad;
use self::pending::PendingAcks;
use crate::connections::ConnectionStates;
use crate::context::ids::ConsumerId;
use crate::context::sink::ReplyTo;
use crate::context::tables::table;
use crate::context::timers::{TimerId, add_ms};
use crate::partitions::Partitions;
use crate::streams::single_records::LoadedRecords;

/// Maximum number of shared consumers.
const SHARED_CONSUMERS_MAX: usize = 1_000_000;
/// Maximum number of members of one shared consumer.
const MEMBERS_MAX: usize = 10_000;
/// Maximum number of pending records of one shared consumer. They separate at most 4,096
/// acknowledged ranges, which is the engine's limit.
pub(crate) const PENDING_MAX: usize = 4_095;
/// Maximum size in bytes of the read-ahead buffer that is kept between dispatches.
const READ_AHEAD_BYTES: usize = 256 * 1024;
/// The memory of a member, in its consumer and in the table of its connection.
pub(crate) const MEMBER_BYTES: usize = 160;

/// A member of a shared consumer.
#[derive(Debug)]
struct ConsumerMember {
    conn: ConnId,
    number: u32,
    /// The number of records that the member has requested and not yet received.
    credit: u32,
}

/// One shared consumer.
#[derive(Debug)]
struct SharedConsumer {
    name: Bytes,
    log: LogId,
    policy: CursorPolicy,
    acks: PendingAcks,
    members: Vec<ConsumerMember>,
    /// The round-robin index into `members`.
    round_robin: usize,
    /// Records that were read ahead and not yet delivered.
    read_ahead: VecDeque<(u64, Arc<Message>)>,
    read_ahead_bytes: usize,
    /// Every record below this offset has been read.
    read_to: u64,
    is_loading: bool,
    /// The record that the last load has read for a redelivery or a dead letter.
    loaded: LoadedRecords,
    /// The next offset at the time of the last write of the state.
    persisted_next: u64,
    timer: Option<TimerId>,
    /// Records that are waiting to be dead-lettered.
    dead_letters: VecDeque<(u64, DeadLetterReason)>,
    /// A dead-letter write is in flight. It contains the cursor state, so no other state is written
    /// until it completes.
    dead_letter_in_flight: bool,
}

impl SharedConsumer {
    fn new(name: Bytes, log: LogId, policy: CursorPolicy, acks: PendingAcks) -> Self {
        Self {
            read_to: acks.next(),
            persisted_next: acks.next(),
            name,
            log,
            policy,
            acks,
            members: Vec::new(),
            round_robin: 0,
            read_ahead: VecDeque::new(),
            read_ahead_bytes: 0,
            is_loading: false,
            loaded: LoadedRecords::default(),
            timer: None,
            dead_letters: VecDeque::new(),
            dead_letter_in_flight: false,
        }
    }

    /// Returns the index of the next member that has credit and is not paused.
    fn next_member(&self, connections: &ConnectionStates) -> Option<usize> {
        let count = self.members.len();
        (0..count).map(|i| (self.round_robin + i) % count).find(|&at| {
            let member = &self.members[at];
            member.credit > 0 && connections.is_ready(member.conn)
        })
    }

    /// Returns the ack deadline of a record that is delivered now, or 0 for none.
    fn deadline(&self, clock_ms: i64) -> i64 {
        self.policy.ack_wait_ms.map_or(0, |ms| add_ms(clock_ms, ms))
    }

    fn clear_read_ahead(&mut self) {
        self.read_ahead.clear();
        self.read_ahead_bytes = 0;
        self.read_to = self.acks.next();
    }

    fn state_op(&self, id: ConsumerId, without: Option<u64>) -> Op {
        let state = Some(self.acks.state(without));
        Op::Cursor { name: consumer_cursor_name(id), log: self.log, state }
    }

    fn row(&self, id: ConsumerId) -> Op {
        let policy = &self.policy;
        let filter = policy.filter.as_ref().map(Filter::to_bytes).unwrap_or_default();
        let row = Writer::default()
            .number(id.0)
            .number(self.log.0)
            .optional_number(policy.ack_wait_ms)
            .optional_number(policy.max_deliveries.map(u64::from))
            .number(u64::from(policy.max_pending))
            .bytes(&filter);
        let value = meta::write_destination(row, policy.dead_letter.as_ref()).finish();
        Op::Put { table: table::CURSORS, key: self.name.clone(), value }
    }

    fn read(name: Bytes, value: Bytes) -> Option<(ConsumerId, Self)> {
        let mut row = Reader::new(value).ok()?;
        let id = ConsumerId(row.number().ok()?);
        let log = LogId(row.number().ok()?);
        let ack_wait_ms = row.optional_number().ok()?;
        let max_deliveries = row.optional_number().ok()?.map(u32::try_from).transpose().ok()?;
        let max_pending = row.number().ok()?.try_into().ok()?;
        let filter = row.bytes().ok()?;
        let filter = match filter.is_empty() {
            true => None,
            false => Some(Filter::from_bytes(&filter).ok()?),
        };
        let dead_letter = meta::read_destination(&mut row).ok()?;
        let policy = CursorPolicy { ack_wait_ms, max_deliveries, max_pending, filter, dead_letter };
        Some((id, Self::new(name, log, policy, PendingAcks::default())))
    }
}

/// All shared consumers.
#[derive(Debug, Default)]
pub(crate) struct SharedConsumers {
    by_name: HashMap<Bytes, ConsumerId>,
    map: HashMap<ConsumerId, SharedConsumer>,
    partitions: Arc<Partitions>,
    dirty: BTreeSet<ConsumerId>,
    /// For each connection, the consumer that it has joined under each number.
    by_connection: HashMap<ConnId, HashMap<u32, ConsumerId>>,
    /// The estimated long-lived memory in bytes. Opening a cursor raises it, and a periodic
    /// measurement corrects it.
    memory: usize,
}

impl SharedConsumers {
    pub(crate) fn new(partitions: Arc<Partitions>) -> Self {
        Self { partitions, ..Self::default() }
    }

    /// Returns `true` if this delivery-tag source is a shared consumer.
    pub(crate) fn contains(&self, id: ConsumerId) -> bool {
        self.map.contains_key(&id)
    }

    /// Returns the name, log and filter of a shared consumer.
    pub(crate) fn describe(&self, id: ConsumerId) -> Option<(&Bytes, LogId, Option<&Filter>)> {
        let consumer = self.map.get(&id)?;
        Some((&consumer.name, consumer.log, consumer.policy.filter.as_ref()))
    }

    /// Estimates the long-lived memory of all shared consumers in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Measures all shared consumers. Returns the memory of their buffered and unacknowledged
    /// records in bytes, which is not long-lived.
    pub(crate) fn measure_memory(&mut self) -> usize {
        /// Estimated size of one pending record.
        const PENDING: usize = 120;
        let state = |consumer: &SharedConsumer| {
            consumer_memory(&consumer.name, &consumer.policy)
                + consumer.members.len() * MEMBER_BYTES
        };
        self.memory = self.map.values().map(state).sum();
        let of = |consumer: &SharedConsumer| {
            consumer.acks.pending() * PENDING + consumer.read_ahead_bytes
        };
        self.map.values().map(of).sum()
    }

    fn insert(&mut self, id: ConsumerId, consumer: SharedConsumer) {
        self.memory += consumer_memory(&consumer.name, &consumer.policy);
        self.by_name.insert(consumer.name.clone(), id);
        self.partitions.update(consumer.log, |state| state.consumers.insert(id));
        self.map.insert(id, consumer);
    }

    fn remove(&mut self, id: ConsumerId) -> Option<SharedConsumer> {
        let consumer = self.map.remove(&id)?;
        self.memory = self.memory.saturating_sub(consumer_memory(&consumer.name, &consumer.policy));
        self.by_name.remove(&consumer.name);
        self.dirty.remove(&id);
        self.partitions.update(consumer.log, |state| state.consumers.remove(&id));
        Some(consumer)
    }

    /// Restores a shared consumer from its row. Returns `false` if the row is malformed.
    pub(crate) fn restore(&mut self, name: Bytes, value: Bytes) -> bool {
        let read = SharedConsumer::read(name, value);
        read.map(|(id, consumer)| self.insert(id, consumer)).is_some()
    }

    /// Restores the position of a shared consumer. Cursors of sessions are ignored.
    pub(crate) fn restore_state(&mut self, name: &[u8], state: &storage::CursorState) {
        let Some(id) = consumer_id_of(name) else { return };
        if let Some(consumer) = self.map.get_mut(&id) {
            consumer.acks = PendingAcks::restored(state);
            (consumer.read_to, consumer.persisted_next) =
                (consumer.acks.next(), consumer.acks.next());
        }
    }

    /// Adds write operations for the cursors that have changed.
    pub(crate) fn take_changes(&mut self, ops: &mut Vec<Op>) {
        for id in std::mem::take(&mut self.dirty) {
            let Some(consumer) = self.map.get_mut(&id) else { continue };
            if consumer.dead_letter_in_flight {
                self.dirty.insert(id);
            } else {
                consumer.persisted_next = consumer.acks.next();
                ops.push(consumer.state_op(id, None));
            }
        }
    }

    /// Marks cursors as changed again after their write failed.
    pub(crate) fn mark_dirty(&mut self, ids: Vec<ConsumerId>) {
        self.dirty.extend(ids);
    }

    pub(crate) fn id(&self, name: &Bytes) -> Option<ConsumerId> {
        self.by_name.get(name).copied()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.map.len() >= SHARED_CONSUMERS_MAX
    }

    /// Returns the consumer that a connection has joined under `number`.
    pub(crate) fn joined_as(&self, conn: ConnId, number: u32) -> Option<ConsumerId> {
        self.by_connection.get(&conn)?.get(&number).copied()
    }

    /// Returns the connection and number of every member.
    pub(crate) fn members(&self) -> impl Iterator<Item = (ConnId, u32)> {
        self.by_connection
            .iter()
            .flat_map(|(conn, joined)| joined.keys().map(|number| (*conn, *number)))
    }

    /// Creates a consumer that starts at offset `next`, and adds its rows to `ops`.
    pub(crate) fn create(
        &mut self,
        id: ConsumerId,
        name: &[u8],
        (log, next): (LogId, u64),
        policy: CursorPolicy,
        ops: &mut Vec<Op>,
    ) {
        let consumer =
            SharedConsumer::new(Bytes::copy_from_slice(name), log, policy, PendingAcks::at(next));
        ops.push(consumer.row(id));
        ops.push(consumer.state_op(id, None));
        self.insert(id, consumer);
    }

    /// Adds a member without credit.
    pub(crate) fn join(
        &mut self,
        id: ConsumerId,
        conn: ConnId,
        number: u32,
    ) -> Result<(), RequestError> {
        let consumer = self.map.get_mut(&id).ok_or(RequestError::NotFound)?;
        if consumer.members.len() >= MEMBERS_MAX {
            return Err(RequestError::Limit("members per shared consumer"));
        }
        self.memory += MEMBER_BYTES;
        self.by_connection.entry(conn).or_default().insert(number, id);
        consumer.members.push(ConsumerMember { conn, number, credit: 0 });
        Ok(())
    }
}

/// Events that continue work on the shared consumer with this id.
#[derive(Debug)]
pub(crate) enum ConsumerEvent {
    /// The consumer continues to dispatch records.
    Dispatch(ConsumerId),
    /// The consumer has a record to dead-letter.
    DeadLetter(ConsumerId),
    /// A load has read records for the consumer.
    Loaded(ConsumerId, Box<ConsumerLoad>),
    /// A load has resolved the start position of a new consumer to this offset.
    StartLoaded(ReplyTo, Box<OpenCursor>, Result<u64, RequestError>),
}

/// The timer of a shared consumer: a record is due for redelivery, or a failed read is retried.
#[derive(Debug)]
pub(crate) struct ConsumerTimer(pub(crate) ConsumerId);

/// Returns the engine's cursor name for a shared consumer. It has nine bytes, so it cannot collide
/// with the eight-byte name of a session's cursor.
fn consumer_cursor_name(id: ConsumerId) -> Bytes {
    let mut name = BytesMut::with_capacity(9);
    name.put_u8(b'g');
    name.put_u64(id.0);
    name.freeze()
}

pub(crate) fn consumer_id_of(name: &[u8]) -> Option<ConsumerId> {
    Some(ConsumerId(u64::from_be_bytes(name.strip_prefix(b"g")?.try_into().ok()?)))
}

/// Estimates the memory of a shared consumer without members, in bytes.
pub(crate) fn consumer_memory(name: &[u8], policy: &CursorPolicy) -> usize {
    slot_bytes::<(ConsumerId, SharedConsumer)>()
        + 2 * slot_bytes::<(Bytes, ConsumerId)>()
        + heap_bytes(name.len())
        + policy.filter.as_ref().map_or(0, Filter::memory)
        + policy.dead_letter.as_ref().map_or(0, dead_letter_memory)
}
