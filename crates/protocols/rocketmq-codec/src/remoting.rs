//! The frames of the remoting protocol. Integers are big endian.
//!
//! ```text
//! frame         = [length of the rest: u32][format: u8][header length: u24][header][body]
//! binary header = [code: u16][language: u8][version: u16][opaque: i32][flag: i32]
//!                 [u32][remark][u32]([u16][name][u32][value])*
//! ```

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::{DecodeError, length, take, take_long, take_short, text};

/// Maximum size of a header in bytes.
pub const HEADER_BYTES_MAX: usize = 256 << 10;
/// Maximum number of fields in a header.
const FIELDS_MAX: usize = 256;
/// The formats of a header.
const JSON_FORMAT: u32 = 0;
const BINARY_FORMAT: u32 = 1;
/// The flag of a response.
pub const RESPONSE: i32 = 1;
/// The flag of a request that gets no response.
pub const ONEWAY: i32 = 2;
/// The number of a RocketMQ 5 release. Clients use SQL filters only with a recent broker.
pub const VERSION: u16 = 453;
/// The names of the languages of clients, in the order of their codes.
const LANGUAGES: [&str; 14] = [
    "JAVA", "CPP", "DOTNET", "PYTHON", "DELPHI", "ERLANG", "RUBY", "OTHER", "HTTP", "GO", "PHP",
    "OMS", "RUST", "NODE_JS",
];
/// The code of an unknown language.
const OTHER_LANGUAGE: u8 = 7;

/// The library that has written a frame. The default describes this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Library {
    language: u8,
    /// The number of its release.
    #[default(VERSION)]
    pub version: u16,
}

impl Library {
    /// Creates the description from the name of a language.
    pub fn new(language: &str, version: u16) -> Self {
        let known = (0..).zip(LANGUAGES).find(|(_, name)| *name == language);
        Self { language: known.map_or(OTHER_LANGUAGE, |(code, _)| code), version }
    }

    /// Returns the name of its language.
    pub fn language(self) -> &'static str {
        LANGUAGES.get(usize::from(self.language)).unwrap_or(&LANGUAGES[OTHER_LANGUAGE as usize])
    }
}

/// A request or a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command {
    /// The request code or the response code.
    pub code: i32,
    /// The number that matches a response to its request.
    pub opaque: i32,
    /// [`RESPONSE`] and [`ONEWAY`].
    pub flag: i32,
    /// The error message, or empty.
    pub remark: String,
    /// The arguments.
    pub fields: BTreeMap<String, String>,
    /// The body.
    pub body: Bytes,
    /// `true` if the header is binary instead of JSON.
    pub is_binary: bool,
    /// The library of the sender.
    pub library: Library,
}

/// A field value. Some clients write numbers and booleans without quotes.
#[derive(Deserialize)]
#[serde(untagged)]
enum Scalar {
    Text(String),
    Integer(i64),
    Flag(bool),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct JsonHeader {
    code: i32,
    #[serde(default)]
    opaque: i32,
    #[serde(default)]
    flag: i32,
    remark: Option<String>,
    language: Option<Scalar>,
    version: Option<Scalar>,
    ext_fields: Option<BTreeMap<String, Option<Scalar>>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OutgoingHeader<'a> {
    code: i32,
    language: &'static str,
    version: u16,
    opaque: i32,
    flag: i32,
    #[serde(skip_serializing_if = "str::is_empty")]
    remark: &'a str,
    ext_fields: &'a BTreeMap<String, String>,
}

impl Command {
    /// Creates a command with a code and nothing else.
    pub fn new(code: i32) -> Self {
        Self { code, ..Self::default() }
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.fields.insert(name.to_owned(), value.to_string());
        self
    }

    /// Takes one frame of at most `limit` bytes from the input. Returns `None` if it is incomplete.
    /// The result shares no memory with the input.
    ///
    /// # Errors
    ///
    /// Fails if the frame is malformed or too large.
    pub fn decode(input: &mut BytesMut, limit: usize) -> Result<Option<Self>, DecodeError> {
        let Some(size) = input.first_chunk().map(|size| u32::from_be_bytes(*size) as usize) else {
            return Ok(None);
        };
        if size > limit {
            return Err(DecodeError::TooLarge(limit));
        }
        let Some(mut frame) = input[4..].get(..size).map(Bytes::copy_from_slice) else {
            return Ok(None);
        };
        input.advance(4 + size);

        let format_and_length = frame.try_get_u32()?;
        let header = take(&mut frame, (format_and_length & 0xff_ffff) as usize)?;
        if header.len() > HEADER_BYTES_MAX {
            return Err(DecodeError::TooLarge(HEADER_BYTES_MAX));
        }

        let command = match format_and_length >> 24 {
            JSON_FORMAT => Self::from_json(&header)?,
            BINARY_FORMAT => Self::from_binary(header)?,
            _ => return Err(DecodeError::Malformed("header format")),
        };
        if command.fields.len() > FIELDS_MAX {
            return Err(DecodeError::Malformed("header: it has too many fields"));
        }
        Ok(Some(Self { body: frame, ..command }))
    }

    fn from_json(header: &[u8]) -> Result<Self, DecodeError> {
        let JsonHeader { code, opaque, flag, remark, language, version, ext_fields } =
            serde_json::from_slice(header).map_err(|_| DecodeError::Malformed("JSON header"))?;

        let field = |(name, value): (String, Option<Scalar>)| match value? {
            Scalar::Text(value) => Some((name, value)),
            Scalar::Integer(value) => Some((name, value.to_string())),
            Scalar::Flag(value) => Some((name, value.to_string())),
        };
        let fields = ext_fields.into_iter().flatten().filter_map(field).collect();
        let remark = remark.unwrap_or_default();

        let version = match version {
            Some(Scalar::Integer(number)) => u16::try_from(number).unwrap_or_default(),
            Some(Scalar::Text(_) | Scalar::Flag(_)) | None => VERSION,
        };
        let library = match language {
            Some(Scalar::Text(name)) => Library::new(&name, version),
            Some(Scalar::Integer(_) | Scalar::Flag(_)) => Library::new("", version),
            None => Library { version, ..Library::default() },
        };
        Ok(Self { code, opaque, flag, remark, fields, library, ..Self::default() })
    }

    fn from_binary(mut header: Bytes) -> Result<Self, DecodeError> {
        let code = header.try_get_u16()?.into();
        let library = Library { language: header.try_get_u8()?, version: header.try_get_u16()? };
        let opaque = header.try_get_i32()?;
        let flag = header.try_get_i32()?;
        let remark = text(&take_long(&mut header)?)?;

        let mut block = take_long(&mut header)?;
        let mut fields = BTreeMap::new();
        // The caller rejects the header if it has one field too many.
        while !block.is_empty() && fields.len() <= FIELDS_MAX {
            let name = text(&take_short(&mut block)?)?;
            let value = text(&take_long(&mut block)?)?;
            fields.insert(name, value);
        }

        Ok(Self {
            code,
            opaque,
            flag,
            remark,
            fields,
            body: Bytes::new(),
            is_binary: true,
            library,
        })
    }

    /// Appends the frame without its body, which must follow.
    pub fn encode_head(&self, out: &mut BytesMut) {
        // The prefix has the length of the header, so it is filled in last.
        let start = out.len();
        out.put_u64(0);

        if self.is_binary {
            self.encode_binary(out);
        } else {
            let Self { code, opaque, flag, .. } = *self;
            let language = self.library.language();
            let version = self.library.version;
            let remark = self.remark.as_str();
            let ext_fields = &self.fields;
            let header =
                OutgoingHeader { code, language, version, opaque, flag, remark, ext_fields };
            // Writing text and numbers to memory does not fail.
            let _ = serde_json::to_writer((&mut *out).writer(), &header);
        }

        let header_bytes = out.len() - start - size_of::<u64>();
        let format = if self.is_binary { BINARY_FORMAT } else { JSON_FORMAT };
        let mut prefix = &mut out[start..];
        prefix.put_u32(length(size_of::<u32>() + header_bytes + self.body.len()));
        prefix.put_u32((format << 24) | length(header_bytes));
    }

    fn encode_binary(&self, out: &mut BytesMut) {
        out.put_u16(u16::try_from(self.code).unwrap_or(u16::MAX));
        out.put_u8(self.library.language);
        out.put_u16(self.library.version);
        out.put_i32(self.opaque);
        out.put_i32(self.flag);
        out.put_u32(length(self.remark.len()));
        out.put_slice(self.remark.as_bytes());

        // The two lengths of each field take 6 bytes.
        out.put_u32(length(
            self.fields.iter().map(|(name, value)| 6 + name.len() + value.len()).sum(),
        ));
        for (name, value) in &self.fields {
            out.put_u16(u16::try_from(name.len()).unwrap_or(u16::MAX));
            out.put_slice(name.as_bytes());
            out.put_u32(length(value.len()));
            out.put_slice(value.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_round_trips_with_both_headers() {
        for is_binary in [false, true] {
            let command = Command::new(310).with("b", "orders").with("e", 3);
            let library = Library::new("GO", 317);
            let command = Command { opaque: 7, body: "body".into(), is_binary, library, ..command };
            let mut frame = BytesMut::new();
            command.encode_head(&mut frame);
            assert_eq!(Command::decode(&mut frame, 1000), Ok(None), "the body is missing");
            frame.extend_from_slice(&command.body);
            assert_eq!(Command::decode(&mut frame, 1000), Ok(Some(command)));
            assert!(frame.is_empty());
        }
    }

    #[test]
    fn json_header_accepts_unquoted_values() {
        let header = Command::from_json(br#"{"code":11,"extFields":{"a":1,"b":true,"c":null}}"#);
        assert_eq!(header, Ok(Command::new(11).with("a", 1).with("b", true)));
    }

    #[test]
    fn oversized_frame_is_rejected_before_it_arrives() {
        let mut input = BytesMut::from(&[0, 0, 4, 1][..]);
        assert_eq!(Command::decode(&mut input, 1024), Err(DecodeError::TooLarge(1024)));
    }
}
