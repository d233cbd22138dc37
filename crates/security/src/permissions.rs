//! The compiled permissions of one client. They are checked on every request, so unrestricted
//! actions have a fast path.

use std::sync::Arc;

use crate::pattern::Glob;
use crate::{Action, Effect, Grant, ResourceKind, Symbol};

/// The result of checking a name against the grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// A grant allows the action and no grant denies it.
    Allowed,
    /// A grant denies the action.
    Denied,
    /// No grant matches.
    NoMatch,
}

/// The result of checking a filter against the grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterCoverage {
    /// The filter is not allowed.
    None,
    /// Every name that the filter matches is allowed.
    Full,
    /// The filter is allowed, but some of its matches may be denied, so each name must be checked.
    Partial,
}

/// A decision with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The decision.
    pub decision: Decision,
    /// The deciding grant and its source, or a statement that no grant matches.
    pub reason: String,
}

/// The permissions of one client, compiled from its grants.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    kinds: [KindRules; ResourceKind::ALL.len()],
}

#[derive(Debug, Default, PartialEq, Eq)]
struct KindRules {
    /// A bit set of the actions that are allowed for every name and denied for none.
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

/// Compiles grants into [`Permissions`].
#[derive(Debug)]
pub(crate) struct PermissionsBuilder<'a> {
    user: &'a [u8],
    client: &'a [u8],
    permissions: Permissions,
    /// If `false`, only deny grants are added.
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
    /// Returns `true` if `action` is allowed on every resource of this kind.
    pub fn allows_all(&self, action: Action, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].unrestricted & (1 << action as u8) != 0
    }

    /// Returns `true` if a grant uses `${client}`, so other clients of the same user can have
    /// different permissions.
    pub fn depends_on_client_id(&self) -> bool {
        let rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        rules.into_iter().any(|rule| rule.grant.pattern.depends_on_client_id())
    }

    /// Returns `true` if `action` is allowed on the named resource.
    pub fn allows(&self, action: Action, kind: ResourceKind, name: &[u8]) -> bool {
        self.decide(action, kind, name) == Decision::Allowed
    }

    /// Checks `action` on the named resource. A deny grant overrides any allow grant.
    pub fn decide(&self, action: Action, kind: ResourceKind, name: &[u8]) -> Decision {
        if self.allows_all(action, kind) {
            return Decision::Allowed;
        }
        self.deciding_rule(action, kind, name).0
    }

    /// Checks `action` on all names that a filter matches.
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

    /// Like [`Permissions::decide`], and also reports the deciding grant.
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
