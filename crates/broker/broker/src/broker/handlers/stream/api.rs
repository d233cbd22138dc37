//! Admits and counts the calls of a stream API, and applies the limits on a tenant's streams.
//!
//! A stream API, such as that of JetStream, is called by publishing to a subject. A call is
//! admitted if the client may publish to that subject and its tenant has the API.

use broker_api::{ApiAccount, ApiCall, Durability, Limit, Notice, Reply, RequestError};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use hashbrown::HashSet;
use model::record::Address;
use security::{Action, Denial, Permissions, TenantName};

use crate::auth::denies;
use crate::auth::permissions::resource_of;
use crate::broker::borrow::{ReadHandler, StreamHandler};
use crate::broker::handlers::access::authorize::check_permission;
use crate::context::Context;
use crate::context::message::detached_address;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::limits::resources::stored_bytes;
use crate::request_context::RequestContext;

impl ReadHandler<'_> {
    /// Handles a request that a protocol makes for a call of its stream API.
    pub(crate) fn api_call(&self, cx: &mut RequestContext<'_>, reply_to: ReplyTo, call: ApiCall) {
        match call {
            ApiCall::Admit(to) => admit_call(cx, reply_to, &to),
            ApiCall::Get(to, get) => self.admit_and_get(cx, reply_to, &to, get),
            // An attempt asks only for the permission check that precedes this handler.
            ApiCall::Attempt(..) => cx.reply(reply_to, Reply::Done),
            ApiCall::Count { failed } => {
                add(&cx.shared.counters.stream_api_calls, 1);
                if failed {
                    add(&cx.shared.counters.stream_api_errors, 1);
                }
                cx.reply(reply_to, Reply::Done);
            }
        }
    }

    /// Admits a call to the subject `to`, and replies with the records that it asks for.
    #[inline]
    fn admit_and_get(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        to: &Address,
        get: broker_api::GetRecords,
    ) {
        let conn = reply_to.conn;
        let permissions =
            cx.permissions.clone().unwrap_or_else(|| cx.shared.authorizer.permissions(conn));
        if let Err(denied) = check_call_subject(&permissions, to) {
            cx.deny(conn, denied);
            // Use a notice, because an error would mean that the read itself was denied.
            cx.sink.notice(conn, Notice::PublishDenied(detached_address(to)));
            cx.reply(reply_to, Reply::Done);
        } else if is_api_disabled(cx) {
            cx.reject(reply_to, RequestError::Reserved);
        } else if let Err(denied) = self.permission_handler().check_get(&permissions, &get) {
            cx.deny(conn, denied);
            cx.reject(reply_to, RequestError::PermissionDenied);
        } else {
            self.get_records(cx, reply_to, get);
        }
    }
}

/// Replies whether a call to the subject `to` is admitted.
fn admit_call(cx: &mut RequestContext<'_>, reply_to: ReplyTo, to: &Address) {
    let conn = reply_to.conn;
    let permissions =
        cx.permissions.clone().unwrap_or_else(|| cx.shared.authorizer.permissions(conn));
    if let Err(denied) = check_call_subject(&permissions, to) {
        cx.deny(conn, denied);
        cx.reject(reply_to, RequestError::PermissionDenied);
    } else if is_api_disabled(cx) {
        cx.reject(reply_to, RequestError::Reserved);
    } else {
        cx.reply(reply_to, Reply::Done);
    }
}

#[inline]
fn is_api_disabled(cx: &RequestContext<'_>) -> bool {
    let node = cx.shared.node.get();
    let limits = node.stream_limits.of_tenant(&cx.shared.tenant);
    let tenant = &cx.shared.tenant;
    // The entry for the default tenant also covers the tenants that replace it.
    let covers =
        |name: &TenantName| name == tenant || (name.is_default() && tenant.is_of_protocol());
    limits.disabled_tenants.iter().any(covers)
}

/// Checks the subject of a call. Explicit permissions must allow it. Others must only not deny it.
fn check_call_subject(permissions: &Permissions, to: &Address) -> Result<(), Denial> {
    match resource_of(to) {
        Some((kind, name)) if permissions.is_explicit() => {
            check_permission(permissions, Action::Publish, kind, name)?;
        }
        Some(_) | None => denies::check_address(permissions, Action::Publish, to)?,
    }
    check_without_partition(permissions, to)
}

/// Applies a deny for a subject of the API that names the stream `S` to the name `S:0` too, which
/// stands for a partition of the same stream.
fn check_without_partition(permissions: &Permissions, to: &Address) -> Result<(), Denial> {
    let Some((kind, name)) = resource_of(to) else { return Ok(()) };
    let mut start = 0;
    for token in name.split(|byte| *byte == b'/') {
        let digits = token.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        if let Some(stream) = token[..token.len() - digits].strip_suffix(b":") {
            let plain = [&name[..start], stream, &name[start + token.len()..]].concat();
            return denies::check_name(permissions, Action::Publish, kind, &plain);
        }
        start += token.len() + 1;
    }
    Ok(())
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
        let limit = cx.shared.node.get().stream_limits.of_tenant(&cx.shared.tenant).streams;
        match is_reached(limit.unwrap_or(DEFAULT_STREAMS)) {
            true => Err(RequestError::Limit(Limit::StreamsPerTenant)),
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
    let node = cx.shared.node.get();
    let limits = node.stream_limits.of_tenant(&cx.shared.tenant);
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
    let node = cx.shared.node.get();
    let quota = cx.shared.authorizer.tenant_quota();
    let limits = node.stream_limits.of_tenant(&cx.shared.tenant);
    let lower = |limit: Option<u64>, quota| limit.into_iter().chain(quota).min();
    ApiAccount {
        calls: cx.shared.counters.stream_api_calls.get(),
        failed_calls: cx.shared.counters.stream_api_errors.get(),
        max_streams: lower(limits.streams, quota.streams),
        max_memory_bytes: lower(limits.memory_bytes, quota.memory_bytes),
        max_disk_bytes: lower(limits.disk_bytes, quota.stored_bytes),
    }
}
