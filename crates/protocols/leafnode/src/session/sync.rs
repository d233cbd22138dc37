//! Carries the requests of edge synchronization between a site and the service of its hub (ADR 56).
//!
//! They do not pass through the subjects of either server, so no client can read or forge them, and
//! the service gets the identity of the link.
//!
//! A *site* is an edge server, and its *uplink* is the link that it has dialed to its hub.

use std::time::{Duration, Instant};

use broker_api::{
    Message, Outbox, Reply, Request, RequestId, SYNC_EXCHANGE, SYNC_REQUEST, SYNC_RESPONSE,
    SYNC_SERVICE, ServiceCall, ServiceRequest, SessionRequest, Subscribe,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, Exchange, Record};
use model::subject::Subject;
use nats_codec::Publish;

use super::LeafLinkSession;
use super::outbound::WhenFull;

/// The subjects of a request and of its response. The id of the request follows.
const REQUEST_PREFIX: &str = "$SYNC.REQUEST.";
const RESPONSE_PREFIX: &str = "$SYNC.RESPONSE.";
/// The call to the service has this id plus that of the request.
pub(super) const FIRST_SYNC_CALL: u64 = 1 << 62;
/// Maximum number of requests that a site has in flight.
const CALLS_MAX: u8 = 64;
/// The number of the subscription to the site's requests. The peer's subscriptions are below it.
const SUBSCRIPTION: u32 = u32::MAX;

/// Returns the id in a subject with this prefix.
fn id_after(prefix: &str, subject: &[u8]) -> Option<u64> {
    let id = std::str::from_utf8(subject.strip_prefix(prefix.as_bytes())?).ok()?;
    id.parse().ok().filter(|id| *id < FIRST_SYNC_CALL)
}

fn frame(subject: String, payload: Bytes) -> Publish {
    Publish { subject: subject.into(), reply: None, headers: None, payload }
}

impl LeafLinkSession {
    /// Returns `true` if this is the link of a site to its hub, on the site.
    pub(super) fn is_uplink(&self) -> bool {
        self.dialed.as_ref().is_some_and(|dialed| dialed.options.label == SYNC_SERVICE)
    }

    /// Subscribes to the requests of the site, if this is its link.
    pub(super) fn open_sync(&self, out: &mut Outbox) {
        if self.is_uplink()
            && let Ok(filter) = Filter::nats(format!("{SYNC_REQUEST}.*").as_bytes())
        {
            let subscribe = Subscribe::live(SUBSCRIPTION, Exchange::named(SYNC_EXCHANGE), filter);
            out.send_oneway(SessionRequest::Subscribe(subscribe));
        }
    }

    /// Sends a request of the site. Returns `false` for any other message.
    pub(super) fn send_sync_request(&mut self, message: &Message) -> bool {
        let Address::Subject(exchange, subject) = &message.address else { return false };
        let is_request = exchange.name() == Some(SYNC_EXCHANGE);
        if is_request && let Some(id) = subject.tokens().nth(1) {
            let name = format!("{REQUEST_PREFIX}{}", String::from_utf8_lossy(id));
            self.send(&frame(name, message.record.payload()), &[], WhenFull::Enqueue);
        }
        is_request
    }

    /// Handles a request on the hub, or a response on the site. Returns `false` for any other
    /// message.
    pub(super) fn on_sync_message(&mut self, message: &Publish, out: &mut Outbox) -> bool {
        let record = || Record { value: Some(message.payload.clone()), ..Record::default() };

        let is_hub = self.dialed.is_none();
        if is_hub && let Some(id) = id_after(REQUEST_PREFIX, &message.subject) {
            if self.sync_calls == CALLS_MAX {
                self.reject(format_args!("a sync request: too many are in flight"));
                return true;
            }
            self.sync_calls += 1;
            out.send_request(RequestId(FIRST_SYNC_CALL + id), self.sync_call(record()));
            return true;
        }

        // On the site, the response reaches the sync service through that service's own exchange.
        if let Some(id) = id_after(RESPONSE_PREFIX, &message.subject)
            && self.is_uplink()
            && let Ok(subject) = Subject::from_tokens([SYNC_RESPONSE, &id.to_string()])
        {
            let to = Address::Subject(Exchange::named(SYNC_EXCHANGE), subject);
            out.send_oneway(Request::Publish(broker_api::Publish::new(to, record())));
            return true;
        }
        false
    }

    /// Returns a call of the hub's service, whose `operation` identifies this link.
    fn sync_call(&self, record: Record) -> ServiceRequest {
        let operation = format!("{} {}", self.peer.remote, self.peer.local).into();
        let call = ServiceCall { service: SYNC_SERVICE.into(), operation, record };
        ServiceRequest::Call(Box::new(call))
    }

    /// Tells the service of a site's ping with an empty call, at most once per second.
    pub(super) fn report_ping(&mut self, now: Instant, out: &mut Outbox) {
        if self.sync_calls > 0 && now >= self.report_ping_at {
            self.report_ping_at = now + Duration::from_secs(1);
            out.send_oneway(self.sync_call(Record::default()));
        }
    }

    /// Sends the response of the service to the site.
    pub(super) fn on_sync_reply(&mut self, RequestId(id): RequestId, reply: &Reply) {
        self.sync_calls = self.sync_calls.saturating_sub(1);
        let payload =
            if let Reply::Service(record) = reply { record.payload() } else { Bytes::new() };
        let subject = format!("{RESPONSE_PREFIX}{}", id - FIRST_SYNC_CALL);
        self.send(&frame(subject, payload), &[], WhenFull::Drop);
    }
}
