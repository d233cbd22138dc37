//! Reads and deletes single messages: `$JS.API.STREAM.MSG` and `$JS.API.DIRECT.GET` (NATS ADR-31).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use broker_api::{
    Action, Call, FoundRecord, FoundRecords, GetRecords, PurgeSelector, PurgeStream, ReadRequest,
    RecordBound, RecordSelector, Reply, Request, RequestError, StreamViolation,
};
use bytes::{BufMut, Bytes, BytesMut};
use model::filter::{Filter, WildcardScope};
use model::render;
use nats_codec::encode::put_number;
use nats_codec::headers::{HeaderBuilder, Headers};
use serde::Deserialize;
use serde_json::json;

use crate::call::{Context, Next};
use crate::error::{ApiError, ErrorCode};
use crate::json::{Timestamp, parse, parse_filter};
use crate::name::{StreamName, offset, sequence};
use crate::streams::sources::find_mirror;
use crate::streams::{describe_for, failure, optional_filter};
use crate::task::{ApiResult, TaskContext};

/// The headers that a direct get adds. They replace a publisher's headers of the same names.
const SERVER_HEADERS: [&str; 6] = [
    "Nats-Stream",
    "Nats-Subject",
    "Nats-Sequence",
    "Nats-Time-Stamp",
    "Nats-Num-Pending",
    "Nats-Last-Sequence",
];
/// Maximum number of a publisher's headers that a direct get returns.
const HEADERS_MAX: usize = 16_384;

/// A direct get that waits for the broker.
#[derive(Debug)]
pub(crate) enum Step {
    /// Messages are being read for a direct get.
    Direct(DirectGet),
    /// The stream of a direct get does not exist, and a mirror of it is being looked up.
    FindMirror(DirectGet),
}

/// The form of the response to a direct get.
#[derive(Debug)]
pub(crate) struct DirectGet {
    name: StreamName,
    no_headers: bool,
    /// The messages carry their pending counts, and an end-of-batch status follows them.
    is_batch: bool,
    is_multi_last: bool,
    /// The read, until it is repeated on a mirror.
    retry: Option<GetRecords>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GetRequest {
    seq: u64,
    last_by_subj: String,
    next_by_subj: String,
    start_time: Option<Timestamp>,
    batch: u32,
    max_bytes: u64,
    multi_last: Vec<String>,
    up_to_seq: u64,
    up_to_time: Option<Timestamp>,
    no_hdr: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeleteRequest {
    seq: u64,
    /// Clients that cannot ask for anything else omit it, as do those that want a secure delete.
    no_erase: Option<bool>,
}

impl GetRequest {
    fn is_batch(&self) -> bool {
        self.batch > 0 || !self.multi_last.is_empty()
    }

    /// Returns the records that the request selects. Contradictory fields are an error.
    fn selector(&self) -> Result<RecordSelector, ApiError> {
        let last_by_subject = optional_filter(&self.last_by_subj)?;
        let next_by_subject = optional_filter(&self.next_by_subj)?;
        let from = match (offset(self.seq), self.start_time) {
            (Some(_), Some(_)) => return Err(ErrorCode::BAD_REQUEST.into()),
            (Some(offset), None) => Some(RecordBound::Offset(offset)),
            (None, time) => time.map(|time| RecordBound::Time(time.0)),
        };

        if !self.multi_last.is_empty() {
            if last_by_subject.is_some() || next_by_subject.is_some() || self.start_time.is_some() {
                return Err(ErrorCode::BAD_REQUEST.into());
            }
            return self.multi_last_selector();
        }

        match (last_by_subject, next_by_subject, from) {
            (Some(filter), None, None) if self.batch == 0 => Ok(RecordSelector::Last(filter)),
            (None, None, Some(RecordBound::Offset(offset))) if self.batch == 0 => {
                Ok(RecordSelector::Offset(offset))
            }
            (Some(_), ..) | (None, None, None) => Err(ErrorCode::BAD_REQUEST.into()),
            (None, next_by_subject, from) => Ok(RecordSelector::From(
                next_by_subject.unwrap_or_else(|| Filter::everything(WildcardScope::All)),
                from.unwrap_or(RecordBound::Offset(0)),
            )),
        }
    }

    /// Selects the last record of each subject that matches `multi_last`.
    fn multi_last_selector(&self) -> Result<RecordSelector, ApiError> {
        // Both bounds are inclusive, and the offset after a message is its sequence.
        let before = match (self.up_to_seq, self.up_to_time) {
            (0, time) => time.map(|time| RecordBound::Time(time.0.saturating_add(1))),
            (seq, None) => Some(RecordBound::Offset(seq)),
            (_, Some(_)) => return Err(ErrorCode::BAD_REQUEST.into()),
        };

        let filters: Option<_> =
            self.multi_last.iter().map(|subject| parse_filter(subject)).collect();
        let filters = filters.ok_or(ErrorCode::BAD_REQUEST)?;
        let from = self.seq.saturating_sub(1);
        Ok(RecordSelector::LastPerSubject { filters, before, from })
    }

    fn to_request(&self, name: &StreamName) -> Result<GetRecords, ApiError> {
        Ok(GetRecords {
            stream: name.stream_ref(),
            partition: name.partition(),
            selector: self.selector()?,
            batch: self.is_batch().then_some(if self.batch > 0 { self.batch } else { u32::MAX }),
            max_bytes: if self.max_bytes > 0 { self.max_bytes } else { u64::MAX },
            direct: false,
        })
    }
}

/// Reads a message for a JSON response.
pub(crate) async fn get(cx: &mut TaskContext, token: &str, body: &[u8]) -> ApiResult {
    let name = StreamName::parse(token);
    let get = parse::<GetRequest>(body)?;
    if get.is_batch() || get.max_bytes > 0 {
        return Err(ErrorCode::BAD_REQUEST.into());
    }

    let reply = cx.call(Call::get_records(get.to_request(&name)?)).await;
    let page = reply.map_err(|error| failure(&name, &error, ErrorCode::STREAM_GENERAL))?;
    let found = page.records.first().ok_or(ErrorCode::NO_MESSAGE_FOUND)?;

    let mut message = json!({
        "subject": String::from_utf8_lossy(&render::nats::to_bytes(&found.subject)),
        "seq": sequence(found.offset),
        "time": Timestamp(found.record.timestamp_ms),
    });
    let headers =
        if get.no_hdr { Bytes::new() } else { (cx.header_block)(&found.record, cx.unix_ms()) };
    for (key, bytes) in [("hdrs", headers), ("data", found.record.payload())] {
        if !bytes.is_empty() {
            message[key] = BASE64.encode(bytes).into();
        }
    }
    Ok(json!({ "message": message }))
}

/// Deletes one message. Unless `no_erase` is set, nats-server also overwrites (erases) its bytes,
/// which this server cannot do.
pub(crate) async fn delete(cx: &mut TaskContext, token: &str, body: &[u8]) -> ApiResult {
    let name = StreamName::parse(token);
    let DeleteRequest { seq, no_erase } = parse(body)?;
    let demands_erase = match no_erase {
        Some(no_erase) => !no_erase,
        // The server's configuration decides whether a request without the field is refused.
        None => cx.peer.node.stream_limits.rejects_erase,
    };
    if demands_erase {
        return Err(ErrorCode::MESSAGE_DELETE.with(
            "RobustMQ cannot overwrite a deleted message; set no_erase to delete it anyway",
        ));
    }

    let selector = PurgeSelector::Offsets(vec![offset(seq).ok_or(ErrorCode::BAD_REQUEST)?]);
    // Look up the stream only to refuse a name that stands for a view or several partitions.
    describe_for(cx, Action::Purge, &name).await?;

    let purge = PurgeStream { stream: name.stream_ref(), partition: name.partition(), selector };
    let reply = cx.call(Call::purge_stream(purge)).await;
    let purged = reply.map_err(|error| failure(&name, &error, ErrorCode::MESSAGE_DELETE))?;
    if purged.records == 0 {
        return Err(ErrorCode::SEQUENCE_NOT_FOUND.with(format_args!("sequence {seq} not found")));
    }
    Ok(json!({ "success": true }))
}

/// Starts a direct get, or responds that it is invalid.
pub(crate) fn start(
    cx: &mut Context<'_, '_>,
    token: &str,
    subject: &[&str],
    body: &[u8],
) -> Next<Step> {
    start_direct(token, subject, body).unwrap_or_else(|description| {
        respond_with_status(cx, 408, description);
        Next::Done
    })
}

/// Starts a direct get. The error is the description of a 408 status.
fn start_direct(token: &str, subject: &[&str], body: &[u8]) -> Result<Next<Step>, &'static str> {
    let get = if subject.is_empty() {
        let get: GetRequest = parse(body).map_err(|_| "Malformed Request")?;
        if get == GetRequest::default() {
            return Err("Empty Request");
        }
        get
    } else {
        // The subject selects the message, so a body serves only to set `no_hdr`.
        let GetRequest { no_hdr, seq, .. } = parse(body).map_err(|_| "Bad Request")?;
        if seq != 0 || (!body.is_empty() && !no_hdr) {
            return Err("Bad Request");
        }
        GetRequest { last_by_subj: subject.join("."), no_hdr, ..GetRequest::default() }
    };

    let name = StreamName::parse(token);
    let mut read = get.to_request(&name).map_err(|_| "Bad Request")?;
    read.direct = true;
    let is_batch = get.is_batch();
    let is_multi_last = !get.multi_last.is_empty();
    // Keep a copy of the read for `retry_on_mirror`.
    let retry = Some(read.clone());
    let direct = DirectGet { name, no_headers: get.no_hdr, is_batch, is_multi_last, retry };
    Ok(Next::Request(ReadRequest::Records(read).into(), Step::Direct(direct)))
}

/// Continues a direct get with the broker's reply.
pub(crate) fn resume(cx: &mut Context<'_, '_>, step: Step, reply: Reply) -> Next<Step> {
    match (step, reply) {
        (Step::Direct(direct), Reply::Records(found)) => {
            direct.respond(cx, &found);
            Next::Done
        }
        // A deny grant forbids the subject, and the session has told the client.
        (Step::Direct(_), Reply::Done) => Next::Done,
        (Step::Direct(direct), Reply::Error(RequestError::NotFound)) if direct.retry.is_some() => {
            Next::Request(find_mirror(&direct.name).into(), Step::FindMirror(direct))
        }
        (Step::FindMirror(direct), reply) => direct.retry_on_mirror(cx, &reply),
        (Step::Direct(direct), reply) => {
            direct.fail(cx, reply.error());
            Next::Done
        }
    }
}

fn header_block(cx: &Context<'_, '_>, found: &FoundRecord) -> Bytes {
    (cx.connection.header_block)(&found.record, cx.connection.now.unix_ms)
}

fn respond_with_status(cx: &mut Context<'_, '_>, status: u16, description: &str) {
    cx.respond(HeaderBuilder::with_status(status, description).finish(), Bytes::new());
}

/// Adds a header. One that cannot be encoded is omitted.
fn put(builder: &mut HeaderBuilder, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
    let _ = builder.field(name.as_ref(), value.as_ref());
}

impl DirectGet {
    /// Repeats the read on the mirror that the reply names, if there is one.
    fn retry_on_mirror(mut self, cx: &mut Context<'_, '_>, reply: &Reply) -> Next<Step> {
        let mirror = if let Reply::Service(found) = reply { found.payload() } else { Bytes::new() };
        let read = match self.retry.take() {
            Some(read) if !mirror.is_empty() => read,
            _ => {
                self.fail(cx, &RequestError::NotFound);
                return Next::Done;
            }
        };

        self.name = StreamName { stream: mirror, suffix: None };
        let read =
            GetRecords { stream: self.name.stream_ref(), partition: 0, direct: false, ..read };
        Next::Request(Request::Read(ReadRequest::Records(read)), Step::Direct(self))
    }

    /// Sends each record of a direct get as a message. A batch ends with the status EOB (end of
    /// batch).
    fn respond(&self, cx: &mut Context<'_, '_>, found: &FoundRecords) {
        if found.records.is_empty() {
            let description = if self.is_multi_last { "No Results" } else { "Message Not Found" };
            respond_with_status(cx, 404, description);
            return;
        }

        let mut previous_sequence = 0;
        let mut pending = found.remaining + found.records.len() as u64;
        for record in &found.records {
            pending -= 1;
            let headers = match self.no_headers {
                true => Bytes::new(),
                false => {
                    self.headers(&header_block(cx, record), record, pending, previous_sequence)
                }
            };
            cx.respond(headers, record.record.payload());
            previous_sequence = sequence(record.offset);
        }

        if self.is_batch {
            let mut builder = HeaderBuilder::with_status(204, "EOB");
            put(&mut builder, "Nats-Num-Pending", found.remaining.to_string());
            put(&mut builder, "Nats-Last-Sequence", previous_sequence.to_string());
            if self.is_multi_last {
                put(&mut builder, "Nats-UpTo-Sequence", found.end.to_string());
            }
            cx.respond(builder.finish(), Bytes::new());
        }
    }

    /// Returns the header block of a message: the publisher's headers, and those that say where it
    /// is stored. Only a batch reports `pending`, the number of later matches, and
    /// `previous_sequence`.
    fn headers(
        &self,
        published_block: &Bytes,
        found: &FoundRecord,
        pending: u64,
        previous_sequence: u64,
    ) -> Bytes {
        /// The usual size of the added headers without the subject, in bytes.
        const ADDED_BYTES: usize = 192;
        let bytes = ADDED_BYTES + published_block.len() + found.subject.as_bytes().len();
        let mut block = BytesMut::with_capacity(bytes);
        block.put_slice(b"NATS/1.0");

        if !published_block.is_empty()
            && let Ok(headers) = Headers::parse_first(published_block, HEADERS_MAX)
        {
            for (name, value) in headers.fields {
                let is_reserved = SERVER_HEADERS.iter().any(|reserved| reserved.as_bytes() == name);
                if !is_reserved && !value.contains(&b'\r') {
                    block.put_slice(b"\r\n");
                    block.put_slice(&name);
                    block.put_slice(b": ");
                    block.put_slice(&value);
                }
            }
        }

        block.put_slice(b"\r\nNats-Stream: ");
        self.name.write(&mut block);
        block.put_slice(b"\r\nNats-Subject: ");
        render::nats::write(&found.subject, &mut block);
        block.put_slice(b"\r\nNats-Sequence: ");
        put_number(&mut block, sequence(found.offset));
        block.put_slice(b"\r\nNats-Time-Stamp: ");
        Timestamp(found.record.timestamp_ms).write(&mut block);
        if self.is_batch {
            block.put_slice(b"\r\nNats-Num-Pending: ");
            put_number(&mut block, pending);
            block.put_slice(b"\r\nNats-Last-Sequence: ");
            put_number(&mut block, previous_sequence);
        }
        block.put_slice(b"\r\n\r\n");
        block.freeze()
    }

    fn fail(&self, cx: &mut Context<'_, '_>, error: &RequestError) {
        // In nats-server, only a stream that allows direct gets subscribes to their subject.
        let no_responder = RequestError::Stream(StreamViolation::DirectDenied);
        let absent = [RequestError::NotFound, RequestError::Reserved, no_responder];
        if absent.contains(error) {
            respond_with_status(cx, 503, "");
        } else if matches!(error, RequestError::Limit(_)) {
            respond_with_status(cx, 413, "Too Many Results");
        } else {
            let error = failure(&self.name, error, ErrorCode::STREAM_GENERAL);
            respond_with_status(cx, error.code, &error.description);
        }
    }
}
