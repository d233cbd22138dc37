//! Tests of the grammar, the logic and the limits.

use super::*;

fn evaluate(text: &str) -> Evaluation {
    let fields = [
        ("n", Value::Integer(8)),
        ("weight", Value::Float(1.1_f32.into())),
        ("rush", Value::Boolean(true)),
        ("name", Value::Text("größe_1's".to_owned())),
        ("digits", Value::Text("8".to_owned())),
        ("x-header", Value::Untyped("8".to_owned())),
        ("long", Value::Text("a".repeat(120_000))),
    ];
    let fields = fields.map(|(name, value)| (name.to_owned(), value)).into();
    Selector::parse(text).expect(text).evaluate(&fields)
}

/// Checks conditions that are separated by semicolons. An unknown one has no true negation either.
#[track_caller]
fn assert_all(expected: Option<bool>, conditions: &str) {
    for text in conditions.split(';') {
        assert_eq!(evaluate(text).is_match, expected == Some(true), "{text}");
        assert_eq!(evaluate(&format!("NOT ({text})")).is_match, expected == Some(false), "{text}");
    }
}

#[test]
fn literals_have_the_syntax_of_java() {
    assert_all(Some(true), "n = 8L; n = 010; n = 0xE-6; n = 8.; n = .8E1; n = 80e-1d; n = +8");
    assert_all(Some(true), "weight = 1.1F; name = 'größe_1''s'; rush = true; rush; 0.5 > 0");
    assert_all(Some(false), "weight = 1.1; 9007199254740993 = 9007199254740992");
}

#[test]
fn operators_follow_their_precedence() {
    assert_all(Some(true), "2 + 3 * 2 = n; (1 + 3) * 2 = n; n - 2 - 1 = 5; n / 3 = 2; -n < -7.5");
    assert_all(Some(true), "n / 16.0 = 0.5; TRUE OR TRUE AND FALSE; not n = 1 and n <> 2");
    assert_all(Some(true), "n BETWEEN 4 + 4 AND 9 AND rush; n NOT BETWEEN 1 AND 7; n IN (-1, 8.0)");
}

#[test]
fn missing_field_is_unknown() {
    assert_all(
        None,
        "a = 1; a + 1 > 0; a IN ('x'); a NOT LIKE '%'; a; N = 8; a AND rush; n / 0 = 1",
    );
    assert_all(Some(true), "a IS NULL; n IS NOT NULL; a OR rush");
    assert_all(Some(false), "a AND FALSE");
}

#[test]
fn only_an_untyped_field_is_converted() {
    assert_all(Some(false), "digits = 8; digits <> 8; n = '8'; n LIKE '8'; rush = 'true'");
    assert_all(Some(true), r#""x-header" = 8; "x-header" = '8'; "x-header" * 2 = 16"#);
}

#[test]
fn pattern_covers_the_whole_text() {
    assert_all(Some(true), "name LIKE 'gr__e%'; name LIKE '%e!_1%s' ESCAPE '!'; 'aab' LIKE '%ab'");
    assert_all(Some(true), "'' LIKE '%%'; long LIKE '%a' ; 'a%' LIKE '_\\%' ESCAPE '\\'");
    assert_all(
        Some(false),
        "name LIKE 'gr'; name LIKE '%1'; 'ab' LIKE 'a!_' ESCAPE '!'; '' LIKE '_'",
    );
}

#[test]
fn expensive_evaluation_stops_without_a_match() {
    let evaluation = evaluate(&format!("rush OR long LIKE '%{}b'", "a".repeat(50_000)));
    assert_eq!(evaluation, Evaluation { is_match: false, steps: STEPS_MAX + 1 });
}

#[test]
fn invalid_selector_is_refused() {
    let texts = "; 1; 'a'; a + 1; a =; a == 1; a = 'b; a = 1 b; f(a); a IN (); a IN (b); a NOT; \
                 a = NULL; 'a' + 1 = 2; a AND 1; a LIKE b; a LIKE '!' ESCAPE '!'; a.b = 1; 1x = 1";
    for text in texts.split(';') {
        assert!(Selector::parse(text).is_err(), "{text}");
    }
}

#[test]
fn deep_or_long_selector_is_refused() {
    for repeated in
        ["(", "NOT (", "-", "a IN (", "a IN ((", "a = (", "a + a + a + ", "a OR a OR a OR "]
    {
        for count in [100, 5_000] {
            assert!(Selector::parse(&(repeated.repeat(count) + "a = 1")).is_err(), "{repeated}");
        }
    }
    assert!(evaluate(&("1 + ".repeat(255) + "1 = 256")).is_match);
}

#[test]
fn correlation_ids_are_listed_only_if_every_match_has_one() {
    let count = |text: &str| {
        let selector = Selector::parse(&text.replace('#', CORRELATION_ID)).expect(text);
        selector.correlation_ids().map(|ids| ids.len())
    };
    assert_eq!(count("n = 1 AND 'a' = #"), Some(1));
    assert_eq!(count("# IN ('a', 'b') OR (# = 'c' AND rush)"), Some(3));
    for text in ["# = 'a' OR n = 'b'", "NOT # = 'a'", "# <> 'a'", "# IN ('a', 1)"] {
        assert_eq!(count(text), None, "{text}");
    }

    let requests: Vec<_> = (0..1_000).map(|id| format!("#='Camel-{id:032}'")).collect();
    assert_eq!(count(&requests.join(" OR ")), Some(1_000));
}
