//! Client tracing for troubleshooting (`robust-ctl trace`). Each request, error and delivery of a
//! client or of a set of subjects becomes one line of text for the local client that started the
//! trace.
//!
//! Without an active trace, the cost is one flag check per batch of requests. Traces never contain
//! payloads or credentials. They also omit HTTP requests and the subjects of Kafka records, whose
//! batches are not parsed.

pub(crate) mod format;

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker_api::{
    AccessRequest, ConnId, Credentials, Request, SessionRequest, ShardId, ShardRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

/// Selects the events of a trace: by client, by subject filter, or by both.
#[derive(Debug)]
pub struct TraceFilter {
    client: Option<TracedClient>,
    filter: Option<Filter>,
}

#[derive(Debug)]
struct TracedClient {
    /// The client id or user name.
    name: Bytes,
    /// The connections identified as belonging to this client.
    conns: Mutex<HashSet<ConnId>>,
}

/// One event of a client trace.
#[derive(Debug)]
pub struct TraceEvent {
    /// The time in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The connection.
    pub conn: ConnId,
    /// A human-readable description.
    pub description: String,
}

impl TracedClient {
    fn conns(&self) -> MutexGuard<'_, HashSet<ConnId>> {
        self.conns.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TraceFilter {
    /// Creates a filter. An event must match every criterion that is given.
    pub fn new(client: Option<&str>, filter: Option<Filter>) -> Self {
        let client = client.map(|name| TracedClient {
            name: Bytes::copy_from_slice(name.as_bytes()),
            conns: Mutex::default(),
        });
        Self { client, filter }
    }

    /// Adds an existing connection of the client. New connections are recognized when they
    /// authenticate.
    pub fn add(&self, conn: ConnId) {
        if let Some(client) = &self.client {
            client.conns().insert(conn);
        }
    }

    /// Adds the connection if the request identifies it as the traced client.
    pub(crate) fn identify(&self, conn: ConnId, request: &Request) {
        let Some(client) = &self.client else { return };

        let is_name = |name: &Bytes| *name == client.name;
        let is_client = if let Request::Access(AccessRequest::Authenticate(auth)) = request {
            is_name(&auth.client)
                || matches!(&auth.credentials, Credentials::Password { user, .. } if is_name(user))
        } else if let Request::Shard(request) = request
            && let ShardRequest::Adopt(login) = &**request
        {
            let user = login.identity.as_ref().map(|identity| identity.user.as_bytes());
            is_name(&login.client) || user == Some(&client.name[..])
        } else if let Request::Session(SessionRequest::Attach(attach)) = request {
            is_name(&attach.name)
        } else {
            false
        };
        if is_client {
            client.conns().insert(conn);
        }
    }

    /// Forgets a closed connection. Returns `true` if it belonged to the traced client.
    pub(crate) fn remove(&self, conn: ConnId) -> bool {
        self.client.as_ref().is_some_and(|client| client.conns().remove(&conn))
    }

    /// Returns `true` if an event on this connection, with this subject if it has one, belongs in
    /// the trace.
    pub(crate) fn matches(&self, conn: ConnId, subject: Option<&Subject>) -> bool {
        let of_client = self.client.as_ref().is_none_or(|client| client.conns().contains(&conn));
        let matches = |filter: &Filter| subject.is_some_and(|subject| filter.matches(subject));
        of_client && self.filter.as_ref().is_none_or(matches)
    }
}

/// The local client that receives the events of a trace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TraceReceiver {
    /// The shard whose brokers the client uses.
    pub(crate) shard: ShardId,
    pub(crate) conn: ConnId,
}

/// The active traces.
pub(crate) type ClientTraces = Arc<[(TraceReceiver, Arc<TraceFilter>)]>;

#[cfg(test)]
mod tests {
    use broker_api::{Authenticate, Secret};

    use super::*;

    #[test]
    fn trace_matches_client_id_or_user_name() {
        let conn = |slot| ConnId { worker: 0, slot, generation: 1 };
        let trace = TraceFilter::new(Some("ada"), None);
        let login = |user: &'static str, client: &'static str| {
            let credentials =
                Credentials::Password { user: user.into(), password: Secret("x".into()) };
            Request::Access(AccessRequest::Authenticate(Authenticate::new(
                credentials,
                client.into(),
            )))
        };
        trace.add(conn(1));
        trace.identify(conn(2), &login("ada", "x"));
        trace.identify(conn(3), &login("bob", "ada"));
        trace.identify(conn(4), &login("bob", "x"));
        let wanted: Vec<_> = (1..5).filter(|slot| trace.matches(conn(*slot), None)).collect();
        assert_eq!(wanted, [1, 2, 3]);
        assert!(trace.remove(conn(2)) && !trace.remove(conn(2)) && !trace.matches(conn(2), None));
    }
}
