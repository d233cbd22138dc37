//! `[quota]` and `[audit]`: what everyone may take at most, also at certain ports, and how long it
//! is known who did what.

use broker::{AuditRetention, Quota};
use toml::de::DeValue;

use super::keys::{Key, key};
use super::{ByteSize, Config, ConfigDuration, ConfigValue, OptionalLimit};

/// `[quota]`.
#[derive(Clone, Debug, Default)]
pub struct QuotaConfig {
    /// Connections of a user at a time.
    pub connections: OptionalLimit<u32>,
    /// Sessions that a user owns.
    pub sessions: OptionalLimit<u32>,
    /// Connects of a client in a minute.
    pub connects_per_minute: OptionalLimit<u32>,
    /// Streams that a user has made and that are still there.
    pub streams: OptionalLimit<u32>,
    /// Queues that a user has made and that are still there.
    pub queues: OptionalLimit<u32>,
    /// Bytes in streams that a user has made.
    pub stored_bytes: OptionalLimit<ByteSize>,
    /// Messages that a connection publishes in a second.
    pub messages_in_per_second: OptionalLimit<u32>,
    /// Bytes that a connection sends in a second.
    pub bytes_in_per_second: OptionalLimit<ByteSize>,
    /// Messages that a connection is sent in a second.
    pub messages_out_per_second: OptionalLimit<u32>,
    /// Bytes that a connection is sent in a second.
    pub bytes_out_per_second: OptionalLimit<ByteSize>,
}

/// `[audit]`.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    /// Events.
    pub max_events: u32,
    /// Their age.
    pub max_age: ConfigDuration,
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self { max_events: 100_000, max_age: ConfigDuration(90 * 86_400_000) }
    }
}

impl AuditConfig {
    /// The same for the broker.
    pub fn bounds(&self) -> AuditRetention {
        AuditRetention { max_events: u64::from(self.max_events), max_age_ms: self.max_age.0 }
    }
}

impl QuotaConfig {
    /// The same for the broker.
    pub fn quota(&self) -> Quota {
        let number = |of: &OptionalLimit<u32>| of.0.map(u64::from);
        let size = |of: &OptionalLimit<ByteSize>| of.0.map(|size| size.0);
        Quota {
            subscriptions: None,
            connections: number(&self.connections),
            sessions: number(&self.sessions),
            connects: number(&self.connects_per_minute),
            streams: number(&self.streams),
            queues: number(&self.queues),
            stored_bytes: size(&self.stored_bytes),
            messages_in: number(&self.messages_in_per_second),
            bytes_in: size(&self.bytes_in_per_second),
            messages_out: number(&self.messages_out_per_second),
            bytes_out: size(&self.bytes_out_per_second),
        }
    }
}

/// Ports with the rates that each connection there has at most.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortRates(pub Vec<(u16, Quota)>);

/// The name of a rate, and its place in a quota.
type Rate = (&'static str, fn(&mut Quota) -> &mut Option<u64>);

const RATES: [Rate; 4] = [
    ("messages_in", |quota| &mut quota.messages_in),
    ("bytes_in", |quota| &mut quota.bytes_in),
    ("messages_out", |quota| &mut quota.messages_out),
    ("bytes_out", |quota| &mut quota.bytes_out),
];

impl ConfigValue for PortRates {
    const EXPECTED: &'static str =
        "a list of ports with rates such as [\"1883 messages_in=100 bytes_in=1MiB\"]";

    fn from_text(text: &str) -> Option<Self> {
        Self::read(&Vec::from_text(text)?)
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        Self::read(&Vec::from_toml(value)?)
    }

    fn to_toml(&self) -> String {
        let item = |(port, mut quota): (u16, Quota)| {
            let rate =
                |(name, field): Rate| field(&mut quota).map(|limit| format!("{name}={limit}"));
            let rates: Vec<String> = RATES.into_iter().filter_map(rate).collect();
            format!("{port} {}", rates.join(" "))
        };
        self.0.iter().copied().map(item).collect::<Vec<_>>().to_toml()
    }
}

impl PortRates {
    fn read(items: &[String]) -> Option<Self> {
        items.iter().map(|item| rates_of_port(item)).collect::<Option<_>>().map(Self)
    }
}

/// Reads `PORT RATE=N RATE=N`.
fn rates_of_port(item: &str) -> Option<(u16, Quota)> {
    let mut words = item.split_whitespace();
    let port = words.next()?.parse().ok()?;
    let mut quota = Quota::default();
    for word in words {
        let (name, limit) = word.split_once('=')?;
        let (_, field) = RATES.into_iter().find(|(rate, _)| *rate == name)?;
        *field(&mut quota) = Some(ByteSize::from_text(limit)?.0);
    }
    (!quota.is_empty()).then_some((port, quota))
}

/// Their keys.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "connections",
        quota.connections,
        "Connections of a user at a time; `none` = no limit. This and what follows holds for \
         everyone of whom no role or user says otherwise."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "sessions",
        quota.sessions,
        "Sessions that a user owns."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "connects",
        quota.connects_per_minute,
        "Times that a client connects in a minute, by its client identifier; then it is refused."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "streams",
        quota.streams,
        "Streams that a user has made and that are still there."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "queues",
        quota.queues,
        "Queues that a user has made and that are still there."
    ),
    key!(
        Config,
        OptionalLimit<ByteSize>,
        "quota",
        "stored_bytes",
        quota.stored_bytes,
        "Bytes that all streams of a user hold together, whoever publishes to them. What is beyond \
         is refused. Queues do not count."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "messages_in",
        quota.messages_in_per_second,
        "Messages that a connection publishes in a second; one that is faster is read more slowly."
    ),
    key!(
        Config,
        OptionalLimit<ByteSize>,
        "quota",
        "bytes_in",
        quota.bytes_in_per_second,
        "Bytes that a connection sends in a second."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "quota",
        "messages_out",
        quota.messages_out_per_second,
        "Messages that a connection is sent in a second; what waits longer is bounded as for any \
         slow reader."
    ),
    key!(
        Config,
        OptionalLimit<ByteSize>,
        "quota",
        "bytes_out",
        quota.bytes_out_per_second,
        "Bytes that a connection is sent in a second."
    ),
    key!(
        Config,
        u32,
        "audit",
        "events",
        audit.max_events,
        "Events of the audit log that are kept."
    ),
    key!(Config, ConfigDuration, "audit", "age", audit.max_age, "How long they are kept."),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_of_ports_are_read_and_written_back() {
        let text = "1883 messages_in=100 bytes_in=1KiB, 4222 bytes_out=5";
        let rates = PortRates::from_text(text).unwrap();
        let shown = rates.to_toml();
        assert_eq!(shown, r#"["1883 messages_in=100 bytes_in=1024", "4222 bytes_out=5"]"#);
        assert_eq!(PortRates::from_text(&shown), Some(rates));
        for wrong in ["1883", "1883 connections=1", "messages_in=1", "1883 bytes_in=much"] {
            assert_eq!(PortRates::from_text(wrong), None, "{wrong}");
        }
    }
}
