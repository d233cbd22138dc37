//! The waiting work of each tenant on one worker, and the order in which the tenants get turns.
//!
//! A piece is the unit of work that a worker never interrupts, such as one request or one event. A
//! turn lasts [`TURN`], and ends after the piece in which that time is up. The excess is the
//! tenant's debt, which it pays by missing turns. All busy tenants thus get the same time, however
//! many pieces they have and however long these take.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use broker::{DEFAULT_TENANT_ID, JobId, TenantId};
use broker_api::ShardId;

use crate::limits::time_slice::CHECK_UNITS;
use crate::worker_queue::WorkerMessage;

/// The length of a turn, and the time after which a worker polls its sockets again.
pub(super) const TURN: Duration = Duration::from_millis(5);

/// The highest debt. It limits the effect of a pause of the whole process.
const DEBT_MAX: Duration = Duration::from_millis(250);

/// The position of a tenant in its pass, which visits each kind of its work once.
///
/// A pass can take many turns. Its order keeps the kinds in proportion: the clients of a tenant are
/// read again only after the commits of their earlier requests have been handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// The next turn begins a pass.
    #[default]
    Idle,
    /// Commits, timers and the output of other workers, as many as the pass has found.
    Messages { remaining: usize },
    /// The requests that have arrived on shard connections.
    #[cfg(feature = "cluster")]
    Remote { time_left: Duration },
    /// One time slice for each ready connection.
    Connections { remaining: usize },
    /// The jobs that a long pass has set aside.
    Jobs { time_left: Duration },
    /// The output for sessions, which can respond with requests that fill inboxes again.
    Inboxes { rounds_left: usize },
}

/// The work that one tenant has waiting on a worker.
#[derive(Debug)]
pub(super) struct TenantWork<C> {
    pub(super) stage: Stage,
    /// The duration of the completed turns of the current pass.
    pub(super) pass_time: Duration,
    messages: VecDeque<WorkerMessage<C>>,
    /// The size of the messages that have arrived while the tenant was behind.
    pub(super) backlog_bytes: usize,
    pub(super) jobs: Jobs<C>,
    /// The slots of the ready connections.
    pub(super) connections: VecDeque<u32>,
    /// The slots of the connections that have an inbox.
    pub(super) inboxes: Vec<u32>,
    /// The slots that the end of a turn has left over from a round of draining.
    pub(super) undrained: Vec<u32>,
    debt: Duration,
    /// The tenant is in [`Scheduler::order`], or has its turn.
    is_scheduled: bool,
}

impl<C> TenantWork<C> {
    fn new() -> Self {
        Self {
            stage: Stage::Idle,
            pass_time: Duration::ZERO,
            messages: VecDeque::new(),
            backlog_bytes: 0,
            jobs: Jobs { waiting: VecDeque::new(), ids: HashSet::new() },
            connections: VecDeque::new(),
            inboxes: Vec::new(),
            undrained: Vec::new(),
            debt: Duration::ZERO,
            is_scheduled: false,
        }
    }

    pub(super) fn message_count(&self) -> usize {
        self.messages.len()
    }

    /// Returns `true` if new work must wait for more than the tenant's next turn.
    pub(super) fn is_behind(&self) -> bool {
        self.stage != Stage::Idle || self.debt >= TURN
    }

    /// Returns `true` if the tenant needs a turn even while its connections must not be read.
    fn has_work_besides_connections(&self) -> bool {
        self.is_behind()
            || !self.messages.is_empty()
            || !self.jobs.is_empty()
            || !self.inboxes.is_empty()
            || !self.undrained.is_empty()
    }
}

/// The [jobs](broker::BrokerEvent::job) that a tenant has set aside. An object has at most one.
#[derive(Debug)]
pub(super) struct Jobs<C> {
    waiting: VecDeque<(JobId, WorkerMessage<C>)>,
    ids: HashSet<(ShardId, JobId)>,
}

impl<C> Jobs<C> {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds a job, unless an equal one waits already.
    pub(super) fn push(&mut self, id: JobId, message: WorkerMessage<C>) {
        let is_new = self.ids.insert((message.shard(), id));
        if is_new {
            self.waiting.push_back((id, message));
        }
    }

    pub(super) fn pop(&mut self) -> Option<WorkerMessage<C>> {
        let (id, message) = self.waiting.pop_front()?;
        let was_known = self.ids.remove(&(message.shard(), id));
        debug_assert!(was_known, "every waiting job has its id in the set");
        Some(message)
    }

    /// Removes the jobs of one shard, and returns them in their order.
    pub(super) fn take_of(&mut self, shard: ShardId) -> Vec<WorkerMessage<C>> {
        self.ids.retain(|(of_shard, _)| *of_shard != shard);
        let all = std::mem::take(&mut self.waiting).into_iter();
        let (taken, others) = all.partition(|(_, message)| message.shard() == shard);
        self.waiting = others;
        taken.into_iter().map(|(_, message)| message).collect()
    }
}

/// The tenants that have work on one worker.
#[derive(Debug)]
pub(super) struct Scheduler<C> {
    default_tenant: TenantWork<C>,
    /// The other tenants, as long as they are scheduled.
    named_tenants: BTreeMap<TenantId, TenantWork<C>>,
    /// The tenants in the order of their next turns.
    order: VecDeque<TenantId>,
    /// The number of waiting messages of all tenants, without the jobs that are set aside.
    message_count: usize,
}

impl<C> Scheduler<C> {
    pub(super) fn new() -> Self {
        Self {
            default_tenant: TenantWork::new(),
            named_tenants: BTreeMap::new(),
            order: VecDeque::new(),
            message_count: 0,
        }
    }

    /// Returns the work of a tenant, and makes sure that the tenant gets a turn.
    #[inline]
    pub(super) fn work(&mut self, tenant: TenantId) -> &mut TenantWork<C> {
        let work = if tenant == DEFAULT_TENANT_ID {
            &mut self.default_tenant
        } else {
            self.named_tenants.entry(tenant).or_insert_with(TenantWork::new)
        };
        if !work.is_scheduled {
            work.is_scheduled = true;
            self.order.push_back(tenant);
        }
        work
    }

    /// Returns the tenants that wait for a turn.
    pub(super) fn tenants(&self) -> &VecDeque<TenantId> {
        &self.order
    }

    /// Returns `true` if the default tenant is [behind](TenantWork::is_behind).
    pub(super) fn is_default_tenant_behind(&self) -> bool {
        self.default_tenant.is_behind()
    }

    /// Returns `true` if a turn would make progress. `is_congested` says whether the connections of
    /// a tenant must wait.
    pub(super) fn can_run(&self, is_congested: impl Fn(TenantId) -> bool) -> bool {
        self.order.iter().any(|tenant| {
            let work = self.named_tenants.get(tenant).unwrap_or(&self.default_tenant);
            work.has_work_besides_connections() || !is_congested(*tenant)
        })
    }

    pub(super) fn has_messages(&self) -> bool {
        self.message_count > 0
    }

    pub(super) fn push_message(&mut self, tenant: TenantId, message: WorkerMessage<C>) {
        self.message_count += 1;
        self.work(tenant).messages.push_back(message);
    }

    pub(super) fn pop_message(&mut self, tenant: TenantId) -> Option<WorkerMessage<C>> {
        let message = self.work(tenant).messages.pop_front()?;
        self.message_count -= 1;
        Some(message)
    }

    /// Returns the next tenant with the length of its turn, or `None` if that tenant misses its
    /// turn. A turn must be followed by [`Self::end_turn`].
    pub(super) fn begin_turn(&mut self) -> Option<(TenantId, Duration)> {
        let tenant = self.order.pop_front()?;
        let work = self.work(tenant);
        if work.debt < TURN {
            return Some((tenant, TURN - work.debt));
        }
        work.debt -= TURN;
        self.order.push_back(tenant);
        None
    }

    /// Charges the time of a turn to its tenant, which gets another one if it has work left.
    pub(super) fn end_turn(&mut self, tenant: TenantId, elapsed: Duration) {
        let work = self.work(tenant);
        work.pass_time += elapsed;
        work.debt = (work.debt + elapsed).saturating_sub(TURN).min(DEBT_MAX);
        if work.has_work_besides_connections() || !work.connections.is_empty() {
            self.order.push_back(tenant);
            return;
        }

        debug_assert_eq!(work.backlog_bytes, 0, "the backlog consists of waiting messages");
        work.is_scheduled = false;
        work.debt = Duration::ZERO;
        if tenant != DEFAULT_TENANT_ID {
            self.named_tenants.remove(&tenant);
        }
    }
}

/// The time of the turn that is running. Like a time slice, it reads the clock once per [`CHECK_UNITS`].
#[derive(Debug, Default)]
pub(super) struct TurnTimer {
    /// `None` between two turns.
    ends_at: Option<Instant>,
    units: usize,
    is_over: bool,
    /// The slots whose inboxes were due to be drained when the turn ended.
    pub(super) undrained: Vec<u32>,
}

impl TurnTimer {
    pub(super) fn new(ends_at: Instant) -> Self {
        Self { ends_at: Some(ends_at), ..Self::default() }
    }

    /// Returns `false` between two turns.
    pub(super) fn is_running(&self) -> bool {
        self.ends_at.is_some()
    }

    /// Counts work that has been done.
    #[inline]
    pub(super) fn count(&mut self, units: usize) {
        self.units = self.units.saturating_add(units);
    }

    /// Returns `true` if the time is up. It reads the clock only after enough work.
    #[inline]
    pub(super) fn is_over(&mut self) -> bool {
        if self.units >= CHECK_UNITS { self.is_over_at(Instant::now()) } else { self.is_over }
    }

    /// Like [`Self::is_over`], for a caller that has read the clock.
    #[inline]
    pub(super) fn is_over_at(&mut self, now: Instant) -> bool {
        self.units = 0;
        self.is_over |= self.ends_at.is_some_and(|ends_at| now >= ends_at);
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_with_long_pieces_gets_no_more_time_than_one_with_short_pieces() {
        let mut scheduler = Scheduler::<()>::new();
        let pieces = [1, 40].map(Duration::from_millis);
        let mut used = [Duration::ZERO; 2];
        for tenant in 0..2 {
            scheduler.work(tenant).connections.push_back(0);
        }

        for _ in 0..160 {
            let Some((tenant, length)) = scheduler.begin_turn() else { continue };
            let elapsed = length.max(pieces[tenant as usize]);
            used[tenant as usize] += elapsed;
            scheduler.end_turn(tenant, elapsed);
        }
        assert_eq!(used, [Duration::from_millis(400); 2]);
    }

    #[test]
    fn tenant_without_work_is_forgotten() {
        let mut scheduler = Scheduler::<()>::new();
        scheduler.work(7);
        assert_eq!(scheduler.begin_turn(), Some((7, TURN)));
        scheduler.end_turn(7, TURN);
        assert!(scheduler.tenants().is_empty() && scheduler.named_tenants.is_empty());
    }
}
