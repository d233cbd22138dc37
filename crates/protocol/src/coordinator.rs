//! A protocol's own shared state machine (Kafka's group coordinator), hosted by the broker.

use std::time::Instant;

use bytes::Bytes;

use crate::{ConnId, Now, RequestId};

/// Who proposed, and waits for the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Requester {
    /// The connection.
    pub conn: ConnId,
    /// The token of its request.
    pub request_id: RequestId,
}

/// A shared state machine with one owner; pure: time is an argument, effects are returned.
pub trait Coordinator: Send {
    /// The name that proposals carry; also the name of its table.
    fn name(&self) -> &'static str;

    /// Takes back one row that an earlier run made durable. Called before the first proposal.
    fn restore(&mut self, key: &[u8], value: &[u8]);

    /// Takes a command for the object `key`. The answer may come now or with a later call.
    fn on_command(
        &mut self,
        now: Now,
        from: Requester,
        key: Bytes,
        command: Bytes,
        out: &mut Effects,
    );

    /// The connection is gone: nothing that it waits for needs an answer.
    fn on_disconnect(&mut self, now: Now, conn: ConnId, out: &mut Effects);

    /// These streams and views are gone, and others may get their names: nothing is kept of them. The
    /// rows become durable together with their end.
    fn on_streams_deleted(&mut self, now: Now, streams: &[Bytes], out: &mut Effects);

    /// When [`Module::timeout`] is due.
    fn deadline(&self) -> Option<Instant>;

    /// The deadline has passed.
    fn on_timeout(&mut self, now: Now, out: &mut Effects);

    /// How far its groups have read, for those who watch them; in a fixed order.
    fn group_offsets(&self) -> Box<dyn Iterator<Item = GroupOffset<'_>> + '_> {
        Box::new(std::iter::empty())
    }
}

/// How far a group has read a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupOffset<'a> {
    /// The group's name.
    pub group: &'a [u8],
    /// The stream or view.
    pub stream: &'a [u8],
    /// Its partition.
    pub partition: u32,
    /// The group's position: the first offset that it has not read.
    pub offset: u64,
}

/// What a module wants done: rows become durable together, then the answers go out.
#[derive(Debug, Default)]
pub struct Effects {
    /// Answers, in order.
    pub replies: Vec<(Requester, Bytes)>,
    /// Rows to put (`Some`) or to remove (`None`).
    pub rows: Vec<(Bytes, Option<Bytes>)>,
}
