//! Stream retention.
//!
//! The engine enforces the limits on bytes, records and records per subject on append, through each
//! log's policy. The age limit is applied here, to a limited number of logs per tick. It uses the
//! engine's clock, so records never expire early. The same sweep finds the logs that need a
//! [`Measurement`], and expires idle producers.
//!
//! A measurement gives the engine the sizes and subjects of the records that a log had before its
//! limits were set.

use broker_api::{MessageTtl, Retention};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use storage::{DiscardPolicy, LogId, Op, RemovalReason, RetentionPolicy, WriteMode};

use super::StreamEvent;
use super::bucket::BucketStreams;
use super::measurement::{Measurement, MeasurementWaiter};
use crate::context::reserved_logs::{RESERVED_LOGS, count_sizes_op};
use crate::context::tables::SPOOL;
use crate::context::{Context, EventContext};

/// Maximum number of logs checked for age per tick.
const LOGS_PER_TICK: usize = 2_000;

/// The number of producers whose check costs about as much as that of a log.
const PRODUCERS_PER_LOG: usize = 32;

/// The highest age limit that a timer applies, in milliseconds. For higher limits, the delay of a
/// sweep matters little.
const TIMED_AGE_MAX_MS: u64 = 60_000;

/// The removal of the records of a log that have reached its age limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgeTrim {
    pub(crate) log: LogId,
    /// The new start of the log.
    pub(crate) first: u64,
}

/// Removes expired records. After a failure, the next sweep finds them again.
pub(crate) fn submit_trims(cx: &impl Context, trims: Vec<AgeTrim>) {
    for AgeTrim { log, first } in trims {
        let reason = Op::CountRemovals(RemovalReason::MaxAge);
        cx.submit_detached(vec![reason, Op::Trim { log, first }], WriteMode::Async);
    }
}

/// Applies the age limits of streams, a bounded number of logs per sweep.
#[derive(Debug, Default)]
pub(crate) struct AgeRetention {
    /// The last stream that the current round has visited.
    last_stream: Option<Bytes>,
    /// The engine time at which that round began, if it needs more than one sweep.
    round_since_ms: Option<i64>,
    /// The measurement of an earlier sweep is not complete.
    is_measuring: bool,
}

impl AgeRetention {
    /// Sweeps about `LOGS_PER_TICK` logs, continuing after the stream at which the last call
    /// stopped. It adds the expired records to `trims`, which the caller must submit, expires idle
    /// producers, and starts a [`Measurement`] of the logs that need one.
    ///
    /// Returns the names of the visited streams that have record deadlines, such as TTLs or
    /// schedules, which this sweep does not handle.
    pub(crate) fn expire(
        &mut self,
        cx: &impl EventContext<StreamEvent>,
        catalog: &Catalog,
        trims: &mut Vec<AgeTrim>,
    ) -> Vec<Bytes> {
        let mut with_deadlines = Vec::new();
        let mut unmeasured = Vec::new();
        let engine = cx.engine();
        let mut cost = 0;
        let from = self.last_stream.take();
        for stream in catalog.streams_after(from.as_deref()) {
            if cost >= LOGS_PER_TICK {
                break;
            }
            if has_deadlines(stream) {
                with_deadlines.push(stream.name.clone());
            }
            self.last_stream = Some(stream.name.clone());
            cost += 1 + sweep_stream(cx, stream, trims, &mut unmeasured);
        }

        let is_round_complete = cost < LOGS_PER_TICK;
        if is_round_complete {
            self.last_stream = None;
            self.round_since_ms = None;
        } else {
            self.round_since_ms.get_or_insert_with(|| engine.clock_ms());
        }

        sweep_reserved_logs(cx, &mut unmeasured);

        if !unmeasured.is_empty() && !self.is_measuring {
            self.is_measuring = true;
            cx.post(cx.worker(), Measurement::start(unmeasured, MeasurementWaiter::Sweep));
        }
        with_deadlines
    }

    /// Returns the engine time since which some logs have waited for their check.
    pub(crate) fn waiting_since_ms(&self) -> Option<i64> {
        self.round_since_ms
    }

    /// Lets the next sweep start a measurement.
    pub(crate) fn on_measured(&mut self) {
        self.is_measuring = false;
    }
}

/// Has the engine count the sizes in the broker's reserved logs where necessary, and collects those
/// logs that need a measurement.
fn sweep_reserved_logs(cx: &impl EventContext<StreamEvent>, unmeasured: &mut Vec<LogId>) {
    let engine = cx.engine();
    for log in RESERVED_LOGS {
        // A reserved log does not exist before its first use.
        let Some(bounds) = engine.bounds(log) else { continue };
        if bounds.needs_measurement() {
            unmeasured.push(log);
        }
        if let Some(op) = count_sizes_op(engine, log) {
            cx.submit_detached(vec![op], WriteMode::Async);
        }
    }
}

/// Expires the idle producers of a stream, and collects its old records and its logs that need a
/// measurement. Returns the cost of the work as a number of logs.
fn sweep_stream(
    cx: &impl EventContext<StreamEvent>,
    stream: &Stream,
    trims: &mut Vec<AgeTrim>,
    unmeasured: &mut Vec<LogId>,
) -> usize {
    let retention = &stream.retention;
    let max_age_ms = swept_max_age(stream);
    let producer_idle_ms = retention.rules.as_ref().and_then(|rules| rules.producer_expiration_ms);
    // The engine enforces these limits itself, but can first need a measurement of the log.
    let has_measured_limit = retention.max_bytes.is_some() || retention.max_per_subject.is_some();
    if max_age_ms.is_none() && producer_idle_ms.is_none() && !has_measured_limit {
        return 0;
    }

    let mut cost = 0;
    for log in stream.logs.iter().map(|log| LogId(*log)).filter(|log| cx.is_local(*log)) {
        cost += 1;
        if let Some(producer_idle_ms) = producer_idle_ms {
            cost += expire_producers(cx, log, producer_idle_ms) / PRODUCERS_PER_LOG;
        }

        // Skip a log that does not exist yet: a stream enters the catalog before its logs commit.
        let Some(bounds) = cx.engine().bounds(log) else { continue };
        if bounds.first >= bounds.end {
            continue;
        }
        if bounds.needs_measurement() {
            unmeasured.push(log);
        }

        if let Some(max_age_ms) = max_age_ms {
            let first = cx.loader().older_than(log, max_age_ms);
            if first > bounds.first {
                trims.push(AgeTrim { log, first });
            }
        }
    }
    cost
}

/// Returns the age limit that a sweep enforces. It leaves the limit to the `expiry` module if that
/// has a timer for the stream, because a trim would leave no delete markers, and would remove the
/// records that never expire.
fn swept_max_age(stream: &Stream) -> Option<u64> {
    let has_timer = has_ttl(stream) || (has_deadlines(stream) && timed_age(stream).is_some());
    if has_timer { None } else { max_age(&stream.retention) }
}

/// Expires the producers of a log that have been idle for `idle_ms`. Returns the number of producers
/// that it has checked.
fn expire_producers(cx: &impl EventContext<StreamEvent>, log: LogId, idle_ms: u64) -> usize {
    let idle_since_ms = cx.engine().clock_ms().saturating_sub_unsigned(idle_ms);
    let producers = cx.engine().producers(log);
    if producers.iter().any(|producer| producer.is_idle(idle_since_ms)) {
        cx.submit_detached(vec![Op::ExpireProducers { log, idle_since_ms }], WriteMode::Async);
    }
    producers.len()
}

/// Returns the engine's retention policy for the logs of a stream.
pub(crate) fn log_policy(stream: &Stream, bucket_streams: &BucketStreams) -> RetentionPolicy {
    let bucket_stream = bucket_streams.register(stream);
    if stream.name == SPOOL {
        // The spool stores messages only for queues. With a limit of 0, it has no visible records,
        // and keeps only those that a queue pins.
        return RetentionPolicy {
            max_records: Some(0),
            bucket_stream,
            ..RetentionPolicy::default()
        };
    }

    let retention = &stream.retention;
    // The limits on records and bytes do not apply to a stream that is only compacted.
    let expires = retention.cleanup.expires();
    RetentionPolicy {
        max_records: if expires { retention.max_records } else { None },
        max_bytes: if expires { retention.max_bytes } else { None },
        max_per_subject: retention.max_per_subject,
        discard: match retention.discard_new {
            true => DiscardPolicy::New,
            false => DiscardPolicy::Old,
        },
        indexes_cursors: retention.keep_unread,
        dedup_window_ms: stream.options.effective_dedup_window_ms(&stream.name, retention),
        local_max_age_ms: retention.local_max_age_ms,
        local_max_bytes: retention.local_max_bytes,
        erase_within_ms: retention.rules.as_ref().and_then(|rules| rules.erase_within_ms),
        is_in_recovery_image: false,
        bucket_stream,
    }
}

fn has_ttl(stream: &Stream) -> bool {
    stream.options.message_ttl == MessageTtl::Remove
}

/// Returns `true` if a stream replaces the last expired record of a subject by a marker.
pub(crate) fn has_markers(stream: &Stream) -> bool {
    has_ttl(stream) && stream.options.markers.is_some()
}

/// Returns the age limit of a stream in milliseconds, if a timer applies it.
pub(crate) fn timed_age(stream: &Stream) -> Option<u64> {
    max_age(&stream.retention).filter(|age| *age <= TIMED_AGE_MAX_MS || has_ttl(stream))
}

/// Returns `true` if the records of a stream have deadlines for which timers are set.
pub(crate) fn has_deadlines(stream: &Stream) -> bool {
    let options = &stream.options;
    let is_individual = has_ttl(stream) || options.allow_schedules;
    !options.sealed && (is_individual || timed_age(stream).is_some())
}

/// Returns the age at which a stream's records expire, if they do.
pub(crate) fn max_age(retention: &Retention) -> Option<u64> {
    if retention.cleanup.expires() { retention.max_age_ms } else { None }
}
