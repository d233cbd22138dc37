//! Encodes and decodes the NATS client protocol, without I/O.
//!
//! ```text
//!  decode    bytes -> ClientOp (sent by clients) and ServerOp (sent by servers)
//!  encode    operations -> bytes, written directly into a `BytesMut`
//!  headers   the `NATS/1.0` block of HPUB and HMSG
//!  handshake the JSON of INFO and CONNECT
//!  leaf      the leaf node protocol, in both directions
//!  s2        the decompression of S2 blocks
//!  subject   validation of subjects and wildcards
//! ```
//!
//! Both directions can be decoded, so load generators and tests can act as clients. The route
//! and gateway protocols are not implemented, and subjects are not interpreted.
//!
//! ```
//! use bytes::BytesMut;
//! use nats_codec::{ClientDecoder, ClientOp, Limits};
//!
//! let mut bytes = BytesMut::from("PUB greet.joe 5\r\nhello\r\nPI");
//! let mut decoder = ClientDecoder::default();
//! let op = decoder.decode(&mut bytes, &Limits::default()).expect("well formed");
//! let Some(ClientOp::Publish(publish)) = op else { panic!("a complete PUB") };
//! assert_eq!(&publish.subject[..], b"greet.joe");
//! assert_eq!(&publish.payload[..], b"hello");
//! assert!(matches!(decoder.decode(&mut bytes, &Limits::default()), Ok(None)), "PI is incomplete");
//! ```

pub mod encode;
pub mod headers;
pub mod leaf;
pub mod s2;
pub mod subject;

mod decode;
mod error;
mod frame;
mod handshake;
mod op;

pub use decode::{ClientDecoder, ServerDecoder};
pub use error::DecodeError;
pub use handshake::{Connect, ConnectText, Info};
pub use op::{ClientOp, Message, Publish, ServerOp, Subscribe, Unsubscribe};

/// The limits that a decoder enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Limits {
    /// The maximum size of the arguments on a control line.
    #[default(Self::CONTROL_LINE)]
    pub control_line_max: usize,
    /// The maximum combined size of headers and payload, which INFO announces as `max_payload`.
    #[default(Self::PAYLOAD)]
    pub payload_max: usize,
}

impl Limits {
    /// The default of nats-server for control lines.
    pub const CONTROL_LINE: usize = 4096;
    /// The default of nats-server for payloads.
    pub const PAYLOAD: usize = 1024 * 1024;

    /// Returns limits for a client, which must accept INFO with long address lists.
    #[must_use]
    pub fn for_client() -> Self {
        Self { control_line_max: 256 * 1024, payload_max: 64 * 1024 * 1024 }
    }
}

/// The version of nats-server whose client protocol and JetStream API the server implements. Clients
/// use it for feature detection. It is not the version of RobustMQ.
pub const NATS_SERVER_VERSION: &str = "2.15.0";
