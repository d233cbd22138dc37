//! Reads the WAL segments on the simulated disk without the engine.

use std::ops::Range;

use bytes::Bytes;
use storage_journal::format::group::{self, GroupHeader};
use storage_journal::manifest::{self, ManifestState};
use storage_journal::random::Random;
use storage_journal::sim::SimFs;
use storage_journal::vfs::Vfs;
use storage_journal::wal::segment::{FIRST_GROUP, SegmentHeader};

/// One valid group.
#[derive(Clone, Debug)]
pub(crate) struct GroupLocation {
    /// The file.
    pub(crate) name: String,
    /// The byte range in the file, including padding.
    pub(crate) range: Range<usize>,
    /// The decoded header.
    pub(crate) header: GroupHeader,
}

/// The valid groups in order, up to the first invalid one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chain {
    /// The groups.
    pub(crate) groups: Vec<GroupLocation>,
    /// The highest LSN that is known to be durable.
    pub(crate) durable_lsn: u64,
    /// Engine clock of the last group or header.
    pub(crate) clock_ms: i64,
    /// The header of the newest segment.
    pub(crate) newest: Option<SegmentHeader>,
    /// The manifest state, if a manifest exists.
    pub(crate) manifest: Option<ManifestState>,
}

impl Chain {
    /// Reads the chain that ends in the newest segment.
    pub(crate) fn read(sim: &SimFs) -> Self {
        let names = sim.list("").expect("the process is alive");
        let mut segments: Vec<_> = names
            .into_iter()
            .filter(|name| name.ends_with(".seg"))
            .filter_map(|name| {
                let bytes = Bytes::from(sim.contents(&name)?);
                let header = SegmentHeader::decode(&bytes).ok()?;
                Some((name, header, bytes))
            })
            .collect();
        segments.sort_by_key(|(_, header, _)| header.sequence);
        let mut chain = Self { newest: segments.last().map(|one| one.1), ..Self::default() };
        chain.manifest = manifest::read(sim).ok().flatten();
        let wal_oldest = chain.manifest.as_ref().map_or(0, |content| content.wal_oldest);
        let oldest = chain.newest.map_or(0, |header| header.oldest).max(wal_oldest);
        segments.retain(|(_, header, _)| header.sequence >= oldest);
        let ends: Vec<_> = segments.iter().skip(1).map(|one| one.1.previous_end).collect();
        for (index, (name, header, bytes)) in segments.iter().enumerate() {
            chain.durable_lsn = chain.durable_lsn.max(header.durable_lsn);
            chain.clock_ms = chain.clock_ms.max(header.clock_ms);
            let end = ends.get(index).map_or(bytes.len(), |end| bytes.len().min(*end as usize));
            chain.walk(name, header, bytes, end);
        }
        chain
    }

    fn walk(&mut self, name: &str, segment: &SegmentHeader, bytes: &Bytes, end: usize) {
        let mut at = FIRST_GROUP as usize;
        let mut lsn = segment.first_lsn;
        while at < end {
            let group = bytes.slice(at..);
            let header = GroupHeader::decode(&group, &segment.uuid);
            let Some(header) = header.filter(|header| header.lsn == lsn) else { break };
            if group::decode_frames(&group, &header, &segment.uuid).is_err() {
                break;
            }
            let next = at + header.padded() as usize;
            self.durable_lsn = self.durable_lsn.max(header.durable_lsn);
            self.clock_ms = self.clock_ms.max(header.clock_ms);
            self.groups.push(GroupLocation { name: name.to_owned(), range: at..next, header });
            at = next;
            lsn += 1;
        }
        // Headers after an invalid group can still record a higher durable LSN.
        for at in (at.next_multiple_of(4096)..end).step_by(4096) {
            let header = GroupHeader::decode(&bytes.slice(at..), &segment.uuid);
            let durable = header.map_or(0, |header| header.durable_lsn);
            self.durable_lsn = self.durable_lsn.max(durable);
        }
    }

    /// Returns the groups that are known to be durable, in which any flipped bit must be detected.
    pub(crate) fn proven(&self) -> impl Iterator<Item = &GroupLocation> {
        self.groups.iter().filter(|group| group.header.lsn <= self.durable_lsn)
    }

    /// Returns the file and position of a random byte in a durable group.
    pub(crate) fn pick_proven(&self, random: &mut Random) -> Option<(String, usize)> {
        let proven: Vec<_> = self.proven().collect();
        let group = proven.get(random.below(proven.len() as u64) as usize)?;
        // Favor the frames, which are a small part of the group, but also cover the padding.
        let length = if random.chance(80) { group.header.length } else { group.range.len() };
        let byte = group.range.start + random.below(length as u64) as usize;
        Some((group.name.clone(), byte))
    }
}
