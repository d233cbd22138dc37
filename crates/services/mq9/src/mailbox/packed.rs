//! The form of a mailbox that has few messages and no groups, delayed messages or waiting requests
//! (ADR 72). It exists only in memory, and all numbers are varints.
//!
//! `counter` is the offset of the record that stores the next message id, `sweep_ms` is the time of
//! the next search for expired messages, and `largest` is the size of the largest message so far.

use std::sync::Arc;

use admin_api::MailboxPriority as Priority;
use model::packed::{put_varint, take_varint};

use super::contents::{Entry, IdleContents, Mailbox};
use super::operations::NEVER;
use super::records::Definition;

/// Maximum number of messages in a packed mailbox. Each change encodes all of them.
const ENTRIES_MAX: usize = 4;
/// The number of low bits that hold the priority, in the number that also has the tags.
const PRIORITY_BITS: u32 = 2;
const PRIORITY_MASK: usize = (1 << PRIORITY_BITS) - 1;

/// Returns the packed form of a mailbox, which is never empty. Returns `None` if the mailbox has
/// options, too many messages, groups, delayed messages or waiting requests.
pub(super) fn pack(mailbox: &Mailbox) -> Option<Vec<u8>> {
    let Definition { id, slot, owner, public, created_ms, expires_ms, options } =
        &mailbox.definition;
    let IdleContents { entries, counter, sweep_ms } = mailbox.idle_contents()?;
    if options.is_some() || entries.len() > ENTRIES_MAX {
        return None;
    }

    let mut out = Vec::with_capacity(64);
    out.extend_from_slice(&id.to_le_bytes());
    // The first flag is the lowest bit.
    let flags = [*public, expires_ms.is_some(), counter.is_some(), sweep_ms != NEVER];
    out.push(flags.into_iter().rev().fold(0, |bits, flag| bits << 1 | u8::from(flag)));

    let since_creation = |time_ms: i64| time_ms.wrapping_sub(*created_ms).cast_unsigned();
    let mut put = |number| put_varint(&mut out, number);
    put(u64::from(*slot));
    put(created_ms.cast_unsigned());
    put(mailbox.offset);
    put(mailbox.next_id);
    put(u64::from(mailbox.largest));
    if let Some(expires_ms) = expires_ms {
        put(since_creation(*expires_ms));
    }
    if let Some(counter) = counter {
        put(counter);
    }
    if sweep_ms != NEVER {
        put(since_creation(sweep_ms));
    }

    put(entries.len() as u64);
    for Entry { id, offset, created_ms, expires_ms, key, bytes, tags, priority } in entries {
        put(*id);
        put(*offset);
        put(since_creation(*created_ms));
        // This turns `NEVER` into 0, which takes one byte.
        put((expires_ms ^ NEVER).cast_unsigned());
        put(*key);
        put(u64::from(*bytes));
        put(u64::from(*tags) << PRIORITY_BITS | *priority as u64);
    }

    out.extend_from_slice(owner.as_bytes());
    Some(out)
}

/// Decodes what [`pack`] has returned.
pub(super) fn unpack(address: Arc<str>, packed: &[u8]) -> Mailbox {
    let (id, rest) = packed.split_first_chunk().expect("a packed mailbox has an id");
    let flags = rest[0];
    let mut rest = &rest[1..];
    let [public, has_expiry, has_counter, has_sweep] =
        [0, 1, 2, 3].map(|bit| flags >> bit & 1 == 1);

    let mut take = || take_varint(&mut rest);
    let to_u32 = |number: u64| u32::try_from(number).expect("the number was packed from a u32");
    let slot = to_u32(take());
    let created_ms = take().cast_signed();
    let time = |since: u64| created_ms.wrapping_add(since.cast_signed());
    let offset = take();
    let next_id = take();
    let largest = to_u32(take());
    let expires_ms = if has_expiry { Some(time(take())) } else { None };
    let counter = if has_counter { Some(take()) } else { None };
    let sweep_ms = if has_sweep { time(take()) } else { NEVER };

    let entries = (0..take()).map(|_| {
        let id = take();
        let offset = take();
        let created_ms = time(take());
        let expires_ms = take().cast_signed() ^ NEVER;
        let key = take();
        let bytes = to_u32(take());
        let bits = to_u32(take());
        let tags = u16::try_from(bits >> PRIORITY_BITS).expect("the tags were packed from a u16");
        let priority = Priority::ALL[bits as usize & PRIORITY_MASK];
        Entry { id, offset, created_ms, expires_ms, key, bytes, tags, priority }
    });
    let entries = entries.collect();

    let id = u64::from_le_bytes(*id);
    let owner = String::from_utf8_lossy(rest).into_owned();
    let definition = Definition { id, slot, owner, public, created_ms, expires_ms, options: None };
    let mut mailbox = Mailbox::new(address, definition, offset);
    mailbox.next_id = next_id;
    mailbox.largest = largest;
    mailbox.set_idle_contents(entries, counter, sweep_ms);
    mailbox
}

#[cfg(test)]
mod tests {
    use super::super::contents::Garbage;
    use super::super::operations::Message;
    use super::*;

    fn mailbox() -> Mailbox {
        let owner = "alice".to_owned();
        let expires_ms = Some(9_000);
        let definition =
            Definition { id: 7, slot: 300, owner, expires_ms, ..Definition::default() };
        Mailbox::new("inbox".into(), Definition { created_ms: 1_000, ..definition }, 12)
    }

    #[test]
    fn packed_mailbox_round_trips() {
        let mut mailbox = mailbox();
        let garbage = &mut Garbage::default();
        for (id, priority) in [(3, Priority::Low), (4, Priority::Urgent)] {
            let key = Some(format!("key {id}"));
            let tags = vec!["tag".to_owned()];
            let expires_ms = (id == 4).then_some(5_000);
            let message = Message { id, priority, key, tags, expires_ms, ..Message::default() };
            mailbox.insert(Entry::pending(&message));
            if id == 3 {
                mailbox.commit(id, 40, garbage);
            }
        }
        mailbox.set_counter(13, garbage);
        let unpacked = unpack("inbox".into(), &pack(&mailbox).unwrap());
        assert_eq!(format!("{unpacked:?}"), format!("{mailbox:?}"));
    }

    #[test]
    fn mailbox_is_not_packed_while_a_request_waits() {
        let mut mailbox = mailbox();
        let waiting = mailbox.changed();
        assert!(pack(&mailbox).is_none());
        drop(waiting);
        assert!(pack(&mailbox).is_some_and(|packed| packed.len() < 32));
    }
}
