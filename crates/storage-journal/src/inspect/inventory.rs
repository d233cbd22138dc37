//! The files of a folder: what they are for and what they hold.

use super::wal_scan::{self, ManifestBounds, SegmentSummary};
use super::{Contents, Corruption, DataDir, InspectError, LogSummary};
use crate::flush;
use crate::journal::LOCK_FILE;
use crate::manifest::{self, ManifestState};
use crate::reserve;
use crate::rest::FileId;
use crate::rest::data_file::{self, DataFileKind};
use crate::rest::state_table::{self, Table};

/// What a folder has.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The segments of the chain, the oldest first.
    pub segments: Vec<SegmentSummary>,
    /// Every group up to this one was durable: the proven point D.
    pub durable_lsn: u64,
    /// The last group that a start would keep.
    pub last_lsn: u64,
    /// Free segment files with their lengths.
    pub pool: Vec<(String, u64)>,
    /// What the manifest says, once something rests.
    pub manifest: Option<ManifestSummary>,
    /// State tables, the base first.
    pub tables: Vec<TableSummary>,
    /// Resting files.
    pub data_files: Vec<DataFileSummary>,
    /// The logs.
    pub logs: Vec<LogSummary>,
    /// The state's tables with the number of their rows.
    pub rows: Vec<(String, usize)>,
    /// Files that no start needs.
    pub leftovers: Vec<String>,
    /// What stood in the way.
    pub corruptions: Vec<Corruption>,
}

/// What the manifest says.
#[derive(Clone, Debug)]
pub struct ManifestSummary {
    /// Identity of the folder.
    pub dir_id: [u8; 16],
    /// How often something was written to rest since the folder was made, by process.
    pub boot: u32,
    /// The state tables hold the effects of the groups up to this one.
    pub lsn: u64,
    /// Segments below this are not needed.
    pub wal_oldest: u64,
}

/// A state table.
#[derive(Clone, Debug)]
pub struct TableSummary {
    /// Its file.
    pub file: String,
    /// Its length.
    pub bytes: u64,
    /// Rows in it, deleted ones included; none when it cannot be read.
    pub entries: Option<u64>,
}

/// A resting file.
#[derive(Clone, Debug)]
pub struct DataFileSummary {
    /// Its files, the one with the data first.
    pub files: Vec<String>,
    /// Whether it is the segment file of one hot log.
    pub dedicated: bool,
    /// Bytes of its files.
    pub bytes: u64,
    /// Logs of which it holds something.
    pub logs: u64,
    /// Records in it.
    pub records: u64,
    /// Records that nobody needs any more.
    pub dead: u64,
}

impl DataDir {
    /// Says what is there. What is damaged is left out and told in [`Inventory::damages`].
    ///
    /// # Errors
    ///
    /// [`Refused`] when the folder cannot be listed.
    pub fn inspect(&self) -> Result<Inventory, InspectError> {
        match self.contents() {
            Ok(contents) => self.inventory_from_contents(&contents),
            Err(InspectError::Corrupt(corruption)) => self.inventory_from_files(corruption),
            Err(error) => Err(error),
        }
    }

    fn inventory_from_contents(&self, contents: &Contents) -> Result<Inventory, InspectError> {
        let names = self.names()?;
        let content = contents.content.as_ref();
        let mut inventory = Inventory {
            segments: contents.scan.segments.clone(),
            durable_lsn: contents.scan.durable_lsn,
            last_lsn: contents.scan.last_lsn,
            pool: self.pool(&names),
            manifest: content.map(ManifestSummary::of),
            logs: contents.logs(),
            rows: contents.tables(),
            leftovers: leftovers(&names, content),
            corruptions: contents.scan.corruptions.clone(),
            ..Inventory::default()
        };
        inventory.leftovers.extend(contents.scan.leftovers.iter().cloned());
        let Some(content) = content else { return Ok(inventory) };
        inventory.tables = self.tables(content);
        for (id, file) in &content.data_files {
            let kind = flush::kind_of(file);
            let mut data_file = DataFileSummary {
                files: data_file::names(*id, kind).collect(),
                dedicated: matches!(kind, DataFileKind::Dedicated { .. }),
                bytes: file.bytes,
                logs: 0,
                records: 0,
                dead: 0,
            };
            contents.count(*id, &mut data_file);
            inventory.data_files.push(data_file);
        }
        Ok(inventory)
    }

    /// What can be told without the state.
    fn inventory_from_files(&self, corruption: Corruption) -> Result<Inventory, InspectError> {
        let names = self.names()?;
        let read = manifest::read(self.vfs.as_ref());
        let known = ManifestBounds::of(&read);
        let content = read.ok().flatten();
        let scan = wal_scan::scan(self.vfs.as_ref(), &names, known, &mut |_| Ok(()));
        let mut corruptions = vec![corruption];
        corruptions.extend(scan.corruptions);
        Ok(Inventory {
            segments: scan.segments,
            durable_lsn: scan.durable_lsn,
            last_lsn: scan.last_lsn,
            pool: self.pool(&names),
            manifest: content.as_ref().map(ManifestSummary::of),
            tables: content.as_ref().map(|content| self.tables(content)).unwrap_or_default(),
            leftovers: scan.leftovers,
            corruptions,
            ..Inventory::default()
        })
    }

    fn pool(&self, names: &[String]) -> Vec<(String, u64)> {
        let free = names.iter().filter(|name| name.ends_with(".free"));
        let length = |name: &String| self.vfs.open(name).and_then(|file| file.length());
        free.map(|name| (name.clone(), length(name).unwrap_or_default())).collect()
    }

    fn tables(&self, content: &ManifestState) -> Vec<TableSummary> {
        let summary = |file: &manifest::StateFile| TableSummary {
            file: state_table::name(file.id),
            bytes: file.bytes,
            entries: Table::open(self.vfs.as_ref(), file.id).ok().map(|table| table.len()),
        };
        content.state.iter().map(summary).collect()
    }
}

impl ManifestSummary {
    fn of(content: &ManifestState) -> Self {
        Self {
            dir_id: content.dir_id,
            boot: content.boot,
            lsn: content.lsn,
            wal_oldest: content.wal_oldest,
        }
    }
}

impl Contents {
    /// Counts what a resting file holds.
    fn count(&self, id: FileId, summary: &mut DataFileSummary) {
        let Some(directory) = self.data_file(id).and_then(|data_file| data_file.directory().ok())
        else {
            return;
        };
        let state = self.read_state.state();
        for meta in directory {
            let needed = match state.extent_in(meta.log, id.0, meta.base) {
                Some(_) => state.needed_in(meta.log, meta.base, meta.last),
                None => 0,
            };
            summary.logs += 1;
            summary.records += meta.records;
            summary.dead += meta.records.saturating_sub(needed);
        }
    }
}

/// Files that no start needs, but for segments.
pub(super) fn leftovers(names: &[String], content: Option<&ManifestState>) -> Vec<String> {
    let mut needed: Vec<String> = [LOCK_FILE, "CURRENT", reserve::NAME].map(str::to_owned).into();
    if let Some(content) = content {
        let data_files = content.data_files.iter();
        needed
            .extend(data_files.flat_map(|(id, file)| data_file::names(*id, flush::kind_of(file))));
        needed.extend(content.state.iter().map(|file| state_table::name(file.id)));
    }
    let kept = |name: &&String| {
        needed.contains(name)
            || [".seg", ".free", ".manifest"].iter().any(|end| name.ends_with(end))
    };
    names.iter().filter(|name| !kept(name)).cloned().collect()
}
