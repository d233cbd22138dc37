//! Applies deny grants to data that is reached under another name (ADR 38).
//!
//! An allow grant is needed only for the name that a request uses. A deny grant for any other name
//! on the way to the data overrides it. Denies for streams need no check here, because they are
//! compiled into denies for the streams' subjects.
//!
//! Every check returns the denied permission.

use broker_api::{BindTarget, Binding, Message};
use bytes::Bytes;
use catalog::Catalog;
use hashbrown::HashSet;
use model::filter::Filter;
use model::record::{Address, Exchange};
use model::system_subjects::{ALARMS, AdminSubject};
use security::{Action, Denial, Permissions, ResourceKind, Symbol};

use super::permissions::{grant_name, lacks_permission, resource_of, symbols};
use crate::routing::bindings::{declared_name, exchange_named};
use crate::routing::groups::shared_queue_filter;

/// Maximum number of a queue's filters that one request compares with the deny grants. Messages
/// from further bindings are checked on delivery, like all others.
const FILTERS_COMPARED_MAX: usize = 256;
/// Maximum number of pairs of bound exchanges and queues that one request follows upstream.
const UPSTREAM_PAIRS_MAX: usize = 2_048;

/// The kinds of resources through which messages pass on their way to a consumer.
const ROUTE_KINDS: [ResourceKind; 3] =
    [ResourceKind::Subject, ResourceKind::Queue, ResourceKind::Exchange];

/// Returns `true` if a grant denies `action` on some subject, queue or exchange.
pub(crate) fn has_deny(permissions: &Permissions, action: Action) -> bool {
    ROUTE_KINDS.into_iter().any(|kind| permissions.has_deny(action, kind))
}

/// Returns `true` if a grant can deny a publish because of its route.
pub(crate) fn restricts_routes(permissions: &Permissions) -> bool {
    has_deny(permissions, Action::Publish) || permissions.has_key_deny(Action::Publish)
}

/// Returns `true` if a deny for publishing can apply to an exchange or a queue that is bound to a
/// subject. A stream queue also has the name of a stream.
pub(crate) fn restricts_bindings(permissions: &Permissions) -> bool {
    let named = [ResourceKind::Queue, ResourceKind::Exchange, ResourceKind::Stream];
    named.into_iter().any(|kind| permissions.has_deny(Action::Publish, kind))
        || permissions.has_key_deny(Action::Publish)
}

/// Fails if a grant denies the permission.
pub(crate) fn check_name(
    permissions: &Permissions,
    action: Action,
    kind: ResourceKind,
    name: &[u8],
) -> Result<(), Denial> {
    let is_denied = permissions.denies(action, kind, &grant_name(kind, name));
    if is_denied { Err(lacks_permission(action, kind, name)) } else { Ok(()) }
}

/// Returns `true` if a filter names the replies that wait for the link of a site, and the client is not
/// edge sync. See [`broker_api::is_foreign_reply`].
pub(crate) fn names_foreign_replies(permissions: &Permissions, filter: &Filter) -> bool {
    filter.names_site_replies() && !permissions.is_sync_service()
}

/// Describes a grant that denies `action` on a subject that the filter may match.
pub(crate) fn overlapping_deny(
    permissions: &Permissions,
    action: Action,
    filter: &Filter,
) -> Option<String> {
    if action == Action::Consume && names_foreign_replies(permissions, filter) {
        return Some("only edge sync reads the replies that wait for a site's link".to_owned());
    }
    if !permissions.has_deny(action, ResourceKind::Subject) {
        return None;
    }
    let is_excluded = |prefix: &[u8]| {
        filter.skips_private() && (prefix.starts_with(b"$") || prefix.starts_with(b"_INBOX/"))
    };
    permissions.overlapping_deny(action, &symbols(filter), is_excluded)
}

/// Fails if a grant denies `action` on any subject that the filter may match.
pub(crate) fn check_filter(
    permissions: &Permissions,
    action: Action,
    filter: &Filter,
) -> Result<(), Denial> {
    match overlapping_deny(permissions, action, filter) {
        Some(_) => Err(lacks_filter(action, filter)),
        None => Ok(()),
    }
}

fn lacks_filter(action: Action, filter: &Filter) -> Denial {
    lacks_permission(action, ResourceKind::Subject, filter.to_string().as_bytes())
}

/// Checks the reading of an admin subject, by a subscription or from its stream.
pub(crate) fn check_admin_subject(
    permissions: &Permissions,
    admin: AdminSubject,
) -> Result<(), Denial> {
    if !permissions.allows(Action::Describe, ResourceKind::Admin, admin.area.as_bytes()) {
        return Err(Denial::lacks(Action::Describe, ResourceKind::Admin, admin.area));
    }
    // All readers get the same message, which can name any object of any tenant.
    if admin.subject == ALARMS && permissions.hides_objects() {
        return Err(Denial::HiddenAlarms);
    }
    Ok(())
}

/// Checks a subscription, which is denied if it can receive nothing. A member of the group with the
/// key `group` is denied if it cannot receive everything, because it would take the group's messages.
pub(crate) fn check_subscription(
    permissions: &Permissions,
    filter: &Filter,
    group: Option<&Bytes>,
) -> Result<(), Denial> {
    if let Some(admin) = AdminSubject::of_filter(filter) {
        check_admin_subject(permissions, admin)?;
    }

    if let Some(group) = group {
        check_filter(permissions, Action::Consume, filter)?;
        return match shared_queue_filter(group) {
            Some(_) => check_name(permissions, Action::Consume, ResourceKind::Queue, group),
            None => Ok(()),
        };
    }

    let is_denied = permissions.has_deny(Action::Consume, ResourceKind::Subject)
        && permissions.denies_all_subjects(Action::Consume, &symbols(filter));
    if is_denied { Err(lacks_filter(Action::Consume, filter)) } else { Ok(()) }
}

/// Checks an action on a queue. The queue of a shared subscription also stands for its subjects.
pub(crate) fn check_queue(
    permissions: &Permissions,
    action: Action,
    queue: &Bytes,
) -> Result<(), Denial> {
    check_name(permissions, action, ResourceKind::Queue, queue)?;
    if !permissions.has_any_deny(ResourceKind::Subject) {
        return Ok(());
    }

    let on_subjects = match action {
        Action::Publish => Action::Publish,
        Action::Describe => return Ok(()),
        // These actions receive the subscription's messages or keep them from its members.
        Action::Consume | Action::Create | Action::Delete | Action::Alter | Action::Purge => {
            Action::Consume
        }
    };
    shared_queue_filter(queue)
        .map_or(Ok(()), |filter| check_filter(permissions, on_subjects, &filter))
}

/// Checks an action on the subject, exchange or queue of an address.
pub(crate) fn check_address(
    permissions: &Permissions,
    action: Action,
    address: &Address,
) -> Result<(), Denial> {
    match (address, resource_of(address)) {
        (Address::Queue(name), _) => check_queue(permissions, action, name),
        (Address::Subject(..), Some((kind, name))) => check_name(permissions, action, kind, name),
        (Address::Subject(..), None) => Ok(()),
    }
}

/// Checks the consumption of a message from a queue: its address, and for a dead letter also its
/// earlier addresses and queues.
pub(crate) fn check_message(permissions: &Permissions, message: &Message) -> Result<(), Denial> {
    check_address(permissions, Action::Consume, &message.address)?;
    let subject = message.subject().map(|subject| subject.as_bytes());
    if let Some(birth) = subject.and_then(model::system_subjects::birth_of) {
        check_name(permissions, Action::Consume, ResourceKind::Subject, birth)?;
    }
    check_deaths(permissions, message)
}

/// Checks the consumption of the addresses and queues that a dead letter has passed.
pub(crate) fn check_deaths(permissions: &Permissions, message: &Message) -> Result<(), Denial> {
    let deaths = message.record.properties.iter().flat_map(|properties| &properties.deaths);
    for death in deaths {
        check_queue(permissions, Action::Consume, &death.queue)?;
        check_address(permissions, Action::Consume, &death.address)?;
    }
    Ok(())
}

/// Checks the routing key of a message for a declared exchange. On the shared exchange, a condition
/// on keys is a deny for subjects.
pub(crate) fn check_routing_key(permissions: &Permissions, to: &Address) -> Result<(), Denial> {
    let Address::Subject(exchange, _) = to else { return Ok(()) };
    check_routing_key_in(permissions, exchange, to)
}

/// Like [`check_routing_key`], for an exchange that a message for `to` passes.
pub(crate) fn check_routing_key_in(
    permissions: &Permissions,
    exchange: &Exchange,
    to: &Address,
) -> Result<(), Denial> {
    let Address::Subject(_, subject) = to else { return Ok(()) };
    let Some(name) = declared_name(exchange) else { return Ok(()) };
    let key = || subject.as_bytes().iter().map(|byte| Symbol::Byte(*byte)).collect();
    if !permissions.denies_key(Action::Publish, name, key) {
        return Ok(());
    }
    let exchange = String::from_utf8_lossy(name).into_owned();
    Err(Denial::ExchangeKey { action: Action::Publish, exchange, key: subject.to_string() })
}

/// Checks the key of a binding from a declared exchange.
pub(crate) fn check_binding_key(
    permissions: &Permissions,
    source: &Exchange,
    filter: &Filter,
) -> Result<(), Denial> {
    let Some(name) = declared_name(source) else { return Ok(()) };
    if !permissions.denies_key(Action::Consume, name, || symbols(filter)) {
        return Ok(());
    }
    let exchange = String::from_utf8_lossy(name).into_owned();
    Err(Denial::ExchangeKey { action: Action::Consume, exchange, key: filter.to_string() })
}

/// Checks both ends of a binding.
pub(crate) fn check_binding(permissions: &Permissions, binding: &Binding) -> Result<(), Denial> {
    check_exchange(permissions, Action::Consume, &binding.source, &binding.filter)?;
    match &binding.target {
        BindTarget::Queue(name) => check_queue(permissions, Action::Publish, name),
        BindTarget::Exchange(name) => {
            check_exchange(permissions, Action::Publish, &exchange_named(name), &binding.filter)
        }
    }
}

/// Checks an action on a declared exchange, or on the matching subjects of another one.
pub(crate) fn check_exchange(
    permissions: &Permissions,
    action: Action,
    exchange: &Exchange,
    filter: &Filter,
) -> Result<(), Denial> {
    match declared_name(exchange) {
        Some(name) => check_name(permissions, action, ResourceKind::Exchange, name),
        None => check_filter(permissions, action, filter),
    }
}

/// Checks the consumption of a queue: the queue, the filters that are bound to it, and the
/// exchanges that lead to it.
pub(crate) fn check_queue_sources(
    catalog: &Catalog,
    permissions: &Permissions,
    queue: &Bytes,
) -> Result<(), Denial> {
    check_queue(permissions, Action::Consume, queue)?;
    let target = BindTarget::Queue(queue.clone());
    if permissions.has_deny(Action::Consume, ResourceKind::Subject) {
        let bindings = catalog.bindings_to(&target).take(FILTERS_COMPARED_MAX);
        for binding in bindings.filter(|binding| declared_name(&binding.source).is_none()) {
            check_filter(permissions, Action::Consume, &binding.filter)?;
        }
    }
    check_upstream(catalog, permissions, target)
}

/// Checks the consumption of an exchange and of the exchanges that lead to it.
///
/// Removing a binding or the exchange needs this check. A queue would otherwise keep its messages
/// and lose the bindings that show that they are denied.
pub(crate) fn check_exchange_sources(
    catalog: &Catalog,
    permissions: &Permissions,
    exchange: &[u8],
) -> Result<(), Denial> {
    check_name(permissions, Action::Consume, ResourceKind::Exchange, exchange)?;
    check_upstream(catalog, permissions, BindTarget::Exchange(Bytes::copy_from_slice(exchange)))
}

/// Fails if the client is denied consuming from any exchange that leads to `target` through
/// bindings. It also fails if there are too many bindings to follow: the check cannot be left to
/// delivery, because a message does not record the exchanges that it has passed.
fn check_upstream(
    catalog: &Catalog,
    permissions: &Permissions,
    target: BindTarget,
) -> Result<(), Denial> {
    if !permissions.has_deny(Action::Consume, ResourceKind::Exchange) {
        return Ok(());
    }

    let mut visited = HashSet::new();
    let mut next = vec![target];
    let mut pairs = 0;
    while let Some(target) = next.pop() {
        for source in catalog.sources_of(&target) {
            pairs += 1;
            if pairs > UPSTREAM_PAIRS_MAX {
                return Err(Denial::TooManyBindings(UPSTREAM_PAIRS_MAX));
            }
            // Only a declared exchange has a name that a deny for exchanges can match.
            if let Some(name) = declared_name(source)
                && visited.insert(source)
            {
                check_name(permissions, Action::Consume, ResourceKind::Exchange, name)?;
                next.push(BindTarget::Exchange(Bytes::copy_from_slice(name)));
            }
        }
    }
    Ok(())
}
