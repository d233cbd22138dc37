//! Follows the conditional bindings of a route for one message.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashSet;
use model::record::Record;

use super::exchange_rules::BindingDestination;
use super::headers::RoutingHeaders;
use super::router::Route;
use crate::context::ids::QueueId;

/// Evaluates the conditional bindings of a route. Returns all target queues and the routes of the
/// exchanges reached through matching bindings. Without a `record`, an exchange that selects one
/// binding follows all of them.
#[inline(always)]
pub(crate) fn resolve_header_bindings<'a>(
    route: &'a Route,
    routing_headers: &[(Bytes, Bytes)],
    record: Option<&Record>,
) -> (Cow<'a, [QueueId]>, Vec<Arc<Route>>) {
    if route.conditional.is_empty() {
        return (Cow::Borrowed(&route.queues), Vec::new());
    }
    let (queues, chained_routes) = follow_conditional_bindings(route, routing_headers, record);
    (Cow::Owned(queues), chained_routes)
}

/// Follows the conditional bindings that select this message, from `route` through every exchange
/// that they reach. Returns the distinct target queues, including those of `route` itself, and the
/// routes of the reached exchanges.
///
/// `route.chained` has a prepared route for each exchange that only such bindings lead to.
fn follow_conditional_bindings(
    route: &Route,
    routing_headers: &[(Bytes, Bytes)],
    record: Option<&Record>,
) -> (Vec<QueueId>, Vec<Arc<Route>>) {
    let headers = RoutingHeaders::new(routing_headers);
    let mut queues = route.queues.clone();
    let mut chained_routes = Vec::new();
    let mut reached = HashSet::new();
    let mut unvisited = vec![route];

    while let Some(part) = unvisited.pop() {
        for destination in part.conditional.iter().flat_map(|rule| rule.select(&headers, record)) {
            match destination {
                BindingDestination::Queue(queue) => queues.push(*queue),
                BindingDestination::Exchange(exchange) => {
                    let is_first_visit = reached.insert(exchange);
                    if !is_first_visit {
                        continue;
                    }
                    // An exchange without a chained route is already part of the main route.
                    let Some(next_hop) = route.chained.get(exchange) else { continue };
                    queues.extend(&next_hop.queues);
                    chained_routes.push(next_hop.clone());
                    unvisited.push(next_hop);
                }
            }
        }
    }

    queues.sort_unstable();
    queues.dedup();
    (queues, chained_routes)
}
