//! Backs up all shards of a cluster at one point in time (ADR 120).
//!
//! The leader of shard 0 is the *coordinator*. It has one connection to the leader of each shard,
//! and begins a step only when all have answered the previous one:
//!
//! ```text
//!  coordinator   leader of a shard
//!  Prepare       protects its objects from deletion
//!  Pause         stops proposing writes, waits for those in flight, and pins its files
//!  Resume        continues, and confirms that it has been the leader all the time
//!  Upload        uploads the pinned files, reports its progress, and returns their description
//! ```
//!
//! All pauses overlap, so the files are those that a power loss of all nodes would have left. A
//! leader gives everything up when its connection ends.

mod coordinator;
mod participant;
mod schedule;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::{Node, PeerStream, Purpose};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::Engine;
use storage_object::backup::{BackupSource, ShardCopy, SingleShard, UploadOptions};
use tokio::runtime::Runtime;
use tokio::time::timeout;

pub use self::coordinator::ClusterSource;
pub use self::schedule::start_schedule;
use super::messages::{AdminStream, receive_up_to, send};
use super::shards::Shards;
use crate::registry::object_storage::{self, ObjectStorage};

/// The longest time for which a backup holds back the writes of a shard.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum size of a message in bytes. The description of a shard has about 200 for each part.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The time after which a silent node counts as lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Serialize, Deserialize)]
enum Step {
    Prepare { url: String },
    Pause,
    Resume,
    Upload(UploadOptions),
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Done,
    /// The bytes that the upload has processed since the last such message.
    Progress(u64),
    Uploaded(ShardCopy),
    Failed(String),
}

/// One end of the connection between the coordinator and the leader of a shard.
struct Channel(AdminStream);

impl Channel {
    async fn send(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        timeout(SILENCE_TIMEOUT, send(&mut self.0, message)).await?
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        timeout(SILENCE_TIMEOUT, receive_up_to(&mut self.0, MESSAGE_BYTES_MAX)).await?
    }
}

/// Creates the runtime of one thread of a backup. On a shared one, other tasks would prolong the pause.
fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Returns the data to back up: the cluster, or else the engine of a single node if it is a journal.
pub fn source(
    cluster: Option<ClusterSource>,
    engine: &Arc<dyn Engine>,
    stores: &ObjectStorage,
) -> Option<Arc<dyn BackupSource>> {
    if let Some(cluster) = cluster {
        return Some(Arc::new(cluster));
    }
    let journal = object_storage::journal(engine)?;
    Some(Arc::new(SingleShard { journal, tier: stores.tier() }))
}

/// Makes this node take part in the backups that other nodes coordinate.
pub fn accept(node: &Node, shards: Arc<Shards>) {
    let accept = move |stream: PeerStream| {
        let shard = stream.shard();
        if let Err(error) = participant::start(&shards, shard, Channel(Box::new(stream.into_io())))
        {
            tracing::warn!(shard, %error, "failed to start the thread of a backup");
        }
    };
    node.set_handler(Purpose::Backup, Arc::new(accept));
}
