//! Gives queues and exchanges the options that the tenant's policies define (ADR 82).

use broker_api::{Declare, ExchangeDeclaration, ExchangeOptions, QueueDeclaration, QueueOptions};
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
        let before = self.queues.get(id).map(|queue| retention(queue.declaration.options()));
        let kept_ttl = self.queues.keep_ttl(cx, id, effective.options().message_ttl_ms);
        self.queues.set_effective(cx, self.timers, id, effective.options.clone());
        let options = effective.options();
        if let Some(declared) = self.queues.get(id).map(|queue| queue.declared())
            && options.dead_letter.is_some()
        {
            let creators =
                self.policies.creators_of(&cx.shared.protocols.0, self.creators, &declared);
            self.queues.set_creators(id, creators);
        }
        match options.is_stream && before.is_some_and(|before| before != retention(options)) {
            true => self.stream_handler().apply_stream_limits(cx, &effective.name, options),
            false => kept_ttl.into_iter().collect(),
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
        let is_denied = |is_declared: bool, route: ExchangeOptions| {
            let author = || {
                let applied =
                    self.policies.apply(protocols, &Declare::Exchange(declared.clone()))?;
                Some(RouteKey::policy(&applied.policy?))
            };
            let key = is_declared.then(|| RouteKey::exchange(&declared.name)).or_else(author);
            let Some(creator) = key.and_then(|key| self.creators.get(&key)) else { return false };
            let permissions = creator.permissions(&cx.shared.authorizer);
            let checked = implicit_bindings(&id, &route).iter().try_for_each(|binding| {
                check_exchange(&permissions, Action::Consume, &binding.source, &binding.filter)?;
                check_exchange(&permissions, Action::Publish, &binding.target, &binding.filter)
            });
            let Err(denied_action) = checked else { return false };
            tracing::warn!(
                exchange = ?declared.name,
                "suspending a route of an exchange: its creator is denied {denied_action}"
            );
            cx.deny_principal(&creator.principal, None, denied_action);
            true
        };
        options.alternate.take_if(|alternate| {
            let route = ExchangeOptions { alternate: Some(alternate.clone()), ..<_>::default() };
            is_denied(declared.options().alternate.is_some(), route)
        });
        options.shared.take_if(|shared| {
            let route = ExchangeOptions { shared: Some(shared.clone()), ..<_>::default() };
            is_denied(declared.options().shared.is_some(), route)
        });
        cx.shared.router.update(|router| router.set_exchange_options(&id, &options));
    }
}
