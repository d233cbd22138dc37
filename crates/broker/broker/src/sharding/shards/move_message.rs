//! The steps with which a home moves a partition (ADR 148). Each of them can be repeated.

use bytes::Bytes;
use storage::LogPart;

/// Identifies a move. A shard refuses the steps of a move that its catalog does not have.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct MoveId {
    pub(crate) stream: [u8; 16],
    pub(crate) log: u64,
    pub(crate) copy: u64,
}

#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum MoveStep {
    /// Reads the original from an offset. `until` is the result of `Freeze`.
    Read { from: u64, until: Option<u64>, shares_objects: bool },
    /// Adds a part to the copy, if that ends at the offset from which the part was read.
    Store { from: u64, part: Box<PartitionPart> },
    /// Stops all changes of the original.
    Freeze,
}

#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum StepResult {
    /// A part to store. `Store` returns a part again when it has adopted its objects.
    Read(Box<PartitionPart>),
    /// The copy needs the records instead of their objects.
    NotAdopted,
    /// The end of the copy, and whether the copy can replace the original.
    Stored { end: u64, is_complete: bool },
    /// The end of the original.
    Frozen(u64),
}

/// A row, with the position of its table among those that move with a partition.
pub(crate) type MovedRow = (usize, Bytes, Bytes);

#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct PartitionPart {
    pub(crate) records: LogPart,
    /// The end of the original.
    pub(crate) end: u64,
    /// The offset from which the relay to the home needs the records.
    pub(crate) floor: Option<u64>,
    /// In the last part, the consumers, the bookmarks and the state of the relay.
    pub(crate) rows: Vec<MovedRow>,
}
