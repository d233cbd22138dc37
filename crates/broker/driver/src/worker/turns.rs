//! Assigns all work of a worker to tenants, and runs it in their turns.
//!
//! ```text
//! poll -> sort new work by tenant -> turns, for about the length of one -> flush -> poll
//!
//! the pass of a tenant:  messages -> remote requests -> connections -> jobs -> inboxes
//! ```
//!
//! A turn continues the pass where the tenant's previous turn has ended. Under a light load, each
//! tenant completes its pass in every iteration.

use std::time::{Duration, Instant};

use broker::{BrokerEvent, ConnectionSink, JobId, TenantId};
use broker_api::ShardId;

use crate::broker_access::BrokerApi;
use crate::limits::time_slice::{CHECK_UNITS, TimeSlice};
use crate::worker::Worker;
use crate::worker::event_loop::BATCH_DELAY_MAX;
use crate::worker::scheduler::{Stage, TURN, TurnTimer};
use crate::worker_queue::{CONGESTED_BYTES, WorkerMessage};

/// Maximum number of inbox-draining rounds per pass. Draining an inbox can fill others.
const ROUNDS: usize = 8;

/// When a message from the worker queue is handled.
#[derive(Clone, Copy, Debug)]
enum Timing {
    /// At once, because it is short and independent of the waiting messages.
    Immediate,
    /// In a turn of this tenant, after the tenant's earlier messages.
    InTurn(TenantId),
    /// At once, but after the waiting messages of all tenants. It changes the leader of a shard.
    Barrier,
}

impl<R: BrokerApi> Worker<R> {
    /// Takes the messages from the worker queue, and leaves those of tenants for their turns.
    pub(super) fn receive(&mut self) {
        let mut incoming = std::mem::take(&mut self.incoming);
        self.table.receive(&mut incoming);

        for message in incoming.drain(..) {
            match self.timing(&message) {
                Timing::Immediate => self.handle_message(message),
                Timing::InTurn(tenant) => self.keep_for_turn(tenant, message),
                Timing::Barrier => {
                    self.handle_waiting_messages();
                    if ends_work_of_shard(&message) {
                        self.finish_jobs(message.shard());
                    }
                    self.handle_message(message);
                }
            }
        }
        self.incoming = incoming;
    }

    #[inline]
    fn timing(&self, message: &WorkerMessage<R::Completion>) -> Timing {
        let conn = match message {
            WorkerMessage::Deliver(conn, _)
            | WorkerMessage::Reply(conn, ..)
            | WorkerMessage::Notice(conn, _) => *conn,
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardOutput(_, conn, _) => *conn,

            WorkerMessage::Completion(completion) => {
                let (tenant, event) = R::event(completion);
                return event_timing(tenant, event);
            }
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardEvent(_, tenant, event) => {
                return event_timing(*tenant, Some(event));
            }
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardConnection(_, command) if command.changes_leader() => {
                return Timing::Barrier;
            }

            #[cfg(feature = "cluster")]
            WorkerMessage::ShardConnection(..) => return Timing::Immediate,
            WorkerMessage::Adopt(..)
            | WorkerMessage::Pace(_)
            | WorkerMessage::Evict(..)
            | WorkerMessage::Query(_)
            | WorkerMessage::Connected(_)
            | WorkerMessage::Disconnected(_)
            | WorkerMessage::Trace(..) => return Timing::Immediate,
        };

        // Putting output into an inbox takes no longer than keeping it. It must wait only if it
        // could overtake a message, or if the inboxes are full.
        if self.scheduler.has_messages() || self.table.should_drain() {
            Timing::InTurn(self.broker.tenant(conn))
        } else {
            Timing::Immediate
        }
    }

    /// Keeps a message for a turn of its tenant. If too many wait, the other workers stop reading
    /// the clients of that tenant.
    fn keep_for_turn(&mut self, tenant: TenantId, message: WorkerMessage<R::Completion>) {
        let work = self.scheduler.work(tenant);
        if work.is_behind() {
            let was_congested = work.backlog_bytes > CONGESTED_BYTES;
            work.backlog_bytes += message.bytes();
            if !was_congested && work.backlog_bytes > CONGESTED_BYTES {
                self.table.worker_queues.set_congested(self.table.worker, tenant, true);
            }
        }
        self.scheduler.push_message(tenant, message);
    }

    /// Handles the messages of all tenants without a time limit. It sets their jobs aside, which
    /// can take seconds.
    #[cold]
    fn handle_waiting_messages(&mut self) {
        for tenant in self.scheduler.tenants().clone() {
            while let Some(message) = self.scheduler.pop_message(tenant) {
                match job_of::<R>(&message) {
                    Some(id) => self.scheduler.work(tenant).jobs.push(id, message),
                    None => self.handle_between_turns(message),
                }
            }

            self.clear_backlog(tenant);
            if let Stage::Messages { remaining } = &mut self.scheduler.work(tenant).stage {
                *remaining = 0;
            }
        }
    }

    /// Handles the jobs of a shard whose kernel has stopped its deliveries, which makes them short.
    #[cold]
    fn finish_jobs(&mut self, shard: ShardId) {
        for tenant in self.scheduler.tenants().clone() {
            for message in self.scheduler.work(tenant).jobs.take_of(shard) {
                self.handle_between_turns(message);
            }
        }
    }

    fn handle_between_turns(&mut self, message: WorkerMessage<R::Completion>) {
        self.handle_message(message);
        if self.table.should_drain() {
            self.drain_all_inboxes();
        }
    }

    fn clear_backlog(&mut self, tenant: TenantId) {
        if std::mem::take(&mut self.scheduler.work(tenant).backlog_bytes) > CONGESTED_BYTES {
            self.table.worker_queues.set_congested(self.table.worker, tenant, false);
        }
    }

    /// Drains the inboxes of all tenants between two turns, because more output cannot wait.
    pub(super) fn drain_all_inboxes(&mut self) {
        debug_assert!(!self.turn.is_running(), "a turn drains only the inboxes of its tenant");
        for tenant in self.scheduler.tenants().clone() {
            let work = self.scheduler.work(tenant);
            self.table.with_inbox.append(&mut work.undrained);
            self.table.with_inbox.append(&mut work.inboxes);
        }
        self.drain_inboxes(None);
    }

    fn handle_message(&mut self, message: WorkerMessage<R::Completion>) {
        // In a cluster, the router takes its own messages and returns the others.
        #[cfg(feature = "cluster")]
        let Some(message) = self.on_shard_conn_message(message) else { return };
        match message {
            WorkerMessage::Deliver(conn, delivery) => self.table.deliver(conn, delivery),
            WorkerMessage::Reply(conn, token, reply) => self.table.reply(conn, token, *reply),
            WorkerMessage::Notice(conn, notice) => self.table.notice(conn, notice),
            WorkerMessage::Completion(completion) => {
                self.broker.complete(self.now, *completion, &mut self.table);
            }
            WorkerMessage::Adopt(stream, info, bridged) => self.adopt(stream, info, bridged),
            WorkerMessage::Pace(conn) => self.table.pace(conn),
            WorkerMessage::Evict(conn, limit) => self.evict(conn, limit),
            WorkerMessage::Query(query) => {
                let broker = &self.broker;
                self.table.answer_query(query, |conn| broker.tenant(conn));
            }
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardConnection(..)
            | WorkerMessage::ShardEvent(..)
            | WorkerMessage::ShardOutput(..) => {
                debug_assert!(false, "a single node has no shard connections")
            }
            WorkerMessage::Connected(_)
            | WorkerMessage::Disconnected(_)
            | WorkerMessage::Trace(..) => {
                debug_assert!(false, "this message goes only to local clients")
            }
        }
    }

    /// Gives each tenant that has work at most one turn, until it is time to poll again.
    pub(super) fn run_turns(&mut self) {
        self.sort_ready();
        self.sort_inboxes();
        if self.scheduler.tenants().is_empty() {
            return;
        }

        let mut started_at = Instant::now();
        let poll_at = started_at + TURN;
        for _ in 0..self.scheduler.tenants().len() {
            let Some((tenant, length)) = self.scheduler.begin_turn() else { continue };
            self.run_turn(tenant, started_at + length);

            let ended_at = Instant::now();
            self.scheduler.end_turn(tenant, ended_at - started_at);
            started_at = ended_at;
            if ended_at >= poll_at {
                break;
            }
        }
    }

    /// Moves the connections that have become ready to their tenants.
    fn sort_ready(&mut self) {
        while let Some(slot) = self.table.ready.pop_front() {
            let tenant = self.broker.tenant(self.id(slot));
            self.scheduler.work(tenant).connections.push_back(slot);
        }
    }

    /// Moves the connections that have got an inbox to their tenants.
    fn sort_inboxes(&mut self) {
        if self.table.with_inbox.is_empty() {
            return;
        }
        for slot in std::mem::take(&mut self.table.with_inbox) {
            let tenant = self.broker.tenant(self.id(slot));
            self.scheduler.work(tenant).inboxes.push(slot);
        }
    }

    /// Continues the pass of a tenant until it is complete or the time is up.
    pub(super) fn run_turn(&mut self, tenant: TenantId, ends_at: Instant) {
        debug_assert!(self.table.with_inbox.is_empty(), "all inboxes are with their tenants");
        self.turn = TurnTimer::new(ends_at);
        let work = self.scheduler.work(tenant);
        self.slice_length = TimeSlice::length(work.connections.len(), self.slice_max);
        std::mem::swap(&mut self.table.with_inbox, &mut work.inboxes);
        let mut stage = work.stage;

        // The tenant must not make more output before the inboxes that were due are drained.
        if !work.undrained.is_empty() {
            let undrained = std::mem::take(&mut work.undrained);
            self.drain_slots(undrained, None);
        } else if self.table.should_drain() {
            self.drain_inboxes(None);
        }

        while !self.turn.is_over() {
            stage = self.run_stage(tenant, stage);
            if stage == Stage::Idle {
                break;
            }
        }

        let work = self.scheduler.work(tenant);
        work.stage = stage;
        work.undrained = std::mem::take(&mut self.turn).undrained;
        self.sort_inboxes();
    }

    /// Does some work of a stage, and returns the stage with which the pass continues.
    fn run_stage(&mut self, tenant: TenantId, stage: Stage) -> Stage {
        match stage {
            Stage::Idle => {
                self.clear_backlog(tenant);
                let work = self.scheduler.work(tenant);
                work.pass_time = Duration::ZERO;
                let remaining = work.message_count();
                self.run_messages(tenant, remaining)
            }
            Stage::Messages { remaining } => self.run_messages(tenant, remaining),
            #[cfg(feature = "cluster")]
            Stage::Remote { time_left } => match self.run_remote(tenant, time_left) {
                Some(time_left) => Stage::Remote { time_left },
                None => self.connections_stage(tenant),
            },
            Stage::Connections { remaining } => self.run_connections(tenant, remaining),
            Stage::Jobs { time_left } => self.run_jobs(tenant, time_left),
            Stage::Inboxes { rounds_left } => self.run_inboxes(rounds_left),
        }
    }

    /// Handles the next messages of a tenant. Once its pass needs more than one turn, the jobs among
    /// them are set aside, so that its commits and connections do not wait for all of them.
    fn run_messages(&mut self, tenant: TenantId, count: usize) -> Stage {
        let work = self.scheduler.work(tenant);
        let sets_jobs_aside = !work.pass_time.is_zero() || !work.jobs.is_empty();

        for remaining in (1..=count).rev() {
            if self.turn.is_over() {
                return Stage::Messages { remaining };
            }
            let message = self.scheduler.pop_message(tenant).expect("the stage has counted it");
            if sets_jobs_aside && let Some(id) = job_of::<R>(&message) {
                self.scheduler.work(tenant).jobs.push(id, message);
                self.turn.count(1);
                continue;
            }

            self.turn.count(if message.is_output() { 1 } else { CHECK_UNITS });
            self.handle_message(message);
            if self.table.should_drain() {
                self.drain_inboxes(None);
            }
        }

        #[cfg(feature = "cluster")]
        if self.shard_conns.is_some() {
            return Stage::Remote { time_left: TURN };
        }
        self.connections_stage(tenant)
    }

    /// Returns the stage for the connections that are ready now. One that becomes ready again waits
    /// for the next pass.
    fn connections_stage(&mut self, tenant: TenantId) -> Stage {
        self.sort_ready();
        let remaining = self.scheduler.work(tenant).connections.len();
        self.slice_length = TimeSlice::length(remaining, self.slice_max);
        if remaining == 0 { self.jobs_stage(tenant) } else { Stage::Connections { remaining } }
    }

    /// Gives the next ready connections one time slice each, unless their tenant is congested.
    fn run_connections(&mut self, tenant: TenantId, mut remaining: usize) -> Stage {
        if self.table.is_congested(tenant) {
            return self.jobs_stage(tenant);
        }

        // The requests of many connections share one batch of writes. The loop ends the batch
        // after `BATCH_DELAY_MAX`, so that the first of them do not wait too long.
        self.broker.begin_batch();
        let mut batch_due = self.now.instant + BATCH_DELAY_MAX;
        while remaining > 0 {
            // Checked before each socket, because many sockets can fill the write queue in one turn.
            if self.broker.is_congested(tenant) {
                remaining = 0;
                break;
            }
            let started_at = Instant::now();
            if self.turn.is_over_at(started_at) {
                break;
            }

            remaining -= 1;
            let next = self.scheduler.work(tenant).connections.pop_front();
            let slot = next.expect("only this stage takes the connections that it has counted");
            if let Some(connection) = self.table.slab.get(slot) {
                connection.queued = false;
            }

            if started_at >= batch_due {
                self.broker.end_batch(&mut self.table);
                self.broker.begin_batch();
                batch_due = started_at + BATCH_DELAY_MAX;
            }
            self.process(slot, Some(started_at));
            if self.table.should_drain() {
                self.drain_inboxes(None);
            }
        }

        // End the batch now, so that the disk works while the inboxes are drained.
        self.broker.end_batch(&mut self.table);
        if remaining > 0 { Stage::Connections { remaining } } else { self.jobs_stage(tenant) }
    }

    /// Returns the stage for the jobs that are set aside. They get as much time as the rest of the
    /// pass, so that busy publishers cannot starve the queues and consumers of their tenant.
    fn jobs_stage(&mut self, tenant: TenantId) -> Stage {
        let work = self.scheduler.work(tenant);
        if work.jobs.is_empty() {
            Stage::Inboxes { rounds_left: ROUNDS }
        } else {
            Stage::Jobs { time_left: work.pass_time.max(TURN) }
        }
    }

    fn run_jobs(&mut self, tenant: TenantId, time_left: Duration) -> Stage {
        let ends_at = Instant::now() + time_left;
        while let Some(message) = self.scheduler.work(tenant).jobs.pop() {
            self.handle_message(message);
            if self.table.should_drain() {
                self.drain_inboxes(None);
            }

            let now = Instant::now();
            let is_turn_over = self.turn.is_over_at(now);
            if now >= ends_at {
                break;
            }
            if is_turn_over {
                return Stage::Jobs { time_left: ends_at - now };
            }
        }
        Stage::Inboxes { rounds_left: ROUNDS }
    }

    /// Drains the inboxes once, without reading the sockets.
    fn run_inboxes(&mut self, rounds_left: usize) -> Stage {
        if rounds_left == 0 || self.table.with_inbox.is_empty() {
            return Stage::Idle;
        }
        let slots = self.table.take_ready();
        self.drain_slots(slots, None);

        let is_complete = self.table.with_inbox.is_empty() && self.turn.undrained.is_empty();
        if is_complete { Stage::Idle } else { Stage::Inboxes { rounds_left: rounds_left - 1 } }
    }
}

/// Returns the timing of a broker event.
#[inline]
fn event_timing(tenant: TenantId, event: Option<&BrokerEvent>) -> Timing {
    if event.is_some_and(BrokerEvent::is_barrier) {
        Timing::Barrier
    } else {
        Timing::InTurn(tenant)
    }
}

/// Returns `true` if no earlier job of its shard may follow a barrier. During the first step of a
/// handover, the kernel still works as usual.
#[cfg_attr(not(feature = "cluster"), expect(unused_variables, reason = "there is no handover"))]
fn ends_work_of_shard<C>(barrier: &WorkerMessage<C>) -> bool {
    #[cfg(feature = "cluster")]
    if let WorkerMessage::ShardConnection(_, command) = barrier {
        return !command.begins_handover();
    }
    true
}

/// Returns the id of a message that is a job.
#[inline]
fn job_of<R: BrokerApi>(message: &WorkerMessage<R::Completion>) -> Option<JobId> {
    #[cfg(feature = "cluster")]
    if let WorkerMessage::ShardEvent(_, _, event) = message {
        return event.job();
    }
    let WorkerMessage::Completion(completion) = message else { return None };
    let (_, event) = R::event(completion);
    event?.job()
}

#[cfg(test)]
mod tests;
