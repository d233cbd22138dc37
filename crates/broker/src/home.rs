//! Where the messages of a subject are stored.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use meta::catalogue::Promoted;
use model::filter::Filter;
use model::record::{Address, Assurance};
use model::subject::Subject;
use protocol::{ConnId, Message};
use security::Kind;
use storage::{LogId, Mode};

use crate::guard::named;
use crate::publish::AS_THE_LOG;
use crate::router::Route;
use crate::turn::Turn;

/// A stream as the publish path sees it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Home {
    pub(crate) name: Bytes,
    pub(crate) filters: Vec<Filter>,
    pub(crate) logs: Vec<LogId>,
    /// It holds one subject only, so that its partitions are told apart by key or publisher;
    /// otherwise by subject, so that a view of a subject is one log.
    pub(crate) single: bool,
    /// The largest message that it takes, if it says so.
    pub(crate) message_bytes: Option<usize>,
    /// Some of its subjects were read elsewhere before it was made.
    pub(crate) promoted: Option<Promoted>,
}

impl Home {
    /// Whether messages with this key are spread by who publishes them.
    fn goes_by_publisher(&self, key: Option<&Bytes>) -> bool {
        self.single && key.is_none() && self.logs.len() > 1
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
        let hash = match (self.single, key, publisher) {
            (false, ..) => hash(subject.as_bytes()),
            (true, Some(key), _) => hash(key),
            (true, None, publisher) => publisher.unwrap_or(0),
        };
        #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
        self.logs[(hash % count as u64) as usize]
    }
}

/// The log that a message lives in, and how its write is acknowledged.
pub(crate) fn log_of(
    turn: &Turn<'_>,
    message: &Message,
    route: &Route,
    publisher: impl FnOnce() -> Option<u64>,
) -> (Option<LogId>, Mode) {
    let Address::Subject(_, subject) = &message.address else { return (None, Mode::Durable) };
    let may_have_one = match subject.is_private() {
        // No stream captures the subjects of a protocol's own space, but what must last there does.
        true => !route.shared && matches!(named(&message.address), Some((Kind::Subject, _))),
        false => route.shared && !subject.is_inbox() && !subject.is_none(),
    };
    if !may_have_one {
        return (None, Mode::Durable);
    }
    let key = message.record.key.as_ref();
    if let Some(home) = &route.home {
        let publisher = home.goes_by_publisher(key).then(publisher).flatten();
        return (Some(home.log(subject, key, publisher)), AS_THE_LOG);
    }
    let default = turn.shared.default_home.log(subject, None, None);
    if message.record.assurance > Assurance::AtMostOnce {
        return (Some(default), AS_THE_LOG);
    }
    let leased =
        route.lease.as_ref().is_some_and(|lease| lease.load(Ordering::Relaxed) > turn.now.unix_ms);
    (leased.then_some(default), Mode::Async)
}

/// The log for a message that only queues refer to.
pub(crate) fn spool(turn: &Turn<'_>, message: &Message) -> LogId {
    let spools = &turn.shared.spools;
    let seed = match &message.address {
        Address::Subject(_, subject) => hash(subject.as_bytes()),
        Address::Queue(name) => hash(name),
    };
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
    spools[(seed % spools.len() as u64) as usize]
}

/// A number for each connection.
pub(crate) fn hash_of(conn: ConnId) -> u64 {
    u64::from(conn.slot) ^ (u64::from(conn.worker) << 20) ^ (u64::from(conn.generation) << 32)
}

/// FNV-1a: places are kept on disk, so the hash must never change.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
