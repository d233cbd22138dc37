//! The reserve file, which holds disk space so that maintenance can run on a full disk.
//!
//! The file contains no data. When a flush, merge or checkpoint runs out of space, the file is
//! deleted. Data writes are then rejected until it has been recreated, so that they cannot use the
//! released space.
//!
//! Every start creates a small file if there is none, and maintenance enlarges it while the disk has
//! space for that. The WAL writer also enlarges it before it starts larger segments.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::fs::vfs::{self, DiskSpace, Vfs};

/// The file name.
pub(crate) const NAME: &str = "maintenance.reserve";
/// Extra space for headers, indexes and a manifest.
const MARGIN: u64 = 64 << 10;
/// The maximum size, unless 5% of the disk is larger.
const BYTES_MAX: u64 = 256 << 20;

/// The state of the reserve file.
#[derive(Debug)]
pub(crate) struct Reserve {
    vfs: Arc<dyn Vfs>,
    /// The file length, or 0 if the file does not exist.
    bytes: AtomicU64,
    /// The length at which the file was released, or 0 if it is not released.
    released_bytes: AtomicU64,
    /// The length below which the file does not shrink. Each change of the file holds the lock.
    minimum: Mutex<u64>,
}

/// The sizes that determine how much the largest maintenance step can write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReserveDemand {
    /// The bytes of the segments in one flush.
    pub(crate) flush: u64,
    /// The most that the rewrite of one data file copies.
    pub(crate) data_file: u64,
    /// The total size of the state tables.
    pub(crate) state: u64,
    /// The size of the first manifest, or 0 if that exists.
    pub(crate) manifest: u64,
}

impl ReserveDemand {
    /// Returns the reserve size for this demand on the given disk.
    fn bytes(&self, space: Option<DiskSpace>) -> u64 {
        // State tables are rewritten in full.
        let needed = self.flush.max(self.data_file) + 2 * self.state + MARGIN;
        let most =
            space.map_or(u64::MAX, |space| (space.total / 20).max(BYTES_MAX).min(space.total / 16));
        (needed.min(most) + self.manifest) & !4095
    }
}

impl Reserve {
    /// Opens the existing reserve file, if there is one.
    pub(crate) fn open(vfs: Arc<dyn Vfs>) -> Self {
        let length = vfs.open(NAME).and_then(|file| file.length()).unwrap_or_default();
        Self {
            vfs,
            bytes: AtomicU64::new(length),
            released_bytes: AtomicU64::new(0),
            minimum: Mutex::new(0),
        }
    }

    fn lock_file(&self) -> MutexGuard<'_, u64> {
        self.minimum.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current file length.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Returns `true` if the reserve has been released and not yet restored.
    pub(crate) fn is_released(&self) -> bool {
        self.released_bytes.load(Ordering::Acquire) > 0
    }

    /// Returns the length of the file, or the one that it had when it was released.
    pub(crate) fn required_bytes(&self) -> u64 {
        self.bytes().max(self.released_bytes.load(Ordering::Acquire))
    }

    /// Deletes the file to release its space. Returns `false` if there is no file.
    pub(crate) fn release(&self) -> bool {
        let _file = self.lock_file();
        let bytes = self.bytes();
        if bytes == 0 {
            return false;
        }

        // Block data writes before the space becomes available.
        self.released_bytes.store(bytes, Ordering::Release);
        self.bytes.store(0, Ordering::Release);

        // A removal alone can free the space gradually, also when a quota has been reached.
        // If the truncation fails, the removal still frees it.
        let _ = self.vfs.open(NAME).and_then(|file| file.truncate(0));
        if let Err(error) = self.vfs.remove(NAME) {
            tracing::warn!(%error, "failed to remove the reserve file");
        }
        true
    }

    /// Recreates the file if it was released.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The reserve then remains released.
    pub(crate) fn restore(&self) -> io::Result<()> {
        let _file = self.lock_file();
        let released = self.released_bytes.load(Ordering::Acquire);
        if released > 0 {
            self.allocate(released)?;
            self.released_bytes.store(0, Ordering::Release);
        }
        Ok(())
    }

    /// Like [`Self::restore`], for a reserve that had `length` before the directory was opened.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The reserve then counts as released.
    pub(crate) fn restore_to(&self, length: u64) -> io::Result<()> {
        if self.required_bytes() < length {
            self.release();
            self.released_bytes.store(length, Ordering::Release);
        }
        self.restore()
    }

    /// Creates the file for `need`, unless it exists.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The reserve then counts as released.
    pub(crate) fn create_for(&self, need: ReserveDemand) -> io::Result<()> {
        if self.bytes() == 0 {
            self.released_bytes.store(need.bytes(self.vfs.space()), Ordering::Release);
        }
        self.restore()
    }

    /// Grows the file to cover `need`, if that takes at most a quarter of the free space.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The reserve is then unchanged.
    pub(crate) fn grow_for(&self, need: ReserveDemand) -> io::Result<()> {
        let _file = self.lock_file();
        let space = self.vfs.space();
        let wanted = need.bytes(space);
        let bytes = self.bytes();
        let growth = wanted.saturating_sub(bytes);
        let fits = space.is_none_or(|space| space.available / 4 >= growth);
        let is_worthwhile = growth > bytes / 4;
        if self.is_released() || !fits || !is_worthwhile {
            return Ok(());
        }
        self.allocate(wanted)
    }

    /// Shrinks the file to cover `need`, if it has more than twice that size.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The reserve is then unchanged.
    pub(crate) fn shrink_for(&self, need: ReserveDemand) -> io::Result<()> {
        let minimum = self.lock_file();
        let wanted = need.bytes(self.vfs.space()).max(*minimum);
        if self.bytes() / 2 > wanted {
            self.vfs.open(NAME)?.truncate(wanted)?;
            self.bytes.store(wanted, Ordering::Release);
        }
        Ok(())
    }

    /// Grows the file to at least `length`, and keeps it from shrinking below that.
    ///
    /// # Errors
    ///
    /// Returns any I/O error, and `StorageFull` while the reserve is released.
    pub(crate) fn set_minimum(&self, length: u64) -> io::Result<()> {
        let mut minimum = self.lock_file();
        if self.is_released() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.bytes() < length {
            self.allocate(length)?;
        }
        *minimum = length;
        Ok(())
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        let (file, is_new) = match self.vfs.open(NAME) {
            Ok(file) => (file, false),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (self.vfs.create(NAME)?, true),
            Err(error) => return Err(error),
        };

        if let Err(error) = file.allocate(length) {
            if is_new {
                vfs::remove_if_there(self.vfs.as_ref(), NAME)?;
            }
            return Err(error);
        }
        self.bytes.store(length, Ordering::Release);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::sim::SimFs;

    const NEED: ReserveDemand =
        ReserveDemand { flush: 100 << 10, data_file: 0, state: 0, manifest: 0 };

    #[test]
    fn reserve_stays_released_until_space_is_available() {
        let sim = SimFs::new(1);
        let reserve = Reserve::open(Arc::new(sim.clone()));
        assert!(!reserve.release() && !reserve.is_released(), "there is no reserve file yet");
        reserve.grow_for(NEED).expect("space");
        let bytes = reserve.bytes();
        assert_eq!((bytes, sim.used_bytes() as u64), (164 << 10, 164 << 10));
        assert_eq!(Reserve::open(Arc::new(sim.clone())).bytes(), bytes, "reopening finds the file");
        assert!(reserve.release() && reserve.is_released());
        assert_eq!((reserve.bytes(), sim.used_bytes()), (0, 0));
        sim.set_capacity(Some(100 << 10));
        reserve.restore().expect_err("no space");
        reserve.grow_for(NEED).expect("growing is skipped while released");
        assert!(reserve.is_released() && sim.used_bytes() == 0);
        sim.set_capacity(None);
        reserve.restore().expect("space");
        assert_eq!((reserve.is_released(), reserve.bytes()), (false, bytes));
    }

    #[test]
    fn reserve_shrinks_to_the_demand_but_not_below_its_minimum() {
        // The simulated disk cannot truncate.
        let dir = std::env::temp_dir().join(format!("reserve-{}", std::process::id()));
        let files = Arc::new(vfs::RealFs::open(&dir).expect("creates the directory"));
        let reserve = Reserve::open(files.clone());
        for (minimum, expected) in [(1 << 20, 1 << 20), (64 << 10, 164 << 10)] {
            reserve.set_minimum(minimum).expect("space");
            reserve.shrink_for(NEED).expect("exists");
            assert_eq!(reserve.bytes(), expected);
            assert_eq!(Reserve::open(files.clone()).bytes(), expected);
        }
        std::fs::remove_dir_all(dir).expect("exists");
    }

    #[test]
    fn reserve_size_follows_demand_and_disk_size() {
        let on =
            |total| Some(DiskSpace { total, available: total, reclaimable: 0, rewrites: true });
        let need =
            ReserveDemand { flush: 256 << 20, data_file: 2 << 30, state: 10 << 20, manifest: 0 };
        let exact = (2 << 30) + (20 << 20) + MARGIN;
        assert_eq!(need.bytes(None), exact);
        assert_eq!(need.bytes(on(1 << 40)), exact);
        assert_eq!(need.bytes(on(20 << 30)), 1 << 30, "a twentieth");
        assert_eq!(need.bytes(on(1 << 30)), 64 << 20);
        assert_eq!(need.bytes(on(64 << 20)), 4 << 20, "a sixteenth");
    }
}
