//! An empty file, `durable.<lsn>`, whose name records an LSN that is known to be durable.
//!
//! No other file refers to the end of the WAL. Without the mark, a truncated or missing newest
//! segment would look like an earlier shutdown. The mark is only a lower bound, so it is renamed
//! rarely and is never synced.

use std::time::{Duration, Instant};

use crate::fs::vfs::{ROOT_DIR, Vfs};
use crate::wal::Wal;

/// The minimum time between two updates within one segment.
const INTERVAL: Duration = Duration::from_secs(60);

/// Returns the LSN in the name of a mark, or `None` for any other file.
pub(crate) fn parse_name(name: &str) -> Option<u64> {
    name.strip_prefix("durable.")?.parse().ok()
}

/// Returns the highest LSN that a mark among these files records, or 0.
pub(crate) fn lsn(names: &[String]) -> u64 {
    names.iter().filter_map(|name| parse_name(name)).max().unwrap_or_default()
}

/// Updates the mark of a WAL.
#[derive(Debug, Default)]
pub(crate) struct DurableMark {
    lsn: u64,
    updated: Option<Instant>,
}

impl DurableMark {
    /// Updates the mark if it does not yet cover a group of the current segment.
    pub(crate) fn update_for_segment(&mut self, wal: &Wal) {
        let first_lsn = wal.current.header.first_lsn;
        if self.lsn < first_lsn && wal.durable_lsn() >= first_lsn {
            self.update(wal);
        }
    }

    /// Updates the mark unless it has been updated recently.
    pub(crate) fn update_if_due(&mut self, wal: &Wal, now: Instant) {
        self.update_for_segment(wal);
        if self.updated.is_some_and(|updated| now >= updated + INTERVAL) {
            self.update(wal);
        }
    }

    /// Records the durable LSN. A failure only weakens the detection of damage.
    pub(crate) fn update(&mut self, wal: &Wal) {
        if wal.durable_lsn() <= self.lsn || wal.poisoned() {
            return;
        }

        self.lsn = wal.durable_lsn();
        self.updated = Some(Instant::now());
        if let Err(error) = write(wal.vfs.as_ref(), self.lsn) {
            tracing::debug!(%error, "failed to record the durable LSN in the data directory");
        }
    }
}

fn write(vfs: &dyn Vfs, lsn: u64) -> std::io::Result<()> {
    let name = format!("durable.{lsn:020}");
    let mut marks = vfs.list(ROOT_DIR)?;
    marks.retain(|name| parse_name(name).is_some());
    match marks.pop() {
        Some(newest) if newest == name => {}
        Some(newest) => vfs.rename(&newest, &name)?,
        None => drop(vfs.create(&name)?),
    }
    // A power loss during a rename can leave both names.
    marks.iter().try_for_each(|older| vfs.remove(older))
}
