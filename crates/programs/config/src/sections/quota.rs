//! `[quota]`, per-port rate limits and `[audit]`.

use broker::{AuditOptions, Quota};

use crate::schema::section;
use crate::value::list_value;
use crate::{ByteSize, Config, ConfigDuration, ConfigValue, OptionalLimit};

section! {
    /// `[quota]`.
    pub struct QuotaConfig in "quota" at Config.quota {
        /// Maximum number of concurrent connections per user. `none` means unlimited. The keys of
        /// this section are defaults, which the quota of a user or role overrides.
        pub connections: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of sessions per user.
        pub sessions: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of connects per minute for each client identifier. Further connects are
        /// rejected.
        pub connects_per_minute: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of streams that a user owns. The user who creates a stream owns it.
        pub streams: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of queues that a user owns. The user who creates a queue owns it.
        pub queues: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum total size of the streams that a user owns, regardless of the publisher. Further
        /// messages are rejected. Queues do not count.
        pub stored_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Maximum number of messages that a user publishes per second, over all its connections. The
        /// server reads them more slowly beyond it. Each anonymous connection has its own rates.
        pub messages_in_per_second: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of bytes that a user sends per second.
        pub bytes_in_per_second: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Maximum number of messages that are delivered to a user per second. The resulting
        /// backlog has the same limits as that of any slow consumer.
        pub messages_out_per_second: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of bytes that are sent to a user per second.
        pub bytes_out_per_second: OptionalLimit<ByteSize> = OptionalLimit(None),
    }
}

section! {
    /// `[audit]`.
    pub struct AuditConfig in "audit" at Config.audit {
        /// Maximum number of events of each kind in the audit log: changes, reads, logins and denials.
        pub max_events: u32 = 100_000,
        /// Maximum age of events in the audit log.
        pub max_age: ConfigDuration = ConfigDuration(90 * 86_400_000),
        /// Whether the successful logins of protocol clients are recorded. Failed logins and logins
        /// to the console always are.
        pub client_logins: bool = false,
    }
}

impl AuditConfig {
    /// Converts the section to the broker's type.
    pub fn options(&self) -> AuditOptions {
        AuditOptions {
            max_events: u64::from(self.max_events),
            max_age_ms: self.max_age.0,
            client_logins: self.client_logins,
        }
    }
}

impl QuotaConfig {
    /// Converts the section to the broker's type.
    pub fn quota(&self) -> Quota {
        let number = |limit: &OptionalLimit<u32>| limit.0.map(u64::from);
        let size = |limit: &OptionalLimit<ByteSize>| limit.0.map(|size| size.0);
        Quota {
            subscriptions: None,
            memory_bytes: None,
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

/// The rate limits of each connection on specific ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortRates(pub Vec<(u16, Quota)>);

/// The name of a rate and its field in a quota.
type Rate = (&'static str, fn(&mut Quota) -> &mut Option<u64>);

const RATES: [Rate; 4] = [
    ("messages_in", |quota| &mut quota.messages_in),
    ("bytes_in", |quota| &mut quota.bytes_in),
    ("messages_out", |quota| &mut quota.messages_out),
    ("bytes_out", |quota| &mut quota.bytes_out),
];

list_value!(
    PortRates,
    "a list of ports with rates such as [\"1883 messages_in=100 bytes_in=1MiB\"]",
    rates_of_port,
    rates_text
);

fn rates_text(&(port, mut quota): &(u16, Quota)) -> String {
    let rate = |(name, field): Rate| field(&mut quota).map(|limit| format!("{name}={limit}"));
    let rates: Vec<String> = RATES.into_iter().filter_map(rate).collect();
    format!("{port} {}", rates.join(" "))
}

/// Parses `PORT RATE=N RATE=N`. A rate can have the suffix `_per_second`, like the keys of
/// `[quota]`.
fn rates_of_port(item: &str) -> Option<(u16, Quota)> {
    let mut words = item.split_whitespace();
    let port = words.next()?.parse().ok()?;
    let mut quota = Quota::default();
    for word in words {
        let (name, limit) = word.split_once('=')?;
        let name = name.strip_suffix("_per_second").unwrap_or(name);
        let (_, field) = RATES.into_iter().find(|(rate, _)| *rate == name)?;
        *field(&mut quota) = Some(ByteSize::from_text(limit)?.0);
    }
    (!quota.is_empty()).then_some((port, quota))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_rates_round_trip() {
        let text = "1883 messages_in=100 bytes_in=1KiB, 4222 bytes_out=5";
        let rates = PortRates::from_text(text).unwrap();
        let shown = rates.to_toml();
        assert_eq!(shown, r#"["1883 messages_in=100 bytes_in=1024", "4222 bytes_out=5"]"#);
        assert_eq!(PortRates::from_text(&shown), Some(rates));
        assert_eq!(
            PortRates::from_text("1 bytes_in_per_second=5"),
            PortRates::from_text("1 bytes_in=5")
        );
        for wrong in ["1883", "1883 connections=1", "messages_in=1", "1883 bytes_in=much"] {
            assert_eq!(PortRates::from_text(wrong), None, "{wrong}");
        }
    }
}
