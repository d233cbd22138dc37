//! A password file in the format of `mosquitto_passwd`, with `name:hash` on each line. It is
//! reloaded when it changes.

use std::collections::HashMap;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant, SystemTime};

use security::PasswordHash;

/// Minimum interval between two checks for changes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the file.
const BYTES_MAX: u64 = 64 << 20;

/// The users of a file.
pub(super) struct PasswordFile {
    path: PathBuf,
    snapshot: Mutex<FileSnapshot>,
    /// This lock is not held while the file is read, because workers take it.
    users: RwLock<Arc<HashMap<String, String>>>,
}

struct FileSnapshot {
    checked_at: Instant,
    state: Option<(SystemTime, u64)>,
}

impl PasswordFile {
    /// Loads the file. A syntax error is reported with its line number.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let state = modified_and_size(path)?;
        let users = RwLock::new(Arc::new(read_users(path)?));
        let snapshot = FileSnapshot { checked_at: Instant::now(), state: Some(state) };
        Ok(Self { path: path.to_owned(), snapshot: Mutex::new(snapshot), users })
    }

    /// Returns the password hash of a user.
    pub(super) fn hash(&self, name: &str) -> Option<String> {
        self.users().get(name).cloned()
    }

    /// Returns the current users. If the file has become unreadable, the previous users stay valid.
    pub(super) fn users(&self) -> Arc<HashMap<String, String>> {
        let mut snapshot = self.snapshot.lock().expect("no panic under this lock");
        if snapshot.checked_at.elapsed() >= POLL_INTERVAL {
            snapshot.checked_at = Instant::now();
            let current_state = modified_and_size(&self.path).ok();
            if current_state != snapshot.state {
                snapshot.state = current_state;
                match read_users(&self.path) {
                    Ok(users) => {
                        *self.users.write().expect("no panic under this lock") = Arc::new(users)
                    }
                    Err(error) => tracing::warn!("{error}; keeping the previous users"),
                }
            }
        }
        self.loaded()
    }

    fn loaded(&self) -> Arc<HashMap<String, String>> {
        self.users.read().expect("no panic under this lock").clone()
    }

    /// Returns `true` if a user still has the hash with this [`entry_id`]. It does not read the file.
    pub(super) fn has_entry(&self, name: &str, id: u64) -> bool {
        self.loaded().get(name).is_some_and(|hash| entry_id(hash) == id)
    }
}

/// Returns a number that tells a hash from the other ones of its user.
pub(super) fn entry_id(hash: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(hash)
}

/// Returns the modification time and the size of the file.
fn modified_and_size(path: &Path) -> io::Result<(SystemTime, u64)> {
    let metadata = fs::metadata(path).map_err(|error| file_error(path, &error.to_string()))?;
    Ok((metadata.modified()?, metadata.len()))
}

fn file_error(path: &Path, message: &str) -> io::Error {
    io::Error::other(format!("password file {}: {message}", path.display()))
}

/// Reads the file, and returns the password hash of each user name.
fn read_users(path: &Path) -> io::Result<HashMap<String, String>> {
    let (_, size) = modified_and_size(path)?;
    if size > BYTES_MAX {
        return Err(file_error(path, "the file is larger than 64 MiB"));
    }
    let text = fs::read_to_string(path).map_err(|error| file_error(path, &error.to_string()))?;

    let mut users = HashMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        // The line is never printed, because it may contain a password.
        let entry = line.split_once(':').filter(|(_, hash)| PasswordHash::parse(hash).is_some());
        let (name, hash) = entry.ok_or_else(|| {
            file_error(
                path,
                &format!("line {number} is not name:hash; create the file with mosquitto_passwd"),
            )
        })?;
        users.insert(name.to_owned(), hash.to_owned());
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADA: &str = "ada:$6$c2FsdHNhbHRzYWx0$3aiBbchfIZo+1WYrkPzJjQxZ79F/NmwLQ+wF073kTd+6ANhaic8\
                       G/jWF/X4sqSFUKpLNdm1FZjBck6HQ8knM3A==\n";

    #[test]
    fn changed_file_is_reloaded_and_invalid_file_is_ignored() {
        let path = std::env::temp_dir().join(format!("robust-passwords-{}", std::process::id()));
        fs::write(&path, format!("# people\n\n{ADA}")).unwrap();
        let file = PasswordFile::open(&path).unwrap();
        let later = || file.snapshot.lock().unwrap().checked_at -= POLL_INTERVAL;
        assert!(file.hash("ada").unwrap().starts_with("$6$"));
        assert!(file.hash("bob").is_none());
        fs::write(&path, format!("{ADA}{}", ADA.replace("ada", "bob"))).unwrap();
        later();
        assert!(file.hash("bob").is_some());
        fs::write(&path, "bob:secret\n").unwrap();
        later();
        assert!(file.hash("ada").is_some(), "the previous users stay valid");
        let error = PasswordFile::open(&path).map(|_| ()).unwrap_err().to_string();
        assert!(error.contains("line 1") && !error.contains("secret"), "{error}");
        fs::remove_file(&path).unwrap();
    }
}
