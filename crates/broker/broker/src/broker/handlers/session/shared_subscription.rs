//! Creates the queues behind shared subscriptions, and adds and removes their members.

use broker_api::{
    BindTarget, Binding, ConnId, Consume, QueueDeclaration, RequestError, Subscribe,
    SubscriptionGroup,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use storage::Op;

use crate::broker::borrow::SessionHandler;
use crate::context::tables::catalog_ops;
use crate::limits::owners::OwnedKind;
use crate::request_context::RequestContext;
use crate::routing::groups::{
    SHARE_WINDOW, group_key, group_label, is_deleted_when_unused, shared_queue_filter,
};

use crate::context::sink::ReplyTo;

impl SessionHandler<'_> {
    /// Returns the name of the queue that a subscription consumes from, if it needs one.
    pub(crate) fn queue_for(&self, subscribe: &Subscribe, filter: &Filter) -> Option<Bytes> {
        let group = subscribe.group.as_ref()?;
        let queue = group_key(group, filter);
        let has_one = match group {
            SubscriptionGroup::Named(_) => false,
            SubscriptionGroup::Share(_) => {
                subscribe.durable || subscribe.manual_ack || self.queues.id(&queue).is_some()
            }
            SubscriptionGroup::Queue => true,
        };
        has_one.then_some(queue)
    }

    /// Creates and binds the queue of a shared subscription unless it exists, and makes the members
    /// that have had no queue its consumers. The caller must write `ops`.
    pub(crate) fn create_shared_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        name: &Bytes,
        exchange: &Exchange,
        filter: &Filter,
        ops: &mut Vec<Op>,
    ) -> Result<(), RequestError> {
        if self.queues.id(name).is_some() {
            return Ok(());
        }

        // A queue that is deleted with its members does not count towards its creator's quota.
        let is_permanent = !is_deleted_when_unused(name);
        let declaration =
            QueueDeclaration { name: name.clone(), durable: true, ..QueueDeclaration::default() };
        let binding = Binding {
            source: exchange.clone(),
            target: BindTarget::Queue(name.clone()),
            filter: filter.clone(),
            headers: None,
            identity: Bytes::new(),
            durable: true,
            weight: 1,
        };
        self.queue_handler().check_queue_limits(cx, &declaration, is_permanent)?;
        self.queue_handler().admit_binding(cx, &binding)?;

        self.queue_handler().create_queue(cx, declaration, None, ops);
        if is_permanent {
            let is_durable = true;
            self.owners.record(
                &cx.shared.authorizer,
                cx.requester,
                OwnedKind::Queue,
                name,
                is_durable,
                ops,
            );
        }
        let mut changes = Vec::new();
        self.queue_handler().add_binding(cx, binding, &mut changes);
        ops.extend(catalog_ops(changes));

        // Existing live members become consumers of the queue.
        for (conn, number) in self.groups.take_live(name) {
            if let Some(active) =
                self.connections.get_mut(conn).and_then(|state| state.remove_subscription(number))
            {
                self.unroute(cx, std::slice::from_ref(&active));
                self.join_share(cx, conn, number, name.clone());
            }
        }
        Ok(())
    }

    /// Adds a connection's subscription as a consumer of its shared queue.
    pub(crate) fn join_share(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        number: u32,
        queue: Bytes,
    ) {
        let window = self
            .connections
            .session_of(conn)
            .and_then(|id| self.sessions.get(id))
            .map_or(1, |session| session.window());
        self.connections.register(conn);
        self.queues.ensure_prefetch(conn, SHARE_WINDOW, window);

        let consume = Consume {
            number,
            queue,
            no_ack: false,
            exclusive: false,
            priority: 0,
            prefetch_ids: vec![SHARE_WINDOW],
            needs_credit: false,
            selector: None,
        };
        self.queue_handler().consume(cx, ReplyTo::silent(conn), consume);
    }

    /// Turns the members of a shared subscription back into live members after its queue could not
    /// be stored.
    pub(crate) fn revert_to_live_group(&mut self, cx: &mut RequestContext<'_>, name: &Bytes) {
        // The rollback calls this for every queue, but only these can have been a live group.
        if !is_deleted_when_unused(name) {
            return;
        }
        let Some(queue) = self.queues.id(name) else { return };
        // A name with the prefix but without a valid filter belongs to no shared subscription.
        let Some(filter) = shared_queue_filter(name) else { return };

        for (conn, number) in self.queues.members_of(queue) {
            self.queue_handler().cancel(cx, conn, number);
            let subscribe = Subscribe {
                group: Some(SubscriptionGroup::Share(group_label(name))),
                ..Subscribe::live(number, Exchange::SHARED, filter.clone())
            };
            self.subscribe_live(cx, conn, &subscribe, &filter, &[]);
        }
    }

    /// Removes a durable member from a shared subscription.
    pub(crate) fn leave_share(&mut self, cx: &mut RequestContext<'_>, queue: &Bytes) {
        if self.groups.remove_durable(queue)
            && let Some(id) = self.queues.id(queue)
        {
            self.queue_handler().on_consumer_left(cx, id);
        }
    }
}
