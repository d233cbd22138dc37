//! The periodic measurements that the tenants of a kernel need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_http::NodeServices;
use broker::{SHARE_OF_FREE, Tenants};
use broker_api::ShardId;
use node::os::process;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);

/// The shortest interval, for a disk with little free space.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The disk is checked before this write rate can fill it.
const BYTES_PER_MILLISECOND: u64 = 2 << 20;

/// The pause after a check is at least this multiple of its duration.
const REST_FACTOR: u32 = 20;

/// Tells the tenants the capacity that they share. Never returns.
pub(super) async fn share_node(node: Arc<NodeServices>, tenants: Arc<Tenants>) {
    loop {
        // All clients log in on shard 0.
        if tenants.shard() == ShardId::META {
            tenants.set_connection_capacity(node.config.max_connections() as u64);
        }

        let mut pause = INTERVAL;
        if tenants.count() > 1 {
            let node = node.clone();
            let tenants = tenants.clone();
            pause = spawn_blocking(move || share_disk(&node, &tenants)).await.unwrap_or(INTERVAL);
        } else {
            tenants.share_disk(0, 0, &BTreeMap::new());
        }
        sleep(pause).await;
    }
}

/// Checks the shares of the disk, and returns the time until the next check.
fn share_disk(node: &NodeServices, tenants: &Tenants) -> Duration {
    let disk = process::disk(&node.config.current().config.data_dir);
    let Some((free, _)) = disk.filter(|(_, size)| *size > 0) else { return INTERVAL };
    // The cache of objects gives up its space, so it must not reduce the share of a tenant.
    let free = free + node.state.disk_cache().map_or(0, |cache| cache.reclaimable_bytes());
    let used = node.storage.stats().disk_bytes;
    let began = Instant::now();
    // Counting visits every extent, and no tenant can have reached its share before this.
    let is_tight = used > 0 && used / SHARE_OF_FREE >= free;
    let stored = if is_tight { node.storage.local_bytes() } else { BTreeMap::new() };
    tenants.share_disk(used, free, &stored);
    let until_full = Duration::from_millis(free / BYTES_PER_MILLISECOND);
    until_full.clamp(INTERVAL_MIN, INTERVAL).max(began.elapsed() * REST_FACTOR)
}

/// Records the usage of the tenants. Never returns.
#[cfg(feature = "standard")]
pub(super) async fn record_usage(tenants: Arc<Tenants>) {
    /// The samples between two writes, which a crash can lose.
    const SAMPLES: u32 = 60;
    loop {
        let own = tenants.clone();
        // The next write replaces one that has failed.
        let _ = spawn_blocking(move || own.store_current_usage(driver::read_clocks())).await;
        for _ in 0..SAMPLES {
            tenants.sample_usage(driver::read_clocks());
            sleep(INTERVAL).await;
        }
    }
}
