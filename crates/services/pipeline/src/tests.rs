//! Tests of the processor.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::filter::Filter;
use model::record::Record;
use model::subject::Subject;
use security::TenantName;
use serde_json::{Value as Json, json};
use service::task::{Input, InputRecord, Stage, Start, SubjectTemplate};

use crate::failed_items::FailedItems;
use crate::processor::{Output, Processor};
use crate::state::InputClock;
use crate::window::Accumulator;
use crate::{
    BatchDefinition, Definition, Plan, Sample, SilenceDefinition, WindowDefinition, find_cycle,
    run_samples,
};

const NOW_MS: i64 = 1_000_000;

fn subject(text: &str) -> Subject {
    Subject::from_canonical(text.to_owned().into()).unwrap()
}

fn definition(from: &'static str, to: &str) -> Definition {
    Definition {
        source: String::new(),
        name: "test".to_owned(),
        tenant: TenantName::DEFAULT,
        input: Input {
            filter: Filter::mqtt(&from.into()).unwrap().into(),
            stream: None,
            start: Start::First,
            only_with_sender: false,
        },
        to: SubjectTemplate::new(&subject(to)).unwrap(),
        retain: false,
        dead_letter: subject("dead"),
        for_each: None,
        text: None,
        filter: None,
        select: Vec::new(),
        group_by: None,
        on_change: None,
        repeat_after_ms: None,
        window: None,
        silence: None,
        batch: None,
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
        time_unit_ns: Some(1_000_000),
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
    let samples = records.into_iter().map(|input| Sample { input, decoded: None }).collect();
    let all = run_samples(&plan, samples, NOW_MS).unwrap().report.records;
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
fn idle_group_is_forgotten_after_key_expiry() {
    let definition = Definition { on_change: Some("value".to_owned()), ..plain() };
    let records = vec![record("a", 1, &1), record("a", 2, &1), record("a", 200_001, &1)];
    assert_eq!(run(definition, records).0, [1, 1]);
}

#[test]
fn state_stays_within_its_limit() {
    let definition = Definition { on_change: Some("payload".to_owned()), ..plain() };
    let mut processor =
        Processor::new(Plan::compile(definition).unwrap().into(), InputClock::default(), None);
    let mut output = Output::default();
    for length in [1, 4_000] {
        for group in 0..100 {
            processor.push(
                record(&group.to_string(), 1, &"x".repeat(length)),
                None,
                None,
                NOW_MS,
                &mut output,
            );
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
        let mut processor = Processor::new(plan.clone(), InputClock::default(), None);
        let mut output = Output::default();
        let mut stored = BTreeMap::new();
        for step in 0..300_i64 {
            let arrival_ms = step * 50 + step / 100 * 20_000;
            let name = (step * step % 7).to_string();
            let input = reading(&name, arrival_ms, arrival_ms + step * 37 % 900, step as f64 / 7.0);
            assert!(processor.advance(arrival_ms, &mut output));
            processor.push(input, None, None, NOW_MS, &mut output);
            if restores {
                let bytes = processor.state_bytes();
                let (clock, entries) = processor.take_changes().unwrap();
                stored.extend(entries);
                processor = Processor::new(plan.clone(), clock, None);
                for (name, value) in &stored {
                    if let Some(value) = value {
                        processor.restore(name, value).unwrap();
                    }
                }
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

#[test]
fn reading_changes_only_the_entry_of_its_group() {
    let plan = Arc::new(Plan::compile(windowed(1_000, 1_000, 0)).unwrap());
    let mut processor = Processor::new(plan, InputClock::default(), None);
    for name in ["a", "b", "a"] {
        processor.push(reading(name, 1, 1, 1.0), None, None, NOW_MS, &mut Output::default());
        let names =
            Vec::from_iter(processor.take_changes().unwrap().1.into_iter().map(|one| one.0));
        assert_eq!(names, [format!("gin/{name}")]);
    }
}

fn selecting(source: &str) -> Definition {
    Definition { select: pairs(&[("x", source)]), ..plain() }
}

#[test]
fn functions_and_operators_compute_their_results() {
    let cases = [
        (
            "[value.t * 9 / 5 + 32, 1 - value.t, value.t % 3, 7 / 2, 1u + 1]",
            json!([68, -19, 2, 3, 2]),
        ),
        ("[1, 2].map(n, n * 0.5) + ['a' + 'b']", json!([0.5, 1, "ab"])),
        ("subject.upperAscii().replace('A', 'b').split('/').join('-')", json!("IN-b")),
        ("'%.1f'.format([math.greatest(value.t, 3)])", json!("20.0")),
        (
            "[subject.matches('^in/'), regex.extract(subject, '/(.)'), regex.extract('', 'x')]",
            json!([true, "a", null]),
        ),
        ("regex.replace('a1b22c', '([0-9]+)', '<$1>')", json!("a<1>b<22>c")),
        (
            "[base64.decode('//4=').intBE(0, 2), hex.decode('00fffe').uintLE(1, 2)]",
            json!([-2, 65_279]),
        ),
        (
            "[hex.toInt('0x1F'), hex.decode('3dcccccd').floatBE(0, 4), raw.uintBE(0, 1)]",
            json!([31, 0.1, 123]),
        ),
        ("unixMillis('1970-01-01T01:00:01.5+01:00')", json!(1_500)),
        ("[value.?absent.orValue(1), value.?t, value.?t.optMap(t, t + 1)]", json!([1, 20, 21])),
        (
            "{'t': value.?t, 'a': value.?absent, 'n': value.?none, 'e': {}}",
            json!({ "t": 20, "n": null, "e": {} }),
        ),
        ("value.none", Json::Null),
        ("value.?absent.orValue(null)", Json::Null),
        ("value.none.field", Json::Null),
        ("2 * value.none", Json::Null),
        ("value.none.map(x, x)", Json::Null),
        ("value.none ? 1 : 0", Json::Null),
        ("[value].map(key, key.t)", json!([20])),
    ];
    for (source, expected) in cases {
        let records = vec![record("a", 1, &json!({ "t": 20, "none": null }))];
        assert_eq!(
            run(selecting(source), records),
            (vec![json!({ "x": expected })], Vec::new()),
            "{source}"
        );
    }
}

#[test]
fn select_omits_a_field_whose_value_is_missing() {
    for source in [
        "value.absent.field",
        "value.?absent",
        "2 * value.absent",
        "tokens[5]",
        "{'a': value.?absent}",
    ] {
        let definition = Definition { select: pairs(&[("*", "value"), ("x", source)]), ..plain() };
        let records = vec![record("a", 1, &json!({ "t": 20, "x": 1 }))];
        assert_eq!(run(definition, records), (vec![json!({ "t": 20 })], Vec::new()), "{source}");
    }
}

#[test]
fn test_names_only_the_fields_that_no_sample_fills() {
    let select = pairs(&[("a", "value.a"), ("b", "value.b"), ("temp", "value.tmp")]);
    let plan = Arc::new(Plan::compile(Definition { select, ..plain() }).unwrap());
    let payloads = [json!({ "a": 1, "temp": 2 }), json!({ "b": null })];
    let samples = payloads.map(|json| Sample { input: record("a", 1, &json), decoded: None });

    let notes = run_samples(&plan, samples.into(), NOW_MS).unwrap().report.unchecked;
    assert_eq!(notes, ["No message has a value for these fields, so check their paths: temp."]);
}

#[test]
fn wrong_calls_are_refused_with_the_definition() {
    let cases = [
        ("math.bitAnd(value.flags, 4)", "convert it with int()"),
        ("round(value.t)", "unknown function round"),
        ("value.a.map(x, x.toUpper())", "unknown method toUpper"),
        ("math.pow(value.t, 2)", "unknown function math.pow"),
        ("payload.replace('a')", "arguments of replace"),
        ("payload.startsWith(1)", "arguments of startsWith"),
        ("payload.matches('(')", "invalid regular expression"),
        ("payload.matches('(a{100}){100}')", "invalid regular expression"),
        ("parseTime(payload, '%F', 'Berlin')", "time zone"),
        ("payload.temp", "use value.temp"),
        ("tokens[1] * 2", "not a number"),
        ("payload.intBE(0, 2)", "use raw"),
        ("raw.intBE(0, 16)", "1 to 8 bytes"),
        ("parseTime(payload, 'yyyy-MM-dd', 'UTC')", "%Y"),
        ("item.a", "`item`"),
    ];
    for (source, expected) in cases {
        let error = Plan::compile(selecting(source)).unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
}

#[test]
fn functions_cannot_multiply_the_size_of_a_payload() {
    let sources = [
        "payload.replace('', payload)",
        "optional.of(payload).optMap(p, p.replace('a', p))",
        "payload.substring(0, 50000).split('').join(payload)",
        "payload.indexOf(payload.substring(100000) + 'b')",
        "payload.matches('a{500}b')",
        "regex.replace(payload, 'a', payload)",
    ];
    for source in sources {
        let reasons = run(selecting(source), vec![record("a", 1, &"a".repeat(200_000))]).1;
        assert!(reasons[0].contains("steps"), "{reasons:?}");
    }
}

#[test]
fn failed_item_gives_one_dead_letter_and_keeps_the_other_results() {
    let for_each = Some("value".to_owned());
    let filter = Some("item.v > 1".to_owned());
    let items = json!([{ "v": 1 }, { "v": 2 }, {}, {}, { "v": 3 }]);
    let (results, errors) =
        run(Definition { for_each, filter, ..plain() }, vec![record("a", 1, &items)]);
    assert_eq!(results, [json!({ "v": 2 }), json!({ "v": 3 })]);
    assert!(errors.len() == 1 && errors[0].starts_with("failed items 2-3: "), "{errors:?}");
}

fn processor(definition: Definition) -> Processor {
    Processor::new(Plan::compile(definition).unwrap().into(), InputClock::default(), None)
}

#[test]
fn replay_takes_only_the_failed_items() {
    let each = || Definition { for_each: Some("value".to_owned()), ..plain() };
    let input = || record("a", 1, &json!([0, true, 2, 3, true]));
    let errors = run(Definition { filter: Some("item".to_owned()), ..each() }, vec![input()]).1;
    let items = FailedItems::parse(&errors[0]);
    let mut output = Output::default();
    processor(each()).push(input(), None, items.as_ref(), NOW_MS, &mut output);
    assert_eq!(Vec::from_iter(output.records.iter().map(|one| one.1.payload())), ["0", "2", "3"]);
}

#[test]
fn later_certificate_invalidates_aliases_unless_the_input_has_the_births() {
    let cases = [("spBv1.0/g/NDATA/#", 1, 0), ("spBv1.0/g/NDATA/#", 3, 1), ("spBv1.0/#", 3, 0)];
    for (from, certificate_ms, letters) in cases {
        let text = Some("sparkplug.values".to_owned());
        let mut processor = processor(Definition { text, ..definition(from, "out") });
        let birth = subject("spBv1.0/g/NBIRTH/n");
        let mut output = Output::default();
        // The metric T has the alias 1 and the type Int32.
        let declaration = record("a", 1, &"\x12\x07\x0a\x01T\x10\x01\x20\x03").record;
        processor.remember_birth(&birth, &declaration).unwrap();
        processor.forget_stale_aliases(&birth, certificate_ms);
        let mut data = record("a", 2, &"\x12\x04\x10\x01\x50\x07");
        data.subject = subject("spBv1.0/g/NDATA/n");
        processor.push(data, None, None, NOW_MS, &mut output);
        assert_eq!(output.rejected.len(), letters, "{from}");
    }
}

fn watching(groups: &[&str]) -> Definition {
    let groups = groups.iter().copied().map(str::to_owned).collect();
    let silence = SilenceDefinition { after_ms: 100, groups, raises_alarm: false };
    Definition { silence: Some(silence), ..plain() }
}

#[test]
fn silence_is_reported_once_and_ends_with_the_next_record() {
    let records = [1, 100, 900].iter().map(|ms| record("a", *ms, &"not JSON")).collect();
    let expected = [("silent", 100), ("active", 100), ("silent", 900)]
        .map(|(state, since)| json!({"group": "in/a", "state": state, "silent_since": since}));
    assert_eq!(run(watching(&[]), records).0, expected);
}

#[test]
fn silence_survives_a_restart_but_the_downtime_makes_no_group_silent() {
    let plan = Arc::new(Plan::compile(watching(&["in/never", "in/alive"])).unwrap());
    let mut output = Output::default();
    let mut first = Processor::new(plan.clone(), InputClock::default(), None);
    first.watch_silence(0).unwrap();
    first.push(record("other", 0, &1), None, None, 0, &mut output);
    first.advance(90, &mut output);
    first.push(record("alive", 90, &1), None, None, 90, &mut output);
    first.advance(150, &mut output);

    let (clock, entries) = first.take_changes().unwrap();
    let mut second = Processor::new(plan, clock, None);
    for (name, value) in entries {
        second.restore(&name, &value.unwrap()).unwrap();
    }
    second.watch_silence(5_000).unwrap();
    second.advance(5_099, &mut output);
    assert_eq!(Vec::from_iter(second.silent_groups()), ["in/never"]);
    second.advance(5_100, &mut output);
    assert_eq!(Vec::from_iter(second.silent_groups()), ["in/alive", "in/never"]);
    assert_eq!(output.records.len(), 2);
}

#[test]
fn start_and_end_of_a_silence_need_a_commit_even_without_output() {
    let mut definition = watching(&["in/a"]);
    definition.silence.as_mut().unwrap().raises_alarm = true;
    let plan = Arc::new(Plan::compile(definition).unwrap());
    let mut output = Output::default();
    let mut processor = Processor::new(plan, InputClock::default(), None);
    processor.watch_silence(0).unwrap();
    processor.advance(99, &mut output);
    assert!(!processor.has_silence_changes());

    processor.advance(100, &mut output);
    assert!(processor.has_silence_changes());
    processor.take_changes().unwrap();
    assert!(!processor.has_silence_changes());

    processor.push(record("a", 100, &1), None, None, 100, &mut output);
    assert!(processor.has_silence_changes());
    assert!(output.is_empty());
}

#[test]
fn summary_of_a_reason_quotes_no_value_of_the_record() {
    for (source, cause) in [
        ("value.temp > 1", "No such key: temp"),
        ("{'a': true}[value.word]", "a key is missing"),
        ("value.word / 2.0 > 1", "failed to evaluate"),
        ("int(value.word) > 1", "failed to evaluate"),
        ("value.word < value", "failed to evaluate"),
    ] {
        let definition = Definition { filter: Some(source.to_owned()), ..plain() };
        let mut output = Output::default();
        let input = record("a", 1, &json!({ "word": "sesame" }));
        Processor::new(Plan::compile(definition).unwrap().into(), InputClock::default(), None)
            .push(input, None, None, NOW_MS, &mut output);

        let summary = output.rejected[0].reason.summary();
        assert!(summary.contains(cause) && !summary.contains("sesame"), "{summary}");
    }
}

#[test]
fn filter_reads_the_decoded_payload_and_passes_on_the_original() {
    let definition = Definition { filter: Some("value.v > 1".to_owned()), ..plain() };
    let plan = Arc::new(Plan::compile(definition).unwrap());
    let samples = [Ok(r#"{"v":1}"#), Ok(r#"{"v":2}"#), Err("no schema")].map(|decoded| Sample {
        input: record("a", 1, &"binary"),
        decoded: Some(decoded.map(str::to_owned).map_err(str::to_owned)),
    });

    let records = run_samples(&plan, samples.into(), NOW_MS).unwrap().report.records;
    let found = Vec::from_iter(records.iter().map(|it| (it.payload.as_str(), it.error.as_deref())));
    assert_eq!(found, [("binary", None), ("binary", Some("no schema"))]);
}

#[test]
fn aggregates_skip_absent_values() {
    let mut definition = windowed(20, 10, 0);
    definition.window.as_mut().unwrap().aggregates =
        pairs(&[("mean", "mean(value.?v)"), ("last", "last(value.?v)"), ("no", "min(value.?no)")]);
    let without = |time: i64| record("a", 1, &json!({ "t": time }));
    let with = |time, value| reading("a", 1, time, value);
    let records = vec![without(20), with(21, 1.0), with(22, 2.0), with(30, 9.0), without(31)];

    let (results, errors) = run(definition, records);
    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!(
        results[1],
        json!({ "group": "in/a", "start": 20, "end": 40, "mean": 4, "last": 9 })
    );
}

#[test]
fn aggregates_with_absent_values_are_restored() {
    let stored = serde_json::to_string(&[Accumulator::Absent, Accumulator::SparseSum(1, 2)]);
    let restored: [Accumulator; 2] = serde_json::from_str(&stored.unwrap()).unwrap();
    assert!(matches!(restored, [Accumulator::Absent, Accumulator::SparseSum(1, 2)]));
}

#[test]
fn failed_and_skipped_records_have_their_stages() {
    let filter = Some("value.v > 1".to_owned());
    let on_change = Some("value.c".to_owned());
    let mut processor = processor(Definition { filter, on_change, ..plain() });
    let mut output = Output::default();
    let complete = r#"{"v":2,"c":1}"#;
    for payload in ["online", "{}", r#"{"v":0}"#, r#"{"v":2}"#, complete, complete, complete] {
        processor.push(record("a", 1, &payload), None, None, NOW_MS, &mut output);
    }

    let stages = Vec::from_iter(output.rejected.iter().map(|letter| letter.reason.stage));
    assert_eq!(stages, [Stage::Filter, Stage::Filter, Stage::Transform]);
    assert_eq!((output.filtered, output.unchanged), (1, 2));
}
