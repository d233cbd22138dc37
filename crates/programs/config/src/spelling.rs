//! Parses and formats the subjects and filters that users write in the configuration and the admin API.
//!
//! | Spelling | Recognized by | Examples |
//! |---|---|---|
//! | MQTT | a `/` anywhere | `factory/line1/temp`, `factory/+/temp`, `factory/#` |
//! | NATS | no `/`, but a `.`, or just `*` or `>` | `factory.line1.temp`, `factory.*.temp`, `factory.>` |
//!
//! A mixture such as `factory/>` or `factory.#` is rejected with the correct spelling, so that a
//! wildcard never becomes a literal level.
//!
//! In the MQTT spelling, `%2E`, `%2A` and `%3E` stand for a literal `.`, `*` and `>`. A name that
//! itself contains such a sequence has an additional `25` in it, as in `%252E`. [`escape`] applies
//! these sequences where necessary, so that every name in a response can be passed back.

use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::render;
use model::subject::{Subject, SubjectError};

/// The wildcards of the MQTT spelling, which separates levels with slashes.
const SLASH_WILDCARDS: &[&str] = &["+", "#"];
/// The wildcards of NATS filters and of grants.
const FOREIGN_WILDCARDS: &[&str] = &["*", ">", "**"];
/// The characters that can be escaped, and their codes.
const ESCAPES: [(char, &str); 3] = [('.', "2E"), ('*', "2A"), ('>', "3E")];

/// Parses a filter in either spelling.
///
/// # Errors
///
/// Returns a message that quotes the filter and, for a mixed spelling, suggests the correct one.
pub fn filter(text: &str) -> Result<Filter, String> {
    if !is_dotted(text) {
        reject_foreign_wildcards(text)?;
        return Filter::mqtt(&unescape(text).into()).map_err(|error| invalid_filter(text, error));
    }
    if has_level(text, SLASH_WILDCARDS) || has_level(text, &["**"]) {
        return Err(wrong_spelling(text));
    }
    let filter = Filter::nats(text.as_bytes()).map_err(|error| invalid_filter(text, error))?;
    // A leading wildcard has the same scope in both spellings.
    Ok(filter.with_scope(WildcardScope::Public))
}

/// Parses a filter for a setting that takes only the MQTT spelling. Dots are ordinary characters.
///
/// # Errors
///
/// Returns a message that quotes the filter and, for NATS wildcards, suggests the MQTT spelling.
pub(crate) fn slash_filter(text: &str) -> Result<Filter, String> {
    reject_foreign_wildcards(text)?;
    Filter::mqtt(&Bytes::copy_from_slice(text.as_bytes()))
        .map_err(|error| invalid_filter(text, error))
}

/// Checks that an MQTT topic filter contains no wildcards of NATS or of grants.
///
/// # Errors
///
/// Returns a message with the MQTT spelling of the filter.
pub(crate) fn reject_foreign_wildcards(text: &str) -> Result<(), String> {
    if has_level(text, FOREIGN_WILDCARDS) { Err(wrong_spelling(text)) } else { Ok(()) }
}

/// Parses a subject in either spelling.
///
/// # Errors
///
/// Returns a message that quotes the subject if it is invalid or has a wildcard of either spelling.
pub fn subject(text: &str) -> Result<Subject, String> {
    if has_level(text, FOREIGN_WILDCARDS) || has_level(text, SLASH_WILDCARDS) {
        return Err(format!("invalid subject {text:?}: wildcards are allowed only in filters"));
    }
    let parsed = if is_dotted(text) {
        render::nats::parse(text.as_bytes())
    } else {
        render::mqtt::parse(&unescape(text).into())
    };
    parsed.map_err(|error| format!("invalid subject {text:?}: {error}"))
}

/// Parses a grant. The pattern of subjects is a glob, or a filter with the wildcards of MQTT or NATS,
/// which is converted to the glob for the same subjects.
///
/// # Errors
///
/// Returns the reason why the grant is invalid.
pub fn grant(text: &str) -> Result<security::Grant, String> {
    // Skip the effect and the optional clauses, which leaves the actions, the kind and the pattern.
    let mut rest = text.split_once(' ').map_or("", |(_, rest)| rest);
    for clause in ["from ", "in ", "unless-key ", "as "] {
        let after = rest.strip_prefix(clause).and_then(|rest| rest.split_once(' '));
        rest = after.map_or(rest, |(_, after)| after);
    }

    let mut text = text.to_owned();
    if let [_, "subject", pattern] = rest.splitn(3, ' ').collect::<Vec<_>>()[..] {
        let glob = admin_api::subject_glob(pattern);
        // This check comes first, because its message contains the complete correct pattern.
        check_grant_pattern(&glob)?;
        text.replace_range(text.len() - pattern.len().., &glob);
    }
    text.parse().map_err(|error: security::GrantError| error.to_string())
}

/// Checks that the subject pattern of a grant is not in NATS spelling. Grants are globs over
/// levels that are separated by `/`, and a backslash makes the next character literal.
///
/// # Errors
///
/// Returns a message with the equivalent glob.
fn check_grant_pattern(pattern: &str) -> Result<(), String> {
    let has_dot_separators = !pattern.contains('/') && pattern.replace("\\.", "").contains('.');
    if !has_dot_separators && !levels(pattern).any(|level| level == ">") {
        return Ok(());
    }
    let convert = |level| if level == ">" { "**" } else { level };
    let glob: Vec<_> = intended_levels(pattern, &[">"]).map(convert).collect();
    Err(format!(
        "subject patterns separate levels with / and use the wildcards * and **; write {}, or \
         escape a literal . or > with a backslash",
        glob.join("/")
    ))
}

/// Formats a subject or filter, given in canonical form, so that [`subject`] and [`filter`] read
/// it back unchanged.
pub fn escape(canonical: &str) -> String {
    let is_single_level = !canonical.contains('/');
    let mut text = String::with_capacity(canonical.len());
    for part in canonical.split_inclusive(['/', '.']) {
        let is_wildcard = FOREIGN_WILDCARDS.contains(&part.trim_end_matches(['/', '.']));
        for (index, letter) in part.char_indices() {
            // Without a slash, a dot would select the NATS spelling.
            let is_ambiguous = if letter == '.' { is_single_level } else { is_wildcard };
            match ESCAPES.iter().find(|(escaped, _)| is_ambiguous && *escaped == letter) {
                Some((_, code)) => text.extend(["%", code]),
                None if letter == '%' && is_sequence(&part[index + 1..]) => text.push_str("%25"),
                None => text.push(letter),
            }
        }
    }
    text
}

/// Reverses [`escape`].
fn unescape(text: &str) -> String {
    let mut parts = text.split('%');
    let mut canonical = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match ESCAPES.iter().find(|(_, code)| part.starts_with(code)) {
            Some((letter, _)) => {
                canonical.push(*letter);
                canonical.push_str(&part[2..]);
            }
            None if is_sequence(part) => canonical.extend(["%", &part[2..]]),
            None => canonical.extend(["%", part]),
        }
    }
    canonical
}

/// Returns `true` if the text that follows a `%` makes it an escape sequence.
fn is_sequence(rest: &str) -> bool {
    ESCAPES.iter().any(|(_, code)| rest.trim_start_matches("25").starts_with(code))
}

/// Returns `true` if the text is in NATS spelling.
fn is_dotted(text: &str) -> bool {
    !text.contains('/') && (text.contains('.') || matches!(text, "*" | ">"))
}

/// Splits the text at the separators of both spellings.
fn levels(text: &str) -> impl Iterator<Item = &str> {
    text.split(['/', '.'])
}

fn has_level(text: &str, wildcards: &[&str]) -> bool {
    levels(text).any(|level| wildcards.contains(&level))
}

/// Splits a misspelled text into the levels that the user meant. In a text with a `/`, dots
/// separate levels only in a part that contains one of the `wildcards`.
fn intended_levels<'a>(text: &'a str, wildcards: &[&str]) -> impl Iterator<Item = &'a str> {
    text.split('/').flat_map(move |part| {
        let is_dotted = !text.contains('/') || has_level(part, wildcards);
        part.split(move |letter| is_dotted && letter == '.')
    })
}

fn invalid_filter(text: &str, error: SubjectError) -> String {
    let rule = match error == SubjectError::Wildcard {
        true => "; a wildcard must be a whole level, and # or > must be the last level",
        false => "",
    };
    format!("invalid filter {text:?}: {error}{rule}")
}

/// Returns the error message for wildcards of the wrong spelling, with the MQTT form of the filter.
fn wrong_spelling(text: &str) -> String {
    let convert = |level| match level {
        "*" => "+",
        ">" | "**" => "#",
        other => other,
    };
    let suggestion =
        intended_levels(text, FOREIGN_WILDCARDS).map(convert).collect::<Vec<_>>().join("/");
    format!("invalid filter {text:?}: write {suggestion:?} (the MQTT spelling, with /, + and #)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_is_equal_in_both_spellings() {
        for (dotted, slashed) in [
            ("factory.>", "factory/+/#"),
            ("a.*.b", "a/+/b"),
            ("*.temp", "+/temp"),
            (">", "+/#"),
            ("*", "+"),
            ("a.b", "a/b"),
        ] {
            assert_eq!(filter(dotted).unwrap(), filter(slashed).unwrap(), "{dotted}");
            assert_eq!(filter(dotted).unwrap().to_string(), slashed);
        }
    }

    #[test]
    fn mixed_filter_is_rejected_with_correct_spelling() {
        for (mixed, correct) in [
            ("factory/>", "factory/#"),
            ("a/*/b", "a/+/b"),
            ("a/b.>", "a/b/#"),
            ("factory.#", "factory/#"),
            ("a.+.b", "a/+/b"),
            ("f7/**", "f7/#"),
            ("k.**", "k/#"),
            ("**", "#"),
            ("fw2/v1.0/*", "fw2/v1.0/+"),
        ] {
            let message = filter(mixed).unwrap_err();
            assert!(message.contains(&format!("write {correct:?}")), "{message}");
        }
    }

    #[test]
    fn slash_filter_rejects_dotted_wildcards_and_keeps_literal_dots() {
        assert!(slash_filter("factory.>").unwrap_err().contains("write \"factory/#\""));
        assert!(slash_filter("a.*.b").unwrap_err().contains("write \"a/+/b\""));
        assert_eq!(slash_filter("a.b").unwrap().to_string(), "a.b");
    }

    #[test]
    fn subject_is_equal_in_both_spellings() {
        assert_eq!(subject("a.b.c").unwrap(), subject("a/b/c").unwrap());
    }

    #[test]
    fn subject_level_can_contain_a_dot() {
        assert_eq!(subject("fw/v1.2").unwrap().as_bytes(), b"fw/v1.2");
        assert_eq!(subject("v1%2E2").unwrap().as_bytes(), b"v1.2");
        assert_eq!(filter("v1%2E2").unwrap().to_string(), "v1.2");
    }

    #[test]
    fn subject_with_wildcard_is_rejected() {
        for text in ["factory.>", "a.*.b", "a/*", "a/#", "a.+"] {
            assert!(subject(text).unwrap_err().contains("only in filters"), "{text}");
        }
    }

    #[test]
    fn dotted_grant_pattern_is_rejected_with_glob() {
        for (dotted, glob) in [
            ("factory.>", "factory/**"),
            ("a.*.b", "a/*/b"),
            ("a/>", "a/**"),
            ("fw/v1.0/>", "fw/v1.0/**"),
        ] {
            let message = check_grant_pattern(dotted).unwrap_err();
            assert!(message.contains(&format!("write {glob},")), "{message}");
        }
        for valid in ["**", "a/*/b", "fw/*.bin", "v1\\.2", "a/\\>", "users/${user}/**"] {
            assert_eq!(check_grant_pattern(valid), Ok(()), "{valid}");
        }
    }

    #[test]
    fn grant_takes_a_filter_in_either_spelling() {
        let parse =
            |pattern: &str| grant(&format!("deny from 10.0.0.0/8 consume subject {pattern}"));
        for (given, glob) in [
            ("a/+/b/#", "a/*/b/**"),
            ("#", "**"),
            ("a.*.b", "a/*/b"),
            ("users.${user}.>", "users/${user}/*/**"),
            ("fw-*/v1.2/\\+/#", "fw-*/v1.2/\\+/**"),
        ] {
            assert_eq!(parse(given).unwrap().pattern.to_string(), glob);
        }
        for wrong in ["a/#/b", "a+/b", "a.#", "a/>", "a.>.b", "a.**", "a.b", "*.b*"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        assert!(grant("allow consume queue #").is_err());
    }

    #[test]
    fn only_ambiguous_names_are_escaped() {
        for (canonical, escaped) in [
            ("sensor.1", "sensor%2E1"),
            ("calc/*", "calc/%2A"),
            ("a/**/>", "a/%2A%2A/%3E"),
            ("a%2Eb", "a%252Eb"),
            ("fw/v1.2/+/#", "fw/v1.2/+/#"),
            ("2*3/50%/a%2Fb", "2*3/50%/a%2Fb"),
        ] {
            assert_eq!(escape(canonical), escaped);
        }
    }

    #[test]
    fn escaped_names_round_trip() {
        let parts = ["", "\u{e9}", " ", ".", "/", "*", ">", "%", "25", "2E", "2A", "%2F"];
        let mut names = vec![String::new()];
        for _ in 0..4 {
            names =
                names.iter().flat_map(|name| parts.map(|part| format!("{name}{part}"))).collect();
        }
        for name in names.iter().filter(|name| !name.is_empty()) {
            assert_eq!(&subject(&escape(name)).unwrap().to_string(), name);
            for canonical in [name.clone(), format!("+/{name}/#")] {
                assert_eq!(filter(&escape(&canonical)).unwrap().to_string(), canonical);
            }
        }
    }
}
