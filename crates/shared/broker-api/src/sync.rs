//! The names that connect edge synchronization to a link between servers (ADR 56).
//!
//! ```text
//! site                                             hub
//! publishes to request/ID  --> link --> link -->  CallService(SYNC_SERVICE)
//! receives response/ID     <-- link <-- link <--  Reply::Service
//! ```

use model::fields::SOURCE_HEADER;
use model::record::Record;

/// The name of the hub's service.
pub const SYNC_SERVICE: &str = "sync";
/// The exchange of a site's requests and responses. No client can name it.
pub const SYNC_EXCHANGE: &str = "sync";
/// The first token of the subject of a request. The second token is its id.
pub const SYNC_REQUEST: &str = "request";
/// The first token of the subject of a response. An empty response means that the hub did not
/// execute the request.
pub const SYNC_RESPONSE: &str = "response";
/// The name of the stream in which a site buffers its uploads.
pub const SYNC_UP_STREAM: &str = "sync-up";
/// The name of the stream in which a site buffers its urgent uploads.
pub const SYNC_URGENT_STREAM: &str = "sync-urgent";
/// The name of the stream in which a site stores the downloads that no other stream captures.
pub const SYNC_DOWN_STREAM: &str = "sync-down";
/// The name of the stream in which a hub stores the replies for its sites.
pub const SYNC_REPLIES_STREAM: &str = "sync-replies";

/// Returns `true` for the only streams that can capture the replies that wait for the link of a site.
#[must_use]
#[inline]
pub fn can_store_site_replies(name: &[u8]) -> bool {
    name == SYNC_REPLIES_STREAM.as_bytes() || name == SYNC_URGENT_STREAM.as_bytes()
}

/// Returns `true` for the streams that a site creates. No client has asked for them, so they must
/// not answer requests in place of a service (ADR 112).
#[must_use]
pub fn is_site_stream(name: &[u8]) -> bool {
    is_site_buffer(name) || name == SYNC_DOWN_STREAM.as_bytes()
}

/// Returns `true` for the streams in which a site buffers its uploads.
#[must_use]
pub fn is_site_buffer(name: &[u8]) -> bool {
    name == SYNC_UP_STREAM.as_bytes() || name == SYNC_URGENT_STREAM.as_bytes()
}

/// Returns `true` if a record of a site's buffer is a copy from another stream of the site. A reader
/// of its subject gets the original, and must skip the copy.
#[must_use]
pub fn is_buffered_copy(record: &Record) -> bool {
    // Only the buffer adds the place of the original, after these two bytes.
    let origins = record.headers.iter().filter(|header| header.name == SOURCE_HEADER);
    let mut values = origins.filter_map(|header| header.value.as_ref());
    values.any(|value| value.windows(2).any(|pair| pair == b" @"))
}

/// Identifies the subscribers that have received a message and may reply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct Responders {
    /// A hash of the matching subscriptions.
    pub subscribers: u32,
    /// A hash of the message's subject.
    pub subject: u32,
}
