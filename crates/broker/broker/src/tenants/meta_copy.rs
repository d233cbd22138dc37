//! A data shard's copy of the tenants, users, roles and bans (ADR 91).
//!
//! The rows of an update are stored in one write and applied afterwards. Opening and deleting a tenant
//! blocks, so a reader thread does it. A tenant is deleted only if shard 0 has a tombstone for it.
//!
//! `self.first` is the broker of the default tenant, which stores the users of all tenants.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use broker_api::ShardId;
use bytes::Bytes;
use hashbrown::HashSet;
use storage::{Engine, Op, WriteMode};

use super::{NEXT, TenantRow, Tenants, read_tenant_row, tenant_row};
use crate::context::tables::{OpenError, TableScanner, table, write_blocking};
use crate::sharding::shards::feed::{differences, row_op};
use crate::sharding::shards::message::{CopiedTable, Scope, Update};
use crate::sharding::shards::shard_channel::ShardChannelId;
use crate::sharding::shards::{MetaUpdate, ShardEvent};

/// The row of the node table that marks a complete copy.
const COMPLETE: &[u8] = b"meta_copy";

/// The state of the copy in one kernel.
#[derive(Debug, Default)]
pub(super) struct MetaCopy {
    /// The copy has been complete at some time. Without it, every client would be an anonymous one.
    is_usable: AtomicBool,
    /// The number of tasks that open and delete tenants.
    tasks: AtomicUsize,
    /// The last task has left work.
    needs_retry: AtomicBool,
    task_lock: Mutex<()>,
}

impl MetaCopy {
    pub(super) fn open(engine: &dyn Engine, shard: ShardId) -> Self {
        let is_usable = shard == ShardId::META || engine.get(table::NODE, COMPLETE).is_some();
        Self { is_usable: is_usable.into(), ..Self::default() }
    }

    #[inline]
    pub(super) fn is_usable(&self) -> bool {
        self.is_usable.load(Ordering::Acquire)
    }
}

/// The rows that a shard channel has received since the last complete version.
#[derive(Debug, Default)]
pub(super) struct ReceivedRows {
    ops: Vec<Op>,
    keys: Vec<(CopiedTable, Bytes)>,
}

impl Tenants {
    /// Collects the rows of an update, and submits all of them if it completes a version.
    pub(super) fn on_meta_update(
        &self,
        shard_channel: ShardChannelId,
        worker: u16,
        received: &mut ReceivedRows,
        Update { tables, version, .. }: Update,
    ) {
        for rows in tables {
            let copied = rows.table;
            let Some((_, name)) = CopiedTable::META.iter().find(|(table, _)| *table == copied)
            else {
                // The peer has sent a table that does not belong to this scope.
                continue;
            };
            // Store the copied tenants in a separate table, because `TENANTS` lists those that
            // exist in this shard's own engine.
            let name = if copied == CopiedTable::Tenants { table::META_TENANTS } else { *name };
            for (key, value) in differences(&*self.engine, name, rows) {
                received.ops.push(row_op(name, &key, value.as_deref()));
                received.keys.push((copied, Bytes::copy_from_slice(&key)));
            }
        }

        // Only the last update of a version carries its number. Until then, keep collecting rows.
        let Some(version) = version else { return };
        let ReceivedRows { ops, keys } = std::mem::take(received);
        // The marker records that the stored copy is complete.
        let marker = row_op(table::NODE, COMPLETE, Some(b"1"));
        let ops = [Op::UseReserve, marker].into_iter().chain(ops).collect();
        self.first.shared.submit(ops, WriteMode::Durable, worker, move |result| {
            let update = MetaUpdate { shard_channel, version, keys, is_stored: result.is_ok() };
            ShardEvent::MetaWritten(Box::new(update)).into()
        });
    }

    /// Applies stored rows. `worker` gets [`ShardEvent::Applied`] afterwards.
    pub(super) fn on_meta_written(self: &Arc<Self>, worker: u16, update: MetaUpdate) {
        let MetaUpdate { shard_channel, version, keys, is_stored } = update;
        let applied = move |is_stored| ShardEvent::Applied {
            shard_channel,
            scope: Scope::Meta,
            version: Some(version),
            is_stored,
        };

        if !is_stored {
            self.shard_channels().post(worker, applied(false));
            return;
        }
        if let Err(error) = self.first.apply_meta(&keys) {
            tracing::error!(%error, "failed to apply users and roles");
            self.shard_channels().post(worker, applied(false));
            return;
        }
        self.meta.is_usable.store(true, Ordering::Release);

        let changes_tenants = keys
            .iter()
            .any(|(table, _)| matches!(table, CopiedTable::RemovedTenants | CopiedTable::Tenants));
        // Opening or deleting tenants blocks, so a task does it and confirms afterwards. Also use a
        // task while earlier ones run, because a confirmation covers the earlier versions too.
        if changes_tenants || self.meta.tasks.load(Ordering::Acquire) > 0 {
            self.start_task(move |tenants| tenants.shard_channels().post(worker, applied(true)));
        } else {
            self.shard_channels().post(worker, applied(true));
        }
    }

    /// Continues the deletions that had to wait for clients, and repeats what has failed.
    pub(super) fn retry_tenants(self: &Arc<Self>) {
        if self.meta.needs_retry.load(Ordering::Acquire)
            && self.meta.tasks.load(Ordering::Acquire) == 0
        {
            self.start_task(|_| {});
        }
    }

    fn start_task(self: &Arc<Self>, then: impl FnOnce(&Self) + Send + 'static) {
        self.meta.tasks.fetch_add(1, Ordering::AcqRel);
        let tenants = self.clone();
        self.engine.load(Box::new(move || {
            if let Err(error) = tenants.follow_meta() {
                tracing::warn!(%error, "failed to open or delete a tenant on a data shard; retrying");
            }
            then(&tenants);
            tenants.meta.tasks.fetch_sub(1, Ordering::AcqRel);
        }));
    }

    /// Opens and deletes this shard's tenants until they match the list copied from shard 0. Blocks
    /// for its writes.
    pub(super) fn follow_meta(&self) -> Result<(), OpenError> {
        let _task_lock = self.meta.task_lock.lock().unwrap_or_else(PoisonError::into_inner);
        // Request a retry in advance, so that an early return with an error leads to one.
        self.meta.needs_retry.store(true, Ordering::Release);

        let engine = &*self.engine;
        let rows = |name| TableScanner::new(engine, name).flatten();
        let number_in_key =
            |(key, _): (Bytes, Bytes)| key[..].try_into().map(u32::from_be_bytes).ok();
        let removed: HashSet<u32> =
            rows(table::REMOVED_TENANTS).filter_map(number_in_key).collect();

        // The deletions come first, because a new tenant can have the name of a deleted one.
        self.close_removed_tenants(&removed)?;
        // This deletes their data. If it cannot finish now, a retry continues.
        let mut is_done = self.clear_removed()?;

        for (key, value) in rows(table::META_TENANTS).filter(|(key, _)| *key != NEXT) {
            let row = read_tenant_row(&key, &value);
            let TenantRow { name, number, is_deleting, home } =
                row.ok_or(OpenError::Row(table::META_TENANTS))?;
            let is_open = self.read_others().brokers.contains_key(&number);
            if is_open || is_deleting || removed.contains(&number) {
                continue;
            }

            let _change_lock = self.lock_for_change()?;
            // Retry later if a deleted tenant still has the name, which it keeps until its data is
            // gone.
            if engine.get(table::TENANTS, &key).is_some_and(|stored| stored != value) {
                is_done = false;
                continue;
            }
            write_blocking(engine, vec![tenant_row(&key, Some((number, home)))])?;
            self.open_tenant(name, number, home)?;
        }

        self.meta.needs_retry.store(!is_done, Ordering::Release);
        Ok(())
    }

    /// Marks the open tenants with these ids as being deleted, and closes their brokers.
    fn close_removed_tenants(&self, removed: &HashSet<u32>) -> Result<(), OpenError> {
        let engine = &*self.engine;
        let open = self.read_others().names.clone();
        for (name, number) in open.into_iter().filter(|(_, number)| removed.contains(number)) {
            let _change_lock = self.lock_for_change()?;
            write_blocking(engine, vec![self.removal_row(&name, number)])?;
            self.close_tenant(name, number);
        }
        Ok(())
    }
}
