//! The results of the checks.

use std::fmt;

/// A promise to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// The history is complete and well formed.
    ValidHistory,
    /// An acknowledged message reaches every durable reader, and a durable session stays. A live
    /// message reaches every subscription, unless a server is interrupted.
    NoLoss,
    /// A message or a value that was refused or never sent does not appear.
    NoPhantom,
    /// An offset has one value.
    StableOffset,
    /// The messages of one producer on one subject keep their order.
    Order,
    /// Exactly-once delivery has no duplicates.
    NoDuplicate,
    /// No message of an open or aborted transaction is delivered.
    NoAbortedRead,
    /// The readers receive all messages of a transaction or none.
    NoTornTransaction,
    /// A session has one owner at a time.
    SingleOwner,
    /// Registers and log ends are linearizable, so they never revert.
    NoStaleRead,
    /// No client gets an error that its protocol rules out.
    NoFatalError,
    /// Every client makes progress after the faults have ended.
    Progress,
}

/// A broken [`Guarantee`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The position of the event that shows it, starting at 1.
    pub line: usize,
    /// The guarantee.
    pub guarantee: Guarantee,
    /// The details, for people.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {:?}: {}", self.line, self.guarantee, self.description)
    }
}

/// The violations that have been found so far.
#[derive(Debug, Default)]
pub(crate) struct Violations(Vec<Violation>);

impl Violations {
    pub(crate) fn add(&mut self, line: usize, guarantee: Guarantee, description: String) {
        self.0.push(Violation { line, guarantee, description });
    }

    pub(crate) fn into_sorted(mut self) -> Vec<Violation> {
        self.0.sort_by_key(|violation| violation.line);
        self.0
    }
}
