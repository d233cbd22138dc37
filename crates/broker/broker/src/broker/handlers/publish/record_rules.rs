//! Applies a stream's rules for timestamps, compression, replicas and schemas (ADR 73).

use std::sync::Arc;

use broker_api::{
    AckLevel, Node, RecordRules, RequestError, Retention, SchemaRegistry, ShardId, StreamRef,
    StreamViolation, log_client,
};
use bytes::Bytes;
use model::limits::{STREAM_SIZE_SETTING, SizeLimit};
use model::log_throttle::LogThrottle;
use model::record::{Address, Record};
use security::{Action, Denial, Permissions, ResourceKind};
use storage::batch::{self, CheckLimits, CheckedBatch};
use storage::compression::Codec;

use super::reply::too_large;
use crate::auth::permissions::lacks_permission;
use crate::broker::borrow::PermissionHandler;
use crate::broker::handle::TenantHandle;
use crate::context::Context;
use crate::coordinators::Coordinators;
use crate::request_context::RequestContext;
use crate::routing::target::TargetStream;
use crate::streams::registry::stream_name;

/// Maximum length of the name of a subject in the schema registry, in bytes.
const SCHEMA_NAME_BYTES_MAX: usize = 255;
const NO_REGISTRY: RequestError =
    RequestError::InvalidRecord("this build of the server has no schema registry");
const NOT_PROMOTED: RequestError = RequestError::InvalidRecord(
    "the stream is a copy of a topic in another cluster; write there, or promote its connector",
);

/// Adds the defaults that a stream inherits to its settings, and validates them.
pub(crate) fn complete_retention(
    coordinators: &Coordinators,
    retention: &mut Retention,
) -> Result<(), RequestError> {
    coordinators.apply_stream_defaults(retention);
    if let Some(schema) = retention.rules.as_ref().and_then(|rules| rules.schema.as_ref()) {
        coordinators.schemas().ok_or(NO_REGISTRY)?;
        if !(1..=SCHEMA_NAME_BYTES_MAX).contains(&schema.len()) {
            return Err(RequestError::InvalidRecord("a schema subject has 1 to 255 bytes"));
        }
    }
    if retention.is_valid() { Ok(()) } else { Err(RequestError::InvalidNumber) }
}

impl TenantHandle {
    /// Returns the tenant's schema registry, if the server has one. It checks no permissions.
    pub fn schemas(&self) -> Option<Arc<dyn SchemaRegistry>> {
        self.broker.lock().coordinators.schemas()
    }

    /// Applies the size limit and the rules of a stream to a record that is written to it.
    pub(crate) fn apply_record_rules(
        &self,
        cx: &RequestContext<'_>,
        stream: &TargetStream,
        record: &mut Record,
    ) -> Result<(), RequestError> {
        if let Some(bytes) = stream.max_message_bytes.filter(|max| record.payload().len() > *max) {
            return Err(too_large(cx, SizeLimit { bytes, setting: STREAM_SIZE_SETTING }));
        }

        let Some(rules) = &stream.record_rules else { return Ok(()) };
        if rules.is_copy {
            return Err(NOT_PROMOTED);
        }
        if rules.uses_append_time {
            record.timestamp_ms = cx.now.unix_ms;
        }

        let Some(schema) = &rules.schema else { return Ok(()) };
        // Do not validate an empty retained message, because it only removes the retained one.
        let payload = record.value.clone().filter(|value| !(record.retain && value.is_empty()));
        let registry = self.schemas().ok_or(NO_REGISTRY)?;
        match payload {
            Some(payload) => check_payload(cx, &*registry, schema, &payload),
            None => Ok(()),
        }
    }

    /// Applies the rules of a stream to a client's batch, and returns the batch to store.
    pub(super) fn apply_batch_rules(
        &self,
        cx: &RequestContext<'_>,
        rules: &RecordRules,
        mut bytes: Bytes,
        checked: &CheckedBatch,
        ack_level: AckLevel,
        max_bytes: Option<usize>,
    ) -> Result<Bytes, RequestError> {
        // A copy of a topic in another cluster takes no writes from clients until it is promoted.
        if rules.is_copy {
            return Err(NOT_PROMOTED);
        }
        check_producer_rules(
            cx,
            rules,
            ack_level,
            checked.min_timestamp_ms,
            checked.max_timestamp_ms,
        )?;

        if let Some(schema) = &rules.schema {
            let records = batch::records(&bytes).map_err(|_| RequestError::Corrupt)?;
            let registry = self.schemas().ok_or(NO_REGISTRY)?;
            for payload in records.into_iter().filter_map(|record| record.value) {
                cx.check_schema_steps()?;
                check_payload(cx, &*registry, schema, &payload)?;
            }
        }

        // Convert the batch to the stream's codec. It can grow, so check its size again.
        if let Some(codec) =
            rules.compression.and_then(|compression| Codec::from_attributes(compression as i16))
            && codec != checked.codec
        {
            bytes = batch::with_codec(bytes, codec);
            let limit = max_bytes.unwrap_or_else(|| CheckLimits::default().batch_bytes);
            if bytes.len() > limit {
                let limit = SizeLimit { bytes: limit, setting: STREAM_SIZE_SETTING };
                return Err(too_large(cx, limit));
            }
        }

        if rules.uses_append_time {
            bytes = batch::with_append_time(&bytes, cx.now.unix_ms);
        }
        Ok(bytes)
    }
}

impl PermissionHandler<'_> {
    /// Checks that a client can describe a schema that it newly requires on a stream, because the
    /// stream's rejections reveal it.
    pub(crate) fn check_required_schema(
        &self,
        permissions: &Permissions,
        stream: &StreamRef,
        retention: &Retention,
    ) -> Result<(), Denial> {
        let schema_of =
            |retention: &Retention| retention.rules.as_ref().and_then(|rules| rules.schema.clone());
        let Some(schema) = schema_of(retention) else { return Ok(()) };
        let catalog = &self.broker.lock().catalog;
        let old = stream_name(catalog, stream).and_then(|name| catalog.stream(name));

        let action = Action::Describe;
        let kind = ResourceKind::Schema;
        let name = schema.as_bytes();
        let is_allowed = permissions.allows(action, kind, name)
            || (permissions.allows(Action::Alter, kind, name)
                && !permissions.denies(action, kind, name));
        if is_allowed {
            return Ok(());
        }

        let is_already_required =
            old.and_then(|old| schema_of(&old.retention)).as_ref() == Some(&schema);
        if is_already_required { Ok(()) } else { Err(lacks_permission(action, kind, name)) }
    }
}

/// Validates a payload against a schema, and adds the work to the schema steps of the request.
fn check_payload(
    cx: &RequestContext<'_>,
    registry: &dyn SchemaRegistry,
    schema: &str,
    payload: &[u8],
) -> Result<(), RequestError> {
    static THROTTLE: LogThrottle = LogThrottle::new(10);
    match registry.validate(schema, payload) {
        Ok(steps) => {
            cx.schema_steps.update(|sum| sum.saturating_add(steps));
            cx.note_publish_steps(steps);
            Ok(())
        }
        Err(reason) => {
            if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
                log_client!(
                    WARN,
                    cx.requesting_client(),
                    suppressed,
                    schema,
                    reason,
                    "rejected a message by its schema"
                );
            }
            Err(RequestError::InvalidRecord(match registry.has_schema(schema) {
                true => "the payload does not conform to the stream's schema",
                false => "the stream requires a schema that is not registered",
            }))
        }
    }
}

/// Checks that an empty partition of a stream would have room for a record. This must precede any
/// wait for room, because that wait would never end.
pub(crate) fn check_can_fit(
    cx: &RequestContext<'_>,
    stream: &TargetStream,
    to: &Address,
    record: &Record,
) -> Result<(), RequestError> {
    let size = || storage::sizes::record_size(&storage::record::encode(to, record));
    let Some(max) = stream.capacity_bytes.filter(|max| size() > *max) else { return Ok(()) };
    let bytes = usize::try_from(max).unwrap_or(usize::MAX);
    Err(too_large(cx, SizeLimit { bytes, setting: "max_bytes of the stream" }))
}

/// Checks the rules that apply only to the writes of Kafka producers. `oldest` and `newest` are the
/// bounds of the timestamps in the write.
pub(crate) fn check_producer_rules(
    cx: &RequestContext<'_>,
    rules: &RecordRules,
    ack_level: AckLevel,
    oldest: i64,
    newest: i64,
) -> Result<(), RequestError> {
    if let Some(min) = rules.min_in_sync_replicas
        && ack_level != AckLevel::Routed
        && !has_replicas(&cx.shared.node.get(), cx.shared.shards.own(), min as usize)
    {
        return Err(RequestError::Stream(StreamViolation::TooFewReplicas));
    }
    if !rules.uses_append_time && !has_valid_timestamps(rules, oldest, newest, cx.now.unix_ms) {
        return Err(RequestError::Stream(StreamViolation::Timestamp));
    }
    Ok(())
}

/// Returns `true` if `min` replicas of a shard are in sync, or all of them if there are fewer.
fn has_replicas(node: &Node, shard: ShardId, min: usize) -> bool {
    let Some(topology) = node.topology.get() else { return true };
    if min <= 1 {
        return true;
    }

    let replicas = topology.shard(shard).replicas;
    // Every write waits for a quorum. The topology can be older than this leader.
    let quorum = replicas.iter().filter(|replica| replica.is_voter).count() / 2 + 1;
    let in_sync = replicas.iter().filter(|replica| replica.is_in_sync).count();
    in_sync.max(quorum) >= min.min(replicas.len())
}

/// Checks the timestamps against the bounds of a stream. The timestamp -1 means that there is none.
fn has_valid_timestamps(rules: &RecordRules, oldest: i64, newest: i64, now_ms: i64) -> bool {
    let is_within =
        |ms: i64, max: Option<u64>| max.is_none_or(|max| ms <= 0 || ms.unsigned_abs() <= max);
    (oldest, newest) == (-1, -1)
        || (is_within(now_ms.saturating_sub(oldest), rules.max_past_ms)
            && is_within(newest.saturating_sub(now_ms), rules.max_future_ms))
}

#[cfg(test)]
mod tests {
    use broker_api::{ShardNodes, ShardReplica, Topology};

    use super::*;

    #[test]
    fn min_in_sync_replicas_is_capped_at_the_number_of_replicas() {
        let id = ShardId::DEFAULT_HOME;
        let topology = |in_sync: [bool; 3]| {
            let voter = |is_in_sync| ShardReplica { is_voter: true, is_in_sync, ..<_>::default() };
            let shard = ShardNodes { id, leader: None, replicas: in_sync.map(voter).into() };
            Topology { shards: vec![shard], ..Topology::default() }
        };
        assert!(has_replicas(&Node::default(), ShardId::META, 3), "a single node");
        let node = Node { topology: broker_api::CurrentTopology::pending(), ..Node::default() };
        node.topology.set(topology([true, true, false]));
        assert!(has_replicas(&node, id, 2) && !has_replicas(&node, id, 3));
        node.topology.set(topology([true; 3]));
        assert!(has_replicas(&node, id, 5));
    }
}
