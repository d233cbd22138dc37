//! Calls to services, which run in the server beside the broker (ADR 53).

use bytes::Bytes;
use model::record::Record;

/// A call to a service. The broker adds the caller's identity, and the service authorizes the call.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ServiceCall {
    /// The name of the service.
    pub service: Bytes,
    /// The operation, in the service's own syntax.
    pub operation: Bytes,
    /// The arguments.
    pub record: Record,
}

impl ServiceCall {
    /// Returns `true` if the call sends a message to a mailbox, or work to an agent. It then counts
    /// against the rate of published messages.
    pub fn sends_message(&self) -> bool {
        const OPERATIONS: [&str; 5] = [
            "MSG.SEND.",
            "MAILBOX.MSG.",
            "API.AGENT.INVOKE",
            "API.TOOL.INVOKE.",
            "API.PIPELINE.RUN.",
        ];
        self.service == "mq9"
            && OPERATIONS.iter().any(|it| self.operation.starts_with(it.as_bytes()))
    }
}
