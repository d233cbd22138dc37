//! How grants on subjects apply to streams: they must cover a stream's contents, not its name.

use broker_api::{
    AckLevel, Append, ConnId, Read, ReadItem, ReadRequest, Reply, RequestError, Retention,
    StreamRequest, WriteRequest,
};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee};
use security::{Action, Decision, Identity, ResourceKind};

use crate::authorization::{bytes, is_permission_denied, put_user, setup_as_ada, to};
use crate::harness::{TestBroker, conn};
use crate::publish::{name, read_from, records};
use crate::retention::declare;

/// Returns a broker where ada has these grants. It has a stream that captures the subjects under
/// its name, one with a single subject of another name, and one with many such subjects.
fn setup(grants: &[&str]) -> (TestBroker, ConnId) {
    let (mut broker, ada) = setup_as_ada(grants);
    for (stream, filter) in [("orders", "orders/#"), ("alias", "secret/y"), ("fleet", "plant/#")] {
        declare(&mut broker, stream, filter, Retention::default());
    }
    (broker, ada)
}

/// Returns `true` if the access check reports that ada can perform the action on the stream.
fn explain_allows(broker: &TestBroker, action: Action, stream: &str) -> bool {
    broker
        .inner
        .explain(&Identity::builtin("ada"), b"", action, ResourceKind::Stream, stream)
        .decision
        == Decision::Allowed
}

#[test]
fn stream_describe_is_implied_by_other_permissions() {
    for (grant, allowed) in [
        ("allow alter stream orders", true),
        ("allow publish subject orders", true),
        ("allow consume subject orders/**", true),
        ("allow consume subject orders/eu", false),
    ] {
        let (mut broker, ada) = setup(&[grant]);
        let streams = Some(vec![name("orders")]);
        let reply = broker.request(ada, StreamRequest::Describe { streams, create: false });
        assert_eq!(!is_permission_denied(reply.as_ref()), allowed, "{grant}");
        assert_eq!(explain_allows(&broker, Action::Describe, "orders"), allowed, "{grant}");
    }
}

#[test]
fn stream_fetch_needs_permission_for_all_its_subjects() {
    const ALL: &[&str] = &["_default", "orders", "alias", "fleet"];
    let rows: &[(&[&str], &[&str])] = &[
        (&["allow consume subject **"], ALL),
        (&["allow consume subject **", "deny consume subject secret/**"], &["orders", "fleet"]),
        (
            &["allow consume subject **", "deny consume stream orders"],
            // The default stream can have records from before the stream was created.
            &["alias", "fleet"],
        ),
        (&["allow consume subject _default"], &[]),
        (&["allow consume subject orders"], &[]),
        (&["allow consume subject orders/**"], &["orders"]),
        (&["allow consume subject orders/**", "deny consume subject orders/eu/*"], &[]),
        (&["allow consume stream orders", "deny consume subject orders/eu/*"], &[]),
        (&["allow consume stream orders", "deny consume subject orders-eu"], &["orders"]),
        (&["allow consume subject alias"], &[]),
        (&["allow consume subject secret/y"], &["alias"]),
        // Records produced by stream name have that name as their subject.
        (&["allow consume subject plant/**"], &[]),
        (&["allow consume subject plant/**", "allow consume subject fleet"], &["fleet"]),
    ];
    for (grants, readable) in rows {
        let (mut broker, ada) = setup(grants);
        for stream in ALL {
            let reply = broker.request(ada, read_from(name(stream), 0, 0));
            let allowed = !is_permission_denied(reply.as_ref());
            assert_eq!(allowed, readable.contains(stream), "{stream} with {grants:?}: {reply:?}");
            assert_eq!(
                explain_allows(&broker, Action::Consume, stream),
                allowed,
                "{stream} with {grants:?}"
            );
        }
    }
}

#[test]
fn view_fetch_needs_permission_for_its_subject_only() {
    let (mut broker, ada) =
        setup(&["allow consume subject f/t", "allow consume subject orders/eu"]);
    for (subject, view) in [("f/t", "f.t"), ("orders/eu", "orders.eu")] {
        broker.publish(conn(8), subject, "mine", DeliveryGuarantee::AtLeastOnce);
        let streams = Some(vec![name(view)]);
        broker.request(ada, StreamRequest::Describe { streams, create: false });
        let found = records(broker.request(ada, read_from(name(view), 0, 0)));
        assert_eq!(found, [(0, "mine".to_owned())], "{view}");
    }
}

#[test]
fn delayed_fetch_fails_when_part_of_the_stream_is_denied() {
    let (mut broker, ada) = setup(&["allow consume subject orders/**"]);
    let request_id = broker.start(ada, read_from(name("orders"), 0, 10_000));
    put_user(
        &broker,
        "ada",
        &["allow consume subject orders/**", "deny consume subject orders/eu"],
    );
    broker.run_until_idle();
    assert!(is_permission_denied(broker.sink.replies.get(&request_id)));
}

#[test]
fn stream_append_needs_permission_for_the_written_subject() {
    let rows = [
        ("alias", "alias", false),
        ("secret/y", "alias", true),
        ("orders", "orders", true),
        ("orders/eu", "orders", false),
        ("fleet", "fleet", true),
    ];
    for (subject, stream, allowed) in rows {
        let (mut broker, ada) = setup(&[&format!("allow publish subject {subject}")]);
        let stream = name(stream);
        let batch = Bytes::new();
        let append =
            Append { transaction: None, stream, partition: 0, batch, ack_level: AckLevel::Stored };
        let reply = broker.request(ada, WriteRequest::Append(append));
        assert_eq!(!is_permission_denied(reply.as_ref()), allowed, "{subject}: {reply:?}");
    }
}

#[test]
fn spool_is_hidden_from_all_clients() {
    let (mut broker, ada) = setup(&["allow all subject **", "allow all stream **"]);
    broker.request(conn(8), to(Address::Queue(bytes("qu.a"))));
    for requester in [ada, conn(8)] {
        let item = ReadItem {
            isolation: broker_api::Isolation::Committed,
            stream: name("_spool"),
            partition: 0,
            offset: 0,
            max_bytes: 10,
        };
        let read =
            Read { items: vec![item], min_bytes: 0, max_bytes: 10, wait_ms: 0, replicas: None };
        let Some(Reply::Read(outcomes)) = broker.request(requester, ReadRequest::Batches(read))
        else {
            panic!("expected a fetch reply")
        };
        assert_eq!(outcomes[0].error, Some(RequestError::NotFound));
    }
}
