//! A planned handover, which leaves no request with an unknown outcome (ADR 118).
//!
//! ```text
//!  leader                                        every worker of every node
//!  HoldRequests -------------------------------> holds new requests, awaits the replies to the others
//!               <------------------- confirmed -'
//!  stops deliveries and timers, stores its state
//!  Finish, behind its last output -------------> knows that it has missed nothing
//!               <------------------- confirmed -'
//!  ends the epoch                                restores its connections on the next leader
//! ```

use std::time::Duration;

use broker::Tenants;
use broker_api::Now;

use super::Gateway;
use crate::frame::HandoverStep;
use crate::worker::WorkerSink;

/// One action of the leader in a planned handover.
#[derive(Clone, Copy, Debug)]
pub enum HandoverAction {
    /// Starts the step on all workers, and waits up to [`Self::EXCHANGE_TIMEOUT`] for its completion.
    Exchange(HandoverStep),
    /// Calls a function that waits for no write.
    Call(fn(&Tenants, Now)),
    /// Calls a function that waits for writes.
    CallBlocking(fn(&Tenants, Now)),
}

impl HandoverAction {
    /// The actions of a handover in order. They leave no request unanswered and no delivery unrecorded.
    pub const SEQUENCE: [Self; 5] = [
        Self::Call(|tenants, _| tenants.stop_staging()),
        Self::Exchange(HandoverStep::HoldRequests),
        Self::Call(Tenants::freeze),
        Self::CallBlocking(Tenants::record_handover),
        Self::Exchange(HandoverStep::Finish),
    ];

    /// The time for which each exchange waits for the slowest node.
    pub const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(1500);
}

impl Gateway {
    /// Starts a step of the handover of the local brokers. Only the end of the epoch undoes it.
    pub fn start_handover_step(&mut self, step: HandoverStep) {
        if self.leader.epoch().is_none() {
            return;
        }
        match step {
            // The stored state can lack the requests of a worker that is this late. It takes no
            // step, so its clients see a failover.
            HandoverStep::HoldRequests if self.leader.has_handover_snapshot() => {}
            HandoverStep::Finish if self.resumption.handover_step().is_none() => {}
            HandoverStep::HoldRequests => self.resumption.start_handover_step(step),
            // The output that waits in the gate must precede this step.
            HandoverStep::Finish => self.last_round = Some(self.leader.gate_mut().request_round()),
        }
    }

    /// Returns the step that this worker of the leader and all its shard connections have completed.
    pub fn completed_handover_step(&self) -> Option<HandoverStep> {
        let step = self.resumption.completed_handover_step()?;
        let mut open = self.leader.shard_conns().values().filter(|link| link.transport.is_open);
        let dispatcher = self.tenants()?;
        let is_complete = match step {
            HandoverStep::HoldRequests => {
                open.all(|link| link.completed_step == Some(step))
                    && !self.leader.has_ready()
                    && !dispatcher.has_broadcasts()
            }
            HandoverStep::Finish => {
                open.all(|link| link.completed_step == Some(step) || !link.holds_in_time)
            }
        };
        is_complete.then_some(step)
    }

    /// Begins the last step if the gate has just released the round that it has waited for. If the
    /// state could not be stored, that step never begins, and all clients see a failover.
    pub(super) fn finish_handover_after(&mut self, round: u64, worker: &mut dyn WorkerSink) {
        if self.last_round.take_if(|last| *last <= round).is_none() {
            return;
        }
        let is_stored = self.leader.send_handover_notices(&mut self.resumption.intercept(worker));
        if is_stored {
            self.resumption.start_handover_step(HandoverStep::Finish);
        }
    }

    /// Passes the current step on to the other nodes, or confirms it to the leader.
    pub(super) fn continue_handover(&mut self) {
        let Some(step) = self.resumption.handover_step() else { return };
        self.resumption.check_replies();
        if let Some(uplink) = &mut self.uplink {
            if let Some(completed) = self.resumption.completed_handover_step() {
                uplink.confirm_step(completed);
            }
        } else {
            for downlink in self.leader.shard_conns_mut().values_mut() {
                downlink.start_step(step);
            }
        }
    }
}
