//! The Model Context Protocol over streamable HTTP, without sessions.
//!
//! ```text
//! listing     the list of tools
//! selection   the names of tools, and those that an endpoint offers
//! builtin     the server's own tools
//! arguments   their arguments, from which the input schemas are generated
//! registered  calls of the agents and tools that clients have registered with mq9
//! results     the results of calls
//! media       finds the images and other content in an output
//! exact       keeps the text of arguments and results
//! ```

mod arguments;
mod builtin;
mod exact;
mod listing;
mod media;
mod registered;
mod results;
mod selection;

use std::sync::Arc;

use admin_api::RawJson;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use rmcp::model::{
    CacheScope, CallToolRequestParams, CallToolResponse, CallToolResult, Implementation,
    ListToolsResult, PaginatedRequestParams, ServerCapabilities, ServerConfig,
};
use rmcp::service::RequestContext;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::streamable_http_server::{StreamableHttpServerConfig, StreamableHttpService};
use rmcp::{ErrorData, RoleServer, ServerHandler};

use self::exact::{Call, ExactResult};
use self::results::ToolResult;
use crate::heartbeat::{self, Framing};
use crate::large_values::escape_references;
use crate::session::{ResponseCharge, Session};
use crate::stats::{Counted, Stats};

/// Serves the MCP request of one HTTP request.
#[derive(Clone, Debug)]
pub(crate) struct Handler {
    session: Session,
    /// The patterns of the tools that the endpoint offers.
    tools: Vec<String>,
    memory: ResponseCharge,
    stats: Arc<Stats>,
    version: &'static str,
    /// It is empty unless the request calls a tool.
    call: Call,
    result: ExactResult,
}

impl Handler {
    pub(crate) fn new(
        session: Session,
        tools: Vec<String>,
        memory: ResponseCharge,
        stats: Arc<Stats>,
        version: &'static str,
    ) -> Self {
        let call = Call::default();
        let result = ExactResult::default();
        Self { session, tools, memory, stats, version, call, result }
    }

    /// Serves one HTTP request through the MCP library. The arguments and the result of a tool call
    /// bypass the library in `self.call` and `self.result`, so that they keep their exact text.
    pub(crate) async fn serve(mut self, head: Parts, mut body: Bytes) -> Response {
        if let Some((call, without_arguments)) = Call::extract(&body) {
            self.call = call;
            body = without_arguments;
        }
        if self.call.traceparent.is_none() {
            let header = head.headers.get("traceparent").and_then(|value| value.to_str().ok());
            self.call.traceparent = header.map(str::to_owned);
        }

        // Clients limit the size of an event, so only a call that can report progress uses events.
        let has_progress = self.call.has_progress_token && builtin::find(&self.call.name).is_none();
        let framing = if has_progress { Framing::Events } else { Framing::Json };

        // The server's checks of Host and Origin replace the library's, which knows no credentials.
        let config = StreamableHttpServerConfig::default()
            .disable_allowed_hosts()
            .with_legacy_session_mode(false)
            .with_json_response(true)
            .with_sse_keep_alive(Some(heartbeat::INTERVAL));
        let sessions = Arc::new(NeverSessionManager::default());
        let result = self.result.clone();
        let service = StreamableHttpService::new(move || Ok(self.clone()), sessions, config);

        let request = Request::from_parts(head, Body::from(body));
        let response = async move {
            let response = Box::pin(service.handle(request)).await;
            result.insert_into(response.map(Body::new)).await
        };
        heartbeat::bridge(framing, response).await
    }

    fn offers(&self, name: &str) -> bool {
        selection::is_selected(&self.tools, name)
    }

    async fn run_tool(
        &self,
        context: &RequestContext<RoleServer>,
    ) -> (Counted, Result<ToolResult, ErrorData>) {
        let name = &self.call.name;
        let offered = if self.offers(name) { builtin::find(name) } else { None };
        let Some(tool) = offered else {
            return (Counted::RegisteredTool, Box::pin(registered::call(self, context)).await);
        };
        let result = match context.ct.run_until_cancelled((tool.run)(self)).await {
            Some(Ok(task)) if builtin::returns_one_task(name) => {
                ToolResult::with_media(&task).unwrap_or_else(|| ToolResult::structured(task))
            }
            Some(Ok(object)) => ToolResult::structured(object),
            Some(Err(error)) => ToolResult::error(&error.message),
            None => ToolResult::error("the caller has disconnected"),
        };
        (Counted::BuiltinTool, Ok(result))
    }

    /// Encodes the result of the called tool.
    ///
    /// A large value is stored separately, and JSON has only a reference to it: a text with
    /// `$mq9.`, which is replaced by the value while the response is sent. Of the built-in tools,
    /// only those that return tasks have real references. In the results of the others, and in
    /// their errors, any user may have written such a text. Escaping keeps it from being replaced.
    fn encode_result(&self, kind: Counted, result: &ToolResult) -> RawJson {
        let json = RawJson::of(result);
        let has_tasks = !result.is_error() && builtin::returns_tasks(&self.call.name);
        if kind == Counted::BuiltinTool && !has_tasks { escape_references(&json) } else { json }
    }

    /// Makes `json` the result that the client gets. Returns a placeholder for the library, whose
    /// fields `serve` overwrites with those of `json`, including the error flag.
    fn respond_with(&self, json: &RawJson) -> CallToolResponse {
        self.result.set(json.fields().unwrap_or_default());
        let placeholder = CallToolResult::error(Vec::new());
        CallToolResponse::Complete(placeholder)
    }
}

impl ServerHandler for Handler {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("robustmq", self.version))
    }

    async fn list_tools(
        &self,
        request: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let cursor = request.and_then(|request| request.cursor);
        let (tools, next) = listing::page(self, cursor.as_deref())?;
        let tools = RawJson::of(&tools);
        let charged = self.memory.reserve_for(&tools);
        charged.map_err(|error| ErrorData::internal_error(error.to_string(), None))?;
        self.result.set([("tools".to_owned(), tools)].into());

        // The list depends on the caller's permissions.
        let mut page = ListToolsResult::default().with_cache_scope(CacheScope::Private);
        page.next_cursor = next;
        Ok(page)
    }

    /// Runs the tool call in `self.call`, which `serve` has extracted from the HTTP body. `request`
    /// is the library's reading of the same body, without the arguments.
    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        // If `serve` could not extract the call, `self.call` is empty and the names differ.
        if request.name != self.call.name {
            return Err(ErrorData::invalid_params("the call is malformed", None));
        }

        let (kind, result) = self.run_tool(&context).await;
        let result = result.inspect_err(|_| self.stats.count_failed(kind))?;

        let json = self.encode_result(kind, &result);
        if let Err(error) = self.memory.reserve_for(&json) {
            let message = format!("the tool has run, but its result is omitted: {error}");
            self.stats.count_failed(kind);
            return Ok(self.respond_with(&RawJson::of(&ToolResult::error(&message))));
        }

        let is_ok = !result.is_error();
        self.stats.count(kind, is_ok);
        Ok(self.respond_with(&json))
    }
}
