//! The part of a cluster that answers a route (ADR 89).

/// Every route declares one of these. It has no effect on a single node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AnsweredBy {
    /// The node that receives the request, even if it has no kernel.
    Node,
    /// Shard 0, which has the users, the tenants and the list of all connections.
    Meta,
    /// The home of the selected tenant.
    Home,
    /// The home of the default tenant, which has the leaf links.
    DefaultHome,
    /// The home, for which the id in the query parameter `connection` is translated.
    HomeWithConnectionId,
    /// The home, for which an id in the query parameter `client` of a trace is translated.
    HomeWithClientId,
    /// The home if the query asks for messages with `tail`, and otherwise shard 0.
    HomeForTail,
    /// The home if the query asks for subscriptions with `subs`, and otherwise shard 0.
    #[cfg(feature = "standard")]
    HomeForSubscriptions,
    /// The shard that is named in the connection id at the end of the path.
    ShardOfConnection,
}
