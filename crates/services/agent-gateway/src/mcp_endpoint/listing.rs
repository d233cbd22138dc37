//! The list of tools, which no registration can break for the clients of others.
//!
//! Many clients read only the first page. The registered tools are therefore ordered by size, so that
//! large definitions cannot displace ordinary ones.

use std::collections::HashSet;

use admin_api::{Agent, RawJson, RawObject, Tool};
use mq9::agents::agent_arguments_schema;
use rmcp::ErrorData;
use serde::Serialize;

use super::arguments::CallAgent;
use super::selection::{AGENT_PREFIX, tool_name};
use super::{Handler, builtin};

/// Maximum size of the registered tools on one page of MCP's list, in bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The least size by which an agent is ordered. A user can register far more agents than tools.
const AGENT_BYTES_MIN: usize = (4 << 10) + 1;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Definition<'a> {
    name: &'a str,
    description: &'a str,
    input_schema: &'a RawJson,
}

fn define_tool(tool: Tool) -> (Position, RawJson) {
    let Tool { name, description, input_schema, .. } = &tool;
    let definition = RawJson::of(&Definition { name, description, input_schema });
    ((definition.get().len(), tool.name), definition)
}

fn define_agent(Agent { name, description, input_schema, .. }: Agent) -> (Position, RawJson) {
    let description = &format!("Gives a task to the agent {name}. {description}");
    let name = tool_name(&name);
    let input_schema = &agent_schema(input_schema.as_ref());
    let definition = RawJson::of(&Definition { name: &name, description, input_schema });
    ((definition.get().len().max(AGENT_BYTES_MIN), name), definition)
}

/// Returns the schema of [`CallAgent`], with the agent's own schema for `input` if it has one.
fn agent_schema(input: Option<&RawJson>) -> RawJson {
    let tool = rmcp::model::Tool::new("", "", serde_json::Map::new());
    let untyped = RawJson::of(&*tool.with_input_schema::<CallAgent>().input_schema);
    let Some(input) = input else { return untyped };

    let mut schema = untyped.fields().unwrap_or_default();
    let mut typed = agent_arguments_schema(input);
    let mut properties = RawObject::new();
    for source in [&mut schema, &mut typed] {
        properties
            .extend(source.remove("properties").and_then(|it| it.fields()).unwrap_or_default());
    }
    schema.extend(typed);
    schema.insert("properties".to_owned(), RawJson::of(&properties));
    RawJson::of(&schema)
}

/// Returns the definitions of the registered tools and the agents that have a wanted name.
fn registered<'a>(
    Handler { session, .. }: &'a Handler,
    is_wanted: &'a dyn Fn(&str) -> bool,
) -> Result<impl Iterator<Item = (Position, RawJson)> + 'a, ErrorData> {
    let agents = &session.tenant.agents;
    let caller = &session.caller;
    let is_free = |name: &str| builtin::find(name).is_none() && !name.starts_with(AGENT_PREFIX);
    let tools = agents.tools(caller, "", move |name| is_free(name) && is_wanted(name));
    let tools = tools.map_err(|error| ErrorData::internal_error(error.message, None))?;
    let agents = agents.list(caller, "", move |name| is_wanted(&tool_name(name)));
    Ok(tools.map(define_tool).chain(agents.map(define_agent)))
}

/// The size and the name of a tool, which determine its place in the list.
type Position = (usize, String);

fn parse_cursor(cursor: &str) -> Result<Position, ErrorData> {
    let position =
        cursor.split_once(':').and_then(|(size, name)| Some((size.parse().ok()?, name.to_owned())));
    position.ok_or_else(|| ErrorData::invalid_params("the cursor is invalid", None))
}

/// Returns the definitions that follow a cursor, and the cursor of the next page. A cursor is the
/// size and the name of the last listed tool. The first page also has the built-in tools.
pub(super) fn page(
    handler: &Handler,
    cursor: Option<&str>,
) -> Result<(Vec<RawJson>, Option<String>), ErrorData> {
    let after = cursor.map(parse_cursor).transpose()?.unwrap_or_default();
    // Only the sizes are kept here. The definitions of the chosen tools are built again below.
    let mut sizes: Vec<(Position, usize)> = registered(handler, &|name| handler.offers(name))?
        .map(|(position, definition)| (position, definition.get().len()))
        .filter(|(position, _)| *position > after)
        .collect();
    sizes.sort_unstable();

    let mut page_bytes = 0;
    let mut page_length = 0;
    for (_, size) in &sizes {
        page_bytes += *size;
        if page_bytes > PAGE_BYTES_MAX {
            break;
        }
        page_length += 1;
    }
    let (chosen, rest) = sizes.split_at(page_length);
    let next_cursor = match chosen.last() {
        Some(((size, name), _)) if !rest.is_empty() => Some(format!("{size}:{name}")),
        Some(_) | None => None,
    };

    let mut page = if cursor.is_none() { builtin::definitions(handler) } else { Vec::new() };
    let names: HashSet<&str> = chosen.iter().map(|((_, name), _)| name.as_str()).collect();
    page.extend(registered(handler, &|name| names.contains(name))?.map(|(_, json)| json));
    Ok((page, next_cursor))
}
