//! The sources and types of columns, as the preview of a sink shows them.

use std::sync::Arc;

use model::record::{Header, Record, Sender};
use service::task::InputRecord;

use super::local::{Local, record, subject, table_sink};
use crate::{Column, Definition, Target};

/// Returns the output of a test whose remote system is unreachable.
fn preview(local: &Local, sink: &Definition, sample: InputRecord) -> admin_api::PipelineOutput {
    local.test(sink, vec![sample]).records.remove(0)
}

fn sample(payload: &str) -> InputRecord {
    let mut record = Record { key: Some("key".into()), timestamp_ms: 1_500, ..record(payload) };
    record.headers.push(Header { name: "k".into(), value: Some("last".into()) });
    record.properties_mut().sender =
        Some(Arc::new(Sender { client: "c".into(), user: "u".into(), is_will: false }));
    InputRecord { partition: 2, epoch: 3, offset: 4, subject: subject("out/a"), record }
}

#[test]
fn column_converts_its_source() {
    let local = Local::new(&[]);
    for (column, payload, cell) in [
        ("tokens[1]", "", r#""a""#),
        ("tokens[2]", "", "null"),
        ("key", "", r#""key""#),
        ("headers.k", "", r#""last""#),
        ("client_id", "", r#""c""#),
        ("user", "", r#""u""#),
        ("partition", "", "2"),
        ("offset string", "", r#""4""#),
        ("timestamp long", "", "1500"),
        ("timestamp timestamp", "", r#""1970-01-01T00:00:01.5Z""#),
        ("value timestamp_us", "1500000", r#""1970-01-01T00:00:01.5Z""#),
        ("value", "1\0", "1.0"),
        ("value long", "true", "1"),
        ("payload boolean", " 0 ", "false"),
    ] {
        let sink = table_sink(Target::ClickHouse, &[&format!("c {column}")]);
        assert_eq!(
            preview(&local, &sink, sample(payload)).payload,
            format!(r#"{{"c":{cell}}}"#),
            "{column}"
        );
        assert_eq!(sink.needs_sender(), ["client_id", "user"].contains(&column));
    }
}

#[test]
fn row_without_columns_has_the_subject_time_and_payload() {
    let row = preview(&Local::new(&[]), &table_sink(Target::ClickHouse, &[]), sample("x")).payload;
    assert_eq!(
        row.parse::<serde_json::Value>().unwrap(),
        serde_json::json!({ "subject": "out/a", "timestamp": "1970-01-01T00:00:01.5Z", "payload": "x" })
    );
}

#[test]
fn preview_names_the_destination() {
    let local = Local::new(&[]);
    for (sink, destination) in [
        (super::mqtt::sink(), "up/out/a"),
        (super::kafka::sink(), "a.b"),
        (table_sink(Target::ClickHouse, &["c value long"]), "dead/a"),
    ] {
        assert_eq!(preview(&local, &sink, sample("9007199254740992.0")).subject, destination);
    }
}

#[test]
fn column_rejects_invalid_names_and_long_paths() {
    let path = format!("value{}", ".a".repeat(16));
    assert!(Column::new("c", &path).is_ok());
    for (name, source) in
        [("", "key"), ("a\\", "key"), ("a\n", "key"), ("*", "key"), ("c", &(path + ".a"))]
    {
        assert!(Column::new(name, source).is_err(), "{name:?} {source}");
    }
}
