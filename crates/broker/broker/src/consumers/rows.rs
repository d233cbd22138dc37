//! The stored form of shared consumers. All keys start with the id of the log.
//!
//! ```text
//! consumers        [log][name]        id, stream, partition, creation time, creator, configuration
//! consumer_state   [log][id]          position, sequence, acknowledgement floor
//! consumer_state   [log][id][page]    unsettled records, and their keys if they are ordered
//! ```

use broker_api::{
    AckPolicy, ConsumerConfig, ConsumerName, ConsumerStart, DeliveryMode, Inbox, Isolation,
    PullConfig, PullSelection, PushConfig,
};
use bytes::{BufMut, Bytes};
use catalog::row::{DecodeError, Reader, Writer};
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use storage::{CursorState, LogId, Op};

use super::consumer::Consumer;
use super::reader::ReadPosition;
use crate::auth::principal::Principal;
use crate::context::ids::ConsumerId;
use crate::context::tables::table;

fn config_key(consumer: &Consumer) -> Bytes {
    [&consumer.log().0.to_be_bytes()[..], &consumer.name.name].concat().into()
}

fn state_key(log: LogId, id: ConsumerId, page: Option<u64>) -> Bytes {
    let mut key = Vec::with_capacity(if page.is_some() { 24 } else { 16 });
    [log.0, id.0].into_iter().chain(page).for_each(|number| key.put_u64(number));
    key.into()
}

/// Returns the consumer of a key in the state table, and whether the row is a page.
pub(super) fn parse_state_key(key: &[u8]) -> Option<(ConsumerId, bool)> {
    let (id, page) = key.get(8..)?.split_first_chunk()?;
    Some((ConsumerId(u64::from_be_bytes(*id)), !page.is_empty()))
}

pub(super) fn config_op(id: ConsumerId, consumer: &Consumer) -> Op {
    let row = Writer::default()
        .number(id.0)
        .bytes(&consumer.name.stream)
        .number(u64::from(consumer.name.partition))
        .number(consumer.created_ms.cast_unsigned())
        .bytes(
            &consumer
                .creator
                .as_ref()
                .map(|creator| creator.encode_with_client())
                .unwrap_or_default(),
        );
    let value = write_config(row, &consumer.config).finish();
    Op::Put { table: table::CONSUMERS, key: config_key(consumer), value }
}

/// Returns the operation that stores the position. It must be written together with all changed
/// pages, because a record below the position counts as settled unless a page lists it.
pub(super) fn position_op(id: ConsumerId, consumer: &Consumer) -> Op {
    let Consumer { position, sequence, ack_floor, .. } = consumer;
    let numbers =
        [position.next, position.snapshot_end, *sequence, ack_floor.sequence, ack_floor.offset];
    let value = numbers.into_iter().fold(Writer::default(), Writer::number).finish();
    Op::Put { table: table::CONSUMER_STATE, key: state_key(consumer.log(), id, None), value }
}

pub(super) fn page_op(id: ConsumerId, consumer: &Consumer, page: u64) -> Op {
    let (table, key) = (table::CONSUMER_STATE, state_key(consumer.log(), id, Some(page)));
    match consumer.acks.encode_page(page) {
        entries if entries.is_empty() => Op::Remove { table, key },
        entries => {
            let (row, keys) = (Writer::default().bytes(&entries), consumer.acks.encode_keys(page));
            let value = if keys.is_empty() { row } else { row.bytes(&keys) }.finish();
            Op::Put { table, key, value }
        }
    }
}

/// Returns the operation that sets or removes the cursor through which the engine's own interest
/// retention sees a consumer. Its name has nine bytes, and that of a session's cursor has eight.
pub(super) fn cursor_op(id: ConsumerId, consumer: &Consumer, exists: bool) -> Op {
    let name = [&b"g"[..], &id.0.to_be_bytes()].concat().into();
    let state = exists.then(|| CursorState { floor: consumer.floor(), ..CursorState::default() });
    Op::Cursor { name, log: consumer.log(), state }
}

/// Adds the operations that remove all rows of a consumer.
pub(super) fn remove_ops(id: ConsumerId, consumer: &Consumer, ops: &mut Vec<Op>) {
    ops.push(Op::Remove { table: table::CONSUMERS, key: config_key(consumer) });
    let pages = consumer.acks.stored_pages().into_iter().map(Some);
    let keys = pages.chain([None]).map(|page| state_key(consumer.log(), id, page));
    ops.extend(keys.map(|key| Op::Remove { table: table::CONSUMER_STATE, key }));
}

/// Decodes a row of the configuration table.
pub(super) fn read_consumer(
    key: &Bytes,
    row: Bytes,
    clock_ms: i64,
) -> Result<(ConsumerId, Consumer), DecodeError> {
    let log = LogId(u64::from_be_bytes(*key.first_chunk().ok_or(DecodeError)?));
    let mut row = Reader::new(row)?;
    let (id, stream) = (ConsumerId(row.number()?), row.bytes()?);
    let name = ConsumerName { stream, partition: narrow(row.number()?)?, name: key.slice(8..) };
    let created_ms = row.number()?.cast_signed();
    let creator = Some(row.bytes()?).filter(|creator| !creator.is_empty());
    let creator = creator.map(|row| Principal::decode(row).ok_or(DecodeError)).transpose()?;
    let config = read_config(&mut row)?;
    let mut consumer =
        Consumer::new(name, log, config, ReadPosition::default(), created_ms, clock_ms);
    consumer.creator = creator.map(Into::into);
    Ok((id, consumer))
}

/// Applies a row of the state table to its consumer.
pub(super) fn read_state(
    consumer: &mut Consumer,
    row: Bytes,
    is_page: bool,
) -> Result<(), DecodeError> {
    let mut row = Reader::new(row)?;
    if is_page {
        let is_valid = consumer.acks.restore_page(&row.bytes()?)
            && (row.is_done() || consumer.acks.restore_keys(&row.bytes()?));
        return is_valid.then_some(()).ok_or(DecodeError);
    }
    consumer.position = ReadPosition::new(row.number()?, row.number()?);
    consumer.sequence = row.number()?;
    (consumer.ack_floor.sequence, consumer.ack_floor.offset) = (row.number()?, row.number()?);
    Ok(())
}

fn write_config(row: Writer, config: &ConsumerConfig) -> Writer {
    let (start, argument) = match config.start {
        ConsumerStart::First => (0, None),
        ConsumerStart::New => (1, None),
        ConsumerStart::Last => (2, None),
        ConsumerStart::LastPerSubject => (3, None),
        ConsumerStart::Offset(offset) => (4, Some(offset)),
        ConsumerStart::Time(time_ms) => (5, Some(time_ms.cast_unsigned())),
    };
    let ack_policy = match config.ack_policy {
        AckPolicy::None => 0,
        AckPolicy::All => 1,
        AckPolicy::Explicit => 2,
    };
    let row = write_list(row, &config.filters, |row, filter| row.bytes(&filter.to_bytes()));
    let row = write_list(row, &config.ack_wait_ms, |row, ms| row.number(*ms))
        .bytes(&[start, ack_policy, config.sample_percent])
        .optional_number(argument)
        .optional_number(config.max_deliveries.map(u64::from))
        .optional_number(config.max_pending.map(u64::from))
        .optional_number(config.inactive_ms)
        .optional_number(config.paused_until_ms.map(i64::cast_unsigned))
        .optional_number(config.max_rate)
        .bytes(&config.metadata)
        .flags(&[
            config.headers_only,
            config.original_pace,
            matches!(config.mode, DeliveryMode::Push(_)),
            config.is_ordered_by_key,
            config.needs_single_partition,
            config.isolation.is_some(),
            config.isolation == Some(Isolation::Uncommitted),
            !config.is_stored,
        ]);
    match &config.mode {
        DeliveryMode::Pull(pull) => {
            let (selection, pin_ms) = match pull.selection {
                PullSelection::RoundRobin => (0, None),
                PullSelection::Overflow => (1, None),
                PullSelection::Pinned(ms) => (2, Some(ms)),
                PullSelection::Prioritized => (3, None),
            };
            write_list(row.bytes(&[selection]), &pull.groups, |row, group| row.bytes(group))
                .optional_number(pin_ms)
                .number(u64::from(pull.max_waiting))
                .optional_number(pull.max_records)
                .optional_number(pull.max_bytes)
                .optional_number(pull.max_wait_ms)
        }
        DeliveryMode::Push(push) => row
            .bytes(push.to.exchange.name().unwrap_or_default().as_bytes())
            .bytes(push.to.subject.as_bytes())
            .bytes(push.group.as_deref().unwrap_or_default())
            .flags(&[push.flow_control])
            .optional_number(push.heartbeat_ms),
    }
}

fn read_config(row: &mut Reader) -> Result<ConsumerConfig, DecodeError> {
    let filters = read_list(row, |row| Filter::from_bytes(&row.bytes()?).map_err(|_| DecodeError))?;
    let ack_wait_ms = read_list(row, Reader::number)?;
    let [start, ack_policy, sample_percent] = row.bytes()?[..] else { return Err(DecodeError) };
    let start = match (start, row.optional_number()?) {
        (0, None) => ConsumerStart::First,
        (1, None) => ConsumerStart::New,
        (2, None) => ConsumerStart::Last,
        (3, None) => ConsumerStart::LastPerSubject,
        (4, Some(offset)) => ConsumerStart::Offset(offset),
        (5, Some(time_ms)) => ConsumerStart::Time(time_ms.cast_signed()),
        _ => return Err(DecodeError),
    };
    let policies = [AckPolicy::None, AckPolicy::All, AckPolicy::Explicit];
    let ack_policy = *policies.get(usize::from(ack_policy)).ok_or(DecodeError)?;
    let max_deliveries = row.optional_number()?.map(narrow).transpose()?;
    let max_pending = row.optional_number()?.map(narrow).transpose()?;
    let inactive_ms = row.optional_number()?;
    let paused_until_ms = row.optional_number()?.map(u64::cast_signed);
    let (max_rate, metadata) = (row.optional_number()?, row.bytes()?);
    let [
        headers_only,
        original_pace,
        is_push,
        is_ordered_by_key,
        needs_single_partition,
        has_isolation,
        is_uncommitted,
        is_in_memory,
    ] = row.flags()?;
    let isolation = if is_uncommitted { Isolation::Uncommitted } else { Isolation::Committed };
    let mode = match is_push {
        true => DeliveryMode::Push(read_push(row)?),
        false => DeliveryMode::Pull(read_pull(row)?),
    };
    Ok(ConsumerConfig {
        filters,
        start,
        ack_policy,
        ack_wait_ms,
        max_deliveries,
        max_pending,
        is_ordered_by_key,
        isolation: has_isolation.then_some(isolation),
        mode,
        max_rate,
        original_pace,
        sample_percent,
        headers_only,
        is_stored: !is_in_memory,
        needs_single_partition,
        inactive_ms,
        paused_until_ms,
        metadata,
    })
}

fn read_pull(row: &mut Reader) -> Result<PullConfig, DecodeError> {
    let (selection, groups) = (row.bytes()?, read_list(row, Reader::bytes)?);
    let selection = match (&selection[..], row.optional_number()?) {
        ([0], None) => PullSelection::RoundRobin,
        ([1], None) => PullSelection::Overflow,
        ([2], Some(ms)) => PullSelection::Pinned(ms),
        ([3], None) => PullSelection::Prioritized,
        _ => return Err(DecodeError),
    };
    Ok(PullConfig {
        selection,
        groups,
        max_waiting: narrow(row.number()?)?,
        max_records: row.optional_number()?,
        max_bytes: row.optional_number()?,
        max_wait_ms: row.optional_number()?,
    })
}

fn read_push(row: &mut Reader) -> Result<PushConfig, DecodeError> {
    let exchange = match std::str::from_utf8(&row.bytes()?).map_err(|_| DecodeError)? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    };
    let subject = Subject::from_canonical(row.bytes()?).map_err(|_| DecodeError)?;
    let group = Some(row.bytes()?).filter(|group| !group.is_empty());
    let ([flow_control], heartbeat_ms) = (row.flags()?, row.optional_number()?);
    Ok(PushConfig { to: Inbox { exchange, subject }, group, flow_control, heartbeat_ms })
}

fn write_list<T>(row: Writer, items: &[T], write: impl Fn(Writer, &T) -> Writer) -> Writer {
    items.iter().fold(row.number(items.len() as u64), write)
}

fn read_list<T>(
    row: &mut Reader,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let mut items = (0..row.number()?).map(|_| read(row)).collect::<Result<Vec<_>, _>>()?;
    items.shrink_to_fit();
    Ok(items)
}

fn narrow(number: u64) -> Result<u32, DecodeError> {
    number.try_into().map_err(|_| DecodeError)
}
