//! Tests of the parsing and matching of patterns.

use proptest::prelude::*;

use super::*;

fn glob(text: &str) -> Glob {
    let pattern: Pattern = text.parse().expect(text);
    pattern.bind(b"ada", b"pump-7", b'/').expect("ids of one token")
}

fn matches(text: &str, name: &str) -> bool {
    glob(text).matches(name.as_bytes())
}

/// Converts an MQTT filter to symbols.
fn symbols(filter: &str) -> Vec<Symbol> {
    let mut out = Vec::new();
    for (at, token) in filter.split('/').enumerate() {
        match token {
            "#" if at == 0 => out.push(Symbol::Any),
            "#" => out.push(Symbol::Rest),
            token => {
                if at > 0 {
                    out.push(Symbol::Byte(b'/'));
                }
                match token {
                    "+" => out.push(Symbol::One),
                    token => out.extend(token.bytes().map(Symbol::Byte)),
                }
            }
        }
    }
    out
}

#[test]
fn stars_stop_at_separators_and_double_stars_do_not() {
    assert!(matches("a/*/c", "a/b/c"));
    assert!(matches("a/*/c", "a//c"));
    assert!(!matches("a/*/c", "a/b/b/c"));
    assert!(matches("a/**", "a/b/c"));
    assert!(matches("a/**", "a"), "the parent also matches");
    assert!(!matches("a/**", "ab"));
    assert!(matches("a**", "ab/c"));
    assert!(matches("**/c", "a/b/c"));
    assert!(matches("dev-*", "dev-7") && !matches("dev-*", "dev-7/x"));
}

#[test]
fn variables_are_literal_text_of_one_token() {
    assert!(matches("u/${user}/**", "u/ada/x") && !matches("u/${user}/**", "u/bob/x"));
    assert!(matches("c/${client}", "c/pump-7"));
    let pattern: Pattern = "c/${client}/**".parse().expect("valid");
    for id in ["#", "+", "a/b", "*", ">", "a.b", "", "a\u{1}", "a#"] {
        assert!(
            pattern.bind(b"ada", id.as_bytes(), b'/').is_none(),
            "{id:?} must not widen the pattern"
        );
    }
}

#[test]
fn long_value_is_not_substituted() {
    let pattern: Pattern = "c/${client}".parse().expect("valid");
    assert!(pattern.bind(b"", &[b'a'; VALUE_BYTES_MAX], b'/').is_some());
    assert!(pattern.bind(b"", &[b'a'; VALUE_BYTES_MAX + 1], b'/').is_none());
}

#[test]
fn steps_grow_with_the_ways_to_match() {
    let steps = |text: &str| text.parse::<Pattern>().expect(text).steps(b'/');
    assert_eq!(["a/b", "a/**", "a**", "${user}/**"].map(steps), [0; 4]);
    assert_eq!(["a/*/b/*", "dev-*/**", "*/${client}"].map(steps), [1; 3]);
    assert_eq!(["*-events", "**/status"].map(steps), [8; 2]);
    for slow in ["*a".repeat(50), format!("**{}b", "a".repeat(100)), "*${client}b".to_owned()] {
        assert!(steps(&slow) > 256, "{slow}");
    }
}

#[test]
fn pattern_errors_show_the_correct_syntax() {
    let error = |text: &str| text.parse::<Pattern>().expect_err(text).to_string();
    assert!(error("a/+/b").contains("* (one level)"));
    assert!(error("a/#").contains("**"));
    assert!(error("").contains("must not be empty"));
    assert!(error("${tenant}").contains("${user} or ${client}"));
    assert!(error("a\\").contains("ends with a backslash"));
    assert!(error("a***").contains("use * or **"));
    assert!("a\\*b".parse::<Pattern>().is_ok());
    assert!(glob("a\\*b").matches(b"a*b") && !glob("a\\*b").matches(b"axb"));
}

#[test]
fn filters_are_covered_as_sets() {
    let covers = |text: &str, filter: &str| glob(text).covers(&symbols(filter));
    assert!(covers("a/**", "a/#") && covers("a/**", "a/+/c") && covers("**", "#"));
    assert!(covers("a/*/c", "a/+/c") && !covers("a/*/c", "a/#"));
    assert!(!covers("a/dev*", "a/+"), "a filter wildcard matches more than the prefix");
    assert!(!covers("a/b", "a/+") && !covers("a/**", "#") && !covers("a/**", "+/b"));
    assert!(covers("a/*", "a/+") && !covers("a/*", "a/+/+"));
}

#[test]
fn expression_covers_only_the_prefixes_whose_names_it_matches() {
    let covers = |regex: &str, prefix: &str| {
        let names: Vec<_> = prefix.bytes().map(Symbol::Byte).chain([Symbol::Any]).collect();
        glob(&format!("${{regex:{regex}}}")).covers(&names)
    };

    for (regex, prefix) in [(".*", ""), ("^app", "app-"), ("^app.*$", "app"), ("^(a|b)-", "b-")] {
        assert!(covers(regex, prefix), "{regex} {prefix}");
    }
    for (regex, prefix) in [("^app", ""), ("^app$", "app"), (r"^a\.*$", "a"), ("^(?!ab)", "a")] {
        assert!(!covers(regex, prefix), "{regex} {prefix}");
    }
}

#[test]
fn overlaps_are_found() {
    let overlaps = |text: &str, filter: &str| glob(text).overlaps(&symbols(filter));
    assert!(overlaps("a/secret", "a/#") && overlaps("a/secret", "+/+") && overlaps("**", "x"));
    assert!(!overlaps("a/secret", "b/#") && !overlaps("a/secret", "a/+/x"));
}

/// A naive reference matcher that tries every split.
fn oracle(pattern: &[char], name: &[u8]) -> bool {
    match pattern {
        [] => name.is_empty(),
        ['/', '*', '*'] => name.is_empty() || name[0] == b'/',
        ['*', '*', rest @ ..] => (0..=name.len()).any(|n| oracle(rest, &name[n..])),
        ['*', rest @ ..] => (0..=name.len())
            .take_while(|n| !name[..*n].contains(&b'/'))
            .any(|n| oracle(rest, &name[n..])),
        [letter, rest @ ..] => name.first() == Some(&(*letter as u8)) && oracle(rest, &name[1..]),
    }
}

proptest! {
    #[test]
    fn glob_agrees_with_reference_matcher(
        pattern in "[ab/*]{1,8}", names in proptest::collection::vec("[ab/]{0,8}", 20)
    ) {
        prop_assume!(!pattern.contains("***"));
        let letters: Vec<char> = pattern.chars().collect();
        for name in names {
            let expected = oracle(&letters, name.as_bytes());
            prop_assert_eq!(matches(&pattern, &name), expected, "{} {}", pattern, name);
            // Only long names and filters reach the NFA.
            let literal: Vec<_> = name.bytes().map(Symbol::Byte).collect();
            prop_assert_eq!(glob(&pattern).covers(&literal), expected, "{} {}", pattern, name);
            prop_assert_eq!(glob(&pattern).overlaps(&literal), expected, "{} {}", pattern, name);
        }
    }

    #[test]
    fn steps_bound_the_visited_states(pattern in "[ab/*]{1,12}", name in "[ab/]{200}") {
        prop_assume!(!pattern.contains("***"));
        let glob = glob(&pattern);
        let visits = std::cell::Cell::new(0);
        simulate(&glob.atoms, b'/', name.bytes().map(Symbol::Byte), |next, at, symbol| {
            visits.set(visits.get() + 1);
            if let Symbol::Byte(byte) = symbol {
                next.consume(at, byte);
            }
        });
        prop_assert!(visits.get() <= glob.steps * name.len() + 2 * glob.atoms.len() + 1);
    }

    #[test]
    fn covers_and_overlaps_are_consistent_with_matches(
        pattern in "[ab/*]{1,8}",
        filter in "([ab]{1,2}|\\+)(/([ab]{1,2}|\\+)){0,2}(/#)?",
        tokens in proptest::collection::vec("[ab]{0,2}", 6),
        more in 0_usize..3,
    ) {
        prop_assume!(!pattern.contains("***"));
        let mut spare = tokens.iter();
        let mut name: Vec<String> = Vec::new();
        for token in filter.split('/') {
            match token {
                "+" => name.extend(spare.next().cloned()),
                "#" => name.extend(spare.by_ref().take(more).cloned()),
                token => name.push(token.to_owned()),
            }
        }
        let name = name.join("/");
        let glob = glob(&pattern);
        let filter = symbols(&filter);
        if glob.covers(&filter) {
            prop_assert!(glob.matches(name.as_bytes()), "{name}");
        }
        if glob.matches(name.as_bytes()) {
            prop_assert!(glob.overlaps(&filter), "{name}");
        }
    }
}
