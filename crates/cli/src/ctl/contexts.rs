//! Servers and logins that are kept between calls, in `~/.config/robust/config.toml`.
//!
//! The file holds tokens: it is written with mode 600, as a whole, and not read when others can.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::failure::{CliError, ErrorClass};
use super::secret::Secret;

/// A server and how to log in to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Context {
    /// The server's HTTP address.
    pub(super) url: String,
    /// Who logged in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<String>,
    /// What the server gave for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<Secret>,
    /// What the server calls the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token_id: Option<String>,
    /// Certificates of the authority that signed the server's, beside the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ca: Option<PathBuf>,
}

/// All contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ContextStore {
    /// The one that counts where none is named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) current: Option<String>,
    /// By name.
    #[serde(default, rename = "context")]
    pub(super) by_name: BTreeMap<String, Context>,
}

impl ContextStore {
    /// Reads the file; there may be none.
    pub(super) fn load() -> Result<Self, CliError> {
        match path() {
            Some(path) => Self::load_from(&path),
            None => Ok(Self::default()),
        }
    }

    fn load_from(path: &Path) -> Result<Self, CliError> {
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
        if has_tokens && mode & 0o077 != 0 {
            return Err(CliError::new(
                ErrorClass::Failed,
                format!("{name}: other users can read its tokens"),
            )
            .hint(format!("chmod 600 {name}")));
        }
        Ok(contexts)
    }

    /// Writes the file anew.
    pub(super) fn save(&self) -> Result<(), CliError> {
        let path = path().ok_or_else(|| {
            CliError::new(ErrorClass::Failed, "there is no home folder to keep contexts in")
                .hint("set ROBUST_CONFIG to a file")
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
            // The failure that is told is the first one.
            let _ = fs::remove_file(&temporary);
        }
        written
    }

    /// The context of this name, else the current one, else none.
    pub(super) fn select(&self, name: Option<&str>) -> Result<Option<&Context>, CliError> {
        let Some(name) = name.or(self.current.as_deref()) else { return Ok(None) };
        match self.by_name.get(name) {
            Some(context) => Ok(Some(context)),
            None => Err(context_not_found(name)),
        }
    }
}

/// There is no context of this name.
pub(super) fn context_not_found(name: &str) -> CliError {
    CliError::new(ErrorClass::NotFound, format!("there is no context {name}"))
        .hint("`robust-ctl context list` lists them")
}

/// Where the contexts are kept: ROBUST_CONFIG, else the user's configuration folder.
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
    fn what_is_saved_is_loaded_unless_others_can_read_its_tokens() {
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
            "there is none yet"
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
