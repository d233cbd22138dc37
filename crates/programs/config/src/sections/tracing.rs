//! `[tracing]`: OpenTelemetry tracing of messages.

use driver::otel::{self, Endpoint};

use crate::schema::section;
use crate::{Config, ConfigError, LoadedConfig};

section! {
    /// `[tracing]`.
    pub struct TracingConfig in "tracing" at Config.tracing {
        /// OTLP/HTTP endpoint to which spans are exported, such as
        /// `http://127.0.0.1:4318/v1/traces`. An empty value disables tracing.
        pub endpoint: String = String::new(),
        /// PEM file with the CA certificates of an `https` endpoint. If empty, those of the system are
        /// used.
        pub ca_file: String = String::new(),
        /// Fraction of the messages without a `traceparent` header that start a trace. For other
        /// messages, the header's sampled flag decides.
        pub sample_ratio: f64 = 0.0,
    }
}

impl LoadedConfig {
    /// Returns the OTLP endpoint, or `None` if tracing is disabled.
    pub(crate) fn endpoint(&self) -> Result<Option<Endpoint>, ConfigError> {
        let url = self.config.tracing.endpoint.as_str();
        if url.is_empty() {
            return Ok(None);
        }
        if !otel::IS_AVAILABLE {
            let message = "the edge build cannot export traces; remove the setting, or use the \
                           standard build";
            return Err(self.invalid("tracing.endpoint", message));
        }

        let bad = || {
            let message = format!(
                "expected a URL with a port, such as http://127.0.0.1:4318/v1/traces, found {url:?}"
            );
            self.invalid("tracing.endpoint", &message)
        };
        Endpoint::parse(url, &self.config.tracing.ca_file).map(Some).ok_or_else(bad)
    }
}
