//! Measures the load that a node reports to its cluster.

use std::time::{Duration, Instant};

use cluster::NodeLoad;
use driver::{Counters, GuaranteeLabel, ProtocolTotals};

use crate::os::process;

/// The shortest time over which the rates are averaged.
const INTERVAL: Duration = Duration::from_secs(2);

/// The counters from which the rates are computed.
#[derive(Debug)]
struct Totals {
    at: Instant,
    cpu_seconds: f64,
    published: u64,
    delivered: u64,
}

impl Totals {
    fn read(counters: &Counters) -> Self {
        Self {
            at: Instant::now(),
            cpu_seconds: process::cpu_seconds(),
            published: counters.protocols.iter().map(published).sum(),
            delivered: counters.protocols.iter().map(delivered).sum(),
        }
    }
}

fn published(protocol: &ProtocolTotals) -> u64 {
    GuaranteeLabel::ALL.iter().map(|(guarantee, _)| protocol.published(*guarantee)).sum()
}

fn delivered(protocol: &ProtocolTotals) -> u64 {
    protocol.deliveries_live.get()
        + protocol.deliveries_from_streams.get()
        + protocol.deliveries_from_queues.get()
        + protocol.read_records.get()
        + protocol.pulled.get()
        + protocol.pulls_manual_ack.get()
}

/// Turns the counters of this node into its load.
#[derive(Debug)]
pub struct LoadSampler {
    last: Totals,
}

impl LoadSampler {
    /// Starts the first measurement.
    pub fn new(counters: &Counters) -> Self {
        Self { last: Totals::read(counters) }
    }

    /// Returns the load since the last result, or `None` if that is less than two seconds old.
    pub fn sample(&mut self, counters: &Counters) -> Option<NodeLoad> {
        if self.last.at.elapsed() < INTERVAL {
            return None;
        }
        let before = std::mem::replace(&mut self.last, Totals::read(counters));
        let now = &self.last;

        let seconds = (now.at - before.at).as_secs_f64();
        let per_second = |increase: f64| (increase / seconds).round() as u64;
        Some(NodeLoad {
            cpu_percent: per_second((now.cpu_seconds - before.cpu_seconds) * 100.0),
            memory_resident_bytes: process::resident_bytes(),
            connections: counters.protocols.iter().map(ProtocolTotals::open).sum(),
            published_per_second: per_second(now.published.saturating_sub(before.published) as f64),
            delivered_per_second: per_second(now.delivered.saturating_sub(before.delivered) as f64),
        })
    }
}
