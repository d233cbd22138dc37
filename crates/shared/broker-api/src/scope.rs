//! The subjects that a client can receive.

use std::sync::Arc;

use model::subject::{Subject, is_site_reply};
use model::system_subjects::birth_of;
use security::{Action, Decision, Permissions, ResourceKind};

/// The subjects that a client can receive, as the allow and deny patterns of its grants. Subject
/// filters could not express patterns such as `sensor-*`.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Scope(pub Arc<Permissions>);

impl Scope {
    /// Returns `true` if the client can receive the messages of a subject.
    pub fn contains(&self, subject: &Subject) -> bool {
        can_receive(&self.0, subject)
    }
}

/// Returns `true` if a subject is that of a reply that waits for the link of a site, and the client is
/// not edge sync. Such a reply is meant only for its requester, whatever the grants allow (ADR 161).
#[inline]
pub fn is_foreign_reply(permissions: &Permissions, subject: &[u8]) -> bool {
    is_site_reply(subject) && !permissions.is_sync_service()
}

/// Returns `true` if the permissions allow receiving a subject. A reply inbox needs no grant. A
/// deny for a Sparkplug birth also covers its certificate.
pub fn can_receive(permissions: &Permissions, subject: &Subject) -> bool {
    if is_foreign_reply(permissions, subject.as_bytes()) {
        return false;
    }

    let is_denied = |birth| permissions.denies(Action::Consume, ResourceKind::Subject, birth);
    match permissions.decide(Action::Consume, ResourceKind::Subject, subject.as_bytes()) {
        Decision::Allowed => !birth_of(subject.as_bytes()).is_some_and(is_denied),
        Decision::Denied => false,
        Decision::NoMatch => subject.is_inbox() && !permissions.is_explicit(),
    }
}
