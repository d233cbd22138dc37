//! `/subscriptions`: those of connections first, then the durable ones of sessions.

use admin_api::{Subscription, SubscriptionFilter};
use broker::{SubscriptionStatus, TenantBroker};
use broker_api::{ConnId, ShardId};
use model::filter::Filter;
use model::record::Exchange;

use super::connections::{self, ConnectionScan, client_infos, id_of, id_on, read_id, read_id_on};
use super::prelude::*;
use super::sessions::ids_scanned;
use crate::Services;
use crate::api::encoding::{Spelling, text};
use crate::api::pagination::ScanBudget;

/// The area of `admin` grants.
const AREA: &str = "connections";

define_routes!(list, remove);

/// The owner of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subscriber {
    Connection(ConnId),
    Session(u64),
}

impl Subscriber {
    fn key(self) -> String {
        match self {
            Self::Connection(conn) => id_of(conn),
            Self::Session(session) => format!("s{session}"),
        }
    }

    /// Parses a subscription id into its owner and number.
    fn read(id: &str) -> Option<(Self, u32)> {
        let (subscriber, number) = id.split_once('/')?;
        let subscriber = match subscriber.strip_prefix('s') {
            Some(session) => Self::Session(session.parse().ok()?),
            None => Self::Connection(read_id(subscriber)?),
        };
        Some((subscriber, number.parse().ok()?))
    }
}

/// The client of a subscriber.
#[derive(Clone, Copy)]
struct Client<'a> {
    name: &'a str,
    spelling: Spelling,
}

impl<'a> Client<'a> {
    fn new(name: &'a str, protocol: &str) -> Self {
        Self { name, spelling: Spelling::of_protocol(protocol) }
    }

    /// Converts a filter from the broker's MQTT spelling to that of the client's protocol.
    fn spell_filter(&self, filter: String) -> String {
        match Filter::mqtt(&filter.clone().into()) {
            Ok(parsed) => self.spelling.filter(&parsed),
            Err(_) => filter,
        }
    }

    fn of_session(name: &'a str) -> Self {
        Self { name, spelling: Spelling::Slashed }
    }
}

/// Collects the items of one page.
struct PageBuilder<'a> {
    paginator: &'a Paginator,
    shard: ShardId,
    after: Option<(Subscriber, u32)>,
    items: Vec<Subscription>,
}

impl PageBuilder<'_> {
    /// Returns `false` for the subscriber at which the previous page ended. A page that ended there
    /// again would make no progress.
    fn is_past_cursor(&self, subscriber: Subscriber) -> bool {
        self.after.is_none_or(|(last, _)| last != subscriber)
    }

    /// Returns `true` if the previous page ended within this subscriber, at or after the
    /// subscription with this number.
    fn was_listed(&self, subscriber: Subscriber, number: u32) -> bool {
        self.after.is_some_and(|(last, last_number)| last == subscriber && number <= last_number)
    }

    /// Adds the subscriptions of one subscriber in order. Returns `true` once the page is full.
    fn add(
        &mut self,
        subscriber: Subscriber,
        client: Client<'_>,
        mut subscriptions: Vec<SubscriptionStatus>,
    ) -> bool {
        // A filter with a leading wildcard also subscribes on the private exchange of the client's
        // protocol. Drop that second entry, because the client has subscribed only once.
        subscriptions.dedup_by(|second, first| {
            first.exchange.is_none() && second.exchange.is_some() && first.filter == second.filter
        });

        for status in subscriptions {
            let filter = client.spell_filter(status.filter);
            if self.was_listed(subscriber, status.number) || !self.paginator.matches(&filter) {
                continue;
            }

            let exchange = status.exchange.as_deref().map_or(Exchange::SHARED, Exchange::named);
            let (connection, session) = match subscriber {
                Subscriber::Connection(conn) => (Some(id_on(self.shard, conn)), None),
                Subscriber::Session(session) => (None, Some(session)),
            };
            self.items.push(Subscription {
                id: format!("{}/{}", subscriber.key(), status.number),
                client: client.name.to_owned(),
                connection,
                session,
                filter,
                exchange: broker::exchange_name(&exchange).map(str::to_owned),
                group: status.group.map(|group| String::from_utf8_lossy(&group).into_owned()),
            });
            // One item more than the limit shows that another page follows.
            if self.items.len() > self.paginator.limit {
                return true;
            }
        }
        false
    }
}

/// Lists the subscriptions. `match` applies to the text of the filter.
#[route(get, "/subscriptions", AnsweredBy::HomeWithConnectionId)]
async fn list(
    cx: ApiContext,
    request: ListQuery<SubscriptionFilter>,
) -> ApiResult<Json<Page<Subscription>>> {
    let services = cx.require_describe(AREA)?;
    let paginator = Paginator::of(request.page)?;
    let after = match &*paginator.after {
        "" => None,
        id => Some(Subscriber::read(id).ok_or_else(|| HttpError::not_found("subscription", id))?),
    };

    let shard = services.tenants.shard();
    let mut page = PageBuilder { paginator: &paginator, shard, after, items: Vec::new() };
    // A scan of all subscribers ends early if the page is full or its budget of work is spent.
    let stopped_at = match (request.filter.connection, request.filter.session) {
        (None, None) => collect_all(services, cx.broker(), &mut page).await,
        (Some(id), None) => {
            let (conn_shard, conn) =
                read_id_on(&id).ok_or_else(|| HttpError::not_found("connection", &id))?;
            if conn_shard == shard {
                collect_connection(services, cx.broker(), &mut page, conn).await;
            }
            None
        }
        (None, Some(id)) => {
            collect_session(cx.broker(), &mut page, id);
            None
        }
        (Some(_), Some(_)) => {
            return Err(HttpError::invalid("specify at most one of connection and session"));
        }
    };

    let items = page.items;
    // A surplus item shows that the page is full, so the next one starts after its last item.
    if items.len() > paginator.limit {
        return Ok(Json(
            paginator.first(items.into_iter(), |subscription| subscription.id.clone()),
        ));
    }
    // This cursor lies after all subscriptions of the last scanned subscriber.
    Ok(Json(Page { items, next: stopped_at.map(|last| format!("{}/{}", last.key(), u32::MAX)) }))
}

/// Deletes a durable subscription and its pending messages. Other subscriptions end only with their
/// connection.
#[route(
    delete,
    "/subscriptions/{id}",
    AnsweredBy::Home,
    id = "The subscription's id, its `/` written as `%2F`."
)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let not_found = || HttpError::not_found("subscription", &id);
    let (subscriber, number) = Subscriber::read(&id).ok_or_else(not_found)?;
    let Subscriber::Session(session) = subscriber else {
        return Err(HttpError::invalid(
            "subscription is not durable and cannot be deleted; close its connection instead",
        ));
    };
    let all = cx.broker().durable_subscriptions(session);
    let filter =
        all.into_iter().find(|status| status.number == number).ok_or_else(not_found)?.filter;
    cx.audit(broker::AuditKind::Change, format!("delete subscription {id} to {filter}"));
    let has_ended = cx.client().end_subscription(session, number);
    if has_ended { Ok(StatusCode::NO_CONTENT) } else { Err(not_found()) }
}

/// Returns the first subscriptions of a client's session, and of its connections to this kernel.
pub(super) fn of_client(
    broker: &TenantBroker,
    session: Option<&admin_api::Session>,
    open: &[admin_api::Connection],
    limit: usize,
) -> Vec<Subscription> {
    let paginator = Paginator::first_page(limit);
    let mut page =
        PageBuilder { paginator: &paginator, shard: broker.home(), after: None, items: Vec::new() };
    if let Some(session) = session {
        collect_session(broker, &mut page, session.id);
    }
    for connection in open {
        let (_, conn) = read_id_on(&connection.id).expect("this kernel has made the id");
        let client = Client::new(&connection.client, &connection.protocol);
        page.add(Subscriber::Connection(conn), client, broker.live_subscriptions(conn));
    }

    page.items.truncate(limit);
    page.items
}

/// Adds the subscriptions of one connection to the page.
async fn collect_connection(
    services: &Services,
    broker: &TenantBroker,
    page: &mut PageBuilder<'_>,
    conn: ConnId,
) {
    let open = connections::find(services, [conn].into()).await.pop();
    let (name, protocol) =
        open.map(|(_, connection)| (connection.client, connection.protocol)).unwrap_or_default();
    let client = Client::new(&name, &protocol);
    page.add(Subscriber::Connection(conn), client, broker.live_subscriptions(conn));
}

/// Adds the subscriptions of one session to the page.
fn collect_session(broker: &TenantBroker, page: &mut PageBuilder<'_>, id: u64) {
    // `sessions` lists those after an id, so start just before the wanted one.
    let (sessions, _) = broker.sessions(id.saturating_sub(1));
    let client = sessions.first().map(|session| text(&session.name)).unwrap_or_default();
    page.add(
        Subscriber::Session(id),
        Client::of_session(&client),
        broker.durable_subscriptions(id),
    );
}

/// Scans the connections and then the sessions. Returns the subscriber at which the page or the
/// budget ends, or `None` if all were scanned.
async fn collect_all(
    services: &Services,
    broker: &TenantBroker,
    page: &mut PageBuilder<'_>,
) -> Option<Subscriber> {
    let mut budget = page.paginator.budget();
    let (worker, slot) = match page.after {
        None => (0, 0),
        Some((Subscriber::Connection(conn), _)) => (conn.worker, conn.slot),
        Some((Subscriber::Session(id), _)) => {
            // Earlier pages have listed all connections. Scan the last session again, because it
            // can have more subscriptions.
            return collect_sessions(broker, page, &mut budget, id.saturating_sub(1)).await;
        }
    };

    let mut scan = ConnectionScan::starting_at(services, worker, slot);
    while let Some(snapshots) = scan.next().await {
        for (snapshot, (_, info)) in snapshots.iter().zip(client_infos(services, &snapshots)) {
            let subscriber = Subscriber::Connection(snapshot.conn);
            let subscriptions = broker.live_subscriptions(snapshot.conn);
            budget.spend(1 + subscriptions.len());
            let is_spent = budget.is_spent();
            let protocol = services.protocols.get(usize::from(snapshot.protocol)).copied();
            let client = Client::new(&info.client, protocol.unwrap_or_default());
            let is_full = page.add(subscriber, client, subscriptions);
            if is_full || (is_spent && page.is_past_cursor(subscriber)) {
                return Some(subscriber);
            }
        }
    }

    collect_sessions(broker, page, &mut budget, 0).await
}

/// Scans the sessions with ids above `after_session`. Returns the session at which the page or the
/// budget ends, or `None` if all were scanned.
async fn collect_sessions(
    broker: &TenantBroker,
    page: &mut PageBuilder<'_>,
    budget: &mut ScanBudget,
    mut after_session: u64,
) -> Option<Subscriber> {
    loop {
        let (sessions, next) = broker.sessions(after_session);
        for session in sessions.into_iter().filter(|session| session.subscriptions > 0) {
            let subscriber = Subscriber::Session(session.id);
            budget.spend(session.subscriptions);
            let is_spent = budget.is_spent();
            let subscriptions = broker.durable_subscriptions(session.id);
            let is_full =
                page.add(subscriber, Client::of_session(&text(&session.name)), subscriptions);
            if is_full || (is_spent && page.is_past_cursor(subscriber)) {
                return Some(subscriber);
            }
        }

        let next = next?;
        budget.spend(ids_scanned(after_session, next));
        if budget.is_spent() {
            return Some(Subscriber::Session(next));
        }
        after_session = next;
        tokio::task::yield_now().await;
    }
}
