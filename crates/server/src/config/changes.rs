//! What was changed while the server ran: kept in the data folder, with its history.
//!
//! A value that was changed so goes over the file; the environment and flags go over it. Each change
//! says what it found, so that it can be taken back.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The file in the data folder.
const FILE: &str = "config-changes.json";
/// Changes that can be taken back.
const HISTORY_MAX: usize = 1_000;

/// All of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigHistory {
    /// The values that hold, by key.
    pub values: BTreeMap<String, String>,
    /// How they came about: the last changes, the oldest first.
    pub history: Vec<HistoryEntry>,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryEntry {
    /// Its number, from 1 on.
    pub number: u64,
    /// When, in milliseconds since 1970 (UTC).
    pub unix_ms: i64,
    /// Who.
    pub by: String,
    /// What it did, by key.
    pub steps: BTreeMap<String, ValueChange>,
}

/// A value before and after; `None`: as the file has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValueChange {
    /// Before.
    pub before: Option<String>,
    /// After.
    pub after: Option<String>,
}

impl ConfigHistory {
    /// What an earlier run kept.
    ///
    /// # Errors
    ///
    /// What is wrong with the file, as one sentence.
    pub fn read(data_dir: &Path) -> Result<Self, String> {
        let path = data_dir.join(FILE);
        let describe = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        match std::fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| describe(&error)),
            // A folder that cannot be is told by whoever needs it.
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

    /// Keeps them; they are there after a loss of power, or what was there before is.
    ///
    /// # Errors
    ///
    /// What the system says.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let temporary = data_dir.join(format!("{FILE}.new"));
        let mut options = OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        std::fs::rename(&temporary, data_dir.join(FILE))?;
        File::open(data_dir)?.sync_all()
    }

    /// The same with other values; `None` = as the file has it. What is so already is no change.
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
            let old = changed.history.len().saturating_sub(HISTORY_MAX);
            changed.history.drain(..old);
        }
        changed
    }

    /// The values to set so that all is as it was after this change (0 = before the first one);
    /// `None`: that is not known any more, or was never.
    pub fn back_to(&self, number: u64) -> Option<BTreeMap<String, Option<String>>> {
        let known = self.history.first().is_some_and(|first| first.number <= number + 1);
        if !known || self.history.last().is_none_or(|last| last.number < number) {
            return None;
        }
        let later = self.history.iter().rev().take_while(|change| change.number > number);
        let steps = later.flat_map(|change| &change.steps);
        // An earlier step comes later and wins.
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
    fn every_change_can_be_taken_back() {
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
    fn what_changes_nothing_is_no_change() {
        let first = ConfigHistory::default().with(set(&[("a", Some("1"))]), "ada", 1);
        assert_eq!(first.with(set(&[("a", Some("1")), ("b", None)]), "ada", 2), first);
    }

    #[test]
    fn the_history_is_bounded() {
        let mut changes = ConfigHistory::default();
        for number in 0..HISTORY_MAX as i64 + 5 {
            changes = changes.with(set(&[("a", Some(&number.to_string()))]), "ada", number);
        }
        assert_eq!(changes.history.len(), HISTORY_MAX);
        assert_eq!((changes.back_to(4), changes.back_to(5).is_some()), (None, true));
    }
}
