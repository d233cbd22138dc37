//! Finds out which consumers of all protocols have consumed a stored record (ADR 136).
//!
//! The answer follows from their positions and unsettled records. Nothing is kept for it.
//!
//! Queues and sessions are on the tenant's home shard. The relay copies records from other shards
//! to a relay log there, in which they have different offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::{
    ConnId, ConsumerName, GroupInfo, Member, MemberFilter, Message, RecordState, RecordStatus,
    RequestError, StreamRef,
};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use model::filter::Filter;
use model::record::{Address, Record};
use model::render;
use model::subject::Subject;
use security::Permissions;
use storage::batch::{self, IndexedRecords};
use storage::{LogId, ReadLimits};

use super::backlogs::{ACTIVE_GROUPS_MAX, ConsumerKey, can_see_positions};
use crate::broker::TenantBroker;
use crate::broker::handlers::stream::fetch::resolve_partition;
use crate::context::ids::QueueId;
use crate::context::message::{matched_in, message_of};
use crate::queues::record_status::WantedMessage;
use crate::routing::conditional::resolve_header_bindings;
use crate::routing::target::TargetStream;
use crate::sharding::shards::message::{Answer, ConsumerStatuses, Query, RecordLookup};
use crate::streams::gate::{self, Access, Permit};
use crate::streams::source::OPTIONAL_READ_WAIT;

/// Maximum number of consumers in the result.
const LISTED_MAX: usize = 1_000;
/// Maximum number of committed offsets, and of groups, queues and sessions, that are examined.
const OFFSETS_MAX: usize = 250_000;
const EXAMINED_MAX: usize = 10_000;
/// An offset that no log reaches, and after which another one still exists.
const FUTURE_OFFSET: u64 = u64::MAX - 1;
/// The number of sessions that are examined while the broker lock is held.
const SESSIONS_PER_STEP: usize = 256;
/// The size and the maximum number of the reads that look for a record in a relay log.
const RELAY_READ: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: true };
const RELAY_READS_MAX: usize = 256;

/// Selects a record, and the consumers to report.
#[derive(Clone, Debug)]
pub struct RecordQuery {
    /// The stream or view.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
    /// The offset.
    pub offset: u64,
    /// Selects only the consumers with this name.
    pub name: Option<Bytes>,
    /// `true` if the caller can see sessions.
    pub has_sessions: bool,
    /// The current Unix time in milliseconds.
    pub unix_ms: i64,
}

/// A record and its consumers.
#[derive(Debug)]
pub struct RecordConsumers {
    /// The record.
    pub message: Arc<Message>,
    /// The consumers that the caller can describe, ordered by the state of the record.
    pub consumers: Vec<(ConsumerKey, RecordStatus)>,
    /// Some consumers are missing because of a limit.
    pub is_truncated: bool,
}

/// The place of a record for the queues and sessions of the home. They read a partition on another
/// shard from its relay log, which has other offsets.
#[derive(Clone, Copy, Debug)]
enum HomeOffset {
    At(u64),
    /// The record has no offset, and this is its state in a receiver that does not hold it.
    Missing(RecordState),
}

impl HomeOffset {
    /// Corrects the status that a queue has reported. Without an offset, a queue can fail to find
    /// the record.
    fn correct(self, reported: RecordStatus) -> RecordStatus {
        let Self::Missing(assumed) = self else { return reported };
        if reported.state == RecordState::NotQueued {
            return assumed.into();
        }
        // A queue cannot have skipped a record that has yet to reach the home.
        let awaits_relay = assumed == RecordState::Pending;
        if awaits_relay && reported.state == RecordState::Skipped {
            return assumed.into();
        }
        reported
    }
}

/// A lookup in progress.
struct RecordSearch<'a> {
    broker: &'a TenantBroker,
    query: &'a RecordQuery,
    log: LogId,
    message: &'a Message,
    /// The subject under which the record is stored.
    stored_subject: &'a Subject,
    /// The subject to which it was published.
    published_subject: &'a Subject,
    found: BTreeMap<ConsumerKey, RecordStatus>,
    is_truncated: bool,
}

impl TenantBroker {
    /// Returns a record with its status in each consumer whose subscription matches it. It can wait
    /// for the disk and for other shards.
    ///
    /// # Errors
    ///
    /// Fails if the record does not exist or the caller cannot consume it.
    pub fn record_consumers(
        &self,
        conn: ConnId,
        query: &RecordQuery,
    ) -> Result<RecordConsumers, RequestError> {
        let permissions = self.shared.authorizer.permissions(conn);
        let (log, message) = self.read_record(conn, &permissions, query)?;
        let stored = message.subject().cloned().unwrap_or(Subject::NONE);
        let properties = message.record.properties.as_ref();
        let published = properties.and_then(|properties| properties.published_subject.as_ref());
        let mut search = RecordSearch {
            broker: self,
            query,
            log,
            message: &message,
            stored_subject: &stored,
            published_subject: published.unwrap_or(&stored),
            found: BTreeMap::new(),
            is_truncated: false,
        };
        search.add_all(&permissions)?;

        let RecordSearch { found, is_truncated, .. } = search;
        let mut statuses = Vec::from_iter(found);
        statuses.sort_by_key(|(_, status)| status.state);

        let is_listed = |key: &ConsumerKey| {
            key.kind != ConsumerKey::QUEUE || self.can_list_queue(&self.lock(), conn, &key.name)
        };
        let mut visible = statuses
            .into_iter()
            .filter(|(key, _)| self.can_describe_consumer(conn, key) && is_listed(key));
        let consumers = visible.by_ref().take(LISTED_MAX).collect();
        let is_truncated = is_truncated || visible.next().is_some();
        Ok(RecordConsumers { message, consumers, is_truncated })
    }

    /// Returns the groups and shared consumers that would read a new record of a stream, and `true`
    /// if some are missing. It can wait for other shards.
    pub(super) fn next_record_consumers(
        &self,
        permissions: &Permissions,
        stream: &TargetStream,
        subject: &Subject,
    ) -> (Vec<ConsumerKey>, bool) {
        let logs = stream.possible_logs(subject);
        let message = Message::new(Address::shared(subject.clone()), Record::default(), None);
        let query = RecordQuery {
            stream: StreamRef::Name(stream.name.clone()),
            partition: 0,
            offset: FUTURE_OFFSET,
            name: None,
            has_sessions: false,
            unix_ms: 0,
        };
        let mut search = RecordSearch {
            broker: self,
            query: &query,
            log: logs[0],
            message: &message,
            stored_subject: subject,
            published_subject: subject,
            found: BTreeMap::new(),
            is_truncated: false,
        };

        // A group reads all partitions of its topic, but a shared consumer reads only one.
        search.add_groups(permissions);
        for (partition, log) in (0..).zip(&stream.logs).filter(|(_, log)| logs.contains(log)) {
            search.log = *log;
            let all = ConsumerName { stream: stream.name.clone(), partition, name: Bytes::new() };
            if search.found.len() >= EXAMINED_MAX || search.add_shared_consumers(all).is_err() {
                search.is_truncated = true;
                break;
            }
        }
        (search.found.into_keys().collect(), search.is_truncated)
    }

    /// Reads the record with the log that stores it, if the caller can consume it.
    fn read_record(
        &self,
        conn: ConnId,
        permissions: &Permissions,
        &RecordQuery { ref stream, partition, offset, .. }: &RecordQuery,
    ) -> Result<(LogId, Arc<Message>), RequestError> {
        let allows = |access: Access<'_>| {
            gate::authorize(&self.lock().catalog, permissions, stream, access).is_ok()
        };
        // Report a missing record as denied to a caller who cannot read the whole stream, so that
        // the error does not reveal which records exist.
        let whole_stream = Access::Read(&[]);
        let (access, error_if_missing) = if allows(whole_stream) {
            (whole_stream, RequestError::NotFound)
        } else {
            (Access::Browse, RequestError::PermissionDenied)
        };

        let Some(reader) = self.reader_for(conn, stream, partition, access) else {
            return Err(error_if_missing);
        };
        let (mut records, _) = reader.read(offset, 1)?;
        let (_, message) = records.pop().filter(|(at, _)| *at == offset).ok_or(error_if_missing)?;

        let subject_filter = message.subject().map(Filter::literal);
        if !allows(Access::Read(subject_filter.as_slice())) {
            return Err(RequestError::PermissionDenied);
        }
        Ok((reader.source().log_at(offset), message))
    }
}

/// Returns the streams or filter views that have a log, each with the log's partition.
fn partitions_with<'a>(
    streams: impl Iterator<Item = &'a Stream>,
    log: LogId,
) -> impl Iterator<Item = (&'a Stream, u32)> {
    streams.filter_map(move |stream| {
        let (partition, _) = (0..).zip(&stream.logs).find(|(_, own)| **own == log.0)?;
        Some((stream, partition))
    })
}

impl RecordSearch<'_> {
    /// Adds the record's status in the consumers of all kinds to `found`.
    fn add_all(&mut self, permissions: &Permissions) -> Result<(), RequestError> {
        self.add_groups(permissions);

        let state = self.broker.lock();
        let owner = partitions_with(state.catalog.streams(), self.log).next();
        let (stream, partition) = owner.ok_or(RequestError::NotFound)?;
        let no_capture = stream.options.no_capture;
        let name = self.query.name.clone().unwrap_or_default();
        let consumer = ConsumerName { stream: stream.name.clone(), partition, name };
        drop(state);
        let awaits_relay = self.add_shared_consumers(consumer)?;

        // Skip queues and sessions if the stream captures no subject. Its records are copies that
        // were never routed, so they have reached neither.
        if no_capture {
            return Ok(());
        }
        let home_offset = if awaits_relay {
            HomeOffset::Missing(RecordState::Pending)
        } else {
            self.find_home_offset()
        };
        self.add_queues(home_offset);
        if self.query.has_sessions {
            self.add_sessions(home_offset);
        }
        Ok(())
    }

    fn is_wanted(&self, name: &[u8]) -> bool {
        self.query.name.as_ref().is_none_or(|wanted| wanted == name)
    }

    /// Adds a status. A group can have several positions, and one that is beyond the record decides.
    fn add(&mut self, key: ConsumerKey, status: RecordStatus) {
        let known = self.found.entry(key).or_insert(status);
        if known.state != RecordState::Consumed {
            *known = status;
        }
    }

    /// Returns the names under which a group can read the record, each with its partition.
    fn partitions_by_name(&self, catalog: &Catalog) -> BTreeMap<Bytes, u32> {
        let subject = self.stored_subject;
        let is_in = |view: &&Stream| view.filters.iter().any(|filter| filter.matches(subject));
        let streams = catalog.streams().chain(catalog.filter_views().filter(is_in));
        let partitions = partitions_with(streams, self.log);
        let mut names: BTreeMap<_, _> =
            partitions.map(|(stream, partition)| (stream.name.clone(), partition)).collect();

        // This is the view of the subject, or the stream that it has become.
        if let Ok(name) = render::stream_name::to_bytes(subject) {
            let view = StreamRef::Name(name.clone());
            let permit = Permit::already_authorized(&view);
            let source = resolve_partition(catalog, &self.broker.shared, permit, 0);
            if source.is_some_and(|source| source.log_at(self.query.offset) == self.log) {
                names.entry(name).or_insert(0);
            }
        }
        names
    }

    /// Adds the consumer groups that read the record, through its stream or through a view.
    /// `record_partitions` maps each such stream or view to its partition with the record.
    fn add_groups(&mut self, permissions: &Permissions) {
        let state = self.broker.lock();
        let mut record_partitions = self.partitions_by_name(&state.catalog);
        record_partitions.retain(|name, _| can_see_positions(&state.catalog, permissions, name));

        for (examined, committed) in state.coordinators.group_offsets().enumerate() {
            if examined == OFFSETS_MAX || self.found.len() == EXAMINED_MAX {
                self.is_truncated = true;
                break;
            }
            if let Some(partition) = record_partitions.get(committed.stream)
                && self.is_wanted(committed.group)
            {
                // An offset in another partition shows only that the group reads the stream, and
                // counts as pending. `add` never replaces `Consumed` with that.
                let is_past =
                    committed.partition == *partition && committed.offset > self.query.offset;
                let record_state =
                    if is_past { RecordState::Consumed } else { RecordState::Pending };
                self.add(ConsumerKey::new(committed.kind, committed.group), record_state.into());
            }
        }

        // Also add groups that are assigned the partition but have not committed an offset yet.
        let active = state.coordinators.groups().filter(|group| group.members > 0);
        for group in active.take(ACTIVE_GROUPS_MAX) {
            let key = ConsumerKey::new(group.kind, group.name);
            if !self.is_wanted(group.name) || self.found.contains_key(&key) {
                continue;
            }
            let is_assigned = |(info, member): &(GroupInfo<'_>, Member)| {
                let mut partitions = member.assignment.iter();
                info.kind == group.kind
                    && partitions.any(|(name, index)| record_partitions.get(name) == Some(index))
            };
            let members = state.coordinators.members(MemberFilter::Group(group.name));
            if members.iter().any(is_assigned) {
                self.add(key, RecordState::Pending.into());
            }
        }
    }

    /// Adds the shared consumers of the partition. Returns `true` if the relay has yet to bring the
    /// record to the home.
    fn add_shared_consumers(&mut self, consumer: ConsumerName) -> Result<bool, RequestError> {
        let broker = self.broker;
        let shards = &self.broker.shared.shards;
        let lookup = RecordLookup {
            consumer: consumer.clone(),
            log: self.log.0,
            offset: self.query.offset,
            subject: self.stored_subject.clone(),
            timestamp_ms: self.message.record.timestamp_ms,
        };
        let answer = if shards.is_local(self.log) {
            Answer::Statuses(broker.consumer_statuses(&lookup))
        } else {
            shards.query_blocking(self.log, Query::Statuses(Box::new(lookup)))?
        };
        let Answer::Statuses(ConsumerStatuses { consumers, is_truncated, awaits_relay }) = answer
        else {
            return Err(RequestError::ShardUnavailable);
        };

        self.is_truncated |= is_truncated;
        for (name, metadata, status) in consumers {
            let name = ConsumerName { name, ..consumer.clone() };
            let key = broker.inspect(|state| state.key_of(&name, &metadata));
            self.add(key, status);
        }
        Ok(awaits_relay)
    }

    /// Returns `true` if another message cannot be told from the record by its content.
    fn has_same_content(&self, other: &Message) -> bool {
        let own = &self.message.record;
        let record = &other.record;
        own.timestamp_ms == record.timestamp_ms
            && own.key == record.key
            && own.value == record.value
            && other.subject().is_none_or(|subject| {
                subject == self.stored_subject || subject == self.published_subject
            })
    }

    /// Returns `true` if a queued message is the record, which has `home_offset` if that is known.
    ///
    /// It compares positions if both are known, and otherwise contents. A copy in the spool, the
    /// internal stream of queues, has its own position, so it is compared by content too.
    fn is_the_record(&self, queued: &Message, home_offset: Option<u64>) -> bool {
        if let Some(position) = queued.position.get()
            && let Some(offset) = home_offset
            && !self.broker.shared.spools.contains(&LogId(position.source))
        {
            return position.source == self.log.0 && position.offset == offset;
        }
        self.has_same_content(queued)
    }

    fn find_home_offset(&self) -> HomeOffset {
        if self.broker.shared.shards.is_local(self.log) {
            return HomeOffset::At(self.query.offset);
        }
        match storage::limit_remote_wait(OPTIONAL_READ_WAIT, || self.relay_offsets()).as_deref() {
            Some([offset]) => HomeOffset::At(*offset),
            Some([]) => HomeOffset::Missing(RecordState::NotQueued),
            Some(_) | None => HomeOffset::Missing(RecordState::Unknown),
        }
    }

    /// Searches the relay log, the home's copy of a partition on another shard, for records with
    /// the same content. Returns their offsets, or `None` if the log is unreadable or too long.
    fn relay_offsets(&self) -> Option<Vec<u64>> {
        let mut from = 0;
        let mut offsets = Vec::new();
        let timestamp_ms = self.message.record.timestamp_ms;
        for _ in 0..RELAY_READS_MAX {
            let batches = self.broker.shared.engine.read(self.log, from, RELAY_READ).ok()?;
            // Equal messages are close to each other, so one more read after the first match finds
            // a second one if it exists.
            let is_final_read = !offsets.is_empty();
            for stored in batches.iter().filter(|stored| stored.max_timestamp_ms >= timestamp_ms) {
                let records = IndexedRecords::new(&stored.bytes).ok()?;
                let built_by = batch::BuiltBy::of(&stored.bytes);
                let equal = records.starting_at(from).filter(|(_, view)| {
                    view.timestamp_ms == timestamp_ms
                        && message_of(stored, view, built_by)
                            .is_some_and(|relayed| self.has_same_content(&relayed))
                });
                // Two matches are enough to show that the offset is ambiguous.
                offsets.extend(equal.map(|(_, view)| view.offset).take(2));
            }

            match batches.last() {
                Some(last_batch) if !is_final_read => from = last_batch.last + 1,
                Some(_) | None => return Some(offsets),
            }
        }
        None
    }

    /// Returns the queues to which the current bindings route the record.
    fn routed_queues(&self) -> Vec<QueueId> {
        let shared = &self.broker.shared;
        let message = self.message;
        let exchange = match &message.address {
            Address::Subject(exchange, _) => exchange,
            Address::Queue(name) => return Vec::from_iter(self.broker.lock().queues.id(name)),
        };

        let protocols = &shared.protocols.0;
        let extra_addresses: Vec<_> =
            protocols.iter().flat_map(|protocol| protocol.extra_addresses(message)).collect();
        let extra_subjects = extra_addresses.iter().filter_map(|address| match address {
            Address::Subject(_, subject) => Some(subject),
            Address::Queue(_) => None,
        });

        let extra_subjects = Vec::from_iter(extra_subjects);
        let route =
            shared.router.read().route_with(exchange, self.published_subject, &extra_subjects);
        let headers = protocols.iter().find_map(|protocol| protocol.routing_headers(message));
        let (queues, _) =
            resolve_header_bindings(&route, &headers.unwrap_or_default(), Some(&message.record));
        queues.into_owned()
    }

    /// Adds the queues to which the record is routed.
    fn add_queues(&mut self, home_offset: HomeOffset) {
        let broker = self.broker;
        let log = self.log;
        let mut ids = self.routed_queues();
        let state = broker.lock();
        let key_of =
            |id: QueueId| Some(ConsumerKey::of_queue(&state.queues.get(id)?.declaration.name));
        if self.query.name.is_some() {
            ids.retain(|id| key_of(*id).is_some_and(|key| self.is_wanted(&key.name)));
        }
        self.is_truncated |= ids.len() > EXAMINED_MAX;
        ids.truncate(EXAMINED_MAX);

        let offset = if let HomeOffset::At(offset) = home_offset { Some(offset) } else { None };
        let spools = &broker.shared.spools[..];
        let is_same = |queued: &Message| self.is_the_record(queued, offset);
        let wanted = WantedMessage { log, offset, spools, is_same: &is_same };

        for (id, status) in state.queues.record_statuses(&*broker.shared.engine, &ids, &wanted) {
            if let Some(key) = key_of(id) {
                self.found.insert(key, home_offset.correct(status));
            }
        }
    }

    /// Adds the sessions with a subscription that matches either subject of the record.
    fn add_sessions(&mut self, home_offset: HomeOffset) {
        let broker = self.broker;
        let log = self.log;
        let subjects = [self.stored_subject, self.published_subject];
        // No subscription matches a message that is addressed to a queue.
        let Some((exchange, _)) = matched_in(self.message) else { return };

        let mut ids = broker.shared.router.read().sessions_of(&exchange, self.stored_subject);
        if self.stored_subject != self.published_subject {
            ids.extend(broker.shared.router.read().sessions_of(&exchange, self.published_subject));
        }
        if let Some(name) = &self.query.name {
            let named = broker.lock().sessions.id_of(name);
            ids.retain(|id| Some(*id) == named);
        }
        self.is_truncated |= ids.len() > EXAMINED_MAX;
        ids.truncate(EXAMINED_MAX);

        let expiry = self.message.record.properties.as_ref().and_then(|all| all.expires_at_ms);
        let has_expired = expiry.is_some_and(|at_ms| at_ms <= self.query.unix_ms);
        for step in ids.chunks(SESSIONS_PER_STEP) {
            let state = broker.lock();
            let sessions = &state.sessions;
            let processed = state.commits.get(log);
            for id in step {
                let mut record_state = match home_offset {
                    // The state of a non-persistent message is unknown, because only connected
                    // sessions get it, and they do not acknowledge it.
                    _ if !self.message.record.is_persistent() => Some(RecordState::Unknown),
                    HomeOffset::At(offset) => {
                        sessions.record_state(*id, (&exchange, &subjects), log, offset, processed)
                    }
                    HomeOffset::Missing(state) => Some(state),
                };
                // Do not report an expired message as consumed: the session may have skipped it.
                if has_expired && record_state == Some(RecordState::Consumed) {
                    record_state = Some(RecordState::Unknown);
                }

                if let Some(record_state) = record_state
                    && let Some(name) = sessions.name_of(*id)
                {
                    let key = ConsumerKey::new(ConsumerKey::SESSION, name);
                    self.found.insert(key, record_state.into());
                }
            }
        }
    }
}
