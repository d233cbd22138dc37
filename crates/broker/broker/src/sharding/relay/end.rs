//! One end of a relay: a relay log at home, or a partition on another shard.
//!
//! The home is the shard that owns the tenant's catalog. A relay copies records in both directions
//! between its ends, and a step is the records that it sends at once.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use broker_api::ShardId;
use model::subject::Subject;
use storage::{AppendRules, LogId, Op};

use super::rows::{Mark, RelayRow, floor_ops};
use super::step::{STEP_RECORDS, StepRead};
use crate::routing::spread_demand::Demand;
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::relay_message::{RelayAck, RelayStep};

/// Maximum number of marks that one step skips, and that one write removes.
const STEP_MARKS: usize = 1_024;
const REMOVED_MARKS_MAX: usize = 8_192;
/// The number of sweeps for which the demand stays after its receivers have gone. Their removal
/// becomes durable meanwhile, and a client that subscribes again needs no new start.
const LINGER_SWEEPS: u8 = 5;
/// The number of sweeps without progress from which a relay counts as stalled. It covers a failover.
const STALLED_SWEEPS: u8 = 15;
/// The time in which the subscribers of a home come back after its new leader has stopped a relay.
const RETURN_MAX: Duration = Duration::from_secs(120);

/// The state of the step that an end sends. It ends with its channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sending {
    Reading,
    /// The step, which has this number of records, waits for its acknowledgement.
    Sent(usize),
    /// The step has failed. The next sweep repeats it.
    Failed,
}

/// The state of the relay from the partition, as the home sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StartState {
    #[default]
    Stopped,
    /// Subscriptions are not confirmed yet. `sent_on` is the channel that has the request.
    Starting {
        skips_backlog: bool,
        sent_on: Option<TenantChannel>,
    },
    Started,
}

/// One end of a relay.
#[derive(Debug, Default)]
pub(crate) struct RelayEnd {
    /// The shard of the other end.
    pub(crate) peer: ShardId,
    /// The rules of the stream for every append.
    pub(crate) rules: Option<Box<AppendRules>>,
    /// The subject of the stream, if it captures only one.
    pub(crate) subject: Option<Subject>,

    /// The first offset of this log that the other end can still need.
    pub(crate) position: u64,
    /// `false` if the other end needs no records, which only a partition is told.
    pub(crate) is_kept: bool,
    /// The channel on which the other end expects steps.
    pub(crate) sends_on: Option<TenantChannel>,
    pub(crate) sending: Option<(TenantChannel, Sending)>,
    /// The other end is at a limit at which it rejects new records.
    pub(crate) is_peer_full: bool,
    /// The marks that are not removed yet, in offset order.
    pub(crate) marks: VecDeque<Mark>,
    /// The floor that was last submitted, or `None` if the next sweep must store one.
    pub(crate) stored_floor: Option<KeptRecords>,
    /// The channel whose start has failed to be stored, so that the next sweep must confirm it.
    pub(crate) unconfirmed_start: Option<TenantChannel>,
    /// On a partition, the position and the time at which a running relay has lost its home.
    pub(crate) interruption: Option<(u64, Instant)>,
    /// The position at the last sweep.
    swept_position: u64,
    /// The number of consecutive sweeps that have found unsent records at that position.
    waiting_sweeps: u8,

    /// The first offset of the other end's log that this end has not received.
    pub(crate) received: u64,
    /// A step is being stored or delivered.
    pub(crate) is_receiving: bool,
    /// The log can have received records that are not in `marks` yet.
    pub(crate) is_writing: bool,
    /// The outcome of such a write is unknown. The next leader can still commit it, and this kernel
    /// would then read its records without their mark, so it sends no more steps.
    pub(crate) is_in_doubt: bool,
    /// A step that has arrived on a new channel before the previous one was finished.
    pub(crate) parked: Option<(TenantChannel, RelayStep)>,

    /// At home, the highest demand of the recent sweeps.
    pub(crate) demand: Demand,
    /// The number of sweeps that have seen a lower demand.
    lower_sweeps: u8,
    pub(crate) start: StartState,
    /// At home, the running drain, the one for the requests that have arrived since, and the number of
    /// the last one.
    pub(crate) drain: Option<Drain>,
    pub(crate) next_drain: Option<Drain>,
    last_drain: u64,
    /// At home, the end of the records that a transaction has withheld at the last drain.
    pub(crate) withheld_end: u64,
    /// On a partition, the number of the home's last drain, and the offset that it waits for.
    pub(crate) drain_end: Option<(u64, u64)>,
}

/// The wait of the home for the records that a partition has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drain {
    pub(crate) number: u64,
    /// Queues are about to be unbound, or a publisher needs its order, so the wait
    /// outlasts an outage of the partition's shard.
    pub(crate) is_for_queues: bool,
}

/// The records that an end keeps for the other one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeptRecords {
    From(u64),
    Nothing,
}

impl RelayEnd {
    /// Creates the end of a new log. It keeps all records until it is told otherwise.
    pub(crate) fn new(peer: ShardId, demand: Demand) -> Self {
        // The receivers are older than the log, or than this kernel.
        let starting = StartState::Starting { skips_backlog: false, sent_on: None };
        Self {
            peer,
            is_kept: true,
            demand,
            start: if demand == Demand::None { StartState::Stopped } else { starting },
            ..Self::default()
        }
    }

    /// Applies a stored row of this end.
    pub(crate) fn restore(&mut self, row: RelayRow) {
        match row {
            RelayRow::Position(position) => self.received = position,
            RelayRow::Stopped => {
                self.is_kept = false;
                self.stored_floor = Some(KeptRecords::Nothing);
            }
            RelayRow::Mark(mark) => self.marks.push_back(mark),
            RelayRow::Transaction(..) => {}
        }
    }

    /// Returns the channel on which a step can be sent now.
    pub(crate) fn idle_channel(&self) -> Option<TenantChannel> {
        if self.is_writing || self.is_in_doubt {
            return None;
        }
        let channel = self.sends_on?;
        let is_idle = self.sending.is_none_or(|(busy_channel, _)| busy_channel != channel);
        is_idle.then_some(channel)
    }

    /// Returns `true` if the other end is reachable and takes records.
    pub(crate) fn is_flowing(&self) -> bool {
        self.sends_on.is_some()
            && !self.is_peer_full
            && !matches!(self.sending, Some((_, Sending::Failed)))
    }

    /// Records that the receivers get no records from the current position on.
    pub(crate) fn interrupt(&mut self, now: Instant) {
        self.interruption = Some((self.position, now));
    }

    /// Returns the position of an interruption, unless its receivers have left for good.
    pub(crate) fn take_interruption(&mut self, now: Instant) -> Option<u64> {
        let (position, since) = self.interruption.take()?;
        (self.is_kept || now < since + RETURN_MAX).then_some(position)
    }

    /// Returns `true` if the other end needs the record at an offset and does not have it yet.
    pub(crate) fn must_send(&self, offset: u64) -> bool {
        let is_received = || self.marks.iter().any(|mark| mark.offsets.contains(&offset));
        self.is_kept && offset >= self.position && !is_received()
    }

    /// Advances the position past the records that came from the other end, which must not be sent
    /// back. Returns the next read if the log has further records below `end`. `stable_end` is
    /// the last stable offset of the log.
    pub(crate) fn next_read(
        &mut self,
        log: LogId,
        mut end: u64,
        stable_end: u64,
    ) -> Option<StepRead> {
        // Each mark is a range of offsets whose records came from the other end.
        let first_mark_ahead = self.marks.partition_point(|mark| mark.offsets.end <= self.position);
        let mut skipped = Vec::new();
        for Mark { offsets, .. } in self.marks.range(first_mark_ahead..) {
            if offsets.start >= end {
                break;
            } else if offsets.start <= self.position {
                // Nothing is left to send before this mark, so the read starts after it.
                self.position = offsets.end;
            } else if skipped.len() == STEP_MARKS {
                // The step cannot skip another mark, so it ends before this one.
                end = offsets.start;
            } else {
                skipped.push(offsets.clone());
            }
        }

        // Send single records to a full partition. It can have room for some records, but it stores
        // or rejects a step as a whole.
        let records_max = if self.is_peer_full { 1 } else { STEP_RECORDS };
        let offsets = self.position..end;
        let is_stable = end <= stable_end;
        (!offsets.is_empty()).then_some(StepRead { log, offsets, is_stable, skipped, records_max })
    }

    /// Applies the answer to the step that was sent on a channel. Returns `false` if there is none.
    pub(crate) fn on_ack(&mut self, channel: TenantChannel, ack: RelayAck) -> bool {
        let Some((_, Sending::Sent(records))) = self.sending.filter(|(on, _)| *on == channel)
        else {
            return false;
        };

        // A step that did not fit is repeated with a single record, without waiting for a sweep.
        let can_shrink = ack.is_full && !self.is_peer_full && records > 1;
        let has_failed = ack.is_refused && !can_shrink;
        self.sending = if has_failed { Some((channel, Sending::Failed)) } else { None };
        self.is_peer_full = ack.is_full;
        self.position = self.position.max(ack.position);
        true
    }

    /// Returns the write that saves the relay's progress, or `None` if nothing would change. It
    /// stores the floor, from which the log must keep its records for the other end, and removes
    /// obsolete marks. `stable_end` is the last stable offset of the log.
    pub(crate) fn store_floor_ops(&mut self, log: LogId, stable_end: u64) -> Option<Vec<Op>> {
        let peer_needs_records = self.is_kept;
        if !peer_needs_records {
            self.position = self.position.max(stable_end);
        }

        // A mark is a range of records that the relay skips. Those below the position are obsolete.
        let obsolete_marks = self.marks.partition_point(|mark| mark.offsets.end <= self.position);
        let floor = if peer_needs_records {
            KeptRecords::From(self.position)
        } else {
            KeptRecords::Nothing
        };
        let old_floor = self.stored_floor.replace(floor);
        if old_floor == Some(floor) && obsolete_marks == 0 {
            return None;
        }

        // This write frees space, so it must succeed on a full disk.
        let mut ops = vec![Op::UseReserve];
        ops.extend(floor_ops(log, peer_needs_records.then_some(self.position)));
        ops.extend(
            self.marks
                .drain(..obsolete_marks.min(REMOVED_MARKS_MAX))
                .map(|mark| mark.remove_op(log)),
        );
        Some(ops)
    }

    /// Counts a sweep, and returns `true` if the other end has taken none of the unsent records for
    /// a long time. That includes a full partition, because the records are acknowledged.
    pub(crate) fn check_stall(&mut self, has_unsent: bool) -> bool {
        let has_moved = self.swept_position != self.position;
        self.swept_position = self.position;
        let is_waiting = has_unsent && !has_moved;
        self.waiting_sweeps = if is_waiting { self.waiting_sweeps.saturating_add(1) } else { 0 };
        self.waiting_sweeps >= STALLED_SWEEPS
    }

    /// Returns the number of a drain that begins now, or else after the running one.
    pub(crate) fn begin_drain(&mut self, is_for_queues: bool) -> u64 {
        let slot = if self.drain.is_none() { &mut self.drain } else { &mut self.next_drain };
        let drain = slot.get_or_insert_with(|| {
            self.last_drain += 1;
            Drain { number: self.last_drain, is_for_queues }
        });
        drain.is_for_queues |= is_for_queues;
        drain.number
    }

    /// Returns `true` until a drain has ended.
    pub(crate) fn is_draining(&self, number: u64) -> bool {
        self.drain.iter().chain(&self.next_drain).any(|drain| drain.number == number)
    }

    /// Ends the drains that do not outlast the channel to the partition.
    pub(crate) fn abandon_drains(&mut self) {
        let drains = self.drain.take().into_iter().chain(self.next_drain.take());
        let mut kept = drains.filter(|drain| drain.is_for_queues);
        self.drain = kept.next();
        self.next_drain = kept.next();
        self.drain_end = None;
    }

    /// Returns `true` until the records have arrived that were withheld at the last drain.
    pub(crate) fn has_withheld(&self) -> bool {
        self.received < self.withheld_end
    }

    /// At the start of the kernel, keeps the relay running for the withheld records below `end`.
    pub(crate) fn restore_withheld(&mut self, end: u64) {
        self.withheld_end = self.withheld_end.max(end);
        self.demand = Demand::Stored;
        self.start = StartState::Starting { skips_backlog: false, sent_on: None };
    }

    /// Raises the demand to the current one. Returns `true` if it has changed.
    pub(crate) fn raise_demand(&mut self, current: Demand) -> bool {
        if current < self.demand {
            return false;
        }

        self.lower_sweeps = 0;
        if current > Demand::None && self.start == StartState::Stopped {
            self.start = StartState::Starting { skips_backlog: true, sent_on: None };
        }
        std::mem::replace(&mut self.demand, current) != current
    }

    /// Lowers the demand to the current one after some sweeps. Returns `true` if the partition must
    /// be told to stop. A start is never abandoned, so that its answer cannot be taken for that of
    /// a later one.
    pub(crate) fn lower_demand(&mut self, current: Demand) -> bool {
        let is_needed = self.has_withheld() || self.drain.is_some();
        if current >= self.demand || self.start != StartState::Started || is_needed {
            return false;
        }

        self.lower_sweeps += 1;
        if self.lower_sweeps < LINGER_SWEEPS {
            return false;
        }

        self.demand = current;
        self.lower_sweeps = 0;
        if current == Demand::None {
            self.start = StartState::Stopped;
        }
        current == Demand::None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_skipped_and_removed_only_below_the_position() {
        let mut end = RelayEnd::new(ShardId(1), Demand::None);
        end.marks.extend([0..2, 2..3, 5..6].map(|offsets| Mark { position: offsets.end, offsets }));
        let read = end.next_read(LogId(1), 8, 8).unwrap();
        assert_eq!((read.offsets, read.skipped.first()), (3..8, Some(&(5..6))));
        assert!(end.store_floor_ops(LogId(1), 8).is_some());
        assert_eq!(end.marks.len(), 1);
        assert!(end.store_floor_ops(LogId(1), 8).is_none());
    }
}
