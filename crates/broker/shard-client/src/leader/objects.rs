//! Grants leases to other nodes, and downloads the objects that they have uploaded (ADR 178).

use std::time::Instant;

use broker::TenantDispatcher;
use broker_api::WriteRequest;

use super::served::{ConnectionSlots, Connections};
use crate::downlink::Downlink;
use crate::error::ShardConnectionError;
use crate::frame::{FromLeader, ObjectReply, ObjectRequest, StagedAppend, ToLeader};
use crate::framing::Target;
use crate::uploads::UploadAccess;

/// What a leader needs to serve the uploads of other nodes.
pub(super) struct ObjectServer<'a> {
    pub(super) access: &'a UploadAccess,
    pub(super) tenants: &'a TenantDispatcher,
    pub(super) epoch: u64,
}

/// Handles a frame about objects. Without `server`, it refuses all leases and downloads.
pub(super) fn on_request(
    now: Instant,
    server: Option<ObjectServer<'_>>,
    shard_conn: &mut Downlink,
    request: ObjectRequest,
) {
    let reply = match request {
        ObjectRequest::Lease { key_id } => lease(server, key_id),
        ObjectRequest::Download { object, length, workers } => match server {
            Some(ObjectServer { access, tenants, epoch })
                if shard_conn.objects.can_add(object, length) =>
            {
                let download = access.node.download(shard_conn.transport.id.shard(), epoch, object);
                download.join(&**tenants.tenants().engine(), object, length, access.wake.clone());
                return shard_conn.objects.add(now, object, length, workers, download);
            }
            Some(_) | None => {
                ObjectReply::Failed(object, "the leader has no room for it".to_owned())
            }
        },
        ObjectRequest::Release(object) => return shard_conn.objects.release(object),
    };
    shard_conn.transport.send(Target::SHARD_CONNECTION, &FromLeader::Object(reply));
}

/// Answers a request for a lease from a node that encrypts with the key `key_id`.
fn lease(server: Option<ObjectServer<'_>>, key_id: Option<u32>) -> ObjectReply {
    let lease = match server {
        // A node without the leader's key would put readable records into the bucket.
        Some(server) if server.access.node.key_id() != key_id => return ObjectReply::OtherKey,
        Some(server) => server.tenants.tenants().engine().lease_objects(),
        None => None,
    };

    let duration = lease.as_ref().map(|lease| lease.duration).unwrap_or_default();
    ObjectReply::Lease {
        objects: lease.map(|lease| lease.objects).unwrap_or_default(),
        duration_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
    }
}

/// Converts an append with a place to the request that its connection has made.
#[inline(never)]
pub(super) fn restore_append(
    slots: &mut ConnectionSlots,
    shard_conn: &mut Downlink,
    target: Target,
    append: StagedAppend,
) -> Result<ToLeader, ShardConnectionError> {
    let request = shard_conn.connections.get(&target).and_then(|conn| {
        let remote = slots.remote(*conn).filter(|remote| !remote.has_failed)?;
        Some((*conn, remote.taken_requests + remote.requests.len() as u64))
    });
    let batch = shard_conn.objects.batch(&append, request)?;
    let (id, append) = append.with_batch(batch);
    Ok(ToLeader::Request(Some(id), WriteRequest::Append(append).into()))
}

/// Reports the downloads that have ended, and drops the objects whose requests have been executed.
#[inline]
pub(super) fn poll(now: Instant, Connections { slots, shard_conns, .. }: &mut Connections) {
    for shard_conn in shard_conns.values_mut().filter(|it| !it.objects.is_empty()) {
        let is_executed =
            |conn, number| slots.remote(conn).is_none_or(|remote| remote.taken_requests > number);
        for reply in shard_conn.objects.poll(now, is_executed) {
            shard_conn.transport.send(Target::SHARD_CONNECTION, &FromLeader::Object(reply));
        }
    }
}
