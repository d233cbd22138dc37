//! Holds answers until a quorum has confirmed that this node still leads.
//!
//! A deposed leader does not know at once that it is deposed. Without the gate it could report old
//! offsets or values, or grant a client id that the new leader grants too. An answer waits for a
//! confirmation that begins after the answer was made. One confirmation covers all waiting answers.
//!
//! While the leader is stalled, all output waits, because another leader may be delivering the same
//! messages (ADR 118).

use broker_api::{ConnId, ConsumerOutput, Notice, ReadOutcome, Reply};
use hashbrown::HashMap;

use crate::worker::Output;

/// The output of one worker's connections that waits for a confirmation.
#[derive(Debug, Default)]
pub struct QuorumGate {
    /// The number of rounds that have begun.
    started: u64,
    is_in_flight: bool,
    is_stalled: bool,
    /// The next round is needed even without output.
    is_requested: bool,
    /// The output that the round in flight releases.
    current: Vec<HeldOutput>,
    /// The output that the next round releases.
    next: Vec<HeldOutput>,
    connections: HashMap<ConnId, HeldConnection>,
    bytes: usize,
}

#[derive(Debug)]
struct HeldOutput {
    conn: ConnId,
    output: Output,
    bytes: usize,
}

#[derive(Debug, Default)]
struct HeldConnection {
    /// The round that releases the connection's last output.
    round: u64,
    bytes: usize,
}

impl QuorumGate {
    /// Returns the output if it can be sent now. Otherwise the gate keeps it, and the connection's
    /// later output waits behind it.
    #[inline]
    pub fn admit(&mut self, conn: ConnId, output: Output) -> Option<Output> {
        let needs_quorum = self.is_stalled || needs_quorum(&output);
        if (!needs_quorum && self.bytes_of(conn) == 0)
            || matches!(output, Output::Notice(Notice::BrokerClosed))
        {
            return Some(output);
        }
        self.hold(conn, output, needs_quorum);
        None
    }

    fn hold(&mut self, conn: ConnId, output: Output, needs_quorum: bool) {
        let bytes = memory(&output);
        let held = self.connections.entry(conn).or_default();
        if needs_quorum {
            held.round = self.started + 1;
        }
        held.bytes += bytes;
        self.bytes += bytes;
        let queue = if held.round > self.started { &mut self.next } else { &mut self.current };
        queue.push(HeldOutput { conn, output, bytes });
    }

    /// Records whether the quorum has been silent for longer than the leader's lease.
    #[inline]
    pub fn set_stalled(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
    }

    /// Asks for a round that begins after this call, and returns its number.
    pub fn request_round(&mut self) -> u64 {
        self.is_requested = true;
        self.started + 1
    }

    /// Returns `true` if [`QuorumGate::begin_round`] would begin a round.
    pub fn needs_round(&self) -> bool {
        !self.is_in_flight && (self.is_requested || !self.next.is_empty())
    }

    /// Returns the number of a new round, if output waits and no round is in flight. The caller must
    /// then ask a quorum, and call [`QuorumGate::release`] or [`QuorumGate::discard`].
    pub fn begin_round(&mut self) -> Option<u64> {
        if !self.needs_round() {
            return None;
        }

        debug_assert!(self.current.is_empty(), "only a round in flight has current output");
        self.current = std::mem::take(&mut self.next);
        self.is_in_flight = true;
        self.is_requested = false;
        self.started += 1;
        Some(self.started)
    }

    /// Returns `true` if this round has begun and has been neither released nor discarded.
    pub fn is_in_flight(&self, round: u64) -> bool {
        self.is_in_flight && round == self.started
    }

    /// Ends a round that a quorum has confirmed, and returns its output in order.
    pub fn release(&mut self, round: u64) -> impl Iterator<Item = (ConnId, Output)> + use<> {
        let mut released = Vec::new();
        if self.is_in_flight(round) {
            self.is_in_flight = false;
            released = std::mem::take(&mut self.current);
        }

        for HeldOutput { conn, bytes, .. } in &released {
            self.bytes -= bytes;
            let Some(held) = self.connections.get_mut(conn) else {
                debug_assert!(false, "a connection has an entry while it has waiting output");
                continue;
            };
            held.bytes -= bytes;
            if held.bytes == 0 {
                self.connections.remove(conn);
            }
        }
        debug_assert_eq!(self.bytes == 0, self.connections.is_empty(), "each entry has bytes");
        released.into_iter().map(|held| (held.conn, held.output))
    }

    /// Returns the number of waiting deliveries that no node repeats.
    pub(crate) fn live_messages(&self) -> usize {
        let all = self.current.iter().chain(&self.next);
        all.filter(|held| held.output.is_at_most_once()).count()
    }

    /// Drops all waiting output, because the epoch has ended. Returns its connections, which must
    /// get [`Notice::BrokerClosed`].
    pub fn discard(&mut self) -> Vec<ConnId> {
        let mut conns: Vec<_> = self.connections.keys().copied().collect();
        conns.sort_unstable();
        *self = Self { started: self.started, ..Self::default() };
        conns
    }

    /// Returns the approximate memory of one connection's waiting output in bytes.
    #[inline]
    pub fn bytes_of(&self, conn: ConnId) -> usize {
        if self.bytes == 0 { 0 } else { self.connections.get(&conn).map_or(0, |held| held.bytes) }
    }

    /// Returns the approximate memory of all waiting output in bytes.
    pub fn memory(&self) -> usize {
        self.bytes
    }
}

/// Returns `true` if the output could be stale. Committed records never are.
#[inline]
fn needs_quorum(output: &Output) -> bool {
    match output {
        Output::Reply(_, Reply::Read(outcomes)) => {
            // Hold a reply with an error or without any records. The latter only states where the
            // logs end, which a newer leader can have changed. A permit stands for records.
            let has_records = |it: &ReadOutcome| !it.batches.is_empty() || it.permit().is_some();
            outcomes.iter().any(|outcome| outcome.error.is_some())
                || !outcomes.iter().any(has_records)
        }
        Output::Reply(_, reply) => !matches!(
            reply,
            Reply::Published(_)
                | Reply::Stored(_)
                | Reply::Appended(_)
                | Reply::Written(_)
                | Reply::TailBatch(_)
                | Reply::Reread(_)
        ),
        // Hold retained messages and a consumer's status. They claim to be the latest message or
        // that nothing is left, which only the current leader knows.
        Output::Delivery(delivery) => {
            let envelope = delivery.message.envelope.as_ref();
            delivery.retained
                || envelope
                    .is_some_and(|envelope| !matches!(envelope.output, ConsumerOutput::Record(_)))
        }
        Output::Notice(notice) => {
            matches!(notice, Notice::ConsumerCancelled(_) | Notice::PublishDenied(_))
        }
    }
}

/// Returns the approximate memory of waiting output in bytes.
fn memory(output: &Output) -> usize {
    let content = match output {
        Output::Delivery(delivery) => delivery.message.record.size(),
        Output::Reply(_, Reply::Read(outcomes)) => {
            outcomes.iter().flat_map(|outcome| &outcome.batches).map(|batch| batch.len()).sum()
        }
        Output::Reply(_, Reply::Done | Reply::Subscribed | Reply::Published(_)) => 0,
        Output::Reply(_, reply) => wire::encode(reply).len(),
        Output::Notice(notice) => wire::encode(notice).len(),
    };
    size_of::<HeldOutput>() + content
}

#[cfg(test)]
mod tests {
    use broker_api::{Published, RequestId};

    use super::*;

    fn conn(slot: u32) -> ConnId {
        ConnId { worker: 0, slot, generation: 0 }
    }

    fn answer(id: u64) -> Output {
        Output::Reply(RequestId(id), Reply::Done)
    }

    fn acknowledgement(id: u64) -> Output {
        Output::Reply(RequestId(id), Reply::Published(Published::default()))
    }

    fn release(gate: &mut QuorumGate, round: u64) -> Vec<u64> {
        let id = |(_, output)| if let Output::Reply(id, _) = output { Some(id.0) } else { None };
        gate.release(round).filter_map(id).collect()
    }

    #[test]
    fn answer_waits_for_a_round_that_begins_after_it() {
        let mut gate = QuorumGate::default();
        assert!(gate.admit(conn(1), answer(1)).is_none());
        let first = gate.begin_round().unwrap();
        assert!(gate.admit(conn(2), answer(2)).is_none() && gate.begin_round().is_none());
        assert_eq!(release(&mut gate, first), [1]);
        let second = gate.begin_round().unwrap();
        assert_eq!([release(&mut gate, first), release(&mut gate, second)], [vec![], vec![2]]);
        assert_eq!((gate.memory(), gate.begin_round()), (0, None));
    }

    #[test]
    fn later_output_waits_only_behind_its_own_connection() {
        let mut gate = QuorumGate::default();
        gate.admit(conn(1), answer(1));
        let round = gate.begin_round().unwrap();
        assert!(gate.admit(conn(1), acknowledgement(2)).is_none());
        assert!(gate.admit(conn(2), acknowledgement(3)).is_some());
        assert_eq!(release(&mut gate, round), [1, 2]);
        assert!(gate.admit(conn(1), acknowledgement(4)).is_some());
    }

    #[test]
    fn all_output_waits_during_a_stall() {
        let mut gate = QuorumGate::default();
        gate.set_stalled(true);
        assert!(gate.admit(conn(1), acknowledgement(1)).is_none());
        gate.set_stalled(false);
        let round = gate.begin_round().unwrap();
        assert_eq!(release(&mut gate, round), [1]);
    }

    #[test]
    fn discarded_answer_is_never_released() {
        let mut gate = QuorumGate::default();
        gate.admit(conn(1), answer(1));
        let old = gate.begin_round().unwrap();
        assert_eq!(gate.discard(), [conn(1)]);
        gate.admit(conn(2), answer(2));
        let new = gate.begin_round().unwrap();
        assert_eq!([release(&mut gate, old), release(&mut gate, new)], [vec![], vec![2]]);
    }
}
