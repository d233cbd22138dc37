//! `[traces]`: whether messages are traced, and who is told.

use driver::otel::Endpoint;

use super::keys::{Key, key};
use super::{Config, ConfigError, LoadedConfig};

/// `[traces]`.
#[derive(Clone, Debug, Default)]
pub struct TracingConfig {
    /// Where spans are sent; empty = nobody wants any.
    pub endpoint: String,
    /// The part of messages without a context that begin a trace.
    pub sample_ratio: f64,
}

impl LoadedConfig {
    /// Where spans are sent, if they are.
    pub(super) fn endpoint(&self) -> Result<Option<Endpoint>, ConfigError> {
        let url = self.config.tracing.endpoint.as_str();
        if url.is_empty() {
            return Ok(None);
        }
        let bad = || {
            let message = format!(
                "expected a URL such as http://127.0.0.1:4318/v1/traces, found {url:?}; a collector \
                 on this machine can pass spans on over TLS"
            );
            self.invalid("traces.endpoint", &message)
        };
        Endpoint::parse(url).map(Some).ok_or_else(bad)
    }
}

/// Its keys.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        String,
        "traces",
        "endpoint",
        tracing.endpoint,
        "Where spans of traced messages are sent, as OTLP over HTTP: \
         `http://127.0.0.1:4318/v1/traces`. Empty = nothing is traced."
    ),
    key!(
        Config,
        f64,
        "traces",
        "ratio",
        tracing.sample_ratio,
        "The part of messages without a `traceparent` that begin a trace. Of the others their \
         sampled flag decides."
    ),
];
