//! Additional streams of a QUIC connection.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use broker_api::{
    AccessRequest, Close, ConnId, Input, Node, Now, Outbox, Peer, Protocol, Reply, Request,
    RequestId, Session, SessionRequest,
};
use bytes::{Bytes, BytesMut};
use mqtt::Mqtt;

use crate::script::{attached, node};

/// MQTT 3.1.1, client `c`, user `u` with password `p`, and a will.
const FIRST: &[u8] = b"\x10\x19\0\x04MQTT\x04\xc4\0\x3c\0\x01c\0\x01w\0\x01x\0\x01u\0\x01p\xc0\0";

const PINGREQ: &[u8] = b"\xc0\0";

const NOW: fn() -> Now = || Now { instant: Instant::now(), unix_ms: 1_000_000 };

fn join(first: &'static [u8]) -> Box<dyn Session> {
    join_at(node(), first)
}

fn join_at(node: Node, first: &'static [u8]) -> Box<dyn Session> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let conn = ConnId { worker: 0, slot: 0, generation: 0 };
    let node = Arc::new(node);
    let auth_required = true;
    let encrypted = true;
    let peer = Peer {
        remote: address,
        local: address,
        listener_port: 0,
        seed: broker_api::Seed([0; 32]),
        conn,
        auth_required,
        encrypted,
        node,
    };
    Mqtt::default().open_stream(NOW(), peer, Bytes::from_static(first))
}

fn take_request(out: &mut Outbox) -> (RequestId, Request) {
    let (token, request) = out.requests.remove(0);
    (token.expect("the request expects a reply"), request)
}

#[test]
fn quic_stream_inherits_the_first_streams_client() {
    let mut stream = join(FIRST);
    let mut out = Outbox::new();
    let mut bytes = BytesMut::from(PINGREQ);
    stream.handle(NOW(), Input::Bytes(&mut bytes), &mut out).unwrap();
    assert!(out.take_pause() && bytes == PINGREQ, "input waits until the session is attached");
    let (token, Request::Access(AccessRequest::Authenticate(login))) = take_request(&mut out)
    else {
        panic!("expected an authentication request")
    };
    assert_eq!(login.client, "c");
    let authenticated = Reply::Authenticated(broker_api::Authenticated::default());
    stream.handle(NOW(), Input::Reply(token, authenticated), &mut out).unwrap();
    let (token, Request::Session(SessionRequest::Attach(claim))) = take_request(&mut out) else {
        panic!("expected an attach request")
    };
    assert_eq!(
        claim.name, "c~903df1a0ade0b876",
        "the session name differs from the first stream's"
    );
    assert!(claim.clean);
    stream.handle(NOW(), Input::Reply(token, attached()), &mut out).unwrap();
    assert!(out.has_no_frames(), "no CONNACK");
    stream.handle(NOW(), Input::Bytes(&mut bytes), &mut out).unwrap();
    assert_eq!(out.take_bytes(), b"\xd0\0".as_slice());
    // The will belongs to the first stream.
    stream.handle(NOW(), Input::End, &mut out).unwrap();
    assert!(!out.requests.iter().any(|(_, request)| matches!(request, Request::Publish(_))));
}

#[test]
fn quic_stream_skips_auto_subscribe_and_connection_events() {
    // A stream with its own CONNECT is the first stream of another client.
    for (begins, is_first) in [(PINGREQ, false), (FIRST, true)] {
        let auto_subscribe = vec!["to/${client}".to_owned()];
        let mut stream = join_at(Node { auto_subscribe, ..node() }, FIRST);
        let mut out = Outbox::new();
        let mut input = |input: Input<'_>| {
            stream.handle(NOW(), input, &mut out).unwrap();
            std::mem::take(&mut out.requests)
        };
        let token = |asked: Vec<(Option<RequestId>, Request)>| {
            asked[0].0.expect("the request expects a reply")
        };
        let login = token(input(Input::Bytes(&mut begins.into())));
        let claim = token(input(Input::Reply(login, Reply::Authenticated(Default::default()))));
        let automatic = input(Input::Reply(claim, attached()));
        assert_eq!(
            automatic
                .iter()
                .any(|(_, r)| matches!(r, Request::Session(SessionRequest::Subscribe(_)))),
            is_first
        );
        assert_eq!(automatic.is_empty(), !is_first);
        assert_eq!(stream.client().is_some(), is_first);
    }
}

#[test]
fn quic_stream_is_rejected_with_enhanced_auth() {
    let first = b"\x10\x24\0\x04MQTT\x05\x02\0\x3c\x16\x15\0\x13SCRAM-SHA-256-OTHER\0\x01c";
    let ended = join(first).handle(NOW(), Input::Bytes(&mut PINGREQ.into()), &mut Outbox::new());
    assert!(matches!(ended, Err(Close::Rejected(_))), "{ended:?}");
}

#[test]
fn quic_stream_with_connect_is_an_independent_connection() {
    let mut stream = join(FIRST);
    let mut out = Outbox::new();
    let mut bytes = BytesMut::from(FIRST);
    stream.handle(NOW(), Input::Bytes(&mut bytes), &mut out).unwrap();
    let (token, _) = take_request(&mut out);
    let refused = Reply::Error(broker_api::RequestError::PermissionDenied);
    stream.handle(NOW(), Input::Reply(token, refused), &mut out).unwrap_err();
    assert_eq!(out.take_bytes(), b"\x20\x02\0\x04".as_slice());
}

#[test]
fn quic_stream_is_rejected_when_first_stream_has_no_connect() {
    for first in [b"".as_slice(), &FIRST[..9], PINGREQ] {
        let mut stream = join(first);
        let mut out = Outbox::new();
        let ended = stream.handle(NOW(), Input::Bytes(&mut PINGREQ.into()), &mut out);
        assert!(matches!(ended, Err(Close::Violation(_))));
        assert!(out.requests.is_empty());
    }
}
