//! Worker queues for messages between workers and from the storage engine. Messages move in
//! batches, with one wake-up per batch.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use broker::{BrokerEvent, TenantEventSender, TenantId};
use broker_api::{ConnId, Delivery, Notice, Reply, ShardId};
use mio::{Poll, Token, Waker};
use tokio::sync::Notify;

use crate::client_trace::{ClientTraces, TraceEvent, TraceFilter, TraceReceiver};
use crate::connection::snapshot::{ConnectionQuery, ConnectionSnapshot};
use crate::limits::memory::MemoryLimit;
use crate::limits::rate_buckets::SharedRates;
#[cfg(feature = "cluster")]
use crate::shard_connection_state::{Quorum, ShardConnectionCommand};
use crate::transport::listener::ListenerInfo;
use crate::transport::socket::Socket;
use crate::transport::state::BridgedPeer;

/// The poll token of a worker's waker.
pub(crate) const WAKE: Token = Token(usize::MAX);

/// Worker queue size above which the other workers stop reading their sockets. The same size of the
/// messages that wait for the turns of one tenant stops only the sockets of that tenant.
pub(crate) const CONGESTED_BYTES: usize = 16 * 1024 * 1024;

/// Size of the local clients' queue above which transient messages for them are dropped.
const MAX_LOCAL_BYTES: usize = 1024 * 1024;

/// Bytes charged per message, in addition to any record in it.
pub(crate) const MESSAGE_OVERHEAD: usize = 128;

/// Returns the bytes charged for a queued trace event.
pub(crate) fn trace_event_size(event: &TraceEvent) -> usize {
    MESSAGE_OVERHEAD + event.description.len()
}

/// A message for a worker or for the local clients.
#[derive(Debug)]
pub(crate) enum WorkerMessage<C> {
    /// A query for the worker's connections.
    Query(ConnectionQuery),
    /// A connection was accepted. Sent to local clients that watch connections.
    Connected(Box<ConnectionSnapshot>),
    /// A connection was closed.
    Disconnected(ConnId),
    /// A client trace event for a local client.
    Trace(TraceReceiver, Box<TraceEvent>),
    Deliver(ConnId, Delivery),
    Reply(ConnId, broker_api::RequestId, Box<Reply>),
    Notice(ConnId, Notice),
    /// Events are boxed, because they are much larger and rarer than deliveries.
    Completion(Box<C>),
    /// A publisher must be slowed down for a subscriber on the sending worker.
    Pace(ConnId),
    /// A connection must be closed to free memory.
    Evict(ConnId, MemoryLimit),
    /// A new connection for the worker, with its listener's attributes and, if it is bridged, its
    /// real peer.
    Adopt(Socket, ListenerInfo, Option<Box<BridgedPeer>>),
    #[cfg(feature = "cluster")]
    ShardConnection(ShardId, Box<ShardConnectionCommand>),
    /// An event of the brokers of a data shard.
    #[cfg(feature = "cluster")]
    ShardEvent(ShardId, TenantId, Box<BrokerEvent>),
    /// The output of a data shard, or the output for a local client of any shard's brokers.
    #[cfg(feature = "cluster")]
    ShardOutput(ShardId, ConnId, shard_client::Output),
}

impl<C> WorkerMessage<C> {
    /// Returns the shard that the message belongs to.
    pub(crate) fn shard(&self) -> ShardId {
        #[cfg(feature = "cluster")]
        if let Self::ShardConnection(shard, _)
        | Self::ShardEvent(shard, ..)
        | Self::ShardOutput(shard, ..) = self
        {
            return *shard;
        }
        if let Self::Trace(receiver, _) = self { receiver.shard } else { ShardId::META }
    }

    /// Returns `true` for a delivery, a reply or a notice.
    #[inline]
    pub(crate) fn is_output(&self) -> bool {
        #[cfg(feature = "cluster")]
        if let Self::ShardOutput(..) = self {
            return true;
        }
        matches!(self, Self::Deliver(..) | Self::Reply(..) | Self::Notice(..))
    }

    /// Returns the approximate size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        #[cfg(feature = "cluster")]
        if let Self::ShardOutput(_, _, shard_client::Output::Delivery(delivery)) = self {
            return MESSAGE_OVERHEAD + delivery.message.record.size();
        }
        let Self::Deliver(_, delivery) = self else { return MESSAGE_OVERHEAD };
        MESSAGE_OVERHEAD + delivery.message.record.size()
    }

    /// Returns the receiver and its shard, if the message needs no acknowledgement.
    fn transient_receiver(&self) -> Option<(ShardId, ConnId)> {
        #[cfg(feature = "cluster")]
        if let Self::ShardOutput(shard, conn, shard_client::Output::Delivery(delivery)) = self {
            return delivery.is_live().then_some((*shard, *conn));
        }
        if let Self::Deliver(conn, delivery) = self {
            return delivery.is_live().then_some((ShardId::META, *conn));
        }
        if let Self::Trace(to, _) = self { Some((to.shard, to.conn)) } else { None }
    }

    /// Returns the message for the output of a shard, and the bytes that are charged for it.
    #[cfg(feature = "cluster")]
    pub(crate) fn of_shard(
        shard: ShardId,
        conn: ConnId,
        output: shard_client::Output,
    ) -> (Self, usize) {
        let record_bytes = if let shard_client::Output::Delivery(delivery) = &output {
            delivery.message.record.size()
        } else {
            0
        };
        (Self::ShardOutput(shard, conn, output), MESSAGE_OVERHEAD + record_bytes)
    }
}

/// Takes the deliveries of a local client on the threads that make them. See
/// [`crate::LocalClient::divert_deliveries`].
pub trait DeliveryQueue: std::fmt::Debug + Send + Sync {
    /// Queues or drops a delivery, without blocking and without calling the broker. Returns `true` if
    /// its publisher must be slowed down.
    fn push(&self, delivery: Delivery) -> bool;
}

/// The local clients that have their own [`DeliveryQueue`].
type DivertedClients = HashMap<(ShardId, ConnId), Arc<dyn DeliveryQueue>>;

/// One poll per worker, to be passed to the driver.
#[derive(Debug)]
pub struct Polls(pub(crate) Vec<Poll>);

/// The queues of all workers, followed by the queue of the local clients.
#[derive(Debug)]
pub struct WorkerQueues<C> {
    queues: Vec<WorkerQueue<C>>,
    /// Whether a local client watches connects and disconnects.
    watched: AtomicBool,
    /// The active client traces.
    traces: RwLock<ClientTraces>,
    /// Whether `traces` is non-empty. Readable without the lock.
    traced: AtomicBool,
    /// Number of messages dropped per local client because the worker queue was full.
    dropped: Mutex<HashMap<(ShardId, ConnId), u64>>,
    diverted: RwLock<DivertedClients>,
    /// The rates that the workers and the local clients share.
    pub(crate) rates: SharedRates,
}

/// Wakes the consumer of a worker queue.
#[derive(Debug)]
enum WorkerQueueWaker {
    Worker(Waker),
    LocalClients(Notify),
}

#[derive(Debug)]
struct WorkerQueue<C> {
    messages: Mutex<Vec<WorkerMessage<C>>>,
    /// Approximate size of the queued messages.
    bytes: AtomicUsize,
    /// The tenants for whose turns too many messages wait on this worker.
    congested_tenants: Mutex<Vec<TenantId>>,
    /// Whether `congested_tenants` is non-empty. Readable without the lock.
    has_congested_tenants: AtomicBool,
    waker: WorkerQueueWaker,
    /// The worker looks at the queue before it sleeps again, so a new message needs no wake-up.
    is_awake: AtomicBool,
}

impl<C> WorkerQueue<C> {
    fn new(waker: WorkerQueueWaker) -> Self {
        Self {
            messages: Mutex::default(),
            bytes: AtomicUsize::new(0),
            congested_tenants: Mutex::default(),
            has_congested_tenants: AtomicBool::new(false),
            waker,
            is_awake: AtomicBool::new(false),
        }
    }
}

/// Creates the polls and worker queues for `workers` workers.
///
/// # Errors
///
/// Returns an error if a poll or waker cannot be created.
pub fn worker_queues<C>(workers: u16) -> io::Result<(Polls, Arc<WorkerQueues<C>>)> {
    let mut polls = Vec::new();
    let mut queues = Vec::new();
    for _ in 0..workers {
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKE)?;
        queues.push(WorkerQueue::new(WorkerQueueWaker::Worker(waker)));
        polls.push(poll);
    }
    queues.push(WorkerQueue::new(WorkerQueueWaker::LocalClients(Notify::new())));

    let worker_queues = WorkerQueues {
        queues,
        watched: AtomicBool::new(false),
        traces: RwLock::new(Arc::default()),
        traced: AtomicBool::new(false),
        dropped: Mutex::default(),
        diverted: RwLock::default(),
        rates: SharedRates::default(),
    };
    Ok((Polls(polls), Arc::new(worker_queues)))
}

impl<C> WorkerQueues<C> {
    /// Returns the number of worker queues, which is the number of workers plus one.
    pub(crate) fn len(&self) -> usize {
        self.queues.len()
    }

    /// Returns the index of the local clients' queue, which equals the number of workers.
    pub(crate) fn local_index(&self) -> usize {
        self.queues.len() - 1
    }

    /// Sets whether workers report connects and disconnects.
    pub(crate) fn watch(&self, watched: bool) {
        self.watched.store(watched, Ordering::Relaxed);
    }

    /// Returns `true` if workers report connects and disconnects.
    pub(crate) fn is_watched(&self) -> bool {
        self.watched.load(Ordering::Relaxed)
    }

    /// Replaces the active client traces of one shard's local clients.
    pub(crate) fn set_traces(
        &self,
        shard: ShardId,
        own: impl Iterator<Item = (ConnId, Arc<TraceFilter>)>,
    ) {
        let mut traces = self.traces.write().unwrap_or_else(PoisonError::into_inner);
        let others = traces.iter().filter(|(receiver, _)| receiver.shard != shard).cloned();
        let own = own.map(|(conn, trace)| (TraceReceiver { shard, conn }, trace));
        *traces = others.chain(own).collect();
        self.traced.store(!traces.is_empty(), Ordering::Relaxed);
    }

    /// Returns `true` if a client trace is active.
    pub(crate) fn is_traced(&self) -> bool {
        self.traced.load(Ordering::Relaxed)
    }

    pub(crate) fn traces(&self) -> ClientTraces {
        self.traces.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets or removes the queue that takes the deliveries of a local client.
    pub(crate) fn divert(&self, client: (ShardId, ConnId), queue: Option<Arc<dyn DeliveryQueue>>) {
        let mut all = self.diverted.write().unwrap_or_else(PoisonError::into_inner);
        match queue {
            Some(queue) => all.insert(client, queue),
            None => all.remove(&client),
        };
    }

    /// Returns the queue that takes the deliveries of a local client, if it has one.
    pub(crate) fn diversion(&self, client: (ShardId, ConnId)) -> Option<Arc<dyn DeliveryQueue>> {
        self.diverted.read().unwrap_or_else(PoisonError::into_inner).get(&client).cloned()
    }

    /// Takes the counts of the messages dropped since the last call.
    pub(crate) fn take_dropped(&self) -> HashMap<(ShardId, ConnId), u64> {
        std::mem::take(&mut *self.dropped.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Drops and counts transient deliveries and trace events, which need no acknowledgement.
    /// Called when the local clients' queue is full.
    fn drop_transient(&self, messages: &mut Vec<WorkerMessage<C>>) {
        let mut dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner);
        messages.retain(|message| {
            let Some(receiver) = message.transient_receiver() else { return true };
            *dropped.entry(receiver).or_default() += 1;
            false
        });
    }

    /// Waits until the local clients' queue is notified.
    pub(crate) async fn notified(&self) {
        if let Some(WorkerQueue { waker: WorkerQueueWaker::LocalClients(notify), .. }) =
            self.queues.last()
        {
            notify.notified().await;
        }
    }

    /// Moves `messages` into a worker queue and leaves the vector empty for reuse.
    pub(crate) fn send(
        &self,
        worker: usize,
        messages: &mut Vec<WorkerMessage<C>>,
        mut bytes: usize,
    ) {
        let Some(worker_queue) = self.queues.get(worker) else {
            messages.clear();
            return;
        };

        // Drop transient messages if the queue of the local clients is full. Nothing else limits
        // them: a full worker queue makes the other workers stop reading, but this queue does not.
        let is_full = || worker_queue.bytes.load(Ordering::Relaxed) > MAX_LOCAL_BYTES;
        if worker == self.local_index() && is_full() {
            self.drop_transient(messages);
            if messages.is_empty() {
                // Wake the clients anyway, so that they learn of the drops even if nothing follows.
                worker_queue.wake();
                return;
            }
            // The caller's size included the dropped messages, so estimate that of the rest.
            bytes = messages.len() * MESSAGE_OVERHEAD;
        }

        let mut queue = worker_queue.lock();
        worker_queue.bytes.fetch_add(bytes, Ordering::Relaxed);
        let was_empty = queue.is_empty();
        if was_empty {
            std::mem::swap(&mut *queue, messages);
        } else {
            queue.append(messages);
        }
        drop(queue);

        // Only the first message in a queue needs to wake its worker.
        if was_empty && !worker_queue.is_awake.load(Ordering::Relaxed) {
            worker_queue.wake();
        }
    }

    /// Takes all messages from a worker queue. `into` must be empty.
    pub(crate) fn receive(&self, worker: usize, into: &mut Vec<WorkerMessage<C>>) {
        if let Some(worker_queue) = self.queues.get(worker) {
            let mut queue = worker_queue.lock();
            std::mem::swap(&mut *queue, into);
            worker_queue.bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Suspends the wake-ups for new messages until the worker calls [`Self::may_sleep`].
    pub(crate) fn set_awake(&self, worker: u16) {
        self.queues[usize::from(worker)].is_awake.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the worker's queue is empty. The next message then wakes the worker.
    pub(crate) fn may_sleep(&self, worker: u16) -> bool {
        let worker_queue = &self.queues[usize::from(worker)];
        // A sender that gets the lock later sees this store, and an earlier one has left its message.
        worker_queue.is_awake.store(false, Ordering::Relaxed);
        worker_queue.lock().is_empty()
    }

    /// Records whether too many messages wait for the turns of a tenant on a worker.
    pub(crate) fn set_congested(&self, worker: u16, tenant: TenantId, is_congested: bool) {
        let worker_queue = &self.queues[usize::from(worker)];
        let mut tenants = worker_queue.congested_tenants();
        tenants.retain(|other| *other != tenant);
        if is_congested {
            tenants.push(tenant);
        }
        worker_queue.has_congested_tenants.store(!tenants.is_empty(), Ordering::Relaxed);
    }

    /// Returns `true` if any other worker is congested, as a whole or for this tenant.
    pub(crate) fn others_congested(&self, worker: usize, tenant: TenantId) -> bool {
        let mut workers = self.queues[..self.local_index()].iter().enumerate();
        workers.any(|(number, worker_queue)| number != worker && worker_queue.is_congested(tenant))
    }

    /// Wakes a worker.
    #[cfg(feature = "memory-transport")]
    pub(crate) fn wake(&self, worker: u16) {
        self.queues[usize::from(worker)].wake();
    }

    /// Wakes all workers.
    pub(crate) fn wake_all(&self) {
        for worker_queue in &self.queues {
            worker_queue.wake();
        }
    }

    /// Posts a completion to a worker. Can be called from any thread.
    pub fn complete(&self, worker: u16, completion: C) {
        self.push(worker, WorkerMessage::Completion(Box::new(completion)));
    }

    /// Posts one message that is not charged. Can be called from any thread.
    #[inline]
    pub(crate) fn push(&self, worker: u16, message: WorkerMessage<C>) {
        if let Some(worker_queue) = self.queues.get(usize::from(worker)) {
            let mut queue = worker_queue.lock();
            let was_empty = queue.is_empty();
            queue.push(message);
            drop(queue);
            if was_empty && !worker_queue.is_awake.load(Ordering::Relaxed) {
                worker_queue.wake();
            }
        }
    }
}

#[cfg(feature = "cluster")]
impl<C: Send + 'static> WorkerQueues<C> {
    /// Asks a quorum to confirm a round of a gate, and posts the result to a worker queue.
    pub(crate) fn confirm(
        self: &Arc<Self>,
        index: usize,
        Quorum { confirm, .. }: &Quorum,
        shard: ShardId,
        round: u64,
    ) {
        let worker_queues = self.clone();
        confirm(Box::new(move |is_leader| {
            let message = WorkerMessage::ShardConnection(
                shard,
                Box::new(ShardConnectionCommand::Confirmed { round, is_leader }),
            );
            worker_queues.send(index, &mut vec![message], MESSAGE_OVERHEAD);
        }));
    }
}

impl TenantEventSender for WorkerQueues<(TenantId, BrokerEvent)> {
    fn post(&self, worker: u16, tenant: TenantId, completion: BrokerEvent) {
        self.complete(worker, (tenant, completion));
    }
}

impl<C> WorkerQueue<C> {
    fn lock(&self) -> MutexGuard<'_, Vec<WorkerMessage<C>>> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn congested_tenants(&self) -> MutexGuard<'_, Vec<TenantId>> {
        self.congested_tenants.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_congested(&self, tenant: TenantId) -> bool {
        self.bytes.load(Ordering::Relaxed) > CONGESTED_BYTES
            || (self.has_congested_tenants.load(Ordering::Relaxed)
                && self.congested_tenants().contains(&tenant))
    }

    fn wake(&self) {
        match &self.waker {
            WorkerQueueWaker::Worker(waker) => {
                if let Err(error) = waker.wake() {
                    tracing::error!(%error, "failed to wake I/O worker");
                }
            }
            WorkerQueueWaker::LocalClients(notify) => notify.notify_one(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn message_wakes_a_sleeping_worker_and_keeps_a_busy_one_from_sleeping() {
        let (Polls(mut polls), queues) = worker_queues(1).unwrap();
        let mut wakes = || {
            let mut events = mio::Events::with_capacity(1);
            queues.complete(0, ());
            polls[0].poll(&mut events, Some(Duration::ZERO)).unwrap();
            !events.is_empty()
        };
        queues.set_awake(0);
        assert!(!wakes() && !queues.may_sleep(0));
        queues.set_awake(0);
        queues.receive(0, &mut Vec::new());
        assert!(queues.may_sleep(0) && wakes());
    }
}
