//! The local clients of a cluster node whose workers run outside the driver, as in the simulation.
//!
//! A local client is an in-process client of the broker. It reaches other shards through its proxy,
//! which is a connection with its login on the router of a worker.

use std::io;
use std::sync::Arc;

use broker::{BrokerEvent, KernelSlot, TenantId};
use broker_api::{ConnId, Now, ShardId};
use shard_client::{Output, ShardRouter, WorkerSink};

use crate::broker_access::TenantEvent;
use crate::local_client::LocalClients;
use crate::shard_connection_state::{ProxyCommand, Quorum, ShardConnectionCommand};
use crate::worker_queue::{WorkerMessage, WorkerQueues, worker_queues};

/// The queues between the local clients and such workers.
#[derive(Clone, Debug)]
pub struct ExternalWorkers {
    queues: Arc<WorkerQueues<TenantEvent>>,
    /// The number of workers, which is also the index of the local clients.
    workers: u16,
}

impl ExternalWorkers {
    /// Creates the queues for a number of workers.
    ///
    /// # Errors
    ///
    /// Fails if no file descriptors are available.
    pub fn new(workers: u16) -> io::Result<Self> {
        let (_, queues) = worker_queues(workers)?;
        (0..workers).for_each(|worker| queues.set_awake(worker));
        Ok(Self { queues, workers })
    }

    /// Creates the local clients of each slot. The first slot belongs to shard 0, whose
    /// [`LocalClients::run`] serves all of them.
    pub fn local_clients(&self, slots: &[Arc<KernelSlot>]) -> Vec<Arc<LocalClients>> {
        let meta = LocalClients::new(&slots[0], self.queues.clone());
        meta.set_quorum(None);

        let mut all = vec![meta.clone()];
        all.extend(slots[1..].iter().map(|slot| meta.add_shard(slot.shard(), slot)));
        all
    }

    /// Begins or ends an epoch for the local clients of a shard.
    pub fn set_quorum(clients: &LocalClients, quorum: Option<Quorum>) {
        clients.set_quorum(quorum);
    }

    /// Passes an event of a shard's brokers to the local clients.
    pub fn post_event(&self, shard: ShardId, tenant: TenantId, event: BrokerEvent) {
        self.queues.push(self.workers, WorkerMessage::ShardEvent(shard, tenant, Box::new(event)));
    }

    /// Passes output to a local client.
    pub fn post_output(&self, shard: ShardId, conn: ConnId, output: Output) {
        self.queues.push(self.workers, WorkerMessage::ShardOutput(shard, conn, output));
    }

    /// Takes what the local clients have sent to a worker.
    pub fn take_inputs(&self, worker: u16) -> Vec<RouterInput> {
        let mut messages = Vec::new();
        self.queues.receive(usize::from(worker), &mut messages);
        messages.into_iter().map(RouterInput).collect()
    }
}

/// A message from the local clients to the router of a worker.
#[derive(Debug)]
pub struct RouterInput(WorkerMessage<TenantEvent>);

impl RouterInput {
    /// Passes the message to the router.
    #[expect(clippy::wildcard_enum_match_arm, reason = "services send no other message")]
    pub fn apply(self, now: Now, router: &mut ShardRouter, host: &mut dyn WorkerSink) {
        let shard = self.0.shard();
        let (conn, output) = match self.0 {
            WorkerMessage::Deliver(conn, delivery) => (conn, Output::Delivery(delivery)),
            WorkerMessage::Reply(conn, id, reply) => (conn, Output::Reply(id, *reply)),
            WorkerMessage::Notice(conn, notice) => (conn, Output::Notice(notice)),
            WorkerMessage::ShardOutput(_, conn, output) => (conn, output),
            WorkerMessage::ShardConnection(_, command) => {
                let ShardConnectionCommand::Proxy(conn, command) = *command else {
                    unreachable!("local clients control only their proxies");
                };
                let owner = (shard, conn);
                match command {
                    ProxyCommand::Open(login) => router.open_proxy(now, owner, login, host),
                    ProxyCommand::Request(id, request) => {
                        router.proxy_request(now, owner, id, request, host);
                    }
                    ProxyCommand::Close => router.close_proxy(now, owner, host),
                }
                return;
            }
            _ => unreachable!("services send no other message to a worker"),
        };

        router.forward(now, shard, conn, output, host);
    }
}
