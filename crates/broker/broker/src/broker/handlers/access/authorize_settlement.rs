//! Decides whether a connection can still remove the messages of a queue.
//!
//! The settlement of an outstanding delivery needs no check, because a connection loses its
//! deliveries together with its permission. The client still has their tags, so a settlement that
//! names a message without an outstanding delivery is checked.

use std::collections::BTreeMap;

use broker_api::{BindTarget, ConnId};
use bytes::Bytes;
use catalog::Catalog;
use security::{Action, Denial, Permissions, ResourceKind};

use super::authorize::check_rebind;
use crate::auth::denies;
use crate::auth::permissions::{can_consume, lacks_permission};
use crate::context::ids::QueueId;
use crate::queues::Queues;
use crate::request_context::RequestContext;

/// Authorizes the tags of one request, with one check for each of their queues.
#[derive(Debug)]
pub(crate) struct SettlementCheck {
    conn: ConnId,
    is_allowed: BTreeMap<QueueId, bool>,
}

impl SettlementCheck {
    pub(crate) fn new(conn: ConnId) -> Self {
        Self { conn, is_allowed: BTreeMap::new() }
    }

    /// Returns `true` if the connection can settle the messages of a queue. A denial is audited.
    pub(crate) fn allows(
        &mut self,
        cx: &RequestContext<'_>,
        catalog: &Catalog,
        queues: &Queues,
        id: QueueId,
    ) -> bool {
        let conn = self.conn;
        *self.is_allowed.entry(id).or_insert_with(|| {
            // A running consumer proves the permission, because it is cancelled when that is lost.
            if queues.consumers_of(conn).any(|(_, consumed)| consumed == id) {
                return true;
            }

            let permissions = cx.shared.authorizer.permissions(conn);
            let checked = check_settlement(catalog, queues, &permissions, id);
            let Err(denial) = checked else { return true };
            cx.deny(conn, denial);
            false
        })
    }
}

/// Checks that a client can hold and settle the messages of a queue.
pub(crate) fn check_settlement(
    catalog: &Catalog,
    queues: &Queues,
    permissions: &Permissions,
    id: QueueId,
) -> Result<(), Denial> {
    // A delivery can outlive its queue, and its message then has no place to return to.
    let Some(queue) = queues.get(id) else { return Ok(()) };
    let name = &queue.declaration.name;
    if queue.declaration.options().is_subscription {
        check_subscription_consumer(catalog, permissions, name)
    } else {
        check_consumer(catalog, permissions, name)
    }
}

/// Checks that a client can continue to consume a queue.
pub(crate) fn check_consumer(
    catalog: &Catalog,
    permissions: &Permissions,
    queue: &Bytes,
) -> Result<(), Denial> {
    if !can_consume(permissions, queue) {
        return Err(lacks_permission(Action::Consume, ResourceKind::Queue, queue));
    }
    denies::check_queue_sources(catalog, permissions, queue)
}

/// Like [`check_consumer`], for a queue that serves as a subscription. Its consumer has bound the
/// queue itself, with a permission that it still needs.
pub(crate) fn check_subscription_consumer(
    catalog: &Catalog,
    permissions: &Permissions,
    queue: &Bytes,
) -> Result<(), Denial> {
    check_consumer(catalog, permissions, queue)?;
    for binding in catalog.bindings_to(&BindTarget::Queue(queue.clone())) {
        check_rebind(permissions, binding)?;
    }
    Ok(())
}
