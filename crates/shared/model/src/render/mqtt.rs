//! MQTT topic names (MQTT 5.0 §4.7), which are identical to the canonical form.

use bytes::{Bytes, BytesMut};

use super::RenderError;
use crate::subject::{Subject, SubjectError};

/// Parses a topic name without copying.
///
/// # Errors
///
/// Returns [`SubjectError`] if the name is empty [MQTT-4.7.3-1], contains a wildcard [MQTT-3.3.2-2]
/// or NUL, is not UTF-8, or exceeds the subject limits.
pub fn parse(topic: &Bytes) -> Result<Subject, SubjectError> {
    parse_owned(topic.clone())
}

/// Like [`parse`], without a new reference to the bytes.
///
/// # Errors
///
/// See [`parse`].
#[inline]
pub fn parse_owned(topic: Bytes) -> Result<Subject, SubjectError> {
    if topic.is_empty() {
        return Err(SubjectError::Empty);
    }
    Subject::from_canonical(topic)
}

/// Appends the topic name to `out`, which is unchanged on error.
///
/// # Errors
///
/// Returns [`RenderError::NoTokens`] for the subject without tokens.
pub fn write(subject: &Subject, out: &mut BytesMut) -> Result<(), RenderError> {
    if subject.is_none() {
        return Err(RenderError::NoTokens);
    }
    out.extend_from_slice(subject.as_bytes());
    Ok(())
}

/// Returns the topic name without copying.
///
/// # Errors
///
/// See [`write()`].
pub fn to_bytes(subject: &Subject) -> Result<Bytes, RenderError> {
    if subject.is_none() { Err(RenderError::NoTokens) } else { Ok(subject.bytes().clone()) }
}
