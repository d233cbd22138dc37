//! Gives the dead letters of a task to that task again, without publishing them.
//!
//! A bookmark has the offsets up to which the dead letters are replayed. It is stored after the
//! task has committed them, so a crash can repeat one batch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use broker_api::{
    Call, DEFAULT_STREAM, FoundRecord, GetRecords, RecordBound, RecordSelector, RequestError,
    StreamRef, StreamStatus,
};
use model::filter::Filter;
use model::record::Record;
use model::system_subjects::is_server_event;
use tokio::sync::{Notify, oneshot};

use crate::task::{
    BATCH_BYTES_MAX, BookmarkSlot, Rejected, TaskError, TaskMonitor, default_partition,
    encode_position, find_streams,
};
use crate::{LocalClient, calls};

/// The number of dead letters that are read at a time.
const BATCH_RECORDS: u32 = 500;

/// Dead letters that a task has taken. If it drops them, it gets them again.
#[derive(Debug)]
pub struct ReplayBatch {
    letters: VecDeque<Rejected>,
    done: oneshot::Sender<VecDeque<Rejected>>,
}

impl ReplayBatch {
    /// Takes the next dead letter. Any client that can publish to its subject can have written it.
    pub fn pop(&mut self) -> Option<Rejected> {
        self.letters.pop_front()
    }

    /// Confirms that the popped dead letters are committed. The task gets the others again.
    pub fn finish(self) {
        // The replay ends when its task is stopped.
        let _ = self.done.send(self.letters);
    }
}

/// The dead letters that wait for a task.
#[derive(Debug, Default)]
pub struct ReplayInbox {
    batch: Mutex<Option<ReplayBatch>>,
    arrived: Notify,
}

impl ReplayInbox {
    /// Takes the waiting dead letters.
    pub fn take(&self) -> Option<ReplayBatch> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Ends the task's wait for input, because it has other work.
    pub fn wake(&self) {
        self.arrived.notify_one();
    }

    /// Completes once for each batch, and after [`Self::wake`].
    pub async fn arrival(&self) {
        self.arrived.notified().await;
    }

    /// Waits until the task has committed all of these dead letters.
    async fn deliver(&self, mut letters: VecDeque<Rejected>) {
        while !letters.is_empty() {
            let (done, rest) = oneshot::channel();
            let batch = ReplayBatch { letters: letters.clone(), done };
            *self.batch.lock().unwrap_or_else(PoisonError::into_inner) = Some(batch);
            self.arrived.notify_one();
            letters = rest.await.unwrap_or(letters);
        }
    }
}

/// Starts to replay the dead letters that some streams now have under a filter, unless a replay is
/// running. The caller must be allowed to read them.
pub fn start_replay(monitor: &Arc<TaskMonitor>, filter: Filter, streams: Vec<StreamStatus>) {
    let mut is_running = false;
    monitor.update(|status| is_running = std::mem::replace(&mut status.replaying, true));
    if is_running {
        return;
    }

    let task = monitor.clone();
    monitor.spawn(async move {
        if let Err(error) = Box::pin(replay(&task, &filter, &streams)).await {
            tracing::warn!("{}: {error}; start the replay again", task.label());
            task.update(|status| status.failures += 1);
        }
        task.update(|status| status.replaying = false);
    });
}

/// Deletes the bookmark of the replays of a stopped task.
///
/// # Errors
///
/// Returns the broker's error.
pub async fn forget_replays(monitor: &TaskMonitor) -> Result<(), TaskError> {
    let client = monitor.connect_system()?;
    let key = monitor.key("replay");
    let removed = BookmarkSlot::remove(&client, &default_partition(), &key).await;
    removed.map_err(|error| TaskError::failed("delete the checkpoint", error))
}

fn failed(error: RequestError) -> TaskError {
    TaskError::failed("replay the dead letters", error)
}

/// Gives the task its dead letters in batches, and stores the progress after each batch.
async fn replay(
    monitor: &TaskMonitor,
    filter: &Filter,
    streams: &[StreamStatus],
) -> Result<(), TaskError> {
    let client = monitor.connect_system()?;
    let stored = BookmarkSlot::read(&client, default_partition(), monitor.key("replay")).await;
    let (mut slot, stored) = stored.map_err(failed)?;
    let mut offsets: BTreeMap<String, u64> =
        stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
    // The input streams can still have the original records, which replace their dead letters.
    let origins = match monitor.input() {
        Some(input) => find_streams(&client, &input).await?,
        None => Vec::new(),
    };

    // The records that fail again are stored after these ends, and wait for the next replay.
    let mut ends = Vec::new();
    for stream in streams {
        for partition in 0..stream.partitions {
            let details =
                calls::inspect_partition(&client, StreamRef::Id(stream.id), partition).await;
            ends.push((stream.id, partition, details.map_err(failed)?.contents.end));
        }
    }

    for (stream, partition, end) in ends {
        let key = format!("{:x}/{partition}", u128::from_be_bytes(stream));
        let mut next = offsets.get(&key).copied().filter(|next| *next <= end).unwrap_or(0);
        loop {
            let mut records =
                read(&client, stream, (partition, next), filter, Some(BATCH_RECORDS)).await?;
            records.retain(|record| record.offset < end);
            let Some(last) = records.last() else { break };
            next = last.offset + 1;

            let letters = replayable_letters(&client, monitor, &origins, records).await?;
            let count = letters.len() as u64;
            monitor.replays().deliver(letters).await;

            offsets.insert(key.clone(), next);
            let value = Some(encode_position(&offsets)?);
            slot.write(&client, None, Vec::new(), value).await.map_err(failed)?;
            monitor.update(|status| status.replayed += count);
        }
    }
    Ok(())
}

/// Returns the dead letters among these records that belong to the task and can be processed again.
async fn replayable_letters(
    client: &LocalClient,
    monitor: &TaskMonitor,
    origins: &[StreamStatus],
    records: Vec<FoundRecord>,
) -> Result<VecDeque<Rejected>, TaskError> {
    let mut letters = VecDeque::new();
    for FoundRecord { record, .. } in records {
        if let Some((task, mut letter)) = Rejected::of_letter(&record)
            && task == monitor.label()
            && letter.has_content()
        {
            let is_usable = restore(client, origins, &mut letter).await?;
            if is_usable {
                letters.push_back(letter);
            }
        }
    }
    Ok(letters)
}

async fn read(
    client: &LocalClient,
    stream: [u8; 16],
    (partition, offset): (u32, u64),
    filter: &Filter,
    batch: Option<u32>,
) -> Result<Vec<FoundRecord>, TaskError> {
    let selector = RecordSelector::From(filter.clone(), RecordBound::Offset(offset));
    let stream = StreamRef::Id(stream);
    let max_bytes = BATCH_BYTES_MAX as u64;
    let get = GetRecords { stream, partition, selector, batch, max_bytes, direct: false };
    Ok(client.send(Call::get_records(get)).await.map_err(failed)?.records)
}

/// Replaces a dead letter with its original record, if that still exists. A client can forge a dead
/// letter, so only the original can prove a sender or an event of the server.
///
/// Returns `false` if the letter must not be replayed: it claims to be an event at some position,
/// but no such record exists.
async fn restore(
    client: &LocalClient,
    origins: &[StreamStatus],
    letter: &mut Rejected,
) -> Result<bool, TaskError> {
    letter.record.properties_mut().sender = None;
    let Some(subject) = letter.local_subject() else { return Ok(true) };
    let Some((partition, offset)) = letter.position else { return Ok(true) };

    let is_event = is_server_event(subject.as_bytes());
    let filter = Filter::literal(&subject);
    for stream in origins {
        let can_have_original =
            partition < stream.partitions && (!is_event || stream.name == DEFAULT_STREAM);
        if !can_have_original {
            continue;
        }

        let candidate = read(client, stream.id, (partition, offset), &filter, None).await?.pop();
        if let Some(original) = candidate
            && original.offset == offset
            && original.record.value == letter.record.value
        {
            letter.record = Record { retain: false, ..original.record };
            letter.record.properties_mut().expires_at_ms = None;
            return Ok(true);
        }
    }

    Ok(!is_event)
}
