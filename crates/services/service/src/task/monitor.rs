//! Runs, pauses and restarts a task, and reports its state, counters and backlog.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{Backoff, LocalClient, ServiceContext, now_ms};
use admin_api::{Cause, Health, ObjectKind, ObjectRef, Problem, StreamTaskState, StreamTaskStatus};
use broker::Capture;
use broker_api::{Call, DEFAULT_STREAM, GetRecords, RecordBound, RecordSelector, StreamRef};
use bytes::Bytes;
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use security::TenantName;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::task::health::Symptoms;
use crate::task::outcomes::{Diagnosis, Outcomes};
use crate::task::reader::find_wanted_streams;
use crate::task::stream_input::StreamPosition;
use crate::task::{
    BookmarkSlot, Creator, Input, MissingFields, Rejected, ReplayInbox, Stage, Start, TaskError,
    authorize_input, default_dead_letter_subject, default_partition, encode_position,
    log_lost_position, log_origin_gap,
};

const FIRST_RETRY: Duration = Duration::from_millis(100);
const LONGEST_RETRY: Duration = Duration::from_secs(30);
/// Minimum interval between two counts of the backlog.
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the backlog is counted for its alarm.
const WATCH_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time for [`TaskMonitor::wait_until_started`], which is below the timeout of `robust-ctl`.
const START_WAIT: Duration = Duration::from_secs(5);
/// Interval at which a paused task checks that its tenant still exists.
const TENANT_INTERVAL: Duration = Duration::from_secs(1);
/// The value of the pause flag of a paused task.
const PAUSED: &[u8] = b"paused";
/// The name of the bookmark with the [`StoredDiagnosis`].
const DIAGNOSIS: &str = "diagnosis";
/// The time without yielding beyond which a task that was created at run time must wait as long again.
const LONG_COMPUTATION: Duration = Duration::from_millis(3);

/// Makes the waits after long computations consecutive, so that all tasks together leave at least half
/// of their thread to the admin API and the other services.
static COMPUTATIONS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The first unprocessed offset in each partition of a task's input.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    pub(super) client: Arc<LocalClient>,
    pub(super) input: Input,
    pub(super) streams: Vec<StreamPosition>,
    /// The position at which the task would continue in the default stream.
    pub(super) unused_default: Option<Box<StreamPosition>>,
}

impl Cursor {
    /// Returns the offsets by stream, including the streams and partitions that the task has yet to open.
    async fn find_offsets(&self) -> Option<BTreeMap<[u8; 16], Vec<u64>>> {
        let mut offsets: BTreeMap<_, _> =
            self.streams.iter().map(|stream| (stream.stream_id, stream.offsets.clone())).collect();

        let unused = self.unused_default.as_deref();
        for stream in find_wanted_streams(&self.client, &self.input, unused).await.ok()? {
            if let Some(kept) = &self.unused_default
                && kept.stream_id == stream.id
            {
                offsets.entry(stream.id).or_insert_with(|| kept.offsets.clone());
            }

            // A stream that the task will open at its end has no backlog yet.
            let starts_at_end = stream.name == DEFAULT_STREAM && self.input.start == Start::New;
            if !starts_at_end || offsets.contains_key(&stream.id) {
                offsets.entry(stream.id).or_default().resize(stream.partitions as usize, 0);
            }
        }
        Some(offsets)
    }
}

/// A diagnosis as JSON. It has its own bookmark, because an MQTT or AMQP source stores no position.
#[derive(Debug, Default, Deserialize, Serialize)]
struct StoredDiagnosis {
    /// The hash of the definition to which it applies.
    definition_hash: u64,
    at_ms: i64,
    diagnosis: Diagnosis,
}

#[derive(Debug)]
struct Observed {
    status: StreamTaskStatus,
    cursor: Option<Cursor>,
    measured_at: Option<Instant>,
    capture: Option<Capture>,
    input: Option<Input>,
    symptoms: Symptoms,
    outcomes: Outcomes,
    /// `None` until the first attempt has read it.
    stored: Option<StoredDiagnosis>,
    /// See [`TaskMonitor::replace_overtaken`].
    overtaken: usize,
    /// The tasks that [`TaskMonitor::stop`] cancels.
    tasks: Vec<AbortHandle>,
}

/// The status of one task, shared by the task and the admin API.
#[derive(Debug)]
pub struct TaskMonitor {
    context: ServiceContext,
    tenant: TenantName,
    label: String,
    object: ObjectRef,
    default_dead_letter_subject: String,
    observed: Mutex<Observed>,
    log: LogThrottle,
    retry: Notify,
    /// See [`Self::wait_until_started`].
    has_started: watch::Sender<bool>,
    /// `None` for a task of the configuration file, which has all permissions in its tenant.
    creator: Option<Creator>,
    replays: ReplayInbox,
    /// The start of the keys of the bookmarks.
    key_prefix: String,
    /// Notifies the attempt that the stored pause flag has changed.
    pause_changed: watch::Sender<()>,
    /// Serializes the reads and writes of the pause flag.
    pause_lock: tokio::sync::Mutex<()>,
}

impl TaskMonitor {
    /// Creates a monitor. `noun` is `pipeline` or `connector`, and `status` describes the task.
    /// `state_name` identifies its bookmarks.
    pub fn new(
        context: &ServiceContext,
        noun: &str,
        status: StreamTaskStatus,
        state_name: &str,
        creator: Option<Creator>,
    ) -> Arc<Self> {
        let tenant = TenantName::from(status.tenant.as_str());
        let kind = if noun == "pipeline" { ObjectKind::Pipeline } else { ObjectKind::Connector };
        Arc::new(Self {
            object: ObjectRef::new(kind, &status.tenant, &status.name),
            context: context.for_tenant(&tenant),
            tenant,
            label: format!("{noun} {}", status.name),
            default_dead_letter_subject: default_dead_letter_subject(noun, &status.name),
            observed: Mutex::new(Observed {
                status,
                cursor: None,
                measured_at: None,
                capture: None,
                input: None,
                symptoms: Symptoms::default(),
                outcomes: Outcomes::default(),
                stored: None,
                overtaken: 0,
                tasks: Vec::new(),
            }),
            log: LogThrottle::new(1),
            retry: Notify::new(),
            has_started: watch::Sender::new(false),
            creator,
            replays: ReplayInbox::default(),
            key_prefix: format!("{noun}/{state_name}"),
            pause_changed: watch::Sender::new(()),
            pause_lock: tokio::sync::Mutex::new(()),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the noun and the name, as in `pipeline alerts`.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the subject that the server chooses for the dead letters, unless the definition names one.
    pub(super) fn default_dead_letter_subject(&self) -> &str {
        &self.default_dead_letter_subject
    }

    /// Returns the status, with the backlog of the last [`Self::measure`]. It quotes no record.
    pub fn status(&self) -> StreamTaskStatus {
        let mut status = self.status_with_examples();
        status.reasons.iter_mut().for_each(|reason| reason.example = None);
        status
    }

    /// Like [`Self::status`], for a caller who can consume the dead letters.
    pub fn status_with_examples(&self) -> StreamTaskStatus {
        let mut observed = self.lock();
        let problems = self.sample_problems(&mut observed);
        let Observed { status, outcomes, .. } = &*observed;
        let is_paused = status.state == StreamTaskState::Paused && problems.is_empty();
        let health = if is_paused { Health::paused() } else { Health::worst(&problems) };

        let reasons = outcomes.most_frequent();
        let mut status = StreamTaskStatus { health, reasons, ..status.clone() };
        if status.state == StreamTaskState::Running
            && let Some(error) = outcomes.error()
        {
            status.state = StreamTaskState::Rejecting;
            status.error = Some(error);
        }
        status
    }

    /// Counts dead letters that have been stored.
    pub(super) fn count_rejected(&self, rejected: &[Rejected]) {
        let now_ms = now_ms();
        let Observed { status, outcomes, symptoms, .. } = &mut *self.lock();
        status.dead_lettered += rejected.len() as u64;
        rejected.iter().for_each(|one| outcomes.count_rejected(one, now_ms));
        if let Some(last) = rejected.last() {
            symptoms.letter_reason = format!("{:.300}", last.reason.summary());
        }
    }

    /// Counts records of the current batch that were skipped at the end of a stage.
    pub fn count_skipped(&self, stage: Stage, records: usize) {
        self.lock().outcomes.count_skipped(stage, records);
    }

    /// Ends a batch whose dead letters have been counted. `accepted` is the number of its other records
    /// that were not skipped.
    pub fn end_batch(&self, accepted: usize) {
        self.lock().outcomes.end_batch(accepted, now_ms());
    }

    /// Registers the fields that all records of the current batch lack.
    pub fn observe_fields(&self, missing: &MissingFields) {
        self.lock().outcomes.missing.merge(missing);
    }

    /// Returns the reason that names the fields that no record has filled.
    pub fn missing_fields(&self) -> Option<String> {
        self.lock().outcomes.missing_reason().map(|missing| missing.reason)
    }

    /// Stores the cause of the state `rejecting` and the missing fields, if a batch has changed them.
    pub async fn store_diagnosis(&self) {
        let Some(changed) = self.changed_diagnosis() else { return };
        match Box::pin(self.write_diagnosis(Some(&changed))).await {
            Ok(()) => self.lock().stored = Some(changed),
            // The status must not stop the records. The next batch repeats the write.
            Err(error) => {
                if self.log.admit(now_ms()).is_some() {
                    tracing::warn!("{}: {error}", self.label);
                }
            }
        }
    }

    /// Deletes what [`Self::store_diagnosis`] has stored.
    ///
    /// # Errors
    ///
    /// Fails if the bookmark cannot be deleted.
    pub async fn forget_diagnosis(&self) -> Result<(), TaskError> {
        Box::pin(self.write_diagnosis(None)).await
    }

    fn changed_diagnosis(&self) -> Option<StoredDiagnosis> {
        let Observed { outcomes, stored, .. } = &*self.lock();
        let stored = stored.as_ref().expect("an attempt starts after the diagnosis is restored");
        let diagnosis = outcomes.diagnosis();
        (diagnosis != stored.diagnosis).then(|| StoredDiagnosis {
            diagnosis,
            at_ms: now_ms(),
            ..*stored
        })
    }

    async fn write_diagnosis(&self, stored: Option<&StoredDiagnosis>) -> Result<(), TaskError> {
        let failed = |error| TaskError::failed("store the status", error);
        let client = self.connect_system()?;
        let value = stored.map(encode_position).transpose()?;

        let read = BookmarkSlot::read(&client, default_partition(), self.key(DIAGNOSIS));
        let (mut slot, previous) = read.await.map_err(failed)?;
        if previous != value {
            slot.write(&client, None, Vec::new(), value).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Continues with the stored diagnosis, unless an earlier attempt has done so.
    async fn restore_diagnosis(
        &self,
        client: &LocalClient,
        definition_hash: u64,
    ) -> Result<(), TaskError> {
        if self.lock().stored.is_some() {
            return Ok(());
        }
        let read = BookmarkSlot::read(client, default_partition(), self.key(DIAGNOSIS));
        let (_, json) =
            read.await.map_err(|error| TaskError::failed("read the checkpoint", error))?;

        let mut stored = StoredDiagnosis { definition_hash, ..StoredDiagnosis::default() };
        match json.as_deref().map(serde_json::from_slice::<StoredDiagnosis>) {
            Some(Ok(found)) if found.definition_hash == definition_hash => stored = found,
            // The new definition can have corrected the fault.
            Some(_) => self.forget_diagnosis().await?,
            None => {}
        }

        let mut observed = self.lock();
        observed.outcomes = Outcomes::restore(stored.diagnosis.clone(), stored.at_ms);
        observed.stored = Some(stored);
        Ok(())
    }

    /// Returns what is wrong with the task. It must be called every few seconds.
    pub fn problems(&self) -> Vec<Problem> {
        self.sample_problems(&mut self.lock())
    }

    fn sample_problems(&self, observed: &mut Observed) -> Vec<Problem> {
        let Observed { symptoms, status, outcomes, .. } = observed;
        let now_ms = now_ms();
        let is_running = status.state == StreamTaskState::Running;
        let rejecting = if is_running { outcomes.rejecting() } else { None };
        let completed = outcomes.take_completed();

        let found =
            symptoms.sample(status, completed, rejecting, Instant::now(), now_ms).into_iter();
        let problems =
            found.map(|(cause, since_ms)| Problem { object: self.object.clone(), cause, since_ms });
        problems.filter(|problem| !problem.has_expired(now_ms)).collect()
    }

    /// Sets the time for which the task collects records on purpose, which raises no alarm.
    pub fn set_intended_delay(&self, delay: Duration) {
        self.lock().symptoms.intended_delay = delay;
    }

    /// Shows that the destination refuses a number of consecutive records, of which `first` is one.
    pub(super) fn report_refused(&self, first: &Rejected, records: usize) {
        let Observed { symptoms, outcomes, .. } = &mut *self.lock();
        symptoms.refused = records;
        outcomes.show_held(first, records, now_ms());
    }

    /// Passes to the next attempt the number of records whose refusal is final.
    pub(super) fn replace_overtaken(&self, records: usize) -> usize {
        std::mem::replace(&mut self.lock().overtaken, records)
    }

    /// Returns the dead letters that the task must process again.
    pub fn replays(&self) -> &ReplayInbox {
        &self.replays
    }

    /// Returns the input, unless the task is a source.
    pub(super) fn input(&self) -> Option<Input> {
        self.lock().input.clone()
    }

    /// Returns the key of one of the task's bookmarks.
    pub(super) fn key(&self, name: &str) -> Bytes {
        format!("{}/{name}", self.key_prefix).into()
    }

    /// Changes the status.
    pub fn update(&self, change: impl FnOnce(&mut StreamTaskStatus)) {
        change(&mut self.lock().status);
    }

    /// Sets the state and clears the error.
    pub fn set_state(&self, state: StreamTaskState) {
        let mut observed = self.lock();
        observed.status.state = state;
        observed.status.error = None;
        observed.symptoms.failure = None;
        observed.symptoms.refused = 0;
        observed.outcomes.clear_held();
        drop(observed);

        if state == StreamTaskState::Paused {
            self.report_started();
        }
    }

    /// Waits until a task with a local input has stored its first position, has failed or is paused,
    /// but only for a few seconds.
    pub async fn wait_until_started(&self) {
        let mut has_started = self.has_started.subscribe();
        let started = async { has_started.wait_for(|has_started| *has_started).await.is_ok() };
        // After the timeout, the status shows that the task is still starting.
        let _ = tokio::time::timeout(START_WAIT, started).await;
    }

    /// Ends [`Self::wait_until_started`].
    pub fn report_started(&self) {
        self.has_started.send_replace(true);
    }

    /// Counts and logs records that the task has discarded.
    pub fn count_dropped(&self, records: usize, reason: &str) {
        self.update(|status| status.dropped += records as u64);
        if records > 0 && self.log.admit(now_ms()).is_some() {
            tracing::warn!("{} dropped {records} records, because {reason}", self.label);
        }
    }

    /// Counts and logs the gaps of unknown size of the input.
    pub(crate) fn count_origin_gaps(&self, gaps: u64) {
        if gaps > 0 {
            self.count_gaps(gaps);
            log_origin_gap(&self.label);
        }
    }

    /// Counts and logs a gap of unknown size for each deleted stream of the input.
    pub(crate) fn count_deleted_streams(&self, streams: u64) {
        if streams > 0 {
            // Deleting a stream is an ordinary action of an operator, so it raises no alarm.
            self.update(|status| status.gaps += streams);
            tracing::warn!(
                "{} has missed the records that it had not read when a stream of its input was deleted",
                self.label
            );
        }
    }

    /// Counts and logs a gap of unknown size for an origin that has another history, and has already
    /// removed the start of it.
    pub fn count_removed_start(&self, origin: &str) {
        self.count_gaps(1);
        tracing::warn!(
            "{} has a gap of unknown size, because {origin} can have removed records of its new \
             history before they were read",
            self.label
        );
    }

    /// See [`ServiceContext::bookmarks_lost_at_ms`].
    pub fn can_have_lost_bookmark(&self) -> bool {
        self.context.bookmarks_lost_at_ms().is_some()
    }

    /// Counts and logs a gap of unknown size for a task that cannot tell whether it has run before,
    /// unless it has counted one since the start.
    pub fn count_lost_bookmark(&self) {
        if self.lock().status.gaps > 0 {
            return;
        }
        self.count_gaps(1);
        log_lost_position(&self.label);
    }

    fn count_gaps(&self, gaps: u64) {
        let mut observed = self.lock();
        observed.status.gaps += gaps;
        observed.symptoms.gap_ms = Some(now_ms());
    }

    /// Logs that the task reads an origin again, because that was restored or created again.
    pub fn log_restart(&self, origin: impl std::fmt::Display) {
        tracing::warn!(
            "{} reads {origin} from its start, because it was restored or created again; records \
             can arrive twice",
            self.label
        );
    }

    /// Logs that the target of a sink lacks the position that the sink has stored earlier.
    pub fn log_missing_remote_position(&self) {
        tracing::warn!(
            "{} has found no position in its target, and continues at its own; if the target has \
             lost the earlier records, create a connector with another name to write them again",
            self.label
        );
    }

    /// Like [`Self::count_expired`] for offsets that were removed, which is a loss that raises an alarm.
    pub(super) fn count_removed(&self, offsets: u64) {
        if offsets > 0 {
            let lost = &mut self.lock().symptoms.lost;
            *lost = Some((lost.map_or(0, |(earlier, _)| earlier) + offsets, now_ms()));
        }
        self.count_expired(offsets);
    }

    /// Counts and logs offsets that were removed from the input, or had expired, before the task read them.
    pub fn count_expired(&self, offsets: u64) {
        self.update(|status| status.expired += offsets);
        if offsets > 0 && self.log.admit(now_ms()).is_some() {
            tracing::warn!(
                "{} missed up to {offsets} records that were removed before it read them or had \
                 expired; raise the retention of its input or the expiry of its messages",
                self.label
            );
        }
    }

    /// Counts, logs and shows a failure after which the task waits for `delay`.
    pub fn report_failure(&self, error: TaskError, delay: Duration) {
        tracing::warn!("{}: {error}; retrying in {} ms", self.label, delay.as_millis());
        let (message, cause) = error.into_parts();
        let mut observed = self.lock();
        observed.status.state = StreamTaskState::Retrying;
        observed.status.error = Some(message);
        observed.status.failures += 1;
        observed.symptoms.failure = cause;
        drop(observed);

        self.report_started();
    }

    /// Starts a part of the task, which ends at [`Self::stop`].
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let task = self.context.spawn(work);
        let tasks = &mut self.lock().tasks;
        tasks.retain(|earlier| !earlier.is_finished());
        tasks.push(task.abort_handle());
        task
    }

    /// Cancels the task. A batch that is in flight is abandoned, as in a crash.
    pub fn stop(&self) {
        let tasks = std::mem::take(&mut self.lock().tasks);
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// Connects a privileged client, for bookmarks and for the settings of streams. Records must be
    /// read and written with the client of the attempt.
    ///
    /// # Errors
    ///
    /// Fails if the tenant does not exist.
    pub fn connect_system(&self) -> Result<Arc<LocalClient>, TaskError> {
        let tenant = &self.tenant;
        let client = self.context.connect_for_rules(tenant, &self.label.replace(' ', "-"));
        client
            .map(Arc::new)
            .ok_or_else(|| TaskError::other(format!("tenant {tenant:?} not found; create it")))
    }

    /// Connects a client with the permissions of the task.
    ///
    /// # Errors
    ///
    /// Fails if the tenant does not exist, or if the creator of the task has lost a permission.
    pub async fn connect(&self) -> Result<Arc<LocalClient>, TaskError> {
        let Some(creator) = &self.creator else { return self.connect_system() };
        creator.connect(&self.context, &self.tenant).await.map(Arc::new)
    }

    /// Checks that the client of an attempt can still read its whole input.
    pub(crate) fn authorize_input(
        &self,
        client: &LocalClient,
        stream: [u8; 16],
        filter: &Filter,
    ) -> Result<(), TaskError> {
        let Some(creator) = &self.creator else { return Ok(()) };
        authorize_input(client, stream, filter).map_err(|missing| creator.lacks(&missing))
    }

    /// Lets other tasks run after a computation that has taken `elapsed`.
    pub async fn yield_after(&self, elapsed: Duration) {
        if self.creator.is_none() || elapsed < LONG_COMPUTATION {
            tokio::task::yield_now().await;
            return;
        }

        // Each tenant has one place in the queue, however many tasks it has.
        let of_tenant = self.context.turn.clone().unwrap_or_default();
        let _place = of_tenant.computations.lock().await;
        let _turn = COMPUTATIONS.lock().await;
        tokio::time::sleep(elapsed).await;
    }

    /// Pauses or resumes the task. The setting survives a restart. A batch that is in flight is
    /// abandoned, and is processed again after the task resumes.
    ///
    /// # Errors
    ///
    /// Fails if the setting cannot be stored.
    pub async fn set_paused(&self, paused: bool) -> Result<(), TaskError> {
        let client = self.connect_system()?;
        let _guard = self.pause_lock.lock().await;
        let (mut slot, was_paused) = self.read_pause_flag(&client).await?;
        if was_paused != paused {
            let value = paused.then(|| Bytes::from_static(PAUSED));
            let written = slot.write(&client, None, Vec::new(), value).await;
            written.map_err(|error| TaskError::failed("store the checkpoint", error))?;

            self.set_state(if paused {
                StreamTaskState::Paused
            } else {
                StreamTaskState::Starting
            });
            self.pause_changed.send_replace(());
            self.retry.notify_waiters();
        }
        Ok(())
    }

    async fn read_pause_flag(
        &self,
        client: &LocalClient,
    ) -> Result<(BookmarkSlot, bool), TaskError> {
        let read = BookmarkSlot::read(client, default_partition(), self.key("pause"));
        let (slot, value) =
            read.await.map_err(|error| TaskError::failed("read the checkpoint", error))?;
        Ok((slot, value.as_deref() == Some(PAUSED)))
    }

    /// Makes the tenant store every message of an input, also those with QoS 0 and client events, and
    /// with their senders if the task needs them. It replaces the capture of an earlier task with this
    /// label, and lasts until [`Self::release_capture`], also through a restart.
    pub fn capture(&self, input: &Input, needs_sender: bool) {
        self.lock().input = Some(input.clone());
        let is_stored = input.stream.as_ref().is_none_or(|name| name == DEFAULT_STREAM);
        self.lock().capture = Some(Capture {
            filters: input.filter.iter().cloned().collect(),
            is_stored,
            needs_sender,
        });
        self.renew_capture();
    }

    /// Ends the capture of the task with this label.
    pub fn release_capture(&self) {
        self.lock().capture = None;
        self.renew_capture();
    }

    /// Applies the capture again, because its tenant can have been created since.
    pub fn renew_capture(&self) {
        let observed = self.lock();
        if let Some(broker) = self.context.broker(&self.tenant) {
            broker.set_capture(&self.label, observed.capture.clone());
        }
    }

    pub(super) fn set_cursor(&self, cursor: Cursor) {
        self.lock().cursor = Some(cursor);
    }

    /// Counts the backlog and finds its oldest record. The task itself never does this work.
    pub async fn measure(&self) {
        let cursor = {
            let mut observed = self.lock();
            if observed.measured_at.is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
                return;
            }
            observed.measured_at = Some(Instant::now());
            observed.cursor.clone()
        };
        // There is no cursor until the task has opened a local input.
        let Some(cursor) = cursor else { return };

        let backlog = count_backlog(&cursor).await;
        let oldest_ms = backlog.and_then(|(_, oldest_ms)| oldest_ms);
        self.update(|status| {
            status.backlog = backlog.map(|(records, _)| records);
            status.oldest_age_ms =
                oldest_ms.map(|ms| now_ms().saturating_sub(ms).max(0).unsigned_abs());
        });
    }

    /// Runs `attempt` again and again, each time with a new broker client. A failed attempt is
    /// followed by a backoff. This function returns only if the task was deleted with its tenant.
    ///
    /// The second argument of `attempt` is `true` while the task is paused. The attempt must then only
    /// report its position, and wait.
    ///
    /// `definition` describes the settings. A diagnosis that was stored for other ones is discarded.
    pub async fn supervise<F>(
        self: Arc<Self>,
        definition: String,
        attempt: impl Fn(Arc<LocalClient>, bool) -> F + Send + Sync,
    ) where
        F: Future<Output = Result<(), TaskError>> + Send + 'static,
    {
        let monitor = self.clone();
        self.spawn::<()>(async move {
            loop {
                tokio::time::sleep(WATCH_INTERVAL).await;
                monitor.measure().await;
            }
        });

        let mut hasher = DefaultHasher::new();
        hasher.write(definition.as_bytes());
        let definition_hash = hasher.finish();

        let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
        loop {
            let before = self.status();
            let began = Instant::now();
            // An attempt ends without an error when the task is paused or resumed.
            let Err(error) = self.run_attempt(&self.tenant, definition_hash, &attempt).await else {
                continue;
            };

            if self.context.broker(&self.tenant).is_none() {
                // Drop the cursor with its client, because the data of a deleted tenant is removed
                // only when it has no client left.
                self.lock().cursor = None;
            }
            if let Some(creator) = &self.creator
                && !creator.has_tenant(&self.context, &self.tenant)
            {
                self.stop();
                return;
            }

            if self.status().sent > before.sent || began.elapsed() > 2 * LONGEST_RETRY {
                backoff.reset();
            }
            // The jitter keeps many servers from reconnecting at the same moment.
            let delay = backoff.next_delay().mul_f64(0.75 + (now_ms() % 250) as f64 / 1000.0);
            self.report_failure(error, delay);
            let is_retry_requested =
                tokio::time::timeout(delay, self.retry.notified()).await.is_ok();
            if is_retry_requested {
                backoff.reset();
            }
        }
    }

    /// Waits until a tenant is deleted. A paused task sends no request that could fail because of it.
    async fn wait_for_deletion(&self, tenant: &TenantName) -> TaskError {
        while self.context.broker(tenant).is_some() {
            tokio::time::sleep(TENANT_INTERVAL).await;
        }
        TaskError::other(format!("tenant {tenant:?} not found; create it"))
    }

    /// Runs until a failure, or until the pause flag changes.
    async fn run_attempt<F>(
        &self,
        tenant: &TenantName,
        definition_hash: u64,
        attempt: &(impl Fn(Arc<LocalClient>, bool) -> F + Sync),
    ) -> Result<(), TaskError>
    where
        F: Future<Output = Result<(), TaskError>> + Send + 'static,
    {
        let mut client = self.connect_system()?;
        Box::pin(self.restore_diagnosis(&client, definition_hash)).await?;

        // Under the lock, `changed` reports exactly the changes after this read.
        let guard = self.pause_lock.lock().await;
        let mut changed = self.pause_changed.subscribe();
        let (_, is_paused) = self.read_pause_flag(&client).await?;
        drop(guard);

        // A paused attempt only reports its position, so it does not act as the creator.
        let creator = if is_paused { None } else { self.creator.as_ref() };
        if let Some(creator) = creator {
            client = Arc::new(creator.connect(&self.context, tenant).await?);
        }
        let revoked = async {
            match creator {
                Some(creator) => creator.revoked(&self.context, tenant).await,
                None if is_paused => self.wait_for_deletion(tenant).await,
                None => std::future::pending().await,
            }
        };

        // The attempt is a task of its own, so that a panic ends only the attempt.
        let mut task = self.spawn(attempt(client, is_paused));
        let result = tokio::select! {
            biased;
            _ = changed.changed() => Ok(()),
            result = &mut task => {
                result.unwrap_or_else(|error| Err(panicked(&error)))
            }
            error = revoked => Err(error),
        };
        task.abort();

        // Set the state again after a resume, because the paused attempt can have overwritten it.
        if result.is_ok() && is_paused {
            self.set_state(StreamTaskState::Starting);
        }
        result
    }
}

/// Describes a panic. Its message can quote a record, so the cause omits it.
fn panicked(error: &tokio::task::JoinError) -> TaskError {
    let cause = Cause::Failed { error: "internal error; see the log".to_owned() };
    TaskError::other(format!("internal error: {error}")).caused_by(cause)
}

/// Returns the number of unprocessed records and the timestamp of the oldest one, if any. Returns
/// `None` if a request to the broker fails.
async fn count_backlog(cursor: &Cursor) -> Option<(u64, Option<i64>)> {
    let mut records = 0;
    let mut oldest_ms = None;
    for (stream, offsets) in cursor.find_offsets().await? {
        for (partition, offset) in (0..).zip(offsets) {
            for filter in cursor.input.filter.iter() {
                // The reply has the first matching record, and the number of further ones.
                let get = GetRecords {
                    stream: StreamRef::Id(stream),
                    partition,
                    selector: RecordSelector::From(filter.clone(), RecordBound::Offset(offset)),
                    batch: Some(1),
                    max_bytes: 1,
                    direct: false,
                };
                let reply = cursor.client.request(Call::get_records(get)).await.ok()?;

                records += reply.records.len() as u64 + reply.remaining;
                oldest_ms = reply
                    .records
                    .iter()
                    .map(|first| first.record.timestamp_ms)
                    .chain(oldest_ms)
                    .min();
            }
        }
    }
    Some((records, oldest_ms))
}
