//! Uploads the rows of a checkpoint, from which a lost data directory is recovered (ADR 113).
//!
//! The rows are read from the state tables, so the upload holds no lock of the state.
//!
//! ```text
//! part  ([key: bytes][value: bytes])*     in the encoding and the order of format::rows
//!       [0: u32][bytes of a pack]         the tails of logs, after all rows
//! ```

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::Engine;
use storage::state::RowKey;

use crate::files::state_table::{self, Table, Tombstones};
use crate::format::codec::put_bytes;
use crate::format::rows;
use crate::format::tier_rows::{ObjectRow, TierEpoch, is_tier_table};
use crate::maintenance::tail::TAIL_PREFIX;
use crate::read_state::{ReadState, SavedCheckpoint};
use crate::wal::Clocks;

/// The average size of a part. The keys determine where parts end, so unchanged parts stay equal.
const PART_BYTES: usize = 1 << 20;
const PART_BYTES_MAX: usize = 8 << 20;
/// An upload is followed by a pause of this multiple of its duration.
const PAUSE_FACTOR: u32 = 5;
/// The interval is this multiple of the longest time for which a recovery image waits for uploads.
const WAITS_PER_INTERVAL: u32 = 4;
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The destination of the recovery image.
pub trait ImageStore: Debug + Send {
    /// Stores a recovery image, and then deletes the earlier ones of its namespace. Blocks.
    ///
    /// # Errors
    ///
    /// Returns the reason for the operator. The previous recovery image then stays valid.
    fn replace(&mut self, epoch: TierEpoch, image: &RecoveryImage) -> Result<(), String>;

    /// Reads the next piece of the stored recovery image back, and describes its damage, if it has
    /// any. The next [`Self::replace`] repairs that damage. Blocks.
    fn find_damage(&mut self) -> Option<String>;
}

/// The state of an engine at one point in time, with the list of its objects.
#[derive(Debug)]
pub struct RecoveryImage {
    /// The state tables, base first.
    tables: Vec<Arc<Table>>,
    /// See [`crate::maintenance::tail`].
    tails: Bytes,
    /// The clocks of the engine.
    pub clocks: Clocks,
}

impl RecoveryImage {
    /// Encodes the state and passes its parts to `take`. `redact` receives the table, the key and the
    /// value of each row that a user of the engine has stored, and returns the value to keep.
    ///
    /// # Errors
    ///
    /// Fails if a state table is unreadable, or if `take` fails.
    pub fn encode<E: From<io::Error>>(
        &self,
        mut redact: impl FnMut(&str, &[u8], Bytes) -> Option<Bytes>,
        mut take: impl FnMut(Bytes) -> Result<(), E>,
    ) -> Result<(), E> {
        let newest_first: Vec<_> = self.tables.iter().rev().map(Arc::as_ref).collect();
        let mut part = Vec::new();
        for entry in state_table::merged(&newest_first, Tombstones::Drop) {
            // An entry without a value marks a removed row.
            let (key, Some(mut value)) = entry.map_err(io::Error::other)? else { continue };
            let (row, _) = rows::row(&key, value.clone()).map_err(io::Error::other)?;
            if let RowKey::Row(table, row_key) = row
                && !is_tier_table(&table)
            {
                // Omit the tables whose names start with a dot: they describe this node's files.
                if table.starts_with('.') {
                    continue;
                }
                let Some(kept) = redact(&table, &row_key, value) else { continue };
                value = kept;
            }

            put_bytes(&mut part, &key);
            put_bytes(&mut part, &value);
            // Let the hash of the key decide where a part ends, so that unchanged rows give the
            // same parts in the next image. Parts then have about `PART_BYTES` on average.
            let ends_part = crc32c::crc32c(&key) as usize % PART_BYTES < key.len() + value.len();
            if ends_part || part.len() >= PART_BYTES_MAX {
                take(std::mem::take(&mut part).into())?;
            }
        }
        if !part.is_empty() {
            take(part.into())?;
        }

        for chunk in self.tails.chunks(PART_BYTES) {
            take([TAIL_PREFIX, chunk].concat().into())?;
        }
        Ok(())
    }
}

/// A checkpoint that maintenance has been asked for.
#[derive(Debug)]
struct Request {
    reply: mpsc::Receiver<SavedCheckpoint>,
    /// The objects that were released before the request.
    released: BTreeSet<u64>,
}

/// Decides when the recovery image is uploaded.
#[derive(Debug)]
pub(super) struct ImageUploads {
    store: Box<dyn ImageStore>,
    interval: Duration,
    /// The interval, or less if the records in the stored recovery image must be erased sooner.
    current_interval: Duration,
    verified_at: Instant,
    request: Option<Request>,
    requested_at: Instant,
    not_before: Instant,
    /// The time since which the recovery image has waited for the upload of tails that do not fit.
    waiting_since: Option<Instant>,
    /// The objects have changed since the last request, or its upload has failed.
    is_urgent: bool,
    /// The number of the checkpoint in the store.
    uploaded: Option<u64>,
    /// The released objects that the recovery image in the store does not refer to.
    released: BTreeSet<u64>,
    /// The reason why the last upload has failed.
    pub(super) fault: Option<String>,
}

impl ImageUploads {
    pub(super) fn new(store: Box<dyn ImageStore>, interval: Duration) -> Self {
        Self {
            store,
            interval,
            current_interval: interval,
            verified_at: Instant::now(),
            request: None,
            requested_at: Instant::now(),
            not_before: Instant::now(),
            waiting_since: None,
            is_urgent: false,
            uploaded: None,
            released: BTreeSet::new(),
            fault: None,
        }
    }

    /// Makes the next upload due without waiting for the interval.
    pub(super) fn on_objects_changed(&mut self) {
        self.is_urgent = true;
    }

    /// Returns `true` if a recovery does not need a released object.
    pub(super) fn can_delete(&self, id: u64) -> bool {
        self.released.contains(&id)
    }

    /// Returns `true` if an upload is due or in progress.
    pub(super) fn is_pending(&self, read_state: &ReadState) -> bool {
        let has_changed = || {
            self.uploaded != Some(read_state.counters.checkpoints.load(Ordering::Relaxed))
                || read_state.state().changed_rows() > 0
        };
        self.is_urgent
            || self.request.is_some()
            || (self.requested_at.elapsed() >= self.current_interval && has_changed())
    }

    /// Requests a checkpoint if one is due, or uploads the one that is ready. A failure does not
    /// stop the uploads of records.
    pub(super) fn step(&mut self, read_state: &ReadState, engine: &dyn Engine, epoch: TierEpoch) {
        if self.verified_at.elapsed() >= self.interval {
            self.verify_stored_image();
        }

        let is_due = Instant::now() >= self.not_before && self.is_pending(read_state);
        if !is_due {
            return;
        }
        if let Err(reason) = self.try_step(read_state, engine, epoch) {
            let fault = format!("failed to upload the catalog: {reason}");
            if self.fault.is_none() {
                tracing::warn!("{fault}; a recovery from the store would lack the latest changes");
            }
            self.fault = Some(fault);
            self.request = None;
            self.is_urgent = true;
            self.not_before = Instant::now() + RETRY_INTERVAL;
        }
    }

    /// Checks the stored image, and makes the next upload urgent if it is damaged.
    fn verify_stored_image(&mut self) {
        if let Some(damage) = self.store.find_damage() {
            let fault = format!("the catalog is damaged and is uploaded again: {damage}");
            tracing::warn!("{fault}");
            self.fault = Some(fault);
            self.is_urgent = true;
        }
        self.verified_at = Instant::now();
    }

    fn request_checkpoint(
        &mut self,
        read_state: &ReadState,
        engine: &dyn Engine,
    ) -> Result<(), String> {
        let rows = ObjectRow::all(engine).map_err(|error| error.to_string())?;
        let released =
            rows.iter().filter(|row| row.delete_at_ms.is_some()).map(|row| row.id).collect();

        self.request = Some(Request { released, reply: read_state.request_checkpoint() });
        self.is_urgent = false;
        self.requested_at = Instant::now();
        Ok(())
    }

    /// Requests a checkpoint, or uploads the requested one if it is ready.
    fn try_step(
        &mut self,
        read_state: &ReadState,
        engine: &dyn Engine,
        epoch: TierEpoch,
    ) -> Result<(), String> {
        let Some(request) = &mut self.request else {
            return self.request_checkpoint(read_state, engine);
        };
        let checkpoint = match request.reply.try_recv() {
            Ok(checkpoint) => checkpoint,
            Err(mpsc::TryRecvError::Empty) => return Ok(()),
            Err(mpsc::TryRecvError::Disconnected) => {
                return Err("no checkpoint can be written; check the disk".to_owned());
            }
        };
        let released = std::mem::take(&mut request.released);
        self.request = None;

        let now = Instant::now();
        // An image includes the *tails*, which are the records that are in no object yet. If some
        // did not fit, keep the stored image, which still has the values that they replace.
        // Request another checkpoint after their upload, unless that has taken too long already.
        if checkpoint.is_incomplete
            && let Some(tier) = read_state.tier()
        {
            let waiting_since = *self.waiting_since.get_or_insert(now);
            if now - waiting_since < self.interval / WAITS_PER_INTERVAL {
                self.is_urgent = true;
                self.not_before = now + tier.options.retry_interval;
                return Ok(());
            }
        }

        self.upload(read_state, engine, epoch, checkpoint)?;
        // The new image does not refer to the objects whose deletion was scheduled before its
        // checkpoint, so they can now be deleted.
        self.released = released;
        self.waiting_since = None;
        Ok(())
    }

    /// Replaces the stored image with a checkpoint, and schedules the next upload.
    fn upload(
        &mut self,
        read_state: &ReadState,
        engine: &dyn Engine,
        epoch: TierEpoch,
        checkpoint: SavedCheckpoint,
    ) -> Result<(), String> {
        let began = Instant::now();
        let SavedCheckpoint { number, tables, tails, .. } = checkpoint;
        let has_records = !tails.is_empty();
        // Store the shard's time, which the rows use. This node's own clock can differ from it.
        let clocks = Clocks { engine_ms: engine.clock_ms(), ..read_state.clocks() };
        self.store.replace(epoch, &RecoveryImage { tables, tails, clocks })?;

        self.uploaded = Some(number);
        self.fault = None;
        self.current_interval =
            if has_records { self.interval_with_records(read_state) } else { self.interval };
        self.not_before = Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(self.interval);
        Ok(())
    }

    /// Returns the time after which an image that contains records is replaced. It can be shorter
    /// than usual, because records that are deleted meanwhile must be erased in time.
    fn interval_with_records(&self, read_state: &ReadState) -> Duration {
        let Some(tier) = read_state.tier() else { return self.interval };
        let erasure_interval = match tier.options.erase_within_ms {
            Some(limit_ms) => Duration::from_millis(limit_ms / 4),
            None => tier.options.delete_delay,
        };
        self.interval.min(erasure_interval)
    }
}
