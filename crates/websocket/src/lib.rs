//! The server's side of WebSocket (RFC 6455), for protocols that are a stream of bytes.
//!
//! ```text
//!  handshake  the request that asks for a WebSocket, and the answer to it
//!  frames     what comes in frames, taken out of them where it lies; heads of frames to send
//! ```
//!
//! A frame is never gathered: what has come of it is passed on, so that a connection keeps a few bytes
//! however long its frames are. Messages of text are refused: none of the protocols sends any.
//!
//! Absent: sockets, clocks, what the bytes mean, extensions.

mod frames;
mod handshake;

pub use frames::{Decoded, FrameDecoder, ProtocolError, close, put_head};
pub use handshake::{
    HandshakeConfig, HandshakeResponse, PROXY_HEADERS, REQUEST_BYTES_MAX, respond,
};
