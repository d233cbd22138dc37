//! A node of the standby cluster: its rounds of copying, and its part in a promotion.
//!
//! A *point* is one entry of each shard, such that the shards are consistent. In each *round*, the
//! primary marks a point, and the node *stages* the entries up to it in files, stores the point and
//! applies the files.
//!
//! In a promotion, one node collects the votes of a majority, and *founds* the new cluster with its
//! copy. Every other node *joins* that cluster without data as soon as it sees it.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use consensus::Connection;
use futures_util::future::{join, join_all};
use tokio::sync::{Mutex, watch};
use wire::Wire;

use crate::copies::{Copies, Shortfall};
use crate::frame_file::FrameFile;
use crate::message::{
    ClusterInfo, Description, Marked, NodeStatus, Point, Promotion, Report, Request, Role,
    StoredPoint, decode, majority, refuse,
};
use crate::options::StandbyOptions;
use crate::peer::{Peer, describe_all, describe_each};

/// The time between the starts of two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The number of rounds for which a planned promotion waits until the primary has stopped.
const STOP_ROUNDS: u32 = 90;

/// The time between two checks of the settings, once the node follows without a fault.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

const STATE_FILE: &str = "state";
const NEW_STATE_FILE: &str = "state.new";

#[derive(Clone, Debug, Default, Wire)]
struct DurableState {
    /// The newest point that all shards have staged.
    stored: Option<StoredPoint>,
    /// The name of the node that this one has last allowed to found the new cluster.
    vote: Option<String>,
    /// The decision that this node founds the new cluster. Its replicas must not open again.
    promotion: Option<Promotion>,
}

/// The results of the recent work of a node.
#[derive(Clone, Debug, Default)]
struct Progress {
    /// The primary cluster according to the last point, which need not be stored.
    cluster: Option<ClusterInfo>,
    /// `true` if the last round has stored its point.
    is_current: bool,
    /// `true` once the settings have been checked against a current copy.
    is_checked: bool,
    /// `true` while the node works on a request for its promotion.
    is_candidate: bool,
    /// The records that were missing after the last round.
    shortfall: Shortfall,
    round_fault: Option<String>,
    /// See [`NodeStatus::disk_fault`].
    disk_fault: Option<String>,
    settings_fault: Option<String>,
}

/// The parts that a round or a promotion uses exclusively.
struct Follower {
    /// The connection to the leader of the primary's shard 0.
    leader: Option<Peer>,
    copies: Copies,
    /// `true` once the data directory is that of a node of the new cluster.
    is_promoted: bool,
}

/// One node of a standby cluster.
pub struct Standby {
    options: Arc<StandbyOptions>,
    state: watch::Sender<DurableState>,
    /// Locked while the state is written. Readers of the state do not wait for the disk.
    storing: std::sync::Mutex<()>,
    /// Locked while the node decides on a vote.
    voting: Mutex<()>,
    progress: watch::Sender<Progress>,
    follower: Mutex<Follower>,
}

impl fmt::Debug for Standby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Standby").field("name", &self.options.name).finish_non_exhaustive()
    }
}

impl Standby {
    /// Reads the state of the node.
    ///
    /// # Errors
    ///
    /// Fails if its file is unreadable.
    pub fn open(options: StandbyOptions) -> io::Result<Self> {
        let state = match options.files.exists(STATE_FILE)? {
            true => decode(&FrameFile::open(&*options.files, STATE_FILE)?.read()?)?,
            false => DurableState::default(),
        };
        let cluster = state.stored.as_ref().map(|stored| stored.point.cluster.clone());

        let options = Arc::new(options);
        let copies = Copies::new(options.clone());
        Ok(Self {
            options,
            state: watch::Sender::new(state),
            storing: std::sync::Mutex::default(),
            voting: Mutex::default(),
            progress: watch::Sender::new(Progress { cluster, ..Progress::default() }),
            follower: Mutex::new(Follower { leader: None, copies, is_promoted: false }),
        })
    }

    /// Closes the replicas.
    pub async fn close(&self) {
        self.follower.lock().await.copies.close();
    }

    fn state(&self) -> DurableState {
        self.state.borrow().clone()
    }

    fn progress(&self) -> Progress {
        self.progress.borrow().clone()
    }

    fn store(&self, change: impl FnOnce(&mut DurableState)) -> io::Result<()> {
        let _storing = self.storing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state();
        change(&mut state);

        let files = &*self.options.files;
        let mut file = FrameFile::create(files, NEW_STATE_FILE)?;
        file.write(&wire::encode(&state))?;
        file.sync()?;
        files.rename(NEW_STATE_FILE, STATE_FILE)?;
        self.state.send_replace(state);
        files.fsync_dir("")
    }

    fn status(&self) -> NodeStatus {
        // A candidate stores its decision before it ends, so in this order one of the two shows.
        let progress = self.progress();
        let Shortfall { is_incomplete, remaining_bytes, .. } = progress.shortfall;
        let DurableState { stored, promotion, .. } = self.state();
        NodeStatus {
            name: self.options.name.clone(),
            now_ms: self.options.network.unix_ms(),
            stored,
            is_current: progress.is_current && progress.is_checked && !is_incomplete,
            is_incomplete,
            remaining_bytes,
            fault: progress.settings_fault.or(progress.round_fault),
            disk_fault: progress.disk_fault,
            is_promoting: progress.is_candidate || promotion.is_some(),
            promotion,
        }
    }

    /// Answers the requests of a connection until it ends.
    pub async fn serve(&self, connection: Connection) {
        let mut peer = Peer::new(&self.options.network, connection);
        // The caller reports its failed requests.
        while self.answer(&mut peer).await.is_ok() {}
    }

    /// Receives and answers one request. An error ends the connection.
    async fn answer(&self, peer: &mut Peer) -> io::Result<()> {
        match peer.next_request().await? {
            Request::Describe { .. } => {
                let name = self.options.name.clone();
                let role = Role::Standby(self.status());
                peer.answer(Ok(Description { name, is_leader: false, has_entry: false, role }))
                    .await
            }
            Request::Check { is_forced } => peer.answer_after(self.check(is_forced)).await,
            Request::Vote { candidate } => peer.answer_after(self.vote(candidate)).await,
            Request::Promote { is_forced } => peer.answer_after(self.promote(is_forced)).await,
            Request::Settings => peer.answer(Ok(self.options.settings.clone())).await,
            Request::Mark(_)
            | Request::Retain { .. }
            | Request::Pause { .. }
            | Request::Resume
            | Request::Pull { .. }
            | Request::Snapshot { .. }
            | Request::Records { .. }
            | Request::Stop { .. } => peer.answer::<()>(refuse("both sites are standbys")).await,
        }
    }

    /// Returns the nodes of this cluster that answer.
    async fn describe_peers(&self) -> Vec<Description> {
        let peers = describe_each(&self.options.network, &self.options.standby_nodes).await;
        peers.into_iter().flatten().collect()
    }

    async fn describe_primary(&self) -> io::Result<Vec<(Description, Peer)>> {
        describe_all(&self.options.network, &self.options.primary, 0, 0).await
    }

    /// Follows the primary, until this node joins a new cluster or the caller ends the task.
    pub async fn follow(&self) {
        let copying = async {
            self.await_own_address().await;
            join(self.run_rounds(), self.run_checks()).await
        };
        let promotion = tokio::select! {
            biased;
            promotion = self.await_new_cluster() => promotion,
            _ = Box::pin(copying) => return,
        };

        while let Err(error) = self.join_cluster(&promotion).await {
            self.record_round(refuse(format!("failed to join the promoted cluster: {error}")));
            self.options.network.sleep(ROUND_INTERVAL).await;
        }
    }

    /// Waits until this node answers at the address of a peer. The primary would otherwise count it
    /// toward the majority, although no promotion finds its copy.
    async fn await_own_address(&self) {
        while !self.describe_peers().await.iter().any(|peer| peer.name == self.options.name) {
            self.record_round(refuse("this node is not in cluster.peers; add it on every node"));
            self.options.network.sleep(ROUND_INTERVAL).await;
        }
    }

    /// Runs the rounds until this node has decided to found the new cluster.
    async fn run_rounds(&self) {
        loop {
            let next_round = self.options.network.sleep(ROUND_INTERVAL);
            let mut follower = self.follower.lock().await;
            if self.state().promotion.is_some() {
                return;
            }
            let result = self.round(&mut follower).await;
            let shortfall = follower.copies.shortfall();
            let failure = result.as_ref().err();
            let disk_fault = failure.and_then(|failure| follower.copies.disk_fault(failure));
            self.progress.send_modify(|progress| {
                progress.shortfall = shortfall;
                progress.disk_fault = disk_fault;
            });
            self.record_round(result);

            // A promotion can take the lock between two rounds.
            drop(follower);
            next_round.await;
        }
    }

    fn record_round(&self, result: io::Result<Option<Point>>) {
        let is_current = matches!(result, Ok(Some(_)));
        let fault = result.err().map(|error| error.to_string()).or(self.progress().shortfall.fault);
        if fault != self.progress().round_fault {
            match &fault {
                Some(fault) => tracing::warn!("failed to follow the primary site: {fault}"),
                None => tracing::info!("following the primary site"),
            }
        }
        self.progress.send_modify(|progress| {
            progress.is_current = is_current;
            progress.round_fault = fault;
        });
    }

    /// Checks the settings regularly, from the first contact with the primary on. This is no part
    /// of the rounds, because a slow object store must not delay them.
    async fn run_checks(&self) {
        loop {
            let Progress { cluster, is_current, settings_fault, .. } = self.progress();
            let mut interval = ROUND_INTERVAL;
            if let Some(cluster) = cluster {
                let result = self.options.node.check(cluster).await;
                let fault = result.err().map(|error| error.to_string());
                match &fault {
                    Some(reason) if settings_fault.is_none() => {
                        tracing::error!("this node could not replace the primary site: {reason}");
                    }
                    None if is_current => interval = CHECK_INTERVAL,
                    Some(_) | None => {}
                }
                self.progress.send_modify(|progress| {
                    progress.is_checked |= is_current;
                    progress.settings_fault = fault;
                });
            }
            self.options.network.sleep(interval).await;
        }
    }

    /// Runs one round, and returns the point that it has stored. Returns `None` if a shard is still
    /// receiving a snapshot or applying the previous point. A later round then uses the entries.
    async fn round(&self, follower: &mut Follower) -> io::Result<Option<Point>> {
        let Follower { leader, copies, .. } = follower;
        if let Some(stored) = self.state().stored {
            copies.recover(&stored.point).await?;
        }

        let next = self.request_point(leader).await?;
        let point = next.point.clone();
        if !copies.stage(&point).await? {
            return Ok(None);
        }

        // The point is stored first, so that no replica is ever ahead of the stored point.
        let stored =
            copies.seal(&point).and_then(|()| self.store(|state| state.stored = Some(next)));
        if let Err(error) = stored {
            // Either point can be the stored one, so the next round recovers as after a crash.
            copies.close();
            return Err(error);
        }
        copies.start_apply(&point).await?;

        // A large backlog is applied during the next rounds.
        tokio::select! {
            biased;
            applied = copies.await_applied(&point) => applied?,
            () = self.options.network.sleep(ROUND_INTERVAL) => {}
        }
        Ok(Some(point))
    }

    /// Reports the progress of this node to the primary, and returns a point that is marked after
    /// this call has begun.
    async fn request_point(&self, connection: &mut Option<Peer>) -> io::Result<StoredPoint> {
        if connection.is_none() {
            let mut nodes = self.describe_primary().await?.into_iter();
            *connection = nodes.find(|(node, _)| node.is_leader).map(|(_, peer)| peer);
        }
        // Take the connection out and put it back on success, so that a failure closes it.
        let Some(mut leader) = connection.take() else {
            return refuse("no node in cluster.other_site leads a cluster");
        };

        let status = self.status();
        // The lag of a copy that may be unusable must not clear the primary's alarm.
        let is_usable = status.fault.is_none() && !status.is_incomplete;
        let report = Report {
            lag_ms: if is_usable { status.lag_ms() } else { None },
            name: status.name,
            node_count: u8::try_from(self.options.standby_nodes.len()).unwrap_or(u8::MAX),
            stored: status.stored.map(|stored| stored.point.positions).unwrap_or_default(),
        };
        let Marked { point, waited_ms } = leader.call(Request::Mark(report)).await?;
        if self.progress().cluster.is_some_and(|known| known.id != point.cluster.id) {
            return refuse(
                "the other site is a new cluster; promote the standby, or start a new copy with \
                 `robust-server standby init`",
            );
        }

        *connection = Some(leader);
        self.progress.send_modify(|progress| progress.cluster = Some(point.cluster.clone()));
        let complete_until_ms = self.options.network.unix_ms().min(status.now_ms + waited_ms);
        Ok(StoredPoint { point, complete_until_ms })
    }

    /// Fails unless this node could found the new cluster, or has already decided to.
    async fn check(&self, is_forced: bool) -> io::Result<()> {
        let mut follower = self.follower.lock().await;
        if self.state().promotion.is_none() {
            self.usable_point(&mut follower, is_forced).await?;
        }
        Ok(())
    }

    /// Returns the stored point once all shards have applied it, if the node could serve them.
    async fn usable_point(&self, follower: &mut Follower, is_forced: bool) -> io::Result<Point> {
        if follower.is_promoted {
            return refuse("this site has been promoted already");
        }
        let Some(StoredPoint { point, .. }) = self.state().stored else {
            return refuse("the first copy of the primary site is not complete");
        };
        follower.copies.recover(&point).await?;
        follower.copies.await_usable(&point).await?;

        match self.options.node.check(point.cluster.clone()).await {
            // The disaster can affect the object store too. The new cluster then claims it later.
            Err(error) if is_forced && error.kind() == io::ErrorKind::NotConnected => Ok(point),
            checked => checked.map(|()| point),
        }
    }

    /// Makes this node found the new cluster. After an interruption, a repeated call continues with
    /// the stored decision.
    async fn promote(&self, is_forced: bool) -> io::Result<NodeStatus> {
        let mut follower = self.follower.lock().await;
        let promotion = match self.state().promotion {
            Some(promotion) => promotion,
            None => {
                self.progress.send_modify(|progress| progress.is_candidate = true);
                let decision = self.decide(&mut follower, is_forced).await;
                self.progress.send_modify(|progress| progress.is_candidate = false);
                decision?
            }
        };

        // An earlier request can have completed the promotion while this one waited for the lock.
        // A request keeps running even if the operator's command is interrupted.
        if !follower.is_promoted {
            follower.copies.close();
            self.options.node.retain(promotion.cluster().shards.clone()).await?;
            self.options.node.found(promotion).await?;
            follower.is_promoted = true;
        }
        Ok(self.status())
    }

    /// Stores the final decision that this node founds the new cluster.
    async fn decide(&self, follower: &mut Follower, is_forced: bool) -> io::Result<Promotion> {
        let mut point = self.usable_point(follower, is_forced).await?;
        if !is_forced {
            point = self.stop_primary(follower).await?;
            follower.copies.await_usable(&point).await?;
        }
        let moved = self.options.node.moves(point.cluster.shards.clone()).await?;

        // The votes come last, because a node that fails with them blocks the other nodes.
        self.collect_votes().await?;
        tracing::warn!(is_forced, "promoting this site with the copy of this node");
        let promotion = Promotion { point, is_forced, moved };
        self.store(|state| state.promotion = Some(promotion.clone()))?;
        Ok(promotion)
    }

    /// Makes all nodes of the primary stop serving, and returns the point with their last writes.
    async fn stop_primary(&self, follower: &mut Follower) -> io::Result<Point> {
        let refusal = |reason: String| {
            let advice =
                "if the primary site is lost, make sure that it is stopped and use --force";
            io::Error::other(format!("{reason}; {advice}"))
        };

        // The primary is stopped only if this node follows it, and all its nodes answer.
        follower.leader = None;
        let point = self.round(follower).await.map_err(|error| refusal(error.to_string()))?;
        let Some(Point { cluster, .. }) = point else {
            return refuse("a shard is being copied again; wait for the state `following`");
        };
        let reachable: Vec<_> =
            self.describe_primary().await?.into_iter().map(|(node, _)| node.name).collect();
        if let Some(name) = cluster.nodes.iter().find(|name| !reachable.contains(name)) {
            return Err(refusal(format!("node \"{name}\" is down or not in cluster.other_site")));
        }

        for _ in 0..STOP_ROUNDS {
            let stopped = self.request_stop(&cluster.id).await;
            // A round that begins after all nodes have stopped copies their last writes.
            if let Ok(Some(point)) = self.round(follower).await
                && point.cluster.nodes.iter().all(|name| stopped.contains(name))
            {
                return Ok(point);
            }
            self.options.network.sleep(ROUND_INTERVAL).await;
        }
        refuse("the primary site is stopping, but has not sent its last writes; repeat the command")
    }

    /// Asks the nodes of the primary to stop serving, and returns the names of those that have.
    async fn request_stop(&self, cluster_id: &str) -> Vec<String> {
        let mut stops = Vec::new();
        for (_, mut node) in self.describe_primary().await.unwrap_or_default() {
            let stop = Request::Stop { cluster: cluster_id.to_owned() };
            stops.push(async move { node.call::<Option<String>>(stop).await.ok()? });
        }
        join_all(stops).await.into_iter().flatten().collect()
    }

    /// Fails unless a majority votes for this node, so that no second one founds a cluster.
    async fn collect_votes(&self) -> io::Result<()> {
        let StandbyOptions { name, network, standby_nodes, .. } = &*self.options;
        let mut calls = Vec::new();
        for address in standby_nodes {
            let vote = Request::Vote { candidate: name.clone() };
            calls.push(
                async move { Peer::connect(network, address).await?.call::<String>(vote).await },
            );
        }

        let mut voters = BTreeSet::new();
        let mut refusals = BTreeSet::new();
        for answer in join_all(calls).await {
            match answer {
                Ok(voter) => voters.insert(voter),
                Err(error) => refusals.insert(error.to_string()),
            };
        }
        if voters.len() < majority(standby_nodes.len()) {
            let reasons = Vec::from_iter(refusals).join("; ");
            return refuse(format!("no majority of cluster.peers has agreed: {reasons}"));
        }
        Ok(())
    }

    /// Allows a node to found the new cluster, and returns the name of this one.
    async fn vote(&self, candidate: String) -> io::Result<String> {
        // The lock keeps the earlier candidate from getting the vote again after it has been asked.
        let _voting = self.voting.lock().await;
        if let Some(earlier) = self.state().vote
            && earlier != candidate
            && !self.has_given_up(&earlier).await
        {
            return refuse(format!(
                "node \"{earlier}\" has begun a promotion; repeat the command while that node runs, \
                 or if it is lost for good, remove it from cluster.peers and restart the others"
            ));
        }

        self.store(|state| state.vote = Some(candidate))?;
        Ok(self.options.name.clone())
    }

    /// Returns `true` if a node is certain not to use the votes that it has received.
    async fn has_given_up(&self, candidate: &str) -> bool {
        let peers = self.describe_peers().await;
        match peers.iter().find(|peer| peer.name == candidate) {
            Some(peer) => matches!(&peer.role, Role::Standby(status) if !status.is_promoting),
            // If all peers answer with other names, the operator has removed that node.
            None => peers.len() == self.options.standby_nodes.len(),
        }
    }

    /// Waits until a peer serves in place of the cluster that this node copies.
    async fn await_new_cluster(&self) -> Promotion {
        loop {
            for peer in self.describe_peers().await {
                let copied = self.progress().cluster;
                if let Role::Primary(Some(promotion)) = peer.role
                    && copied.is_none_or(|copied| copied.id == promotion.cluster().id)
                {
                    return promotion;
                }
            }
            self.options.network.sleep(ROUND_INTERVAL).await;
        }
    }

    /// Gives up the copy of this node, which has another history than the new cluster.
    async fn join_cluster(&self, promotion: &Promotion) -> io::Result<()> {
        let mut follower = self.follower.lock().await;
        if follower.is_promoted {
            return Ok(());
        }

        // After a planned switch, later entries come only from the elections of the stopped cluster.
        let stored = self.state().stored;
        let is_ahead = stored.is_some_and(|own| own.point.indexes() > promotion.point.indexes());
        follower.copies.close();
        self.options.node.join(promotion.clone(), is_ahead && promotion.is_forced).await?;
        follower.is_promoted = true;
        Ok(())
    }
}
