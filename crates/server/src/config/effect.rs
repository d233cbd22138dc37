//! What takes effect in a running server (ADR 29).

use crate::protocols::{
    ADVERTISED_ADDRESS, AUTO_CREATE_TOPICS, AUTO_SUBSCRIBE, CLIENT_EVENTS, DEFAULT_PARTITIONS,
    MAX_KEEP_ALIVE, SERVER_REFERENCE, TLS_ADVERTISED_ADDRESS, TOPIC_REWRITE,
};

/// From when on another value of a key counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadMode {
    /// From the next start.
    Restart,
    /// From the next time that the configuration is loaded again. Not changed over the API: it leads
    /// clients elsewhere.
    Reload,
    /// At once, however it is changed.
    Dynamic,
}

impl ReloadMode {
    /// That of a key, `section.name`.
    pub fn of(key: &str) -> Self {
        match key {
            "node.log" | AUTO_CREATE_TOPICS | CLIENT_EVENTS | DEFAULT_PARTITIONS
            | MAX_KEEP_ALIVE | TOPIC_REWRITE | AUTO_SUBSCRIBE => Self::Dynamic,
            ADVERTISED_ADDRESS | TLS_ADVERTISED_ADDRESS | SERVER_REFERENCE => Self::Reload,
            "limits.port_connections" => Self::Restart,
            _ => match key.split('.').next() {
                Some("alarms" | "limits" | "quota") => Self::Dynamic,
                _ => Self::Restart,
            },
        }
    }

    /// What the reference says of it.
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Restart => "",
            Self::Reload => " Changes when the configuration is loaded again.",
            Self::Dynamic => " Changes while the server runs.",
        }
    }
}
