//! The metrics of the MCP and A2A endpoints.

use std::fmt;

use agent_gateway::{Counted, Gateway};

use super::encoder::MetricsEncoder;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, gateway: &Gateway) -> fmt::Result {
    let stats = gateway.stats();
    let help = "MCP tool calls and A2A requests, by kind and result.";
    let mut family = out.counters("gateway_operations_total", help)?;
    for (kind, name) in Counted::ALL {
        for (is_ok, result) in [(true, "ok"), (false, "error")] {
            family.sample(&[("kind", name), ("result", result)], stats.operations(kind, is_ok))?;
        }
    }
    let help = "MCP and A2A requests that were rejected at the limit of calls or of memory.";
    out.counter("gateway_requests_rejected_total", help, stats.rejected())?;
    let help = "MCP and A2A requests in progress.";
    out.gauge("gateway_requests", help, gateway.active_requests() as u64)
}
