//! The encoding of WAL groups, frames and entries, and of checkpoint rows. This module does no I/O.

pub(crate) mod codec;
pub(crate) mod entry;
pub(crate) mod flipped_bit;
pub mod frame;
pub mod group;
pub(crate) mod raft;
pub(crate) mod rows;
pub mod tier_rows;
