//! Runs every static check on the files of the repository.

use std::path::Path;
use std::process::Command;

use crate::{
    conformance, error_text, forbidden_text, layers, module_layers, purity, readability, sources,
    statics, storage_proof,
};

/// Returns one line per problem.
pub(crate) fn findings(root: &Path) -> Vec<String> {
    let files = match text_files(root) {
        Ok(files) => files,
        Err(error) => return vec![format!("git ls-files: {error}")],
    };
    let mut found = layers::findings(root);
    let mut rust_files = Vec::new();
    for (path, text) in &files {
        found.extend(forbidden_text::findings(path, text));
        found.extend(purity::findings(path, text));
        if path.ends_with(".rs") {
            found.extend(sources::findings(path, text));
            found.extend(statics::findings(path, text));
            found.extend(error_text::findings(path, text));
            found.extend(readability::findings(path, text));
            rust_files.push((path.clone(), text.clone()));
        }
    }
    found.extend(sources::dead_files(&rust_files));
    found.extend(readability::paragraph_findings(&rust_files));
    found.extend(module_layers::findings(&files));
    found.extend(storage_proof::findings(&files));
    found.extend(conformance::findings(&files));
    found
}

/// Returns the path and text of every tracked or new file. Ignored, binary and deleted files are
/// skipped.
pub(crate) fn text_files(root: &Path) -> std::io::Result<Vec<(String, String)>> {
    let output = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root)
        .output()?;
    if !output.status.success() {
        return Err(std::io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let paths = String::from_utf8_lossy(&output.stdout);
    let paths = paths.split('\0').filter(|path| !path.is_empty());
    let text = |path: &str| Some((path.to_owned(), std::fs::read_to_string(root.join(path)).ok()?));
    Ok(paths.filter_map(text).collect())
}
