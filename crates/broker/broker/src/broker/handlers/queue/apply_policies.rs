//! Gives queues and exchanges the options that the tenant's policies define (ADR 82).

use broker_api::{Declare, ExchangeDeclaration, ExchangeOptions, QueueDeclaration, QueueOptions};
use model::record::Exchange;
use security::Action;
use storage::Op;

use crate::auth::creators::RouteKey;
use crate::auth::denies::check_exchange;
use crate::broker::borrow::{QueueHandler, TopologyHandler};
use crate::context::ids::QueueId;
use crate::request_context::RequestContext;
use crate::routing::bindings::exchange_named;
use crate::routing::exchange_rules::implicit_bindings;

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
        let old_retention = self.queues.get(id).map(|queue| retention(queue.declaration.options()));
        let kept_ttl = self.queues.keep_ttl(cx, id, effective.options().message_ttl_ms);
        self.queues.set_effective(cx, self.timers, id, effective.options.clone());

        let options = effective.options();
        if let Some(declared) = self.queues.get(id).map(|queue| queue.declared())
            && options.failure_destination().is_some()
        {
            let creators =
                self.policies.creators_of(&cx.shared.protocols.0, self.creators, &declared);
            self.queues.set_creators(id, creators);
        }

        if options.is_stream && old_retention.is_some_and(|old| old != retention(options)) {
            self.stream_handler().apply_stream_limits(cx, &effective.name, options)
        } else {
            kept_ttl.into_iter().collect()
        }
    }
}

impl QueueHandler<'_> {
    /// Gives the router the options of an exchange. A route that its creator is denied is left out
    /// while the deny lasts. The declaration stays, because clients repeat it.
    pub(crate) fn set_effective_exchange(
        &self,
        cx: &RequestContext<'_>,
        declared: &ExchangeDeclaration,
    ) {
        let protocols = &cx.shared.protocols.0;
        let id = exchange_named(&declared.name);
        let mut options = self.policies.exchange(protocols, declared).options().clone();

        if let Some(alternate) = &options.alternate {
            let route = ExchangeOptions { alternate: Some(alternate.clone()), ..<_>::default() };
            let is_declared = declared.options().alternate.is_some();
            if !self.authorize_exchange_route(cx, &id, declared, &route, is_declared) {
                options.alternate = None;
            }
        }
        if let Some(shared) = &options.shared {
            let route = ExchangeOptions { shared: Some(shared.clone()), ..<_>::default() };
            let is_declared = declared.options().shared.is_some();
            if !self.authorize_exchange_route(cx, &id, declared, &route, is_declared) {
                options.shared = None;
            }
        }

        cx.shared.router.update(|router| router.set_exchange_options(&id, &options));
    }

    /// Returns `true` if the user who set a route of an exchange may consume from its source and
    /// publish to its target, or if no such user is recorded. Otherwise it reports the denial. The
    /// route comes from the exchange's declaration if `is_declared`, and otherwise from a policy.
    fn authorize_exchange_route(
        &self,
        cx: &RequestContext<'_>,
        id: &Exchange,
        declared: &ExchangeDeclaration,
        route: &ExchangeOptions,
        is_declared: bool,
    ) -> bool {
        let key = if is_declared {
            RouteKey::exchange(&declared.name)
        } else {
            let declare = Declare::Exchange(declared.clone());
            let applied = self.policies.apply(&cx.shared.protocols.0, &declare);
            let Some(policy) = applied.and_then(|applied| applied.policy) else { return true };
            RouteKey::policy(&policy)
        };
        let Some(creator) = self.creators.get(&key) else { return true };

        let permissions = creator.permissions(&cx.shared.authorizer);
        let checked = implicit_bindings(id, route).iter().try_for_each(|binding| {
            check_exchange(&permissions, Action::Consume, &binding.source, &binding.filter)?;
            check_exchange(&permissions, Action::Publish, &binding.target, &binding.filter)
        });
        let Err(denial) = checked else { return true };

        tracing::warn!(
            exchange = ?declared.name,
            "suspending a route of an exchange: its creator is denied {denial}"
        );
        cx.deny_principal(&creator.principal, None, denial);
        false
    }
}
