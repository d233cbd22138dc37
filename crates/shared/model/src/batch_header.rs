//! The positions of the fields in the header of Kafka's record batch v2, in bytes.
//!
//! ```text
//!  0 [base offset: i64][length: i32][leader epoch: i32]
//! 16 [magic: i8 = 2][crc: u32]
//! 21 [attributes: i16][last offset delta: i32]
//! 27 [base timestamp: i64][max timestamp: i64]
//! 43 [producer id: i64][producer epoch: i16][base sequence: i32]
//! 57 [records: i32]
//! 61 records, compressed as one block
//! ```
//!
//! All integers are big-endian. This batch is also the only stored record format (ADR 5).

/// The offset of the first record.
pub const BASE_OFFSET_AT: usize = 0;
/// The length of the batch, which counts the bytes from [`LENGTH_FROM`].
pub const LENGTH_AT: usize = 8;
/// The leader epoch.
pub const LEADER_EPOCH_AT: usize = 12;
/// The magic byte, which is the format version.
pub const MAGIC_AT: usize = 16;
/// The CRC-32C of the bytes from [`CRC_FROM`].
pub const CRC_AT: usize = 17;
/// The attributes.
pub const ATTRIBUTES_AT: usize = 21;
/// The low byte of the attributes, which has the codec and all of Kafka's flags.
pub const ATTRIBUTES_LOW_BYTE_AT: usize = ATTRIBUTES_AT + 1;
/// The timestamp that the deltas of the records are relative to.
pub const BASE_TIMESTAMP_AT: usize = 27;
/// The highest timestamp.
pub const MAX_TIMESTAMP_AT: usize = 35;
/// The producer id.
pub const PRODUCER_ID_AT: usize = 43;
/// The producer epoch.
pub const PRODUCER_EPOCH_AT: usize = 51;
/// The sequence number of the first record.
pub const BASE_SEQUENCE_AT: usize = 53;
/// The number of records.
pub const RECORD_COUNT_AT: usize = 57;
/// The size of the header.
pub const HEADER_BYTES: usize = 61;

/// The first byte that the length counts.
pub const LENGTH_FROM: usize = LEADER_EPOCH_AT;
/// The first byte that the checksum covers.
pub const CRC_FROM: usize = ATTRIBUTES_AT;
