//! The Kafka sink and source (ADR 63). Both send their own requests, so that every connection passes
//! the allowed hosts, also one to an address that a broker has advertised (ADR 145).

mod batches;
mod connection;
mod copy;
mod sink;
mod source;

use std::time::Duration;

pub use self::copy::{CopyCommand, CopyCommands, CopyError, TopicCopies};
pub(crate) use self::sink::{KafkaSink, probe_sink};
pub(crate) use self::source::{KafkaSource, probe_source, subject_of};

/// Maximum size of a response in bytes.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Interval at which new partitions are detected.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The highest version of Metadata that the connectors send.
const METADATA_VERSION_MAX: i16 = 12;

/// The 32-bit MurmurHash2 with the seed of Kafka's default partitioner.
fn murmur2(key: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    let (words, rest) = key.as_chunks::<4>();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (word ^ (word >> 24)).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let word = rest.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}
