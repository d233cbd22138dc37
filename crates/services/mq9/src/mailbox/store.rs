//! The writes and reads that keep the index and the streams in step.
//!
//! A write is submitted under the lock of the index, so records are stored in the order of their
//! changes. A task of its own applies the result, so that the caller's future can be dropped.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use futures_util::future::try_join_all;
use model::budget::MemoryAccount;
use model::log_throttle::LogThrottle;
use security::{Action, Denial, ResourceKind, TenantName};
use service::{Caller, LocalClient, MemoryCharge, ServiceContext, now_ms};
use tokio::sync::{Notify, OnceCell, watch};

use super::contents::{Entry, Garbage, Group, Mailbox, RESERVED};
use super::index::{Index, MailboxRef};
use super::load::load;
use super::observer::Observer;
use super::operations::{Limits, Message, Metrics, count};
use super::records::{DELAYED, GroupState, MessageRecord, OBJECT, StateRecord, message_bytes};
use super::table::ScanScope;
use crate::error::{Error, ErrorKind, Result};
use crate::stream::InternalStream;

/// The percentage of a tenant's memory that the index of one owner's mailboxes can use.
const OWNER_SHARE: u64 = 25;
/// Reads up to this size in bytes are served even when the memory is exhausted.
const SMALL_READ_BYTES: usize = 64 << 10;
/// Maximum length of the name of a group in bytes.
const GROUP_NAME_BYTES_MAX: usize = 128;

/// Returns random bytes from the operating system.
pub(super) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) => {
            Err(Error::new(ErrorKind::Unavailable, format!("no random numbers: {error}")))
        }
    }
}

/// The result of looking for a group. For a missing one, it has the values that limits apply to.
enum GroupLookup {
    Exists { is_unsaved: bool },
    Missing { owner: String, groups: usize },
}

/// The mailboxes of a tenant, without permission checks.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) context: ServiceContext,
    pub(super) client: LocalClient,
    /// The identity of `client`.
    pub(super) system: Caller,
    pub(super) mail: InternalStream,
    pub(super) state: InternalStream,
    pub(super) limits: Limits,
    pub(super) metrics: Arc<Metrics>,
    /// Limits the log lines that clients can cause.
    pub(super) log: LogThrottle,
    /// Wakes the maintenance task.
    pub(super) wake: Notify,
    /// Held while garbage is deleted.
    pub(super) collecting: tokio::sync::Mutex<()>,
    pub(super) observer: OnceLock<Weak<dyn Observer>>,
    index: Mutex<Index>,
    /// Set once both streams exist.
    streams: OnceCell<()>,
    closed: watch::Sender<bool>,
}

impl Store {
    /// Loads the mailboxes of a tenant. It creates no stream for a tenant that has no records.
    pub(super) async fn open(
        context: &ServiceContext,
        tenant: &TenantName,
        limits: Limits,
        metrics: Arc<Metrics>,
    ) -> Result<Self> {
        let client =
            context.connect_privileged(tenant, "mq9").ok_or_else(|| Error::no_tenant(tenant))?;
        let system = Caller::of(&client);

        let mail = InternalStream::new("mail");
        let state = InternalStream::new("state");
        let mut index = Index::new(MemoryCharge::new(system.memory.clone()), metrics.clone());
        let has_streams = load(&client, &state, &mail, &mut index).await?;
        let is_used = index.scan(std::ops::Bound::Unbounded, ScanScope::All).next().is_some()
            || !index.garbage.is_empty();

        let store = Self {
            context: context.clone(),
            client,
            system,
            mail,
            state,
            limits,
            metrics,
            log: LogThrottle::new(5),
            wake: Notify::new(),
            collecting: tokio::sync::Mutex::new(()),
            observer: OnceLock::new(),
            index: Mutex::new(index),
            streams: OnceCell::new_with(has_streams.then_some(())),
            closed: watch::Sender::new(false),
        };

        // One of the two streams can have been deleted. This creates only the missing one.
        if is_used {
            store.create_streams().await?;
        }
        Ok(store)
    }

    /// Creates the streams unless they exist.
    pub(super) async fn create_streams(&self) -> Result<()> {
        let create = || async {
            self.mail.create(&self.client).await?;
            self.state.create(&self.client).await
        };
        self.streams.get_or_try_init(create).await.map(drop)
    }

    /// Reports an event to the observer.
    pub(super) fn observe<R>(&self, report: impl FnOnce(&dyn Observer) -> R) -> Option<R> {
        self.observer.get()?.upgrade().map(|observer| report(&*observer))
    }

    pub(super) fn close(&self) {
        self.closed.send_replace(true);
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    pub(super) async fn closed(&self) {
        // The sender lives as long as `self`, so the wait cannot fail.
        let _ = self.closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// Passes on the result of an operation on a stream. If an administrator has deleted the stream,
    /// the index is out of date, and the store closes.
    pub(super) fn close_if_stream_deleted<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            if error.kind != ErrorKind::NotFound {
                return error;
            }
            self.close();
            Error::new(ErrorKind::Unavailable, "a stream of the mailboxes was deleted; try again")
        })
    }

    /// Uses the index, and wakes the maintenance task if that gives it earlier work.
    pub(super) fn with_index<R>(&self, access: impl FnOnce(&mut Index) -> R) -> R {
        let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        let result = access(&mut index);
        if index.due_ms() < index.sleeps_until_ms {
            index.sleeps_until_ms = i64::MIN;
            self.wake.notify_one();
        }
        result
    }

    /// See [`Index::update`].
    pub(super) fn update<R>(
        &self,
        target: &MailboxRef,
        change: impl FnOnce(&mut Mailbox, &mut Garbage) -> R,
    ) -> Result<R> {
        self.with_index(|index| index.update(target, change))
    }

    fn memory(&self) -> &Arc<MemoryAccount> {
        &self.system.memory
    }

    /// Returns the memory that the index of one owner's mailboxes can use, in bytes.
    pub(super) fn owner_memory_max(&self) -> u64 {
        self.memory().share(OWNER_SHARE, usize::MAX) as u64
    }

    /// Applies the result of a write to the index, even if the returned future is dropped.
    pub(super) async fn complete<T: Send + 'static>(
        self: &Arc<Self>,
        write: impl Future<Output = Result<u64>> + Send + 'static,
        apply: impl FnOnce(&mut Index, Result<u64>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.clone();
        let task = self.context.spawn(async move {
            let written = store.close_if_stream_deleted(write.await);
            store.with_index(|index| apply(index, written))
        });
        task.await.map_err(|_| Error::internal())?
    }

    /// Waits until the writes to a mailbox that have begun are complete, so that a client sees the
    /// messages that it has sent without waiting for a response.
    pub(super) async fn settle(&self, target: &MailboxRef) -> Result<()> {
        let mut below_id = None;
        loop {
            let changed = self.update(target, |mailbox, _| {
                let below_id = *below_id.get_or_insert(mailbox.next_id);
                mailbox.is_writing(below_id).then(|| mailbox.changed())
            })?;
            let Some(changed) = changed else { return Ok(()) };
            changed.await;
        }
    }

    fn admit(&self, index: &mut Index, target: &MailboxRef, message: &Message) -> Result<()> {
        // With the highest id, the entry replaces any message that has its key.
        let mut entry = Entry::pending(message);
        entry.id = u64::MAX;
        index.admit_message(target, entry, &self.limits, self.owner_memory_max())
    }

    /// Stores a message and returns its id. For a message whose delay has ended, `delay_offset` is
    /// the offset of its delayed copy. Such a message was checked against the limits when it was
    /// sent.
    pub(super) async fn append(
        self: &Arc<Self>,
        target: &MailboxRef,
        mut message: Message,
        delay_offset: Option<u64>,
    ) -> Result<u64> {
        let (id, write) = self.with_index(|index| {
            if delay_offset.is_none() {
                self.admit(index, target, &message)?;
            }
            index.update(target, |mailbox, _| {
                let id = mailbox.next_id;
                message.id = id;
                message.created_ms = now_ms();
                mailbox.insert(Entry::pending(&message));

                let slot = mailbox.definition.slot.to_string();
                let tokens = [slot.as_str(), message.priority.as_str()];
                let record =
                    MessageRecord { mailbox: target.id, delay_offset, author: None, message };
                (id, self.mail.append(&self.client, &tokens, record.encode(&target.address)))
            })
        })?;

        let target = target.clone();
        let metrics = self.metrics.clone();
        let apply = move |index: &mut Index, written: Result<u64>| {
            let applied = index.update(&target, |mailbox, garbage| match &written {
                Ok(offset) => mailbox.commit(id, *offset, garbage),
                Err(_) => {
                    mailbox.remove(id, garbage);
                    mailbox.notify();
                }
            });
            let offset = written?;
            // If the mailbox was removed during the write, the record is garbage.
            applied.inspect_err(|_| index.garbage.mail.push(offset))?;
            count(&metrics.sent, 1);
            Ok(id)
        };
        self.complete(write, apply).await
    }

    /// Checks the denies of the client that has stored some work, as the broker does for its delayed
    /// messages and routes (ADR 102). A denial is audited.
    pub(super) fn check_author(
        &self,
        author: Option<Bytes>,
        action: Action,
        address: &str,
    ) -> Result<()> {
        let author = author.and_then(|it| self.context.restore_denies(&self.system.tenant, it));
        let is_denied = |author: &Caller| {
            author.permissions.denies(action, ResourceKind::Mailbox, address.as_bytes())
        };
        let Some(author) = author.filter(is_denied) else { return Ok(()) };
        let denied = Denial::lacks(action, ResourceKind::Mailbox, address);
        let message = format!("a grant of user {:?} denies `{denied}`", author.user());
        self.context.audit_denial(&author, denied);
        Err(Error::new(ErrorKind::Denied, message))
    }

    /// Checks that a delayed message can arrive. Delayed messages cannot be deleted, so they can use
    /// only half of a mailbox.
    fn check_delay(&self, mailbox: &Mailbox, due_ms: i64, bytes: u32) -> Result<()> {
        let address = &mailbox.address;
        if mailbox.is_expired(due_ms) {
            return Err(Error::invalid(format!("mailbox {address} expires before the delay ends")));
        }
        if mailbox.delayed_count() as u64 >= self.limits.messages_per_mailbox.div_ceil(2)
            || mailbox.delayed_bytes() + u64::from(bytes) > self.limits.bytes_per_mailbox / 2
        {
            model::reached_limits::report("delayed messages per mailbox");
            let message = format!("delayed messages can fill only half of mailbox {address}");
            return Err(Error::new(ErrorKind::Limit, message));
        }
        Ok(())
    }

    /// Stores a message that enters its mailbox at its `created_ms`.
    pub(super) async fn append_delayed(
        self: &Arc<Self>,
        sender: &Caller,
        target: &MailboxRef,
        message: Message,
    ) -> Result<()> {
        // Check the limits without the key, because the message that this one replaces keeps its
        // room until the delay ends.
        let keyless = Message { key: None, ..message.clone() };
        let due_ms = message.created_ms;
        let bytes = message_bytes(&message);

        // Delayed messages are indexed by due time and offset, but the offset is not known yet. A
        // placeholder counts against the limits until the write completes.
        let never_due_ms = i64::MAX;
        let placeholder_offset = u64::from_le_bytes(random()?) | RESERVED;
        let reservation = (never_due_ms, placeholder_offset);
        let write = self.with_index(|index| {
            index.update(target, |mailbox, _| self.check_delay(mailbox, due_ms, bytes))??;
            self.admit(index, target, &keyless)?;
            index.update(target, |mailbox, _| {
                mailbox.add_delayed(reservation, bytes);
                let author = Some(sender.encode());
                let record =
                    MessageRecord { mailbox: target.id, delay_offset: None, author, message };
                self.state.append(&self.client, &[DELAYED], record.encode(&target.address))
            })
        })?;

        let target = target.clone();
        let apply = move |index: &mut Index, written: Result<u64>| {
            let applied = index.update(&target, |mailbox, _| {
                mailbox.remove_delayed(reservation);
                if let Ok(offset) = &written {
                    mailbox.add_delayed((due_ms, *offset), bytes);
                }
            });
            let offset = written?;
            // If the mailbox was removed during the write, the record is garbage.
            applied.inspect_err(|_| index.garbage.state.push(offset))
        };
        self.complete(write, apply).await
    }

    /// Reads messages. Those that were deleted from the stream are omitted and leave the index.
    pub(super) async fn read(
        &self,
        target: &MailboxRef,
        entries: &[Entry],
    ) -> Result<Vec<Message>> {
        let mut charge = MemoryCharge::new(self.memory().clone());
        let bytes: usize = entries.iter().map(|entry| entry.bytes as usize).sum();
        if bytes > SMALL_READ_BYTES {
            charge.try_add(bytes)?;
        }

        let reads: Vec<_> =
            entries.iter().map(|entry| self.mail.read(&self.client, entry.offset)).collect();
        let records = self.close_if_stream_deleted(try_join_all(reads).await)?;

        let mut messages = Vec::with_capacity(entries.len());
        for (entry, record) in entries.iter().zip(records) {
            let decoded = record.as_ref().and_then(MessageRecord::decode);
            let expected = decoded
                .filter(|stored| stored.mailbox == target.id && stored.message.id == entry.id);
            match expected {
                Some(stored) => messages.push(stored.message),
                // The offset belongs to another message only in a stream that was created again.
                None if record.is_some() => {
                    return self
                        .close_if_stream_deleted(Err(broker_api::RequestError::NotFound.into()));
                }
                None => {
                    self.update(target, |mailbox, garbage| mailbox.remove(entry.id, garbage))?;
                }
            }
        }
        Ok(messages)
    }

    /// Adds a group to the index unless it exists. Returns `true` if its state is not durable yet.
    pub(super) fn open_group(
        &self,
        target: &MailboxRef,
        name: &str,
        create: impl FnOnce(&Mailbox) -> Result<GroupState>,
    ) -> Result<bool> {
        if !(1..=GROUP_NAME_BYTES_MAX).contains(&name.len()) {
            let message = format!("a group name must have 1 to {GROUP_NAME_BYTES_MAX} bytes");
            return Err(Error::invalid(message));
        }

        self.with_index(|index| {
            let lookup = index.update(target, |mailbox, _| match mailbox.group(name) {
                Some(group) => GroupLookup::Exists { is_unsaved: group.offset.is_none() },
                None => GroupLookup::Missing {
                    owner: mailbox.definition.owner.clone(),
                    groups: mailbox.groups().len(),
                },
            })?;
            let (owner, groups) = match lookup {
                GroupLookup::Exists { is_unsaved } => return Ok(is_unsaved),
                GroupLookup::Missing { owner, groups } => (owner, groups),
            };

            if groups >= self.limits.groups_per_mailbox {
                let message = format!(
                    "mailbox {} has {groups} groups; delete some, or raise mq9.max_groups_per_mailbox",
                    target.address
                );
                return Err(Error::limit("groups per mailbox", message));
            }

            index.admit_memory(&owner, self.owner_memory_max())?;
            index.update(target, |mailbox, _| {
                let state = create(mailbox)?;
                mailbox.add_group(Group::new(state));
                Ok(true)
            })?
        })
    }

    /// Changes a group in the index.
    pub(super) fn update_group<R>(
        &self,
        target: &MailboxRef,
        name: &str,
        change: impl FnOnce(&mut Group) -> R,
    ) -> Result<R> {
        let changed = self.update(target, |mailbox, _| mailbox.group_mut(name).map(change))?;
        changed.ok_or_else(|| no_group(target, name))
    }

    /// Makes the current state of a group durable.
    pub(super) async fn save_group(
        self: &Arc<Self>,
        target: &MailboxRef,
        name: &str,
    ) -> Result<()> {
        let write = self.update(target, |mailbox, _| {
            let state = mailbox.group_mut(name)?.state.clone();
            let record = StateRecord::Group { mailbox: target.id, next_id: mailbox.next_id, state };
            Some(self.state.append(&self.client, &[OBJECT], record.encode(&target.address)))
        })?;
        let write = write.ok_or_else(|| no_group(target, name))?;

        let target = target.clone();
        let name = name.to_owned();
        let apply = move |index: &mut Index, written: Result<u64>| {
            let offset = written?;
            let applied =
                index.update(&target, |mailbox, garbage| match mailbox.group_mut(&name) {
                    Some(group) => garbage.supersede(&mut group.offset, offset),
                    None => garbage.state.push(offset),
                });
            // If the mailbox was removed during the write, the record is garbage.
            applied.inspect_err(|_| index.garbage.state.push(offset))
        };
        self.complete(write, apply).await
    }
}

pub(super) fn no_group(target: &MailboxRef, name: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("mailbox {} has no group {name:?}", target.address))
}
