//! Charges the buffers of a read before they are allocated, and makes a read wait for room
//! (`docs/internals/storage.md`, "The memory of reads").
//!
//! Only the engine learns the size of a read, because a read returns at least one whole batch. So
//! the caller runs its read in [`ReadScope::run`], and the engine calls [`reserve`] for each buffer.
//!
//! Reads wait in two pools, so that a slow object store does not delay the disk.
//! The buffers that outlive their read are its *results*. Their next holder charges them, and they
//! are counted here only so that further reads can wait until they have been sent.

mod pools;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::budget::MemoryAccount;

pub use self::pools::ReadSource;
use self::pools::{Pools, ReadId, Request, TenantId};
use crate::blocking::{begin_remote_wait, may_block, spend_remote_wait};

/// The size of a batch above which a thread that must not block leaves it to a reader thread.
pub const LARGE_BATCH_BYTES: usize = 2 << 20;
/// The interval at which a waiting read checks the budget, whose changes wake nobody.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    static CURRENT_READ: RefCell<Option<Read>> = const { RefCell::new(None) };
    static READER_THREAD: RefCell<Option<ReaderThread>> = const { RefCell::new(None) };
}

/// The reads of all tenants and shards of a node.
#[derive(Debug, Default)]
pub struct ReadMemory(Mutex<Pools>);

impl ReadMemory {
    fn lock(&self) -> MutexGuard<'_, Pools> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One tenant's access to the [`ReadMemory`].
#[derive(Debug)]
pub struct ReadAccount {
    memory: Arc<ReadMemory>,
    id: TenantId,
}

impl ReadAccount {
    /// Registers a tenant, whose reads are charged to `account`.
    pub fn new(memory: Arc<ReadMemory>, account: Arc<MemoryAccount>) -> Arc<Self> {
        let id = memory.lock().add_tenant(account);
        Arc::new(Self { memory, id })
    }

    /// Begins a read. It is charged with `estimated_bytes` while its buffers are smaller.
    pub fn begin(self: &Arc<Self>, estimated_bytes: usize) -> ReadCharge {
        let id = self.memory.lock().begin(self.id, estimated_bytes);
        let read = Read { memory: self.memory.clone(), tenant: self.id, id };
        ReadCharge { read, _account: self.clone() }
    }
}

impl Drop for ReadAccount {
    fn drop(&mut self) {
        self.memory.lock().remove_tenant(self.id);
    }
}

/// A read, which can have ended. It does not keep the account of a closed tenant alive.
#[derive(Clone, Debug)]
struct Read {
    memory: Arc<ReadMemory>,
    tenant: TenantId,
    id: ReadId,
}

impl Read {
    fn pools(&self) -> MutexGuard<'_, Pools> {
        self.memory.lock()
    }

    /// Charges the bytes of a request, when they have room.
    fn acquire(&self, request: Request) -> Result<(), ReserveError> {
        // Any other thread can be the one that would have to make the room.
        let Some(thread) = READER_THREAD.with_borrow(Clone::clone) else {
            self.pools().charge(self.id, request.bytes);
            return Ok(());
        };

        let mut pools = self.pools();
        let Some(wakeup) = pools.request(self.id, request, (thread.now)()) else { return Ok(()) };
        if !may_block() {
            pools.cancel(self.id);
            return Err(ReserveError);
        }
        let is_in_backlog = pools.is_backlogged(self.id);
        drop(pools);

        // A read in a long backlog keeps its slot, which stops its tenant from starting more.
        (thread.leave_pool)();
        if !is_in_backlog {
            begin_remote_wait();
        }
        self.wait(request, is_in_backlog, &wakeup, thread.now)
    }

    /// Waits until the request has been granted. Only a download gives up.
    fn wait(
        &self,
        request: Request,
        is_in_backlog: bool,
        wakeup: &Condvar,
        now: fn() -> Instant,
    ) -> Result<(), ReserveError> {
        let mut pools = self.pools();
        let mut checked_at = now();
        while pools.is_waiting(self.id) {
            let waited = now().saturating_duration_since(checked_at);
            checked_at += waited;
            if request.source == ReadSource::ObjectStore {
                // During an outage, the slots of the backlog must return to the local reads.
                let delays_local_reads = is_in_backlog && pools.is_store_stalled(checked_at);
                if delays_local_reads || spend_remote_wait(waited) == Some(Duration::ZERO) {
                    pools.cancel(self.id);
                    return Err(ReserveError);
                }
            }

            let woken = wakeup.wait_timeout(pools, POLL_INTERVAL);
            (pools, _) = woken.unwrap_or_else(PoisonError::into_inner);
            pools.poll(now());
        }
        Ok(())
    }
}

/// The charge of one read. Dropping it ends the read, and lets waiting ones continue.
#[derive(Debug)]
pub struct ReadCharge {
    read: Read,
    _account: Arc<ReadAccount>,
}

impl ReadCharge {
    /// Returns the scope in which the read runs. It does not keep the charge alive, so the read can
    /// pass the charge on together with its result.
    pub fn scope(&self) -> ReadScope {
        ReadScope(self.read.clone())
    }
}

impl Drop for ReadCharge {
    fn drop(&mut self) {
        self.read.pools().end(self.read.id);
    }
}

/// Attributes the buffers of a thread to a [`ReadCharge`].
#[derive(Clone, Debug)]
pub struct ReadScope(Read);

impl ReadScope {
    /// Runs `work`, and charges the buffers that it reserves.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT_READ.replace(Some(self.0.clone()));
        let result = work();
        CURRENT_READ.set(outer);
        result
    }

    /// Leaves only the reserved buffers charged. It suits a read that starts a long wait.
    pub fn drop_estimate(&self) {
        self.0.pools().drop_estimate(self.0.id);
    }
}

/// A thread whose only work is reads, and which can therefore wait for room.
#[derive(Clone)]
pub struct ReaderThread {
    /// Reads the clock.
    pub now: fn() -> Instant,
    /// Lets another thread run the queued reads. It is called before each wait.
    pub leave_pool: Rc<dyn Fn()>,
}

impl ReaderThread {
    /// Runs `work`, whose reads wait for room.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let outer = READER_THREAD.replace(Some(self));
        let result = work();
        READER_THREAD.set(outer);
        result
    }
}

model::opaque_debug!(ReaderThread);

/// The reason why [`reserve`] has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("earlier reads hold the memory that it needs; retry later")]
pub struct ReserveError;

/// Reserves the memory of the buffers that the caller allocates next. A [`ReaderThread`] waits
/// until they have room. Outside a [`ReadScope`], this does nothing.
///
/// The caller must hold no lock that a worker needs.
///
/// # Errors
///
/// Fails instead of waiting in a [`NonBlocking`](crate::NonBlocking) scope. A download also fails
/// at the limit of [`limit_remote_wait`](crate::limit_remote_wait), or if too many wait for a
/// store that does not answer.
#[inline]
pub fn reserve(bytes: usize, source: ReadSource) -> Result<Reservation, ReserveError> {
    let Some(read) = CURRENT_READ.with_borrow(Clone::clone) else {
        return Ok(Reservation::default());
    };
    read.acquire(Request { bytes, source })?;
    Ok(Reservation { read: Some(read), bytes })
}

/// Bytes that are charged to a read. Dropping the value releases those that no buffer has taken.
#[derive(Debug, Default)]
pub struct Reservation {
    /// `None` outside a [`ReadScope`].
    read: Option<Read>,
    bytes: usize,
}

impl Reservation {
    /// Adds bytes for a buffer that must grow. It never fails: a thread that must not wait is
    /// charged at once.
    pub fn grow(&mut self, bytes: usize) {
        let Some(read) = CURRENT_READ.with_borrow(Clone::clone) else { return };
        if read.acquire(Request { bytes, source: ReadSource::Disk }).is_err() {
            read.pools().charge(read.id, bytes);
        }
        self.read = Some(read);
        self.bytes += bytes;
    }

    /// Moves the charge for a buffer into it, so that it lasts as long as any slice of the result.
    #[inline]
    pub fn attach(&mut self, buffer: Bytes) -> Bytes {
        if self.read.is_none() {
            return buffer;
        }
        let bytes = buffer.len().min(self.bytes);
        self.bytes -= bytes;
        let reservation = Self { read: self.read.clone(), bytes };
        Bytes::from_owner(ChargedBuffer { buffer, _reservation: reservation })
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        if let Some(read) = &self.read
            && self.bytes > 0
        {
            read.pools().release(read.tenant, read.id, self.bytes);
        }
    }
}

struct ChargedBuffer {
    buffer: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ChargedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}
