//! The stored formats. The key of every record is the address of its mailbox.
//!
//! ```text
//! $mq9/mail/SLOT/PRIORITY   a message: its payload, its headers, and the headers below
//! $mq9/state/delayed        a message that waits for its delay
//! $mq9/state/object         a definition, a counter or a group, as JSON
//! ```
//!
//! Records name their mailbox by its random id, so a mailbox never gets the records of an earlier one
//! with the same address.

use std::collections::BTreeSet;

use admin_api::MailboxPriority as Priority;
use bytes::Bytes;
use model::record::{Header, Record};
use serde::{Deserialize, Serialize};

use super::operations::{Cursors, Message, NewMessage, SOURCE_HEADER, after, expiry_after};
use crate::error::{Error, ErrorKind, Result};

/// The last token of the subject of delayed messages.
pub(super) const DELAYED: &str = "delayed";
/// The last token of the subject of [`StateRecord`]s.
pub(super) const OBJECT: &str = "object";

const MAILBOX_ID: &str = "mq9-mailbox-id";
const ID: &str = "mq9-id";
const PRIORITY: &str = "mq9-priority";
const KEY: &str = "mq9-key";
const TAGS: &str = "mq9-tags";
const SENDER: &str = "mq9-sender";
const EXPIRES: &str = "mq9-expires-ms";
const DELAY_OFFSET: &str = "mq9-delay-offset";
const AUTHOR: &str = "mq9-author";
const RESERVED: [&str; 10] =
    [MAILBOX_ID, ID, PRIORITY, KEY, TAGS, SENDER, EXPIRES, DELAY_OFFSET, AUTHOR, SOURCE_HEADER];

/// Maximum total size of the headers, the key and the tags of a message, in bytes.
const METADATA_BYTES_MAX: usize = 16 << 10;
/// Maximum number of headers, and of tags, of a message.
pub(super) const FIELDS_MAX: usize = 64;

/// The settings of a mailbox. They never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Definition {
    pub(super) id: u64,
    /// The number in the subjects of the messages. Numbers are reused, because the storage engine
    /// can keep the index entry of a subject after its records are deleted.
    pub(super) slot: u32,
    pub(super) owner: String,
    pub(super) public: bool,
    pub(super) created_ms: i64,
    pub(super) expires_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) options: Option<Box<Options>>,
}

/// The settings that most mailboxes do not have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Options {
    pub(super) description: String,
    pub(super) max_deliveries: Option<u32>,
    pub(super) dead_letter: Option<String>,
    /// The encoded creator of the dead-letter route, whose denies apply to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) author: Option<Vec<u8>>,
}

/// The durable state of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupState {
    pub(super) name: String,
    /// The random id in the names of the shared consumers, if the group leases.
    pub(super) lease_id: Option<u64>,
    /// The position. For a group that leases, it is a lower bound on the unacknowledged messages.
    pub(super) cursors: Cursors,
    /// The acknowledgements beyond the cursors, while several workers share a group without leases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) gaps: Option<Box<Gaps>>,
}

/// The messages that are not acknowledged although later ones are, for each priority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gaps {
    /// The id after the highest acknowledged one.
    pub(super) frontiers: Cursors,
    pub(super) unacknowledged: [BTreeSet<u64>; Priority::ALL.len()],
}

/// A record of the state stream. It replaces any earlier record of the same object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StateRecord {
    Mailbox(Definition),
    /// The next message id. It is written before the message with the highest id is deleted.
    Counter {
        mailbox: u64,
        next_id: u64,
    },
    Group {
        mailbox: u64,
        next_id: u64,
        state: GroupState,
    },
}

impl StateRecord {
    pub(super) fn encode(&self, address: &str) -> Record {
        let json = serde_json::to_vec(self).expect("the keys of a state record are strings");
        let key = Some(Bytes::copy_from_slice(address.as_bytes()));
        Record { key, value: Some(json.into()), ..Record::default() }
    }

    pub(super) fn decode(record: &Record) -> Option<Self> {
        serde_json::from_slice(record.value.as_deref()?).ok()
    }
}

/// Returns the address of the mailbox that a record belongs to.
pub(super) fn address_of(record: &Record) -> Option<&str> {
    std::str::from_utf8(record.key.as_deref()?).ok()
}

/// Checks a message, and returns it without an id. Its `created_ms` is the end of its delay.
pub(super) fn accept(new: NewMessage, sender: &str, now_ms: i64) -> Result<Message> {
    let NewMessage { payload, priority, key, tags, delay, ttl, mut headers } = new;
    headers
        .retain(|(name, _)| !RESERVED.iter().any(|reserved| reserved.eq_ignore_ascii_case(name)));

    let is_invalid = |(name, value): &(String, String)| {
        name.is_empty() || name.contains([':', '\r', '\n']) || value.contains(['\r', '\n'])
    };
    if headers.iter().any(is_invalid) {
        return Err(Error::invalid("a header must be one line, and its name must not contain ':'"));
    }
    if tags.iter().any(|tag| tag.is_empty() || tag.contains(',')) {
        return Err(Error::invalid("a tag must not be empty or contain a comma"));
    }

    let message = Message {
        priority,
        payload,
        key: key.filter(|key| !key.is_empty()),
        tags,
        headers,
        sender: sender.to_owned(),
        created_ms: after(now_ms, delay.unwrap_or_default()),
        expires_ms: ttl.filter(|ttl| !ttl.is_zero()).map(|ttl| expiry_after(now_ms, ttl)),
        ..Message::default()
    };

    if message.headers.len().max(message.tags.len()) > FIELDS_MAX
        || metadata_bytes(&message) > METADATA_BYTES_MAX
    {
        let text = format!(
            "a message can have {FIELDS_MAX} headers and {FIELDS_MAX} tags, which with its key can \
             have {METADATA_BYTES_MAX} bytes; move the data to the payload"
        );
        return Err(Error::new(ErrorKind::Limit, text));
    }
    Ok(message)
}

fn metadata_bytes(message: &Message) -> usize {
    let headers = message.headers.iter().map(|(name, value)| name.len() + value.len());
    headers.chain(message.tags.iter().chain(&message.key).map(String::len)).sum()
}

/// Returns the size of a message that counts against limits, in bytes.
pub(super) fn message_bytes(message: &Message) -> u32 {
    u32::try_from(message.payload.len() + metadata_bytes(message)).unwrap_or(u32::MAX)
}

/// A message with the fields that only the service uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MessageRecord {
    pub(super) mailbox: u64,
    /// The offset at which the message has waited for its delay. It prevents a second delivery after
    /// a crash.
    pub(super) delay_offset: Option<u64>,
    /// The encoded sender of a delayed message, whose denies apply when it is due.
    pub(super) author: Option<Bytes>,
    pub(super) message: Message,
}

impl MessageRecord {
    pub(super) fn encode(self, address: &str) -> Record {
        let message = self.message;
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let fields = [
            (MAILBOX_ID, Some(self.mailbox.to_string())),
            (ID, Some(message.id.to_string())),
            (PRIORITY, Some(message.priority.as_str().to_owned())),
            (KEY, message.key),
            (TAGS, non_empty(message.tags.join(","))),
            (SENDER, non_empty(message.sender)),
            (EXPIRES, message.expires_ms.map(|ms| ms.to_string())),
            (DELAY_OFFSET, self.delay_offset.map(|offset| offset.to_string())),
        ];

        let header = |name: Bytes, value: String| Header { name, value: Some(value.into()) };
        let reserved =
            fields.into_iter().filter_map(|(name, value)| Some(header(name.into(), value?)));
        let given = message.headers.into_iter().map(|(name, value)| header(name.into(), value));
        let author = self.author.map(|value| Header { name: AUTHOR.into(), value: Some(value) });

        Record {
            key: Some(Bytes::copy_from_slice(address.as_bytes())),
            value: Some(message.payload),
            headers: reserved.chain(author).chain(given).collect(),
            timestamp_ms: message.created_ms,
            ..Record::default()
        }
    }

    /// Returns `None` if the record has no valid mailbox id, or has an unreadable header.
    pub(super) fn decode(record: &Record) -> Option<Self> {
        let payload = record.payload();
        let created_ms = record.timestamp_ms;
        let mut message = Message { payload, created_ms, ..Message::default() };

        let mut mailbox = None;
        let mut delay_offset = None;
        let mut author = None;
        for header in &record.headers {
            // This is the only header whose value is not text.
            if header.name == AUTHOR {
                author.clone_from(&header.value);
                continue;
            }
            let value = std::str::from_utf8(header.value.as_deref()?).ok()?;
            match std::str::from_utf8(&header.name).ok()? {
                MAILBOX_ID => mailbox = value.parse().ok(),
                ID => message.id = value.parse().ok()?,
                PRIORITY => message.priority = Priority::parse(value)?,
                KEY => message.key = Some(value.to_owned()),
                TAGS => message.tags = value.split(',').map(str::to_owned).collect(),
                SENDER => value.clone_into(&mut message.sender),
                EXPIRES => message.expires_ms = value.parse().ok(),
                DELAY_OFFSET => delay_offset = value.parse().ok(),
                name => message.headers.push((name.to_owned(), value.to_owned())),
            }
        }

        Some(Self { mailbox: mailbox?, delay_offset, author, message })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn message_round_trips_without_forged_headers() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let new = NewMessage {
            payload: Bytes::from_static(b"\xff"),
            key: Some("k".to_owned()),
            tags: vec!["a".to_owned(), "b".to_owned()],
            ttl: Some(Duration::from_secs(1)),
            headers: vec![pair("MQ9-Sender", "root"), pair("trace", "1")],
            ..NewMessage::default()
        };
        let message = accept(new, "ada", 5).expect("the message is valid");
        assert_eq!(message.headers, [pair("trace", "1")]);
        let author = Some(Bytes::from_static(b"\xff"));
        let stored = MessageRecord { mailbox: 7, delay_offset: Some(3), author, message };
        assert_eq!(MessageRecord::decode(&stored.clone().encode("inbox")), Some(stored));
    }
}
