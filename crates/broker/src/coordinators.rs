//! Hosts the coordinators of protocols, such as Kafka's group coordinator. Each is a state machine
//! with its own table and one timer.

use bytes::Bytes;
use protocol::{
    ConnId, Coordinator, CoordinatorCommand, Effects, GroupOffset, Reply, RequestError, Requester,
};
use storage::{Op, WriteMode};

use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::timers::{TimerId, Timers};
use crate::context::{Context, EventContext};

#[derive(Default)]
pub(crate) struct Coordinators(Vec<HostedCoordinator>);

impl Coordinators {
    pub(crate) fn new(coordinators: Vec<Box<dyn Coordinator>>) -> Self {
        Self(
            coordinators
                .into_iter()
                .map(|coordinator| HostedCoordinator { coordinator, timer: None })
                .collect(),
        )
    }

    /// Returns the committed offsets of the groups of all coordinators.
    pub(crate) fn group_offsets(&self) -> impl Iterator<Item = GroupOffset<'_>> {
        self.0.iter().flat_map(|hosted| hosted.coordinator.group_offsets())
    }

    /// Estimates the memory of all coordinators in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.0.iter().map(|hosted| hosted.coordinator.memory_bytes()).sum()
    }

    /// Sets the bytes by which the next command can grow the state of its coordinator.
    pub(crate) fn set_available_memory(&mut self, bytes: usize) {
        self.0.iter_mut().for_each(|hosted| hosted.coordinator.set_available_memory(bytes));
    }

    pub(crate) fn on_command(
        &mut self,
        cx: &mut impl EventContext<CoordinatorEvent>,
        timers: &mut Timers<impl From<CoordinatorTimer>>,
        reply_to: ReplyTo,
        command: CoordinatorCommand,
    ) {
        let ReplyTo { conn, request_id } = reply_to;
        let Some(request_id) = request_id else { return };
        let Some(index) = self.0.iter().position(|m| command.coordinator == m.coordinator.name())
        else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        let mut effects = Effects::default();
        let from = Requester { conn, request_id };
        let coordinator = &mut self.0[index].coordinator;
        coordinator.on_command(cx.now(), from, command.key, command.command, &mut effects);
        self.apply_effects(cx, timers, index, effects);
    }

    pub(crate) fn on_disconnect(
        &mut self,
        cx: &mut impl EventContext<CoordinatorEvent>,
        timers: &mut Timers<impl From<CoordinatorTimer>>,
        conn: ConnId,
    ) {
        for index in 0..self.0.len() {
            let mut effects = Effects::default();
            self.0[index].coordinator.on_disconnect(cx.now(), conn, &mut effects);
            self.apply_effects(cx, timers, index, effects);
        }
    }

    /// Tells the coordinators that streams or views were deleted, and adds their cleanup to the
    /// same write.
    pub(crate) fn on_streams_deleted(
        &mut self,
        cx: &mut impl EventContext<CoordinatorEvent>,
        timers: &mut Timers<impl From<CoordinatorTimer>>,
        streams: &[Bytes],
        ops: &mut Vec<Op>,
    ) {
        for index in 0..self.0.len() {
            let mut effects = Effects::default();
            let coordinator = &mut self.0[index].coordinator;
            coordinator.on_streams_deleted(cx.now(), streams, &mut effects);
            ops.extend(row_ops(coordinator.name(), std::mem::take(&mut effects.rows)));
            self.apply_effects(cx, timers, index, effects);
        }
    }

    pub(crate) fn on_timer(
        &mut self,
        cx: &mut impl EventContext<CoordinatorEvent>,
        timers: &mut Timers<impl From<CoordinatorTimer>>,
        index: usize,
    ) {
        let mut effects = Effects::default();
        self.0[index].timer = None;
        self.0[index].coordinator.on_timeout(cx.now(), &mut effects);
        self.apply_effects(cx, timers, index, effects);
    }

    fn apply_effects(
        &mut self,
        cx: &mut impl EventContext<CoordinatorEvent>,
        timers: &mut Timers<impl From<CoordinatorTimer>>,
        index: usize,
        effects: Effects,
    ) {
        let table = self.0[index].coordinator.name();
        if effects.rows.is_empty() {
            for (to, answer) in effects.replies {
                cx.sink().reply(to.conn, to.request_id, Reply::Coordinator(answer));
            }
        } else {
            let ops = row_ops(table, effects.rows).collect();
            // Replies are sent only after the rows are durable. If the write fails, the requests
            // fail.
            cx.submit(ops, WriteMode::Durable, cx.worker(), |result| match result {
                Ok(_) => CoordinatorEvent::Replies(effects.replies),
                Err(error) => CoordinatorEvent::WriteFailed(
                    effects.replies.into_iter().map(|(to, _)| to).collect(),
                    write_error(&error),
                ),
            });
        }
        let deadline = self.0[index].coordinator.deadline();
        let old = self.0[index].timer;
        if old.map(|(at, _)| at) != deadline {
            if let Some(old) = old {
                timers.cancel(old);
            }
            let timer = deadline.map(|at| timers.schedule(cx, at, CoordinatorTimer(index)));
            self.0[index].timer = timer;
        }
    }

    /// Loads the rows of all coordinators at startup.
    pub(crate) fn restore(&mut self, engine: &dyn storage::Engine) {
        for hosted in &mut self.0 {
            let mut from: Vec<u8> = Vec::new();
            loop {
                let page = engine.scan(hosted.coordinator.name(), &from, 10_000);
                let Some((last, _)) = page.last() else { break };
                from = last.to_vec();
                from.push(0);
                for (key, value) in &page {
                    hosted.coordinator.restore(key, value);
                }
            }
        }
    }
}

struct HostedCoordinator {
    coordinator: Box<dyn Coordinator>,
    timer: Option<TimerId>,
}

/// Completions of the writes of coordinators.
#[derive(Debug)]
pub(crate) enum CoordinatorEvent {
    /// The rows are durable, so the replies can be sent.
    Replies(Vec<(Requester, Bytes)>),
    /// The write failed, so these requests get the error.
    WriteFailed(Vec<Requester>, RequestError),
}

impl CoordinatorEvent {
    /// Sends the replies that waited for the write.
    pub(crate) fn send_replies(self, cx: &mut impl Context) {
        match self {
            Self::Replies(replies) => {
                for (to, reply) in replies {
                    cx.sink().reply(to.conn, to.request_id, Reply::Coordinator(reply));
                }
            }
            Self::WriteFailed(requesters, error) => {
                for to in requesters {
                    cx.sink().reply(to.conn, to.request_id, Reply::Error(error.clone()));
                }
            }
        }
    }
}

/// The timer of the coordinator with this index.
#[derive(Debug)]
pub(crate) struct CoordinatorTimer(pub(crate) usize);

/// Converts a coordinator's row changes to storage operations.
fn row_ops(table: &'static str, rows: Vec<(Bytes, Option<Bytes>)>) -> impl Iterator<Item = Op> {
    rows.into_iter().map(move |(key, value)| match value {
        Some(value) => Op::Put { table, key, value },
        None => Op::Remove { table, key },
    })
}
