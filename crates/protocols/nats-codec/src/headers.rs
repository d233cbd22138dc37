//! The header block of HPUB and HMSG.
//!
//! ```text
//! NATS/1.0[ status[ description]]\r\n
//! Key: Value\r\n            any number of times; keys keep their case and may repeat
//! \r\n
//! ```
//!
//! A block is carried as opaque bytes; it is parsed only where its fields are needed.

use bytes::{BufMut, Bytes, BytesMut};

/// The first line of a block without a status.
pub const VERSION: &[u8] = b"NATS/1.0";

/// The header block is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed header block")]
pub struct MalformedHeaders;

/// A header that cannot be encoded: its key is empty or contains a colon, whitespace or NUL, or its
/// value contains a line break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid header name or value")]
pub struct InvalidHeader;

/// A parsed header block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    /// The status of the first line, such as 503 for "no responders".
    pub status: Option<u16>,
    /// The text after the status; empty when there is none.
    pub description: Bytes,
    /// The fields in their order, keys as sent, values without surrounding blanks.
    pub fields: Vec<(Bytes, Bytes)>,
}

impl Headers {
    /// Parses a whole block; keys and values are slices of it.
    ///
    /// # Errors
    ///
    /// [`MalformedHeaders`] without the version line, the blank line at the end or a colon in a
    /// field.
    pub fn parse(block: &Bytes) -> Result<Self, MalformedHeaders> {
        Self::parse_first(block, usize::MAX)
    }

    /// Parses a whole block, but keeps only its first `fields_max` fields. This bounds the
    /// memory, because a field of 3 bytes in the block takes 64 bytes when parsed.
    ///
    /// # Errors
    ///
    /// See [`Self::parse`].
    pub fn parse_first(block: &Bytes, fields_max: usize) -> Result<Self, MalformedHeaders> {
        let mut lines = Lines::new(block);
        let first_line = lines.next().ok_or(MalformedHeaders)?;
        let after_version = first_line.strip_prefix(VERSION).ok_or(MalformedHeaders)?;
        let status_text = match after_version.first() {
            None | Some(b' ' | b'\t') => after_version.trim_ascii(),
            Some(_) => return Err(MalformedHeaders),
        };

        let mut headers = Self::default();
        if !status_text.is_empty() {
            let blank = status_text.iter().position(u8::is_ascii_whitespace);
            let (status, description) = status_text.split_at(blank.unwrap_or(status_text.len()));
            headers.status = Some(parse_status(status).ok_or(MalformedHeaders)?);
            headers.description = block.slice_ref(description.trim_ascii());
        }

        loop {
            let line = lines.next().ok_or(MalformedHeaders)?;
            if line.is_empty() {
                break;
            }
            let colon = line.iter().position(|byte| *byte == b':').ok_or(MalformedHeaders)?;
            let (key, value) = line.split_at(colon);
            let value = value.get(1..).unwrap_or_default();
            if key.is_empty() || key.iter().any(u8::is_ascii_whitespace) {
                return Err(MalformedHeaders);
            }
            if headers.fields.len() < fields_max {
                headers.fields.push((block.slice_ref(key), block.slice_ref(value.trim_ascii())));
            }
        }

        // Nothing may follow the blank line.
        if lines.rest.is_empty() { Ok(headers) } else { Err(MalformedHeaders) }
    }

    /// The first value of `key`, looked up with its case, as nats-server does.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Bytes> {
        self.fields.iter().find(|(name, _)| &name[..] == key.as_bytes()).map(|(_, value)| value)
    }
}

fn parse_status(digits: &[u8]) -> Option<u16> {
    if digits.len() != 3 {
        return None;
    }
    crate::frame::number(digits).and_then(|status| u16::try_from(status).ok())
}

/// Iterates over lines that end with LF or CRLF. An unterminated last line is not returned.
#[derive(Debug)]
struct Lines<'a> {
    rest: &'a [u8],
}

impl<'a> Lines<'a> {
    fn new(block: &'a [u8]) -> Self {
        Self { rest: block }
    }
}

impl<'a> Iterator for Lines<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let newline = self.rest.iter().position(|byte| *byte == b'\n')?;
        let (line, rest) = self.rest.split_at_checked(newline + 1)?;
        self.rest = rest;
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        Some(line.strip_suffix(b"\r").unwrap_or(line))
    }
}

/// Builds one header block.
#[derive(Debug)]
pub struct HeaderBuilder {
    block: BytesMut,
    fields: usize,
}

impl Default for HeaderBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl HeaderBuilder {
    /// A block without a status.
    #[must_use]
    pub fn new() -> Self {
        let mut block = BytesMut::with_capacity(128);
        block.put_slice(b"NATS/1.0\r\n");
        Self { block, fields: 0 }
    }

    /// A block with a status from 100 to 999 and, if not empty, its description.
    #[must_use]
    pub fn with_status(status: u16, description: &str) -> Self {
        let mut block = BytesMut::with_capacity(128);
        block.put_slice(VERSION);
        block.put_slice(format!(" {:03}", status.clamp(100, 999)).as_bytes());
        if !description.is_empty() {
            block.put_u8(b' ');
            block.extend(description.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')));
        }
        block.put_slice(b"\r\n");
        Self { block, fields: 1 }
    }

    /// Adds a field. Keys can repeat, and parsing strips whitespace around the value.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidHeader`] and leaves the block unchanged if the field cannot be encoded.
    pub fn field(&mut self, key: &[u8], value: &[u8]) -> Result<(), InvalidHeader> {
        let bad_key = |byte: &u8| *byte == b':' || byte.is_ascii_whitespace() || *byte == 0;
        if key.is_empty() || key.iter().any(bad_key) {
            return Err(InvalidHeader);
        }
        if value.iter().any(|byte| matches!(byte, b'\r' | b'\n')) {
            return Err(InvalidHeader);
        }

        self.block.reserve(key.len() + value.len() + 4);
        self.block.put_slice(key);
        self.block.put_slice(b": ");
        self.block.put_slice(value);
        self.block.put_slice(b"\r\n");
        self.fields += 1;
        Ok(())
    }

    /// Returns `true` if the block has no status and no field.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fields == 0
    }

    /// Ends the block with its blank line.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        self.block.put_slice(b"\r\n");
        self.block.freeze()
    }
}

/// Builds the 503 block for a request without responders. nats-server has included `Nats-Subject`
/// since 2.12.
///
/// The length is 32 bytes plus the length of the subject.
#[must_use]
pub fn no_responders(subject: &[u8]) -> Bytes {
    let mut block = BytesMut::with_capacity(32 + subject.len());
    block.put_slice(b"NATS/1.0 503\r\nNats-Subject: ");
    block.put_slice(subject);
    block.put_slice(b"\r\n\r\n");
    block.freeze()
}
