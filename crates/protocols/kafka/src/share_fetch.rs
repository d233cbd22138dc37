//! ShareFetch and ShareAcknowledge (KIP-932).
//!
//! ```text
//! new partitions: look up topics -> read group settings -> describe consumers -> create or update
//! every request:  settle, and acquire from one partition after another -> if none: wait, acquire
//! ```

use std::collections::{BTreeMap, VecDeque};

use broker_api::{
    AckOutcome, Acquire, Acquired, ConsumerConfig, ConsumerError, ConsumerName, ConsumerOperation,
    Operation, PutMode, RangeOutcome, Reply, Request, RequestError, StreamRef,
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
use crate::handler::{HandlerResult, RequestContext};
use crate::internal::{self, FoundTopics, ShareCommand, ShareState, look_up};
use crate::produce::signed;
use crate::share_session::{
    FINAL_EPOCH, FOREIGN_CODE, FOREIGN_MESSAGE, INITIAL_EPOCH, NAME_BYTES_MAX, PARTITIONS_MAX,
    PartitionKey, SessionKey, ShareSession, consumer_config, consumer_name, is_foreign, operate,
    start_of,
};
use crate::stages::{self, Next, Stages};

/// The acquire mode in which the record limit is strict (KIP-1206).
const RECORD_LIMIT: i8 = 1;
/// The maximum response size, regardless of the client's limit.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The first offset, the last offset and the types of an acknowledgement batch.
type AckBatch<'a> = (i64, i64, &'a [i8]);

#[derive(Debug, Default)]
struct ShareFetch {
    key: SessionKey,
    is_fetch: bool,
    is_final: bool,
    stage: Stage,
    /// The settlements that are not submitted yet, and the partitions of those in flight.
    settlements: Vec<(PartitionKey, Request)>,
    settling: Vec<PartitionKey>,
    /// The partitions that this round of acquisitions has yet to visit.
    queue: VecDeque<PartitionKey>,
    /// The remaining limits.
    records: u32,
    bytes: usize,
    wait_ms: u64,
    completes_batch: bool,
    has_records: bool,
    lock_duration_ms: i32,
    results: BTreeMap<PartitionKey, PartitionData>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Starting,
    LookingUp(Vec<PartitionKey>),
    ReadingSettings(Vec<(PartitionKey, ConsumerName)>),
    Describing(Vec<(PartitionKey, ConsumerName)>, Box<ShareState>),
    Creating(Vec<(PartitionKey, ConsumerName)>),
    Acquiring(Option<PartitionKey>),
    Waiting(Vec<PartitionKey>),
}

pub(crate) fn fetch(request: &ShareFetchRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let epoch = request.share_session_epoch;
    let mut fetch = ShareFetch {
        is_fetch: true,
        records: if request.is_renew_ack { 0 } else { request.max_records.max(0).unsigned_abs() },
        bytes: usize::try_from(request.max_bytes).unwrap_or_default().min(RESPONSE_BYTES_MAX),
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
    if epoch == INITIAL_EPOCH
        && partitions.clone().any(|(_, partition)| !partition.acknowledgement_batches.is_empty())
    {
        return HandlerResult::respond(fetch.fail(ErrorCode::InvalidRequest.number()));
    }
    let session = match fetch.enter(&request.group_id, &request.member_id, epoch, cx) {
        Ok(session) => session,
        Err(code) => return HandlerResult::respond(fetch.fail(code.number())),
    };
    for (key, partition) in partitions {
        let batches = partition.acknowledgement_batches.iter();
        fetch.acknowledge(
            session,
            key,
            batches
                .map(|batch| (batch.first_offset, batch.last_offset, &batch.acknowledge_types[..])),
        );
        if session.partitions.len() < PARTITIONS_MAX || session.partitions.contains_key(&key) {
            session.partitions.entry(key).or_default().is_fetched = true;
        } else {
            fetch.result(key).error_code = ErrorCode::InvalidRequest.number();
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
    stages::begin(fetch, Next::All(Vec::new()), cx)
}

pub(crate) fn acknowledge(
    request: &ShareAcknowledgeRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let (mut fetch, epoch) = (ShareFetch::default(), request.share_session_epoch);
    let session = match epoch {
        INITIAL_EPOCH => Err(ErrorCode::InvalidShareSessionEpoch),
        _ => fetch.enter(&request.group_id, &request.member_id, epoch, cx),
    };
    let session = match session {
        Ok(session) => session,
        Err(code) => return HandlerResult::respond(fetch.fail(code.number())),
    };
    for topic in &request.topics {
        for partition in &topic.partitions {
            let key = (topic.topic_id, partition.partition_index);
            let batches = partition.acknowledgement_batches.iter();
            fetch.result(key);
            fetch.acknowledge(
                session,
                key,
                batches.map(|batch| {
                    (batch.first_offset, batch.last_offset, &batch.acknowledge_types[..])
                }),
            );
        }
    }
    stages::begin(fetch, Next::All(Vec::new()), cx)
}

impl ShareFetch {
    fn enter<'a>(
        &mut self,
        group: &Option<Text>,
        member: &Option<Text>,
        epoch: i32,
        cx: &'a mut RequestContext<'_>,
    ) -> Result<&'a mut ShareSession, ErrorCode> {
        let name = |text: &Option<Text>| {
            text.clone()
                .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()))
                .ok_or(ErrorCode::InvalidRequest)
        };
        (self.key, self.is_final) = ((name(group)?, name(member)?), epoch == FINAL_EPOCH);
        let session = cx.shares.enter(&self.key, epoch)?;
        self.lock_duration_ms = session.lock_duration_ms;
        Ok(session)
    }

    fn result(&mut self, key: PartitionKey) -> &mut PartitionData {
        let new = || PartitionData { partition_index: key.1, ..Default::default() };
        self.results.entry(key).or_insert_with(new)
    }

    /// Turns the acknowledgements of one partition into a settlement.
    fn acknowledge<'a>(
        &mut self,
        session: &mut ShareSession,
        key: PartitionKey,
        batches: impl Iterator<Item = AckBatch<'a>>,
    ) {
        let is_allowed = |runs: &Vec<(u64, u64, AckOutcome)>| {
            session.allows_renewal
                || runs.iter().all(|(.., outcome)| *outcome != AckOutcome::InProgress)
        };
        let runs = match runs_of(batches).filter(is_allowed) {
            Some(runs) if runs.is_empty() => return,
            Some(runs) => runs,
            None => {
                return self.result(key).acknowledge_error_code =
                    ErrorCode::InvalidRequest.number();
            }
        };
        let (mut outcomes, mut is_held) = (Vec::new(), true);
        for (first, last, outcome) in runs {
            let taken = session.take(key, first, last);
            is_held &=
                taken.iter().map(|range| range.last - range.first + 1).sum::<u64>() > last - first;
            for range in taken.into_iter().rev() {
                if outcome == AckOutcome::InProgress {
                    session.hold(key, range);
                }
                outcomes.push(RangeOutcome { range, outcome: outcome.clone() });
            }
        }
        let consumer =
            session.partitions.get(&key).and_then(|partition| partition.consumer.as_ref());
        let result = self.result(key);
        if !is_held || consumer.is_none() {
            result.acknowledge_error_code = ErrorCode::InvalidRecordState.number();
        }
        if let Some(consumer) = consumer.filter(|_| !outcomes.is_empty()) {
            self.settlements
                .push((key, operate(consumer, ConsumerOperation::SettleRanges(outcomes))));
        }
    }

    /// Looks up the partitions that have no consumer yet.
    fn start(&mut self, cx: &mut RequestContext<'_>) -> Next {
        let session = cx.shares.get_mut(&self.key).filter(|_| self.records > 0 && !self.is_final);
        let Some(session) = session else { return self.acquire_next(cx) };
        let fetched = || session.partitions.iter().filter(|(_, partition)| partition.is_fetched);
        self.queue = fetched().map(|(key, _)| *key).collect();
        let new: Vec<_> = fetched()
            .filter(|(_, partition)| partition.consumer.is_none())
            .map(|(key, _)| *key)
            .collect();
        session.fetches = session.fetches.wrapping_add(1);
        self.queue.rotate_left(session.fetches.checked_rem(self.queue.len()).unwrap_or(0));
        if new.is_empty() {
            return self.acquire_next(cx);
        }
        let lookups = look_up(new.iter().map(|(topic, _)| StreamRef::Id(topic.0)));
        self.stage = Stage::LookingUp(new);
        Next::All(lookups)
    }

    fn read_settings(&mut self, keys: Vec<PartitionKey>, found: &FoundTopics) -> Next {
        let (mut new, mut command) = (Vec::new(), ShareCommand::default());
        for key in keys {
            match found.partition(&StreamRef::Id(key.0.0), key.1) {
                Ok(topic) => {
                    new.push((key, consumer_name(&self.key.0, &topic.name, key.1)));
                    command.added.push(topic.clone());
                }
                Err(code) => self.result(key).error_code = code.number(),
            }
        }
        command.added.dedup();
        if new.is_empty() {
            self.stage = Stage::Creating(new);
            return Next::All(Vec::new());
        }
        self.stage = Stage::ReadingSettings(new);
        Next::All(vec![internal::share_request(&self.key.0, Operation::Use, &command)])
    }

    /// Creates the consumers that do not exist, and gives the others the group's current settings.
    fn put_consumers(
        &mut self,
        new: Vec<(PartitionKey, ConsumerName)>,
        state: &ShareState,
        replies: Vec<(usize, Reply)>,
    ) -> Next {
        let requests = new.iter().zip(replies).map(|((_, consumer), (_, reply))| {
            let wanted = consumer_config(state, start_of(state, consumer));
            let existing =
                if let Reply::Consumers(mut page) = reply { page.consumers.pop() } else { None };
            let operation = match existing.map(|status| status.config) {
                None => ConsumerOperation::Put(Box::new(wanted), PutMode::Create),
                // A consumer of another protocol is left alone, and the next stage reports it.
                Some(old) if !old.metadata.is_empty() => ConsumerOperation::Describe,
                Some(old) => match (ConsumerConfig { start: old.start, ..wanted }) {
                    config if config == old => ConsumerOperation::Describe,
                    config => ConsumerOperation::Put(Box::new(config), PutMode::Update),
                },
            };
            operate(consumer, operation)
        });
        let requests = requests.collect();
        self.stage = Stage::Creating(new);
        Next::All(requests)
    }

    /// Submits the remaining settlements and the next acquisition, or waits, or responds.
    fn acquire_next(&mut self, cx: &mut RequestContext<'_>) -> Next {
        let mut requests;
        (self.settling, requests) =
            std::mem::take(&mut self.settlements).into_iter().unzip::<_, _, Vec<_>, Vec<_>>();
        let session = cx.shares.get_mut(&self.key).map(|session| &*session);
        let consumer_of = |key: &PartitionKey| session?.partitions.get(key)?.consumer.as_ref();
        self.stage = Stage::Acquiring(None);
        while self.records > 0
            && let Some(key) = self.queue.pop_front()
        {
            let Some(consumer) = consumer_of(&key) else { continue };
            let acquire = Acquire {
                records: self.records,
                completes_batch: self.completes_batch,
                max_bytes: self.bytes,
                has_others: self.has_records,
            };
            requests.push(operate(consumer, ConsumerOperation::Acquire(acquire)));
            self.stage = Stage::Acquiring(Some(key));
            break;
        }
        if !requests.is_empty() {
            return Next::All(requests);
        }
        let has_result = self
            .results
            .values()
            .any(|result| result.error_code != 0 || !result.acquired_records.is_empty());
        let wait_ms = std::mem::take(&mut self.wait_ms);
        if let Some(session) =
            session.filter(|_| !has_result && wait_ms > 0 && self.records > 0 && !self.is_final)
        {
            let fetched = session.partitions.iter().filter(|(_, partition)| partition.is_fetched);
            let waits = fetched.filter_map(|(key, partition)| {
                Some((
                    *key,
                    operate(
                        partition.consumer.as_ref()?,
                        ConsumerOperation::AwaitAvailable(wait_ms),
                    ),
                ))
            });
            let (keys, requests) = waits.unzip();
            self.stage = Stage::Waiting(keys);
            return Next::Any(requests);
        }
        if self.is_final {
            cx.shares.close(&self.key).into_iter().for_each(|request| cx.out.send_oneway(request));
        }
        self.respond()
    }

    fn on_acquired(&mut self, key: PartitionKey, reply: Reply, cx: &mut RequestContext<'_>) {
        // The records of a session that was closed meanwhile are released by their deadline.
        let Some(session) = cx.shares.get_mut(&self.key) else { return };
        let Reply::Acquired(Acquired { batches, ranges, is_alone }) = reply else {
            let error = error::from_reply(reply);
            if matches!(
                error,
                RequestError::NotFound | RequestError::Consumer(ConsumerError::NotFound)
            ) {
                // The next fetch looks up the topic and creates the consumer again.
                session.partitions.entry(key).and_modify(|partition| partition.consumer = None);
                return self.wait_ms = 0;
            }
            return self.result(key).error_code = code_of(&error, key).number();
        };
        if ranges.is_empty() {
            return;
        }
        let records: u64 = ranges.iter().map(|range| range.last - range.first + 1).sum();
        self.bytes = self.bytes.saturating_sub(batches.iter().map(Bytes::len).sum());
        self.has_records = true;
        self.records = if self.bytes == 0 || is_alone {
            0
        } else {
            self.records.saturating_sub(u32::try_from(records).unwrap_or(u32::MAX))
        };
        let result = self.result(key);
        result.records = Records::new(batches);
        for range in ranges {
            session.hold(key, range);
            result.acquired_records.push(AcquiredRecords {
                first_offset: signed(range.first),
                last_offset: signed(range.last),
                delivery_count: i16::try_from(range.deliveries).unwrap_or(i16::MAX),
            });
        }
    }

    fn fail(&self, error_code: i16) -> kafka_codec::AnyResponse {
        match self.is_fetch {
            true => ShareFetchResponse { error_code, ..Default::default() }.into(),
            false => ShareAcknowledgeResponse { error_code, ..Default::default() }.into(),
        }
    }

    fn respond(&mut self) -> Next {
        let mut topics: Vec<ShareFetchableTopicResponse> = Vec::new();
        for ((topic_id, _), result) in std::mem::take(&mut self.results) {
            match topics.last_mut().filter(|topic| topic.topic_id == topic_id) {
                Some(topic) => topic.partitions.push(result),
                None => {
                    topics.push(ShareFetchableTopicResponse { topic_id, partitions: vec![result] })
                }
            }
        }
        let acquisition_lock_timeout_ms = self.lock_duration_ms;
        if self.is_fetch {
            return Next::respond(ShareFetchResponse {
                acquisition_lock_timeout_ms,
                responses: topics,
                ..Default::default()
            });
        }
        let acknowledged = |result: &PartitionData| share_acknowledge_response::PartitionData {
            partition_index: result.partition_index,
            error_code: result.acknowledge_error_code,
            ..Default::default()
        };
        let responses = topics.iter().map(|topic| ShareAcknowledgeTopicResponse {
            topic_id: topic.topic_id,
            partitions: topic.partitions.iter().map(acknowledged).collect(),
        });
        Next::respond(ShareAcknowledgeResponse {
            acquisition_lock_timeout_ms,
            responses: responses.collect(),
            ..Default::default()
        })
    }
}

impl Stages for ShareFetch {
    fn advance(&mut self, mut replies: Vec<(usize, Reply)>, cx: &mut RequestContext<'_>) -> Next {
        match std::mem::take(&mut self.stage) {
            Stage::Starting => return self.start(cx),
            Stage::LookingUp(keys) => return self.read_settings(keys, &FoundTopics::new(replies)),
            Stage::ReadingSettings(new) => {
                let state = match internal::share_state(replies.pop()) {
                    Ok(state) => state,
                    Err(code) => return Next::respond(self.fail(code)),
                };
                self.lock_duration_ms = state.lock_duration_ms;
                if let Some(session) = cx.shares.get_mut(&self.key) {
                    session.lock_duration_ms = state.lock_duration_ms;
                    session.allows_renewal = state.allows_renewal;
                }
                let requests = new
                    .iter()
                    .map(|(_, name)| operate(name, ConsumerOperation::Describe))
                    .collect();
                self.stage = Stage::Describing(new, Box::new(state));
                return Next::All(requests);
            }
            Stage::Describing(new, state) => return self.put_consumers(new, &state, replies),
            Stage::Creating(new) => {
                for ((key, consumer), (_, reply)) in new.into_iter().zip(replies) {
                    if is_foreign(&reply) {
                        let result = self.result(key);
                        result.error_code = FOREIGN_CODE.number();
                        result.error_message = Some(Text::from(FOREIGN_MESSAGE));
                    } else if matches!(reply, Reply::Error(RequestError::Exists)) {
                        // Another client has just created it. The next fetch checks its owner.
                        self.wait_ms = 0;
                    } else if let Reply::Error(error) = &reply {
                        self.result(key).error_code = code_of(error, key).number();
                    } else if let Some(session) = cx.shares.get_mut(&self.key) {
                        session
                            .partitions
                            .entry(key)
                            .and_modify(|partition| partition.consumer = Some(consumer));
                    }
                }
            }
            Stage::Acquiring(acquiring) => {
                let mut replies = replies.into_iter().map(|(_, reply)| reply);
                for (key, reply) in std::mem::take(&mut self.settling).into_iter().zip(&mut replies)
                {
                    if let Reply::Error(error) = reply {
                        self.result(key).acknowledge_error_code = code_of(&error, key).number();
                    }
                }
                if let Some((key, reply)) = acquiring.zip(replies.next()) {
                    self.on_acquired(key, reply, cx);
                }
            }
            Stage::Waiting(keys) => {
                self.queue = keys.into();
                self.queue.rotate_left(replies.pop().map_or(0, |(index, _)| index));
            }
        }
        self.acquire_next(cx)
    }
}

/// Splits acknowledgement batches into ranges with one outcome. Returns `None` if they are invalid.
fn runs_of<'a>(batches: impl Iterator<Item = AckBatch<'a>>) -> Option<Vec<(u64, u64, AckOutcome)>> {
    let (mut runs, mut end) = (Vec::new(), 0);
    for (first, last, types) in batches {
        let (mut first, last) = (u64::try_from(first).ok()?, u64::try_from(last).ok()?);
        if first < end
            || last < first
            || (types.len() != 1 && types.len() as u64 != last - first + 1)
        {
            return None;
        }
        for run in types.chunk_by(|one, next| one == next) {
            end = if types.len() == 1 { last + 1 } else { first + run.len() as u64 };
            let outcome = match run.first()? {
                // The types are gap, accept, release, reject and renew.
                0 | 1 => AckOutcome::Processed,
                2 => AckOutcome::Retry(0),
                3 => AckOutcome::Terminated(Bytes::new()),
                4 => AckOutcome::InProgress,
                _ => return None,
            };
            runs.push((std::mem::replace(&mut first, end), end - 1, outcome));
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
