//! The protocol header: eight bytes that a client sends before any frame (AMQP 0-9-1 §4.2.2).
//!
//! ```text
//! ["AMQP"][protocol id: u8][major: u8][minor: u8][revision: u8]
//! ```

use bytes::{Buf, BytesMut};

/// The AMQP 0-9-1 protocol header. The server also sends it in response to an unsupported header.
pub const HEADER: [u8; 8] = *b"AMQP\x00\x00\x09\x01";

/// The AMQP 0-9 header, which RabbitMQ accepts as 0-9-1.
const HEADER_0_9: [u8; 8] = *b"AMQP\x01\x01\x00\x09";

/// A valid AMQP 0-9-1 protocol header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolHeader;

/// The client uses another protocol. The server must send [`HEADER`] and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedProtocol {
    /// Another AMQP version, usually 1.0.
    #[error("unsupported AMQP version: the client must use AMQP 0-9-1")]
    Version([u8; 8]),
    /// A TLS ClientHello on a plaintext port.
    #[error("received a TLS handshake on a plaintext AMQP port; connect to the TLS port")]
    Tls,
    /// An HTTP request.
    #[error("received an HTTP request on an AMQP port")]
    Http,
    /// Anything else.
    #[error("invalid AMQP protocol header")]
    Garbage,
}

/// Removes the protocol header from `buffer`. Returns `None` if the header is incomplete.
///
/// # Errors
///
/// Returns [`UnsupportedProtocol`] as soon as the received bytes cannot be a supported header.
pub fn decode_protocol_header(
    buffer: &mut BytesMut,
) -> Result<Option<ProtocolHeader>, UnsupportedProtocol> {
    let prefix_len = buffer.len().min(b"AMQP".len());
    if buffer.get(..prefix_len) != HEADER.get(..prefix_len) {
        // A TLS handshake starts with 0x16, and an HTTP request with the name of its method.
        return Err(match buffer.first() {
            Some(0x16) => UnsupportedProtocol::Tls,
            Some(b'G' | b'P' | b'H' | b'O') => UnsupportedProtocol::Http,
            Some(_) | None => UnsupportedProtocol::Garbage,
        });
    }

    let Some(header) = buffer.first_chunk::<8>().copied() else { return Ok(None) };
    if header != HEADER && header != HEADER_0_9 {
        return Err(UnsupportedProtocol::Version(header));
    }
    buffer.advance(header.len());
    Ok(Some(ProtocolHeader))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_bytes(bytes: &[u8]) -> Result<Option<ProtocolHeader>, UnsupportedProtocol> {
        decode_protocol_header(&mut BytesMut::from(bytes))
    }

    #[test]
    fn protocol_header_accepts_0_9_and_0_9_1() {
        let mut buffer = BytesMut::from(&b"AMQP\x00\x00\x09\x01rest"[..]);
        assert_eq!(decode_protocol_header(&mut buffer), Ok(Some(ProtocolHeader)));
        assert_eq!(&buffer[..], b"rest");
        assert_eq!(decode_bytes(b"AMQP\x01\x01\x00\x09"), Ok(Some(ProtocolHeader)));
    }

    #[test]
    fn protocol_header_waits_for_all_bytes() {
        for len in 0..8 {
            assert_eq!(decode_bytes(&HEADER[..len]), Ok(None));
        }
    }

    #[test]
    fn protocol_header_identifies_other_protocols() {
        assert_eq!(decode_bytes(b"\x16\x03\x01"), Err(UnsupportedProtocol::Tls));
        assert_eq!(decode_bytes(b"GET / HT"), Err(UnsupportedProtocol::Http));
        assert_eq!(decode_bytes(b"\x10"), Err(UnsupportedProtocol::Garbage));
        let one_point_oh = *b"AMQP\x03\x01\x00\x00";
        assert_eq!(decode_bytes(&one_point_oh), Err(UnsupportedProtocol::Version(one_point_oh)));
    }
}
