//! The mailboxes of a tenant by address and by deadline. Each is stored packed if it can be.

use std::collections::HashMap;
use std::ops::{Bound, Deref};
use std::sync::Arc;

use model::packed::PackedMap;

use super::contents::{Mailbox, Usage};
use super::operations::NEVER;
use super::packed::{pack, unpack};

/// The approximate memory of an entry in a [`PackedMap`] without its key and value, in bytes.
const ENTRY_BYTES: usize = 8;

/// A mailbox in the table, or a copy of a packed one.
#[derive(Debug)]
pub(super) enum MailboxView<'a> {
    Stored(&'a Mailbox),
    Unpacked(Box<Mailbox>),
}

impl Deref for MailboxView<'_> {
    type Target = Mailbox;

    fn deref(&self) -> &Mailbox {
        match self {
            Self::Stored(mailbox) => mailbox,
            Self::Unpacked(mailbox) => mailbox,
        }
    }
}

/// The mailboxes that a scan visits.
#[derive(Clone, Copy, Debug)]
pub(super) enum ScanScope {
    All,
    Public,
}

/// A change of a mailbox, with its usage before and after.
pub(super) struct Changed<R> {
    pub(super) result: R,
    pub(super) owner: String,
    pub(super) before: Usage,
    pub(super) after: Usage,
}

#[derive(Debug, Default)]
pub(super) struct MailboxTable {
    /// The packed form of each mailbox, or an empty value if it is in `unpacked`.
    all: PackedMap,
    unpacked: HashMap<Arc<str>, Box<Mailbox>>,
    public: PackedMap,
    /// A [`deadline_key`] for each mailbox that has a deadline.
    deadlines: PackedMap,
    /// The earliest deadline, which is needed after every operation.
    first_due_ms: Option<i64>,
}

/// Returns a key that sorts by time.
fn deadline_key(due_ms: i64, address: &str) -> Vec<u8> {
    [&(due_ms ^ i64::MIN).to_be_bytes(), address.as_bytes()].concat()
}

fn address_of(key: &[u8]) -> &str {
    std::str::from_utf8(key).expect("the key came from an address")
}

/// Returns the usage of a mailbox whose value in the table is `packed`.
fn usage(mailbox: &Mailbox, packed: &[u8]) -> Usage {
    if packed.is_empty() {
        return mailbox.usage();
    }
    // The address is a key in `all`, and possibly in `public` and in `deadlines`.
    let keys = 1 + usize::from(mailbox.definition.public) + usize::from(mailbox.due_ms() != NEVER);
    let memory = keys * (ENTRY_BYTES + mailbox.address.len()) + packed.len() * 5 / 4;
    Usage { memory: memory as u64, ..mailbox.usage() }
}

impl MailboxTable {
    pub(super) fn get(&self, address: &str) -> Option<MailboxView<'_>> {
        self.view(address, self.all.get(address.as_bytes())?)
    }

    fn view(&self, address: &str, packed: &[u8]) -> Option<MailboxView<'_>> {
        if packed.is_empty() {
            return self.unpacked.get(address).map(|mailbox| MailboxView::Stored(mailbox));
        }
        Some(MailboxView::Unpacked(Box::new(unpack(address.into(), packed))))
    }

    /// Iterates over all mailboxes, or the public ones, from an address on.
    pub(super) fn scan(
        &self,
        from: Bound<&str>,
        scope: ScanScope,
    ) -> impl Iterator<Item = MailboxView<'_>> + use<'_> {
        let from = match from {
            Bound::Included(address) => address.to_owned(),
            // This is the smallest key after the address.
            Bound::Excluded(address) => format!("{address}\0"),
            Bound::Unbounded => String::new(),
        };
        let addresses = match scope {
            ScanScope::All => &self.all,
            ScanScope::Public => &self.public,
        };

        let mut cursor = addresses.seek(from.as_bytes());
        std::iter::from_fn(move || {
            let (key, packed) = cursor.advance()?;
            match scope {
                ScanScope::All => self.view(address_of(key), packed),
                // The entries of `public` have no values.
                ScanScope::Public => self.get(address_of(key)),
            }
        })
    }

    /// Returns the earliest deadline, or [`NEVER`].
    pub(super) fn due_ms(&self) -> i64 {
        self.first_due_ms.unwrap_or(NEVER)
    }

    /// Returns the mailbox with the earliest deadline.
    pub(super) fn first_due(&self) -> Option<MailboxView<'_>> {
        let mut cursor = self.deadlines.seek(&[]);
        self.get(address_of(&cursor.advance()?.0[size_of::<i64>()..]))
    }

    fn move_deadline(&mut self, address: &str, from_ms: i64, to_ms: i64) {
        if from_ms == to_ms {
            return;
        }
        if from_ms != NEVER {
            self.deadlines.remove(&deadline_key(from_ms, address));
        }
        if to_ms != NEVER {
            self.deadlines.insert(&deadline_key(to_ms, address), &[]);
        }

        let mut cursor = self.deadlines.seek(&[]);
        let first = cursor.advance().and_then(|(key, _)| key.first_chunk().copied());
        self.first_due_ms = first.map(|time| i64::from_be_bytes(time) ^ i64::MIN);
    }

    /// Stores a mailbox that is not in `unpacked`, and returns its usage.
    fn store(&mut self, mailbox: Box<Mailbox>) -> Usage {
        let packed = pack(&mailbox).unwrap_or_default();
        let usage = usage(&mailbox, &packed);
        self.all.insert(mailbox.address.as_bytes(), &packed);
        if packed.is_empty() {
            self.unpacked.insert(mailbox.address.clone(), mailbox);
        }
        usage
    }

    /// Returns a mailbox and its usage. It must then be stored or removed.
    fn take(&mut self, address: &str) -> Option<(Box<Mailbox>, Usage)> {
        let packed = self.all.get(address.as_bytes())?;
        let mailbox = if packed.is_empty() {
            self.unpacked.remove(address)?
        } else {
            Box::new(unpack(address.into(), packed))
        };
        let usage = usage(&mailbox, packed);
        Some((mailbox, usage))
    }

    /// Adds a mailbox with an unused address, and returns its usage.
    pub(super) fn insert(&mut self, mailbox: Mailbox) -> Usage {
        self.move_deadline(&mailbox.address, NEVER, mailbox.due_ms());
        if mailbox.definition.public {
            self.public.insert(mailbox.address.as_bytes(), &[]);
        }
        self.store(Box::new(mailbox))
    }

    /// Removes a mailbox, and returns it with its usage.
    pub(super) fn remove(&mut self, address: &str) -> Option<(Box<Mailbox>, Usage)> {
        let (mailbox, usage) = self.take(address)?;
        self.all.remove(address.as_bytes());
        self.public.remove(address.as_bytes());
        self.move_deadline(address, mailbox.due_ms(), NEVER);
        Some((mailbox, usage))
    }

    /// Changes a mailbox, if it exists.
    pub(super) fn update<R>(
        &mut self,
        address: &str,
        change: impl FnOnce(&mut Mailbox) -> R,
    ) -> Option<Changed<R>> {
        let (mut mailbox, before) = self.take(address)?;
        let due_ms = mailbox.due_ms();
        let result = change(&mut mailbox);
        self.move_deadline(address, due_ms, mailbox.due_ms());
        let owner = mailbox.definition.owner.clone();
        let after = self.store(mailbox);
        Some(Changed { result, owner, before, after })
    }
}
