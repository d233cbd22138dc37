//! The compiled permissions of one client. They are checked on every request, so unrestricted
//! actions have a fast path.

use std::net::IpAddr;
use std::sync::Arc;

use crate::pattern::{Glob, routing_key};
use crate::{
    AccountUser, Action, Actions, DEFAULT_TENANT, Effect, Grant, NameRegex, Pattern, ResourceKind,
    Symbol,
};

/// The streams that store the registrations, tasks and runs of all agents, and their large values.
const AGENT_STREAMS: [&str; 3] = ["mq9.mail", "mq9.agents", "mq9.values"];
/// The streams that store the messages of all mailboxes, including the tasks of agents.
const MQ9_STREAMS: [&str; 4] = ["mq9.mail", "mq9.state", "mq9.agents", "mq9.values"];

/// The source of the rules that let the members of some queue groups receive a subject.
const QUEUE_PERMISSION: &str = "a queue permission of the credentials";

/// Returns `true` if a stream holds the private data of all users of the mq9 service. No grant for
/// subjects gives access to it, and only the service writes to it.
pub fn is_service_stream(name: &[u8]) -> bool {
    MQ9_STREAMS.iter().any(|own| own.as_bytes() == name)
}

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
    /// The denies of routing keys on named exchanges. Only the broker checks them, so the encoding
    /// omits them.
    keys: Vec<KeyRule>,
    /// Set for a [`AccountUser`]. The encoding omits it for the same reason.
    account_user: Option<Box<AccountUserRules>>,
}

/// The rules of a [`AccountUser`] that are not grants.
#[derive(Debug, Default, PartialEq, Eq)]
struct AccountUserRules {
    queues: Vec<QueueRule>,
    /// The permissions with which it publishes a response, if it can answer requests.
    responses: Option<Arc<Permissions>>,
}

/// A compiled [`crate::QueuePermission`].
#[derive(Debug, PartialEq, Eq)]
struct QueueRule {
    effect: Effect,
    subjects: Glob,
    groups: Glob,
}

/// A deny grant with `unless-key` for named exchanges.
#[derive(Debug, PartialEq, Eq)]
struct KeyRule {
    actions: Actions,
    exchanges: Glob,
    /// `None` if no key is spared.
    spared: Option<NameRegex>,
}

#[derive(Debug, Default, PartialEq, Eq, wire::Wire)]
struct KindRules {
    /// A bit set of the actions that are allowed for every name and denied for none.
    unrestricted: u8,
    /// A bit set of the actions that are denied for some name.
    denied: u8,
    allow: Vec<Rule>,
    deny: Vec<Rule>,
}

#[derive(Debug, PartialEq, Eq, wire::Wire)]
struct Rule {
    grant: Grant,
    /// The actions of the grant, and those that it implies.
    actions: Actions,
    glob: Glob,
    source: Arc<str>,
}

impl Rule {
    /// Describes the grant and its source.
    fn reason(&self) -> String {
        format!("{} ({})", self.grant, self.source)
    }
}

impl KindRules {
    /// Computes the bit sets from the rules.
    fn summarize(&mut self) {
        (self.unrestricted, self.denied) = (0, 0);
        for bit in 0..u8::BITS {
            let on = |rule: &Rule| rule.actions.has_bit(bit);
            if self.deny.iter().any(on) {
                self.denied |= 1 << bit;
            } else if self.allow.iter().any(|rule| on(rule) && rule.glob.is_everything()) {
                self.unrestricted |= 1 << bit;
            }
        }
    }
}

/// Returns the actions of a grant. Denying all actions on subjects also denies the operations on a
/// stream that remove their records.
fn actions_of(grant: &Grant) -> Actions {
    let denies_all = grant.effect == Effect::Deny && grant.actions == grant.kind.actions();
    match denies_all && grant.kind == ResourceKind::Subject {
        true => grant.actions.with([Action::Purge, Action::Delete, Action::Alter]),
        false => grant.actions,
    }
}

/// Compiles grants into [`Permissions`].
#[derive(Debug)]
pub(crate) struct PermissionsBuilder<'a> {
    user: &'a [u8],
    client: &'a [u8],
    permissions: Permissions,
    /// If `false`, only deny grants are added.
    pub(crate) include_allow_rules: bool,
    /// The client's address, if it is known.
    pub(crate) address: Option<IpAddr>,
    /// The tenant in which the permissions apply, as grants name it.
    pub(crate) tenant: &'a str,
}

impl<'a> PermissionsBuilder<'a> {
    pub(crate) fn new(user: &'a [u8], client: &'a [u8]) -> Self {
        Self {
            user,
            client,
            permissions: Permissions::default(),
            include_allow_rules: true,
            address: None,
            tenant: DEFAULT_TENANT,
        }
    }

    pub(crate) fn add(&mut self, source: &str, grants: &[Grant]) {
        let source: Arc<str> = source.into();
        for grant in grants {
            if !self.include_allow_rules && grant.effect == Effect::Allow {
                continue;
            }
            if grant.tenant.as_ref().is_some_and(|tenant| tenant != self.tenant) {
                continue;
            }
            let applies = grant.network.is_none_or(|network| {
                self.address
                    .map_or(grant.effect == Effect::Deny, |address| network.contains(address))
            });
            if !applies && grant.effect == Effect::Allow {
                continue;
            }
            let separator = grant.kind.separator();
            let mut glob =
                match (grant.pattern.bind(self.user, self.client, separator), grant.effect) {
                    (Some(glob), _) => glob,
                    (None, Effect::Allow) => continue,
                    (None, Effect::Deny) => Glob::everything(separator),
                };
            if let Some(keys) = grant.unless_key.as_ref().filter(|_| applies) {
                let [user, client] = [self.user, self.client].map(String::from_utf8_lossy);
                let spared = NameRegex::expand(keys, [&user, self.tenant, &client]).ok();
                if spared.as_ref().is_some_and(NameRegex::is_everything) {
                    continue;
                }
                if grant.kind == ResourceKind::Exchange {
                    let rule = KeyRule { actions: grant.actions, exchanges: glob, spared };
                    self.permissions.keys.push(rule);
                    continue;
                }
                glob = spared.map_or(glob, Glob::unless_key);
            }
            let kind = &mut self.permissions.kinds[grant.kind as usize];
            let rules = match grant.effect {
                Effect::Allow => &mut kind.allow,
                Effect::Deny => &mut kind.deny,
            };
            // A deny for other addresses stays without actions, for `depends_on_address`.
            let actions = if applies { actions_of(grant) } else { Actions::default() };
            rules.push(Rule { grant: grant.clone(), actions, glob, source: source.clone() });
            if !applies {
                continue;
            }
            if (grant.effect, grant.kind) == (Effect::Deny, ResourceKind::Mailbox) {
                self.deny_streams(&MQ9_STREAMS, grant, &source);
            } else if (grant.effect, grant.kind) == (Effect::Deny, ResourceKind::Agent) {
                // The inputs of tasks are also in the agents' mailboxes.
                self.deny_streams(&AGENT_STREAMS, grant, &source);
            }
        }
    }

    /// Adds the queue permissions of a user with a JWT, and makes all permissions explicit.
    pub(crate) fn add_account_user(&mut self, user: &AccountUser) {
        let mut rules = AccountUserRules::default();
        for permission in &user.queue_permissions {
            let effect = permission.subjects.effect;
            let bind = |grant: &Grant| grant.pattern.bind(b"", b"", grant.kind.separator());
            if effect == Effect::Allow {
                self.add(QUEUE_PERMISSION, std::slice::from_ref(&permission.subjects));
            }
            if let Some((subjects, groups)) =
                bind(&permission.subjects).zip(bind(&permission.groups))
            {
                rules.queues.push(QueueRule { effect, subjects, groups });
            }
        }
        self.permissions.account_user = Some(Box::new(rules));
    }

    /// Extends a deny for mailboxes or agents to the streams that store all of them (ADR 38).
    fn deny_streams(&mut self, names: &[&str], grant: &Grant, source: &Arc<str>) {
        let mut actions = Actions::default();
        if grant.actions.has(Action::Consume) {
            actions = actions.with([Action::Consume]);
        }
        if grant.actions.has(Action::Delete) || grant.actions.has(Action::Purge) {
            actions = actions.with([Action::Delete, Action::Purge, Action::Alter]);
        }
        let kind = ResourceKind::Stream;
        let globs = names
            .iter()
            .filter(|_| actions != Actions::default())
            .filter_map(|name| name.parse::<Pattern>().ok()?.bind(b"", b"", kind.separator()));
        let rule = |glob| Rule { grant: grant.clone(), actions, glob, source: source.clone() };
        self.permissions.kinds[kind as usize].deny.extend(globs.map(rule));
    }

    pub(crate) fn finish(mut self) -> Permissions {
        self.permissions.kinds.iter_mut().for_each(KindRules::summarize);
        self.permissions
    }
}

impl wire::Wire for Permissions {
    fn encode(&self, out: &mut wire::Encoder) {
        out.list(&self.kinds);
    }

    /// A resource kind that the sender does not know has no rules.
    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        let mut permissions = Self::default();
        for (kind, rules) in permissions.kinds.iter_mut().zip(input.list()?) {
            *kind = rules;
            kind.summarize();
        }
        Ok(permissions)
    }
}

impl Permissions {
    /// Returns `true` if `action` is allowed on every resource of this kind.
    pub fn allows_all(&self, action: Action, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].unrestricted & (1 << action as u8) != 0
    }

    /// Returns `true` if no permission is implied: reply inboxes and the subjects of APIs need an
    /// allow grant like all other subjects (ADR 129).
    pub fn is_explicit(&self) -> bool {
        self.account_user.is_some()
    }

    /// Returns `true` if a subject that usually needs no allow grant cannot be published to.
    pub fn forbids_publishing(&self, subject: &[u8]) -> bool {
        match self.is_explicit() {
            true => !self.allows(Action::Publish, ResourceKind::Subject, subject),
            false => self.denies(Action::Publish, ResourceKind::Subject, subject),
        }
    }

    /// Returns `true` if explicit permissions have no allow for a subscription, or deny its queue
    /// group. The denies of its subjects are not checked.
    pub fn forbids_subscription(&self, filter: &[Symbol], queue: Option<&[u8]>) -> bool {
        let Some(rules) = &self.account_user else { return false };
        let rules_with = |effect| rules.queues.iter().filter(move |rule| rule.effect == effect);
        if let Some(queue) = queue {
            if rules_with(Effect::Deny)
                .any(|rule| rule.subjects.overlaps(filter) && rule.groups.matches(queue))
            {
                return true;
            }
            // As in nats-server, a permission that names groups takes precedence over a plain one.
            let mut named =
                rules_with(Effect::Allow).filter(|rule| rule.subjects.covers(filter)).peekable();
            if named.peek().is_some() {
                return !named.any(|rule| rule.groups.matches(queue));
            }
        }
        !self.kinds[ResourceKind::Subject as usize].allow.iter().any(|rule| {
            rule.actions.has(Action::Consume)
                && &*rule.source != QUEUE_PERMISSION
                && rule.glob.covers(filter)
        })
    }

    /// Returns `true` if a permission depends on the queue group of a subscription.
    pub fn has_queue_permissions(&self) -> bool {
        self.account_user.as_ref().is_some_and(|rules| !rules.queues.is_empty())
    }

    /// Returns the permissions for the response to a request that the client has received, if it has
    /// a [`crate::ResponsePermission`].
    pub fn for_responses(&self) -> Option<&Arc<Self>> {
        self.account_user.as_ref()?.responses.as_ref()
    }

    pub(crate) fn with_responses(mut self, responses: Self) -> Self {
        self.account_user.get_or_insert_default().responses = Some(Arc::new(responses));
        self
    }

    /// Extends every deny grant for streams to the subjects that those streams stand for (ADR 38).
    ///
    /// A stream name stands for the subject with the same tokens, and `to_subject` converts the
    /// text of one token. `captures` has the name and one filter of each stream that captures other
    /// subjects.
    pub fn extend_stream_denies<'a>(
        &mut self,
        to_subject: impl Fn(&[u8]) -> Vec<u8> + Copy,
        captures: &(impl Iterator<Item = (&'a [u8], &'a [Symbol])> + Clone),
    ) {
        let responses = self.account_user.as_mut().and_then(|rules| rules.responses.as_mut());
        if let Some(responses) = responses.and_then(Arc::get_mut) {
            responses.extend_stream_denies(to_subject, captures);
        }
        let separator = ResourceKind::Subject.separator();
        let mut implied = Vec::new();
        for Rule { grant, actions, glob, source } in &self.kinds[ResourceKind::Stream as usize].deny
        {
            let named = glob.converted(separator, to_subject);
            let captured = captures.clone().filter(|(name, _)| glob.matches(name));
            let captured = captured.map(|(_, filter)| Glob::of_filter(filter, separator));
            implied.extend(std::iter::once(named).chain(captured).map(|glob| Rule {
                grant: grant.clone(),
                actions: *actions,
                glob,
                source: source.clone(),
            }));
        }
        if !implied.is_empty() {
            let subjects = &mut self.kinds[ResourceKind::Subject as usize];
            subjects.deny.extend(implied);
            subjects.summarize();
        }
    }

    /// Returns `true` if a grant denies `action` on some resource of this kind.
    pub fn has_deny(&self, action: Action, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].denied & (1 << action as u8) != 0
    }

    /// Returns `true` if a grant denies any action on some resource of this kind.
    pub fn has_any_deny(&self, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].denied != 0
    }

    /// Returns `true` if a grant allows any action on some resource of this kind.
    pub fn has_any_allow(&self, kind: ResourceKind) -> bool {
        !self.kinds[kind as usize].allow.is_empty()
    }

    /// Returns `true` if a grant allows more than describing on some resource of this kind.
    pub fn has_allow_beyond_describe(&self, kind: ResourceKind) -> bool {
        let describe = Actions::of([Action::Describe]);
        self.kinds[kind as usize].allow.iter().any(|rule| rule.actions != describe)
    }

    /// Returns `true` if a grant denies `action` on the named resource.
    pub fn denies(&self, action: Action, kind: ResourceKind, name: &[u8]) -> bool {
        self.deny_rules(action, kind).any(|rule| rule.glob.matches(name))
    }

    /// Returns `true` if a grant denies `action` on a named exchange for the routing key or binding
    /// key that `key` returns. It is called only if a grant has a condition on keys.
    pub fn denies_key(
        &self,
        action: Action,
        exchange: &[u8],
        key: impl Fn() -> Vec<Symbol>,
    ) -> bool {
        let is_spared = |keys: &NameRegex| keys.is_match(routing_key(key().into_iter()).as_bytes());
        self.keys.iter().any(|rule| {
            rule.actions.has(action)
                && rule.exchanges.matches(exchange)
                && !rule.spared.as_ref().is_some_and(is_spared)
        })
    }

    /// Returns `true` if a grant denies `action` on a named exchange for some keys.
    pub fn has_key_deny(&self, action: Action) -> bool {
        self.keys.iter().any(|rule| rule.actions.has(action))
    }

    /// Returns `true` if an allow grant names the tenant for which these permissions were compiled.
    pub fn names_tenant(&self) -> bool {
        self.kinds.iter().flat_map(|kind| &kind.allow).any(|rule| rule.grant.tenant.is_some())
    }

    /// Returns `true` if one grant denies `action` on every subject that a filter matches.
    pub fn denies_all_subjects(&self, action: Action, filter: &[Symbol]) -> bool {
        self.deny_rules(action, ResourceKind::Subject).any(|rule| rule.glob.covers(filter))
    }

    /// Returns `true` if `action` may be allowed on a subject that a filter matches. False positives
    /// are possible.
    pub fn allows_some_subject(&self, action: Action, filter: &[Symbol]) -> bool {
        let mut rules = self.kinds[ResourceKind::Subject as usize].allow.iter();
        rules.any(|rule| rule.actions.has(action) && rule.glob.overlaps(filter))
            && !self.denies_all_subjects(action, filter)
    }

    /// Describes a grant that denies `action` on a subject that a filter may match, if there is
    /// one. `is_excluded` returns `true` for a prefix that no match of the filter has.
    pub fn overlapping_deny(
        &self,
        action: Action,
        filter: &[Symbol],
        is_excluded: impl Fn(&[u8]) -> bool,
    ) -> Option<String> {
        let overlaps =
            |rule: &&Rule| !is_excluded(rule.glob.prefix()) && rule.glob.overlaps(filter);
        self.deny_rules(action, ResourceKind::Subject).find(overlaps).map(Rule::reason)
    }

    fn deny_rules(&self, action: Action, kind: ResourceKind) -> impl Iterator<Item = &Rule> {
        self.kinds[kind as usize].deny.iter().filter(move |rule| rule.actions.has(action))
    }

    /// Returns `true` if a grant uses `${client}`, so other clients of the same user can have
    /// different permissions.
    pub fn depends_on_client_id(&self) -> bool {
        let rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        rules.into_iter().any(|Rule { grant, .. }| {
            grant.pattern.depends_on_client_id()
                || grant.unless_key.as_ref().is_some_and(|keys| keys.contains("{client_id}"))
        })
    }

    /// Returns `true` if the client would have other permissions if its address were unknown.
    pub fn depends_on_address(&self) -> bool {
        let mut rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        rules.any(|rule| rule.grant.network.is_some())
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
        let has_action = |rule: &&Rule| rule.actions.has(action);
        if !allow.iter().filter(has_action).any(|rule| rule.glob.covers(filter))
            || deny.iter().filter(has_action).any(|rule| rule.glob.covers(filter))
        {
            FilterCoverage::None
        } else if deny.iter().filter(has_action).any(|rule| rule.glob.overlaps(filter)) {
            FilterCoverage::Partial
        } else {
            FilterCoverage::Full
        }
    }

    /// Like [`Permissions::decide`], and also reports the deciding grant.
    pub fn explain(&self, action: Action, kind: ResourceKind, name: &[u8]) -> Explanation {
        let (decision, rule) = self.deciding_rule(action, kind, name);
        let reason = match rule {
            Some(rule) => rule.reason(),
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
                if rule.actions.has(action) && rule.glob.matches(name) {
                    return (decision, Some(rule));
                }
            }
        }
        (Decision::NoMatch, None)
    }
}
