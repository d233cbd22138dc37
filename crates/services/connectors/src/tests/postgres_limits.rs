//! The limits on the responses of a PostgreSQL server.

use std::sync::Arc;

use testkit::run_until_idle;

use super::local::{Local, assert_fails, assert_mentions};
use super::network::{Peer, listen};
use super::postgres::sink;
use crate::Connector;

const READY: &[u8] = b"Z\0\0\0\x05I";
const AUTHENTICATED: &[u8] = b"R\0\0\0\x08\0\0\0\0";

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    [&[tag][..], &(4 + body.len() as u32).to_be_bytes(), body].concat()
}

/// Returns the response to a statement whose columns have these types.
fn description(types: &[u32]) -> Vec<u8> {
    let mut body = (types.len() as u16).to_be_bytes().to_vec();
    for oid in types {
        body.extend([&[0; 7][..], &oid.to_be_bytes(), &[0; 8]].concat());
    }
    [message(b'1', &[]), message(b't', &[0; 2]), message(b'T', &body)].concat()
}

/// Starts a sink whose first request is the query for the columns of its table.
fn start_query(local: &Local) -> (Arc<Connector>, Peer) {
    let target = super::postgres::upsert_by("v");
    let connector = local.start(super::local::table_sink(target, &["v payload"]));
    let mut server = Peer::accept();
    server.send(&[AUTHENTICATED, READY].concat());
    (connector, server)
}

#[test]
fn huge_length_fails_the_connector_and_its_test_at_once() {
    for tag in *b"NRDE" {
        listen(move |_| {
            Box::new(move |input| {
                (!input.split().is_empty()).then(|| vec![tag, 0x7f, 0, 0, 0, 0, 0])
            })
        });
        let local = Local::new(&[]);
        assert_fails(&local.start(sink()), "more than 16 MiB");
        let tested = local.test(&sink(), Vec::new());
        assert_mentions(&tested.connection_error.unwrap(), "more than 16 MiB");
    }
}

#[test]
fn endless_rows_are_charged_and_fail_the_connection() {
    for (quota, reason) in [(u64::MAX, "more than 16 MiB"), (8 << 20, "quota is exhausted")] {
        let local = Local::new(&[]);
        local.memory().set_quota(quota);
        let (connector, mut server) = start_query(&local);
        server.send(&description(&[]));

        let rows = message(b'D', &[0; 2]).repeat(10_000);
        server.repeat(&rows, 1);
        assert!(local.charged() > 2 << 20);
        server.repeat(&rows, 6);
        assert_fails(&connector, reason);
        run_until_idle();
        assert_eq!(local.charged(), 0);
    }
}

#[test]
fn notices_and_parameters_are_neither_kept_nor_limited_in_number() {
    let local = Local::new(&[]);
    let (connector, mut server) = start_query(&local);
    // The library would fail at these, because their texts have no end.
    let unwanted = b"ANS".map(|tag| message(tag, &[b'x'; 100_000])).concat();
    server.repeat(&unwanted, 30);

    assert_eq!(connector.monitor.status().error, None);
    assert!(local.charged() < 100_000);
}

#[test]
fn recursive_types_fail_the_connection() {
    const UNKNOWN_TYPE: u32 = 70_000;
    let local = Local::new(&[]);
    let (connector, mut server) = start_query(&local);

    // The query for a type has a column of that type itself.
    server.repeat(&[&description(&[UNKNOWN_TYPE]), READY].concat(), 20);
    assert_fails(&connector, "custom types");
}

#[test]
fn number_of_types_is_limited() {
    const TEXT: u32 = 25;
    let local = Local::new(&[]);
    let (connector, mut server) = start_query(&local);
    server.send(&description(&[TEXT; 7]));

    server.repeat(&message(b'D', &[&[0, 7][..], &[0xff; 7 * 4]].concat()), 200);
    assert_fails(&connector, "custom types");
}
