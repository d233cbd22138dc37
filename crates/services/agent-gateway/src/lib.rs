//! The MCP and A2A endpoints, through which HTTP clients use mailboxes and agents (ADR 61).
//!
//! The server authenticates a request and passes it here with a [`Session`]. Nothing is kept between
//! requests: mailboxes and tasks belong to `mq9`, which also authorizes every operation.
//!
//! ```text
//! gateway       the entry points, and the limits of requests
//! mcp_endpoint  the Model Context Protocol over streamable HTTP
//! a2a_endpoint  agent cards, push notifications and the JSON-RPC binding of A2A 1.0 and 0.3
//! calls         the limit of calls in progress
//! heartbeat     keeps the connection of a slow response alive
//! large_values  passes large inputs and results through the store
//! session       the caller of one request
//! stats         counters for the metrics
//! ```

mod a2a_endpoint;
mod calls;
mod gateway;
mod heartbeat;
mod large_values;
mod mcp_endpoint;
mod session;
mod stats;

pub use a2a_endpoint::PushSender;
pub use calls::Rejection;
pub use gateway::Gateway;
pub use large_values::{Endpoint, RequestBody};
pub use session::{AdminView, Listing, Session};
pub use stats::{Counted, Stats};
