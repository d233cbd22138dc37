//! Leaves out the records of a frame that exceed a limit of the receiving stream or server.
//!
//! A frame has one position, so its other records must still be stored in one commit.

use broker_api::{NewRecord, RequestError};
use model::record::Address;
use serde::Serialize;
use service::LocalClient;
use service::task::{Commit, encode_position};

use super::frame::Entry;
use super::retained::set_retained;
use crate::error::{CopyError, TOO_MANY_HEADERS};
use crate::requests::Stored;

/// The limits for a record that the rejections of a commit have revealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLimits {
    payload_bytes: usize,
    headers: usize,
}

impl RecordLimits {
    /// The limits before the first rejection.
    pub(super) const NONE: Self = Self { payload_bytes: usize::MAX, headers: usize::MAX };

    fn fitting(self, entries: &[Entry]) -> impl Iterator<Item = &Entry> {
        entries.iter().filter(move |(_, record)| {
            record.payload().len() <= self.payload_bytes && record.headers.len() <= self.headers
        })
    }

    /// Returns the records within the limits.
    pub(super) fn records(self, entries: &[Entry]) -> Vec<NewRecord> {
        let new =
            |(to, record): &Entry| NewRecord::new(Address::shared(to.clone()), record.clone());
        self.fitting(entries).map(new).collect()
    }

    /// Returns the number of the other records.
    pub(super) fn left_out(self, entries: &[Entry]) -> u64 {
        (entries.len() - self.fitting(entries).count()) as u64
    }

    /// Lowers the limits after a rejection, or fails if that has another reason.
    pub(super) fn lower(
        &mut self,
        entries: &[Entry],
        error: RequestError,
    ) -> Result<(), CopyError> {
        let most_headers = self.fitting(entries).map(|(_, record)| record.headers.len()).max();
        if let RequestError::TooLarge(max) = error
            && max < self.payload_bytes
        {
            self.payload_bytes = max;
        } else if let Some(most @ 1..) = most_headers
            && error == TOO_MANY_HEADERS
        {
            // The error does not name the limit, so only the records with the most headers go.
            self.headers = most - 1;
        } else {
            return Err(CopyError::of_commit(error));
        }
        Ok(())
    }
}

/// Publishes the records of an upload together with a position, and returns the number of records that
/// were left out. `position` gets that number.
pub(super) async fn publish_fitting<T: Serialize>(
    client: &LocalClient,
    stored: &mut Stored<T>,
    entries: &[Entry],
    position: impl Fn(u64) -> T,
) -> Result<u64, CopyError> {
    set_retained(client, entries).await?;

    let mut limits = RecordLimits::NONE;
    loop {
        let records = limits.records(entries);
        let skipped = limits.left_out(entries);
        let value = position(skipped);
        let slot = &mut stored.slot;
        let position = encode_position(&value)?;
        let commit = Commit { client, slot, origin: None, records, position };
        match commit.execute().await {
            Ok(()) => {
                stored.value = value;
                return Ok(skipped);
            }
            Err(error) => limits.lower(entries, error)?,
        }
        tokio::task::yield_now().await;
    }
}
