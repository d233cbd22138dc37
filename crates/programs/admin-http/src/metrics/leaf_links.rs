//! The metrics of leaf node links. Their traffic is in the metrics of each protocol.

use std::fmt;
use std::sync::atomic::Ordering;

use super::encoder::MetricsEncoder;
use leafnode::LeafLinks;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, links: &LeafLinks) -> fmt::Result {
    let all_links = links.all();
    let links_up = || all_links.iter().filter(|link| link.is_up());
    // Only a link to a hub has a `remote`, which names its configuration section.
    let leaves = links_up().filter(|link| link.remote.is_none()).count() as u64;
    out.gauge("link_leaf_nodes", "Leaf nodes that are connected to this server.", leaves)?;

    let help = "1 if the link to the hub of a configuration section is up.";
    let mut family = out.gauges("link_hub_up", help)?;
    for label in links.remotes().into_keys() {
        family.sample(&[("name", label)], links_up().any(|link| link.remote == Some(label)))?;
    }

    let queued = all_links.iter().map(|link| link.counters.queued_bytes.load(Ordering::Relaxed));
    out.gauge("link_queued_bytes", "Bytes in the send queues of links.", queued.sum::<u64>())?;

    let totals = &links.totals;
    let help = "Links that were closed because they formed a loop.";
    out.counter("link_loops_total", help, &totals.loops)?;
    let help = "Links that a new connection has replaced.";
    out.counter("link_replaced_total", help, &totals.replaced)?;
    let help = "Messages of links that were too large, malformed or found the send queue full.";
    out.counter("link_dropped_messages_total", help, &totals.dropped)?;
    let help = "Messages and subscriptions from links that were not permitted or over a limit.";
    out.counter("link_rejected_total", help, &totals.rejected)
}
