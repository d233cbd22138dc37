//! The calls in flight of one connection, without a broker.

use std::sync::Arc;
use std::time::Instant;

use broker_api::{ConnId, Now, Outbox, Peer, Reply, RequestError, RequestId, Seed};
use bytes::Bytes;
use jetstream::{Connection, JetStream};
use model::record::Exchange;

use crate::client::SECOND;

fn with_connection(test: fn(&mut JetStream, &mut Connection<'_>)) {
    let address = ([127, 0, 0, 1], 4222).into();
    let peer = Peer {
        remote: address,
        local: address,
        listener_port: 0,
        seed: Seed([0; 32]),
        conn: ConnId { worker: 0, slot: 0, generation: 0 },
        auth_required: false,
        encrypted: false,
        node: Arc::default(),
    };
    let mut connection = Connection {
        now: Now { instant: Instant::now(), unix_ms: 0 },
        peer: &peer,
        private: &Exchange::named("nats"),
        header_block: |_, _| Bytes::new(),
        read_headers: |_, _, _, _| {},
        out: &mut Outbox::new(),
        responses: &mut Vec::new(),
    };
    test(&mut JetStream::default(), &mut connection);
}

fn last_request(connection: &Connection<'_>) -> RequestId {
    connection.out.requests.iter().rev().find_map(|(id, _)| *id).expect("a call waits")
}

/// Starts and admits a call whose reply subject is its operation. Returns its next broker request.
fn start(
    api: &mut JetStream,
    connection: &mut Connection<'_>,
    operation: &'static str,
    body: &'static str,
) -> RequestId {
    let message = nats_codec::Publish {
        subject: format!("$JS.API.{operation}").into(),
        reply: Some(operation.into()),
        headers: None,
        payload: body.into(),
    };
    api.on_request(connection, &message);
    api.on_reply(connection, last_request(connection), Reply::Done);
    last_request(connection)
}

#[test]
fn reads_occupy_the_connection_until_they_end() {
    with_connection(|api, connection| {
        let first = start(api, connection, "STREAM.LIST", "");
        assert!(!api.is_busy());
        let second = start(api, connection, "STREAM.INFO.S", "");
        assert!(api.is_busy());
        assert!(api.memory() > 0);

        api.on_reply(connection, first, Reply::Error(RequestError::UnknownOutcome));
        assert!(!api.is_busy());
        api.on_reply(connection, second, Reply::Error(RequestError::ShardUnavailable));
        assert_eq!(api.memory(), 0);
    });
}

#[test]
fn transfer_cannot_be_abandoned() {
    with_connection(|api, connection| {
        let info = start(api, connection, "INFO", "");
        let restore = start(api, connection, "STREAM.RESTORE.S", r#"{"config":{"name":"S"}}"#);
        assert!(api.can_abandon(info));
        assert!(!api.can_abandon(restore));
    });
}

#[test]
fn interruption_ends_each_waiting_pull_once() {
    with_connection(|api, connection| {
        start(api, connection, "CONSUMER.MSG.NEXT.S.A", r#"{"no_wait":true}"#);
        start(api, connection, "CONSUMER.MSG.NEXT.S.B", r#"{"expires":1000000000}"#);
        start(api, connection, "CONSUMER.MSG.NEXT.S.C", r#"{"expires":2000000000}"#);
        connection.now.instant += SECOND;
        api.on_interrupted(connection);
        start(api, connection, "CONSUMER.MSG.NEXT.S.D", "");
        api.on_shutdown(connection);

        let [first, second] = &connection.responses[..] else {
            panic!("{:?}", connection.responses)
        };
        assert_eq!(first.to, "CONSUMER.MSG.NEXT.S.C");
        assert_eq!(first.headers, "NATS/1.0 409 Leadership Change\r\n\r\n");
        assert_eq!(second.headers, "NATS/1.0 409 Server Shutdown\r\n\r\n");
    });
}
