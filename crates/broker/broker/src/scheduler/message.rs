//! A message that is published later, and its stored form.
//!
//! ```text
//! [due time: number, ms of the engine's clock][flags: retain, not a will, to a queue]
//! [exchange or queue][subject][timestamp: number, Unix ms][encoded record][principal]
//! then, in the scheduler's log:
//! [partition: optional number][hash of the publisher: optional number]
//! then, if the message expires: [due time: number, Unix ms]
//! ```

use std::sync::Arc;

use broker_api::Publish;
use bytes::Bytes;
use catalog::row::{Reader, Writer};
use model::record::{Address, Exchange};
use model::subject::Subject;

use crate::auth::principal::Principal;
use crate::context::Context;
use crate::context::message::record_of;
use crate::context::timers::add_ms;

/// A delayed message, a retry or a will.
#[derive(Debug)]
pub(crate) struct DelayedMessage {
    pub(crate) publish: Publish,
    pub(crate) principal: Option<Arc<Principal>>,
    /// The due time on the engine's clock.
    pub(crate) at_ms: i64,
    /// The same time on the wall clock, from which the publisher has calculated the expiry. The two
    /// clocks differ after the wall clock has been set.
    pub(crate) due_unix_ms: i64,
    /// A will is authorized when it is published, and any other message when it is accepted.
    pub(crate) is_will: bool,
}

impl DelayedMessage {
    /// Creates a message that is due after the delay of its publish.
    pub(crate) fn new(
        cx: &impl Context,
        publish: Publish,
        principal: Option<Arc<Principal>>,
        is_will: bool,
    ) -> Self {
        let at_ms = add_ms(cx.engine().clock_ms(), publish.extras.delay_ms);
        let due_unix_ms = add_ms(cx.now().unix_ms, publish.extras.delay_ms);
        Self { publish, principal, at_ms, due_unix_ms, is_will }
    }

    /// Encodes the message for the scheduler's log. `publisher` is the hash that selects a partition.
    pub(crate) fn encode(&self, publisher: Option<u64>) -> Option<Bytes> {
        let principal = self.principal.as_ref().map(|principal| principal.encode_with_client());
        let row = self.write_fields(&principal.unwrap_or_default())?;
        let partition = self.publish.extras.delayed_partition.map(u64::from);
        let row = row.optional_number(partition).optional_number(publisher);
        let properties = self.publish.record.properties.as_ref();
        Some(match properties.and_then(|properties| properties.expires_at_ms) {
            Some(_) => row.number(self.due_unix_ms.cast_unsigned()).finish(),
            None => row.finish(),
        })
    }

    /// Reverses [`Self::encode`].
    pub(crate) fn decode(value: Bytes) -> Option<(Self, Option<u64>)> {
        let mut row = Reader::new(value).ok()?;
        let mut message = Self::read_fields(&mut row)?;
        let partition = row.optional_number().ok()?;
        message.publish.extras.to_mut().delayed_partition =
            partition.map(u32::try_from).transpose().ok()?;
        let publisher = row.optional_number().ok()?;
        if !row.is_done() {
            message.due_unix_ms = row.number().ok()?.cast_signed();
        }
        Some((message, publisher))
    }

    /// Writes the fields that the row of a will also has. A will must have a subject.
    pub(crate) fn write_fields(&self, principal: &[u8]) -> Option<Writer> {
        let Publish { to, record, .. } = &self.publish;
        let (name, subject): (&[u8], &[u8]) = match to {
            Address::Subject(exchange, subject) => {
                (exchange.name().unwrap_or_default().as_bytes(), subject.as_bytes())
            }
            Address::Queue(_) if self.is_will => return None,
            Address::Queue(name) => (&name[..], &[][..]),
        };

        let row = Writer::default()
            .number(self.at_ms.cast_unsigned())
            .flags(&[record.retain, !self.is_will, matches!(to, Address::Queue(_))])
            .bytes(name)
            .bytes(subject)
            .number(record.timestamp_ms.cast_unsigned())
            .bytes(&storage::record::encode(to, record))
            .bytes(principal);
        Some(row)
    }

    /// Decodes the fields from the due time to the principal, as the module comment lists them.
    /// Returns `None` if they are malformed. It reverses [`Self::write_fields`].
    pub(crate) fn read_fields(row: &mut Reader) -> Option<Self> {
        let at_ms = row.number().ok()?.cast_signed();
        let [retain, is_not_will, is_to_queue] = row.flags().ok()?;

        let name = row.bytes().ok()?;
        let subject = row.bytes().ok()?;
        let (to, subject) = if is_to_queue {
            (Address::Queue(Bytes::copy_from_slice(&name)), Subject::default())
        } else {
            let exchange = match std::str::from_utf8(&name).ok()? {
                "" => Exchange::SHARED,
                name => Exchange::named(name),
            };
            let subject = Subject::from_canonical(subject).ok()?;
            (Address::Subject(exchange, subject.clone()), subject)
        };

        let timestamp_ms = row.number().ok()?.cast_signed();
        let mut record = record_of(&subject, timestamp_ms, row.bytes().ok()?)?;
        record.retain = retain;

        let encoded = row.bytes().ok()?;
        let principal = match encoded.is_empty() {
            true => None,
            false => Some(Arc::new(Principal::decode(encoded)?)),
        };

        let publish = Publish::new(to, record);
        // These fields lack the wall-clock time. `decode` replaces this estimate if the row has it.
        let due_unix_ms = at_ms;
        Some(Self { publish, principal, at_ms, due_unix_ms, is_will: !is_not_will })
    }
}
