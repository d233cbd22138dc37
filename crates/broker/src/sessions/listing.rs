//! Sessions as administrators see them, and their end before its time.

use bytes::Bytes;
use protocol::Notice;
use storage::{LogId, WriteMode};

use super::{Session, SessionCursor, Sessions};
use crate::admin::{SessionStatus, SubscriptionStatus};
use crate::completion::EventKind;
use crate::objects::remove_subscription_op;
use crate::shares::group_label;
use crate::state::BrokerState;
use crate::turn::RequestContext;

/// Numbers that are looked at in one go.
const STEP: u64 = 1024;

impl Sessions {
    /// The sessions of the next numbers behind this one, and the number to go on behind; `None` at
    /// the end. `before` tells how many records of a log are before a cursor.
    pub(crate) fn statuses_after(
        &self,
        after: u64,
        before: &mut dyn FnMut(LogId, &SessionCursor) -> u64,
    ) -> (Vec<SessionStatus>, Option<u64>) {
        let end = after.saturating_add(STEP).min(self.next);
        let numbers = after.saturating_add(1)..=end;
        let found = numbers.filter_map(|id| Some(self.map.get(&id)?.status(id, before)));
        (found.collect(), (end < self.next).then_some(end))
    }

    /// The durable subscriptions of a session.
    pub(crate) fn subscriptions_of(&self, id: u64) -> Vec<SubscriptionStatus> {
        let Some(session) = self.map.get(&id) else { return Vec::new() };
        let status = |(number, durable): (&u32, &super::StoredSubscription)| SubscriptionStatus {
            number: *number,
            exchange: durable.exchange.name().map(str::to_owned),
            filter: durable.filter.to_string(),
            group: durable.queue().map(|queue| group_label(&queue)),
        };
        session.subscriptions.iter().map(status).collect()
    }

    /// The name of a session.
    pub(crate) fn name_of(&self, id: u64) -> Option<&[u8]> {
        Some(&self.map.get(&id)?.name)
    }
}

impl Session {
    fn status(
        &self,
        id: u64,
        before: &mut dyn FnMut(LogId, &SessionCursor) -> u64,
    ) -> SessionStatus {
        SessionStatus {
            id,
            name: Bytes::copy_from_slice(&self.name),
            user: self.user.clone(),
            owner: self.owner,
            expiry: self.expiry,
            subscriptions: self.subscriptions.len(),
            unacked: self.outstanding,
            lag: self.cursors.iter().map(|(log, cursor)| before(*log, cursor)).sum(),
        }
    }
}

impl BrokerState {
    /// Ends a session: at once if nobody owns it, and with its owner, who is sent away, otherwise.
    /// `false`: there is none.
    pub(crate) fn delete_session(&mut self, cx: &mut RequestContext<'_>, id: u64) -> bool {
        let Some(session) = self.sessions.get_mut(id) else { return false };
        match session.owner {
            Some(owner) => {
                session.deleted = true;
                cx.sink.notice(owner, Notice::Kicked);
            }
            None => self.end_session(cx, id),
        }
        true
    }

    /// Ends a durable subscription of a session; its owner, if there is one, just gets no more of it.
    /// `false`: there is none.
    pub(crate) fn delete_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        number: u32,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(id) else { return false };
        let owner = session.owner;
        let Some(ended) = session.subscriptions.remove(&number) else { return false };
        if let Some(owner) = owner {
            self.cancel(cx, owner, number);
        }
        let route = self.drop_durable(cx, id, number, &ended);
        self.unroute(cx, route.as_slice());
        let ops = vec![remove_subscription_op(id, number)];
        cx.shared.submit(ops, WriteMode::Durable, cx.worker, |_| EventKind::Noop);
        true
    }
}
