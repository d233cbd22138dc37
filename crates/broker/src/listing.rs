//! What there is, for whoever looks after the server: a part of a list at a time, in the order of
//! names, and of it what the guard lets the caller see.
//!
//! Each look goes through so many objects at most as its caller says, so that the lock is held
//! shortly. Absent: what the vocabulary says already, and anything that changes something.

use std::sync::Arc;

use bytes::Bytes;
use model::filter::Filter;
use model::record::Space;
use model::subject::Subject;
use protocol::{
    BindTarget, Binding, ConnId, Durability, Message, Now, QueueStatus, Refusal, Retention,
    SpaceDeclaration,
};
use security::{Access, Action, Kind};
use storage::{Bounds, Engine, LogId};

use crate::authorise::may_see;
use crate::desk::Desk;
use crate::guard::{EXCHANGE, Upheld};
use crate::open::SPOOL;
use crate::queues::Queue;
use crate::read::Source;
use crate::streams::Found;

/// Most logs that a list of subjects is gathered from.
const LOGS_MAX: usize = 4_096;

/// An engine, and logs in it: the stream and the partition of each.
pub type Holders = (Arc<dyn Engine>, Vec<(Bytes, u32, LogId)>);

/// A part of a list.
#[derive(Clone, Debug)]
pub struct Part<T, K = Bytes> {
    /// What the caller may look at.
    pub items: Vec<T>,
    /// Behind this one the list goes on; `None`: it has ended.
    pub next: Option<K>,
}

impl<T, K> Part<T, K> {
    /// Goes through `looks` objects; `see` keeps back what is not for the caller.
    fn of<O>(
        objects: impl Iterator<Item = O>,
        looks: usize,
        key: impl Fn(&O) -> K,
        mut see: impl FnMut(O) -> Option<T>,
    ) -> Self {
        let mut objects = objects.peekable();
        let (mut items, mut next) = (Vec::new(), None);
        for _ in 0..looks.max(1) {
            let Some(object) = objects.next() else { break };
            next = objects.peek().is_some().then(|| key(&object));
            items.extend(see(object));
        }
        Self { items, next }
    }
}

/// A stream or a view, and what is in sight of it.
#[derive(Clone, Debug)]
pub struct Shown {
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
pub struct ShownQueue {
    /// What the vocabulary tells of it.
    pub status: QueueStatus,
    /// Bytes of payload of what is ready, as far as they are known.
    pub ready_bytes: u64,
}

impl Desk {
    /// Streams and views with names behind `after`.
    pub fn streams_after(&mut self, conn: ConnId, after: &[u8], looks: usize) -> Part<Shown> {
        let access = self.seats.access(&self.broker.shared.guard, conn);
        let part = {
            let core = self.broker.lock();
            let streams = core.catalogue.streams_after(Some(after)).filter(|s| s.name != SPOOL);
            let streams = streams.take(looks + 1).map(|stream| Found::Stream(stream.clone()));
            let views = core.catalogue.views_after(after).take(looks + 1);
            let mut all: Vec<Found> =
                streams.chain(views.map(|view| Found::View(view.clone()))).collect();
            all.sort_unstable_by(|one, other| one.name().cmp(other.name()));
            let may = |found: &Found| core.may_stream(&access, Action::Describe, found.name());
            Part::of(
                all.into_iter(),
                looks,
                |found| found.name().clone(),
                |found| may(&found).then_some(found),
            )
        };
        // The engine has locks of its own.
        let items = part.items.into_iter().map(|found| self.shown(found)).collect();
        Part { items, next: part.next }
    }

    /// One stream or view, if the caller may look at it.
    pub fn stream(&mut self, conn: ConnId, name: &Bytes) -> Option<Shown> {
        let access = self.seats.access(&self.broker.shared.guard, conn);
        let found = {
            let core = self.broker.lock();
            if !core.may_stream(&access, Action::Describe, name) {
                return None;
            }
            core.find(&protocol::StreamRef::Name(name.clone()))?
        };
        Some(self.shown(found))
    }

    fn shown(&self, found: Found) -> Shown {
        let engine = &*self.broker.shared.engine;
        match found {
            Found::Stream(stream) => Shown {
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
            Found::View(view) => {
                let (name, filters) = (view.name.clone(), vec![Filter::literal(&view.subject)]);
                let source = Source::of_view(&self.broker.shared, view);
                let (first, end) = source.bounds(engine).unwrap_or_default();
                Shown {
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
    pub fn queues_after(&mut self, conn: ConnId, after: &[u8], looks: usize) -> Part<ShownQueue> {
        let access = self.seats.access(&self.broker.shared.guard, conn);
        let core = self.broker.lock();
        let queues = core.queues.after(after);
        let name = |queue: &&Queue| queue.declaration.name.clone();
        Part::of(queues, looks, name, |queue| {
            may_see(&access, Kind::Queue, &queue.declaration.name).ok()?;
            Some(ShownQueue { status: queue.status(), ready_bytes: queue.ready_bytes() })
        })
    }

    /// Spaces with names behind `after`.
    pub fn spaces_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        looks: usize,
    ) -> Part<SpaceDeclaration> {
        let access = self.seats.access(&self.broker.shared.guard, conn);
        let core = self.broker.lock();
        let spaces = core.catalogue.spaces_after(after);
        Part::of(
            spaces,
            looks,
            |space| space.name.clone(),
            |space| may_see(&access, Kind::Space, &space.name).ok().map(|()| space.clone()),
        )
    }

    /// Bindings behind `after`: all, or those that lead to one queue.
    pub fn bindings_after(
        &mut self,
        conn: ConnId,
        after: Option<&Binding>,
        queue: Option<&Bytes>,
        looks: usize,
    ) -> Part<Binding, Binding> {
        let access = self.seats.access(&self.broker.shared.guard, conn);
        let core = self.broker.lock();
        let first = queue.map(|queue| BindTarget::Queue(queue.clone()));
        let bindings = core.catalogue.bindings_after(after, first.as_ref());
        let bindings = bindings.take_while(|b| first.as_ref().is_none_or(|to| b.target == *to));
        Part::of(
            bindings,
            looks,
            |binding| (*binding).clone(),
            |binding| may_see_target(&access, binding).then(|| binding.clone()),
        )
    }

    /// The binding that is the same one as `like`, if the caller may look at it.
    pub fn binding(&mut self, conn: ConnId, like: &Binding) -> Option<Binding> {
        let access = self.seats.access(&self.broker.shared.guard, conn);
        let core = self.broker.lock();
        core.catalogue.binding(like).filter(|binding| may_see_target(&access, binding)).cloned()
    }

    /// Bytes of payload that are ready in a queue, as far as they are known.
    pub fn ready_bytes(&self, queue: &Bytes) -> u64 {
        let core = self.broker.lock();
        let queue = core.queues.id(queue).and_then(|id| core.queues.get(id));
        queue.map_or(0, |queue| queue.ready_bytes())
    }

    /// Last values of the shared space that match, with subjects behind `after`.
    pub fn last_values_after(
        &mut self,
        now: Now,
        conn: ConnId,
        filter: &Filter,
        after: Option<&Subject>,
        looks: usize,
    ) -> Part<Arc<Message>, Subject> {
        let shared = &self.broker.shared;
        let mark = shared.last_values.mark();
        let page =
            shared.last_values.page(&Space::SHARED, filter, mark, after, (looks, usize::MAX));
        let mut upheld = Upheld::default();
        let may = |(message, by): &(Arc<Message>, _)| {
            upheld.is_by(&shared.guard, by, &message.address)
                && message.subject().is_some_and(|s| shared.guard.may_receive(conn, s))
                && !message.record.is_expired(now.unix_ms)
        };
        let items = page.messages.into_iter().filter(may).map(|(message, _)| message).collect();
        Part { items, next: page.more_after }
    }

    /// The logs that hold subjects of a filter, with the stream and the partition of each, and the
    /// engine that they are in.
    ///
    /// # Errors
    ///
    /// [`Refusal::Limit`] when they are too many to be looked through.
    pub fn logs_of(&self, filter: &Filter) -> Result<Holders, Refusal> {
        let core = self.broker.lock();
        let mut logs = Vec::new();
        for stream in core.catalogue.streams().filter(|stream| stream.name != SPOOL) {
            // The default stream captures nothing and holds what is left.
            let holds =
                stream.filters.is_empty() || stream.filters.iter().any(|own| own.overlaps(filter));
            if holds {
                let each = (0..).zip(&stream.logs);
                logs.extend(each.map(|(number, log)| (stream.name.clone(), number, LogId(*log))));
            }
            if logs.len() > LOGS_MAX {
                return Err(Refusal::Limit("partitions that hold subjects of this filter"));
            }
        }
        Ok((self.broker.shared.engine.clone(), logs))
    }

    /// Whether the caller may have messages of this subject.
    pub fn may_receive(&self, conn: ConnId, subject: &Subject) -> bool {
        self.broker.shared.guard.may_receive(conn, subject)
    }
}

fn may_see_target(access: &Access, binding: &Binding) -> bool {
    let (kind, name) = match &binding.target {
        BindTarget::Queue(name) => (Kind::Queue, name),
        BindTarget::Space(name) => (Kind::Space, name),
    };
    may_see(access, kind, name).is_ok()
}

/// What a space is called where it was declared; `None` for the shared one.
pub fn name_of_space(space: &Space) -> Option<&str> {
    space.name().map(|name| name.strip_prefix(EXCHANGE).unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(all: &[u8], looks: usize) -> (Vec<u8>, Option<u8>) {
        let odd = |item: u8| (item % 2 == 1).then_some(item);
        let part = Part::of(all.iter().copied(), looks, |item| *item, odd);
        (part.items, part.next)
    }

    #[test]
    fn a_part_ends_after_so_many_looks_and_says_where_the_list_goes_on() {
        assert_eq!(part(&[1, 2, 3, 4], 3), (vec![1, 3], Some(3)));
        assert_eq!(part(&[2, 4], 1), (vec![], Some(2)), "nothing to see, but there is more");
        assert_eq!(part(&[1, 3], 2), (vec![1, 3], None));
        assert_eq!(part(&[], 2), (vec![], None));
    }
}
