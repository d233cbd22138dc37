//! Saved servers and logins, stored in `~/.config/robust/config.toml`.
//!
//! The file contains tokens. It is therefore replaced atomically with mode 600, and rejected if
//! other users can access it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::{CliError, CliResult, ErrorClass};
use super::secret::Secret;

/// A server and its saved login.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// The server URL.
    pub(crate) url: String,
    /// The logged-in user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    /// The token that the server issued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<Secret>,
    /// The id of the token, which `logout` needs to revoke it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_id: Option<String>,
    /// CA certificates to trust instead of the system's trust store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<PathBuf>,
}

/// All contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ContextStore {
    /// The context to use without `--context`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<String>,
    /// The contexts, by name.
    #[serde(default, rename = "context")]
    pub(crate) by_name: BTreeMap<String, Context>,
}

impl ContextStore {
    /// Reads the file. A missing file yields an empty store.
    pub(crate) fn load() -> CliResult<Self> {
        match path() {
            Some(path) => Self::load_from(&path),
            None => Ok(Self::default()),
        }
    }

    /// Reads the contexts. A missing file gives an empty store.
    fn load_from(path: &Path) -> CliResult<Self> {
        let name = path.display();
        let mode = match fs::metadata(path) {
            Ok(metadata) => metadata.mode(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(CliError::local(&name, error)),
        };

        let text = fs::read_to_string(path).map_err(|error| CliError::local(&name, error))?;
        let contexts: Self = toml::from_str(&text)
            .map_err(|error| CliError::local(&name, error.to_string().trim_end()))?;

        let has_tokens = contexts.by_name.values().any(|context| context.token.is_some());
        let is_accessible_to_others = mode & 0o077 != 0;
        if has_tokens && is_accessible_to_others {
            return Err(CliError::new(
                ErrorClass::Failed,
                format!("{name} contains tokens but is accessible to other users"),
            )
            .hint(format!("chmod 600 {name}")));
        }
        Ok(contexts)
    }

    /// Replaces the file.
    pub(crate) fn save(&self) -> CliResult {
        let path = path().ok_or_else(|| {
            CliError::new(ErrorClass::Failed, "cannot save contexts: HOME is not set")
                .hint("set ROBUST_CONFIG to a file path")
        })?;
        self.save_to(&path).map_err(|error| CliError::local(path.display(), error))
    }

    fn save_to(&self, path: &Path) -> std::io::Result<()> {
        let text = toml::to_string(self).map_err(std::io::Error::other)?;
        if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty())
        {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }

        let temporary = path.with_extension(format!("{}.new", std::process::id()));
        let written = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)
            .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| fs::rename(&temporary, path));
        if written.is_err() {
            // Ignore a cleanup failure in favor of the original error.
            let _ = fs::remove_file(&temporary);
        }
        written
    }

    /// Returns the named context, or the current one if `name` is `None`.
    pub(crate) fn select(&self, name: Option<&str>) -> CliResult<Option<&Context>> {
        let Some(name) = name.or(self.current.as_deref()) else { return Ok(None) };
        match self.by_name.get(name) {
            Some(context) => Ok(Some(context)),
            None => Err(context_not_found(name)),
        }
    }
}

/// Returns the error for an unknown context.
pub(crate) fn context_not_found(name: &str) -> CliError {
    CliError::new(ErrorClass::NotFound, format!("context {name} not found"))
        .hint("list the contexts with `robust-ctl context list`")
}

/// Returns the file's path: `ROBUST_CONFIG`, or a file in the user's configuration directory.
fn path() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(path) = variable("ROBUST_CONFIG") {
        return Some(path.into());
    }
    let directory = variable("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .or_else(|| variable("HOME").map(|home| PathBuf::from(home).join(".config")))?;
    Some(directory.join("robust/config.toml"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn store_round_trips_and_rejects_loose_permissions() {
        let directory =
            std::env::temp_dir().join(format!("robust-contexts-{}", std::process::id()));
        let path = directory.join("sub/config.toml");
        let context = Context {
            url: "https://a:8088".to_owned(),
            user: Some("admin".to_owned()),
            token: Some(Secret::new("t".to_owned())),
            token_id: Some("1".to_owned()),
            ca: None,
        };
        let contexts = ContextStore {
            current: Some("a".to_owned()),
            by_name: BTreeMap::from([("a".to_owned(), context)]),
        };
        assert_eq!(
            ContextStore::load_from(&path),
            Ok(ContextStore::default()),
            "a missing file is empty"
        );
        contexts.save_to(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(ContextStore::load_from(&path).as_ref(), Ok(&contexts));
        assert!(contexts.select(None).unwrap().is_some());
        assert_eq!(contexts.select(Some("b")).unwrap_err().kind, ErrorClass::NotFound);

        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(ContextStore::load_from(&path).unwrap_err().to_text().contains("chmod 600"));
        fs::remove_dir_all(&directory).unwrap();
    }
}
