//! The bucket of a cluster. Its store can be slow, fail, or succeed without answering.
//!
//! Only a second thread (see [`blocking`]) can wait for the store. The checks and the maintenance run
//! on the thread of the simulation, so their requests can fail but take no time. The stager does not
//! wait, so each of its uploads is a task, which can also hang or outlast its answer.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use broker_api::ShardId;
use bytes::Bytes;
use consensus::simulation::{sleep, spawn};
use shard_client::{UploadCallback, UploadStore};
use storage::{Downloads, ObjectLease};
use storage_journal::objects::{ObjectCallback, ObjectError, ObjectInfo, ObjectStore, SimStore};
use storage_journal::random::Random;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::blocking;
use crate::world::{PlantedFault, Process};

/// The ending of the objects with records. The others are claims and markers.
const PACK_SUFFIX: &str = ".pack";
/// The directory of the markers with which shards hold a shared object (ADR 148).
const HOLDERS: &str = "holders/";

/// The longest time for which an upload hangs, or takes effect after its failure.
const HANG_MAX_MS: u64 = 5_000;

/// The uploader of one epoch of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UploaderId {
    pub(crate) shard: ShardId,
    pub(crate) epoch: u64,
}

impl UploaderId {
    /// Returns the uploader of a process. One whose kernel is closed precedes all others.
    pub(crate) fn of(process: &Process, shard: ShardId) -> Self {
        Self { shard, epoch: process.replica(shard, |replica| replica.epoch).unwrap_or(0) }
    }
}

thread_local! {
    /// The uploader that runs on this thread.
    static UPLOADER: Cell<Option<UploaderId>> = const { Cell::new(None) };
}

/// How the store treats requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Healthy,
    Slow,
    /// Half of all requests fail.
    Unreliable,
    /// Half of the writes fail, and have no effect.
    RefusesWrites,
    /// Half of the writes take effect, but time out.
    LosesAnswers,
    /// It is slow, and half of the staged objects arrive seconds after their upload has begun.
    Hangs,
}

/// The outcome of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Answered,
    Failed,
    Unanswered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// The course of the upload of a staged object.
#[derive(Clone, Copy, Debug)]
struct UploadPlan {
    /// The time after which the bucket has the object, if it ever has.
    stored_after: Option<Duration>,
    answered_after: Duration,
    is_success: bool,
    counter: &'static str,
}

struct StagedUpload {
    name: String,
    content: Bytes,
    done: ObjectCallback<()>,
}

/// A request for which its caller does not wait.
enum Request {
    /// The upload of the leader of this shard, or one under a lease.
    Put(Option<ShardId>, StagedUpload),
    Delete(String),
}

#[derive(Debug)]
struct State {
    condition: Condition,
    random: Random,
    last_failed_read: Option<Instant>,
    /// The latest epoch of each shard in which an uploader has run.
    epochs: BTreeMap<ShardId, u64>,
    /// The objects that a former leader has stored after the start of a later uploader, or that have
    /// arrived after their deletion.
    late_uploads: BTreeSet<String>,
    /// The staged objects whose upload has begun, and that have not been deleted.
    staged: BTreeSet<String>,
    /// The leader that has leased each name to another node.
    leases: BTreeMap<String, UploaderId>,
    counts: BTreeMap<&'static str, u64>,
}

#[derive(Debug)]
pub(crate) struct Bucket {
    objects: SimStore,
    state: Mutex<State>,
}

impl Bucket {
    pub(crate) fn new(seed: u64) -> Self {
        let state = State {
            condition: Condition::Healthy,
            random: Random::new(seed.into()),
            last_failed_read: None,
            epochs: BTreeMap::new(),
            late_uploads: BTreeSet::new(),
            staged: BTreeSet::new(),
            leases: BTreeMap::new(),
            counts: BTreeMap::new(),
        };
        Self { objects: SimStore::default(), state: Mutex::new(state) }
    }

    /// Returns the store for the tier of a replica. A tier is never freed, so the store owns neither
    /// the bucket nor the process.
    pub(crate) fn store(
        self: &Arc<Self>,
        process: &Process,
        shard: ShardId,
    ) -> Arc<dyn ObjectStore> {
        Arc::new(Store { bucket: Arc::downgrade(self), shard, requests: self.serve(process) })
    }

    /// Returns the store in which a node uploads the batches of its producers (ADR 178).
    pub(crate) fn upload_store(self: &Arc<Self>, process: &Process) -> Arc<dyn UploadStore> {
        Arc::new(NodeStore(self.serve(process)))
    }

    /// Returns a queue whose requests start for as long as a process runs.
    fn serve(self: &Arc<Self>, process: &Process) -> UnboundedSender<Request> {
        let (requests, mut queue) = unbounded_channel();
        let bucket = self.clone();
        let own = process.clone();
        process.spawn(async move {
            while let Some(request) = queue.recv().await {
                match request {
                    Request::Put(shard, upload) => bucket.start_staged(&own, shard, upload),
                    // The leader repeats a deletion that fails.
                    Request::Delete(name) => drop(bucket.write(&name, None)),
                }
            }
        });
        requests
    }

    /// Attributes the uploads under a lease to the leader that has granted it.
    pub(crate) fn note_lease(&self, lease: &ObjectLease, leader: UploaderId) {
        self.state().leases.extend(lease.objects.iter().map(|(_, name)| (name.clone(), leader)));
    }

    /// Returns `true` for a leased name that has no object, and no upload in progress.
    fn is_unused_lease(&self, name: &str) -> bool {
        let state = self.state();
        state.leases.contains_key(name)
            && !state.staged.contains(name)
            && !state.late_uploads.contains(name)
    }

    /// Returns the names of the staged objects that the bucket has or is about to get.
    pub(crate) fn staged_names(&self) -> Vec<String> {
        self.state().staged.iter().cloned().collect()
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        self.state().condition = condition;
    }

    /// Returns one of these objects that is missing or has another length.
    pub(crate) fn find_missing(&self, objects: Vec<ObjectInfo>) -> Option<ObjectInfo> {
        let stored = self.objects.objects();
        let length = |name: &str| stored.get(name).map(|content| content.len() as u64);
        objects.into_iter().find(|object| length(&object.name) != Some(object.length))
    }

    /// Attributes the requests of the calling thread to an uploader.
    pub(crate) fn enter(&self, uploader: UploaderId) {
        UPLOADER.set(Some(uploader));
        let mut state = self.state();
        let latest = state.epochs.entry(uploader.shard).or_default();
        *latest = uploader.epoch.max(*latest);
    }

    /// Returns an object with records that is not among `referenced`. Two kinds are exempt, which
    /// the product removes only long after a run has ended: a late upload, and an object that a
    /// shard holds for a move.
    pub(crate) fn find_unused(&self, referenced: &[ObjectInfo]) -> Option<String> {
        let stored = self.objects.objects();
        let is_held = |name: &str| {
            let directory = format!("{HOLDERS}{name}/");
            stored.keys().any(|marker| marker.starts_with(&directory))
        };
        let is_unused = |name: &&String| {
            name.ends_with(PACK_SUFFIX)
                && referenced.iter().all(|object| object.name != **name)
                && !self.state().late_uploads.contains(*name)
                && !is_held(name)
        };
        stored.keys().find(is_unused).cloned()
    }

    /// Returns `true` if a read has failed because of the [`Condition`] within a span of time.
    pub(crate) fn has_failed_read(&self, within: Duration) -> bool {
        self.state().last_failed_read.is_some_and(|time| time.elapsed() <= within)
    }

    /// Returns how often the requests have reached each situation of interest.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.state().counts.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count(&self, name: &'static str) {
        *self.state().counts.entry(name).or_default() += 1;
    }

    /// Returns the outcome and the duration of the next request.
    fn choose(&self, access: Access) -> (Outcome, Duration) {
        let mut state = self.state();
        let is_hit = state.random.chance(50);
        let outcome = match (state.condition, access) {
            (Condition::Unreliable, _) | (Condition::RefusesWrites, Access::Write) if is_hit => {
                Outcome::Failed
            }
            (Condition::LosesAnswers, Access::Write) if is_hit => Outcome::Unanswered,
            (
                Condition::Healthy | Condition::Slow | Condition::Unreliable | Condition::Hangs,
                _,
            )
            | (Condition::RefusesWrites | Condition::LosesAnswers, _) => Outcome::Answered,
        };

        let is_slow = matches!(state.condition, Condition::Slow | Condition::Hangs)
            || outcome == Outcome::Unanswered;
        let limit_us = if is_slow { 1_500_000 } else { 20_000 };
        (outcome, Duration::from_micros(state.random.below(limit_us)))
    }

    fn plan_staged(&self) -> UploadPlan {
        let (outcome, duration) = self.choose(Access::Write);
        let stored_after = (outcome != Outcome::Failed).then_some(duration / 2);
        let counter = match outcome {
            Outcome::Answered => "staged objects",
            Outcome::Failed => "staged objects whose upload fails",
            Outcome::Unanswered => "staged objects without an answer",
        };
        let is_success = outcome == Outcome::Answered;
        let plan = UploadPlan { stored_after, answered_after: duration, is_success, counter };

        let mut state = self.state();
        if state.condition != Condition::Hangs || state.random.chance(50) {
            return plan;
        }
        let hang = Duration::from_millis(state.random.below(HANG_MAX_MS));
        let plan = UploadPlan { stored_after: Some(duration / 2 + hang), ..plan };
        if state.random.chance(50) {
            let counter = "staged objects whose upload hangs";
            UploadPlan { answered_after: duration + hang, counter, ..plan }
        } else {
            UploadPlan { is_success: false, counter: "staged objects that arrive late", ..plan }
        }
    }

    /// Starts an upload that takes effect even if its process ends meanwhile.
    fn start_staged(
        self: &Arc<Self>,
        process: &Process,
        shard: Option<ShardId>,
        upload: StagedUpload,
    ) {
        let StagedUpload { name, content, done } = upload;
        let mut plan = self.plan_staged();
        if process.world.planted == Some(PlantedFault::EarlyPlaceholder) {
            plan = UploadPlan { answered_after: Duration::ZERO, is_success: true, ..plan };
        }
        self.count(plan.counter);
        self.state().staged.insert(name.clone());

        if let Some(delay) = plan.stored_after {
            let leader = match shard {
                Some(shard) => UploaderId::of(process, shard),
                None => self.state().leases[&name],
            };
            let bucket = self.clone();
            spawn(async move {
                sleep(delay).await;
                bucket.objects.set(&name, Some(content));
                bucket.note_arrival(&name, leader);
                let mut state = bucket.state();
                if !state.staged.contains(&name) {
                    state.late_uploads.insert(name);
                }
            });
        }

        let own = process.clone();
        process.spawn(async move {
            sleep(plan.answered_after).await;
            own.wait_while_paused().await;
            own.enter();
            done(if plan.is_success { Ok(()) } else { Err(unavailable()) });
        });
    }

    /// Remembers an object that the uploader of a later epoch can have missed in its listing.
    fn note_arrival(&self, name: &str, UploaderId { shard, epoch }: UploaderId) {
        let mut state = self.state();
        if state.epochs.get(&shard).is_some_and(|latest| epoch < *latest) {
            state.late_uploads.insert(name.to_owned());
        }
    }

    /// Stores or deletes an object in the middle of the request's duration.
    fn write(&self, name: &str, content: Option<Bytes>) -> Result<(), ObjectError> {
        let (outcome, duration) = self.choose(Access::Write);
        // The request of a process that has ended meanwhile does not arrive.
        if blocking::sleep(duration / 2).is_err() {
            return Err(unavailable());
        }

        if name.ends_with(PACK_SUFFIX) {
            self.count(match (&content, outcome) {
                (Some(_), Outcome::Answered) => "uploads",
                (Some(_), Outcome::Failed) => "failed uploads",
                (Some(_), Outcome::Unanswered) => "uploads without an answer",
                (None, Outcome::Answered | Outcome::Unanswered) => "deleted objects",
                (None, Outcome::Failed) => "failed deletions of objects",
            });
        }
        if outcome != Outcome::Failed {
            self.objects.set(name, content);
            let was_staged = self.state().staged.remove(name);
            if was_staged {
                self.count("deleted staged objects");
            }
        }
        if let Some(uploader) = UPLOADER.get() {
            self.note_arrival(name, uploader);
        }

        let has_answer = blocking::sleep(duration / 2).is_ok() && outcome == Outcome::Answered;
        if has_answer { Ok(()) } else { Err(unavailable()) }
    }

    /// Calls `done` at once, and then lets the caller wait. Other threads can wait for the same
    /// download, and would block the simulation if it were incomplete.
    fn read<T>(&self, done: ObjectCallback<T>, read: impl FnOnce(&SimStore, ObjectCallback<T>)) {
        let (outcome, duration) = self.choose(Access::Read);
        match outcome {
            Outcome::Answered => read(&self.objects, done),
            Outcome::Failed | Outcome::Unanswered => {
                self.state().last_failed_read = Some(Instant::now());
                self.count("failed reads of the bucket");
                done(Err(unavailable()));
            }
        }

        // If the process ends meanwhile, its next write fails.
        let _ = blocking::sleep(duration);
    }
}

fn unavailable() -> ObjectError {
    ObjectError::Unavailable("simulated fault".to_owned())
}

#[derive(Debug)]
struct Store {
    bucket: Weak<Bucket>,
    shard: ShardId,
    requests: UnboundedSender<Request>,
}

impl Store {
    fn bucket(&self) -> Arc<Bucket> {
        self.bucket.upgrade().expect("the bucket exists during the whole run")
    }
}

impl ObjectStore for Store {
    fn put(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        done(self.bucket().write(name, Some(content)));
    }

    fn put_cached(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        // Only the stager calls this. The queue is closed once its process has ended.
        let upload = StagedUpload { name: name.to_owned(), content, done };
        let _ = self.requests.send(Request::Put(Some(self.shard), upload));
    }

    fn get(&self, object: &ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>) {
        // Only the fetch of a client collects its downloads.
        if Downloads::current().is_some() {
            self.bucket().count("downloads for fetches");
        }
        let is_staged = self.bucket().state().staged.contains(&object.name);
        if is_staged {
            self.bucket().count("downloads of staged objects");
        }
        self.bucket().read(done, |objects, done| objects.get(object, range, done));
    }

    fn delete(&self, name: &str, done: ObjectCallback<()>) {
        // A server deletes the many unused names of a lease in parallel, which a thread here cannot.
        let bucket = self.bucket();
        done(if bucket.is_unused_lease(name) { Ok(()) } else { bucket.write(name, None) });
    }

    fn list(&self, directory: &str, done: ObjectCallback<Vec<ObjectInfo>>) {
        self.bucket().read(done, |objects, done| objects.list(directory, done));
    }
}

#[derive(Debug)]
struct NodeStore(UnboundedSender<Request>);

impl UploadStore for NodeStore {
    fn key_id(&self) -> Option<u32> {
        None
    }

    fn put(&self, name: &str, batches: Vec<Bytes>, done: UploadCallback) {
        let done: ObjectCallback<()> =
            Box::new(move |result| done(result.map_err(|error| error.to_string())));
        let upload = StagedUpload { name: name.to_owned(), content: batches.concat().into(), done };
        let _ = self.0.send(Request::Put(None, upload));
    }

    fn delete(&self, name: &str) {
        let _ = self.0.send(Request::Delete(name.to_owned()));
    }
}
