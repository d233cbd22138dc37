//! Policies, which change the settings of the queues and exchanges whose names match (ADR 82).
//!
//! The broker stores them and matches the names. A protocol gives their keys a meaning.

use security::NameRegex;

use crate::Declare;

/// The settings of a policy, by key.
pub type PolicyDefinition = std::collections::BTreeMap<String, PolicyValue>;

/// The value of one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyValue {
    /// An integer.
    Number(i64),
    /// A text.
    Text(String),
}

/// Distinguishes the policies of users from those with which an operator limits them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    /// An ordinary policy.
    User,
    /// A policy whose limits apply on top of those of the other policies.
    Operator,
}

/// A policy of one tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourcePolicy {
    /// The name. Policies and operator policies have separate names.
    pub name: String,
    /// Whether it is a user's or an operator's.
    pub kind: PolicyKind,
    /// The names of the queues and exchanges.
    pub pattern: NameRegex,
    /// The protocol's term for the types of resources.
    pub apply_to: String,
    /// Among the matching policies, only the one with the highest priority applies.
    pub priority: i64,
    /// The settings.
    pub definition: PolicyDefinition,
}

/// The effect of the policies on one queue or exchange.
#[derive(Debug)]
pub struct AppliedPolicies {
    /// The name of the policy that applies.
    pub policy: Option<String>,
    /// The name of the operator policy that applies.
    pub operator_policy: Option<String>,
    /// The settings of both.
    pub definition: PolicyDefinition,
    /// The declaration with its effective options. Its arguments are the declared ones.
    pub effective: Declare,
}
