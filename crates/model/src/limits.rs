//! Limits that all protocols share.

/// Message and connection limits of a node. Each protocol advertises them in its own way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum payload size of one message in bytes (`limits.max_message_bytes`).
    pub max_message_bytes: usize,
    /// Maximum number of headers per message.
    pub max_headers: usize,
    /// Maximum number of unsent bytes before a connection counts as a slow consumer. It also bounds
    /// the total size of the messages counted by [`Limits::max_queued_messages`].
    pub max_pending_bytes: usize,
    /// Maximum number of messages that a non-durable session queues while the client's receive
    /// window is full.
    pub max_queued_messages: usize,
    /// Maximum number of subscriptions per connection.
    pub max_subscriptions: usize,
    /// Maximum keep-alive interval in seconds, for protocols in which the server can set it.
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
