//! Mailboxes, discovery and invocation for AI agents.
