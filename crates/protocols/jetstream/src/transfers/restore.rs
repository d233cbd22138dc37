//! Creates a stream from an archive. Each chunk is answered after its entries are stored.
//!
//! Until the archive is complete, the stream captures no subjects, republishes nothing and is not
//! sealed. A restore that fails deletes it.

use broker_api::{
    Alter, ConsumerError, ConsumerOperation, Declared, FoundRecord, NewRecord, PartitionRef, Reply,
    Request, RequestError, StreamDeclaration, StreamOptions, StreamRef, StreamRequest,
    WriteRecords, WriteRequest, WriteTarget,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Exchange, Record};
use model::render;
use model::subject::Subject;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{PAGE_BYTES, PAGE_RECORDS, Progress};
use crate::advisory::{StreamAction, stream_action};
use crate::archive::{ArchiveEntry, ArchiveReader, EntryLimits};
use crate::call::{Connection, Context, Next};
use crate::error::{ApiError, ErrorCode};
use crate::json::parse;
use crate::name::StreamName;
use crate::streams::config::StreamConfig;
use crate::{account, consumers, streams};

/// Maximum number of filters that a restore adds for the subjects outside the configuration.
const ADDED_FILTERS_MAX: usize = 64;
/// Maximum number of comparisons of a subject with a filter for one page of records.
const COMPARISONS_MAX: usize = 1 << 18;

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

/// Finds the subjects of an archive that the configuration of its stream does not name, such as
/// those that the stream has captured earlier. The grants for them must protect the restored stream.
#[derive(Debug)]
struct ArchivedSubjects {
    configured: Vec<Filter>,
    /// A filter for the first token of each other subject. Beyond the limit, one matches everything.
    added: Vec<Filter>,
}

impl ArchivedSubjects {
    fn new(StreamDeclaration { name, filters, options, .. }: &StreamDeclaration) -> Self {
        let mut configured = filters.clone();
        if let Ok(subject) = render::stream_name::parse(name) {
            configured.push(Filter::literal(&subject));
        }
        if let Some(rule) = &options.transform {
            configured.push(rule.destination().clone());
        }
        for source in options.sources.iter().flat_map(|sources| &sources.sources) {
            configured.extend(source.filters.iter().cloned());
            configured.extend(source.transforms.iter().map(|rule| rule.destination().clone()));
        }
        Self { configured, added: Vec::new() }
    }

    fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.configured.iter().chain(&self.added)
    }

    /// Returns the number of records that one step can add.
    fn page_records(&self) -> usize {
        let filters = self.configured.len() + ADDED_FILTERS_MAX;
        (COMPARISONS_MAX / filters).clamp(1, PAGE_RECORDS as usize)
    }

    fn add(&mut self, subject: &Subject) {
        if self.added.len() > ADDED_FILTERS_MAX
            || self.filters().any(|filter| filter.matches(subject))
        {
            return;
        }

        let name = render::nats::to_bytes(subject);
        let filter = match name.iter().position(|byte| *byte == b'.') {
            Some(dot) => Filter::nats(&[&name[..dot], &b".>"[..]].concat()).ok(),
            None => Some(Filter::literal(subject).detached()),
        };
        let filter =
            filter.filter(|filter| filter.matches(subject) && self.added.len() < ADDED_FILTERS_MAX);
        self.added.push(filter.unwrap_or_else(|| Filter::everything(WildcardScope::All)));
    }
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
    subjects: ArchivedSubjects,
    /// An entry that follows the records that are being stored.
    deferred: Option<ArchiveEntry>,
    /// The memory of the entries in the request that the broker is executing, in bytes.
    request_bytes: usize,
    has_trailer: bool,
    /// The size of the records that have been read, in bytes.
    record_bytes: u64,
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
        let (stream, config) = streams::parse_config(
            &cx.connection.peer.node,
            token,
            request.config.to_string().as_bytes(),
        )?;
        let (max_bytes, is_memory) = config.size_limit();
        account::check_stream(&cx.connection.peer.node, max_bytes, is_memory)?;

        let declaration = config.declaration(&stream, cx.connection.private)?;
        // The stream is created without its subjects, so a dry run checks the full declaration.
        let check = StreamDeclaration { dry_run: true, ..declaration.clone() };
        let restore = Self {
            stream,
            config,
            subjects: ArchivedSubjects::new(&declaration),
            declaration,
            subject,
            id: None,
            stage: Stage::Validate,
            reader: ArchiveReader::default(),
            deferred: None,
            request_bytes: 0,
            has_trailer: false,
            record_bytes: 0,
        };
        Ok((Box::new(restore), Request::Stream(StreamRequest::Declare(Box::new(check)))))
    }

    pub(super) fn memory(&self) -> usize {
        let filters: usize =
            self.subjects.filters().map(|filter| size_of_val(filter) + filter.memory()).sum();
        let metadata = self.declaration.options.metadata.len();
        let entries = self.request_bytes + self.deferred.as_ref().map_or(0, ArchiveEntry::memory);
        size_of::<Self>() + 2 * metadata + filters + entries + self.reader.memory()
    }

    /// Returns the request that deletes the incomplete stream, if there is one.
    pub(super) fn cleanup(&self) -> Option<Request> {
        Some(Request::Stream(StreamRequest::Delete(StreamRef::Id(self.id?))))
    }

    fn request(&mut self, request: Request, stage: Stage) -> Progress {
        self.stage = stage;
        Progress::Continue(Next::Request(request, ()))
    }

    fn abort(&mut self, error: ApiError) -> Progress {
        match self.cleanup() {
            Some(delete) => self.request(delete, Stage::Abort(error)),
            None => Progress::End(Err(error)),
        }
    }

    /// Handles the next chunk of the archive. An empty one ends it.
    pub(super) fn on_chunk(&mut self, cx: &mut Context<'_, '_>, chunk: &Bytes) -> Progress {
        if !chunk.is_empty() {
            self.reader.push(chunk);
            return self.store(cx);
        }

        let is_complete = self.has_trailer && self.reader.buffered() == 0;
        let id = match self.id {
            Some(id) if is_complete => id,
            _ => return self.abort(failed("the archive is incomplete")),
        };

        let StreamDeclaration { filters, retention, mut options, .. } = self.declaration.clone();
        options.copied_filters.append(&mut self.subjects.added);
        let filters = Some(filters);
        let options = Some(options);
        let alter =
            Alter { stream: StreamRef::Id(id), retention, filters, options, dry_run: false };
        self.request(Request::Stream(StreamRequest::Alter(Box::new(alter))), Stage::Activate)
    }

    /// Continues with the broker's reply. A restore validates the configuration, creates the stream
    /// without subjects, stores the archive, activates the subjects, and describes the result.
    pub(super) fn resume(&mut self, cx: &mut Context<'_, '_>, reply: Reply) -> Progress {
        // The next stage is `Store`, unless an arm sets another.
        match (std::mem::replace(&mut self.stage, Stage::Store), reply) {
            (Stage::Validate, Reply::Declared(_)) => {
                let create =
                    Request::Stream(StreamRequest::Declare(Box::new(self.inactive_declaration())));
                self.request(create, Stage::Create)
            }
            (Stage::Create, Reply::Declared(Declared::Stream(status))) => {
                self.id = Some(status.id);
                Progress::Continue(Next::Json(json!({ "deliver_subject": self.subject })))
            }
            (Stage::Validate | Stage::Create, Reply::Error(RequestError::Exists)) => {
                Progress::End(Err(NAME_IN_USE.into()))
            }

            // Store the next entries. A missing consumer is no error, because it can expire during
            // the restore.
            (Stage::Store, Reply::Written(_) | Reply::Consumers(_) | Reply::Done)
            | (Stage::Store, Reply::Error(RequestError::Consumer(ConsumerError::NotFound))) => {
                self.store(cx)
            }

            (Stage::Activate, Reply::Declared(_)) => self.on_activated(cx),
            (Stage::Describe, reply) => {
                let unix_ms = cx.connection.now.unix_ms;
                let described = streams::described_in(&self.stream, reply);
                let info = described.map(|(_, details)| streams::stream_info(&details, unix_ms));
                Progress::End(info.map(Next::Json))
            }

            (Stage::Abort(error), _) => Progress::End(Err(error)),
            (_, reply) => self.abort(streams::failure(&self.stream, reply.error(), FAILED)),
        }
    }

    /// Announces the complete stream, starts its sources, and asks for its description.
    fn on_activated(&mut self, cx: &mut Context<'_, '_>) -> Progress {
        // A later failure must not delete the stream.
        self.id = None;

        let Connection { peer, private, now, out, .. } = &mut *cx.connection;
        let advisory =
            stream_action(peer, private, now.unix_ms, &self.stream, StreamAction::Create);
        if let Some(advisory) = advisory {
            out.send_oneway(advisory);
        }
        if self.declaration.options.sources.is_some() {
            out.send_oneway(streams::sources::refresh([&self.stream.stream]));
        }

        self.request(streams::inspect(&self.stream, streams::CONTENTS).into(), Stage::Describe)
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
                Progress::Continue(Next::Done)
            }
            Err(error) => self.abort(error),
        }
    }

    /// Checks a record of the archive against the limits, counts it, and converts it for the write.
    fn accept_record(
        &mut self,
        connection: &Connection<'_>,
        mut archived: FoundRecord,
    ) -> Result<NewRecord, ApiError> {
        if self.reader.is_from_nats_server() {
            parse_headers(connection, &mut archived.record);
        }

        // The broker measures the storage only periodically, and a few bytes of an archive can
        // expand to megabytes.
        self.record_bytes += archived.record.size() as u64;
        let (_, is_memory) = self.config.size_limit();
        account::check_stream(&connection.peer.node, Some(self.record_bytes), is_memory)?;

        self.request_bytes += archived.record.memory();
        self.subjects.add(&archived.subject);
        Ok(new_record(archived, connection.private))
    }

    /// Returns the request that stores a page of records or one other entry, or `None` if the
    /// received chunks have no more entries.
    fn next_request(&mut self, cx: &Context<'_, '_>) -> Result<Option<Request>, ApiError> {
        let limits = EntryLimits::from(&cx.connection.peer.node.limits);
        let mut records = Vec::new();
        self.request_bytes = 0;

        while self.request_bytes < PAGE_BYTES && records.len() < self.subjects.page_records() {
            let entry = match self.deferred.take() {
                Some(entry) => Some(entry),
                None => self.reader.next_entry(limits).map_err(failed)?,
            };

            match entry {
                None => break,
                Some(_) if self.has_trailer => return Err(failed("data follows the archive")),
                Some(ArchiveEntry::Record(archived)) => {
                    records.push(self.accept_record(cx.connection, archived)?);
                }
                // The records before this entry are stored first.
                Some(other) if !records.is_empty() => {
                    self.deferred = Some(other);
                    break;
                }
                Some(ArchiveEntry::Header) => {}
                Some(ArchiveEntry::Trailer) => self.has_trailer = true,
                Some(ArchiveEntry::EndOffset(end)) => {
                    return Ok(self.write_request(records, Some(end)));
                }
                Some(ArchiveEntry::Consumer(json)) => {
                    return consumers::create_request(
                        cx,
                        &self.stream,
                        &self.config,
                        &self.declaration,
                        &json,
                    )
                    .map(Some);
                }
                Some(ArchiveEntry::ConsumerState(name, state)) => {
                    self.request_bytes = size_of_val(&state.unsettled[..]);
                    let name = String::from_utf8_lossy(&name);
                    let import = ConsumerOperation::Import(Box::new(state));
                    return Ok(Some(consumers::request(&self.stream, &name, import)));
                }
            }
        }
        Ok(if records.is_empty() { None } else { self.write_request(records, None) })
    }

    /// Builds the request that stores archived records, or `None` before the stream is created.
    fn write_request(&self, records: Vec<NewRecord>, end: Option<u64>) -> Option<Request> {
        let partition = PartitionRef { stream: StreamRef::Id(self.id?), partition: 0 };
        let target = WriteTarget::Copy { partition, end, origin: broker_api::CopyOrigin::Client };
        Some(Request::Write(WriteRequest::Records(Box::new(WriteRecords {
            target,
            records,
            bookmark: None,
        }))))
    }
}

/// Adds the headers and fields of a record's header block, as its publish would have.
fn parse_headers(connection: &Connection<'_>, record: &mut Record) {
    let raw = record.properties.as_mut().and_then(|properties| properties.raw.take());
    if let Some(raw) = raw {
        let headers_max = connection.peer.node.limits.max_headers;
        let unix_ms = record.timestamp_ms;
        (connection.read_headers)(record, &raw.block, headers_max, unix_ms);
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
