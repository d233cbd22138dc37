//! `[default_stream]` and `[[stream]]`: the streams that the configuration declares.

use broker_api::Durability;

use crate::schema::section;
use crate::{
    ByteSize, Config, ConfigDuration, Discard, Key, OptionalLimit, RetentionPolicy, TableKeys,
};

section! {
    /// `[default_stream]`.
    pub struct DefaultStreamConfig in "default_stream" at Config.default_stream {
        /// Number of partitions of the default stream, which stores persistent messages that match
        /// no other stream. With more than one, the subject selects the partition, and the backlog
        /// of a session is in publish order only within each. The number cannot be changed once the
        /// stream exists.
        pub partitions: u32 = 1,
        /// Maximum age of records in the default stream.
        pub max_age: OptionalLimit<ConfigDuration> =
            OptionalLimit(Some(ConfigDuration(7 * 86_400_000))),
        /// Maximum size of all partitions of the default stream together. The oldest records are
        /// deleted first. Unless the key is set, the size is at most a quarter of the disk.
        pub max_bytes: OptionalLimit<ByteSize> = OptionalLimit(Some(ByteSize(10 << 30))),
        /// When the default stream acknowledges a write; see `[[stream]]`. It cannot be changed
        /// once the stream exists.
        pub durability: Durability = Durability::Durable,
    }
}

section! {
    /// One `[[stream]]`.
    pub struct StreamConfig in "stream" at StreamConfig {
        /// Name of the stream, which must be a valid Kafka topic name. It is required.
        pub name: String = String::new(),
        /// Filters for the subjects that the stream captures, in MQTT (`orders/#`) or NATS
        /// (`orders.>`) spelling. Without filters, the stream captures the subject that equals its
        /// name.
        pub filters: Vec<String> = Vec::new(),
        /// Number of partitions. 0 selects `kafka.default_partitions`.
        pub partitions: u32 = 0,
        /// Maximum age of records.
        pub max_age: OptionalLimit<ConfigDuration> = OptionalLimit(None),
        /// Maximum size of each partition.
        pub max_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Maximum number of records in each partition.
        pub max_records: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of records per subject, up to 1,000,000. The oldest are deleted first.
        pub max_per_subject: OptionalLimit<u32> = OptionalLimit(None),
        /// Behavior at `max_bytes` or `max_records`: `old` deletes the oldest records, and `new`
        /// rejects new messages.
        pub discard: Discard = Discard::Old,
        /// With `limits`, only the limits delete records. With `interest`, a record is also deleted
        /// once every durable session that reads the stream has acknowledged it; without such
        /// sessions, records are kept.
        pub retention_policy: RetentionPolicy = RetentionPolicy::Limits,
        /// Whether only the newest record of each key is kept. A message without a key uses its
        /// subject as the key. `max_age`, `max_bytes` and `max_records` still apply.
        pub compact: bool = false,
        /// How long compaction keeps a tombstone (a record without a value) after removing the
        /// older records of its key, so that consumers see the deletion.
        pub delete_retention: OptionalLimit<ConfigDuration> =
            OptionalLimit(Some(ConfigDuration(broker_api::DELETE_RETENTION_MS))),
        /// Maximum size of a message in this stream. `none` selects `limits.max_message_bytes`.
        pub max_message_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Maximum number of expired bytes that one durable session or queue can pin because it has
        /// not consumed them. Older records are dropped for that consumer and counted. For a queue,
        /// the size is estimated from the average size of unexpired messages, so a few large
        /// messages can exceed it. With `none`, no record is dropped.
        pub max_pinned_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Maximum time for which a session or queue can pin an expired record. With `none`, no
        /// record is dropped.
        pub max_pinned_age: OptionalLimit<ConfigDuration> = OptionalLimit(None),
        /// Age from which records that are in the object tier leave the local disk. `none` selects
        /// `tier.local_max_age`.
        pub local_max_age: OptionalLimit<ConfigDuration> = OptionalLimit(None),
        /// Size of each partition that stays on the local disk once it is in the object tier.
        /// `none` selects `tier.local_max_bytes`.
        pub local_max_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// When a write is acknowledged. `durable` waits for fsync. `async` waits for the write,
        /// which survives a crash of the process but not a power failure. `memory` does not wait,
        /// and a restart empties the stream. Messages for durable queues are also synced with
        /// `async`. The value cannot be changed once the stream exists.
        pub durability: Durability = Durability::Durable,
    }
}

impl TableKeys for StreamConfig {
    const NAME: &'static str = "stream";
    const ABOUT: &'static str = "Each `[[stream]]` table declares one stream, which is created at \
        startup if it does not exist.";
    const HAS_PLAIN_NAME: bool = false;
    const ROWS: &'static [Key<Self>] = Self::KEYS;

    fn name(&self) -> &str {
        &self.name
    }
}

/// Returns `true` if `name` is a valid stream name.
pub(crate) fn is_stream_name(name: &str) -> bool {
    model::render::stream_name::parse(name.as_bytes()).is_ok()
}
