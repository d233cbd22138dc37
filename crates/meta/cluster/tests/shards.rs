//! Data shards on nodes in one process, with real sockets and simulated disks.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::{
    ClusterView, Node, NodeOptions, Operation, OperationError, Roles, ShardStorage, ShardView,
    StartError, SystemOptions, Timing,
};
use storage::replica::Replica;
use storage::{Engine, Op, WriteBatch, WriteMode};
use storage_journal::sim::SimFs;
use storage_journal::{JournalReplica, Options};

const META: Roles = Roles { broker: false, meta: true, engine: false };
const ENGINE: Roles = Roles { broker: false, meta: false, engine: true };
const BROKER: Roles = Roles { broker: true, meta: false, engine: false };

#[derive(Default)]
struct Disks {
    shards: Mutex<BTreeMap<u16, SimFs>>,
    table: Mutex<Option<Bytes>>,
}

impl ShardStorage for Disks {
    fn list(&self) -> io::Result<Vec<u16>> {
        Ok(self.shards.lock().expect("no panic").keys().copied().filter(|id| *id > 0).collect())
    }

    fn open(&self, shard: u16) -> io::Result<Arc<dyn Replica>> {
        let mut shards = self.shards.lock().expect("no panic");
        let disk = shards.entry(shard).or_insert_with(|| SimFs::new(1)).clone();
        let seed = getrandom::u64().map_err(io::Error::other)?.into();
        let options = Options { segment_bytes: 1 << 20, seed, ..Options::default() };
        Ok(Arc::new(JournalReplica::open(Arc::new(disk), options).map_err(io::Error::other)?))
    }

    fn set_aside(&self, shard: u16) -> io::Result<()> {
        self.remove(shard)
    }

    fn remove(&self, shard: u16) -> io::Result<()> {
        self.shards.lock().expect("no panic").remove(&shard);
        Ok(())
    }

    fn load_table(&self) -> Option<Bytes> {
        self.table.lock().expect("no panic").clone()
    }

    fn save_table(&self, table: &[u8]) -> io::Result<()> {
        *self.table.lock().expect("no panic") = Some(Bytes::copy_from_slice(table));
        Ok(())
    }
}

/// A node that keeps its port and its disks across restarts.
struct TestNode {
    name: &'static str,
    roles: Roles,
    listener: TcpListener,
    peers: Vec<String>,
    disks: Arc<Disks>,
    replace_after: Option<Duration>,
    running: Option<(Node, Option<Arc<dyn Replica>>)>,
}

impl TestNode {
    fn new(name: &'static str, roles: Roles, peer: Option<&Self>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let peers = peer.map(Self::address).into_iter().collect();
        let (disks, replace_after, running) = Default::default();
        let mut node = Self { name, roles, listener, peers, disks, replace_after, running };
        node.start();
        node
    }

    fn address(&self) -> String {
        self.listener.local_addr().expect("the socket is bound").to_string()
    }

    fn start(&mut self) {
        self.try_start().expect("the node starts");
    }

    fn try_start(&mut self) -> Result<(), StartError> {
        let replica = (self.roles != BROKER).then(|| self.disks.open(0).expect("the disk opens"));
        let options = NodeOptions {
            name: self.name.to_owned(),
            advertise: self.address(),
            peers: self.peers.clone(),
            roles: self.roles,
            version: "1".to_owned(),
            timing: Timing::default(),
            endpoints: Vec::new(),
            zone_networks: Vec::new(),
            replica: replica.clone(),
            shard_storage: replica.is_some().then(|| self.disks.clone() as _),
            data_shards: 1,
            replication_factor: None,
            zone: String::new(),
            compresses: true,
            replace_after: self.replace_after,
        };
        let system = SystemOptions {
            listener: self.listener.try_clone().expect("the socket is open"),
            secrets: vec!["a secret with more than 32 characters".to_owned()],
            raft_threads: 3,
        };
        let node = Node::start(options, system)
            .inspect_err(|_| replica.iter().for_each(|it| it.close()))?;
        self.running = Some((node, replica));
        Ok(())
    }

    fn stop(&mut self) {
        if let Some((node, replica)) = self.running.take() {
            node.shutdown();
            replica.iter().for_each(|replica| replica.close());
        }
    }

    fn node(&self) -> &Node {
        &self.running.as_ref().expect("the node runs").0
    }

    /// Waits until this node's view of shard 1 satisfies a condition.
    async fn wait(&self, what: &str, condition: impl Fn(&ShardView) -> bool) -> ShardView {
        let view = self.node().view();
        let deadline = Instant::now() + Duration::from_secs(40);
        loop {
            let current: Arc<ClusterView> = view.borrow().clone();
            if let Some(shard) = current.shard(1).filter(|shard| condition(shard)) {
                return shard.clone();
            }
            assert!(Instant::now() < deadline, "timed out: {what}: {current:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn wait_for_voters(&self, names: &[&str]) -> ShardView {
        self.wait("voters", |shard| {
            let members = shard.members.iter().filter(|member| member.is_in_sync);
            let is_complete = members.map(|member| &*member.node).eq(names.iter().copied());
            shard.is_active && shard.is_settled && is_complete
        })
        .await
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the only voter of shard 0, and the three nodes of shard 1.
async fn cluster() -> (TestNode, Vec<TestNode>) {
    let meta = TestNode::new("meta", META, None);
    let engines = ["a", "b", "c"].map(|name| TestNode::new(name, ENGINE, Some(&meta)));
    assert_eq!(meta.node().execute(Operation::Initialize).await, Ok(()));
    meta.wait_for_voters(&["a", "b", "c"]).await;
    (meta, engines.into())
}

fn engine_of(nodes: &[TestNode], shard: &ShardView) -> Arc<dyn Engine> {
    let leader = nodes.iter().find(|node| shard.leader.as_deref() == Some(node.name));
    let leadership = leader.expect("the shard has a leader").node().shard_leadership(1);
    leadership.borrow().as_ref().expect("the node leads").engine()
}

fn put_row(engine: &dyn Engine) {
    let put = Op::Put { table: "rows", key: "key".into(), value: "value".into() };
    let (sender, result) = mpsc::channel();
    let write = WriteBatch { ops: vec![put], mode: WriteMode::Durable };
    engine.submit(write, Box::new(move |result| drop(sender.send(result))));
    assert!(result.recv_timeout(Duration::from_secs(20)).is_ok_and(|result| result.is_ok()));
}

#[tokio::test]
async fn data_shard_restarts_and_is_found_without_shard_0() {
    let (mut meta, mut engines) = cluster().await;
    assert!(meta.disks.list().is_ok_and(|ids| ids.is_empty()), "a meta node has no data shard");
    let broker = TestNode::new("broker", BROKER, Some(&meta));
    let before = broker.wait_for_voters(&["a", "b", "c"]).await;
    put_row(&*engine_of(&engines, &before));
    meta.stop();
    engines.iter_mut().for_each(TestNode::stop);
    let mut stopped = engines.remove(0);
    engines.iter_mut().for_each(TestNode::start);
    let is_new = |shard: &ShardView| {
        let runs = |node: &TestNode| node.node().shard_leadership(1).borrow().is_some();
        let leader = engines.iter().find(|node| shard.leader.as_deref() == Some(node.name));
        shard.epoch > before.epoch && leader.is_some_and(runs)
    };
    let after = broker.wait("a new leader", is_new).await;
    assert!(engine_of(&engines, &after).get("rows", b"key").is_some());
    stopped.start();
    broker.wait("in sync", |shard| shard.members.iter().all(|member| member.is_in_sync)).await;
}

#[tokio::test]
async fn removed_node_hands_its_replica_over_and_deletes_it() {
    let (meta, mut engines) = cluster().await;
    let before = meta.wait_for_voters(&["a", "b", "c"]).await;
    assert_eq!(before.leader.as_deref(), Some("a"));
    put_row(&*engine_of(&engines, &before));
    engines.push(TestNode::new("d", ENGINE, Some(&meta)));
    let is_member = |view: &ClusterView| view.node("d").is_some_and(|node| node.is_in_sync);
    assert!(meta.node().view().wait_for(|view| is_member(view)).await.is_ok());
    assert_eq!(meta.node().execute(Operation::Remove { node: "a".to_owned() }).await, Ok(()));
    meta.wait_for_voters(&["b", "c", "d"]).await;
    meta.wait("deleted", |_| engines[0].disks.list().is_ok_and(|ids| ids.is_empty())).await;
    let transfer = Operation::TransferShard { shard: 1, node: Some("d".to_owned()) };
    assert_eq!(meta.node().execute(transfer).await, Ok(()));
    let after = meta.wait("d leads", |shard| shard.leader.as_deref() == Some("d")).await;
    assert!(engine_of(&engines, &after).get("rows", b"key").is_some());
}

#[tokio::test]
async fn leader_hands_over_before_its_replacement_votes() {
    let (meta, mut engines) = cluster().await;
    assert_eq!(meta.wait_for_voters(&["a", "b", "c"]).await.leader.as_deref(), Some("a"));
    engines.push(TestNode::new("d", ENGINE, Some(&meta)));
    let is_member = |view: &ClusterView| view.node("d").is_some_and(|node| node.is_in_sync);
    assert!(meta.node().view().wait_for(|view| is_member(view)).await.is_ok());
    let (removed, moved) = tokio::join!(
        meta.node().execute(Operation::Remove { node: "a".to_owned() }),
        meta.wait("d votes", |shard| shard.has_voter("d") && shard.leader.is_some()),
    );
    assert_eq!(removed, Ok(()));
    assert_ne!(moved.leader.as_deref(), Some("a"), "{moved:?}");
}

#[tokio::test]
async fn wiped_founder_copies_the_shard_instead_of_founding_it() {
    let (meta, mut engines) = cluster().await;
    let before = meta.wait_for_voters(&["a", "b", "c"]).await;
    put_row(&*engine_of(&engines, &before));
    engines[0].stop();
    assert!(engines[0].disks.remove(1).is_ok());
    engines[0].start();
    meta.wait("copied", |_| engines[0].node().metrics().snapshots_received > 0).await;
    // The transfer is refused until the new replica has taken the place of the former one.
    let deadline = Instant::now() + Duration::from_secs(40);
    loop {
        let transfer = Operation::TransferShard { shard: 1, node: Some("a".to_owned()) };
        match meta.node().execute(transfer).await {
            Err(OperationError::Refused(_) | OperationError::NoLeader)
                if Instant::now() < deadline => {}
            result => break assert_eq!(result, Ok(())),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let leads = |shard: &ShardView| shard.epoch > before.epoch && shard.leader == before.leader;
    let after = meta.wait("a leads", leads).await;
    assert!(engine_of(&engines, &after).get("rows", b"key").is_some());
}

/// Makes the writes of a replica fail while its node continues to run.
fn make_read_only(node: &TestNode, shard: u16) {
    node.disks.shards.lock().expect("no panic")[&shard].set_read_only(true);
}

#[tokio::test]
async fn spare_node_replaces_a_dead_replica_of_a_running_node() {
    let (mut meta, mut engines) = cluster().await;
    meta.stop();
    meta.replace_after = Some(Duration::from_secs(1));
    meta.start();
    engines.push(TestNode::new("d", ENGINE, Some(&meta)));
    let before = meta.wait_for_voters(&["a", "b", "c"]).await;
    make_read_only(&engines[2], 1);
    put_row(&*engine_of(&engines, &before));
    meta.wait_for_voters(&["a", "b", "d"]).await;
}

#[tokio::test]
async fn dead_replica_of_shard_0_loses_its_vote() {
    let mut leader = TestNode::new("a", META, None);
    leader.stop();
    leader.replace_after = Some(Duration::from_secs(1));
    leader.start();
    let others = ["b", "c"].map(|name| TestNode::new(name, META, Some(&leader)));
    assert_eq!(leader.node().execute(Operation::Initialize).await, Ok(()));
    let wait_for_voters = async |names: &[&str]| {
        let mut view = leader.node().view();
        let waiting = view.wait_for(|view| {
            let voters = view.members.iter().filter(|member| member.is_voter);
            voters.map(|member| &*member.node).eq(names.iter().copied())
        });
        assert!(tokio::time::timeout(Duration::from_secs(40), waiting).await.is_ok(), "{names:?}");
    };
    wait_for_voters(&["a", "b", "c"]).await;
    let _spare = TestNode::new("d", META, Some(&leader));
    make_read_only(&others[1], 0);
    let engine = leader.node().leadership().borrow().as_ref().expect("the node leads").engine();
    put_row(&*engine);
    wait_for_voters(&["a", "b", "d"]).await;
}

#[tokio::test]
async fn nodes_refuse_to_start_on_swapped_disks() {
    let (meta, mut engines) = cluster().await;
    let [_, b, c] = &mut engines[..] else { panic!("the shard has three nodes") };
    b.stop();
    c.stop();
    std::mem::swap(&mut b.disks, &mut c.disks);
    let error = b.try_start().expect_err("the disk is that of c").to_string();
    assert!(error.contains("belongs to node \"c\""), "{error}");
    assert!(c.try_start().is_err());
    std::mem::swap(&mut b.disks, &mut c.disks);
    b.start();
    c.start();
    meta.wait_for_voters(&["a", "b", "c"]).await;
}

#[tokio::test]
async fn plans_change_although_the_leader_knows_a_later_version() {
    let (mut meta, mut engines) = cluster().await;
    meta.stop();
    let mut table = meta.disks.load_table().expect("the node has a copy").to_vec();
    let name = table.windows(7).position(|bytes| bytes == b"version").expect("it has a version");
    table[name + 7] = 23;
    assert!(meta.disks.save_table(&table).is_ok());
    meta.replace_after = Some(Duration::from_secs(1));
    meta.start();
    engines.push(TestNode::new("d", ENGINE, Some(&meta)));
    meta.wait_for_voters(&["a", "b", "c"]).await;
    engines[2].stop();
    meta.wait_for_voters(&["a", "b", "d"]).await;
}

#[tokio::test]
async fn nodes_elect_leaders_when_all_have_new_addresses() {
    let roles = Roles { engine: true, ..META };
    let first = TestNode::new("a", roles, None);
    let mut nodes = Vec::from(["b", "c"].map(|name| TestNode::new(name, roles, Some(&first))));
    assert_eq!(first.node().execute(Operation::Initialize).await, Ok(()));
    let before = first.wait_for_voters(&["a", "b", "c"]).await;
    nodes.push(first);
    put_row(&*engine_of(&nodes, &before));

    for node in &mut nodes {
        node.stop();
        node.listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    }
    let peer = nodes[0].address();
    for node in &mut nodes {
        node.peers = vec![peer.clone()];
        node.start();
    }

    // A data shard is settled only after shard 0 has a leader too.
    let after = nodes[0].wait_for_voters(&["a", "b", "c"]).await;
    assert!(engine_of(&nodes, &after).get("rows", b"key").is_some());
}

#[tokio::test]
async fn replacement_keeps_the_old_replica_until_the_new_node_is_in_sync() {
    let (meta, _engines) = cluster().await;
    let mut new = TestNode::new("d", ENGINE, Some(&meta));
    let is_in_sync = || meta.node().view().borrow().node("d").is_some_and(|node| node.is_in_sync);
    meta.wait("d has joined", |_| is_in_sync()).await;
    new.stop();
    meta.wait("d is silent", |_| !is_in_sync()).await;

    let replace = Operation::Replace { old: "c".to_owned(), new: "d".to_owned() };
    let (replaced, ()) = tokio::join!(meta.node().execute(replace), async {
        // The balancer runs several times meanwhile.
        tokio::time::sleep(Timing::default().lease() * 2).await;
        meta.wait_for_voters(&["a", "b", "c"]).await;
        new.start();
    });
    assert_eq!(replaced, Ok(()));
    meta.wait_for_voters(&["a", "b", "d"]).await;
}
