//! Checks that no code compares or searches the text of an error, so that a message can be reworded
//! without a change of behavior.
//!
//! The check knows no types. It recognizes such a text by the names in an expression, and by a
//! string inside an error that is compared or matched. Tests are exempt.

use crate::paths::{crate_file, is_test_file, tokens};
use crate::scan::identifier_words;

/// The last words of the names of errors and of their texts.
const ERROR_WORDS: &[&str] = &["cause", "err", "error", "failure", "hint", "reason", "rejection"];

/// The fields and methods that give the text of an error.
const TEXT_MEMBERS: &[&str] = &["description", "into_message", "message", "text", "to_string"];

/// The methods that search a text.
const SEARCHES: &[&str] = &[
    "contains",
    "ends_with",
    "eq_ignore_ascii_case",
    "starts_with",
    "strip_prefix",
    "strip_suffix",
];

/// Exceptions: file, function, reason.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    (
        "crates/protocols/leafnode/src/session.rs",
        "on_peer_error",
        "the -ERR operation of NATS has only a text",
    ),
    (
        "crates/services/pipeline/src/failed_items.rs",
        "parse",
        "it decodes a header of a stored dead letter, which the same module writes",
    ),
    (
        "crates/services/service/src/task/dead_letter.rs",
        "has_content",
        "it decodes a header of a stored dead letter, which the same module writes",
    ),
];

/// The token that stands for a string literal.
const STRING: &str = "\"";

/// Checks one Rust file. `path` is relative to the repository.
pub(crate) fn findings(path: &str, source: &str) -> Vec<String> {
    if crate_file(path).is_none() || is_test_file(path) {
        return Vec::new();
    }
    let tokens = tokens(source);
    let texts: Vec<&str> = tokens.iter().map(|(_, text)| text.as_str()).collect();

    let mut found = Vec::new();
    let mut function = "";
    for (position, (line, _)) in tokens.iter().enumerate() {
        let (before, after) = texts.split_at(position);
        if let ["fn", name, ..] = after {
            function = name;
        }
        if examines_error_text(before, after) && !is_exempt(path, function) {
            found.push(format!(
                "{path}:{line}: do not branch on the text of an error: give it a variant or a field"
            ));
        }
    }
    found
}

fn is_exempt(path: &str, function: &str) -> bool {
    EXCEPTIONS.iter().any(|(file, name, _)| *file == path && *name == function)
}

/// Returns `true` if the operation at the start of `after` depends on the text of an error.
fn examines_error_text(before: &[&str], after: &[&str]) -> bool {
    match after {
        [".", method, "(", ..] if SEARCHES.contains(method) => names_error(&operand_names(before)),
        ["=" | "!", "=", STRING, ..] | ["=" | "!", "=", "Some", "(", STRING, ..] => {
            names_error(&operand_names(before))
        }
        ["=" | "!", "=", right @ ..] => {
            is_error_text(before) || after_error_with_text(right).is_some()
        }
        // This is the first arm of a `match` on strings.
        ["{", STRING, "=" | "|", ..] => names_error(&operand_names(before)),
        _ if before.last() == Some(&"::") => false,
        _ => after_error_with_text(after).is_some_and(|rest| is_pattern(before, rest)),
    }
}

fn is_name(token: &str) -> bool {
    token.starts_with(|first: char| first.is_alphanumeric() || first == '_')
}

fn names_error(names: &[&str]) -> bool {
    // `map_err` passes the successful value on.
    let names = names.iter().filter(|name| **name != "map_err");
    let mut last_words = names.filter_map(|name| identifier_words(name).pop());
    last_words.any(|word| ERROR_WORDS.contains(&word.as_str()))
}

/// Returns `true` if the tokens end with an expression such as `error.to_string()`.
fn is_error_text(tokens: &[&str]) -> bool {
    let names = operand_names(tokens);
    names.first().is_some_and(|member| TEXT_MEMBERS.contains(member)) && names_error(&names)
}

/// Returns the variable, fields and methods of the expression that ends the tokens, last first.
fn operand_names<'a>(mut tokens: &[&'a str]) -> Vec<&'a str> {
    let mut names = Vec::new();
    loop {
        tokens = match tokens {
            [rest @ .., "?"] => rest,
            [rest @ .., ")"] => before_open_parenthesis(rest),
            [rest @ .., ".", member] => {
                names.push(*member);
                rest
            }
            _ => {
                names.extend(tokens.last());
                return names;
            }
        };
    }
}

/// Returns the tokens before the innermost parenthesis that is still open at their end.
fn before_open_parenthesis<'a, 'b>(tokens: &'a [&'b str]) -> &'a [&'b str] {
    let mut depth = 0_usize;
    for (position, token) in tokens.iter().enumerate().rev() {
        match *token {
            "(" if depth == 0 => return &tokens[..position],
            "(" => depth -= 1,
            ")" => depth += 1,
            _ => {}
        }
    }
    &[]
}

/// If the tokens start with a value such as `Err(ReadError::Invalid("text"))`, returns those after
/// its string.
fn after_error_with_text<'a, 'b>(tokens: &'a [&'b str]) -> Option<&'a [&'b str]> {
    match tokens {
        ["Err", "(", STRING, rest @ ..] => Some(rest),
        [name, "::", _, "(", STRING, rest @ ..] if name.ends_with("Error") => Some(rest),
        ["Err" | "Some", "(", rest @ ..] | ["&", rest @ ..] => after_error_with_text(rest),
        [module, "::", rest @ ..] if is_name(module) => after_error_with_text(rest),
        _ => None,
    }
}

/// Returns `true` if the value between these tokens is a pattern or the left side of a comparison.
fn is_pattern(before: &[&str], after: &[&str]) -> bool {
    let next = after.iter().find(|token| **token != ")");
    matches!(next, Some(&("=" | "!" | "|" | "if")))
        || before_open_parenthesis(before).ends_with(&["matches", "!"])
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "crates/protocols/mqtt/src/session.rs";

    #[test]
    fn branches_on_the_text_of_an_error_are_reported() {
        for source in [
            r#"error.to_string().contains("is full")"#,
            r#"error.reason.starts_with("inequivalent")"#,
            r#"self.last_error.as_ref()?.message.strip_prefix(DENIED)"#,
            r#"reason == "disk full""#,
            r#"result.err().as_deref() != Some("full")"#,
            r#"error.to_string() == FULL"#,
            r#"match error.text.as_str() { "full" => 1, _ => 0 }"#,
            r#"*found == api::RequestError::InvalidRecord("no key")"#,
            r#"matches!(found, Err(RequestError::InvalidRecord("no key")))"#,
            r#"match found { RequestError::InvalidRecord("no key") => 1, _ => 0 }"#,
            r#"if let Err("no key") = found {}"#,
        ] {
            assert_eq!(findings(PATH, source).len(), 1, "{source}");
        }
    }

    #[test]
    fn other_uses_of_errors_and_texts_are_accepted() {
        for source in [
            r#"return Err(RequestError::InvalidRecord("no key"));"#,
            r#"error == RequestError::Limit(Limit::RecordsPerStream)"#,
            r#"error.code == 404 && name == "default""#,
            r#"retriable.contains(error)"#,
            r#"read().map_err(convert)?.starts_with("$SYS")"#,
            r#"subject_of(error).starts_with("$SYS")"#,
            r#"// error.to_string().contains("full")"#,
        ] {
            assert_eq!(findings(PATH, source), [""; 0], "{source}");
        }
    }

    #[test]
    fn tests_are_exempt() {
        assert_eq!(findings("crates/protocols/mqtt/tests/a.rs", "reason.contains(A)"), [""; 0]);
    }

    #[test]
    fn exception_covers_only_its_function() {
        let source = "fn parse() { reason.contains(A) }\nfn other() { reason.contains(A) }";
        let found = findings("crates/services/pipeline/src/failed_items.rs", source);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains(":2: "));
    }
}
