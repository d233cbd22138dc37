//! `[node]`: the name, threads, log and shutdown of the server.

use crate::schema::section;
use crate::{Config, ConfigDuration, LogFormat};

section! {
    /// `[node]`.
    pub struct NodeConfig in "node" at Config.node {
        /// Name of this server, which NATS clients and `/varz` show as `server_name`. It has up to
        /// 255 bytes and no spaces.
        pub name: String = broker_api::Node::default().name,
        /// Number of I/O threads over which connections are distributed. 0 starts one thread per
        /// two cores, and at least one.
        pub workers: u32 = 0,
        /// Log level for standard error: `error`, `warn`, `info`, `debug` or `trace`. It can be set
        /// per component, as in `info,driver=debug`.
        pub log_level: String = "info".to_owned(),
        /// Log format. `json` writes one object per line, with `timestamp`, `level`, `target`,
        /// `message` and the fields of the event.
        pub log_format: LogFormat = LogFormat::Text,
        /// Time after SIGUSR2 during which the server refuses new connections, but disconnects no
        /// client.
        pub lame_duck_grace_period: ConfigDuration = ConfigDuration(10_000),
        /// Time after SIGUSR2 by which the server has gradually disconnected all clients, and
        /// exits. It includes the grace period.
        pub lame_duck_duration: ConfigDuration = ConfigDuration(120_000),
        /// Whether the first SIGTERM acts like SIGUSR2, for supervisors that send no other signal.
        pub lame_duck_on_sigterm: bool = false,
    }
}
