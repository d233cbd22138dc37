//! One message in: routed, stored where it has a home, delivered once to each receiver.
//!
//! ```text
//! no home, no queue           live at once (QoS 0, core NATS, transient)
//! home: explicit or default   appended first; receivers see it once it is committed
//! queues, no home             durable ones by reference into a spool; others in memory
//! ```
//!
//! What a queue gave up comes this way too: its copy is stored in the write that settles it.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashSet;
use model::record::{Address, Assurance, Record, Space};
use model::subject::Subject;
use protocol::{
    ConnId, Delivery, Matched, Message, Publish, Published, Refusal, Reply, Token, Wait,
};
use security::Action;
use storage::{Append, Body, Committed, LogId, Mode, Op, StoredRecord, SubmitError, Target};

use crate::alias::Origin;
use crate::author::By;
use crate::authorise::said;
use crate::burial::Buried;
use crate::completion::{Completion, Step};
use crate::desk::Desk;
use crate::guard::{is_inbox, named};
use crate::home::{hash_of, log_of, spool};
use crate::last_values::key_of;
use crate::message::{detach, detached};
use crate::queues::{Aim, Aims, Item, Pushed, begin_lifetime, is_durable};
use crate::router::{GroupTarget, LiveTarget, Member, Onward, Route, meets};
use crate::sessions::wills::DueWill;
use crate::state::{Core, next_random, table};
use crate::stats::add;
use crate::turn::{Turn, refusal_of};
use crate::turns::Turns;

/// An append waits for nothing but what its log's mode asks.
pub(crate) const AS_THE_LOG: Mode = Mode::Memory;

/// Messages that lined up and come to their queues in one turn.
const LINE_MAX: usize = 256;

/// A publish whose append is under way.
#[derive(Debug)]
pub(crate) struct PublishDone {
    conn: Option<ConnId>,
    /// The session of that connection, if the message is for sessions.
    session: Option<u64>,
    token: Option<Token>,
    pub(crate) message: Arc<Message>,
    route: Arc<Route>,
    behind: Vec<Arc<Route>>,
    /// Queues that got a reference, in the order of the places.
    durable: Vec<Aim>,
    /// Queues that get it in memory.
    transient: Vec<Aim>,
    /// Queues that were full and give it up.
    given_up: Vec<u64>,
    /// A queue was full and refused it.
    refused: bool,
    /// The message that this one is the dead letter of.
    pub(crate) buried: Option<Box<Buried>>,
    log: LogId,
    /// Its place among those that set last values, 0 if it sets none, and who published it.
    order: u64,
    by: By,
    /// Its place in its publisher's line, if others of it go to queues as well.
    spot: Option<u64>,
    /// It was delivered before it was stored: nothing but the log's readers is left to tell.
    pub(crate) delivered: bool,
    /// What else was asked, if it may wait when there is no room after all.
    asked: Option<Asked>,
    result: Result<Committed, SubmitError>,
}

/// There is no room for another last value.
struct NoRoom;

/// What a publish asks besides its message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asked {
    attributes: Vec<(Bytes, Bytes)>,
    wait: Wait,
    remember: Option<(Bytes, Bytes)>,
    parks: bool,
    /// Its place among those that may wait.
    place: u64,
    /// It has waited.
    waited: bool,
    /// It is the will of this session, whose row of it goes with it.
    will_of: Option<u64>,
    /// Whose will it is.
    by: By,
}

impl Asked {
    /// Nothing but that it is stored.
    pub(crate) fn stored() -> Self {
        Self { wait: Wait::Stored, ..Self::default() }
    }

    /// The publish as it was, without a part of a read buffer.
    fn again(self, message: &Message) -> Publish {
        let message = detached(message);
        let copied = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let record = message.record.clone();
        Publish {
            attributes: self.attributes.iter().map(|(n, v)| (copied(n), copied(v))).collect(),
            wait: self.wait,
            remember: self.remember,
            parks: self.parks,
            ..Publish::new(message.address.clone(), record)
        }
    }
}

impl PublishDone {
    fn appended(&self) -> Option<&storage::Appended> {
        self.result.as_ref().ok()?.appended.first()
    }

    /// What it takes in memory, with its message.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.message.record.size()
    }

    /// Whether nobody gets it, and no stream.
    pub(crate) fn is_for_nobody(&self) -> bool {
        let queues = self.durable.len() + self.transient.len();
        self.log == LogId(0) && count(&self.route, &self.behind, queues) == 0
    }
}

impl Desk {
    /// Takes a message in; `conn` is nobody for a will.
    pub(crate) fn publish(
        &mut self,
        turn: &mut Turn<'_>,
        conn: Option<ConnId>,
        token: Option<Token>,
        mut publish: Publish,
    ) {
        if let Some(Origin { address, correlation, .. }) = turn.origin.take() {
            publish.to = address;
            if correlation.is_some() {
                publish.record.properties_mut().correlation = correlation;
            }
        }
        if let Err(refusal) = admit(turn, &mut publish) {
            return refuse(turn, conn, token, refusal);
        }
        if let Some(conn) = conn.filter(|_| publish.delay_ms > 0) {
            return self.publish_later(turn, (conn, token), publish);
        }
        let place = if publish.parks { turn.shared.pressure.take_place() } else { 0 };
        let asked = Asked { place, ..Asked::default() };
        self.publish_admitted(turn, (conn, token), asked, publish);
    }

    /// A will: what its author publishes now.
    pub(crate) fn publish_will(&mut self, turn: &mut Turn<'_>, will: DueWill) {
        if will.publish.delay_ms > 0 {
            return self.postpone_will(turn, will);
        }
        let DueWill { mut publish, by, session } = will;
        let admitted = match turn.shared.guard.may_publish(&by, &publish.to) {
            true => admit(turn, &mut publish),
            false => {
                if let Some((kind, name)) = named(&publish.to) {
                    turn.deny_author(&by, None, said((Action::Publish, kind, name)));
                }
                Err(Refusal::NotAllowed)
            }
        };
        match (admitted, session) {
            (Ok(()), will_of) => {
                let asked = Asked { will_of, by, ..Asked::default() };
                self.publish_admitted(turn, (None, None), asked, publish);
            }
            (Err(refusal), Some(_)) => {
                self.refuse_will(turn, DueWill { publish, by, session }, &refusal);
            }
            (Err(refusal), None) => refuse(turn, None, None, refusal),
        }
    }

    /// A will was refused, and there is nobody to tell. Where only room is missing it is tried again
    /// later; one that will never be taken is given up with its row.
    pub(crate) fn refuse_will(&self, turn: &mut Turn<'_>, will: DueWill, refusal: &Refusal) {
        add(&turn.shared.counters.refused, 1);
        let Some(session) = will.session else { return };
        if *refusal == Refusal::NoRoom {
            self.broker.lock().sessions.put_back_will(will);
        } else if *refusal != Refusal::StorageUnavailable {
            tracing::warn!(?refusal, "a will was refused and is given up");
            self.end_will(turn, session);
        }
    }

    /// A will is over that nothing was stored of: its row goes alone.
    fn end_will(&self, turn: &Turn<'_>, session: u64) {
        let row = crate::sessions::wills::remove(session);
        turn.shared.submit(vec![row], Mode::Memory, self.worker, |_| Step::Flushed);
    }

    /// A publish that waited for room, once more.
    pub(crate) fn publish_parked(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        (place, token): (u64, Option<Token>),
        publish: Publish,
    ) {
        let asked = Asked { place, waited: true, ..Asked::default() };
        self.publish_admitted(turn, (Some(conn), token), asked, publish);
    }

    fn publish_admitted(
        &mut self,
        turn: &mut Turn<'_>,
        (conn, token): (Option<ConnId>, Option<Token>),
        asked: Asked,
        publish: Publish,
    ) {
        let mut message = Message::new(publish.to, publish.record, conn);
        self.alias_reply(turn, &message, &asked.by);
        let route = self.route(turn, &message.address);
        let (queues, behind) = resolve(&route, &publish.attributes);
        let shared = through_shared(&route, &behind);
        if let Some(most) = shared.home.as_ref().and_then(|home| home.message_bytes)
            && message.record.value.as_ref().map_or(0, Bytes::len) > most
        {
            let refusal = Refusal::TooLarge(most);
            return self.wait_or_refuse(turn, (conn, token), (&message, asked), refusal);
        }
        let live_only = queues.is_empty()
            && shared.home.is_none()
            && !message.record.retain
            && publish.remember.is_none()
            && asked.will_of.is_none()
            && message.record.assurance == Assurance::AtMostOnce
            && shared.lease.is_none();
        if live_only {
            let message = Arc::new(message);
            let matched = self.deliver_unstored(turn, &message, (&route, &behind));
            if let (Some(conn), Some(token)) = (conn, token) {
                turn.port.reply(conn, token, Reply::Published(Published { matched, queues: 0 }));
            }
            return;
        }
        if publish.only_if_matched && count(&route, &behind, queues.len()) == 0 {
            if let Some(conn) = conn {
                turn.refuse(conn, token, Refusal::Unmatched);
            }
            return;
        }
        let aims = match queues.is_empty() {
            true => Ok(Aims::default()),
            false => self.broker.lock().aim(&queues, &message),
        };
        let aims = match aims {
            Ok(aims) => aims,
            Err(refusal) => {
                return self.wait_or_refuse(turn, (conn, token), (&message, asked), refusal);
            }
        };
        if aims.timed {
            begin_lifetime(turn, &mut message.record);
        }
        let Record { assurance, retain, .. } = message.record;
        let lasting = assurance > Assurance::AtMostOnce;
        if lasting || retain || shared.home.is_some() || !queues.is_empty() {
            // It is held back for the disk, or kept in a queue or as a last value.
            detach(&mut message);
        }
        let message = Arc::new(message);
        let plan = Plan { conn, token, message, route, aims, behind, buried: None };
        let Publish { attributes, wait, remember, parks, .. } = publish;
        self.store(turn, plan, Asked { attributes, wait, remember, parks, ..asked });
    }

    /// Gives a request an alias for receivers that cannot carry its reply address and correlation.
    /// `by` asks if no connection does.
    fn alias_reply(&mut self, turn: &Turn<'_>, message: &Message, by: &By) {
        let Some(properties) = &message.record.properties else { return };
        let Some(reply_to) = &properties.reply_to else { return };
        if is_inbox(reply_to) && properties.correlation.is_none() {
            return;
        }
        let guard = &turn.shared.guard;
        let origin = Origin {
            address: crate::message::detached_address(reply_to),
            correlation: properties.correlation.as_ref().map(|c| Bytes::copy_from_slice(c)),
            requester: message.publisher,
            access: match message.publisher {
                Some(conn) => self.seats.access(guard, conn),
                None => guard.access_of(by),
            },
        };
        message.reply_alias.get_or_init(|| turn.shared.aliases.make(turn.now.unix_ms, origin));
    }

    /// The route of an address.
    pub(crate) fn route(&mut self, turn: &Turn<'_>, address: &Address) -> Arc<Route> {
        match address {
            Address::Subject(space, subject) => self.routes.get(turn, space, subject),
            Address::Queue(name) => {
                self.routes.of_queue(turn, name, || self.broker.lock().queues.id(name))
            }
        }
    }

    /// There is no room for what a message asks to be kept: it waits, or is refused. Who listens
    /// now gets it all the same, unless it was promised to last.
    fn hold_back(&mut self, turn: &mut Turn<'_>, plan: Plan, asked: Asked, refusal: Refusal) {
        let (conn, token) = (plan.conn, plan.token);
        let lasting = plan.message.record.assurance > Assurance::AtMostOnce;
        if !lasting && through_shared(&plan.route, &plan.behind).home.is_none() {
            let way = (&plan.route, &plan.behind[..]);
            let matched = self.deliver_unstored(turn, &plan.message, way);
            add(&turn.shared.counters.refused, 1);
            if let Some(session) = asked.will_of {
                return self.end_will(turn, session);
            }
            if matched == 0 {
                return if let Some(conn) = conn {
                    turn.refuse(conn, token, refusal)
                };
            }
            if let Some(conn) = conn {
                turn.reply(conn, token, Reply::Published(Published { matched, queues: 0 }));
            }
            return;
        }
        self.wait_or_refuse(turn, (conn, token), (&plan.message, asked), refusal);
    }

    /// Refuses a message, unless it may wait for what is missing.
    fn wait_or_refuse(
        &mut self,
        turn: &mut Turn<'_>,
        (conn, token): (Option<ConnId>, Option<Token>),
        (message, asked): (&Message, Asked),
        refusal: Refusal,
    ) {
        if asked.will_of.is_some() {
            let (session, by) = (asked.will_of, asked.by.clone());
            let publish = asked.again(message);
            return self.refuse_will(turn, DueWill { publish, by, session }, &refusal);
        }
        let place = asked.place;
        let waits = asked.parks
            && refusal == Refusal::NoRoom
            && self.park(turn, conn, (place, token), asked.again(message));
        if !waits {
            refuse(turn, conn, token, refusal);
        }
    }

    /// Stores a message where it is to be stored, and hands it out: now, or once it is committed.
    pub(crate) fn store(&mut self, turn: &mut Turn<'_>, plan: Plan, asked: Asked) {
        // Dead letters have their room already.
        if plan.buried.is_none()
            && let Some(refusal) = self.no_room(turn, &plan, &asked)
        {
            return self.hold_back(turn, plan, asked, refusal);
        }
        let Ok(place) = self.retains(turn, &plan, &asked) else {
            let refusal = Refusal::Limit("retained messages");
            return refuse(turn, plan.conn, plan.token, refusal);
        };
        let again = asked.parks || asked.will_of.is_some();
        let again = again.then(|| asked.clone());
        let Asked { wait, remember, will_of, mut by, .. } = asked;
        let Plan { conn, mut token, message, route, aims, behind, buried } = plan;
        let persistent = message.record.assurance > Assurance::AtMostOnce;
        let shared = through_shared(&route, &behind);
        let (log, mut mode) = log_of(turn, &message, shared, || Some(self.publisher_hash(conn?)));
        let captured = shared.home.is_some() && log.is_some();
        let lasts = |aim: &Aim| is_durable(aim.queue) && (persistent || captured);
        let mut durable = aims.taken;
        let transient: Vec<Aim> = durable.extract_if(.., |aim| !lasts(aim)).collect();
        let log = log.or_else(|| (!durable.is_empty()).then(|| spool(turn, &message)));
        if persistent && !durable.is_empty() {
            mode = Mode::Durable;
        }
        let mut ops = Vec::with_capacity(1);
        if let Some(log) = log {
            ops.push(append_op(log, &message, &durable));
        }
        if let Some((space, subject)) = &place {
            by = by.or_else(|| turn.shared.guard.author(conn?));
            ops.push(last_op(turn, (space, subject), &message, &by));
        }
        if let Some((key, value)) = remember {
            // It waited for room longer than its session was claimed: the client sends it again.
            let Some(session) = self.session_of(conn) else {
                return refuse(turn, conn, token, Refusal::NotFound);
            };
            ops.push(Op::Put { table: table::MEMORY, key: memory_key(session, &key), value });
        }
        if !ops.is_empty() {
            ops.extend(buried.as_deref().and_then(Buried::settle));
        }
        ops.extend(will_of.map(crate::sessions::wills::remove));
        // A message that is not promised to last is not held back for the disk, unless a stream
        // captures it: then nobody sees an offset before its commit. Nor does a last value overtake
        // another one of its subject.
        let worker = turn.shared.worker_of(log.unwrap_or(LogId(0)));
        let shown_by = (persistent || captured).then_some(worker);
        let (order, shown_by) = match &place {
            Some((space, subject)) => turn.shared.last_values.begin((space, subject), shown_by),
            None => (0, shown_by),
        };
        let delivered = shown_by.is_none();
        let worker = shown_by.filter(|_| log.is_none()).unwrap_or(worker);
        let is_queued = !(durable.is_empty() && transient.is_empty());
        let lines_up = aims.behind || (is_queued && !delivered && !ops.is_empty());
        let spot = conn.filter(|_| lines_up).map(|conn| self.broker.lock().queues.lines.join(conn));
        if !persistent && !captured && (spot.is_some() || !delivered) {
            // Others wait for it: it is not written at leisure.
            mode = Mode::Durable;
        }
        let is_held = lines_up && ops.is_empty();
        let early = if wait == Wait::Routed && !is_held { token.take() } else { None };
        let mut done = Box::new(PublishDone {
            conn,
            session: self.session_of(conn.filter(|_| !route.sessions.is_empty())),
            token,
            message,
            route,
            behind,
            durable,
            transient,
            given_up: aims.given_up,
            refused: aims.refused,
            buried,
            log: log.unwrap_or(LogId(0)),
            order,
            by,
            spot,
            delivered,
            asked: again,
            result: Ok(Committed::default()),
        });
        if delivered && lines_up && !ops.is_empty() {
            // It comes to its queues when it is stored, and it is its turn.
            drop(self.show(turn, &done));
        } else if delivered || ops.is_empty() {
            let Some(handed_out) = self.hand_out(turn, done) else { return };
            done = handed_out;
        }
        answer(turn, &done, early);
        if ops.is_empty() {
            answer(turn, &done, done.token);
            return self.unstored_burial(turn, &mut done);
        }
        add(&turn.shared.counters.stored, usize::from(log.is_some()));
        self.begin_burial(&done);
        turn.shared.submit(ops, mode, worker, move |result| {
            done.result = result;
            Step::Published(done)
        });
    }

    /// The session that a publisher owns.
    fn session_of(&self, conn: Option<ConnId>) -> Option<u64> {
        conn.and_then(|conn| self.broker.lock().session_of(conn))
    }

    /// A number for each publisher; a client with a session has the same one when it comes again.
    fn publisher_hash(&self, conn: ConnId) -> u64 {
        self.broker.lock().client_hash(conn).unwrap_or_else(|| hash_of(conn))
    }

    /// Where a message sets a last value, if it does. Without room for that it is refused, or delivered and
    /// not kept where its publisher cannot be told.
    fn retains(
        &self,
        turn: &Turn<'_>,
        plan: &Plan,
        asked: &Asked,
    ) -> Result<Option<(Space, Subject)>, NoRoom> {
        let record = &plan.message.record;
        let Address::Subject(space, subject) = &plan.message.address else { return Ok(None) };
        if !record.retain {
            return Ok(None);
        }
        if turn.shared.last_values.have_room(space, subject, record) {
            return Ok(Some((space.clone(), subject.clone())));
        }
        add(&turn.shared.counters.last_values_refused, 1);
        let can_be_told = plan.token.is_some() && !asked.parks;
        if can_be_told { Err(NoRoom) } else { Ok(None) }
    }

    /// Why what a message asks to be kept cannot be. One that may wait does so behind those of its
    /// connection that do.
    fn no_room(&self, turn: &Turn<'_>, plan: &Plan, asked: &Asked) -> Option<Refusal> {
        let pressure = &turn.shared.pressure;
        let lasting = plan.message.record.assurance > Assurance::AtMostOnce;
        let shared = through_shared(&plan.route, &plan.behind);
        let to_disk = lasting
            || plan.message.record.retain
            || asked.remember.is_some()
            || shared.home.is_some()
            || shared.lease.is_some();
        let refusal = if to_disk { pressure.refuses_storing() } else { pressure.refuses_keeping() };
        if refusal.is_some() {
            return refusal;
        }
        // Wills, and what was to be published later, were taken in when there was room.
        if let Some(home) = &shared.home
            && asked.will_of.is_none()
            && pressure.has_sated_makers()
            && let Err(refusal) = self.broker.lock().makers.check_bytes(&home.name)
        {
            return Some(refusal);
        }
        if !lasting && pressure.is_tight() {
            return Some(Refusal::NoRoom);
        }
        let behind = asked.parks
            && !asked.waited
            && turn.shared.counters.parked.load(Ordering::Relaxed) > 0
            && plan.conn.is_some_and(|conn| self.broker.lock().parked.has(conn));
        behind.then_some(Refusal::NoRoom)
    }

    /// The write of a publish is done.
    pub(crate) fn published(&mut self, turn: &mut Turn<'_>, done: Box<PublishDone>) {
        let sets = (done.order > 0).then(|| (done.message.clone(), !done.delivered));
        if done.result.is_err() {
            self.not_stored(turn, done);
        } else {
            let handed_out = if done.delivered {
                if let Some(appended) = done.appended() {
                    self.broker.lock().committed(turn, done.log, appended.last);
                    self.wake_reads(turn, done.log, done.message.record.size());
                }
                match done.spot {
                    Some(_) => self.broker.lock().enqueue(turn, done),
                    None => Some(done),
                }
            } else {
                self.hand_out(turn, done)
            };
            if let Some(mut done) = handed_out {
                answer(turn, &done, done.token);
                self.end_burial(turn, &mut done, Ok(()));
            }
        }
        if let Some((message, was_hidden)) = sets
            && let Address::Subject(space, subject) = &message.address
        {
            turn.shared.last_values.end(space, subject, was_hidden);
        }
    }

    /// Storage did not take a message: it waits, or is refused.
    fn not_stored(&mut self, turn: &mut Turn<'_>, mut done: Box<PublishDone>) {
        let Err(error) = std::mem::replace(&mut done.result, Ok(Committed::default())) else {
            return;
        };
        let (to, refusal) = ((done.conn, done.token), refusal_of(&error));
        if done.buried.is_some() {
            self.end_burial(turn, &mut done, Err(&error));
        } else {
            let asked = done.asked.take().unwrap_or_default();
            if done.delivered {
                self.wait_or_refuse(turn, to, (&done.message, asked), refusal);
            } else {
                let plan = Plan {
                    conn: to.0,
                    token: to.1,
                    message: done.message.clone(),
                    route: done.route.clone(),
                    aims: Aims::default(),
                    behind: std::mem::take(&mut done.behind),
                    buried: None,
                };
                self.hold_back(turn, plan, asked, refusal);
            }
        }
        if let (Some(conn), Some(spot)) = (done.conn, done.spot) {
            self.broker.lock().advance(turn, conn, (spot, None));
        }
    }

    /// Gives a message to everyone who is to see it, at the moment it becomes visible. `None`: it
    /// comes to its queues when it is its turn, and its publisher is answered then.
    fn hand_out(
        &mut self,
        turn: &mut Turn<'_>,
        done: Box<PublishDone>,
    ) -> Option<Box<PublishDone>> {
        let (log, last) = (done.log, done.appended().map(|appended| appended.last));
        let bytes = done.message.record.size();
        let mut core = self.show(turn, &done);
        let done = core.enqueue(turn, done);
        if let Some(last) = last {
            core.committed(turn, log, last);
        }
        drop(core);
        if last.is_some() {
            self.wake_reads(turn, log, bytes);
        }
        done
    }

    /// Gives a message to all but its queues and those who read its log; they follow under the same
    /// lock.
    fn show(&mut self, turn: &mut Turn<'_>, done: &PublishDone) -> MutexGuard<'_, Core> {
        let message = &done.message;
        let route = self.visible_route(turn, done);
        self.deliver_plain(turn, message, &route);
        for route in &done.behind {
            self.deliver_plain(turn, message, route);
        }
        let stored = done.appended().map(|appended| (done.log, appended.base));
        let mut core = self.broker.lock();
        for route in std::iter::once(&route).chain(&done.behind) {
            core.deliver_to_sessions(turn, message, route, (stored, done.session));
        }
        core
    }

    /// The route at the moment of visibility. For a last value it is computed together with
    /// setting the value, so that a new subscription gets it either live or as a last value.
    fn visible_route(&mut self, turn: &Turn<'_>, done: &PublishDone) -> Arc<Route> {
        let message = &done.message;
        let Address::Subject(space, subject) = &message.address else { return done.route.clone() };
        if done.order == 0 {
            let is_current = done.route.epoch == turn.shared.epoch.load(Ordering::Acquire);
            return if is_current {
                done.route.clone()
            } else {
                self.routes.get(turn, space, subject)
            };
        }
        let value =
            (!message.record.payload().is_empty()).then(|| (message.clone(), done.by.clone()));
        let router = turn.shared.router.read().expect("no panic under this lock");
        turn.shared.last_values.set(space, subject, done.order, value);
        let mut route = router.route(space, subject);
        turn.shared.guard.screen(subject, &mut route);
        Arc::new(route)
    }

    /// Delivers along a message's whole way, as it is not stored; the number of receivers.
    fn deliver_unstored(
        &mut self,
        turn: &mut Turn<'_>,
        message: &Arc<Message>,
        (route, behind): (&Arc<Route>, &[Arc<Route>]),
    ) -> u32 {
        let way = std::iter::once(route).chain(behind);
        way.map(|route| self.deliver(turn, message, route, None)).sum()
    }

    /// Delivers to all of a route but its queues; the number of receivers.
    pub(crate) fn deliver(
        &mut self,
        turn: &mut Turn<'_>,
        message: &Arc<Message>,
        route: &Route,
        stored: Option<(LogId, u64)>,
    ) -> u32 {
        let mut matched = self.deliver_plain(turn, message, route);
        if !route.sessions.is_empty() {
            matched += self.broker.lock().deliver_to_sessions(turn, message, route, (stored, None));
        }
        matched
    }

    /// Delivers to live subscriptions and groups.
    fn deliver_plain(&mut self, turn: &mut Turn<'_>, message: &Arc<Message>, route: &Route) -> u32 {
        let mut matched = 0;
        for LiveTarget { conn, matched: all, own } in &route.live {
            let numbers = if message.publisher == Some(*conn) {
                match own {
                    Some(own) => own.clone(),
                    None => continue,
                }
            } else {
                all.clone()
            };
            turn.port.deliver(*conn, live(message, numbers));
            matched += 1;
        }
        for group in &route.groups {
            if let Some(member) = self.next_member(turn, group, message) {
                turn.port.deliver(member.conn, live(message, Matched::One(member.number)));
                matched += 1;
            }
        }
        add(&turn.shared.counters.deliveries, matched as usize);
        matched
    }

    /// The member of a group that gets a message: one that keeps up, if there is any.
    fn next_member<'a>(
        &self,
        turn: &Turn<'_>,
        group: &'a GroupTarget,
        message: &Message,
    ) -> Option<&'a Member> {
        let nth = group.turn.fetch_add(1, Ordering::Relaxed);
        let turns = if group.is_share { turn.shared.shares.turns } else { Turns::RoundRobin };
        let random = next_random(&mut (nth as u64));
        let key = turns.key(random, message, |conn| self.broker.lock().client_hash(conn));
        let slow = &turn.shared.slow;
        let choose = |also_slow: bool| {
            turns.choose(group.members.len(), (nth, key), |at| {
                let member = group.members.get(at)?;
                let is_own = member.skip_own && message.publisher == Some(member.conn);
                (!is_own && (also_slow || !slow.has(member.conn))).then_some(0)
            })
        };
        group.members.get(choose(false).or_else(|| choose(true))?)
    }
}

/// Tells the publisher what became of its message.
fn answer(turn: &mut Turn<'_>, done: &PublishDone, token: Option<Token>) {
    let (Some(conn), Some(token)) = (done.conn, token) else { return };
    if done.refused {
        return refuse(turn, Some(conn), Some(token), Refusal::Limit("messages in a queue"));
    }
    let queues = done.durable.len() + done.transient.len();
    let matched = count(&done.route, &done.behind, queues);
    let queues = u32::try_from(queues).unwrap_or(u32::MAX);
    turn.port.reply(conn, token, Reply::Published(Published { matched, queues }));
}

/// Counts a refusal, and answers if someone asked.
fn refuse(turn: &mut Turn<'_>, conn: Option<ConnId>, token: Option<Token>, refusal: Refusal) {
    add(&turn.shared.counters.refused, 1);
    if let Some(conn) = conn {
        turn.refuse(conn, token, refusal);
    }
}

/// A message that is routed and about to be stored.
pub(crate) struct Plan {
    pub(crate) conn: Option<ConnId>,
    pub(crate) token: Option<Token>,
    /// It holds no part of a read buffer if it is held back for the disk, or kept in a queue or as a
    /// last value.
    pub(crate) message: Arc<Message>,
    pub(crate) route: Arc<Route>,
    pub(crate) aims: Aims,
    pub(crate) behind: Vec<Arc<Route>>,
    pub(crate) buried: Option<Box<Buried>>,
}

fn count(route: &Route, behind: &[Arc<Route>], queues: usize) -> u32 {
    let of = |route: &Route| route.live.len() + route.groups.len() + route.sessions.len();
    let all = of(route) + behind.iter().map(|r| of(r)).sum::<usize>() + queues;
    u32::try_from(all).unwrap_or(u32::MAX)
}

fn live(message: &Arc<Message>, matched: Matched) -> Delivery {
    Delivery {
        message: message.clone(),
        matched,
        tag: None,
        redelivered: false,
        deliveries: None,
        last_value: false,
        settled: false,
    }
}

/// Checks limits, and sets the time.
fn admit(turn: &Turn<'_>, publish: &mut Publish) -> Result<(), Refusal> {
    let limits = turn.shared.node.get().limits;
    let payload = publish.record.value.as_ref().map_or(0, Bytes::len);
    if payload > limits.message_bytes {
        return Err(Refusal::TooLarge(limits.message_bytes));
    }
    if publish.record.headers.len() > limits.headers {
        return Err(Refusal::Limit("headers of a message"));
    }
    add(&turn.shared.counters.messages_in, 1);
    add(&turn.shared.counters.bytes_in, payload);
    if publish.record.timestamp_ms == 0 {
        publish.record.timestamp_ms = turn.now.unix_ms;
    }
    Ok(())
}

/// The queues of a route, and the routes behind conditional bindings that hold.
pub(crate) fn resolve<'a>(
    route: &'a Route,
    attributes: &[(Bytes, Bytes)],
) -> (Cow<'a, [u64]>, Vec<Arc<Route>>) {
    if route.conditional.is_empty() {
        return (Cow::Borrowed(&route.queues), Vec::new());
    }
    let mut queues = route.queues.clone();
    let mut behind = Vec::new();
    let mut reached = HashSet::new();
    let mut next = vec![route];
    while let Some(part) = next.pop() {
        let met = part.conditional.iter().filter(|(condition, _)| meets(condition, attributes));
        for (_, onward) in met {
            match onward {
                Onward::Queue(queue) => queues.push(*queue),
                Onward::Space(space) if !reached.insert(space) => {}
                Onward::Space(space) => {
                    // One without a route of its own is a part of where the way began.
                    let Some(onward) = route.onward.get(space) else { continue };
                    queues.extend(&onward.queues);
                    behind.push(onward.clone());
                    next.push(onward);
                }
            }
        }
    }
    queues.sort_unstable();
    queues.dedup();
    (Cow::Owned(queues), behind)
}

/// The part of a message's way that leads through the shared space, where streams capture.
fn through_shared<'a>(route: &'a Route, behind: &'a [Arc<Route>]) -> &'a Route {
    let onward = || behind.iter().map(|route| &**route).find(|route| route.shared);
    if route.shared { route } else { onward().unwrap_or(route) }
}

fn append_op(log: LogId, message: &Message, queues: &[Aim]) -> Op {
    let subject = match &message.address {
        Address::Subject(_, subject) => subject.clone(),
        Address::Queue(_) => Subject::default(),
    };
    Op::Append(Append {
        log,
        body: Body::Record(StoredRecord {
            subject,
            timestamp_ms: message.record.timestamp_ms,
            tail: storage::record::encode(&message.address, &message.record),
        }),
        targets: queues
            .iter()
            .map(|aim| Target { record: 0, queue: LogId(aim.queue), priority: aim.lane })
            .collect(),
        once: None,
    })
}

/// The row of a last value, or that there is none any more.
///
/// ```text
/// row = [time: i64 BE][length: u32 BE][who published it][record]
/// ```
fn last_op(turn: &Turn<'_>, at: (&Space, &Subject), message: &Message, by: &By) -> Op {
    let (space, subject) = at;
    let key = key_of(space, subject);
    if message.record.payload().is_empty() {
        return Op::Remove { table: table::LAST, key };
    }
    let mut value = BytesMut::new();
    value.put_i64(message.record.timestamp_ms);
    let author = turn.shared.guard.row_of(by);
    value.put_u32(u32::try_from(author.len()).expect("users and their grants are bounded"));
    value.put_slice(&author);
    value.put_slice(&storage::record::encode(&message.address, &message.record));
    Op::Put { table: table::LAST, key, value: value.freeze() }
}

/// The key of a row in a session's memory.
pub(crate) fn memory_key(session: u64, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + key.len());
    out.put_u64(session);
    out.put_slice(key);
    out.freeze()
}

impl Core {
    /// Puts a message into its queues, unless others of its publisher come first.
    fn enqueue(
        &mut self,
        turn: &mut Turn<'_>,
        mut done: Box<PublishDone>,
    ) -> Option<Box<PublishDone>> {
        if let (Some(conn), Some(spot)) = (done.conn, done.spot) {
            self.advance(turn, conn, (spot, Some(done)));
            return None;
        }
        self.fill_queues(turn, &mut done);
        Some(done)
    }

    /// A publisher's message is ready for its queues, or was not stored: those come whose turn it is.
    fn advance(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        (spot, done): (u64, Option<Box<PublishDone>>),
    ) {
        self.queues.lines.arrive(conn, spot, done);
        self.go_on_in_line(turn, conn);
    }

    /// Messages of a publisher that are ready come to their queues, as many as fit into one turn.
    pub(crate) fn go_on_in_line(&mut self, turn: &mut Turn<'_>, conn: ConnId) {
        for _ in 0..LINE_MAX {
            let Some(mut done) = self.queues.lines.next(conn) else { return };
            self.fill_queues(turn, &mut done);
            answer(turn, &done, done.token);
        }
        turn.shared.mail.post(turn.worker, Completion(Step::Line(conn)));
    }

    fn fill_queues(&mut self, turn: &mut Turn<'_>, done: &mut PublishDone) {
        let message = done.message.clone();
        let stored = done.appended().map(|appended| (done.log, appended.base));
        let (mut taken, mut refused, mut full) = (false, false, false);
        let mut note = |pushed| match pushed {
            Pushed::Taken => taken = true,
            Pushed::Refused => refused = true,
            Pushed::NoMemory => full = true,
        };
        for (index, aim) in done.durable.iter().enumerate() {
            let place = done.appended().and_then(|a| a.places.get(index).copied()?);
            note(self.push(turn, aim.queue, Item::stored(&message, stored, place, aim.lane)));
        }
        for aim in &done.transient {
            note(self.push(turn, aim.queue, Item::transient(message.clone(), aim.lane)));
        }
        for queue in &done.given_up {
            self.give_up_refused(turn, *queue, Item::transient(message.clone(), 0));
        }
        // Who reads nothing does not make the others' publisher send again what they have.
        let elsewhere = taken || stored.is_some() || count(&done.route, &done.behind, 0) > 0;
        done.refused |= refused || (full && !elsewhere);
    }

    /// A commit of a log was handled.
    pub(crate) fn committed(&mut self, turn: &Turn<'_>, log: LogId, last: u64) {
        let processed = self.processed.entry(log).or_default();
        *processed = (*processed).max(last + 1);
        if self.sessions.any_cursor() {
            self.flush_soon(turn);
        }
    }
}
