//! Rejects machine-specific paths and package registry host names in any text file.
//!
//! Each string is written in two halves, so that this file passes its own check.

/// Machine-specific directories, matched at the start of a path.
const MACHINE_PATHS: &[&str] =
    &[concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/Us", "ers/")];

/// Registry hosts. Users may have mirrors, and each package manager has its own default.
const REGISTRY_HOSTS: &[&str] = &[
    concat!("registry.npm", "js.org"),
    concat!("registry.yarn", "pkg.com"),
    concat!("pypi", ".org"),
    concat!("files.python", "hosted.org"),
    concat!("repo1.ma", "ven.org"),
    concat!("repo.maven.ap", "ache.org"),
    concat!("static.crates", ".io"),
    concat!("index.crates", ".io"),
    concat!("proxy.go", "lang.org"),
    concat!("deb.deb", "ian.org"),
    concat!("static.rust-", "lang.org"),
];

/// Generated files and the license, which may name hosts.
const EXEMPT_FILES: &[&str] = &["Cargo.lock", "go.sum", "LICENSE"];

/// Checks one text file; `path` is relative to the repository.
pub(crate) fn findings(path: &str, text: &str) -> Vec<String> {
    let name = path.rsplit('/').next().unwrap_or(path);
    if EXEMPT_FILES.contains(&name) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let number = number + 1;
        for word in MACHINE_PATHS.iter().filter(|word| starts_a_path(line, word)) {
            found.push(format!("{path}:{number}: {word}: a path of one machine"));
        }
        for word in REGISTRY_HOSTS.iter().filter(|word| line.contains(*word)) {
            found.push(format!("{path}:{number}: {word}: do not hard-code a registry host"));
        }
    }
    found
}

fn starts_a_path(line: &str, directory: &str) -> bool {
    line.match_indices(directory).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | '}' | '*'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_path_is_reported() {
        let line = format!("cd {}clone\n", MACHINE_PATHS[0]);
        let expected = format!("a.sh:1: {}: a path of one machine", MACHINE_PATHS[0]);
        assert_eq!(findings("a.sh", &line), [expected]);
    }

    #[test]
    fn machine_directory_inside_another_path_is_accepted() {
        let line = format!("docs{}flow and $HOME{}x", MACHINE_PATHS[0], MACHINE_PATHS[0]);
        assert_eq!(findings("a.md", &line), [""; 0]);
    }

    #[test]
    fn registry_host_is_reported_except_in_lock_files() {
        let line = format!("curl https://{}/x", REGISTRY_HOSTS[0]);
        assert_eq!(findings("a.sh", &line).len(), 1);
        assert_eq!(findings("Cargo.lock", &line), [""; 0]);
    }
}
