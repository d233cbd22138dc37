//! Reads the ready messages of a queue page by page, without delivering them.

use std::sync::Arc;

use bytes::Bytes;

use crate::Message;

/// A request for one page. It needs the permissions of a consumer.
#[derive(Clone, Debug, Default, wire::Wire)]
pub struct Browse {
    /// The queue.
    pub queue: Bytes,
    /// The condition that the messages must meet, as in [`crate::Consume::selector`].
    pub selector: Option<String>,
    /// The position at which the page begins. Positions start at 0, and are valid until the leader
    /// changes.
    pub from: u64,
    /// Maximum number of messages.
    pub limit: u32,
}

/// The reply to a [`Browse`] request. It can be empty without being the last.
#[derive(Clone, Debug, wire::Wire)]
pub struct BrowsedPage {
    /// The messages in the order of their delivery, each with the number of its earlier deliveries.
    pub messages: Vec<(Arc<Message>, u32)>,
    /// The position at which the next page begins.
    pub next: u64,
    /// `true` if the queue has no message after this page.
    pub is_last: bool,
}
