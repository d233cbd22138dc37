//! Applies the rates of users and tenants to the messages that they publish over HTTP.
//!
//! The response to a publish is delayed instead of the request, so concurrent ones keep their order.

use std::time::{Duration, Instant};

use broker_api::{Limit, Request, RequestError, WriteRequest};

use super::{LocalClient, LocalClients};
use crate::limits::rate_buckets::{Rate, SharedRates, as_f64};
use crate::telemetry::metrics::published_count;

/// The longest delay of a response. A request that finds a longer debt is rejected.
const DELAY_MAX: Duration = Duration::from_secs(5);

const LIMIT: Limit = Limit::PublishRateOverHttp;

impl LocalClients {
    /// Returns the token buckets of this node.
    pub fn rates(&self) -> &SharedRates {
        &self.worker_queues.rates
    }
}

impl LocalClient {
    /// Charges the messages of a request, and returns the time until which its caller must wait.
    pub(super) fn charge_rates(&self, request: &Request) -> Result<Option<Instant>, RequestError> {
        let messages = published_count(request);
        if messages == 0 {
            return Ok(None);
        }
        self.charge(messages, published_bytes(request))
    }

    /// Charges a message that the caller passes to a service, and waits until the rates are met.
    ///
    /// # Errors
    ///
    /// Fails if the user or the tenant is far beyond its rate.
    pub async fn admit_message(&self, bytes: usize) -> Result<(), RequestError> {
        if let Some(at) = self.charge(1, bytes)? {
            tokio::time::sleep_until(at.into()).await;
        }
        Ok(())
    }

    /// Charges messages to the client's rates, and returns the time until which it must wait, if
    /// any.
    fn charge(&self, messages: usize, bytes: usize) -> Result<Option<Instant>, RequestError> {
        let mut state = self.clients.lock();
        // The server's own clients have no address and no rates.
        if state.sink.find(self.conn).is_none_or(|client| client.peer.remote.is_none()) {
            return Ok(None);
        }

        let now = Instant::now();
        let (dispatcher, _) = state.dispatcher_and_sink();
        let buckets = self.clients.rates().buckets(&dispatcher.rate_limits(self.conn), now);
        if buckets.inbound_debt(now) > DELAY_MAX {
            model::reached_limits::report(LIMIT.name());
            return Err(RequestError::Limit(LIMIT));
        }

        buckets.take(now, Rate::MessagesIn, as_f64(messages as u64));
        buckets.take(now, Rate::BytesIn, as_f64(bytes as u64));
        let wait = buckets.inbound_debt(now).min(DELAY_MAX);
        Ok((!wait.is_zero()).then(|| now + wait))
    }
}

fn published_bytes(request: &Request) -> usize {
    if let Request::Publish(publish) = request {
        publish.record.size()
    } else if let Request::Write(WriteRequest::Records(write)) = request {
        write.records.iter().map(|new| new.record.size()).sum()
    } else if let Request::Write(WriteRequest::PublishAtomic(atomic)) = request {
        atomic.publishes.iter().map(|publish| publish.record.size()).sum()
    } else {
        0
    }
}
