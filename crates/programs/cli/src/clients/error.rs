//! Errors of the protocol clients.

/// The reason why a client connection could not be set up or failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The server rejected a request, closed the connection or violated the protocol.
    #[error("{0}")]
    Peer(String),
    /// A local operation failed, for example on a socket, file, thread or host name.
    #[error("{context}: {source}")]
    Io {
        /// The operation that failed.
        context: String,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// An address, certificate or key is invalid.
    #[error("{0}")]
    Config(String),
}

impl ClientError {
    pub(super) fn io(context: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let context = context.into();
        move |source| Self::Io { context, source }
    }

    pub(super) fn peer(message: impl Into<String>) -> Self {
        Self::Peer(message.into())
    }
}
