//! Starts, advances and ends the moves of a tenant's partitions.
//!
//! A move copies the records of the original log to the target shard. When the copy has caught up,
//! the partition is sealed, so that requests for it wait. The original is then frozen at its final
//! end, and the rest is copied. A run is the state of a move in memory, and a ticket identifies the
//! step or write that the run waits for.
//!
//! This code runs at the home (see the glossary in `ARCHITECTURE.md`). A sweep is the periodic
//! maintenance tick.

use broker_api::{MovePartition, MoveStatus, Reply, RequestError, ShardId};
use catalog::{MovePhase, PartitionMove, Stream, StreamRow};
use security::Action;
use storage::{LogId, Op, RetentionPolicy};

use super::{stream_by_id, submit};
use crate::broker::state::TenantState;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::context::tables::{allocate_log, catalog_ops};
use crate::event::BrokerEvent;
use crate::request_context::RequestContext;
use crate::sharding::moves::run::{MoveActivity, MoveRun, MoveStage, SEAL_EXPIRED};
use crate::sharding::moves::{MoveEvent, RUNNING_MAX, StepCaller, Ticket};
use crate::sharding::relay::rows::{floor_ops, position_op};
use crate::sharding::shards::message::{Answer, Query, Report};
use crate::sharding::shards::move_message::{MoveId, MoveStep, StepResult};
use crate::sharding::shards::placement::stays_at_home;
use crate::sharding::shards::reports::LogReport;
use crate::sharding::shards::seals::Seal;

pub(super) fn can_move(stream: &Stream) -> bool {
    !stream.shards.is_empty() || !stays_at_home(stream)
}

/// Returns the reason why a partition cannot move to a shard.
fn refusal(
    cx: &RequestContext<'_>,
    stream: &Stream,
    log: LogId,
    to: ShardId,
) -> Option<&'static str> {
    let topology = cx.shared.node.get().topology.get().unwrap_or_default();
    let bytes = cx.partition_bounds(log).unwrap_or_default().bytes;
    if topology.retiring == Some(to) || topology.shards.iter().all(|shard| shard.id != to) {
        Some("the target is not an active data shard; `robust-ctl cluster status` lists them")
    } else if !can_move(stream) {
        Some("the kind or the settings of this stream need the home shard of its tenant")
    } else if to == cx.shared.shards.home() {
        Some("a partition cannot move to the home shard of its tenant; choose another shard")
    } else if topology.room_bytes.get(&to).is_some_and(|room| *room <= bytes) {
        Some("a node of the target shard has too little free disk space for the partition")
    } else {
        None
    }
}

impl TenantState {
    /// Starts the move of a partition for a client. A request without a target, or with the
    /// partition's present shard, cancels its move.
    pub(crate) fn move_partition(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: &MovePartition,
    ) -> Result<(), RequestError> {
        let stream = self.catalog.stream(&request.stream).ok_or(RequestError::NotFound)?;
        let log =
            LogId(*stream.logs.get(request.partition as usize).ok_or(RequestError::NotFound)?);
        let from = cx.shared.shards.shard_of(log);
        let to = request.to.filter(|to| *to != from);
        let current_target = stream.moves.current(log.0).map(|moving| moving.to);
        if to == current_target {
            // The requested move already runs, or there is none to cancel.
            cx.reply(reply_to, Reply::Done);
            return Ok(());
        }

        if to.is_some() && self.moves.runs.contains_key(&log) {
            return Err(RequestError::InvalidRecord(
                "the partition is moving already; wait, or cancel that move",
            ));
        }
        if let Some(reason) = to.and_then(|to| refusal(cx, stream, log, to)) {
            return Err(RequestError::InvalidRecord(reason));
        }

        let details =
            || format!("partition {}: shard {from} -> {}", request.partition, to.unwrap_or(from));
        cx.record_change(reply_to.conn, "alter stream", &stream.name, details);
        let id = stream.id;
        match to {
            Some(to) => self.start_move(cx, id, log, to, Some(reply_to)),
            None => self.set_move(cx, log, None, Vec::new(), reply_to),
        }
        Ok(())
    }

    pub(crate) fn list_moves(&self, cx: &mut RequestContext<'_>, reply_to: ReplyTo) {
        let status = |(&log, run): (&LogId, &MoveRun)| {
            let stream = stream_by_id(&self.catalog, &run.stream)?;
            let from = cx.shared.shards.shard_of(log);
            let bounds = cx.partition_bounds(log).unwrap_or_default();
            Some(MoveStatus {
                stream: stream.name.clone(),
                partition: stream.logs.iter().position(|id| *id == log.0)? as u32,
                from,
                to: stream.moves.current(log.0).map_or(from, |moving| moving.to),
                remaining: bounds.end.saturating_sub(run.copied().max(bounds.first)),
                problem: run.stall().or(run.last_failure()).map(str::to_owned),
            })
        };

        let mut moves: Vec<_> = self.moves.runs.iter().filter_map(status).collect();
        moves
            .retain(|status| cx.can_access_stream(&self.catalog, Action::Describe, &status.stream));
        cx.reply(reply_to, Reply::Moves(moves));
    }

    /// Starts a move for a client, or else for the balancer.
    pub(super) fn start_move(
        &mut self,
        cx: &RequestContext<'_>,
        stream: [u8; 16],
        log: LogId,
        to: ShardId,
        client: Option<ReplyTo>,
    ) {
        let (copy, _) = self.catalog.allocate_log_id();
        let moving = PartitionMove {
            log: log.0,
            copy,
            to,
            phase: MovePhase::Copying,
            is_manual: client.is_some(),
        };
        self.moves.runs.insert(log, MoveRun::new(stream, MoveStage::READY_TO_SEAL));
        self.set_move(cx, log, Some(moving), Vec::new(), client.unwrap_or(ReplyTo::NOBODY));
    }

    fn stream_of_run(&self, log: LogId) -> Option<&Stream> {
        stream_by_id(&self.catalog, &self.moves.runs.get(&log)?.stream)
    }

    fn current_move(&self, log: LogId) -> Option<PartitionMove> {
        self.stream_of_run(log)?.moves.current(log.0)
    }

    /// Sets the move of a partition to `moving`, or cancels it for `None`, and stores that together
    /// with `ops`. The catalog in memory changes at once, because any later write of the stream
    /// stores its whole row. A seal starts here, but ends only in [`Self::on_move_saved`].
    fn set_move(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        moving: Option<PartitionMove>,
        ops: Vec<Op>,
        reply_to: ReplyTo,
    ) {
        // There is nothing to change without a run and its stream.
        let Some(mut stream) = self.stream_of_run(log).cloned() else { return };
        let Some(partition) = stream.logs.iter().position(|id| *id == log.0) else {
            debug_assert!(false, "the log of a run is a partition of its stream");
            return;
        };
        let shards = &cx.shared.shards;
        // Fill in the list of shards, which is empty for a stream that is entirely at the home.
        stream.shards.resize(stream.logs.len(), shards.home());

        Self::log_move(cx, &stream, partition, moving);

        // The stream keeps up to two moves per partition: the last completed one and the current
        // one.
        let mut last_completed = stream.moves.completed(log.0);
        match moving.map(|moving| (moving.phase, moving.to)) {
            Some((MovePhase::Done, to)) => {
                stream.shards[partition] = to;
                // This move takes the place of the last completed one.
                last_completed = None;
            }
            Some((MovePhase::Sealed, _)) => shards.seals.set(log, Some(Seal::Paused)),
            Some((MovePhase::Copying, _)) | None => {}
        }
        stream.moves.set(log.0, last_completed.into_iter().chain(moving));

        shards.add_stream(&stream);
        self.relay_handler().on_spread_stream_stored(cx, &stream);
        self.catalog.insert(StreamRow::Stream(stream));
        self.save_move(cx, log, ops, reply_to);
    }

    /// Logs the new phase of a partition's move, or its cancellation if `moving` is `None`.
    fn log_move(
        cx: &RequestContext<'_>,
        stream: &Stream,
        partition: usize,
        moving: Option<PartitionMove>,
    ) {
        let tenant = cx.shared.tenant.api_name();
        let name = stream.name.escape_ascii();
        let from = stream.shards[partition];
        match moving {
            Some(PartitionMove { to, phase, .. }) => {
                tracing::info!(tenant, stream = %name, partition, %from, %to, ?phase, "moving a partition")
            }
            None => {
                tracing::info!(tenant, stream = %name, partition, "cancelled the move of a partition")
            }
        }
    }

    /// Stores the row of the stream that `log` belongs to, together with `further_ops` and even on
    /// a full disk. Its views are stored again, so that routers learn their shards. The result
    /// leads to [`Self::on_move_saved`].
    fn save_move(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        further_ops: Vec<Op>,
        reply_to: ReplyTo,
    ) {
        let Some(stream) = self.stream_of_run(log) else {
            debug_assert!(false, "a move is saved only while its stream exists");
            return;
        };

        let views =
            self.catalog.views().filter(|view| view.log == log.0).cloned().map(StreamRow::View);
        let filter_views = self.catalog.filter_views().filter(|view| view.logs.contains(&log.0));
        let views = views.chain(filter_views.cloned().map(StreamRow::FilterView));

        let mut ops = vec![Op::UseReserve];
        ops.extend(catalog_ops(
            views.map(|view| (view.key(), Some(view.encode()))).chain([stream.row()]),
        ));
        ops.extend(further_ops.iter().cloned());
        // `start_move` has taken a log id for the copy, so the id counter must be stored.
        // Allocating another id adds that operation. The id itself is not used.
        allocate_log(&mut self.catalog, &mut ops);

        let ticket = self.moves.begin_save(log, further_ops);
        submit(cx, ops, move |error| {
            MoveEvent::Saved { ticket, reply_to, is_stored: error.is_none() }.into()
        });
    }

    /// Handles the result of [`Self::save_move`] and replies to the client. If the run was waiting
    /// for this write and it has succeeded, the move continues.
    pub(super) fn on_move_saved(
        &mut self,
        cx: &mut RequestContext<'_>,
        ticket: Ticket,
        reply_to: ReplyTo,
        is_stored: bool,
    ) {
        // A failed write has an unknown outcome for the client, because the next sweep repeats it.
        cx.reply(
            reply_to,
            if is_stored { Reply::Done } else { Reply::Error(RequestError::UnknownOutcome) },
        );
        let can_continue = self.moves.end_save(ticket, is_stored);
        if !can_continue {
            return;
        }

        let log = ticket.log;
        let shards = &cx.shared.shards;
        // If requests are still paused although the stored row has no seal, let them continue: here
        // if the partition is local, and otherwise on its shard.
        if let Some(stream) = self.stream_of_run(log).cloned()
            && shards.seals.is_paused(log)
            && !shards.is_sealed(&stream, log)
        {
            match shards.is_local(log) {
                true => self.unseal(cx, log),
                false => self.leave_partition(cx, log),
            }
            self.stream_handler().activate_stream(cx, &stream);
            self.transaction_handler().retry_transactions(cx);
        }
        self.advance_move(cx, log);
    }

    /// Begins the next step of a move, unless it must wait.
    fn advance_move(&mut self, cx: &RequestContext<'_>, log: LogId) {
        // The move can have ended since the event was posted.
        let Some(run) = self.moves.runs.get(&log) else { return };
        match &run.activity {
            MoveActivity::Stepping { .. } | MoveActivity::Saving { .. } => return,
            MoveActivity::SaveFailed { ops } if self.stream_of_run(log).is_some() => {
                let ops = ops.clone();
                return self.save_move(cx, log, ops, ReplyTo::NOBODY);
            }
            // The run of a deleted stream has nothing to store, and ends below.
            MoveActivity::SaveFailed { .. } | MoveActivity::Idle => {}
        }

        let shards = &cx.shared.shards;
        let Some(moving) = self.current_move(log) else {
            self.moves.runs.remove(&log);
            return;
        };
        debug_assert_eq!(run.stage.is_sealed(), moving.phase == MovePhase::Sealed);

        // Limit the concurrent steps, and the parts of a backlog that are copied per tick, unless
        // clients wait for the step. `admit_part` also counts this part.
        let must_wait = !run.stage.is_sealed()
            && (self.moves.steps_in_flight() >= RUNNING_MAX
                || (run.has_backlog() && !shards.shard_channels.admit_part()));
        if must_wait {
            return;
        }

        let read = |until| MoveStep::Read {
            from: run.copied(),
            until,
            shares_objects: !run.needs_records,
        };
        let step = match run.stage {
            MoveStage::Copying { .. } => read(None),
            MoveStage::Sealed { .. } => MoveStep::Freeze,
            MoveStage::Frozen { end, .. } => read(Some(end)),
        };
        self.send_move_step(cx, moving, shards.shard_of(log), step);
    }

    /// Executes a step on `shard`, whose result leads to `on_step_finished`. If that shard or the
    /// target is unreachable, it only notes the problem, and the next sweep tries again.
    fn send_move_step(
        &mut self,
        cx: &RequestContext<'_>,
        moving: PartitionMove,
        shard: ShardId,
        step: MoveStep,
    ) {
        let log = LogId(moving.log);
        let shards = &cx.shared.shards;
        let Some(run) = self.moves.runs.get_mut(&log) else {
            debug_assert!(false, "only a running move has steps");
            return;
        };
        let is_down = |shard: &ShardId| *shard != shards.own() && shards.channel(*shard).is_none();
        if let Some(down) = [shard, moving.to].into_iter().find(is_down) {
            run.problem = Some(format!("shard {down} does not answer"));
            return;
        }

        let id = MoveId { stream: run.stream, log: moving.log, copy: moving.copy };
        let caller = StepCaller::Own(self.moves.begin_step(log));
        if shard == shards.own() {
            return self.run_step(cx, caller, id, step);
        }

        let events = cx.shared.events.clone();
        let worker = cx.worker_of(log);
        shards.query(shard, Query::Move(id, step), move |answer| {
            let result = answer.and_then(|answer| {
                let Answer::Move(result) = answer else { return Err(RequestError::Corrupt) };
                Ok(result)
            });
            events.post(worker, BrokerEvent(MoveEvent::Finished(caller, Box::new(result)).into()));
        });
    }

    /// Continues a move with the result of its step.
    pub(super) fn on_step_finished(
        &mut self,
        cx: &RequestContext<'_>,
        ticket: Ticket,
        result: Result<StepResult, RequestError>,
    ) {
        let log = ticket.log;
        let moving = self.current_move(ticket.log);
        // During the step, the move can have been changed or cancelled, or its stream deleted.
        let Some(run) = self.moves.end_step(ticket) else { return };
        let Some(moving) = moving else { return };

        match result {
            // The next sweep tries again.
            Err(error) => run.on_step_failed(error.to_string()),
            Ok(StepResult::Frozen(end)) => {
                run.on_frozen(end);
                self.advance_move(cx, log);
            }
            Ok(StepResult::NotAdopted) => {
                // Some records are in object storage, and the target cannot take over those
                // objects. Read and send the records instead.
                run.needs_records = true;
                self.advance_move(cx, log);
            }
            Ok(StepResult::Read(part)) => {
                run.on_read(part.end);
                let step = MoveStep::Store { from: run.copied(), part };
                self.send_move_step(cx, moving, moving.to, step);
            }
            Ok(StepResult::Stored { end, is_complete: true }) => {
                self.complete_move(cx, moving, end)
            }
            Ok(StepResult::Stored { end, .. }) => {
                run.on_stored(end);
                // Continue copying, or seal the partition once the copy has caught up. If it is too
                // early for another seal, the next sweep continues the move.
                if !run.has_caught_up() || run.stage.is_sealed() {
                    self.advance_move(cx, log);
                } else if run.stage == MoveStage::READY_TO_SEAL {
                    run.stage = MoveStage::NEW_SEAL;
                    let sealed = PartitionMove { phase: MovePhase::Sealed, ..moving };
                    self.set_move(cx, log, Some(sealed), Vec::new(), ReplyTo::NOBODY);
                }
            }
        }
    }

    /// Completes a move: the copy, which ends at `end`, becomes the partition. If the original log
    /// is at the home, it is reused as the partition's relay log, starting at `end`.
    fn complete_move(&mut self, cx: &RequestContext<'_>, moving: PartitionMove, end: u64) {
        let log = LogId(moving.log);
        let mut ops = Vec::new();
        let was_local = cx.is_local(log);
        if was_local {
            // A relay log takes the records that the new shard sends for the home's subscribers and
            // queues. Start it at `end`, without the partition's rows, retention and idle
            // producers. Open transactions stay open in both logs, and both get their markers.
            self.remove_partition_rows(cx, log, &mut ops);
            ops.extend(floor_ops(log, Some(end)));
            ops.push(position_op(log, end));
            ops.push(Op::SetRetention { log, policy: RetentionPolicy::default() });
            ops.push(Op::ExpireProducers { log, idle_since_ms: i64::MAX });
            // Enter the present bounds as a report of the new shard, so that the partition does not
            // look empty until that shard reports it.
            let logs = vec![(log.0, LogReport::of(cx.engine(), log, 0).unwrap_or_default())];
            cx.shared.shards.reports().apply(moving.to, &Report { logs, ..Report::default() });
        }

        let done = PartitionMove { phase: MovePhase::Done, ..moving };
        self.set_move(cx, log, Some(done), ops, ReplyTo::NOBODY);
        if was_local && let Some(relay) = self.relays.ends.get_mut(&log) {
            relay.position = end;
            relay.received = end;
        }
    }

    /// Repeats failed steps, ends the seals that last too long, and cancels the moves that cannot end.
    pub(super) fn sweep_runs(&mut self, cx: &RequestContext<'_>) {
        let topology = cx.shared.node.get().topology.get().unwrap_or_default();
        for log in self.moves.runs.keys().copied().collect::<Vec<_>>() {
            if let Some(moving) = self.current_move(log)
                && let Some(run) = self.moves.runs.get_mut(&log)
            {
                // Count this sweep toward the run's timeouts, such as the expiry of its seal.
                run.sweep();
                let is_target_unusable = topology.retiring == Some(moving.to)
                    || topology.room_bytes.get(&moving.to) == Some(&0);
                if is_target_unusable {
                    tracing::warn!(shard = %moving.to, "cancelling a move to a shard that is nearly full or being removed");
                    self.set_move(cx, log, None, Vec::new(), ReplyTo::NOBODY);
                } else if run.stage.is_seal_expired() {
                    let retry_seconds = run.back_off();
                    tracing::warn!(shard = %moving.to, retry_seconds, "failed to complete a move: {SEAL_EXPIRED}");
                    let copying = PartitionMove { phase: MovePhase::Copying, ..moving };
                    self.set_move(cx, log, Some(copying), Vec::new(), ReplyTo::NOBODY);
                }
            }
            self.advance_move(cx, log);
        }
    }

    /// Returns the stream of a stalled move, with the reason.
    pub(crate) fn stalled_move(&self) -> Option<String> {
        self.moves.runs.values().find_map(|run| {
            let reason = run.stall()?;
            let name = self.catalog.name_of(&run.stream)?;
            Some(format!("a move of stream {} makes no progress: {reason}", name.escape_ascii()))
        })
    }
}
