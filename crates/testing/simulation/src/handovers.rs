//! Planned handovers without any fault, which must disconnect no client (ADR 118).

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;

use crate::clients::{self, feed};
use crate::clock::wait_until;
use crate::operator;
use crate::world::World;

const ROUNDS: usize = 3;
const PROGRESS_LIMIT: Duration = Duration::from_secs(20);

/// Moves the leadership of the clients' home and of other shards, up to three times in a row.
pub(crate) async fn perform(world: &World) {
    clients::start_feed(world);
    await_deliveries(world).await;
    world.state().has_only_handovers = true;

    let home = world.tenant_home.unwrap_or(ShardId::META);
    let shards: Vec<_> = world.shards().collect();
    for _ in 0..ROUNDS {
        for _ in 0..=world.below(3) {
            sleep(world.millis(0..world.choose(&[20, 400]))).await;
            world.activity.notify_waiters();
            operator::transfer(world, world.choose(&[home, home, world.choose(&shards)])).await;
        }
        await_deliveries(world).await;
    }
    world.state().has_only_handovers = false;
}

/// Waits until each subscriber of the feed has received more messages than it can have had in flight.
async fn await_deliveries(world: &World) {
    let count = |name: &str| world.state().counts.get(name).copied().unwrap_or(0);
    for (name, before) in feed::COUNTERS.map(|name| (name, count(name))) {
        if !wait_until(PROGRESS_LIMIT, || count(name) > before + 4).await {
            world.fail(format!("the {name} have stopped"));
        }
    }
}
