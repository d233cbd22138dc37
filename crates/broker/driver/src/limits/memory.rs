//! The memory of connections: the charge for frames that they share, and the choice of the
//! connection to close when memory is low (ADR 36).
//!
//! ```text
//!  use of the budget or of a tenant's quota   the largest connection is closed if
//!  80 %                                       the large connections together hold 15 % of it
//!  95 %                                       it holds 64 KiB
//! ```
//!
//! The first rule ends the pressure before publishes are rejected at 90 %. It spares consumers when
//! other data fills the memory, because they are the ones that free it.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use broker_api::ConnId;
use model::budget::{MemoryAccount, MemoryBudget, MemoryClass};

/// A connection that holds this many bytes is large. Sizes are rounded down to a multiple of it, so
/// that small changes take no lock.
pub(crate) const LARGE_BYTES: usize = 8 * 1024;

/// The used percentage from which a connection is closed if [`LARGE_PERCENT`] is also reached.
const PRESSURE_PERCENT: u64 = 80;

/// The percentage that the large connections must hold to count as the cause of the pressure.
const LARGE_PERCENT: u64 = 15;

/// The used percentage from which a connection that holds [`CRITICAL_BYTES`] is always closed.
const CRITICAL_PERCENT: u64 = 95;

/// See [`CRITICAL_PERCENT`].
const CRITICAL_BYTES: u64 = 64 * 1024;

/// The limit that made the server close a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryLimit {
    Budget,
    /// The share of the budget that small incomplete frames can hold under pressure.
    IncompleteFrames,
    TenantQuota,
}

/// The large connections of the server or of one tenant.
#[derive(Debug, Default)]
struct Ranking {
    /// The connections that have not been selected for closing, by size.
    by_size: BTreeSet<(u64, ConnId)>,
    /// Their total size.
    bytes: u64,
    /// The total size of the selected connections, which their workers are about to release.
    closing_bytes: u64,
}

impl Ranking {
    fn insert(&mut self, conn: ConnId, entry: Entry) {
        if entry.is_closing {
            self.closing_bytes += entry.bytes;
        } else {
            self.bytes += entry.bytes;
            self.by_size.insert((entry.bytes, conn));
        }
    }

    fn remove(&mut self, conn: ConnId, entry: Entry) {
        if entry.is_closing {
            self.closing_bytes -= entry.bytes;
        } else {
            self.bytes -= entry.bytes;
            self.by_size.remove(&(entry.bytes, conn));
        }
    }

    /// Returns the connection to close when `used` of `limit` bytes are in use.
    fn select(&self, used: u64, limit: u64) -> Option<ConnId> {
        let &(largest, conn) = self.by_size.last()?;
        let used = used.saturating_sub(self.closing_bytes);
        let is_cause = reaches(used, PRESSURE_PERCENT, limit) && is_large_share(self.bytes, limit);
        let is_critical = reaches(used, CRITICAL_PERCENT, limit) && largest >= CRITICAL_BYTES;
        (is_cause || is_critical).then_some(conn)
    }
}

/// Returns `true` if `bytes` are at least `percent` of `limit`.
pub(super) fn reaches(bytes: u64, percent: u64, limit: u64) -> bool {
    u128::from(bytes) * 100 >= u128::from(limit) * u128::from(percent)
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    bytes: u64,
    /// The address of the tenant's account, which the connection keeps alive.
    tenant: usize,
    is_closing: bool,
}

#[derive(Debug, Default)]
struct Rankings {
    entries: HashMap<ConnId, Entry>,
    all: Ranking,
    by_tenant: HashMap<usize, Ranking>,
    /// The selected connections that their workers have not taken or released yet.
    selected: Vec<(ConnId, MemoryLimit)>,
}

impl Rankings {
    fn insert(&mut self, conn: ConnId, entry: Entry) {
        self.entries.insert(conn, entry);
        self.all.insert(conn, entry);
        self.by_tenant.entry(entry.tenant).or_default().insert(conn, entry);
    }

    fn remove(&mut self, conn: ConnId) -> Option<Entry> {
        let entry = self.entries.remove(&conn)?;
        self.all.remove(conn, entry);
        let ranking = self.by_tenant.get_mut(&entry.tenant)?;
        ranking.remove(conn, entry);
        if ranking.bytes + ranking.closing_bytes == 0 {
            self.by_tenant.remove(&entry.tenant);
        }
        Some(entry)
    }

    fn mark_closing(&mut self, conn: ConnId, limit: MemoryLimit) {
        if let Some(entry) = self.remove(conn) {
            self.selected.push((conn, limit));
            self.insert(conn, Entry { is_closing: true, ..entry });
        }
    }
}

/// The large connections of all workers, ranked by size.
#[derive(Debug, Default)]
pub(crate) struct LargeConnections(Mutex<Rankings>);

impl LargeConnections {
    fn lock(&self) -> MutexGuard<'_, Rankings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the bytes that a connection holds. A size of 0 removes it.
    pub(crate) fn set(&self, conn: ConnId, account: &Arc<MemoryAccount>, bytes: usize) {
        let mut rankings = self.lock();
        let is_closing = rankings.remove(conn).is_some_and(|entry| entry.is_closing);
        if bytes > 0 {
            let tenant = Arc::as_ptr(account).addr();
            rankings.insert(conn, Entry { bytes: bytes as u64, tenant, is_closing });
        } else if is_closing {
            rankings.selected.retain(|(selected, _)| *selected != conn);
        }
    }

    /// Takes a connection of this worker that has been selected for closing. A busy worker learns
    /// of it here before it reads its queue.
    pub(crate) fn take_selected(&self, worker: u16) -> Option<(ConnId, MemoryLimit)> {
        let selected = &mut self.lock().selected;
        let index = selected.iter().position(|(conn, _)| conn.worker == worker)?;
        Some(selected.swap_remove(index))
    }

    /// Returns `true` if closing large connections will end the current pressure, so that new
    /// connections need not be rejected.
    pub(crate) fn can_end_pressure(&self, budget: &MemoryBudget) -> bool {
        let rankings = self.lock();
        let bytes = rankings.all.bytes + rankings.all.closing_bytes;
        is_large_share(bytes, budget.limit())
            && !is_tight(budget.used().saturating_sub(bytes), budget.limit())
    }

    /// Selects the next connection to close for the server's budget. The caller must close it.
    pub(crate) fn select(&self, budget: &MemoryBudget) -> Option<ConnId> {
        let used = budget.used();
        if !is_tight(used, budget.limit()) {
            return None;
        }

        let mut rankings = self.lock();
        let conn = rankings.all.select(used, budget.limit())?;
        rankings.mark_closing(conn, MemoryLimit::Budget);
        Some(conn)
    }

    /// Selects the next connection to close for a tenant's quota. The caller must close it.
    pub(crate) fn select_in_tenant(&self, account: &Arc<MemoryAccount>) -> Option<ConnId> {
        let used = account.usage();
        if !is_tight(used, account.quota()) {
            return None;
        }

        let mut rankings = self.lock();
        let ranking = rankings.by_tenant.get(&Arc::as_ptr(account).addr())?;
        let conn = ranking.select(used, account.quota())?;
        rankings.mark_closing(conn, MemoryLimit::TenantQuota);
        Some(conn)
    }
}

/// Returns `true` if connections that hold `bytes` together count as the cause of the pressure.
pub(super) fn is_large_share(bytes: u64, limit: u64) -> bool {
    reaches(bytes, LARGE_PERCENT, limit)
}

/// Returns `true` if memory is so low that connections can be closed.
pub(super) fn is_tight(used: u64, limit: u64) -> bool {
    reaches(used, PRESSURE_PERCENT, limit)
}

/// The charge for one large frame, which all connections that wait to write it share. Dropping the
/// last reference releases it.
#[derive(Debug)]
pub(crate) struct FrameCharge {
    account: Arc<MemoryAccount>,
    bytes: AtomicUsize,
}

impl FrameCharge {
    /// Raises the charge to `bytes` if it is lower.
    pub(crate) fn cover(&self, bytes: usize) {
        let before = self.bytes.fetch_max(bytes, Ordering::Relaxed);
        self.account.adjust(MemoryClass::Connections, before as u64, before.max(bytes) as u64);
    }
}

impl Drop for FrameCharge {
    fn drop(&mut self) {
        self.account.adjust(MemoryClass::Connections, *self.bytes.get_mut() as u64, 0);
    }
}

/// The charges of one worker's large frames, by the address at which each frame ends. That address
/// does not change when a part of the frame has been written.
#[derive(Debug, Default)]
pub(crate) struct FrameCharges(HashMap<usize, Weak<FrameCharge>>);

impl FrameCharges {
    /// Returns the charge of the frame that ends at this address. A new charge starts at 0 bytes.
    pub(crate) fn get(&mut self, end: usize, account: &Arc<MemoryAccount>) -> Arc<FrameCharge> {
        if let Some(charge) = self.0.get(&end).and_then(Weak::upgrade) {
            return charge;
        }
        if self.0.len() == self.0.capacity() {
            self.0.retain(|_, charge| charge.strong_count() > 0);
            // Leave room for as many new entries, so that the scans take constant amortized time.
            self.0.reserve(self.0.len());
        }
        let charge = Arc::new(FrameCharge { account: account.clone(), bytes: AtomicUsize::new(0) });
        self.0.insert(end, Arc::downgrade(&charge));
        charge
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn conn(worker: u16) -> ConnId {
        ConnId { worker, slot: 0, generation: 0 }
    }

    fn hold(large: &LargeConnections, worker: u16, account: &Arc<MemoryAccount>, mib: u64) {
        account.adjust(MemoryClass::Connections, 0, mib * MIB);
        large.set(conn(worker), account, (mib * MIB) as usize);
    }

    #[test]
    fn only_as_many_of_the_largest_connections_are_selected_as_needed() {
        let budget = Arc::new(MemoryBudget::new(100 * MIB));
        let account = Arc::new(MemoryAccount::new(budget.clone()));
        let large = LargeConnections::default();
        for (worker, mib) in [(0, 1), (1, 40), (2, 38)] {
            hold(&large, worker, &account, mib);
        }
        assert_eq!(large.select(&budget), None);
        hold(&large, 3, &account, 5);
        assert_eq!([large.select(&budget), large.select(&budget)], [Some(conn(1)), None]);
        assert!(large.can_end_pressure(&budget));
        let taken = [0, 1, 1].map(|worker| large.take_selected(worker));
        assert_eq!(taken, [None, Some((conn(1), MemoryLimit::Budget)), None]);
    }

    #[test]
    fn consumer_is_spared_until_critical_when_other_data_fills_memory() {
        let budget = Arc::new(MemoryBudget::new(100 * MIB));
        let account = Arc::new(MemoryAccount::new(budget.clone()));
        let large = LargeConnections::default();
        hold(&large, 0, &account, 2);
        budget.set(MemoryClass::Queues, 92 * MIB);
        assert_eq!(large.select(&budget), None);
        budget.set(MemoryClass::Queues, 93 * MIB);
        assert_eq!(large.select(&budget), Some(conn(0)));
    }

    #[test]
    fn tenant_over_its_quota_loses_only_its_own_connection() {
        let budget = Arc::new(MemoryBudget::new(100 * MIB));
        let [small, other] = [(); 2].map(|()| Arc::new(MemoryAccount::new(budget.clone())));
        small.set_quota(10 * MIB);
        let large = LargeConnections::default();
        hold(&large, 0, &other, 30);
        hold(&large, 1, &small, 9);
        assert_eq!((large.select(&budget), large.select_in_tenant(&other)), (None, None));
        assert_eq!(large.select_in_tenant(&small), Some(conn(1)));
    }
}
