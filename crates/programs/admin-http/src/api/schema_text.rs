//! Formats the text of a schema, and compares two such texts line by line.

use std::time::{Duration, Instant};

use admin_api::DiffLine;
use similar::{Algorithm, DiffTag};

/// The deepest level that is indented. It limits the size of the formatted text.
const INDENT_MAX: usize = 16;
/// The time after which a comparison settles for differences that are correct but not the fewest.
const DIFF_TIME: Duration = Duration::from_millis(200);

/// Adds line breaks and indentation to a valid schema. The order of fields and the spelling of numbers
/// stay. A Protobuf file that has lines or comments keeps the layout of its author.
pub(super) fn formatted(format: &str, schema: &str) -> String {
    let is_json = format != "PROTOBUF";
    let schema = schema.trim();
    if !is_json && ["\n", "//", "/*"].iter().any(|mark| schema.contains(mark)) {
        return schema.to_owned();
    }

    let (opening, closing, separator) = if is_json { ("{[", "}]", ',') } else { ("{", "}", ';') };
    let mut out = String::new();
    let mut depth = 0_usize;
    let mut needs_line_break = false;
    let mut letters = schema.chars();
    while let Some(letter) = letters.next() {
        if letter.is_whitespace() && (is_json || needs_line_break) {
            continue;
        }

        let opens = opening.contains(letter);
        let closes = closing.contains(letter);
        if closes {
            depth = depth.saturating_sub(1);
            // An empty pair of brackets stays on one line.
            needs_line_break = !out.ends_with(['{', '[']);
        }
        if needs_line_break {
            out.truncate(out.trim_end().len());
            out.push('\n');
            out.push_str(&"  ".repeat(depth.min(INDENT_MAX)));
        }

        out.push(letter);
        if matches!(letter, '"' | '\'') {
            copy_string(&mut letters, letter, &mut out);
        } else if is_json && letter == ':' {
            out.push(' ');
        }

        if opens {
            depth += 1;
        }
        needs_line_break = opens || letter == separator || (closes && !is_json);
    }
    out
}

/// Copies the rest of a string literal with its closing quote.
fn copy_string(letters: &mut std::str::Chars<'_>, quote: char, out: &mut String) {
    while let Some(letter) = letters.next() {
        out.push(letter);
        if letter == '\\' {
            out.extend(letters.next());
        } else if letter == quote {
            return;
        }
    }
}

/// Returns the lines of both texts. A line that differs only by a final comma counts as kept, because
/// JSON has none after the last element.
pub(super) fn diff(old: &str, new: &str) -> Vec<DiffLine> {
    fn without_final_commas<'a>(lines: &[&'a str]) -> Vec<&'a str> {
        lines.iter().map(|line| line.trim_end_matches(',')).collect()
    }

    let old: Vec<_> = old.lines().collect();
    let new: Vec<_> = new.lines().collect();
    let deadline = Some(Instant::now() + DIFF_TIME);
    let old_compared = without_final_commas(&old);
    let new_compared = without_final_commas(&new);
    let steps = similar::capture_diff_slices_deadline(
        Algorithm::Myers,
        &old_compared,
        &new_compared,
        deadline,
    );

    let line = |old: Option<usize>, new: Option<usize>, text: &str| {
        let number = |index: usize| index as u64 + 1;
        DiffLine { old: old.map(number), new: new.map(number), text: text.to_owned() }
    };
    let mut lines = Vec::new();
    for step in steps {
        let (tag, old_range, new_range) = step.as_tag_tuple();
        if tag == DiffTag::Equal {
            lines.extend(
                old_range.zip(new_range).map(|(from, to)| line(Some(from), Some(to), new[to])),
            );
        } else {
            lines.extend(old_range.map(|index| line(Some(index), None, old[index])));
            lines.extend(new_range.map(|index| line(None, Some(index), new[index])));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_and_keeps_strings_and_numbers() {
        let schema = r#"{"z":"a, \"{b}\" it's","a": [ ],"n":[1.0,9007199254740993]}"#;
        let expected = "{\n  \"z\": \"a, \\\"{b}\\\" it's\",\n  \"a\": [],\n  \"n\": [\n    1.0,\n    \
                        9007199254740993\n  ]\n}";
        assert_eq!(formatted("AVRO", schema), expected);
    }

    #[test]
    fn protobuf_is_indented_only_if_it_has_one_line() {
        let expected = "syntax = \"proto3\";\nmessage A {\n  int32 b = 1;\n}\nmessage C {}";
        let schema = "syntax = \"proto3\"; message A { int32 b = 1; } message C {}";
        assert_eq!(formatted("PROTOBUF", schema), expected);
        assert_eq!(formatted("PROTOBUF", "message A {}\n// b; c"), "message A {}\n// b; c");
    }

    #[test]
    fn diff_ignores_the_comma_before_an_added_element() {
        let lines = diff("[\n1\n]", "[\n1,\n2\n]");
        let changed: Vec<_> = lines.iter().filter(|it| it.old.zip(it.new).is_none()).collect();
        assert_eq!(changed, [&DiffLine { old: None, new: Some(3), text: "2".to_owned() }]);
    }
}
