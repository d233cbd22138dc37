//! Extracts the paths that a Rust source file mentions, with `use` groups expanded.

use crate::scan::{before_tests, code_only};

/// A path with at least two segments, such as `std::time::Instant`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SourcePath {
    /// The line of the last segment, starting at 1.
    pub(crate) line: usize,
    pub(crate) segments: Vec<String>,
}

/// An identifier, `::` or one punctuation character, with its line.
pub(crate) type Token = (usize, String);

/// Returns `true` for a file that holds only tests.
pub(crate) fn is_test_file(path: &str) -> bool {
    path.ends_with("/tests.rs") || path.contains("/tests/")
}

/// Splits the code before the test module into tokens. Comments are skipped, and a string becomes
/// one quotation mark.
pub(crate) fn tokens(source: &str) -> Vec<Token> {
    tokens_with_tests(before_tests(source))
}

/// Like [`tokens`], but includes the test module.
pub(crate) fn tokens_with_tests(source: &str) -> Vec<Token> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    for (index, line) in code_only(source, false).lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = if is_word(first) {
                rest.find(|c| !is_word(c)).unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };
            tokens.push((index + 1, rest[..length].to_owned()));
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

/// Returns every path in `tokens`. `a::{b, c::d}` yields `a::b` and `a::c::d`.
pub(crate) fn paths(tokens: &[Token]) -> Vec<SourcePath> {
    let mut found = Vec::new();
    let mut position = 0;
    while position < tokens.len() {
        position = read_tree(tokens, position, Vec::new(), &mut found).max(position + 1);
    }
    found
}

/// Reads one path or `use` tree below `segments`, and returns the position after it.
fn read_tree(
    tokens: &[Token],
    mut position: usize,
    mut segments: Vec<String>,
    found: &mut Vec<SourcePath>,
) -> usize {
    let text = |position: usize| tokens.get(position).map_or("", |(_, text)| text.as_str());
    loop {
        if text(position) == "{" && !segments.is_empty() {
            position += 1;
            while !matches!(text(position), "}" | "") {
                position = match text(position) {
                    "," => position + 1,
                    "as" => position + 2,
                    _ => read_tree(tokens, position, segments.clone(), found).max(position + 1),
                };
            }
            return position + 1;
        }
        let is_segment = text(position).starts_with(|c: char| c.is_alphabetic() || c == '_');
        if is_segment {
            segments.push(text(position).to_owned());
            position += 1;
        }
        if !is_segment || text(position) != "::" {
            if segments.len() > 1 {
                found.push(SourcePath { line: tokens[position - 1].0, segments });
            }
            return position;
        }
        position += 1;
    }
}

/// Splits `crates/GROUP/NAME/FILE` into the name of the crate and the path inside it.
pub(crate) fn crate_file(path: &str) -> Option<(&str, &str)> {
    let (_group, rest) = path.strip_prefix("crates/")?.split_once('/')?;
    rest.split_once('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(source: &str) -> Vec<String> {
        paths(&tokens(source)).iter().map(|path| path.segments.join("::")).collect()
    }

    #[test]
    fn nested_groups_are_expanded() {
        let source = "use crate::{a::{B, c as d}, e::*, f};\nfn g() { super::h::<u8>(x); }";
        let expected = ["crate::a::B", "crate::a::c", "crate::e", "crate::f", "super::h"];
        assert_eq!(joined(source), expected);
    }

    #[test]
    fn comments_strings_and_tests_are_skipped() {
        let source = "// a::b\nconst C: &str = \"c::d\";\n#[cfg(test)]\nmod tests {\nuse e::f;\n}";
        assert_eq!(joined(source), [""; 0]);
    }
}
