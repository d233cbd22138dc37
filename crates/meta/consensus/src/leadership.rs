//! Epochs: the periods in which this node plans and proposes writes.
//!
//! A leader commits and applies an epoch entry before it offers an engine, so the engine has every
//! committed write. The epoch ends when a proposal fails, the vote changes or the leadership is
//! handed over. Nothing is rolled back: the user of the engine discards its state.
//!
//! A leader whose quorum has been silent for a lease is *stalled*. Its writes and confirmations wait,
//! and the epoch continues if the quorum answers again in time and within the same term (ADR 118).
//!
//! A lease is two election timeouts. A group is a batch of writes that becomes one log entry.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::raft::WriteOption;
use openraft::type_config::TypeConfigExt;
use openraft::{Instant, RaftMetrics, ReadPolicy};
use storage::Engine;
use storage::replica::{PlannedGroup, Proposer};
use tokio::sync::{mpsc, watch};

use crate::downtime;
use crate::local::{Local, lock};
use crate::raft_types::{LeaderId, LogId, Proposal, Runtime};
use crate::state_machine::Raft;
use crate::transport::{NodeId, Transport};

/// The interval at which a leader without a quorum checks whether one has answered it.
const QUORUM_POLL: Duration = Duration::from_millis(5);

/// The longest time for which the user of an epoch can delay a transfer of the leadership.
pub(crate) const HANDOVER_DELAY_MAX: Duration = Duration::from_secs(20);

/// One epoch of a leader.
#[derive(Clone)]
pub struct Leadership {
    epoch: u64,
    engine: Arc<dyn Engine>,
    confirmations: mpsc::UnboundedSender<Confirmation>,
    has_quorum: Arc<dyn Fn() -> bool + Send + Sync>,
    handover: watch::Sender<bool>,
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leadership").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl Leadership {
    /// Returns the number of the epoch, which is greater than that of all earlier epochs.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the engine of the epoch. Its writes fail after the epoch has ended.
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.engine.clone()
    }

    /// Confirms with a quorum that no other leader has committed anything before this call (Raft's
    /// ReadIndex). Concurrent calls share one round of heartbeats. `done` gets `false` if the epoch
    /// has ended, and must not block.
    pub fn confirm(&self, done: Box<dyn FnOnce(bool) + Send>) {
        // If the epoch has ended, the confirmation is dropped, which calls `done`.
        let _ = self.confirmations.send(Confirmation(Some(done)));
    }

    /// Returns `false` while no quorum has answered within the lease. Another node may lead then, so
    /// this one must not present itself as the leader. `true` does not replace [`Self::confirm`].
    pub fn has_quorum(&self) -> bool {
        (self.has_quorum)()
    }

    /// Returns a value that becomes `true` when the leadership is about to be transferred. The epoch
    /// then lasts until the receiver is dropped, but for at most 20 seconds.
    pub fn watch_handover(&self) -> watch::Receiver<bool> {
        self.handover.subscribe()
    }
}

/// A callback that gets `false` if it is dropped.
struct Confirmation(Option<Box<dyn FnOnce(bool) + Send>>);

impl Confirmation {
    fn complete(&mut self, is_confirmed: bool) {
        if let Some(done) = self.0.take() {
            done(is_confirmed);
        }
    }
}

impl Drop for Confirmation {
    fn drop(&mut self) {
        self.complete(false);
    }
}

/// The queue is bounded, because the engine has at most two groups in flight.
#[derive(Debug)]
struct QueuedProposer(mpsc::UnboundedSender<PlannedGroup>);

impl Proposer for QueuedProposer {
    fn propose(&self, group: PlannedGroup) {
        // If the epoch has ended, `Replica::resign` fails the writes.
        let _ = self.0.send(group);
    }
}

/// Ends an epoch when it is dropped, also if the shard stops.
struct EpochGuard<'a> {
    local: &'a Local,
    current: &'a watch::Sender<Option<Leadership>>,
}

impl Drop for EpochGuard<'_> {
    fn drop(&mut self) {
        *lock(&self.local.successors) = None;
        self.current.send_replace(None);
        self.local.replica.resign();
    }
}

/// Returns this node's leader id, if it leads and a quorum has answered within the lease.
pub(crate) fn leader_with_quorum<C: Runtime>(
    metrics: &RaftMetrics<C>,
    local: &Local,
) -> Option<LeaderId> {
    leader_within(metrics, local.timing.lease())
}

fn leader_within<C: Runtime>(metrics: &RaftMetrics<C>, lease: Duration) -> Option<LeaderId> {
    // A sole voter is its own quorum, but openraft records that only when another node answers.
    let has_quorum = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < lease)
        || metrics.membership_config.voter_ids().eq([metrics.id]);
    let is_leader = metrics.running_state.is_ok() && metrics.state.is_leader();
    (is_leader && has_quorum).then_some(metrics.vote.leader_id)
}

/// Starts an epoch whenever this node leads with a quorum. Returns when the Raft node has stopped.
pub(crate) async fn run<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    transport: &Arc<dyn Transport>,
    current: &watch::Sender<Option<Leadership>>,
) {
    let metrics = raft.metrics();
    let mut roles = raft.server_metrics();
    let mut epoch_has_just_ended = false;
    while metrics.borrow_watched().running_state.is_ok() {
        let starts_without_heartbeats = std::mem::take(&mut epoch_has_just_ended);
        if !roles.borrow_and_update().state.is_leader() {
            if roles.changed().await.is_err() {
                return;
            }
            continue;
        }

        if leader_with_quorum(&metrics.borrow_watched(), local).is_none() {
            // After an epoch, begin without heartbeats, so that the others can elect a leader.
            let is_running = seek_quorum(raft, local, starts_without_heartbeats).await;
            if !is_running {
                return;
            }
            continue;
        }

        // An incomplete leader only replicates. The others can then send it their records, or take
        // over as soon as they are in sync (ADR 168).
        if local.awaits_records() {
            C::sleep(local.timing.retry()).await;
            continue;
        }

        let epoch_entry = match raft.client_write(Proposal::Epoch).await {
            Ok(response) => response.log_id,
            Err(error) => {
                tracing::debug!(%error, "failed to start an epoch");
                // The inner error means that the Raft task has ended.
                if let Ok(Err(_)) = C::timeout(local.timing.retry(), roles.changed()).await {
                    return;
                }
                continue;
            }
        };

        // Ask the voters how much time has passed since the shard's last write. There is no result
        // if the leadership or the quorum is lost meanwhile.
        let is_leading =
            || leader_with_quorum(&metrics.borrow_watched(), local) == Some(epoch_entry.leader_id);
        let measuring = Box::pin(downtime::measure(raft, local, transport, is_leading));
        let Some(downtime_ms) = measuring.await else { continue };

        let reason = run_epoch(raft, local, current, epoch_entry, downtime_ms).await;
        tracing::warn!(epoch = epoch_entry.index, "stopped leading: {reason}");
        epoch_has_just_ended = true;
    }
}

/// Waits until this leader has a quorum or is no leader. Returns `false` if the Raft task is gone.
///
/// Meanwhile it alternates between periods with and without heartbeats. The quiet periods allow an
/// election, because a follower that still hears this leader votes for nobody else. `is_quiet` says
/// whether the first period is a quiet one.
async fn seek_quorum<C: Runtime>(raft: &Raft<C>, local: &Local, mut is_quiet: bool) -> bool {
    let metrics = raft.metrics();
    let mut roles = raft.server_metrics();
    let mut period_start = C::now();
    let is_running = loop {
        if !roles.borrow_and_update().state.is_leader()
            || metrics.borrow_watched().running_state.is_err()
            || leader_with_quorum(&metrics.borrow_watched(), local).is_some()
        {
            break true;
        }

        if period_start.elapsed() >= local.timing.stall() {
            is_quiet = !is_quiet;
            period_start = C::now();
        }
        raft.runtime_config().heartbeat(!is_quiet);
        // Detect a panic of the Raft task by its closed channel. The checks above miss it, because
        // the last values still show this node as the leader.
        if let Ok(Err(_)) = C::timeout(QUORUM_POLL, roles.changed()).await {
            break false;
        }
    };

    raft.runtime_config().heartbeat(true);
    is_running
}

/// Runs the epoch that begins at the applied `entry`: publishes the leadership in `current`, and
/// proposes its writes. `elapsed_ms` is the time since the shard's last group of writes. Returns
/// the reason for the end of the epoch.
async fn run_epoch<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    current: &watch::Sender<Option<Leadership>>,
    entry: LogId,
    elapsed_ms: i64,
) -> &'static str {
    let handover_notice = watch::Sender::new(false);
    let epoch = entry.index;
    let leader = entry.leader_id;
    let (proposer, groups) = mpsc::unbounded_channel();
    let engine = local.replica.lead(epoch, elapsed_ms, Arc::new(QueuedProposer(proposer)));
    let _guard = EpochGuard { local, current };

    // A request for a handover sends the id of the next leader through this channel.
    let (successor_sender, successor) = mpsc::channel(1);
    *lock(&local.successors) = Some(successor_sender);
    tracing::info!(term = leader.term.number, epoch, "this node is the leader");

    let metrics = raft.metrics();
    let lease = local.timing.lease();
    let has_quorum =
        Arc::new(move || leader_within(&metrics.borrow_watched(), lease) == Some(leader));
    // Through this channel, users of the leadership ask a quorum to confirm that it still holds.
    let (confirmations, confirmation_requests) = mpsc::unbounded_channel();
    let handover = handover_notice.clone();
    current.send_replace(Some(Leadership { epoch, engine, confirmations, has_quorum, handover }));

    tokio::select! {
        biased;
        reason = watch_quorum(raft, local, current, leader) => reason,
        () = hand_over(raft, successor, &handover_notice) => "it has handed the leadership over",
        () = propose(raft, local, groups, leader) => "a write was not accepted",
        () = confirm(raft, confirmation_requests, leader) => "no quorum has confirmed the leadership",
    }
}

/// Watches for stalls, the periods in which no quorum answers this leader, and wakes the watchers
/// of `current` when one begins or ends. Returns the reason when the epoch must end.
async fn watch_quorum<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    current: &watch::Sender<Option<Leadership>>,
    leader: LeaderId,
) -> &'static str {
    let metrics = raft.metrics();
    let mut roles = raft.server_metrics();
    let wake_watchers = || current.send_modify(|_| {});
    let mut stalled_since = None;
    loop {
        let is_current = {
            let roles = roles.borrow_and_update();
            roles.state.is_leader() && roles.vote.leader_id == leader
        };
        if !is_current {
            return "another node has started an election";
        }
        if metrics.borrow_watched().running_state.is_err() {
            return "the replica has stopped";
        }

        let has_quorum = leader_with_quorum(&metrics.borrow_watched(), local).is_some();
        if has_quorum && stalled_since.is_some() {
            stalled_since = None;
            tracing::info!("a quorum of the voters answers again");
            wake_watchers();
        } else if !has_quorum && stalled_since.is_none() {
            stalled_since = Some(C::now());
            tracing::warn!("no quorum of the voters answers; holding all requests");
            wake_watchers();
        }
        if stalled_since.is_some_and(|since| since.elapsed() >= local.timing.grace()) {
            return "no quorum of the voters answers";
        }

        let answered_at = metrics.borrow_watched().last_quorum_acked;
        let lease_age = if has_quorum { answered_at.map(|time| time.elapsed()) } else { None };
        let pause = until_quorum_check(local, lease_age);
        if let Ok(Err(_)) = C::timeout(pause, roles.changed()).await {
            return "the replica has stopped";
        }
    }
}

/// Returns the time until the lease ends, because no stall can begin earlier. Without a valid
/// lease, it returns the retry interval.
fn until_quorum_check(local: &Local, lease_age: Option<Duration>) -> Duration {
    let remaining_lease = lease_age.and_then(|age| local.timing.lease().checked_sub(age));
    remaining_lease.unwrap_or(local.timing.retry()).max(QUORUM_POLL)
}

/// Waits for a successor, lets the user of the epoch finish its work, and starts the transfer.
async fn hand_over<C: Runtime>(
    raft: &Raft<C>,
    mut successors: mpsc::Receiver<NodeId>,
    notice: &watch::Sender<bool>,
) {
    let Some(successor) = successors.recv().await else { return };
    notice.send_replace(true);
    if C::timeout(HANDOVER_DELAY_MAX, notice.closed()).await.is_err() {
        tracing::warn!(
            "transferring the leadership although the kernel has not finished its work within \
             {HANDOVER_DELAY_MAX:?}; clients see this as a failure of the leader"
        );
    }
    // The call fails only if the replica has stopped, which ends the epoch too.
    let _ = raft.trigger().transfer_leader(successor).await;
}

/// The result of a proposal.
enum Outcome {
    Applied,
    /// The group was not appended, because the leader is stalled.
    Refused,
    Failed,
}

/// Keeps the groups of writes in the order of their sequence numbers, although some are refused.
#[derive(Default)]
struct ProposalOrder {
    /// The groups that must be proposed again, by sequence number.
    refused: BTreeMap<u64, PlannedGroup>,
    /// The sequence number after the last proposed group.
    proposed_end: u64,
    /// The sequence number after the last applied group.
    applied_end: u64,
}

impl ProposalOrder {
    /// Records the outcome of a proposal. Returns `false` if the epoch must end.
    #[inline]
    fn record(&mut self, group: PlannedGroup, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Applied => self.applied_end = self.applied_end.max(group.sequence + 1),
            Outcome::Refused => drop(self.refused.insert(group.sequence, group)),
            Outcome::Failed => return false,
        }

        // If a later group has entered the log ahead of a refused one, every replica skips it, and
        // the order cannot be restored.
        self.refused.keys().next().is_none_or(|first_refused| *first_refused >= self.applied_end)
    }

    /// Returns `true` if there are refused groups, and no later group is in flight and could get
    /// ahead of them. They then form an unbroken run up to the last proposed group.
    #[inline]
    fn can_repeat_refused(&self) -> bool {
        let Some(&first_refused) = self.refused.keys().next() else { return false };
        first_refused + self.refused.len() as u64 == self.proposed_end
    }
}

/// Proposes groups of writes in order, and returns when the epoch must end because one has failed.
/// openraft refuses proposals during a stall. New groups then wait, and the refused ones are
/// proposed again once the quorum is back.
async fn propose<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    mut groups: mpsc::UnboundedReceiver<PlannedGroup>,
    leader: LeaderId,
) {
    let mut in_flight = FuturesUnordered::new();
    let mut order = ProposalOrder::default();
    loop {
        let next: Vec<PlannedGroup> = tokio::select! {
            biased;
            Some(result) = in_flight.next() => {
                let (group, outcome): (PlannedGroup, Outcome) = result;
                let can_continue = order.record(group, outcome);
                if !can_continue {
                    return;
                }
                continue;
            }
            () = await_quorum(raft, local), if order.can_repeat_refused() => {
                std::mem::take(&mut order.refused).into_values().collect()
            }
            group = groups.recv(), if order.refused.is_empty() => {
                let Some(group) = group else { return };
                order.proposed_end = group.sequence + 1;
                vec![group]
            }
            else => return,
        };

        // `Shard::pause_proposals` holds this lock, so this waits for the end of a pause.
        drop(local.proposals.lock().await);
        for group in next {
            let proposal = Proposal::Group(group.clone());
            let writing = raft.client_write_many([proposal], WriteOption::expect_leader(leader));
            let Ok(mut result) = writing.await else { return };
            in_flight.push(async move {
                let outcome = match result.next().await {
                    Some(Ok(Ok(written))) if written.log_id.leader_id == leader => Outcome::Applied,
                    Some(Ok(Err(ClientWriteError::ForwardToLeader(error))))
                        if error.reason == ForwardReason::LeaseExpired =>
                    {
                        Outcome::Refused
                    }
                    Some(_) | None => Outcome::Failed,
                };
                (group, outcome)
            });
        }
    }
}

async fn await_quorum<C: Runtime>(raft: &Raft<C>, local: &Local) {
    let metrics = raft.metrics();
    loop {
        // The metrics can be older than the refusal, so the first look is delayed too.
        C::sleep(QUORUM_POLL).await;
        if leader_with_quorum(&metrics.borrow_watched(), local).is_some() {
            return;
        }
    }
}

/// Confirms the leadership for all waiting callers at once, until a confirmation fails. During a
/// stall, the callers wait.
///
/// No caller has to wait for the read index to be applied: a write is acknowledged only after this
/// node has applied it, and the entries of earlier leaders precede the epoch entry.
async fn confirm<C: Runtime>(
    raft: &Raft<C>,
    mut waiting: mpsc::UnboundedReceiver<Confirmation>,
    leader: LeaderId,
) {
    let mut batch = Vec::new();
    while waiting.recv_many(&mut batch, usize::MAX).await > 0 {
        loop {
            match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                Ok(read) if *read.read_log_id().committed_leader_id() == leader => break,
                // openraft has waited for a lease.
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {}
                Ok(_) | Err(_) => return,
            }
        }
        batch.drain(..).for_each(|mut confirmation| confirmation.complete(true));
    }
}
