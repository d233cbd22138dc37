//! Checks that the tests and mutations named on the storage verification page exist.
//!
//! An identifier in backticks is a test name if it has at least three underscores, and a mutation
//! name if it has a hyphen. Every mutation must appear on the page.

use std::collections::BTreeSet;

pub(crate) const PAGE: &str = "docs/internals/storage-proof.md";
/// The directory that lists the mutations.
const MUTATIONS: &str = "scripts/mutations.d/";

/// Checks the page against all text files, given as path and text.
pub(crate) fn findings(files: &[(String, String)]) -> Vec<String> {
    let Some((_, page)) = files.iter().find(|(path, _)| path == PAGE) else {
        return vec![format!("{PAGE} is missing")];
    };
    let named = names(page);
    let mut tests = BTreeSet::new();
    let mut mutations = BTreeSet::new();
    for (path, text) in files {
        if path.starts_with(MUTATIONS) {
            mutations.extend(text.lines().filter_map(mutation));
        } else if path.ends_with(".rs") || path.ends_with(".py") {
            tests.extend(text.lines().filter_map(function));
        }
    }
    let unknown = named.iter().filter(|name| match name.contains('-') {
        true => !mutations.contains(*name),
        false => !tests.contains(*name),
    });
    let mut found: Vec<_> =
        unknown.map(|name| format!("{PAGE}: {name}: there is no such test or mutation")).collect();
    let forgotten = mutations.iter().filter(|name| !named.contains(*name));
    found.extend(forgotten.map(|name| format!("{PAGE}: the mutation {name} is not named")));
    found
}

/// Returns the words in backticks that have the form of a test or mutation name.
fn names(page: &str) -> BTreeSet<&str> {
    let quoted = page.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let letters = |name: &str| {
        name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c))
    };
    let quoted = quoted.filter(|name| letters(name));
    quoted.filter(|name| name.contains('-') || name.matches('_').count() > 2).collect()
}

/// The name in `name = ".."`.
fn mutation(line: &str) -> Option<&str> {
    line.strip_prefix("name = \"")?.strip_suffix('"')
}

/// Returns the name of the Rust or Python function that is defined on a line.
pub(crate) fn function(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let rest = line.strip_prefix("fn ").or_else(|| line.strip_prefix("def "))?;
    rest.split('(').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(page: &str, source: &str, list: &str) -> Vec<String> {
        let file = |path: &str, text: &str| (path.to_owned(), text.to_owned());
        let list = file("scripts/mutations.d/a.toml", list);
        findings(&[file(PAGE, page), file("crates/a/tests/t.rs", source), list])
    }

    #[test]
    fn page_must_name_existing_tests_and_every_mutation() {
        let source = "    fn it_is_as_said() {\n";
        let list = "name = \"no-sync\"\n";
        assert_eq!(checked("| `it_is_as_said`, `no-sync` |", source, list), [""; 0]);
        assert_eq!(checked("`it_is_as_said`", source, list).len(), 1, "a mutation is not named");
        assert_eq!(checked("`it_was_as_said` `no-sync`", source, list).len(), 1, "no such test");
        assert_eq!(checked("`no-sync` `no-other`", source, list).len(), 1, "no such mutation");
        assert_eq!(checked("`no-sync` `tests/crashes` `a_b`", source, list), [""; 0]);
    }
}
