//! Where the messages of a subject are stored.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use meta::catalog::PredecessorLog;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee};
use model::subject::Subject;
use protocol::{ConnId, Message};
use security::ResourceKind;
use storage::{LogId, WriteMode};

use crate::guard::resource_of;
use crate::publish::LOG_DEFAULT_MODE;
use crate::router::Route;
use crate::turn::RequestContext;

/// A stream as the publish path sees it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TargetStream {
    pub(crate) name: Bytes,
    pub(crate) filters: Vec<Filter>,
    pub(crate) logs: Vec<LogId>,
    /// It holds one subject only, so that its partitions are told apart by key or publisher;
    /// otherwise by subject, so that a view of a subject is one log.
    pub(crate) single_subject: bool,
    /// The largest message that it takes, if it says so.
    pub(crate) max_message_bytes: Option<usize>,
    /// Some of its subjects were read elsewhere before it was made.
    pub(crate) promoted: Option<PredecessorLog>,
}

impl TargetStream {
    /// Whether messages with this key are spread by who publishes them.
    fn partitions_by_publisher(&self, key: Option<&Bytes>) -> bool {
        self.single_subject && key.is_none() && self.logs.len() > 1
    }

    /// The log for a message: each publisher's messages of one subject keep their order. `publisher` is a
    /// hash of who that is.
    pub(crate) fn log(
        &self,
        subject: &Subject,
        key: Option<&Bytes>,
        publisher: Option<u64>,
    ) -> LogId {
        let count = self.logs.len();
        if count == 1 {
            return self.logs[0];
        }
        let hash = match (self.single_subject, key, publisher) {
            (false, ..) => hash(subject.as_bytes()),
            (true, Some(key), _) => hash(key),
            (true, None, publisher) => publisher.unwrap_or(0),
        };
        #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
        self.logs[(hash % count as u64) as usize]
    }
}

/// The log that a message lives in, and how its write is acknowledged.
pub(crate) fn target_log(
    cx: &RequestContext<'_>,
    message: &Message,
    route: &Route,
    publisher: impl FnOnce() -> Option<u64>,
) -> (Option<LogId>, WriteMode) {
    let Address::Subject(_, subject) = &message.address else { return (None, WriteMode::Durable) };
    let can_be_stored = match subject.is_private() {
        // No stream captures the subjects of a protocol's own space, but what must last there does.
        true => {
            !route.shared
                && matches!(resource_of(&message.address), Some((ResourceKind::Subject, _)))
        }
        false => route.shared && !subject.is_inbox() && !subject.is_none(),
    };
    if !can_be_stored {
        return (None, WriteMode::Durable);
    }
    let key = message.record.key.as_ref();
    if let Some(target) = &route.stream {
        let publisher = target.partitions_by_publisher(key).then(publisher).flatten();
        return (Some(target.log(subject, key, publisher)), LOG_DEFAULT_MODE);
    }
    let default = cx.shared.default_stream.log(subject, None, None);
    if message.record.guarantee > DeliveryGuarantee::AtMostOnce {
        return (Some(default), LOG_DEFAULT_MODE);
    }
    let leased = route
        .capture_lease
        .as_ref()
        .is_some_and(|lease| lease.load(Ordering::Relaxed) > cx.now.unix_ms);
    (leased.then_some(default), WriteMode::Async)
}

/// The log for a message that only queues refer to.
pub(crate) fn spool_log(cx: &RequestContext<'_>, message: &Message) -> LogId {
    let spools = &cx.shared.spools;
    let seed = match &message.address {
        Address::Subject(_, subject) => hash(subject.as_bytes()),
        Address::Queue(name) => hash(name),
    };
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
    spools[(seed % spools.len() as u64) as usize]
}

/// A number for each connection.
pub(crate) fn connection_hash(conn: ConnId) -> u64 {
    u64::from(conn.slot) ^ (u64::from(conn.worker) << 20) ^ (u64::from(conn.generation) << 32)
}

/// FNV-1a: places are kept on disk, so the hash must never change.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
