//! Incremental fetch sessions (KIP-227).
//!
//! A connection has at most one session, which ends with it. A client that reconnects is told that
//! its session is unknown, and starts another one. This module turns an incremental request into a
//! full one, and removes the partitions without news from the response.

use broker_api::Reply;
use hashbrown::HashMap;
use kafka_codec::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_codec::messages::{FetchRequest, FetchResponse};
use kafka_codec::{AnyResponse, ErrorCode, Text, Uuid};

use crate::fetch;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};

/// The epoch of a request that starts a session, and of one that has none or closes it.
const INITIAL_EPOCH: i32 = 0;
const FINAL_EPOCH: i32 = -1;
/// The session id of a request or a response without a session.
const NO_SESSION: i32 = 0;
/// The first version in which topics are named by id.
const FIRST_BY_ID: i16 = 13;
/// Maximum memory of a session in bytes. A client with more partitions sends full requests.
const SESSION_BYTES_MAX: usize = 4 << 20;
/// The estimated memory of a partition without the name of its topic.
const PARTITION_BYTES: usize = 256;

/// A partition, with the name and the id of its topic. One of these two is empty.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PartitionKey {
    topic: Text,
    topic_id: Uuid,
    partition: i32,
}

impl PartitionKey {
    fn new(topic: &Text, topic_id: Uuid, partition: i32) -> Self {
        Self { topic: topic.clone(), topic_id, partition }
    }
}

#[derive(Debug)]
struct CachedPartition {
    request: FetchPartition,
    /// The position in the order of reading. A partition that has returned records moves to the end.
    rank: u64,
    /// The high watermark, last stable offset and log start offset that the client knows.
    reported: Option<[i64; 3]>,
}

/// The fetch session of a connection. It has the id 0 while there is none.
#[derive(Debug, Default)]
pub(crate) struct FetchSession {
    id: i32,
    next_epoch: i32,
    by_id: bool,
    partitions: HashMap<PartitionKey, CachedPartition>,
    next_rank: u64,
    bytes: usize,
}

impl FetchSession {
    /// Returns the estimated memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }

    /// Checks that an incremental request continues this session, and applies it.
    fn resume(&mut self, request: &FetchRequest, by_id: bool) -> Result<(), ErrorCode> {
        if request.session_id != self.id {
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        if request.session_epoch != self.next_epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if by_id != self.by_id {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }

        let fits = self.update(request);
        if fits { Ok(()) } else { Err(ErrorCode::FetchSessionIdNotFound) }
    }

    /// Adds, updates and forgets the partitions that a request lists, and advances the epoch.
    /// Returns `false` and ends the session if it becomes too large.
    fn update(&mut self, request: &FetchRequest) -> bool {
        for topic in &request.topics {
            let name = topic.topic.detached();
            for partition in &topic.partitions {
                let key = PartitionKey::new(&name, topic.topic_id, partition.partition);
                if let Some(cached) = self.partitions.get_mut(&key) {
                    cached.request = partition.clone();
                    continue;
                }

                self.next_rank += 1;
                self.bytes += PARTITION_BYTES + name.len();
                if self.bytes > SESSION_BYTES_MAX {
                    *self = Self::default();
                    return false;
                }
                let request = partition.clone();
                let rank = self.next_rank;
                self.partitions.insert(key, CachedPartition { request, rank, reported: None });
            }
        }

        for topic in &request.forgotten_topics_data {
            for partition in &topic.partitions {
                let key = PartitionKey::new(&topic.topic, topic.topic_id, *partition);
                if self.partitions.remove(&key).is_some() {
                    self.bytes -= PARTITION_BYTES + topic.topic.len();
                }
            }
        }

        // The epoch wraps around to 1, because 0 would start a new session.
        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        true
    }

    /// Returns all partitions in the order of reading.
    fn topics(&self) -> Vec<FetchTopic> {
        let mut ordered: Vec<_> = self.partitions.iter().collect();
        ordered.sort_unstable_by_key(|(_, cached)| cached.rank);

        let runs =
            ordered.chunk_by(|(a, _), (b, _)| a.topic == b.topic && a.topic_id == b.topic_id);
        let topics = runs.map(|run| {
            let (key, _) = run[0];
            FetchTopic {
                topic: key.topic.clone(),
                topic_id: key.topic_id,
                partitions: run.iter().map(|(_, cached)| cached.request.clone()).collect(),
            }
        });
        topics.collect()
    }

    /// Records the offsets that a response reports. From an incremental response, removes each
    /// partition that has no records, no error, no preferred replica and the same offsets as last time.
    fn finish(&mut self, status: &mut RequestStatus, id: i32, is_incremental: bool) {
        let RequestStatus::Response(response) = status else { return };
        let AnyResponse::Fetch(response) = &mut **response else { return };
        // The response belongs to a session that has ended or has been replaced.
        if id != self.id {
            return;
        }

        response.session_id = id;
        for topic in &mut response.responses {
            topic.partitions.retain(|partition| {
                let key =
                    PartitionKey::new(&topic.topic, topic.topic_id, partition.partition_index);
                let Some(cached) = self.partitions.get_mut(&key) else { return !is_incremental };
                let offsets = [
                    partition.high_watermark,
                    partition.last_stable_offset,
                    partition.log_start_offset,
                ];
                let offsets_changed = cached.reported != Some(offsets);
                cached.reported = Some(offsets);

                let has_records =
                    partition.records.as_ref().is_some_and(|records| !records.is_empty());
                if has_records {
                    // Read this partition last next time, so that the others get their turn.
                    self.next_rank += 1;
                    cached.rank = self.next_rank;
                }

                // A follower that hides an error reports no offsets, and the client must see that.
                let has_news = offsets_changed
                    || has_records
                    || partition.high_watermark < 0
                    || partition.error_code != 0
                    || partition.preferred_read_replica >= 0;
                !is_incremental || has_news
            });
        }
        response.responses.retain(|topic| !is_incremental || !topic.partitions.is_empty());
    }
}

/// Handles a Fetch request, with or without a session.
pub(crate) fn begin(mut request: FetchRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let by_id = cx.version() >= FIRST_BY_ID;
    let session = &mut *cx.fetch_session;
    let epoch = request.session_epoch;
    let is_incremental =
        request.session_id != NO_SESSION && epoch != INITIAL_EPOCH && epoch != FINAL_EPOCH;

    let id = if is_incremental {
        // The request continues the session, which supplies the partitions that it omits.
        if let Err(code) = session.resume(&request, by_id) {
            let error_code = code.number();
            return HandlerResult::respond(FetchResponse { error_code, ..Default::default() });
        }
        request.topics = session.topics();
        session.id
    } else if epoch == INITIAL_EPOCH {
        // The request starts a session. Its number on the connection gives a positive id.
        let id = i32::try_from(cx.sequence % (1 << 30) + 1).unwrap_or(1);
        *session = FetchSession { id, by_id, ..FetchSession::default() };
        // If the request has too many partitions, this resets the id to `NO_SESSION`.
        session.update(&request);
        session.id
    } else {
        // The request uses no session, and closes the one that it names.
        if request.session_id == session.id {
            *session = FetchSession::default();
        }
        NO_SESSION
    };

    // The request now lists all its partitions, so execute it like one without a session.
    request.session_id = NO_SESSION;
    request.session_epoch = FINAL_EPOCH;
    match fetch::begin(request, cx) {
        result if id == NO_SESSION => result,
        HandlerResult::Pending(inner) => {
            HandlerResult::pending(SessionFetch { inner, id, is_incremental })
        }
        HandlerResult::Complete(mut status) => {
            cx.fetch_session.finish(&mut status, id, is_incremental);
            HandlerResult::Complete(status)
        }
    }
}

/// A fetch that belongs to a session.
#[derive(Debug)]
struct SessionFetch {
    inner: Box<dyn PendingRequest>,
    id: i32,
    is_incremental: bool,
}

impl PendingRequest for SessionFetch {
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus {
        let mut status = self.inner.on_reply(index, reply, cx);
        cx.fetch_session.finish(&mut status, self.id, self.is_incremental);
        status
    }
}
