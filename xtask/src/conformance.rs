//! Generates and checks the page that maps each MQTT statement to the tests that verify it.
//!
//! The statements are in a table, tests list them in `covers:` comments, and the results come from
//! the output of a test run. Everything except the results is checked without a run.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::storage_proof::function;
use crate::tidy;

/// The statement table. Its tab-separated columns are: id, role (client, server or both), text, and
/// an optional note that says why there is no test or where the server DEVIATES.
const STATEMENTS: &str = "docs/conformance/mqtt-statements.tsv";
const PAGE: &str = "docs/conformance/mqtt.md";

/// The id prefix and the page heading of each protocol version.
const VERSIONS: [(&str, &str); 3] = [
    ("MQTT-", "MQTT 5.0"),
    ("MQTT311-", "MQTT 3.1.1"),
    (
        "MQTT31-",
        "MQTT 3.1\n\nThis version does not number its rules; they are identified by section.",
    ),
];

const HEAD: &str = "\
# MQTT conformance

This page summarizes every normative statement that applies to a server; the wording of the
specification is authoritative. A test lists the statements that it verifies in a `covers:` comment,
and the [last table](#tests) gives its file. `MQTT311-3.1.2-24` is the statement `MQTT-3.1.2-24` of
MQTT 3.1.1.

`cargo xtask conformance FILE..` generates this page from those comments and from the output of
`cargo test` and `pytest -rA`. `cargo xtask ci-static` checks that it is up to date.
";

#[derive(Debug)]
struct Statement<'a> {
    id: &'a str,
    applies_to_server: bool,
    text: &'a str,
    /// The reason for having no test, or a description of the server's deviation.
    note: Option<&'a str>,
}

#[derive(Debug)]
struct Test<'a> {
    file: &'a str,
    name: &'a str,
    covers: Vec<&'a str>,
}

/// Whether a test passed, by its name.
type Results = BTreeMap<String, bool>;

/// Writes the page with the results in these files of test output.
///
/// # Errors
/// A file that cannot be read or written, or a test that has no result, in words.
pub(crate) fn write(root: &Path, outputs: &[String]) -> Result<(), String> {
    let files = tidy::text_files(root).map_err(|error| format!("git ls-files: {error}"))?;
    let mut results = results_on(text_of(&files, PAGE));
    let mut run = Results::new();
    for output in outputs {
        let text = std::fs::read_to_string(output).map_err(|error| format!("{output}: {error}"))?;
        for (name, passed) in text.lines().filter_map(outcome) {
            // A parameterized test passes only if every instance passes.
            *run.entry(name.to_owned()).or_insert(true) &= passed;
        }
    }
    results.append(&mut run);
    let (tests, _) = tests(&files);
    let without: Vec<_> =
        tests.iter().map(|test| test.name).filter(|name| !results.contains_key(*name)).collect();
    if !without.is_empty() {
        return Err(format!("the test output has no result for {}", without.join(", ")));
    }
    let page = page(&statements(text_of(&files, STATEMENTS)), &tests, &results);
    std::fs::write(root.join(PAGE), page).map_err(|error| format!("{PAGE}: {error}"))
}

/// Checks the statements, the `covers:` comments and the page. `files` holds the path and text of
/// every file in the repository.
pub(crate) fn findings(files: &[(String, String)]) -> Vec<String> {
    let statements = statements(text_of(files, STATEMENTS));
    let (tests, mut found) = tests(files);
    for test in &tests {
        let unknown = test.covers.iter().filter(|id| !statements.iter().any(|one| one.id == **id));
        found.extend(unknown.map(|id| format!("{}: {}: no statement {id}", test.file, test.name)));
    }
    for one in statements.iter().filter(|one| one.applies_to_server) {
        let has_test = tests.iter().any(|test| test.covers.contains(&one.id));
        match one.note {
            None if !has_test => {
                found.push(format!("{STATEMENTS}: {}: neither a test nor a reason", one.id));
            }
            Some(why) if has_test && !why.starts_with("DEVIATES") => {
                found.push(format!("{STATEMENTS}: {}: it has a test and needs no reason", one.id));
            }
            None | Some(_) => {}
        }
    }
    let old = text_of(files, PAGE);
    let results = results_on(old);
    let failed = results.iter().filter(|(_, passed)| !**passed);
    found.extend(failed.map(|(name, _)| format!("{PAGE}: {name} failed")));
    if found.is_empty() && page(&statements, &tests, &results) != old {
        found.push(format!("{PAGE} is out of date: cargo xtask conformance FILE.."));
    }
    found
}

fn text_of<'a>(files: &'a [(String, String)], path: &str) -> &'a str {
    files.iter().find(|(name, _)| name == path).map_or("", |(_, text)| text)
}

fn statements(table: &str) -> Vec<Statement<'_>> {
    let read = |line| {
        let mut fields = str::split(line, '\t');
        let id = fields.next()?;
        let binds = fields.next()?;
        let text = fields.next()?;
        Some(Statement { id, applies_to_server: binds != "client", text, note: fields.next() })
    };
    table.lines().skip(1).filter_map(read).collect()
}

/// Returns the tests that have `covers:` comments, and the problems with those comments.
fn tests(files: &[(String, String)]) -> (Vec<Test<'_>>, Vec<String>) {
    let mut tests = Vec::<Test<'_>>::new();
    let mut found = Vec::new();
    for (file, text) in
        files.iter().filter(|(path, _)| path.ends_with(".rs") || path.ends_with(".py"))
    {
        let mut covers = Vec::new();
        for line in text.lines() {
            if let Some(marks) = marks(line) {
                covers.extend(marks);
            } else if !covers.is_empty()
                && let Some(name) = function(line)
            {
                if tests.iter().any(|test| test.name == name) {
                    found.push(format!("{file}: {name}: another test with marks has this name"));
                }
                tests.push(Test { file, name, covers: std::mem::take(&mut covers) });
            }
        }
        if !covers.is_empty() {
            found.push(format!("{file}: no test follows the marks {}", covers.join(" ")));
        }
    }
    (tests, found)
}

/// Returns the statement ids in a comment such as `covers: [MQTT-3.1.0-1] [MQTT-3.1.0-2]`.
fn marks(line: &str) -> Option<impl Iterator<Item = &str>> {
    let comment = line.trim_start().trim_start_matches(['/', '#']).trim_start();
    if comment.len() == line.len() {
        return None;
    }
    let marks = comment.strip_prefix("covers:")?;
    let ids = marks.split(['[', ']']).map(str::trim);
    Some(ids.filter(|id| id.starts_with("MQTT")))
}

/// Parses the test name and result from a line of `cargo test` or `pytest -rA` output.
fn outcome(line: &str) -> Option<(&str, bool)> {
    let (test, passed) = if let Some(rest) = line.strip_prefix("test ") {
        let (test, outcome) = rest.rsplit_once(" ... ")?;
        (test, outcome == "ok")
    } else {
        let (outcome, rest) = line.split_once(' ')?;
        let passed = match outcome {
            "PASSED" => true,
            "FAILED" | "ERROR" => false,
            _ => return None,
        };
        (rest.split(['[', ' ']).next()?, passed)
    };
    Some((test.rsplit("::").next()?, passed))
}

/// Returns the results recorded on the page.
fn results_on(page: &str) -> Results {
    let read = |line: &str| {
        let mut cells = line.strip_prefix("| `")?.split(" | ");
        let name = cells.next()?;
        let _file = cells.next()?;
        let result = cells.next()?;
        Some((name.strip_suffix('`')?.to_owned(), result == "passed |"))
    };
    page.lines().filter_map(read).collect()
}

fn page(statements: &[Statement<'_>], tests: &[Test<'_>], results: &Results) -> String {
    let result = |tests: &[&Test<'_>]| match tests
        .iter()
        .all(|test| results.get(test.name) == Some(&true))
    {
        true => "passed",
        false => "failed",
    };
    let mut out = HEAD.to_owned();
    for (prefix, title) in VERSIONS {
        let _ = write!(
            out,
            "\n## {title}\n\n| Statement | Summary | Verified by | Result |\n|---|---|---|---|\n"
        );
        for one in
            statements.iter().filter(|one| one.applies_to_server && one.id.starts_with(prefix))
        {
            let shown: Vec<_> = tests.iter().filter(|test| test.covers.contains(&one.id)).collect();
            let names: Vec<_> = shown.iter().map(|test| format!("`{}`", test.name)).collect();
            let (by, result) = match one.note {
                Some(why) if shown.is_empty() => (why.to_owned(), ""),
                Some(but) => (format!("{} {but}", names.join(" ")), result(&shown)),
                None => (names.join(" "), result(&shown)),
            };
            let _ = writeln!(out, "| {} | {} | {by} | {result} |", one.id, one.text);
        }
    }
    out.push_str("\n## Tests\n\n| Test | File | Result |\n|---|---|---|\n");
    for test in tests {
        let _ = writeln!(out, "| `{}` | {} | {} |", test.name, test.file, result(&[test]));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "id\tbinds\tstatement\twhy\n\
        MQTT-1-1\tboth\tOne.\nMQTT-1-2\tclient\tTwo.\nMQTT311-1-1\tserver\tThree.\tnot here\n";

    fn repository(source: &str, table: &str, run: &str) -> Vec<(String, String)> {
        let file = |path: &str, text: &str| (path.to_owned(), text.to_owned());
        let mut files = vec![file("crates/a/tests/t.rs", source), file(STATEMENTS, table)];
        let results = run.lines().filter_map(outcome);
        let results = results.map(|(name, passed)| (name.to_owned(), passed)).collect();
        let page = page(&statements(table), &tests(&files).0, &results);
        files.push(file(PAGE, &page));
        files
    }

    #[test]
    fn server_statement_needs_a_passing_test_or_a_note() {
        let source = "// covers: [MQTT-1-1]\n// covers: [MQTT-1-2]\n#[test]\nfn it_is_so() {\n";
        let files = repository(source, TABLE, "test t::it_is_so ... ok\n");
        assert_eq!(findings(&files), [""; 0]);
        let page = text_of(&files, PAGE);
        assert!(page.contains("| MQTT-1-1 | One. | `it_is_so` | passed |\n"), "{page}");
        assert!(page.contains("| MQTT311-1-1 | Three. | not here |  |\n"), "{page}");
        assert!(!page.contains("Two."), "it binds clients only");

        let failed = repository(source, TABLE, "test t::it_is_so ... FAILED\n");
        assert_eq!(findings(&failed), [format!("{PAGE}: it_is_so failed")]);
        let without = repository("fn it_is_so() {\n", TABLE, "");
        assert_eq!(findings(&without).len(), 1, "neither a test nor a reason");
        let unknown = source.replace("1-2", "1-3");
        assert_eq!(findings(&repository(&unknown, TABLE, "test it_is_so ... ok\n")).len(), 1);
        let reason = source.replace("MQTT-1-2", "MQTT311-1-1");
        assert_eq!(findings(&repository(&reason, TABLE, "test it_is_so ... ok\n")).len(), 1);
        let deviates = TABLE.replace("not here", "DEVIATES: at night");
        let files = repository(&reason, &deviates, "test it_is_so ... ok\n");
        assert_eq!(findings(&files), [""; 0]);
        assert!(text_of(&files, PAGE).contains("| `it_is_so` DEVIATES: at night | passed |"));
    }

    #[test]
    fn page_is_out_of_date_when_a_test_is_renamed() {
        let source = "# covers: [MQTT-1-1]\ndef test_it(a):\n";
        let mut files = repository(source, TABLE, "PASSED t.py::test_it[5] - x\n");
        assert_eq!(findings(&files), [""; 0]);
        files[0].1 = source.replace("test_it", "test_that");
        assert_eq!(findings(&files).len(), 1);
    }

    #[test]
    fn covers_comment_must_precede_a_test() {
        let files = repository("// covers: [MQTT-1-1]\n", TABLE, "");
        assert!(findings(&files)[0].contains("no test follows"));
        assert!(marks("let covers: [MQTT; 1] = x;").is_none());
        assert!(marks("covers: [MQTT-1-1]").is_none());
    }
}
