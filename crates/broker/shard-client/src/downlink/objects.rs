//! The staged objects that the node at the other end of a shard connection has uploaded (ADR 178).
//!
//! The other node names a place in an object only between this end's `Downloaded` and its own
//! `Release`. So no request waits here for the store, and any other place violates the protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::ConnId;
use bytes::Bytes;

use crate::error::ShardConnectionError;
use crate::frame::{ObjectReply, StagedAppend};
use crate::uploads::download::Download;

/// Maximum number of objects of one shard connection, and their total size in bytes.
const OBJECTS_MAX: usize = 256;
const OBJECTS_BYTES_MAX: usize = 128 << 20;

/// The time for which an object is kept for the workers of its node that have yet to ask for it.
const JOIN_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Stage {
    Downloading,
    Downloaded(Bytes),
    /// No further request names the object.
    Released,
}

#[derive(Debug)]
struct Object {
    download: Arc<Download>,
    stage: Stage,
    length: usize,
    /// The number of shard connections that will ask for it. It is at least 1.
    workers: usize,
    join_by: Instant,
    /// The number of each connection's last request that has a slice of it.
    last_requests: BTreeMap<ConnId, u64>,
}

/// The objects of one shard connection by their ids.
#[derive(Debug, Default)]
pub(crate) struct RemoteObjects(BTreeMap<u64, Object>);

impl RemoteObjects {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the memory in bytes. The shard connections of an object each count their share.
    #[inline]
    pub(crate) fn memory(&self) -> usize {
        self.0.values().map(|object| object.length / object.workers).sum()
    }

    /// Returns `true` if the object is new, and within the limits.
    pub(crate) fn can_add(&self, id: u64, length: u32) -> bool {
        let bytes: usize = self.0.values().map(|object| object.length).sum();
        !self.0.contains_key(&id)
            && self.0.len() < OBJECTS_MAX
            && bytes.saturating_add(length as usize) <= OBJECTS_BYTES_MAX
    }

    /// Adds an object for which [`Self::can_add`] holds. [`Self::poll`] reports the result.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        id: u64,
        length: u32,
        workers: u32,
        download: Arc<Download>,
    ) {
        let object = Object {
            download,
            stage: Stage::Downloading,
            length: length as usize,
            workers: workers.max(1) as usize,
            join_by: now + JOIN_WAIT,
            last_requests: BTreeMap::new(),
        };
        let replaced = self.0.insert(id, object);
        assert!(replaced.is_none(), "an id names one object");
    }

    /// Notes that no further request names an object. An unknown one is ignored.
    pub(crate) fn release(&mut self, id: u64) {
        if let Some(object) = self.0.get_mut(&id) {
            object.stage = Stage::Released;
        }
    }

    /// Returns the batch of an append as a slice of its object. `request` is the connection with the
    /// number of that request, unless the request is dropped.
    pub(crate) fn batch(
        &mut self,
        append: &StagedAppend,
        request: Option<(ConnId, u64)>,
    ) -> Result<Bytes, ShardConnectionError> {
        let (id, range) = append.place();
        let Some(Object { stage: Stage::Downloaded(content), last_requests, .. }) =
            self.0.get_mut(&id)
        else {
            return Err(ShardConnectionError::Violation("an append names an unknown object"));
        };
        if range.end > content.len() {
            return Err(ShardConnectionError::Violation("an append exceeds its object"));
        }

        last_requests.extend(request);
        Ok(content.slice(range))
    }

    /// Returns the results of the downloads that have ended, and drops the objects that are no longer
    /// needed. `is_executed` tells whether the request of a connection with a number has left its queue.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        mut is_executed: impl FnMut(ConnId, u64) -> bool,
    ) -> Vec<ObjectReply> {
        let mut replies = Vec::new();
        self.0.retain(|id, object| match object.stage {
            Stage::Downloading => match object.download.result() {
                None => true,
                Some(Ok(content)) => {
                    object.stage = Stage::Downloaded(content);
                    replies.push(ObjectReply::Downloaded(*id));
                    true
                }
                Some(Err(error)) => {
                    replies.push(ObjectReply::Failed(*id, error));
                    false
                }
            },
            Stage::Downloaded(_) => true,
            Stage::Released => {
                // Without the object, the engine would upload the batch of a waiting request again.
                object.last_requests.retain(|conn, number| !is_executed(*conn, *number));
                let awaits_workers =
                    object.download.joined() < object.workers && now < object.join_by;
                awaits_workers || !object.last_requests.is_empty()
            }
        });
        replies
    }
}
