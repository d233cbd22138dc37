//! Handles `ListOffset` requests, one search step per iteration of the event loop.

use std::ops::ControlFlow::{Break, Continue};

use protocol::{Position, Reply, RequestError, StreamRef};

use crate::broker::handle::BrokerHandle;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::request_context::RequestContext;
use crate::streams::StreamEvent;
use crate::streams::offset_lookup::{OffsetLookup, OffsetSearch};
use crate::streams::source::read_error;

impl BrokerHandle {
    pub(crate) fn list_offset(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        stream: &StreamRef,
        partition: u32,
        position: Position,
    ) {
        let Some(source) = self.broker.lock().partition_source(cx.shared, stream, partition) else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        match OffsetSearch::new(&*cx.shared.engine, source, position) {
            Ok(search) => self.step_offset_lookup(cx, OffsetLookup { reply_to, search }),
            Err(error) => cx.reject(reply_to, read_error(&error)),
        }
    }

    /// Executes one step, then replies or schedules the next step.
    fn step_offset_lookup(&self, cx: &mut RequestContext<'_>, mut lookup: OffsetLookup) {
        match lookup.search.step(&*cx.shared.engine) {
            Ok(Break(located)) => cx.reply(lookup.reply_to, Reply::Located(located)),
            Ok(Continue(())) => {
                let id = self.broker.lock().fetches.suspend_lookup(lookup);
                cx.post(cx.worker, StreamEvent::ResumeOffsetLookup(id));
            }
            Err(error) => cx.reject(lookup.reply_to, read_error(&error)),
        }
    }

    /// Continues a lookup, unless its client has disconnected.
    pub(crate) fn resume_offset_lookup(&self, cx: &mut RequestContext<'_>, id: u64) {
        let lookup = self.broker.lock().fetches.take_lookup(id);
        if let Some(lookup) = lookup {
            self.step_offset_lookup(cx, lookup);
        }
    }
}
