//! The names, types and defaults of the configs of topics, groups, brokers and client quotas.

/// The type and the allowed values of a config.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Boolean,
    /// A 32-bit integer with its lowest and highest value.
    Int(i32, i32),
    /// A 64-bit integer with its lowest value.
    Long(i64),
    /// A number from 0 to 1.
    Ratio,
    Choice(&'static [&'static str]),
    /// A list of `delete` and `compact`.
    CleanupPolicy,
    /// A list of Kafka's group protocols.
    GroupProtocols,
    /// A list of `PARTITION:BROKER`, or `*`.
    Replicas,
    /// `earliest`, `latest` or `by_duration:` with an ISO 8601 duration.
    OffsetReset,
}

/// A config.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// The value if nothing else is set. It is empty if the node's configuration supplies it.
    pub(crate) default: &'static str,
    /// The broker config that supplies the default, or an empty string.
    pub(crate) broker: &'static str,
    pub(crate) documentation: &'static str,
}

/// The topic config of KIP-1163, which makes a stream a bucket stream.
pub(crate) const DISKLESS: &str = "diskless.enable";
pub(crate) const GROUP_PROTOCOLS: &str = "group.coordinator.rebalance.protocols";
pub(crate) const PRODUCER_EXPIRATION: &str = "producer.id.expiration.ms";

/// Maximum length of a value in bytes.
const VALUE_BYTES_MAX: usize = 16 << 10;
pub(crate) const UNLIMITED: &str = "9223372036854775807";
const GZIP_LEVEL: &str = "compression.gzip.level";
const NO_EFFECT: &str = "Tunes the files or the replication of Apache Kafka. It is only stored.";
const POSITIVE: Kind = Kind::Int(1, i32::MAX);
const CODECS: Kind = Kind::Choice(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]);
const ISOLATION_LEVELS: Kind = Kind::Choice(&["read_committed", "read_uncommitted"]);

const fn key(name: &'static str, kind: Kind, default: &'static str) -> Key {
    Key { name, kind, default, broker: "", documentation: NO_EFFECT }
}

impl Key {
    const fn of(self, broker: &'static str) -> Self {
        Self { broker, ..self }
    }

    const fn doc(self, documentation: &'static str) -> Self {
        Self { documentation, ..self }
    }

    /// Returns the type's number in a DescribeConfigs response.
    pub(crate) fn wire_type(&self) -> i8 {
        match self.kind {
            Kind::Boolean => 1,
            Kind::Choice(_) | Kind::OffsetReset => 2,
            Kind::Int(..) => 3,
            Kind::Long(_) => 5,
            Kind::Ratio => 6,
            Kind::CleanupPolicy | Kind::GroupProtocols | Kind::Replicas => 7,
        }
    }

    /// Validates a value as Kafka does, and returns it in the form in which it is shown.
    ///
    /// # Errors
    ///
    /// Returns a message for the client that names the config as `name`.
    pub(crate) fn check(&self, name: &str, value: &str) -> Result<String, String> {
        let text = value.trim();
        if text.len() > VALUE_BYTES_MAX {
            return Err(format!("the value of {name} exceeds {VALUE_BYTES_MAX} bytes"));
        }

        let (is_valid, expected) = match self.kind {
            Kind::Boolean => {
                (text.to_ascii_lowercase().parse::<bool>().is_ok(), "true or false".to_owned())
            }
            Kind::Int(..) if self.name == GZIP_LEVEL && text.parse::<i32>() == Ok(0) => {
                (false, "-1 or an integer from 1 to 9".to_owned())
            }
            Kind::Int(min, max) => (
                text.parse().is_ok_and(|number| (min..=max).contains(&number)),
                format!("an integer from {min} to {max}"),
            ),
            Kind::Long(min) => (
                text.parse().is_ok_and(|number: i64| number >= min),
                format!("an integer of at least {min}"),
            ),
            Kind::Ratio => (
                text.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)),
                "a number from 0 to 1".to_owned(),
            ),
            Kind::Choice(all) => (all.contains(&text), format!("one of {}", all.join(", "))),
            Kind::CleanupPolicy => (
                items(text).all(|item| matches!(item, "delete" | "compact")),
                "delete, compact, both or none".to_owned(),
            ),
            Kind::GroupProtocols => (
                items(text)
                    .all(|item| matches!(item, "classic" | "consumer" | "share" | "streams")),
                "a list of classic, consumer, share and streams".to_owned(),
            ),
            Kind::Replicas => (
                text == "*" || items(text).all(is_replica),
                "* or PARTITION:BROKER pairs".to_owned(),
            ),
            Kind::OffsetReset => (
                is_offset_reset(text),
                "earliest, latest or a duration such as by_duration:PT1H".to_owned(),
            ),
        };
        if !is_valid {
            return Err(format!("invalid value {value:?} for {name}: expected {expected}"));
        }

        Ok(match self.kind {
            Kind::Boolean => text.to_ascii_lowercase(),
            Kind::CleanupPolicy | Kind::GroupProtocols | Kind::Replicas => {
                items(text).collect::<Vec<_>>().join(",")
            }
            Kind::Int(..) | Kind::Long(_) | Kind::Ratio | Kind::Choice(_) | Kind::OffsetReset => {
                text.to_owned()
            }
        })
    }

    /// Returns a list with the items of `value` at its end, without duplicates of them.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::subtract`].
    pub(crate) fn append(&self, list: &str, value: &str) -> Result<String, String> {
        let kept = self.subtract(list, value)?;
        let added: std::collections::BTreeSet<&str> = items(value).collect();
        Ok(items(&kept).chain(added).collect::<Vec<_>>().join(","))
    }

    /// Returns a list without the items of `value`.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if the config is not a list, or `value` is invalid.
    pub(crate) fn subtract(&self, list: &str, value: &str) -> Result<String, String> {
        if !matches!(self.kind, Kind::CleanupPolicy | Kind::GroupProtocols | Kind::Replicas) {
            let name = self.name;
            return Err(format!("cannot append to or subtract from {name}: it is not a list"));
        }
        let given = self.check(self.name, value)?;
        let given: std::collections::BTreeSet<&str> = items(&given).collect();
        let kept: Vec<&str> = items(list).filter(|item| !given.contains(item)).collect();
        Ok(kept.join(","))
    }
}

/// Splits the value of a list.
pub(crate) fn items(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Accepts `PARTITION:BROKER`.
fn is_replica(item: &str) -> bool {
    let Some((partition, broker)) = item.split_once(':') else { return false };
    partition.parse::<u32>().is_ok() && broker.parse::<u32>().is_ok()
}

/// Accepts `earliest`, `latest`, and `by_duration:PnDTnHnMnS` with whole numbers.
fn is_offset_reset(text: &str) -> bool {
    matches!(text, "earliest" | "latest") || reset_duration_ms(text).is_some()
}

/// Returns the duration of `by_duration:PnDTnHnMnS` in milliseconds, or `None` for any other text.
pub(crate) fn reset_duration_ms(text: &str) -> Option<i64> {
    let duration = text.strip_prefix("by_duration:P")?;
    let seconds = |mut rest: &str, units: &[(char, i64)]| {
        let mut total = 0;
        for (unit, factor) in units {
            if let Some((number, after)) = rest.split_once(*unit) {
                total += i64::from(number.parse::<u32>().ok()?) * factor;
                rest = after;
            }
        }
        rest.is_empty().then_some(total)
    };

    let (days, time) = duration.split_once('T').unwrap_or((duration, ""));
    let total =
        seconds(days, &[('D', 86_400)])? + seconds(time, &[('H', 3_600), ('M', 60), ('S', 1)])?;
    duration.ends_with(['D', 'H', 'M', 'S']).then_some(total * 1_000)
}

/// The topic configs of Kafka 4.3 and [`DISKLESS`], in name order.
pub(crate) const TOPIC_KEYS: &[Key] = &[
    key("cleanup.policy", Kind::CleanupPolicy, "delete")
        .of("log.cleanup.policy")
        .doc("The retention policy: delete (by age and size), compact (by key), both or none."),
    key(GZIP_LEVEL, Kind::Int(-1, 9), "-1").of(GZIP_LEVEL),
    key("compression.lz4.level", Kind::Int(1, 17), "9").of("compression.lz4.level"),
    key("compression.type", CODECS, "producer")
        .of("compression.type")
        .doc("The codec in which a producer's batches are stored and fetched."),
    key("compression.zstd.level", Kind::Int(-131_072, 22), "3").of("compression.zstd.level"),
    key("delete.retention.ms", Kind::Long(0), "86400000")
        .of("log.cleaner.delete.retention.ms")
        .doc("How long a tombstone is retained after compaction, in milliseconds."),
    key(DISKLESS, Kind::Boolean, "false")
        .doc("Whether batches go to the object tier instead of being replicated."),
    key("file.delete.delay.ms", Kind::Long(0), "60000")
        .of("log.segment.delete.delay.ms")
        .doc("The time in addition to segment.ms within which a deleted record leaves the disk."),
    key("flush.messages", Kind::Long(1), UNLIMITED).of("log.flush.interval.messages"),
    key("flush.ms", Kind::Long(0), UNLIMITED).of("log.flush.interval.ms"),
    key("follower.replication.throttled.replicas", Kind::Replicas, ""),
    key("index.interval.bytes", Kind::Int(0, i32::MAX), "4096").of("log.index.interval.bytes"),
    key("leader.replication.throttled.replicas", Kind::Replicas, ""),
    key("local.retention.bytes", Kind::Long(-2), "-2")
        .of("log.local.retention.bytes")
        .doc("The size of a partition that stays on the local disk, if there is an object tier."),
    key("local.retention.ms", Kind::Long(-2), "-2")
        .of("log.local.retention.ms")
        .doc("How long a record stays on the local disk, if there is an object tier."),
    key("max.compaction.lag.ms", Kind::Long(1), UNLIMITED)
        .of("log.cleaner.max.compaction.lag.ms")
        .doc("The age of an uncompacted record at which compaction starts, in milliseconds."),
    key("max.message.bytes", Kind::Int(0, i32::MAX), "")
        .of("message.max.bytes")
        .doc("The maximum size of a batch after compression, and of a message, in bytes."),
    key("message.timestamp.after.max.ms", Kind::Long(0), UNLIMITED)
        .of("log.message.timestamp.after.max.ms")
        .doc("How far a producer's timestamp can be in the future, in milliseconds."),
    key("message.timestamp.before.max.ms", Kind::Long(0), UNLIMITED)
        .of("log.message.timestamp.before.max.ms")
        .doc("How far a producer's timestamp can be in the past, in milliseconds."),
    key("message.timestamp.type", Kind::Choice(&["CreateTime", "LogAppendTime"]), "CreateTime")
        .of("log.message.timestamp.type")
        .doc("Whether records have the producer's timestamp or the server's."),
    key("min.cleanable.dirty.ratio", Kind::Ratio, "0.5")
        .of("log.cleaner.min.cleanable.ratio")
        .doc("The uncompacted fraction of a partition at which compaction starts."),
    key("min.compaction.lag.ms", Kind::Long(0), "0")
        .of("log.cleaner.min.compaction.lag.ms")
        .doc("The minimum age of a record before it can be compacted, in milliseconds."),
    key("min.insync.replicas", POSITIVE, "1")
        .of("min.insync.replicas")
        .doc("The number of replicas that must be in sync for an acknowledged write."),
    key("preallocate", Kind::Boolean, "false").of("log.preallocate"),
    key("remote.log.copy.disable", Kind::Boolean, "false"),
    key("remote.log.delete.on.disable", Kind::Boolean, "false"),
    key("remote.storage.enable", Kind::Boolean, "false"),
    key("retention.bytes", Kind::Long(i64::MIN), "-1")
        .of("log.retention.bytes")
        .doc("The maximum size of a partition in bytes; -1 for no limit."),
    key("retention.ms", Kind::Long(-1), "-1")
        .of("log.retention.ms")
        .doc("The maximum age of a record in milliseconds; -1 for no limit."),
    key("segment.bytes", Kind::Int(1 << 20, i32::MAX), "1073741824")
        .of("log.segment.bytes")
        .doc("The maximum size of the recent records of a partition that compaction spares."),
    key("segment.index.bytes", Kind::Int(4, i32::MAX), "10485760").of("log.index.size.max.bytes"),
    key("segment.jitter.ms", Kind::Long(0), "0").of("log.roll.jitter.ms"),
    key("segment.ms", Kind::Long(1), "604800000")
        .of("log.roll.ms")
        .doc("The time for which compaction spares a new record, in milliseconds."),
    key("unclean.leader.election.enable", Kind::Boolean, "false")
        .of("unclean.leader.election.enable"),
];

/// The group configs, in name order.
pub(crate) const GROUP_KEYS: &[Key] = &[
    key("consumer.heartbeat.interval.ms", Kind::Int(100, 600_000), "5000")
        .of("group.consumer.heartbeat.interval.ms")
        .doc("The interval of a consumer's heartbeats, in milliseconds."),
    key("consumer.session.timeout.ms", Kind::Int(1_000, 1_800_000), "45000")
        .of("group.consumer.session.timeout.ms")
        .doc("The time after which a silent consumer is removed, in milliseconds."),
    key("share.auto.offset.reset", Kind::OffsetReset, "latest")
        .doc("The position at which a share group starts in a partition."),
    key("share.delivery.count.limit", Kind::Int(2, 25), "5")
        .of("group.share.delivery.count.limit")
        .doc("The maximum number of deliveries of a record."),
    key("share.heartbeat.interval.ms", Kind::Int(100, 600_000), "5000")
        .of("group.share.heartbeat.interval.ms")
        .doc("The interval of a share consumer's heartbeats, in milliseconds."),
    key("share.isolation.level", ISOLATION_LEVELS, "read_uncommitted")
        .doc("Whether a share group also gets the records of open and aborted transactions."),
    key("share.partition.max.record.locks", Kind::Int(100, 10_000), "2000")
        .of("group.share.partition.max.record.locks")
        .doc("The maximum number of acquired records per partition."),
    key("share.record.lock.duration.ms", Kind::Int(1_000, 3_600_000), "30000")
        .of("group.share.record.lock.duration.ms")
        .doc("The time after which an acquired record is released, in milliseconds."),
    key("share.renew.acknowledge.enable", Kind::Boolean, "true")
        .doc("Whether a share consumer can renew the lock of a record."),
    key("share.session.timeout.ms", Kind::Int(1_000, 1_800_000), "45000")
        .of("group.share.session.timeout.ms")
        .doc("The time after which a silent share consumer is removed, in milliseconds."),
];

/// The broker configs that are not the default of a topic or group config.
pub(crate) const BROKER_KEYS: &[Key] = &[
    key("", Kind::GroupProtocols, "classic,consumer")
        .of(GROUP_PROTOCOLS)
        .doc("The group protocols. Without consumer, no member can join a group with KIP-848."),
    key("", Kind::Int(0, 300_000), "")
        .of("group.initial.rebalance.delay.ms")
        .doc("The time for which a new classic group waits for more members, in milliseconds."),
    key("", POSITIVE, "")
        .of("group.max.session.timeout.ms")
        .doc("The highest session timeout of a member of a classic group, in milliseconds."),
    key("", POSITIVE, "")
        .of("group.min.session.timeout.ms")
        .doc("The lowest session timeout of a member of a classic group, in milliseconds."),
    key("", POSITIVE, "")
        .of("group.share.max.size")
        .doc("The maximum number of members of a share group, up to the limit of the server."),
    key("", POSITIVE, "2147483647")
        .of(PRODUCER_EXPIRATION)
        .doc("How long a partition remembers an idle producer, in milliseconds. Unset: no limit."),
    key("", POSITIVE, "900000")
        .of("transaction.max.timeout.ms")
        .doc("The highest timeout of a transaction, in milliseconds."),
    key("", POSITIVE, "604800000")
        .of("transactional.id.expiration.ms")
        .doc("The time for which an unused transactional id is kept, in milliseconds."),
];

/// The quotas of a client id.
pub(crate) const CLIENT_KEYS: &[Key] =
    &[key("producer_byte_rate", Kind::Long(1), ""), key("consumer_byte_rate", Kind::Long(1), "")];

/// Returns the configs that have a name as a broker config.
pub(crate) fn broker_keys() -> impl Iterator<Item = &'static Key> {
    TOPIC_KEYS.iter().chain(GROUP_KEYS).chain(BROKER_KEYS).filter(|key| !key.broker.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_a_valid_value() {
        assert_eq!(TOPIC_KEYS.len(), 34);
        for key in TOPIC_KEYS.iter().chain(GROUP_KEYS).filter(|key| !key.default.is_empty()) {
            assert_eq!(key.check(key.name, key.default).as_deref(), Ok(key.default));
        }
    }

    #[test]
    fn offset_reset_accepts_only_complete_durations() {
        for good in ["latest", "by_duration:PT1H", "by_duration:P2D", "by_duration:P1DT2M3S"] {
            assert!(is_offset_reset(good), "{good}");
        }
        assert_eq!(reset_duration_ms("by_duration:P1DT2M3S"), Some(86_523_000));
        for bad in ["", "none", "by_duration:P", "by_duration:PT", "by_duration:PT1S1H"] {
            assert!(!is_offset_reset(bad), "{bad}");
        }
    }
}
