//! Gives the engine the sizes of the records that logs had before their byte limit (ADR 100).
//!
//! ```text
//! sweep or new limit -> read one log (reader thread) -> write its sizes -> next log
//! ```

use broker_api::Reply;
use storage::{LogId, Op, WriteMode};

use super::StreamEvent;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;

/// The approximate memory of the sizes of one log in bytes.
const RESULT_BYTES: usize = 4 << 20;

/// Logs that are measured one after the other.
#[derive(Debug)]
pub(crate) struct Measurement {
    logs: Vec<LogId>,
    /// The sizes that were read and are not yet written.
    sizes: Option<Op>,
    /// The reply that waits for the measurement, or `None` if the sweep has started it.
    pub(crate) reply: Option<(ReplyTo, Reply)>,
}

impl Measurement {
    /// Returns the event that starts a measurement.
    pub(crate) fn start(logs: Vec<LogId>, reply: Option<(ReplyTo, Reply)>) -> StreamEvent {
        StreamEvent::Measure(Box::new(Self { logs, sizes: None, reply }))
    }

    /// Starts the next read or write, or returns the measurement if it is complete. If a write
    /// fails, the next sweep finds its log again.
    pub(crate) fn resume(mut self: Box<Self>, cx: &impl EventContext<StreamEvent>) -> Option<Self> {
        if let Some(op) = self.sizes.take() {
            cx.submit(vec![op], WriteMode::Async, cx.worker(), |_| StreamEvent::Measure(self));
            return None;
        }
        let Some(log) = self.logs.pop() else { return Some(*self) };
        cx.load(RESULT_BYTES, move |engine, _| {
            self.sizes = storage::measure(engine, log);
            StreamEvent::Measure(self)
        });
        None
    }
}
