//! `/leafz`: the leaf node links.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::Json;
use driver::read_clocks;
use leafnode::LeafLink;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{LISTED_MAX, timestamp};
use crate::api::extract::PlainQuery;
use crate::api::{ApiContext, ApiResult};

/// The query of `/leafz`. The parameters of nats-server are rejected.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LeafzQuery {}

pub(super) async fn show(cx: ApiContext, _: PlainQuery<LeafzQuery>) -> ApiResult<Json<Value>> {
    let services = cx.require_describe("connections")?;
    let mut all = services.state.leaf_links.all();
    all.retain(|link| cx.includes_tenant(link.tenant.api_name()));
    let listed: Vec<_> = all.iter().take(LISTED_MAX).map(|link| view(link)).collect();
    Ok(Json(json!({
        "server_id": services.cluster_id,
        "now": timestamp(read_clocks().unix_ms),
        "leafnodes": all.len(),
        "leafs": listed,
    })))
}

fn view(link: &LeafLink) -> Value {
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let counters = &link.counters;
    json!({
        "name": link.name,
        "is_spoke": link.remote.is_some(),
        "is_isolated": link.is_isolated,
        "account": node::registry::protocols::account_name(&link.tenant),
        "ip": link.address.ip().to_canonical().to_string(),
        "port": link.address.port(),
        "rtt": format!("{}µs", read(&counters.rtt_micros)),
        "in_msgs": read(&counters.messages_in),
        "out_msgs": read(&counters.messages_out),
        "in_bytes": read(&counters.bytes_in),
        "out_bytes": read(&counters.bytes_out),
        "subscriptions": read(&counters.subscriptions),
        "compression": if link.is_compressed { "s2_fast" } else { "off" },
    })
}
