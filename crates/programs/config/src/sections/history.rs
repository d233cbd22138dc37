//! `[history]`: the samples from which the console draws its charts.

use crate::schema::section;
use crate::{ByteSize, Config, ConfigDuration};

section! {
    /// `[history]`.
    pub struct HistoryConfig in "history" at Config.history {
        /// Whether the server keeps the recent rates and figures of its streams, queues, consumers,
        /// connections, sites and nodes, for the console and `robust-ctl history`.
        pub enabled: bool = true,
        /// Whether the charts, the past alarms and the client history are stored, so that they
        /// survive restarts and failovers. With `false`, they stay in memory, which spares flash
        /// storage.
        pub persist: bool = true,
        /// Time for which the client history keeps an event, with its address and names.
        pub client_max_age: ConfigDuration = ConfigDuration(broker::ClientHistoryOptions::default().max_age_ms),
        /// Time between two samples, from 100 ms to 10 minutes.
        pub interval: ConfigDuration = ConfigDuration(10_000),
        /// Maximum memory of the history, for each shard that the node leads. It is at most 5 % of
        /// `memory.budget`. At this limit, new resources get no history.
        pub max_bytes: ByteSize = ByteSize(64 << 20),
    }
}
