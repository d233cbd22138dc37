//! The description of damage that an engine has found.

use std::ops::Range;

use super::{LogId, Offset};

/// Damage that the engine has found in one of its files and has quarantined (ADR 40).
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Damage {
    /// The name of the file in the data directory.
    pub file: String,
    /// The problem and, if no offsets are given, its consequence.
    pub reason: String,
    /// The records that readers skip because of the damage, if there are any.
    pub lost: Option<LostOffsets>,
    /// The Unix time of the detection in milliseconds.
    pub detected_ms: i64,
}

/// The offsets of lost records. They are never assigned again.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct LostOffsets {
    /// The log.
    pub log: LogId,
    /// The offsets. The range is not empty.
    pub offsets: Range<Offset>,
    /// `false` if the lost data could have contained any number of these offsets, or none.
    pub is_certain: bool,
}

impl Damage {
    /// Describes the damage on one line. `owner` names the stream or queue of the lost records.
    pub fn describe(&self, owner: Option<&str>) -> String {
        let Self { file, reason, .. } = self;
        let Some(LostOffsets { log, offsets, is_certain }) = &self.lost else {
            return format!("{file}: {reason}");
        };
        let owner = owner.map_or_else(|| format!("log {}", log.0), str::to_owned);
        let first = offsets.start;
        let last = offsets.end.saturating_sub(1);
        let verb = if *is_certain { "are" } else { "may be" };
        format!("offsets {first} to {last} of {owner} {verb} lost ({file}: {reason})")
    }
}
