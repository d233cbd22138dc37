//! Malformed, oversized and random input must never panic the session or exhaust memory.
#![expect(clippy::wildcard_enum_match_arm, reason = "all other requests get the same reply")]

use crate::harness::{Harness, routed, text};
use amqp_codec::{Frame, basic};
use broker_api::{QueueRequest, Reply, Request, RequestError, SessionRequest};
use bytes::{BufMut, BytesMut};
use proptest::prelude::*;

/// Any method frame: mostly of known classes and methods, with random arguments.
fn frame() -> impl Strategy<Value = Vec<u8>> {
    let class_ids = prop::sample::select(vec![10_u16, 20, 30, 40, 50, 60, 60, 60, 85, 90]);
    let method_ids =
        prop::sample::select(vec![10_u16, 20, 30, 31, 40, 50, 60, 70, 80, 90, 110, 120]);
    let arguments = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..40),
        (0_usize..40).prop_map(|len| vec![0; len]),
    ];
    (0_u16..3, class_ids, method_ids, arguments, 0_u8..8).prop_map(
        |(channel, class_id, method_id, arguments, kind)| {
            let mut out = Vec::new();
            out.put_u8(match kind {
                0 => 2,
                1 => 3,
                _ => 1,
            });
            out.put_u16(channel);
            out.put_u32(u32::try_from(arguments.len() + 4).expect("small"));
            out.put_u16(class_id);
            out.put_u16(method_id);
            out.extend_from_slice(&arguments);
            out.put_u8(0xce);
            out
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn random_frames_and_replies_never_panic(
        frames in proptest::collection::vec(frame(), 1..30),
        refuse in any::<bool>(),
    ) {
        let mut harness = Harness::open();
        harness.open_channel(1);
        harness.open_channel(2);
        for frame in frames {
            if harness.closed.is_some() {
                break;
            }
            harness.bytes(&frame);
            while let Some((token, request)) = harness.take_request() {
                let Some(token) = token else { continue };
                if harness.closed.is_some() {
                    break;
                }
                let reply = match request {
                    _ if refuse => Reply::Error(RequestError::NotFound),
                    Request::Publish(_) => routed(0, 0),
                    Request::Queue(QueueRequest::Consume(_)) | Request::Session(SessionRequest::Subscribe(_)) => Reply::Subscribed,
                    Request::Queue(QueueRequest::Pull(_)) => Reply::Pulled(None),
                    Request::Queue(QueueRequest::Delete(_)) => Reply::Deleted(0),
                    _ => Reply::Done,
                };
                harness.reply_to(token, reply);
            }
        }
    }

    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut harness = Harness::new();
        harness.bytes(&bytes);
        let mut harness = Harness::open();
        harness.bytes(&bytes);
    }
}

#[test]
fn oversized_frame_is_rejected_from_its_header() {
    let mut harness = Harness::channel();
    harness.bytes(b"\x01\x00\x01\x00\x10\x00\x00");
    harness.connection_error(501, "FRAME_ERROR - frame_too_large");
}

#[test]
fn frame_size_is_limited_before_tuning() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.bytes(b"\x01\x00\x00\x00\x01\x00\x00");
    harness.connection_error(501, "FRAME_ERROR - frame_too_large");
}

#[test]
fn frame_can_arrive_byte_by_byte() {
    let mut harness = Harness::channel();
    let mut bytes = BytesMut::new();
    let method = basic::Qos { prefetch_count: 1, ..basic::Qos::default() }.into();
    Frame::Method { channel: 1, method }.encode(&mut bytes);
    for byte in bytes {
        harness.nothing_sent();
        harness.bytes(&[byte]);
    }
    harness.expect(1, basic::QosOk {});
}

#[test]
fn announced_body_size_allocates_no_memory() {
    let mut harness = Harness::open();
    for number in 1..=2000 {
        harness.open_channel(number);
        let publish = basic::Publish { routing_key: text("q"), ..basic::Publish::default() };
        harness.send(number, publish);
        let header = amqp_codec::ContentHeader {
            body_size: 1_048_576,
            properties: amqp_codec::Properties::default(),
        };
        harness.frame(&Frame::Header { channel: number, header });
    }
    harness.nothing_sent();
    harness.no_requests();
}

#[test]
fn incomplete_bodies_are_limited_per_connection() {
    let mut harness = Harness::open();
    let half = bytes::Bytes::from(vec![0; 130_000]);
    let header = amqp_codec::ContentHeader {
        body_size: 1_048_576,
        properties: amqp_codec::Properties::default(),
    };
    for number in 1..=100 {
        harness.open_channel(number);
        harness
            .send(number, basic::Publish { routing_key: text("q"), ..basic::Publish::default() });
        harness.frame(&Frame::Header { channel: number, header: header.clone() });
        for _ in 0..8 {
            harness.frame(&Frame::Body { channel: number, payload: half.clone() });
            if !harness.sent.is_empty() {
                assert!(number > 60, "the limit is 64 MiB");
                harness.connection_error(
                    506,
                    "RESOURCE_ERROR - more than 67108864 bytes of unfinished messages",
                );
                return;
            }
        }
    }
    panic!("the limit was not enforced");
}
