//! The stored form of shared consumers. All keys start with the id of the log.
//!
//! ```text
//! consumers        [log][name]        id, stream, partition, creation time, creator, configuration
//! consumer_state   [log][id]          position, sequence, acknowledgement floor
//! consumer_state   [log][id][page]    unsettled records, and their keys if they are ordered
//! ```

use broker_api::{ConsumerConfig, ConsumerName};
use bytes::{BufMut, Bytes};
use catalog::row::{DecodeError, Reader, Writer};
use storage::{LogId, Op};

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
        .value(&consumer.name.partition)
        .number(consumer.created_ms.cast_unsigned())
        .bytes(
            &consumer
                .creator
                .as_ref()
                .map(|creator| creator.encode_with_client())
                .unwrap_or_default(),
        );
    let value = row.value(&consumer.config).finish();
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
    let table = table::CONSUMER_STATE;
    let key = state_key(consumer.log(), id, Some(page));
    match consumer.acks.encode_page(page) {
        entries if entries.is_empty() => Op::Remove { table, key },
        entries => {
            let row = Writer::default().bytes(&entries);
            let keys = consumer.acks.encode_keys(page);
            let value = if keys.is_empty() { row } else { row.bytes(&keys) }.finish();
            Op::Put { table, key, value }
        }
    }
}

/// Returns the operations that store all rows of a consumer.
pub(super) fn put_ops(id: ConsumerId, consumer: &Consumer) -> Vec<Op> {
    let mut ops = vec![config_op(id, consumer), position_op(id, consumer)];
    let pages = consumer.acks.stored_pages().into_iter();
    ops.extend(pages.map(|page| page_op(id, consumer, page)));
    ops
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
    let id = ConsumerId(row.number()?);
    let stream = row.bytes()?;
    let name = ConsumerName { stream, partition: row.value()?, name: key.slice(8..) };
    let created_ms = row.number()?.cast_signed();
    let creator = Some(row.bytes()?).filter(|creator| !creator.is_empty());
    let creator = creator.map(|row| Principal::decode(row).ok_or(DecodeError)).transpose()?;
    let config: ConsumerConfig = row.value()?;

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
        return if is_valid { Ok(()) } else { Err(DecodeError) };
    }

    consumer.position = ReadPosition::new(row.number()?, row.number()?);
    consumer.sequence = row.number()?;
    consumer.ack_floor.sequence = row.number()?;
    consumer.ack_floor.offset = row.number()?;
    Ok(())
}
