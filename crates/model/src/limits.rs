//! Limits that all protocols share.

/// What one node accepts; each protocol tells its clients by its own means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Largest payload of one message, in bytes (`limits.message_bytes`).
    pub max_message_bytes: usize,
    /// Most headers of one message.
    pub max_headers: usize,
    /// Most bytes that one connection may have waiting to be sent before it counts as slow, and most bytes
    /// of [`Limits::session_messages`].
    pub max_pending_bytes: usize,
    /// Most messages that a session without durable state holds for a receiver with no window left.
    pub max_queued_messages: usize,
    /// Most subscriptions of one connection.
    pub max_subscriptions: usize,
    /// Longest time between signs of life that a client is granted, where its protocol can say so.
    pub max_keep_alive_secs: Option<u16>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_message_bytes: 1024 * 1024,
            max_headers: 1024,
            max_pending_bytes: 64 * 1024 * 1024,
            max_queued_messages: 1000,
            max_subscriptions: 100_000,
            max_keep_alive_secs: None,
        }
    }
}
