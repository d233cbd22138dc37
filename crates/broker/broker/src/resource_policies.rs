//! The policies of a tenant, which change the settings of matching queues and exchanges (ADR 82).
//!
//! ```text
//! key = ["o" for an operator policy, or "u"][name]
//! row = [pattern][apply to][priority]([key][flags: is a number][number or text])*
//! ```

use std::cmp::Reverse;
use std::sync::Arc;

use broker_api::{
    AppliedPolicies, Declare, ExchangeDeclaration, PolicyKind, PolicyValue, Protocol,
    QueueDeclaration, ResourcePolicy,
};
use bytes::Bytes;
use catalog::row::{Reader, Writer};
use storage::{Engine, Op};

use crate::auth::creators::{Creators, DeadLetterCreators, RouteKey};
use crate::context::tables::{OpenError, each_row, table};
use crate::routing::groups::is_shared_queue;

/// Maximum of [`ResourcePolicies::match_cost`] in KiB. It bounds the time for which the declaration
/// of a queue or exchange holds the broker's lock.
pub(crate) const MATCH_COST_KIB_MAX: usize = 128;
/// Maximum of [`ResourcePolicies::memory`] in MiB, for each 1,024 policies that a tenant can have.
pub(crate) const MEMORY_MIB_MAX: usize = 16;

/// Returns `true` if the pattern of a policy matches a name within its limit of steps.
fn matches(policy: &ResourcePolicy, name: &[u8]) -> bool {
    policy.pattern.try_match(name).unwrap_or_else(|| {
        model::reached_limits::report("steps per match of a policy pattern");
        false
    })
}

/// Policies by descending priority, and then by name. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResourcePolicies(Arc<[Arc<ResourcePolicy>]>);

impl ResourcePolicies {
    pub(crate) fn restore(engine: &dyn Engine) -> Result<Self, OpenError> {
        let mut policies = Vec::new();
        each_row(engine, table::POLICIES, |key, row| {
            let Some(policy) = decode(&key, row) else { return false };
            policies.push(Arc::new(policy));
            true
        })?;
        Ok(Self::sorted(policies))
    }

    fn sorted(mut all: Vec<Arc<ResourcePolicy>>) -> Self {
        all.sort_by_cached_key(|policy| (Reverse(policy.priority), policy.name.clone()));
        Self(all.into())
    }

    pub(crate) fn all(&self) -> &[Arc<ResourcePolicy>] {
        &self.0
    }

    /// Returns the work of matching a name against all patterns, as their compiled size in bytes.
    pub(crate) fn match_cost(&self) -> usize {
        self.0.iter().map(|policy| policy.pattern.match_cost()).sum()
    }

    /// Estimates the memory of all patterns in bytes, including the caches of their matches.
    pub(crate) fn memory(&self) -> usize {
        self.0.iter().map(|policy| policy.pattern.memory()).sum()
    }

    /// Returns the policies with one of them replaced or removed, and the operation that stores this.
    pub(crate) fn with(
        &self,
        (name, kind): (&str, PolicyKind),
        policy: Option<ResourcePolicy>,
    ) -> (Self, Op) {
        let prefix = if kind == PolicyKind::Operator { 'o' } else { 'u' };
        let table = table::POLICIES;
        let key = Bytes::from(format!("{prefix}{name}"));
        let op = match &policy {
            Some(policy) => Op::Put { table, key, value: encode(policy) },
            None => Op::Remove { table, key },
        };

        let others = self.0.iter().filter(|other| other.name != name || other.kind != kind);
        (Self::sorted(others.cloned().chain(policy.map(Arc::new)).collect()), op)
    }

    /// Returns the effect of the policies on a queue or exchange, or `None` if none applies. The
    /// queues of shared subscriptions have limits of their own.
    pub(crate) fn apply(
        &self,
        protocols: &[Box<dyn Protocol>],
        declared: &Declare,
    ) -> Option<AppliedPolicies> {
        let name = match declared {
            Declare::Queue(queue) if !is_shared_queue(&queue.name) => &queue.name,
            Declare::Exchange(exchange) => &exchange.name,
            Declare::Queue(_) => {
                return None;
            }
        };

        let matching = self.0.iter().filter(|policy| matches(policy, name));
        let matching: Vec<&ResourcePolicy> = matching.map(|policy| &**policy).collect();
        if matching.is_empty() {
            return None;
        }
        protocols.iter().find_map(|protocol| protocol.apply_policies(declared, &matching))
    }

    /// Returns the declaration of a queue with the options that the policies give it.
    pub(crate) fn queue(
        &self,
        protocols: &[Box<dyn Protocol>],
        declared: &QueueDeclaration,
    ) -> QueueDeclaration {
        match self.apply(protocols, &Declare::Queue(declared.clone())) {
            Some(AppliedPolicies { effective: Declare::Queue(queue), .. }) => queue,
            Some(_) | None => declared.clone(),
        }
    }

    /// Returns the client that has declared a queue, and the one whose policy gives it its
    /// dead-letter route or changes it. The result is `None` if neither is known.
    pub(crate) fn creators_of(
        &self,
        protocols: &[Box<dyn Protocol>],
        creators: &Creators,
        declared: &QueueDeclaration,
    ) -> Option<Arc<DeadLetterCreators>> {
        let policy = self.dead_letter_policy_key(protocols, declared);
        let policy_author = policy.and_then(|key| creators.get(&key));
        let route_author = creators.get(&RouteKey::dead_letters(&declared.name));
        let mut authors: Vec<_> = policy_author.into_iter().chain(route_author).cloned().collect();
        authors.dedup_by(|a, b| Arc::ptr_eq(a, b));

        let declarer = creators.get(&RouteKey::queue(&declared.name)).cloned();
        if authors.is_empty() && declarer.is_none() {
            return None;
        }
        Some(Arc::new(DeadLetterCreators { authors, declarer }))
    }

    /// Returns the key of the policy that sets or changes the dead-letter route of a queue.
    fn dead_letter_policy_key(
        &self,
        protocols: &[Box<dyn Protocol>],
        declared: &QueueDeclaration,
    ) -> Option<RouteKey> {
        let applied = self.apply(protocols, &Declare::Queue(declared.clone()))?;
        let Declare::Queue(effective) = &applied.effective else { return None };
        if effective.options().dead_letter == declared.options().dead_letter {
            return None;
        }
        Some(RouteKey::policy(&applied.policy?))
    }

    /// Returns the declaration of an exchange with the options that the policies give it.
    pub(crate) fn exchange(
        &self,
        protocols: &[Box<dyn Protocol>],
        declared: &ExchangeDeclaration,
    ) -> ExchangeDeclaration {
        match self.apply(protocols, &Declare::Exchange(declared.clone())) {
            Some(AppliedPolicies { effective: Declare::Exchange(exchange), .. }) => exchange,
            Some(_) | None => declared.clone(),
        }
    }
}

fn encode(policy: &ResourcePolicy) -> Bytes {
    let mut row = Writer::default()
        .bytes(policy.pattern.as_str().as_bytes())
        .bytes(policy.apply_to.as_bytes())
        .number(policy.priority.cast_unsigned());
    for (key, value) in &policy.definition {
        row = row.bytes(key.as_bytes());
        row = match value {
            PolicyValue::Number(number) => row.flags(&[true]).number(number.cast_unsigned()),
            PolicyValue::Text(text) => row.flags(&[false]).bytes(text.as_bytes()),
        };
    }
    row.finish()
}

/// Decodes the row of a policy, or returns `None` if it is malformed.
fn decode(key: &[u8], row: Bytes) -> Option<ResourcePolicy> {
    let text = |row: &mut Reader| String::from_utf8(row.bytes().ok()?.to_vec()).ok();
    // The key is one letter for the kind of policy, followed by its name.
    let (kind, name) = std::str::from_utf8(key).ok()?.split_at_checked(1)?;
    let row = &mut Reader::new(row).ok()?;

    let mut policy = ResourcePolicy {
        name: name.to_owned(),
        kind: if kind == "o" { PolicyKind::Operator } else { PolicyKind::User },
        pattern: security::NameRegex::parse_policy(&text(row)?).ok()?,
        apply_to: text(row)?,
        priority: row.number().ok()?.cast_signed(),
        definition: broker_api::PolicyDefinition::new(),
    };

    while !row.is_done() {
        let key = text(row)?;
        let [is_number] = row.flags().ok()?;
        let value = if is_number {
            PolicyValue::Number(row.number().ok()?.cast_signed())
        } else {
            PolicyValue::Text(text(row)?)
        };
        policy.definition.insert(key, value);
    }
    Some(policy)
}
