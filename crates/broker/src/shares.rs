//! Subscriptions that share: what their groups are known as, and the queues behind them (ADR 4).
//!
//! ```text
//! Group::Named   group/NAME           members get messages live
//! Group::Share   $share/NAME/FILTER   the same as long as none of them settles; else a queue of
//!                                     this name, which goes with the last of them
//! Group::Queue   $queue/FILTER        a queue of this name, which stays
//! ```
//!
//! [`crate::turns`] says which member gets a message.

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use protocol::{
    BindTarget, Binding, ConnId, Consume, Overflow, QueueDeclaration, QueueOptions, RequestError,
    SendRetained, Subscribe, SubscriptionGroup,
};
use storage::Op;

use crate::conns::PrefetchWindow;
use crate::makers::OwnedKind;
use crate::state::{BrokerState, catalog_ops};
use crate::turn::RequestContext;
use crate::turns::BalanceStrategy;

/// The window that shared subscriptions of a connection take their places in.
pub(crate) const SHARE_WINDOW: u32 = u32::MAX;
/// How the name of a share's queue begins.
const SHARE: &[u8] = b"$share/";
/// How the name of a queue of a filter begins.
const QUEUE: &[u8] = b"$queue/";
/// How a group without a queue is known.
const NAMED: &[u8] = b"group/";

/// What a group with this filter is known as; a queue of it has this name.
pub(crate) fn group_key(group: &SubscriptionGroup, filter: &Filter) -> Bytes {
    match group {
        SubscriptionGroup::Named(name) => [NAMED, name].concat().into(),
        SubscriptionGroup::Share(name) => [SHARE, name, b"/", &filter.to_bytes()].concat().into(),
        // People name it to their tools.
        SubscriptionGroup::Queue => [QUEUE, filter.to_string().as_bytes()].concat().into(),
    }
}

/// What people call the group that is known as this.
pub(crate) fn group_label(key: &Bytes) -> Bytes {
    if let Some(name) = key.strip_prefix(NAMED) {
        return key.slice_ref(name);
    }
    let rest = key.strip_prefix(SHARE).unwrap_or_default();
    match rest.iter().position(|byte| *byte == b'/') {
        Some(slash) => key.slice_ref(&rest[..slash]),
        None => Bytes::from_static(b"$queue"),
    }
}

/// The filter of a queue that subscriptions share.
pub(crate) fn shared_queue_filter(queue: &Bytes) -> Option<Filter> {
    if let Some(filter) = queue.strip_prefix(QUEUE) {
        return Filter::mqtt(&queue.slice_ref(filter)).ok();
    }
    let rest = queue.strip_prefix(SHARE)?;
    let slash = rest.iter().position(|byte| *byte == b'/')?;
    Filter::from_bytes(&queue.slice_ref(&rest[slash + 1..])).ok()
}

/// Whether a queue is one that subscriptions share.
pub(crate) fn is_shared_queue(queue: &[u8]) -> bool {
    queue.starts_with(SHARE) || queue.starts_with(QUEUE)
}

/// Whether a queue goes when nobody is subscribed to it any more.
pub(crate) fn is_deleted_when_unused(queue: &[u8]) -> bool {
    queue.starts_with(SHARE)
}

/// What holds for shared subscriptions and the queues behind them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedSubscriptionConfig {
    /// Whose turn it is.
    pub strategy: BalanceStrategy,
    /// Messages that wait in one of the queues, at most; then the oldest go.
    pub max_messages: Option<u64>,
    /// The same in bytes of payload.
    pub max_bytes: Option<u64>,
    /// After so long without members a queue goes that outlives them.
    pub unused_ms: Option<u64>,
}

impl SharedSubscriptionConfig {
    /// The options of the queue of this name.
    pub(crate) fn options(&self, queue: &[u8]) -> QueueOptions {
        QueueOptions {
            max_messages: self.max_messages,
            max_bytes: self.max_bytes,
            overflow: Overflow::DropHead,
            unused_ms: self.unused_ms.filter(|_| !is_deleted_when_unused(queue)),
            ..QueueOptions::default()
        }
    }
}

impl BrokerState {
    /// The queue that a subscription takes its messages from, if it is to have one.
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

    /// Makes the queue that subscriptions share, if it is not there.
    pub(crate) fn create_shared_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        name: &Bytes,
        (exchange, filter): (&Exchange, &Filter),
        ops: &mut Vec<Op>,
    ) -> Result<(), RequestError> {
        if self.queues.id(name).is_some() {
            return Ok(());
        }
        // What goes by itself is not for its maker to answer for.
        let is_permanent = !is_deleted_when_unused(name);
        self.check_queue_limits(cx, is_permanent)?;
        let declaration = QueueDeclaration {
            name: name.clone(),
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: Bytes::new(),
            options: None,
        };
        self.create_queue(cx, declaration, None, ops);
        if is_permanent {
            self.owners.record(cx, (OwnedKind::Queue, name), true, ops);
        }
        let binding = Binding {
            source: exchange.clone(),
            target: BindTarget::Queue(name.clone()),
            filter: filter.clone(),
            headers: None,
            identity: Bytes::new(),
            durable: true,
        };
        let mut changes = Vec::new();
        self.add_binding(cx, binding, &mut changes);
        ops.extend(catalog_ops(changes));
        // Those who shared live until now share the queue.
        let members = self.sessions.live_members.remove(name);
        for (conn, number) in members.into_iter().flatten() {
            if let Some(active) =
                self.connections.get_mut(conn).and_then(|c| c.remove_subscription(number))
            {
                self.unroute(cx, std::slice::from_ref(&active));
                self.join_share(cx, conn, number, name.clone());
            }
        }
        Ok(())
    }

    /// Has a connection consume the queue that its subscription shares.
    pub(crate) fn join_share(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        number: u32,
        queue: Bytes,
    ) {
        let window = self
            .session_of(conn)
            .and_then(|id| self.sessions.get_mut(id))
            .map_or(1, |s| s.window());
        let windows = &mut self.connections.rare(conn).windows;
        windows.entry(SHARE_WINDOW).or_insert(PrefetchWindow { size: window, used: 0 });
        let consume = Consume {
            number,
            queue,
            no_ack: false,
            exclusive: false,
            priority: 0,
            prefetch_ids: vec![SHARE_WINDOW],
        };
        self.consume(cx, conn, None, consume);
    }

    /// The queue of a share was not kept: its members share live, as before it was made.
    pub(crate) fn revert_to_live_group(&mut self, cx: &mut RequestContext<'_>, name: &Bytes) {
        let queue = self.queues.id(name).filter(|_| is_deleted_when_unused(name));
        let Some((queue, filter)) = queue.zip(shared_queue_filter(name)) else { return };
        for (conn, number) in self.members_of(queue) {
            self.cancel(cx, conn, number);
            let subscribe = Subscribe {
                number,
                exchange: Exchange::SHARED,
                filter: filter.clone(),
                group: Some(SubscriptionGroup::Share(group_label(name))),
                manual_ack: false,
                durable: false,
                no_local: false,
                exclusive: false,
                send_retained: SendRetained::Never,
                options_blob: Bytes::new(),
            };
            self.subscribe_live(cx, conn, &subscribe, &filter, &[]);
        }
    }

    /// A session left a queue that subscriptions share.
    pub(crate) fn leave_share(&mut self, cx: &mut RequestContext<'_>, queue: &Bytes) {
        if self.sessions.leave_share(queue)
            && let Some(id) = self.queues.id(queue)
        {
            self.on_consumer_left(cx, id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_tells_the_filter_that_it_is_for() {
        for text in ["a/+/#", "#", "a"] {
            let filter = Filter::mqtt(&Bytes::from_static(text.as_bytes())).unwrap();
            for group in
                [SubscriptionGroup::Share(Bytes::from_static(b"g")), SubscriptionGroup::Queue]
            {
                assert_eq!(shared_queue_filter(&group_key(&group, &filter)), Some(filter.clone()));
            }
            let name = Bytes::from_static(b"g");
            let groups = [
                SubscriptionGroup::Named(name.clone()),
                SubscriptionGroup::Share(name),
                SubscriptionGroup::Queue,
            ];
            let labels = groups.map(|group| group_label(&group_key(&group, &filter)));
            assert_eq!(labels, ["g", "g", "$queue"]);
        }
        assert_eq!(shared_queue_filter(&Bytes::from_static(b"orders")), None);
    }
}
