//! What one client may do. Asked for every request, so the usual questions are answered first.

use std::sync::Arc;

use crate::pattern::Glob;
use crate::{Action, Effect, Grant, ResourceKind, Symbol};

/// What the grants say of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// One allows it and none denies it.
    Allowed,
    /// One denies it.
    Denied,
    /// None speaks of it.
    NoMatch,
}

/// What the grants say of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterCoverage {
    /// It is refused.
    None,
    /// Everything that it stands for is allowed.
    Full,
    /// It is allowed, but some names that it stands for may be denied: each is to be asked for.
    Partial,
}

/// Why a question is answered so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The answer.
    pub decision: Decision,
    /// The grant that decided and where it comes from, or that there is none.
    pub reason: String,
}

/// What one client may do.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    kinds: [KindRules; ResourceKind::ALL.len()],
}

#[derive(Debug, Default, PartialEq, Eq)]
struct KindRules {
    /// Actions that are allowed for every name and denied for none.
    unrestricted: u8,
    allow: Vec<Rule>,
    deny: Vec<Rule>,
}

#[derive(Debug, PartialEq, Eq)]
struct Rule {
    grant: Grant,
    glob: Glob,
    source: Arc<str>,
}

/// Grants on their way to an [`Access`].
#[derive(Debug)]
pub(crate) struct PermissionsBuilder<'a> {
    user: &'a [u8],
    client: &'a [u8],
    permissions: Permissions,
    /// What allows something counts, too, and not only what denies it.
    pub(crate) include_allow_rules: bool,
}

impl<'a> PermissionsBuilder<'a> {
    pub(crate) fn new(user: &'a [u8], client: &'a [u8]) -> Self {
        Self { user, client, permissions: Permissions::default(), include_allow_rules: true }
    }

    pub(crate) fn add(&mut self, source: &str, grants: &[Grant]) {
        let source: Arc<str> = source.into();
        for grant in grants {
            if !self.include_allow_rules && grant.effect == Effect::Allow {
                continue;
            }
            let separator = grant.kind.separator();
            let glob = match (grant.pattern.bind(self.user, self.client, separator), grant.effect) {
                (Some(glob), _) => glob,
                (None, Effect::Allow) => continue,
                (None, Effect::Deny) => Glob::everything(separator),
            };
            let kind = &mut self.permissions.kinds[grant.kind as usize];
            let rules = match grant.effect {
                Effect::Allow => &mut kind.allow,
                Effect::Deny => &mut kind.deny,
            };
            rules.push(Rule { grant: grant.clone(), glob, source: source.clone() });
        }
    }

    pub(crate) fn finish(mut self) -> Permissions {
        for kind in &mut self.permissions.kinds {
            for bit in 0..u8::BITS {
                let on = |rule: &Rule| rule.grant.actions.has_bit(bit);
                let all = kind.allow.iter().any(|rule| on(rule) && rule.glob.is_everything());
                if all && !kind.deny.iter().any(on) {
                    kind.unrestricted |= 1 << bit;
                }
            }
        }
        self.permissions
    }
}

impl Permissions {
    /// Whether it may be done to every name.
    pub fn allows_all(&self, action: Action, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].unrestricted & (1 << action as u8) != 0
    }

    /// Whether it is another one for another client of the same user.
    pub fn depends_on_client_id(&self) -> bool {
        let rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        rules.into_iter().any(|rule| rule.grant.pattern.depends_on_client_id())
    }

    /// Whether it may be done to this name.
    pub fn allows(&self, action: Action, kind: ResourceKind, name: &[u8]) -> bool {
        self.decide(action, kind, name) == Decision::Allowed
    }

    /// What the grants say of this name.
    pub fn decide(&self, action: Action, kind: ResourceKind, name: &[u8]) -> Decision {
        if self.allows_all(action, kind) {
            return Decision::Allowed;
        }
        self.deciding_rule(action, kind, name).0
    }

    /// What the grants say of a filter.
    pub fn coverage(
        &self,
        action: Action,
        kind: ResourceKind,
        filter: &[Symbol],
    ) -> FilterCoverage {
        if self.allows_all(action, kind) {
            return FilterCoverage::Full;
        }
        let KindRules { allow, deny, .. } = &self.kinds[kind as usize];
        let of = |rule: &&Rule| rule.grant.actions.has(action);
        if !allow.iter().filter(of).any(|rule| rule.glob.covers(filter))
            || deny.iter().filter(of).any(|rule| rule.glob.covers(filter))
        {
            FilterCoverage::None
        } else if deny.iter().filter(of).any(|rule| rule.glob.overlaps(filter)) {
            FilterCoverage::Partial
        } else {
            FilterCoverage::Full
        }
    }

    /// Which grant decides, for "may this user do that, and why".
    pub fn explain(&self, action: Action, kind: ResourceKind, name: &[u8]) -> Explanation {
        let (decision, rule) = self.deciding_rule(action, kind, name);
        let reason = match rule {
            Some(rule) => format!("{} ({})", rule.grant, rule.source),
            None => {
                let name = String::from_utf8_lossy(name);
                format!("no grant allows {} {} {name}", action.as_str(), kind.as_str())
            }
        };
        Explanation { decision, reason }
    }

    fn deciding_rule(
        &self,
        action: Action,
        kind: ResourceKind,
        name: &[u8],
    ) -> (Decision, Option<&Rule>) {
        let KindRules { allow, deny, .. } = &self.kinds[kind as usize];
        for (rules, decision) in [(deny, Decision::Denied), (allow, Decision::Allowed)] {
            for rule in rules {
                if rule.grant.actions.has(action) && rule.glob.matches(name) {
                    return (decision, Some(rule));
                }
            }
        }
        (Decision::NoMatch, None)
    }
}
