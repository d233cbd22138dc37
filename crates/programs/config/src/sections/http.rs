//! `[http]`: the listeners of the web console, the admin API and the metrics.

use crate::schema::section;
use crate::{Addresses, Config, ConfigDuration, loopback_addresses};

/// The default port of `http.listen`.
pub(crate) const HTTP_PORT: u16 = 8088;

section! {
    /// `[http]`.
    pub struct HttpConfig in "http" at Config.http {
        /// Addresses of the web console, the admin API, the health endpoints and the metrics. An
        /// empty list disables plain HTTP.
        pub listen: Addresses = loopback_addresses(HTTP_PORT),
        /// Addresses at which the same endpoints are served over TLS, with the certificates of
        /// `[tls]`.
        pub tls_listen: Addresses = Addresses::default(),
        /// A second port on the hosts of `listen`, for tools that expect RabbitMQ's management API
        /// there. 0 disables it. If the default port is in use, the server starts without it.
        pub management_port: u32 = if cfg!(feature = "standard") { 15672 } else { 0 },
        /// Maximum number of connections on all HTTP addresses together. At this limit, a new
        /// connection replaces an unauthenticated or idle one.
        pub max_connections: u32 = 10_000,
        /// Time without activity after which a user of the web console is logged out.
        pub session_idle_timeout: ConfigDuration = ConfigDuration(30 * 60_000),
        /// Directory from which the files of the web console are served, without authentication. An
        /// empty value selects the files that are embedded in the binary.
        pub console_dir: String = String::new(),
        /// Path below which a reverse proxy forwards requests unchanged, such as `/mq`. All endpoints
        /// are then served both below this path and without it.
        pub path_prefix: String = String::new(),
    }
}

/// Returns `true` for a path such as `/mq` or `/tools/mq`. Such a path needs no escaping in HTML, in a
/// cookie or in a URL, and cannot be read as the name of another host.
pub fn is_path_prefix(path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let is_segment = |text: &str| !matches!(text, "" | "." | "..") && text.bytes().all(is_plain);
    path.len() <= 255 && path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment))
}
