//! ShareFetch and ShareAcknowledge (KIP-932).
//!
//! ```text
//! fetch or renew: read the group's settings; after a change, all partitions count as new
//! new partitions: look up topics -> add them to the group -> describe consumers -> create or update
//! every request:  settle, and acquire from one partition after another -> if none: wait, acquire
//! ```
//!
//! A client *holds* the records that it has acquired, until it acknowledges them. To *settle* them
//! is to tell the broker their outcomes. To *open* a partition is to create or update the group's
//! consumer in it.

use std::collections::BTreeMap;

use broker_api::{
    AckOutcome, Acquire, Acquired, Call, ConsumerConfig, ConsumerError, ConsumerName,
    ConsumerOperation, ConsumerStatus, Operation, PutMode, RangeOutcome, Request, RequestError,
    StreamRef,
};
use bytes::Bytes;
use kafka_codec::messages::share_acknowledge_response::{self, ShareAcknowledgeTopicResponse};
use kafka_codec::messages::share_fetch_response::{
    AcquiredRecords, PartitionData, ShareFetchableTopicResponse,
};
use kafka_codec::messages::{
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
};
use kafka_codec::{ErrorCode, Records, Text};

use crate::error;
use crate::internal::{self, FoundTopics, ShareCommand, ShareState, look_up};
use crate::produce::{is_control, signed};
use crate::share_session::{
    FINAL_EPOCH, FOREIGN_CODE, FOREIGN_MESSAGE, INITIAL_EPOCH, NAME_BYTES_MAX, PARTITIONS_MAX,
    PartitionKey, SessionKey, ShareSession, ShareSessions, ShareSessionsHandle, consumer_config,
    consumer_name, is_foreign, operate, start_of,
};
use crate::task::TaskContext;

/// The acquire mode in which the record limit is strict (KIP-1206).
const RECORD_LIMIT: i8 = 1;
/// The maximum response size, regardless of the client's limit.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The types of acknowledgements.
const GAP: i8 = 0;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

/// An acknowledgement batch of either request.
struct AckBatch<'a> {
    first: i64,
    last: i64,
    /// One type for all offsets, or one for each.
    types: &'a [i8],
}

/// Consecutive offsets with the same type of acknowledgement.
struct AckRun {
    first: u64,
    last: u64,
    outcome: AckOutcome,
    /// `true` if the client has found no records at these offsets.
    is_gap: bool,
}

#[derive(Debug, Default)]
struct ShareFetch {
    key: SessionKey,
    is_final: bool,
    /// `true` if the request renews a lock, which then gets the group's current duration.
    renews: bool,
    /// The settlements that are not submitted yet.
    settlements: Vec<(PartitionKey, Request)>,
    /// The remaining limits.
    remaining_records: u32,
    remaining_bytes: usize,
    wait_ms: u64,
    completes_batch: bool,
    has_records: bool,
    lock_duration_ms: i32,
    results: BTreeMap<PartitionKey, PartitionData>,
}

pub(crate) async fn fetch(
    request: ShareFetchRequest,
    shares: ShareSessionsHandle,
    cx: TaskContext,
) -> ShareFetchResponse {
    let result = async { begin_fetch(&request, &shares)?.run(&shares, &cx).await };
    result
        .await
        .unwrap_or_else(|error_code| ShareFetchResponse { error_code, ..Default::default() })
}

pub(crate) async fn acknowledge(
    request: ShareAcknowledgeRequest,
    shares: ShareSessionsHandle,
    cx: TaskContext,
) -> ShareAcknowledgeResponse {
    let result = async { begin_acknowledge(&request, &shares)?.run(&shares, &cx).await };
    let response = match result.await {
        Ok(response) => response,
        Err(error_code) => return ShareAcknowledgeResponse { error_code, ..Default::default() },
    };

    // The request has run as a fetch of no records, whose response must be converted.
    let ShareFetchResponse { acquisition_lock_timeout_ms, responses: topics, .. } = response;
    let acknowledged = |result: &PartitionData| share_acknowledge_response::PartitionData {
        partition_index: result.partition_index,
        error_code: result.acknowledge_error_code,
        ..Default::default()
    };
    let responses = topics.iter().map(|topic| ShareAcknowledgeTopicResponse {
        topic_id: topic.topic_id,
        partitions: topic.partitions.iter().map(acknowledged).collect(),
    });
    ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms,
        responses: responses.collect(),
        ..Default::default()
    }
}

/// Applies a fetch request to its session: queues its acknowledgements, and updates the set of
/// fetched partitions. Returns the work that remains for the broker.
fn begin_fetch(
    request: &ShareFetchRequest,
    shares: &ShareSessionsHandle,
) -> Result<ShareFetch, ErrorCode> {
    let epoch = request.share_session_epoch;
    let mut fetch = ShareFetch {
        // A request that renews the locks of held records acquires no new ones.
        remaining_records: if request.is_renew_ack {
            0
        } else {
            request.max_records.max(0).unsigned_abs()
        },
        remaining_bytes: usize::try_from(request.max_bytes)
            .unwrap_or_default()
            .min(RESPONSE_BYTES_MAX),
        wait_ms: u64::try_from(request.max_wait_ms).unwrap_or_default(),
        completes_batch: request.share_acquire_mode != RECORD_LIMIT,
        ..Default::default()
    };

    let partitions = request.topics.iter().flat_map(|topic| {
        topic
            .partitions
            .iter()
            .map(|partition| ((topic.topic_id, partition.partition_index), partition))
    });
    // A request that opens a session cannot acknowledge records.
    if epoch == INITIAL_EPOCH
        && partitions.clone().any(|(_, partition)| !partition.acknowledgement_batches.is_empty())
    {
        return Err(ErrorCode::InvalidRequest);
    }

    let sessions = &mut *shares.lock();
    let session = fetch.bind_session(&request.group_id, &request.member_id, epoch, sessions)?;
    for (key, partition) in partitions {
        let batches = partition.acknowledgement_batches.iter().map(|batch| AckBatch {
            first: batch.first_offset,
            last: batch.last_offset,
            types: &batch.acknowledge_types,
        });
        fetch.acknowledge(session, key, batches);

        if session.partitions.len() < PARTITIONS_MAX || session.partitions.contains_key(&key) {
            session.partitions.entry(key).or_default().is_fetched = true;
        } else {
            model::reached_limits::report("partitions per share session");
            fetch.result_entry(key).error_code = ErrorCode::InvalidRequest.number();
        }
    }

    for topic in &request.forgotten_topics_data {
        for partition in &topic.partitions {
            session
                .partitions
                .entry((topic.topic_id, *partition))
                .and_modify(|partition| partition.is_fetched = false);
        }
    }
    session.prune();
    Ok(fetch)
}

/// Applies an acknowledge request to its session. Returns it as a fetch of no records, which only
/// settles.
fn begin_acknowledge(
    request: &ShareAcknowledgeRequest,
    shares: &ShareSessionsHandle,
) -> Result<ShareFetch, ErrorCode> {
    let mut fetch = ShareFetch::default();
    let epoch = request.share_session_epoch;
    // Only a fetch can open a session.
    if epoch == INITIAL_EPOCH {
        return Err(ErrorCode::InvalidShareSessionEpoch);
    }

    let sessions = &mut *shares.lock();
    let session = fetch.bind_session(&request.group_id, &request.member_id, epoch, sessions)?;
    for topic in &request.topics {
        for partition in &topic.partitions {
            let key = (topic.topic_id, partition.partition_index);
            let batches = partition.acknowledgement_batches.iter().map(|batch| AckBatch {
                first: batch.first_offset,
                last: batch.last_offset,
                types: &batch.acknowledge_types,
            });
            // A partition gets a result even if it has no batches.
            fetch.result_entry(key);
            fetch.acknowledge(session, key, batches);
        }
    }
    Ok(fetch)
}

impl ShareFetch {
    /// Checks the names and the epoch of the request, and returns its session.
    fn bind_session<'a>(
        &mut self,
        group: &Option<Text>,
        member: &Option<Text>,
        epoch: i32,
        sessions: &'a mut ShareSessions,
    ) -> Result<&'a mut ShareSession, ErrorCode> {
        let name = |text: &Option<Text>| {
            text.clone()
                .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()))
                .ok_or(ErrorCode::InvalidRequest)
        };
        self.key = SessionKey { group: name(group)?, member: name(member)? };
        self.is_final = epoch == FINAL_EPOCH;
        let session = sessions.enter(&self.key, epoch)?;
        self.lock_duration_ms = session.lock_duration_ms;
        Ok(session)
    }

    /// Returns the result of a partition, which adds the partition to the response.
    fn result_entry(&mut self, key: PartitionKey) -> &mut PartitionData {
        let new = || PartitionData { partition_index: key.1, ..Default::default() };
        self.results.entry(key).or_insert_with(new)
    }

    /// Checks the acknowledgements of one partition, and queues their settlement. An error goes
    /// into the partition's result.
    fn acknowledge<'a>(
        &mut self,
        session: &mut ShareSession,
        key: PartitionKey,
        batches: impl Iterator<Item = AckBatch<'a>>,
    ) {
        let Some(runs) = runs_of(batches) else {
            self.result_entry(key).acknowledge_error_code = ErrorCode::InvalidRequest.number();
            return;
        };
        if runs.is_empty() {
            return;
        }
        let renews = runs.iter().any(|run| run.outcome == AckOutcome::InProgress);
        if renews && !session.allows_renewal {
            self.result_entry(key).acknowledge_error_code = ErrorCode::InvalidRecordState.number();
            return;
        }
        self.renews |= renews;

        self.queue_settlement(session, key, runs);
    }

    /// Removes acknowledged records from those that the client holds, and queues the request that
    /// settles them.
    #[inline]
    fn queue_settlement(
        &mut self,
        session: &mut ShareSession,
        key: PartitionKey,
        runs: Vec<AckRun>,
    ) {
        let mut outcomes = Vec::new();
        let mut are_all_held = true;
        for AckRun { first, last, outcome, is_gap } in runs {
            let held_ranges = session.take(key, first, last);
            let held_count: u64 =
                held_ranges.iter().map(|range| range.last - range.first + 1).sum();
            let acknowledged_count = last - first + 1;
            // The client may acknowledge only records that it holds. Gaps are exempt, because they
            // can be transaction markers that the session has already settled.
            are_all_held &= is_gap || held_count >= acknowledged_count;

            // `take` returns descending ranges. The client continues to hold those that it renews.
            for range in held_ranges.into_iter().rev() {
                if outcome == AckOutcome::InProgress {
                    session.hold(key, range);
                }
                outcomes.push(RangeOutcome { range, outcome: outcome.clone() });
            }
        }

        // The held records are settled even if others cause an error.
        let consumer =
            session.partitions.get(&key).and_then(|partition| partition.consumer.as_ref());
        let result = self.result_entry(key);
        if !are_all_held || consumer.is_none() {
            result.acknowledge_error_code = ErrorCode::InvalidRecordState.number();
        }
        if let Some(consumer) = consumer
            && !outcomes.is_empty()
        {
            self.settlements
                .push((key, operate(consumer, ConsumerOperation::SettleRanges(outcomes))));
        }
    }

    /// Settles and acquires records. The error is a Kafka error code for the whole request.
    async fn run(
        mut self,
        shares: &ShareSessionsHandle,
        cx: &TaskContext,
    ) -> Result<ShareFetchResponse, i16> {
        // Acquiring and renewing depend on the group's settings, so refresh them first.
        if self.can_acquire_or_renew() {
            let query = ShareCommand { needs_only_settings: true, ..Default::default() };
            let reply =
                cx.call(internal::share_request(&self.key.group, Operation::Use, &query)).await;
            // The earlier settings stay in use while the coordinator is unavailable.
            if let Ok(state) = internal::share_state(reply) {
                self.apply_settings(&state, shares);
            }
        }

        let (to_read, to_open) = self.partitions_to_read_and_open(shares);
        self.open_partitions(to_open, shares, cx).await?;
        self.settle_and_acquire(&to_read, shares, cx).await;
        self.wait_and_acquire(shares, cx).await;

        // The last request of a session releases the records that the client still holds.
        if self.is_final {
            let releases = shares.lock().close(&self.key);
            releases.into_iter().for_each(|request| cx.calls.send_oneway(request));
        }
        Ok(self.into_response())
    }

    /// Submits the queued settlements, and acquires the records that are available at once.
    #[inline]
    async fn settle_and_acquire(
        &mut self,
        to_read: &[PartitionKey],
        shares: &ShareSessionsHandle,
        cx: &TaskContext,
    ) {
        // The settlements and the first acquisition share one round trip to the broker.
        let settlements: Vec<_> =
            self.settlements.drain(..).map(|(key, request)| (key, cx.call(request))).collect();
        let (first_partition, other_partitions) = to_read.split_at(to_read.len().min(1));
        self.acquire(first_partition, shares, cx).await;
        for (key, reply) in settlements {
            if let Err(error) = reply.await {
                self.result_entry(key).acknowledge_error_code = code_of(&error, key).number();
            }
        }

        self.acquire(other_partitions, shares, cx).await;
    }

    /// If the fetch is still empty and may wait, waits until a partition has records, and acquires
    /// again, starting with that partition.
    #[inline]
    async fn wait_and_acquire(&mut self, shares: &ShareSessionsHandle, cx: &TaskContext) {
        let (mut keys, waits) = self.waits(shares);
        // There are no waits if the response is already due.
        let Some(ready_index) = cx.calls.call_any(waits).await else { return };
        keys.rotate_left(ready_index);
        self.acquire(&keys, shares, cx).await;
    }

    /// Returns `true` if the request can acquire or renew records.
    fn can_acquire_or_renew(&self) -> bool {
        (self.remaining_records > 0 || self.renews) && !self.is_final
    }

    fn apply_settings(&mut self, state: &ShareState, shares: &ShareSessionsHandle) {
        self.lock_duration_ms = state.lock_duration_ms;
        if let Some(session) = shares.lock().get_mut(&self.key) {
            session.apply_settings(state);
        }
    }

    /// Returns the partitions to read, and those whose consumer is missing or has outdated settings.
    /// Each fetch starts one partition later, so that all of them get to be read first.
    fn partitions_to_read_and_open(
        &self,
        shares: &ShareSessionsHandle,
    ) -> (Vec<PartitionKey>, Vec<PartitionKey>) {
        let mut sessions = shares.lock();
        let Some(session) = sessions.get_mut(&self.key) else { return Default::default() };
        if !self.can_acquire_or_renew() {
            return Default::default();
        }

        // A request that only renews locks reads nothing, but needs the current lock duration.
        if self.remaining_records == 0 {
            let is_outdated = |key: &PartitionKey| {
                session.partitions.get(key).is_some_and(|partition| partition.is_outdated)
            };
            let settled = self.settlements.iter().map(|(key, _)| *key);
            return (Vec::new(), settled.filter(is_outdated).collect());
        }

        session.fetches = session.fetches.wrapping_add(1);
        let fetched = session.partitions.iter().filter(|(_, partition)| partition.is_fetched);
        let mut to_read: Vec<_> = fetched.clone().map(|(key, _)| *key).collect();
        let first_index = session.fetches.checked_rem(to_read.len()).unwrap_or(0);
        to_read.rotate_left(first_index);
        let to_open =
            fetched.filter(|(_, partition)| partition.consumer.is_none() || partition.is_outdated);
        (to_read, to_open.map(|(key, _)| *key).collect())
    }

    /// Creates or updates the group's consumer in each of these partitions, and notes it in the
    /// session. An unknown partition gets an error in its result.
    async fn open_partitions(
        &mut self,
        keys: Vec<PartitionKey>,
        shares: &ShareSessionsHandle,
        cx: &TaskContext,
    ) -> Result<(), i16> {
        let lookups = look_up(keys.iter().map(|(topic, _)| StreamRef::Id(topic.0)));
        let found = FoundTopics::new(cx.calls.call_all(lookups).await);
        let mut consumers = Vec::new();
        let mut command = ShareCommand::default();
        for key in keys {
            let (topic_id, partition) = key;
            match found.partition(&StreamRef::Id(topic_id.0), partition) {
                Ok(topic) => {
                    consumers.push((key, consumer_name(&self.key.group, &topic.name, partition)));
                    command.added.push(topic.clone());
                }
                Err(code) => self.result_entry(key).error_code = code.number(),
            }
        }
        command.added.dedup();
        if consumers.is_empty() {
            return Ok(());
        }

        // The group stores its topics, so that it can later describe and delete its consumers.
        let reply =
            cx.call(internal::share_request(&self.key.group, Operation::Use, &command)).await;
        let state = internal::share_state(reply)?;
        self.apply_settings(&state, shares);

        let descriptions = consumers.iter().map(|(_, name)| Call::describe_consumer(name.clone()));
        let replies = cx.calls.call_all(descriptions.collect()).await;
        let puts = consumers
            .iter()
            .zip(replies)
            .map(|((_, name), reply)| put_consumer(name, &state, reply));
        let replies = cx.calls.call_all(puts.collect()).await;

        for ((key, consumer), reply) in consumers.into_iter().zip(replies) {
            self.on_consumer_put(key, consumer, &reply, shares);
        }
        Ok(())
    }

    /// Records a partition's consumer in the session, or handles the failure to set it up.
    fn on_consumer_put(
        &mut self,
        key: PartitionKey,
        consumer: ConsumerName,
        reply: &Result<ConsumerStatus, RequestError>,
        shares: &ShareSessionsHandle,
    ) {
        if is_foreign(reply) {
            let result = self.result_entry(key);
            result.error_code = FOREIGN_CODE.number();
            result.error_message = Some(Text::from(FOREIGN_MESSAGE));
        } else if matches!(reply, Err(RequestError::Exists)) {
            // Another client has just created the consumer. Respond without waiting, so that
            // the next fetch can check its owner.
            self.wait_ms = 0;
        } else if let Err(error) = reply {
            self.result_entry(key).error_code = code_of(error, key).number();
        } else if let Some(session) = shares.lock().get_mut(&self.key) {
            session.partitions.entry(key).and_modify(|partition| {
                partition.consumer = Some(consumer);
                partition.is_outdated = false;
            });
        }
    }

    /// Acquires records from one partition after another, up to the limits of the request.
    async fn acquire(
        &mut self,
        keys: &[PartitionKey],
        shares: &ShareSessionsHandle,
        cx: &TaskContext,
    ) {
        for key in keys {
            if self.remaining_records == 0 {
                return;
            } else if self.results.get(key).is_some_and(|result| result.error_code != 0) {
                // A client ignores the records of a partition that has an error.
                continue;
            }

            let acquire = Acquire {
                records: self.remaining_records,
                completes_batch: self.completes_batch,
                max_bytes: self.remaining_bytes,
                has_others: self.has_records,
                member: broker_api::member_token(self.key.member.as_bytes()),
            };
            let request = shares.lock().get_mut(&self.key).and_then(|session| {
                let consumer = session.partitions.get(key)?.consumer.as_ref()?;
                Some(Call::acquire(consumer.clone(), acquire))
            });
            if let Some(request) = request {
                let reply = cx.call(request).await;
                self.on_acquired(*key, reply, &mut shares.lock(), cx);
            }
        }
    }

    /// Returns the partitions in which to wait for records, with their requests. There are none if the
    /// response is due.
    fn waits(&self, shares: &ShareSessionsHandle) -> (Vec<PartitionKey>, Vec<Request>) {
        let has_result =
            self.has_records || self.results.values().any(|result| result.error_code != 0);
        let can_wait =
            !has_result && self.wait_ms > 0 && self.remaining_records > 0 && !self.is_final;
        if !can_wait {
            return Default::default();
        }

        let mut sessions = shares.lock();
        let Some(session) = sessions.get_mut(&self.key) else { return Default::default() };
        let fetched = session.partitions.iter().filter(|(_, partition)| partition.is_fetched);
        let waits = fetched.filter_map(|(key, partition)| {
            let consumer = partition.consumer.as_ref()?;
            Some((*key, operate(consumer, ConsumerOperation::AwaitAvailable(self.wait_ms))))
        });
        waits.unzip()
    }

    /// Adds acquired records to the session and the response, and lowers the remaining limits.
    fn on_acquired(
        &mut self,
        key: PartitionKey,
        reply: Result<Acquired, RequestError>,
        sessions: &mut ShareSessions,
        cx: &TaskContext,
    ) {
        // The records of a session that was closed meanwhile are released by their deadline.
        let Some(session) = sessions.get_mut(&self.key) else { return };
        let Acquired { batches, ranges, is_alone } = match reply {
            Ok(acquired) => acquired,
            Err(RequestError::NotFound | RequestError::Consumer(ConsumerError::NotFound)) => {
                // The next fetch looks up the topic and creates the consumer again.
                session.partitions.entry(key).and_modify(|partition| partition.consumer = None);
                self.wait_ms = 0;
                return;
            }
            Err(error) => {
                self.result_entry(key).error_code = code_of(&error, key).number();
                return;
            }
        };
        if ranges.is_empty() {
            return;
        }

        let records: u64 = ranges.iter().map(|range| range.last - range.first + 1).sum();
        self.remaining_bytes =
            self.remaining_bytes.saturating_sub(batches.iter().map(Bytes::len).sum());
        self.has_records = true;
        // Stop acquiring if the response is full, or if these records are throttled redeliveries,
        // which the client must get without others (`is_alone`).
        self.remaining_records = if self.remaining_bytes == 0 || is_alone {
            0
        } else {
            self.remaining_records.saturating_sub(u32::try_from(records).unwrap_or(u32::MAX))
        };

        let consumer =
            session.partitions.get(&key).and_then(|partition| partition.consumer.as_ref());
        if let Some(consumer) = consumer
            && batches.iter().all(is_control)
        {
            // Settle the transaction markers here, because librdkafka does not acknowledge those
            // that arrive without records (ADR 125).
            let processed = |&range| RangeOutcome { range, outcome: AckOutcome::Processed };
            let settle = ConsumerOperation::SettleRanges(ranges.iter().map(processed).collect());
            cx.calls.send_oneway(operate(consumer, settle));
        } else {
            ranges.iter().for_each(|range| session.hold(key, *range));
        }

        let result = self.result_entry(key);
        result.records = Records::new(batches);
        for range in ranges {
            result.acquired_records.push(AcquiredRecords {
                first_offset: signed(range.first),
                last_offset: signed(range.last),
                delivery_count: i16::try_from(range.deliveries).unwrap_or(i16::MAX),
            });
        }
    }

    fn into_response(self) -> ShareFetchResponse {
        let mut topics: Vec<ShareFetchableTopicResponse> = Vec::new();
        for ((topic_id, _), result) in self.results {
            match topics.last_mut().filter(|topic| topic.topic_id == topic_id) {
                Some(topic) => topic.partitions.push(result),
                None => {
                    topics.push(ShareFetchableTopicResponse { topic_id, partitions: vec![result] })
                }
            }
        }
        let acquisition_lock_timeout_ms = self.lock_duration_ms;
        ShareFetchResponse { acquisition_lock_timeout_ms, responses: topics, ..Default::default() }
    }
}

/// Returns the request that creates a consumer, or gives it the group's current settings. `reply`
/// describes the consumer.
fn put_consumer(
    consumer: &ConsumerName,
    state: &ShareState,
    reply: Result<ConsumerStatus, RequestError>,
) -> Call<ConsumerStatus> {
    let wanted = consumer_config(state, start_of(state, consumer));
    let consumer = consumer.clone();
    match reply.map(|status| status.config).ok() {
        None => Call::put_consumer(consumer, wanted, PutMode::Create),
        // A consumer of another protocol is left alone, and the caller reports it.
        Some(old) if !old.metadata.is_empty() => Call::describe_consumer(consumer),
        Some(old) => match (ConsumerConfig { start: old.start, ..wanted }) {
            config if config == old => Call::describe_consumer(consumer),
            config => Call::put_consumer(consumer, config, PutMode::Update),
        },
    }
}

/// Splits acknowledgement batches into ranges with one outcome. Returns `None` if they are invalid.
fn runs_of<'a>(batches: impl Iterator<Item = AckBatch<'a>>) -> Option<Vec<AckRun>> {
    let mut runs = Vec::new();
    let mut previous_end = 0;
    for AckBatch { first, last, types } in batches {
        let mut first = u64::try_from(first).ok()?;
        let last = u64::try_from(last).ok()?;
        // The batches must ascend without overlapping.
        if first < previous_end || last < first {
            return None;
        }
        // A batch has either one type for all its offsets, or one type for each offset.
        let has_single_type = types.len() == 1;
        if !has_single_type && types.len() as u64 != last - first + 1 {
            return None;
        }

        for run in types.chunk_by(|a, b| a == b) {
            let ack_type = *run.first()?;
            let outcome = match ack_type {
                GAP | ACCEPT => AckOutcome::Processed,
                RELEASE => AckOutcome::Retry(0),
                REJECT => AckOutcome::Terminated(Bytes::new()),
                RENEW => AckOutcome::InProgress,
                _ => return None,
            };
            let run_end = if has_single_type { last + 1 } else { first + run.len() as u64 };
            runs.push(AckRun { first, last: run_end - 1, outcome, is_gap: ack_type == GAP });
            first = run_end;
            previous_end = run_end;
        }
    }
    Some(runs)
}

fn code_of(error: &RequestError, key: PartitionKey) -> ErrorCode {
    let (topic, _) = key;
    match matches!(
        error,
        RequestError::OutOfRange | RequestError::Consumer(ConsumerError::NotFound)
    ) {
        true => ErrorCode::InvalidRecordState,
        false => error::code(error, &StreamRef::Id(topic.0)),
    }
}
