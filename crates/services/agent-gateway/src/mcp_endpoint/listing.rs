//! The list of tools, which no registration can break for the clients of others.
//!
//! Many clients read only the first page. The registered tools are therefore ordered by size, so that
//! large definitions cannot displace ordinary ones.

use std::collections::HashSet;

use admin_api::{RawJson, Tool};
use rmcp::ErrorData;
use serde::Serialize;

use super::builtin;
use crate::session::Session;

/// Maximum size of the registered tools on one page of MCP's list, in bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Definition<'a> {
    name: &'a str,
    description: &'a str,
    input_schema: &'a RawJson,
}

fn define(tool: &Tool) -> RawJson {
    let Tool { name, description, input_schema, .. } = tool;
    RawJson::of(&Definition { name, description, input_schema })
}

/// The size and the name of a tool, which determine its place in the list.
type Position = (usize, String);

fn parse_cursor(cursor: &str) -> Result<Position, ErrorData> {
    let position =
        cursor.split_once(':').and_then(|(size, name)| Some((size.parse().ok()?, name.to_owned())));
    position.ok_or_else(|| ErrorData::invalid_params("the cursor is invalid", None))
}

/// Returns the definitions that follow a cursor, and the cursor of the next page.
pub(super) fn page(
    session: &Session,
    cursor: Option<&str>,
) -> Result<(Vec<RawJson>, Option<String>), ErrorData> {
    let (agents, caller) = (&session.tenant.agents, &session.caller);
    let failed = |error: mq9::Error| ErrorData::internal_error(error.message, None);
    let after = cursor.map(parse_cursor).transpose()?.unwrap_or_default();

    // A registration cannot take the place of one of the server's tools.
    let all = agents.tools(caller, "", |name| builtin::find(name).is_none()).map_err(failed)?;
    let mut positions: Vec<Position> = all
        .map(|tool| (define(&tool).get().len(), tool.name))
        .filter(|position| *position > after)
        .collect();
    positions.sort_unstable();
    let mut bytes = 0;
    let fits = |(size, _): &&Position| {
        bytes += size;
        bytes <= PAGE_BYTES_MAX
    };
    let (chosen, rest) = positions.split_at(positions.iter().take_while(fits).count());
    let last = chosen.last().filter(|_| !rest.is_empty());

    let mut page = if cursor.is_none() { builtin::definitions() } else { Vec::new() };
    let names: HashSet<&str> = chosen.iter().map(|(_, name)| name.as_str()).collect();
    for tool in agents.tools(caller, "", |name| names.contains(name)).map_err(failed)? {
        page.push(define(&tool));
    }
    Ok((page, last.map(|(size, name)| format!("{size}:{name}"))))
}
