//! Configuration changes made through the admin API, stored with their history in the data
//! directory.
//!
//! These values override the file, and are overridden by the environment and flags. Each entry
//! records the previous values, so that it can be rolled back. The field names are a stored format.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The name of the file in the data directory.
const FILE: &str = "config-changes.json";
/// The name of the file that replaces it at the next change.
const NEXT_FILE: &str = "config-changes.json.new";
/// The bytes by which the file can grow while the disk is full.
const SPARE_BYTES: usize = 8 << 10;
/// Maximum number of entries in the history.
const HISTORY_MAX: usize = 1_000;

/// The current overrides and their history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigHistory {
    /// The current overrides by key.
    pub values: BTreeMap<String, String>,
    /// The latest changes, oldest first.
    pub history: Vec<HistoryEntry>,
}

/// Opens the file of the next change, and keeps the space that it has.
fn open_next(data_dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600).open(data_dir.join(NEXT_FILE))
}

/// One change of one or more keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryEntry {
    /// The sequence number, starting at 1.
    pub number: u64,
    /// The time of the change in milliseconds since the Unix epoch.
    pub unix_ms: i64,
    /// The user who made the change.
    pub by: String,
    /// The changed values by key.
    pub steps: BTreeMap<String, ValueChange>,
}

/// A value before and after a change. `None` means that the key is not overridden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValueChange {
    /// The previous value.
    pub before: Option<String>,
    /// The new value.
    pub after: Option<String>,
}

impl ConfigHistory {
    /// Returns `true` if the history uses the file with this name in the data directory.
    #[must_use]
    pub fn uses_file(name: &str) -> bool {
        name == FILE || name == NEXT_FILE
    }

    /// Reads the history from the data directory. A missing file is an empty history.
    ///
    /// # Errors
    ///
    /// Returns a message that names the file if it cannot be read or parsed.
    pub fn read(data_dir: &Path) -> Result<Self, String> {
        let path = data_dir.join(FILE);
        let describe = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        match std::fs::read(&path) {
            Ok(text) => Self::parse(&text).map_err(|error| describe(&error)),
            // The storage engine reports an unusable data directory.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                Ok(Self::default())
            }
            Err(error) => Err(describe(&error)),
        }
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    ///
    /// Fails if the text is not the JSON form of a history.
    pub fn parse(text: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(text)
    }

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    ///
    /// Returns the I/O error if the file cannot be written or synced.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        let mut file = open_next(data_dir)?;
        file.write_all(&text)?;
        file.set_len(text.len() as u64)?;
        file.sync_all()?;

        std::fs::rename(data_dir.join(NEXT_FILE), data_dir.join(FILE))?;
        File::open(data_dir)?.sync_all()?;
        self.reserve_space(data_dir);
        Ok(())
    }

    /// Allocates the file of the next [`Self::write`], so that a setting that frees space can be
    /// changed on a full disk. If that fails, the write reports the cause when it meets it too.
    pub fn reserve_space(&self, data_dir: &Path) {
        let bytes = serde_json::to_vec_pretty(self).map_or(0, |text| text.len()) + SPARE_BYTES;
        let _ = open_next(data_dir).and_then(|mut file| file.write_all(&vec![b' '; bytes]));
    }

    /// Returns the history with `values` applied; `None` removes an override. No entry is added if
    /// no value changes.
    #[must_use]
    pub fn with(&self, values: BTreeMap<String, Option<String>>, by: &str, unix_ms: i64) -> Self {
        let mut changed = self.clone();
        let mut steps = BTreeMap::new();
        for (key, after) in values {
            let before = match &after {
                Some(after) => changed.values.insert(key.clone(), after.clone()),
                None => changed.values.remove(&key),
            };
            if before != after {
                steps.insert(key, ValueChange { before, after });
            }
        }

        if !steps.is_empty() {
            let number = self.history.last().map_or(1, |last| last.number + 1);
            changed.history.push(HistoryEntry { number, unix_ms, by: by.to_owned(), steps });
            let excess = changed.history.len().saturating_sub(HISTORY_MAX);
            changed.history.drain(..excess);
        }
        changed
    }

    /// Returns the values that restore the state after change `number` (0 is the initial state), or
    /// `None` if that change is not in the history.
    pub fn back_to(&self, number: u64) -> Option<BTreeMap<String, Option<String>>> {
        let known = self.history.first().is_some_and(|first| first.number <= number + 1);
        if !known || self.history.last().is_none_or(|last| last.number < number) {
            return None;
        }
        let later = self.history.iter().rev().take_while(|change| change.number > number);
        let steps = later.flat_map(|change| &change.steps);
        // The entries are visited newest first, so the oldest previous value of a key wins.
        Some(steps.map(|(key, step)| (key.clone(), step.before.clone())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(values: &[(&str, Option<&str>)]) -> BTreeMap<String, Option<String>> {
        values.iter().map(|(key, value)| ((*key).to_owned(), value.map(str::to_owned))).collect()
    }

    #[test]
    fn every_change_can_be_rolled_back() {
        let first = ConfigHistory::default().with(set(&[("a", Some("1"))]), "ada", 1);
        let second = first.with(set(&[("a", Some("2")), ("b", Some("3"))]), "ada", 2);
        let third = second.with(set(&[("a", None)]), "ben", 3);
        assert_eq!(third.values, BTreeMap::from([("b".to_owned(), "3".to_owned())]));
        for (number, then) in
            [(0, &ConfigHistory::default()), (1, &first), (2, &second), (3, &third)]
        {
            let back = third.with(third.back_to(number).expect("known"), "ada", 4);
            assert_eq!(back.values, then.values, "{number}");
        }
        assert_eq!(third.back_to(4), None);
        assert_eq!(ConfigHistory::default().back_to(0), None);
    }

    #[test]
    fn unchanged_values_add_no_entry() {
        let first = ConfigHistory::default().with(set(&[("a", Some("1"))]), "ada", 1);
        assert_eq!(first.with(set(&[("a", Some("1")), ("b", None)]), "ada", 2), first);
    }

    #[test]
    fn history_is_bounded() {
        let mut changes = ConfigHistory::default();
        for number in 0..HISTORY_MAX as i64 + 5 {
            changes = changes.with(set(&[("a", Some(&number.to_string()))]), "ada", number);
        }
        assert_eq!(changes.history.len(), HISTORY_MAX);
        assert_eq!((changes.back_to(4), changes.back_to(5).is_some()), (None, true));
    }
}
