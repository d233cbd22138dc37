//! The resources that each user holds, so that no user can exhaust the limits of a tenant.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use model::budget::MemoryAccount;
use service::MemoryCharge;

use crate::error::{Error, Result};

/// The percentage of a tenant's memory that the objects of one user can use.
const USER_SHARE: u64 = 25;

/// The kinds of objects whose number is limited.
#[derive(Clone, Copy, Debug)]
pub(super) enum ObjectKind {
    Agent,
    Tool,
    Workflow,
    Task,
    Run,
    /// The webhooks of one task, which only their memory limits.
    Webhooks,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct UserUsage {
    /// The number of objects of each kind.
    counts: [usize; 6],
    bytes: usize,
}

/// The objects and the memory of each user of a tenant. Anonymous clients count as one user.
#[derive(Debug)]
pub(super) struct Usage {
    memory: Arc<MemoryAccount>,
    users: Mutex<HashMap<String, UserUsage>>,
}

impl Usage {
    pub(super) fn new(memory: Arc<MemoryAccount>) -> Arc<Self> {
        Arc::new(Self { memory, users: Mutex::default() })
    }

    fn users(&self) -> MutexGuard<'_, HashMap<String, UserUsage>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `true` if a user has any object.
    pub(super) fn contains(&self, user: &str) -> bool {
        self.users().contains_key(user)
    }

    /// Fails if a user has `max` objects of a kind.
    pub(super) fn check_count(&self, user: &str, kind: ObjectKind, max: usize) -> Result<()> {
        if self.users().get(user).map_or(0, |usage| usage.counts[kind as usize]) < max {
            return Ok(());
        }
        let (limit, detail) = match kind {
            ObjectKind::Agent => ("agents per user", "agents; deregister one"),
            ObjectKind::Tool => ("tools per user", "tools; deregister one"),
            ObjectKind::Workflow => ("agent workflows per user", "workflows; delete one"),
            ObjectKind::Task => ("unfinished tasks or runs per user", "unfinished tasks; wait"),
            ObjectKind::Run => ("unfinished tasks or runs per user", "unfinished runs; wait"),
            ObjectKind::Webhooks => return Ok(()),
        };
        let setting = model::reached_limits::setting(limit).unwrap_or_default();
        Err(Error::limit(limit, format!("the user has {max} {detail} or raise {setting}")))
    }

    /// Charges a new object, if the user's share and the tenant's memory have room.
    pub(super) fn reserve(
        self: &Arc<Self>,
        user: &str,
        kind: ObjectKind,
        bytes: usize,
    ) -> Result<UserCharge> {
        let mut charge = self.charge(user, kind, 0);
        charge.try_add(bytes)?;
        Ok(charge)
    }

    /// Charges an object that was accepted earlier.
    pub(super) fn charge(
        self: &Arc<Self>,
        user: &str,
        kind: ObjectKind,
        bytes: usize,
    ) -> UserCharge {
        let mut memory = MemoryCharge::new(self.memory.clone());
        memory.set(bytes);
        let mut users = self.users();
        let usage = users.entry(user.to_owned()).or_default();
        usage.counts[kind as usize] += 1;
        usage.bytes += bytes;
        UserCharge { usage: self.clone(), user: user.to_owned(), kind, memory }
    }
}

/// One object and its memory. Dropping it releases both.
#[derive(Debug)]
pub(super) struct UserCharge {
    usage: Arc<Usage>,
    user: String,
    kind: ObjectKind,
    memory: MemoryCharge,
}

impl UserCharge {
    /// Adds memory, if the user's share and the tenant's memory have room.
    pub(super) fn try_add(&mut self, bytes: usize) -> Result<()> {
        let mut users = self.usage.users();
        let Some(usage) = users.get_mut(&self.user) else { return Ok(()) };
        if usage.bytes + bytes > self.usage.memory.share(USER_SHARE, usize::MAX) {
            let message = "the user's agents, tasks and runs have reached their share of the \
                           memory; wait, cancel some, or raise memory.budget";
            return Err(Error::limit("memory for a user's agents", message));
        }
        self.memory.try_add(bytes)?;
        usage.bytes += bytes;
        Ok(())
    }

    pub(super) fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.memory.bytes());
        self.memory.release(bytes);
        if let Some(usage) = self.usage.users().get_mut(&self.user) {
            usage.bytes -= bytes;
        }
    }
}

impl Drop for UserCharge {
    fn drop(&mut self) {
        let mut users = self.usage.users();
        let Some(usage) = users.get_mut(&self.user) else {
            debug_assert!(false, "a user has an entry for as long as it has a charge");
            return;
        };
        usage.counts[self.kind as usize] -= 1;
        usage.bytes -= self.memory.bytes();
        if *usage == UserUsage::default() {
            users.remove(&self.user);
        }
    }
}
