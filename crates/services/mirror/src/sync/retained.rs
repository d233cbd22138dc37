//! Turns the copies of retained messages into retained messages of the receiving server (ADR 112).

use std::collections::HashMap;

use broker_api::{Call, FoundRecord, GetRecords, RecordBound, RecordSelector, StreamRef};
use model::filter::Filter;
use service::LocalClient;

use super::frame::Entry;
use crate::error::CopyError;

/// The number of records, and their size in bytes, that the search for a newer message reads at a time.
const SEARCH_RECORDS: u32 = 16;
const SEARCH_BYTES: u64 = 64 << 10;

/// See [`service::task::set_retained`].
pub(super) async fn set_retained(client: &LocalClient, entries: &[Entry]) -> Result<(), CopyError> {
    let stored = service::task::set_retained(client, entries).await;
    stored.map_err(CopyError::of("store a retained message"))
}

/// Removes the retain flag from the records of a backlog if the buffer has a newer retained message
/// of their subject, which the hub may already have.
pub(super) async fn unmark_superseded(
    client: &LocalClient,
    buffer: &StreamRef,
    backlog: &mut [FoundRecord],
) -> Result<(), CopyError> {
    let mut is_latest = HashMap::new();
    for found in backlog.iter_mut().rev() {
        if found.record.retain {
            if !is_latest.contains_key(&found.subject) {
                is_latest.insert(found.subject.clone(), !has_newer(client, buffer, found).await?);
            }
            found.record.retain = is_latest[&found.subject];
        }
    }
    Ok(())
}

/// Returns `true` if a retained message of the same subject follows a record in the buffer.
async fn has_newer(
    client: &LocalClient,
    buffer: &StreamRef,
    record: &FoundRecord,
) -> Result<bool, CopyError> {
    let mut after = record.offset;
    loop {
        let from = RecordBound::Offset(after + 1);
        let get = GetRecords {
            stream: buffer.clone(),
            partition: 0,
            selector: RecordSelector::From(Filter::literal(&record.subject), from),
            batch: Some(SEARCH_RECORDS),
            max_bytes: SEARCH_BYTES,
            direct: false,
        };
        let reply = client.send(Call::get_records(get)).await;
        let found = reply.map_err(CopyError::of("read the sync buffer"))?;

        let Some(last) = found.records.last() else { return Ok(false) };
        if found.records.iter().any(|newer| newer.record.retain) {
            return Ok(true);
        }
        after = last.offset;
        tokio::task::consume_budget().await;
    }
}
