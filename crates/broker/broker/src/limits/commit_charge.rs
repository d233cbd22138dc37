//! The memory of a transaction while it is committed (ADR 128).
//!
//! A transaction is one write, so its messages, their encoded records and the engine's commit group
//! are all in memory at once. Its connection has released the messages by then.

use std::sync::Arc;

use broker_api::{Limit, RequestError};
use model::budget::{MemoryAccount, MemoryClass};

/// The memory of a message's routing result, its operation and the engine's plan for it, in bytes.
const MESSAGE_BYTES: usize = 2048;
/// The percentage of the budget and of the tenant's quota up to which a commit can raise their usage.
/// The rest is for the caches, so that a commit does not make the server reject the publishes of others.
const SHARE: u64 = 75;

/// The memory that is charged to a tenant until the write of a transaction has ended.
#[derive(Debug)]
pub(crate) struct CommitCharge {
    account: Arc<MemoryAccount>,
    bytes: usize,
    /// The size of the records that the engine will copy into its commit group.
    group_bytes: usize,
    charged_group_bytes: usize,
}

impl CommitCharge {
    /// Takes over the charge for the messages of a request.
    pub(crate) fn new(account: Arc<MemoryAccount>, bytes: usize) -> Self {
        let mut charge = Self { account, bytes: 0, group_bytes: 0, charged_group_bytes: 0 };
        charge.set(bytes);
        charge
    }

    fn set(&mut self, bytes: usize) {
        self.account.adjust(MemoryClass::Inbound, self.bytes as u64, bytes as u64);
        self.bytes = bytes;
    }

    /// Adds a message with `encoded` bytes of records, which have replaced `freed` bytes of it.
    pub(crate) fn add_message(&mut self, encoded: usize, freed: usize) {
        self.group_bytes += encoded;
        self.set((self.bytes + MESSAGE_BYTES + encoded).saturating_sub(freed));
    }

    /// Adds the commit group, before the engine allocates it.
    pub(crate) fn add_group(&mut self) {
        self.set_group(self.group_bytes);
    }

    fn set_group(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.charged_group_bytes, bytes);
        self.account.adjust(MemoryClass::Commits, before as u64, bytes as u64);
    }

    /// Checks that the budget and the quota can hold what is charged. The error names the setting.
    pub(crate) fn check(&self) -> Result<(), RequestError> {
        let account = &self.account;
        // The caches shrink under pressure.
        let ignored = [MemoryClass::TailCache, MemoryClass::IndexCache];
        let ignored: u64 = ignored.into_iter().map(|class| account.used_by(class)).sum();
        if account.used().saturating_sub(ignored) > account.limit() / 100 * SHARE {
            Err(RequestError::Limit(Limit::CommitMemoryPerNode))
        } else if account.usage() > account.quota() / 100 * SHARE {
            Err(RequestError::Limit(Limit::CommitMemoryPerTenant))
        } else {
            Ok(())
        }
    }
}

impl Drop for CommitCharge {
    fn drop(&mut self) {
        self.set(0);
        self.set_group(0);
    }
}

#[cfg(test)]
mod tests {
    use model::budget::MemoryBudget;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn commit_fits_when_the_previous_one_has_ended() {
        let account = Arc::new(MemoryAccount::new(Arc::new(MemoryBudget::new(100 << 20))));
        let begin = || {
            let mut charge = CommitCharge::new(account.clone(), 25 * MIB);
            charge.add_message(25 * MIB, 25 * MIB);
            charge.add_group();
            charge
        };
        let first = begin();
        assert_eq!(first.check(), Ok(()));
        assert!(begin().check().is_err());
        drop(first);
        assert_eq!(account.used(), 0);
        assert_eq!(begin().check(), Ok(()));
    }
}
