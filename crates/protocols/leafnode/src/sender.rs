//! The output of a link. Pings and interest are written at once, and messages wait in a queue.
//!
//! Bytes that a socket has accepted cannot be overtaken, wherever they are buffered. So the sender
//! limits the bytes in flight to a window. It follows them with a PING, whose PONG acknowledges
//! them, and sizes the window so that they wait about [`TARGET_DELAY`] in the network.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use broker_api::Outbox;
use bytes::{Bytes, BytesMut};
use nats_codec::{Publish, encode, leaf};

use crate::compression::{self, Dictionary};

const WINDOW_MIN: u64 = 16 * 1024;
const WINDOW_MAX: u64 = 4 << 20;
/// The time beyond the shortest round trip above which the window shrinks.
const TARGET_DELAY: Duration = Duration::from_millis(250);
/// The time without a PONG after which a sender that receives much data sends a little more. The
/// PONG may wait behind that data, because nats-server has no window.
const STALL: Duration = Duration::from_secs(1);
/// The size from which queued messages form a chunk, which is the unit of sending.
const CHUNK_BYTES: usize = 4 * 1024;
/// The slowest rate in bytes per second at which a message larger than the window must arrive.
const RATE_MIN: u64 = 8 * 1024;
/// Maximum number of unanswered pings.
const PROBES_MAX: usize = 4096;
/// The time for which an idle link can save up its bandwidth.
const BURST: Duration = Duration::from_millis(100);

/// A PING that is not answered yet.
#[derive(Clone, Copy, Debug)]
struct Probe {
    sent_at: Instant,
    /// The number of bytes that its PONG acknowledges, from the start of the connection.
    position: u64,
}

/// The bandwidth limit.
#[derive(Clone, Copy, Debug)]
struct Pacer {
    bytes_per_second: u64,
    /// The time at which the bytes that were sent are paid for.
    ready_at: Instant,
}

impl Pacer {
    /// Delays the next block by the time that `bytes` take, less up to [`BURST`] of idle time.
    #[inline]
    fn charge(&mut self, now: Instant, bytes: u64) {
        let micros = bytes * 1_000_000 / self.bytes_per_second;
        let from = self.ready_at.max(now.checked_sub(BURST).unwrap_or(now));
        self.ready_at = from + Duration::from_micros(micros);
    }
}

/// The send queue of a link.
#[derive(Debug)]
pub(crate) struct Sender {
    /// The lines that bypass the queue.
    pub(crate) control: BytesMut,
    chunks: VecDeque<Bytes>,
    /// The total size of `chunks`, and the messages that follow them.
    chunk_bytes: usize,
    tail: BytesMut,
    is_compressed: bool,
    /// Set on a metered link after its login, whose secrets must not affect the size of later blocks.
    pub(crate) dictionary: Option<Dictionary>,
    /// The stream identifier precedes the first block. nats-server would reject it earlier, together
    /// with the line that starts the compression.
    needs_identifier: bool,
    pacer: Option<Pacer>,
    probes: VecDeque<Probe>,
    /// The bytes that were written, covered by a PING and acknowledged, after compression.
    sent: u64,
    probed: u64,
    acknowledged: u64,
    window: u64,
    window_max: u64,
    /// The bytes that can be sent beyond the window until the next PONG.
    extra: u64,
    /// The time of the last PONG or increase of `extra`, and the bytes received since then.
    progress_at: Instant,
    received_since_progress: u64,
    shortest_rtt: Duration,
}

impl Sender {
    /// Creates a sender that has at most about `in_flight_max` bytes in flight.
    pub(crate) fn new(now: Instant, bytes_per_second: Option<u64>, in_flight_max: usize) -> Self {
        let pacer = |rate: u64| Pacer { bytes_per_second: rate.max(1), ready_at: now };
        Self {
            control: BytesMut::new(),
            chunks: VecDeque::new(),
            chunk_bytes: 0,
            tail: BytesMut::new(),
            is_compressed: false,
            dictionary: None,
            needs_identifier: false,
            pacer: bytes_per_second.map(pacer),
            probes: VecDeque::new(),
            sent: 0,
            probed: 0,
            acknowledged: 0,
            window: WINDOW_MIN,
            window_max: (in_flight_max as u64).clamp(WINDOW_MIN, WINDOW_MAX),
            extra: 0,
            progress_at: now,
            received_since_progress: 0,
            shortest_rtt: Duration::MAX,
        }
    }

    /// Replaces the bandwidth limit, which must not be 0.
    pub(crate) fn set_rate(&mut self, now: Instant, rate: Option<u64>) {
        let ready_at = self.pacer.map_or(now, |pacer| pacer.ready_at);
        self.pacer = rate.map(|bytes_per_second| Pacer { bytes_per_second, ready_at });
    }

    /// Compresses everything after the current control lines.
    pub(crate) fn start_compression(&mut self, out: &mut Outbox) {
        self.flush_control(out);
        self.is_compressed = true;
        self.needs_identifier = true;
    }

    /// Queues a message.
    pub(crate) fn push(&mut self, message: &Publish, queues: &[Bytes]) {
        leaf::message(&mut self.tail, message, queues);
        if self.tail.len() >= CHUNK_BYTES {
            self.chunk_bytes += self.tail.len();
            // The copy has no spare capacity, and the buffer serves the next chunk.
            self.chunks.push_back(Bytes::copy_from_slice(&self.tail));
            self.tail.clear();
            if self.tail.capacity() > compression::BLOCK_BYTES {
                self.tail = BytesMut::new();
            }
        }
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.chunk_bytes + self.tail.len()
    }

    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent
    }

    /// Returns `true` if deliveries that can wait in the broker should do so.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.queued_bytes() as u64 > self.window
    }

    /// Returns `true` if the peer has left more than `limit` bytes, or too many pings, unanswered.
    pub(crate) fn is_overrun(&self, limit: usize) -> bool {
        self.probes.len() > PROBES_MAX || self.in_flight() > self.window_max + limit as u64
    }

    /// Returns the time that the peer may need to read the bytes that exceed the window.
    pub(crate) fn drain_time(&self) -> Duration {
        Duration::from_secs(self.in_flight().saturating_sub(self.window) / RATE_MIN)
    }

    /// Returns the time at which the bandwidth limit lets queued messages continue.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let pacer = self.pacer?;
        let can_send = self.queued_bytes() > 0 && self.free_window_bytes() > 0;
        can_send.then_some(pacer.ready_at)
    }

    /// Sends a PING.
    pub(crate) fn ping(&mut self, now: Instant, out: &mut Outbox) {
        encode::ping(&mut self.control);
        self.flush_control(out);
        if self.probes.is_empty() {
            self.mark_progress(now);
        }
        self.probed = self.sent;
        self.probes.push_back(Probe { sent_at: now, position: self.sent });
    }

    /// Handles a PONG. Returns the round-trip time, or `None` if no PING was unanswered.
    pub(crate) fn on_pong(&mut self, now: Instant) -> Option<Duration> {
        let Probe { sent_at, position } = self.probes.pop_front()?;
        let rtt = now.saturating_duration_since(sent_at);
        self.shortest_rtt = self.shortest_rtt.min(rtt);

        // The window shrinks if bytes wait in the network, and grows only if half of it is in use.
        let bytes = position - self.acknowledged;
        if rtt - self.shortest_rtt > TARGET_DELAY.max(self.shortest_rtt / 2) {
            self.window = self.window.saturating_sub(bytes / 2).max(WINDOW_MIN);
        } else if 2 * self.in_flight() >= self.window {
            self.window = (self.window + bytes.min(self.window)).min(self.window_max);
        }

        self.acknowledged = position;
        self.extra = 0;
        self.mark_progress(now);
        Some(rtt)
    }

    /// Records that bytes have arrived from the peer.
    pub(crate) fn on_received(&mut self, now: Instant, bytes: usize) {
        self.received_since_progress += bytes as u64;
        if self.free_window_bytes() == 0
            && self.received_since_progress >= WINDOW_MIN
            && now >= self.progress_at + STALL
        {
            self.extra = (self.extra + WINDOW_MIN).min(self.window_max);
            self.mark_progress(now);
        }
    }

    fn mark_progress(&mut self, now: Instant) {
        self.progress_at = now;
        self.received_since_progress = 0;
    }

    /// Writes the control lines.
    pub(crate) fn flush_control(&mut self, out: &mut Outbox) {
        let lines = std::mem::take(&mut self.control).freeze();
        self.write(&lines, out);
    }

    /// Writes as many messages as the window and the bandwidth limit allow.
    pub(crate) fn flush_messages(&mut self, now: Instant, out: &mut Outbox) {
        while self.queued_bytes() > 0
            && self.free_window_bytes() > 0
            && self.pacer.is_none_or(|pacer| pacer.ready_at <= now)
        {
            // A block should fit an eighth of the window, and a quarter second of the bandwidth.
            let paced_size = self.pacer.map_or(u64::MAX, |pacer| pacer.bytes_per_second / 4);
            let size = self.free_window_bytes().min(self.window / 8).min(paced_size);
            let block = self.take_block(size);
            let sent_before = self.sent;
            self.write(&block, out);

            if let Some(pacer) = &mut self.pacer {
                pacer.charge(now, self.sent - sent_before);
            }

            // Send PINGs, because their PONGs confirm the sent bytes and open the window. To save
            // traffic, a metered link (one with a dictionary) sends fewer while nothing waits.
            let saves_pings = self.dictionary.is_some() && self.queued_bytes() == 0;
            let pings_per_window = if saves_pings { 2 } else { 8 };
            let bytes_since_ping = self.sent - self.probed;
            if bytes_since_ping >= self.window / pings_per_window {
                self.ping(now, out);
            }
        }

        if self.queued_bytes() == 0 {
            // An idle link keeps no buffers.
            self.chunks = VecDeque::new();
            self.tail = BytesMut::new();
        } else if self.free_window_bytes() == 0 && self.probes.is_empty() {
            // The window is full, and no PONG is expected that would open it.
            self.ping(now, out);
        }
    }

    /// Removes whole chunks from the queue. For compression, they have about `size` bytes together.
    fn take_block(&mut self, size: u64) -> Bytes {
        let first = self.pop();
        let size = size.min(compression::BLOCK_BYTES as u64);
        if !self.is_compressed || first.len() as u64 >= size || self.queued_bytes() == 0 {
            return first;
        }
        let mut block = BytesMut::from(&first[..]);
        while (block.len() as u64) < size && self.queued_bytes() > 0 {
            block.extend_from_slice(&self.pop());
        }
        block.freeze()
    }

    fn pop(&mut self) -> Bytes {
        let Some(chunk) = self.chunks.pop_front() else { return self.tail.split().freeze() };
        self.chunk_bytes -= chunk.len();
        chunk
    }

    fn write(&mut self, bytes: &Bytes, out: &mut Outbox) {
        if self.is_compressed {
            let before = out.buffer().len();
            if !bytes.is_empty() && std::mem::take(&mut self.needs_identifier) {
                out.buffer().extend_from_slice(compression::STREAM_IDENTIFIER);
            }
            match &mut self.dictionary {
                Some(dictionary) => dictionary.write(bytes, out.buffer()),
                None => compression::write(bytes, out.buffer()),
            }
            self.sent += (out.buffer().len() - before) as u64;
        } else {
            out.frame(bytes);
            self.sent += bytes.len() as u64;
        }
    }

    fn in_flight(&self) -> u64 {
        self.sent - self.acknowledged
    }

    fn free_window_bytes(&self) -> u64 {
        (self.window + self.extra).saturating_sub(self.in_flight())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends an endless backlog for a minute over a simulated link. Returns the bytes per second and
    /// the longest round trip of a ping.
    fn saturate(rate: u64, latency: Duration, limit: Option<u64>) -> (u64, Duration) {
        let start = Instant::now();
        let mut sender = Sender::new(start, limit, usize::MAX);
        let mut out = Outbox::new();
        let payload = Bytes::from_static(&[0; 1000]);
        let message = Publish { subject: "a".into(), reply: None, headers: None, payload };
        let mut pongs = VecDeque::new();
        let mut idle_at = start;
        let mut longest = Duration::ZERO;
        let mut position = 0;
        sender.ping(start, &mut out);
        for now in (0..6000).map(|step| start + Duration::from_millis(10 * step)) {
            while !sender.is_backlogged() {
                sender.push(&message, &[]);
            }
            sender.flush_messages(now, &mut out);
            out.take_bytes();
            for probe in sender.probes.iter().skip(pongs.len()) {
                let bytes = probe.position - std::mem::replace(&mut position, probe.position);
                idle_at = idle_at.max(now) + Duration::from_micros(bytes * 1_000_000 / rate);
                pongs.push_back(idle_at + latency);
            }
            while pongs.pop_front_if(|at| *at <= now).is_some() {
                longest = longest.max(sender.on_pong(now).unwrap());
            }
        }
        (sender.acknowledged / 60, longest)
    }

    #[test]
    fn ping_waits_briefly_on_a_saturated_slow_link() {
        let (rate, longest) = saturate(32_000, Duration::from_millis(500), None);
        assert!(rate > 28_000 && longest < Duration::from_secs(2), "{rate} B/s, {longest:?}");
    }

    #[test]
    fn window_grows_to_fill_a_long_link() {
        let (rate, _) = saturate(1_000_000, Duration::from_millis(200), None);
        assert!(rate > 900_000, "{rate} B/s");
    }

    #[test]
    fn bandwidth_limit_bounds_the_rate() {
        let (rate, _) = saturate(1_000_000, Duration::from_millis(10), Some(50_000));
        assert!((45_000..=51_000).contains(&rate), "{rate} B/s");
    }
}
