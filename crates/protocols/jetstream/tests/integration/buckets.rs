//! The layouts of key-value buckets and object stores, as a NATS client sees them.

use broker_api::{Publish, Request, StreamRequest};
use jetstream::key_value::{Bucket, Operation};
use jetstream::objects::{BucketName, ObjectMeta, digest};
use model::record::{Header, Record};
use testkit::{block_on, unix_ms};

use crate::client::{Client, assert_cases, assert_has, assert_headers, only};

fn is_stored(js: &Client, publish: Publish) -> bool {
    block_on(js.server.client("").send(Request::Publish(publish))).is_ok()
}

#[test]
fn key_is_written_only_at_the_expected_revision() {
    let js = Client::new();
    js.call(
        "STREAM.CREATE.KV_b",
        "'name':'KV_b','subjects':['$KV.b.>'],'allow_rollup_hdrs':true,'allow_direct':true",
    );
    let bucket = Bucket::parse("b").unwrap();
    let subject = bucket.subject("k").unwrap();

    for (revision, operation, headers, history) in [
        (0, Operation::Put, "Nats-Sequence: 1", 1),
        (1, Operation::Delete, "KV-Operation: DEL", 2),
        (2, Operation::Purge, "KV-Operation: PURGE, Nats-Rollup: sub", 1),
    ] {
        let publish = || bucket.publish(&subject, operation, "".into(), Some(revision), unix_ms());
        assert_eq!(Operation::of(&publish().record), operation);
        assert!(is_stored(&js, publish()));
        assert!(!is_stored(&js, publish()));
        assert_headers(&only(js.replies("$JS.API.DIRECT.GET.KV_b.$KV.b.k", "", "")), headers);
        assert_eq!(js.call("STREAM.INFO.KV_b", "")["state"]["messages"], history);
    }
}

#[test]
fn key_is_not_written_to_another_stream() {
    let js = Client::with_stream("'subjects':['$KV.b.>']", "");
    let bucket = Bucket::parse("b").unwrap();
    let subject = bucket.subject("k").unwrap();
    assert!(!is_stored(&js, bucket.publish(&subject, Operation::Put, "".into(), None, unix_ms())));
}

#[test]
fn marker_of_the_server_removes_its_key() {
    let cases =
        [("MaxAge", Operation::Purge), ("Purge", Operation::Purge), ("Remove", Operation::Delete)];
    assert_cases(&cases, &|reason| {
        let header =
            Header { name: "Nats-Marker-Reason".into(), value: Some(reason.to_owned().into()) };
        Operation::of(&Record { headers: vec![header], ..Record::default() })
    });
}

#[test]
fn object_metadata_replaces_only_the_expected_version() {
    let js = Client::new();
    let bucket = BucketName::parse("b").unwrap();
    let declaration = Box::new(bucket.declaration(Some(9_000), Some(5_000)).unwrap());
    block_on(js.server.client("").send(Request::Stream(StreamRequest::Declare(declaration))))
        .unwrap();
    assert!(is_stored(&js, bucket.publish_chunk(&bucket.chunk_subject("n").unwrap(), "x".into())));

    let subject = bucket.meta_subject("???a").unwrap();
    let meta = ObjectMeta { digest: Some(digest(&[0xff])), ..ObjectMeta::default() };
    for (previous, expected) in [(None, true), (None, false), (Some(0), false), (Some(1), true)] {
        assert_eq!(
            is_stored(&js, bucket.publish_meta(&subject, &meta, previous, unix_ms())),
            expected
        );
    }

    assert_has(
        &js.publish("$JS.API.DIRECT.GET.OBJ_b.$O.b.M.Pz8_YQ==", "", ""),
        "'digest':'SHA-256=_w==','mtime':'2027-01-15T08:00:00Z'",
    );
    assert_has(
        &js.call("STREAM.INFO.OBJ_b", ""),
        "'config':{'max_bytes':9000,'max_age':5000000000,'discard':'new'},'state':{'messages':2}",
    );
}

#[test]
fn names_of_buckets_and_objects_have_a_maximum_length() {
    assert!(BucketName::parse(&"b".repeat(246)).is_none());
    let bucket = BucketName::parse(&"b".repeat(245)).unwrap();
    assert!(bucket.meta_subject(&"o".repeat(2_048)).is_some());
    assert!(bucket.meta_subject(&"o".repeat(2_049)).is_none());
}
