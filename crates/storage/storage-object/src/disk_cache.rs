//! Keeps the downloaded ranges of objects on the disk of a node, for all its shards.
//!
//! Each object has one sparse file, in which its blocks have their stored form and position. They
//! thus keep their checksums or their encryption (`envelope`), and the reader verifies them. Only
//! the index in memory knows which ranges are valid, so the files are never synced. They are
//! still written back soon and in portions. The kernel would otherwise write half a minute's worth at
//! once, and every commit on that disk would wait for it.
//!
//! A file is deleted as a whole: when it has not been read for [`DiskCacheOptions::max_idle`], and,
//! starting with the least recently read one, when the cache or the disk is too full.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use storage::ranges;
use storage_journal::vfs::{self, Reclaimable, Vfs};

/// The subdirectory of the data directory that has the files.
pub const DISK_CACHE_DIRECTORY: &str = "object-cache";

/// The unit in which file systems allocate space.
const PAGE_BYTES: u64 = 4 << 10;
/// The maximum number of cached objects, which limits the files and the memory of the index. It is
/// 1 TiB in objects of the default size.
const OBJECTS_MAX: usize = 65_536;
/// The longest time between two checks of the free space.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two write-backs while the cache is being filled.
const WRITE_BACK_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of ranges that wait for their write-back. The kernel writes further ones.
const DIRTY_RANGES_MAX: usize = 4_096;
/// The space that one failed write of an engine gets back.
const RECLAIM_BYTES: u64 = 16 << 20;
/// The time for which nothing is added after that, so that the engine can take the space.
const RECLAIM_PAUSE: Duration = Duration::from_secs(5);

/// The limits of a [`DiskCache`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskCacheOptions {
    /// The maximum disk space of the files.
    pub max_bytes: u64,
    /// The free space of the disk below which the cache shrinks.
    pub min_free_bytes: u64,
    /// The time after the start of an object's last read at which its file is deleted.
    pub max_idle: Duration,
}

/// The cached part of one object.
#[derive(Debug)]
struct Entry {
    /// The number of its file, which is never reused.
    file: u64,
    /// The valid bytes of the file, as a set of [`ranges`].
    ranges: Vec<Range<u64>>,
    last_read: Instant,
}

/// Returns the disk space of a file that has a set of ranges.
fn allocated_bytes(set: &[Range<u64>]) -> u64 {
    let pages = |range: &Range<u64>| range.end.div_ceil(PAGE_BYTES) - range.start / PAGE_BYTES;
    set.iter().map(pages).sum::<u64>() * PAGE_BYTES
}

#[derive(Debug, Default)]
struct Index {
    by_name: HashMap<Arc<str>, Entry>,
    /// The names by the time of their last read and the number of their file.
    by_last_read: BTreeMap<(Instant, u64), Arc<str>>,
    bytes: u64,
}

impl Index {
    fn insert(&mut self, name: Arc<str>, entry: Entry) {
        self.bytes += allocated_bytes(&entry.ranges);
        self.by_last_read.insert((entry.last_read, entry.file), name.clone());
        let replaced = self.by_name.insert(name, entry);
        debug_assert!(replaced.is_none(), "an object has one file");
    }

    fn remove(&mut self, name: &str) -> Option<(Arc<str>, Entry)> {
        let (name, entry) = self.by_name.remove_entry(name)?;
        self.bytes -= allocated_bytes(&entry.ranges);
        self.by_last_read.remove(&(entry.last_read, entry.file));
        debug_assert_eq!(self.by_name.len(), self.by_last_read.len());
        Some((name, entry))
    }

    /// Records a read of an object. Returns its file, and the parts of `range` that the file has.
    fn find(
        &mut self,
        name: &str,
        range: &Range<u64>,
        read_at: Instant,
    ) -> Option<(u64, Vec<Range<u64>>)> {
        let entry = self.by_name.get_mut(name)?;
        let name = self.by_last_read.remove(&(entry.last_read, entry.file))?;
        entry.last_read = entry.last_read.max(read_at);
        self.by_last_read.insert((entry.last_read, entry.file), name);
        Some((entry.file, ranges::intersect(&entry.ranges, std::slice::from_ref(range))))
    }

    /// Returns the least recently read object, and the time of that read.
    fn oldest(&self) -> Option<(Arc<str>, Instant)> {
        let ((last_read, _), name) = self.by_last_read.first_key_value()?;
        Some((name.clone(), *last_read))
    }
}

/// The state of the directory. Its lock is held during every change of a file.
#[derive(Debug, Default)]
struct Files {
    next_file: u64,
    /// The files whose deletion has failed. Nothing is added until it has succeeded.
    undeleted: Vec<u64>,
    /// The ranges that have been added since the last write-back, with their files.
    dirty: Vec<(u64, Range<u64>)>,
    paused_until: Option<Instant>,
    /// `true` while the thread runs that deletes idle files.
    has_sweeper: bool,
}

/// A range of an object, of which the cache had at least one byte.
#[derive(Debug)]
pub(crate) struct CachedRange {
    /// The stored bytes of the whole range, with zeros in the gaps. They are not verified.
    pub(crate) stored: Vec<u8>,
    /// The positions in the object that the cache lacks, in ascending order.
    pub(crate) gaps: Vec<Range<u64>>,
}

/// The cache of objects on the disk of a node. It has a thread only while it has files.
#[derive(Debug)]
pub struct DiskCache {
    vfs: Arc<dyn Vfs>,
    options: DiskCacheOptions,
    /// It is locked before `index`, which is never held during I/O.
    files: Mutex<Files>,
    index: Mutex<Index>,
    /// The bytes that readers have got from the cache.
    pub hit_bytes: AtomicU64,
    /// The bytes that readers had to download.
    pub miss_bytes: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn file_name(file: u64) -> String {
    format!("{DISK_CACHE_DIRECTORY}/{file}")
}

impl DiskCache {
    /// Creates an empty cache in a data directory, from which the caller has removed
    /// [`DISK_CACHE_DIRECTORY`]. It performs no I/O.
    pub fn new(data_directory: Arc<dyn Vfs>, options: DiskCacheOptions) -> Arc<Self> {
        Arc::new(Self {
            vfs: data_directory,
            options,
            files: Mutex::default(),
            index: Mutex::default(),
            hit_bytes: AtomicU64::new(0),
            miss_bytes: AtomicU64::new(0),
        })
    }

    /// Returns the disk space of the files in bytes.
    pub fn bytes(&self) -> u64 {
        lock(&self.index).bytes
    }

    /// Returns the limit of [`Self::bytes`].
    pub fn max_bytes(&self) -> u64 {
        self.options.max_bytes
    }

    /// Reads the cached parts of a range of an object's stored form. Returns `None` if there are
    /// none, or if their file is unreadable. Blocks.
    pub(crate) fn read(
        &self,
        name: &str,
        range: &Range<u64>,
        read_at: Instant,
    ) -> Option<CachedRange> {
        let (file, cached) = lock(&self.index).find(name, range, read_at)?;
        if cached.is_empty() {
            return None;
        }

        let mut stored = vec![0; (range.end - range.start) as usize];
        let read = self.vfs.open(&file_name(file)).and_then(|file| {
            // A short read leaves zeros, which fail the verification like any other damage.
            cached.iter().try_for_each(|part| {
                let buffer = &mut stored[relative(part, range)];
                vfs::read_full(&*file, buffer, part.start).map(drop)
            })
        });
        if let Err(error) = read {
            tracing::debug!(%error, "failed to read object {name} from the disk cache");
            self.remove(name);
            return None;
        }
        Some(CachedRange { stored, gaps: ranges::gaps(range, &cached) })
    }

    /// Adds verified blocks at a position of an object's stored form, unless there is no room for
    /// them. `read_at` is the start of the read that has downloaded them. Blocks.
    pub(crate) fn insert(
        self: &Arc<Self>,
        name: &str,
        position: u64,
        stored: &[u8],
        read_at: Instant,
    ) {
        let range = position..position + stored.len() as u64;
        let mut files = lock(&self.files);
        let is_paused = files.paused_until.is_some_and(|end| read_at < end);
        if is_paused
            || !files.undeleted.is_empty()
            || !self.make_room(&mut files, allocated_bytes(std::slice::from_ref(&range)))
            || !self.start_sweeper(&mut files)
        {
            return;
        }

        let known = lock(&self.index).by_name.get(name).map(|entry| entry.file);
        let file = known.unwrap_or(files.next_file);
        let opened = if known.is_some() {
            self.vfs.open(&file_name(file))
        } else {
            files.next_file += 1;
            let created = self.vfs.create_dir(DISK_CACHE_DIRECTORY);
            created.and_then(|()| self.vfs.create(&file_name(file)))
        };
        if let Err(error) = opened.and_then(|opened| vfs::write_all(&*opened, stored, position)) {
            tracing::debug!(%error, "failed to write object {name} to the disk cache");
            lock(&self.index).remove(name);
            self.delete_file(&mut files, file);
            return;
        }
        if files.dirty.len() < DIRTY_RANGES_MAX {
            files.dirty.push((file, range.clone()));
        }

        let mut index = lock(&self.index);
        let new = || (name.into(), Entry { file, ranges: Vec::new(), last_read: read_at });
        let (name, mut entry) = index.remove(name).unwrap_or_else(new);
        debug_assert_eq!(entry.file, file, "only the holder of `files` replaces an entry");
        ranges::add(&mut entry.ranges, range);
        entry.last_read = entry.last_read.max(read_at);
        index.insert(name, entry);
        debug_assert!(index.bytes <= self.options.max_bytes && index.by_name.len() <= OBJECTS_MAX);
    }

    /// Deletes the file of an object, if it has one. Blocks.
    pub(crate) fn remove(&self, name: &str) {
        self.remove_entry(&mut lock(&self.files), name);
    }

    fn remove_entry(&self, files: &mut Files, name: &str) {
        let removed = lock(&self.index).remove(name);
        if let Some((_, entry)) = removed {
            self.delete_file(files, entry.file);
        }
    }

    fn delete_file(&self, files: &mut Files, file: u64) {
        if let Err(error) = self.try_delete(file) {
            let name = file_name(file);
            tracing::warn!(
                "failed to delete {name} from the data directory: {error}; it can keep deleted \
                 records, so check the disk"
            );
            files.undeleted.push(file);
        }
    }

    fn try_delete(&self, file: u64) -> io::Result<()> {
        // Without a directory there is no file either, whatever has taken its place.
        let is_absent = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        };
        self.vfs.remove(&file_name(file)).or_else(|error| match is_absent(&error) {
            true => Ok(()),
            false => Err(error),
        })
    }

    /// Deletes the least recently read files until `bytes` more fit into the cache and onto the
    /// disk. Returns `false` if that is impossible.
    fn make_room(&self, files: &mut Files, bytes: u64) -> bool {
        let Some(max_bytes) = self.options.max_bytes.checked_sub(bytes) else { return false };
        loop {
            let index = lock(&self.index);
            let fits = index.bytes <= max_bytes && index.by_name.len() < OBJECTS_MAX;
            let oldest = if fits { None } else { index.oldest() };
            drop(index);
            let Some((name, _)) = oldest else { break };
            self.remove_entry(files, &name);
        }

        let available = self.vfs.space().map_or(u64::MAX, |space| space.available);
        let lacking = (self.options.min_free_bytes + bytes).saturating_sub(available);
        self.free_now(files, lacking) >= lacking
    }

    /// Deletes the least recently read files until the disk has got `bytes` back, and returns the
    /// space that it has got.
    fn free_now(&self, files: &mut Files, bytes: u64) -> u64 {
        let mut freed = 0;
        while freed < bytes {
            let mut index = lock(&self.index);
            let oldest = index.oldest().and_then(|(name, _)| index.remove(&name));
            drop(index);
            let Some((_, entry)) = oldest else { break };

            // A deletion alone frees a large file in steps, and only after its last reader.
            if let Err(error) = self.vfs.open(&file_name(entry.file)).and_then(|it| it.truncate(0))
            {
                tracing::debug!(%error, "failed to truncate a file of the disk cache");
            }
            self.delete_file(files, entry.file);
            freed += allocated_bytes(&entry.ranges);
        }
        freed
    }

    /// Starts the thread that deletes idle files, unless it runs. Returns `false` if that fails.
    fn start_sweeper(self: &Arc<Self>, files: &mut Files) -> bool {
        if !files.has_sweeper {
            let cache = Arc::downgrade(self);
            let thread = std::thread::Builder::new().name("object-cache".to_owned());
            files.has_sweeper = thread.spawn(move || run_sweeper(&cache)).is_ok();
        }
        files.has_sweeper
    }

    /// Writes ranges to the disk, in portions for which a commit can wait. The rest is left to the
    /// kernel if the disk is so slow that the next sweep would be late.
    fn write_back(&self, dirty: Vec<(u64, Range<u64>)>) {
        let deadline = Instant::now() + SWEEP_INTERVAL;
        for (file, range) in dirty {
            // The file can have been deleted since.
            let Ok(file) = self.vfs.open(&file_name(file)) else { continue };
            for start in range.clone().step_by(vfs::SYNC_BYTES as usize) {
                if Instant::now() >= deadline {
                    return;
                }
                file.write_back(start..range.end.min(start + vfs::SYNC_BYTES));
            }
        }
    }

    /// Deletes the idle files, and those whose space the disk needs. Returns the time until the next
    /// sweep, or `None` if no file is left.
    fn sweep(&self, files: &mut Files, now: Instant) -> Option<Duration> {
        files.undeleted.retain(|file| self.try_delete(*file).is_err());
        self.make_room(files, 0);

        loop {
            // A `while let` would hold the lock during the deletion.
            let Some((name, last_read)) = lock(&self.index).oldest() else {
                return (!files.undeleted.is_empty()).then_some(SWEEP_INTERVAL);
            };
            let remaining = self.options.max_idle.saturating_sub(now.duration_since(last_read));
            if !remaining.is_zero() {
                return Some(remaining.min(SWEEP_INTERVAL));
            }
            self.remove_entry(files, &name);
        }
    }
}

/// Returns the indexes that a part of a range has in the buffer of that range.
pub(crate) fn relative(part: &Range<u64>, range: &Range<u64>) -> Range<usize> {
    (part.start - range.start) as usize..(part.end - range.start) as usize
}

fn run_sweeper(cache: &Weak<DiskCache>) {
    while let Some(cache) = cache.upgrade() {
        let mut files = lock(&cache.files);
        let Some(pause) = cache.sweep(&mut files, Instant::now()) else {
            files.has_sweeper = false;
            files.dirty = Vec::new();
            return;
        };

        let dirty = std::mem::take(&mut files.dirty);
        drop(files);
        let next_at =
            Instant::now() + if dirty.is_empty() { pause } else { pause.min(WRITE_BACK_INTERVAL) };
        cache.write_back(dirty);

        drop(cache);
        std::thread::sleep(next_at.saturating_duration_since(Instant::now()));
    }
}

impl Reclaimable for DiskCache {
    fn reclaimable_bytes(&self) -> u64 {
        self.bytes()
    }

    fn reclaim(&self) -> bool {
        let mut files = lock(&self.files);
        files.paused_until = Some(Instant::now() + RECLAIM_PAUSE);
        self.free_now(&mut files, RECLAIM_BYTES) > 0
    }
}

#[cfg(test)]
mod tests {
    use storage_journal::sim::SimFs;

    use super::*;

    const PAGE: [u8; PAGE_BYTES as usize] = [7; PAGE_BYTES as usize];
    const HOUR: Duration = Duration::from_secs(3_600);

    fn cache(pages: u64, max_idle: Duration) -> (Arc<SimFs>, Arc<DiskCache>) {
        let disk = Arc::new(SimFs::new(1));
        let max_bytes = pages * PAGE_BYTES;
        let options = DiskCacheOptions { max_bytes, min_free_bytes: 4 * PAGE_BYTES, max_idle };
        (disk.clone(), DiskCache::new(disk, options))
    }

    /// Adds one page of each object, a second after the previous one.
    fn fill(cache: &Arc<DiskCache>, names: &[&str], first_at: Instant) {
        for (name, seconds) in names.iter().zip(0..) {
            cache.insert(name, 0, &PAGE, first_at + Duration::from_secs(seconds));
        }
    }

    fn cached(cache: &DiskCache) -> Vec<String> {
        let _files = lock(&cache.files);
        let index = lock(&cache.index);
        assert_eq!(cache.vfs.list(DISK_CACHE_DIRECTORY).unwrap().len(), index.by_name.len());
        index.by_last_read.values().map(ToString::to_string).collect()
    }

    #[test]
    fn full_cache_drops_the_least_recently_read_object() {
        let (disk, cache) = cache(3, HOUR);
        let now = Instant::now();
        fill(&cache, &["a", "b", "c"], now);
        cache.read("a", &(0..1), now + Duration::from_secs(3)).unwrap();
        fill(&cache, &["d"], now + Duration::from_secs(4));

        assert_eq!(cached(&cache), ["c", "a", "d"]);
        assert_eq!(cache.bytes(), 3 * PAGE_BYTES);
        assert_eq!(disk.counts().all_syncs(), 0);
    }

    #[test]
    fn object_goes_at_the_end_of_the_idle_time_after_its_last_read() {
        let (_, cache) = cache(3, HOUR);
        let now = Instant::now();
        fill(&cache, &["a", "b"], now);
        cache.read("a", &(0..1), now + HOUR / 2).unwrap();

        let moment = Duration::from_millis(5);
        let pause = cache.sweep(&mut lock(&cache.files), now + HOUR * 3 / 2 - moment);
        assert_eq!((pause, cached(&cache)), (Some(moment), vec!["a".to_owned()]));
        assert_eq!(cache.sweep(&mut lock(&cache.files), now + HOUR * 3 / 2), None);
        assert!(cached(&cache).is_empty());
    }

    #[test]
    fn idle_cache_empties_itself_and_ends_its_thread() {
        let (_, cache) = cache(3, Duration::from_millis(20));
        for _ in 0..2 {
            fill(&cache, &["a"], Instant::now());
            let deadline = Instant::now() + Duration::from_secs(60);
            while lock(&cache.files).has_sweeper {
                assert!(Instant::now() < deadline, "the thread does not end");
                std::thread::sleep(Duration::from_millis(5));
            }
            assert!(cached(&cache).is_empty());
        }
    }

    #[test]
    fn failed_deletion_is_repeated() {
        let (disk, cache) = cache(3, HOUR);
        let now = Instant::now();
        fill(&cache, &["a"], now);
        disk.set_read_only(true);
        assert_eq!(cache.sweep(&mut lock(&cache.files), now + HOUR), Some(SWEEP_INTERVAL));

        disk.set_read_only(false);
        assert_eq!(cache.sweep(&mut lock(&cache.files), now + HOUR), None);
        assert!(cached(&cache).is_empty());
    }

    #[test]
    fn cache_leaves_the_minimum_of_free_space() {
        let (disk, cache) = cache(100, HOUR);
        let resize = |pages: u64| {
            disk.set_capacity(Some((pages * PAGE_BYTES) as usize));
            disk.report_size(pages * PAGE_BYTES);
        };
        let now = Instant::now();
        resize(6);
        fill(&cache, &["a", "b", "c"], now);
        assert_eq!(cached(&cache), ["b", "c"]);

        resize(5);
        cache.sweep(&mut lock(&cache.files), now);
        assert_eq!(cached(&cache), ["c"]);
    }

    #[test]
    fn reclaimed_space_is_not_taken_again_at_once() {
        let (disk, cache) = cache(3, HOUR);
        fill(&cache, &["a", "b"], Instant::now());
        let now = Instant::now();
        assert!(cache.reclaim() && !cache.reclaim());
        fill(&cache, &["c"], now);
        assert_eq!(disk.used_bytes(), 0);

        fill(&cache, &["c"], Instant::now() + RECLAIM_PAUSE);
        assert_eq!(cached(&cache), ["c"]);
    }
}
