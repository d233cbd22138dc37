//! Keeps a batch of an idempotent producer behind an earlier one that has failed (ADR 119).
//!
//! A Kafka broker that loses a partition refuses all later batches for it. A connection here outlives
//! the leader, so the batches after a failed one would reach the next leader, with two results:
//!
//! - The log reports a gap in the sequence. librdkafka then stops, or it takes a new epoch and sends
//!   all unacknowledged batches again, including those that were stored.
//! - The log does not know the producer yet, accepts any sequence number, and never the failed batch.
//!
//! A *run* is a series of batches with consecutive sequence numbers on one connection. A retry starts
//! a new run. After a batch has failed, the rest of its run gets a retriable error. Until a batch has
//! shown that the log knows the producer, only one is in flight.
//!
//! A batch is *held* while it waits here for the result of an earlier one. Its *ticket* names its
//! producer, its partition and its run, and is handed back with its own result.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use broker_api::{Append, Outbox, RequestId, WriteRequest};
use hashbrown::HashMap;
use kafka_codec::ErrorCode;
use model::batch_header::{BASE_SEQUENCE_AT, PRODUCER_EPOCH_AT, PRODUCER_ID_AT, RECORD_COUNT_AT};

/// The number of partitions and producers from which a connection forgets those without a batch in
/// flight.
const SEQUENCES_MAX: usize = 4096;

/// The errors of Produce after which a client sends the same batch again.
const RETRIABLE: [ErrorCode; 10] = [
    ErrorCode::CorruptMessage,
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::UnknownTopicId,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::RequestTimedOut,
    ErrorCode::KafkaStorageError,
    ErrorCode::NotEnoughReplicas,
    ErrorCode::ConcurrentTransactions,
    ErrorCode::CoordinatorNotAvailable,
    ErrorCode::CoordinatorLoadInProgress,
];

/// The idempotent producers of one connection.
#[derive(Debug, Default)]
pub(crate) struct ProducerOrder {
    sequences: HashMap<SequenceKey, Sequence>,
    /// The number of sequences that the last cleanup has kept.
    kept: usize,
    /// The batches that must fail without reaching the broker.
    refused: VecDeque<RequestId>,
}

/// Identifies the batches of one producer for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SequenceKey {
    /// A hash of the topic's name or ID, because the client chooses the length of the name.
    topic: u64,
    partition: u32,
    producer_id: i64,
}

/// A producer epoch and a sequence number in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    epoch: i16,
    sequence: i32,
}

#[derive(Debug, Default)]
struct Sequence {
    /// The number of the latest run, and the start of the batch that would continue it.
    run: u64,
    next_in_run: Option<Position>,
    /// The latest run that has failed.
    failed_run: Option<u64>,
    /// Whether the log has acknowledged a batch since the last retriable error.
    log_knows_producer: bool,
    /// The number of batches that were submitted or refused, and have no result yet.
    in_flight: usize,
    /// The batches that wait for those in flight.
    held: VecDeque<HeldBatch>,
}

#[derive(Debug)]
struct HeldBatch {
    id: RequestId,
    run: u64,
    append: Append,
}

/// Identifies a batch until [`ProducerOrder::complete`] gets its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchTicket {
    key: SequenceKey,
    run: u64,
    /// The batch before this one had failed or was still unanswered. A gap in the sequence then does
    /// not mean that the log has lost anything.
    pub(crate) follows_unacknowledged: bool,
}

/// Returns `true` if a batch has the first sequence number of its producer's epoch.
pub(crate) fn begins_sequence(append: &Append) -> bool {
    append.batch.get(BASE_SEQUENCE_AT..).is_some_and(|field| field.starts_with(&[0; 4]))
}

impl ProducerOrder {
    /// Submits a batch, unless it must wait for an earlier one or fail with it. Returns the ticket
    /// for [`Self::complete`], or `None` if the producer is not idempotent.
    pub(crate) fn submit(
        &mut self,
        id: RequestId,
        append: Append,
        out: &mut Outbox,
    ) -> Option<BatchTicket> {
        let Some(BatchRange { key, first, next }) = parse(&append) else {
            out.send_request(id, WriteRequest::Append(append));
            return None;
        };

        self.forget_idle();
        let sequence = self.sequences.entry(key).or_default();

        // A batch that does not start where the last one ended, such as a retry, begins a new run.
        let continues_run = sequence.next_in_run == Some(first);
        sequence.next_in_run = Some(next);
        if !continues_run {
            sequence.run += 1;
        }
        let run = sequence.run;
        let has_unacknowledged = sequence.in_flight > 0 || sequence.failed_run == Some(run);
        let follows_unacknowledged = continues_run && has_unacknowledged;

        let batch = HeldBatch { id, run, append };
        if sequence.held.is_empty() && sequence.can_start(run) {
            sequence.start(batch, &mut self.refused, out);
        } else {
            sequence.held.push_back(batch);
        }
        Some(BatchTicket { key, run, follows_unacknowledged })
    }

    /// Records the error code with which a batch is answered, and continues with the held batches.
    pub(crate) fn complete(&mut self, ticket: BatchTicket, error_code: i16, out: &mut Outbox) {
        let Some(sequence) = self.sequences.get_mut(&ticket.key) else { return };
        sequence.in_flight -= 1;

        let is_retriable = RETRIABLE.iter().any(|code| code.number() == error_code);
        let is_run_active = ticket.run == sequence.run && sequence.failed_run != Some(ticket.run);
        if error_code == ErrorCode::None.number() {
            sequence.log_knows_producer = true;
        } else if is_retriable || !sequence.log_knows_producer {
            // The later batches of this run must not overtake the failed one, so they fail too.
            // The topic can also have been replaced by one that does not know the producer.
            sequence.log_knows_producer = false;
            sequence.failed_run = sequence.failed_run.max(Some(ticket.run));
        } else if is_run_active {
            // The client does not retry this batch. Let the next one start a new run, so that the
            // client gets the log's error about the gap, as with Kafka.
            sequence.next_in_run = None;
        }

        while sequence.held.front().is_some_and(|batch| sequence.can_start(batch.run))
            && let Some(batch) = sequence.held.pop_front()
        {
            sequence.start(batch, &mut self.refused, out);
        }
        if sequence.held.is_empty() {
            sequence.held.shrink_to_fit();
        }
    }

    /// Returns the next batch that the session must fail as out of order.
    pub(crate) fn take_refused(&mut self) -> Option<RequestId> {
        self.refused.pop_front()
    }

    /// Returns the approximate memory in bytes, without the held batches.
    pub(crate) fn memory(&self) -> usize {
        self.sequences.capacity() * size_of::<(SequenceKey, Sequence)>()
    }

    /// Limits the number of sequences. Those whose latest run has failed are forgotten last.
    fn forget_idle(&mut self) {
        if self.sequences.len() < SEQUENCES_MAX.max(2 * self.kept) {
            return;
        }
        let mut failed = 0;
        self.sequences.retain(|_, sequence| {
            let has_failed = sequence.failed_run == Some(sequence.run);
            failed += usize::from(has_failed);
            sequence.in_flight > 0 || (has_failed && failed <= SEQUENCES_MAX / 2)
        });
        self.sequences.shrink_to(SEQUENCES_MAX);
        self.kept = self.sequences.len();
    }
}

impl Sequence {
    /// Returns `true` if a batch of this run need not wait for those in flight.
    fn can_start(&self, run: u64) -> bool {
        self.log_knows_producer || self.in_flight == 0 || self.failed_run == Some(run)
    }

    fn start(&mut self, batch: HeldBatch, refused: &mut VecDeque<RequestId>, out: &mut Outbox) {
        self.in_flight += 1;
        if self.failed_run == Some(batch.run) {
            refused.push_back(batch.id);
        } else {
            out.send_request(batch.id, WriteRequest::Append(batch.append));
        }
    }
}

/// The position of a batch in its sequence.
struct BatchRange {
    key: SequenceKey,
    first: Position,
    /// The start of the following batch.
    next: Position,
}

/// Reads the header of a batch. Returns `None` unless it is an idempotent batch with records.
fn parse(append: &Append) -> Option<BatchRange> {
    let field = |at: usize| append.batch.get(at..);
    let producer_id = i64::from_be_bytes(*field(PRODUCER_ID_AT)?.first_chunk()?);
    if producer_id < 0 {
        return None;
    }

    let epoch = i16::from_be_bytes(*field(PRODUCER_EPOCH_AT)?.first_chunk()?);
    let sequence = i32::from_be_bytes(*field(BASE_SEQUENCE_AT)?.first_chunk()?);
    let count = i32::from_be_bytes(*field(RECORD_COUNT_AT)?.first_chunk()?);
    // Do not track an empty batch, whose retry would look like its successor. The broker rejects
    // it.
    if count <= 0 {
        return None;
    }

    let topic = foldhash::quality::FixedState::default().hash_one(&append.stream);
    let key = SequenceKey { topic, partition: append.partition, producer_id };
    // Sequence numbers wrap from `i32::MAX` to 0.
    let next = Position { epoch, sequence: sequence.wrapping_add(count) & i32::MAX };
    Some(BatchRange { key, first: Position { epoch, sequence }, next })
}
