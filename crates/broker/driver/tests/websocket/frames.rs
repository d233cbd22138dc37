//! Frame decoding with arbitrary input chunking, and invalid client frames.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::{BufMut, BytesMut};
use driver::websocket::{Decoded, FrameDecoder, put_head};
use proptest::prelude::*;

/// Encodes a masked client frame.
fn frame(first: u8, payload: &[u8], mask: [u8; 4]) -> Vec<u8> {
    let mut head = BytesMut::new();
    put_head(payload.len(), &mut head);
    head[0] = first;
    head[1] |= 0x80;
    head.put_slice(&mask);
    head.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    head.to_vec()
}

/// The payload, the pongs, and the close code if there was one.
type DecodeResult = (Vec<u8>, Vec<u8>, Option<u16>);

/// Decodes the bytes in chunks of these sizes.
fn read(bytes: &[u8], sizes: &[usize]) -> Result<DecodeResult, u16> {
    let mut decoder = FrameDecoder::default();
    let mut pongs = BytesMut::new();
    let mut all = Vec::new();
    let mut rest = bytes.to_vec();
    let mut sizes = sizes.iter().cycle();
    let mut closed = None;
    while !rest.is_empty() {
        let size = rest.len().min(*sizes.next().unwrap());
        let mut piece: Vec<u8> = rest.drain(..size).collect();
        let read = decoder.read(&mut piece, &mut pongs).map_err(|error| error.code)?;
        all.extend_from_slice(&piece[..read.payload]);
        closed = read.closed;
    }
    Ok((all, pongs.to_vec(), closed))
}

const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];

proptest! {
    // covers: [MQTT-6.0.0-2] [MQTT311-6.0.0-2]
    #[test]
    fn payload_is_independent_of_chunking(
        messages in prop::collection::vec(prop::collection::vec(0..400_usize, 1..4), 1..6),
        sizes in prop::collection::vec(1..700_usize, 1..20),
        mask: [u8; 4],
    ) {
        let mut sent = Vec::new();
        let mut payloads = Vec::new();
        let mut pongs = Vec::new();
        for (number, message) in messages.iter().enumerate() {
            for (index, size) in message.iter().enumerate() {
                let payload: Vec<u8> = (0..*size).map(|i| (i + number) as u8).collect();
                let kind = if index == 0 { 2 } else { 0 };
                let fin = if index + 1 == message.len() { 0x80 } else { 0 };
                sent.extend(frame(fin | kind, &payload, mask));
                payloads.extend(payload);
                // Pings may appear between fragments.
                sent.extend(frame(0x89, &[number as u8; 3], mask));
                pongs.extend([0x8a, 3, number as u8, number as u8, number as u8]);
            }
        }
        prop_assert_eq!(read(&sent, &sizes), Ok((payloads, pongs, None)));
    }

    #[test]
    fn arbitrary_input_never_panics(bytes: Vec<u8>, sizes in prop::collection::vec(1..9_usize, 1..5)) {
        if let Ok((payload, pongs, _)) = read(&bytes, &sizes) {
            prop_assert!(payload.len() + pongs.len() <= bytes.len());
        }
    }
}

#[test]
fn length_is_encoded_in_shortest_form() {
    let head = |length| {
        let mut head = BytesMut::new();
        put_head(length, &mut head);
        head.to_vec()
    };
    assert_eq!(head(125), [0x82, 125]);
    assert_eq!(head(126), [0x82, 126, 0, 126]);
    assert_eq!(head(65_535), [0x82, 126, 255, 255]);
    assert_eq!(head(65_536), [0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
}

#[test]
fn close_frame_ends_decoding() {
    let mut bytes = frame(0x82, b"last", MASK);
    bytes.extend(frame(0x88, &[3, 232, b'b', b'y', b'e'], MASK));
    bytes.extend(frame(0x82, b"too late", MASK));
    assert_eq!(read(&bytes, &[1000]), Ok((b"last".to_vec(), vec![], Some(1000))));
    assert_eq!(read(&frame(0x88, &[], MASK), &[1]), Ok((vec![], vec![], Some(1000))));
}

// covers: [MQTT-6.0.0-1] [MQTT311-6.0.0-1]
#[test]
fn invalid_client_frames_yield_their_close_code() {
    let masked = |first, payload: &[u8]| frame(first, payload, MASK);
    let twice = [masked(0x02, b"a"), masked(0x82, b"b")].concat();
    let cases = [
        ("not masked", vec![0x82, 1, b'a'], 1002),
        ("text", masked(0x81, b"a"), 1003),
        ("an extension", masked(0xc2, b"a"), 1002),
        ("an unknown opcode", masked(0x83, b"a"), 1002),
        ("an unknown control frame", masked(0x8b, b""), 1002),
        ("a continuation without a start", masked(0x80, b"a"), 1002),
        ("a message within another", twice, 1002),
        ("a fragmented ping", masked(0x09, b"a"), 1002),
        ("a long ping", masked(0x89, &[0; 126]), 1002),
        ("a truncated close code", masked(0x88, &[3]), 1002),
        ("a reserved close code", masked(0x88, &1005_u16.to_be_bytes()), 1002),
        ("a close reason that is not UTF-8", masked(0x88, &[3, 232, 0xff]), 1002),
        (
            "a length with the top bit set",
            vec![0x82, 0xff, 0x80, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4],
            1002,
        ),
    ];
    for (name, bytes, code) in cases {
        assert_eq!(read(&bytes, &[1]), Err(code), "{name}");
        assert_eq!(read(&bytes, &[1000]), Err(code), "{name}");
    }
}

#[test]
fn huge_frame_is_streamed_without_buffering() {
    let mut decoder = FrameDecoder::default();
    let mut head = vec![0x82, 0xff, 0x7f, 255, 255, 255, 255, 255, 255, 255, 0, 0, 0, 0, b'x'];
    let read = decoder.read(&mut head, &mut BytesMut::new());
    assert_eq!(read, Ok(Decoded { payload: 1, closed: None }));
    assert_eq!(head[0], b'x');
    assert!(size_of::<FrameDecoder>() <= 64, "every connection keeps a decoder");
}
