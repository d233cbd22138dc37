//! A node of the standby cluster, and the rounds and the promotion that the first node coordinates.
//!
//! A *point* is one entry of each shard, such that the shards are consistent. In each *round*, the
//! primary marks a point, the standby nodes *stage* the entries up to it in files, the coordinator
//! stores the point, and the nodes apply the files. A node's *share* is the shards that it holds.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use consensus::{BoxFuture, Connection};
use futures_util::future::join_all;
use storage::replica::Replica;
use storage_journal::vfs::Vfs;
use tokio::sync::{Mutex, watch};
use wire::Wire;

use crate::frame_file::FrameFile;
use crate::message::{
    Description, MovedLogs, Point, Positions, Promotion, Request, Status, decode, refuse,
};
use crate::peer::{Network, Peer, describe_all};
use crate::shard_copy::ShardCopy;

/// The time between the starts of two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The number of rounds for which a planned promotion waits until the primary has stopped.
const STOP_ROUNDS: u32 = 90;

/// The number of rounds between two checks that the cluster could serve its shards.
const CHECK_ROUNDS: u64 = 60;

const STATE_FILE: &str = "state";
const NEW_STATE_FILE: &str = "state.new";

/// The storage of a standby node.
pub trait StandbyNode: Send + Sync + fmt::Debug {
    /// Opens the replica of a shard, and creates it if it does not exist.
    fn open(&self, shard: u16) -> BoxFuture<'static, io::Result<Arc<dyn Replica>>>;

    /// Deletes the replicas of all other data shards. They are closed.
    fn retain(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>>;

    /// Fails if the settings of the node do not suffice to serve these open replicas.
    fn check(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>>;

    /// Returns the moves that the homes in these open replicas have completed.
    fn moves(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<MovedLogs>>;

    /// Prepares the closed replicas for a new cluster, and makes the node start as a part of it. The
    /// call is repeated after an interruption.
    fn detach(&self, promotion: Promotion, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>>;
}

/// The parts of a [`Standby`].
#[derive(Debug)]
pub struct StandbyOptions {
    /// The name of this node.
    pub name: String,
    /// The addresses of the nodes of this cluster, among which the shards are divided. There is at
    /// least one, and the first is the coordinator.
    pub standby_nodes: Vec<String>,
    /// The addresses of the nodes of the primary cluster.
    pub primary: Vec<String>,
    /// The directory for the state and the staged entries.
    pub files: Arc<dyn Vfs>,
    /// The replicas.
    pub node: Arc<dyn StandbyNode>,
    /// The connections and the clock.
    pub network: Arc<dyn Network>,
}

/// The durable state of a node. Only the coordinator has a point.
#[derive(Clone, Debug, Default, Wire)]
struct State {
    /// The newest point that all shards have staged, and the time at which it was requested.
    point: Option<(Point, i64)>,
    promotion: Option<Promotion>,
    /// `true` once the replicas have reached the point of the promotion. They must not open again.
    is_detaching: bool,
}

/// The connections that the coordinator keeps between its rounds.
#[derive(Default)]
struct Connections {
    leader: Option<Peer>,
    standby_nodes: Vec<Peer>,
    /// `true` once a promotion has detached all nodes, which removes their state files.
    are_detached: bool,
}

type Copies = BTreeMap<u16, ShardCopy>;

/// One node of a standby cluster.
pub struct Standby {
    options: StandbyOptions,
    state: watch::Sender<State>,
    fault: watch::Sender<Option<String>>,
    copies: Mutex<Copies>,
    /// Locked during a round and during a promotion.
    connections: Mutex<Connections>,
}

impl fmt::Debug for Standby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Standby").field("name", &self.options.name).finish_non_exhaustive()
    }
}

fn in_shard(shard: u16) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("shard {shard}: {error}"))
}

fn shards_of(positions: &Positions) -> Vec<u16> {
    positions.iter().map(|(shard, _)| *shard).collect()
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
            false => State::default(),
        };
        Ok(Self {
            options,
            state: watch::Sender::new(state),
            fault: watch::Sender::default(),
            copies: Mutex::default(),
            connections: Mutex::default(),
        })
    }

    fn state(&self) -> State {
        self.state.borrow().clone()
    }

    fn store(&self, state: State) -> io::Result<()> {
        let files = &*self.options.files;
        let mut file = FrameFile::create(files, NEW_STATE_FILE)?;
        file.write(&wire::encode(&state))?;
        file.sync()?;
        files.rename(NEW_STATE_FILE, STATE_FILE)?;
        self.state.send_replace(state);
        files.fsync_dir("")
    }

    fn status(&self) -> Status {
        let State { point, promotion, .. } = self.state();
        Status {
            now_ms: self.options.network.unix_ms(),
            complete_until_ms: point.map(|(_, time_ms)| time_ms),
            fault: self.fault.borrow().clone(),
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
                let replaced = self.state().promotion.map(|promotion| promotion.cluster.id);
                peer.answer(Ok(Description { name, replaced, ..Description::default() })).await
            }
            Request::Stage { stored, next } => peer.answer_after(self.stage(stored, next)).await,
            Request::Apply(positions) => peer.answer_after(self.apply(&positions)).await,
            Request::Check(positions) => peer.answer_after(self.check(&positions)).await,
            Request::ListMoves(positions) => {
                peer.answer_after(self.options.node.moves(shards_of(&positions))).await
            }
            Request::Detach(promotion, positions) => {
                peer.answer_after(self.detach(promotion, positions)).await
            }
            Request::Status => peer.answer(Ok(self.status())).await,
            Request::Promote { is_forced } => peer.answer_after(self.promote(is_forced)).await,
            Request::Mark { .. }
            | Request::Retain { .. }
            | Request::Pause { .. }
            | Request::Resume
            | Request::Pull { .. }
            | Request::Stop { .. } => peer.answer::<()>(refuse("both sites are standbys")).await,
        }
    }

    async fn open_copies(&self, copies: &mut Copies, positions: &Positions) -> io::Result<()> {
        if self.state().is_detaching {
            return refuse("the node is being promoted");
        }
        // Its replica of shard 0 would stay in the data directory, and keep it out of the new cluster.
        if self.state().point.is_some() && !shards_of(positions).contains(&0) {
            let name = &self.options.name;
            return refuse(format!("node \"{name}\" must remain the first in cluster.peers"));
        }

        for &(shard, _) in positions {
            if let Entry::Vacant(entry) = copies.entry(shard) {
                let replica = self.options.node.open(shard).await.map_err(in_shard(shard))?;
                entry.insert(ShardCopy::new(shard, replica, self.options.files.clone()));
            }
        }
        Ok(())
    }

    /// Pulls each shard's entries up to its position in `next`, without applying them. `stored`
    /// has the positions of the previous point. Returns `false` if a shard cannot stop at `next`,
    /// because it has received a later snapshot instead.
    async fn stage(&self, stored: Positions, next: Positions) -> io::Result<bool> {
        let StandbyOptions { network, primary, .. } = &self.options;
        let mut copies = self.copies.lock().await;
        self.open_copies(&mut copies, &next).await?;

        let stored = BTreeMap::from_iter(stored);
        let next = BTreeMap::from_iter(next);
        let mut pulls = Vec::new();
        for (&shard, copy) in copies.iter_mut() {
            // Skip a shard that the next point does not have. `apply` deletes its copy later.
            let Some(&next) = next.get(&shard) else { continue };
            let stored = stored.get(&shard);
            pulls.push(async move {
                // Apply the stored point first, because the previous round can have been
                // interrupted, and staging replaces its file.
                if let Some(stored) = stored
                    && let Err(error) = copy.apply(*stored).await
                {
                    tracing::warn!(shard, %error, "a shard lacks the stored point; copying it");
                }
                copy.stage(network, primary, next).await.map_err(in_shard(shard))
            });
        }

        let mut all_reached_next = true;
        for has_reached_next in join_all(pulls).await {
            all_reached_next &= has_reached_next?;
        }
        Ok(all_reached_next)
    }

    async fn apply_staged(&self, copies: &mut Copies, positions: &Positions) -> io::Result<()> {
        self.open_copies(copies, positions).await?;
        let mut applies = Vec::new();
        for (&shard, copy) in copies.iter_mut() {
            if let Some(&(_, target)) = positions.iter().find(|(own, _)| *own == shard) {
                applies.push(async move { copy.apply(target).await.map_err(in_shard(shard)) });
            }
        }
        join_all(applies).await.into_iter().collect()
    }

    /// Deletes nothing: after a change of the cluster's nodes, this one can have the only copy of
    /// other shards.
    async fn check(&self, positions: &Positions) -> io::Result<()> {
        let mut copies = self.copies.lock().await;
        self.apply_staged(&mut copies, positions).await?;
        self.options.node.check(shards_of(positions)).await
    }

    async fn apply(&self, positions: &Positions) -> io::Result<()> {
        let mut copies = self.copies.lock().await;
        self.apply_staged(&mut copies, positions).await?;
        let shards = shards_of(positions);
        for (_, removed) in copies.extract_if(.., |shard, _| !shards.contains(shard)) {
            removed.replica.close();
        }
        self.options.node.retain(shards).await
    }

    async fn detach(&self, promotion: Promotion, positions: Positions) -> io::Result<()> {
        if !self.state().is_detaching {
            self.apply(&positions).await?;
            self.store(State { is_detaching: true, ..self.state() })?;
        }
        self.close().await;
        self.options.node.detach(promotion, shards_of(&positions)).await
    }

    /// Closes the replicas.
    pub async fn close(&self) {
        let copies = std::mem::take(&mut *self.copies.lock().await);
        copies.into_values().for_each(|copy| copy.replica.close());
    }

    /// Returns `true` if this is the first node of the cluster. It waits until that node answers.
    async fn is_coordinator(&self) -> bool {
        let StandbyOptions { network, standby_nodes, name, .. } = &self.options;
        loop {
            match describe_all(network, &standby_nodes[..1], 0, 0).await {
                Ok(first) => return first.iter().any(|(node, _)| node.name == *name),
                Err(error) => self.set_fault(Some(error)),
            }
            network.sleep(ROUND_INTERVAL).await;
        }
    }

    /// Runs the rounds if this node is the coordinator, until a promotion begins.
    pub async fn follow(&self) {
        if !self.is_coordinator().await {
            return;
        }

        for round_number in 0..u64::MAX {
            let next_round = self.options.network.sleep(ROUND_INTERVAL);
            let mut connections = self.connections.lock().await;
            if self.state().promotion.is_some() {
                return;
            }

            // Check regularly that the nodes could serve their shards. After a fault, check in each
            // round, because a round without the check would clear a fault that still exists.
            let must_check =
                round_number.is_multiple_of(CHECK_ROUNDS) || self.fault.borrow().is_some();
            let fault = match self.round(&mut connections).await {
                Ok(point) if must_check => {
                    self.check_standby_nodes(&mut connections, &point).await.err()
                }
                Ok(_) => None,
                Err(error) => Some(error),
            };
            self.set_fault(fault);

            // A promotion can take the lock between two rounds.
            drop(connections);
            next_round.await;
        }
    }

    fn set_fault(&self, error: Option<io::Error>) {
        let fault = error.map(|error| error.to_string());
        if self.fault.send_replace(fault.clone()) != fault {
            match fault {
                Some(fault) => tracing::warn!("failed to follow the primary site: {fault}"),
                None => tracing::info!("following the primary site"),
            }
        }
    }

    /// Returns the positions of the shards that one node of this cluster holds.
    fn positions_on_node(&self, positions: &Positions, node: usize) -> Positions {
        let count = self.options.standby_nodes.len();
        positions.iter().copied().filter(|(shard, _)| usize::from(*shard) % count == node).collect()
    }

    /// Calls all nodes of this cluster at the same time. `request` gets the number of each.
    async fn call_standby_nodes<T: Wire>(
        &self,
        connections: &mut Connections,
        request: impl Fn(usize) -> Request,
    ) -> io::Result<Vec<T>> {
        let mut nodes = std::mem::take(&mut connections.standby_nodes);
        for address in &self.options.standby_nodes[nodes.len()..] {
            nodes.push(Peer::connect(&self.options.network, address).await?);
        }
        let calls: Vec<_> =
            (0..).zip(&mut nodes).map(|(at, node)| node.call(request(at))).collect();
        let answers = join_all(calls).await.into_iter().collect::<io::Result<_>>()?;
        connections.standby_nodes = nodes;
        Ok(answers)
    }

    /// Fails unless every node has its shards at a point, and could serve them.
    async fn check_standby_nodes(
        &self,
        connections: &mut Connections,
        point: &Point,
    ) -> io::Result<()> {
        let check = |node| Request::Check(self.positions_on_node(&point.positions, node));
        self.call_standby_nodes::<()>(connections, check).await.map(drop)
    }

    async fn describe_primary(&self) -> io::Result<Vec<(Description, Peer)>> {
        describe_all(&self.options.network, &self.options.primary, 0, 0).await
    }

    /// Runs one round of copying. The primary marks a point, which is a consistent position of all
    /// shards. The standby nodes fetch the entries up to it and apply them. Returns the point.
    async fn round(&self, connections: &mut Connections) -> io::Result<Point> {
        if connections.leader.is_none() {
            let mut nodes = self.describe_primary().await?.into_iter();
            connections.leader = nodes.find(|(node, _)| node.is_leader).map(|(_, peer)| peer);
        }
        // Take the connection out and put it back on success, so that a failure closes it.
        let Some(mut leader) = connections.leader.take() else {
            return refuse("no node in cluster.other_site leads a cluster");
        };

        let (stored_point, stored_point_ms) = self.state().point.unzip();
        let stored_positions =
            stored_point.as_ref().map(|point| point.positions.clone()).unwrap_or_default();
        let now_ms = self.options.network.unix_ms();
        // Leave the lag unreported while the rounds fail. This cluster may then lack a shard, and
        // a small lag would wrongly clear the primary's alarm.
        let has_fault = self.fault.borrow().is_some();
        let lag_ms =
            if has_fault { None } else { stored_point_ms.map(|point_ms| now_ms - point_ms) };

        let point: Point =
            leader.call(Request::Mark { stored: stored_positions.clone(), lag_ms }).await?;
        if stored_point.is_some_and(|stored_point| stored_point.cluster.id != point.cluster.id) {
            return refuse(
                "the other site is a new cluster; promote the standby, or start a new copy with \
                 `robust-server standby init`",
            );
        }
        connections.leader = Some(leader);

        // Each standby node has a share of the shards. It first stages their entries, which means
        // that it fetches them without applying them.
        let new_positions_of = |node| self.positions_on_node(&point.positions, node);
        let stage = |node| Request::Stage {
            stored: self.positions_on_node(&stored_positions, node),
            next: new_positions_of(node),
        };
        let have_reached_point = self.call_standby_nodes::<bool>(connections, stage).await?;
        if have_reached_point.contains(&false) {
            return refuse(
                "the new copy of a shard has not caught up yet; if the shard is copied repeatedly, \
                 raise cluster.retained_log_bytes and storage.erase_within on the primary site",
            );
        }

        // The point is stored first, so that no replica is ever ahead of the stored point.
        self.store(State { point: Some((point.clone(), now_ms)), ..self.state() })?;
        self.call_standby_nodes::<()>(connections, |node| Request::Apply(new_positions_of(node)))
            .await?;
        Ok(point)
    }

    /// Makes all nodes of the primary stop serving, and then copies their last writes.
    async fn stop_primary(&self, connections: &mut Connections) -> io::Result<()> {
        let refusal = |reason: String| {
            let advice =
                "if the primary site is lost, make sure that it is stopped and use --force";
            io::Error::other(format!("{reason}; {advice}"))
        };

        // The primary is stopped only if this cluster could take over, and all its nodes answer.
        let point = self.round(connections).await.map_err(|error| refusal(error.to_string()))?;
        self.check_standby_nodes(connections, &point).await?;
        let cluster = point.cluster;
        let reachable: Vec<_> =
            self.describe_primary().await?.into_iter().map(|(node, _)| node.name).collect();
        if let Some(name) = cluster.nodes.iter().find(|name| !reachable.contains(name)) {
            return Err(refusal(format!("node \"{name}\" is down or not in cluster.other_site")));
        }

        for _ in 0..STOP_ROUNDS {
            let stopped = self.request_stop(&cluster.id).await;
            // A round that begins after all nodes have stopped copies their last writes.
            if let Ok(point) = self.round(connections).await
                && point.cluster.nodes.iter().all(|name| stopped.contains(name))
            {
                return Ok(());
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

    /// Stores the decision to promote this cluster, and detaches its nodes. After an interruption,
    /// a repeated call continues with the stored decision.
    async fn promote(&self, is_forced: bool) -> io::Result<Status> {
        let mut connections = self.connections.lock().await;
        // Succeed if an earlier request has completed the promotion while this one waited for the
        // lock. A request keeps running even if the operator's command is interrupted.
        if connections.are_detached {
            return Ok(self.status());
        }

        *connections = Connections::default();
        if !is_forced && self.state().promotion.is_none() {
            self.stop_primary(&mut connections).await?;
        }
        let State { point: Some((point, complete_until_ms)), promotion, .. } = self.state() else {
            return refuse("the first copy of the primary site is not complete");
        };

        let positions_of = |node| self.positions_on_node(&point.positions, node);
        let promotion = if let Some(promotion) = promotion {
            promotion
        } else {
            // The decision is final, so every node must first show that it has its shards.
            self.check_standby_nodes(&mut connections, &point).await?;
            let list = |node| Request::ListMoves(positions_of(node));
            let moved =
                self.call_standby_nodes::<MovedLogs>(&mut connections, list).await?.concat();
            tracing::warn!(is_forced, complete_until_ms, "promoting this site");
            Promotion { cluster: point.cluster.clone(), is_forced, moved }
        };
        self.store(State { promotion: Some(promotion.clone()), ..self.state() })?;

        // Detach in reverse order. The coordinator, node 0, must be the last one, because only it
        // can repeat these steps.
        for (node, address) in self.options.standby_nodes.iter().enumerate().rev() {
            let mut peer = Peer::connect(&self.options.network, address).await?;
            peer.call::<()>(Request::Detach(promotion.clone(), positions_of(node))).await?;
        }
        connections.are_detached = true;
        Ok(self.status())
    }
}
