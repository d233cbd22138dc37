//! The copy of a standby node that has joined the cluster which another node has founded.
//!
//! The new cluster starts with one replica of each shard, so the copy stays until there is a second.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use cluster::{ClusterView, Node, ShardView};
use config::Config;

use crate::os::process::disk;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The free part of the disk below which the copy makes room for the new replicas.
const FREE_PERCENT_MIN: u64 = 20;

pub(super) fn path(config: &Config) -> PathBuf {
    config.data_dir.join("standby-copy")
}

/// Deletes the copy if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if path.exists() { fs::remove_dir_all(path) } else { Ok(()) }
}

/// Deletes the copy once the cluster could survive the loss of its founder, or the disk fills up.
pub(super) async fn remove_when_replicated(path: PathBuf, node: Node) {
    if !path.exists() {
        return;
    }
    loop {
        let view = node.view().borrow().clone();
        let lacks_space =
            disk(&path).is_some_and(|(free, size)| free < size / 100 * FREE_PERCENT_MIN);
        if is_replicated(&view) || lacks_space {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    tokio::task::spawn_blocking(move || match remove(&path) {
        Ok(()) => tracing::info!("deleted {}, the copy from before the promotion", path.display()),
        Err(error) => tracing::warn!("failed to delete {}: {error}; delete it", path.display()),
    });
}

fn is_replicated(view: &ClusterView) -> bool {
    let has_two_replicas =
        |shard: &ShardView| shard.members.iter().filter(|member| member.is_in_sync).count() >= 2;
    let meta_replicas = view.nodes.iter().filter(|node| node.is_in_sync).count();
    meta_replicas >= 2 && !view.shards.is_empty() && view.shards.iter().all(has_two_replicas)
}
