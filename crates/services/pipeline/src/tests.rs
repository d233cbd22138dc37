//! Tests of the processor.

use std::sync::Arc;

use model::filter::Filter;
use model::record::Record;
use model::subject::Subject;
use serde_json::{Value as Json, json};
use service::task::{Input, InputRecord, Start, SubjectTemplate};

use crate::processor::{Output, Processor, State};
use crate::{BatchDefinition, Definition, Plan, WindowDefinition, find_cycle, run_samples};

const NOW_MS: i64 = 1_000_000;

fn subject(text: &str) -> Subject {
    Subject::from_canonical(text.to_owned().into()).unwrap()
}

fn definition(from: &'static str, to: &str) -> Definition {
    Definition {
        source: String::new(),
        name: "test".to_owned(),
        tenant: String::new(),
        input: Input {
            filter: Filter::mqtt(&from.into()).unwrap().into(),
            stream: None,
            start: Start::First,
        },
        to: SubjectTemplate::new(&subject(to)).unwrap(),
        retain: false,
        dead_letter: subject("dead"),
        filter: None,
        select: Vec::new(),
        group_by: None,
        on_change: None,
        repeat_after_ms: None,
        window: None,
        batch: None,
        max_keys: 100,
        max_state_bytes: 64 << 10,
        key_expiry_ms: 100_000,
    }
}

fn plain() -> Definition {
    definition("in/#", "out")
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, source)| ((*name).to_owned(), (*source).to_owned())).collect()
}

fn windowed(size_ms: u64, slide_ms: u64, lateness_ms: u64) -> Definition {
    let window = WindowDefinition {
        size_ms,
        slide_ms,
        time: Some("value.t".to_owned()),
        lateness_ms,
        idle_ms: 5_000,
        drop_late: false,
        aggregates: pairs(&[("n", "count()"), ("sum", "sum(value.v)")]),
    };
    Definition { window: Some(window), ..plain() }
}

fn record(name: &str, arrival_ms: i64, payload: &impl ToString) -> InputRecord {
    let value = Some(payload.to_string().into());
    let record = Record { value, timestamp_ms: arrival_ms, ..Record::default() };
    InputRecord {
        partition: 0,
        epoch: 0,
        offset: 0,
        subject: subject(&format!("in/{name}")),
        record,
    }
}

fn reading(name: &str, arrival_ms: i64, time_ms: i64, value: f64) -> InputRecord {
    record(name, arrival_ms, &json!({ "t": time_ms, "v": value }))
}

/// Returns the results and the reasons of the dead letters.
fn run(definition: Definition, records: Vec<InputRecord>) -> (Vec<Json>, Vec<String>) {
    let plan = Arc::new(Plan::compile(definition).unwrap());
    let all = run_samples(&plan, records, NOW_MS).unwrap().records;
    let results = all.iter().filter(|one| one.error.is_none());
    let results = results.map(|one| serde_json::from_str(&one.payload).unwrap()).collect();
    (results, all.into_iter().filter_map(|one| one.error).collect())
}

fn sums(results: &[Json]) -> Vec<(i64, i64)> {
    let pair = |one: &Json| (one["start"].as_i64().unwrap(), one["sum"].as_i64().unwrap());
    results.iter().map(pair).collect()
}

#[test]
fn filter_and_select_treat_integers_and_fractions_alike() {
    let definition = Definition {
        filter: Some("value.v > 20 && math.abs(value.v) != 30".to_owned()),
        select: pairs(&[("id", "tokens[1]"), ("f", "value.v * 2.0")]),
        ..plain()
    };
    let payloads = [json!(20), json!(21), json!(21.25), json!(30)];
    let records = payloads.iter().map(|v| record("a", 1, &json!({ "v": v }))).collect();
    let expected = vec![json!({"id": "a", "f": 42}), json!({"id": "a", "f": 42.5})];
    assert_eq!(run(definition, records), (expected, Vec::new()));
}

#[test]
fn unusable_records_are_rejected_with_the_reason() {
    let definition = Definition { filter: Some("value.v > 1".to_owned()), ..plain() };
    let (results, errors) = run(definition, vec![record("a", 1, &"{"), record("a", 1, &"{}")]);
    assert!(results.is_empty());
    assert!(errors[0].starts_with("the payload is not JSON"), "{errors:?}");
    assert_eq!(errors[1], "failed to evaluate value.v > 1: No such key: v");
}

#[test]
fn on_change_suppresses_repeats_per_group_until_repeat_after() {
    let definition =
        Definition { on_change: Some("value.v".to_owned()), repeat_after_ms: Some(100), ..plain() };
    let input = [("a", 1, 1.0), ("b", 2, 1.0), ("a", 3, 1.0), ("a", 4, 2.0), ("a", 104, 2.0)];
    let records = input.iter().map(|(name, ms, v)| reading(name, *ms, *ms, *v)).collect();
    let times: Vec<Json> = run(definition, records).0.iter().map(|one| one["t"].clone()).collect();
    assert_eq!(times, [1, 2, 4, 104]);
}

#[test]
fn batch_closes_by_size_and_by_timeout() {
    let definition =
        Definition { batch: Some(BatchDefinition { size: 2, timeout_ms: 100 }), ..plain() };
    let records = [1, 2, 3, 103].iter().map(|ms| record("a", *ms, ms)).collect();
    assert_eq!(run(definition, records).0, [json!([1, 2]), json!([3]), json!([103])]);
}

#[test]
fn tumbling_window_computes_every_aggregate() {
    let mut definition = windowed(1_000, 1_000, 0);
    let names = ["min", "max", "mean", "last"];
    let more = names.map(|name| (name.to_owned(), format!("{name}(value.v)")));
    definition.window.as_mut().unwrap().aggregates.extend(more);
    let records = vec![reading("a", 1, 1_900, 4.0), reading("a", 1, 1_100, 1.0)];
    let expected = json!({
        "group": "in/a", "start": 1000, "end": 2000,
        "n": 2, "sum": 5, "min": 1, "max": 4, "mean": 2.5, "last": 4,
    });
    assert_eq!(run(definition, records).0, [expected]);
}

#[test]
fn sliding_windows_overlap_and_skip_empty_ones() {
    let input = [(1_000, 1.0), (1_500, 2.0), (9_000, 4.0)];
    let records = input.iter().map(|(time, v)| reading("a", 1, *time, *v)).collect();
    let results = run(windowed(1_000, 500, 0), records).0;
    assert_eq!(sums(&results), [(500, 1), (1_000, 3), (1_500, 2), (8_500, 4), (9_000, 4)]);
}

#[test]
fn late_record_is_rejected_only_after_the_lateness_of_its_own_group() {
    let input = [("a", 500), ("a", 1_199), ("a", 900), ("a", 1_200), ("a", 901), ("b", 10)];
    let records = input.iter().map(|(name, time)| reading(name, 1, *time, 1.0)).collect();
    let (results, errors) = run(windowed(1_000, 1_000, 200), records);
    assert_eq!(sums(&results), [(0, 2), (1_000, 2), (0, 1)]);
    assert_eq!(errors, ["the record is late: the window of time 901 is closed"]);
}

#[test]
fn idle_group_closes_after_the_window_end_and_the_timeout() {
    let records = |arrival_ms| vec![reading("a", 1, 0, 1.0), reading("a", arrival_ms, 5, 1.0)];
    let definition = || windowed(60_000, 60_000, 0);
    assert_eq!(sums(&run(definition(), records(65_000)).0), [(0, 2)]);
    let (results, errors) = run(definition(), records(65_001));
    assert_eq!((sums(&results), errors.len()), (vec![(0, 1)], 1));
}

#[test]
fn future_event_time_does_not_make_other_records_late() {
    let records = vec![reading("a", 1, NOW_MS * 2, 1.0), reading("a", 1, 5, 2.0)];
    let (results, errors) = run(windowed(1_000, 1_000, 0), records);
    assert_eq!((sums(&results), errors.len()), (vec![(0, 2)], 1));
}

#[test]
fn key_limit_rejects_new_groups_until_old_ones_expire() {
    let definition = Definition { on_change: Some("value".to_owned()), max_keys: 1, ..plain() };
    let records = vec![record("a", 1, &1), record("b", 2, &2), record("b", 100_001, &3)];
    let (results, errors) = run(definition, records);
    assert_eq!(results, [1, 3]);
    assert_eq!(errors, ["limit of 1 groups reached (max_keys)"]);
}

#[test]
fn state_stays_within_its_limit() {
    let definition = Definition { on_change: Some("payload".to_owned()), ..plain() };
    let mut processor = Processor::new(Plan::compile(definition).unwrap().into(), State::default());
    let mut output = Output::default();
    for length in [1, 4_000] {
        for group in 0..100 {
            processor.push(record(&group.to_string(), 1, &"x".repeat(length)), NOW_MS, &mut output);
        }
    }
    assert!(processor.state_bytes() < 69 << 10);
    assert!(output.rejected.len() > 80);
    assert!(processor.advance(i64::MAX, &mut Output::default()));
    assert_eq!(processor.state_bytes(), 0);
}

#[test]
fn restoring_the_state_after_every_record_changes_no_result() {
    let batch = Some(BatchDefinition { size: 3, timeout_ms: 700 });
    let plan = Arc::new(Plan::compile(Definition { batch, ..windowed(900, 300, 200) }).unwrap());
    let results = |restores: bool| {
        let mut processor = Processor::new(plan.clone(), State::default());
        let mut output = Output::default();
        for step in 0..300_i64 {
            let arrival_ms = step * 50 + step / 100 * 20_000;
            let name = (step * step % 7).to_string();
            let input = reading(&name, arrival_ms, arrival_ms + step * 37 % 900, step as f64 / 7.0);
            assert!(processor.advance(arrival_ms, &mut output));
            processor.push(input, NOW_MS, &mut output);
            if restores {
                let (bytes, stored) =
                    (processor.state_bytes(), json!(processor.state()).to_string());
                processor = Processor::new(plan.clone(), serde_json::from_str(&stored).unwrap());
                assert_eq!(processor.state_bytes(), bytes);
            }
        }
        output.records
    };
    assert!(results(false).len() > 20);
    assert_eq!(results(true), results(false));
}

#[test]
fn expression_cannot_grow_its_values_without_limit() {
    let sources = [
        format!("[payload]{}.size() > 0", ".map(x, x + x)".repeat(24)),
        format!("[1]{}.size() > 0", ".map(x, [x, x])".repeat(24)),
        format!("[1]{}.size() > 0 || true", ".map(x, {1: x, 2: x})".repeat(24)),
    ];
    // The frames of an interpreter without optimizations are large.
    let thread = std::thread::Builder::new().stack_size(crate::STACK_BYTES).spawn(move || {
        for source in sources {
            let definition = Definition { filter: Some(source.clone()), ..plain() };
            let reasons = run(definition, vec![record("a", 1, &json!("text"))]).1;
            assert!(reasons[0].contains("steps"), "{source}: {reasons:?}");
        }
    });
    thread.unwrap().join().unwrap();
}

#[test]
fn macro_cannot_repeat_large_values_for_each_item_of_a_long_list() {
    let outcome = |source: &str, length: usize| {
        let payload = json!({ "a": vec![1; length], "limit": 0 });
        run(
            Definition { filter: Some(source.to_owned()), ..plain() },
            vec![record("a", 1, &payload)],
        )
    };
    assert_eq!(outcome("value.a.all(x, x > value.limit && x >= value.a[0])", 2_000).0.len(), 1);
    for source in ["value.a.all(x, x in value.a)", "value.a.map(x, value).all(x, true)"] {
        assert_eq!(outcome(source, 20).0.len(), 1);
        assert!(outcome(source, 2_000).1[0].contains("use shorter lists"), "{source}");
    }
}

#[test]
fn invalid_definitions_name_their_key() {
    let filter = |source: &str| Definition { filter: Some(source.to_owned()), ..plain() };
    let cases = [
        ("filter", filter("value.v >")),
        ("filter", filter("temp > 3")),
        ("filter", filter("value.a.all(x, value.a.all(y, x == y))")),
        ("filter", filter("[value].map(math, [math, math]).size() > 0")),
        ("slide", windowed(1_000, 300, 0)),
        ("window", windowed(1_000, 1, 0)),
        ("to", definition("in/#", "{subject}/copy")),
        ("group_by", Definition { group_by: Some("key".to_owned()), ..plain() }),
    ];
    for (key, definition) in cases {
        assert_eq!(Plan::compile(definition).unwrap_err().key, key);
    }
    assert!(Plan::compile(filter("has(value.a) && value.a.exists(x, type(x) == double)")).is_ok());
}

#[test]
fn cycle_through_another_pipeline_is_found() {
    let plan = |from, to| Arc::new(Plan::compile(definition(from, to)).unwrap());
    assert_eq!(find_cycle(&[plan("a/+", "b/{subject}"), plan("b/#", "c")]), None);
    assert_eq!(find_cycle(&[plan("a/+", "b/{subject}"), plan("b/#", "a/x")]), Some(0));
}
