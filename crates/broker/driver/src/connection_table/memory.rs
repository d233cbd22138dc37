//! Charges the memory of a worker's connections to their tenants.
//!
//! A connection is large if it buffers at least [`LARGE_BYTES`]. All workers share a ranking of the
//! large connections by size, which decides the one to close first when memory is short.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_api::ConnId;
use model::budget::{MemoryAccount, MemoryClass};

use crate::connection::deferred::DeferredRequests;
use crate::connection_table::ConnectionTable;
use crate::limits::incomplete::IncompleteFrames;
use crate::limits::memory::{FrameCharges, LARGE_BYTES, MemoryLimit};

/// The accounts and sizes with which the connections of one worker are currently charged.
#[derive(Debug)]
pub(crate) struct MemoryLedger {
    default_account: Arc<MemoryAccount>,
    /// The account that is the default while no broker has one.
    own_account: Arc<MemoryAccount>,
    /// The accounts of the connections that are not in the default tenant, by slot.
    accounts: HashMap<u32, Arc<MemoryAccount>>,
    /// The ranked sizes of the large connections, by slot.
    large: HashMap<u32, usize>,
    frames: FrameCharges,
    incomplete: IncompleteFrames,
    /// The accounts in which a large connection has grown since the last check.
    grown: Vec<Arc<MemoryAccount>>,
}

impl MemoryLedger {
    pub(crate) fn new(default_account: Arc<MemoryAccount>) -> Self {
        let accounts = HashMap::new();
        let large = HashMap::new();
        Self {
            own_account: default_account.clone(),
            default_account,
            accounts,
            large,
            frames: FrameCharges::default(),
            incomplete: IncompleteFrames::default(),
            grown: Vec::new(),
        }
    }
}

impl<C> ConnectionTable<C> {
    /// Follows the default tenant to its current account, or to none, so that the account of a closed
    /// broker is dropped. The connections that were charged to the previous one move along.
    pub(crate) fn set_default_account(&mut self, account: Option<&Arc<MemoryAccount>>) {
        let account = account.unwrap_or(&self.memory.own_account);
        if Arc::ptr_eq(&self.memory.default_account, account) {
            return;
        }

        let account = account.clone();
        let is_default = |slot: &u32| !self.memory.accounts.contains_key(slot);
        let slots: Vec<u32> = self.slab.slots().into_iter().filter(is_default).collect();
        slots.iter().for_each(|slot| self.release_memory(*slot));
        self.memory.default_account = account;
        slots.iter().for_each(|slot| self.update_memory_charge(*slot));
    }

    /// Moves the charge of a connection to another tenant's account, if it is not there yet. The
    /// caller must then call [`Self::update_memory_charge`].
    pub(crate) fn set_account(&mut self, slot: u32, account: &Arc<MemoryAccount>) {
        let current = self.memory.accounts.get(&slot).unwrap_or(&self.memory.default_account);
        if Arc::ptr_eq(current, account) {
            return;
        }
        self.release_memory(slot);
        if !Arc::ptr_eq(&self.memory.default_account, account) {
            self.memory.accounts.insert(slot, account.clone());
        }
    }

    /// Moves the charge of a connection to the default account, so that the account of a closed
    /// broker is dropped. The caller must then call [`Self::update_memory_charge`].
    pub(crate) fn clear_account(&mut self, slot: u32) {
        if !self.memory.accounts.is_empty() && self.memory.accounts.contains_key(&slot) {
            self.release_memory(slot);
        }
    }

    /// Updates a connection's charge and its rank among the large connections.
    /// The rank decides which connection is closed first when memory is short.
    pub(crate) fn update_memory_charge(&mut self, slot: u32) {
        let Some(connection) = self.slab.get(slot) else { return };
        let MemoryLedger { default_account, accounts, frames, .. } = &mut self.memory;
        let account = accounts.get(&slot).unwrap_or(default_account);

        // Leave large frames out of this connection's charge, because `charge_frames` charges each
        // of them once for all connections that wait to write it.
        let mut shared_bytes = 0;
        if let Some(output) = &mut connection.write_buffer {
            output.charge_frames(|end| frames.get(end, account));
            shared_bytes = output.shared_bytes();
        }
        let buffered_bytes = connection.variable_bytes()
            + self.deferred.get(&slot).map_or(0, DeferredRequests::memory);
        let charge = u32::try_from(connection.fixed_bytes() + buffered_bytes - shared_bytes)
            .unwrap_or(u32::MAX);
        let old_charge = std::mem::replace(&mut connection.accounted_bytes, charge);
        if old_charge != charge {
            account.adjust(MemoryClass::Connections, old_charge.into(), charge.into());
        }

        // The size is rounded down, so that small changes take no lock. A connection that is too
        // small to be ranked by size is ranked by the age of its incomplete frame.
        let ranked_bytes = buffered_bytes / LARGE_BYTES * LARGE_BYTES;
        let is_small = ranked_bytes == 0;
        let incomplete_bytes = if is_small { connection.incomplete_bytes() } else { 0 };
        self.memory.incomplete.set(slot, incomplete_bytes, self.now.instant);
        self.set_ranked_size(slot, ranked_bytes);
    }

    /// Sets the size of a connection in the ranking of the large ones. A size of 0 removes it.
    #[inline]
    fn set_ranked_size(&mut self, slot: u32, ranked_bytes: usize) {
        let old_ranked_bytes = self.memory.large.get(&slot).copied().unwrap_or(0);
        if ranked_bytes == old_ranked_bytes {
            return;
        }

        let conn = self.id(slot);
        let MemoryLedger { default_account, accounts, large, grown, .. } = &mut self.memory;
        let account = accounts.get(&slot).unwrap_or(default_account);
        // Update both the shared ranking and this worker's copy of its own entries.
        self.shared.large.set(conn, account, ranked_bytes);
        if ranked_bytes == 0 {
            large.remove(&slot);
        } else {
            large.insert(slot, ranked_bytes);
        }

        // Remember the account, so that `next_eviction` checks it against its quota.
        if ranked_bytes > old_ranked_bytes && !grown.iter().any(|other| Arc::ptr_eq(other, account))
        {
            grown.push(account.clone());
        }
    }

    /// Releases a connection's charge.
    pub(crate) fn release_memory(&mut self, slot: u32) {
        let conn = self.id(slot);
        let Some(connection) = self.slab.get(slot) else { return };
        let tenant_account = self.memory.accounts.remove(&slot);
        let account = tenant_account.as_ref().unwrap_or(&self.memory.default_account);
        let before = std::mem::take(&mut connection.accounted_bytes);
        account.adjust(MemoryClass::Connections, before.into(), 0);
        self.memory.incomplete.remove(slot);
        if self.memory.large.remove(&slot).is_some() {
            self.shared.large.set(conn, account, 0);
        }
    }

    /// Records that a session has consumed input, so that the remaining input is a new frame.
    pub(crate) fn on_input_consumed(&mut self, slot: u32) {
        self.memory.incomplete.remove(slot);
    }

    /// Returns the time after which [`Self::next_incomplete_eviction`] must be called, if any.
    pub(crate) fn incomplete_check_interval(&self) -> Option<Duration> {
        self.memory
            .incomplete
            .check_interval(&self.shared.settings.budget, self.shared.loads.workers())
    }

    /// Returns the next connection of this worker that must be closed for its incomplete frame.
    pub(crate) fn next_incomplete_eviction(&mut self) -> Option<ConnId> {
        let budget = &self.shared.settings.budget;
        let workers = self.shared.loads.workers();
        let slot = self.memory.incomplete.select(budget, workers, self.now.instant)?;
        Some(self.id(slot))
    }

    /// Returns `true` if a large connection has grown since [`Self::next_eviction`] last returned
    /// `None`.
    pub(crate) fn has_grown(&self) -> bool {
        !self.memory.grown.is_empty()
    }

    /// Returns the next connection, of any worker, that must be closed to free memory.
    pub(crate) fn next_eviction(&mut self) -> Option<(ConnId, MemoryLimit)> {
        let large = &self.shared.large;
        let budget = &self.shared.settings.budget;
        // If memory use has grown, first close this worker's connections that are already selected
        // for eviction. Another worker can have selected them, and its message may not be here yet.
        if self.has_grown()
            && let Some(selected) = large.take_selected(self.worker)
        {
            return Some(selected);
        }

        // Then check the tenants whose connections have grown. A tenant stays in the list until it
        // has no further connection to close.
        while let Some(account) = self.memory.grown.last() {
            let has_own_quota = account.quota() < budget.limit();
            if has_own_quota && let Some(conn) = large.select_in_tenant(account) {
                return Some((conn, MemoryLimit::TenantQuota));
            }
            self.memory.grown.pop();
        }

        // Finally, check the budget of the whole node.
        Some((large.select(budget)?, MemoryLimit::Budget))
    }
}
