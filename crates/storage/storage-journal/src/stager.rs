//! Uploads the payloads of bucket streams before their writes are planned (ADR 176).
//!
//! ```text
//!  submit -> waiting writes -> staged object -> write queue: placeholders
//!                '-- little traffic, slow store or conflict --> write queue: payloads
//! ```
//!
//! A write keeps its payloads until it is planned, so it can always do without the store. An engine
//! without a bucket stream passes its writes through, and has no thread for this.

mod draft;
mod waiting;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::HashMap;
use storage::batch::BatchHeader;
use storage::{
    Append, CommitCallback, DownloadCallback, DownloadedObject, LogId, ObjectLease, Op,
    OutageBackoff, PayloadRoute, QuietStreams, RoutedBytes, StagedBatch, StagedRecords, StreamKey,
    SubmitError, WAITING_BACKLOG_BYTES_MAX, WriteBatch, WriteMode,
};

use self::draft::{Draft, encoded_batch, payload_bytes};
use self::waiting::{Destination, DueUpload, Payload, UploadOutcome, WaitingWrites, Write};
use crate::format::tier_rows::TierEpoch;
use crate::objects::{CachedContent, ObjectError, ObjectInfo};
use crate::read_state::ReadState;
use crate::tier::{ObjectTier, OpenObject, lock};
use crate::writer::classify::WriteClass;
use crate::writer::queue::Admission;

/// The number of objects in the lease of another node.
const LEASED_OBJECTS: usize = 64;

/// Passes a write to the write queue. It can call the callback before it returns.
pub(crate) type WriteSink = Box<dyn Fn(WriteBatch, CommitCallback, Admission) + Send + Sync>;

/// The caller of [`Stager::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StagerMode {
    /// A thread, which starts with the first write that waits.
    Thread,
    /// The owner of an engine without threads.
    Inline,
}

/// An object of another node, whose batches the kernel is appending.
#[derive(Debug)]
struct RemoteObject {
    open: Arc<OpenObject>,
    content: Bytes,
}

impl RemoteObject {
    /// Returns the place of a batch that is a slice of the content, and thus certainly unchanged.
    fn place_of(&self, batch: &[u8]) -> Option<StagedRecords> {
        let position = self.content.element_offset(batch.first()?)?;
        let batch = StagedBatch {
            object: self.open.id,
            object_length: self.open.length,
            position: u32::try_from(position).ok()?,
            length: u32::try_from(batch.len()).ok()?,
            crc: BatchHeader::decode(batch).ok()?.crc,
        };
        Some(StagedRecords { batch, first_record: 0 })
    }
}

#[derive(Debug)]
struct State {
    waiting: WaitingWrites,
    quiet: QuietStreams,
    remote_objects: Vec<Weak<RemoteObject>>,
    routed: HashMap<LogId, RoutedBytes>,
    /// `true` if the tier has the fault of an outage.
    has_fault: bool,
    has_thread: bool,
    is_closed: bool,
}

/// The first stage of the write path of a leader or a single node that has an object tier.
#[derive(derive_more::Debug)]
pub(crate) struct Stager {
    tier: &'static ObjectTier,
    read_state: Arc<ReadState>,
    mode: StagerMode,
    #[debug(skip)]
    sink: WriteSink,
    /// The memory limit of the write queue.
    bytes_max: usize,
    /// It is held while waiting writes go to the sink, so that no other write overtakes them.
    state: Mutex<State>,
    deadline_changed: Condvar,
    waiting_bytes: AtomicU64,
}

impl Stager {
    /// Returns `None` without an object tier.
    pub(crate) fn new(
        read_state: Arc<ReadState>,
        bytes_max: usize,
        mode: StagerMode,
        sink: WriteSink,
    ) -> Option<Arc<Self>> {
        let tier = read_state.tier()?;
        tier.staged.begin_leadership();
        if read_state.state().has_bucket_stream() {
            tier.want_staging();
        }

        let options = tier.options.staging;
        let waiting_bytes_max = bytes_max.min(bytes_max / 2 + WAITING_BACKLOG_BYTES_MAX as usize);
        let state = State {
            waiting: WaitingWrites::new(options, tier.options.retry_interval, waiting_bytes_max),
            quiet: QuietStreams::new(options.quiet_bytes_per_second),
            remote_objects: Vec::new(),
            routed: HashMap::new(),
            has_fault: false,
            has_thread: false,
            is_closed: false,
        };
        Some(Arc::new(Self {
            tier,
            read_state,
            mode,
            sink,
            bytes_max,
            state: Mutex::new(state),
            deadline_changed: Condvar::new(),
            waiting_bytes: AtomicU64::new(0),
        }))
    }

    /// Passes a write on, now or after the upload that it waits for.
    #[inline]
    pub(crate) fn submit(self: &Arc<Self>, batch: WriteBatch, done: CommitCallback) {
        if self.tier.staged.is_wanted() {
            self.route(batch, done);
            return;
        }

        let creates_bucket_stream = |op: &Op| matches!(op, Op::SetRetention { policy, .. } if policy.bucket_stream.is_some());
        if batch.ops.iter().any(creates_bucket_stream) {
            self.tier.want_staging();
        }
        (self.sink)(batch, done, Admission::Limited);
    }

    fn route(self: &Arc<Self>, batch: WriteBatch, done: CommitCallback) {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let write = self.classify(&mut state, batch, done, now);
        let old_deadline = state.waiting.deadline();

        let passing = match state.is_closed {
            true => Some(write),
            false => state.waiting.submit(write, now),
        };
        if state.waiting.deadline() != old_deadline {
            self.wake_thread(&mut state);
        }
        self.forward_ready(&mut state);

        // The lock is released first, because the sink encodes the records of ordinary streams.
        let passing = passing.map(|write| state.finish(write, self.tier));
        drop(state);
        match passing {
            Some((batch, done)) => (self.sink)(batch, done, Admission::Limited),
            None if self.mode == StagerMode::Inline => drop(self.advance()),
            None => {}
        }
    }

    /// Decides where the payloads of a write should go, and whether it can wait.
    fn classify(
        &self,
        state: &mut State,
        batch: WriteBatch,
        done: CommitCallback,
        now: Instant,
    ) -> Write {
        let mut payloads = Vec::new();
        let mut has_ordinary_append = false;
        for (op, operation) in batch.ops.iter().enumerate() {
            let Op::Append(append) = operation else { continue };
            let log = append.log;
            let Some(stream) = self.read_state.state().bucket_stream(log) else {
                has_ordinary_append = true;
                continue;
            };

            let stream = StreamKey { tenant: storage::tenant_of_log(log), stream };
            let bytes = payload_bytes(&append.body);
            let is_quiet = state.quiet.admit(stream, bytes, now);
            let destination = self.destination_of(state, append, is_quiet);
            payloads.push(Payload { op, log, bytes, destination });
        }

        // A client waits for a durable barrier. The others precede cleanups, such as that of every
        // ended session, and must not cost the uploads of all waiting writes.
        let class = WriteClass::of(&batch);
        let is_urgent_barrier = batch.ops.is_empty() && batch.mode == WriteMode::Durable;
        let is_control = class.control && !is_urgent_barrier;
        let can_wait = !has_ordinary_append && (is_control || !payloads.is_empty());
        Write { batch, done, payloads, bytes: class.bytes, can_wait }
    }

    fn destination_of(&self, state: &State, append: &Append, is_quiet: bool) -> Destination {
        let encoded = encoded_batch(&append.body);
        let is_marker = |batch: &Bytes| BatchHeader::decode(batch).is_ok_and(|it| it.is_control());
        let is_small = |batch: &Bytes| batch.len() < self.tier.options.staging.batch_bytes_min;
        if encoded.is_some_and(|batch| is_small(batch) || is_marker(batch)) {
            return Destination::Replicated(PayloadRoute::SmallBatch);
        }
        // Every later object would have to stay until the lost one returns or is purged.
        if self.tier.staged.is_blocked(append.log) {
            return Destination::Replicated(PayloadRoute::Backlog);
        }

        for object in state.remote_objects.iter().filter_map(Weak::upgrade) {
            if let Some(place) = encoded.and_then(|batch| object.place_of(batch)) {
                return Destination::Staged(place, object.open.clone());
            }
        }

        if is_quiet {
            Destination::Replicated(PayloadRoute::Quiet)
        } else if self.is_backlog_full() {
            Destination::Replicated(PayloadRoute::Backlog)
        } else {
            Destination::Bucket
        }
    }

    fn is_backlog_full(&self) -> bool {
        self.tier.staged.backlog_bytes() >= self.tier.options.staging.backlog_bytes_max
    }

    /// Passes on the writes whose wait has ended, and publishes the state of the others.
    fn forward_ready(&self, state: &mut State) {
        while let Some(writes) = state.waiting.take_ready() {
            for write in writes {
                let (batch, done) = state.finish(write, self.tier);
                (self.sink)(batch, done, Admission::Exempt);
            }
        }
        self.waiting_bytes.store(state.waiting.bytes() as u64, Ordering::Relaxed);

        let error = state.waiting.lasting_error();
        if error.is_some() != state.has_fault {
            state.has_fault = error.is_some();
            let fault = error.map(|error| format!("bucket streams are being replicated: {error}"));
            match &fault {
                Some(fault) => tracing::warn!("{fault}; check the object store"),
                None => tracing::info!("bucket streams are written to the object store again"),
            }
            self.tier.staged.set_fault(fault);
        }
    }

    /// Starts the uploads that are due, and ends the wait for those that have taken too long.
    /// Returns the time until the next call.
    pub(crate) fn advance(self: &Arc<Self>) -> Option<Duration> {
        loop {
            let now = Instant::now();
            let mut state = lock(&self.state);
            if state.is_closed {
                return None;
            }
            let due = state.waiting.poll(now);
            self.forward_ready(&mut state);

            let Some(upload) = due else {
                return state.waiting.deadline().map(|at| at.saturating_duration_since(now));
            };
            drop(state);
            self.start_upload(upload);
        }
    }

    fn start_upload(self: &Arc<Self>, DueUpload { set, draft }: DueUpload) {
        let is_test = draft.is_none();
        let draft: Draft = draft.unwrap_or_default();
        let (content, layout) = draft.encode(self.tier.options.staging.batch_bytes_min);
        let content = if is_test { OutageBackoff::TEST_CONTENT } else { content };
        if content.is_empty() {
            self.on_upload_ended(set, UploadOutcome::Unnecessary);
            return;
        }

        let length = u32::try_from(content.len()).expect("the layout has this length");
        let Some(object) = self.tier.open_staged(length) else {
            let error = "the uploader has reserved no names for objects".to_owned();
            self.on_upload_ended(set, UploadOutcome::Failed(error));
            return;
        };
        let id = object.id;
        let name = describe(object.namespace, id, length).name;

        // The callback keeps the object open, so that its deletion cannot precede a late upload.
        let stager = Arc::downgrade(self);
        let done = move |result: Result<(), ObjectError>| {
            let outcome = match result {
                Ok(()) => UploadOutcome::Stored(object, layout),
                Err(error) => UploadOutcome::Failed(error.to_string()),
            };
            if let Some(stager) = stager.upgrade() {
                stager.on_upload_ended(set, outcome);
            }
        };
        self.tier.store.put_cached(&name, content.clone(), Box::new(done));
        self.tier.cache_staged(id, &content);
    }

    fn on_upload_ended(&self, set: u64, outcome: UploadOutcome) {
        let mut state = lock(&self.state);
        state.waiting.on_upload_ended(set, outcome, Instant::now());
        self.forward_ready(&mut state);
        self.deadline_changed.notify_one();
    }

    /// Tells the thread that the deadline has changed, and starts it if it does not run.
    fn wake_thread(self: &Arc<Self>, state: &mut State) {
        if self.mode == StagerMode::Inline || state.has_thread {
            self.deadline_changed.notify_one();
            return;
        }

        let stager = self.clone();
        match std::thread::Builder::new().name("stager".into()).spawn(move || stager.run()) {
            Ok(_) => state.has_thread = true,
            Err(error) => {
                tracing::warn!(%error, "failed to start the thread for bucket streams");
                state.waiting.give_up_all(PayloadRoute::Memory);
            }
        }
    }

    fn run(self: Arc<Self>) {
        loop {
            self.advance();
            let state = lock(&self.state);
            if state.is_closed {
                return;
            }
            self.sleep(state);
        }
    }

    /// Waits for the deadline, or for a change of it.
    fn sleep(&self, state: MutexGuard<'_, State>) {
        match state.waiting.deadline() {
            Some(at) => {
                let timeout = at.saturating_duration_since(Instant::now());
                drop(self.deadline_changed.wait_timeout(state, timeout));
            }
            None => drop(self.deadline_changed.wait(state).unwrap_or_else(PoisonError::into_inner)),
        }
    }

    /// Returns the bytes of the waiting writes that count as a backlog of the engine. They can use
    /// half of the queue's limit without that, so that the backlog never pauses ordinary streams.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.waiting_bytes.load(Ordering::Relaxed).saturating_sub(self.bytes_max as u64 / 2)
    }

    /// See [`storage::Engine::routed_bytes`].
    pub(crate) fn routed_bytes(&self, log: LogId) -> RoutedBytes {
        lock(&self.state).routed.get(&log).copied().unwrap_or_default()
    }

    /// See [`storage::Engine::lease_objects`].
    pub(crate) fn lease(&self) -> Option<ObjectLease> {
        let state = lock(&self.state);
        if state.is_closed || state.waiting.has_outage() || self.is_backlog_full() {
            return None;
        }

        let duration = self.tier.options.staging.lease;
        let (namespace, ids) = self.tier.staged.lease(LEASED_OBJECTS, Instant::now() + duration);
        let objects: Vec<_> =
            ids.iter().map(|id| (*id, describe(namespace, *id, 0).name)).collect();
        (!objects.is_empty()).then_some(ObjectLease { objects, duration })
    }

    /// See [`storage::Engine::download_staged`].
    pub(crate) fn download(self: &Arc<Self>, id: u64, length: u32, done: DownloadCallback) {
        if length == 0 || length as usize > self.bytes_max || self.is_backlog_full() {
            done(Err(format!("the leader has no room for a staged object of {length} bytes")));
            return;
        }
        let Some(open) = self.tier.open_leased(id, length, Instant::now()) else {
            done(Err("the lease of the staged object has ended".to_owned()));
            return;
        };

        let stager = self.clone();
        let object = describe(open.namespace, id, length);
        let register = move |result: Result<CachedContent, ObjectError>| match result {
            Ok(CachedContent { content, .. }) => done(Ok(stager.register(open, content))),
            Err(error) => done(Err(error.to_string())),
        };
        self.tier.store.get_cached(&object, 0..object.length, Box::new(register));
    }

    fn register(&self, open: Arc<OpenObject>, content: Bytes) -> DownloadedObject {
        self.tier.cache_staged(open.id, &content);
        let object = Arc::new(RemoteObject { open, content: content.clone() });

        let mut state = lock(&self.state);
        state.remote_objects.retain(|object| object.strong_count() > 0);
        state.remote_objects.push(Arc::downgrade(&object));
        DownloadedObject { content, registration: Box::new(object) }
    }

    /// Passes all waiting writes on with their payloads. No later write waits.
    pub(crate) fn close(&self) {
        let mut state = self.begin_close();
        self.forward_ready(&mut state);
    }

    /// Like [`Self::close`], but fails the waiting writes, because nobody uses the engine any more.
    pub(crate) fn abandon(&self) {
        let mut state = self.begin_close();
        while let Some(writes) = state.waiting.take_ready() {
            writes.into_iter().for_each(|write| (write.done)(Err(SubmitError::NotLeader)));
        }
    }

    fn begin_close(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.is_closed, true) {
            self.tier.staged.end_leadership();
        }
        state.waiting.give_up_all(PayloadRoute::Conflict);
        if std::mem::take(&mut state.has_fault) {
            self.tier.staged.set_fault(None);
        }
        state.waiting.end_outage();
        self.deadline_changed.notify_one();
        state
    }
}

impl State {
    /// Counts the payloads of a write, and returns it as the write queue gets it.
    fn finish(&mut self, write: Write, tier: &ObjectTier) -> (WriteBatch, CommitCallback) {
        let Write { mut batch, done, payloads, .. } = write;
        let mut objects = Vec::new();
        // An insertion moves the later operations, so those come first.
        for Payload { op, log, bytes, destination } in payloads.into_iter().rev() {
            let route = match destination {
                Destination::Staged(place, object) => {
                    batch.ops.insert(op, Op::Staged(place));
                    objects.push(object);
                    PayloadRoute::Staged
                }
                Destination::Replicated(reason) => reason,
                // A closed stager lets no write wait.
                Destination::Bucket | Destination::Drafted(_) => PayloadRoute::Conflict,
            };
            self.routed.entry(log).or_default().add(route, bytes);
            tier.count_routed(route, bytes);
        }
        for op in &batch.ops {
            if let Op::DropLog(log) = op {
                self.routed.remove(log);
            }
        }

        if objects.is_empty() {
            return (batch, done);
        }
        // The callback runs after the write is applied, and only then may its objects be closed.
        let close_objects = move |result| {
            drop(objects);
            done(result);
        };
        (batch, Box::new(close_objects))
    }
}

/// Returns the name and the length of a staged object.
fn describe(namespace: u128, id: u64, length: u32) -> ObjectInfo {
    // The id has the epoch.
    TierEpoch { namespace, epoch: 0 }.object(id, length.into())
}
