//! The links of a server to other servers (ADR 57).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use config::Config;
use leafnode::{LeafLinks, Settings};

/// Creates the empty list of a server's links, with their settings.
pub(super) fn configured(config: &Config) -> Arc<LeafLinks> {
    let links = Arc::<LeafLinks>::default();
    let ping_interval = Duration::from_millis(config.leafnode.ping_interval.0);
    links.configure(Settings { isolate: config.leafnode.isolate, ping_interval });
    links
}

/// Describes the open links of all tenants, and the configured hubs that have none.
pub fn describe(links: &LeafLinks) -> Vec<admin_api::Link> {
    let mut unlinked_hubs = links.remotes();
    let mut all = Vec::new();
    for link in links.all() {
        // Only a link that this server has opened to a hub has a `remote` label.
        let hub = link.remote.and_then(|label| unlinked_hubs.remove(label));
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let conn = link.conn;
        let counters = &link.counters;
        all.push(admin_api::Link {
            id: format!("{} {}-{}", link.name, conn.worker, conn.slot),
            name: link.name.clone(),
            role: if link.remote.is_some() { "hub" } else { "leaf" }.to_owned(),
            state: if link.is_up() { "up" } else { "connecting" }.to_owned(),
            address: hub.map_or_else(|| link.address.to_string(), |hub| hub.url),
            tenant: link.tenant.api_name().to_owned(),
            user: link.user.to_string(),
            domain: link.domain.clone(),
            isolated: link.is_isolated,
            compressed: link.is_compressed,
            connected_ms: Some(link.connected_at_ms),
            rtt_micros: read(&counters.rtt_micros),
            subscriptions: read(&counters.subscriptions),
            messages_in: read(&counters.messages_in),
            messages_out: read(&counters.messages_out),
            bytes_in: read(&counters.bytes_in),
            bytes_out: read(&counters.bytes_out),
            queued_bytes: read(&counters.queued_bytes),
            dropped: read(&counters.dropped),
            rejected: read(&counters.rejected),
            error: None,
        });
    }

    all.extend(unlinked_hubs.into_iter().map(|(label, remote)| admin_api::Link {
        id: label.to_owned(),
        name: label.to_owned(),
        role: "hub".to_owned(),
        state: "down".to_owned(),
        address: remote.url,
        error: remote.error,
        ..admin_api::Link::default()
    }));
    all
}
