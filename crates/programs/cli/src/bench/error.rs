//! Errors of the load generator.

use crate::clients::error::ClientError;

/// The reason why a run failed.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A protocol client, the server or a local operation failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An option or a combination of options is invalid.
    #[error("{0}")]
    Options(String),
    /// A bug in the load generator.
    #[error("a load generator thread panicked")]
    Panicked,
}

impl BenchError {
    pub(super) fn io(context: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let context = context.into();
        move |source| ClientError::Io { context, source }.into()
    }

    pub(super) fn peer(message: impl Into<String>) -> Self {
        ClientError::Peer(message.into()).into()
    }
}
