//! Makes the answers to the local clients of a cluster node wait for a quorum (ADR 66).

use broker_api::{ConnId, Notice};
use shard_client::{Output, QuorumGate};
use tokio::sync::oneshot;

use super::{LocalClients, LocalSink};
use crate::shard_connection_state::Quorum;

/// The gate of the local clients.
#[derive(Debug, Default)]
pub(super) struct LocalGate {
    gate: QuorumGate,
    /// `None` while this node does not lead.
    quorum: Option<Quorum>,
}

impl LocalClients {
    /// Turns the gate on, and sets or clears its quorum. Answers of an ended epoch are discarded.
    pub(crate) fn set_quorum(&self, quorum: Option<Quorum>) {
        self.lock().sink.set_quorum(quorum);
    }

    /// Asks a quorum, if this node is in a cluster.
    pub(super) async fn ask_quorum(&self) -> bool {
        let quorum = self.lock().sink.gate.as_ref().map(|gate| gate.quorum.clone());
        let Some(quorum) = quorum else { return true };
        let (sender, receiver) = oneshot::channel();
        if let Some(Quorum { confirm, .. }) = quorum {
            confirm(Box::new(move |is_leader| {
                // The caller may have been cancelled.
                let _ = sender.send(is_leader);
            }));
            return receiver.await.unwrap_or(false);
        }
        false
    }
}

impl LocalSink {
    fn set_quorum(&mut self, quorum: Option<Quorum>) {
        let gate = self.gate.get_or_insert_default();
        // Without a previous quorum, the waiting answers are from brokers that have just opened.
        let has_ended = gate.quorum.is_some() || quorum.is_none();
        gate.quorum = quorum;
        if has_ended {
            for conn in gate.gate.discard() {
                self.push_notice(conn, Notice::BrokerClosed);
            }
        }
        self.begin_round();
    }

    /// Passes output to a client now, or when a quorum has confirmed the leader.
    /// Until then, the output waits in the gate. Call it only if there is a gate.
    pub(super) fn send_gated(&mut self, conn: ConnId, output: Output) {
        // Drop an at-most-once (live) delivery if the gate already holds more for the client than
        // its limit of unread events.
        let gated_bytes = self.gate.as_ref().map_or(0, |gate| gate.gate.bytes_of(conn));
        if gated_bytes > 0
            && matches!(&output, Output::Delivery(delivery) if delivery.is_live())
            && let Some(client) = self.find(conn)
            && gated_bytes > client.max_bytes
        {
            client.dropped += 1;
            client.waker.notify_one();
            return;
        }

        // Stall the gate while no quorum is present. It then holds all output, because another
        // leader may be delivering the same messages.
        if let Some(LocalGate { gate, quorum: Some(quorum) }) = self.gate.as_deref_mut() {
            gate.set_stalled(!(quorum.is_present)());
        }
        match self.gate.as_mut().and_then(|gate| gate.gate.admit(conn, output)) {
            Some(output) => self.push(conn, output),
            // The gate holds the output, so ask the quorum for a confirmation.
            None => self.begin_round(),
        }
    }

    pub(super) fn on_confirmed(&mut self, round: u64, is_leader: bool) {
        let Some(gate) = self.gate.as_mut().filter(|gate| gate.gate.is_in_flight(round)) else {
            // The round has been discarded with its epoch.
            return;
        };
        if !is_leader {
            self.set_quorum(None);
            return;
        }
        for (conn, output) in gate.gate.release(round) {
            self.push(conn, output);
        }
        self.begin_round();
    }

    fn begin_round(&mut self) {
        if let Some(LocalGate { gate, quorum: Some(quorum) }) = self.gate.as_deref_mut()
            && let Some(round) = gate.begin_round()
        {
            self.worker_queues.confirm(usize::from(self.worker), quorum, self.shard, round);
        }
    }

    fn push(&mut self, conn: ConnId, output: Output) {
        match output {
            Output::Delivery(delivery) => self.push_delivery(conn, delivery),
            Output::Reply(token, reply) => self.push_reply(conn, token, reply),
            Output::Notice(notice) => self.push_notice(conn, notice),
        }
    }
}
