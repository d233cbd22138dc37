//! The waits with which HTTP requests see a consistent state of the data shards (ADR 91).

use std::time::Duration;

use broker::TenantBroker;
use tokio::sync::oneshot;

/// Maximum time that a request waits for current figures. It then uses those of the last reports.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// Updates the offsets and sizes of a tenant's partitions on other shards.
pub(super) async fn refresh(broker: &TenantBroker) {
    if broker.has_spread_streams() {
        let (sender, receiver) = oneshot::channel();
        broker.refresh_reports(move || _ = sender.send(()));
        let _ = tokio::time::timeout(REFRESH_TIMEOUT, receiver).await;
    }
}

/// Waits until the data shards have applied the changes of tenants, users, roles and bans. The broker
/// limits the wait, and logs and counts the shards that are late.
pub(super) async fn await_applied(broker: &TenantBroker) {
    let (sender, receiver) = oneshot::channel();
    broker.after_shards_applied(move |_| _ = sender.send(()));
    let _ = receiver.await;
}
