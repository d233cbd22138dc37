//! `/subscriptions`: those of connections first, then the durable ones of sessions.

use admin_api::{Subscription, SubscriptionFilter};
use broker::{Broker, SubscriptionStatus};
use broker_api::{ConnId, ShardId};
use model::filter::Filter;
use model::record::Exchange;

use super::connections::{self, ConnectionScan, client_infos, id_of, id_on, read_id, read_id_on};
use super::prelude::*;
use super::sessions::ids_scanned;
use crate::Services;
use crate::api::encoding::{Spelling, text};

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
    fn is_new(&self, subscriber: Subscriber) -> bool {
        self.after.is_none_or(|(last, _)| last != subscriber)
    }

    /// Adds the subscriptions of one subscriber in order. Returns `true` once the page is full.
    fn add(
        &mut self,
        subscriber: Subscriber,
        client: Client<'_>,
        mut found: Vec<SubscriptionStatus>,
    ) -> bool {
        let after = self
            .after
            .filter(|(last_subscriber, _)| *last_subscriber == subscriber)
            .map(|(_, number)| number);
        // A leading wildcard also subscribes on the private exchange of the client's protocol.
        found.dedup_by(|second, first| {
            first.exchange.is_none() && second.exchange.is_some() && first.filter == second.filter
        });
        for one in found {
            let parsed = Filter::mqtt(&one.filter.clone().into());
            let filter = parsed.map_or(one.filter, |filter| client.spelling.filter(&filter));
            let exchange = one.exchange.as_deref().map_or(Exchange::SHARED, Exchange::named);
            if after.is_some_and(|after| one.number <= after) || !self.paginator.matches(&filter) {
                continue;
            }
            let (connection, session) = match subscriber {
                Subscriber::Connection(conn) => (Some(id_on(self.shard, conn)), None),
                Subscriber::Session(session) => (None, Some(session)),
            };
            self.items.push(Subscription {
                id: format!("{}/{}", subscriber.key(), one.number),
                client: client.name.to_owned(),
                connection,
                session,
                filter,
                exchange: broker::exchange_name(&exchange).map(str::to_owned),
                group: one.group.map(|group| String::from_utf8_lossy(&group).into_owned()),
            });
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
    let next = match (request.filter.connection, request.filter.session) {
        (None, None) => collect_all(services, cx.broker(), &mut page).await,
        (Some(id), None) => {
            let (conn_shard, conn) =
                read_id_on(&id).ok_or_else(|| HttpError::not_found("connection", &id))?;
            if conn_shard == shard {
                let open = connections::find(services, [conn].into()).await.pop();
                let (name, protocol) =
                    open.map(|(_, it)| (it.client, it.protocol)).unwrap_or_default();
                let client = Client::new(&name, &protocol);
                page.add(
                    Subscriber::Connection(conn),
                    client,
                    cx.broker().live_subscriptions(conn),
                );
            }
            None
        }
        (None, Some(id)) => {
            let (sessions, _) = cx.broker().sessions(id.saturating_sub(1));
            let client = sessions.first().map(|session| text(&session.name)).unwrap_or_default();
            page.add(
                Subscriber::Session(id),
                Client::of_session(&client),
                cx.broker().durable_subscriptions(id),
            );
            None
        }
        (Some(_), Some(_)) => {
            return Err(HttpError::invalid("specify at most one of connection and session"));
        }
    };
    let items = page.items;
    if items.len() > paginator.limit {
        return Ok(Json(
            paginator.first(items.into_iter(), |subscription| subscription.id.clone()),
        ));
    }
    Ok(Json(Page { items, next: next.map(|last| format!("{}/{}", last.key(), u32::MAX)) }))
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
    let none = || HttpError::not_found("subscription", &id);
    let (subscriber, number) = Subscriber::read(&id).ok_or_else(none)?;
    let Subscriber::Session(session) = subscriber else {
        return Err(HttpError::invalid(
            "subscription is not durable and cannot be deleted; close its connection instead",
        ));
    };
    let all = cx.broker().durable_subscriptions(session);
    let filter = all.into_iter().find(|one| one.number == number).ok_or_else(none)?.filter;
    cx.audit(broker::AuditKind::Change, format!("delete subscription {id} to {filter}"));
    let has_ended = cx.client().end_subscription(session, number);
    if has_ended { Ok(StatusCode::NO_CONTENT) } else { Err(none()) }
}

/// Scans connections and sessions until the page is full. Returns the last scanned subscriber if
/// the budget ends first.
async fn collect_all(
    services: &Services,
    broker: &Broker,
    page: &mut PageBuilder<'_>,
) -> Option<Subscriber> {
    let mut budget = page.paginator.budget();
    let mut session = 0;
    let mut scan = match page.after {
        None => Some(ConnectionScan::from(services, 0, 0)),
        Some((Subscriber::Connection(conn), _)) => {
            Some(ConnectionScan::from(services, conn.worker, conn.slot))
        }
        Some((Subscriber::Session(id), _)) => {
            session = id.saturating_sub(1);
            None
        }
    };
    while let Some(scan) = &mut scan
        && let Some(seen) = scan.next().await
    {
        for (one, (_, info)) in seen.iter().zip(client_infos(services, &seen)) {
            let subscriber = Subscriber::Connection(one.conn);
            let found = broker.live_subscriptions(one.conn);
            let is_spent = budget.spend(1 + found.len());
            let protocol = services.protocols.get(usize::from(one.protocol)).copied();
            let client = Client::new(&info.client, protocol.unwrap_or_default());
            if page.add(subscriber, client, found) || (is_spent && page.is_new(subscriber)) {
                return Some(subscriber);
            }
        }
    }
    loop {
        let (found, next) = broker.sessions(session);
        for one in found.into_iter().filter(|one| one.subscriptions > 0) {
            let subscriber = Subscriber::Session(one.id);
            let is_spent = budget.spend(one.subscriptions);
            let found = broker.durable_subscriptions(one.id);
            if page.add(subscriber, Client::of_session(&text(&one.name)), found)
                || (is_spent && page.is_new(subscriber))
            {
                return Some(subscriber);
            }
        }
        let next = next?;
        if budget.spend(ids_scanned(session, next)) {
            return Some(Subscriber::Session(next));
        }
        session = next;
        tokio::task::yield_now().await;
    }
}
