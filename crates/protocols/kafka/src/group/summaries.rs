//! Executes the commands of the admin API about groups and transactions.

use broker_api::{Effects, Now, Requester};
use bytes::Bytes;
use kafka_codec::{ErrorCode, Text};

use super::GroupCoordinator;
use super::transaction::{Transaction, TransactionState};
use crate::internal::{
    self, GroupSummary, TopicPartition, TransactionSummaries, TransactionSummary,
};

impl GroupCoordinator {
    pub(super) fn summarize_group(&self, id: &Text) -> GroupSummary {
        let Some(group) = self.groups.get(id) else { return GroupSummary::default() };
        let members =
            group.assigned.as_ref().map_or(group.members.len(), |assigned| assigned.members.len());
        let listed = group.to_listed();
        GroupSummary {
            name: listed.group_id,
            group_type: listed.group_type,
            state: listed.group_state,
            members: i32::try_from(members).unwrap_or(i32::MAX),
            topics: group.consumed(),
        }
    }

    /// Describes a transactional id with its partitions, or all ids if `id` is empty.
    pub(super) fn summarize_transactions(&self, id: &Text) -> TransactionSummaries {
        let all = &self.transactions.by_id;
        if id.is_empty() {
            let transactions =
                all.iter().map(|(id, transaction)| summarize(id, transaction)).collect();
            return TransactionSummaries { error_code: 0, transactions };
        }

        let Some(transaction) = all.get(id) else {
            return failure(ErrorCode::TransactionalIdNotFound);
        };
        let partitions = transaction.partitions.iter().cloned();
        let partitions = partitions.map(|(topic, partition)| TopicPartition { topic, partition });
        let summary =
            TransactionSummary { partitions: partitions.collect(), ..summarize(id, transaction) };
        TransactionSummaries { error_code: 0, transactions: vec![summary] }
    }

    /// Aborts a transaction. Returns the reply if that fails; otherwise the reply follows the markers.
    pub(super) fn abort_and_summarize(
        &mut self,
        from: Requester,
        id: &Text,
        now: Now,
        out: &mut Effects,
    ) -> Option<Bytes> {
        if let Err(code) = self.transactions.abort(id, now, out) {
            return Some(internal::encode(&failure(code)));
        }

        // The reply is sent after the markers, so it has the state of that time.
        let mut reply = self.summarize_transactions(id);
        for summary in &mut reply.transactions {
            summary.state = Text::from_static(TransactionState::Ended { is_commit: false }.name());
        }
        self.transactions.reply_after_abort(id, (from, internal::encode(&reply)));
        None
    }
}

fn failure(code: ErrorCode) -> TransactionSummaries {
    TransactionSummaries { error_code: code.number(), transactions: Vec::new() }
}

fn summarize(id: &Text, transaction: &Transaction) -> TransactionSummary {
    let state = transaction.state;
    TransactionSummary {
        id: id.clone(),
        state: Text::from_static(state.name()),
        is_open: state == TransactionState::Ongoing,
        producer_id: transaction.producer.id,
        producer_epoch: transaction.producer.epoch,
        timeout_ms: transaction.timeout_ms,
        started_ms: if state == TransactionState::Empty { -1 } else { transaction.started_ms },
        partitions: Vec::new(),
    }
}
