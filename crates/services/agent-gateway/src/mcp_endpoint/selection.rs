//! The names of tools, and the selection that an endpoint offers.
//!
//! The name alone decides the kind of a tool, so no registration can take the place of an agent or of
//! one of the server's tools.

use mq9::agents::Target;
use sha2::{Digest as _, Sha256};

use super::{Handler, builtin};

/// The start of the names of the tools that stand for agents.
pub(super) const AGENT_PREFIX: &str = "agent-";
/// Precedes the digest in a name that had to be changed.
const DIGEST_MARK: &str = "--";
/// The length of the longest name that the APIs of all common models accept.
const NAME_LENGTH_MAX: usize = 64;

/// Returns `true` if one of the patterns of an endpoint selects a tool.
pub(super) fn is_selected(patterns: &[String], name: &str) -> bool {
    let is_builtin = builtin::find(name).is_some();
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        // The server's tools need their whole prefix, so that `*` and `m*` select none of them.
        Some(start) => name.starts_with(start) && (!is_builtin || start.contains('_')),
        None => pattern == name,
    })
}

/// Returns the name of an agent's tool. A model rejects all tools if one has an unusual name.
pub(super) fn tool_name(agent: &str) -> String {
    let name = format!("{AGENT_PREFIX}{agent}");
    let plain = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    if plain == name && name.len() <= NAME_LENGTH_MAX && !name.contains(DIGEST_MARK) {
        return name;
    }
    let digest = Sha256::digest(agent);
    let digest = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
    // With the mark and 16 digits, 46 characters reach `NAME_LENGTH_MAX`.
    format!("{plain:.46}{DIGEST_MARK}{digest:016x}")
}

/// Returns the agent or the registered tool with this name, if it is in the caller's list.
pub(super) fn target(handler: &Handler, name: &str) -> Option<Target> {
    if name.len() > NAME_LENGTH_MAX || !handler.offers(name) {
        return None;
    }

    let agents = &handler.session.tenant.agents;
    let caller = &handler.session.caller;
    let is_named = |agent: &str| tool_name(agent) == name;
    let target = match name.strip_prefix(AGENT_PREFIX) {
        None => Target::Tool(name.to_owned()),
        Some(agent) if is_named(agent) => Target::Agent(agent.to_owned()),
        // A name with a digest cannot be converted back, so the agent is searched for.
        Some(_) => Target::Agent(agents.list(caller, "", is_named).next()?.name),
    };
    agents.is_visible(caller, &target).then_some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_selects_a_builtin_tool_only_with_its_prefix() {
        let selects = |pattern: &str, name| is_selected(&[pattern.to_owned()], name);
        let patterns = ["*", "m*", "mq9_get", "mq9_*", "mq9_get_task"];
        assert_eq!(
            patterns.map(|it| selects(it, "mq9_get_task")),
            [false, false, false, true, true]
        );
        assert_eq!(patterns.map(|it| selects(it, "map")), [true, true, false, false, false]);
    }

    #[test]
    fn tool_name_is_plain_and_cannot_be_taken_by_another_agent() {
        assert_eq!(tool_name("a_b-1"), "agent-a_b-1");
        for agent in ["a.b", "翻译", "-a", &"a".repeat(59)] {
            let name = tool_name(agent);
            assert!(name.len() <= NAME_LENGTH_MAX && name.is_ascii() && !name.contains('.'));
            assert_ne!(tool_name(&name[AGENT_PREFIX.len()..]), name);
        }
    }
}
