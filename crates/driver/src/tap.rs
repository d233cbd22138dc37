//! What a client does, or what happens at some subjects, for whoever looks for a fault: requests,
//! refusals and deliveries, a line for each, told to the caller that asked ([`Caller::tap`]).
//!
//! Nothing is looked at while nobody asks: one look at a flag for each batch of requests. Absent:
//! payloads and credentials; subjects of Kafka's records, whose batches pass as they are; what is asked
//! over HTTP.
//!
//! [`Caller::tap`]: super::Caller::tap

mod words;

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use protocol::{ConnId, Credentials, Request, RequestId};

use super::connection::{Inbox, InboxEvent};
use super::feed::CloseReason;
use super::mailbox::{MESSAGE_OVERHEAD, WorkerMessage};
use super::requests::BrokerApi;
use super::worker::Worker;

/// What is wanted: all of a client, all at the subjects of a filter, or what a client does there.
#[derive(Debug)]
pub struct TraceFilter {
    client: Option<TracedClient>,
    filter: Option<Filter>,
}

#[derive(Debug)]
struct TracedClient {
    /// What it calls itself, or its user's name.
    name: Bytes,
    /// Its connections.
    conns: Mutex<HashSet<ConnId>>,
}

/// Something that happened.
#[derive(Debug)]
pub struct TraceEvent {
    /// When, in milliseconds since 1970 (UTC).
    pub time_ms: i64,
    /// On which connection.
    pub conn: ConnId,
    /// What, in words.
    pub description: String,
}

impl TraceEvent {
    /// Bytes that it takes where it waits, about.
    pub(super) fn size(&self) -> usize {
        MESSAGE_OVERHEAD + self.description.len()
    }
}

impl TracedClient {
    fn conns(&self) -> MutexGuard<'_, HashSet<ConnId>> {
        self.conns.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TraceFilter {
    /// All of these that are said.
    pub fn new(client: Option<&str>, filter: Option<Filter>) -> Self {
        let client = client.map(|name| TracedClient {
            name: Bytes::copy_from_slice(name.as_bytes()),
            conns: Mutex::default(),
        });
        Self { client, filter }
    }

    /// A connection of the client that stood before. Later ones are known by their logins.
    pub fn add(&self, conn: ConnId) {
        if let Some(client) = &self.client {
            client.conns().insert(conn);
        }
    }

    /// Notices who a connection says it is.
    fn identify(&self, conn: ConnId, request: &Request) {
        let Some(client) = &self.client else { return };
        let is = |name: &Bytes| *name == client.name;
        let is_client = if let Request::Authenticate(auth) = request {
            is(&auth.client)
                || matches!(&auth.credentials, Credentials::Password { user, .. } if is(user))
        } else {
            matches!(request, Request::AttachSession(claim) if is(&claim.name))
        };
        if is_client {
            client.conns().insert(conn);
        }
    }

    fn remove(&self, conn: ConnId) -> bool {
        self.client.as_ref().is_some_and(|client| client.conns().remove(&conn))
    }

    /// Whether something on this connection, at this subject if it is at one, is wanted.
    fn matches(&self, conn: ConnId, subject: Option<&Subject>) -> bool {
        let of_client = self.client.as_ref().is_none_or(|client| client.conns().contains(&conn));
        let matches = |filter: &Filter| subject.is_some_and(|subject| filter.matches(subject));
        of_client && self.filter.as_ref().is_none_or(matches)
    }
}

impl<R: BrokerApi> Worker<R> {
    pub(super) fn trace_client_requests(
        &mut self,
        slot: u32,
        requests: &[(Option<RequestId>, Request)],
    ) {
        let conn = self.id(slot);
        for (tracer, trace) in self.table.traces().iter() {
            for (_, request) in requests {
                trace.identify(conn, request);
                if trace.matches(conn, words::subject(request)) {
                    self.emit_trace_event(*tracer, conn, words::request(request));
                }
            }
        }
    }

    pub(super) fn trace_client_inbox(&mut self, slot: u32, inbox: &Inbox) {
        let conn = self.id(slot);
        for (tracer, trace) in self.table.traces().iter() {
            for entry in &inbox.events {
                if let InboxEvent::Reply(_, reply) = &entry.event
                    && let Some(description) = words::reply(reply)
                    && trace.matches(conn, None)
                {
                    self.emit_trace_event(*tracer, conn, description);
                }
            }
            for delivery in inbox.messages() {
                if trace.matches(conn, delivery.message.subject()) {
                    self.emit_trace_event(*tracer, conn, words::delivery(delivery));
                }
            }
        }
    }

    pub(super) fn trace_client_close(&mut self, conn: ConnId, reason: &CloseReason) {
        for (tracer, trace) in self.table.traces().iter() {
            if trace.remove(conn) {
                self.emit_trace_event(*tracer, conn, words::close(reason));
            }
        }
    }

    fn emit_trace_event(&mut self, tracer: ConnId, conn: ConnId, description: String) {
        let event = Box::new(TraceEvent { time_ms: self.now.unix_ms, conn, description });
        let bytes = event.size();
        self.table.post(usize::from(tracer.worker), WorkerMessage::Trace(tracer, event), bytes);
    }
}

/// Taps with those who asked for them.
pub(super) type ClientTraces = Arc<[(ConnId, Arc<TraceFilter>)]>;

#[cfg(test)]
mod tests {
    use protocol::{Authenticate, Secret};

    use super::*;

    #[test]
    fn a_client_is_known_by_what_it_calls_itself_or_by_its_user() {
        let conn = |slot| ConnId { worker: 0, slot, generation: 1 };
        let trace = TraceFilter::new(Some("ada"), None);
        let login = |user: &'static str, client: &'static str| {
            let credentials =
                Credentials::Password { user: user.into(), password: Secret("x".into()) };
            Request::Authenticate(Authenticate { credentials, client: client.into() })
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
