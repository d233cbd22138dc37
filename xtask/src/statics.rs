//! Checks that the registries of a server declare no statics, which all servers of a process would share
//! (invariant 13 in ARCHITECTURE.md).

use crate::paths::{is_test_file, tokens};

/// The prefixes of the checked paths.
const CHECKED: &[&str] = &[
    "crates/programs/node/src/registry",
    "crates/programs/server/src/startup",
    "crates/services/imports/src/registry",
];

/// Checks one Rust file. `path` is relative to the repository.
pub(crate) fn findings(path: &str, source: &str) -> Vec<String> {
    if is_test_file(path) || !CHECKED.iter().any(|prefix| path.starts_with(prefix)) {
        return Vec::new();
    }

    let mut found = Vec::new();
    let mut is_lifetime = false;
    for (line, token) in tokens(source) {
        if token == "static" && !is_lifetime {
            found.push(format!(
                "{path}:{line}: all servers of a process share a static: keep the value in \
                 ServerState or in the kernel"
            ));
        }
        is_lifetime = token == "'";
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "crates/programs/node/src/registry/secrets/keys.rs";

    #[test]
    fn static_is_reported_in_every_position() {
        let source = "pub static A: u8 = 0;\nfn f() { static B: u8 = 0; }\n\
                      thread_local!(static C: u8 = 0);";
        assert_eq!(findings(PATH, source).len(), 3);
    }

    #[test]
    fn lifetimes_comments_and_strings_are_accepted() {
        let source = "// static\nconst A: &'static str = \"static\";";
        assert_eq!(findings(PATH, source), [""; 0]);
    }

    #[test]
    fn other_modules_are_exempt() {
        let path = "crates/programs/node/src/os/logging.rs";
        assert_eq!(findings(path, "static A: u8 = 0;"), [""; 0]);
    }
}
