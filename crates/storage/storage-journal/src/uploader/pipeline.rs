//! Uploads the backlog, and builds the next object while earlier ones are being stored and committed.
//!
//! ```text
//!  build in memory -> put, several at a time -> commit the rows, one write at a time
//! ```
//!
//! - A log must have no gap below its last committed extent. Objects are therefore committed in the
//!   order in which they were built, and none after one that has failed.
//! - An id is reserved before its upload. Each write of rows also reserves the next ids, so an upload
//!   rarely waits for a commit.
//! - Nothing is in flight between two steps, and the ids that a step has not used are skipped. A copy
//!   of the data directory thus recognizes the objects of every later step as foreign.

use std::collections::VecDeque;
use std::sync::mpsc;
use std::time::Instant;

use storage::{Op, SubmitError};

use super::object::BuiltObject;
use super::{CommitResult, UploadError, Uploader, WRITE_EXTENTS_MAX, submit};
use crate::format::tier_rows::{self, ObjectSource, TierEpoch};
use crate::objects::{ObjectError, PendingRequest};

/// The number of ids that are reserved ahead, as a multiple of the concurrency of uploads.
const IDS_AHEAD_FACTOR: usize = 4;

/// A write whose result has not been seen.
struct PendingWrite {
    result: mpsc::Receiver<CommitResult>,
    /// The number of the last object that it reserves.
    reserves: u32,
}

/// The objects of one step that are not committed yet.
struct Pipeline<'a> {
    uploader: &'a mut Uploader,
    epoch: TierEpoch,
    /// The objects that are being stored, oldest first.
    uploads: VecDeque<(PendingRequest<()>, BuiltObject)>,
    /// The stored objects that wait for the next write. They precede those in `uploads`.
    stored: VecDeque<BuiltObject>,
    /// There is only one, because a write can succeed after an earlier one was rejected.
    write: Option<PendingWrite>,
    /// The number of the last object whose reservation is committed.
    reserved: u32,
    /// The memory of the previous object. New memory would take a page fault for each page.
    buffer: Vec<u8>,
}

impl Uploader {
    /// Uploads the next pending records. Returns `true` if there were any.
    pub(super) fn upload(&mut self, epoch: TierEpoch) -> Result<bool, UploadError> {
        let mut pipeline = Pipeline {
            reserved: self.number,
            uploader: self,
            epoch,
            uploads: VecDeque::new(),
            stored: VecDeque::new(),
            write: None,
            buffer: Vec::new(),
        };

        // The objects before a failure are committed too, so that an unreliable store makes progress.
        let started = pipeline.start_uploads();
        let finished = pipeline.finish();
        let count = started?;
        finished.map(|()| count > 0)
    }
}

impl Pipeline<'_> {
    /// Builds objects and starts their uploads until the time of the step is over. Returns their
    /// number.
    fn start_uploads(&mut self) -> Result<usize, UploadError> {
        let concurrency = self.uploader.tier.options.upload_concurrency;
        let deadline = Instant::now() + self.uploader.upload_time;
        let mut count = 0;
        while !self.uploader.pending.is_empty()
            && (count < concurrency || Instant::now() < deadline)
        {
            // The next object counts toward the limit, which bounds the memory.
            self.collect_uploads(concurrency - 1)?;
            self.commit_without_waiting()?;
            if let Some(object) = self.build()? {
                self.put(object)?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Waits for all uploads, and commits those before the first failure.
    fn finish(mut self) -> Result<(), UploadError> {
        let uploaded = self.collect_uploads(0);
        self.await_write()?;
        while !self.stored.is_empty() {
            self.start_write(self.reserved);
            self.await_write()?;
        }

        self.uploader.number = self.uploader.number.max(self.reserved);
        Ok(uploaded?)
    }

    /// Copies the next pending records to an object. Returns `None` if none of them needs an upload.
    fn build(&mut self) -> Result<Option<BuiltObject>, UploadError> {
        let uploader = &mut *self.uploader;
        let mut builder = uploader.builder(self.epoch);
        builder.use_buffer(std::mem::take(&mut self.buffer));

        let mut logs = 0;
        while logs < WRITE_EXTENTS_MAX
            && let Some(range) = uploader.pending.front_mut()
        {
            let is_range_complete =
                builder.copy_local(range, uploader.tier.options.object_bytes)?;
            if !is_range_complete {
                // The object is full. The rest of the range stays pending for the next one.
                break;
            }
            uploader.pending.pop_front();
            logs += 1;
        }
        Ok(builder.finish(ObjectSource::DataFiles)?)
    }

    /// Starts the upload of the object that was built last, as soon as its id is reserved.
    fn put(&mut self, mut object: BuiltObject) -> Result<(), SubmitError> {
        while self.reserved < self.uploader.number {
            if self.write.is_none() {
                self.start_write(self.last_to_reserve());
            }
            self.await_write()?;
        }
        assert!(object.row.id <= self.epoch.object_id(self.reserved), "the id is not reserved");

        let content = std::mem::take(&mut object.content);
        let request = self.uploader.start_put(self.epoch, &object.row, content.clone());
        self.uploads.push_back((request, object));
        // A store that has made its own copy, with checksums or encryption, has released this one.
        if content.is_unique() {
            self.buffer = content.into();
        }
        Ok(())
    }

    /// Returns the number of the last object that the next write should reserve.
    fn last_to_reserve(&self) -> u32 {
        let Uploader { tier, pending, number, .. } = &*self.uploader;
        let ahead =
            if pending.is_empty() { 0 } else { IDS_AHEAD_FACTOR * tier.options.upload_concurrency };
        self.reserved.max(number + ahead as u32)
    }

    /// Takes the results of the oldest uploads, and waits until at most `running_max` remain.
    fn collect_uploads(&mut self, running_max: usize) -> Result<(), ObjectError> {
        while let Some((request, object)) = self.uploads.pop_front() {
            let result = match request.try_result() {
                Some(result) => result,
                None if self.uploads.len() >= running_max => request.wait(),
                None => {
                    self.uploads.push_front((request, object));
                    break;
                }
            };
            if let Err(error) = result {
                // The later objects must not be committed without this one.
                self.abandon_uploads();
                return Err(error);
            }

            // Record that the object exists, which saves its test before an eviction.
            self.uploader.tier.lost().mark_not_lost(object.row.id);
            self.stored.push_back(object);
        }
        Ok(())
    }

    /// Waits for the running uploads, and forgets them. The next epoch releases their objects as
    /// orphans, but finds only those whose upload has ended.
    fn abandon_uploads(&mut self) {
        self.uploads.drain(..).for_each(|(request, _)| drop(request.wait()));
    }

    /// Starts the write of the stored objects, unless the previous one is still running.
    fn commit_without_waiting(&mut self) -> Result<(), SubmitError> {
        if let Some(write) = &self.write {
            let result = match write.result.try_recv() {
                Ok(result) => result,
                Err(mpsc::TryRecvError::Empty) => return Ok(()),
                Err(mpsc::TryRecvError::Disconnected) => Err(SubmitError::InDoubt),
            };
            self.on_write_result(write.reserves, result)?;
        }
        if !self.stored.is_empty() {
            self.start_write(self.last_to_reserve());
        }
        Ok(())
    }

    /// Submits the rows of as many stored objects as fit into a write, and reserves the ids up to the
    /// object with the number `reserves`.
    fn start_write(&mut self, reserves: u32) {
        assert!(self.write.is_none(), "the previous write can still be rejected");
        let mut ops: Vec<Op> = Vec::new();
        while let Some(object) = self.stored.pop_front_if(|object| {
            ops.is_empty() || ops.len() + object.row.extents.len() <= WRITE_EXTENTS_MAX
        }) {
            ops.extend(object.ops());
        }
        if reserves > self.reserved {
            ops.push(tier_rows::reserve(self.epoch.object_id(reserves)));
        }
        self.write = Some(PendingWrite { result: submit(&*self.uploader.engine, ops), reserves });
    }

    fn await_write(&mut self) -> Result<(), SubmitError> {
        let Some(write) = &self.write else { return Ok(()) };
        let result = write.result.recv().unwrap_or(Err(SubmitError::InDoubt));
        self.on_write_result(write.reserves, result)
    }

    fn on_write_result(&mut self, reserves: u32, result: CommitResult) -> Result<(), SubmitError> {
        self.write = None;
        if let Err(error) = result {
            // The next epoch releases these objects.
            self.stored.clear();
            self.abandon_uploads();
            return Err(error);
        }

        self.reserved = reserves;
        self.uploader.read_state.maintenance_signal.notify();
        Ok(())
    }
}
