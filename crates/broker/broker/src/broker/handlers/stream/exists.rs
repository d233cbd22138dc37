//! Answers the declaration of a stream whose name is in use.
//!
//! Clients take [`RequestError::Exists`] for success. A new stream is in the catalog before it is
//! stored, and its write can still fail or be lost with the leader, so that answer waits for the write.

use broker_api::RequestError;
use catalog::stream_key;
use storage::{LogId, WriteMode};

use crate::broker::borrow::StreamHandler;
use crate::context::sink::ReplyTo;
use crate::context::tables::table;
use crate::context::{Context, EventContext};
use crate::request_context::RequestContext;
use crate::streams::{AwaitedCreation, StreamEvent};

impl StreamHandler<'_> {
    /// Replies with [`RequestError::Exists`] once the stream with this name is stored.
    pub(super) fn reject_existing(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        name: &[u8],
    ) {
        let stream = match self.catalog.stream(name) {
            Some(stream) if !self.is_stored(cx, name) => stream,
            Some(_) | None => return cx.reject(reply_to, RequestError::Exists),
        };

        // An empty write completes after the earlier ones, whose result the storage then shows.
        let rollbacks = *self.stream_rollbacks;
        let awaited = AwaitedCreation { name: stream.name.clone(), id: stream.id, rollbacks };
        let event = StreamEvent::CreationAwaited(reply_to, Box::new(awaited));
        cx.submit(Vec::new(), WriteMode::Durable, cx.worker, move |_| event);
    }

    /// Completes [`Self::reject_existing`]. If the creation has failed, the client must try again.
    pub(crate) fn on_creation_awaited(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        awaited: &AwaitedCreation,
    ) {
        let has_failed = match self.catalog.stream(&awaited.name) {
            Some(stream) if stream.id == awaited.id => !self.is_stored(cx, &awaited.name),
            // Without a rollback, a client has deleted the stream, which did exist until then.
            Some(_) | None => *self.stream_rollbacks != awaited.rollbacks,
        };
        let error = if has_failed { RequestError::ResourceExhausted } else { RequestError::Exists };
        cx.reject(reply_to, error);
    }

    /// Returns `true` if the storage has the row of a stream, or one of its logs.
    fn is_stored(&self, cx: &RequestContext<'_>, name: &[u8]) -> bool {
        let engine = &cx.shared.engine;
        let mut logs = self.catalog.stream(name).into_iter().flat_map(|stream| &stream.logs);
        engine.get(table::CATALOG, &stream_key(name)).is_some()
            || logs.any(|log| engine.bounds(LogId(*log)).is_some())
    }
}
