//! The writes to the table that has the charts and the past alarms.

use std::time::Duration;

use broker::Tenants;
use bytes::Bytes;
use tokio::sync::oneshot;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Submits a write once. Returns `true` if it has called its argument.
pub(crate) async fn try_store(submit: impl FnOnce(Box<dyn FnOnce() + Send>)) -> bool {
    let (sender, stored) = oneshot::channel();
    submit(Box::new(move || {
        let _ = sender.send(());
    }));
    stored.await.is_ok()
}

/// Repeats a write until it calls its argument. A storage that refuses writes has alarms of its own.
pub(crate) async fn until_stored(submit: impl Fn(Box<dyn FnOnce() + Send>)) {
    while !try_store(&submit).await {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Stores rows and removes those without a value. It waits for as long as the storage refuses that.
pub(crate) async fn write(tenants: &Tenants, rows: Vec<(Bytes, Option<Bytes>)>) {
    if !rows.is_empty() {
        until_stored(move |on_stored| tenants.write_history(rows.clone(), on_stored)).await;
    }
}

/// Returns the rows whose keys start with `kind`. If the history is no longer stored, it removes them
/// instead.
pub(crate) fn open(tenants: &Tenants, kind: u8, persists: bool) -> Vec<(Bytes, Bytes)> {
    let rows = tenants.history_rows(kind);
    if persists || rows.is_empty() {
        return rows;
    }
    // After a failure, the next start tries again.
    tenants.write_history(rows.into_iter().map(|(key, _)| (key, None)).collect(), || ());
    Vec::new()
}
