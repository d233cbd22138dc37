//! The state that passes from one connection of a session to the next.

use std::sync::Arc;

use bytes::Bytes;
use model::budget::heap_bytes;

use crate::Message;

/// The state that a connection leaves to the next connection of its session. The broker keeps it in
/// memory and does not interpret it.
#[derive(Debug)]
pub struct Handover {
    state: Bytes,
    messages: Vec<Arc<Message>>,
    memory: usize,
}

impl Handover {
    /// Creates a handover from state in the protocol's own encoding and the messages that it refers
    /// to. The messages stay shared with their other receivers.
    pub fn new(state: Bytes, messages: Vec<Arc<Message>>) -> Self {
        let of_message = |message: &Arc<Message>| size_of_val(message) + message.memory();
        let of_messages: usize = messages.iter().map(of_message).sum();
        Self { memory: size_of::<Self>() + heap_bytes(state.len()) + of_messages, state, messages }
    }

    /// Returns the messages that the state refers to.
    pub fn messages(&self) -> &[Arc<Message>] {
        &self.messages
    }

    /// Returns the state and the messages.
    pub fn into_parts(self) -> (Bytes, Vec<Arc<Message>>) {
        (self.state, self.messages)
    }

    /// Returns the approximate memory in bytes. Shared messages count in full, because the other
    /// receivers can release them at any time.
    pub fn memory(&self) -> usize {
        self.memory
    }
}

impl wire::Wire for Handover {
    fn encode(&self, out: &mut wire::Encoder) {
        out.fields(&[("state", &self.state), ("messages", &self.messages)]);
    }

    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        let mut state = None;
        let mut messages = None;
        input.fields(&mut [("state", &mut state), ("messages", &mut messages)])?;
        Ok(Self::new(state.unwrap_or_default(), messages.unwrap_or_default()))
    }
}
