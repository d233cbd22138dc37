//! Replaces the large values of a request by references while it arrives, and the references in a
//! response by their values while it is sent. Neither body is ever in memory as a whole.

use std::ops::Range;
use std::sync::Arc;

use admin_api::RawJson;
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use mq9::agents::{CHUNK_BYTES, ChunkId, Content, Reference, Values};
use service::Caller;

use crate::session::{ResponseCharge, Session};

/// The size in bytes beyond which lists and notifications omit a value.
const LISTED_BYTES_MAX: usize = 1 << 20;
/// A value up to this size in bytes always stays in its request.
const SMALL_BYTES_MAX: usize = 1024;
/// Maximum size of a mailbox message as JSON, in bytes.
const RESTORED_BYTES_MAX: usize = 2 << 20;

/// A position in JSON text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Position {
    /// The number of open arrays, objects and strings.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Position {
    fn advance(&mut self, byte: u8) {
        match (self.in_string, byte) {
            _ if self.is_escaped => self.is_escaped = false,
            (true, b'\\') => self.is_escaped = true,
            (false, b'"' | b'[' | b'{') => {
                self.depth += 1;
                self.in_string = byte == b'"';
            }
            (true, b'"') | (false, b']' | b'}') => {
                self.depth = self.depth.saturating_sub(1);
                self.in_string = false;
            }
            _ => {}
        }
    }
}

/// The endpoint of a request. Its number is the depth of the values that can be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// The values are the fields of `params.arguments`.
    Mcp = 4,
    /// The values are the fields of each of `params.message.parts`, or of its `file`.
    A2a = 6,
}

/// A value whose end has not arrived.
#[derive(Debug)]
struct OpenValue {
    depth: usize,
    /// The index in the body at which the content starts that is not stored yet.
    start: usize,
    stored: Reference,
}

impl OpenValue {
    /// Returns `true` if the content that has arrived must be stored now. `body_bytes` is the
    /// length of the body, which ends with that content. `inline_bytes` is as in [`RequestBody::new`].
    #[inline]
    fn must_store(&self, body_bytes: usize, inline_bytes: usize, has_ended: bool) -> bool {
        let unstored_bytes = body_bytes - self.start;
        let is_large = body_bytes > inline_bytes && unstored_bytes > SMALL_BYTES_MAX;
        // Once a value has a stored chunk, the rest of it must be stored too.
        let is_replaced = is_large || !self.stored.chunks.is_empty();
        is_replaced && (has_ended || unstored_bytes >= CHUNK_BYTES)
    }

    /// Moves the content that has arrived from the end of `body` to storage.
    async fn store(&mut self, session: &Session, body: &mut Vec<u8>) -> mq9::Result<()> {
        let values = session.tenant.agents.values();
        let content = Bytes::from(body.split_off(self.start));
        for chunk in content.chunks(CHUNK_BYTES) {
            let chunk = content.slice_ref(chunk);
            self.stored.chunks.push(values.put_for_request(&session.caller, chunk).await?);
        }
        Ok(())
    }
}

/// A request body that arrives in parts.
#[derive(Debug)]
pub struct RequestBody {
    /// The JSON so far, without the stored content.
    pub json: Vec<u8>,
    /// The chunks of that content. The request cannot pass on any others.
    pub chunks: Vec<ChunkId>,
    endpoint: Endpoint,
    inline_bytes: usize,
    position: Position,
    open: Option<OpenValue>,
    /// `true` if the last string was the key `file` of A2A, whose fields are replaced one by one.
    is_after_file_key: bool,
}

impl RequestBody {
    /// Creates an empty body, which is not changed unless it exceeds `inline_bytes`.
    pub fn new(endpoint: Endpoint, inline_bytes: usize) -> Self {
        Self {
            json: Vec::new(),
            chunks: Vec::new(),
            endpoint,
            inline_bytes,
            position: Position::default(),
            open: None,
            is_after_file_key: false,
        }
    }

    /// Appends the next part of the request body, and moves its large values to storage in chunks.
    /// The references do not depend on the sizes of the parts, so a retry gets the same ones.
    ///
    /// # Errors
    ///
    /// Fails as [`Values::put_for_request`] does.
    pub async fn push(&mut self, session: &Session, part: &[u8]) -> mq9::Result<()> {
        for &byte in part {
            self.position.advance(byte);
            // `open` is the string, array or object in progress that may have to be replaced.
            // Outside of one, bytes are only copied.
            let Some(open) = &mut self.open else {
                self.json.push(byte);
                self.open = self.value_opened_by(byte);
                continue;
            };

            let has_ended = self.position.depth < open.depth;
            if open.must_store(self.json.len(), self.inline_bytes, has_ended) {
                open.store(session, &mut self.json).await?;
            }
            if has_ended {
                self.close_value();
            }
            self.json.push(byte);
        }
        Ok(())
    }

    /// Ends the open value, before its closing byte. If its content was stored, the reference takes
    /// the place of that content.
    #[inline]
    fn close_value(&mut self) {
        let Some(OpenValue { start, mut stored, .. }) = self.open.take() else { return };
        // Keys are strings, so they end here too.
        self.is_after_file_key = self.endpoint == Endpoint::A2a && self.json[start..] == *b"file";
        if !stored.chunks.is_empty() {
            self.json.extend_from_slice(stored.to_string().as_bytes());
            self.chunks.append(&mut stored.chunks);
        }
    }

    /// Returns the value that the last byte has opened, if it can be replaced.
    fn value_opened_by(&self, byte: u8) -> Option<OpenValue> {
        let depth = self.position.depth;
        let content = match byte {
            _ if depth < self.endpoint as usize => return None,
            b'"' if self.position.in_string => Content::Text,
            b'[' => Content::Items,
            b'{' if !self.is_after_file_key => Content::Fields,
            _ => return None,
        };
        let stored = Reference { content, chunks: Vec::new() };
        Some(OpenValue { depth, start: self.json.len(), stored })
    }
}

/// Returns `true` if a value is larger than its text, because it has references.
pub(crate) fn has_references(value: &RawJson) -> bool {
    Reference::find_all(value.get().as_bytes()).next().is_some()
}

/// Returns `true` if a value is too large for a list or a notification.
pub(crate) fn is_large(value: &RawJson) -> bool {
    value.get().len() > LISTED_BYTES_MAX || has_references(value)
}

/// Returns an equal value whose references [`ValueReader::expand`] does not replace.
pub(crate) fn escape_references(value: &RawJson) -> RawJson {
    value.get().replace("$mq9.", "\\u0024mq9.").parse().unwrap_or_default()
}

type Parts = BoxStream<'static, Result<Bytes, axum::Error>>;

/// Reads the values for one response.
#[derive(Clone, Debug)]
pub(crate) struct ValueReader {
    values: Arc<Values>,
    caller: Caller,
    memory: ResponseCharge,
    /// The chunks whose references the client has written into its request, in order. A response
    /// can quote the request, and the client can have taken that text from another user.
    quoted: Arc<[ChunkId]>,
}

impl ValueReader {
    pub(crate) fn new(Session { caller, tenant, .. }: &Session, request: &[u8]) -> Self {
        let mut quoted = Reference::chunks_in(&String::from_utf8_lossy(request));
        quoted.retain(|id| !tenant.agents.shares(*id));
        quoted.sort_unstable();

        let values = tenant.agents.values().clone();
        let memory = ResponseCharge::new(caller);
        Self { values, caller: caller.clone(), memory, quoted: quoted.into() }
    }

    fn can_insert(&self, id: ChunkId) -> bool {
        self.quoted.binary_search(&id).is_err() && self.values.can_read(&self.caller, id)
    }

    /// Inserts the values that the caller can read into a whole JSON value or event.
    pub(crate) fn expand(&self, json: &Bytes) -> Parts {
        let mut replaced = Vec::new();
        let mut end = 0;
        for (found, reference) in Reference::find_all(json) {
            if let Some((range, is_quoted)) = replaced_range(json, found, reference.content)
                && range.start >= end
                && reference.chunks.iter().all(|id| self.can_insert(*id))
            {
                replaced.push((json.slice(end..range.start), reference, is_quoted));
                end = range.end;
            }
        }

        let reader = self.clone();
        let parts = stream::iter(replaced).flat_map(move |(before, reference, is_quoted)| {
            stream::iter([Ok(before)]).chain(reader.clone().read(reference, is_quoted))
        });
        parts.chain(stream::iter([Ok(json.slice(end..))])).boxed()
    }

    /// Restores a string of the request that no task will keep. A reference that the client has
    /// written remains text.
    pub(crate) async fn restore(session: &Session, text: String) -> mq9::Result<String> {
        let is_stored = |id| session.tenant.agents.shares(id);
        if !Reference::find_all(text.as_bytes()).flat_map(|(_, found)| found.chunks).all(is_stored)
        {
            return Ok(text);
        }

        let json = Bytes::from(RawJson::of(&text).to_string());
        let json = Body::from_stream(Self::new(session, &json).expand(&json));
        let json = axum::body::to_bytes(json, RESTORED_BYTES_MAX).await.unwrap_or_default();
        serde_json::from_slice(&json).map_err(|_| {
            let text = format!("cannot read the text, which can have {RESTORED_BYTES_MAX} bytes");
            mq9::Error::new(mq9::ErrorKind::Invalid, text)
        })
    }

    /// Streams the stored content of a string, array or object. Fails if that content has the
    /// closing quote or bracket of the value, or leaves a nested value open.
    ///
    /// `is_quoted` escapes the content for use inside a JSON string.
    fn read(self, Reference { content, chunks }: Reference, is_quoted: bool) -> Parts {
        let top_level =
            Position { depth: 1, in_string: content == Content::Text, is_escaped: false };
        let state = (self, chunks.into_iter(), top_level);
        let parts = stream::try_unfold(state, move |(reader, mut ids, mut position)| async move {
            let Some(id) = ids.next() else { return Ok(None) };
            // The charge covers the chunk and its escaped copy, which can be twice as large.
            reader.memory.reserve(3 * CHUNK_BYTES)?;
            let chunk = reader.values.get(&reader.caller, id).await?;
            let is_last = ids.len() == 0;
            match convert(&chunk, &mut position, is_quoted) {
                Some(part) if !is_last || position == top_level => {
                    Ok(Some((part, (reader, ids, position))))
                }
                _ => Err(mq9::Error::new(mq9::ErrorKind::Invalid, "the value is not JSON")),
            }
        });

        let abort = |error: mq9::Error| {
            tracing::warn!(%error, "aborting a response whose large value cannot be read");
            axum::Error::new(error)
        };
        parts.map_err(abort).boxed()
    }
}

/// Returns the range that the content of a reference replaces, and `true` if that is in JSON which
/// is itself the text of a string, as in the results of MCP.
fn replaced_range(
    json: &[u8],
    found: Range<usize>,
    content: Content,
) -> Option<(Range<usize>, bool)> {
    let before = &json[..found.start];
    let after = &json[found.end..];
    let is_quoted = before.ends_with(b"\\\"") && after.starts_with(b"\\\"");
    if content == Content::Text {
        return Some((found, is_quoted));
    }

    // In an array, the reference is a string. In an object, it is a key with the value 0.
    let quote: &[u8] = if is_quoted { b"\\\"" } else { b"\"" };
    let mut rest = after.strip_prefix(quote)?;
    if content == Content::Fields {
        rest = rest.strip_prefix(b":")?.trim_ascii_start().strip_prefix(b"0")?;
    }
    let start = before.strip_suffix(quote)?.len();
    let end = json.len() - rest.len();
    Some((start..end, is_quoted))
}

/// Prepares a chunk for a response, in which a line break would end an event. Returns `None` if the
/// chunk closes its value, because its author could then forge the fields that follow.
fn convert(chunk: &[u8], position: &mut Position, is_quoted: bool) -> Option<Bytes> {
    let mut part = Vec::with_capacity(chunk.len());
    for &byte in chunk {
        position.advance(byte);
        match byte {
            _ if position.depth == 0 => return None,
            b'"' | b'\\' if is_quoted => part.extend([b'\\', byte]),
            b'\t' | b'\n' | b'\r' => part.push(b' '),
            _ => part.push(byte),
        }
    }
    Some(part.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_cannot_close_its_value() {
        let mut position = Position { depth: 1, ..Position::default() };
        assert_eq!(convert(b"[1],\n\"]\\", &mut position, true).unwrap(), r#"[1], \"]\\"#);
        assert!(convert(br#""]""#, &mut position, false).is_some());
        assert!(convert(br#"],"forged":["#, &mut position, false).is_none());
    }

    #[test]
    fn fields_replace_the_key_and_its_value() {
        assert_eq!(replaced_range(br#"{"R": 0}"#, 2..3, Content::Fields), Some((1..7, false)));
        assert_eq!(replaced_range(br#""{\"R\":0}""#, 4..5, Content::Fields), Some((2..9, true)));
        assert_eq!(replaced_range(br#"["R"]"#, 2..3, Content::Fields), None);
    }
}
