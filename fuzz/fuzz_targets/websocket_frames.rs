//! Fuzzes the WebSocket decoder. The output must not depend on how the input is split, and must not
//! be longer than the input. The first byte selects the chunk size. The remaining bytes are also
//! parsed as an upgrade request.
#![no_main]

use bytes::BytesMut;
use driver::websocket::{FrameDecoder, HandshakeConfig, ProtocolError, respond};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let Some((&size, bytes)) = data.split_first() else { return };
    let whole = read(bytes, bytes.len().max(1));
    assert_eq!(read(bytes, usize::from(size).max(1)), whole);
    if let Ok((payload, pongs)) = whole {
        assert!(payload.len() + pongs.len() <= bytes.len());
    }
    let response = respond(bytes, &HandshakeConfig::default());
    assert!(response.is_none_or(|response| response.bytes.starts_with(b"HTTP/1.1 ")));
});

/// Decodes the bytes in chunks of this size and returns the payload and the pongs.
fn read(bytes: &[u8], size: usize) -> Result<(Vec<u8>, BytesMut), ProtocolError> {
    let mut decoder = FrameDecoder::default();
    let mut pongs = BytesMut::new();
    let mut all = Vec::new();
    for piece in bytes.chunks(size) {
        let mut piece = piece.to_vec();
        let read = decoder.read(&mut piece, &mut pongs)?;
        all.extend_from_slice(&piece[..read.payload]);
    }
    Ok((all, pongs))
}
