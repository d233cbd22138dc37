//! Atomic writes of several records to one partition, and the bookmarks stored with them (ADR 54).

use std::ops::Range;

use bytes::Bytes;
use model::record::{Address, Record};

use crate::{StreamRef, StreamWrite};

/// Maximum number of records in one [`WriteRecords`].
pub const WRITE_RECORDS_MAX: usize = 10_000;
/// Maximum total size of the records of one [`WriteRecords`] in bytes, unless it has only one.
pub const WRITE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of [`Bookmark::value`] and [`Bookmark::entries`] together, in bytes.
pub const BOOKMARK_BYTES_MAX: usize = 16 << 20;
/// Maximum size of [`Bookmark::key`] in bytes.
pub const BOOKMARK_KEY_BYTES_MAX: usize = 1 << 10;

/// One partition of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, wire::Wire)]
pub struct PartitionRef {
    /// The stream. It cannot be a view.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
}

/// A request to store records and a bookmark in one partition: all of them, or none. The reply
/// follows the fsync, unless the stream is in memory.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct WriteRecords {
    /// The partition, and the way in which the records reach it.
    pub target: WriteTarget,
    /// The records in order. The list can be empty.
    pub records: Vec<NewRecord>,
    /// The bookmark to change in the same commit.
    pub bookmark: Option<Bookmark>,
}

/// The destination of a [`WriteRecords`] request.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum WriteTarget {
    /// The records are authorized, routed and delivered like publishes. Their subjects must have
    /// the same target partition, which is in the default stream if no stream captures them.
    ///
    /// If a partition is given, it must be that one, or any partition of a target stream that
    /// captures a single subject. A write without records needs it.
    Publish(Option<PartitionRef>),
    /// The records are stored as they are, whatever subjects the stream captures, and are not
    /// routed to subscribers.
    Copy {
        /// The partition.
        partition: PartitionRef,
        /// The lowest offset that the next record can get after this write.
        end: Option<u64>,
        /// The origin of the records.
        origin: CopyOrigin,
    },
    /// Record batches (format v2) are stored at their own offsets in a stream with
    /// [`crate::RecordRules::is_copy`], without their producers. They are not routed, and the request has
    /// no other records. The writer must be able to publish to the stream.
    ///
    /// The write that creates the bookmark sets the start of the partition. A reader can begin at
    /// any offset that a later write passes, also before the first record.
    Batches {
        /// The partition.
        partition: PartitionRef,
        /// At most [`WRITE_RECORDS_MAX`] batches in ascending order. Gaps can only be between them.
        batches: Vec<Bytes>,
        /// The end of the partition after this write.
        end: u64,
    },
}

/// The origin of copied records. It decides which permissions their writer needs (ADR 110).
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum CopyOrigin {
    /// The writer supplies them, as in a restore. It must be able to publish to the stream and to
    /// their subjects.
    Client,
    /// A source has read them from another server. It must be able to publish to their subjects.
    ExternalSource,
    /// A source has read them from a stream of this tenant. It must be able to publish to the subjects
    /// that the receiving stream captures.
    LocalSource,
}

/// One record of a [`WriteRecords`] request.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct NewRecord {
    /// The subject.
    pub to: Address,
    /// The content. Its timestamp is kept, unless it is 0. It keeps its retain flag, but only
    /// [`crate::Publish::retain_only`] makes it a retained message.
    pub record: Record,
    /// The offset, for all records of a [`WriteTarget::Copy`] or for none. The offsets must ascend,
    /// and skipped ones count as deleted. An offset below the end of the partition fails with
    /// [`crate::StreamViolation::WrongEnd`].
    pub offset: Option<u64>,
    /// The offsets that the origin of a mirror has skipped. Those that the partition passes to reach
    /// `offset` become part of its own [`crate::PartitionContents::skipped`].
    pub skipped: Vec<Range<u64>>,
    /// The conditions and effects. Conditions do not see the other records of the request.
    pub write: Option<Box<StreamWrite>>,
}

impl NewRecord {
    /// Creates a record without an offset or conditions.
    pub fn new(to: Address, record: Record) -> Self {
        Self { to, record, offset: None, skipped: Vec::new(), write: None }
    }
}

/// A change of a bookmark: an opaque value that a partition stores under a key.
///
/// A bookmark is deleted with its stream and is not affected by purges. In a memory stream it is
/// lost at a restart, like the records. While one change is in flight, another one of the same key
/// fails with [`crate::StreamViolation::WrongBookmark`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Bookmark {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` to delete the bookmark.
    pub value: Option<Bytes>,
    /// The version that the bookmark must have, or 0 if it must not exist.
    pub expected_version: Option<u64>,
    /// `true` if the new value is kept only on disk, and not also in memory. This suits numerous
    /// bookmarks that are rarely read.
    pub is_on_disk: bool,
    /// The entries that are stored, or deleted with `None`, by their names. They are the parts of a
    /// large state that change separately. The deletion of the value does not delete them.
    pub entries: Vec<(Bytes, Option<Bytes>)>,
}

/// The reply to [`WriteRecords`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Written {
    /// The partition.
    pub partition: TargetPartition,
    /// The position of each record of the request.
    pub records: Vec<WrittenRecord>,
    /// The new version of the bookmark, or 0 if none was stored.
    pub bookmark_version: u64,
}

/// The position of a written record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct WrittenRecord {
    /// The offset.
    pub offset: u64,
    /// `true` if the record was skipped, because the one at `offset` has the same message id.
    pub duplicate: bool,
}

/// A request for a bookmark. It needs permission to publish to the stream.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ReadBookmark {
    /// The partition.
    pub partition: PartitionRef,
    /// The key.
    pub key: Bytes,
    /// Asks for a page of the entries from this name on. The reply then has no value and version 0.
    pub entries_from: Option<Bytes>,
}

/// The committed state of a bookmark.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct StoredBookmark {
    /// The value.
    pub value: Bytes,
    /// The number of writes since the bookmark was created.
    pub version: u64,
    /// The requested entries in the order of their names. Only the page after the last one is empty.
    pub entries: Vec<(Bytes, Bytes)>,
}

/// A request for the partition in which [`WriteTarget::Publish`] stores a subject. It needs
/// permission to publish to the subject.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct FindPartition {
    /// The subject.
    pub to: Address,
    /// The key of the record, which selects the partition of a stream with a single subject.
    pub key: Option<Bytes>,
}

/// A partition that stores records.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct TargetPartition {
    /// The name of the stream.
    pub name: Bytes,
    /// The id of the stream.
    pub id: [u8; 16],
    /// The partition.
    pub partition: u32,
    /// The number of partitions of the stream.
    pub partitions: u32,
    /// `true` for the default stream.
    pub is_default: bool,
    /// The options of the stream, in the reply to [`FindPartition`].
    pub options: Option<Box<crate::StreamOptions>>,
}

impl TargetPartition {
    /// Returns a reference that does not match a later stream of the same name.
    pub fn reference(&self) -> PartitionRef {
        PartitionRef { stream: StreamRef::Id(self.id), partition: self.partition }
    }
}
