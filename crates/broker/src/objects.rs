//! Subscriptions, spaces, queues and bindings: made, changed, removed. Each request under the lock.

use bytes::Bytes;
use model::filter::Filter;
use model::record::Space;
use protocol::{
    BindTarget, Binding, ConnId, Declare, Declared, Destroy, Group, Refusal, Release, Reply,
    Request, SpaceDeclaration, SpaceStatus, Start, Subscribe, Token,
};
use storage::{LogId, Mode, Op};

use crate::completion::Step;
use crate::conns::Held;
use crate::exclusive::Holder;
use crate::publish::memory_key;
use crate::queues::is_durable;
use crate::replay::Replay;
use crate::router::{Member, Target};
use crate::sessions::{Cursor, Durable, cursor_name};
use crate::shares::known_as;
use crate::state::{Core, rows, table};
use crate::turn::Turn;
use crate::unmaking::Making;

/// What a new subscription takes the place of.
#[derive(Default)]
pub(crate) struct Replaced {
    /// How it is routed to, until the new one is: no message may come between them.
    pub(crate) routes: Vec<Held>,
    durable: Option<Durable>,
}

/// Most spaces of a node.
const SPACES_MAX: usize = 100_000;
/// Most bindings of a node.
const BINDINGS_MAX: usize = 10_000_000;

impl Core {
    /// One request that needs the lock.
    pub(crate) fn request(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        request: Request,
    ) {
        match request {
            Request::Subscribe(subscribe) => self.subscribe(turn, conn, token, subscribe),
            Request::Unsubscribe(number) => self.unsubscribe(turn, conn, token, number),
            Request::Claim(claim) => self.claim(turn, conn, token, claim),
            Request::Release(release) => self.release(turn, conn, token, release),
            Request::Remember(remember) => self.remember(turn, conn, token, &remember),
            Request::Settle(settle) => self.settle(turn, conn, token, settle),
            Request::Declare(declare) => self.declare(turn, conn, token, declare),
            Request::Alter(alter) => self.alter_stream(turn, conn, token, alter),
            Request::Destroy(destroy) => self.destroy(turn, conn, token, destroy),
            Request::Bind(binding) => self.bind(turn, conn, token, binding),
            Request::Unbind(binding) => {
                let changes = self.unbind(turn, &[binding]);
                self.answer_rows(turn, conn, token, changes, Reply::Done);
            }
            Request::DescribeStreams { streams, create } => {
                self.describe_streams(turn, conn, token, streams, create);
            }
            Request::DescribeQueue(name) => {
                let reply = self.describe_queue(turn, conn, &name);
                turn.reply(conn, token, reply);
            }
            Request::DescribeSpace(name) => {
                let reply = match self.catalogue.space(&name) {
                    Some(space) => Reply::Space(SpaceStatus { declaration: space.clone() }),
                    None => Reply::Refused(Refusal::NotFound),
                };
                turn.reply(conn, token, reply);
            }
            Request::Purge(name) => {
                let reply = match self.usable_queue(conn, &name) {
                    Ok(id) => Reply::Purged(self.purge(turn, id)),
                    Err(refusal) => Reply::Refused(refusal),
                };
                turn.reply(conn, token, reply);
            }
            Request::Consume(consume) => self.consume(turn, conn, token, consume),
            Request::Cancel(number) => {
                self.cancel(turn, conn, number);
                turn.reply(conn, token, Reply::Done);
            }
            Request::Window { window, size } => {
                self.conns.rare(conn).windows.entry(window).or_default().size = size;
                self.flow_if_open(turn, conn);
                turn.reply(conn, token, Reply::Done);
            }
            Request::Pull(pull) => self.pull(turn, conn, token, &pull),
            Request::OpenCursor(open) => self.open_cursor(turn, conn, token, open),
            Request::PullCursor(pull) => self.pull_cursor(turn, conn, token, pull),
            Request::CloseCursor(close) => self.close_cursor(turn, conn, token, close),
            Request::Propose(propose) => self.propose(turn, conn, token, propose),
            Request::NewProducer => self.new_producer(turn, conn, token),
            Request::Authenticate(_)
            | Request::Enter(_)
            | Request::Publish(_)
            | Request::Announce(_)
            | Request::Append(_)
            | Request::Read(_)
            | Request::Follow(_)
            | Request::Locate(..)
            | Request::PurgeStream(_)
            | Request::DescribePolicy
            | Request::ChangePolicy(_) => {
                unreachable!("the desk answers these itself")
            }
        }
    }

    fn flow_if_open(&mut self, turn: &mut Turn<'_>, conn: ConnId) {
        if self.conns.is_open(conn) {
            self.flow(turn, conn, false);
        }
    }

    /// Makes rows durable and answers; at once when there are none.
    pub(crate) fn answer_rows(
        &self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        ops: Vec<Op>,
        reply: Reply,
    ) {
        if ops.is_empty() {
            turn.reply(conn, token, reply);
        } else {
            turn.reply_after(ops, conn, token, reply);
        }
    }

    fn subscribe(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        subscribe: Subscribe,
    ) {
        let limit = turn.shared.node.get().limits.subscriptions;
        let quota = turn.shared.guard.quota(conn).subscriptions;
        let limit = quota.and_then(|quota| quota.try_into().ok()).unwrap_or(limit);
        let held = self.conns.get(conn).map_or(0, |c| c.subscriptions.len());
        let owned = self.session_of(conn);
        let durable = owned.map_or(0, |id| self.sessions.subscriptions(id));
        let number = subscribe.number;
        let kept = owned.filter(|id| self.sessions.has_subscription(*id, number));
        let is_new =
            kept.is_none() && !self.conns.get(conn).is_some_and(|c| c.has_subscription(number));
        if is_new && held + durable >= limit {
            return turn.refuse(conn, token, Refusal::Limit("subscriptions of a connection"));
        }
        // What a durable one still awaits stays for it, though the session is to end with its owner.
        let session = owned.filter(|_| subscribe.durable).or(kept);
        let filter = subscribe.filter.detached();
        let space = subscribe.space.clone();
        let holder = session.map_or(Holder::Connection(conn), Holder::Session);
        if subscribe.exclusive && !self.reserve(&space, &filter, (holder, number)) {
            return turn.refuse(conn, token, Refusal::InUse);
        }
        let mut ops = Vec::new();
        let queue = self.queue_for(&subscribe, &filter);
        if let Some(queue) = &queue {
            if let Err(refusal) = self.make_share(turn, queue, (&space, &filter), &mut ops) {
                return turn.refuse(conn, token, refusal);
            }
            // What waits in it stays while the subscription is replaced [MQTT-3.8.4-4].
            self.sessions.join_share(queue);
        }
        let replaced = self.take_out(turn, conn, number);
        let wants_values = match subscribe.start {
            Start::Now => false,
            Start::LastValues => true,
            Start::LastValuesIfNew => replaced.is_none(),
        };
        let replaced = replaced.unwrap_or_default();
        let mark = match (session, queue) {
            (Some(id), None) => {
                self.subscribe_durable(turn, id, subscribe, &filter, replaced, &mut ops)
            }
            (None, None) => self.subscribe_live(turn, conn, &subscribe, &filter, &replaced.routes),
            (session, Some(queue)) => {
                if let Some(id) = session {
                    self.subscribe_durable(turn, id, subscribe, &filter, replaced, &mut ops);
                } else {
                    self.unroute(turn, &replaced.routes);
                }
                self.join_share(turn, conn, number, queue.clone());
                if session.is_none() {
                    self.leave_share(turn, &queue);
                }
                0
            }
        };
        let replay =
            wants_values.then(|| Replay { conn, number, space, filter, mark, after: None });
        // Without rows, too: those of an earlier request for the same may still be on their way.
        if ops.is_empty() && session.is_none() {
            turn.reply(conn, token, Reply::Subscribed);
            if let Some(replay) = replay {
                self.replay(turn, replay);
            }
            return;
        }
        let making = Making::new(conn, token, &ops).with_subscription(is_new.then_some(number));
        turn.shared.submit(ops, Mode::Durable, turn.worker, move |result| match result {
            Ok(_) => Step::Subscribed { conn, token, replay: replay.map(Box::new) },
            Err(error) => making.refused(&error),
        });
    }

    pub(crate) fn subscribe_live(
        &mut self,
        turn: &Turn<'_>,
        conn: ConnId,
        subscribe: &Subscribe,
        filter: &Filter,
        replaced: &[Held],
    ) -> u64 {
        let Subscribe { number, skip_own, .. } = *subscribe;
        self.leave_groups(replaced);
        let target = match &subscribe.group {
            None => Target::Live { conn, number, skip_own },
            Some(group) => {
                let group = known_as(group, filter);
                self.sessions.live_members.entry_ref(&group).or_default().insert((conn, number));
                self.sessions.joined = self.sessions.joined.wrapping_add(1);
                let place = self.sessions.joined;
                Target::Member {
                    group: Box::new(group),
                    member: Member { place, conn, number, skip_own },
                }
            }
        };
        let mark = turn.shared.reroute(|router| {
            replaced.iter().for_each(|held| held.leave(router));
            router.insert(&subscribe.space, filter, target.clone());
            turn.shared.last_values.mark()
        });
        // A clone would share, and cost more than the few bytes do.
        let (space, filter) = (subscribe.space.clone(), filter.detached());
        self.conns.entry(conn).hold(Held { number, space, filter, target });
        mark
    }

    fn subscribe_durable(
        &mut self,
        turn: &Turn<'_>,
        id: u64,
        subscribe: Subscribe,
        filter: &Filter,
        replaced: Replaced,
        ops: &mut Vec<Op>,
    ) -> u64 {
        let Subscribe { number, space, group, memo, skip_own, exclusive, .. } = subscribe;
        let stands =
            |old: &Durable| old.group == group && old.space == space && old.filter == *filter;
        let old = replaced.durable.filter(stands);
        let is_new = old.is_none();
        let changes = old.as_ref().is_none_or(|o| o.memo != memo || o.skip_own != skip_own);
        let since = match old {
            // The flow of messages goes on, with those that it has yet to get [MQTT-3.8.4-4].
            Some(old) => old.since,
            None if group.is_none() => self.ends_of(turn, filter),
            None => Vec::new(),
        };
        let subscription = Durable {
            space: space.clone(),
            filter: filter.clone(),
            group,
            memo: Bytes::copy_from_slice(&memo),
            skip_own,
            exclusive,
            since: since.clone(),
        };
        let (key, value) = subscription_row(id, number, &subscription);
        // Storage may have refused what is in memory since.
        let has_row =
            || turn.shared.engine.get(table::SUBSCRIPTIONS, &key).as_ref() == Some(&value);
        if changes || !has_row() {
            ops.push(Op::Put { table: table::SUBSCRIPTIONS, key, value });
        }
        let is_shared = subscription.group.is_some();
        let session = self.sessions.get_mut(id).expect("a claimed session is there");
        session.subscriptions.insert(number, subscription);
        for (log, end) in since.into_iter().filter(|_| is_new) {
            let cursor = session.cursors.get_or_insert_with(log, || Cursor::at(end));
            let processed = self.processed.get(&log).copied().unwrap_or_default();
            let state = Some(cursor.state(processed));
            ops.push(Op::Cursor { name: cursor_name(id), log, state });
        }
        if is_shared {
            self.unroute(turn, &replaced.routes);
            return 0; // Its queue is routed to.
        }
        turn.shared.reroute(|router| {
            replaced.routes.iter().for_each(|held| held.leave(router));
            router.insert(&space, filter, Target::Durable { session: id, number });
            turn.shared.last_values.mark()
        })
    }

    /// The logs that a filter's messages may be stored in, and up to where these were handed out: what
    /// is committed beyond finds the new subscription.
    fn ends_of(&self, turn: &Turn<'_>, filter: &Filter) -> Vec<(LogId, u64)> {
        let logs = self.logs_of(turn, filter).into_iter();
        logs.map(|log| (log, self.handled(turn, log))).collect()
    }

    /// Up to where the commits of a log were handled.
    pub(crate) fn handled(&self, turn: &Turn<'_>, log: LogId) -> u64 {
        let end = || turn.shared.engine.bounds(log).map_or(0, |bounds| bounds.end);
        self.processed.get(&log).copied().unwrap_or_else(end)
    }

    /// The logs that a filter's messages may be stored in.
    pub(crate) fn logs_of(&self, turn: &Turn<'_>, filter: &Filter) -> Vec<LogId> {
        let literal = filter.as_literal();
        let mut logs: Vec<LogId> = Vec::new();
        let default = &turn.shared.default_home;
        match &literal {
            Some(subject) => logs.push(default.log(subject, None, None)),
            None => logs.extend(&default.logs),
        }
        for stream in self.catalogue.streams() {
            if stream.filters.iter().any(|f| f.overlaps(filter)) {
                logs.extend(stream.logs.iter().map(|log| LogId(*log)));
            }
        }
        logs
    }

    /// Takes out the subscription of this number, if there is one. It is still routed to, and has its
    /// row.
    pub(crate) fn take_out(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        number: u32,
    ) -> Option<Replaced> {
        let held = self.conns.get_mut(conn).and_then(|c| c.let_go(number));
        let consumes = self.conns.get(conn).is_some_and(|c| c.consumes(number));
        if consumes {
            self.cancel(turn, conn, number);
        }
        let session = self.session_of(conn).and_then(|id| Some((id, self.sessions.get_mut(id)?)));
        let durable = session.and_then(|(id, s)| Some((id, s.subscriptions.remove(&number)?)));
        let found = held.is_some() || consumes || durable.is_some();
        let mut routes = Vec::from_iter(held);
        if let Some((id, old)) = &durable {
            routes.extend(self.drop_durable(turn, *id, number, old));
        }
        found.then_some(Replaced { routes, durable: durable.map(|(_, old)| old) })
    }

    fn unsubscribe(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        number: u32,
    ) {
        let mut ops = Vec::new();
        let followed = self.followers.end(turn, (conn, number), Reply::Done);
        let gone = self.take_out(turn, conn, number);
        if let Some(rare) = self.conns.rare_of(conn) {
            rare.replays.forget(number);
        }
        if let Some(gone) = &gone {
            self.unroute(turn, &gone.routes);
            let session = self.session_of(conn).filter(|_| gone.durable.is_some());
            ops.extend(session.map(|id| subscription_gone(id, number)));
        }
        let is_member = |held: &Held| matches!(held.target, Target::Member { .. });
        let left = gone.as_ref().is_some_and(|gone| gone.routes.iter().any(is_member));
        match token {
            Some(token) if left && ops.is_empty() => turn.answer_behind(conn, token, 0),
            _ if gone.is_some() || followed => {
                self.answer_rows(turn, conn, token, ops, Reply::Done);
            }
            _ => turn.refuse(conn, token, Refusal::NotFound),
        }
    }

    fn declare(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        declare: Declare,
    ) {
        match declare {
            Declare::Stream(stream) => self.declare_stream(turn, conn, token, &stream),
            Declare::Space(space) => self.declare_space(turn, conn, token, space),
            Declare::Queue(queue) => self.declare_queue(turn, conn, token, queue),
        }
    }

    fn declare_space(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        space: SpaceDeclaration,
    ) {
        let there = self.catalogue.space(&space.name).cloned();
        let is_new = there.is_none();
        if is_new && self.catalogue.space_count() >= SPACES_MAX {
            return turn.refuse(conn, token, Refusal::Limit("spaces"));
        }
        let mut changes = Vec::new();
        match there {
            Some(there) if !is_same_space(&there, &space) => {
                return turn.refuse(conn, token, Refusal::DifferentSpace(Box::new(there)));
            }
            there => self.catalogue.add_space(there.unwrap_or(space), &mut changes),
        }
        let ops = rows_of(turn, is_new, changes);
        self.answer_rows(turn, conn, token, ops, Reply::Declared(Declared::Space));
    }

    /// Takes live subscriptions out of the router.
    pub(crate) fn unroute(&mut self, turn: &Turn<'_>, all: &[Held]) {
        if all.is_empty() {
            return;
        }
        self.leave_groups(all);
        turn.shared.reroute(|router| all.iter().for_each(|held| held.leave(router)));
    }

    fn leave_groups(&mut self, all: &[Held]) {
        for held in all {
            if let Target::Member { group, member } = &held.target
                && let Some(members) = self.sessions.live_members.get_mut(&**group)
            {
                members.remove(&(member.conn, member.number));
                if members.is_empty() {
                    self.sessions.live_members.remove(&**group);
                }
            }
        }
    }

    fn bind(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        mut binding: Binding,
    ) {
        binding.filter = binding.filter.detached();
        let source =
            binding.source.name().map(|name| name.strip_prefix("exchange/").unwrap_or(name));
        let source = source.and_then(|name| self.catalogue.space(name.as_bytes()));
        if !binding.source.is_shared() && source.is_none() {
            return turn.refuse(conn, token, Refusal::NotFound);
        }
        let source_lasts = source.is_none_or(|s| s.durable || s.builtin);
        let target_lasts = match &binding.target {
            BindTarget::Queue(name) => match self.usable_queue(conn, name) {
                Ok(id) => is_durable(id),
                Err(refusal) => return turn.refuse(conn, token, refusal),
            },
            // The shared space has no name; it is always there.
            BindTarget::Space(name) if name.is_empty() => true,
            BindTarget::Space(name) => match self.catalogue.space(name) {
                Some(space) => space.durable || space.builtin,
                None => return turn.refuse(conn, token, Refusal::NotFound),
            },
        };
        if self.catalogue.binding_count() >= BINDINGS_MAX {
            return turn.refuse(conn, token, Refusal::Limit("bindings"));
        }
        binding.durable = binding.durable && source_lasts && target_lasts;
        let mut changes = Vec::new();
        let is_new = self.add_binding(turn, binding, &mut changes);
        let ops = rows_of(turn, is_new, changes);
        self.answer_rows(turn, conn, token, ops, Reply::Done);
    }

    /// Puts a binding into the catalogue and the router; false when it was there.
    pub(crate) fn add_binding(
        &mut self,
        turn: &Turn<'_>,
        binding: Binding,
        changes: &mut Vec<meta::Change>,
    ) -> bool {
        let is_new = self.catalogue.bind(binding.clone(), changes);
        if is_new {
            turn.shared.reroute(|router| self.route_binding(router, &binding));
        }
        is_new
    }

    /// Puts a binding that the catalogue has into the router.
    pub(crate) fn route_binding(&mut self, router: &mut crate::router::Router, binding: &Binding) {
        self.next_binding += 1;
        let number = self.next_binding;
        let Some(target) = self.binding_target(binding, number) else { return };
        let key = (binding.source.clone(), binding.target.clone(), binding.identity.clone());
        self.binding_numbers.insert(key, number);
        if let Some(condition) = &binding.headers {
            router.set_condition(number, condition.clone());
        }
        router.insert(&binding.source, &binding.filter, target);
    }

    fn binding_target(&self, binding: &Binding, number: u64) -> Option<Target> {
        Some(match &binding.target {
            BindTarget::Queue(name) => {
                Target::Queue { queue: self.queues.id(name)?, binding: number }
            }
            BindTarget::Space(name) => Target::Space { space: space_named(name), binding: number },
        })
    }

    /// Removes bindings, and auto-delete spaces that lost their last one; the rows that changed.
    pub(crate) fn unbind(&mut self, turn: &Turn<'_>, gone: &[Binding]) -> Vec<Op> {
        let mut changes = Vec::new();
        let removed = self.catalogue.unbind(gone, &mut changes);
        for binding in &removed {
            let key = (binding.source.clone(), binding.target.clone(), binding.identity.clone());
            let Some(number) = self.binding_numbers.remove(&key) else { continue };
            let Some(target) = self.binding_target(binding, number) else { continue };
            turn.shared.reroute(|router| {
                router.remove(&binding.source, &binding.filter, &target);
                router.clear_condition(number);
            });
        }
        let mut ops = rows(changes);
        for binding in &removed {
            let Some(name) = binding.source.name().and_then(|n| n.strip_prefix("exchange/")) else {
                continue;
            };
            let auto = self.catalogue.space(name.as_bytes()).is_some_and(|s| s.auto_delete);
            if auto && !self.catalogue.bindings().any(|b| b.source == binding.source) {
                ops.extend(self.remove_space(turn, name.as_bytes()));
            }
        }
        ops
    }

    fn remove_space(&mut self, turn: &Turn<'_>, name: &[u8]) -> Vec<Op> {
        let mut changes = Vec::new();
        self.catalogue.remove_space(name, &mut changes);
        let mut ops = rows(changes);
        let space = space_named(name);
        let gone: Vec<Binding> = self
            .catalogue
            .bindings()
            .filter(|b| b.source == space || matches!(&b.target, BindTarget::Space(n) if n == name))
            .cloned()
            .collect();
        ops.extend(self.unbind(turn, &gone));
        ops
    }

    fn destroy(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        destroy: Destroy,
    ) {
        match destroy {
            Destroy::Stream(stream) => self.destroy_stream(turn, conn, token, &stream),
            Destroy::Space { name, if_unused } => {
                let Some(space) = self.catalogue.space(&name) else {
                    return turn.refuse(conn, token, Refusal::NotFound);
                };
                if space.builtin {
                    return turn.refuse(conn, token, Refusal::Reserved);
                }
                let source = space_named(&name);
                if if_unused && self.catalogue.bindings().any(|b| b.source == source) {
                    return turn.refuse(conn, token, Refusal::InUse);
                }
                let ops = self.remove_space(turn, &name);
                self.answer_rows(turn, conn, token, ops, Reply::Destroyed(0));
            }
            Destroy::Queue { name, if_unused, if_empty } => {
                let id = match self.usable_queue(conn, &name) {
                    Ok(id) => id,
                    Err(refusal) => return turn.refuse(conn, token, refusal),
                };
                let queue = self.queues.get(id).expect("usable");
                if if_unused && queue.consumers() > 0 {
                    return turn.refuse(conn, token, Refusal::InUse);
                }
                if if_empty && !queue.is_empty() {
                    return turn.refuse(conn, token, Refusal::NotEmpty);
                }
                let (count, ops) = self.take_queue(turn, &name);
                self.answer_rows(turn, conn, token, ops, Reply::Destroyed(count));
            }
            Destroy::OwnQueues => {
                self.remove_own_queues(turn, conn);
                turn.reply(conn, token, Reply::Destroyed(0));
            }
        }
    }

    /// Forgets a connection.
    pub(crate) fn gone(&mut self, turn: &mut Turn<'_>, conn: ConnId) {
        // First, as it holds back what nobody else is to get.
        self.release(turn, conn, None, Release::default());
        self.forget_consumers(turn, conn);
        self.forget_members(turn, conn);
        self.modules_gone(turn, conn);
        self.waiters.forget(conn, &mut self.timers);
        self.followers.forget(conn);
        self.forget_parked(turn, conn);
        if let Some(claiming) = self.conns.get(conn).and_then(|c| c.claiming()) {
            self.sessions.forget_waiting(claiming, conn);
        }
        let Some(state) = self.conns.remove(conn) else { return };
        if state.stopped {
            turn.shared.slow.set(conn, false);
        }
        self.unroute(turn, &state.subscriptions);
    }
}

/// The space of this name, among those that are declared; the shared one without a name.
pub(crate) fn space_named(name: &[u8]) -> Space {
    if name.is_empty() {
        return Space::SHARED;
    }
    Space::named(&format!("exchange/{}", String::from_utf8_lossy(name)))
}

/// The rows of an object that is asked for. Of one that was there already they are those that the
/// engine lacks: it may have refused them.
fn rows_of(turn: &Turn<'_>, is_new: bool, mut changes: Vec<meta::Change>) -> Vec<Op> {
    let lacks = |(key, row): &meta::Change| turn.shared.engine.get(table::CATALOGUE, key) != *row;
    changes.retain(|change| is_new || lacks(change));
    rows(changes)
}

fn is_same_space(there: &SpaceDeclaration, new: &SpaceDeclaration) -> bool {
    let SpaceDeclaration { name, kind, durable, auto_delete, internal, arguments, builtin: _ } =
        new;
    there.name == *name
        && there.kind == *kind
        && there.durable == *durable
        && there.auto_delete == *auto_delete
        && there.internal == *internal
        && there.arguments == *arguments
}

/// The row of a subscription; a group without a name is that of a queue.
fn subscription_row(id: u64, number: u32, subscription: &Durable) -> (Bytes, Bytes) {
    let name = match &subscription.group {
        Some(Group::Named(name) | Group::Share(name)) => &name[..],
        Some(Group::Queue) | None => b"",
    };
    let mut row = meta::row::Writer::default()
        .bytes(subscription.space.name().unwrap_or_default().as_bytes())
        .bytes(&subscription.filter.to_bytes())
        .flags(&[subscription.group.is_some(), subscription.skip_own, subscription.exclusive])
        .bytes(name)
        .bytes(&subscription.memo);
    for (log, since) in &subscription.since {
        row = row.number(log.0).number(*since);
    }
    (memory_key(id, &number.to_be_bytes()), row.finish())
}

pub(crate) fn subscription_gone(session: u64, number: u32) -> Op {
    let key = memory_key(session, &number.to_be_bytes());
    Op::Remove { table: table::SUBSCRIPTIONS, key }
}

/// Reads a row back: session, number, subscription.
pub(crate) fn read_subscription(
    key: &[u8],
    value: Bytes,
) -> Result<(u64, u32, Durable), meta::row::Unreadable> {
    use meta::row::{Reader, Unreadable};
    let (id, number) = key.split_at_checked(8).ok_or(Unreadable)?;
    let id = u64::from_be_bytes(id.try_into().map_err(|_| Unreadable)?);
    let number = u32::from_be_bytes(number.try_into().map_err(|_| Unreadable)?);
    let mut row = Reader::new(value)?;
    let space = row.bytes()?;
    let space = match std::str::from_utf8(&space).map_err(|_| Unreadable)? {
        "" => Space::SHARED,
        name => Space::named(name),
    };
    let filter = Filter::from_bytes(&row.bytes()?).map_err(|_| Unreadable)?;
    let [has_group, skip_own, exclusive] = row.flags()?;
    let group = row.bytes()?;
    let group = match has_group {
        true if group.is_empty() => Some(Group::Queue),
        true => Some(Group::Share(group)),
        false => None,
    };
    let memo = row.bytes()?;
    let mut since = Vec::new();
    while !row.is_done() {
        since.push((LogId(row.number()?), row.number()?));
    }
    Ok((id, number, Durable { space, filter, group, memo, skip_own, exclusive, since }))
}
