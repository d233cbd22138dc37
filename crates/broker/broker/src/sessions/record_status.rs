//! The state of one record in a session (ADR 136).

use broker_api::RecordState;
use model::record::Exchange;
use model::subject::Subject;
use storage::LogId;

use super::Sessions;
use super::subscription::StoredSubscription;
use crate::context::ids::SessionId;

impl Sessions {
    /// Returns the state of the record at an offset in a session that has a subscription for one of
    /// its subjects. `processed` is the offset below which the log's commits have been handled.
    pub(crate) fn record_state(
        &self,
        id: SessionId,
        (exchange, subjects): (&Exchange, &[&Subject]),
        log: LogId,
        offset: u64,
        processed: u64,
    ) -> Option<RecordState> {
        let wants = |subscription: &StoredSubscription| {
            subscription.exchange == *exchange
                && subscription.wants(log, offset)
                && subjects.iter().any(|subject| subscription.filter.matches(subject))
        };

        self.map.slots().get(&id)?.inspect(|session| {
            let state = session.cursors.get(&log)?.state_of(offset, processed);
            // A started delivery is completed even if its subscription no longer exists.
            let is_wanted =
                state == RecordState::Unacked || session.subscriptions.values().any(wants);
            Some(if is_wanted { state } else { RecordState::Skipped })
        })
    }
}
