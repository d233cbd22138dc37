//! The Model Context Protocol over streamable HTTP, without sessions.
//!
//! ```text
//! builtin     the server's own tools
//! arguments   their arguments, from which the input schemas are generated
//! registered  the tools that clients have registered with mq9
//! ```

mod arguments;
mod builtin;
mod registered;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use rmcp::model::{
    CacheScope, CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock,
    Implementation, ListToolsResult, PaginatedRequestParams, ServerCapabilities, ServerConfig,
};
use rmcp::service::RequestContext;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::streamable_http_server::{StreamableHttpServerConfig, StreamableHttpService};
use rmcp::{ErrorData, RoleServer, ServerHandler};
use serde_json::Value;

use crate::heartbeat::{self, Framing};
use crate::session::{ResponseCharge, Session};
use crate::stats::{Counted, Stats};

const INSTRUCTIONS: &str = "RobustMQ is a message broker. The mq9 tools use durable mailboxes, \
    find agents and give them tasks; mail and tasks wait while an agent is offline. The robust \
    tools show streams and the lag of their consumers. Other tools are provided by clients.";

/// Serves the MCP requests of one HTTP request.
#[derive(Clone, Debug)]
pub(crate) struct Handler {
    session: Session,
    memory: ResponseCharge,
    stats: Arc<Stats>,
    version: &'static str,
}

impl Handler {
    pub(crate) fn new(
        session: Session,
        memory: ResponseCharge,
        stats: Arc<Stats>,
        version: &'static str,
    ) -> Self {
        Self { session, memory, stats, version }
    }

    pub(crate) async fn serve(self, request: Request) -> Response {
        // The server's checks of Host and Origin replace the library's, which knows no credentials.
        let config = StreamableHttpServerConfig::default()
            .disable_allowed_hosts()
            .with_legacy_session_mode(false)
            .with_json_response(true)
            .with_sse_keep_alive(Some(heartbeat::INTERVAL));
        let sessions = Arc::new(NeverSessionManager::default());
        let service = StreamableHttpService::new(move || Ok(self.clone()), sessions, config);
        let response = async move { Box::pin(service.handle(request)).await.map(Body::new) };
        heartbeat::bridge(Framing::Events, response).await
    }
}

/// Returns a failure that the model can read and react to.
fn tool_error(message: impl Into<String>) -> CallToolResult {
    CallToolResult::error(vec![ContentBlock::text(message)])
}

impl ServerHandler for Handler {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("robustmq", self.version))
            .with_instructions(INSTRUCTIONS)
    }

    async fn list_tools(
        &self,
        request: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let after = request.and_then(|request| request.cursor);
        let mut tools = if after.is_none() { builtin::definitions() } else { Vec::new() };
        let next = registered::add_page(&self.session, after.as_deref(), &mut tools)?;
        let charged = self.memory.reserve_for(&tools);
        charged.map_err(|error| ErrorData::internal_error(error.to_string(), None))?;
        // The list depends on the caller's permissions.
        let mut page = ListToolsResult::with_all_items(tools).with_cache_scope(CacheScope::Private);
        page.next_cursor = next;
        Ok(page)
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let arguments = Value::Object(request.arguments.unwrap_or_default());
        let (kind, result) = match builtin::find(&request.name) {
            Some(tool) => {
                let called = context.ct.run_until_cancelled(tool.call(&self.session, arguments));
                let result = match called.await {
                    Some(Ok(value)) => CallToolResult::structured(value),
                    Some(Err(error)) => tool_error(error.message),
                    None => tool_error("the caller has disconnected"),
                };
                (Counted::BuiltinTool, Ok(result))
            }
            None => {
                let called = registered::call(self, &request.name, arguments, &context);
                (Counted::RegisteredTool, Box::pin(called).await)
            }
        };
        let result = result.map(|result| match self.memory.reserve_for(&result) {
            Ok(()) => result,
            Err(error) => {
                tool_error(format!("the tool has run, but its result is omitted: {error}"))
            }
        });
        self.stats.count(kind, result.as_ref().is_ok_and(|result| result.is_error != Some(true)));
        result.map(CallToolResponse::Complete)
    }
}
