//! The row format of queues: the declaration, the id of the reference log, and the options.
//!
//! The options are trailing fields, which a queue without options does not have.

use broker_api::{DeadLetter, Overflow, QueueDeclaration, QueueOptions, StreamOptions};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::render;
use model::subject::Subject;

use crate::row::{DecodeError, Reader, Writer};

/// A queue as it is recorded in the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    /// The queue's declaration.
    pub declaration: QueueDeclaration,
    /// The id of the log that stores the queue's references.
    pub log: u64,
}

/// The first token of the subject of a stream queue whose name stands for no subject.
const QUEUE_TOKEN: &str = "_queue";

/// Returns the subject under which a stream queue stores its messages. The name can be any text in
/// one line.
pub fn queue_subject(name: &[u8]) -> Option<Subject> {
    render::stream_name::parse(name).ok().or_else(|| {
        let name = std::str::from_utf8(name).ok().filter(|name| !name.contains(['\r', '\n']))?;
        Subject::from_tokens([QUEUE_TOKEN, name]).ok().filter(|_| !name.is_empty())
    })
}

/// Reverses [`queue_subject`] for a name that is not a stream name.
pub fn queue_of_subject(subject: &Subject) -> Option<Bytes> {
    let mut tokens = subject.plain_tokens();
    tokens.next().filter(|first| **first == *QUEUE_TOKEN.as_bytes())?;
    tokens.next().map(|name| Bytes::copy_from_slice(&name))
}

/// Returns `true` if a stream was created for a stream queue. It stores its records under
/// [`queue_subject`], but neither captures that subject nor publishes to it.
pub fn is_queue_stream(name: &[u8], options: &StreamOptions) -> bool {
    let is_own = |subject: Subject| queue_subject(name) == Some(subject);
    options.no_capture
        && options.sources.iter().all(|own| own.sources.is_empty())
        && matches!(&options.copied_filters[..], [one] if one.as_literal().is_some_and(is_own))
}

/// The tags that identify the kind of dead-letter destination in a row.
mod destination {
    pub(super) const NONE: &[u8] = b"";
    pub(super) const SUBJECT: &[u8] = b"s";
    pub(super) const QUEUE: &[u8] = b"q";
    pub(super) const WITHIN: &[u8] = b"w";
    pub(super) const BY_NAME: &[u8] = b"n";
}

pub(crate) fn write_queue(queue: &Queue) -> Bytes {
    let d = &queue.declaration;
    let row = Writer::default()
        .bytes(&d.name)
        .flags(&[d.auto_delete])
        .bytes(&d.arguments)
        .number(queue.log);
    match &d.options {
        Some(options) => write_options(row, options).finish(),
        None => row.finish(),
    }
}

pub(crate) fn read_queue(row: &mut Reader) -> Result<Queue, DecodeError> {
    let name = row.bytes()?;
    let [auto_delete] = row.flags()?;
    let arguments = row.bytes()?;
    let log = row.number()?;
    let options = if row.is_done() { None } else { Some(Box::new(read_options(row)?)) };
    let declaration = QueueDeclaration {
        name,
        durable: true,
        exclusive: false,
        auto_delete,
        arguments,
        options,
        default_type: None,
    };
    Ok(Queue { declaration, log })
}

fn write_options(row: Writer, options: &QueueOptions) -> Writer {
    let overflow = match options.overflow {
        Overflow::DropHead => 0,
        Overflow::RejectPublish => 1,
        Overflow::RejectPublishDlx => 2,
    };
    let row = row
        .optional_number(options.message_ttl_ms)
        .optional_number(options.unused_ms)
        .optional_number(options.max_messages)
        .optional_number(options.max_bytes)
        .optional_number(options.max_priority.map(u64::from))
        .optional_number(options.delivery_limit.map(u64::from))
        .number(overflow)
        .flags(&[
            options.single_active,
            options.no_pull,
            options.report_delivery_count,
            options.store_all,
            options.keep_dead_letters,
            options.fair_priorities,
            options.is_stream,
        ]);
    write_destination(row, options.dead_letter.as_ref())
        .optional_number(options.consumer_timeout_ms)
        .optional_number(options.max_age_ms)
}

/// Appends a dead-letter destination to a row, as one to three fields.
#[must_use]
pub fn write_destination(row: Writer, to: Option<&DeadLetter>) -> Writer {
    let name = |exchange: &Exchange| {
        Bytes::copy_from_slice(exchange.name().unwrap_or_default().as_bytes())
    };
    match to {
        None => row.bytes(destination::NONE),
        Some(DeadLetter::To(Address::Subject(exchange, subject))) => {
            row.bytes(destination::SUBJECT).bytes(&name(exchange)).bytes(subject.as_bytes())
        }
        Some(DeadLetter::To(Address::Queue(queue))) => row.bytes(destination::QUEUE).bytes(queue),
        Some(DeadLetter::Within { exchange, private }) => {
            row.bytes(destination::WITHIN).bytes(&name(exchange)).bytes(&name(private))
        }
        Some(DeadLetter::ByName) => row.bytes(destination::BY_NAME),
    }
}

fn read_options(row: &mut Reader) -> Result<QueueOptions, DecodeError> {
    let (message_ttl_ms, unused_ms) = (row.optional_number()?, row.optional_number()?);
    let (max_messages, max_bytes) = (row.optional_number()?, row.optional_number()?);
    let max_priority =
        row.optional_number()?.map(u8::try_from).transpose().map_err(|_| DecodeError)?;
    let delivery_limit =
        row.optional_number()?.map(u32::try_from).transpose().map_err(|_| DecodeError)?;
    let overflow = match row.number()? {
        0 => Overflow::DropHead,
        1 => Overflow::RejectPublish,
        2 => Overflow::RejectPublishDlx,
        _ => return Err(DecodeError),
    };
    let [
        single_active,
        no_pull,
        report_delivery_count,
        store_all,
        keep_dead_letters,
        fair_priorities,
        is_stream,
    ] = row.flags()?;
    let dead_letter = read_destination(row)?;
    let (consumer_timeout_ms, max_age_ms) = (row.optional_number()?, row.optional_number()?);
    Ok(QueueOptions {
        message_ttl_ms,
        unused_ms,
        dead_letter,
        max_messages,
        max_bytes,
        overflow,
        max_priority,
        single_active,
        no_pull,
        delivery_limit,
        report_delivery_count,
        store_all,
        keep_dead_letters,
        fair_priorities,
        consumer_timeout_ms,
        is_stream,
        max_age_ms,
    })
}

/// Reads a dead-letter destination that [`write_destination`] wrote.
///
/// # Errors
///
/// Returns [`DecodeError`] if a field is missing or malformed.
pub fn read_destination(row: &mut Reader) -> Result<Option<DeadLetter>, DecodeError> {
    Ok(match &row.bytes()?[..] {
        destination::NONE => None,
        destination::SUBJECT => {
            let exchange = read_exchange(row)?;
            let subject = Subject::from_canonical(row.bytes()?).map_err(|_| DecodeError)?;
            Some(DeadLetter::To(Address::Subject(exchange, subject)))
        }
        destination::QUEUE => Some(DeadLetter::To(Address::Queue(row.bytes()?))),
        destination::WITHIN => {
            Some(DeadLetter::Within { exchange: read_exchange(row)?, private: read_exchange(row)? })
        }
        destination::BY_NAME => Some(DeadLetter::ByName),
        _ => return Err(DecodeError),
    })
}

pub(crate) fn read_exchange(row: &mut Reader) -> Result<Exchange, DecodeError> {
    Ok(match std::str::from_utf8(&row.bytes()?).map_err(|_| DecodeError)? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(queue: &Queue) -> Queue {
        read_queue(&mut Reader::new(write_queue(queue)).expect("same version")).expect("readable")
    }

    #[test]
    fn queue_row_round_trips_all_options() {
        let subject = Subject::from_tokens(["dead", "letters"]).expect("valid subject");
        let named = Exchange::named("exchange/dead");
        let destinations = [
            None,
            Some(DeadLetter::To(Address::Subject(named.clone(), subject))),
            Some(DeadLetter::To(Address::Queue(Bytes::from("dead")))),
            Some(DeadLetter::Within { exchange: Exchange::SHARED, private: named }),
            Some(DeadLetter::ByName),
        ];
        for dead_letter in destinations {
            let options = QueueOptions {
                message_ttl_ms: Some(0),
                unused_ms: Some(60_000),
                dead_letter,
                max_messages: Some(5),
                max_bytes: None,
                overflow: Overflow::RejectPublishDlx,
                max_priority: Some(255),
                single_active: true,
                no_pull: false,
                delivery_limit: Some(20),
                report_delivery_count: true,
                store_all: true,
                keep_dead_letters: true,
                fair_priorities: true,
                consumer_timeout_ms: Some(9),
                is_stream: true,
                max_age_ms: Some(10),
            };
            let declaration = QueueDeclaration {
                name: Bytes::from("q"),
                durable: true,
                exclusive: false,
                auto_delete: true,
                arguments: Bytes::from("opaque"),
                options: Some(Box::new(options)),
                default_type: None,
            };
            let queue = Queue { declaration, log: 7 };
            assert_eq!(round_trip(&queue), queue);
        }
    }

    #[test]
    fn queue_row_without_options_decodes_to_defaults() {
        let row = Writer::default().bytes(b"q").flags(&[false]).bytes(b"").number(3).finish();
        let queue = read_queue(&mut Reader::new(row).expect("same version")).expect("readable");
        assert_eq!(queue.declaration.options(), &QueueOptions::default());
        assert_eq!(queue.log, 3);
    }

    #[test]
    fn queue_row_with_truncated_options_fails_to_decode() {
        let row = Writer::default()
            .bytes(b"q")
            .flags(&[false])
            .bytes(b"")
            .number(3)
            .optional_number(None);
        assert_eq!(read_queue(&mut Reader::new(row.finish()).expect("version")), Err(DecodeError));
    }
}
