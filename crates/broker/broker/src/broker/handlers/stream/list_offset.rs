//! Handles `ListOffset` requests, one search step per iteration of the event loop.

use std::ops::ControlFlow::{Break, Continue};

use broker_api::{Position, Reply, RequestError, StreamRef};
use storage::ReadError;

use crate::broker::borrow::ReadHandler;
use crate::broker::handlers::stream::fetch::partition_source;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::limits::memory::{Priority, available};
use crate::request_context::RequestContext;
use crate::streams::StreamEvent;
use crate::streams::gate::Access;
use crate::streams::offset_lookup::{LoadedStep, OffsetLookup, OffsetSearch, SearchStep};
use crate::streams::source::{PartitionSource, read_error};
use crate::streams::view_sweep::create_histories;

impl ReadHandler<'_> {
    pub(crate) fn list_offset(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        stream: &StreamRef,
        partition: u32,
        position: Position,
    ) {
        let source = self.broker.inspect(|state| {
            let permit =
                cx.permit(&state.catalog, stream, Access::Whole(security::Action::Describe))?;
            partition_source(&state.catalog, cx.shared, permit, partition)
                .ok_or(RequestError::NotFound)
        });
        let source = match source {
            Ok(source) => source,
            Err(error) => return cx.reject(reply_to, error),
        };

        if matches!(source, PartitionSource::View { .. }) {
            self.store_listed_views(cx, [stream]);
        }
        create_histories(cx, &source, &mut available(cx.budget(), Priority::Bulk));
        let search = OffsetSearch::new(source, position);
        self.step_offset_lookup(cx, OffsetLookup { reply_to, search });
    }

    fn step_offset_lookup(&self, cx: &mut RequestContext<'_>, mut lookup: OffsetLookup) {
        let step = lookup.search.step(cx.engine());
        self.finish_lookup_step(cx, lookup, step);
    }

    /// Replies, schedules the next step, or repeats the step in a load.
    fn finish_lookup_step(
        &self,
        cx: &mut RequestContext<'_>,
        lookup: OffsetLookup,
        step: Result<SearchStep, ReadError>,
    ) {
        match step {
            Ok(Break(located)) => cx.reply(lookup.reply_to, Reply::Located(located)),
            Ok(Continue(())) => {
                let id = self.broker.lock().fetches.suspend_lookup(lookup);
                cx.post(cx.worker, StreamEvent::ResumeOffsetLookup(id));
            }
            Err(ReadError::NotResident) if !cx.loader().is_full() => {
                let mut search = lookup.search.clone();
                let id = self.broker.lock().fetches.suspend_lookup(lookup);
                cx.load(0, move |engine, _| {
                    let step = search.step(engine);
                    StreamEvent::OffsetLookupLoaded(id, Box::new((search, step)))
                });
            }
            Err(error) => cx.reject(lookup.reply_to, read_error(&error)),
        }
    }

    /// Continues a lookup after a load, unless its client has disconnected.
    pub(crate) fn on_lookup_loaded(
        &self,
        cx: &mut RequestContext<'_>,
        id: u64,
        (search, step): LoadedStep,
    ) {
        let lookup = self.broker.lock().fetches.take_lookup(id);
        if let Some(lookup) = lookup {
            self.finish_lookup_step(cx, OffsetLookup { search, ..lookup }, step);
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
