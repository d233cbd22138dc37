//! An S3 server that announces or sends more than it was asked for, or does not answer.

#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use storage_journal::objects::{ObjectError, ObjectInfo, ObjectStore as _, PendingRequest};
use storage_object::backup::Repository;
use storage_object::{RemoteStore, RequestKind, StoreOptions};

/// The number of responses after which the server stops, so that a missing limit cannot hang a test.
const RESPONSES_MAX: usize = 200;

/// Answers each request with `head`, and then with `repeats` copies of `body`.
fn store(head: &str, body: String, repeats: usize) -> RemoteStore {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = store_at(&listener);
    let head = format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n");
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten().take(RESPONSES_MAX) {
            BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
            let mut parts = std::iter::once(&head).chain(std::iter::repeat_n(&body, repeats));
            // The client closes the connection at its limit.
            let _ = parts.try_for_each(|part| socket.write_all(part.as_bytes()));
        }
    });
    store
}

fn store_at(listener: &TcpListener) -> RemoteStore {
    let options = StoreOptions {
        endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
        region: Some("region".to_owned()),
        access_key_id: Some("id".to_owned()),
        secret_access_key: Some("secret".to_owned()),
        request_timeout: Duration::from_secs(60),
        ..StoreOptions::default()
    };
    RemoteStore::open("s3://bucket", &options).unwrap()
}

fn get(store: &RemoteStore, length: u64) -> ObjectError {
    let object = ObjectInfo { name: "a".to_owned(), length };
    PendingRequest::start(|done| store.get(&object, 0..length, done)).wait().unwrap_err()
}

fn list(store: &RemoteStore) -> String {
    PendingRequest::start(|done| store.list("a", done)).wait().unwrap_err().to_string()
}

fn page(key: &str, size: u64, objects: usize, rest: &str) -> String {
    let object = format!(
        "<Contents><Key>{key}</Key><Size>{size}</Size>\
         <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
    );
    format!("<ListBucketResult>{}{rest}</ListBucketResult>", object.repeat(objects))
}

fn mebibyte() -> String {
    "x".repeat(1 << 20)
}

#[test]
fn range_fails_when_the_store_announces_or_sends_more() {
    for length in ["\r\nContent-Length: 2147483648", ""] {
        let head = format!("206 Partial Content\r\nContent-Range: bytes 0-32/33{length}");
        let error = get(&store(&head, mebibyte(), 64), 1).to_string();
        assert!(error.contains("longer than the 33 bytes"), "{error}");
    }
}

#[test]
fn probe_of_a_store_that_never_answers_ends_at_its_own_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let error = store_at(&listener).probe(1, Duration::from_millis(50)).unwrap_err();
    assert!(!error.is_permanent() && error.to_string().contains("within 50ms"), "{error}");
}

#[test]
fn error_keeps_its_status_when_its_body_is_cut_off() {
    // Reading the whole body would fail, because it is shorter than announced.
    let store = store("403 Forbidden\r\nContent-Length: 1099511627776", mebibyte(), 64);
    assert!(matches!(get(&store, 1), ObjectError::Denied(_)));
}

#[test]
fn listing_fails_when_one_page_is_too_long() {
    let error = list(&store("200 OK", mebibyte(), 64));
    assert!(error.contains("longer than the 16777216 bytes"), "{error}");
}

#[test]
fn listing_fails_when_its_pages_never_end() {
    let more = "<NextContinuationToken>more</NextContinuationToken>";
    let error = list(&store("200 OK", page(&"k".repeat(1 << 20), 1, 1, more), 1));
    assert!(error.contains("the listing needs more than"), "{error}");
}

#[test]
fn manifest_is_not_downloaded_when_it_is_listed_with_a_huge_size() {
    let listing = page("backups/manifests/20260102T030405678Z", 500 << 20, 1, "");
    let repository = Repository::new(Arc::new(store("200 OK", listing, 1)));
    let error = repository.list().unwrap().remove(0).1.unwrap_err().to_string();
    assert!(error.contains("memory.budget"), "{error}");
}

#[test]
fn object_is_corrupt_when_no_server_writes_its_length() {
    let store = store("200 OK", String::new(), 0);
    assert!(matches!(get(&store, 1 << 40), ObjectError::Corrupt { .. }));
}

#[test]
fn counters_include_each_retry_and_the_request_for_the_size() {
    let store = store("503 Slow Down", String::new(), 0);
    get(&store, 1);
    let count = |kind| store.counters().requests(kind).load(Ordering::Relaxed);
    assert!(count(RequestKind::Get) > 1 && count(RequestKind::Head) > 1);
    assert_eq!(store.counters().failed.load(Ordering::Relaxed), 1);
}
