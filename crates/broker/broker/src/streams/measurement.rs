//! Gives the engine the sizes and subjects of the records that logs had before their limits (ADR 100).
//!
//! ```text
//! sweep or new limit -> read a part of one log (reader thread) -> write the result -> next log
//! ```

use std::collections::VecDeque;

use broker_api::Reply;
use storage::{LogId, Op, WriteMode};

use super::StreamEvent;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::sharding::shards::ShardEvent;

/// The approximate memory of the result of one step in bytes.
const RESULT_BYTES: usize = 4 << 20;

/// Logs that are measured in turns.
#[derive(Debug)]
pub(crate) struct Measurement {
    logs: VecDeque<LogId>,
    /// The result that is not yet written, and its log.
    step: Option<(LogId, Op)>,
    pub(crate) waiter: MeasurementWaiter,
}

/// The work that follows a measurement.
#[derive(Debug)]
pub(crate) enum MeasurementWaiter {
    /// The sweep can start its next measurement.
    Sweep,
    /// The client that has set a limit gets its reply.
    Client(ReplyTo, Reply),
    /// A host confirms the change of the catalog to the home.
    Home(ShardEvent),
}

impl Measurement {
    /// Returns the event that starts a measurement.
    pub(crate) fn start(logs: Vec<LogId>, waiter: MeasurementWaiter) -> StreamEvent {
        StreamEvent::Measure(Box::new(Self { logs: logs.into(), step: None, waiter }))
    }

    /// Starts the next read or write, or returns the measurement if it is complete. If a write
    /// fails, the next sweep finds its log again.
    pub(crate) fn resume(mut self: Box<Self>, cx: &impl EventContext<StreamEvent>) -> Option<Self> {
        if let Some((log, op)) = self.step.take() {
            cx.submit(vec![op], WriteMode::Async, cx.worker(), move |result| {
                if result.is_ok() {
                    self.logs.push_back(log);
                }
                StreamEvent::Measure(self)
            });
            return None;
        }

        let Some(log) = self.logs.pop_front() else { return Some(*self) };
        cx.load(RESULT_BYTES, move |engine, _| {
            self.step = storage::measure(engine, log).map(|op| (log, op));
            StreamEvent::Measure(self)
        });
        None
    }
}
