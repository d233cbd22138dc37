//! The link from one node to another, which has a bandwidth and loses packets.
//!
//! All connections in that direction share one queue. As in TCP, a lost packet is sent again, and
//! the later data of its connection waits for it.

use std::time::Duration;

use consensus::simulation::{elapsed, sleep};

use crate::world::World;

const PACKET_BYTES: usize = 1_460;
/// The length of the queue above which a sender has to wait.
const QUEUE_BYTES: usize = 16 << 10;
/// The bytes that a waiting sender adds at a time, so that the connections take turns.
const TURN_BYTES: usize = 4 * PACKET_BYTES;
/// The time until a loss is noticed through the acknowledgements of later packets (RFC 5681 §3.2).
const FAST_RETRANSMIT: Duration = Duration::from_millis(2);
/// The time until any other loss is noticed. It doubles with each repetition (RFC 6298 §5).
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of times that one packet can be lost.
const LOSSES_MAX: u32 = 4;

#[derive(Clone, Debug)]
pub(crate) struct Link {
    world: World,
    from: usize,
    to: usize,
}

impl Link {
    /// Returns `None` for a connection of a client, and for one within a machine.
    pub(crate) fn of(world: &World, route: [Option<usize>; 2]) -> Option<Self> {
        let [Some(from), Some(to)] = route else { return None };
        (from != to).then(|| Self { world: world.clone(), from, to })
    }

    /// Queues data at once. Returns the time at which the last of its packets has been sent.
    pub(crate) fn transmit(&self, bytes: usize) -> Duration {
        let packets = bytes.div_ceil(PACKET_BYTES).max(1);
        let loss_per_mille = self.loss_per_mille();
        let is_lost = || loss_per_mille > 0 && self.world.random() % 1_000 < loss_per_mille;

        let mut repeated_bytes = 0;
        let mut delay = Duration::ZERO;
        for following in (0..packets).rev() {
            let mut packet_delay = Duration::ZERO;
            for loss in (0..LOSSES_MAX).take_while(|_| is_lost()) {
                self.world.count("lost packets");
                repeated_bytes += bytes.min(PACKET_BYTES);
                packet_delay += match loss == 0 && following >= 3 {
                    true => FAST_RETRANSMIT,
                    false => RETRANSMISSION_TIMEOUT * (1 << loss),
                };
            }
            delay = delay.max(packet_delay);
        }

        let duration = self.duration_of(bytes + repeated_bytes);
        let busy_until = &mut self.world.state().machines[self.from].links_busy_until[self.to];
        *busy_until = elapsed().max(*busy_until) + duration;
        *busy_until + delay
    }

    /// Like [`Self::transmit`], but waits while the queue is full.
    pub(crate) async fn transmit_in_turns(&self, mut bytes: usize) -> Duration {
        let mut sent = Duration::ZERO;
        loop {
            let turn_bytes = bytes.min(TURN_BYTES);
            sent = sent.max(self.transmit(turn_bytes));
            bytes -= turn_bytes;

            let busy_until = self.world.state().machines[self.from].links_busy_until[self.to];
            let excess = busy_until.saturating_sub(elapsed() + self.duration_of(QUEUE_BYTES));
            if !excess.is_zero() {
                self.world.count("waits for a full link");
                sleep(excess).await;
            }
            if bytes == 0 {
                return sent;
            }
        }
    }

    fn loss_per_mille(&self) -> u64 {
        let state = self.world.state();
        let loss = |node: usize| {
            state.machines[node].limits.loss_per_mille + state.machines[node].loss_per_mille
        };
        loss(self.from).max(loss(self.to))
    }

    fn duration_of(&self, bytes: usize) -> Duration {
        let bandwidth = |node: usize| self.world.state().machines[node].limits.bytes_per_second;
        let bytes_per_second = bandwidth(self.from).min(bandwidth(self.to));
        Duration::from_nanos(bytes as u64 * 1_000_000_000 / bytes_per_second)
    }
}
