//! Fuzzes the selectors of JMS and RocketMQ. The first line is a selector, and the rest is a text field.
//!
//! Nothing may panic, an evaluation must stop at its limit, and a match must have one of the
//! correlation ids that its selector lists.

#![no_main]

use selector::{CORRELATION_ID, STEPS_MAX, Selector, Value};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let input = String::from_utf8_lossy(data);
    let (source, text) = input.split_once('\n').unwrap_or((&input, ""));
    let Ok(selector) = Selector::parse(source) else { return };

    let evaluation = selector.evaluate_with(&|name| match name {
        "b" => Value::Boolean(true),
        "i" => Value::Integer(i128::MIN),
        "f" => Value::Float(f64::NAN),
        "u" => Value::Untyped(text),
        "t" | CORRELATION_ID => Value::Text(text),
        _ => Value::Null,
    });
    assert!(evaluation.steps < 2 * STEPS_MAX);
    if let Some(ids) = selector.correlation_ids() {
        assert!(!evaluation.is_match || ids.contains(text));
    }
});
