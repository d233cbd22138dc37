//! `[jetstream]`: the domain of the JetStream API, and the limits of each account.

use broker_api::StreamLimits;

use crate::schema::section;
use crate::{ByteSize, Config, ConfigError, LoadedConfig, OptionalLimit};

/// Maximum length of a domain in bytes.
const DOMAIN_BYTES_MAX: usize = 255;
/// The tokens that follow `$JS` in subjects without a domain. `_` stands for no domain.
const RESERVED_DOMAINS: [&str; 5] = ["API", "ACK", "FC", "EVENT", "_"];

section! {
    /// `[jetstream]`.
    pub struct JetStreamConfig in "jetstream" at Config.jetstream {
        /// Serves the JetStream API. If `false`, its requests get no answer from the server, and
        /// neither does a request that a stream captures.
        pub enabled: bool = true,
        /// Name under which clients of connected leaf nodes and hubs reach this server's JetStream
        /// API. It consists of letters, digits, `_` and `-`. An empty value means no domain.
        pub domain: String = String::new(),
        /// Tenants whose clients cannot use the JetStream API. `""` is the default tenant.
        pub disabled_tenants: Vec<String> = Vec::new(),
        /// Maximum number of streams of each tenant, whichever protocol creates them. `none`
        /// allows 100,000, and announces no limit to clients.
        pub max_streams: OptionalLimit<u32> = OptionalLimit(None),
        /// Maximum number of consumers of each stream.
        pub max_consumers: OptionalLimit<u32> = OptionalLimit(None),
        /// Highest `max_ack_pending` of a consumer.
        pub max_ack_pending: OptionalLimit<u32> = OptionalLimit(None),
        /// Default and highest `max_batch` of a pull consumer, which limits the messages of one
        /// pull request. Existing consumers keep their value until they are updated.
        pub max_request_batch: OptionalLimit<u32> = OptionalLimit(None),
        /// Total size at which the memory streams of a tenant reject messages. It is checked once
        /// per second.
        pub max_memory_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Total size at which the other streams of a tenant reject messages. It is checked once
        /// per second, and excludes the default stream.
        pub max_file_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Highest `max_bytes` of a stream with memory storage.
        pub max_memory_stream_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Highest `max_bytes` of a stream with file storage.
        pub max_file_stream_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Rejects a JetStream stream configuration without `max_bytes`.
        pub max_bytes_required: bool = false,
        /// Rejects a request to delete a message unless it has `no_erase: true`. The server never
        /// overwrites a deleted message, but some clients cannot send that field.
        pub reject_secure_delete: bool = false,
    }
}

impl JetStreamConfig {
    /// Converts the limits to the broker's type.
    pub fn limits(&self) -> StreamLimits {
        let size = |limit: &OptionalLimit<ByteSize>| limit.0.map(|size| size.0);
        StreamLimits {
            disabled_tenants: self
                .disabled_tenants
                .iter()
                .map(|name| name.as_str().into())
                .collect(),
            streams: self.max_streams.0.map(u64::from),
            consumers: self.max_consumers.0.map(u64::from),
            memory_bytes: size(&self.max_memory_bytes),
            disk_bytes: size(&self.max_file_bytes),
            memory_stream_bytes: size(&self.max_memory_stream_bytes),
            disk_stream_bytes: size(&self.max_file_stream_bytes),
            requires_max_bytes: self.max_bytes_required,
            rejects_erase: self.reject_secure_delete,
            max_pending: self.max_ack_pending.0,
            max_pull_records: self.max_request_batch.0,
            tenants: std::sync::Arc::default(),
        }
    }
}

impl LoadedConfig {
    /// Checks the domain and the limits of consumers.
    pub(crate) fn check_jetstream(&self) -> Result<(), ConfigError> {
        let JetStreamConfig { domain, max_ack_pending, max_request_batch, .. } =
            &self.config.jetstream;
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        if domain.len() > DOMAIN_BYTES_MAX
            || !domain.bytes().all(is_valid)
            || RESERVED_DOMAINS.contains(&&domain[..])
        {
            let message = format!(
                "expected up to 255 letters, digits, `_` and `-`, and none of \
                 {RESERVED_DOMAINS:?}; found {domain:?}"
            );
            return Err(self.invalid("jetstream.domain", &message));
        }

        for (key, limit) in [
            ("jetstream.max_ack_pending", max_ack_pending),
            ("jetstream.max_request_batch", max_request_batch),
        ] {
            if limit.0 == Some(0) {
                return Err(self.invalid(key, "expected at least 1, or \"none\""));
            }
        }
        Ok(())
    }
}
