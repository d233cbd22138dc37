//! Maps addresses, filters, streams and queues to the resources that grants name.

use std::borrow::Cow;

pub(crate) use broker_api::can_receive;
use broker_api::{Limit, RequestError};
use bytes::Bytes;
use model::filter::{Filter, FilterToken, WildcardScope};
use model::record::{Address, Exchange};
use model::render;
use model::subject::{INBOX, Subject};
use security::{
    Action, Decision, Denial, FilterCoverage, Permissions, ResourceKind, Symbol, TenantName,
};

use super::denies::{check_queue, check_subscription, names_foreign_replies};
use crate::routing::bindings::EXCHANGE_PREFIX;
use crate::routing::groups::{queue_label, shared_queue_filter};

/// Each of these permissions on a stream implies the permission to describe it.
pub(crate) const STREAM_ACTIONS: [Action; 5] =
    [Action::Consume, Action::Publish, Action::Alter, Action::Delete, Action::Purge];

/// Decides whether a client can use a filter that also matches subjects that are denied to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeniedSubjects {
    /// Every matching subject must be allowed.
    Reject,
    /// The filter is accepted, and the denied subjects are left out on delivery.
    Skip,
}

/// Permission checks in terms of the broker's resources.
pub(crate) trait PermissionChecks {
    /// Returns `true` if a filter can be subscribed to.
    fn can_subscribe(&self, exchange: &Exchange, filter: &Filter, denied: DeniedSubjects) -> bool;
    /// Returns `true` if an action is allowed on every stream and view, whatever it contains.
    fn allows_all_streams(&self, action: Action) -> bool;
}

impl PermissionChecks for Permissions {
    fn can_subscribe(&self, exchange: &Exchange, filter: &Filter, denied: DeniedSubjects) -> bool {
        if let Some(declared) = exchange.name().and_then(|name| name.strip_prefix(EXCHANGE_PREFIX))
        {
            return self.allows(Action::Consume, ResourceKind::Exchange, declared.as_bytes());
        }
        if names_foreign_replies(self, filter) {
            return false;
        }
        if self.allows_all(Action::Consume, ResourceKind::Subject) {
            return true;
        }
        if let Some(subject) = filter.as_literal() {
            return self.allows(Action::Consume, ResourceKind::Subject, subject.as_bytes());
        }

        match self.coverage(Action::Consume, ResourceKind::Subject, &symbols(filter)) {
            FilterCoverage::Full => true,
            FilterCoverage::Partial => denied == DeniedSubjects::Skip,
            FilterCoverage::None => false,
        }
    }

    fn allows_all_streams(&self, action: Action) -> bool {
        self.allows_all(action, ResourceKind::Stream)
            && !self.is_explicit()
            && !self.has_deny(action, ResourceKind::Subject)
            && !self.has_deny(action, ResourceKind::Queue)
            && (action != Action::Consume || !self.has_deny(action, ResourceKind::Exchange))
    }
}

/// The total length of what one request compares with the grants of its client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MatchedBytes {
    pub(crate) names: usize,
    /// The filters of views.
    pub(crate) filters: usize,
}

impl MatchedBytes {
    pub(crate) fn of_names(names: usize) -> Self {
        Self { names, filters: 0 }
    }
}

/// Checks that the grants of a client can be matched against one request in about 0.2 seconds.
///
/// The grants of the default tenant are not limited, because only the server's administrators give
/// them.
pub(crate) fn check_matching_cost(
    tenant: &TenantName,
    permissions: &Permissions,
    matched: impl FnOnce() -> MatchedBytes,
) -> Result<(), RequestError> {
    const STEPS_MAX: usize = 32 << 20;
    /// Fewer bytes of names cannot reach the limit with the grants that a tenant's administrator can give.
    const UNCHECKED_BYTES_MAX: usize = 16 << 10;
    const KINDS: [ResourceKind; 4] =
        [ResourceKind::Subject, ResourceKind::Stream, ResourceKind::Queue, ResourceKind::Exchange];

    if tenant.is_default() {
        return Ok(());
    }
    let MatchedBytes { names, filters } = matched();
    if names <= UNCHECKED_BYTES_MAX && filters == 0 {
        return Ok(());
    }

    let steps_per_byte: usize =
        KINDS.into_iter().map(|kind| permissions.steps_per_byte(kind)).sum();
    let pattern_steps = steps_per_byte.saturating_mul(names + filters);
    let filter_steps = permissions.steps_per_filter_byte().saturating_mul(filters);
    if pattern_steps.saturating_add(filter_steps) > STEPS_MAX {
        return Err(RequestError::Limit(Limit::PermissionStepsPerRequest));
    }
    Ok(())
}

/// Estimates the steps of checking a message for an address.
#[inline]
pub(crate) fn address_steps(permissions: &Permissions, address: &Address) -> usize {
    let Some(cost) = permissions.check_cost() else { return 0 };
    cost.of_name(match address {
        Address::Queue(name) => name.len(),
        Address::Subject(exchange, subject) => {
            exchange.name().map_or(0, str::len) + subject.as_bytes().len()
        }
    })
}

/// Estimates the steps of deciding whether a list shows a resource with this name and these filters.
pub(crate) fn listing_steps(permissions: &Permissions, name: &[u8], filters: &[Filter]) -> usize {
    /// Each action that implies `describe` needs its own check.
    const CHECKS: usize = 1 + STREAM_ACTIONS.len();

    let Some(cost) = permissions.check_cost() else { return 0 };
    let filter_bytes = filters.iter().map(|filter| symbols(filter).len()).sum();
    cost.of_name(name.len()).saturating_add(cost.of_filter(filter_bytes)).saturating_mul(CHECKS)
}

/// Returns the name under which grants know a resource.
pub(crate) fn grant_name(kind: ResourceKind, name: &[u8]) -> Cow<'_, [u8]> {
    if kind == ResourceKind::Queue { queue_label(name) } else { Cow::Borrowed(name) }
}

/// Returns the denial of a permission, with the [name](grant_name) that a grant needs.
pub(crate) fn lacks_permission(action: Action, kind: ResourceKind, name: &[u8]) -> Denial {
    Denial::lacks(action, kind, grant_name(kind, name))
}

/// Returns `true` if a grant gives the permission that a denial lacks. It serves only for reports,
/// because the authorization of a request has further rules.
pub(crate) fn has_grant_for(permissions: &Permissions, denial: &Denial) -> bool {
    let Denial::Lacks { action, kind, ref name } = *denial else { return false };
    let name = name.as_bytes();
    match (action, kind) {
        (_, ResourceKind::Stream) => has_stream_grant(permissions, action, name),
        (Action::Consume, ResourceKind::Subject) => has_subscription_grant(permissions, name),
        (
            Action::Describe,
            ResourceKind::Queue
            | ResourceKind::Exchange
            | ResourceKind::Group
            | ResourceKind::TransactionalId,
        ) => can_describe(permissions, kind, name),
        _ => permissions.allows(action, kind, name),
    }
}

/// Returns `true` if the grants allow a subscription to the filter with this text.
fn has_subscription_grant(permissions: &Permissions, text: &[u8]) -> bool {
    // Only the stored form can express the filters of all protocols. Grants ignore its scope.
    let stored = Bytes::from([&[WildcardScope::All as u8], text].concat());
    let Ok(filter) = Filter::from_bytes(&stored) else { return false };
    permissions.can_subscribe(&Exchange::SHARED, &filter, DeniedSubjects::Skip)
}

fn has_stream_grant(permissions: &Permissions, action: Action, name: &[u8]) -> bool {
    let kind = ResourceKind::Stream;
    if permissions.denies(action, kind, name) {
        return false;
    }

    // A grant for a subject also covers the stream of that name, and each action implies `describe`.
    let subject = render::stream_name::parse(name).ok();
    let allows = |action| {
        let allows_subject = |subject: &Subject| {
            permissions.allows(action, ResourceKind::Subject, subject.as_bytes())
        };
        permissions.allows(action, kind, name) || subject.as_ref().is_some_and(allows_subject)
    };
    allows(action) || (action == Action::Describe && STREAM_ACTIONS.into_iter().any(allows))
}

/// Returns `true` if the resource with this [name](grant_name) can be described. The permission to use or
/// to create it implies that, unless describing is denied explicitly.
pub(crate) fn can_describe(permissions: &Permissions, kind: ResourceKind, name: &[u8]) -> bool {
    let others = [Action::Consume, Action::Publish, Action::Create];
    match permissions.decide(Action::Describe, kind, name) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => {
            others.into_iter().any(|action| permissions.allows(action, kind, name))
        }
    }
}

/// Returns `true` if a queue can be consumed. For the queue of a shared subscription, permission
/// for all subjects of its filter is enough.
pub(crate) fn can_consume(permissions: &Permissions, queue: &Bytes) -> bool {
    if check_queue(permissions, Action::Consume, queue).is_err() {
        return false;
    }

    let has_grant = permissions.allows(Action::Consume, ResourceKind::Queue, &queue_label(queue));
    let Some(filter) = shared_queue_filter(queue) else { return has_grant };
    check_subscription(permissions, &filter, Some(queue)).is_ok()
        && (has_grant
            || permissions.can_subscribe(&Exchange::SHARED, &filter, DeniedSubjects::Reject))
}

/// Returns `true` for a subject to which only the server publishes, whatever the grants allow.
#[inline]
pub(crate) fn is_reserved(kind: ResourceKind, name: &[u8]) -> bool {
    kind == ResourceKind::Subject && model::system_subjects::is_reserved(name)
}

/// Returns `true` if the address is a reply inbox.
pub(crate) fn is_inbox(address: &Address) -> bool {
    let Address::Subject(exchange, subject) = address else { return false };
    exchange.is_shared() && subject.is_inbox()
}

/// Returns the resource kind and name that grants use for an address. Returns `None` for internal
/// addresses, which only their owner can know and which need no grant.
pub(crate) fn resource_of(address: &Address) -> Option<(ResourceKind, &[u8])> {
    match address {
        Address::Queue(name) => Some((ResourceKind::Queue, name)),
        Address::Subject(exchange, subject) => match exchange.name() {
            None => Some((ResourceKind::Subject, subject.as_bytes())),
            Some(name) => match name.strip_prefix(EXCHANGE_PREFIX) {
                Some(exchange) => Some((ResourceKind::Exchange, exchange.as_bytes())),
                None if subject.is_private() => Some((ResourceKind::Subject, subject.as_bytes())),
                None => None,
            },
        },
    }
}

/// Names the resource of an address, for the log.
pub(crate) fn describe_address(to: &Address) -> String {
    resource_of(to).map_or_else(
        || "an internal address".to_owned(),
        |(kind, name)| format!("{} {}", kind.as_str(), name.escape_ascii()),
    )
}

/// Converts a filter to the symbols that the grant matcher uses. `Symbol::One` is one token. `Any`
/// and `Rest` are zero or more tokens: `Any` at the start, and `Rest` elsewhere, where it includes
/// the separator before each token.
pub(crate) fn symbols(filter: &Filter) -> Vec<Symbol> {
    let mut symbols = Vec::new();
    let mut first = true;
    for token in filter.tokens() {
        let can_match_nothing = matches!(token, FilterToken::TailZero | FilterToken::AnyZero);
        if !first && !can_match_nothing {
            symbols.push(Symbol::Byte(b'/'));
        }

        match token {
            FilterToken::TailZero | FilterToken::AnyZero if first => {
                // Leave `first` set, so that the next token gets no separator: this wildcard can
                // match nothing, and the subject then begins with that token.
                symbols.push(Symbol::Any);
                continue;
            }
            FilterToken::TailZero | FilterToken::AnyZero => symbols.push(Symbol::Rest),
            FilterToken::TailOne => symbols.extend([Symbol::One, Symbol::Rest]),
            FilterToken::Literal(bytes) => {
                symbols.extend(bytes.iter().map(|byte| Symbol::Byte(*byte)));
            }
            FilterToken::One => symbols.push(Symbol::One),
        }
        first = false;
    }
    symbols
}

/// Checks that the permissions allow publishing to an address.
pub(crate) fn check_publish_address(permissions: &Permissions, to: &Address) -> Result<(), Denial> {
    match resource_of(to) {
        Some((kind, name))
            if is_reserved(kind, name) || !permissions.allows(Action::Publish, kind, name) =>
        {
            Err(lacks_permission(Action::Publish, kind, name))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the reply inbox that a queue name stands for.
pub(crate) fn inbox_named(name: &[u8]) -> Option<Subject> {
    let has_prefix = name.strip_prefix(INBOX)?.starts_with(b".");
    if has_prefix { render::queue_name::parse(name).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use security::{AccessPolicy, Identity};

    use super::*;

    #[test]
    fn denial_is_compared_with_grants_like_its_request() {
        let consume = |filter: &str| Denial::lacks(Action::Consume, ResourceKind::Subject, filter);
        let describe = |queue: &str| Denial::lacks(Action::Describe, ResourceKind::Queue, queue);
        let cases = [
            ("allow consume subject barn/*", consume("barn/#"), false),
            ("allow consume subject barn/*", consume("barn/door"), true),
            ("allow consume subject barn/**", consume("barn/#"), true),
            ("allow consume subject barn/**", consume("barn/+/#"), true),
            ("allow consume queue jobs", describe("jobs"), true),
            ("allow consume queue jobs", describe("mail"), false),
        ];
        for (grant, denial, expected) in cases {
            let identity = Identity {
                builtin: false,
                grants: vec![grant.parse().expect("a grant")].into(),
                ..Identity::builtin("ada")
            };
            let permissions = AccessPolicy::default().permissions(&identity, b"pump");
            assert_eq!(has_grant_for(&permissions, &denial), expected, "{grant}: {denial}");
        }
    }
}
