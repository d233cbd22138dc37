//! The consumers of stream queues (ADR 81).
//!
//! Such a consumer is registered with its queue, which counts and cancels it, and reads the messages
//! from the stream. An acknowledgement only returns prefetch credit.

use std::collections::VecDeque;
use std::sync::Arc;

use amqp_codec::{Table, TableRef, Value};
use broker_api::{
    Call, DeliveryTag, EXCHANGE_HEADER, Message, PartitionOffset, QueueRequest, ROUTING_KEY_HEADER,
    Reply, RequestId, StartPosition, StreamRef, Tail, TailBatch,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::Record;

use crate::arguments::{age_ms, text_of};
use crate::connection::OpenConnection;
use crate::deliver::Outgoing;
use crate::error::{AmqpError, Resource};
use crate::session::Context;
use crate::settle::{is_of_stream, stream_tag};
use crate::{dead_letter, exchange, field_map};

const OFFSET: &str = "x-stream-offset";
const FILTER: &str = "x-stream-filter";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";
/// The header that the values of [`FILTER`] are compared with.
const FILTER_VALUE: &str = "x-stream-filter-value";
/// The bit that marks the request ID of a read. The lower bits are the consumer number.
const READ_REQUEST: u64 = 1 << 63;

/// The read position and the prefetched messages of one consumer.
#[derive(Debug)]
pub struct StreamReader {
    name: Bytes,
    /// The position of the next read, or `None` while a read is in flight.
    from: Option<StartPosition>,
    /// The messages of the last read that wait for credit, with their offsets.
    waiting: VecDeque<(u64, Arc<Message>)>,
    waiting_bytes: usize,
    /// The number of further messages that the prefetch count allows.
    credit: u32,
    /// The consumer arguments, if they have a filter.
    filter: Option<Table>,
}

/// Returns an error if a consumer of a classic or quorum queue has an argument for streams.
pub(crate) fn check_no_arguments(arguments: TableRef<'_>, queue: &[u8]) -> Result<(), AmqpError> {
    match [OFFSET, FILTER, MATCH_UNFILTERED].iter().find(|name| arguments.get(name).is_some()) {
        Some(name) => {
            Err(Resource::Queue(queue).invalid_argument(name, "only stream queues support it"))
        }
        None => Ok(()),
    }
}

/// Returns the consumer number if a request ID is that of a read.
pub(crate) fn reader_of(token: RequestId) -> Option<u32> {
    u32::try_from(token.0 ^ READ_REQUEST).ok()
}

fn start_position(value: Option<Value<'_>>, unix_ms: i64) -> Option<StartPosition> {
    Some(match value {
        None | Some(Value::LongStr(b"next")) => StartPosition::Next,
        Some(Value::LongStr(b"first")) => StartPosition::First,
        Some(Value::LongStr(b"last")) => StartPosition::Last,
        Some(Value::LongStr(age)) => {
            StartPosition::Time(unix_ms.saturating_sub_unsigned(age_ms(age)?))
        }
        Some(Value::Timestamp(seconds)) => {
            StartPosition::Time(i64::try_from(seconds).ok()?.saturating_mul(1000))
        }
        Some(offset) => StartPosition::Offset(None, offset.as_integer()?.max(0).unsigned_abs()),
    })
}

impl StreamReader {
    /// Creates the reader of a new consumer.
    ///
    /// # Errors
    ///
    /// Returns 406 for an invalid argument or a prefetch count of 0.
    pub fn new(
        name: Bytes,
        arguments: &Table,
        prefetch: u16,
        unix_ms: i64,
    ) -> Result<Self, AmqpError> {
        let object = Resource::Queue(&name);
        let view = arguments.view();
        if prefetch == 0 {
            return Err(object.needs_prefetch());
        }

        let Some(from) = start_position(view.get(OFFSET), unix_ms) else {
            let reason = "expected first, last, next, an offset, a timestamp or an age such as 1h";
            return Err(object.invalid_argument(OFFSET, reason));
        };
        let filter = match view.get(FILTER) {
            None => None,
            Some(Value::LongStr(_) | Value::Array(_)) => {
                // Keep all arguments, because another one decides about the messages without a
                // filter value. The copy does not keep the read buffer alive.
                Table::checked(Bytes::copy_from_slice(arguments.as_bytes())).ok()
            }
            Some(_) => return Err(object.invalid_argument(FILTER, "expected a string or an array")),
        };

        let waiting = VecDeque::new();
        let credit = prefetch.into();
        Ok(Self { name, from: Some(from), waiting, waiting_bytes: 0, credit, filter })
    }

    /// Returns the memory use in bytes.
    pub fn memory(&self) -> usize {
        let filter = self.filter.as_ref().map_or(0, |table| table.as_bytes().len());
        let slots = self.waiting.capacity() * size_of::<(u64, Arc<Message>)>();
        size_of::<Self>() + slots + self.waiting_bytes + filter
    }

    /// Sets the position of the next read.
    pub fn seek(&mut self, to: StartPosition) {
        self.from = Some(to);
    }

    /// Returns the next read, unless one is in flight.
    pub fn take_read(&mut self, number: u32) -> Option<Call<TailBatch>> {
        Some(Call::tail(Tail {
            number,
            known_partitions: self.from.as_ref()?.partitions(),
            from: self.from.take()?,
            stream: StreamRef::Name(self.name.clone()),
            filter: Filter::everything(WildcardScope::All),
        }))
    }

    fn accepts(&self, record: &Record) -> bool {
        let Some(arguments) = self.filter.as_ref().map(Table::view) else { return true };
        let Some(value) = header(record, FILTER_VALUE).filter(|value| !value.is_empty()) else {
            return arguments.get(MATCH_UNFILTERED) == Some(Value::Bool(true));
        };
        let is_equal = |wanted| text_of(wanted) == Some(&value[..]);
        match arguments.get(FILTER) {
            Some(Value::Array(all)) => all.iter().any(is_equal),
            one => one.is_some_and(is_equal),
        }
    }

    /// Adds the messages of a read that pass the filter.
    pub fn push(&mut self, messages: Vec<(PartitionOffset, Arc<Message>)>) {
        for (position, message) in messages {
            if self.accepts(&message.record) {
                self.waiting_bytes += message.memory();
                self.waiting.push_back((position.offset, message));
            }
        }
    }

    /// Returns `true` if no message waits.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn pop_with_credit(&mut self) -> Option<(u64, Arc<Message>)> {
        if self.credit == 0 {
            return None;
        }
        let next = self.pop()?;
        self.credit -= 1;
        Some(next)
    }

    /// Removes the next message with its offset, whatever the prefetch count.
    pub fn pop(&mut self) -> Option<(u64, Arc<Message>)> {
        let next = self.waiting.pop_front()?;
        self.waiting_bytes = self.waiting_bytes.saturating_sub(next.1.memory());
        Some(next)
    }
}

fn header<'a>(record: &'a Record, name: &str) -> Option<&'a Bytes> {
    record.headers.iter().rev().find(|header| header.name == name)?.value.as_ref()
}

/// Returns the exchange and the routing key with which a record of a stream was published.
pub fn origin(message: &Message) -> (&[u8], Bytes) {
    let short = |name| header(&message.record, name).filter(|value| value.len() <= 255);
    match short(ROUTING_KEY_HEADER) {
        Some(key) => {
            (short(EXCHANGE_HEADER).map_or(exchange::SHARED, |name| &name[..]), key.clone())
        }
        None => exchange::origin(&message.address),
    }
}

impl OpenConnection {
    fn reader(&mut self, number: u32) -> Option<&mut StreamReader> {
        self.consumers.get_mut(&number)?.stream.as_deref_mut()
    }

    /// Handles the reply to a read. If the read has failed, the consumer is cancelled.
    pub(crate) fn on_stream_read(&mut self, cx: &mut Context<'_>, number: u32, reply: Reply) {
        // The consumer may have been cancelled during the read.
        let Some(reader) = self.reader(number) else { return };
        if let Reply::TailBatch(batch) = reply {
            reader.seek(StartPosition::Offsets(batch.next_offsets));
            reader.push(batch.messages);
            self.continue_stream(cx, number);
        } else if let Reply::Error(_) = reply {
            cx.out.send_oneway(QueueRequest::Cancel(number));
            self.on_queue_deleted(cx, number);
        }
    }

    /// Delivers the messages that a consumer has credit for, and reads the next ones.
    pub(crate) fn continue_stream(&mut self, cx: &mut Context<'_>, consumer_number: u32) {
        while let Some((offset, message)) =
            self.reader(consumer_number).and_then(StreamReader::pop_with_credit)
        {
            let base_properties = field_map::properties(&message, cx.now.unix_ms);
            let base_properties = dead_letter::with_server_headers(base_properties, &message, None);
            let offset = Value::I64(i64::try_from(offset).unwrap_or(i64::MAX));
            let (exchange, routing_key) = origin(&message);
            let outgoing = Outgoing {
                origin: (exchange, &routing_key),
                properties: &field_map::with_header(&base_properties, OFFSET, offset),
                body: message.record.value.as_ref(),
                tag: Some(stream_tag(consumer_number)),
                redelivered: false,
            };
            self.send_delivery(cx, consumer_number, outgoing);
        }

        // Read again once all messages are delivered. `take_read` allows only one read in flight.
        if let Some(reader) = self.reader(consumer_number)
            && reader.waiting.is_empty()
            && reader.credit > 0
            && let Some(read) = reader.take_read(consumer_number)
        {
            cx.out.send_request(RequestId(READ_REQUEST | u64::from(consumer_number)), read);
        }
    }

    /// Returns the credit of settled deliveries to their stream consumers. Other tags are skipped.
    pub(crate) fn return_credit(
        &mut self,
        cx: &mut Context<'_>,
        tags: impl Iterator<Item = DeliveryTag>,
    ) {
        // The offset of a stream delivery's tag is the number of its consumer.
        for number in tags.filter(is_of_stream).filter_map(|tag| u32::try_from(tag.offset).ok()) {
            if let Some(reader) = self.reader(number) {
                reader.credit += 1;
                self.continue_stream(cx, number);
            }
        }
    }
}
