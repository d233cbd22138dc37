//! Bytes, subjects and headers as JSON shows them, and back.

use std::sync::Arc;

use admin_api::{Content, Header, Message};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use model::filter::Filter;
use model::record::Record;
use model::subject::Subject;

use super::{ApiResult, HttpError};
use crate::protocols;

/// Bytes of messages after which an answer ends, however many were asked for.
pub(super) const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Names that objects have, as text.
pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Bytes as text where they are text.
pub(super) fn to_content(bytes: &Bytes) -> Content {
    match std::str::from_utf8(bytes) {
        Ok(text) => Content::Text(text.to_owned()),
        Err(_) => Content::Base64(STANDARD.encode(bytes)),
    }
}

/// The bytes that are meant.
pub(super) fn from_content(content: Content) -> ApiResult<Bytes> {
    match content {
        Content::Text(text) => Ok(text.into()),
        Content::Base64(text) => match STANDARD.decode(text) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(HttpError::invalid(format!("this is no base64: {error}"))),
        },
    }
}

/// The headers of a record.
pub(super) fn headers_of(record: &Record) -> Vec<Header> {
    let convert = |header: &model::record::Header| Header {
        name: text(&header.name),
        value: header.value.as_ref().map(to_content),
    };
    record.headers.iter().map(convert).collect()
}

/// A subject from its MQTT form.
pub(super) fn subject(text: &str) -> ApiResult<Subject> {
    protocols::subject(text).map_err(HttpError::invalid)
}

/// A filter from its MQTT form.
pub(super) fn filter(text: &str) -> ApiResult<Filter> {
    protocols::filter(text).map_err(HttpError::invalid)
}

/// A message that was not yet stored, or is no record of a stream that is looked at.
pub(super) fn message(message: &Arc<protocol::Message>, retained: bool) -> Message {
    let record = &message.record;
    Message {
        subject: message.subject().map(|subject| text(subject.as_bytes())),
        time_ms: record.timestamp_ms,
        key: record.key.as_ref().map(to_content),
        value: record.value.as_ref().map(to_content),
        headers: headers_of(record),
        retained,
        dropped: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_text_where_they_can_be_and_come_back() {
        let kinds = [Bytes::from_static(b""), "\u{e9}\0".into(), Bytes::from_static(b"\xff\x00")];
        for bytes in kinds {
            let content = to_content(&bytes);
            assert_eq!(matches!(content, Content::Text(_)), bytes.first() != Some(&0xff));
            assert_eq!(from_content(content).expect("just written"), bytes);
        }
        assert!(from_content(Content::Base64("*".to_owned())).is_err());
    }
}
