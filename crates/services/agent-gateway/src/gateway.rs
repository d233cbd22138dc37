//! The entry points of the gateway, and the limits that all its requests share.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt as _;
use serde_json::Value;
use service::{MemoryCharge, OutOfMemory};

use crate::session::{AdminView, ResponseCharge, Session};
use crate::stats::{Counted, Stats};
use crate::{a2a_endpoint, mcp_endpoint};

/// The memory of a request without its body and its response, in bytes.
const REQUEST_OVERHEAD: usize = 64 << 10;

/// The MCP and A2A endpoints of a server.
#[derive(Debug)]
pub struct Gateway {
    version: &'static str,
    /// Each request in progress has a reference.
    active: Arc<()>,
    stats: Arc<Stats>,
}

/// The resources of a request, which it holds until its response has been sent.
struct Admission {
    _active: Arc<()>,
    _request: MemoryCharge,
    response: ResponseCharge,
    admin: Arc<dyn AdminView>,
}

impl Admission {
    /// Ties the resources to a response. A streaming one ends when its caller loses access.
    fn attach(self, response: Response) -> Response {
        if response.body().is_end_stream() {
            return response;
        }
        let is_streaming = response.body().size_hint().exact().is_none();
        let revoked = async move {
            let held = self;
            if is_streaming { held.admin.revoked().await } else { std::future::pending().await }
        };
        response.map(|body| Body::from_stream(body.into_data_stream().take_until(revoked)))
    }
}

impl Gateway {
    /// Creates a gateway that reports this server version. It starts no task.
    pub fn new(version: &'static str) -> Self {
        Self { version, active: Arc::default(), stats: Arc::default() }
    }

    /// Returns the counters.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the number of requests in progress.
    pub fn active_requests(&self) -> usize {
        Arc::strong_count(&self.active) - 1
    }

    fn admit(&self, session: &Session, body: &Bytes) -> Result<Admission, OutOfMemory> {
        // The server has charged the copies of the body to the user. This charge is for the quota.
        let mut memory = MemoryCharge::new(session.caller.memory.clone());
        let charged = memory.try_add(REQUEST_OVERHEAD + model::json_memory::parsed_bytes(body));
        charged.inspect_err(|_| self.stats.count_rejected())?;
        let (response, admin) = (ResponseCharge::new(&session.caller), session.admin.clone());
        Ok(Admission { _active: self.active.clone(), _request: memory, response, admin })
    }

    /// Serves a POST request of MCP's streamable HTTP transport. The server has checked its origin.
    ///
    /// # Errors
    ///
    /// Returns [`OutOfMemory`] if the tenant has no memory. Protocol errors are responses.
    pub async fn mcp(
        &self,
        session: Session,
        head: Parts,
        body: Bytes,
    ) -> Result<Response, OutOfMemory> {
        let admission = self.admit(&session, &body)?;
        let handler = mcp_endpoint::Handler::new(
            session,
            admission.response.clone(),
            self.stats.clone(),
            self.version,
        );
        Ok(admission.attach(handler.serve(Request::from_parts(head, body.into())).await))
    }

    /// Serves a JSON-RPC request of A2A for an agent.
    ///
    /// # Errors
    ///
    /// Returns [`OutOfMemory`] if the tenant has no memory. Protocol errors are responses.
    pub async fn a2a(
        &self,
        session: Session,
        agent: String,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<Response, OutOfMemory> {
        let admission = self.admit(&session, &body)?;
        let endpoint = a2a_endpoint::Endpoint { session, agent, stats: self.stats.clone() };
        Ok(admission.attach(endpoint.serve(headers, &body).await))
    }

    /// Returns the A2A card of an agent whose endpoint is at `url`.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist or the caller cannot describe it.
    pub async fn agent_card(
        &self,
        session: &Session,
        agent: &str,
        url: &str,
    ) -> mq9::Result<Value> {
        let card = session.tenant.agents.agent_card(&session.caller, agent).await;
        self.stats.count(Counted::AgentCard, card.is_ok());
        Ok(a2a_endpoint::published_card(card?, url))
    }
}
