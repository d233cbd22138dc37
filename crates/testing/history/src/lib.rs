//! Checks what clients have observed against the guarantees of a cluster (ADR 68).
//!
//! A history is a list of [`Event`]s in the order in which they happened. A client records an
//! operation before it sends the first byte, and the result after it has received it. The
//! simulation calls [`check`], and the process tests pass JSON lines to the program
//! `check-history`. No product crate depends on this crate.

mod event;
mod live;
mod logs;
mod messages;
mod progress;
mod readers;
mod registers;
mod sessions;
#[cfg(test)]
mod tests;
mod transactions;
mod violation;

pub use event::{Event, MessageId, Outcome};
pub use violation::{Guarantee, Violation};

/// Returns all violations in a history, ordered by their position.
pub fn check(events: &[Event]) -> Vec<Violation> {
    let mut found = violation::Violations::default();
    let mut messages = messages::Messages::collect(events, &mut found);
    transactions::check(events, &mut messages, &mut found);
    readers::check(events, &messages, &mut found);
    live::check(events, &messages, &mut found);
    logs::check(events, &messages, &mut found);
    registers::check(events, &mut found);
    sessions::check(events, &messages, &mut found);
    progress::check(events, &mut found);
    found.into_sorted()
}
