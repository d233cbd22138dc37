//! The RocksDB instance and the layout of its keys.
//!
//! ```text
//! column family  key                     value
//! batches        [log: u64][base: u64]   record batch v2
//! default        i [log: u64][base: u64] [lsn: u64][appended: i64][length: u64][batch metadata]
//!                g [lsn: u64]            ([is batch: u8][length: u32][as for `i`, or a mutation])*
//!                r [row key]             row value
//!                m                       [version: u8][checkpoint lsn: u64][engine: i64][wall: i64]
//! ```
//!
//! Integers are big-endian. Mutations, batch metadata and rows have the journal's encodings.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType,
    DBRecoveryMode, ErrorKind, ReadOptions, ReadTier, WriteOptions,
};
use storage::memory::FetchBatch;
use storage::state::Location;
use storage::state::query::FetchError;
use storage::{LogId, Offset, ReadError};
use storage_journal::Options;
use storage_journal::parts::DecodeError;

/// The first byte of each kind of key in the default column family.
pub(crate) mod prefix {
    pub(crate) const INDEX: u8 = b'i';
    pub(crate) const GROUP: u8 = b'g';
    pub(crate) const ROW: u8 = b'r';
    pub(crate) const HEADER: u8 = b'm';
}

/// The first byte of each step of a stored group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StepKind {
    Mutation = 0,
    Batch = 1,
}

/// The version of the layout. Lower ones are those of the development builds before version 0.1.0.
pub(crate) const VERSION: u8 = 6;
const BATCHES: &str = "batches";
/// The size of each memtable in bytes. A column family has at most two.
const MEMTABLE_BYTES: usize = 16 << 20;
const OPEN_FILES_MAX: i32 = 512;

/// The reason why the engine cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// RocksDB reported an error, for example because another server uses the directory.
    #[error("failed to open RocksDB: {0}")]
    Database(#[from] rocksdb::Error),
    /// A stored value is invalid.
    #[error("{0}: it is corrupt or was written by a newer version")]
    Decode(#[from] DecodeError),
    /// A stored value is too short or has an unknown version.
    #[error("a stored value is corrupt or was written by a newer version")]
    Layout,
    /// The database has this version of the layout, which is not the supported one.
    #[error(
        "it was written by another server version (format {0}); start that version, or use a new \
         data directory"
    )]
    OtherVersion(u8),
    /// The writer thread cannot be started.
    #[error("failed to start a storage thread: {0}")]
    Thread(#[source] io::Error),
}

impl From<bytes::TryGetError> for OpenError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Layout
    }
}

/// The key of a batch.
pub(crate) type BatchKey = [u8; 16];

pub(crate) fn batch_key(log: LogId, base: Offset) -> BatchKey {
    (u128::from(log.0) << 64 | u128::from(base)).to_be_bytes()
}

/// Returns a key of the default column family.
pub(crate) fn prefixed(prefix: u8, key: &[u8]) -> Vec<u8> {
    [&[prefix], key].concat()
}

/// The batches that neither the state nor a reader uses. The next checkpoint deletes them.
pub(crate) type Garbage = Arc<Mutex<Vec<BatchKey>>>;

/// The location of a batch.
#[derive(Clone, Debug)]
pub(crate) enum BatchLocation {
    /// A batch of a memory log.
    Memory(Bytes),
    Stored(Arc<StoredLocation>),
}

/// A batch in RocksDB. It becomes garbage when this value is dropped.
#[derive(Debug)]
pub(crate) struct StoredLocation {
    key: BatchKey,
    length: u64,
    garbage: Garbage,
}

impl BatchLocation {
    pub(crate) fn stored(key: BatchKey, length: u64, garbage: &Garbage) -> Self {
        Self::Stored(Arc::new(StoredLocation { key, length, garbage: garbage.clone() }))
    }
}

impl Drop for StoredLocation {
    fn drop(&mut self) {
        self.garbage.lock().unwrap_or_else(PoisonError::into_inner).push(self.key);
    }
}

impl Location for BatchLocation {
    fn segment_id(&self) -> u32 {
        0
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::Stored(stored) => stored.length,
        }
    }
}

/// An open RocksDB instance.
pub(crate) struct Database {
    db: DB,
}

impl Database {
    pub(crate) fn open(path: &Path, options: &Options) -> Result<Self, OpenError> {
        // Opening for writes changes the files, so the version is checked in read-only mode first.
        // The second open reports any error that this check ignores.
        let fails_if_wal_exists = false;
        if let Ok(db) =
            DB::open_for_read_only(&rocksdb::Options::default(), path, fails_if_wal_exists)
            && let Ok(Some(header)) = db.get([prefix::HEADER])
            && let Some(&version) = header.first()
            && version != VERSION
        {
            return Err(OpenError::OtherVersion(version));
        }

        let mut tables = BlockBasedOptions::default();
        tables.set_block_cache(&Cache::new_lru_cache(options.tail_cache_bytes));
        let mut settings = rocksdb::Options::default();
        settings.create_if_missing(true);
        settings.create_missing_column_families(true);
        settings.set_block_based_table_factory(&tables);
        // Producers compress their batches themselves.
        settings.set_compression_type(DBCompressionType::None);
        settings.set_write_buffer_size(MEMTABLE_BYTES);
        settings.set_max_total_wal_size(8 * MEMTABLE_BYTES as u64);
        settings.set_max_open_files(OPEN_FILES_MAX);
        settings.set_keep_log_file_num(4);
        // The default would silently discard acknowledged writes after a damaged record.
        settings.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);

        let families = [rocksdb::DEFAULT_COLUMN_FAMILY_NAME, BATCHES];
        let families = families.map(|name| ColumnFamilyDescriptor::new(name, settings.clone()));
        Ok(Self { db: DB::open_cf_descriptors(&settings, path, families)? })
    }

    pub(crate) fn batches(&self) -> &ColumnFamily {
        self.db.cf_handle(BATCHES).expect("the column family was opened")
    }

    pub(crate) fn write(
        &self,
        batch: rocksdb::WriteBatch,
        sync: bool,
    ) -> Result<(), rocksdb::Error> {
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        self.db.write_opt(batch, &options)
    }

    /// Calls `visit` in order with the keys that have this prefix, without it, and their values.
    pub(crate) fn scan(
        &self,
        prefix: u8,
        mut visit: impl FnMut(Bytes, Bytes) -> Result<(), OpenError>,
    ) -> Result<(), OpenError> {
        let mut entries = self.db.raw_iterator();
        entries.seek([prefix]);
        while let Some((key, value)) = entries.item()
            && let Some(key) = key.strip_prefix(&[prefix])
        {
            visit(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))?;
            entries.next();
        }
        Ok(entries.status()?)
    }

    /// Returns the total size of the files in bytes.
    pub(crate) fn disk_bytes(&self) -> u64 {
        let files = std::fs::read_dir(self.db.path()).into_iter().flatten().flatten();
        files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }
}

impl FetchBatch<BatchLocation> for Database {
    /// Returns the bytes of a batch. A thread that must not block reads only the caches.
    fn fetch(&self, location: &BatchLocation) -> Result<Bytes, FetchError> {
        let (key, length) = match location {
            BatchLocation::Memory(bytes) => return Ok(bytes.clone()),
            BatchLocation::Stored(stored) => (stored.key, stored.length as usize),
        };

        // Only a reader thread can wait until a large batch has room.
        if length > storage::LARGE_BATCH_BYTES && !storage::may_block() {
            return Err(ReadError::NotResident.into());
        }
        let reserved = storage::reserve(length, storage::ReadSource::Disk);
        let mut reservation = reserved.map_err(|_| ReadError::NotResident)?;

        let mut options = ReadOptions::default();
        if !storage::may_block() {
            options.set_read_tier(ReadTier::BlockCache);
        }
        let error = match self.db.get_pinned_cf_opt(self.batches(), key, &options) {
            Ok(Some(bytes)) => return Ok(reservation.attach(Bytes::copy_from_slice(&bytes))),
            Ok(None) => ReadError::Unreadable("RocksDB does not have the batch".into()),
            Err(error) if error.kind() == ErrorKind::Incomplete => ReadError::NotResident,
            Err(error) => ReadError::Unreadable(error.into_string()),
        };
        Err(FetchError::Failed(error))
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database").field(&self.db.path()).finish()
    }
}
