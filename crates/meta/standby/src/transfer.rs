//! Receives a snapshot, and fetches records from the nodes of the primary cluster (ADR 168).
//!
//! A snapshot has only the state, and arrives on one connection. Any node can then send the records
//! that the replica lacks for it. The storage engine keeps them across restarts, so a newer snapshot
//! continues an interrupted transfer. The same requests repair a damaged replica.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::call;
use storage::replica::{
    EntryId, RecordFetch, RecordSink, RecordsReply, RecordsRequest, Replica, SnapshotSink,
};
use tokio::sync::{Mutex, watch};

use crate::message::{Request, refuse};
use crate::peer::{Network, Peer, describe_all};

/// [`RecordFetch`] sizes the replies for a link within a site. With times divided by this, an
/// exchange takes between half a second and two seconds, so a round trip is a small part of it.
const EXCHANGE_TIME_DIVISOR: u32 = 12;

/// The time between two rounds of requests to all nodes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The number of rounds in which nodes answer without any record, after which a snapshot is given up.
/// A newer one does not need the records that an operator has purged meanwhile.
const FRUITLESS_ROUNDS_MAX: u32 = 60;

/// The time between a failure of the storage engine and the next snapshot, which can fail too.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// The interval at which a repair checks whether the replica has applied an entry.
const APPLIED_POLL: Duration = Duration::from_millis(50);

/// The state of the transfer of one shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransferProgress {
    /// The estimated size of the records that remain to be fetched.
    pub(crate) remaining_bytes: u64,
    /// The reason why they do not arrive.
    pub(crate) fault: Option<String>,
}

/// A node of the primary that has the shard.
pub(crate) struct Source {
    pub(crate) name: String,
    pub(crate) peer: Peer,
}

/// A snapshot with all its records.
pub(crate) struct Downloaded {
    pub(crate) sink: Box<dyn SnapshotSink>,
    /// The highest index that a sender had applied. The records that are dead there are absent, so
    /// the snapshot serves no earlier point.
    pub(crate) earliest_point: u64,
}

/// The receiver of fetched records.
enum Destination<'a> {
    /// The sink of a snapshot, and the last entry of that.
    Snapshot(&'a mut Box<dyn SnapshotSink>, EntryId),
    Replica(&'a Arc<dyn Replica>),
}

impl Destination<'_> {
    async fn missing(&mut self) -> io::Result<RecordFetch> {
        match self {
            Self::Snapshot(sink, _) => call(|done| sink.records_to_stage(done)).await,
            Self::Replica(replica) => call(|done| replica.missing_records(done)).await,
        }
    }

    /// Returns the last entry of the state that lacks the records.
    fn position(&self) -> EntryId {
        match self {
            Self::Snapshot(_, position) => *position,
            Self::Replica(replica) => replica.state().applied.unwrap_or_default(),
        }
    }

    fn sink(&self) -> &dyn RecordSink {
        match self {
            Self::Snapshot(sink, _) => &***sink,
            Self::Replica(replica) => &***replica,
        }
    }
}

/// The result of asking each node for the missing records.
#[derive(Debug, Default)]
struct Round {
    is_complete: bool,
    /// `true` if a node has answered for all ranges.
    has_answer: bool,
    has_records: bool,
    /// The highest index that a sender had applied.
    applied_index: u64,
}

/// The reason why a node has not answered for all ranges.
enum PassError {
    Sender(io::Error),
    Storage(io::Error),
}

/// The receiving end of the transfers of one shard, of which one runs at a time.
#[derive(Clone)]
pub(crate) struct Transfer {
    pub(crate) network: Arc<dyn Network>,
    /// The addresses of the nodes of the primary cluster.
    pub(crate) primary: Vec<String>,
    /// The name of this node.
    pub(crate) receiver: String,
    pub(crate) shard: u16,
    /// No records are requested while this is locked.
    pub(crate) pause: Arc<Mutex<()>>,
    pub(crate) progress: watch::Sender<TransferProgress>,
}

impl Transfer {
    /// Connects to the nodes that have applied an entry. The followers come first, because they have
    /// less work than the leader.
    pub(crate) async fn sources(&self, index: u64) -> io::Result<Vec<Source>> {
        let mut nodes = describe_all(&self.network, &self.primary, self.shard, index).await?;
        nodes.retain(|(node, _)| node.has_entry);

        // The first node of the list would otherwise send all shards to all standby nodes.
        let name_sum: usize = self.receiver.bytes().map(usize::from).sum();
        let first = (name_sum + usize::from(self.shard)) % nodes.len().max(1);
        nodes.rotate_left(first);

        nodes.sort_by_key(|(node, _)| node.is_leader);
        Ok(nodes.into_iter().map(|(node, peer)| Source { name: node.name, peer }).collect())
    }

    /// Receives the snapshot at `position` that a node has begun to send, and then its records.
    pub(crate) async fn download(
        self,
        source: Source,
        position: EntryId,
        mut sink: Box<dyn SnapshotSink>,
    ) -> io::Result<Downloaded> {
        let Source { name, mut peer } = source;
        let shard = self.shard;
        tracing::info!(shard, sender = name, "receiving a snapshot from the primary site");

        // The pause does not apply here, because the sender gives up a receiver that does not read.
        while let Some(chunk) = peer.next_answer_in_parts::<Option<Bytes>>().await? {
            let written = call(|done| sink.write_chunk(chunk, done)).await;
            self.pause_after_failure(written).await?;
        }
        drop(peer);

        let listed = call(|done| sink.records_to_stage(done)).await;
        let bytes = self.pause_after_failure(listed).await?.remaining_bytes();
        tracing::info!(shard, bytes, "fetching the records that the snapshot needs");

        let earliest_point = self.stage_records(&mut sink, position).await?;
        tracing::info!(shard, "received a snapshot and its records from the primary site");
        Ok(Downloaded { sink, earliest_point })
    }

    /// Reports a failure of the storage engine, such as a full disk, and delays its return.
    async fn pause_after_failure<T: Send>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.progress.send_modify(|progress| progress.fault = Some(error.to_string()));
            self.network.sleep(FAILURE_PAUSE).await;
        }
        result
    }

    /// Fetches all records of a snapshot, and returns [`Downloaded::earliest_point`]. It waits without
    /// a limit while no node answers.
    async fn stage_records(
        &self,
        sink: &mut Box<dyn SnapshotSink>,
        position: EntryId,
    ) -> io::Result<u64> {
        let mut earliest_point = position.index;
        let mut fruitless_rounds = 0;
        while fruitless_rounds < FRUITLESS_ROUNDS_MAX {
            let round = self.run_round(Destination::Snapshot(sink, position)).await;
            let round = self.pause_after_failure(round).await?;
            earliest_point = earliest_point.max(round.applied_index);
            if round.is_complete {
                return Ok(earliest_point);
            }

            if round.has_records {
                fruitless_rounds = 0;
            } else if round.has_answer {
                fruitless_rounds += 1;
            }
            self.network.sleep(RETRY_INTERVAL).await;
        }
        refuse(self.progress.borrow().fault.clone().expect("an incomplete round has a fault"))
    }

    /// Asks each node once for the records that a replica lacks, or has lost to damage.
    pub(crate) async fn repair(self, replica: Arc<dyn Replica>) {
        if let Err(error) = self.run_round(Destination::Replica(&replica)).await {
            self.progress.send_modify(|progress| progress.fault = Some(error.to_string()));
        }
    }

    /// Asks each node for the records that are still missing. It fails only if the storage engine does.
    async fn run_round(&self, mut destination: Destination<'_>) -> io::Result<Round> {
        let mut round = Round::default();
        let mut asked = Vec::new();
        let mut failure = None;
        loop {
            let missing = destination.missing().await?;
            let Some(first) = missing.ranges().front().cloned() else {
                self.progress.send_replace(TransferProgress::default());
                return Ok(Round { is_complete: true, ..round });
            };
            self.progress.send_modify(|it| it.remaining_bytes = missing.remaining_bytes());

            // A replica advances, so only a position that is read after the list covers all of it.
            let position = destination.position();
            // A pass can take hours, so the connections of an earlier search would be closed.
            let sources = self.sources(position.index).await.unwrap_or_else(|error| {
                failure = Some(error.to_string());
                Vec::new()
            });
            let Some(Source { name, peer }) =
                sources.into_iter().find(|it| !asked.contains(&it.name))
            else {
                let reason = failure.unwrap_or_else(|| {
                    "start its nodes that are down, or purge these records there".to_owned()
                });
                let fault = format!(
                    "no node of the primary site has sent the offsets {} to {} of log {}: {reason}",
                    first.offsets.start,
                    first.offsets.end - 1,
                    first.log.0
                );
                self.progress.send_modify(|progress| progress.fault = Some(fault));
                return Ok(round);
            };

            match self.run_pass(peer, &destination, position, missing, &mut round).await {
                Ok(()) => round.has_answer = true,
                Err(PassError::Sender(error)) => {
                    let shard = self.shard;
                    tracing::debug!(shard, sender = name, %error, "failed to fetch records");
                    failure = Some(format!("node \"{name}\" has failed ({error})"));
                }
                Err(PassError::Storage(error)) => return Err(error),
            }
            call(|done| destination.sink().commit_records(done)).await?;
            asked.push(name);
        }
    }

    /// Fetches as many of the missing records as one node can read.
    async fn run_pass(
        &self,
        mut peer: Peer,
        destination: &Destination<'_>,
        position: EntryId,
        mut missing: RecordFetch,
        round: &mut Round,
    ) -> Result<(), PassError> {
        let mut requested_ms = self.request(&mut peer, position, &missing).await?;
        while !missing.ranges().is_empty() {
            let reply: RecordsReply =
                peer.next_answer_in_parts().await.map_err(PassError::Sender)?;
            let took_ms = u64::try_from(self.network.unix_ms() - requested_ms).unwrap_or(0);
            let took = Duration::from_millis(took_ms) / EXCHANGE_TIME_DIVISOR;
            missing.advance(&reply, took).map_err(PassError::Sender)?;

            let applied_index = reply.applied.map_or(0, |applied| applied.index);
            round.applied_index = round.applied_index.max(applied_index);
            if let Destination::Replica(replica) = destination {
                // The reply lacks the records that are dead on the sender, which is ahead.
                while replica.state().applied.is_none_or(|own| own.index < applied_index) {
                    self.network.sleep(APPLIED_POLL).await;
                }
            }

            // The sender reads the next records while these are written.
            let requested = self.request(&mut peer, position, &missing).await;
            if !reply.chunks.is_empty() {
                let imported = call(|done| destination.sink().import_records(reply, done)).await;
                imported.map_err(PassError::Storage)?;
                round.has_records = true;
                let remaining_bytes = missing.remaining_bytes();
                self.progress.send_replace(TransferProgress { remaining_bytes, fault: None });
            }
            requested_ms = requested?;
        }
        Ok(())
    }

    /// Sends the next request of a pass, if there is one, and returns the time of that.
    async fn request(
        &self,
        peer: &mut Peer,
        position: EntryId,
        missing: &RecordFetch,
    ) -> Result<i64, PassError> {
        if let Some(records) = missing.request() {
            drop(self.pause.lock().await);
            // The node answers only if it has applied `position`.
            let records = RecordsRequest { is_applied: true, ..records };
            let request = Request::Records { shard: self.shard, position, records };
            peer.send(vec![wire::encode(&request)]).await.map_err(PassError::Sender)?;
        }
        Ok(self.network.unix_ms())
    }
}

#[cfg(test)]
mod tests;
