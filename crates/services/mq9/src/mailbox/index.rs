//! All mailboxes of a tenant, with their deadlines and the usage of their owners.

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use service::MemoryCharge;

use super::contents::{Entry, Garbage, Mailbox, Usage};
use super::operations::{Limits, Metrics, NEVER};
use super::table::{Changed, MailboxTable, MailboxView, ScanScope};
use crate::error::{Error, ErrorKind, Result};

/// The approximate memory that a new mailbox, message or group needs, in bytes.
const GROWTH_BYTES: usize = 1024;

/// One mailbox. It does not refer to a later mailbox with the same address.
#[derive(Clone, Debug)]
pub(super) struct MailboxRef {
    pub(super) address: Arc<str>,
    pub(super) id: u64,
}

impl MailboxRef {
    pub(super) fn of(mailbox: &Mailbox) -> Self {
        Self { address: mailbox.address.clone(), id: mailbox.definition.id }
    }
}

pub(super) fn not_found(address: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("mailbox {address} does not exist"))
}

/// The sums over the mailboxes of a tenant.
#[derive(Debug)]
struct Accounts {
    owners: HashMap<String, Usage>,
    total: Usage,
    charge: MemoryCharge,
    metrics: Arc<Metrics>,
}

impl Accounts {
    fn adjust(&mut self, owner: &str, before: Usage, now: Usage) {
        if before == now {
            return;
        }

        match self.owners.get_mut(owner) {
            Some(usage) if usage.mailboxes + now.mailboxes > before.mailboxes => {
                usage.adjust(before, now)
            }
            // The owner's last mailbox is gone.
            Some(_) => {
                self.owners.remove(owner);
            }
            None => {
                self.owners.insert(owner.to_owned(), now);
            }
        }
        self.adjust_total(before, now);
    }

    fn adjust_total(&mut self, before: Usage, now: Usage) {
        self.total.adjust(before, now);
        self.charge.set(usize::try_from(self.total.memory).unwrap_or(usize::MAX));
        let gauges = [
            (&self.metrics.mailboxes, before.mailboxes, now.mailboxes),
            (&self.metrics.messages, before.messages, now.messages),
            (&self.metrics.bytes, before.bytes, now.bytes),
        ];
        for (gauge, before, now) in gauges {
            gauge.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

impl Drop for Accounts {
    fn drop(&mut self) {
        self.adjust_total(self.total, Usage::default());
    }
}

/// All mailboxes of a tenant.
#[derive(Debug)]
pub(super) struct Index {
    mailboxes: MailboxTable,
    free_slots: Vec<u32>,
    next_slot: u32,
    accounts: Accounts,
    pub(super) garbage: Garbage,
    /// The earliest time of the next deletion of garbage, so that deletions form batches.
    pub(super) collect_ms: i64,
    /// The time until which the maintenance task sleeps.
    pub(super) sleeps_until_ms: i64,
}

impl Index {
    pub(super) fn new(charge: MemoryCharge, metrics: Arc<Metrics>) -> Self {
        Self {
            mailboxes: MailboxTable::default(),
            free_slots: Vec::new(),
            next_slot: 0,
            accounts: Accounts { owners: HashMap::new(), total: Usage::default(), charge, metrics },
            garbage: Garbage::default(),
            collect_ms: 0,
            sleeps_until_ms: i64::MIN,
        }
    }

    /// Returns a mailbox, even if it has expired.
    pub(super) fn get(&self, address: &str) -> Option<MailboxView<'_>> {
        self.mailboxes.get(address)
    }

    /// Returns a mailbox, unless it has expired.
    pub(super) fn live(&self, address: &str, now_ms: i64) -> Option<MailboxView<'_>> {
        self.get(address).filter(|mailbox| !mailbox.is_expired(now_ms))
    }

    /// Iterates over all mailboxes, or the public ones, from an address on.
    pub(super) fn scan(
        &self,
        from: Bound<&str>,
        scope: ScanScope,
    ) -> impl Iterator<Item = MailboxView<'_>> + use<'_> {
        self.mailboxes.scan(from, scope)
    }

    pub(super) fn allocate_slot(&mut self) -> u32 {
        self.free_slots.pop().unwrap_or_else(|| {
            self.next_slot += 1;
            self.next_slot - 1
        })
    }

    /// Finds the unused slots, after the mailboxes were loaded.
    pub(super) fn rebuild_slots(&mut self) {
        let mut used: Vec<u32> = self
            .scan(Bound::Unbounded, ScanScope::All)
            .map(|mailbox| mailbox.definition.slot)
            .collect();
        used.sort_unstable();
        self.next_slot = used.last().map_or(0, |last| last.saturating_add(1));
        self.free_slots =
            (0..self.next_slot).filter(|slot| used.binary_search(slot).is_err()).collect();
    }

    /// Adds a mailbox. Its address must be unused.
    pub(super) fn insert(&mut self, mailbox: Mailbox) {
        let owner = mailbox.definition.owner.clone();
        self.accounts.adjust(&owner, Usage::default(), self.mailboxes.insert(mailbox));
    }

    /// Removes a mailbox and adds its records to the garbage. Returns the number of its messages.
    pub(super) fn remove(&mut self, address: &str) -> u64 {
        let Some((mailbox, usage)) = self.mailboxes.remove(address) else { return 0 };
        self.accounts.adjust(&mailbox.definition.owner, usage, Usage::default());
        self.free_slots.push(mailbox.definition.slot);
        mailbox.discard_all(&mut self.garbage);
        mailbox.notify();
        mailbox.usage().messages
    }

    /// Changes a mailbox, and updates its deadline and its owner's usage.
    pub(super) fn update<R>(
        &mut self,
        target: &MailboxRef,
        change: impl FnOnce(&mut Mailbox, &mut Garbage) -> R,
    ) -> Result<R> {
        let changed = self.mailboxes.update(&target.address, |mailbox| {
            (mailbox.definition.id == target.id).then(|| change(mailbox, &mut self.garbage))
        });
        let Changed { result, owner, before, after } =
            changed.ok_or_else(|| not_found(&target.address))?;
        self.accounts.adjust(&owner, before, after);
        result.ok_or_else(|| not_found(&target.address))
    }

    /// Returns a mailbox whose deadline has passed.
    pub(super) fn first_due(&self, now_ms: i64) -> Option<MailboxView<'_>> {
        if self.mailboxes.due_ms() <= now_ms { self.mailboxes.first_due() } else { None }
    }

    /// Returns the time at which the maintenance task has work.
    pub(super) fn due_ms(&self) -> i64 {
        let collect_ms = if self.garbage.is_empty() { NEVER } else { self.collect_ms };
        self.mailboxes.due_ms().min(collect_ms)
    }

    pub(super) fn usage_of(&self, owner: &str) -> Usage {
        self.accounts.owners.get(owner).copied().unwrap_or_default()
    }

    /// Checks that the index of an owner's mailboxes, which can have `owner_max` bytes, can grow.
    pub(super) fn admit_memory(&mut self, owner: &str, owner_max: u64) -> Result<()> {
        if self.usage_of(owner).memory >= owner_max {
            let message = "the owner's mailboxes have reached their share of the memory; delete \
                           mailboxes or messages, or raise memory.budget";
            return Err(Error::limit("memory for a user's mailboxes", message));
        }
        self.accounts.charge.try_add(GROWTH_BYTES)?;
        self.accounts.charge.release(GROWTH_BYTES);
        Ok(())
    }

    /// Checks that a mailbox can take a message. If it is full, it first loses the messages that all
    /// its groups have acknowledged.
    pub(super) fn admit_message(
        &mut self,
        target: &MailboxRef,
        entry: Entry,
        limits: &Limits,
        owner_max: u64,
    ) -> Result<()> {
        if self.check_message(target, entry, limits, owner_max).is_ok() {
            return Ok(());
        }
        self.update(target, Mailbox::remove_acknowledged)?;
        self.check_message(target, entry, limits, owner_max)
    }

    /// Checks a new message against the limits of its mailbox and of that mailbox's owner.
    fn check_message(
        &mut self,
        target: &MailboxRef,
        entry: Entry,
        limits: &Limits,
        owner_memory_max: u64,
    ) -> Result<()> {
        let mailbox = self.get(&target.address).ok_or_else(|| not_found(&target.address))?;
        let (added_messages, added_bytes) = match mailbox.replaced_by(&entry) {
            Some(replaced) => (0, u64::from(entry.bytes.saturating_sub(replaced.bytes))),
            None => (1, u64::from(entry.bytes)),
        };
        let usage = mailbox.usage();
        let owner = mailbox.definition.owner.clone();

        // A mailbox is open if clients can send to it without a grant. Any of them can fill it, so
        // a quarter of the owner's limits stays free for other mailboxes.
        let share = |limit: u64| if mailbox.is_open() { limit - limit / 4 } else { limit };
        let owner_bytes_max = share(limits.bytes_per_user);
        let owner_memory_max = share(owner_memory_max);

        let full = |limit: &'static str| {
            let message = format!(
                "mailbox {} is full; acknowledge or delete its messages, or raise {}",
                target.address,
                model::reached_limits::setting(limit).unwrap_or_default()
            );
            Error::limit(limit, message)
        };
        if usage.messages + added_messages > limits.messages_per_mailbox {
            return Err(full("messages per mailbox"));
        }
        if usage.bytes + added_bytes > limits.bytes_per_mailbox {
            return Err(full("bytes per mailbox"));
        }
        if self.usage_of(&owner).bytes + added_bytes > owner_bytes_max {
            return Err(full("mailbox bytes per user"));
        }
        self.admit_memory(&owner, owner_memory_max)
    }
}
