//! Rebuilds the index from the streams. Records that nothing refers to become garbage.
//!
//! Garbage is deleted from the broker later. A counter is a record with the next message id of a
//! mailbox, and the lease id of a group identifies its consumers at the broker.

use std::collections::HashMap;

use broker_api::FoundRecord;
use model::record::Record;
use service::{LocalClient, now_ms};

use super::contents::{Entry, Group, Mailbox};
use super::index::{Index, MailboxRef};
use super::records::{DELAYED, GroupState, MessageRecord, StateRecord, address_of, message_bytes};
use crate::error::Result;
use crate::stream::InternalStream;

/// Loads both streams into an empty index. Returns `true` if they both exist.
pub(super) async fn load(
    client: &LocalClient,
    state: &InternalStream,
    mail: &InternalStream,
    index: &mut Index,
) -> Result<bool> {
    let mut loader = Loader { index, now_ms: now_ms(), delayed: HashMap::new(), unknown: 0 };
    let has_state = each_record(client, state, |found| loader.on_state(found)).await?;
    let has_mail = each_record(client, mail, |found| loader.on_message(found)).await?;
    if loader.unknown > 0 {
        tracing::warn!(records = loader.unknown, "ignored mailbox records of an unknown format");
    }
    index.rebuild_slots();
    Ok(has_state && has_mail)
}

/// Visits all records of a stream. Returns `false` if it does not exist.
async fn each_record(
    client: &LocalClient,
    stream: &InternalStream,
    mut visit: impl FnMut(&FoundRecord),
) -> Result<bool> {
    if !stream.exists(client).await? {
        return Ok(false);
    }
    let mut from = 0;
    loop {
        let page = stream.page(client, from).await?;
        let Some(last) = page.last() else { return Ok(true) };
        from = last.offset + 1;
        page.iter().for_each(&mut visit);
    }
}

struct Loader<'a> {
    index: &'a mut Index,
    now_ms: i64,
    /// The due time of each delayed message, by its offset.
    delayed: HashMap<u64, i64>,
    /// The number of records that could not be decoded. They stay in their stream.
    unknown: u64,
}

fn target_of(record: &Record, id: u64) -> MailboxRef {
    MailboxRef { address: address_of(record).unwrap_or_default().into(), id }
}

impl Loader<'_> {
    fn on_state(&mut self, found: &FoundRecord) {
        let offset = found.offset;
        let record = &found.record;
        let is_delayed = found.subject.as_bytes().ends_with(DELAYED.as_bytes());
        let is_used = match is_delayed {
            true => self.on_delayed(offset, record),
            false => StateRecord::decode(record).map(|state| self.on_object(offset, record, state)),
        };
        match is_used {
            Some(true) => {}
            Some(false) => self.index.garbage.state.push(offset),
            None => self.unknown += 1,
        }
    }

    /// Adds a delayed message. Returns `false` if its mailbox is gone, and `None` for a bad record.
    fn on_delayed(&mut self, offset: u64, record: &Record) -> Option<bool> {
        let MessageRecord { mailbox, message, .. } = MessageRecord::decode(record)?;
        self.delayed.insert(offset, message.created_ms);
        let added = self.index.update(&target_of(record, mailbox), |mailbox, _| {
            mailbox.add_delayed((message.created_ms, offset), message_bytes(&message));
        });
        Some(added.is_ok())
    }

    /// Applies a state record. Returns `false` if its mailbox is gone.
    fn on_object(&mut self, offset: u64, record: &Record, state: StateRecord) -> bool {
        match state {
            StateRecord::Mailbox(definition) => {
                let address = target_of(record, definition.id).address;
                self.index.remove(&address);
                let mailbox = Mailbox::new(address, definition, offset);
                let is_live = !mailbox.is_expired(self.now_ms);
                if is_live {
                    self.index.insert(mailbox);
                }
                is_live
            }
            StateRecord::Counter { mailbox, next_id } => {
                let updated = self.index.update(&target_of(record, mailbox), |mailbox, garbage| {
                    mailbox.next_id = mailbox.next_id.max(next_id);
                    mailbox.set_counter(offset, garbage);
                });
                updated.is_ok()
            }
            StateRecord::Group { mailbox, next_id, state } => {
                self.on_group(&target_of(record, mailbox), offset, next_id, state)
            }
        }
    }

    /// Replaces the earlier state of a group. Returns `false` if its mailbox is gone.
    fn on_group(
        &mut self,
        target: &MailboxRef,
        offset: u64,
        next_id: u64,
        state: GroupState,
    ) -> bool {
        let lease_id = state.lease_id;
        let updated = self.index.update(target, |mailbox, garbage| {
            mailbox.next_id = mailbox.next_id.max(next_id);
            if let Some(old) = mailbox.remove_group(&state.name) {
                if let Some(old_offset) = old.offset {
                    garbage.state.push(old_offset);
                }
                // A group that was deleted and created again does not use the old consumers.
                if let Some(old_lease_id) = old.state.lease_id
                    && Some(old_lease_id) != lease_id
                {
                    garbage.leases.push(old_lease_id);
                }
            }
            mailbox.add_group(Group { offset: Some(offset), ..Group::new(state) });
        });

        if updated.is_err()
            && let Some(lease_id) = lease_id
        {
            self.index.garbage.leases.push(lease_id);
        }
        updated.is_ok()
    }

    /// Adds a stored message to its mailbox, or marks it as garbage if the mailbox is gone.
    fn on_message(&mut self, found: &FoundRecord) {
        let Some(MessageRecord { mailbox, delay_offset, message, .. }) =
            MessageRecord::decode(&found.record)
        else {
            self.unknown += 1;
            return;
        };

        // A delayed message waits in the state stream, and is copied here when it is due. If the
        // waiting record is still stored, remove it, so that it is not delivered again.
        let delayed = delay_offset.and_then(|offset| Some((self.delayed.remove(&offset)?, offset)));
        let added = self.index.update(&target_of(&found.record, mailbox), |mailbox, garbage| {
            mailbox.insert(Entry::pending(&message));
            mailbox.commit(message.id, found.offset, garbage);
            if let Some((due_ms, state_offset)) = delayed
                && mailbox.remove_delayed((due_ms, state_offset)).is_some()
            {
                garbage.state.push(state_offset);
            }
        });
        if added.is_err() {
            self.index.garbage.mail.push(found.offset);
        }
    }
}
