//! Both ends of the transfer of a whole shard, which continues after a lost connection.
//!
//! The standby node asks for the chunks by number, and has at most [`WINDOW_CHUNKS`] requests in
//! flight. The primary node keeps that many of its last chunks, so it can repeat any that were lost.
//! If the snapshot itself is lost, the next one omits the data files that have arrived.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::call;
use model::budget::{MemoryBudget, MemoryClass};
use storage::replica::{SnapshotSink, SnapshotSource};
use tokio::sync::Mutex;

use crate::message::{Position, Request, SnapshotId, refuse};
use crate::options::StandbyOptions;
use crate::peer::{Peer, describe_all};

/// Maximum number of chunks in flight. A chunk has at most 1 MiB.
const WINDOW_CHUNKS: usize = 8;

/// Maximum number of snapshots that one node sends to standby nodes at the same time.
const EXPORTS_MAX: usize = 16;

/// The buffers of a snapshot in bytes: the recent chunks, and two copies of the one that is being sent.
const EXPORT_BYTES: usize = (WINDOW_CHUNKS + 2) << 20;

/// The percentage of the memory budget for these buffers. One snapshot is always allowed.
const BUDGET_SHARE: u64 = 10;

/// The time after which an unread snapshot is given up for one that waits. Its receiver can be down.
const EXPORT_EVICTION_MS: i64 = 30_000;

/// Maximum number of files that a snapshot omits, so that their names fit into one request.
const OMITTED_FILES_MAX: usize = 100_000;

/// The time for which an unread snapshot is kept. It pins files, and so delays their erasure.
const EXPORT_IDLE_MS: i64 = 600_000;

/// The number of attempts to reach the sender while other nodes answer, which could replace it.
const RECONNECTS_MAX: u32 = 10;

const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot that a standby node is reading.
struct Export {
    source: Box<dyn SnapshotSource>,
    /// The last results of `source`.
    recent: VecDeque<Option<Bytes>>,
    /// The number of the first chunk in `recent`.
    first_recent: usize,
    read_at_ms: i64,
    budget: Arc<MemoryBudget>,
    charged_bytes: usize,
}

impl Drop for Export {
    fn drop(&mut self) {
        self.budget.release(MemoryClass::Connections, self.charged_bytes);
    }
}

/// Returns `true` if a snapshot has not been read since a time. A locked one is being read.
fn is_idle(export: &Mutex<Export>, since_ms: i64) -> bool {
    export.try_lock().is_ok_and(|export| export.read_at_ms < since_ms)
}

impl Export {
    fn charge(&mut self, bytes: usize) {
        self.budget.add(MemoryClass::Connections, bytes);
        self.charged_bytes += bytes;
    }

    /// Returns the next chunk or a recent one, or `None` after the last one.
    async fn chunk(&mut self, number: usize) -> io::Result<Option<Bytes>> {
        if number == self.first_recent + self.recent.len() {
            let source = &mut self.source;
            let chunk = call(|done| source.next_chunk(done)).await?;
            self.recent.push_back(chunk);
        }
        if self.recent.len() > WINDOW_CHUNKS {
            self.recent.pop_front();
            self.first_recent += 1;
        }

        match number.checked_sub(self.first_recent).and_then(|index| self.recent.get(index)) {
            Some(chunk) => Ok(chunk.clone()),
            None => refuse(format!("the primary site does not have chunk {number} of its copy")),
        }
    }
}

/// The snapshots that a node of the primary cluster is sending.
pub(crate) struct Exports {
    by_id: Mutex<BTreeMap<SnapshotId, Arc<Mutex<Export>>>>,
    budget: Arc<MemoryBudget>,
}

impl Exports {
    pub(crate) fn new(budget: Arc<MemoryBudget>) -> Self {
        Self { by_id: Mutex::default(), budget }
    }

    /// Adds a snapshot in place of the receiver's previous one of that shard. Returns its position.
    pub(crate) async fn add(
        &self,
        receiver: String,
        shard: u16,
        source: Box<dyn SnapshotSource>,
        now_ms: i64,
    ) -> io::Result<Position> {
        let Some(position) = source.applied() else { return refuse("its replica is empty") };
        let mut exports = self.by_id.lock().await;
        exports.retain(|id, _| id.receiver != receiver || id.shard != shard);

        let limit =
            (self.budget.share(BUDGET_SHARE, usize::MAX) / EXPORT_BYTES).clamp(1, EXPORTS_MAX);
        if exports.len() >= limit {
            exports.retain(|_, export| !is_idle(export, now_ms - EXPORT_EVICTION_MS));
        }
        if exports.len() >= limit {
            return refuse(format!(
                "it waits for other copies, of which its node sends {limit} at a time"
            ));
        }

        let id = SnapshotId { receiver, shard, index: position.index };
        let mut export = Export {
            source,
            recent: VecDeque::new(),
            first_recent: 0,
            read_at_ms: now_ms,
            budget: self.budget.clone(),
            charged_bytes: 0,
        };
        export.charge(EXPORT_BYTES);
        exports.insert(id, Arc::new(Mutex::new(export)));
        Ok(position.into())
    }

    async fn get(&self, id: &SnapshotId) -> io::Result<Arc<Mutex<Export>>> {
        match self.by_id.lock().await.get(id) {
            Some(export) => Ok(export.clone()),
            None => refuse("its sender has restarted or has waited too long; the copy resumes"),
        }
    }

    pub(crate) async fn omit(&self, id: &SnapshotId, kept: Vec<String>) -> io::Result<()> {
        let export = self.get(id).await?;
        let mut export = export.lock().await;
        // The source indexes each name by a part of it.
        export.charge(2 * kept.iter().map(String::len).sum::<usize>());
        let source = &mut export.source;
        call(|done| source.omit(kept, done)).await
    }

    pub(crate) async fn chunk(
        &self,
        id: &SnapshotId,
        number: usize,
        now_ms: i64,
    ) -> io::Result<Option<Bytes>> {
        let export = self.get(id).await?;
        let mut export = export.lock().await;
        export.read_at_ms = now_ms;
        export.chunk(number).await
    }

    pub(crate) async fn remove(&self, id: &SnapshotId) {
        self.by_id.lock().await.remove(id);
    }

    /// Removes the snapshots that nobody reads, and those of replicas that this node has given up.
    pub(crate) async fn expire(&self, now_ms: i64, has_replica: impl Fn(u16) -> bool) {
        self.by_id.lock().await.retain(|id, export| {
            !is_idle(export, now_ms - EXPORT_IDLE_MS) && has_replica(id.shard)
        });
    }
}

/// The receiving end of a transfer.
pub(crate) struct Download {
    pub(crate) options: Arc<StandbyOptions>,
    pub(crate) id: SnapshotId,
    /// The name of the node that has the snapshot.
    pub(crate) sender: String,
    /// The download waits while this is locked.
    pub(crate) pause: Arc<Mutex<()>>,
}

impl Download {
    /// Writes all chunks to the sink, and returns it.
    pub(crate) async fn run(
        self,
        mut sink: Box<dyn SnapshotSink>,
    ) -> io::Result<Box<dyn SnapshotSink>> {
        let mut kept = call(|done| sink.resume(done)).await?;
        kept.truncate(OMITTED_FILES_MAX);
        tracing::info!(
            shard = self.id.shard,
            sender = self.sender,
            kept_files = kept.len(),
            "copying a whole shard from the primary site"
        );
        let mut peer = self.connect().await?;
        if !kept.is_empty() {
            peer.call::<()>(Request::OmitFiles(self.id.clone(), kept)).await?;
        }

        let mut received = 0;
        let mut requested = 0;
        loop {
            drop(self.pause.lock().await);
            let numbers = requested..received + WINDOW_CHUNKS;
            requested = numbers.end;
            let request = |number| wire::encode(&Request::ReadChunk(self.id.clone(), number));
            let requests = numbers.map(request).collect();

            match peer.exchange::<Option<Bytes>>(requests).await {
                Ok(Ok(Some(chunk))) => {
                    call(|done| sink.write_chunk(chunk, done)).await?;
                    received += 1;
                }
                Ok(Ok(None)) => break,
                Ok(Err(refusal)) => return refuse(refusal),
                Err(error) => {
                    let shard = self.id.shard;
                    tracing::warn!(shard, %error, "lost a connection; resuming the copy of a shard");
                    self.options.network.sleep(RECONNECT_INTERVAL).await;
                    peer = self.connect().await?;
                    requested = received;
                }
            }
        }

        // After a failure, the sender releases the snapshot when it has been idle for long enough.
        let _ = self.release(peer).await;
        tracing::info!(shard = self.id.shard, "received a whole shard from the primary site");
        Ok(sink)
    }

    /// Receives the answers that are in flight after the last chunk, and releases the snapshot.
    async fn release(&self, mut peer: Peer) -> io::Result<()> {
        for _ in 1..WINDOW_CHUNKS {
            peer.next_answer::<Option<Bytes>>().await?.map_err(io::Error::other)?;
        }
        peer.call(Request::ReleaseSnapshot(self.id.clone())).await
    }

    /// Connects to the sender. It waits without a limit while the whole site is unreachable.
    async fn connect(&self) -> io::Result<Peer> {
        let StandbyOptions { network, primary, .. } = &*self.options;
        let mut attempts = 0;
        while attempts < RECONNECTS_MAX {
            if let Ok(nodes) = describe_all(network, primary, self.id.shard, 0).await {
                match nodes.into_iter().find(|(node, _)| node.name == self.sender) {
                    Some((_, peer)) => return Ok(peer),
                    None => attempts += 1,
                }
            }
            network.sleep(RECONNECT_INTERVAL).await;
        }
        refuse(format!("its sender, node \"{}\", is down", self.sender))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use storage::replica::{EntryId, ReplicaCallback};

    use super::*;

    /// Each chunk is one byte with its number.
    struct Numbered(std::ops::Range<u8>);

    impl SnapshotSource for Numbered {
        fn applied(&self) -> Option<EntryId> {
            Some(EntryId::default())
        }

        fn membership(&self) -> Option<(EntryId, Bytes)> {
            None
        }

        fn omit(&mut self, _: Vec<String>, done: ReplicaCallback) {
            done(Ok(()));
        }

        fn next_chunk(&mut self, done: ReplicaCallback<Option<Bytes>>) {
            done(Ok(self.0.next().map(|number| vec![number].into())));
        }
    }

    fn one_export() -> Exports {
        let exports = Exports::new(Arc::new(MemoryBudget::new(64 << 20)));
        let adding = exports.add("west".to_owned(), 1, Box::new(Numbered(0..100)), 0);
        adding.now_or_never().unwrap().unwrap();
        exports
    }

    fn read(exports: &Exports, number: usize) -> Option<usize> {
        let id = SnapshotId { receiver: "west".to_owned(), shard: 1, index: 0 };
        let chunk = exports.chunk(&id, number, 0).now_or_never().unwrap().ok()?;
        Some(chunk.unwrap()[0].into())
    }

    #[test]
    fn export_repeats_only_the_chunks_that_can_be_in_flight() {
        let exports = one_export();
        for number in (0..=WINDOW_CHUNKS).chain(1..=WINDOW_CHUNKS) {
            assert_eq!(read(&exports, number), Some(number));
        }
        assert_eq!(read(&exports, 0), None);
    }

    #[test]
    fn export_is_charged_until_it_ends() {
        let exports = one_export();
        assert_eq!(exports.budget.used(), EXPORT_BYTES as u64);
        exports.expire(0, |_| false).now_or_never().unwrap();
        assert_eq!(exports.budget.used(), 0);
    }

    #[test]
    fn export_beyond_the_budget_waits_until_another_is_idle() {
        let exports = one_export();
        for (now_ms, is_added) in [(EXPORT_EVICTION_MS, false), (EXPORT_EVICTION_MS + 1, true)] {
            let adding = exports.add("north".to_owned(), 1, Box::new(Numbered(0..1)), now_ms);
            assert_eq!(adding.now_or_never().unwrap().is_ok(), is_added);
        }
    }

    #[test]
    fn export_expires_when_nobody_reads_it() {
        let exports = one_export();
        for (now_ms, expected) in [(EXPORT_IDLE_MS, Some(0)), (EXPORT_IDLE_MS + 1, None)] {
            exports.expire(now_ms, |_| true).now_or_never().unwrap();
            assert_eq!(read(&exports, 0), expected);
        }
    }
}
