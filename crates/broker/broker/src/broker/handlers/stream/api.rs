//! Admits and counts the calls of a stream API, and applies the limits on a tenant's streams.

use std::sync::atomic::Ordering;

use broker_api::{
    ApiAccount, ApiCall, Durability, NewRecord, Notice, Reply, RequestError, ScheduleSubjects,
};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use hashbrown::HashSet;
use model::filter::Filter;
use model::record::Address;
use model::subject::Subject;
use security::{Action, Permissions, ResourceKind};

use crate::auth::denies;
use crate::auth::permissions::{can_receive, describe_permission};
use crate::broker::borrow::{ReadHandler, StreamHandler};
use crate::broker::handle::BrokerHandle;
use crate::context::Context;
use crate::context::message::detached_address;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::limits::resources::stored_bytes;
use crate::request_context::RequestContext;

impl ReadHandler<'_> {
    /// Authorizes and executes a step of a call.
    pub(crate) fn api_call(&self, cx: &mut RequestContext<'_>, reply_to: ReplyTo, call: ApiCall) {
        let (to, get) = match call {
            ApiCall::Admit(to) => (to, None),
            ApiCall::Get(to, get) => (to, Some(get)),
            ApiCall::Count { failed } => {
                add(&cx.shared.counters.stream_api_calls, 1);
                add(&cx.shared.counters.stream_api_errors, usize::from(failed));
                return cx.reply(reply_to, Reply::Done);
            }
        };
        let conn = reply_to.conn;
        let permissions =
            cx.permissions.clone().unwrap_or_else(|| cx.shared.authorizer.permissions(conn));
        if let Err(denied) = denies::check_address(&permissions, Action::Publish, &to) {
            cx.deny(conn, denied);
            if get.is_none() {
                return cx.reject(reply_to, RequestError::PermissionDenied);
            }
            cx.sink.notice(conn, Notice::PublishDenied(detached_address(&to)));
            return cx.reply(reply_to, Reply::Done);
        }
        let is_own = |name: &String| **name == *cx.shared.tenant;
        if cx.shared.node.get().stream_limits.disabled_tenants.iter().any(is_own) {
            return cx.reject(reply_to, RequestError::Reserved);
        }
        let Some(get) = get else { return cx.reply(reply_to, Reply::Done) };
        match self.permission_handler().check_get(&permissions, &get) {
            Ok(()) => self.get_records(cx, reply_to, get),
            Err(denied) => {
                cx.deny(conn, denied);
                cx.reject(reply_to, RequestError::PermissionDenied);
            }
        }
    }
}

impl BrokerHandle {
    /// Checks the schedules among records that a client writes together. They can be copies, which
    /// no session has parsed.
    pub(crate) fn check_written_schedules(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        records: &[NewRecord],
    ) -> Result<(), String> {
        let is_allowed = |action| {
            permissions.allows_all(action, ResourceKind::Subject)
                && !denies::has_deny(permissions, action)
        };
        if is_allowed(Action::Publish) && is_allowed(Action::Consume) {
            return Ok(());
        }
        records.iter().try_for_each(|new| {
            let Address::Subject(_, subject) = &new.to else { return Ok(()) };
            let found = cx
                .shared
                .protocols
                .0
                .iter()
                .find_map(|protocol| protocol.schedule(subject, &new.record));
            self.check_schedule(cx, permissions, found.map(|found| found.subjects()).as_ref())
        })
    }

    /// Checks that the publisher of a schedule could do what the schedule does.
    pub(crate) fn check_schedule(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        schedule: Option<&ScheduleSubjects>,
    ) -> Result<(), String> {
        let Some(ScheduleSubjects { target, source, .. }) = schedule else { return Ok(()) };
        let denied = |action, subject: &Subject| {
            describe_permission((action, ResourceKind::Subject, subject.as_bytes()))
        };
        if !permissions.allows(Action::Publish, ResourceKind::Subject, target.as_bytes()) {
            return Err(denied(Action::Publish, target));
        }
        if !target.is_private() && denies::restricts_routes(permissions) {
            self.check_route(cx, permissions, &Address::shared(target.clone()), &[])?;
        }
        let Some(source) = source else { return Ok(()) };
        denies::check_filter(permissions, Action::Consume, &Filter::literal(source))?;
        if can_receive(permissions, source) { Ok(()) } else { Err(denied(Action::Consume, source)) }
    }
}

/// The number of streams that a tenant can have unless a limit is configured.
const DEFAULT_STREAMS: u64 = 100_000;

impl StreamHandler<'_> {
    /// Checks that the tenant can have one more stream.
    pub(super) fn check_stream_count(&self, cx: &RequestContext<'_>) -> Result<(), RequestError> {
        let is_reached = |limit: u64| {
            self.catalog.stream_count() as u64 >= limit
                && client_streams(self.catalog).count() as u64 >= limit
        };
        match is_reached(cx.shared.node.get().stream_limits.streams.unwrap_or(DEFAULT_STREAMS)) {
            true => Err(RequestError::Limit("streams per tenant")),
            false => Ok(()),
        }
    }
}

fn client_streams(catalog: &Catalog) -> impl Iterator<Item = &Stream> {
    catalog.streams().filter(|stream| !stream.internal)
}

/// Returns the streams that must reject records, because the tenant has reached the size limit
/// for their kind of storage.
pub(crate) fn full_streams(catalog: &Catalog, cx: &RequestContext<'_>) -> HashSet<Bytes> {
    let limits = &cx.shared.node.get().stream_limits;
    let mut full = HashSet::new();
    for (is_memory, limit) in [(true, limits.memory_bytes), (false, limits.disk_bytes)] {
        let streams = || {
            client_streams(catalog)
                .filter(move |stream| (stream.durability == Durability::Memory) == is_memory)
        };
        let used = || streams().map(|stream| stored_bytes(cx, stream)).sum::<u64>();
        if (is_memory && cx.shared.resources.are_memory_streams_full())
            || limit.is_some_and(|limit| used() >= limit)
        {
            full.extend(streams().map(|stream| stream.name.clone()));
        }
    }
    full
}

/// Returns the calls and limits of the tenant.
pub(super) fn api_account(cx: &RequestContext<'_>) -> ApiAccount {
    let (node, quota) = (cx.shared.node.get(), cx.shared.authorizer.tenant_quota());
    let lower = |limit: Option<u64>, quota| limit.into_iter().chain(quota).min();
    ApiAccount {
        calls: cx.shared.counters.stream_api_calls.load(Ordering::Relaxed),
        failed_calls: cx.shared.counters.stream_api_errors.load(Ordering::Relaxed),
        max_streams: lower(node.stream_limits.streams, quota.streams),
        max_memory_bytes: lower(node.stream_limits.memory_bytes, quota.memory_bytes),
        max_disk_bytes: lower(node.stream_limits.disk_bytes, quota.stored_bytes),
    }
}
