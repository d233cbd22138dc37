//! Creates a stream from an archive. Each chunk is answered after its entries are stored.
//!
//! Until the archive is complete, the stream captures no subjects, republishes nothing and is not
//! sealed. A restore that fails deletes it.

use bytes::Bytes;
use model::record::{Address, Exchange};
use protocol::{
    Alter, ConsumerError, ConsumerOperation, Declare, Declared, Delete, FoundRecord, NewRecord,
    PartitionRef, Reply, Request, RequestError, StreamDeclaration, StreamOptions, StreamRef,
    WriteRecords, WriteTarget,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{PAGE_BYTES, PAGE_RECORDS, Progress};
use crate::advisory::{StreamAction, stream_action};
use crate::archive::{ArchiveEntry, ArchiveReader};
use crate::call::{Context, Next};
use crate::error::{ApiError, ErrorCode};
use crate::json::parse;
use crate::name::StreamName;
use crate::streams::config::StreamConfig;
use crate::{account, consumers, streams};

/// The size by which an entry can exceed the largest message, in bytes. It allows for the state of
/// a consumer with a million unsettled records.
const ENTRY_EXTRA_BYTES: usize = 24 << 20;

const FAILED: ErrorCode = ErrorCode::new(500, 10062, "restore failed");
const NAME_IN_USE: ErrorCode =
    ErrorCode::new(400, 10130, "stream name already in use, cannot restore");

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RestoreRequest {
    config: Value,
    /// The archive has the same information.
    #[serde(rename = "state")]
    _state: Value,
}

/// The request that a restore waits for.
#[derive(Debug)]
enum Stage {
    Validate,
    Create,
    /// An entry of the archive is being stored, or the next chunk is awaited.
    Store,
    /// The stream gets its own configuration.
    Activate,
    Describe,
    /// The stream is being deleted after this error.
    Abort(ApiError),
}

/// A restore in progress.
#[derive(Debug)]
pub(super) struct Restore {
    stream: StreamName,
    config: Box<StreamConfig>,
    declaration: StreamDeclaration,
    subject: String,
    /// The id of the stream, while it is incomplete.
    id: Option<[u8; 16]>,
    stage: Stage,
    reader: ArchiveReader,
    /// An entry that follows the records that are being stored.
    deferred: Option<ArchiveEntry>,
    has_trailer: bool,
}

fn failed(reason: impl std::fmt::Display) -> ApiError {
    FAILED.with(format_args!("restore failed: {reason}"))
}

impl Restore {
    /// Returns a restore and its first request.
    pub(super) fn new(
        cx: &Context<'_, '_>,
        token: &str,
        body: &[u8],
        subject: String,
    ) -> Result<(Box<Self>, Request), ApiError> {
        let request: RestoreRequest = parse(body)?;
        let (stream, config) = streams::parse_config(token, request.config.to_string().as_bytes())?;
        account::check_stream(cx, config.size_limit())?;
        let declaration = config.declaration(&stream, cx.connection.private)?;
        let check = StreamDeclaration { dry_run: true, ..declaration.clone() };
        let restore = Self {
            stream,
            config,
            declaration,
            subject,
            id: None,
            stage: Stage::Validate,
            reader: ArchiveReader::default(),
            deferred: None,
            has_trailer: false,
        };
        Ok((Box::new(restore), Request::Declare(Declare::Stream(check))))
    }

    pub(super) fn memory(&self) -> usize {
        size_of::<Self>() + 2 * self.declaration.options.metadata.len() + self.reader.buffered()
    }

    /// Returns the request that deletes the incomplete stream, if there is one.
    pub(super) fn cleanup(&self) -> Option<Request> {
        Some(Request::Delete(Delete::Stream(StreamRef::Id(self.id?))))
    }

    fn request(&mut self, request: Request, stage: Stage) -> Progress {
        self.stage = stage;
        (Ok(Next::Request(request, ())), true)
    }

    fn abort(&mut self, error: ApiError) -> Progress {
        match self.cleanup() {
            Some(delete) => self.request(delete, Stage::Abort(error)),
            None => (Err(error), false),
        }
    }

    /// Handles the next chunk of the archive. An empty one ends it.
    pub(super) fn on_chunk(&mut self, cx: &mut Context<'_, '_>, chunk: &Bytes) -> Progress {
        if !chunk.is_empty() {
            self.reader.push(chunk);
            return self.store(cx);
        }
        let Some(id) = self.id.filter(|_| self.has_trailer && self.reader.buffered() == 0) else {
            return self.abort(failed("the archive is incomplete"));
        };
        let StreamDeclaration { filters, retention, options, .. } = self.declaration.clone();
        let (filters, options) = (Some(filters), Some(options));
        let alter =
            Alter { stream: StreamRef::Id(id), retention, filters, options, dry_run: false };
        self.request(Request::Alter(alter), Stage::Activate)
    }

    /// Continues with the broker's reply.
    pub(super) fn resume(&mut self, cx: &mut Context<'_, '_>, reply: Reply) -> Progress {
        match (std::mem::replace(&mut self.stage, Stage::Store), reply) {
            (Stage::Validate, Reply::Declared(_)) => {
                let create = Request::Declare(Declare::Stream(self.inactive_declaration()));
                self.request(create, Stage::Create)
            }
            (Stage::Create, Reply::Declared(Declared::Stream(status))) => {
                self.id = Some(status.id);
                (Ok(Next::Json(json!({ "deliver_subject": self.subject }))), true)
            }
            (Stage::Validate | Stage::Create, Reply::Error(RequestError::Exists)) => {
                (Err(NAME_IN_USE.into()), false)
            }
            // A consumer can expire during the restore.
            (Stage::Store, Reply::Written(_) | Reply::Consumers(_) | Reply::Done)
            | (Stage::Store, Reply::Error(RequestError::Consumer(ConsumerError::NotFound))) => {
                self.store(cx)
            }
            (Stage::Activate, Reply::Declared(_)) => {
                self.id = None;
                stream_action(cx.connection, &self.stream, StreamAction::Create);
                if self.declaration.options.sources.is_some() {
                    let start = streams::sources::refresh([&self.stream.stream]);
                    cx.connection.out.send_oneway(start);
                }
                self.request(streams::inspect(&self.stream, streams::CONTENTS), Stage::Describe)
            }
            (Stage::Describe, reply) => {
                let unix_ms = cx.connection.now.unix_ms;
                let described = streams::described(&self.stream, reply);
                (described.map(|(_, of)| Next::Json(streams::stream_info(&of, unix_ms))), false)
            }
            (Stage::Abort(error), _) => (Err(error), false),
            (_, reply) => self.abort(streams::failure(&self.stream, &reply, FAILED)),
        }
    }

    /// Returns the declaration of the stream for the time of the restore.
    fn inactive_declaration(&self) -> StreamDeclaration {
        let full = &self.declaration;
        let options = StreamOptions {
            no_capture: true,
            republish: None,
            sources: None,
            allow_schedules: false,
            sealed: false,
            ..full.options.clone()
        };
        StreamDeclaration { filters: Vec::new(), options, ..full.clone() }
    }

    /// Stores the next entries, or answers the chunk if it has no more.
    fn store(&mut self, cx: &mut Context<'_, '_>) -> Progress {
        match self.next_request(cx) {
            Ok(Some(request)) => self.request(request, Stage::Store),
            Ok(None) => {
                cx.respond(Bytes::new(), Bytes::new());
                (Ok(Next::Done), true)
            }
            Err(error) => self.abort(error),
        }
    }

    fn next_request(&mut self, cx: &Context<'_, '_>) -> Result<Option<Request>, ApiError> {
        let limit = cx.connection.peer.node.limits.max_message_bytes + ENTRY_EXTRA_BYTES;
        let (mut records, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES && records.len() < PAGE_RECORDS as usize {
            let entry = match self.deferred.take() {
                Some(entry) => Some(entry),
                None => self.reader.next_entry(limit).map_err(failed)?,
            };
            match entry {
                None => break,
                Some(_) if self.has_trailer => return Err(failed("data follows the archive")),
                Some(ArchiveEntry::Record(found)) => {
                    bytes += found.record.memory();
                    records.push(new_record(found, cx.connection.private));
                }
                Some(other) if !records.is_empty() => {
                    self.deferred = Some(other);
                    break;
                }
                Some(ArchiveEntry::Header) => {}
                Some(ArchiveEntry::Trailer) => self.has_trailer = true,
                Some(ArchiveEntry::EndOffset(end)) => return Ok(self.copy(records, Some(end))),
                Some(ArchiveEntry::Consumer(json)) => {
                    let stream = (&self.stream, &*self.config, &self.declaration);
                    return consumers::create_request(cx, stream, &json).map(Some);
                }
                Some(ArchiveEntry::ConsumerState(name, state)) => {
                    let (name, import) = (
                        String::from_utf8_lossy(&name),
                        ConsumerOperation::Import(Box::new(state)),
                    );
                    return Ok(Some(consumers::request(&self.stream, &name, import)));
                }
            }
        }
        Ok(if records.is_empty() { None } else { self.copy(records, None) })
    }

    fn copy(&self, records: Vec<NewRecord>, end: Option<u64>) -> Option<Request> {
        let partition = PartitionRef { stream: StreamRef::Id(self.id?), partition: 0 };
        let target = WriteTarget::Copy { partition, end };
        Some(Request::WriteRecords(Box::new(WriteRecords { target, records, checkpoint: None })))
    }
}

fn new_record(
    FoundRecord { offset, subject, record }: FoundRecord,
    private: &Exchange,
) -> NewRecord {
    let exchange = if subject.is_private() { private.clone() } else { Exchange::SHARED };
    NewRecord {
        offset: Some(offset),
        ..NewRecord::new(Address::Subject(exchange, subject), record)
    }
}
