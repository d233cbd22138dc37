//! The figures of remote partitions. The home has those of all hosts, and a host remembers what it
//! has sent, so that a report contains only changes.

use std::collections::BTreeMap;

use broker_api::ShardId;
use hashbrown::HashMap;
use storage::{Bounds, Engine, LogId, PayloadRoute};

use super::message::{ConsumerReport, ExhaustedQuotas, Report};
use crate::context::promotion_gaps::promotion_gaps;

/// Maximum number of remembered timestamps.
const TIMESTAMPS_MAX: usize = 4_096;

/// The state of one partition. The fields are those of [`Bounds`], and the number of consumers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct LogReport {
    first: u64,
    contiguous_from: u64,
    end: u64,
    unstable: u64,
    records: u64,
    bytes: u64,
    pinned_bytes: u64,
    pub(crate) consumers: u64,
    /// The start and the end of the offsets that the last forced promotion has skipped.
    pub(crate) promotion_gap: Option<(u64, u64)>,
}

impl LogReport {
    /// Returns `None` if the log does not exist.
    pub(crate) fn of(engine: &dyn Engine, log: LogId, consumers: u64) -> Option<Self> {
        let Bounds { first, contiguous_from, end, unstable, records, bytes, pinned_bytes, .. } =
            engine.bounds(log)?;
        let promotion_gap = promotion_gaps(engine, log, end).pop().map(|gap| (gap.start, gap.end));
        Some(Self {
            first,
            contiguous_from,
            end,
            unstable,
            records,
            bytes,
            pinned_bytes,
            consumers,
            promotion_gap,
        })
    }

    pub(crate) fn bounds(self) -> Bounds {
        let Self { first, contiguous_from, end, unstable, records, bytes, pinned_bytes, .. } = self;
        Bounds {
            first,
            contiguous_from,
            end,
            unstable,
            records,
            bytes,
            lacks_sizes: false,
            unmeasured_from: None,
            uncounted_end: None,
            stored_bytes: bytes + pinned_bytes,
            pinned_bytes,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reports {
    logs: HashMap<LogId, LogReport>,
    /// The payload bytes of the partitions of bucket streams.
    routes: HashMap<LogId, Vec<(PayloadRoute, u64)>>,
    views: HashMap<[u8; 16], (u64, u64)>,
    consumers: BTreeMap<ShardId, ConsumerReport>,
    /// The timestamps of records, by log and offset, that monitoring has asked for.
    timestamps: HashMap<(LogId, u64), u64>,
    /// On a host, the traffic counters as they were last reported.
    traffic: Vec<u64>,
    /// The last value that the home has sent.
    pub(crate) quotas: ExhaustedQuotas,
}

impl Reports {
    /// Returns the figures of a partition. They are zero until its first report.
    pub(crate) fn log(&self, log: LogId) -> LogReport {
        self.logs.get(&log).copied().unwrap_or_default()
    }

    /// Returns `true` if the partition has had a report.
    pub(crate) fn has_log(&self, log: LogId) -> bool {
        self.logs.contains_key(&log)
    }

    /// Returns the routes that the payloads of a partition have taken, with their bytes.
    pub(crate) fn routes(&self, log: LogId) -> &[(PayloadRoute, u64)] {
        self.routes.get(&log).map_or_default(Vec::as_slice)
    }

    /// Returns the start and end offsets of a view.
    pub(crate) fn view(&self, id: &[u8; 16]) -> Option<(u64, u64)> {
        self.views.get(id).copied()
    }

    pub(crate) fn timestamp(&self, record: (LogId, u64)) -> Option<u64> {
        self.timestamps.get(&record).copied()
    }

    pub(crate) fn set_timestamp(&mut self, record: (LogId, u64), timestamp: u64) {
        if self.timestamps.len() >= TIMESTAMPS_MAX {
            self.timestamps.clear();
        }
        self.timestamps.insert(record, timestamp);
    }

    pub(crate) fn consumers(&self) -> impl Iterator<Item = &ConsumerReport> {
        self.consumers.values()
    }

    /// Stores the figures of a report.
    pub(crate) fn apply(&mut self, from: ShardId, report: &Report) {
        self.logs.extend(report.logs.iter().map(|(log, figures)| (LogId(*log), *figures)));
        self.routes.extend(report.routes.iter().map(|(log, routes)| (LogId(*log), routes.clone())));
        self.views.extend(report.views.iter().map(|(id, first, end)| (*id, (*first, *end))));
        if let Some(consumers) = &report.consumers {
            self.consumers.insert(from, consumers.clone());
        }
    }

    /// Reduces the current figures of this host to the changes. Returns `false` if there are none.
    pub(crate) fn keep_changes(&mut self, own: ShardId, report: &mut Report) -> bool {
        report.logs.retain(|(log, figures)| self.logs.get(&LogId(*log)) != Some(figures));
        report.routes.retain(|(log, routes)| self.routes(LogId(*log)) != routes);
        report.views.retain(|(id, first, end)| self.view(id) != Some((*first, *end)));
        report.consumers.take_if(|consumers| self.consumers.get(&own) == Some(&*consumers));

        // The traffic counters are reported as their growth since the last report.
        self.traffic.resize(report.traffic.len(), 0);
        for (now, before) in report.traffic.iter_mut().zip(&mut self.traffic) {
            *now = now.saturating_sub(*before);
            *before += *now;
        }

        self.apply(own, report);
        !report.logs.is_empty()
            || !report.routes.is_empty()
            || !report.views.is_empty()
            || report.consumers.is_some()
            || report.traffic.iter().any(|growth| *growth > 0)
    }

    /// Makes the next report of this host complete.
    pub(crate) fn forget_sent(&mut self) {
        self.logs = HashMap::new();
        self.routes = HashMap::new();
        self.views = HashMap::new();
        self.consumers = BTreeMap::new();
    }

    pub(crate) fn forget_logs(&mut self, logs: &[u64]) {
        for log in logs {
            self.logs.remove(&LogId(*log));
            self.routes.remove(&LogId(*log));
        }
    }

    pub(crate) fn forget_view(&mut self, id: &[u8; 16]) {
        self.views.remove(id);
    }
}
