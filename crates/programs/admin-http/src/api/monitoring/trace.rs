//! The events of a message trace (NATS ADR-41). They describe the route of the message, because they
//! are collected independently of its delivery.

use broker::MessageReceiver;
use broker_api::ConnId;
use driver::{ConnectionSnapshot, read_clocks};
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use node::registry::protocols::{self, account_name};
use serde_json::{Value, json};
use service::Caller;

use super::timestamp;
use crate::Services;
use crate::api::routes::client_infos;

/// Maximum number of receivers in a trace.
const RECEIVERS_MAX: usize = 100;
/// nats-server's numbers for the kinds of connections.
const CLIENT: u8 = 0;
const LEAF: u8 = 4;

/// Returns the events for a message. `context` describes the message and its publisher, and `to` is
/// its address or the reason for which it is not traced.
pub(super) async fn events(
    services: &Services,
    caller: &Caller,
    context: &Value,
    to: Result<(&Exchange, &Subject), &str>,
) -> Vec<Value> {
    let now = timestamp(read_clocks().unix_ms);
    let mut events = vec![json!({
        "type": "in",
        "ts": now,
        "kind": CLIENT,
        "cid": context["cid"],
        "name": context["name"],
        "acc": account_name(&caller.tenant),
        "subj": context["subject"],
    })];
    let (exchange, subject) = match to {
        Ok(to) => to,
        Err(reason) => {
            events[0]["error"] = reason.into();
            return events;
        }
    };

    let broker = services.tenants.broker(&caller.tenant);
    let route = broker.map(|broker| broker.receivers(exchange, subject, RECEIVERS_MAX));
    let route = route.unwrap_or_default();
    if let Some(stream) = route.stream {
        let stream = protocols::monitoring::stream_name(stream);
        events.push(json!({ "type": "js", "ts": now, "stream": stream }));
    }

    let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    let egress = json!({ "type": "eg", "ts": now, "kind": CLIENT, "cid": 0 });
    let mut snapshots = Vec::new();
    for receiver in route.receivers {
        let mut event = egress.clone();
        match receiver {
            MessageReceiver::Subscription { conn, filter, no_local } => {
                describe(services, conn, &mut snapshots, &mut event).await;
                event["sub"] = filter_text(&filter).into();
                if no_local && event["cid"] == context["cid"] {
                    event["error"] = "not delivered, because the client has turned echo off".into();
                }
            }
            MessageReceiver::Group { name, filter, only_member } => {
                if let Some(conn) = only_member {
                    describe(services, conn, &mut snapshots, &mut event).await;
                }
                event["sub"] = filter_text(&filter).into();
                event["queue"] = text(&name).into();
            }
            MessageReceiver::Session(name) => {
                event["name"] = format!("session {}", text(&name)).into()
            }
            MessageReceiver::Queue(name) => event["name"] = format!("queue {}", text(&name)).into(),
        }
        events.push(event);
    }

    if route.has_more {
        let mut event = egress;
        event["error"] = format!("the trace lists only {RECEIVERS_MAX} of the receivers").into();
        events.push(event);
    }
    events
}

/// Adds the id and the name of a connection to an event. `page` keeps the connections of the last
/// query.
async fn describe(
    services: &Services,
    conn: ConnId,
    page: &mut Vec<ConnectionSnapshot>,
    event: &mut Value,
) {
    if !page.iter().any(|snapshot| snapshot.conn == conn) {
        let (snapshots, _) = services.local_clients.list_connections(conn.worker, conn.slot).await;
        *page = snapshots;
    }
    // The connection can have closed since the route was read.
    let Some(snapshot) = page.iter().find(|snapshot| snapshot.conn == conn) else { return };

    if services.protocols.get(usize::from(snapshot.protocol)) == Some(&protocols::MONITORED_LINKS) {
        event["kind"] = LEAF.into();
    }
    if let Some(stats) = &snapshot.stats {
        event["cid"] = stats.id.into();
        event["name"] = stats.name.as_str().into();
    } else if let Some((_, info)) = client_infos(services, std::slice::from_ref(snapshot)).pop() {
        event["name"] = info.client.into();
    }
}

fn filter_text(filter: &Filter) -> String {
    let subject = filter.to_nats().map(|name| String::from_utf8_lossy(&name).into_owned());
    subject.unwrap_or_else(|_| filter.to_string())
}
