//! The PostgreSQL sink. Only the interoperability tests show that a database accepts its statements.

use testkit::{SubmitError, wait_until};
use tokio_postgres::types::Type;

use super::local::{Local, NOTHING, SECOND, assert_fails, assert_mentions, sent, stop, table_sink};
use super::postgres_server::Database;
use crate::{Definition, Kind, Target};

fn sink_with(columns: &[&str]) -> Definition {
    table_sink(Target::Postgres { upsert: Vec::new() }, columns)
}

pub(super) fn sink() -> Definition {
    sink_with(&["v payload"])
}

#[test]
fn cell_is_written_for_the_type_of_its_column() {
    for (kind, json, cell) in [
        (Type::INT4, "3.0", "3"),
        (Type::NUMERIC, "1.10", "1.10"),
        (Type::TEXT, "null", r"\N"),
        (Type::TEXT, r#""a\t\n\r\\""#, r"a\t\n\r\\"),
        (Type::JSONB, r#""a""#, r#""a""#),
        (Type::BYTEA, r#""\nz""#, r"\\x0a7a"),
        (Type::TIMESTAMP, r#""2027-01-01T01:00:00+01:00""#, "2027-01-01T00:00:00Z"),
        (Type::TEXT_ARRAY, r#"[["a\"\\",1],null]"#, r#"{{"a\\"\\\\",1},null}"#),
    ] {
        let database = Database::start(&[Type::INT8, kind]);
        Local::new(&[json]).start(sink_with(&["n offset", "v value"]));
        assert_eq!(database.rows(), [format!("0\t{cell}")]);
    }
}

#[test]
fn statements_quote_their_names_and_compare_the_commits() {
    let database = Database::start(&[Type::TEXT]);
    let mut sink = sink_with(&["a\"b payload"]);
    if let Kind::TableSink { table, .. } = &mut sink.kind {
        table.name = "s.t".to_owned();
    }
    Local::new(&["1"]).start(sink);

    assert_eq!(database.statement("COPY"), r#"COPY "s"."t" ("a""b") FROM STDIN"#);
    assert_eq!(database.statement("SET LOCAL"), "SET LOCAL statement_timeout = 5000");
    assert_mentions(&database.statement("CREATE"), r#""s".robustmq_positions"#);
    assert_mentions(&database.statement("INSERT"), "($1, $2 + 1, $3) ON CONFLICT DO NOTHING");
    assert_mentions(
        &database.statement("UPDATE"),
        "SET commits = $2 + 1, position = $3 WHERE connector = $1 AND commits = $2",
    );
}

#[test]
fn rows_are_stored_once_when_the_local_bookmark_is_lost() {
    let database = Database::start(&[Type::TEXT]);
    let local = Local::new(&["1"]);
    local.start(Definition { batch_timeout: SECOND, ..sink() });
    local.server.engine().fail_writes(SubmitError::Full);
    wait_until(|| database.rows() == ["1"]);

    let local = local.crash_and_restart();
    local.publish(&["2"]);
    local.start(sink());
    assert_eq!(database.rows(), ["1", "2"]);
}

#[test]
fn rows_are_written_again_when_the_database_was_restored() {
    let database = Database::start(&[Type::TEXT]);
    let local = Local::new(&["1"]);
    let connector = local.start(sink());
    let backup = database.state().committed.clone();
    local.publish(&["2"]);
    database.state().committed = backup;

    local.publish(&["3"]);
    assert_fails(&connector, "another server has changed it");
    assert_eq!(database.rows(), ["1"]);
    wait_until(|| database.rows() == ["1", "2", "3"]);
}

#[test]
fn writer_takes_over_only_when_it_can_write_locally() {
    let database = Database::start(&[Type::TEXT]);
    let commits = || database.state().committed.position.as_ref().unwrap().0;
    let local = Local::new(&[]);
    stop(&local.start(sink()));
    local.server.engine().fail_writes(SubmitError::Full);
    assert_fails(&local.start(sink()), "store the checkpoint");
    assert_eq!(commits(), 1);

    local.server.engine().accept_writes();
    wait_until(|| commits() == 2);
}

#[test]
fn refused_row_becomes_a_dead_letter() {
    for code in ["21000", "22P02", "23505", "54000", "P0001", "42601", "XX000", "0A000"] {
        let database = Database::start(&[Type::TEXT]);
        database.state().refusal = code;
        let local = Local::new(&["1", "bad", "3"]);
        local.start(sink());
        assert_eq!(database.rows(), ["1", "3"], "{code}");
        assert_eq!(local.payloads("dead"), ["bad"]);
    }
}

#[test]
fn failure_of_the_database_blames_no_row() {
    for code in ["2200H", "42501", "53100", "40001"] {
        let database = Database::start(&[Type::TEXT]);
        database.state().refusal = code;
        let local = Local::new(&["1", "bad", "3"]);
        assert_fails(&local.start(sink()), code);
        assert_eq!(database.rows(), NOTHING);
    }
}

#[test]
fn sink_reconnects_when_the_table_changes() {
    let database = Database::start(&[Type::TEXT]);
    let local = Local::new(&[]);
    let connector = local.start(sink());
    database.state().types = vec![Type::INT4];
    local.publish(&["3.0"]);
    wait_until(|| sent(&connector) == 1);
    assert_eq!(database.rows(), ["3"]);
}

#[test]
fn wildcard_applies_the_current_defaults_to_implied_columns() {
    let database = Database::start(&[Type::TEXT, Type::INT4]);
    database.state().defaults = vec![["a", "7"], ["b", "8"]];
    let local = Local::new(&[r#"{"A":1}"#]);
    let connector = local.start(sink_with(&["* value", "b subject"]));
    assert_eq!(database.rows(), [r#"[["out/a","1"]]"#]);
    assert_mentions(
        &database.statement("INSERT").replace('"', "").replace("pg_catalog.", ""),
        "INTO t (b, a) SELECT (cells->>0)::text, COALESCE((cells->>1)::int4, (7)::int4) FROM",
    );

    database.state().defaults[0][1] = "9";
    local.publish(&[r#"{"a":2}"#]);
    assert_fails(&connector, "have changed");
}

#[test]
fn upsert_marks_a_replayed_dead_letter_and_keeps_its_version() {
    let database = Database::start(&[Type::TEXT]);
    database.state().refusal = "23505";
    let local = Local::new(&["1", "bad", "3"]);
    // The scripted database refuses rows only in `COPY`, which an upsert does not use.
    stop(&local.start(sink()));

    let target = Target::Postgres { upsert: vec!["v".to_owned()] };
    local.replay(&local.start(table_sink(target, &["v payload"])));

    let timestamp_ms = local.records("out", 0)[1].record.timestamp_ms;
    let replayed = format!(r#"[["bad","{{{timestamp_ms},1}}","true"]]"#);
    assert_eq!(database.rows(), ["1", "3", replayed.as_str()]);
}

#[test]
fn upsert_keeps_the_last_row_of_each_key() {
    let database = Database::start(&[Type::TEXT, Type::TEXT]);
    let target = Target::Postgres { upsert: vec!["k".to_owned()] };
    Local::new(&["\"\t"]).start(table_sink(target, &["v key", "k payload"]));
    assert_eq!(database.rows(), [r#"[[null,"\u0022\t","{1800000000000,0}","false"]]"#]);

    let statement = database.statement("WITH").replace('"', "").replace("pg_catalog.", "");
    for clause in [
        "DISTINCT ON ((cells->>1)::text)",
        "WHERE NOT replayed OR version >= ALL (SELECT version FROM robustmq_versions",
        "replayed, CASE WHEN replayed THEN version END DESC, line DESC",
        "ON CONFLICT (k) DO UPDATE SET v = EXCLUDED.v, k = EXCLUDED.k",
    ] {
        assert_mentions(&statement, clause);
    }
}
