//! Nodes in one process, with real sockets and simulated disks.

use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::{
    ClusterState, ClusterView, Node, NodeOptions, Operation, OperationError, ReplicaRole, Roles,
    SystemOptions, Timing,
};
use storage::replica::Replica;
use storage::{Engine, Op, SubmitError, Table, WriteBatch, WriteMode};
use storage_journal::sim::SimFs;
use storage_journal::{JournalEngine, JournalReplica, Options};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SECRET: &str = "a secret with more than 32 characters";
const OTHER_SECRET: &str = "another secret with more than 32 characters";
const ALL: Roles = Roles { broker: true, meta: true, engine: true };
const TABLE: Table = "rows";

struct TestNode {
    node: Node,
    address: String,
    replica: Option<Arc<JournalReplica>>,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.node.shutdown();
        self.replica.iter().for_each(|replica| replica.close());
    }
}

fn journal_options() -> Options {
    Options { segment_bytes: 1 << 20, ..Options::default() }
}

fn start_on(
    disk: SimFs,
    name: &str,
    roles: Roles,
    secrets: &[&str],
    peers: &[&TestNode],
) -> TestNode {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let open = || JournalReplica::open(Arc::new(disk), journal_options()).expect("the disk opens");
    let replica = (roles.meta || roles.engine).then(open).map(Arc::new);
    let options = NodeOptions {
        name: name.to_owned(),
        advertise: address.clone(),
        peers: peers.iter().map(|peer| peer.address.clone()).collect(),
        roles,
        version: "1".to_owned(),
        timing: Timing::default(),
        endpoints: Vec::new(),
        zone_networks: Vec::new(),
        replica: replica.clone().map(|replica| replica as _),
        shard_storage: None,
        data_shards: 1,
        replication_factor: None,
        zone: String::new(),
        compresses: true,
        replace_after: None,
    };
    let system = SystemOptions {
        listener,
        secrets: secrets.iter().map(|secret| (*secret).to_owned()).collect(),
        raft_threads: 3,
    };
    TestNode { node: Node::start(options, system).expect("the node starts"), address, replica }
}

fn start(name: &str, roles: Roles, peers: &[&TestNode]) -> TestNode {
    start_on(SimFs::new(1), name, roles, &[SECRET], peers)
}

fn put(engine: &dyn Engine, key: &'static str) -> Result<(), SubmitError> {
    let put = Op::Put { table: TABLE, key: key.into(), value: Bytes::from_static(b"value") };
    let (sender, result) = mpsc::channel();
    let write = WriteBatch { ops: vec![put], mode: WriteMode::Durable };
    engine.submit(write, Box::new(move |result| drop(sender.send(result))));
    result.recv_timeout(Duration::from_secs(20)).expect("the write completes").map(drop)
}

fn disk_with_row(key: &'static str) -> SimFs {
    let disk = SimFs::new(1);
    let engine = JournalEngine::open(Arc::new(disk.clone()), journal_options()).expect("it opens");
    assert_eq!(put(&engine, key), Ok(()));
    disk
}

impl TestNode {
    async fn wait(&self, what: &str, condition: impl Fn(&ClusterView) -> bool) {
        let view = self.node.view();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !condition(&view.borrow()) {
            assert!(Instant::now() < deadline, "timed out: {what}: {:#?}", *view.borrow());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn wait_for_voters(&self, names: &[&str]) {
        self.wait("voters", |view| {
            let replicas = view.nodes.iter().filter(|node| node.replica != ReplicaRole::None);
            let ready = replicas.map(|node| (&*node.name, node.replica, node.is_in_sync));
            ready.eq(names.iter().map(|name| (*name, ReplicaRole::Voter, true)))
        })
        .await;
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        self.wait("leading", |view| view.leader.as_deref() == Some(self.node.name())).await;
        self.node.leadership().borrow().as_ref().expect("the node leads").engine()
    }
}

async fn three_nodes(disk: SimFs) -> [TestNode; 3] {
    let a = start_on(disk, "a", ALL, &[SECRET], &[]);
    let b = start("b", ALL, &[&a]);
    let c = start("c", ALL, &[&a]);
    assert_eq!(a.node.execute(Operation::Initialize).await, Ok(()));
    a.wait_for_voters(&["a", "b", "c"]).await;
    [a, b, c]
}

fn transfer(to: &str) -> Operation {
    Operation::TransferLeadership { node: Some(to.to_owned()) }
}

#[tokio::test]
async fn data_of_a_single_node_reaches_the_next_leader() {
    let [a, b, c] = three_nodes(disk_with_row("before")).await;
    let first = a.engine().await;
    assert_eq!(put(&*first, "after"), Ok(()));
    assert_eq!(c.node.execute(transfer("b")).await, Ok(()));
    let second = b.engine().await;
    assert!(second.get(TABLE, b"before").is_some() && second.get(TABLE, b"after").is_some());
    assert_eq!(put(&*first, "late"), Err(SubmitError::NotLeader));
}

#[tokio::test]
async fn pause_holds_back_writes_until_it_ends_or_expires() {
    let [a, _b, _c] = three_nodes(SimFs::new(1)).await;
    let engine: Arc<dyn std::any::Any + Send + Sync> = a.engine().await;
    let journal = engine.downcast::<JournalEngine>().expect("the engine is a journal");
    let pause = journal.pause_writes(Duration::from_secs(60)).expect("the writes pause");
    assert!(journal.pause_writes(Duration::from_secs(60)).is_none());
    let (sender, result) = mpsc::channel();
    let write = WriteBatch { ops: Vec::new(), mode: WriteMode::Durable };
    journal.submit(write, Box::new(move |result| sender.send(result.is_ok()).unwrap_or_default()));
    assert!(result.recv_timeout(Duration::from_millis(300)).is_err());
    assert!(pause.end());
    assert_eq!(result.recv_timeout(Duration::from_secs(20)), Ok(true));

    let pause = journal.pause_writes(Duration::from_secs(1)).expect("the writes pause");
    assert_eq!(put(&*journal, "late"), Ok(()));
    assert!(!pause.end());
}

#[tokio::test]
async fn leader_without_quorum_confirms_and_commits_nothing() {
    let [a, b, c] = three_nodes(SimFs::new(1)).await;
    let leadership = a.node.leadership().borrow().clone().expect("the founder leads");
    let confirm = || {
        let (sender, result) = mpsc::channel();
        leadership.confirm(Box::new(move |is_leader| sender.send(is_leader).unwrap_or_default()));
        result.recv_timeout(Duration::from_secs(20))
    };
    drop(b);
    assert_eq!((confirm(), put(&*leadership.engine(), "two")), (Ok(true), Ok(())));
    drop(c);
    assert!(put(&*leadership.engine(), "one").is_err());
    assert_eq!(confirm(), Ok(false));
    a.wait("no leader", |view| view.state == ClusterState::NoLeader).await;
}

#[tokio::test]
async fn wiped_node_rejoins_under_a_new_id_and_cannot_found_a_cluster() {
    let [a, b, c] = three_nodes(disk_with_row("before")).await;
    let old_id = a.node.view().borrow().node("c").and_then(|node| node.id);
    drop(c);
    let c = start("c", ALL, &[&b]);
    assert!(matches!(c.node.execute(Operation::Initialize).await, Err(OperationError::Refused(_))));
    a.wait("new id", |view| view.node("c").is_some_and(|node| node.id != old_id)).await;
    a.wait_for_voters(&["a", "b", "c"]).await;
    assert_eq!(a.node.execute(transfer("c")).await, Ok(()));
    assert!(c.engine().await.get(TABLE, b"before").is_some());
}

#[tokio::test]
async fn removed_leader_hands_over_and_does_not_rejoin() {
    let [a, b, _c] = three_nodes(SimFs::new(1)).await;
    assert_eq!(b.node.execute(Operation::Remove { node: "a".to_owned() }).await, Ok(()));
    b.wait_for_voters(&["b", "c"]).await;
    let is_removed = |view: &ClusterView| {
        view.node("a").is_some_and(|a| a.replica == ReplicaRole::None && a.fault.is_some())
    };
    a.wait("removed", is_removed).await;
    let last_two = b.node.execute(Operation::Remove { node: "x".to_owned() }).await;
    assert_eq!(last_two, Err(OperationError::NotFound("x".to_owned())));
}

#[tokio::test]
async fn node_that_is_removed_just_after_it_has_joined_does_not_return() {
    let [a, b, _c] = three_nodes(SimFs::new(1)).await;
    let _d = start("d", ALL, &[&a]);
    a.wait("joined", |view| view.node("d").is_some_and(|d| d.replica != ReplicaRole::None)).await;
    assert_eq!(a.node.execute(Operation::Remove { node: "d".to_owned() }).await, Ok(()));
    a.wait("removed", |view| view.node("d").is_some_and(|d| d.fault.is_some())).await;
    assert_eq!(a.node.execute(transfer("b")).await, Ok(()));
    // The next leader adds other nodes, but not the removed one.
    let _e = start("e", ALL, &[&b]);
    let members = ["a", "b", "c", "e"];
    b.wait("members", |view| view.members.iter().map(|member| &*member.node).eq(members)).await;
}

#[tokio::test]
async fn roles_decide_who_votes_and_leads() {
    let none = Roles::default();
    let meta = start("meta", Roles { meta: true, ..none }, &[]);
    let engine = start("engine", Roles { engine: true, ..none }, &[&meta]);
    let broker = start("broker", Roles { broker: true, ..none }, &[&engine]);
    assert!(matches!(
        engine.node.execute(Operation::Initialize).await,
        Err(OperationError::Refused(_))
    ));
    assert_eq!(meta.node.execute(Operation::Initialize).await, Ok(()));
    let _both = start("both", ALL, &[&meta]);
    broker
        .wait("roles", |view| {
            let expected =
                [ReplicaRole::Voter, ReplicaRole::None, ReplicaRole::Learner, ReplicaRole::Voter];
            view.leader.as_deref() == Some("both")
                && view.nodes.iter().map(|node| node.replica).eq(expected)
        })
        .await;
}

#[tokio::test]
async fn node_with_data_is_not_erased_by_joining() {
    let a = start("a", ALL, &[]);
    assert_eq!(a.node.execute(Operation::Initialize).await, Ok(()));
    let b = start_on(disk_with_row("own"), "b", ALL, &[SECRET], &[&a]);
    a.wait("fault", |view| view.node("b").is_some_and(|b| b.fault.is_some())).await;
    a.wait_for_voters(&["a"]).await;
    assert!(
        b.replica.as_ref().is_some_and(|replica| replica.reader().get(TABLE, b"own").is_some())
    );
}

#[tokio::test]
async fn only_nodes_with_an_accepted_secret_connect() {
    let a = start_on(SimFs::new(1), "a", ALL, &[SECRET, OTHER_SECRET], &[]);
    assert_eq!(a.node.execute(Operation::Initialize).await, Ok(()));
    let join = || Operation::Join { address: a.address.clone() };
    let rotated = start_on(SimFs::new(1), "b", ALL, &[OTHER_SECRET, SECRET], &[]);
    assert_eq!(rotated.node.execute(join()).await, Ok(()));

    // This node trusts the cluster, but the cluster does not trust it.
    let stranger = start_on(SimFs::new(1), "c", ALL, &[&"x".repeat(32), SECRET], &[]);
    assert!(matches!(stranger.node.execute(join()).await, Err(OperationError::Refused(_))));
    let mut plain = tokio::net::TcpStream::connect(&a.address).await.expect("the port is open");
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("the request is sent");
    let _ = plain.read_to_end(&mut Vec::new()).await;
    a.wait("rejections", |_| a.node.metrics().rejected_connections == 2).await;
    assert!(a.node.view().borrow().node("c").is_none());
}

#[tokio::test]
async fn empty_node_founds_no_cluster_while_its_peers_are_down() {
    let b = start("b", ALL, &[]);
    let c = start("c", ALL, &[]);
    let a = start("a", ALL, &[&b, &c]);
    drop((b, c));
    assert!(matches!(a.node.execute(Operation::Initialize).await, Err(OperationError::Refused(_))));
}

#[tokio::test]
async fn idle_connections_do_not_keep_a_node_out() {
    let a = start("a", ALL, &[]);
    assert_eq!(a.node.execute(Operation::Initialize).await, Ok(()));
    let b = start("b", ALL, &[]);
    let connect = |_| std::net::TcpStream::connect(&a.address).expect("the port is open");
    let _idle: Vec<_> = (0..300).map(connect).collect();
    assert_eq!(b.node.execute(Operation::Join { address: a.address.clone() }).await, Ok(()));
}

#[tokio::test]
async fn replica_reports_a_fault_until_its_disk_has_room_for_the_snapshot() {
    let large = SimFs::new(1);
    let small = SimFs::new(2);
    let engine = JournalEngine::open(Arc::new(large.clone()), journal_options()).expect("it opens");
    for number in 0..128 {
        let key = format!("{number}").into();
        let value = vec![7; 256 << 10].into();
        let ops = vec![Op::Put { table: TABLE, key, value }];
        let (sender, result) = mpsc::channel();
        let write = WriteBatch { ops, mode: WriteMode::Durable };
        engine.submit(write, Box::new(move |result| drop(sender.send(result))));
        assert!(result.recv().is_ok_and(|result| result.is_ok()));
    }
    drop(engine);
    let a = start_on(large, "a", ALL, &[SECRET], &[]);
    let _b = start_on(small.clone(), "b", ALL, &[SECRET], &[&a]);
    small.set_capacity(Some(small.used_bytes() + (24 << 20)));
    assert_eq!(a.node.execute(Operation::Initialize).await, Ok(()));
    let fault = |view: &ClusterView| view.node("b").and_then(|node| node.fault.clone());
    a.wait("a fault", |view| fault(view).is_some_and(|it| it.contains("the disk"))).await;
    small.set_capacity(None);
    a.wait_for_voters(&["a", "b"]).await;
    a.wait("no fault", |view| fault(view).is_none()).await;
}
