//! The administration of the storage that all tenants of a kernel share.

use bytes::Bytes;
use storage::{Damage, LogId, SubmitError};

use super::Tenants;
use crate::context::tables::OpenError;
use crate::node::{put_server_value, server_value};

impl Tenants {
    /// Returns the damage that has been found and not cleared, oldest first.
    pub fn damage(&self) -> Vec<Damage> {
        self.engine.damage()
    }

    /// Empties the list of damage and deletes the quarantined files. Blocks.
    ///
    /// # Errors
    ///
    /// Returns a description of the failure if a file cannot be deleted.
    pub fn clear_damage(&self) -> Result<(), String> {
        self.engine.clear_damage()
    }

    /// Deletes the lost records below an offset in one of [`crate::TenantBroker::lost_logs`], and
    /// returns their number. Blocks.
    ///
    /// # Errors
    ///
    /// Returns the error of the write.
    pub fn purge_lost(&self, log: LogId, below: u64) -> Result<u64, SubmitError> {
        self.engine.purge_lost(log, below)
    }

    /// Accepts an implausible system clock.
    pub fn accept_clock(&self) {
        self.engine.accept_clock();
    }

    /// Returns a value that was stored with [`Self::put_server_value`]. Blocks.
    pub fn server_value(&self, name: &str) -> Option<Bytes> {
        server_value(&*self.engine, name)
    }

    /// Stores a value durably, so that every later leader of this shard has it. Blocks.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if the write fails.
    pub fn put_server_value(&self, name: &str, value: Bytes) -> Result<(), OpenError> {
        put_server_value(&*self.engine, name, value)
    }
}
