//! The peer connections between workers that carry the messages of direct routes (ADR 95).
//!
//! The worker of a receiver dials the worker of the publisher, and messages flow only towards it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{Matched, Now, ShardId, WorkerAddress};
use model::record::Record;
use model::subject::Subject;
use wire::Wire;

use crate::error::ShardConnectionError;
use crate::framing::{Target, decode, write_frame};
use crate::transport::{ClosedShardConnection, FrameTransport, ShardConnectionId};

/// The value that the ids of these peer connections have in place of a shard.
pub(crate) const NO_SHARD: ShardId = ShardId(u16::MAX);

/// The silence after which a peer connection ends. A leader keeps the clients of a silent node for
/// as long. It also limits the time for dialing.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The silence from which publishers do not wait for a peer connection's backlog.
const STALLED: Duration = Duration::from_secs(1);

/// The time after its last use at which a dialed peer connection ends. It exceeds the longest pause
/// between a publisher's attempts to get a route.
const IDLE_MAX: Duration = Duration::from_secs(90);

/// A frame of a peer connection. The first number is that of a route, and a `u16` is the position
/// of a receiver.
#[derive(Debug, Wire)]
pub(crate) enum PeerFrame {
    /// The peer connection is alive. The first one opens it.
    KeepAlive,
    /// The receiver has got all earlier messages of the publisher, and takes the next ones here.
    Join(u32, u16),
    /// A receiver asks the publisher to close the route.
    Stop(u32),
    /// A receiver is slower than the publisher.
    Pace(u32),
    /// A message with its receivers on this peer connection.
    Message(u32, Subject, Record, Vec<(u16, Matched)>),
    /// The route has no further messages.
    End(u32),
}

/// The other worker of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peer {
    /// This worker itself.
    Own,
    Remote(ShardConnectionId),
}

#[derive(Debug)]
struct PeerConnection {
    transport: FrameTransport,
    /// The worker that this one has dialed, and the time of the peer connection's last use.
    dialed: Option<(WorkerAddress, Instant)>,
}

/// The peer connections of one worker.
#[derive(Debug, Default)]
pub(crate) struct PeerConnections {
    shard_conns: BTreeMap<ShardConnectionId, PeerConnection>,
    by_address: BTreeMap<WorkerAddress, ShardConnectionId>,
    /// The peer connections whose byte streams have yet to be asked for.
    to_dial: Vec<(ShardConnectionId, WorkerAddress)>,
    last_serial: u32,
}

impl PeerConnections {
    /// Returns the peer connection with a number that [`Self::serial_of`] has returned.
    pub(crate) fn with_serial(serial: u32) -> ShardConnectionId {
        ShardConnectionId(u64::from(serial) * ShardConnectionId::STEP + u64::from(NO_SHARD.0))
    }

    pub(crate) fn serial_of(shard_conn: ShardConnectionId) -> u32 {
        (shard_conn.0 / ShardConnectionId::STEP) as u32
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shard_conns.is_empty()
    }

    fn add(
        &mut self,
        now: Instant,
        node: &str,
        dialed: Option<WorkerAddress>,
    ) -> ShardConnectionId {
        self.last_serial = self.last_serial.wrapping_add(1);
        let id = Self::with_serial(self.last_serial);
        let mut transport = FrameTransport::new(id, node, now, SILENCE_MAX);
        transport.send(Target::SHARD_CONNECTION, &PeerFrame::KeepAlive);
        self.shard_conns
            .insert(id, PeerConnection { transport, dialed: dialed.map(|address| (address, now)) });
        id
    }

    /// Adds a peer connection that a worker of this node has dialed.
    pub(crate) fn accept(&mut self, now: Instant, node: &str) -> ShardConnectionId {
        self.add(now, node, None)
    }

    /// Returns the peer connection to a worker if it is open. Otherwise that worker is dialed.
    pub(crate) fn open_to(
        &mut self,
        now: Instant,
        address: &WorkerAddress,
    ) -> Option<ShardConnectionId> {
        let Some(id) = self.dialed(address) else {
            let id = self.add(now, &address.node, Some(address.clone()));
            self.by_address.insert(address.clone(), id);
            self.to_dial.push((id, address.clone()));
            return None;
        };

        let shard_conn = self.shard_conns.get_mut(&id)?;
        if let Some((_, used_at)) = &mut shard_conn.dialed {
            *used_at = now;
        }
        shard_conn.transport.is_open.then_some(id)
    }

    pub(crate) fn dialed(&self, address: &WorkerAddress) -> Option<ShardConnectionId> {
        self.by_address.get(address).copied()
    }

    pub(crate) fn take_dial(&mut self) -> Option<(ShardConnectionId, WorkerAddress)> {
        self.to_dial.pop()
    }

    pub(crate) fn transport(&self, id: ShardConnectionId) -> Option<&FrameTransport> {
        Some(&self.shard_conns.get(&id)?.transport)
    }

    pub(crate) fn enable_compression(&mut self, id: ShardConnectionId) {
        if let Some(shard_conn) = self.shard_conns.get_mut(&id) {
            shard_conn.transport.enable_compression();
        }
    }

    pub(crate) fn consume(&mut self, id: ShardConnectionId, count: usize) {
        if let Some(shard_conn) = self.shard_conns.get_mut(&id) {
            shard_conn.transport.consume(count);
        }
    }

    /// Returns the number of unsent bytes.
    pub(crate) fn backlog(&self, peer: Peer) -> usize {
        let Peer::Remote(id) = peer else { return 0 };
        self.transport(id).map_or(0, FrameTransport::backlog)
    }

    /// Returns `true` if the other worker has missed its keep-alives.
    pub(crate) fn is_stalled(&self, now: Instant, peer: Peer) -> bool {
        let Peer::Remote(id) = peer else { return false };
        self.transport(id).is_some_and(|transport| transport.silence(now) >= STALLED)
    }

    /// Queues a frame. A message within the server's size limit always fits into one.
    pub(crate) fn send(&mut self, id: ShardConnectionId, frame: &PeerFrame) {
        if let Some(shard_conn) = self.shard_conns.get_mut(&id) {
            let start = shard_conn.transport.buffer.len();
            let written =
                write_frame(&mut shard_conn.transport.buffer, Target::SHARD_CONNECTION, frame);
            debug_assert!(written.is_ok(), "a frame has room for two messages");
            if matches!(frame, PeerFrame::Message(..)) {
                shard_conn.transport.count_live();
                shard_conn.transport.mark_compressible(start);
            }
        }
    }

    /// Takes the next complete frame of a peer connection from `input`.
    pub(crate) fn read(
        &mut self,
        now: Instant,
        id: ShardConnectionId,
        input: &mut &[u8],
    ) -> Result<Option<PeerFrame>, ShardConnectionError> {
        let Some(PeerConnection { transport, dialed }) = self.shard_conns.get_mut(&id) else {
            // Bytes can still arrive for a peer connection that has ended.
            return Ok(None);
        };
        let Some((_, body)) = transport.read(now, input)? else { return Ok(None) };
        transport.is_open = true;

        let frame = decode(body)?;
        if let (PeerFrame::Message(..), Some((_, used_at))) = (&frame, dialed) {
            *used_at = now;
        }
        Ok(Some(frame))
    }

    /// Sends keep-alives, and returns the peer connections that must end.
    pub(crate) fn poll(&mut self, now: Now) -> Vec<(ShardConnectionId, ShardConnectionError)> {
        let mut ended = Vec::new();
        for (id, PeerConnection { transport, dialed }) in &mut self.shard_conns {
            let is_idle =
                dialed.as_ref().is_some_and(|(_, used_at)| now.instant >= *used_at + IDLE_MAX);
            if let Err(error) = transport.poll(now, &PeerFrame::KeepAlive) {
                ended.push((*id, error));
            } else if is_idle {
                ended.push((*id, ShardConnectionError::Unused));
            }
        }
        ended
    }

    /// Removes a peer connection that `routes` routes have used until now. Only such a peer
    /// connection counts as lost.
    pub(crate) fn close(
        &mut self,
        id: ShardConnectionId,
        error: ShardConnectionError,
        routes: usize,
    ) -> Option<ClosedShardConnection> {
        let PeerConnection { transport, dialed } = self.shard_conns.remove(&id)?;
        if let Some((address, _)) = dialed {
            self.by_address.remove(&address);
        }
        Some(ClosedShardConnection { was_open: routes > 0, ..transport.into_closed(error, routes) })
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.shard_conns.values().map(|shard_conn| shard_conn.transport.deadline()).min()
    }

    pub(crate) fn memory(&self) -> usize {
        self.shard_conns.values().map(|shard_conn| shard_conn.transport.memory()).sum()
    }
}
