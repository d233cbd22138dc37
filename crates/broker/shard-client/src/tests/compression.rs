//! The compression of shard connections between zones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    AccessRequest, Authenticate, ConnId, Credentials, Isolation, Now, Read, ReadItem, ReadRequest,
    Reply, Request, RequestId, Secret, ShardId, StreamRef,
};
use bytes::Bytes;
use storage::compression::block::Backoff;
use storage::compression::transit::{self, Selection};

use super::{Worker, publish};
use crate::downlink::{Downlink, UnsentOutput};
use crate::frame::ToLeader;
use crate::framing::{Target, write_with};
use crate::transport::FrameTransport;
use crate::uplink::Uplink;
use crate::{Client, Output, ShardConnectionError, ShardConnectionId};

const CONN: ConnId = ConnId { worker: 0, slot: 1, generation: 7 };
const TIMEOUT: Duration = Duration::from_secs(60);
const DATA_SHARD: ShardConnectionId = ShardConnectionId(ShardId::DEFAULT_HOME.0 as u64);
const META_SHARD: ShardConnectionId = ShardConnectionId(ShardId::META.0 as u64);

fn now() -> Now {
    Now { instant: Instant::now(), unix_ms: 0 }
}

fn login(token: &str) -> Request {
    let credentials = Credentials::Token(Secret(token.to_owned().into()));
    Request::Access(AccessRequest::Authenticate(Authenticate::new(credentials, Bytes::new())))
}

/// Returns an uplink with these requests in its output, at the end of an iteration.
fn send(id: ShardConnectionId, compresses: bool, requests: Vec<Request>) -> FrameTransport {
    let mut uplink = Uplink::new(id, "leader", Instant::now(), TIMEOUT, 0, Arc::default(), None);
    if compresses {
        uplink.transport.enable_compression();
    }
    uplink.connect(CONN, Client::new(([10, 0, 0, 1], 5).into(), 1));
    for request in requests {
        assert!(uplink.request(Instant::now(), CONN, None, request, &mut Worker::default()));
    }
    uplink.transport.compress_output();
    uplink.transport
}

/// Returns the frames in a stream that arrives in small pieces.
fn receive(stream: &[u8]) -> Result<Vec<(Target, Vec<u8>)>, ShardConnectionError> {
    let mut transport = FrameTransport::new(DATA_SHARD, "broker", Instant::now(), TIMEOUT);
    let mut frames = Vec::new();
    for mut piece in stream.chunks(97) {
        while let Some((target, body)) = transport.read(Instant::now(), &mut piece)? {
            frames.push((target, body.into_owned()));
        }
    }
    Ok(frames)
}

#[test]
fn compressed_blocks_have_the_same_frames() {
    let requests = || {
        let request = |index| if index % 50 == 7 { login("token") } else { publish("a", 2_000) };
        (0..400).map(request).collect()
    };
    let plain = send(DATA_SHARD, false, requests());
    let compressed = send(DATA_SHARD, true, requests());

    assert!(compressed.backlog() < plain.backlog() / 20);
    assert!(receive(compressed.output()).unwrap() == receive(plain.output()).unwrap());
}

#[test]
fn login_between_publishes_is_not_compressed() {
    let size_with = |token: &str| {
        let requests = vec![publish("a", 2_000), login(token), publish("a", 2_000)];
        send(DATA_SHARD, true, requests).backlog()
    };
    // The publishes contain the first token.
    assert_eq!(size_with("xxxxxxxxxxxxxxxxxxxx"), size_with("q8Zr2LmX0vTb5KcW9yHd"));
    assert!(size_with("") < 1_000);
}

#[test]
fn fetch_of_many_partitions_is_compressed() {
    let item = |partition| ReadItem {
        stream: StreamRef::Name("events".into()),
        partition,
        offset: 1_000_000,
        isolation: Isolation::Committed,
        max_bytes: 1 << 20,
    };
    let fetch = || ReadRequest::Batches(Read::immediate((0..64).map(item).collect(), 1 << 20));
    let size = |compresses| send(DATA_SHARD, compresses, vec![fetch().into()]).backlog();
    assert!(size(true) < size(false) / 3);
}

#[test]
fn shard_0_is_not_compressed() {
    let output = |compresses| send(META_SHARD, compresses, vec![publish("a", 9_000)]).buffer;
    assert_eq!(output(true), output(false));
}

#[test]
fn positions_count_the_bytes_before_their_compression() {
    let requests = || vec![publish("a", 200_000), login("token"), publish("a", 200_000)];
    let end = send(DATA_SHARD, false, requests()).position();
    let mut transport = send(DATA_SHARD, true, requests());
    transport.send(Target::SHARD_CONNECTION, &ToLeader::KeepAlive);
    let keep_alive_bytes = (transport.position() - end) as usize;

    while transport.backlog() > keep_alive_bytes {
        assert!(transport.sent() < end);
        transport.consume(1);
    }
    assert_eq!(transport.sent(), end);
}

#[test]
fn large_reply_is_compressed_only_if_it_has_messages() {
    let sent_bytes = |reply| {
        let mut downlink = Downlink::new(DATA_SHARD, "broker", Instant::now(), TIMEOUT);
        downlink.transport.enable_compression();
        let output = Output::Reply(RequestId(1), reply);
        downlink.send(Target::of(CONN), &mut UnsentOutput::default(), output).unwrap();
        downlink.poll(now()).unwrap();

        let mut stream = Vec::new();
        while let output @ [_, ..] = downlink.transport.output() {
            stream.extend_from_slice(output);
            downlink.consume(output.len());
        }
        let received: usize = receive(&stream).unwrap().iter().map(|(_, body)| body.len()).sum();
        assert!(received > 1 << 20);
        stream.len()
    };

    let zeros = Bytes::from(vec![0; 1 << 20]);
    let acquired = broker_api::Acquired { batches: vec![zeros.clone()], ..Default::default() };
    assert!(sent_bytes(Reply::Acquired(acquired)) < 10_000);
    assert!(sent_bytes(Reply::Challenge(zeros)) > 1 << 20);
}

#[test]
fn invalid_compressed_frame_ends_the_shard_connection() {
    let frame = |target, body: &[u8]| {
        let mut frame = Vec::new();
        write_with(&mut frame, target, |out| out.extend_from_slice(body)).unwrap();
        frame
    };
    let compress = |block: &[u8]| {
        let mut selection = Selection::default();
        selection.add(0..block.len(), block.len());
        let body = transit::compress(block, &selection, &mut Backoff::default()).unwrap();
        frame(Target::COMPRESSED, &body)
    };
    let message = frame(Target::MESSAGE, &[0; 2_000]);
    assert_eq!(receive(&compress(&message)).unwrap().len(), 1);

    let incomplete = compress(&message[..1_500]);
    let nested = compress(&[message.clone(), compress(&message)].concat());
    for stream in [incomplete, nested, frame(Target::COMPRESSED, b"\x10\0garbage")] {
        assert!(matches!(receive(&stream), Err(ShardConnectionError::Violation(_))));
    }
}
