//! Turns the copies of retained messages into retained messages of the receiving server (ADR 112).

use std::collections::{HashMap, HashSet};

use broker_api::{
    AckLevel, FoundRecord, GetRecords, Publish, ReadRequest, RecordBound, RecordSelector, Reply,
    Request, RequestError, StreamRef,
};
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::Address;
use service::task::is_record_error;
use service::{LocalClient, now_ms};

use super::frame::Entry;
use crate::error::CopyError;

/// The number of retained messages that are written at a time.
const CONCURRENT_WRITES: usize = 256;
/// The number of records, and their size in bytes, that the search for a newer message reads at a time.
const SEARCH_RECORDS: u32 = 16;
const SEARCH_BYTES: u64 = 64 << 10;

static WARNINGS: LogThrottle = LogThrottle::new(10);

/// Sets or clears the retained messages of a batch. Call it before the batch is stored with its
/// position, so that a crash in between repeats it.
pub(super) async fn set_retained(client: &LocalClient, entries: &[Entry]) -> Result<(), CopyError> {
    let mut seen = HashSet::new();
    let mut latest = Vec::new();
    for entry @ (subject, record) in entries.iter().rev() {
        if record.retain && seen.insert(subject) {
            latest.push(entry);
        }
    }
    for chunk in latest.rchunks(CONCURRENT_WRITES) {
        let mut replies = Vec::with_capacity(chunk.len());
        for (subject, record) in chunk.iter().rev() {
            let mut publish = Publish::new(Address::shared(subject.clone()), record.clone());
            publish.record.make_persistent();
            (publish.ack_level, publish.retain_only) = (AckLevel::Stored, true);
            replies.push((subject, client.send(Request::Publish(publish))));
        }
        for (subject, reply) in replies {
            let Err(error) = reply.await else { continue };
            // The broker counts these rejections, and they must not stop the other records.
            if !is_record_error(&error) && !matches!(error, RequestError::Limit(_)) {
                return Err(CopyError::of("store a retained message")(error));
            }
            if let Some(suppressed) = WARNINGS.admit(now_ms()) {
                tracing::warn!(
                    suppressed,
                    "failed to retain the synced message on {subject}: {error}"
                );
            }
        }
    }
    Ok(())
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
        let reply = client.send(Request::Read(ReadRequest::Records(get))).await;
        let Reply::Records(found) = reply.map_err(CopyError::of("read the sync buffer"))? else {
            return Err(CopyError::unexpected_reply());
        };
        let Some(last) = found.records.last() else { return Ok(false) };
        if found.records.iter().any(|newer| newer.record.retain) {
            return Ok(true);
        }
        after = last.offset;
        tokio::task::consume_budget().await;
    }
}
