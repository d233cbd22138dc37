//! Declares and deletes exchanges and bindings, and dispatches `Declare` and `Delete` requests.
//!
//! The creator of a binding or of an exchange's options is recorded, so that they can be authorized
//! again after a policy change.

use broker_api::{
    BindTarget, Binding, ConnId, Declare, Declared, Delete, ExchangeDeclaration, ExchangeOptions,
    QueueNotice, Reply, RequestError, StreamRef,
};
use bytes::Bytes;
use catalog::memory::{binding_memory, detach_binding, detach_exchange, exchange_memory};
use storage::{Op, WriteMode};

use crate::auth::creators::RouteKey;
use crate::broker::borrow::{QueueHandler, TopologyHandler};
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::broker::handlers::access::audit::{record_binding, record_queue};
use crate::broker::handlers::queue::stream_queue::stream_length;
use crate::broker::handlers::sharding::relay::demand::confirm_binding;
use crate::cleanup::CleanupTask;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::context::tables::{catalog_ops, table};
use crate::request_context::RequestContext;
use crate::routing::bindings::{declared_name, exchange_named};
use crate::routing::cost::CostEntry;
use crate::routing::exchange_rules::implicit_bindings;
use crate::routing::headers::condition_steps;
use crate::routing::router::{
    EXCHANGE_STEPS, QUEUE_STEPS, RouteTarget, SubjectRouter, index_memory,
};
use crate::streams::registry::is_stream_queue;

impl TopologyHandler<'_> {
    pub(crate) fn declare(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        declare: Declare,
    ) {
        match declare {
            Declare::Exchange(exchange) => {
                self.queue_handler().declare_exchange(cx, reply_to, exchange)
            }
            Declare::Queue(queue) => self.declare_queue(cx, reply_to, queue),
        }
    }

    pub(crate) fn delete(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        delete: Delete,
    ) {
        match delete {
            Delete::Exchange { name, if_unused } => {
                self.delete_exchange(cx, reply_to, name, if_unused)
            }
            Delete::Queue { name, if_unused, if_empty } => {
                self.delete_queue(cx, reply_to, name, if_unused, if_empty)
            }
            Delete::ExclusiveQueues => {
                self.queue_handler().remove_exclusive_queues(cx, reply_to.conn);
                cx.reply(reply_to, Reply::Deleted(0));
            }
        }
    }

    /// Deletes a queue for a client, or takes the next step of that deletion.
    fn delete_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        name: Bytes,
        if_unused: bool,
        if_empty: bool,
    ) {
        let conn = reply_to.conn;
        let id = match self.queues.usable(conn, &name) {
            Ok(id) => id,
            Err(error) => return cx.reject(reply_to, error),
        };
        let queue = self.queues.get(id).expect("usable");
        if if_unused && queue.consumers() > 0 {
            return cx.reject(reply_to, RequestError::InUse);
        }
        let has_records =
            || is_stream_queue(self.catalog, &name) && stream_length(self.catalog, cx, &name) > 0;
        if if_empty && (!queue.is_empty() || queue.incoming() > 0 || has_records()) {
            return cx.reject(reply_to, RequestError::NotEmpty);
        }

        // Record the deletion in the audit log only once. Later steps are run by the broker itself,
        // so they have no requester.
        let is_first_step = cx.requester.is_some();
        if is_first_step {
            record_queue(cx, self.queues, conn, "delete queue", id);
        }
        if is_stream_queue(self.catalog, &name) && self.catalog.stream(&name).is_some() {
            // The queue is deleted with its stream.
            self.stream_handler().delete_stream(cx, reply_to, &StreamRef::Name(name));
            return;
        }

        // If the queue has very many bindings, remove only some now, and repeat the request in a
        // later iteration. Its conditions have passed, so they are not checked again.
        let target = BindTarget::Queue(name.clone());
        if let Some(ops) = self.queue_handler().shed_bindings(cx, &target) {
            cx.submit_detached(ops, WriteMode::Async);
            let next_step = Delete::Queue { name, if_unused: false, if_empty: false };
            self.cleanup.push(cx, CleanupTask::Delete(reply_to, next_step));
            return;
        }
        let waits_for_dead_letters =
            self.queue_handler().delete_after_dead_letters(cx, reply_to, &name);
        if waits_for_dead_letters {
            return;
        }

        let (count, ops) = self.queue_handler().take_queue(cx, &name);
        cx.reply_when_stored(reply_to, ops, Reply::Deleted(count));
    }
}

impl QueueHandler<'_> {
    /// Creates an exchange, or checks the declaration against the existing exchange of its name.
    fn declare_exchange(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        exchange: ExchangeDeclaration,
    ) {
        let Some(existing) = self.catalog.exchange(&exchange.name).cloned() else {
            return self.declare_new_exchange(cx, reply_to, exchange);
        };
        if !is_same_exchange(&existing, &exchange) {
            return cx.reject(reply_to, RequestError::DifferentExchange(Box::new(existing)));
        }

        self.tell_node_of_use(cx, reply_to.conn, &BindTarget::Exchange(existing.name.clone()));

        // Add the exchange again, so that its row is written if the first write has failed.
        let mut changes = Vec::new();
        self.catalog.add_exchange(existing, &mut changes);
        let is_new = false;
        let ops = missing_rows(cx, is_new, changes);
        cx.reply_when_stored(reply_to, ops, Reply::Declared(Declared::Exchange));
    }

    /// Creates an exchange if the limits allow it, and replies when it is stored.
    fn declare_new_exchange(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut exchange: ExchangeDeclaration,
    ) {
        let bytes = 2 * exchange_memory(&exchange) + ROW_BYTES;
        if let Err(error) = self.admission().admit(cx, Lifetime::Shared, bytes) {
            return cx.reject(reply_to, error);
        }

        // Copy the declaration out of the connection's read buffer.
        detach_exchange(&mut exchange);
        if let Err(error) = self.admit_exchange(cx, &exchange) {
            return cx.reject(reply_to, error);
        }
        let details = || format!("type: {}", String::from_utf8_lossy(&exchange.kind));
        cx.record_change(reply_to.conn, "create exchange", &exchange.name, details);

        let mut ops = Vec::new();
        if self.policies.exchange(&cx.shared.protocols.0, &exchange).options.is_some() {
            // Record the client as the creator only of options that it has declared. Those from a
            // policy have the creator of that policy.
            if exchange.options.is_some() {
                let key = RouteKey::exchange(&exchange.name);
                let conn = reply_to.conn;
                self.creators.record(&cx.shared.authorizer, conn, key, exchange.durable, &mut ops);
            }
            self.set_effective_exchange(cx, &exchange);
        }

        let declared = BindTarget::Exchange(exchange.name.clone());
        let mut changes = Vec::new();
        self.catalog.add_exchange(exchange, &mut changes);
        ops.extend(catalog_ops(changes));
        self.tell_node_of_use(cx, reply_to.conn, &declared);
        cx.reply_when_stored(reply_to, ops, Reply::Declared(Declared::Exchange));
    }

    /// Checks the options of a new exchange against the limits on the work of matching.
    fn admit_exchange(
        &self,
        cx: &RequestContext<'_>,
        exchange: &ExchangeDeclaration,
    ) -> Result<(), RequestError> {
        let exchange = self.policies.exchange(&cx.shared.protocols.0, exchange);
        let Some(options) = &exchange.options else { return Ok(()) };
        let id = exchange_named(&exchange.name);
        for binding in implicit_bindings(&id, options) {
            self.admission().admit(cx, Lifetime::Shared, index_memory(&binding.filter))?;
            let entry = CostEntry::routed(&binding.filter, EXCHANGE_STEPS);
            self.admission().admit_route(cx, &binding.source, entry, Some(&binding.target))?;
        }
        Ok(())
    }

    /// Adds a binding for a client. It is durable only if its source and its target are.
    pub(crate) fn bind(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut binding: Binding,
    ) {
        // Copy the binding out of the connection's read buffer.
        detach_binding(&mut binding);
        let has_durable_ends = match self.has_durable_ends(reply_to, &binding) {
            Ok(is_durable) => is_durable,
            Err(error) => return cx.reject(reply_to, error),
        };

        // Only a new binding is checked against the limits and recorded in the audit log.
        if self.catalog.binding(&binding).is_none() {
            if let Err(error) = self.admit_binding(cx, &binding) {
                return cx.reject(reply_to, error);
            }
            record_binding(cx, self.queues, reply_to.conn, "bind", &binding);
        }

        if !has_durable_ends {
            let source = declared_name(&binding.source).map(Bytes::copy_from_slice);
            for end in source.map(BindTarget::Exchange).iter().chain([&binding.target]) {
                self.tell_node_of_use(cx, reply_to.conn, end);
            }
        }

        binding.durable &= has_durable_ends;
        let mut changes = Vec::new();
        let key = RouteKey::binding(&binding);
        let durable = binding.durable;
        let source = binding.source.clone();
        let filter = binding.filter.clone();
        let is_new = self.add_binding(cx, binding, &mut changes);

        // Ask the matching partitions on other shards for their records. The reply waits for them.
        self.relay_handler().start_relays(cx, reply_to.conn, &source, &filter);

        // An existing binding is written again only if its stored row is missing or differs. The
        // creator is recorded then too.
        let mut ops = missing_rows(cx, is_new, changes);
        if is_new || !ops.is_empty() {
            self.creators.record(&cx.shared.authorizer, reply_to.conn, key, durable, &mut ops);
        }
        confirm_binding(self.confirmations, cx, reply_to, ops);
    }

    /// Tells the node of a connection if a queue or an exchange that the connection uses is transient.
    fn tell_node_of_use(&self, cx: &mut RequestContext<'_>, conn: ConnId, resource: &BindTarget) {
        match resource {
            BindTarget::Queue(name) => {
                let id = self.queues.id(name).expect("the caller has found the queue");
                self.queues.tell_node_of_use(cx, conn, id);
            }
            BindTarget::Exchange(name) => {
                if self.catalog.exchange(name).is_some_and(|it| !it.durable && !it.builtin) {
                    cx.tell_node(conn, QueueNotice::TransientUsed(resource.clone()).into());
                }
            }
        }
    }

    /// Returns `true` if both the source and the target of a binding are durable. Fails if one of
    /// them does not exist, or if the client cannot use the target queue.
    fn has_durable_ends(&self, reply_to: ReplyTo, binding: &Binding) -> Result<bool, RequestError> {
        let is_durable_exchange = |name: &[u8]| match self.catalog.exchange(name) {
            Some(exchange) => Ok(exchange.durable || exchange.builtin),
            None => Err(RequestError::NotFound),
        };

        let source_durable = match declared_name(&binding.source) {
            // The shared exchange and the private exchanges of protocols always exist.
            None => true,
            Some(name) => is_durable_exchange(name)?,
        };
        let target_durable = match &binding.target {
            BindTarget::Queue(name) => self.queues.usable(reply_to.conn, name)?.is_durable(),
            // The shared exchange has an empty name and always exists.
            BindTarget::Exchange(name) if name.is_empty() => true,
            BindTarget::Exchange(name) => is_durable_exchange(name)?,
        };
        Ok(source_durable && target_durable)
    }

    /// Checks the limits on the number, the memory and the matching work of bindings.
    pub(crate) fn admit_binding(
        &self,
        cx: &RequestContext<'_>,
        binding: &Binding,
    ) -> Result<(), RequestError> {
        let (lifetime, matching_steps, next_hop) = match &binding.target {
            BindTarget::Queue(name) => {
                let queue = self.queues.id(name).and_then(|id| self.queues.get(id));
                let is_exclusive = queue.is_some_and(|queue| queue.owner.is_some());
                let lifetime = if is_exclusive { Lifetime::Connection } else { Lifetime::Shared };
                (lifetime, QUEUE_STEPS, None)
            }
            BindTarget::Exchange(name) => {
                (Lifetime::Shared, EXCHANGE_STEPS, Some(exchange_named(name)))
            }
        };

        // Count the binding's identity twice, because both the key and the value of its row contain
        // it.
        let row_bytes = ROW_BYTES + 2 * binding.identity.len() + binding.filter.memory();
        self.admission().admit(
            cx,
            lifetime,
            binding_memory(binding) + index_memory(&binding.filter) + row_bytes,
        )?;

        let matching_steps = matching_steps + binding.headers.as_ref().map_or(0, condition_steps);
        let entry = CostEntry::routed(&binding.filter, matching_steps);
        self.admission().admit_route(cx, &binding.source, entry, next_hop.as_ref())
    }

    /// Returns the bindings to a queue or an exchange, followed by those from the exchange.
    pub(crate) fn bindings_of(&self, resource: &BindTarget) -> impl Iterator<Item = &Binding> {
        let source = match resource {
            BindTarget::Queue(_) => None,
            BindTarget::Exchange(name) => Some(exchange_named(name)),
        };
        let from = source.into_iter().flat_map(|source| self.catalog.bindings_from(source));
        self.catalog.bindings_to(resource).chain(from)
    }

    /// Adds a binding to the catalog and the router. Returns `false` if it already existed.
    pub(crate) fn add_binding(
        &mut self,
        cx: &RequestContext<'_>,
        binding: Binding,
        changes: &mut Vec<catalog::RowChange>,
    ) -> bool {
        let is_new = self.catalog.bind(binding.clone(), changes);
        if is_new {
            cx.shared.router.update(|router| self.route_binding(router, &binding));
        }
        is_new
    }

    /// Adds a binding from the catalog to the router.
    pub(crate) fn route_binding(&mut self, router: &mut SubjectRouter, binding: &Binding) {
        let number = self.bindings.insert(binding);
        let Some(target) = self.binding_target(binding, number) else { return };
        router.set_condition(number, binding);
        router.insert(&binding.source, &binding.filter, target);
    }

    /// Returns the router's entry for a binding, or `None` if its queue does not exist.
    fn binding_target(&self, binding: &Binding, number: u64) -> Option<RouteTarget> {
        Some(match &binding.target {
            BindTarget::Queue(name) => {
                RouteTarget::Queue { queue: self.queues.id(name)?, binding: number }
            }
            BindTarget::Exchange(name) => {
                RouteTarget::Exchange { exchange: exchange_named(name), binding: number }
            }
        })
    }

    /// Removes bindings, and the auto-delete exchanges that lose their last binding. Returns the
    /// operations to write.
    pub(crate) fn unbind(&mut self, cx: &RequestContext<'_>, bindings: &[Binding]) -> Vec<Op> {
        let mut changes = Vec::new();
        let mut ops = Vec::new();
        let mut removed = self.catalog.unbind(bindings, &mut changes);
        // Deleting an exchange removes the bindings to it, so a whole chain can be deleted.
        while let Some(binding) = removed.pop() {
            if let Some(number) = self.bindings.remove(&binding)
                && let Some(target) = self.binding_target(&binding, number)
            {
                cx.shared.router.update(|router| {
                    router.remove(&binding.source, &binding.filter, &target);
                    router.clear_condition(number);
                });
            }
            self.creators.remove(RouteKey::binding(&binding), &mut ops);

            // Delete the source if it is an auto-delete exchange without further bindings. Only a
            // declared exchange, whose name has this prefix, can be one.
            let Some(name) = binding.source.name().and_then(|name| name.strip_prefix("exchange/"))
            else {
                continue;
            };
            let is_auto_delete =
                self.catalog.exchange(name.as_bytes()).is_some_and(|source| source.auto_delete);
            if is_auto_delete && self.catalog.bindings_from(binding.source.clone()).next().is_none()
            {
                let exchange_bindings = self.take_exchange(cx, name.as_bytes(), &mut ops);
                removed.extend(self.catalog.unbind(&exchange_bindings, &mut changes));
            }
        }

        ops.extend(catalog_ops(changes));
        ops
    }

    /// Removes an exchange with its bindings, and returns the operations to write.
    pub(super) fn remove_exchange(&mut self, cx: &RequestContext<'_>, name: &[u8]) -> Vec<Op> {
        let mut ops = Vec::new();
        let bindings = self.take_exchange(cx, name, &mut ops);
        ops.extend(self.unbind(cx, &bindings));
        ops
    }

    /// Removes an exchange from the catalog and returns its bindings, which the caller removes.
    fn take_exchange(
        &mut self,
        cx: &RequestContext<'_>,
        name: &[u8],
        ops: &mut Vec<Op>,
    ) -> Vec<Binding> {
        let mut changes = Vec::new();
        self.catalog.remove_exchange(name, &mut changes);
        ops.extend(catalog_ops(changes));
        self.creators.remove(RouteKey::exchange(name), ops);
        // This also invalidates the cached routes, which record that the exchange exists.
        let id = exchange_named(name);
        let options = ExchangeOptions::default();
        self.queues.traffic.remove_exchange(&id);
        cx.shared.router.update(|router| router.set_exchange_options(&id, &options));
        self.bindings_of(&BindTarget::Exchange(Bytes::copy_from_slice(name))).cloned().collect()
    }
}

/// Returns the operations that store a declared resource. For an existing resource, only the rows
/// that the engine lacks are written, because their earlier write may have failed.
fn missing_rows(
    cx: &RequestContext<'_>,
    is_new: bool,
    mut changes: Vec<catalog::RowChange>,
) -> Vec<Op> {
    let lacks = |(key, row): &catalog::RowChange| cx.shared.engine.get(table::CATALOG, key) != *row;
    changes.retain(|change| is_new || lacks(change));
    catalog_ops(changes)
}

fn is_same_exchange(existing: &ExchangeDeclaration, new: &ExchangeDeclaration) -> bool {
    let ExchangeDeclaration {
        name,
        kind,
        durable,
        auto_delete,
        internal,
        arguments,
        builtin: _,
        options,
    } = new;
    existing.name == *name
        && existing.kind == *kind
        && existing.durable == *durable
        && existing.auto_delete == *auto_delete
        && existing.internal == *internal
        && existing.arguments == *arguments
        && existing.options == *options
}
