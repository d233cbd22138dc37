//! The metrics of pipelines and connectors. Their number is fixed by the configuration file.

use std::fmt;

use admin_api::{StreamTaskState, StreamTaskStatus};

use super::encoder::MetricsEncoder;
use crate::Services;

/// The name and the help text of a counter, and its field.
type Counter = (&'static str, &'static str, fn(&StreamTaskStatus) -> u64);

const COUNTERS: [Counter; 8] = [
    ("records_received", "Records that were read.", |status| status.received),
    ("records_sent", "Records that were written.", |status| status.sent),
    ("records_filtered", "Records that were skipped as configured.", |status| status.filtered),
    ("dead_letters", "Records that went to the dead-letter subject.", |status| {
        status.dead_lettered
    }),
    ("records_dropped", "Records that were discarded without a dead letter.", |status| {
        status.dropped
    }),
    ("records_expired", "Offsets that were removed before they were read.", |status| {
        status.expired
    }),
    ("gaps", "Times that an unknown number of records can have been lost.", |status| status.gaps),
    ("failures", "Failures that were followed by a retry.", |status| status.failures),
];

pub(super) fn encode(out: &mut MetricsEncoder<'_>, kernels: &[&Services]) -> fmt::Result {
    let tasks = kernels
        .iter()
        .flat_map(|kernel| kernel.running.rules.monitors())
        .map(|monitor| monitor.status());
    let (pipelines, connectors): (Vec<_>, Vec<_>) = tasks.partition(|task| task.remote.is_none());
    encode_kind(out, "pipeline", &pipelines)?;
    encode_kind(out, "connector", &connectors)
}

fn labels(status: &StreamTaskStatus) -> [(&str, &str); 2] {
    [("tenant", &status.tenant), ("name", &status.name)]
}

/// Emits the metrics of either the pipelines or the connectors. `kind` is the prefix of the names.
fn encode_kind(
    out: &mut MetricsEncoder<'_>,
    kind: &str,
    tasks: &[StreamTaskStatus],
) -> fmt::Result {
    let name = format!("{kind}_state");
    let mut family = out.gauges(&name, "1 for the current state, and 0 for the others.")?;
    for status in tasks {
        let [tenant, name] = labels(status);
        for (state, text) in StreamTaskState::ALL {
            family.sample(&[tenant, name, ("state", text)], status.state == state)?;
        }
    }

    let name = format!("{kind}_backlog_records");
    let mut family = out.gauges(&name, "Records that are not processed yet, if that is known.")?;
    for status in tasks {
        if let Some(backlog) = status.backlog {
            family.sample(&labels(status), backlog)?;
        }
    }

    let name = format!("{kind}_backlog_age_seconds");
    let mut family =
        out.gauges(&name, "Age of the oldest unprocessed record, or 0 without one.")?;
    for status in tasks.iter().filter(|status| status.backlog.is_some()) {
        family.sample(&labels(status), status.oldest_age_ms.unwrap_or(0) as f64 / 1000.0)?;
    }

    for (name, help, read) in COUNTERS {
        let name = format!("{kind}_{name}_total");
        let mut family = out.counters(&name, help)?;
        for status in tasks {
            family.sample(&labels(status), read(status))?;
        }
    }
    Ok(())
}
