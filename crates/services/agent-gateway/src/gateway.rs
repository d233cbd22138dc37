//! The entry points of the gateway, and the limits that all its requests share.

use std::sync::Arc;

use admin_api::RawJson;
use axum::body::{Body, HttpBody as _};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use service::MemoryCharge;

use crate::calls::{ActiveCall, Calls, Rejection};
use crate::large_values::ValueReader;
use crate::session::{AdminView, ResponseCharge, Session};
use crate::stats::{Counted, Stats};
use crate::{a2a_endpoint, mcp_endpoint};

/// The memory of a request without its body and its response, in bytes.
const REQUEST_OVERHEAD: usize = 16 << 10;

/// The MCP and A2A endpoints of a server.
#[derive(Debug)]
pub struct Gateway {
    version: &'static str,
    calls: Arc<Calls>,
    stats: Arc<Stats>,
}

/// The resources of a request, which it holds until its response has been sent.
struct Admission {
    _call: ActiveCall,
    request: MemoryCharge,
    response: ResponseCharge,
    admin: Arc<dyn AdminView>,
    values: ValueReader,
}

impl Admission {
    /// Ties the resources to a response. A streaming one ends when its caller loses access.
    fn attach(self, response: Response) -> Response {
        if response.body().is_end_stream() {
            return response;
        }

        let is_streaming = response.body().size_hint().exact().is_none();
        let values = self.values.clone();
        let revoked = async move {
            // This moves all resources into the future, which the body keeps.
            let admission = self;
            if is_streaming {
                admission.admin.revoked().await
            } else {
                std::future::pending().await
            }
        };
        response.map(|body| {
            let parts = body.into_data_stream().map_ok(move |json: Bytes| values.expand(&json));
            Body::from_stream(parts.try_flatten().take_until(revoked))
        })
    }
}

impl Gateway {
    /// Creates a gateway that reports this server version. It starts no task.
    pub fn new(version: &'static str) -> Self {
        Self { version, calls: Arc::default(), stats: Arc::default() }
    }

    /// Returns the counters.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the number of requests in progress.
    pub fn active_requests(&self) -> usize {
        self.calls.count()
    }

    /// Reserves the resources of a request, or counts its rejection.
    fn admit(&self, session: &Session, body: &Bytes) -> Result<Admission, Rejection> {
        self.reserve(session, body).inspect_err(|_| self.stats.count_rejected())
    }

    fn reserve(&self, session: &Session, body: &Bytes) -> Result<Admission, Rejection> {
        let limit = session.tenant.agents.options().max_calls_per_user;
        let call = self.calls.start(session.caller.user(), limit)?;

        // The server has charged a large body to the user. This charge is for the quota.
        let mut request = MemoryCharge::new(session.caller.memory.clone());
        let bytes = REQUEST_OVERHEAD + model::json_memory::parsed_bytes(body);
        request.try_add(bytes).map_err(Rejection::OutOfMemory)?;

        Ok(Admission {
            _call: call,
            request,
            response: ResponseCharge::new(&session.caller),
            admin: session.admin.clone(),
            values: ValueReader::new(session, body),
        })
    }

    /// Serves a POST request of MCP's streamable HTTP transport. The server has checked its origin.
    /// `tools` has the patterns of the tools that the endpoint offers.
    ///
    /// # Errors
    ///
    /// Returns a [`Rejection`] at a limit. Protocol errors are responses.
    pub async fn mcp(
        &self,
        session: Session,
        tools: Vec<String>,
        head: Parts,
        body: Bytes,
    ) -> Result<Response, Rejection> {
        let admission = self.admit(&session, &body)?;
        let handler = mcp_endpoint::Handler::new(
            session,
            tools,
            admission.response.clone(),
            self.stats.clone(),
            self.version,
        );
        Ok(admission.attach(handler.serve(head, body).await))
    }

    /// Serves a JSON-RPC request of A2A for an agent.
    ///
    /// # Errors
    ///
    /// Returns a [`Rejection`] at a limit. Protocol errors are responses.
    pub async fn a2a(
        &self,
        session: Session,
        agent: &str,
        head: Parts,
        body: Bytes,
    ) -> Result<Response, Rejection> {
        let mut admission = self.admit(&session, &body)?;
        let answer = Box::pin(a2a_endpoint::call(&session, agent, &head.headers, &body)).await;
        self.stats.count(Counted::A2aCall, answer.is_ok());
        // The call needs none of these while it waits for the agent.
        drop((session, head, body));
        admission.request.set(REQUEST_OVERHEAD);
        Ok(admission.attach(answer.respond().await))
    }

    /// Returns the A2A card of an agent whose endpoint is at `url`, for a request with these headers.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist or the caller cannot describe it.
    pub async fn agent_card(
        &self,
        session: &Session,
        agent: &str,
        url: &str,
        headers: &HeaderMap,
    ) -> mq9::Result<RawJson> {
        let agents = &session.tenant.agents;
        let card = agents.agent_card(&session.caller, agent).await;
        self.stats.count(Counted::AgentCard, card.is_ok());
        Ok(a2a_endpoint::published_card(&card?, url, headers, agents.options().notifier.is_some()))
    }
}
