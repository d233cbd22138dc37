//! The compiled permissions of one client. They are checked on every request, so unrestricted
//! actions have a fast path.
//!
//! A grant is a stored allow or deny, and a rule is its compiled form. The source of a rule names
//! the user or role that has the grant. A shared part holds rules that many clients have in common.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;

use crate::compiler::Origin;
use crate::cost::{CheckCost, Holder, compiled_bytes};
use crate::memory::{Charge, heap_bytes};
use crate::pattern::{Glob, STATE_STEPS, routing_key};
use crate::rule::{self, CHECK_STEPS_MAX, Rule, is_too_long};
use crate::{
    AccountUser, Action, Actions, DEFAULT_TENANT, Effect, Grant, NameRegex, Pattern,
    PermissionsCompiler, ResourceKind, Symbol, TenantName,
};

/// The memory up to which a client has its own copy of stored grants, which is the fastest to check.
const COPIED_BYTES_MAX: usize = 8 << 10;

/// The streams that store the registrations, tasks and runs of all agents, and their large values.
const AGENT_STREAMS: [&str; 3] = ["mq9.mail", "mq9.agents", "mq9.values"];
/// The streams that store the messages of all mailboxes, including the tasks of agents.
const MQ9_STREAMS: [&str; 4] = ["mq9.mail", "mq9.state", "mq9.agents", "mq9.values"];

/// The user as which edge sync runs. No client can have this name.
const SYNC_USER: &[u8] = b"$sync";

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
    /// The further rules of large users and roles. The bit sets in `kinds` include them.
    shared: Vec<SharedPart>,
    /// `true` if a deny extends to the filters of streams in a named tenant. These change after the
    /// grant was stored, so each check counts its steps for them. The encoding omits it.
    counts_captured: bool,
    /// See [`Self::is_sync_service`]. The encoding omits it.
    is_sync_service: bool,
    /// `true` if a deny for another tenant can hide an object there. The encoding omits it.
    hides_foreign_objects: bool,
    /// It includes the shared parts, and is zero in the default tenant. The encoding omits it.
    cost: CheckCost,
    charge: Charge,
}

/// Rules that the clients of a user or role share. They have no shared parts themselves.
#[derive(Debug)]
struct SharedPart(Arc<Permissions>);

/// The compiler keeps equal rules in one allocation, so their addresses are enough to compare them.
impl PartialEq for SharedPart {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedPart {}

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

impl KindRules {
    fn with_effect(&self, effect: Effect) -> &[Rule] {
        match effect {
            Effect::Allow => &self.allow,
            Effect::Deny => &self.deny,
        }
    }

    /// Computes the bit sets from the rules.
    fn summarize(&mut self) {
        self.unrestricted = 0;
        self.denied = 0;
        for bit in 0..u8::BITS {
            let has_action = |rule: &Rule| rule.actions.has_bit(bit);
            if self.deny.iter().any(has_action) {
                self.denied |= 1 << bit;
            } else if self.allow.iter().any(|rule| has_action(rule) && rule.glob.is_everything()) {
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

/// The kinds of resources that alarms name, and the actions whose deny can hide such a name.
const NAMED_KINDS: [ResourceKind; 5] = [
    ResourceKind::Subject,
    ResourceKind::Stream,
    ResourceKind::Queue,
    ResourceKind::Group,
    ResourceKind::Agent,
];
const REVEALING_ACTIONS: [Action; 2] = [Action::Describe, Action::Consume];
/// The areas of the admin API whose objects alarms name.
const NAMED_AREAS: [&str; 4] = ["connections", "connectors", "pipelines", "sites"];

fn can_hide_objects(grant: &Grant) -> bool {
    grant.effect == Effect::Deny
        && NAMED_KINDS.contains(&grant.kind)
        && REVEALING_ACTIONS.into_iter().any(|action| grant.actions.has(action))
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
    /// The tenant in which the permissions apply.
    pub(crate) tenant: &'a TenantName,
    /// Without it, all rules are copied, and denies for streams do not extend to subjects.
    pub(crate) compiler: Option<&'a PermissionsCompiler>,
    /// The estimated memory of the stored grants that were copied.
    copied_bytes: usize,
}

impl<'a> PermissionsBuilder<'a> {
    pub(crate) fn new(user: &'a [u8], client: &'a [u8]) -> Self {
        Self {
            user,
            client,
            permissions: Permissions::default(),
            include_allow_rules: true,
            address: None,
            tenant: &TenantName::DEFAULT,
            compiler: None,
            copied_bytes: 0,
        }
    }

    /// Adds the grants of a stored user or role, which is `origin`. They are copied if they fit
    /// into `COPIED_BYTES_MAX`, and otherwise shared with the other clients of that user or role.
    pub(crate) fn add_stored(
        &mut self,
        source: &str,
        origin: &Arc<impl Any + Send + Sync>,
        grants: &[Grant],
        holder: Holder,
    ) {
        // The compiler holds the shared rules, so all grants are copied if there is none.
        let Some(compiler) = self.compiler else {
            self.add(source, grants);
            return;
        };
        if let Some(copied_bytes) = self.copied_bytes_with(grants) {
            self.copied_bytes = copied_bytes;
            self.add(source, grants);
            return;
        }

        // The grants are too large to copy. Copy only those that differ by client, and share the
        // rest.
        self.add(source, grants.iter().filter(|grant| holder.is_per_client(grant)));

        // Each effect has its own shared part, because some clients get only the denies.
        for effect in [Effect::Deny, Effect::Allow] {
            let is_shared = |grant: &&Grant| grant.effect == effect && !holder.is_per_client(grant);
            let is_included = effect == Effect::Deny || self.include_allow_rules;
            if !is_included || !grants.iter().any(|grant| is_shared(&grant)) {
                continue;
            }

            let compile = || self.compile_shared_part(source, grants.iter().filter(is_shared));
            let origin = Arc::downgrade(origin);
            let part = compiler.shared(source, effect, origin as Origin, compile);
            self.permissions.shared.push(SharedPart(part));
        }
    }

    /// Compiles grants that are the same for all clients, and so need no client id or address.
    fn compile_shared_part<'g>(
        &self,
        source: &str,
        grants: impl IntoIterator<Item = &'g Grant>,
    ) -> Permissions {
        let no_client_id = b"";
        let mut part = Self::new(self.user, no_client_id);
        part.tenant = self.tenant;
        part.compiler = self.compiler;
        part.add(source, grants);
        part.finish()
    }

    /// Returns `copied_bytes` after a copy of `grants`, or `None` if that exceeds the limit.
    fn copied_bytes_with(&self, grants: &[Grant]) -> Option<usize> {
        let mut bytes = self.copied_bytes;
        for grant in grants {
            bytes += compiled_bytes(grant);
            if bytes > COPIED_BYTES_MAX {
                return None;
            }
        }
        Some(bytes)
    }

    /// Compiles grants into the client's own rules. Explanations name `source` as their origin.
    pub(crate) fn add<'g>(&mut self, source: &str, grants: impl IntoIterator<Item = &'g Grant>) {
        let source: Arc<str> = source.into();
        for grant in grants {
            if !self.include_allow_rules && grant.effect == Effect::Allow {
                continue;
            }
            if !grant.applies_in(self.tenant) {
                self.permissions.hides_foreign_objects |= can_hide_objects(grant);
                continue;
            }
            self.add_grant(grant, &source);
        }
    }

    /// Compiles a grant for this client. `source` names the user or role that has it.
    fn add_grant(&mut self, grant: &Grant, source: &Arc<str>) {
        match grant.effect {
            Effect::Allow => self.add_allow(grant, source),
            Effect::Deny => self.add_deny(grant, source),
        }
    }

    /// Adds an allow, unless it is for a network that the client is not known to be in.
    fn add_allow(&mut self, grant: &Grant, source: &Arc<str>) {
        if let Some(network) = grant.network
            && !self.address.is_some_and(|address| network.contains(address))
        {
            return;
        }

        // Allow nothing if the user name or client id is unsafe to substitute into the pattern.
        let separator = grant.kind.separator();
        let Some(glob) = grant.pattern.bind(self.user, self.client, separator) else { return };
        let Some(glob) = self.apply_key_condition(grant, glob) else { return };
        let rule = Rule::new(grant, actions_of(grant), glob, source);
        self.permissions.kinds[grant.kind as usize].allow.push(rule);
    }

    /// Adds a deny. One for a network also applies if the client's address is unknown.
    fn add_deny(&mut self, grant: &Grant, source: &Arc<str>) {
        // Deny all names if the user name or client id is unsafe to substitute into the pattern.
        let separator = grant.kind.separator();
        let glob = grant.pattern.bind(self.user, self.client, separator);
        let glob = glob.unwrap_or_else(|| Glob::everything(separator));

        if let Some(network) = grant.network
            && self.address.is_some_and(|address| !network.contains(address))
        {
            // The client is outside the denied network. Add a rule that denies no action, so that
            // `depends_on_address` still sees that the address has affected the permissions.
            let rule = Rule::new(grant, Actions::default(), glob, source);
            self.permissions.kinds[grant.kind as usize].deny.push(rule);
            return;
        }

        // Apply an `unless-key` clause. No rule is left to add if the clause exempts all routing
        // keys, or if the deny is for exchanges, which this call stores as a separate `KeyRule`.
        let Some(glob) = self.apply_key_condition(grant, glob) else { return };
        let rule = Rule::new(grant, actions_of(grant), glob, source);
        self.permissions.kinds[grant.kind as usize].deny.push(rule);

        // Also deny the streams that store mailboxes or agents, because they expose the same data.
        if grant.kind == ResourceKind::Mailbox {
            self.deny_streams(&MQ9_STREAMS, grant, source);
        } else if grant.kind == ResourceKind::Agent {
            // These include the mailboxes, which hold the inputs of the agents' tasks.
            self.deny_streams(&AGENT_STREAMS, grant, source);
        }
    }

    /// Applies the grant's `unless-key` condition, which exempts ("spares") some routing keys.
    ///
    /// Returns the glob for the grant's ordinary rule, or `None` if it needs no such rule: either
    /// all keys are spared, or the grant is for exchanges and is added here as a [`KeyRule`].
    fn apply_key_condition(&mut self, grant: &Grant, glob: Glob) -> Option<Glob> {
        let Some(condition) = &grant.unless_key else { return Some(glob) };

        let user = String::from_utf8_lossy(self.user);
        let client = String::from_utf8_lossy(self.client);
        let vhost =
            if self.tenant.is_of_protocol() { DEFAULT_TENANT } else { self.tenant.grant_name() };
        // This is `None` if these values make the expression too large. No key is then spared.
        let spared = condition.compile([&user, vhost, &client]);
        if spared.as_ref().is_some_and(NameRegex::is_everything) {
            return None;
        }

        if grant.kind == ResourceKind::Exchange {
            let rule = KeyRule { actions: grant.actions, exchanges: glob, spared };
            self.permissions.keys.push(rule);
            return None;
        }

        // Any other grant with a condition is for `subject **`, so its glob can be replaced.
        Some(spared.map_or(glob, Glob::unless_key))
    }

    /// Adds the queue permissions of a user with a JWT, and makes all permissions explicit.
    pub(crate) fn add_account_user(&mut self, user: &AccountUser) {
        let mut rules = AccountUserRules::default();
        for permission in &user.queue_permissions {
            let effect = permission.subjects.effect;
            if effect == Effect::Allow {
                self.add(QUEUE_PERMISSION, std::slice::from_ref(&permission.subjects));
            }

            let bind = |grant: &Grant| grant.pattern.bind(b"", b"", grant.kind.separator());
            if let Some(subjects) = bind(&permission.subjects)
                && let Some(groups) = bind(&permission.groups)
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
        if actions == Actions::default() {
            return;
        }

        let kind = ResourceKind::Stream;
        let globs = names
            .iter()
            .filter_map(|name| name.parse::<Pattern>().ok()?.bind(b"", b"", kind.separator()));
        let rule = |glob| Rule::new(grant, actions, glob, source);
        self.permissions.kinds[kind as usize].deny.extend(globs.map(rule));
    }

    /// Adds the denies for subjects that denies for streams and for the origins of copies imply, and computes the bit sets.
    pub(crate) fn finish(self) -> Permissions {
        let mut permissions = self.permissions;
        permissions.is_sync_service = self.user == SYNC_USER;
        if let Some(compiler) = self.compiler {
            let kinds = &mut permissions.kinds;
            let implied = compiler.implied_denies(&kinds[ResourceKind::Stream as usize].deny);
            kinds[ResourceKind::Subject as usize].deny.extend(implied);
            let inherited =
                compiler.copies.inherited_denies(|kind| kinds[kind as usize].deny.iter());
            kinds[ResourceKind::Subject as usize].deny.extend(inherited);

            let memory = permissions.own_memory();
            permissions.charge = compiler.charge(memory);

            // Only the server's administrators give the grants of the default tenant, so their cost
            // is not counted.
            if !compiler.tenant().is_default() {
                permissions.cost = permissions.estimate_cost(memory);
                // A rule's `captured` has the subject filters of the streams that it denies.
                // Streams change later, so each check must count the cost of those filters.
                let has_captured = permissions
                    .rules(Effect::Deny, ResourceKind::Subject)
                    .any(|rule| !rule.captured.is_empty());
                permissions.counts_captured = has_captured;
            }
        }

        Self::compute_fast_path(&mut permissions);
        permissions
    }

    /// Computes the bit sets of unrestricted and denied actions, from the client's own and shared
    /// rules. An action is unrestricted if a rule allows it for every name and none denies it.
    fn compute_fast_path(permissions: &mut Permissions) {
        for (kind, rules) in permissions.kinds.iter_mut().enumerate() {
            rules.allow.shrink_to_fit();
            rules.deny.shrink_to_fit();

            rules.summarize();
            for SharedPart(part) in &permissions.shared {
                rules.unrestricted |= part.kinds[kind].unrestricted;
                rules.denied |= part.kinds[kind].denied;
            }
            rules.unrestricted &= !rules.denied;
        }
    }
}

impl wire::Wire for Permissions {
    fn encode(&self, out: &mut wire::Encoder) {
        if self.shared.is_empty() {
            out.list(&self.kinds);
            return;
        }

        let joined = ResourceKind::ALL.map(|kind| KindRules {
            allow: self.rules(Effect::Allow, kind).cloned().collect(),
            deny: self.rules(Effect::Deny, kind).cloned().collect(),
            ..KindRules::default()
        });
        out.list(&joined);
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

    /// Returns `true` for edge sync, which alone reads the replies that wait for the link of a site.
    /// No grant can give that permission, just as none opens the inbox of another user (ADR 161).
    pub fn is_sync_service(&self) -> bool {
        self.is_sync_service
    }

    /// Returns `true` if a subject that usually needs no allow grant cannot be published to.
    pub fn forbids_publishing(&self, subject: &[u8]) -> bool {
        match self.is_explicit() {
            true => !self.allows(Action::Publish, ResourceKind::Subject, subject),
            false => self.denies(Action::Publish, ResourceKind::Subject, subject),
        }
    }

    /// Returns `true` if the permissions of a NATS user JWT have no allow for a subscription, or
    /// deny its queue group. The denies of its subjects are not checked.
    pub fn forbids_subscription(&self, filter: &[Symbol], queue: Option<&[u8]>) -> bool {
        let Some(rules) = &self.account_user else { return false };

        let rules_with = |effect| rules.queues.iter().filter(move |rule| rule.effect == effect);
        if let Some(queue) = queue {
            let is_group_denied = rules_with(Effect::Deny)
                .any(|rule| rule.subjects.overlaps(filter) && rule.groups.matches(queue));
            if is_group_denied {
                return true;
            }

            // As in nats-server, a permission that names groups takes precedence over a plain one.
            let mut group_allows =
                rules_with(Effect::Allow).filter(|rule| rule.subjects.covers(filter)).peekable();
            if group_allows.peek().is_some() {
                return !group_allows.any(|rule| rule.groups.matches(queue));
            }
        }

        // Look for an allow that names no queue group. Skip the queue permissions among the allow
        // rules, because they apply only to their groups.
        let kind = ResourceKind::Subject;
        let is_too_long = self.is_filter_too_long(Action::Consume, kind, filter);
        let has_plain_allow = self
            .rules_for(Effect::Allow, Action::Consume, kind)
            .any(|rule| &*rule.source != QUEUE_PERMISSION && rule.covers(filter, is_too_long));
        !has_plain_allow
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

    /// Estimates the memory in bytes, without the shared parts.
    fn own_memory(&self) -> usize {
        let rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        let of_key_rule = |rule: &KeyRule| {
            size_of::<KeyRule>()
                + rule.exchanges.heap_bytes()
                + rule.spared.as_ref().map_or(0, NameRegex::memory)
        };
        heap_bytes(size_of::<Self>())
            + heap_bytes(size_of_val(&*self.shared))
            + rules.map(Rule::memory).sum::<usize>()
            + self.keys.iter().map(of_key_rule).sum::<usize>()
    }

    fn estimate_cost(&self, own_memory: usize) -> CheckCost {
        let rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        let of_key_rule = |rule: &KeyRule| {
            rule.exchanges.steps() + rule.spared.as_ref().map_or(0, NameRegex::steps)
        };
        let of_keys = self.keys.iter().map(of_key_rule);
        let of_globs = rules.flat_map(Rule::globs).map(Glob::steps);

        let mut cost = CheckCost::new(of_keys.chain(of_globs), own_memory);
        for SharedPart(part) in &self.shared {
            cost.add_part(&part.cost);
        }
        cost
    }

    /// Returns the cost of a check, or `None` if it need not be counted: the grants are few and simple,
    /// or they are those of the default tenant, which only the server's administrators give.
    #[inline]
    pub fn check_cost(&self) -> Option<&CheckCost> {
        (!self.cost.is_ordinary()).then_some(&self.cost)
    }

    /// Iterates over the client's own rules and the shared ones.
    fn parts(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.shared.iter().map(|part| &*part.0))
    }

    fn rules(&self, effect: Effect, kind: ResourceKind) -> impl Iterator<Item = &Rule> {
        self.parts().flat_map(move |part| part.kinds[kind as usize].with_effect(effect))
    }

    fn rules_for(
        &self,
        effect: Effect,
        action: Action,
        kind: ResourceKind,
    ) -> impl Iterator<Item = &Rule> {
        self.rules(effect, kind).filter(move |rule| rule.actions.has(action))
    }

    fn key_rules(&self, action: Action) -> impl Iterator<Item = &KeyRule> {
        self.parts().flat_map(|part| &part.keys).filter(move |rule| rule.actions.has(action))
    }

    /// Returns the steps for one byte of a name, of the globs that `can_match` selects.
    #[cold]
    fn steps(
        &self,
        action: Action,
        kind: ResourceKind,
        can_match: &dyn Fn(&Glob) -> bool,
    ) -> usize {
        let denies = self.rules_for(Effect::Deny, action, kind);
        let globs = denies.chain(self.rules_for(Effect::Allow, action, kind)).flat_map(Rule::globs);
        globs.filter(|glob| glob.steps() > 0 && can_match(glob)).map(Glob::steps).sum()
    }

    /// Returns `true` if the filters of the denied streams need more steps than one check can take.
    /// `steps_of` returns the steps for one of them, after the comparison of its prefix.
    #[cold]
    fn has_costly_captures(
        &self,
        action: Action,
        kind: ResourceKind,
        steps_of: &dyn Fn(&Glob) -> usize,
    ) -> bool {
        let streams = self.rules_for(Effect::Deny, action, kind).flat_map(|rule| &rule.captured);
        let mut steps = 0;
        for glob in streams.flat_map(|globs| globs.iter()) {
            steps += 1 + steps_of(glob);
            if steps > CHECK_STEPS_MAX {
                return true;
            }
        }
        false
    }

    /// Returns `true` if matching the name would take more steps than one check can take.
    #[inline]
    fn is_name_too_long(&self, action: Action, kind: ResourceKind, name: &[u8]) -> bool {
        let can_match = |glob: &Glob| name.starts_with(glob.prefix());
        let steps_of = |glob: &Glob| if can_match(glob) { glob.steps() * name.len() } else { 0 };
        (self.counts_captured && self.has_costly_captures(action, kind, &steps_of))
            || is_too_long(name.len(), || self.steps(action, kind, &can_match))
    }

    /// Like [`Self::is_name_too_long`], for a filter.
    fn is_filter_too_long(&self, action: Action, kind: ResourceKind, filter: &[Symbol]) -> bool {
        let can_match = |glob: &Glob| glob.agrees_with_prefix(filter);
        let steps_of = |glob: &Glob| {
            if can_match(glob) { (glob.steps() + STATE_STEPS) * filter.len() } else { 0 }
        };
        (self.counts_captured && self.has_costly_captures(action, kind, &steps_of))
            || is_too_long(filter.len(), || self.steps(action, kind, &can_match))
    }

    /// Returns the first rule with this effect that matches a name. This is the message path, where
    /// plain loops take fewer instructions than the iterators above.
    #[inline]
    fn matching_rule(
        &self,
        effect: Effect,
        action: Action,
        kind: ResourceKind,
        name: &[u8],
        is_too_long: bool,
    ) -> Option<&Rule> {
        let mut part = self;
        let mut shared = self.shared.iter();
        loop {
            for rule in part.kinds[kind as usize].with_effect(effect) {
                if rule.actions.has(action) && rule.matches(name, is_too_long) {
                    return Some(rule);
                }
            }
            part = &shared.next()?.0;
        }
    }

    /// Returns a bound on the steps that one check of this kind takes for each byte of a name. It is 0
    /// if the grants have only names and prefixes.
    pub fn steps_per_byte(&self, kind: ResourceKind) -> usize {
        let actions = kind.actions().iter().filter(|action| !self.allows_all(*action, kind));
        actions.map(|action| self.steps(action, kind, &|_| true)).max().unwrap_or(0)
    }

    /// Returns the steps that a comparison with all grants for subjects takes for each byte of a filter,
    /// besides those of [`Self::steps_per_byte`]. Its wildcards search even names and prefixes.
    pub fn steps_per_filter_byte(&self) -> usize {
        let rules = |effect| self.rules(effect, ResourceKind::Subject).count();
        STATE_STEPS * (rules(Effect::Allow) + rules(Effect::Deny))
    }

    /// Returns `true` if a grant denies `action` on some resource of this kind.
    pub fn has_deny(&self, action: Action, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].denied & (1 << action as u8) != 0
    }

    /// Returns `true` if a grant denies any action on some resource of this kind.
    pub fn has_any_deny(&self, kind: ResourceKind) -> bool {
        self.kinds[kind as usize].denied != 0
    }

    /// Returns `true` if a deny in any tenant can hide an object that an alarm names. Such a client
    /// must get no text that can name any object (ADR 173).
    pub fn hides_objects(&self) -> bool {
        let has_hiding_deny =
            |kind| REVEALING_ACTIONS.into_iter().any(|action| self.has_deny(action, kind));
        let is_denied =
            |area: &str| self.denies(Action::Describe, ResourceKind::Admin, area.as_bytes());

        self.hides_foreign_objects
            || self.shared.iter().any(|SharedPart(part)| part.hides_foreign_objects)
            || NAMED_KINDS.into_iter().any(has_hiding_deny)
            || NAMED_AREAS.into_iter().any(is_denied)
    }

    /// Returns `true` if a grant allows any action on some resource of this kind.
    pub fn has_any_allow(&self, kind: ResourceKind) -> bool {
        self.rules(Effect::Allow, kind).next().is_some()
    }

    /// Returns `true` if a grant allows more than describing on some resource of this kind.
    pub fn has_allow_beyond_describe(&self, kind: ResourceKind) -> bool {
        let describe = Actions::of([Action::Describe]);
        self.rules(Effect::Allow, kind).any(|rule| rule.actions != describe)
    }

    /// Returns `true` if a grant denies `action` on the named resource.
    pub fn denies(&self, action: Action, kind: ResourceKind, name: &[u8]) -> bool {
        if !self.has_deny(action, kind) {
            return false;
        }
        let is_too_long = self.is_name_too_long(action, kind, name);
        self.matching_rule(Effect::Deny, action, kind, name, is_too_long).is_some()
    }

    /// Returns `true` if a grant denies consuming a part of one of these origins.
    pub fn denies_origins(&self, origins: &[crate::Origin]) -> bool {
        crate::copies::is_any_denied(origins, |kind| self.rules(Effect::Deny, kind))
    }

    /// Returns `true` if a grant denies `action` on a named exchange for the routing key or binding
    /// key that `key` returns. It is called only if a grant has a condition on keys.
    pub fn denies_key(
        &self,
        action: Action,
        exchange: &[u8],
        key: impl Fn() -> Vec<Symbol>,
    ) -> bool {
        if self.keys.is_empty() && self.shared.is_empty() {
            return false;
        }

        // Find the denies for this exchange. A name is too long if matching it against all of them
        // would take too many steps.
        let name_steps = || self.key_rules(action).map(|rule| rule.exchanges.steps()).sum();
        let is_name_too_long = is_too_long(exchange.len(), name_steps);
        let rules: Vec<_> = self
            .key_rules(action)
            .filter(|deny| rule::matches(&deny.exchanges, exchange, Effect::Deny, is_name_too_long))
            .collect();
        if rules.is_empty() {
            return false;
        }

        let key = routing_key(key().into_iter());
        let key_steps = || rules.iter().flat_map(|rule| &rule.spared).map(NameRegex::steps).sum();
        if is_too_long(key.len(), key_steps) {
            // Deny a key that is too costly to match against the `unless-key` expressions.
            return true;
        }

        // A deny spares the keys that match its `unless-key` expression.
        let is_spared_by_all = rules
            .iter()
            .all(|rule| rule.spared.as_ref().is_some_and(|keys| keys.is_match(key.as_bytes())));
        !is_spared_by_all
    }

    /// Returns `true` if a grant denies `action` on a named exchange for some keys.
    pub fn has_key_deny(&self, action: Action) -> bool {
        let has_own = |part: &Self| part.keys.iter().any(|rule| rule.actions.has(action));
        has_own(self) || self.shared.iter().any(|part| has_own(&part.0))
    }

    /// Returns `true` if an allow grant names the tenant for which these permissions were compiled.
    pub fn names_tenant(&self) -> bool {
        let kinds = self.parts().flat_map(|part| &part.kinds);
        kinds.flat_map(|kind| &kind.allow).any(|rule| rule.grant.tenant.is_some())
    }

    /// Returns `true` if one grant denies `action` on every subject that a filter matches.
    pub fn denies_all_subjects(&self, action: Action, filter: &[Symbol]) -> bool {
        let kind = ResourceKind::Subject;
        let is_too_long = self.is_filter_too_long(action, kind, filter);
        self.rules_for(Effect::Deny, action, kind).any(|rule| rule.covers(filter, is_too_long))
    }

    /// Returns `true` if `action` may be allowed on a subject that a filter matches. False positives
    /// are possible.
    pub fn allows_some_subject(&self, action: Action, filter: &[Symbol]) -> bool {
        let kind = ResourceKind::Subject;
        let is_too_long = self.is_filter_too_long(action, kind, filter);
        self.rules_for(Effect::Allow, action, kind).any(|rule| rule.overlaps(filter, is_too_long))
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
        let kind = ResourceKind::Subject;
        let is_too_long = self.is_filter_too_long(action, kind, filter);
        let overlaps =
            |glob: &Glob| !is_excluded(glob.prefix()) && rule::overlaps(glob, filter, is_too_long);
        self.rules_for(Effect::Deny, action, kind)
            .find(|rule| rule.applies_unchecked(is_too_long) || rule.globs().any(overlaps))
            .map(Rule::reason)
    }

    /// Returns `true` if a grant uses `${client}`, so other clients of the same user can have
    /// different permissions.
    pub fn depends_on_client_id(&self) -> bool {
        // No shared rule depends on the client id or on the address.
        let mut rules = self.kinds.iter().flat_map(|kind| kind.allow.iter().chain(&kind.deny));
        rules.any(|rule| rule.grant.variables().clients > 0)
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

        let is_too_long = self.is_filter_too_long(action, kind, filter);
        let rules = |effect| self.rules_for(effect, action, kind);
        let covers = |rule: &Rule| rule.covers(filter, is_too_long);
        if !rules(Effect::Allow).any(covers) || rules(Effect::Deny).any(covers) {
            FilterCoverage::None
        } else if rules(Effect::Deny).any(|rule| rule.overlaps(filter, is_too_long)) {
            FilterCoverage::Partial
        } else {
            FilterCoverage::Full
        }
    }

    /// Like [`Permissions::decide`], and also reports the deciding grant.
    pub fn explain(&self, action: Action, kind: ResourceKind, name: &[u8]) -> Explanation {
        let (decision, rule) = self.deciding_rule(action, kind, name);
        let mut reason = match rule {
            Some(rule) => rule.reason(),
            None => {
                let name = String::from_utf8_lossy(name);
                format!("no grant allows {} {} {name}", action.as_str(), kind.as_str())
            }
        };

        if decision != Decision::Allowed && self.is_name_too_long(action, kind, name) {
            reason
                .push_str("; the name is too long for the wildcards and expressions of the grants, or for the \
                 filters of the denied streams");
        }
        Explanation { decision, reason }
    }

    fn deciding_rule(
        &self,
        action: Action,
        kind: ResourceKind,
        name: &[u8],
    ) -> (Decision, Option<&Rule>) {
        let is_too_long = self.is_name_too_long(action, kind, name);
        if self.has_deny(action, kind)
            && let Some(rule) = self.matching_rule(Effect::Deny, action, kind, name, is_too_long)
        {
            return (Decision::Denied, Some(rule));
        }
        match self.matching_rule(Effect::Allow, action, kind, name, is_too_long) {
            Some(rule) => (Decision::Allowed, Some(rule)),
            None => (Decision::NoMatch, None),
        }
    }
}
