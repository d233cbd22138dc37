//! What other workers and the engine have for a worker: moved in batches, one wake-up each.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use broker::{BrokerEvent, TenantEventSender, TenantId};
use mio::net::TcpStream;
use mio::{Poll, Token, Waker};
use protocol::{ConnId, Delivery, Notice, Reply};
use tokio::sync::Notify;

use super::acceptor::ListenerInfo;
use super::look::{ConnectionQuery, ConnectionSnapshot};
use super::passage::BridgedPeer;
use super::tap::{ClientTraces, TraceEvent};

/// The token of wake-ups.
pub(super) const WAKE: Token = Token(usize::MAX);

/// A mailbox with more bytes than this is behind: who fills it reads no sockets meanwhile.
const CONGESTED_BYTES: usize = 16 * 1024 * 1024;

/// Bytes in the callers' mailbox above which they get no live messages.
const MAX_LOCAL_BYTES: usize = 1024 * 1024;

/// What a parcel counts besides the record in it.
pub(super) const MESSAGE_OVERHEAD: usize = 128;

/// One thing for a worker.
#[derive(Debug)]
pub(super) enum WorkerMessage<C> {
    /// Someone wants to know about connections.
    Query(ConnectionQuery),
    /// A connection was taken in: for callers that watch.
    Connected(Box<ConnectionSnapshot>),
    /// A connection has ended.
    Disconnected(ConnId),
    /// Something happened that a caller wants to see.
    Trace(ConnId, Box<TraceEvent>),
    Deliver(ConnId, Delivery),
    Reply(ConnId, protocol::RequestId, Box<Reply>),
    Notice(ConnId, Notice),
    Completion(C),
    /// A connection to take over, where it came in, and who is there if its socket does not know.
    Adopt(TcpStream, ListenerInfo, Option<Box<BridgedPeer>>),
}

/// One poll for each worker, to be given to the driver.
#[derive(Debug)]
pub struct Polls(pub(super) Vec<Poll>);

/// The mailboxes of all workers, and behind them the one of callers without a socket.
#[derive(Debug)]
pub struct Mailboxes<C> {
    boxes: Vec<Mailbox<C>>,
    /// Someone wants to know of connections that come and go.
    watched: AtomicBool,
    /// What callers want to see of connections.
    traces: RwLock<ClientTraces>,
    /// Whether there is any, for a look without the lock.
    traced: AtomicBool,
    /// Messages that callers did not get because their mailbox was full.
    dropped: Mutex<HashMap<ConnId, u64>>,
}

/// What wakes whoever empties a mailbox.
#[derive(Debug)]
enum MailboxWaker {
    Worker(Waker),
    LocalClients(Notify),
}

#[derive(Debug)]
struct Mailbox<C> {
    messages: Mutex<Vec<WorkerMessage<C>>>,
    /// Bytes of the parcels, about.
    bytes: AtomicUsize,
    waker: MailboxWaker,
}

impl<C> Mailbox<C> {
    fn new(waker: MailboxWaker) -> Self {
        Self { messages: Mutex::new(Vec::new()), bytes: AtomicUsize::new(0), waker }
    }
}

/// Makes the polls and mailboxes of `workers` workers.
///
/// # Errors
///
/// What the operating system says.
pub fn mailboxes<C>(workers: u16) -> io::Result<(Polls, Arc<Mailboxes<C>>)> {
    let mut polls = Vec::new();
    let mut boxes = Vec::new();
    for _ in 0..workers {
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKE)?;
        boxes.push(Mailbox::new(MailboxWaker::Worker(waker)));
        polls.push(poll);
    }
    boxes.push(Mailbox::new(MailboxWaker::LocalClients(Notify::new())));
    let (watched, traced) = (AtomicBool::new(false), AtomicBool::new(false));
    let (traces, dropped) = (RwLock::new(Arc::default()), Mutex::default());
    Ok((Polls(polls), Arc::new(Mailboxes { boxes, watched, traces, traced, dropped })))
}

impl<C> Mailboxes<C> {
    /// How many there are: one more than workers.
    pub(super) fn len(&self) -> usize {
        self.boxes.len()
    }

    /// The number of the callers' mailbox.
    pub(super) fn local_index(&self) -> usize {
        self.boxes.len() - 1
    }

    /// Whether workers are to tell of connections that come and go.
    pub(super) fn watch(&self, watched: bool) {
        self.watched.store(watched, Ordering::Relaxed);
    }

    /// Whether they are.
    pub(super) fn is_watched(&self) -> bool {
        self.watched.load(Ordering::Relaxed)
    }

    /// What workers are to tell of connections from now on.
    pub(super) fn set_traces(&self, traces: ClientTraces) {
        self.traced.store(!traces.is_empty(), Ordering::Relaxed);
        *self.traces.write().unwrap_or_else(PoisonError::into_inner) = traces;
    }

    /// Whether there is anything to tell.
    pub(super) fn is_traced(&self) -> bool {
        self.traced.load(Ordering::Relaxed)
    }

    pub(super) fn traces(&self) -> ClientTraces {
        self.traces.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What callers did not get since this was last asked.
    pub(super) fn take_dropped(&self) -> HashMap<ConnId, u64> {
        std::mem::take(&mut *self.dropped.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Leaves messages out that a full mailbox of callers has no room for. They are live ones:
    /// nobody waits for an answer to them.
    fn drop_transient(&self, messages: &mut Vec<WorkerMessage<C>>) {
        let mut dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner);
        messages.retain(|message| {
            let (WorkerMessage::Deliver(conn, _) | WorkerMessage::Trace(conn, _)) = message else {
                return true;
            };
            let must_keep =
                matches!(message, WorkerMessage::Deliver(_, delivery) if !delivery.is_live());
            if !must_keep {
                *dropped.entry(*conn).or_default() += 1;
            }
            must_keep
        });
    }

    /// Waits until something comes to the callers' mailbox.
    pub(super) async fn notified(&self) {
        if let Some(Mailbox { waker: MailboxWaker::LocalClients(notify), .. }) = self.boxes.last() {
            notify.notified().await;
        }
    }

    /// Hands a worker all that is in `parcels`, and takes their memory back empty.
    pub(super) fn send(
        &self,
        worker: usize,
        messages: &mut Vec<WorkerMessage<C>>,
        mut bytes: usize,
    ) {
        let Some(mailbox) = self.boxes.get(worker) else {
            messages.clear();
            return;
        };
        let is_full = || mailbox.bytes.load(Ordering::Relaxed) > MAX_LOCAL_BYTES;
        if worker == self.local_index() && is_full() {
            self.drop_transient(messages);
            if messages.is_empty() {
                // Callers are to know what they missed, also when nothing follows.
                return mailbox.wake();
            }
            bytes = messages.len() * MESSAGE_OVERHEAD;
        }
        let mut queue = mailbox.lock();
        mailbox.bytes.fetch_add(bytes, Ordering::Relaxed);
        let first = queue.is_empty();
        if first {
            std::mem::swap(&mut *queue, messages);
        } else {
            queue.append(messages);
        }
        drop(queue);
        if first {
            mailbox.wake();
        }
    }

    /// Takes everything out of a worker's own mailbox; `into` is empty.
    pub(super) fn receive(&self, worker: usize, into: &mut Vec<WorkerMessage<C>>) {
        if let Some(mailbox) = self.boxes.get(worker) {
            let mut queue = mailbox.lock();
            std::mem::swap(&mut *queue, into);
            mailbox.bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Whether another worker than this one is behind.
    pub(super) fn others_congested(&self, worker: usize) -> bool {
        self.boxes[..self.local_index()].iter().enumerate().any(|(number, mailbox)| {
            number != worker && mailbox.bytes.load(Ordering::Relaxed) > CONGESTED_BYTES
        })
    }

    /// Wakes all workers.
    pub(super) fn wake_all(&self) {
        for mailbox in &self.boxes {
            mailbox.wake();
        }
    }

    /// Hands a worker what the engine finished, from any thread.
    pub fn complete(&self, worker: u16, completion: C) {
        if let Some(mailbox) = self.boxes.get(usize::from(worker)) {
            let mut queue = mailbox.lock();
            let first = queue.is_empty();
            queue.push(WorkerMessage::Completion(completion));
            drop(queue);
            if first {
                mailbox.wake();
            }
        }
    }
}

impl TenantEventSender for Mailboxes<(TenantId, BrokerEvent)> {
    fn post(&self, worker: u16, tenant: TenantId, completion: BrokerEvent) {
        self.complete(worker, (tenant, completion));
    }
}

impl<C> Mailbox<C> {
    fn lock(&self) -> MutexGuard<'_, Vec<WorkerMessage<C>>> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(&self) {
        match &self.waker {
            MailboxWaker::Worker(waker) => {
                if let Err(error) = waker.wake() {
                    tracing::error!(%error, "a worker could not be woken");
                }
            }
            MailboxWaker::LocalClients(notify) => notify.notify_one(),
        }
    }
}
