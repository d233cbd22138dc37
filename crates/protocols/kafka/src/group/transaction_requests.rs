//! Executes the transaction APIs in the coordinator, and connects transactions with group offsets.

use broker_api::{Effects, Now};
use bytes::Bytes;
use kafka_codec::messages::describe_transactions_response::{self, TopicData};
use kafka_codec::messages::offset_fetch_response::OffsetFetchResponseGroup;
use kafka_codec::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_codec::messages::{
    AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, DescribeTransactionsResponse,
    EndTxnResponse, InitProducerIdRequest, InitProducerIdResponse, ListTransactionsRequest,
    ListTransactionsResponse, TxnOffsetCommitRequest, list_transactions_response,
};
use kafka_codec::{AnyRequest, ErrorCode, Message, Text};

use super::GroupCoordinator;
use super::context::ReplyTo;
use super::limits::{GROUP_ID_BYTES_MAX, OFFSET_METADATA_BYTES_MAX};
use super::offsets::CommittedOffset;
use super::state::Group;
use super::transaction::{ENTRY_BYTES, TransactionState};

use crate::transaction::{add_partitions_response, commit_response};
use crate::transaction_admin::markers_response;

/// The first versions that know `PRODUCER_FENCED` (KIP-588).
const FIRST_INIT_WITH_FENCED: i16 = 4;
const FIRST_WITH_FENCED: i16 = 2;
/// The first TxnOffsetCommit version that can begin a transaction.
const FIRST_COMMIT_THAT_BEGINS: i16 = 5;

/// Returns the code of a result for a client that may not know `PRODUCER_FENCED`.
pub(super) fn code_of<T>(result: Result<T, ErrorCode>, knows_fenced: bool) -> ErrorCode {
    match result {
        Ok(_) => ErrorCode::None,
        Err(ErrorCode::ProducerFenced) if !knows_fenced => ErrorCode::InvalidProducerEpoch,
        Err(code) => code,
    }
}

impl GroupCoordinator {
    /// Executes a request of the transaction APIs. Returns `None` if the response follows later.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other modules handle the other APIs")]
    pub(super) fn execute_transactional(
        &mut self,
        waiter: ReplyTo,
        request: &AnyRequest,
        now: Now,
        out: &mut Effects,
    ) -> Option<Bytes> {
        let version = waiter.version;
        let knows_fenced = waiter.version >= FIRST_WITH_FENCED;
        Some(match request {
            AnyRequest::InitProducerId(request) => {
                self.init_producer(request, version, now, out).encode(version)
            }
            AnyRequest::AddPartitionsToTxn(request) => {
                let code = code_of(self.add_partitions(request, now, out), knows_fenced);
                add_partitions_response(request, |_, _| code).encode(version)
            }
            AnyRequest::AddOffsetsToTxn(request) => {
                let id = &request.transactional_id;
                let producer = (request.producer_id, request.producer_epoch);
                let added = self.transactions.extend(id, producer, 0, now, |_, _| {});
                let error_code = code_of(
                    added.map(|transaction| out.rows.push(transaction.to_row(id))),
                    knows_fenced,
                )
                .number();
                AddOffsetsToTxnResponse { error_code, ..Default::default() }.encode(version)
            }
            AnyRequest::TxnOffsetCommit(request) => {
                let code = code_of(self.commit_in_transaction(request, version, now, out), false);
                commit_response(request, |_, _| code.number()).encode(version)
            }
            AnyRequest::EndTxn(request) => {
                let producer = (request.producer_id, request.producer_epoch);
                let code = self
                    .transactions
                    .end(waiter, &request.transactional_id, producer, request.committed, now, out)
                    .err()?;
                let error_code = code_of::<()>(Err(code), knows_fenced).number();
                EndTxnResponse { error_code, ..Default::default() }.encode(version)
            }
            AnyRequest::WriteTxnMarkers(request) => {
                let mut last = None;
                let abort = |marker: &WritableTxnMarker| {
                    code_of(self.abort(marker, now, out).map(|id| last = Some(id)), false)
                };
                let response = markers_response(request, abort).encode(version);
                let Some(id) = last else { return Some(response) };
                // The decisions are stored in order.
                self.transactions.reply_after_abort(&id, (waiter.from, response));
                return None;
            }
            AnyRequest::DescribeTransactions(request) => {
                let transaction_states = request
                    .transactional_ids
                    .iter()
                    .map(|id| self.describe_transaction(id))
                    .collect();
                DescribeTransactionsResponse { transaction_states, ..Default::default() }
                    .encode(version)
            }
            AnyRequest::ListTransactions(request) => {
                self.list_transactions(request, now).encode(version)
            }
            _ => return None,
        })
    }

    fn init_producer(
        &mut self,
        request: &InitProducerIdRequest,
        version: i16,
        now: Now,
        out: &mut Effects,
    ) -> InitProducerIdResponse {
        let id = request.transactional_id.clone().unwrap_or_default();
        let expected =
            (request.producer_id >= 0).then_some((request.producer_id, request.producer_epoch));
        let result = if !(1..=self.transaction_timeout_max_ms())
            .contains(&request.transaction_timeout_ms.into())
        {
            Err(ErrorCode::InvalidTransactionTimeout)
        } else if (request.producer_id >= 0) != (request.producer_epoch >= 0) {
            Err(ErrorCode::InvalidRequest)
        } else {
            self.transactions.init(&id, request.transaction_timeout_ms, expected, now, out)
        };
        let (producer_id, producer_epoch) = result.unwrap_or((-1, -1));
        let error_code = code_of(result, version >= FIRST_INIT_WITH_FENCED).number();
        InitProducerIdResponse { error_code, producer_id, producer_epoch, ..Default::default() }
    }

    fn add_partitions(
        &mut self,
        request: &AddPartitionsToTxnRequest,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), ErrorCode> {
        let id = &request.v3_and_below_transactional_id;
        let topics = &request.v3_and_below_topics;
        let producer = (request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
        let bytes = topics
            .iter()
            .map(|topic| topic.partitions.len() * (ENTRY_BYTES + topic.name.len()))
            .sum();
        let transaction =
            self.transactions.extend(id, producer, bytes, now, |transaction, _| {
                for topic in topics {
                    topic
                        .partitions
                        .iter()
                        .for_each(|at| transaction.add_partition(&topic.name, *at));
                }
            })?;
        out.rows.push(transaction.to_row(id));
        Ok(())
    }

    /// Stores offsets in a transaction. They take effect when it commits.
    fn commit_in_transaction(
        &mut self,
        request: &TxnOffsetCommitRequest,
        version: i16,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), ErrorCode> {
        let id = &request.transactional_id;
        let producer = (request.producer_id, request.producer_epoch);
        self.transactions.check_ongoing(id, producer, version >= FIRST_COMMIT_THAT_BEGINS)?;
        if request.group_id.len() > GROUP_ID_BYTES_MAX {
            return Err(ErrorCode::InvalidGroupId);
        }
        match self.groups.get(&request.group_id) {
            Some(group) => group.check_transactional_commit(request)?,
            None if request.generation_id >= 0 => return Err(ErrorCode::IllegalGeneration),
            None => {}
        }
        let group = request.group_id.detached();
        let mut offsets = Vec::new();
        let mut bytes = 0;
        for topic in &request.topics {
            let name = topic.name.detached();
            for partition in &topic.partitions {
                let metadata =
                    partition.committed_metadata.as_ref().map(Text::detached).unwrap_or_default();
                if metadata.len() > OFFSET_METADATA_BYTES_MAX {
                    return Err(ErrorCode::OffsetMetadataTooLarge);
                }
                bytes += 2 * (ENTRY_BYTES + group.len() + name.len()) + metadata.len();
                let offset = partition.committed_offset;
                let leader_epoch = partition.committed_leader_epoch;
                let offset = CommittedOffset {
                    offset,
                    leader_epoch,
                    committed_ms: now.unix_ms,
                    expires_at_ms: None,
                    metadata,
                };
                offsets.push(((group.clone(), name.clone(), partition.partition_index), offset));
            }
        }
        // The commit cannot fail, so the limits of groups apply now.
        let max_offsets = self.settings.read().node.get().limits.max_group_offsets;
        let has_room = match self.groups.get(&group) {
            Some(group) => offsets.iter().all(|((_, topic, at), offset)| {
                group.offsets.has_capacity(
                    topic,
                    *at,
                    offset.metadata.len(),
                    self.memory_limit.saturating_sub(self.memory_bytes),
                    max_offsets,
                )
            }),
            None => self.memory_bytes + bytes <= self.memory_limit,
        };
        if !has_room {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let transaction =
            self.transactions.extend(id, producer, bytes, now, |transaction, unstable| {
                for (key, offset) in offsets {
                    if transaction.add_offset(key.clone(), offset) {
                        *unstable.entry(key).or_default() += 1;
                    }
                }
            })?;
        out.rows.push(transaction.to_row(id));
        Ok(())
    }

    /// Completes a transaction. The rows of its offsets were stored with its decision.
    pub(super) fn complete_transaction(&mut self, producer_id: i64, now: Now, out: &mut Effects) {
        for ((id, topic, partition), offset) in self.transactions.complete(producer_id, now, out) {
            self.groups.entry(id.clone()).or_insert_with(|| Group::new(&id, now.unix_ms));
            self.with_group(&id, now, out, |group, _| group.offsets.put(&topic, partition, offset));
        }
    }

    /// Replaces the offsets that a transaction is about to change by an error (KIP-447).
    pub(super) fn mark_unstable(
        &self,
        mut fetched: OffsetFetchResponseGroup,
        requires_stable: bool,
    ) -> OffsetFetchResponseGroup {
        for topic in fetched.topics.iter_mut().filter(|_| requires_stable) {
            for partition in &mut topic.partitions {
                let key = (fetched.group_id.clone(), topic.name.clone(), partition.partition_index);
                if self.transactions.unstable.contains_key(&key) {
                    partition.committed_offset = -1;
                    partition.committed_leader_epoch = -1;
                    partition.error_code = ErrorCode::UnstableOffsetCommit.number();
                }
            }
        }
        fetched
    }

    /// Aborts the whole transaction of a producer for an operator, whichever partitions are named.
    /// Returns its transactional id.
    fn abort(
        &mut self,
        marker: &WritableTxnMarker,
        now: Now,
        out: &mut Effects,
    ) -> Result<Text, ErrorCode> {
        let mut all = self.transactions.by_id.iter();
        let found = all.find(|(_, transaction)| transaction.producer.0 == marker.producer_id);
        let (id, transaction) = found.ok_or(ErrorCode::InvalidProducerIdMapping)?;
        if marker.transaction_result {
            return Err(ErrorCode::InvalidTxnState);
        } else if marker.producer_epoch != transaction.producer.1 {
            return Err(ErrorCode::InvalidProducerEpoch);
        }
        let id = id.clone();
        self.transactions.abort(&id, now, out).map(|()| id)
    }

    fn describe_transaction(&self, id: &Text) -> describe_transactions_response::TransactionState {
        let mut state = describe_transactions_response::TransactionState {
            transactional_id: id.clone(),
            ..Default::default()
        };
        let Some(transaction) = self.transactions.by_id.get(id) else {
            state.error_code = ErrorCode::TransactionalIdNotFound.number();
            return state;
        };
        state.transaction_state = Text::from_static(transaction.state.name());
        state.transaction_timeout_ms = transaction.timeout_ms;
        state.transaction_start_time_ms =
            if transaction.state == TransactionState::Empty { -1 } else { transaction.started_ms };
        (state.producer_id, state.producer_epoch) = transaction.producer;
        for (topic, partition) in &transaction.partitions {
            match state.topics.last_mut().filter(|last| last.topic == *topic) {
                Some(last) => last.partitions.push(*partition),
                None => state
                    .topics
                    .push(TopicData { topic: topic.clone(), partitions: vec![*partition] }),
            }
        }
        state
    }

    fn list_transactions(
        &self,
        request: &ListTransactionsRequest,
        now: Now,
    ) -> ListTransactionsResponse {
        let is_named = |state: &TransactionState| {
            request.state_filters.iter().any(|name| *name == state.name())
        };
        let states: Vec<_> = TransactionState::ALL
            .into_iter()
            .filter(|state| request.state_filters.is_empty() || is_named(state))
            .collect();
        let producers: hashbrown::HashSet<_> = request.producer_id_filters.iter().collect();
        let selected = self.transactions.by_id.iter().filter(|(_, transaction)| {
            states.contains(&transaction.state)
                && (producers.is_empty() || producers.contains(&transaction.producer.0))
                && (request.duration_filter < 0
                    || now.unix_ms.saturating_sub(transaction.started_ms) > request.duration_filter)
        });
        let listed =
            selected.map(|(id, transaction)| list_transactions_response::TransactionState {
                transactional_id: id.clone(),
                producer_id: transaction.producer.0,
                transaction_state: Text::from_static(transaction.state.name()),
            });
        let is_unknown =
            |name: &&Text| !TransactionState::ALL.iter().any(|state| **name == state.name());
        ListTransactionsResponse {
            unknown_state_filters: request
                .state_filters
                .iter()
                .filter(is_unknown)
                .cloned()
                .collect(),
            transaction_states: listed.collect(),
            ..Default::default()
        }
    }
}

impl Group {
    /// Checks that the consumer that a transaction commits for is still a member (KIP-447).
    fn check_transactional_commit(
        &self,
        request: &TxnOffsetCommitRequest,
    ) -> Result<(), ErrorCode> {
        let generation = request.generation_id;
        let instance = request.group_instance_id.as_ref();
        if generation < 0 && request.member_id.is_empty() && instance.is_none() && !self.is_share()
        {
            return Ok(());
        }
        if let Some(assigned) = &self.assigned {
            let partitions = request.topics.iter().flat_map(|topic| {
                topic.partitions.iter().map(|partition| (&topic.name, partition.partition_index))
            });
            let checked =
                assigned.check_commit(&request.member_id, generation, self.generation, partitions);
            return checked.map_err(|code| {
                if code == ErrorCode::StaleMemberEpoch {
                    ErrorCode::IllegalGeneration
                } else {
                    code
                }
            });
        }
        self.check_member(&request.member_id, instance)?;
        if generation == self.generation { Ok(()) } else { Err(ErrorCode::IllegalGeneration) }
    }
}
