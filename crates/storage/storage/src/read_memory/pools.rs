//! Decides which waiting read gets its memory next.
//!
//! A read that holds more than [`SMALL_BYTES`] is a *member* of a pool. A pool grants requests
//! while its members hold less than its capacity, so an empty pool grants one of any size. If all
//! members of a full pool wait for more, the largest one continues. No read therefore waits forever
//! for another, and a pool exceeds its capacity by the needs of one read.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Condvar};
use std::time::{Duration, Instant};

use model::budget::{MemoryAccount, MemoryClass};

use super::LARGE_BATCH_BYTES;

/// The bytes that a read can hold without waiting. Its caller limits the number of reads.
const SMALL_BYTES: usize = 512 << 10;
/// The capacity of a pool as a percentage of the budget, and in bytes. One tenant can fill it with
/// the same percentage of its quota.
const CAPACITY_PERCENT: u64 = 6;
const CAPACITY_BYTES_MAX: usize = 256 << 20;
/// The number of waiting reads from which a tenant's further ones form a backlog.
const WAITING_MAX: usize = 64;

/// A large read waits for unsent output if it would raise the usage above this percentage. The
/// driver closes connections from 80 %, if they hold [`OUTPUT_PERCENT`] (ADR 36).
const ROOM_PERCENT: u64 = 75;
const OUTPUT_PERCENT: u64 = 15;
/// The usage from which stalled output lets only one large read pass in each [`STALL_TIMEOUT`].
const CRITICAL_PERCENT: u64 = 90;
/// The time without progress after which the receivers of output, or the store, count as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The place from which a buffer is filled. Each has its own pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    /// A local file, or memory.
    Disk,
    /// A download for which the thread waits.
    ObjectStore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TenantId(u64);

/// Identifies a read. Older reads have lower ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadId(u64);

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) bytes: usize,
    pub(super) source: ReadSource,
}

#[derive(Debug)]
struct Tenant {
    account: Arc<MemoryAccount>,
    /// The size of its results.
    result_bytes: usize,
    /// The number of the last grant that made one of its reads a member.
    last_turn: u64,
    /// The time since which its large reads have found no room in the budget.
    full_since: Option<Instant>,
}

#[derive(Debug)]
struct ReadState {
    tenant: TenantId,
    estimated_bytes: usize,
    reserved_bytes: usize,
    /// The pool of which it is a member.
    pool: Option<ReadSource>,
    waiting: Option<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    pool: ReadSource,
    wakeup: Arc<Condvar>,
}

impl ReadState {
    fn charged_bytes(&self) -> u64 {
        self.estimated_bytes.max(self.reserved_bytes) as u64
    }

    fn waits_in(&self, pool: ReadSource) -> bool {
        self.waiting.as_ref().is_some_and(|waiter| waiter.pool == pool)
    }
}

/// The room that the budget or a quota has for a large read, from the most to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Headroom {
    /// The read fits, or there is too little output to wait for.
    Enough,
    /// Its delivery could make the driver close a connection.
    Short,
    /// Closed connections have not kept the usage down.
    Critical,
}

impl Headroom {
    fn of(limit: u64, usage_of: impl Fn(MemoryClass) -> u64, results: usize, bytes: usize) -> Self {
        // Most results are charged by their holders. Others, such as replies, wait in queues.
        let holders = [MemoryClass::Connections, MemoryClass::Cursors, MemoryClass::Queues];
        let uncharged = (results as u64).saturating_sub(holders.map(&usage_of).iter().sum());
        let output = usage_of(MemoryClass::Connections) + uncharged;
        let used = MemoryClass::ALL.iter().copied().map(&usage_of).sum::<u64>() + uncharged;

        let percent = |percent: u64| limit / 100 * percent;
        if output < percent(OUTPUT_PERCENT) || used + bytes as u64 <= percent(ROOM_PERCENT) {
            Self::Enough
        } else if used < percent(CRITICAL_PERCENT) {
            Self::Short
        } else {
            Self::Critical
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Pools {
    tenants: BTreeMap<TenantId, Tenant>,
    reads: BTreeMap<ReadId, ReadState>,
    /// The source of ids and of the numbers of turns.
    sequence: u64,
    waiting_count: usize,
    /// The size of the results of all tenants.
    result_bytes: usize,
    /// The time of the last request or poll.
    now: Option<Instant>,
    /// The time of the last grant in the pool of the object store.
    store_granted_at: Option<Instant>,
}

impl Pools {
    fn next_number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    pub(super) fn add_tenant(&mut self, account: Arc<MemoryAccount>) -> TenantId {
        let id = TenantId(self.next_number());
        let tenant = Tenant { account, result_bytes: 0, last_turn: 0, full_since: None };
        self.tenants.insert(id, tenant);
        id
    }

    pub(super) fn remove_tenant(&mut self, id: TenantId) {
        debug_assert!(self.reads.values().all(|read| read.tenant != id), "a read keeps its tenant");
        self.tenants.remove(&id);
    }

    fn tenant_mut(&mut self, id: TenantId) -> &mut Tenant {
        self.tenants.get_mut(&id).expect("a read keeps its tenant")
    }

    pub(super) fn begin(&mut self, tenant: TenantId, estimated_bytes: usize) -> ReadId {
        let id = ReadId(self.next_number());
        let read =
            ReadState { tenant, estimated_bytes: 0, reserved_bytes: 0, pool: None, waiting: None };
        self.reads.insert(id, read);
        self.update(id, |read| read.estimated_bytes = estimated_bytes);
        id
    }

    /// Ends a read, whose remaining buffers become results.
    pub(super) fn end(&mut self, id: ReadId) {
        let read = self.reads.remove(&id).expect("a read ends once");
        debug_assert!(read.waiting.is_none(), "a read ends after its work");
        self.result_bytes += read.reserved_bytes;
        let tenant = self.tenant_mut(read.tenant);
        tenant.result_bytes += read.reserved_bytes;
        tenant.account.adjust(MemoryClass::Cursors, read.charged_bytes(), 0);
        self.dispatch();
    }

    /// Changes a running read, and adjusts its charge.
    fn update(&mut self, id: ReadId, change: impl FnOnce(&mut ReadState)) {
        let read = self.reads.get_mut(&id).expect("a read ends after its work");
        let before = read.charged_bytes();
        change(read);
        let account = &self.tenants[&read.tenant].account;
        account.adjust(MemoryClass::Cursors, before, read.charged_bytes());
    }

    pub(super) fn drop_estimate(&mut self, id: ReadId) {
        // An engine without threads runs the next load inside the one that has just ended.
        if self.reads.contains_key(&id) {
            self.update(id, |read| read.estimated_bytes = 0);
        }
    }

    /// Charges bytes whether or not they have room.
    pub(super) fn charge(&mut self, id: ReadId, bytes: usize) {
        self.update(id, |read| read.reserved_bytes += bytes);
    }

    /// Releases the bytes of a read, or those of a result if the read has ended.
    pub(super) fn release(&mut self, tenant: TenantId, id: ReadId, bytes: usize) {
        if self.reads.contains_key(&id) {
            self.update(id, |read| {
                read.reserved_bytes -= bytes;
                // A scan leaves its pool between two large batches, so that others get a turn.
                if read.reserved_bytes <= SMALL_BYTES {
                    read.pool = None;
                }
            });
            self.dispatch();
        } else {
            self.result_bytes -= bytes;
            if let Some(tenant) = self.tenants.get_mut(&tenant) {
                tenant.result_bytes -= bytes;
            }
        }
    }

    /// Grants a request, or queues it and returns the variable that signals its grant.
    pub(super) fn request(
        &mut self,
        id: ReadId,
        Request { bytes, source }: Request,
        now: Instant,
    ) -> Option<Arc<Condvar>> {
        let read = &self.reads[&id];
        if read.reserved_bytes + bytes <= SMALL_BYTES {
            self.charge(id, bytes);
            return None;
        }

        // A member of the store's pool stays there. The pools could otherwise wait for each other.
        let pool = match read.pool {
            Some(ReadSource::ObjectStore) => ReadSource::ObjectStore,
            Some(ReadSource::Disk) | None => source,
        };
        let wakeup = Arc::new(Condvar::new());
        self.update(id, |read| read.waiting = Some(Waiter { bytes, pool, wakeup: wakeup.clone() }));
        self.waiting_count += 1;

        self.poll(now);
        self.is_waiting(id).then_some(wakeup)
    }

    /// Withdraws the request of a waiting read.
    pub(super) fn cancel(&mut self, id: ReadId) {
        debug_assert!(self.is_waiting(id), "the caller has checked under the same lock");
        self.update(id, |read| read.waiting = None);
        self.waiting_count -= 1;
    }

    pub(super) fn is_waiting(&self, id: ReadId) -> bool {
        self.reads[&id].waiting.is_some()
    }

    /// Returns `true` if too many reads wait, and this is not the only one of its tenant.
    pub(super) fn is_backlogged(&self, id: ReadId) -> bool {
        let tenant = self.reads[&id].tenant;
        let waits_too = |read: &&ReadState| read.tenant == tenant && read.waiting.is_some();
        self.waiting_count > WAITING_MAX && self.reads.values().filter(waits_too).count() > 1
    }

    /// Returns `true` if the running downloads have let no other one start for a while.
    pub(super) fn is_store_stalled(&self, now: Instant) -> bool {
        let is_downloading = |read: &ReadState| read.pool == Some(ReadSource::ObjectStore);
        self.store_granted_at.is_some_and(|at| now >= at + STALL_TIMEOUT)
            && self.reads.values().any(is_downloading)
    }

    /// Grants the requests that have room at this time.
    pub(super) fn poll(&mut self, now: Instant) {
        self.now = self.now.max(Some(now));
        self.dispatch();
    }

    fn dispatch(&mut self) {
        let Some(now) = self.now else { return };
        // A grant of the store's pool can take a member out of that of the disk, so it comes first.
        for pool in [ReadSource::ObjectStore, ReadSource::Disk] {
            while self.waiting_count > 0
                && let Some(id) = self.select(pool, now)
            {
                self.grant(id, now);
            }
        }
    }

    fn members(&self, pool: ReadSource) -> impl Iterator<Item = (&ReadId, &ReadState)> {
        self.reads.iter().filter(move |(_, read)| read.pool == Some(pool))
    }

    /// Returns the read whose request a pool must grant now.
    fn select(&mut self, pool: ReadSource, now: Instant) -> Option<ReadId> {
        // All accounts belong to one budget.
        let budget = &**self.tenants.values().next()?.account;
        let held: usize = self.members(pool).map(|(_, read)| read.reserved_bytes).sum();
        let has_capacity = held < budget.share(CAPACITY_PERCENT, CAPACITY_BYTES_MAX).max(1);

        // Members come first, because they release their memory only when they have finished.
        let waiting_members = self.members(pool).filter(|(_, read)| read.waits_in(pool));
        let largest = waiting_members.max_by_key(|(id, read)| (read.reserved_bytes, Reverse(**id)));
        if let Some((&id, _)) = largest {
            let do_all_wait = self.members(pool).all(|(_, read)| read.waits_in(pool));
            return (has_capacity || do_all_wait).then_some(id);
        }
        if !has_capacity {
            return None;
        }

        // Tenants take turns. Within a tenant, the oldest read comes first.
        let mut oldest = BTreeMap::new();
        for (&id, read) in self.reads.iter().filter(|(_, read)| read.waits_in(pool)) {
            oldest.entry((self.tenants[&read.tenant].last_turn, read.tenant)).or_insert(id);
        }
        oldest.into_values().find(|&id| self.admit(id, pool, now))
    }

    /// Returns `true` if the tenant of a read that is not a member has room for it. The caller must
    /// then grant its request.
    fn admit(&mut self, id: ReadId, pool: ReadSource, now: Instant) -> bool {
        let read = &self.reads[&id];
        let Tenant { account, result_bytes, .. } = &self.tenants[&read.tenant];
        let own = self.members(pool).filter(|(_, other)| other.tenant == read.tenant);
        let held: usize = own.map(|(_, other)| other.reserved_bytes).sum();
        if held >= account.share(CAPACITY_PERCENT, CAPACITY_BYTES_MAX).max(1) {
            return false;
        }

        let bytes = read.waiting.as_ref().expect("only waiting reads are selected").bytes;
        if bytes <= LARGE_BATCH_BYTES {
            return true;
        }
        let in_budget =
            Headroom::of(account.limit(), |class| account.used_by(class), self.result_bytes, bytes);
        let in_quota =
            Headroom::of(account.quota(), |class| account.usage_of(class), *result_bytes, bytes);
        self.tenant_mut(read.tenant).pass(in_budget.max(in_quota), now)
    }

    fn grant(&mut self, id: ReadId, now: Instant) {
        self.update(id, |read| {
            let Waiter { bytes, pool, wakeup } = read.waiting.take().expect("it was selected");
            read.reserved_bytes += bytes;
            read.pool = Some(pool);
            wakeup.notify_one();
        });
        self.waiting_count -= 1;

        let ReadState { tenant, pool, .. } = self.reads[&id];
        self.tenant_mut(tenant).last_turn = self.next_number();
        if pool == Some(ReadSource::ObjectStore) {
            self.store_granted_at = Some(now);
        }
    }
}

impl Tenant {
    /// Returns `true` if a large read can start. It waits for output only while that is being
    /// sent. Stalled receivers would keep their memory forever, so reads then continue, which makes
    /// the driver close the largest connections.
    fn pass(&mut self, room: Headroom, now: Instant) -> bool {
        let is_stalled = now >= *self.full_since.get_or_insert(now) + STALL_TIMEOUT;
        match room {
            Headroom::Enough => {
                self.full_since = None;
                true
            }
            Headroom::Short => is_stalled,
            Headroom::Critical => {
                if is_stalled {
                    self.full_since = Some(now);
                }
                is_stalled
            }
        }
    }
}
