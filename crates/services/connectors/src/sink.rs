//! The steps of every sink in the copy loop: read a batch, deliver it, and then store the position.

use std::time::Duration;

use admin_api::StreamTaskState;
use broker_api::RequestError;
use service::task::{
    BATCH_BYTES_MAX, Commit, CopyTask, InputRecord, ReadPosition, StreamReader, TaskError, copy,
    encode_position,
};
use service::{Backoff, MemoryCharge, now_ms};
use tokio::time::Instant;

use crate::connector_client::{ConnectorClient, commit_failed};

/// Maximum number of consecutive records that can fail without stopping the records after them.
pub(crate) const UNDECIDED_RECORDS_MAX: usize = 100;
/// Maximum size of consecutive failed records, without the first one, after which a sink reads on.
const UNDECIDED_BYTES_MAX: usize = 4 << 20;
/// The time for which a sink with undecided records waits for further ones.
const LOOKAHEAD_WAIT: Duration = Duration::from_millis(50);

/// A record for the remote system.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) input: InputRecord,
    /// The remote topic; empty if the system has no topics.
    pub(crate) topic: String,
}

/// The records of a batch that the remote system will never accept: their indexes and the reasons.
pub(crate) type Rejections = Vec<(usize, String)>;

/// The last records of a batch, which have failed because of their content or of the remote system.
#[derive(Debug)]
pub(crate) struct Undecided {
    /// The index of the first one.
    pub(crate) first: usize,
    pub(crate) error: TaskError,
}

/// A connection to a system that accepts records.
pub(crate) trait Sink: Send {
    /// Returns the remote topic of a record, or `None` if the system has no topics.
    fn topic(&self, input: &InputRecord) -> Result<Option<String>, String>;

    /// Delivers a batch in order, and returns when the remote system has acknowledged or rejected
    /// each record. After an error, the whole batch is delivered again.
    fn send(
        &mut self,
        batch: &[Outgoing],
    ) -> impl Future<Output = Result<Rejections, TaskError>> + Send;

    /// Returns the records that the last `send` has left open. They are sent again after a delay,
    /// together with the records that follow them.
    fn take_undecided(&mut self) -> Option<Undecided> {
        None
    }

    /// Completes when the connection is lost.
    fn closed(&mut self) -> impl Future<Output = TaskError> + Send {
        std::future::pending()
    }
}

/// Runs a sink until it fails.
pub(crate) async fn run(
    local: &mut ConnectorClient,
    mut reader: StreamReader,
    sink: impl Sink,
    memory: Option<MemoryCharge>,
) -> Result<(), TaskError> {
    // With a backlog, only a delivery shows that the remote system works.
    if reader.is_caught_up().await? {
        local.monitor.set_state(StreamTaskState::Running);
    }
    let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
    let mut task = SinkTask { local, reader, sink, undecided: Vec::new(), backoff };
    let Err(error) = copy(&mut task, memory).await;
    Err(error)
}

/// A sink with its input.
struct SinkTask<'a, S> {
    local: &'a mut ConnectorClient,
    reader: StreamReader,
    sink: S,
    /// The records that the last delivery has left open, which begin the next one.
    undecided: Vec<Outgoing>,
    backoff: Backoff,
}

/// The new records of one delivery, and its result.
struct SinkBatch {
    inputs: Vec<InputRecord>,
    bytes: usize,
    /// The position to store. Before the delivery, it is the one between the undecided and the new
    /// records.
    position: Option<ReadPosition>,
    /// The number of records that need no further delivery, of which some were sent or filtered.
    finished: usize,
    sent: usize,
    filtered: usize,
    /// The reason why records remain undecided.
    error: Option<TaskError>,
}

impl<S: Sink> CopyTask for SinkTask<'_, S> {
    type Batch = SinkBatch;
    type Error = TaskError;

    async fn read(&mut self) -> Result<SinkBatch, TaskError> {
        let position = Some(self.reader.position());
        let (inputs, bytes) = tokio::select! {
            next = next_batch(self.local, &mut self.reader, &self.undecided) => next?,
            error = self.sink.closed() => return Err(error),
        };
        Ok(SinkBatch { inputs, bytes, position, finished: 0, sent: 0, filtered: 0, error: None })
    }

    fn batch_bytes(&self, batch: &SinkBatch) -> usize {
        batch.bytes + size_of_records(&self.undecided)
    }

    async fn write(&mut self, batch: &mut SinkBatch) -> Result<Option<Commit<'_>>, TaskError> {
        let Self { local, reader, sink, undecided: outgoing, backoff } = self;
        let (carried, mut rejected) = (outgoing.len(), Vec::new());
        let received = carried + batch.inputs.len();
        for mut input in std::mem::take(&mut batch.inputs) {
            match route(local, sink, &mut input) {
                Ok(Some(topic)) => outgoing.push(Outgoing { input, topic }),
                Ok(None) => {}
                Err(reason) => rejected.push(input.reject(reason)),
            }
        }
        batch.filtered = received - outgoing.len() - rejected.len();
        let rejections = if outgoing.is_empty() { Vec::new() } else { sink.send(outgoing).await? };
        let undecided = sink.take_undecided();
        let decided = undecided.as_ref().map_or(outgoing.len(), |undecided| undecided.first);
        (batch.sent, batch.error) = (decided - rejections.len(), undecided.map(|open| open.error));
        for (index, reason) in rejections {
            rejected.push(outgoing[index].input.clone().reject(reason));
        }
        local.dead_letters.publish(&local.client, rejected).await?;
        outgoing.drain(..decided);
        batch.finished = received - outgoing.len();
        if decided > 0 {
            backoff.reset();
        }
        if outgoing.is_empty() {
            batch.position = Some(reader.position());
        } else if decided < carried {
            batch.position = None;
        }
        let Some(position) = &batch.position else { return Ok(None) };
        Ok(local.commit(encode_position(position)?))
    }

    async fn on_rejection(
        &mut self,
        _: &mut SinkBatch,
        error: RequestError,
    ) -> Result<(), TaskError> {
        Err(commit_failed(error))
    }

    async fn acknowledge(&mut self, batch: SinkBatch) -> Result<(), TaskError> {
        if let Some(position) = batch.position {
            self.reader.report(position);
        }
        self.local.count(batch.finished, batch.sent, batch.filtered);
        if let Some(error) = batch.error {
            let delay = self.backoff.next_delay();
            self.local.monitor.report_failure(error, delay);
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }
}

fn size_of_records(records: &[Outgoing]) -> usize {
    records.iter().map(|outgoing| outgoing.input.record.size()).sum()
}

/// Returns the next records and their size in bytes. There can be none.
async fn next_batch(
    local: &ConnectorClient,
    reader: &mut StreamReader,
    undecided: &[Outgoing],
) -> Result<(Vec<InputRecord>, usize), TaskError> {
    let (mut batch, mut bytes, mut deadline) = (Vec::new(), 0, None);
    let mut records_max = local.definition.batch_size;
    if let [_, rest @ ..] = undecided {
        records_max = UNDECIDED_RECORDS_MAX.saturating_sub(rest.len());
        if records_max == 0 || size_of_records(rest) > UNDECIDED_BYTES_MAX {
            return Ok((batch, bytes));
        }
        deadline = Some(Instant::now() + LOOKAHEAD_WAIT);
    }
    while reader.fill(deadline).await? {
        while let Some(size) = reader.peek().map(|next| next.record.size()) {
            if !batch.is_empty() && bytes + size > BATCH_BYTES_MAX {
                return Ok((batch, bytes));
            }
            batch.extend(reader.pop());
            bytes += size;
            if batch.len() >= records_max {
                return Ok((batch, bytes));
            }
        }
        let until = *deadline.get_or_insert(Instant::now() + local.definition.batch_timeout);
        if until <= Instant::now() {
            break;
        }
    }
    Ok((batch, bytes))
}

/// Returns the remote topic of a record, or `None` if the record is skipped.
fn route(
    local: &ConnectorClient,
    sink: &impl Sink,
    input: &mut InputRecord,
) -> Result<Option<String>, String> {
    if input.record.is_expired(now_ms()) {
        return Ok(None);
    }
    let Some(topic) = sink.topic(input)? else { return Ok(Some(String::new())) };
    Ok(local.hops.pass(&topic, &mut input.record)?.then_some(topic))
}
