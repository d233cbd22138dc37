//! The loop of every sink: read a batch, deliver it, and then store the position.

use std::time::Duration;

use admin_api::StreamTaskState;
use service::task::{InputRecord, StreamReader, TaskError};
use service::{Backoff, now_ms};
use tokio::time::Instant;

use crate::connector_client::ConnectorClient;

/// The size of a batch in bytes above which no record is added. It is below Kafka's default limit.
const BATCH_BYTES_MAX: usize = 512 << 10;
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
pub(crate) trait Sink {
    /// Returns the remote topic of a record, or `None` if the system has no topics.
    fn topic(&self, input: &InputRecord) -> Result<Option<String>, String>;

    /// Delivers a batch in order, and returns when the remote system has acknowledged or rejected
    /// each record. After an error, the whole batch is delivered again.
    async fn send(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError>;

    /// Returns the records that the last `send` has left open. They are sent again after a delay,
    /// together with the records that follow them.
    fn take_undecided(&mut self) -> Option<Undecided> {
        None
    }

    /// Completes when the connection is lost.
    async fn closed(&mut self) -> TaskError {
        std::future::pending().await
    }
}

/// Runs a sink until it fails.
pub(crate) async fn run(
    local: &mut ConnectorClient,
    mut reader: StreamReader,
    mut sink: impl Sink,
) -> Result<(), TaskError> {
    // With a backlog, only a delivery shows that the remote system works.
    if reader.is_caught_up().await? {
        local.monitor.set_state(StreamTaskState::Running);
    }
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
    let mut batch = Vec::new();
    loop {
        let (carried, after_carried) = (batch.len(), reader.position());
        let (inputs, bytes) = tokio::select! {
            next = next_batch(local, &mut reader, &batch) => next?,
            error = sink.closed() => return Err(error),
        };
        local.charge(bytes + size_of_records(&batch));
        let (received, mut rejected) = (carried + inputs.len(), Vec::new());
        for mut input in inputs {
            match route(local, &sink, &mut input) {
                Ok(Some(topic)) => batch.push(Outgoing { input, topic }),
                Ok(None) => {}
                Err(reason) => rejected.push(input.reject(reason)),
            }
        }
        let filtered = received - batch.len() - rejected.len();
        let rejections = if batch.is_empty() { Vec::new() } else { sink.send(&batch).await? };
        let undecided = sink.take_undecided();
        let decided = undecided.as_ref().map_or(batch.len(), |undecided| undecided.first);
        let sent = decided - rejections.len();
        for (index, reason) in rejections {
            rejected.push(batch[index].input.clone().reject(reason));
        }
        local.dead_letters.publish(&local.client, rejected).await?;
        batch.drain(..decided);
        if batch.is_empty() {
            local.save(&reader.position()).await?;
            reader.report_position();
        } else if decided >= carried {
            local.save(&after_carried).await?;
            reader.report(after_carried);
        }
        local.count(received - batch.len(), sent, filtered);
        if decided > 0 {
            backoff.reset();
        }
        if let Some(Undecided { error, .. }) = undecided {
            let delay = backoff.next_delay();
            local.charge(size_of_records(&batch));
            local.monitor.report_failure(error, delay);
            tokio::time::sleep(delay).await;
        }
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
