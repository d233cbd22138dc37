//! The tools that clients have registered with mq9. A call is a task in the tool's mailbox.

use admin_api::{AgentTask, TaskState};
use mq9::ErrorKind;
use mq9::agents::{Invocation, Target, TaskEvent, TaskHandle};
use rmcp::model::{CallToolResult, ContentBlock, ProgressNotificationParam, Tool};
use rmcp::service::RequestContext;
use rmcp::{ErrorData, RoleServer};
use serde_json::Value;

use super::{Handler, builtin, tool_error};
use crate::session::{ResponseCharge, Session};

/// The number of notifications that the library buffers for a caller who does not read.
const BUFFERED_NOTIFICATIONS: usize = 16;

/// Adds the tools whose names follow `after`, and returns the cursor of the next page.
pub(super) fn add_page(
    session: &Session,
    after: Option<&str>,
    page: &mut Vec<Tool>,
) -> Result<Option<String>, ErrorData> {
    // A registration cannot take the place of one of the server's tools.
    let is_free = |name: &str| builtin::find(name).is_none();
    let tools = session.tenant.agents.tools(&session.caller, after.unwrap_or_default(), is_free);
    let tools = tools.map_err(|error| ErrorData::internal_error(error.message, None))?;
    let tools = mq9::page(tools, usize::MAX, |tool| &tool.name);
    for tool in tools.items {
        if let Value::Object(schema) = tool.input_schema {
            page.push(Tool::new(tool.name, tool.description, schema));
        }
    }
    Ok(tools.next)
}

/// Invokes a tool and waits for its result. The task is canceled if the caller disconnects, because
/// nobody could get the result.
pub(super) async fn call(
    Handler { session, memory, .. }: &Handler,
    name: &str,
    arguments: Value,
    context: &RequestContext<RoleServer>,
) -> Result<CallToolResult, ErrorData> {
    let (agents, caller) = (&session.tenant.agents, &session.caller);
    let invocation = Invocation::new(Target::Tool(name.to_owned()), arguments);
    let mut handle = match agents.invoke(caller, invocation).await {
        Ok(handle) => handle,
        Err(error) if error.kind == ErrorKind::NotFound => {
            return Err(ErrorData::invalid_params(error.message, None));
        }
        Err(error) => return Ok(tool_error(error.message)),
    };
    if let Some(task) = context.ct.run_until_cancelled(follow(&mut handle, memory, context)).await {
        return Ok(result_of(task));
    }
    if let Err(error) = agents.cancel(caller, handle.id()).await {
        tracing::debug!(tool = name, %error, "failed to cancel the task of a disconnected caller");
    }
    Ok(tool_error("the caller has disconnected"))
}

/// Waits for the end of a task, and reports its partial results as progress if the caller asks.
async fn follow(
    handle: &mut TaskHandle,
    memory: &ResponseCharge,
    context: &RequestContext<RoleServer>,
) -> AgentTask {
    let Some(token) = context.meta.get_progress_token() else { return handle.finish().await };
    let mut count = 0.0;
    while let Some(TaskEvent::Partial(partial)) = handle.next().await {
        count += 1.0;
        let progress = ProgressNotificationParam::new(token.clone(), count);
        let text = text_of(partial);
        if memory.reserve(BUFFERED_NOTIFICATIONS * text.len()).is_err()
            || context.peer.notify_progress(progress.with_message(text)).await.is_err()
        {
            break;
        }
    }
    handle.finish().await
}

fn text_of(value: Value) -> String {
    if let Value::String(text) = value { text } else { value.to_string() }
}

/// Converts the end of a task. An output that already has the form of an MCP result is passed on, so
/// that a tool can return images and other content.
fn result_of(task: AgentTask) -> CallToolResult {
    if task.state != TaskState::Completed {
        return tool_error(task.error.unwrap_or_else(|| "the tool did not complete".to_owned()));
    }
    let mut output = task.output.unwrap_or_default();
    let content = output.get("content").and_then(|content| {
        serde::Deserialize::deserialize(content)
            .ok()
            .filter(|all: &Vec<ContentBlock>| !all.is_empty())
    });
    match content {
        Some(content) => {
            let mut result = CallToolResult::success(content);
            result.is_error = Some(output["isError"] == true);
            result.structured_content = output.get_mut("structuredContent").map(Value::take);
            result
        }
        None if output.is_object() => CallToolResult::structured(output),
        None => CallToolResult::success(vec![ContentBlock::text(text_of(output))]),
    }
}
