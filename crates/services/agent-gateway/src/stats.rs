//! The counters of the gateway.

use std::sync::atomic::{AtomicU64, Ordering};

/// The kinds of operations that are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// A call of one of the server's own MCP tools.
    BuiltinTool,
    /// An MCP call of any other tool.
    RegisteredTool,
    /// A request for an agent card.
    AgentCard,
    /// An A2A method call.
    A2aCall,
}

impl Counted {
    /// All kinds with their metric labels.
    pub const ALL: [(Self, &'static str); 4] = [
        (Self::BuiltinTool, "mcp_builtin_tool"),
        (Self::RegisteredTool, "mcp_registered_tool"),
        (Self::AgentCard, "a2a_card"),
        (Self::A2aCall, "a2a_call"),
    ];
}

/// The counters of the gateway since the start of the server.
#[derive(Debug, Default)]
pub struct Stats {
    /// The failures and the successes of each kind.
    operations: [[AtomicU64; 2]; Counted::ALL.len()],
    rejected: AtomicU64,
}

impl Stats {
    /// Returns the number of operations of a kind that have succeeded, or that have failed.
    pub fn operations(&self, kind: Counted, is_ok: bool) -> u64 {
        self.operations[kind as usize][usize::from(is_ok)].load(Ordering::Relaxed)
    }

    /// Returns the number of requests that were rejected because of a limit.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self, kind: Counted, is_ok: bool) {
        self.operations[kind as usize][usize::from(is_ok)].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_failed(&self, kind: Counted) {
        let is_ok = false;
        self.count(kind, is_ok);
    }

    pub(crate) fn count_rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }
}
