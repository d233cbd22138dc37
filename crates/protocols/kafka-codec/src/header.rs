//! Request and response headers.
//!
//! ```text
//! request  v1 [key: i16][version: i16][correlation: i32][client id: nullable string]
//! request  v2 as v1, then tagged fields; the client id keeps its non-compact encoding
//! response v0 [correlation: i32]
//! response v1 [correlation: i32][tagged fields]
//! ```
//!
//! Flexible message versions use request header v2 and response header v1. ApiVersions is the
//! exception: its response header is always v0, because the client does not yet know which versions
//! the broker supports (KIP-511).

use bytes::Bytes;

use crate::messages::ApiKey;
use crate::wire::{DecodeError, Limits, Reader, Text, Writer};

/// The header of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API key, which may be unsupported.
    pub key: i16,
    /// The version of the API.
    pub version: i16,
    /// The ID that the response header echoes.
    pub correlation_id: i32,
    /// The client ID. Clients send both null and empty values.
    pub client_id: Option<Text>,
}

/// A request frame split into its header and body.
#[derive(Debug)]
pub struct SplitRequest {
    /// The header.
    pub header: RequestHeader,
    /// The API and the body. `None` if the API or version is unsupported, because the header length
    /// is then unknown.
    pub body: Option<(ApiKey, Bytes)>,
}

impl RequestHeader {
    /// Splits a frame into header and body.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the fixed fields are truncated or the header of a supported API
    /// version is malformed.
    pub fn split(frame: Bytes) -> Result<SplitRequest, DecodeError> {
        let flexible = false;
        // The header has no arrays, and the frame length bounds its strings.
        let mut reader = Reader::new(frame, 0, flexible, &Limits::default());
        let key = reader.read()?;
        let version = reader.read()?;
        let correlation_id = reader.read()?;

        let supported = ApiKey::from_number(key).filter(|api| api.supports(version));
        let Some(api) = supported else {
            let header = Self { key, version, correlation_id, client_id: None };
            return Ok(SplitRequest { header, body: None });
        };

        let client_id = reader.read_nullable::<Text>()?;
        // The client ID is never compact, so the encoding of the version starts only here.
        let mut rest =
            Reader::new(reader.into_rest(), version, api.is_flexible(version), &Limits::default());
        rest.skip_tagged()?;
        let header = Self { key, version, correlation_id, client_id };
        Ok(SplitRequest { header, body: Some((api, rest.into_rest())) })
    }

    /// Writes the header of a request for `api` and leaves `writer` in the encoding of the body.
    pub fn write(&self, api: ApiKey, writer: &mut Writer) {
        writer.set_flexible(false);
        writer.put(&self.key);
        writer.put(&self.version);
        writer.put(&self.correlation_id);
        writer.put_nullable(self.client_id.as_ref());
        writer.set_flexible(api.is_flexible(self.version));
        writer.put_no_tagged();
    }
}

/// Returns `true` if the response header has tagged fields.
pub fn response_header_is_flexible(api: ApiKey, version: i16) -> bool {
    api != ApiKey::ApiVersions && api.is_flexible(version)
}

impl ApiKey {
    /// Returns `true` if `version` is supported.
    pub fn supports(self, version: i16) -> bool {
        let (first, last) = self.versions();
        (first..=last).contains(&version)
    }

    /// Returns `true` if `version` uses compact lengths and tagged fields.
    pub fn is_flexible(self, version: i16) -> bool {
        version >= self.first_flexible()
    }

    /// Returns the wire value.
    pub const fn number(self) -> i16 {
        self as i16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(api: ApiKey, version: i16, client_id: Option<&str>) -> Bytes {
        let mut writer = Writer::new(version, false);
        let header = RequestHeader {
            key: api.number(),
            version,
            correlation_id: 7,
            client_id: client_id.map(Text::from),
        };
        header.write(api, &mut writer);
        writer.put_slice(b"body");
        writer.into_bytes()
    }

    #[test]
    fn header_client_id_can_be_null_or_empty() {
        for version in [8, 9] {
            for client_id in [None, Some(""), Some("kcat")] {
                let split = RequestHeader::split(frame(ApiKey::Produce, version, client_id));
                let split = split.unwrap();
                assert_eq!(split.header.client_id.as_deref(), client_id);
                let (api, body) = split.body.unwrap();
                assert_eq!((api, &body[..]), (ApiKey::Produce, &b"body"[..]));
            }
        }
    }

    #[test]
    fn header_tagged_fields_are_skipped() {
        let bytes = b"\0\0\0\x09\0\0\0\x07\xff\xff\x01\x05\x02zzbody";
        let split = RequestHeader::split(Bytes::from_static(bytes)).unwrap();
        assert_eq!(&split.body.unwrap().1[..], b"body");
    }

    #[test]
    fn header_of_unsupported_api_keeps_its_correlation_id() {
        let unknown = RequestHeader::split(Bytes::from_static(b"\x03\xe7\0\0\0\0\0\x05")).unwrap();
        assert_eq!(unknown.header.correlation_id, 5);
        assert!(unknown.body.is_none());
        let newer = RequestHeader::split(Bytes::from_static(b"\0\x12\0\x63\0\0\0\x06")).unwrap();
        assert_eq!((newer.header.key, newer.header.version), (18, 99));
        assert!(newer.body.is_none());
    }

    #[test]
    fn api_versions_response_header_is_never_flexible() {
        assert!(!response_header_is_flexible(ApiKey::ApiVersions, 4));
        assert!(response_header_is_flexible(ApiKey::Metadata, 9));
        assert!(!response_header_is_flexible(ApiKey::Metadata, 8));
    }
}
