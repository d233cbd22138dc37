//! Snapshots and restores.

use std::io::Write as _;

use jetstream::ArchiveEntry;
use serde_json::Value;
use testkit::{NatsClient, SubmitError, advance};

use crate::client::{Client, OK, SECOND, assert_has, assert_headers, code, object, only, summary};

const CONFIG: &str = "'name':'S','subjects':['s.>'],'allow_direct':true";

fn start_snapshot(js: &Client, options: &str) -> Value {
    js.call("STREAM.SNAPSHOT.S", &format!("'deliver_subject':'archive',{options}"))
}

/// Returns the chunks of the started snapshot.
fn download(js: &Client) -> Vec<Vec<u8>> {
    let sid = js.nats.subscribe("archive");
    let mut chunks = Vec::new();
    loop {
        let message = js.nats.receive(sid);
        if let Some(status) = message.status() {
            assert_eq!(status, 204);
            js.nats.connection().send(format!("UNSUB {sid}\r\n"));
            return chunks;
        }
        chunks.push(message.payload.to_vec());
        assert!(chunks.len() < 1_000, "the snapshot does not end");
        if !message.reply.is_empty() {
            assert!(js.nats.take(sid).is_empty(), "the next page must wait for this answer");
            js.answer(&message, "");
        }
    }
}

fn archive_of(js: &Client, options: &str) -> Vec<u8> {
    start_snapshot(js, options);
    download(js).concat()
}

/// Returns the subject for the chunks.
fn start_restore(js: &Client, settings: &str) -> String {
    let config = object(&format!("{CONFIG},{settings}"));
    let response = js.call("STREAM.RESTORE.S", &format!("'config':{config}"));
    response["deliver_subject"].as_str().expect("the restore starts").to_owned()
}

/// Returns the first error or the final response.
fn upload(js: &Client, subject: &str, archive: &[u8]) -> Value {
    for chunk in archive.chunks(1_000) {
        let reply = js.nats.receive(js.nats.send_request(subject, &[], chunk));
        if !reply.payload.is_empty() {
            return reply.json();
        }
    }
    js.publish(subject, "", "")
}

fn restore(js: &Client, settings: &str, archive: &[u8]) -> Value {
    upload(js, &start_restore(js, settings), archive)
}

#[test]
fn restore_has_the_messages_and_gaps_at_the_time_of_the_snapshot() {
    let origin = Client::with_stream("", "abab");
    origin.call("STREAM.PURGE.S", "'filter':'s.b'");
    assert_has(&start_snapshot(&origin, ""), "'config':{'name':'S'},'state':{'messages':2}");
    origin.fill("a");

    let js = Client::new();
    let advisories = js.nats.subscribe("$JS.EVENT.ADVISORY.STREAM.CREATED.S");
    assert_has(&restore(&js, "", &download(&origin).concat()), "'state':{'last_seq':4}");
    assert_eq!(js.nats.take(advisories).len(), 1);
    js.fill("a");
    assert_eq!(js.sequences(), "1, 3, 5");
}

#[test]
fn restore_has_the_stored_consumers_with_their_progress() {
    let origin = Client::with_stream("", "baaaa");
    origin.add_consumer("'filter_subject':'s.a'");
    origin.call("CONSUMER.CREATE.S.M", "'stream_name':'S','config':{'mem_storage':true}");
    origin.answer(&origin.pull("'batch':3")[0], "+ACK");

    let js = Client::new();
    assert_has(&restore(&js, "", &archive_of(&origin, "")), "'state':{'consumer_count':1}");
    assert_has(
        &js.consumer(),
        "'config':{'filter_subject':'s.a'},'delivered':{'consumer_seq':3,'stream_seq':4},
         'ack_floor':{'consumer_seq':1,'stream_seq':2},'num_ack_pending':2,'num_pending':1",
    );
    let without = archive_of(&origin, "'no_consumers':true");
    assert_has(&restore(&Client::new(), "", &without), "'state':{'consumer_count':0}");
}

#[test]
fn snapshot_is_split_into_pages_and_chunks() {
    let origin = Client::with_stream("", "");
    let payload: String = (0..1_000).map(|number| number.to_string()).collect();
    for _ in 0..3 {
        origin.publish("s.a", "", &payload);
    }
    start_snapshot(&origin, "'chunk_size':1,'window_size':1");

    let chunks = download(&origin);
    assert_eq!(chunks.iter().map(Vec::len).max(), Some(1_024));
    assert_has(&restore(&Client::new(), "", &chunks.concat()), "'state':{'messages':3}");
}

#[test]
fn consumers_beyond_the_first_page_are_not_skipped() {
    let origin = Client::with_stream("", "");
    for number in 0..256 {
        origin.call(
            &format!("CONSUMER.CREATE.S.B{number}"),
            "'stream_name':'S','config':{'mem_storage':true}",
        );
    }
    origin.add_consumer("");

    assert_eq!(code(&origin.update("'consumer_limits':{'max_ack_pending':1}")), 10069);
    assert_has(
        &restore(&Client::new(), "", &archive_of(&origin, "")),
        "'state':{'consumer_count':1}",
    );
}

#[test]
fn snapshot_needs_a_deliver_subject_and_the_permission_to_read() {
    let mut js = Client::with_stream("", "a");
    assert_eq!(code(&start_snapshot(&js, "'deliver_subject':'a.*'")), 10015);
    js.log_in(&["allow describe stream S"]);
    assert_has(&start_snapshot(&js, ""), "'error':{'code':403}");
}

#[test]
fn snapshot_fails_when_its_stream_is_deleted() {
    let js = Client::with_stream("", "a");
    let chunks = js.nats.subscribe("archive");
    start_snapshot(&js, "");
    js.call("STREAM.DELETE.S", "");
    js.answer(&js.nats.receive(chunks), "");
    assert_eq!(js.received(chunks), "500 stream not found");
}

#[test]
fn restore_leaves_an_existing_stream_alone() {
    let js = Client::with_stream("", "a");
    assert_eq!(code(&js.call("STREAM.RESTORE.S", "'config':{'name':'S'}")), 10130);
    assert_eq!(
        code(&js.call("STREAM.RESTORE.T", "'config':{'name':'T','subjects':['s.a']}")),
        10065
    );
    assert_eq!(js.sequences(), "1");
}

#[test]
fn restore_applies_the_settings_only_at_its_end() {
    let archive = archive_of(&Client::with_stream("", "a"), "");
    let js = Client::new();
    let copies = js.nats.subscribe("r.>");
    let subject = start_restore(&js, "'sealed':true,'republish':{'dest':'r.>'}");
    assert_eq!(summary(&js.replies("s.a", "", "")), "503");
    assert_eq!(summary(&js.replies("S", "", "")), "503");

    assert_has(&upload(&js, &subject, &archive), "'state':{'messages':1}");
    assert_eq!(js.received(copies), "");
    assert_eq!(code(&js.publish("s.a", "", "")), 10109);
}

#[test]
fn restore_deletes_its_stream_when_the_archive_is_invalid() {
    use ArchiveEntry::{EndOffset, Header, Trailer};
    let js = Client::new();
    let encode = |entries: &[ArchiveEntry]| ArchiveEntry::encode_all(entries.to_vec()).to_vec();
    for archive in [
        b"not an archive".to_vec(),
        encode(&[Trailer]),
        encode(&[Header, EndOffset(1)]),
        encode(&[Header, Header, Trailer]),
        encode(&[Header, Trailer, EndOffset(1)]),
        [encode(&[Header, Trailer]), vec![0]].concat(),
        nats_archive(&[("s.a", 1, "", ""), END]),
        nats_archive(&[STATE, STATE, END]),
        nats_archive(&[STATE, END, END]),
    ] {
        assert_eq!(code(&restore(&js, "", &archive)), 10062, "{archive:?}");
        assert_eq!(js.state(), Value::Null);
    }
}

#[test]
fn restore_deletes_its_stream_when_the_client_disconnects() {
    let mut js = Client::new();
    start_restore(&js, "");
    js.nats = NatsClient::connect(&js.server);
    assert_eq!(js.state(), Value::Null);
}

#[test]
fn restore_fails_when_a_write_fails() {
    let archive = archive_of(&Client::with_stream("", "a"), "");
    let js = Client::new();
    let subject = start_restore(&js, "");
    js.server.engine().fail_writes(SubmitError::Full);
    let reply = js.nats.receive(js.nats.send_request(&subject, &[], &archive));
    assert_has(&reply.json(), "'error':{'code':503}");
}

#[test]
fn restore_rejects_a_chunk_before_it_has_answered_the_last_one() {
    let archive = archive_of(&Client::with_stream("", "a"), "");
    let js = Client::new();
    let subject = start_restore(&js, "");
    js.server.engine().hold_writes();
    assert!(js.nats.take(js.nats.send_request(&subject, &[], &archive)).is_empty());
    assert_eq!(code(&js.publish(&subject, "", "")), 10003);
}

#[test]
fn restore_counts_its_messages_against_the_account() {
    let js = Client::with_node(|node| node.stream_limits.disk_bytes = Some(1_500));
    let payload = "x".repeat(1_000);
    let archive = nats_archive(&[STATE, ("s.a", 1, "", &payload), ("s.a", 2, "", &payload), END]);
    assert_eq!(code(&restore(&js, "", &archive)), 10047);
}

#[test]
fn restored_stream_is_protected_by_the_subjects_of_its_archive() {
    let mut js = Client::new();
    restore(&js, "", &nats_archive(&[STATE, ("secret.a", 1, "", "x"), END]));
    js.log_in(&["allow all subject s/**"]);
    assert_has(&js.call("STREAM.MSG.GET.S", "'seq':1"), "'error':{'code':403}");
}

#[test]
fn fifth_transfer_replaces_only_an_idle_snapshot() {
    let js = Client::with_stream("", "");
    start_snapshot(&js, "");
    let codes = ["A", "B", "C", "D", "E"].map(|name| {
        code(&js.call(&format!("STREAM.RESTORE.{name}"), &format!("'config':{{'name':'{name}'}}")))
    });
    assert_eq!(codes, [OK, OK, OK, OK, 10023]);
}

/// The name, the sequence, the headers and the payload of an entry in an archive of nats-server.
type NatsEntry<'a> = (&'a str, u64, &'a str, &'a str);
const STATE: NatsEntry<'_> = ("state.json", 0, "", r#"{"last_seq":7}"#);
const END: NatsEntry<'_> = ("", 0, "", "");

fn nats_archive(entries: &[NatsEntry<'_>]) -> Vec<u8> {
    const ZIGZAG_TIME_NS: u64 = 2 * 1_799_999_999_500_000_000;
    let mut plain = b"NATSARC1".to_vec();
    for &(name, sequence, headers, payload) in entries {
        for mut number in [
            name.len() as u64,
            ZIGZAG_TIME_NS,
            sequence,
            headers.len() as u64,
            payload.len() as u64,
        ] {
            while number >= 0x80 {
                plain.push(number as u8 | 0x80);
                number >>= 7;
            }
            plain.push(number as u8);
        }
        plain.extend([name, headers, payload].concat().bytes());
    }

    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(&plain).expect("the output is in memory");
    encoder.into_inner().expect("the output is in memory")
}

#[test]
fn restore_converts_the_messages_of_nats_server() {
    let js = Client::new();
    let archive =
        nats_archive(&[STATE, ("s.a", 3, "NATS/1.0\r\nK: v\r\nNats-TTL: 2s\r\n\r\n", "x"), END]);
    assert_has(&restore(&js, "'allow_msg_ttl':true", &archive), "'state':{'last_seq':7}");
    let message = only(js.replies("$JS.API.DIRECT.GET.S.s.a", "", ""));
    assert_eq!(message.text(), "x");
    assert_headers(&message, "K: v, Nats-Sequence: 3, Nats-Time-Stamp: 2027-01-15T07:59:59.5Z");

    advance(4 * SECOND);
    assert_eq!(js.sequences(), "");
}

#[test]
fn restore_converts_the_consumers_of_nats_server() {
    let consumer = r#"{"config":{"durable_name":"C","ack_policy":"explicit"},"state":{
        "delivered":{"consumer_seq":5,"stream_seq":3},"ack_floor":{"consumer_seq":1,"stream_seq":2},
        "pending":{"3":{"Sequence":2}},"redelivered":{"3":3}}}"#;
    let js = Client::new();
    restore(
        &js,
        "",
        &nats_archive(&[STATE, ("consumers/C", 0, "", consumer), ("s.a", 3, "", ""), END]),
    );
    assert_has(
        &js.consumer(),
        "'delivered':{'consumer_seq':5,'stream_seq':3},'ack_floor':{'consumer_seq':1,'stream_seq':2}",
    );

    let again = js.nats.receive(js.start_pull(""));
    assert!(again.reply.starts_with("$JS.ACK.S.C.5.3.6."), "{again:?}");
}
