//! Checks that a statement says one thing, and that long functions have paragraphs.
//!
//! Generated files are exempt. The search for functions relies on the layout of rustfmt.

use crate::paths::{crate_file, is_test_file, tokens_with_tests};
use crate::scan::{before_tests, code_only, identifiers};

/// A function whose body has more lines than this is long.
const SHORT_BODY_LINES_MAX: usize = 30;

/// The share of long functions that may have no blank line. Some are a single `match` or table.
const DENSE_PERCENT_MAX: usize = 20;

/// The names of directories and modules whose code is not shipped.
const NOT_SHIPPED: &[&str] = &["benches", "conformance", "examples", "test", "testing"];

/// The words that can precede `fn` in a definition.
const QUALIFIERS: &[&str] = &["async", "const", "crate", "extern", "pub", "super", "unsafe"];

/// A function whose body has more than [`SHORT_BODY_LINES_MAX`] lines.
struct LongFunction {
    /// The line of `fn`, starting at 1.
    line: usize,
    has_paragraphs: bool,
}

/// Checks the statements of one Rust file, including its tests.
pub(crate) fn findings(path: &str, source: &str) -> Vec<String> {
    // Splitting a file into tokens is slow, and most files do not need it.
    let may_match =
        source.contains("let (") || (source.contains(".filter(") && source.contains("|_|"));
    if !may_match || is_generated(source) {
        return Vec::new();
    }

    let tokens = tokens_with_tests(source);
    let texts: Vec<&str> = tokens.iter().map(|(_, text)| text.as_str()).collect();

    let mut found = Vec::new();
    for (position, (line, _)) in tokens.iter().enumerate() {
        let advice = match &texts[position..] {
            ["let", rest @ ..] if joins_bindings(rest) => "give each binding its own `let`",
            [".", "filter", "(", "|", "_", "|", ..]
            | [".", "filter", "(", "move", "|", "_", "|", ..] => {
                "this filter ignores its value: write the condition as `if` or `match`"
            }
            _ => continue,
        };
        found.push(format!("{path}:{line}: {advice}"));
    }
    found
}

/// Reports the long shipped functions without a blank line, if there are too many. `all` holds the
/// path and source of every Rust file.
pub(crate) fn paragraph_findings(all: &[(String, String)]) -> Vec<String> {
    let shipped = all.iter().filter(|(path, source)| is_shipped(path) && !is_generated(source));
    let mut total = 0;
    let mut dense = Vec::new();
    for (path, source) in shipped {
        for function in long_functions(before_tests(source)) {
            total += 1;
            if !function.has_paragraphs {
                dense.push(format!("{path}:{}", function.line));
            }
        }
    }

    if dense.len() * 100 <= total * DENSE_PERCENT_MAX {
        return Vec::new();
    }
    vec![format!(
        "{} of {total} functions over {SHORT_BODY_LINES_MAX} lines have no blank line, the limit \
         is {DENSE_PERCENT_MAX}%: separate their steps\n  {}",
        dense.len(),
        dense.join("\n  ")
    )]
}

fn is_generated(source: &str) -> bool {
    source.lines().next().is_some_and(|line| line.contains("do not edit"))
}

fn is_shipped(path: &str) -> bool {
    let supports_tests = path.trim_end_matches(".rs").split('/').any(|name| {
        NOT_SHIPPED.contains(&name) || name.starts_with("test_") || name.ends_with("_tests")
    });
    crate_file(path).is_some() && !is_test_file(path) && !supports_tests
}

/// Returns `true` if the tokens after a `let` have the form `(a, b) = (x, y);` and are not a swap.
fn joins_bindings(tokens: &[&str]) -> bool {
    let Some((pattern, mut rest)) = split_parentheses(tokens) else { return false };
    if let [":", annotation @ ..] = rest {
        rest = split_parentheses(annotation).map_or(rest, |(_, after)| after);
    }
    let ["=", value @ ..] = rest else { return false };

    // `if let` and `let ... else` test several values at once, and have no semicolon here.
    let Some((values, [";", ..])) = split_parentheses(value) else { return false };
    values.contains(&",") && !is_swap(pattern, values)
}

fn is_swap(pattern: &[&str], values: &[&str]) -> bool {
    let names = pattern.iter().filter(|token| **token != "mut");
    matches!(values, [_, ",", _]) && names.eq(values.iter().rev())
}

/// If the tokens start with a parenthesis, returns those inside the pair and those after it.
fn split_parentheses<'a, 'b>(tokens: &'a [&'b str]) -> Option<(&'a [&'b str], &'a [&'b str])> {
    let tokens = tokens.strip_prefix(&["("])?;
    let mut depth = 0_usize;
    for (position, token) in tokens.iter().enumerate() {
        let (before, rest) = tokens.split_at(position);
        let is_character = before.last() == Some(&"'") && rest.get(1) == Some(&"'");
        match *token {
            _ if is_character => {}
            ")" if depth == 0 => return Some((before, &rest[1..])),
            ")" => depth -= 1,
            "(" => depth += 1,
            _ => {}
        }
    }
    None
}

fn long_functions(source: &str) -> Vec<LongFunction> {
    let code = code_only(source, false);
    let lines: Vec<&str> = code.lines().collect();

    let mut found = Vec::new();
    for start in 0..lines.len() {
        if let Some(body) = function_body(&lines[start..])
            && body.len() > SHORT_BODY_LINES_MAX
        {
            // A comment has become spaces, so its line is not empty.
            found.push(LongFunction { line: start + 1, has_paragraphs: body.contains(&"") });
        }
    }
    found
}

/// If the first line starts a function, returns the lines between its braces.
fn function_body<'a, 'b>(lines: &'a [&'b str]) -> Option<&'a [&'b str]> {
    let first = lines.first()?;
    let (prefix, _) = first.split_once("fn ")?;
    let is_definition =
        prefix.contains("pub(in ") || identifiers(prefix).all(|word| QUALIFIERS.contains(&word));
    if !is_definition {
        return None;
    }

    // A declaration ends with a semicolon, and an empty function with its closing brace.
    let signature_end = lines.iter().position(|line| line.trim_end().ends_with(['{', '}', ';']))?;
    if !lines[signature_end].trim_end().ends_with('{') {
        return None;
    }

    let indentation = first.strip_suffix(first.trim_start())?;
    let rest = &lines[signature_end + 1..];
    let length = rest.iter().position(|line| line.strip_prefix(indentation) == Some("}"))?;
    Some(&rest[..length])
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "crates/protocols/mqtt/src/session.rs";

    /// Returns a function that is just long, and has `middle` as its second line.
    fn long_function(middle: &str) -> String {
        let steps = "    step();\n".repeat(SHORT_BODY_LINES_MAX - 1);
        format!("pub(crate) fn f() {{\n    step();\n{middle}\n{steps}}}\n")
    }

    fn lacks_paragraphs(path: &str, source: String) -> bool {
        !paragraph_findings(&[(path.to_owned(), source)]).is_empty()
    }

    #[test]
    fn joined_bindings_and_hidden_conditions_are_reported() {
        for source in [
            "let (a, b) = (x, y);",
            "let (mut a, (b, c)): (u8, _) =\n(f(x), g());",
            "let (a, b) = (f('('), [0; 4]);",
            "value.filter(|_| enabled)",
            "value.filter(move |_| enabled)",
            "#[cfg(test)]\nmod tests {\nfn f() { let (a, b) = (1, 2); }\n}",
        ] {
            assert_eq!(findings(PATH, source).len(), 1, "{source}");
        }
    }

    #[test]
    fn other_tuples_and_filters_are_accepted() {
        for source in [
            "let (mut a, b) = (b, a);",
            "let (a, b) = (self.split)(x, y);",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "if let (Some(a), 0) = (x, y) {}",
            "pairs.filter(|(_, b)| *b)",
            "// let (a, b) = (x, y);",
        ] {
            assert_eq!(findings(PATH, source), [""; 0], "{source}");
        }
    }

    #[test]
    fn generated_files_are_exempt() {
        assert_eq!(findings(PATH, "//! Generated; do not edit.\nlet (a, b) = (x, y);"), [""; 0]);
    }

    #[test]
    fn a_fifth_of_long_functions_may_lack_paragraphs() {
        let dense = long_function("    step();");
        assert!(!lacks_paragraphs(PATH, long_function("").repeat(4) + &dense));
        assert!(lacks_paragraphs(PATH, long_function("").repeat(3) + &dense));
    }

    #[test]
    fn comment_is_not_a_paragraph_break() {
        assert!(lacks_paragraphs(PATH, long_function("    // A reason.")));
    }

    #[test]
    fn short_functions_and_declarations_are_not_counted() {
        let short = format!("fn f() {{\n{}}}\n", "    step();\n".repeat(SHORT_BODY_LINES_MAX));
        assert!(long_functions(&format!("fn a();\nfn b() {{}}\n{short}")).is_empty());
    }

    #[test]
    fn tests_need_no_paragraphs() {
        assert!(!lacks_paragraphs(
            "crates/protocols/mqtt/tests/a.rs",
            long_function("    step();")
        ));
    }
}
