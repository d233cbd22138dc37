//! Fuzzes the leaf node protocol of NATS.
//!
//! The decoder must not panic, input split in two must decode to the same operations, and every
//! decoded message and subscription must round-trip.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use nats_codec::Limits;
use nats_codec::leaf::{self, LeafDecoder, LeafOp};

const LIMITS: Limits = Limits { control_line_max: 2048, payload_max: 4096 };

fuzz_target!(|data: &[u8]| {
    let whole = decode(data, data.len());
    assert_eq!(whole, decode(data, data.len() / 2), "split input decodes identically");
    whole.0.iter().for_each(round_trip);
});

fn decode(data: &[u8], cut: usize) -> (Vec<LeafOp>, bool) {
    let (first, second) = data.split_at(cut);
    let mut decoder = LeafDecoder::default();
    let mut buffer = BytesMut::new();
    let mut ops = Vec::new();
    for part in [first, second] {
        buffer.extend_from_slice(part);
        loop {
            match decoder.decode(&mut buffer, &LIMITS) {
                Ok(Some(op)) => ops.push(op),
                Ok(None) => break,
                Err(_) => return (ops, true),
            }
        }
    }
    (ops, false)
}

fn round_trip(op: &LeafOp) {
    let mut out = BytesMut::new();
    match op {
        LeafOp::Message(message, queues)
            if message.headers.as_ref().is_none_or(|block| !block.is_empty()) =>
        {
            leaf::message(&mut out, message, queues);
        }
        LeafOp::Subscribe(interest, weight @ 1..) => {
            leaf::subscription(&mut out, &interest.subject, interest.queue.as_deref(), *weight);
        }
        LeafOp::Unsubscribe(interest) => {
            leaf::subscription(&mut out, &interest.subject, interest.queue.as_deref(), 0);
        }
        LeafOp::Info(info) => leaf::info(&mut out, info),
        LeafOp::Connect(connect) => leaf::connect(&mut out, connect),
        _ => return,
    }
    let decoded = LeafDecoder::default().decode(&mut out, &Limits::for_client());
    assert_eq!(decoded, Ok(Some(op.clone())));
}
