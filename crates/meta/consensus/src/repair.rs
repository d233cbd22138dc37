//! Fetches the records that this replica has lost to damage (ADR 116), or lacks after a snapshot
//! (ADR 168), from the other replicas.
//!
//! Any replica can send them, because all have the same records at the same applied index. A sender
//! that lags sends the part of a range that it has applied. A receiver that lags waits until it has
//! applied what the sender has, so that it needs no record that the sender has deleted. That wait
//! also lets the entries go first on a slow link.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use storage::Damage;
use storage::replica::{Completeness, RecordFetch, RecordsRequest};

use crate::catch_up::Obstacle;
use crate::client::{Target, within};
use crate::history::History;
use crate::local::{Local, call, lock};
use crate::message::{Request, Response, decode};
use crate::network::CHUNK_TIMEOUT;
use crate::raft_types::{Membership, Runtime};
use crate::rollback;
use crate::state_machine::Raft;
use crate::transport::{Channel, Connection, NodeId, Transport};

/// The interval at which a replica checks whether it has applied an entry.
const APPLIED_POLL: Duration = Duration::from_millis(2);
/// The time after which a pass that has brought records starts again. Its list gets outdated, because
/// records are deleted or turn up in the object tier.
const PASS_TIME_MAX: Duration = Duration::from_secs(60);
/// The time of the first pass with each sender, which measures its speed.
const FIRST_PASS_TIME: Duration = Duration::from_secs(3);
/// A sender that costs less is preferred, unless another one is this many times as fast.
const SPEED_FACTOR: f64 = 2.0;
/// The longest time for one reply. It can have a batch of 263 MiB.
const REPLY_TIMEOUT_MAX: Duration = Duration::from_secs(480);
/// While a sender lags, only one in this many rounds counts towards the loss of a range.
const LAGGING_ROUNDS: u32 = 20;
/// A refill pauses for this multiple of each download, which leaves most of the link to the entries.
const REFILL_PAUSE_FACTOR: u32 = 2;
/// The pause after a refill that has brought nothing, in election timeouts.
const REFILL_RETRY_ROUNDS: u32 = 60;

/// Describes the damage of a replica, or the records that it fails to fetch, for the operator.
pub(crate) fn describe(local: &Local) -> Option<String> {
    let lost = if local.has_epoch() { lock(&local.lost_records).clone() } else { None };
    let Some(Damage { file, reason, .. }) = local.replica.damage().into_iter().next() else {
        let completeness = local.replica.completeness();
        if let (Completeness::Lost(_), Some(lost)) = (completeness, lost) {
            return Some(format!("the replica lacks records since a snapshot, and {lost}"));
        }
        return lock(&local.catch_up).describe(completeness);
    };

    if let Some(lost) = lost {
        return Some(format!("{file} is damaged ({reason}), and {lost}"));
    }
    Some(format!(
        "{file} is damaged ({reason}), and the replica repairs it with records from the others; if \
         this lasts, start the nodes that are offline and free disk space, but keep every data \
         directory, because each can have the last copy of some records"
    ))
}

/// Asks the other replicas in turn whenever records are missing. It never returns.
pub(crate) async fn run<C: Runtime>(raft: &Raft<C>, local: &Local, transport: &Arc<dyn Transport>) {
    let mut fetcher =
        Fetcher { local, reply_timeout: CHUNK_TIMEOUT, earlier_applied: None, lagging_rounds: 0 };
    let mut refill_pause_rounds = 0;
    loop {
        let _ = C::timeout(local.timing.election_timeout, local.has_installed.notified()).await;
        let metrics = raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let senders = senders(local, transport, membership, metrics.current_leader);
        if let Err(obstacle) = fetcher.run_round::<C>(membership, &senders).await {
            tracing::debug!("failed to fetch records: {obstacle}");
            lock(&local.catch_up).obstacle = Some(obstacle);
        }

        if refill_pause_rounds > 0 {
            refill_pause_rounds -= 1;
        } else if let Err(error) = refill::<C>(local).await {
            tracing::warn!(%error, "failed to refill the disk from the object tier");
            refill_pause_rounds = REFILL_RETRY_ROUNDS;
        }
    }
}

/// Orders the other replicas by their cost: traffic between zones is charged, and the leader has the
/// most work.
fn senders(
    local: &Local,
    transport: &Arc<dyn Transport>,
    membership: &Membership,
    leader: Option<NodeId>,
) -> Vec<Target> {
    let own_zone = membership.get_node(&local.id).map(|member| &member.zone);
    let others = membership.nodes().filter(|(id, _)| **id != local.id);
    let mut senders: Vec<_> =
        others.map(|(id, it)| Target::new(local, transport, *id, it)).collect();
    senders
        .sort_by_key(|sender| (Some(&sender.member.zone) != own_zone, Some(sender.id) == leader));
    senders
}

/// Returns the index of the next sender: the first whose speed is unknown, or else the first that is
/// not slow. `speeds` are in bytes per second.
fn choose(senders: &[NodeId], speeds: &BTreeMap<NodeId, f64>) -> Option<usize> {
    let best = senders.iter().filter_map(|id| speeds.get(id).copied()).fold(0.0, f64::max);
    let unknown = senders.iter().position(|id| !speeds.contains_key(id));
    unknown.or_else(|| senders.iter().position(|id| speeds[id] * SPEED_FACTOR >= best))
}

/// The end of a pass over the missing ranges.
enum PassEnd {
    /// The sender has answered for all of them, and had then applied this index.
    Answered(Option<u64>),
    /// The list must be made again. The sender has sent this many bytes per second.
    Outdated(f64),
}

/// The state between two rounds of requests to all other replicas.
struct Fetcher<'a> {
    local: &'a Local,
    /// It grows after each timeout, because the size of a reply is not known in advance.
    reply_timeout: Duration,
    /// The index that this replica had applied at the start of the previous round.
    earlier_applied: Option<u64>,
    lagging_rounds: u32,
}

impl Fetcher<'_> {
    /// Asks each sender for the records that are still missing. It fails only if this replica
    /// cannot take them, because the other senders would then be asked in vain.
    async fn run_round<C: Runtime>(
        &mut self,
        membership: &Membership,
        senders: &[Target],
    ) -> Result<(), Obstacle> {
        let local = self.local;
        let earlier_applied = std::mem::replace(&mut self.earlier_applied, applied_index(local));
        let mut answering = vec![local.id];
        let mut is_any_lagging = false;

        let mut unasked: Vec<_> = senders.iter().map(|sender| sender.id).collect();
        let mut speeds = BTreeMap::new();
        while let Some(index) = choose(&unasked, &speeds) {
            let sender = senders.iter().find(|it| it.id == unasked[index]).expect("it is listed");
            let missing =
                call(|done| local.replica.missing_records(done)).await.map_err(storage)?;
            if missing.ranges().is_empty() {
                return Ok(());
            }

            let time =
                if speeds.contains_key(&sender.id) { PASS_TIME_MAX } else { FIRST_PASS_TIME };
            let passed = self.run_pass::<C>(sender, missing, time).await;
            call(|done| local.replica.commit_records(done)).await.map_err(storage)?;
            match passed {
                Ok(PassEnd::Outdated(speed)) => {
                    speeds.insert(sender.id, speed);
                    continue;
                }
                Ok(PassEnd::Answered(applied)) => {
                    answering.push(sender.id);
                    is_any_lagging |= applied < earlier_applied;
                }
                Err(obstacle @ Obstacle::Sender(..)) => {
                    tracing::debug!("failed to fetch records: {obstacle}");
                    lock(&local.catch_up).obstacle = Some(obstacle);
                }
                Err(obstacle @ (Obstacle::BehindLog | Obstacle::Storage(_))) => {
                    return Err(obstacle);
                }
            }
            unasked.remove(index);
        }

        // Every committed record is on a majority, so a smaller group proves nothing. A sender that
        // lags can have the records in entries that it has not applied yet.
        let voters = membership.voter_ids().count();
        let has_quorum =
            membership.voter_ids().filter(|id| answering.contains(id)).count() * 2 > voters;
        self.lagging_rounds = if is_any_lagging { self.lagging_rounds + 1 } else { 0 };
        if has_quorum && self.lagging_rounds.is_multiple_of(LAGGING_ROUNDS) {
            local.replica.end_fetch_round();
        }
        Ok(())
    }

    /// Fetches as many of the missing records as one replica can read within about `time`.
    async fn run_pass<C: Runtime>(
        &mut self,
        target: &Target,
        mut missing: RecordFetch,
        time: Duration,
    ) -> Result<PassEnd, Obstacle> {
        let local = self.local;
        let failed =
            |error: io::Error| Obstacle::Sender(target.member.name.clone(), error.to_string());
        let mut connection = connect::<C>(local, target).await.map_err(failed)?;

        let began = C::now();
        let mut bytes = 0;
        let mut requested_at = C::now();
        send::<C>(&mut connection, missing.request()).await.map_err(failed)?;
        loop {
            let records = self.receive::<C>(&mut connection).await.map_err(failed)?;
            missing.advance(&records, requested_at.elapsed()).map_err(failed)?;
            let applied = records.applied.map(|id| id.index);
            await_applied::<C>(local, applied).await?;

            // The sender reads the next records while these are written.
            requested_at = C::now();
            send::<C>(&mut connection, missing.request()).await.map_err(failed)?;
            if !records.chunks.is_empty() {
                bytes += records.chunks.iter().map(bytes::Bytes::len).sum::<usize>();
                call(|done| local.replica.import_records(records, done)).await.map_err(storage)?;
                lock(&local.catch_up).obstacle = None;
            }

            if missing.ranges().is_empty() {
                self.reply_timeout = CHUNK_TIMEOUT;
                return Ok(PassEnd::Answered(applied));
            }
            if bytes > 0 && began.elapsed() >= time {
                return Ok(PassEnd::Outdated(bytes as f64 / began.elapsed().as_secs_f64()));
            }
        }
    }

    async fn receive<C: Runtime>(
        &mut self,
        connection: &mut Connection,
    ) -> io::Result<storage::replica::RecordsReply> {
        let Ok(frame) = C::timeout(self.reply_timeout, connection.receiver.receive()).await else {
            self.reply_timeout = REPLY_TIMEOUT_MAX.min(self.reply_timeout * 2);
            return Err(io::ErrorKind::TimedOut.into());
        };
        let response = decode(&frame?)?;
        let Response::Records(records) = response else { return Err(response.unexpected()) };
        Ok(records)
    }
}

fn storage(error: io::Error) -> Obstacle {
    Obstacle::Storage(error.to_string())
}

/// Connects to a replica, if both have applied the same entries. Raft does not ensure that for a
/// replica that waits for a snapshot, which has not compared its entries with the leader's.
async fn connect<C: Runtime>(local: &Local, target: &Target) -> io::Result<Connection> {
    let (history, _) = rollback::ask_history::<C>(local, target).await?;
    if History::of(&*local.replica).diverges_from(&history) {
        return Err(io::Error::other("the replica has applied other entries"));
    }
    target.connect::<C>(Channel::Snapshot).await
}

/// Sends a request, if there is one.
async fn send<C: Runtime>(
    connection: &mut Connection,
    request: Option<RecordsRequest>,
) -> io::Result<()> {
    let Some(request) = request else { return Ok(()) };
    let frame = wire::encode(&Request::Records(request));
    within::<C, _>(CHUNK_TIMEOUT, connection.sender.send(frame)).await
}

/// Downloads a part of the records that belong on the disk and are only in the object tier.
async fn refill<C: Runtime>(local: &Local) -> io::Result<()> {
    let mut absent = call(|done| local.replica.records_to_refill(done)).await?;
    if absent.ranges().is_empty() {
        return Ok(());
    }

    let mut has_fetched = false;
    // A repair or a new snapshot must not wait for the end of the pass.
    while local.replica.completeness() == Completeness::Complete
        && local.replica.damage().is_empty()
        && let Some(request) = absent.request()
    {
        let requested_at = C::now();
        let records = call(|done| local.replica.export_records(request, done)).await?;
        let took = requested_at.elapsed();
        // Each download waits for the store, whose latency says nothing about the link.
        absent.advance(&records, took / 8)?;

        has_fetched |= !records.chunks.is_empty();
        call(|done| local.replica.import_records(records, done)).await?;
        C::sleep(took * REFILL_PAUSE_FACTOR).await;
    }

    call(|done| local.replica.commit_records(done)).await?;
    if absent.ranges().is_empty() && !has_fetched {
        return Err(io::Error::other("the objects are unreadable"));
    }
    Ok(())
}

/// Answers [`Request::Records`].
pub(crate) async fn answer(local: &Local, request: RecordsRequest) -> io::Result<Response> {
    call(|done| local.replica.export_records(request, done)).await.map(Response::Records)
}

fn applied_index(local: &Local) -> Option<u64> {
    local.replica.state().applied.map(|applied| applied.index)
}

/// Waits until this replica has applied an index, for as long as it applies any entries.
async fn await_applied<C: Runtime>(local: &Local, index: Option<u64>) -> Result<(), Obstacle> {
    let mut applied = applied_index(local);
    let mut advanced_at = C::now();
    while applied < index {
        if advanced_at.elapsed() >= local.timing.stall() {
            return Err(Obstacle::BehindLog);
        }
        C::sleep(APPLIED_POLL).await;
        if std::mem::replace(&mut applied, applied_index(local)) != applied {
            advanced_at = C::now();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sender_is_measured_and_the_cheapest_is_chosen_unless_it_is_slow() {
        let chosen = |speeds: &[f64]| choose(&[1, 2], &(1..).zip(speeds.iter().copied()).collect());
        assert_eq!([chosen(&[]), chosen(&[9.0])], [Some(0), Some(1)]);
        assert_eq!([chosen(&[9.0, 15.0]), chosen(&[9.0, 20.0])], [Some(0), Some(1)]);
        assert_eq!(choose(&[], &BTreeMap::new()), None);
    }
}
