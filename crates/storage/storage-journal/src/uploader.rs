//! Copies the records in data files to the object tier, and deletes objects (ADR 69).
//!
//! Only a leader or a single node runs an uploader. All its decisions are ordinary writes, so an
//! uploader that has lost its leadership changes nothing but objects that no row refers to. An
//! *epoch* is a numbered run of one uploader.
//!
//! ```text
//!  start   list the objects -> commit a new epoch -> claim them -> release the orphans of older epochs
//!  upload  build packs in memory -> commit their ids -> put them under new names -> commit their rows
//!  rewrite copy extents from objects into a new pack -> put it -> commit the exchange of their rows
//!  pass    upload the logs of staged objects -> release those objects
//!  delete  commit the removal of an object's extents -> wait -> upload the recovery image -> delete it -> remove its row
//! ```
//!
//! - A *namespace* is the directory of the store that holds the objects of this engine.
//! - A *claim* is a marker in the store that says which process uses the namespace.
//! - A restored or copied server moves to a new namespace, and copies the objects from the old one,
//!   its *origin*. Meanwhile its *hold*, another marker, stops deletions in the origin.
//! - An object is *released* when its extents are removed and its deletion is scheduled.
//! - An object is *lost* if it is missing or unreadable, and an *orphan* if it has no row.
//! - A *link* is the row of an object that another shard has uploaded. An *adoption* creates links.
//!
//! After any failure the next step starts a new epoch, which cleans up what the failure has left.

mod garbage;
mod image;
mod inherit;
mod lost;
mod merge;
mod object;
mod ownership;
mod pipeline;
mod purge;
mod salvage;
pub(crate) mod sharing;
mod staged;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::{Committed, Engine, Op, SubmitError, WriteBatch, WriteMode};

pub(crate) use self::garbage::retire;
use self::garbage::{GarbageScan, Verdict};
use self::image::ImageUploads;
pub use self::image::{ImageStore, RecoveryImage};
use self::inherit::OriginCopy;
pub use self::inherit::{hold_origin, inherit_objects};
use self::merge::MergeScan;
use self::object::{BuiltObject, ObjectBuilder};
use self::ownership::Claims;
pub use self::ownership::{check_namespace, take_over_objects};
pub(crate) use self::purge::purge_lost;
use self::sharing::Holders;
use self::staged::Passes;
use crate::format::tier_rows::{
    self, Claim, ObjectExtent, ObjectRow, ObjectSource, TierEpoch, TierRowError,
};
use crate::objects::{ObjectError, ObjectInfo, PendingRequest, request_each};
use crate::read_state::ReadState;
use crate::tier::{ObjectTier, PendingRange};

/// The longest time between two steps.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two steps while the recovery image waits for its upload.
const IMAGE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a step of the thread starts further uploads, before the other work has its turn.
const UPLOAD_TIME: Duration = Duration::from_secs(2);
/// The longest time between two checks of the claim.
const CLAIM_INTERVAL: Duration = Duration::from_secs(60);
/// The longest pause after repeated failures, in retry intervals.
const RETRY_INTERVALS_MAX: u32 = 5;
/// The duration of an epoch. Its end removes the uploads of a former leader that arrived late.
const EPOCH_MS: i64 = 86_400_000;
/// The longest duration of the first epoch on a shard with staged objects. A leader is nearly always
/// uploading one of those when it is replaced.
const FIRST_STAGING_EPOCH: Duration = Duration::from_secs(120);
/// The maximum number of extents in one write, which must fit into the queue of control writes.
const WRITE_EXTENTS_MAX: usize = 8_192;

type CommitResult = Result<Committed, SubmitError>;

/// The reason why a step has failed. The next step repeats the work.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UploadError {
    #[error(transparent)]
    Store(#[from] ObjectError),
    #[error("failed to record the change: {0}")]
    Commit(#[from] SubmitError),
    #[error("failed to copy records: {0}")]
    Copy(#[from] io::Error),
    #[error(transparent)]
    Row(#[from] TierRowError),
    #[error("a newer leader or a copy of the data directory has claimed the objects")]
    Superseded,
    #[error("the objects of the log cannot be shared yet")]
    NotShared,
    #[error(
        "directory {0} of the store is empty, but it should have {1} objects; check tier.url and \
         its mount, or, if the objects are lost, create any file in that directory"
    )]
    Empty(String, usize),
}

impl From<UploadError> for storage::ReadError {
    fn from(error: UploadError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// The epoch of an uploader.
#[derive(Clone, Copy, Debug)]
struct CurrentEpoch {
    row: TierEpoch,
    ends_ms: i64,
}

/// The upload of an object that takes over extents of others, and the write that follows it.
#[derive(Debug)]
struct Replacement {
    /// The id and the request, or `None` if no live record is left.
    upload: Option<(u64, PendingRequest<()>)>,
    ops: Vec<Op>,
}

/// Maintains the objects of one journal.
#[derive(Debug)]
pub struct Uploader {
    tier: &'static ObjectTier,
    read_state: Arc<ReadState>,
    engine: Arc<dyn Engine>,
    epoch: Option<CurrentEpoch>,
    /// The number of the last object id of the epoch that has been used or skipped.
    number: u32,
    pending: VecDeque<PendingRange>,
    /// Zero without a thread, so that the work of a step does not depend on the time.
    upload_time: Duration,
    /// `true` once an epoch has begun.
    has_had_epoch: bool,
    passes: Passes,
    garbage: GarbageScan,
    holders: Holders,
    merges: MergeScan,
    image: Option<ImageUploads>,
    /// See [`Claim::directory_id`].
    directory_id: u64,
    claim_checked_at: Instant,
    /// The name of a hold that suspends deletions.
    hold: Option<String>,
    /// The copy of the objects of a restored or copied data directory.
    copy: Option<OriginCopy>,
}

/// The thread of an uploader. Dropping the handle ends it after its current step, without waiting.
#[derive(Debug)]
pub struct UploaderHandle {
    _running: mpsc::Sender<()>,
}

impl Uploader {
    /// Returns `None` without an object tier.
    pub(crate) fn new(read_state: Arc<ReadState>, engine: Arc<dyn Engine>) -> Option<Self> {
        let tier = read_state.tier()?;
        Some(Self {
            tier,
            read_state,
            engine,
            epoch: None,
            number: 0,
            pending: VecDeque::new(),
            upload_time: Duration::ZERO,
            has_had_epoch: false,
            passes: Passes::default(),
            garbage: GarbageScan::default(),
            holders: Holders::default(),
            merges: MergeScan::default(),
            image: None,
            directory_id: 0,
            claim_checked_at: Instant::now(),
            hold: None,
            copy: None,
        })
    }

    /// Uploads the recovery image after each change of the objects, and `interval` after other
    /// changes.
    pub fn upload_image(&mut self, store: Box<dyn ImageStore>, interval: Duration) {
        self.image = Some(ImageUploads::new(store, interval));
    }

    /// Makes the first recovery image due at once, and with it the claim of a namespace.
    pub fn upload_image_now(&mut self) {
        if let Some(image) = &mut self.image {
            image.on_objects_changed();
        }
    }

    /// Sets a value that a copy of the data directory does not share. A copy then leaves the objects
    /// to the original, even if that is not running.
    pub fn set_directory_id(&mut self, id: u64) {
        self.directory_id = id;
    }

    fn is_image_pending(&self) -> bool {
        self.image.as_ref().is_some_and(|image| image.is_pending(&self.read_state))
    }

    /// Runs the uploader on a thread.
    ///
    /// # Errors
    ///
    /// Returns the I/O error if the thread cannot be started.
    pub fn spawn(mut self) -> io::Result<UploaderHandle> {
        let (running, stopped) = mpsc::channel();
        self.upload_time = UPLOAD_TIME;

        // If a copy from an origin is unfinished, raise its alarm now. The first step reports it
        // only after it has listed all objects, and the copy would look complete until then.
        if let Ok(Some(_)) = TierEpoch::origin(&*self.engine) {
            let text = "objects may still have to be copied; keep the old directories of the store \
                        until this alarm ends";
            self.tier.set_warning(Some(text.to_owned()));
        }

        thread::Builder::new().name("uploader".into()).spawn(move || {
            let mut failures = 0;
            while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
                let result = self.step();
                failures = if result.is_ok() { 0 } else { RETRY_INTERVALS_MAX.min(failures + 1) };
                match result {
                    // The step has found work, so the next one follows at once.
                    Ok(true) => {}
                    Ok(false) if self.is_image_pending() => {
                        self.tier.wait_for_backlog(IMAGE_POLL_INTERVAL)
                    }
                    Ok(false) => self.tier.wait_for_backlog(IDLE_INTERVAL),
                    // A stop ends this pause, so that the fault does not outlast the leadership.
                    Err(_) => _ = stopped.recv_timeout(self.tier.options.retry_interval * failures),
                }
            }

            self.tier.set_upload_fault(None);
            self.tier.set_warning(None);
        })?;
        Ok(UploaderHandle { _running: running })
    }

    /// Uploads some objects and deletes some. Returns `true` if it did any work.
    ///
    /// # Errors
    ///
    /// Returns a description of the failure. Unless the leadership has ended, that is also the
    /// [fault](ObjectTier::fault) of the tier until a step succeeds.
    pub fn step(&mut self) -> Result<bool, String> {
        if self.pending.is_empty() {
            self.pending = self.add_staged_pass(self.tier.take_backlog()).into();
        }

        let pending_before = self.pending.clone();
        let result = self.try_step();
        // These errors say nothing about the store. If a write is in doubt because the disk has
        // failed, the next step reports that.
        let is_interrupted = matches!(
            result,
            Err(UploadError::Commit(SubmitError::NotLeader | SubmitError::InDoubt))
        );
        let result = result.map_err(|error| error.to_string());
        if !is_interrupted {
            self.report_status(&result);
        }

        // The next step repeats the work in a new epoch, which cleans up after the failure.
        if result.is_err() {
            self.epoch = None;
            self.pending = pending_before;
        }
        result
    }

    /// Updates the fault and the warning of the tier after a step.
    fn report_status(&self, result: &Result<bool, String>) {
        let fault = result.as_ref().err().map(|error| format!("failed to update objects: {error}"));
        let had_fault = self.tier.set_upload_fault(fault.clone());
        match fault {
            Some(fault) if !had_fault => {
                tracing::warn!("{fault}; records stay on the disk meanwhile")
            }
            None if had_fault => tracing::info!("the object tier accepts uploads again"),
            Some(_) | None => {}
        }

        let held = self.hold.as_ref().map(|name| {
            format!(
                "no objects are deleted while a copy of this server copies them; if that server is \
                 gone, delete object {name}"
            )
        });
        let image_fault = self.image.as_ref().and_then(|image| image.fault.clone());
        let copying = self.copy.as_ref().map(OriginCopy::describe);
        self.tier.set_warning(image_fault.or(held).or(copying));
    }

    /// Does the work of one step. Returns `true` if there was any.
    fn try_step(&mut self) -> Result<bool, UploadError> {
        let now_ms = self.engine.clock_ms();
        // `sharing::adopt` sets this flag when it takes over the objects of a moving partition.
        let is_adopting = self.tier.is_adopting.swap(false, Ordering::AcqRel);
        let Some(epoch) = self.ensure_epoch(now_ms, is_adopting)? else { return Ok(false) };

        // A server with a copy of this data directory can claim the objects, and then delete them
        // after the deletion delay. Check several times per delay, to stop that in time.
        let claim_interval = CLAIM_INTERVAL.min(self.tier.options.delete_delay / 4);
        if self.claim_checked_at.elapsed() >= claim_interval {
            self.check_claim(epoch)?;
        }

        self.reserve_staged_ids(epoch)?;

        // Update the recovery image first, so that it stays current even if the uploads below keep
        // failing.
        if let Some(image) = &mut self.image {
            image.step(&self.read_state, &*self.engine, epoch);
        }

        let has_uploaded = self.upload(epoch)?;
        let has_replaced = self.replace_lost(epoch, now_ms)?;
        if has_uploaded || has_replaced {
            // The new extents need another search for merges.
            self.merges.invalidate();
        }

        self.merges.advance(self.tier, now_ms);
        let has_collected = self.release_staged(now_ms)? | self.collect_garbage(epoch, now_ms)?;
        // Merges can wait, so they get only one turn for each pass over the backlog.
        let is_merging = self.pending.is_empty() && self.merge(epoch)?;

        let has_changed = has_uploaded || has_replaced || has_collected || is_merging;
        if (has_changed || is_adopting)
            && let Some(image) = &mut self.image
        {
            image.on_objects_changed();
        }

        let has_copied = self.continue_copy()?;
        Ok(has_copied || has_changed)
    }

    /// Returns the current epoch, and begins one if this uploader has none or it is too old.
    /// Returns `None` if no epoch is needed yet.
    fn ensure_epoch(
        &mut self,
        now_ms: i64,
        is_adopting: bool,
    ) -> Result<Option<TierEpoch>, UploadError> {
        if let Some(epoch) = self.epoch
            && now_ms < epoch.ends_ms
        {
            return Ok(Some(epoch.row));
        }
        let has_records = !self.pending.is_empty() || is_adopting || self.tier.staged.is_wanted();
        match TierEpoch::of(&*self.engine)? {
            // The first epoch begins only when there is something to store.
            None if !has_records && !self.is_image_pending() => Ok(None),
            previous => self.begin_epoch(previous, now_ms).map(Some),
        }
    }

    /// Copies some inherited objects. Returns `true` if there were any.
    fn continue_copy(&mut self) -> Result<bool, UploadError> {
        let Some(copy) = &mut self.copy else { return Ok(false) };
        let has_copied = copy.advance(self.tier, &*self.engine)?;
        if copy.try_finish(self.tier, &*self.engine)? {
            self.copy = None;
        }
        Ok(has_copied)
    }

    /// Fails if this server no longer owns the objects, and looks for a hold.
    fn check_claim(&mut self, epoch: TierEpoch) -> Result<Claims, UploadError> {
        let claims = Claims::list(&*self.tier.store, Claim::of(&*self.engine, epoch.namespace)?)?;
        self.claim_checked_at = Instant::now();
        self.hold = claims.hold().cloned();
        if claims.is_superseded() {
            self.tier.staged.revoke_ids();
            return Err(UploadError::Superseded);
        }
        Ok(claims)
    }

    /// Moves to a new namespace, and leaves the old one to another server.
    fn leave_namespace(&self, old: TierEpoch) -> Result<TierEpoch, UploadError> {
        // The lowest bit is set so that the new namespace always differs from the old one.
        let namespace = old.namespace.wrapping_add(self.tier.options.new_namespace | 1);
        // A deposed leader also finds a later claim, but it cannot commit.
        self.commit(vec![old.put()])?;
        self.tier.staged.revoke_ids();
        tracing::warn!(
            "this data directory was copied, moved or rolled back, so its objects are copied from \
             directory {:032x} of the store to {namespace:032x}",
            old.namespace
        );
        inherit_objects(&*self.tier.store, &*self.engine, namespace)?;
        hold_origin(&*self.tier.store, &*self.engine)?;
        Ok(TierEpoch { namespace, ..old })
    }

    /// Commits the next epoch, and stores the claim that makes this process the owner of the
    /// namespace (its directory in the object store). If another copy of the data directory owns
    /// the namespace, this one moves to a new namespace first.
    fn begin_epoch(
        &mut self,
        previous: Option<TierEpoch>,
        now_ms: i64,
    ) -> Result<TierEpoch, UploadError> {
        let first = TierEpoch { namespace: self.tier.options.new_namespace, epoch: 0 };
        let previous = previous.unwrap_or(first);

        // The rows are read first, because staged objects get theirs during the listing.
        let rows = ObjectRow::all(&*self.engine)?;
        let has_staged_objects = self.adopt_staged(&rows);
        let directory = previous.directory();
        let listed = PendingRequest::start(|done| self.tier.store.list(&directory, done)).wait()?;
        let last_reserved_id = tier_rows::reserved(&*self.engine, previous)?;
        let own_claim = Claim::of(&*self.engine, previous.namespace)?;
        let stored_claims = Claims::list(&*self.tier.store, own_claim)?;
        let is_namespace_empty = listed.is_empty() && stored_claims.is_empty();

        let with_id = |object: ObjectInfo| Some((previous.parse_name(&object.name)?, object));
        let objects: BTreeMap<_, _> = listed.into_iter().filter_map(with_id).collect();
        self.compare_with_rows(previous, &own_claim, rows, &objects, is_namespace_empty)?;

        // Each id is reserved before its upload, so a higher one comes from another server.
        let has_foreign_uploads = objects.keys().any(|id| *id > last_reserved_id);
        let has_other_user = stored_claims.is_superseded() || has_foreign_uploads;
        if has_other_user || self.is_copied_directory(&own_claim) {
            let moved = self.leave_namespace(previous)?;
            return self.begin_epoch(Some(moved), now_ms);
        }

        let epoch = self.claim_next_epoch(previous, own_claim)?;
        self.enter_epoch(epoch, now_ms + self.next_epoch_ms(has_staged_objects))?;

        // Release the objects without a row, because no older uploader can commit one any more.
        // Skip this if the engine is damaged, because it can have lost the rows of needed objects.
        if self.engine.damage().is_empty() {
            self.release_orphans(previous, objects, now_ms)?;
        }
        Ok(epoch)
    }

    /// Returns `true` if this data directory is a copy of the one that has committed `claim`.
    fn is_copied_directory(&self, claim: &Claim) -> bool {
        let are_ids_known = claim.directory_id != 0 && self.directory_id != 0;
        are_ids_known && claim.directory_id != self.directory_id
    }

    /// Returns the duration of an epoch that begins now.
    fn next_epoch_ms(&self, has_staged_objects: bool) -> i64 {
        if self.has_had_epoch || !has_staged_objects {
            return EPOCH_MS;
        }
        let duration = FIRST_STAGING_EPOCH.min(self.tier.options.delete_delay.saturating_mul(10));
        i64::try_from(duration.as_millis()).expect("it is at most two minutes")
    }

    /// Makes a claimed epoch the current one, and resumes any copy from the origin.
    fn enter_epoch(&mut self, row: TierEpoch, ends_ms: i64) -> Result<(), UploadError> {
        self.copy = OriginCopy::resume(&*self.tier.store, &*self.engine, row)?;
        if let Some(image) = &mut self.image {
            image.on_objects_changed();
        }
        self.epoch = Some(CurrentEpoch { row, ends_ms });
        self.has_had_epoch = true;
        // Each epoch numbers its objects from the start.
        self.number = 0;
        Ok(())
    }

    /// Commits the epoch after `previous`, and replaces the stored claims by that of this process.
    fn claim_next_epoch(
        &mut self,
        previous: TierEpoch,
        mut claim: Claim,
    ) -> Result<TierEpoch, UploadError> {
        // Each process needs a claim of its own. `new_namespace` is a random value of this process,
        // so it also serves as the token that identifies the process in a claim.
        let token = self.tier.options.new_namespace;
        let is_own_claim = claim.number != 0 && claim.token == token;
        if !is_own_claim {
            claim =
                Claim { number: claim.number + 1, token, directory_id: self.directory_id, ..claim };
        }
        let row = TierEpoch { epoch: previous.epoch + 1, ..previous };
        self.commit(vec![row.put(), tier_rows::reserve(row.object_id(0)), claim.put()])?;

        // Store the claim before checking for others, so that of two servers that claim the objects
        // at the same time, at least one sees the other.
        ownership::put_claim(&*self.tier.store, &claim)?;
        let earlier_claims = self.check_claim(row)?.earlier();
        self.delete(&earlier_claims)?;
        Ok(row)
    }

    /// Schedules the deletion of the listed objects that have no row and that no shard holds.
    fn release_orphans(
        &mut self,
        epoch: TierEpoch,
        mut objects: BTreeMap<u64, ObjectInfo>,
        now_ms: i64,
    ) -> Result<(), UploadError> {
        // A staged object of this leader can get its row at any time until it leaves the registry.
        objects.retain(|id, _| !self.tier.staged.contains(*id));
        objects.retain(|id, _| self.engine.get(tier_rows::OBJECTS, &id.to_be_bytes()).is_none());
        let held = self.holders.held_in(&*self.tier.store, epoch)?;
        objects.retain(|_, object| !held.contains(&object.name));

        // The delay protects an upload that the original of a copied directory has completed.
        let delete_at_ms = self.deletion_time(now_ms);
        for (id, ObjectInfo { name, .. }) in objects {
            tracing::info!("releasing object {name}, whose upload was interrupted");
            self.commit(vec![ObjectRow::orphan(id, delete_at_ms).put()])?;
        }
        Ok(())
    }

    /// Checks that the store and the keys are those of the rows, and finds the missing and the
    /// truncated objects. `is_empty` says that the namespace has neither objects nor claims.
    fn compare_with_rows(
        &self,
        epoch: TierEpoch,
        claim: &Claim,
        mut rows: Vec<ObjectRow>,
        listed: &BTreeMap<u64, ObjectInfo>,
        is_empty: bool,
    ) -> Result<(), UploadError> {
        rows.retain(|row| row.delete_at_ms.is_none() && row.link.is_none());
        if is_empty && !rows.is_empty() {
            return Err(UploadError::Empty(epoch.directory(), rows.len()));
        }

        // One byte of the newest object shows whether the store is readable with these keys.
        if let Some(newest) = rows.iter().rfind(|row| listed.contains_key(&row.id))
            && let Err(error) = self.test(epoch, newest, 1)
        {
            if self.is_store_unreadable(&error, claim)? {
                return Err(error.into());
            }
            self.tier.report_failure(newest.id, &error);
        }

        self.report_missing(epoch, rows, listed)
    }

    /// Returns `true` if a failed read shows an outage or a missing key, and not just the loss of
    /// one object.
    fn is_store_unreadable(&self, error: &ObjectError, claim: &Claim) -> Result<bool, UploadError> {
        Ok(match *error {
            // One block with an unknown key id can be mere damage. The key is really missing if
            // the stored claim was encrypted with it too.
            ObjectError::WrongKey { unconfirmed_id: Some(id), .. } => {
                ownership::has_key(&*self.tier.store, claim, id)?
            }
            ObjectError::WrongKey { .. } | ObjectError::Unavailable(_) => true,
            ObjectError::NotFound(_) | ObjectError::Corrupt { .. } | ObjectError::Denied(_) => {
                false
            }
        })
    }

    /// Reports each object that the listing lacks, or shows as too short, as lost.
    fn report_missing(
        &self,
        epoch: TierEpoch,
        rows: Vec<ObjectRow>,
        listed: &BTreeMap<u64, ObjectInfo>,
    ) -> Result<(), UploadError> {
        let inherited_until = TierEpoch::origin(&*self.engine)?.map_or(0, |origin| origin.epoch);
        for row in rows {
            let error = match listed.get(&row.id) {
                // An inherited object is read from its origin until it has been copied.
                None if tier_rows::epoch_of(row.id) <= inherited_until => continue,
                None => ObjectError::NotFound(epoch.object(row.id, 0).name),
                Some(object) if object.length < row.length => ObjectError::truncated(&object.name),
                Some(_) => continue,
            };
            self.tier.report_failure(row.id, &error);
        }
        Ok(())
    }

    /// Reads the first `bytes` bytes of an object.
    fn test(&self, epoch: TierEpoch, row: &ObjectRow, bytes: u64) -> Result<(), ObjectError> {
        let object = row.object(epoch);
        PendingRequest::start(|done| self.tier.store.get(&object, 0..bytes, done)).wait().map(drop)
    }

    /// Starts the upload of an object that replaces the extents that `ops` remove.
    fn start_replacement(
        &self,
        epoch: TierEpoch,
        builder: ObjectBuilder,
        mut ops: Vec<Op>,
    ) -> Result<Replacement, UploadError> {
        let mut upload = None;
        if let Some(mut object) = builder.finish(ObjectSource::Rewrite)? {
            upload = Some((object.row.id, self.put(epoch, &mut object)?));
            ops.extend(object.ops());
        }
        Ok(Replacement { upload, ops })
    }

    fn finish_replacement(&self, replacement: Replacement) -> Result<(), UploadError> {
        Ok(self.commit(self.await_upload(replacement)?)?)
    }

    /// Waits for the upload of a replacement, and returns the operations that must follow it.
    fn await_upload(&self, replacement: Replacement) -> Result<Vec<Op>, ObjectError> {
        if let Some((id, request)) = replacement.upload {
            request.wait()?;
            self.tier.lost().mark_not_lost(id);
        }
        Ok(replacement.ops)
    }

    /// Copies the live records of sorted extents, which `ops` remove, and starts their upload.
    fn rewrite(
        &mut self,
        epoch: TierEpoch,
        extents: &[ObjectExtent],
        ops: Vec<Op>,
    ) -> Result<Replacement, UploadError> {
        let mut builder = self.builder(epoch);
        builder.copy_objects(self.tier, extents)?;
        self.merges.invalidate();
        self.start_replacement(epoch, builder, ops)
    }

    /// Merges the next small extents. Their old objects are left to the garbage scan. Returns `true`
    /// if more can be due.
    fn merge(&mut self, epoch: TierEpoch) -> Result<bool, UploadError> {
        let is_pass_running = self.merges.resume();
        if !is_pass_running {
            return Ok(false);
        }

        let mut replacements = Vec::new();
        while replacements.len() < self.tier.options.upload_concurrency {
            let extents =
                self.merges.next_object(self.tier, &self.read_state, WRITE_EXTENTS_MAX)?;
            if extents.is_empty() {
                break;
            }
            let ops = extents.iter().map(ObjectExtent::remove).collect();
            replacements.push(self.rewrite(epoch, &extents, ops)?);
        }

        for replacement in replacements {
            self.finish_replacement(replacement)?;
        }
        Ok(self.merges.resume())
    }

    /// Returns the operations that remove the extents of an object and schedule its deletion.
    fn release(&self, row: &ObjectRow, delete_at_ms: i64) -> Result<Vec<Op>, TierRowError> {
        let extents = row.current_extents(|key| self.engine.get(tier_rows::EXTENTS, key))?;
        let released = ObjectRow { delete_at_ms: Some(delete_at_ms), extents: Vec::new(), ..*row };
        Ok(extents.iter().map(ObjectExtent::remove).chain([released.put()]).collect())
    }

    /// Returns the engine time from which an object that is released now can be deleted.
    fn deletion_time(&self, now_ms: i64) -> i64 {
        let delay_ms = u64::try_from(self.tier.options.delete_delay.as_millis());
        // Stay below `i64::MAX`, which a stored row uses for "not released".
        now_ms.saturating_add_unsigned(delay_ms.unwrap_or(u64::MAX)).min(i64::MAX - 1)
    }

    fn builder(&mut self, epoch: TierEpoch) -> ObjectBuilder {
        self.number += 1;
        ObjectBuilder::new(self.read_state.clone(), epoch.object_id(self.number))
    }

    /// Starts an upload. Its id is committed first, so that an outdated copy of the data directory
    /// can tell the object from one of its own interrupted uploads.
    fn put(
        &self,
        epoch: TierEpoch,
        object: &mut BuiltObject,
    ) -> Result<PendingRequest<()>, SubmitError> {
        self.commit(vec![tier_rows::reserve(object.row.id)])?;
        Ok(self.start_put(epoch, &object.row, std::mem::take(&mut object.content)))
    }

    /// Starts the upload of an object whose id is reserved.
    fn start_put(&self, epoch: TierEpoch, row: &ObjectRow, content: Bytes) -> PendingRequest<()> {
        let name = epoch.object(row.id, row.length).name;
        PendingRequest::start(|done| self.tier.store.put(&name, content, done))
    }

    /// Marks as stale, rewrites, releases or deletes the next objects, as the garbage scan decides.
    /// Returns `true` if it has changed any.
    fn collect_garbage(&mut self, epoch: TierEpoch, now_ms: i64) -> Result<bool, UploadError> {
        let delay_ms =
            i64::try_from(self.tier.options.delete_delay.as_millis()).unwrap_or(i64::MAX);
        let verdicts = self.garbage.next_page(&*self.engine, &self.read_state, now_ms, delay_ms)?;
        let delete_at_ms = self.deletion_time(now_ms);

        let mut ops = Vec::new();
        let mut to_delete = Vec::new();
        let mut has_changed = false;
        for (row, verdict) in verdicts {
            match verdict {
                // A stale object needs a rewrite. The mark starts the delay before that.
                Verdict::MarkStale => {
                    ops.push(ObjectRow { stale_since_ms: Some(now_ms), ..row }.put())
                }
                // A backup, another server or a recovery can still need the object.
                Verdict::Delete if !self.can_delete(&row) => continue,
                Verdict::Delete => to_delete.push(row),
                Verdict::Release => ops.extend(self.release(&row, delete_at_ms)?),
                // `replace_lost` rewrites the readable part of a lost object.
                Verdict::Rewrite(_) if self.tier.lost().contains(row.id) => continue,
                Verdict::Rewrite(extents) => {
                    self.rewrite_object(epoch, &row, extents, delete_at_ms)?
                }
            }

            has_changed = true;
            if ops.len() >= WRITE_EXTENTS_MAX {
                self.commit(std::mem::take(&mut ops))?;
            }
        }
        self.commit(ops)?;

        self.delete_released(epoch, &to_delete)?;
        Ok(has_changed)
    }

    /// Copies the live `extents` of an object to new objects, and releases it.
    fn rewrite_object(
        &mut self,
        epoch: TierEpoch,
        row: &ObjectRow,
        mut extents: Vec<ObjectExtent>,
        delete_at_ms: i64,
    ) -> Result<(), UploadError> {
        // Salvaged records lie between two extents of a log, so those cannot be joined.
        while let Some(index) = extents.windows(2).position(|pair| pair[0].log == pair[1].log) {
            let separate = extents.remove(index);
            let replacement = self.rewrite(epoch, &[separate], vec![separate.remove()])?;
            self.finish_replacement(replacement)?;
        }

        let release_ops = self.release(row, delete_at_ms)?;
        let replacement = self.rewrite(epoch, &extents, release_ops)?;
        self.finish_replacement(replacement)
    }

    /// Deletes released objects, except those that another shard holds, and removes their rows.
    fn delete_released(&mut self, epoch: TierEpoch, rows: &[ObjectRow]) -> Result<(), UploadError> {
        if rows.is_empty() {
            return Ok(());
        }
        // A copy of this server can have stored a claim or a hold since the last check.
        let claims = self.check_claim(epoch)?;
        if claims.hold().is_some() {
            return Ok(());
        }

        let unshared = self.holders.leave(&*self.tier.store, epoch, rows)?;
        self.delete(&unshared)?;
        let remove = |row: &ObjectRow| Op::Remove { table: tier_rows::OBJECTS, key: row.key() };
        Ok(self.commit(rows.iter().map(remove).collect())?)
    }

    /// Returns `false` if a backup, another server or a recovery can still need a released object.
    fn can_delete(&self, row: &ObjectRow) -> bool {
        !self.tier.is_deletion_held()
            && self.hold.is_none()
            && self.image.as_ref().is_none_or(|image| image.can_delete(row.id))
    }

    fn delete(&self, names: &[String]) -> Result<(), ObjectError> {
        request_each(names, |name, done| self.tier.store.delete(name, done)).map(drop)
    }

    /// Commits operations durably, unless there are none.
    fn commit(&self, ops: Vec<Op>) -> Result<(), SubmitError> {
        if ops.is_empty() { Ok(()) } else { commit(&*self.engine, ops) }
    }
}

fn commit(engine: &dyn Engine, ops: Vec<Op>) -> Result<(), SubmitError> {
    submit(engine, ops).recv().unwrap_or(Err(SubmitError::InDoubt)).map(drop)
}

/// Submits a durable write, and returns the channel of its result.
fn submit(engine: &dyn Engine, ops: Vec<Op>) -> mpsc::Receiver<CommitResult> {
    let (sender, receiver) = mpsc::channel();
    let write = WriteBatch { ops, mode: WriteMode::Durable };
    engine.submit(write, Box::new(move |result| drop(sender.send(result))));
    receiver
}
