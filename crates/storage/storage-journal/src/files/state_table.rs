//! State tables: immutable sorted files of keys and values.
//!
//! A table is written sequentially, synced and then only read. An entry without a value is a
//! tombstone, which hides the key in older tables. A checkpoint consists of a base table and a few
//! deltas, which [`merge()`] combines into one table.
//!
//! ```text
//! header, 64 bytes
//!   0 [magic: 8 bytes "RMQSTATE"][format: u16][reserved: u16]
//!  12 [compat: u32][ro_compat: u32][incompat: u32]     feature flags
//!  24 [file id: u64][key id: u32]                      key id: reserved, always 0
//!  36 zeros
//!  60 [crc: u32]                                       crc32c over 0..60: the file's seed
//! blocks, back to back: 64 KiB at most, or one entry that is longer
//!   0 [length: u32][crc: u32]                          over 8..length, seeded
//!   8 [entries: u32][reserved: u32]
//!  16 entries: [key length: u32][value length + 1: u32, 0 is a tombstone][key][value]
//! index: one entry per block, crc in the footer
//!   0 [position: u64][length: u32][crc: u32]           the crc is the block's own
//!  16 [fence length: u16][fence]
//! footer, the last 64 bytes
//!   0 [magic: 8 bytes "RMQSTEND"][index position: u64][index length: u64][index crc: u32]
//!  28 [blocks: u32][entries: u64][file id: u64]
//!  48 zeros
//!  60 [crc: u32]                                       over 0..60, seeded
//! ```
//!
//! All integers are little-endian, and keys are strictly ascending. Every byte is covered by a
//! checksum. The header's checksum seeds all others, so a part of one file is never valid in
//! another.
//!
//! A *fence* is the shortest prefix of a block's first key that is greater than the previous key,
//! truncated to 128 bytes. This keeps the index below 1% of the file size for any key length. A
//! lookup may have to read several blocks whose fences were truncated to the same bytes.

mod copy;
mod layout;
mod merge;
mod read;
mod salvage;
mod write;

pub(crate) use copy::{copy_damage, copy_name, ensure_copy, is_copy, restore_from_copy};
pub use layout::{KEY_BYTES_MAX, ReadError, TableCorruption, VALUE_BYTES_MAX, name};
pub(crate) use merge::merged_from;
pub use merge::{Merged, Tombstones, merge, merged};
pub use read::{Entries, Table, verify};
pub(crate) use salvage::salvage;
pub use write::{TableStats, write};
pub(crate) use write::{Writer, in_memory};

use bytes::Bytes;

/// A key and its value, or `None` for a tombstone.
pub type Entry = (Bytes, Option<Bytes>);
