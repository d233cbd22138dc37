//! The interface of embedding models, and the HTTP client that they share.

use std::fmt::Debug;

use ureq::Agent;
use ureq::tls::TlsConfig;

/// The reason why embeddings could not be computed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EmbedError(pub String);

/// A model that converts texts to vectors.
pub trait Embedder: Debug + Send + Sync {
    /// Returns one vector for each text, in the same order. The call blocks.
    ///
    /// # Errors
    ///
    /// Fails if the model cannot be loaded or reached, or if its answer is invalid.
    fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>, EmbedError>;
}

/// An HTTP client that honors `HTTPS_PROXY`.
#[derive(Debug, Clone)]
pub struct HttpClient(pub(crate) Agent);

impl HttpClient {
    /// Creates a client with these TLS settings.
    pub fn new(tls: TlsConfig) -> Self {
        Self(Agent::config_builder().tls_config(tls).build().new_agent())
    }
}
