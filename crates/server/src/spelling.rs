//! Parses the subjects and filters that users write in the configuration and the admin API.
//!
//! | Spelling | Recognized by | Examples |
//! |---|---|---|
//! | MQTT | a `/` anywhere | `factory/line1/temp`, `factory/+/temp`, `factory/#` |
//! | NATS | no `/`, but a `.`, or just `*` or `>` | `factory.line1.temp`, `factory.*.temp`, `factory.>` |
//!
//! A mixture such as `factory/>` or `factory.#` is rejected with the correct spelling, so that a
//! wildcard never becomes a literal level. A subject of one level that contains a dot is written
//! as NATS clients write it, with `%2E`.

use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::render;
use model::subject::Subject;

/// Parses a filter in either spelling.
///
/// # Errors
///
/// Returns a message that quotes the filter and, for a mixed spelling, suggests the correct one.
pub(crate) fn filter(text: &str) -> Result<Filter, String> {
    if !is_dotted(text) {
        return slash_filter(text);
    }
    if has_level(text, ["+", "#"]) {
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

/// Checks that an MQTT topic filter contains no NATS wildcards.
///
/// # Errors
///
/// Returns a message with the MQTT spelling of the filter.
pub(crate) fn reject_foreign_wildcards(text: &str) -> Result<(), String> {
    if has_level(text, ["*", ">"]) { Err(wrong_spelling(text)) } else { Ok(()) }
}

/// Parses a subject in either spelling.
///
/// # Errors
///
/// Returns a message that quotes the subject if it is invalid or has a wildcard of either spelling.
pub(crate) fn subject(text: &str) -> Result<Subject, String> {
    if has_level(text, ["*", ">"]) || has_level(text, ["+", "#"]) {
        return Err(format!("invalid subject {text:?}: wildcards are allowed only in filters"));
    }
    let parsed = if is_dotted(text) {
        render::nats::parse(text.as_bytes())
    } else {
        render::mqtt::parse(&Bytes::copy_from_slice(text.as_bytes()))
    };
    parsed.map_err(|error| format!("invalid subject {text:?}: {error}"))
}

/// Checks that the subject pattern of a grant is not in NATS spelling. Grants are globs over
/// levels that are separated by `/`, and a backslash makes the next character literal.
///
/// # Errors
///
/// Returns a message with the equivalent glob.
pub(crate) fn check_grant_pattern(pattern: &str) -> Result<(), String> {
    let has_dot_separators = !pattern.contains('/') && pattern.replace("\\.", "").contains('.');
    if !has_dot_separators && !levels(pattern).any(|level| level == ">") {
        return Ok(());
    }
    let glob: Vec<_> =
        levels(pattern).map(|level| if level == ">" { "**" } else { level }).collect();
    Err(format!(
        "subject patterns separate levels with / and use the wildcards * and **; write {}, or \
         escape a literal . or > with a backslash",
        glob.join("/")
    ))
}

/// Returns `true` if the text is in NATS spelling.
fn is_dotted(text: &str) -> bool {
    !text.contains('/') && (text.contains('.') || text.contains("%2E") || matches!(text, "*" | ">"))
}

/// Splits the text at the separators of both spellings.
fn levels(text: &str) -> impl Iterator<Item = &str> {
    text.split(['/', '.'])
}

fn has_level(text: &str, wildcards: [&str; 2]) -> bool {
    levels(text).any(|level| wildcards.contains(&level))
}

fn invalid_filter(text: &str, error: impl std::fmt::Display) -> String {
    format!("invalid filter {text:?}: {error}")
}

/// Returns the error message for wildcards of the wrong spelling, with the MQTT form of the filter.
fn wrong_spelling(text: &str) -> String {
    let convert = |level| match level {
        "*" => "+",
        ">" => "#",
        other => other,
    };
    let suggestion = levels(text).map(convert).collect::<Vec<_>>().join("/");
    invalid_filter(text, format!("write {suggestion:?} (the MQTT spelling, with /, + and #)"))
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
        for (dotted, glob) in [("factory.>", "factory/**"), ("a.*.b", "a/*/b"), ("a/>", "a/**")] {
            let message = check_grant_pattern(dotted).unwrap_err();
            assert!(message.contains(&format!("write {glob},")), "{message}");
        }
        for valid in ["**", "a/*/b", "fw/*.bin", "v1\\.2", "a/\\>", "users/${user}/**"] {
            assert_eq!(check_grant_pattern(valid), Ok(()), "{valid}");
        }
    }
}
