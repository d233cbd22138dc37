//! Fuzzes grant patterns by comparing the policy engine with a naive reference matcher.
//!
//! The input has four lines: pattern, client id, name and filter. Both matchers must agree on the
//! name. A filter that the pattern covers must match only names that the pattern matches, and a
//! disjoint filter must match none of them.

#![no_main]

use libfuzzer_sys::fuzz_target;
use security::{
    AccessPolicy, Action, FilterCoverage, Grant, Identity, Pattern, ResourceKind, Symbol, User,
};

/// One token of a pattern.
#[derive(Clone, Copy)]
enum Token<'a> {
    Letter(u8),
    /// A separator before a final `**`. It also matches the end of the name.
    Below,
    Run,
    All,
    Id(&'a [u8]),
}

fuzz_target!(|data: &[u8]| {
    let mut lines = data.splitn(4, |byte| *byte == b'\n');
    let mut line = || lines.next().unwrap_or_default();
    let pattern = line();
    let client = line();
    let name = line();
    let filter = line();
    // The reference matcher is slow, so limit the input size.
    if pattern.len() > 64 || name.len() > 64 || filter.len() > 64 || client.len() > 64 {
        return;
    }
    let Ok(text) = std::str::from_utf8(pattern) else { return };
    let Ok(parsed) = text.parse::<Pattern>() else { return };
    assert_eq!(parsed.to_string(), text, "a pattern formats as it was written");
    // Grants for subjects refuse a regular expression, and the reference matcher has none.
    if parsed.regex().is_some() {
        return;
    }
    for (kind, separator) in [(ResourceKind::Subject, b'/'), (ResourceKind::Stream, b'.')] {
        let tokens = tokenize(text, client, separator);
        let access = |effect: &str| {
            let grant = |text: String| text.parse::<Grant>().expect("a grant");
            let mut grants = vec![grant(format!("{effect} consume {} {text}", kind.as_str()))];
            if effect == "deny" {
                grants.push(grant(format!("allow consume {} **", kind.as_str())));
            }
            let mut policy = AccessPolicy::default();
            policy.put_user(User { grants, ..User::new("ada") }).expect("the user is valid");
            policy.permissions(&Identity::builtin("ada"), client)
        };
        let allow = access("allow");
        let deny = access("deny");
        // With an unsafe client id, an allow grant matches nothing and a deny grant matches
        // everything.
        let matched = |name: &[u8]| tokens.as_ref().map(|tokens| matches(tokens, name, separator));
        let allows = |name: &[u8]| {
            (allow.allows(Action::Consume, kind, name), deny.allows(Action::Consume, kind, name))
        };
        let expected = matched(name);
        assert_eq!(
            allows(name),
            (expected == Some(true), expected == Some(false)),
            "{text} {name:?}"
        );
        if kind != ResourceKind::Subject {
            continue;
        }
        let levels: Vec<&[u8]> = filter.split(|byte| *byte == b'/').collect();
        let inner = levels.iter().rev().skip(1).any(|level| *level == b"#");
        if filter.is_empty() || inner || !filter_matches(&levels, name) {
            continue;
        }
        let symbols = symbols(&levels);
        if allow.coverage(Action::Consume, kind, &symbols) != FilterCoverage::None {
            assert_eq!(
                expected,
                Some(true),
                "{text} covers {filter:?} but does not match {name:?}"
            );
        }
        if deny.coverage(Action::Consume, kind, &symbols) == FilterCoverage::Full {
            assert_eq!(
                expected,
                Some(false),
                "{text} is disjoint from {filter:?} but matches {name:?}"
            );
        }
    }
});

/// Tokenizes a pattern. Returns `None` if a variable has an unsafe value.
fn tokenize<'a>(text: &str, client: &'a [u8], separator: u8) -> Option<Vec<Token<'a>>> {
    let mut tokens = Vec::new();
    let mut rest = text;
    let bad = client.is_empty()
        || client.iter().any(|byte| byte.is_ascii_control() || b"/.+#*>".contains(byte));
    while !rest.is_empty() {
        let (token, length) = if rest.starts_with("**") {
            (Token::All, 2)
        } else if rest.starts_with('*') {
            (Token::Run, 1)
        } else if rest.starts_with("${client}") {
            if bad {
                return None;
            }
            (Token::Id(client), 9)
        } else if rest.starts_with("${user}") {
            (Token::Id(b"ada"), 7)
        } else if let Some(escaped) = rest.strip_prefix('\\') {
            let letter = escaped.chars().next().map_or(0, char::len_utf8);
            tokens.extend(escaped.bytes().take(letter).map(Token::Letter));
            rest = &escaped[letter..];
            continue;
        } else if rest.len() == 3 && rest.as_bytes()[0] == separator && rest.ends_with("**") {
            (Token::Below, 1)
        } else {
            (Token::Letter(rest.as_bytes()[0]), 0)
        };
        tokens.push(token);
        if length == 0 {
            let letter = rest.chars().next().map_or(1, char::len_utf8);
            tokens.extend(rest.bytes().take(letter).skip(1).map(Token::Letter));
            rest = &rest[letter..];
        } else {
            rest = &rest[length..];
        }
    }
    Some(tokens)
}

/// Matches a name against the tokens by dynamic programming.
fn matches(tokens: &[Token<'_>], name: &[u8], separator: u8) -> bool {
    let columns = tokens.len() + 1;
    let rows = name.len() + 1;
    let mut reached = vec![false; columns * rows];
    reached[0] = true;
    for at in 0..rows {
        for token in 0..tokens.len() {
            if !reached[at * columns + token] {
                continue;
            }
            let next = name.get(at).copied();
            let mut reach = |at: usize, token: usize| reached[at * columns + token] = true;
            match tokens[token] {
                Token::Letter(letter) if next == Some(letter) => reach(at + 1, token + 1),
                Token::Letter(_) => {}
                Token::Below if next.is_none() => reach(at, tokens.len()),
                Token::Below if next == Some(separator) => reach(at + 1, token + 1),
                Token::Below => {}
                Token::Run | Token::All => {
                    reach(at, token + 1);
                    let all = matches!(tokens[token], Token::All);
                    if next.is_some_and(|letter| all || letter != separator) {
                        reach(at + 1, token);
                    }
                }
                Token::Id(id) if name[at..].starts_with(id) => reach(at + id.len(), token + 1),
                Token::Id(_) => {}
            }
        }
    }
    reached[columns * rows - 1]
}

/// Returns `true` if an MQTT filter matches the name.
fn filter_matches(levels: &[&[u8]], name: &[u8]) -> bool {
    let names: Vec<&[u8]> = name.split(|byte| *byte == b'/').collect();
    let open = levels.last() == Some(&&b"#"[..]);
    let fixed = &levels[..levels.len() - usize::from(open)];
    let same = |(level, name): (&&[u8], &&[u8])| *level == b"+" || level == name;
    (names.len() == fixed.len() || (open && names.len() > fixed.len()))
        && fixed.iter().zip(&names).all(same)
}

fn symbols(levels: &[&[u8]]) -> Vec<Symbol> {
    let mut symbols = Vec::new();
    for (at, level) in levels.iter().enumerate() {
        match *level {
            b"#" if at == 0 => symbols.push(Symbol::Any),
            b"#" => symbols.push(Symbol::Rest),
            level => {
                symbols.extend((at > 0).then_some(Symbol::Byte(b'/')));
                match level {
                    b"+" => symbols.push(Symbol::One),
                    literal => symbols.extend(literal.iter().map(|byte| Symbol::Byte(*byte))),
                }
            }
        }
    }
    symbols
}
