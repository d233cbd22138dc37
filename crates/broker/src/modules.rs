//! Protocols' own shared state machines, hosted: one owner, durable rows, one timer each.

use bytes::Bytes;
use protocol::{
    ConnId, Coordinator, CoordinatorCommand, Effects, GroupOffset, Reply, RequestError, RequestId,
    Requester,
};
use storage::{Op, WriteMode};

use crate::completion::EventKind;
use crate::state::BrokerState;
use crate::timers::{TimerEvent, TimerId};
use crate::turn::RequestContext;

#[derive(Default)]
pub(crate) struct Coordinators(Vec<HostedCoordinator>);

struct HostedCoordinator {
    coordinator: Box<dyn Coordinator>,
    timer: Option<TimerId>,
}

impl Coordinators {
    pub(crate) fn new(coordinators: Vec<Box<dyn Coordinator>>) -> Self {
        Self(
            coordinators
                .into_iter()
                .map(|coordinator| HostedCoordinator { coordinator, timer: None })
                .collect(),
        )
    }
}

impl Coordinators {
    /// How far the groups of all modules have read.
    pub(crate) fn group_offsets(&self) -> impl Iterator<Item = GroupOffset<'_>> {
        self.0.iter().flat_map(|hosted| hosted.coordinator.group_offsets())
    }
}

impl BrokerState {
    pub(crate) fn coordinator_command(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        command: CoordinatorCommand,
    ) {
        let Some(request_id) = request_id else { return };
        let Some(index) =
            self.coordinators.0.iter().position(|m| m.coordinator.name() == command.coordinator)
        else {
            return cx.reject(conn, Some(request_id), RequestError::NotFound);
        };
        let mut effects = Effects::default();
        let from = Requester { conn, request_id };
        let coordinator = &mut self.coordinators.0[index].coordinator;
        coordinator.on_command(cx.now, from, command.key, command.command, &mut effects);
        self.apply_effects(cx, index, effects);
    }

    pub(crate) fn coordinators_on_disconnect(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        for index in 0..self.coordinators.0.len() {
            let mut effects = Effects::default();
            self.coordinators.0[index].coordinator.on_disconnect(cx.now, conn, &mut effects);
            self.apply_effects(cx, index, effects);
        }
    }

    /// These streams and views are gone: what modules keep of them goes in the same write.
    pub(crate) fn coordinators_on_streams_deleted(
        &mut self,
        cx: &mut RequestContext<'_>,
        streams: &[Bytes],
        ops: &mut Vec<Op>,
    ) {
        for index in 0..self.coordinators.0.len() {
            let mut effects = Effects::default();
            let coordinator = &mut self.coordinators.0[index].coordinator;
            coordinator.on_streams_deleted(cx.now, streams, &mut effects);
            ops.extend(row_ops(coordinator.name(), std::mem::take(&mut effects.rows)));
            self.apply_effects(cx, index, effects);
        }
    }

    pub(crate) fn on_coordinator_timer(&mut self, cx: &mut RequestContext<'_>, index: usize) {
        let mut effects = Effects::default();
        self.coordinators.0[index].timer = None;
        self.coordinators.0[index].coordinator.on_timeout(cx.now, &mut effects);
        self.apply_effects(cx, index, effects);
    }

    fn apply_effects(&mut self, cx: &mut RequestContext<'_>, index: usize, effects: Effects) {
        let table = self.coordinators.0[index].coordinator.name();
        if effects.rows.is_empty() {
            for (to, answer) in effects.replies {
                cx.sink.reply(to.conn, to.request_id, Reply::Coordinator(answer));
            }
        } else {
            let ops = row_ops(table, effects.rows).collect();
            // An answer that cannot be kept is not given: its connection ends by its own deadline.
            cx.shared.submit(ops, WriteMode::Durable, cx.worker, |result| match result {
                Ok(_) => EventKind::CoordinatorReplies(effects.replies),
                Err(_) => EventKind::CoordinatorWriteFailed(
                    effects.replies.into_iter().map(|(to, _)| to).collect(),
                ),
            });
        }
        let deadline = self.coordinators.0[index].coordinator.deadline();
        let old = self.coordinators.0[index].timer;
        if old.map(|(at, _)| at) != deadline {
            if let Some(old) = old {
                self.timers.cancel(old);
            }
            let timer = deadline.map(|at| self.timer(cx, at, TimerEvent::Coordinator(index)));
            self.coordinators.0[index].timer = timer;
        }
    }

    /// Takes back the rows of all modules at the start.
    pub(crate) fn restore_coordinators(&mut self, engine: &dyn storage::Engine) {
        for hosted in &mut self.coordinators.0 {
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

/// Rows of a module as they are written.
fn row_ops(table: &'static str, rows: Vec<(Bytes, Option<Bytes>)>) -> impl Iterator<Item = Op> {
    rows.into_iter().map(move |(key, value)| match value {
        Some(value) => Op::Put { table, key, value },
        None => Op::Remove { table, key },
    })
}
