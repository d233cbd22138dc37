//! Fuzzes the sessions of both RocketMQ protocols, including HTTP/2 and the compilation of filters.
//!
//! The broker accepts the client and rejects every other request. A session must not panic.

#![no_main]

use std::sync::Arc;
use std::time::Instant;

use broker_api::{
    AccessRequest, Authenticated, ConnId, Input, Now, Outbox, Peer, Protocol, Reply, Request,
    RequestError, Seed,
};
use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let protocol: Box<dyn Protocol> = match data.starts_with(b"PRI") {
        true => Box::new(rocketmq::Grpc::default()),
        false => Box::new(rocketmq::Remoting::default()),
    };
    let (now, address) = (Now { instant: Instant::now(), unix_ms: 1 }, ([127, 0, 0, 1], 1).into());
    let peer = Peer {
        remote: address,
        local: address,
        seed: Seed([0; 32]),
        conn: ConnId { worker: 0, slot: 0, generation: 0 },
        auth_required: false,
        encrypted: false,
        node: Arc::default(),
    };
    let (mut session, mut out) = (protocol.open(now, peer), Outbox::new());
    let mut result = session.handle(now, Input::Bytes(&mut BytesMut::from(data)), &mut out);
    while result.is_ok()
        && let Some((id, request)) = out.requests.pop()
    {
        let reply = match request {
            Request::Access(AccessRequest::Authenticate(_)) => {
                Reply::Authenticated(Authenticated::default())
            }
            _ => Reply::Error(RequestError::NotFound),
        };
        if let Some(id) = id {
            result = session.handle(now, Input::Reply(id, reply), &mut out);
        }
    }
    let _ = session.handle(now, Input::End, &mut out);
});
