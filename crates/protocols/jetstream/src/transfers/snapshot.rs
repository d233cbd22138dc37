//! Sends the archive of a stream, one page for each acknowledgement.
//!
//! The archive has the records that existed at the request and still exist when their page is read.

use broker_api::{
    ConsumerError, ConsumerOperation, GetRecords, ReadRequest, RecordBound, RecordSelector, Reply,
    Request, RequestError,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::render;
use nats_codec::headers::HeaderBuilder;
use serde::Deserialize;
use serde_json::json;

use super::{PAGE_BYTES, PAGE_RECORDS, Progress};
use crate::archive::ArchiveEntry;
use crate::call::{Context, Next, Response};
use crate::error::{ApiError, ErrorCode};
use crate::json::parse;
use crate::name::StreamName;
use crate::{consumers, streams};

const DEFAULT_CHUNK_BYTES: usize = 128 << 10;
const CHUNK_BYTES_MIN: usize = 1 << 10;
/// The number of consumers per page.
const PAGE_CONSUMERS: usize = 256;

const INVALID_SUBJECT: ErrorCode = ErrorCode::new(400, 10015, "deliver subject not valid");
const FAILED: ErrorCode = ErrorCode::new(500, 10064, "snapshot failed");

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SnapshotRequest {
    deliver_subject: String,
    no_consumers: bool,
    chunk_size: usize,
    /// An upper bound on the unacknowledged bytes.
    window_size: usize,
    /// The storage engine verifies the checksums of all that it reads.
    #[serde(rename = "jsck")]
    _check_messages: bool,
}

/// The part of the archive that is read next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The stream is being described for the response.
    Describe,
    /// A record is being read, to find out whether the client has the permission.
    Authorize,
    /// The deliver subject has no subscriber yet.
    Unsubscribed,
    /// The configurations of the consumers, after this number of them.
    Consumers(usize),
    /// The records from this offset on.
    Records(u64),
    /// The states of the consumers.
    States,
}

/// A snapshot in progress.
#[derive(Debug)]
pub(super) struct Snapshot {
    stream: StreamName,
    deliver_subject: Bytes,
    ack_subject: Bytes,
    has_consumers: bool,
    chunk_bytes: usize,
    page_bytes: usize,
    stage: Stage,
    /// The end of the stream at the time of the request.
    end: u64,
    /// The consumers whose states were not sent yet.
    consumers: Vec<Bytes>,
}

impl Snapshot {
    /// Returns a snapshot and its first request.
    pub(super) fn new(
        token: &str,
        body: &[u8],
        ack_subject: String,
    ) -> Result<(Box<Self>, Request), ApiError> {
        let request: SnapshotRequest = parse(body)?;
        render::nats::parse(request.deliver_subject.as_bytes()).map_err(|_| INVALID_SUBJECT)?;

        let bounded = |bytes: usize, default: usize| match bytes {
            0 => default,
            _ => bytes.clamp(CHUNK_BYTES_MIN, PAGE_BYTES),
        };
        let snapshot = Self {
            stream: StreamName::parse(token),
            deliver_subject: request.deliver_subject.into(),
            ack_subject: ack_subject.into(),
            has_consumers: !request.no_consumers,
            chunk_bytes: bounded(request.chunk_size, DEFAULT_CHUNK_BYTES),
            page_bytes: bounded(request.window_size, PAGE_BYTES),
            stage: Stage::Authorize,
            end: 0,
            consumers: Vec::new(),
        };

        // No record has this offset, so the read only checks the permission.
        let first = snapshot.get(RecordSelector::Offset(u64::MAX));
        Ok((Box::new(snapshot), first))
    }

    pub(super) fn memory(&self) -> usize {
        let names: usize = self.consumers.iter().map(|name| size_of::<Bytes>() + name.len()).sum();
        size_of::<Self>() + self.deliver_subject.len() + self.ack_subject.len() + names
    }

    /// Returns the deliver subject, if the snapshot waits for a subscription to it.
    pub(super) fn awaited_subject(&self) -> Option<&Bytes> {
        (self.stage == Stage::Unsubscribed).then_some(&self.deliver_subject)
    }

    fn get(&self, selector: RecordSelector) -> Request {
        Request::Read(ReadRequest::Records(GetRecords {
            stream: self.stream.stream_ref(),
            partition: self.stream.partition(),
            selector,
            batch: Some(PAGE_RECORDS),
            max_bytes: self.page_bytes as u64,
            direct: false,
        }))
    }

    /// Requests the next page of the archive from the broker. The order is: the header, the
    /// consumers' configurations, the records, the consumers' states and the trailer. The header
    /// and the trailer need no request and are sent at once. The trailer ends the snapshot.
    pub(super) fn next_page(&mut self, cx: &mut Context<'_, '_>) -> Progress {
        let request = match (self.stage, self.consumers.last()) {
            (Stage::Describe | Stage::Authorize, _) => return Progress::Continue(Next::Done),
            (Stage::Unsubscribed, _) => {
                self.stage =
                    if self.has_consumers { Stage::Consumers(0) } else { Stage::Records(0) };
                return self.send(cx, vec![ArchiveEntry::Header]);
            }
            (Stage::Consumers(skip), _) => {
                let list = ConsumerOperation::List { skip, limit: PAGE_CONSUMERS, exact: true };
                consumers::request(&self.stream, "", list)
            }
            (Stage::Records(from), _) => {
                let all = Filter::everything(WildcardScope::All);
                self.get(RecordSelector::From(all, RecordBound::Offset(from)))
            }
            (Stage::States, Some(name)) => {
                let name = String::from_utf8_lossy(name);
                consumers::request(&self.stream, &name, ConsumerOperation::Export)
            }
            (Stage::States, None) => {
                self.send_chunks(cx, &ArchiveEntry::encode_all([ArchiveEntry::Trailer]), None);
                return self.finish(cx, 204, "");
            }
        };
        Progress::Continue(Next::Request(request, ()))
    }

    /// Fixes the end of the snapshot, and answers the client's request.
    fn on_described(&mut self, reply: Reply, unix_ms: i64) -> Progress {
        let details = match streams::described_in(&self.stream, reply) {
            Ok((_, details)) => details,
            Err(error) => return Progress::End(Err(error)),
        };
        self.stage = Stage::Unsubscribed;
        self.end = details.contents.end;

        let info = streams::stream_info(&details, unix_ms);
        Progress::Continue(Next::Json(json!({ "config": info["config"], "state": info["state"] })))
    }

    /// Converts the broker's reply to archive entries, sends them, and selects the next stage.
    pub(super) fn resume(&mut self, cx: &mut Context<'_, '_>, reply: Reply) -> Progress {
        let entries = match (self.stage, reply) {
            (Stage::Authorize, Reply::Records(_)) => {
                self.stage = Stage::Describe;
                let describe = streams::inspect(&self.stream, streams::CONTENTS);
                return Progress::Continue(Next::Request(describe.into(), ()));
            }
            (Stage::Authorize, reply) => {
                return Progress::End(Err(streams::failure(&self.stream, reply.error(), FAILED)));
            }
            (Stage::Describe, reply) => return self.on_described(reply, cx.connection.now.unix_ms),

            (Stage::Consumers(skip), Reply::Consumers(page)) => {
                let listed = skip + page.consumers.len();
                let has_more = listed < page.total && !page.consumers.is_empty();
                self.stage = if has_more { Stage::Consumers(listed) } else { Stage::Records(0) };
                let stored = page.consumers.iter().filter(|status| status.config.is_stored);
                self.consumers.extend(stored.clone().map(|status| status.consumer.name.clone()));
                stored
                    .map(|status| ArchiveEntry::Consumer(consumers::config_json(status)))
                    .collect()
            }
            (Stage::Records(_), Reply::Records(mut page)) => {
                // Leave out the records that were appended after the snapshot began.
                page.records.retain(|record| record.offset < self.end);
                if let Some(last) = page.records.last() {
                    self.stage = Stage::Records(last.offset + 1);
                    page.records.into_iter().map(ArchiveEntry::Record).collect()
                } else {
                    self.stage = Stage::States;
                    vec![ArchiveEntry::EndOffset(self.end)]
                }
            }
            (Stage::States, Reply::ConsumerState(state)) => {
                let name = self.consumers.pop().unwrap_or_default();
                vec![ArchiveEntry::ConsumerState(name, *state)]
            }
            // The consumer has been deleted since it was listed.
            (Stage::States, Reply::Error(RequestError::Consumer(ConsumerError::NotFound))) => {
                self.consumers.pop();
                Vec::new()
            }

            (_, reply) => {
                let error = streams::failure(&self.stream, reply.error(), FAILED);
                return self.finish(cx, 500, &error.description);
            }
        };

        if entries.is_empty() { self.next_page(cx) } else { self.send(cx, entries) }
    }

    /// Sends a page. Its last chunk asks for an acknowledgement.
    fn send(&self, cx: &mut Context<'_, '_>, entries: Vec<ArchiveEntry>) -> Progress {
        self.send_chunks(cx, &ArchiveEntry::encode_all(entries), Some(&self.ack_subject));
        Progress::Continue(Next::Done)
    }

    fn send_chunks(&self, cx: &mut Context<'_, '_>, page: &Bytes, ack: Option<&Bytes>) {
        let size = self.chunk_bytes.min(cx.connection.peer.node.limits.max_message_bytes).max(1);
        for start in (0..page.len()).step_by(size) {
            let end = page.len().min(start + size);
            cx.connection.responses.push(Response {
                to: self.deliver_subject.clone(),
                reply: if end == page.len() { ack.cloned() } else { None },
                headers: Bytes::new(),
                payload: page.slice(start..end),
            });
        }
    }

    /// Ends the snapshot with an empty message that has a status.
    fn finish(&self, cx: &mut Context<'_, '_>, status: u16, description: &str) -> Progress {
        let headers = HeaderBuilder::with_status(status, description).finish();
        let to = self.deliver_subject.clone();
        cx.connection.responses.push(Response { to, headers, ..Response::default() });
        Progress::End(Ok(Next::Done))
    }
}
