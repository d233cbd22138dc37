//! Limits and timeouts of consumer groups.

use std::time::Duration;

/// The maximum length of a group ID, in bytes.
pub const GROUP_ID_BYTES_MAX: usize = 1024;
/// The maximum length of a topic name in a commit, in bytes.
pub const TOPIC_BYTES_MAX: usize = 1024;
/// The maximum length of `group.instance.id`, in bytes. Kafka's clients enforce the same limit.
pub const INSTANCE_ID_BYTES_MAX: usize = 249;
/// The maximum length of a protocol type or protocol name, in bytes.
pub const PROTOCOL_BYTES_MAX: usize = 1024;
/// The maximum number of protocols (assignors) of one member.
pub const PROTOCOLS_MAX: usize = 100;
/// The maximum length of the client ID prefix of a generated member ID, in bytes.
pub const MEMBER_ID_PREFIX_BYTES_MAX: usize = 255;

/// The memory that must be available for a new group, in bytes.
pub const NEW_GROUP_BYTES: usize = 4096;
/// The number of transactional ids in memory above which idle ones move to the disk.
pub const RESIDENT_TRANSACTIONAL_IDS: usize = 5_000;
/// The time after a request for which its transactional id stays in memory.
pub const TRANSACTIONAL_ID_IDLE_TIME: Duration = Duration::from_secs(1);
/// The maximum length of a transactional id, in bytes.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1024;
/// The maximum memory of the partitions and offsets of one transaction, in bytes.
pub const TRANSACTION_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum length of the metadata of a committed offset, in bytes
/// (`offset.metadata.max.bytes`).
pub const OFFSET_METADATA_BYTES_MAX: usize = 4096;
/// The memory that all groups can use until the broker reports what is available, in bytes.
pub const INITIAL_MEMORY_BYTES: usize = 512 * 1024 * 1024;

/// The maximum time that a new member's first JoinGroup waits for the other members. The member
/// must then retry.
pub const NEW_MEMBER_JOIN_MAX: Duration = Duration::from_secs(5 * 60);
/// How long a group without members and offsets remains visible.
pub const VACANT_GROUP_RETENTION: Duration = Duration::from_secs(10 * 60);
/// The interval at which a group is checked for expired offsets.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The time after a change of its subscriptions at which a group is checked.
pub const SUBSCRIPTION_SWEEP_DELAY: Duration = broker_api::UnsubscribedStream::DELAY;
/// How long offsets are retained after their group becomes empty (`offsets.retention.minutes`).
pub const OFFSET_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The maximum number of timers that fire in one call. The remaining timers fire in the next call,
/// which follows immediately.
pub(super) const TIMERS_PER_CALL: usize = 1_000;
