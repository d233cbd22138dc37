//! What there is, for whoever looks after the server: a part of a list at a time, in the order of
//! names, and of it what the guard lets the caller see.
//!
//! Each look goes through so many objects at most as its caller says, so that the lock is held
//! shortly. Absent: what the vocabulary says already, and anything that changes something.

use std::sync::Arc;

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use protocol::{
    BindTarget, Binding, ConnId, Durability, ExchangeDeclaration, Message, Now, QueueStatus,
    RequestError, Retention,
};
use security::{Action, Permissions, ResourceKind};
use storage::{Bounds, Engine, LogId};

use crate::authorise::check_describe;
use crate::desk::BrokerHandle;
use crate::guard::{EXCHANGE_PREFIX, PublisherAuthCache};
use crate::open::SPOOL;
use crate::queues::Queue;
use crate::read::PartitionSource;
use crate::streams::StreamOrView;

/// Most logs that a list of subjects is gathered from.
const LOGS_MAX: usize = 4_096;

/// An engine, and logs in it: the stream and the partition of each.
pub type PartitionLogs = (Arc<dyn Engine>, Vec<(Bytes, u32, LogId)>);

/// A part of a list.
#[derive(Clone, Debug)]
pub struct Page<T, K = Bytes> {
    /// What the caller may look at.
    pub items: Vec<T>,
    /// Behind this one the list goes on; `None`: it has ended.
    pub next: Option<K>,
}

impl<T, K> Page<T, K> {
    /// Goes through `looks` objects; `see` keeps back what is not for the caller.
    fn collect<O>(
        objects: impl Iterator<Item = O>,
        scan_limit: usize,
        key: impl Fn(&O) -> K,
        mut select: impl FnMut(O) -> Option<T>,
    ) -> Self {
        let mut objects = objects.peekable();
        let (mut items, mut next) = (Vec::new(), None);
        for _ in 0..scan_limit.max(1) {
            let Some(object) = objects.next() else { break };
            next = objects.peek().is_some().then(|| key(&object));
            items.extend(select(object));
        }
        Self { items, next }
    }
}

/// A stream or a view, and what is in sight of it.
#[derive(Clone, Debug)]
pub struct StreamSummary {
    /// The name.
    pub name: Bytes,
    /// Kept by the system itself.
    pub internal: bool,
    /// What it captures; the subject of a view.
    pub filters: Vec<Filter>,
    /// What it keeps in sight.
    pub retention: Retention,
    /// When it acknowledges; `None` for a view.
    pub durability: Option<Durability>,
    /// What is in sight of each partition. A view tells its ends only.
    pub partitions: Vec<Bounds>,
}

/// A queue as it stands.
#[derive(Clone, Debug)]
pub struct QueueSummary {
    /// What the vocabulary tells of it.
    pub status: QueueStatus,
    /// Bytes of payload of what is ready, as far as they are known.
    pub ready_bytes: u64,
    /// Number of messages that were delivered but not yet acknowledged.
    pub unacked: u64,
}

impl BrokerHandle {
    /// Streams and views with names behind `after`.
    pub fn streams_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        scan_limit: usize,
    ) -> Page<StreamSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let page = {
            let state = self.broker.lock();
            let streams = state.catalog.streams_after(Some(after)).filter(|s| s.name != SPOOL);
            let streams =
                streams.take(scan_limit + 1).map(|stream| StreamOrView::Stream(stream.clone()));
            let views = state.catalog.views_after(after).take(scan_limit + 1);
            let mut all: Vec<StreamOrView> =
                streams.chain(views.map(|view| StreamOrView::View(view.clone()))).collect();
            all.sort_unstable_by(|one, other| one.name().cmp(other.name()));
            let allowed = |found: &StreamOrView| {
                state.can_access_stream(&permissions, Action::Describe, found.name())
            };
            Page::collect(
                all.into_iter(),
                scan_limit,
                |found| found.name().clone(),
                |found| allowed(&found).then_some(found),
            )
        };
        // The engine has locks of its own.
        let items = page.items.into_iter().map(|found| self.stream_summary(found)).collect();
        Page { items, next: page.next }
    }

    /// One stream or view, if the caller may look at it.
    pub fn stream(&mut self, conn: ConnId, name: &Bytes) -> Option<StreamSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let found = {
            let state = self.broker.lock();
            if !state.can_access_stream(&permissions, Action::Describe, name) {
                return None;
            }
            state.find_stream(&protocol::StreamRef::Name(name.clone()))?
        };
        Some(self.stream_summary(found))
    }

    fn stream_summary(&self, found: StreamOrView) -> StreamSummary {
        let engine = &*self.broker.shared.engine;
        match found {
            StreamOrView::Stream(stream) => StreamSummary {
                partitions: stream
                    .logs
                    .iter()
                    .map(|log| engine.bounds(LogId(*log)).unwrap_or_default())
                    .collect(),
                name: stream.name,
                internal: stream.internal,
                filters: stream.filters,
                retention: stream.retention,
                durability: Some(stream.durability),
            },
            StreamOrView::View(view) => {
                let (name, filters) = (view.name.clone(), vec![Filter::literal(&view.subject)]);
                let source = PartitionSource::of_view(&self.broker.shared, view);
                let (first, end) = source.bounds(engine).unwrap_or_default();
                StreamSummary {
                    name,
                    internal: false,
                    filters,
                    retention: Retention::default(),
                    durability: None,
                    partitions: vec![Bounds { first, end, ..Bounds::default() }],
                }
            }
        }
    }

    /// Queues with names behind `after`.
    pub fn queues_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        scan_limit: usize,
    ) -> Page<QueueSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        let queues = state.queues.after(after);
        let name = |queue: &&Queue| queue.declaration.name.clone();
        Page::collect(queues, scan_limit, name, |queue| {
            check_describe(&permissions, ResourceKind::Queue, &queue.declaration.name).ok()?;
            Some(QueueSummary {
                status: queue.status(),
                ready_bytes: queue.ready_bytes(),
                unacked: queue.unacked(),
            })
        })
    }

    /// Spaces with names behind `after`.
    pub fn exchanges_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        scan_limit: usize,
    ) -> Page<ExchangeDeclaration> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        let exchanges = state.catalog.exchanges_after(after);
        Page::collect(
            exchanges,
            scan_limit,
            |exchange| exchange.name.clone(),
            |exchange| {
                check_describe(&permissions, ResourceKind::Exchange, &exchange.name)
                    .ok()
                    .map(|()| exchange.clone())
            },
        )
    }

    /// Bindings behind `after`: all, or those that lead to one queue.
    pub fn bindings_after(
        &mut self,
        conn: ConnId,
        after: Option<&Binding>,
        queue: Option<&Bytes>,
        scan_limit: usize,
    ) -> Page<Binding, Binding> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        let first = queue.map(|queue| BindTarget::Queue(queue.clone()));
        let bindings = state.catalog.bindings_after(after, first.as_ref());
        let bindings = bindings.take_while(|b| first.as_ref().is_none_or(|to| b.target == *to));
        Page::collect(
            bindings,
            scan_limit,
            |binding| (*binding).clone(),
            |binding| can_describe_target(&permissions, binding).then(|| binding.clone()),
        )
    }

    /// The binding that is the same one as `like`, if the caller may look at it.
    pub fn binding(&mut self, conn: ConnId, like: &Binding) -> Option<Binding> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        state
            .catalog
            .binding(like)
            .filter(|binding| can_describe_target(&permissions, binding))
            .cloned()
    }

    /// Bytes of payload that are ready in a queue, as far as they are known.
    pub fn ready_bytes(&self, queue: &Bytes) -> u64 {
        let state = self.broker.lock();
        let queue = state.queues.id(queue).and_then(|id| state.queues.get(id));
        queue.map_or(0, |queue| queue.ready_bytes())
    }

    /// Returns the number of unacknowledged deliveries of a queue, or 0 if it does not exist.
    pub fn unacked(&self, queue: &Bytes) -> u64 {
        let state = self.broker.lock();
        let queue = state.queues.id(queue).and_then(|id| state.queues.get(id));
        queue.map_or(0, |queue| queue.unacked())
    }

    /// Last values of the shared space that match, with subjects behind `after`.
    pub fn retained_after(
        &mut self,
        now: Now,
        conn: ConnId,
        filter: &Filter,
        after: Option<&Subject>,
        scan_limit: usize,
    ) -> Page<Arc<Message>, Subject> {
        let shared = &self.broker.shared;
        let mark = shared.retained.mark();
        let page =
            shared.retained.page(&Exchange::SHARED, filter, mark, after, (scan_limit, usize::MAX));
        let mut publishers = PublisherAuthCache::default();
        let allowed = |(message, principal): &(Arc<Message>, _)| {
            publishers.can_publish(&shared.authorizer, principal, &message.address)
                && message.subject().is_some_and(|s| shared.authorizer.can_receive(conn, s))
                && !message.record.is_expired(now.unix_ms)
        };
        let items = page.messages.into_iter().filter(allowed).map(|(message, _)| message).collect();
        Page { items, next: page.more_after }
    }

    /// The logs that hold subjects of a filter, with the stream and the partition of each, and the
    /// engine that they are in.
    ///
    /// # Errors
    ///
    /// [`Refusal::Limit`] when they are too many to be looked through.
    pub fn logs_of(&self, filter: &Filter) -> Result<PartitionLogs, RequestError> {
        let state = self.broker.lock();
        let mut logs = Vec::new();
        for stream in state.catalog.streams().filter(|stream| stream.name != SPOOL) {
            // The default stream captures nothing and holds what is left.
            let holds =
                stream.filters.is_empty() || stream.filters.iter().any(|own| own.overlaps(filter));
            if holds {
                let each = (0..).zip(&stream.logs);
                logs.extend(each.map(|(number, log)| (stream.name.clone(), number, LogId(*log))));
            }
            if logs.len() > LOGS_MAX {
                return Err(RequestError::Limit("partitions that hold subjects of this filter"));
            }
        }
        Ok((self.broker.shared.engine.clone(), logs))
    }

    /// Whether the caller may have messages of this subject.
    pub fn can_receive(&self, conn: ConnId, subject: &Subject) -> bool {
        self.broker.shared.authorizer.can_receive(conn, subject)
    }
}

fn can_describe_target(permissions: &Permissions, binding: &Binding) -> bool {
    let (kind, name) = match &binding.target {
        BindTarget::Queue(name) => (ResourceKind::Queue, name),
        BindTarget::Exchange(name) => (ResourceKind::Exchange, name),
    };
    check_describe(permissions, kind, name).is_ok()
}

/// What a space is called where it was declared; `None` for the shared one.
pub fn exchange_name(exchange: &Exchange) -> Option<&str> {
    exchange.name().map(|name| name.strip_prefix(EXCHANGE_PREFIX).unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(all: &[u8], scan_limit: usize) -> (Vec<u8>, Option<u8>) {
        let odd = |item: u8| (item % 2 == 1).then_some(item);
        let page = Page::collect(all.iter().copied(), scan_limit, |item| *item, odd);
        (page.items, page.next)
    }

    #[test]
    fn a_part_ends_after_so_many_looks_and_says_where_the_list_goes_on() {
        assert_eq!(page(&[1, 2, 3, 4], 3), (vec![1, 3], Some(3)));
        assert_eq!(page(&[2, 4], 1), (vec![], Some(2)), "nothing to see, but there is more");
        assert_eq!(page(&[1, 3], 2), (vec![1, 3], None));
        assert_eq!(page(&[], 2), (vec![], None));
    }
}
