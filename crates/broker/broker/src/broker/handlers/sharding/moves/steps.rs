//! Executes the steps of a move on the shards of the original and of the copy.
//!
//! The original is the log that moves, and the copy is its new log on the target shard. Requests
//! for a sealed partition wait, and a frozen one has its final end. The floor of a log is the first
//! offset that must still be relayed to the tenant's home shard.

use broker_api::RequestError;
use bytes::Bytes;
use catalog::{MovePhase, PartitionMove, Stream, StreamRow};
use storage::removal_watch::RemovalWatch;
use storage::{Engine, LogId, Op, PartRequest, ReadError, RetentionPolicy};

use super::{stream_by_id, submit};
use crate::broker::state::TenantState;
use crate::context::tables::{catalog_ops, rows_of_log, table, write_error};
use crate::context::{Context, EventContext};
use crate::request_context::RequestContext;
use crate::sharding::moves::{MOVED_TABLES, MoveEvent, StepCaller, StepWrite, watch_op, watched};
use crate::sharding::relay::rows::{floor_ops, position_op, stored_floors};
use crate::sharding::shards::feed::row_op;
use crate::sharding::shards::move_message::{
    MoveId, MoveStep, MovedRow, PartitionPart, StepResult,
};
use crate::sharding::shards::seals::Seal;
use crate::streams::bookmarks;
use crate::streams::registry::durability_of;
use crate::streams::retention::log_policy;
use crate::streams::source::read_error;

/// The approximate size of the records in one part, in bytes.
const PART_BYTES: usize = 2 << 20;

/// The error of a step that does not suit the state of its shard. The home tries again.
const NOT_READY: RequestError = RequestError::ShardUnavailable;

fn finish(cx: &RequestContext<'_>, caller: StepCaller, result: Result<StepResult, RequestError>) {
    cx.post(cx.worker, MoveEvent::Finished(caller, Box::new(result)));
}

/// Submits the write of a step. `stored` is the result of a store step, and `None` for a freeze.
fn write(
    cx: &RequestContext<'_>,
    caller: StepCaller,
    id: MoveId,
    ops: Vec<Op>,
    stored: Option<StepResult>,
) {
    submit(cx, ops, move |error| {
        let error = error.as_ref().map(write_error);
        MoveEvent::Written(Box::new(StepWrite { caller, id, stored, error })).into()
    });
}

fn end_of(engine: &dyn Engine, log: u64) -> Option<u64> {
    engine.bounds(LogId(log)).map(|bounds| bounds.end + bounds.unstable)
}

impl TenantState {
    fn find_move(&self, id: MoveId) -> Result<(&Stream, PartitionMove), RequestError> {
        let stream = stream_by_id(&self.catalog, &id.stream).ok_or(NOT_READY)?;
        let moving = stream.moves.current(id.log).filter(|moving| moving.copy == id.copy);
        Ok((stream, moving.ok_or(NOT_READY)?))
    }

    /// Checks that the next leader of this shard would also find the partition sealed.
    fn check_stored_seal(&self, cx: &RequestContext<'_>, id: MoveId) -> Result<(), RequestError> {
        let (stream, moving) = self.find_move(id)?;
        let (key, _) = stream.row();
        let stored = cx.engine().get(table::CATALOG, &key).map(|row| StreamRow::decode(&key, row));
        let Some(Ok(StreamRow::Stream(stored))) = stored else { return Err(NOT_READY) };
        let is_sealed =
            moving.phase == MovePhase::Sealed && stored.moves.current(id.log) == Some(moving);
        if is_sealed { Ok(()) } else { Err(NOT_READY) }
    }

    /// Starts a step. Its result follows as `MoveEvent::Finished`.
    pub(crate) fn run_step(
        &mut self,
        cx: &RequestContext<'_>,
        caller: StepCaller,
        id: MoveId,
        step: MoveStep,
    ) {
        let started = match step {
            MoveStep::Read { from, until, shares_objects } => {
                self.read_original(cx, caller, id, from, until, shares_objects)
            }
            MoveStep::Store { from, part } => self.store_part(cx, caller, id, from, *part),
            // The event passes through all workers, beginning with the first.
            MoveStep::Freeze => return cx.post(0, MoveEvent::Freeze(Box::new((caller, id)))),
        };
        if let Err(error) = started {
            finish(cx, caller, Err(error));
        }
    }

    /// Reads the next part on a reader thread. `until` is the end of an original that is frozen.
    fn read_original(
        &self,
        cx: &RequestContext<'_>,
        caller: StepCaller,
        id: MoveId,
        from: u64,
        until: Option<u64>,
        shares_objects: bool,
    ) -> Result<(), RequestError> {
        self.find_move(id)?;
        let log = LogId(id.log);
        let shards = &cx.shared.shards;
        // Check that a frozen original still ends at `until`. The home is exempt, because its log
        // can grow while it is frozen.
        let is_frozen = shards.seals.get(log) == Some(Seal::Frozen)
            && (shards.is_home() || end_of(cx.engine(), id.log) == until);
        if cx.loader().is_full() || (until.is_some() && !is_frozen) {
            return Err(NOT_READY);
        }

        cx.load(PART_BYTES, move |engine, _| {
            let result = match read_part(engine, log, from, until, shares_objects) {
                Ok(part) => Ok(StepResult::Read(Box::new(part))),
                Err(error) => Err(read_error(&error)),
            };
            MoveEvent::Finished(caller, Box::new(result))
        });
        Ok(())
    }

    /// Stops all changes of a sealed original. The step ends when the earlier ones have committed.
    pub(super) fn freeze(&mut self, cx: &mut RequestContext<'_>, caller: StepCaller, id: MoveId) {
        let log = LogId(id.log);
        let shards = &cx.shared.shards;
        let physical_log = match self.find_move(id) {
            Ok((stream, moving)) if moving.phase == MovePhase::Sealed => {
                stream.moves.stored_log(id.log)
            }
            Ok(_) | Err(_) => return finish(cx, caller, Err(NOT_READY)),
        };

        // Stop the consumers and tail readers of the partition on this shard.
        self.consumers.unload(cx, &mut self.timers, log);
        self.tail_readers.reply_with_positions(cx, log, |_| true);
        shards.seals.set(log, Some(Seal::Frozen));

        // The next write would overtake the appends that wait for the bucket.
        cx.shared.bucket_streams.end_waits(&*cx.shared.engine);

        // The completion of an empty write shows that the earlier writes have committed.
        if shards.is_home() {
            return write(cx, caller, id, Vec::new(), None);
        }

        // Another shard also stores the row that makes it drop the original after the move.
        let ops = vec![Op::UseReserve, watch_op(id.stream, id.log, physical_log)];
        write(cx, caller, id, ops, None);
    }

    /// Adds a part to the copy, which must end at `from`. The last part also has the partition's
    /// rows.
    fn store_part(
        &mut self,
        cx: &RequestContext<'_>,
        caller: StepCaller,
        id: MoveId,
        from: u64,
        part: PartitionPart,
    ) -> Result<(), RequestError> {
        let (stream, _) = self.find_move(id)?;
        let log = LogId(id.log);
        let copy = LogId(id.copy);

        // The remains of an earlier move must be dropped first, because their rows have the same keys.
        let earlier_move =
            cx.engine().get(table::MOVES, &id.log.to_be_bytes()).and_then(|row| watched(&row));
        let has_remains = earlier_move.is_some_and(|(_, stored)| stored != id.copy);
        if has_remains || self.moves.storing.contains(&log) {
            return Err(NOT_READY);
        }

        let current_end = end_of(cx.engine(), id.copy).unwrap_or(0);
        if current_end != from {
            // The home learns the actual end of the copy, and continues from there.
            finish(cx, caller, Ok(StepResult::Stored { end: current_end, is_complete: false }));
            return Ok(());
        }
        if part.records.evicted.as_ref().is_some_and(|evicted| !evicted.is_adopted) {
            // The records are in object storage, and the copy must first take over their objects.
            return adopt_objects(cx, caller, copy, part);
        }

        let PartitionPart { records, floor, rows, .. } = part;
        let end = records.offsets.end;
        let is_complete = records.is_last();
        // The floor is the offset from which a partition keeps its records for the relay to the
        // home. If the original is at the home, that needs only the records after the copied ones.
        let is_from_home = cx.shared.shards.shard_of(log) == cx.shared.shards.home();
        let [set_floor, _] = floor_ops(copy, if is_from_home { Some(end) } else { floor });
        let policy = policy_of_copy(cx, stream);

        let mut ops = vec![
            // This row lets the shard find and drop the copy if the move is canceled.
            watch_op(id.stream, id.log, id.copy),
            Op::CreateLog {
                log: copy,
                mode: durability_of(stream.durability),
                first: records.offsets.start,
            },
            Op::SetRetention { log: copy, policy },
            set_floor,
            Op::Import { log: copy, part: Box::new(records) },
        ];
        ops.extend(catalog_ops(self.catalog.reserve_log_id(id.copy)));

        if is_complete {
            self.replace_partition_rows(cx, log, copy, rows, &mut ops)?;
            if is_from_home {
                ops.push(position_op(log, end));
            }
        }

        self.moves.storing.insert(log);
        write(cx, caller, id, ops, Some(StepResult::Stored { end, is_complete }));
        Ok(())
    }

    /// Adds the operations that replace this shard's rows of a partition by the moved ones.
    fn replace_partition_rows(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        copy: LogId,
        rows: Vec<MovedRow>,
        ops: &mut Vec<Op>,
    ) -> Result<(), RequestError> {
        self.remove_partition_rows(cx, log, ops);
        for (table_index, key, mut value) in rows {
            let table = MOVED_TABLES.get(table_index).copied().ok_or(RequestError::Corrupt)?;
            if table == table::REMOVAL_WATCHES {
                // A watch names the id under which the engine stores its log.
                let mut watch: RemovalWatch =
                    wire::decode(&value).map_err(|_| RequestError::Corrupt)?;
                watch.log = cx.engine().shared_log(copy);
                value = wire::encode(&watch);
            }
            ops.push(row_op(table, &key, Some(&value)));
        }
        self.consumers.renumber(ops).ok_or(RequestError::Corrupt)?;
        Ok(())
    }

    pub(super) fn on_step_written(
        &mut self,
        cx: &RequestContext<'_>,
        StepWrite { caller, id, stored, error }: StepWrite,
    ) {
        self.moves.storing.remove(&LogId(id.log));
        let result = match (error, stored) {
            (Some(error), _) => Err(error),
            (None, Some(stored @ StepResult::Stored { is_complete: false, .. })) => Ok(stored),
            // The last part and the freeze count only if the seal is stored on this shard.
            (None, Some(stored)) => self.check_stored_seal(cx, id).map(|()| stored),
            (None, None) => self.check_stored_seal(cx, id).and_then(|()| {
                end_of(cx.engine(), id.log).map(StepResult::Frozen).ok_or(NOT_READY)
            }),
        };
        finish(cx, caller, result);
    }
}

/// Returns the retention of a partition's copy. It has no size limits, because only the original
/// decides which records expire.
fn policy_of_copy(cx: &RequestContext<'_>, stream: &Stream) -> RetentionPolicy {
    RetentionPolicy {
        max_records: None,
        max_bytes: None,
        max_per_subject: None,
        ..log_policy(stream, &cx.shared.bucket_streams)
    }
}

/// Lets the copy take over the objects of a part, on a reader thread. On success the part returns
/// to the home as if it had just been read, and is then stored.
fn adopt_objects(
    cx: &RequestContext<'_>,
    caller: StepCaller,
    copy: LogId,
    mut part: PartitionPart,
) -> Result<(), RequestError> {
    if cx.loader().is_full() {
        return Err(NOT_READY);
    }

    cx.load(PART_BYTES, move |engine, _| {
        let result = match engine.adopt(copy, &mut part.records) {
            Ok(true) => Ok(StepResult::Read(Box::new(part))),
            Ok(false) => Ok(StepResult::NotAdopted),
            Err(error) => {
                tracing::info!("the move of a partition waits for the object tier: {error}");
                Err(read_error(&error))
            }
        };
        MoveEvent::Finished(caller, Box::new(result))
    });
    Ok(())
}

/// Reads the next records that clients or the relay still need. It can wait for the disk.
fn read_part(
    engine: &dyn Engine,
    log: LogId,
    from: u64,
    until: Option<u64>,
    shares_objects: bool,
) -> Result<PartitionPart, ReadError> {
    let bounds = engine.bounds(log).ok_or(ReadError::NoLog)?;
    let end = until.unwrap_or(bounds.end + bounds.unstable);
    let floor = || stored_floors(engine).get(&log).copied();
    let first = bounds.first.min(floor().unwrap_or(end));

    let request = PartRequest {
        offsets: from.max(first)..end,
        max_bytes: PART_BYTES,
        completes: until.is_some(),
        shares_objects: shares_objects && until.is_none(),
    };
    let records = engine.export(log, &request)?;
    let rows = if records.is_last() { read_rows(engine, log)? } else { Vec::new() };
    // Read the floor again, because a relay that has started meanwhile can need records that the
    // part reports as expired.
    Ok(PartitionPart { records, end, floor: floor(), rows })
}

fn read_rows(engine: &dyn Engine, log: LogId) -> Result<Vec<MovedRow>, ReadError> {
    let mut rows = Vec::new();
    for (index, name) in MOVED_TABLES.into_iter().enumerate() {
        for (key, mut value) in rows_of_log(engine, name, log) {
            // The value can be in a log that stays on this shard.
            if name == table::BOOKMARKS
                && let Some(stored) = bookmarks::read(engine, log, &key[size_of::<u64>()..])?
            {
                value = Bytes::from([&stored.version.to_be_bytes()[..], &stored.value].concat());
            }
            rows.push((index, key, value));
        }
    }
    Ok(rows)
}
