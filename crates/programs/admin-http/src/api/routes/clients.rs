//! `/clients` and `/client-problems`: clients by name, whether they are connected or not.

mod reasons;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::{
    ClientDetails, ClientEvent, ClientMessage, ClientProblemFilter, ClientProblemKind,
    ClientSummary, ClientWill, Connection, Session,
};
use broker::{ClientProblem, ClientRecord, TenantBroker};
use broker_api::{ClientTraffic, ConnId, MessageDirection, MessageSummary};
use node::registry::protocols::public_name;
use storage::ReadError;

use super::prelude::*;
use super::{connections, sessions, subscriptions};
use crate::api::subject_scan::run_blocking;
use crate::blocking::spawn_blocking;

/// The area of `admin` grants, which clients share with connections.
const AREA: &str = "connections";
/// Maximum number of connections, and of subscriptions, that are shown for one client.
const SHOWN_MAX: usize = 100;

define_routes!(list, problems, show, remove);

/// Lists the clients that have connected or have tried to, ordered by name. `match` applies to the
/// name and to the user. Clients without an id are listed as `user:USER`.
#[route(get, "/clients", AnsweredBy::Home)]
async fn list(
    cx: ApiContext,
    request: ListQuery<NoFilter>,
) -> ApiResult<Json<Page<ClientSummary>>> {
    cx.require_describe(AREA)?;
    let paginator = Paginator::of(request.page)?;
    let by_name = |name: &str, _: &ClientRecord| Some(name.to_owned());
    run_blocking(cx, move |cx| {
        page(cx.broker(), TenantBroker::scan_client_records, &paginator, &by_name)
    })
    .await
    .map(Json)
}

/// Lists the clients that shared an id, kept reconnecting, were refused, were denied or sent too
/// large a message in the last 24 hours. The latest problem comes first, but the clients that have
/// never been accepted follow all others. `match` applies to the name and to the user. Clients without
/// a fixed id are listed as `user:USER`.
#[route(get, "/client-problems", AnsweredBy::Home)]
async fn problems(
    cx: ApiContext,
    request: ListQuery<ClientProblemFilter>,
) -> ApiResult<Json<Page<ClientSummary>>> {
    cx.require_describe(AREA)?;
    let paginator = Paginator::of(request.page)?;
    let wanted = request.filter.kind;
    let now_ms = driver::read_clocks().unix_ms;

    let latest_first = move |name: &str, record: &ClientRecord| {
        let mut found = record.problems(now_ms);
        found.retain(|(problem, _)| wanted.is_none_or(|kind| kind == kind_of(*problem)));
        let last_ms = found.iter().map(|(_, event)| event.at_ms).max()?;
        // Anybody can be refused under any number of names, which must not bury the known devices.
        let rank = if record.connection_events().next().is_some() { 0 } else { 1 };
        Some(format!("{rank}{:016x}-{name}", i64::MAX.abs_diff(last_ms)))
    };
    let scan = TenantBroker::scan_grouped_client_records;
    run_blocking(cx, move |cx| page(cx.broker(), scan, &paginator, &latest_first)).await.map(Json)
}

/// Returns the text by which a client is ordered, or `None` if the list omits it.
type SortKey = dyn Fn(&str, &ClientRecord) -> Option<String>;

/// Passes the wanted records of the history to a visitor.
type Scan = fn(
    &TenantBroker,
    &dyn Fn(&str, &ClientRecord) -> bool,
    &mut dyn FnMut(&str, ClientRecord),
) -> Result<(), ReadError>;

/// Scans the history for one page. Its cursor is the sort key of its last client.
fn page(
    broker: &TenantBroker,
    scan: Scan,
    paginator: &Paginator,
    sort_key: &SortKey,
) -> ApiResult<Page<ClientSummary>> {
    let mut selected = BTreeMap::new();
    let is_wanted = |name: &str, record: &ClientRecord| {
        let mut users = record.events.iter().map(|event| &event.user);
        paginator.matches(name) || users.any(|user| !user.is_empty() && paginator.matches(user))
    };
    let mut offer = |name: &str, record: ClientRecord| {
        if let Some(key) = sort_key(name, &record).filter(|key| *key > paginator.after) {
            selected.insert(key, (name.to_owned(), record));
        }
        // One client more than the limit shows that another page follows.
        if selected.len() > paginator.limit + 1 {
            selected.pop_last();
        }
    };
    scan(broker, &is_wanted, &mut offer).map_err(unreadable)?;

    let Page { items, next } = paginator.first(selected.into_iter(), |(key, _)| key.clone());
    let names: Vec<_> = items.iter().map(|(_, (name, _))| name.as_str()).collect();
    let clients = items.iter().zip(broker.connections_named(&names));
    let items = clients.map(|((_, (name, record)), open)| summary(name, record, !open.is_empty()));
    Ok(Page { items: items.collect(), next })
}

fn unreadable(error: ReadError) -> HttpError {
    HttpError::new(Code::Unavailable, format!("failed to read the client history: {error}"))
        .hint("check the disk and the object tier")
}

/// What the broker has under one name.
struct FoundClient {
    record: ClientRecord,
    session: Option<Session>,
    conns: Vec<ConnId>,
    /// The client had a connection before or after its record was read.
    was_online: bool,
}

fn find(broker: &TenantBroker, name: &str) -> ApiResult<FoundClient> {
    let conns_before = broker.connections_named(&[name]).concat();
    let record = broker.client_record(name).map_err(unreadable)?;
    let conns = broker.connections_named(&[name]).concat();
    let was_online = !conns_before.is_empty() || !conns.is_empty();

    let session = broker
        .session_named(name.as_bytes())
        .map(|session| sessions::view(broker, &session, broker.lag_counter().session(&session)));
    if record.is_none() && session.is_none() && !was_online {
        return Err(HttpError::not_found("client", name).hint(
            "no connection has given this name here; check the tenant, and the address, port and \
             TLS settings of the device",
        ));
    }
    Ok(FoundClient { record: record.unwrap_or_default(), session, conns, was_online })
}

/// Returns a client with its settings, subscriptions, backlog, last messages and recent events.
#[route(get, "/clients/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<ClientDetails>> {
    // The context stays with the read, so that an abandoned request still counts against its limit.
    let cx = Arc::new(cx);
    let services = cx.require_describe(AREA)?;
    let reader = cx.clone();
    let wanted = name.clone();
    let FoundClient { record, session, conns, was_online } =
        spawn_blocking(move || find(reader.broker(), &wanted)).await??;

    let mut traffic = record.traffic.clone();
    let mut open = Vec::new();
    let shown = conns.iter().copied().take(SHOWN_MAX).collect();
    for (snapshot, connection) in connections::find(services, shown).await {
        if let Some(current) = &snapshot.traffic {
            traffic.add(current);
        }
        let channels =
            connections::channels(services, &snapshot, &connection.tenant.as_str().into());
        open.push(Connection { channels, ..connection });
    }

    let settings = record.settings.clone().unwrap_or_default();
    let (protocol_version, keep_alive_secs) = match (settings.session, settings.negotiated) {
        (Some(options), _) => Some((version_name(options.version), options.keep_alive_secs)),
        (None, Some(options)) => Some((options.version, options.heartbeat_secs)),
        (None, None) => None,
    }
    .unzip();

    Ok(Json(ClientDetails {
        summary: summary(&name, &record, !conns.is_empty()),
        protocol_version,
        keep_alive_secs,
        clean_start: settings.session.map(|options| options.clean_start),
        will: settings.will.map(|will| ClientWill {
            topic: will.topic,
            bytes: will.bytes as u64,
            delay_ms: will.delay_ms,
        }),
        published: traffic.published,
        delivered: traffic.delivered,
        subscriptions: subscriptions::of_client(cx.broker(), session.as_ref(), &open, SHOWN_MAX),
        session,
        connections: open,
        messages: can_see_topics(&cx).then(|| messages(&traffic)),
        events: events(&record, was_online),
    }))
}

/// Deletes the history of a client. Its connections and its session stay, and a later event starts a new
/// history.
#[route(delete, "/clients/{name}", AnsweredBy::Home, description = "The history was deleted.")]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    cx.audit(broker::AuditKind::Change, format!("delete the history of client {name:?}"));
    run_blocking(cx, move |cx| match cx.broker().delete_client_record(&name) {
        Ok(true) => Ok(StatusCode::NO_CONTENT),
        Ok(false) => Err(HttpError::not_found("client", &name)),
        Err(error) => {
            let text = format!("failed to delete the history of client {name:?}: {error}");
            Err(HttpError::new(Code::Unavailable, text).hint("check the disk, and try again"))
        }
    })
    .await
}

/// A topic can be a secret, such as an inbox, and otherwise only a trace reveals it. The users of a
/// tenant cannot trace, so there the topics are for those who administer its users.
fn can_see_topics(cx: &ApiContext) -> bool {
    cx.can_describe("trace") || (cx.confined_to().is_some() && cx.can_alter("users"))
}

/// Returns the version that belongs to the protocol level of a session.
fn version_name(level: u8) -> String {
    match level {
        3 => "3.1".to_owned(),
        4 => "3.1.1".to_owned(),
        level => format!("{level}.0"),
    }
}

fn summary(name: &str, record: &ClientRecord, online: bool) -> ClientSummary {
    let found = record.problems(driver::read_clocks().unix_ms).into_iter();
    let found = found.map(|(problem, event)| admin_api::ClientProblem {
        kind: kind_of(problem),
        cause: reasons::explain(event),
    });
    let last_login = record.connection_events().next_back().or(record.events.last());
    ClientSummary {
        name: name.to_owned(),
        online,
        protocol: record.settings.as_ref().map(|last| public_name(&last.protocol).to_owned()),
        user: last_login.map(|event| event.user.clone()).unwrap_or_default(),
        last_event_ms: record.events.last().map(|event| event.at_ms),
        problems: found.collect(),
    }
}

fn kind_of(problem: ClientProblem) -> ClientProblemKind {
    match problem {
        ClientProblem::SharedId => ClientProblemKind::SharedId,
        ClientProblem::Reconnecting => ClientProblemKind::Reconnecting,
        ClientProblem::Refused => ClientProblemKind::Refused,
        ClientProblem::Denied => ClientProblemKind::Denied,
        ClientProblem::TooLarge => ClientProblemKind::TooLarge,
        ClientProblem::Rejected => ClientProblemKind::Rejected,
    }
}

/// Explains the events, newest first.
fn events(record: &ClientRecord, is_online: bool) -> Vec<ClientEvent> {
    let mut explained = Vec::new();
    // The time of a loss is unknown, so it is listed as late as possible: before the next connect.
    let mut loss = None;
    for event in &record.events {
        if matches!(event.kind, broker::HistoryEventKind::Connected(_)) {
            explained.extend(loss.take());
        }
        explained.push(reasons::explain(event));
        if record.has_unrecorded_end(event, is_online) {
            loss = Some(reasons::explain_loss(event));
        }
    }
    explained.into_iter().chain(loss).rev().collect()
}

fn messages(traffic: &ClientTraffic) -> Vec<ClientMessage> {
    let view = |message: MessageSummary<'_>| ClientMessage {
        time_ms: i64::from(message.at_secs) * 1000,
        direction: match message.direction {
            MessageDirection::Published => "published".to_owned(),
            MessageDirection::Delivered => "delivered".to_owned(),
        },
        topic: String::from_utf8_lossy(message.topic).into_owned(),
        bytes: message.bytes.into(),
    };
    let mut messages: Vec<_> = traffic.messages().map(view).collect();
    // Several connections can have been open at the same time.
    messages.sort_by_key(|message| Reverse(message.time_ms));
    messages
}
