//! An atomic write of several records while it waits for its commit (ADR 54).

use std::sync::Arc;

use broker_api::{Message, TargetPartition, WriteRecords};
use storage::{Appended, Committed, LogId, SubmitError};

use crate::context::sink::ReplyTo;
use crate::routing::target::TargetStream;
use crate::streams::bookmarks::BookmarkWrite;

/// A [`WriteRecords`] request whose write is in flight.
#[derive(Debug)]
pub(crate) struct PendingRecords {
    pub(crate) reply_to: ReplyTo,
    pub(crate) log: LogId,
    pub(crate) partition: TargetPartition,
    pub(crate) bookmark: Option<BookmarkWrite>,
    /// The request and the number of its retries, if a condition can need a lookup.
    pub(crate) retry: Option<(WriteRecords, u8)>,
}

/// Records that are stored without being routed.
#[derive(Debug)]
pub(crate) struct CopiedRecords {
    pub(crate) log: LogId,
    pub(crate) stream: Arc<TargetStream>,
    /// It is empty if whole batches are copied.
    pub(crate) messages: Vec<Message>,
    /// The position of each message, after the commit.
    pub(crate) result: Result<Committed, SubmitError>,
    /// The total size of the messages in bytes.
    pub(crate) bytes: usize,
}

impl CopiedRecords {
    pub(crate) fn appended(&self) -> &[Appended] {
        self.result.as_ref().map_or(&[], |committed| &committed.appended)
    }
}
