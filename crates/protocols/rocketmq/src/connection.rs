//! The inputs and outputs of a session, as futures (ADR 84).
//!
//! A RocketMQ connection carries many requests at once, and each needs several broker requests. Each
//! is therefore an `async fn` that the session polls after every input. These futures wait only for
//! the session's own inputs, so they need no runtime, socket or clock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, Instant};

use broker_api::{Call, Calls, ClientLabel, Close, Now, Peer, Request, RequestError, SecureRandom};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use model::limits::SizeLimit;
use tokio::sync::oneshot;

use crate::error::{Error, ErrorKind};
use crate::shared::Shared;

/// A connection to the broker.
pub trait BrokerConnection: Sync {
    /// Executes a request.
    fn call<T>(
        &self,
        call: impl Into<Call<T>> + Send,
    ) -> impl Future<Output = Result<T, RequestError>> + Send;
}

/// The buffers between the tasks of a connection and its session.
pub(crate) struct Buffers {
    pub(crate) now: Now,
    pub(crate) timers: BTreeMap<(Instant, u64), oneshot::Sender<()>>,
    pub(crate) spawned: Vec<BoxFuture<'static, ()>>,
    /// The bytes from the peer that a task reads, and the waker of that task.
    pub(crate) input: BytesMut,
    pub(crate) reader: Option<Waker>,
    /// The bytes for the peer: complete chunks, followed by `output`.
    pub(crate) chunks: Vec<Bytes>,
    pub(crate) output: BytesMut,
    pub(crate) oversized: Option<SizeLimit>,
    pub(crate) close: Option<Close>,
    last_id: u64,
    random: SecureRandom,
}

/// The facilities of the tasks of one connection.
pub(crate) struct Connection {
    pub(crate) peer: Peer,
    pub(crate) shared: Arc<Shared>,
    pub(crate) calls: Calls,
    pub(crate) label: Mutex<ClientLabel>,
    buffers: Mutex<Buffers>,
    memory: Arc<AtomicUsize>,
    /// The bytes from [`Connection::track_output`] that the driver has not written yet.
    unsent: Arc<AtomicUsize>,
}

/// Locks a mutex. A session that has panicked is never used again, so poisoning does not matter.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Connection {
    pub(crate) fn new(now: Now, peer: Peer, shared: Arc<Shared>) -> Self {
        let buffers = Mutex::new(Buffers {
            now,
            timers: BTreeMap::new(),
            spawned: Vec::new(),
            input: BytesMut::new(),
            reader: None,
            chunks: Vec::new(),
            output: BytesMut::new(),
            oversized: None,
            close: None,
            last_id: 0,
            random: SecureRandom::new(peer.seed),
        });
        Self {
            peer,
            shared,
            calls: Calls::default(),
            label: Mutex::default(),
            buffers,
            memory: Arc::default(),
            unsent: Arc::default(),
        }
    }

    pub(crate) fn buffers(&self) -> MutexGuard<'_, Buffers> {
        lock(&self.buffers)
    }

    pub(crate) fn now(&self) -> Now {
        self.buffers().now
    }

    /// Returns a number that is unique within the connection.
    pub(crate) fn next_id(&self) -> u64 {
        let mut buffers = self.buffers();
        buffers.last_id += 1;
        buffers.last_id
    }

    /// Returns a number for a subscription. Number 0 belongs to the inbox.
    pub(crate) fn next_subscription(&self) -> u32 {
        u32::try_from(self.next_id() % u64::from(u32::MAX)).unwrap_or_default() + 1
    }

    pub(crate) fn random(&self) -> u128 {
        self.buffers().random.next_u128()
    }

    /// Sends a request that gets no reply.
    pub(crate) fn send_oneway(&self, request: Request) {
        self.calls.send_oneway(request);
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.buffers().spawned.push(Box::pin(task));
    }

    /// Ends the connection after the current input.
    pub(crate) fn close(&self, reason: Close) {
        self.buffers().close.get_or_insert(reason);
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now().instant + duration).await;
    }

    pub(crate) async fn sleep_until(&self, deadline: Instant) {
        /// Removes the timer if the future is dropped early.
        struct Timer<'a>(&'a Connection, (Instant, u64));
        impl Drop for Timer<'_> {
            fn drop(&mut self) {
                self.0.buffers().timers.remove(&self.1);
            }
        }
        if deadline > self.now().instant {
            let timer = Timer(self, (deadline, self.next_id()));
            let (sender, receiver) = oneshot::channel();
            self.buffers().timers.insert(timer.1, sender);
            // The session ends the sleep by dropping the sender.
            let _ = receiver.await;
        }
    }

    /// Waits for a future, or returns `None` at the deadline.
    pub(crate) async fn until<T>(
        &self,
        deadline: Instant,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.sleep_until(deadline) => None,
        }
    }

    /// Counts memory against the connection until the result is dropped.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge { total: self.memory.clone(), bytes: 0 };
        charge.add(bytes);
        charge
    }

    /// Counts a part of a response as unsent until the driver drops it. The driver itself charges
    /// it to the memory budget.
    pub(crate) fn track_output(&self, bytes: BytesMut) -> Bytes {
        struct Tracked {
            bytes: BytesMut,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Tracked {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        let mut charge = Charge { total: self.unsent.clone(), bytes: 0 };
        charge.add(bytes.len());
        Bytes::from_owner(Tracked { bytes, _charge: charge })
    }

    /// Returns `true` if the peer must read its responses before it gets more messages.
    pub(crate) fn is_output_full(&self) -> bool {
        let unsent = self.unsent.load(Ordering::Relaxed) + self.buffers().output.len();
        unsent > self.peer.node.limits.max_pending_bytes
    }

    /// Refuses a request with a large response while the output is full.
    pub(crate) fn check_output(&self) -> Result<(), Error> {
        match self.is_output_full() {
            true => {
                Err(Error::new(ErrorKind::Busy, "the connection has too many unread responses"))
            }
            false => Ok(()),
        }
    }

    /// Returns the bytes that are charged.
    pub(crate) fn memory(&self) -> usize {
        self.memory.load(Ordering::Relaxed)
    }
}

impl BrokerConnection for Connection {
    /// The request is sent at once, so requests keep the order of the calls.
    fn call<T>(
        &self,
        call: impl Into<Call<T>> + Send,
    ) -> impl Future<Output = Result<T, RequestError>> + Send {
        self.calls.call(call)
    }
}

/// Memory that counts against a connection.
#[derive(Debug)]
pub(crate) struct Charge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Charge {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
