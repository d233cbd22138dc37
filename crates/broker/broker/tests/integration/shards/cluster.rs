//! Several kernels on one thread, with a hand-made shard channel from every shard to every data
//! shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    ConnId, CurrentTopology, Declared, Notice, Now, Reply, Request, ShardId, ShardNodes,
    ShardNotice, ShardRequest, StreamDeclaration, StreamRequest, StreamStatus, Topology,
};
use storage::Engine;

use crate::authorization::PlainAuthenticator;
use crate::harness::{TestBroker, TestConfig, conn, memory};

/// The first connection slot that shard channels use.
const SHARD_CHANNEL_SLOTS: u32 = 1_000;

/// The first of the [`TestCluster::kernels`] is the home of the default tenant, and the last is that
/// of shard 0. The topology lists only the hosts between them, so every spread partition is remote.
pub struct TestCluster {
    pub kernels: Vec<TestBroker>,
    /// The connections at the initiator and at the data shard, by these two shards.
    shard_channels: BTreeMap<(usize, usize), (ConnId, ConnId)>,
    epochs: Vec<u64>,
    last_slot: u32,
    topology: CurrentTopology,
    config: fn() -> TestConfig,
}

impl TestCluster {
    /// Starts the home and the hosts on memory engines, and connects them.
    pub fn new(hosts: usize) -> Self {
        let engines = (0..=hosts).map(|_| Arc::new(memory()) as Arc<dyn Engine>);
        let mut cluster = Self::disconnected(engines.collect(), TestConfig::default);
        cluster.heal();
        cluster
    }

    /// Starts a kernel on each engine and one for shard 0, without shard channels. Their
    /// authenticator is that of the policy.
    pub fn disconnected(mut engines: Vec<Arc<dyn Engine>>, config: fn() -> TestConfig) -> Self {
        let topology = CurrentTopology::pending();
        let nodes =
            |index| ShardNodes { id: shard(index), leader: Some(1), ..ShardNodes::default() };
        let shards = (1..engines.len()).map(nodes).collect();
        topology.set(Topology { shards, ..Topology::default() });
        engines.push(Arc::new(memory()));
        let kernels = Vec::new();
        let shard_channels = BTreeMap::new();
        let epochs = vec![1; engines.len()];
        let mut cluster = Self {
            kernels,
            shard_channels,
            epochs,
            last_slot: SHARD_CHANNEL_SLOTS,
            topology,
            config,
        };
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        for (index, engine) in engines.into_iter().enumerate() {
            let kernel = cluster.open(index, engine, now);
            cluster.kernels.push(kernel);
        }
        cluster
    }

    pub fn start_balancer(&self) {
        let topology = Topology::clone(&self.topology.get().unwrap());
        self.topology.set(Topology { balances_partitions: true, ..topology });
    }

    /// Returns the index of the kernel of shard 0.
    pub fn meta_index(&self) -> usize {
        self.epochs.len() - 1
    }

    pub fn meta(&mut self) -> &mut TestBroker {
        self.kernels.last_mut().unwrap()
    }

    fn id_of(&self, index: usize) -> ShardId {
        if index == self.meta_index() { ShardId::META } else { shard(index) }
    }

    fn open(&self, index: usize, engine: Arc<dyn Engine>, now: Now) -> TestBroker {
        let config = TestConfig {
            shard: self.id_of(index),
            topology: self.topology.clone(),
            authenticator: Some(Arc::new(PlainAuthenticator)),
            ..(self.config)()
        };
        TestBroker::open(engine, now, config)
    }

    /// Opens one end of a shard channel on a new connection. Returns the connection and the reply.
    pub fn open_end(
        &mut self,
        on: usize,
        peer: usize,
        is_initiator: bool,
        epoch: u64,
    ) -> (ConnId, Reply) {
        // The initiator's end is on worker 0, as in a server, and the other end on worker 1.
        self.last_slot += 2;
        let end = conn(self.last_slot + u32::from(!is_initiator));
        assert!(self.kernels[on].on_connect(end, 0, true));
        let open = ShardRequest::OpenPipe { peer: self.id_of(peer), is_initiator, epoch };
        (end, self.kernels[on].request(end, open).unwrap())
    }

    /// Opens all missing shard channels, and runs until idle.
    pub fn heal(&mut self) {
        let count = self.kernels.len();
        for (from, to) in (0..count).flat_map(|from| (0..count - 1).map(move |to| (from, to))) {
            if from != to && !self.shard_channels.contains_key(&(from, to)) {
                let (far, accepted) = self.open_end(to, from, false, self.epochs[from]);
                let (near, opened) = self.open_end(from, to, true, self.epochs[from]);
                assert!(matches!((&accepted, &opened), (Reply::Done, Reply::Done)), "{accepted:?}");
                self.shard_channels.insert((from, to), (near, far));
            }
        }
        self.settle();
    }

    /// Closes all shard channels of a shard. Their messages in flight are lost.
    pub fn isolate(&mut self, index: usize) {
        let own = self.shard_channels.keys().filter(|(from, to)| *from == index || *to == index);
        own.copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|(from, to)| self.close_shard_channel(from, to));
    }

    fn close_shard_channel(&mut self, from: usize, to: usize) {
        let Some((near, far)) = self.shard_channels.remove(&(from, to)) else { return };
        for (index, end) in [(from, near), (to, far)] {
            self.kernels[index].disconnect(end);
            self.kernels[index].sink.notices.retain(|(conn, _)| *conn != end);
        }
    }

    /// Replaces a kernel as a failover does. It has no shard channels until [`Self::heal`].
    pub fn restart(&mut self, index: usize) {
        self.isolate(index);
        self.epochs[index] += 1;
        let old = &self.kernels[index];
        self.kernels[index] = self.open(index, old.engine.clone(), old.now);
    }

    /// Handles events and passes on the messages of the shard channels until nothing is left to do.
    pub fn settle(&mut self) {
        loop {
            self.kernels.iter_mut().for_each(TestBroker::run_until_idle);
            if !self.pass_messages() {
                return;
            }
        }
    }

    /// Passes on the messages that the kernels have sent so far. Returns `false` if there were none.
    pub fn pass_messages(&mut self) -> bool {
        let mut has_passed = false;
        for ((from, to), (near, far)) in self.shard_channels.clone() {
            for ((source, end), (target, other)) in
                [((from, near), (to, far)), ((to, far), (from, near))]
            {
                let own =
                    self.kernels[source].sink.notices.extract_if(.., |(conn, _)| *conn == end);
                for (_, notice) in own.collect::<Vec<_>>() {
                    has_passed = true;
                    match notice {
                        Notice::BrokerClosed => self.close_shard_channel(from, to),
                        Notice::Shard(notice) if self.shard_channels.contains_key(&(from, to)) => {
                            let ShardNotice::Pipe(bytes) = *notice else { panic!("{notice:?}") };
                            self.kernels[target].send_oneway(other, ShardRequest::Pipe(bytes));
                        }
                        _ => {}
                    }
                }
            }
        }
        has_passed
    }

    /// Advances the time of all kernels in steps of one second.
    pub fn advance_seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.kernels[0].begin_advance(Duration::from_secs(1));
            let now = self.kernels[0].now;
            self.kernels[1..].iter_mut().for_each(|kernel| kernel.catch_up_with(now));
            self.settle();
        }
    }

    /// Sends a request to one kernel and runs all until idle. Returns the reply if one has arrived.
    pub fn request(
        &mut self,
        on: usize,
        conn: ConnId,
        request: impl Into<Request>,
    ) -> Option<Reply> {
        let id = self.kernels[on].start(conn, request.into());
        self.settle();
        self.kernels[on].sink.replies.remove(&id)
    }

    /// Creates a stream in the default tenant.
    pub fn declare(&mut self, declaration: StreamDeclaration) -> StreamStatus {
        match self.request(0, conn(9), StreamRequest::Declare(Box::new(declaration))) {
            Some(Reply::Declared(Declared::Stream(status))) => *status,
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the data shard of the kernel with this index.
pub fn shard(index: usize) -> ShardId {
    ShardId((index + 1).try_into().unwrap())
}
