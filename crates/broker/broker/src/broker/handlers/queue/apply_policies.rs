//! Gives queues and exchanges the options that the tenant's policies define (ADR 82).

use broker_api::{ExchangeDeclaration, QueueDeclaration, QueueOptions};
use catalog::Catalog;
use storage::Op;

use crate::broker::borrow::TopologyHandler;
use crate::context::ids::QueueId;
use crate::request_context::RequestContext;
use crate::routing::bindings::exchange_named;

impl TopologyHandler<'_> {
    /// Replaces the options of a queue, if it still exists. Returns the operations that store the new
    /// retention of a stream queue, or the earlier TTL of another queue.
    pub(crate) fn set_effective_queue(
        &mut self,
        cx: &RequestContext<'_>,
        id: QueueId,
        effective: &QueueDeclaration,
    ) -> Vec<Op> {
        let retention = |options: &QueueOptions| (options.max_age_ms, options.max_bytes);
        let before = self.queues.get(id).map(|queue| retention(queue.declaration.options()));
        let kept_ttl = self.queues.keep_ttl(cx, id, effective.options().message_ttl_ms);
        self.queues.set_effective(cx, self.timers, id, effective.options.clone());
        let options = effective.options();
        if let Some(declared) = self.queues.get(id).map(|queue| queue.declared())
            && options.dead_letter.is_some()
            && declared.options().dead_letter.is_none()
        {
            let author = self.policies.author_of(&cx.shared.protocols.0, self.creators, &declared);
            self.queues.set_creator(id, author);
        }
        match options.is_stream && before.is_some_and(|before| before != retention(options)) {
            true => self.stream_handler().apply_stream_limits(cx, &effective.name, options),
            false => kept_ttl.into_iter().collect(),
        }
    }
}

/// Replaces the options of an exchange, unless it has been deleted or replaced.
pub(crate) fn set_effective_exchange(
    catalog: &Catalog,
    cx: &RequestContext<'_>,
    declared: &ExchangeDeclaration,
    effective: &ExchangeDeclaration,
) {
    if catalog.exchange(&declared.name) == Some(declared) {
        let id = exchange_named(&declared.name);
        cx.shared.router.update(|router| router.set_exchange_options(&id, effective.options()));
    }
}
