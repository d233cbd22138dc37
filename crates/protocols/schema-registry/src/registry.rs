//! The coordinator that stores a tenant's schemas, and the handle that reads them.
//!
//! Parsing is too slow for the broker's lock, so a caller computes the rows of a change from a
//! snapshot. The coordinator stores them only if the snapshot is still current, and shows them only
//! when they are durable.
//!
//! A *framed* payload starts with a schema id. Each context has its own ids, so a definition is
//! identified by its *key*. The *required subject* is the one that a stream's payloads must match.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use broker_api::{
    ConnId, Coordinator, CoordinatorCommand, Effects, Now, Operation, Requester, SchemaRegistry,
};
use bytes::Bytes;
use security::{Action, Decision, Permissions, ResourceKind};

use crate::context;
use crate::format::DECODED_BYTES_MAX;
use crate::job::{DecodeJob, Payload, SOURCES_BYTES_MAX};
use crate::state::{Deleted, Row, State, SubjectVersion};

const MODULE: &str = "schemas";
const NO_SCHEMA: &str = "the subject has no schema";
/// Maximum size of the payloads that one job decodes, in bytes.
const JOB_PAYLOAD_BYTES_MAX: usize = 2 << 20;

/// A handle to the current schemas of one tenant.
#[derive(Debug, Default)]
pub struct Registry {
    state: RwLock<Arc<State>>,
    accepted: AtomicU64,
    rejected: AtomicU64,
}

/// The figures of a registry, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Statistics {
    /// The number of subjects with a version that is not deleted.
    pub subjects: usize,
    /// The number of stored schemas.
    pub schemas: usize,
    /// The number of payloads that have passed the check of a stream.
    pub accepted: u64,
    /// The number of payloads that have failed it.
    pub rejected: u64,
}

impl Registry {
    /// Returns the current contents.
    pub fn snapshot(&self) -> Arc<State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current figures.
    pub fn statistics(&self) -> Statistics {
        let state = self.snapshot();
        let subjects =
            state.subjects.values().filter(|subject| subject.active_versions().next().is_some());
        Statistics {
            subjects: subjects.count(),
            schemas: state.schemas.len(),
            accepted: self.accepted.load(Ordering::Relaxed),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(Arc::make_mut(&mut self.state.write().unwrap_or_else(PoisonError::into_inner)));
    }

    /// Returns the job that converts to JSON the small payloads whose schema belongs to a subject for
    /// which `can_read` is `true`. A payload without a schema id is read with the schema of
    /// `required_subject`. Returns `None` if no payload qualifies.
    pub fn decode_job(
        &self,
        stream: &str,
        required_subject: Option<&str>,
        payloads: &[Option<Bytes>],
        can_read: impl Fn(&str) -> bool,
    ) -> Option<DecodeJob> {
        let state = self.snapshot();
        let required_subject = required_subject.filter(|subject| can_read(subject));
        let ids =
            payloads.iter().flatten().filter_map(|payload| split_frame(payload).map(|(id, _)| id));
        let subjects = subjects_by_id(&state, &ids.collect(), stream, required_subject, &can_read);

        let mut by_schema = BTreeMap::<_, Vec<_>>::new();
        let mut remaining_bytes = JOB_PAYLOAD_BYTES_MAX;
        for (index, payload) in payloads.iter().enumerate() {
            let fits = |payload: &&[u8]| payload.len() <= DECODED_BYTES_MAX.min(remaining_bytes);
            let Some(payload) = payload.as_deref().filter(fits) else { continue };
            let subject_of_id = split_frame(payload).and_then(|(id, _)| subjects.get(&id).copied());
            if let Some(subject) = subject_of_id.or(required_subject)
                && let Some((key, data)) = select(&state, subject, payload)
            {
                remaining_bytes -= data.len();
                let is_framed = data.len() < payload.len();
                by_schema.entry(key).or_default().push(Payload::new(index, data, is_framed));
            }
        }

        let mut groups = Vec::new();
        let mut source_bytes = 0;
        for (key, payloads) in by_schema {
            let Some(definition) = state.schemas.get(&key) else { continue };
            let Ok(source) = state.source(definition) else { continue };
            source_bytes += source.bytes();
            if source_bytes > SOURCES_BYTES_MAX {
                break;
            }
            groups.push((source, payloads));
        }
        (!groups.is_empty()).then_some(DecodeJob(groups))
    }
}

/// Checks an action on a subject. Any other permission implies describing, unless that is denied.
pub fn allows(permissions: &Permissions, action: Action, subject: &str) -> bool {
    let decide = |action| permissions.decide(action, ResourceKind::Schema, subject.as_bytes());
    match decide(action) {
        _ if subject.is_empty() => permissions.allows_all(action, ResourceKind::Schema),
        Decision::NoMatch if action == Action::Describe => {
            [Action::Alter, Action::Delete].map(decide).contains(&Decision::Allowed)
        }
        decision @ (Decision::Allowed | Decision::Denied | Decision::NoMatch) => {
            decision == Decision::Allowed
        }
    }
}

/// How well a subject fits a stream. The first field takes precedence.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_required: bool,
    is_named_after_stream: bool,
}

/// One of the definitions that a schema id can mean.
#[derive(Default)]
struct Candidate<'a> {
    /// The best rank among the subjects that have the definition.
    rank: Rank,
    /// One of these subjects that the caller can read.
    readable_subject: Option<&'a str>,
}

/// Returns a subject of the candidate with the best rank. Returns `None` if several share that
/// rank, or if the caller can read none of its subjects.
fn best_subject<'a>(by_key: &BTreeMap<u32, Candidate<'a>>) -> Option<&'a str> {
    let best = by_key.values().max_by_key(|candidate| candidate.rank)?;
    let is_ambiguous = by_key.values().filter(|other| other.rank == best.rank).count() > 1;
    if is_ambiguous { None } else { best.readable_subject }
}

/// Returns a subject for each of the `ids`. If an id has different schemas in several contexts, the
/// required subject decides, and else the subjects that are named after the stream. An id is left
/// out if that leaves a tie, or if the caller can read no subject of its schema.
pub(crate) fn subjects_by_id<'a>(
    state: &'a State,
    ids: &BTreeSet<u32>,
    stream: &str,
    required: Option<&str>,
    can_read: impl Fn(&str) -> bool,
) -> BTreeMap<u32, &'a str> {
    if ids.is_empty() {
        return BTreeMap::new();
    }

    // The candidates of each id, by their keys.
    let mut candidates = BTreeMap::<u32, BTreeMap<u32, Candidate<'a>>>::new();
    for SubjectVersion { name, version, .. } in state.versions(Deleted::Included) {
        if !ids.contains(&version.id) {
            continue;
        }
        let is_required = Some(name) == required;
        let (_, unqualified) = context::split(name);
        // The author of a confined version had no permission for the unqualified name.
        let is_named_after_stream =
            !version.is_confined && unqualified.strip_suffix("-value") == Some(stream);

        let by_key = candidates.entry(version.id).or_default();
        let candidate = by_key.entry(version.key()).or_default();
        candidate.rank = candidate.rank.max(Rank { is_required, is_named_after_stream });
        if candidate.readable_subject.is_none() && can_read(name) {
            candidate.readable_subject = Some(name);
        }
    }

    candidates.into_iter().filter_map(|(id, by_key)| Some((id, best_subject(&by_key)?))).collect()
}

/// Splits a payload in Confluent's wire format, `[0: u8][schema id: u32][data]`.
pub(crate) fn split_frame(payload: &[u8]) -> Option<(u32, &[u8])> {
    let (id, data) = payload.strip_prefix(&[0])?.split_first_chunk()?;
    Some((u32::from_be_bytes(*id), data))
}

/// Returns the key of the version of a subject that a payload names, and the data after its id. Any
/// other payload is returned whole, with the key of the latest version.
pub(crate) fn select<'a>(
    state: &State,
    subject: &str,
    payload: &'a [u8],
) -> Option<(u32, &'a [u8])> {
    let subject = state.subjects.get(subject)?;
    if let Some((id, data)) = split_frame(payload)
        && let Some((_, version)) = subject.all_versions().find(|(_, version)| version.id == id)
    {
        return Some((version.key(), data));
    }
    let (_, latest) = subject.active_versions().next_back()?;
    Some((latest.key(), payload))
}

/// Checks a payload against a subject, and returns the steps that it took.
fn check(state: &State, subject: &str, payload: &[u8]) -> Result<usize, String> {
    let (key, data) = select(state, subject, payload).ok_or(NO_SCHEMA)?;
    let search_steps = state.subjects.get(subject).map_or(0, |subject| subject.versions.len() / 4);
    let definition = state.schemas.get(&key).ok_or(NO_SCHEMA)?;
    Ok(search_steps + state.check(definition, data, data.len() < payload.len())?)
}

impl SchemaRegistry for Registry {
    fn validate(&self, subject: &str, payload: &[u8]) -> Result<usize, String> {
        let result = check(&self.snapshot(), subject, payload);
        let counter = if result.is_ok() { &self.accepted } else { &self.rejected };
        counter.fetch_add(1, Ordering::Relaxed);
        result
    }

    fn has_schema(&self, subject: &str) -> bool {
        self.snapshot()
            .subjects
            .get(subject)
            .is_some_and(|subject| subject.active_versions().next().is_some())
    }
}

/// Returns the request that stores rows which were computed from `state`.
pub(crate) fn write_request(
    state: &State,
    subject: &str,
    operation: Operation,
    rows: &[Row],
) -> CoordinatorCommand {
    let command = serde_json::to_vec(&(state.revision, rows)).unwrap_or_default().into();
    let coordinator = MODULE.into();
    let key = Bytes::copy_from_slice(subject.as_bytes());
    CoordinatorCommand { coordinator, key, operation, command }
}

/// The result of storing a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteResult {
    /// The change is durable.
    Stored,
    /// Another change came first. The caller must execute its request again.
    Conflict,
    /// The tenant has no memory for the change.
    Full,
}

impl WriteResult {
    /// Decodes the coordinator's response to [`crate::Outcome::write`].
    pub fn of(response: &[u8]) -> Option<Self> {
        [Self::Stored, Self::Conflict, Self::Full]
            .into_iter()
            .find(|outcome| response == [*outcome as u8])
    }
}

/// The coordinator of a tenant's [`Registry`].
#[derive(Debug, Default)]
pub struct RegistryCoordinator {
    registry: Arc<Registry>,
    /// The rows of the write that is in flight.
    pending: Option<Vec<Row>>,
    memory_bytes: usize,
    available_bytes: usize,
}

impl Coordinator for RegistryCoordinator {
    fn name(&self) -> &'static str {
        MODULE
    }

    fn restore(&mut self, key: &[u8], value: &[u8]) {
        let key = String::from_utf8_lossy(key);
        let value = String::from_utf8_lossy(value);
        self.registry.update(|state| state.apply(&key, Some(&value)));
        self.memory_bytes = self.registry.snapshot().memory;
    }

    fn on_command(&mut self, _: Now, from: Requester, _: Bytes, command: Bytes, out: &mut Effects) {
        let (revision, rows): (u64, Vec<Row>) =
            serde_json::from_slice(&command).unwrap_or_default();
        let state = self.registry.snapshot();

        let is_outdated = self.pending.is_some() || revision != state.revision;
        let result = if is_outdated || rows.is_empty() {
            WriteResult::Conflict
        } else if rows.iter().map(|row| state.growth(row)).sum::<usize>() > self.available_bytes {
            WriteResult::Full
        } else {
            out.rows.extend(
                rows.iter().cloned().map(|(key, value)| (key.into(), value.map(Bytes::from))),
            );
            self.pending = Some(rows);
            WriteResult::Stored
        };
        out.replies.push((from, vec![result as u8].into()));
    }

    fn on_written(&mut self, is_stored: bool) {
        let Some(rows) = self.pending.take() else { return };
        if !is_stored {
            return;
        }

        self.registry.update(|state| {
            rows.iter().for_each(|(key, value)| state.apply(key, value.as_deref()));
            state.revision += 1;
        });
        self.memory_bytes = self.registry.snapshot().memory;
    }

    fn schemas(&self) -> Option<Arc<dyn SchemaRegistry>> {
        Some(self.registry.clone())
    }

    /// Sets a row. A data shard keeps its copy of the schemas current in this way.
    fn revert(&mut self, _: Now, key: &[u8], stored: Option<&[u8]>) {
        let key = String::from_utf8_lossy(key);
        let value = stored.map(String::from_utf8_lossy);
        self.registry.update(|state| state.apply(&key, value.as_deref()));
        self.memory_bytes = self.registry.snapshot().memory;
    }

    fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut Effects) {}

    fn on_streams_deleted(&mut self, _: Now, _: &[Bytes], _: &mut Effects) {}

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn on_timeout(&mut self, _: Now, _: &mut Effects) {}

    fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn set_available_memory(&mut self, bytes: usize) {
        self.available_bytes = bytes;
    }
}
