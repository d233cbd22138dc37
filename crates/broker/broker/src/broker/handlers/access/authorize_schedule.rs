//! Authorizes a schedule when it is published, and applies its author's denies to each run (ADR 110).

use std::sync::Arc;

use broker_api::{ConnId, NewRecord, RequestError, ScheduleSubjects};
use model::filter::Filter;
use model::record::{Address, Record};
use model::subject::Subject;
use security::{Action, Denial, Permissions, ResourceKind};

use crate::auth::denies;
use crate::auth::permissions::{can_receive, lacks_permission};
use crate::auth::principal::Principal;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::publish::delayed::count_dropped_due;
use crate::request_context::RequestContext;
use crate::streams::schedules::{ScheduleRun, parse_schedule};

impl TenantHandle {
    /// Checks the schedules among records that a client writes together. They can be copies, which
    /// no session has parsed.
    pub(crate) fn check_written_schedules(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        records: &[NewRecord],
    ) -> Result<(), Denial> {
        let is_allowed = |action| {
            permissions.allows_all(action, ResourceKind::Subject)
                && !denies::has_deny(permissions, action)
        };
        if is_allowed(Action::Publish) && is_allowed(Action::Consume) {
            return Ok(());
        }

        records.iter().try_for_each(|new| {
            let schedule = parse_schedule(&cx.shared.protocols.0, &new.to, &new.record);
            let subjects = schedule.map(|schedule| schedule.subjects());
            self.check_schedule(cx, permissions, subjects.as_ref())
        })
    }

    /// Checks that the publisher of a schedule could do what the schedule does.
    pub(crate) fn check_schedule(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        schedule: Option<&ScheduleSubjects>,
    ) -> Result<(), Denial> {
        let Some(ScheduleSubjects { target, source, .. }) = schedule else { return Ok(()) };
        let denied = |action, subject: &Subject| {
            lacks_permission(action, ResourceKind::Subject, subject.as_bytes())
        };

        if !permissions.allows(Action::Publish, ResourceKind::Subject, target.as_bytes()) {
            return Err(denied(Action::Publish, target));
        }
        if !target.is_private() && denies::restricts_routes(permissions) {
            let no_headers = &[];
            self.check_route(cx, permissions, &Address::shared(target.clone()), no_headers)?;
        }

        let Some(source) = source else { return Ok(()) };
        denies::check_filter(permissions, Action::Consume, &Filter::literal(source))?;
        if can_receive(permissions, source) { Ok(()) } else { Err(denied(Action::Consume, source)) }
    }

    /// Returns `true` unless a deny of its author stops a run. Like a delayed message, a schedule
    /// was authorized when it was accepted. A denial is counted and recorded in the audit log.
    pub(crate) fn authorize_run(&mut self, cx: &RequestContext<'_>, run: &ScheduleRun) -> bool {
        let Some(author) = &run.author else { return true };
        let principal = Principal::decode(author.clone()).map(Arc::new);
        let permissions = cx.shared.authorizer.denies_of(&principal);
        let check_source =
            |source| denies::check_filter(&permissions, Action::Consume, &Filter::literal(source));
        let checked = run.source.iter().try_for_each(check_source).and_then(|()| {
            self.check_publish_denies(cx, None, &permissions, &run.message.to, &run.message)
        });
        let Err(denial) = checked else { return true };
        cx.deny_principal(&principal, None, denial);
        let reason = RequestError::PermissionDenied;
        count_dropped_due(cx, principal.as_deref(), None, &run.message.to, &reason);
        false
    }
}

/// Replaces the properties that only the broker may set, because a copied record brings its own.
/// `author` is the client, if it was authorized to publish the record as a schedule.
#[inline(always)]
pub(crate) fn reset_broker_properties(
    cx: &RequestContext<'_>,
    record: &mut Record,
    author: Option<ConnId>,
) {
    let Some(properties) = &mut record.properties else { return };
    properties.published_subject = None;
    properties.sender = None;
    properties.schedule_author = author.map(|conn| {
        let principal = cx.shared.authorizer.principal(conn);
        principal.map(|principal| principal.encode_with_client()).unwrap_or_default()
    });
}
