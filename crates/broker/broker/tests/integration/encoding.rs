//! The encoding of the broker API. The harness applies it to the traffic of all other tests.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{Notice, Reply, Request, RoundTrips, SessionRequest};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee, Exchange};
use wire::{DecodeError, Wire};

use crate::authorization::{put_user, setup};
use crate::harness::{TestBroker, conn, message, subscription};

/// Checks the round trip, and that no truncated or altered frame makes the decoder panic.
fn check<T: Wire + Debug>(value: &T) {
    let frame = wire::encode(value);
    assert_eq!(format!("{:?}", wire::decode::<T>(&frame).unwrap()), format!("{value:?}"));
    for index in 0..frame.len() {
        assert!(wire::decode::<T>(&frame.slice(..index)).is_err());
        for byte in [0x00, 0x1b, 0x5b, 0x9b, 0xa0, 0xbb, 0xff, frame[index] ^ 1] {
            let mut altered = frame.to_vec();
            altered[index] = byte;
            if let Ok(decoded) = wire::decode::<T>(&altered.into()) {
                let again = wire::encode(&decoded);
                assert_eq!(wire::encode(&wire::decode::<T>(&again).unwrap()), again);
            }
        }
    }
}

/// Decodes a request after replacing the text `a/b` in its frame.
fn decode_with(request: &Request, text: &[u8; 3]) -> Result<Request, DecodeError> {
    let mut frame = wire::encode(request).to_vec();
    let start = frame.windows(3).position(|window| window == b"a/b").unwrap();
    frame[start..start + 3].copy_from_slice(text);
    wire::decode(&frame.into())
}

#[test]
fn values_round_trip_and_damage_causes_no_panic() {
    let mut publish = message("a/b", "payload", DeliveryGuarantee::ExactlyOnce);
    publish.record.key = Some(Bytes::new());
    publish.record.properties_mut().expires_at_ms = Some(-1);
    publish.record.properties_mut().reply_to =
        Some(Address::Subject(Exchange::named(""), Default::default()));
    check(&Request::Publish(publish));
    check(&Request::Session(SessionRequest::Subscribe(subscription(1, "+/#", true))));
    let mut broker = TestBroker::new();
    broker.subscribe(conn(1), 1, "a/#", false);
    broker.publish(conn(2), "a/b", "x", DeliveryGuarantee::AtLeastOnce);
    check(&broker.take_deliveries(conn(1))[0]);
}

#[test]
fn policy_and_scope_round_trip() {
    let broker = setup();
    put_user(&broker, "ada", &["allow consume subject s/${user}-*", "deny all subject s/x/**"]);
    let policy = broker.inner.policy();
    let permissions = policy.permissions(&security::Identity::builtin("ada"), b"client");
    check(&Notice::PermissionsReduced(broker_api::Scope(Arc::new(permissions))));
    check(&Reply::Policy(policy));
}

#[test]
fn invalid_subject_and_filter_are_rejected() {
    let publish = Request::Publish(message("a/b", "", DeliveryGuarantee::AtMostOnce));
    let subscribe = Request::Session(SessionRequest::Subscribe(subscription(1, "a/b", false)));
    assert!(decode_with(&publish, b"a/c").is_ok() && decode_with(&subscribe, b"a/+").is_ok());
    assert!(matches!(decode_with(&publish, b"a/+"), Err(DecodeError::Invalid("subject", _))));
    assert!(matches!(decode_with(&subscribe, b"a+b"), Err(DecodeError::Invalid("filter", _))));
}

#[test]
fn harness_delivers_decoded_copies() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(1), 1, "a", false);
    let publish = message("a", "payload", DeliveryGuarantee::AtMostOnce);
    let sent = publish.record.payload();
    broker.request(conn(2), Request::Publish(publish));
    let received = broker.take_deliveries(conn(1))[0].message.record.payload();
    assert!(received == sent && received.as_ptr() != sent.as_ptr());
    let counts = RoundTrips::counts();
    for count in [&counts.requests, &counts.replies, &counts.deliveries] {
        assert!(count.load(Ordering::Relaxed) > 0);
    }
}
