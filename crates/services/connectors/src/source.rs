//! The steps of every source in the copy loop: receive a batch, store it locally, and then store the
//! position or acknowledge the batch.

use broker_api::{AckLevel, PartitionRef, Publish, Request, RequestError};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee, Record};
use service::task::{
    CheckpointSlot, Commit, CopyTask, Rejected, SubjectTemplate, TaskError, copy, is_record_error,
    publish,
};
use service::{MemoryCharge, PendingReply, calls};

use crate::connector_client::{ConnectorClient, commit_failed};

/// A record from the remote system.
#[derive(Debug)]
pub(crate) struct Incoming {
    /// The remote topic.
    pub(crate) topic: String,
    /// The value of `{subject}`, or `None` if the record is outside the connector's filter.
    pub(crate) subject: Option<String>,
    /// The remote partition and offset.
    pub(crate) position: Option<(u32, u64)>,
    pub(crate) record: Record,
}

/// A connection to a system that delivers records.
pub(crate) trait Source: Send {
    /// Waits for records. An empty batch shows that the connection works.
    fn receive(&mut self) -> impl Future<Output = Result<Vec<Incoming>, TaskError>> + Send;

    /// Returns the local queue that gets the records in place of a subject.
    fn queue(&self) -> Option<&str> {
        None
    }

    /// Returns the [`Incoming::subject`] of all records, if the source has a [`Self::position`].
    fn subject(&self) -> Option<String> {
        None
    }

    /// Returns the encoded position after the received records, unless the remote system keeps it.
    fn position(&self) -> Result<Option<Bytes>, TaskError> {
        Ok(None)
    }

    /// Confirms all received records, which are now stored, if the remote system keeps the position.
    fn acknowledge(&mut self) -> impl Future<Output = Result<(), TaskError>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Runs a source until it fails.
pub(crate) async fn run(
    local: &mut ConnectorClient,
    to: &SubjectTemplate,
    source: impl Source,
    memory: Option<MemoryCharge>,
) -> Result<(), TaskError> {
    let mut task = SourceTask { local, to, source, destination: None };
    let Err(error) = copy(&mut task, memory).await;
    Err(error)
}

/// A source with its destination.
struct SourceTask<'a, S> {
    local: &'a mut ConnectorClient,
    to: &'a SubjectTemplate,
    source: S,
    /// The id and the number of partitions of the stream that [`Self::mark_destination`] has marked.
    destination: Option<([u8; 16], u32)>,
}

impl<S: Source> SourceTask<'_, S> {
    /// Stores a checkpoint in each partition that gets the records, because the position is elsewhere.
    /// The catalog of the object tier then has their newest records (ADR 113), and the connector can
    /// count those that they lose (ADR 122).
    async fn mark_destination(&mut self) -> Result<(), RequestError> {
        let subject = self.source.subject().and_then(|subject| self.to.render(&subject, "").ok());
        let Some(subject) = subject else { return Ok(()) };
        let ConnectorClient { client, monitor, definition, .. } = &*self.local;
        let target = calls::target_partition(client, subject).await?;
        let destination = Some((target.id, target.partitions));
        if target.is_default || destination == self.destination {
            return Ok(());
        }
        let key = Bytes::from(format!("connector/{}/destination", definition.name));
        for partition in 0..target.partitions {
            let partition = PartitionRef { partition, ..target.reference() };
            let (mut slot, _) = CheckpointSlot::read(client, partition, key.clone()).await?;
            let lost = usize::try_from(slot.count_lost_copies(client).await?.new);
            let reason = "its stream has lost them in a repair or a recovery";
            monitor.count_dropped(lost.unwrap_or(usize::MAX), reason);
            if !slot.exists() {
                slot.write(client, None, Vec::new(), Some("{}".into())).await?;
            }
        }
        self.destination = destination;
        Ok(())
    }
}

/// The records of one receive, and the numbers of those that were stored or skipped.
struct SourceBatch {
    records: Vec<Incoming>,
    received: usize,
    sent: usize,
    filtered: usize,
}

impl<S: Source> CopyTask for SourceTask<'_, S> {
    type Batch = SourceBatch;
    type Error = TaskError;

    async fn read(&mut self) -> Result<SourceBatch, TaskError> {
        let records = self.source.receive().await?;
        let marked = self.mark_destination().await;
        marked.map_err(|error| TaskError::failed("examine the local stream", error))?;
        Ok(SourceBatch { received: records.len(), records, sent: 0, filtered: 0 })
    }

    fn batch_bytes(&self, batch: &SourceBatch) -> usize {
        batch.records.iter().map(|incoming| incoming.record.size()).sum()
    }

    async fn write(&mut self, batch: &mut SourceBatch) -> Result<Option<Commit<'_>>, TaskError> {
        let Self { local, to, source, .. } = self;
        let (mut pending, mut rejected) = (Vec::new(), Vec::new());
        for mut incoming in std::mem::take(&mut batch.records) {
            if let Some(queue) = source.queue() {
                pending.push((enqueue(local, queue, incoming.record.clone()), incoming));
                continue;
            }
            let Some(subject) = &incoming.subject else { continue };
            let routed = to.render(subject, "").and_then(|subject| {
                Ok(local.hops.pass(&incoming.topic, &mut incoming.record)?.then_some(subject))
            });
            match routed {
                Ok(Some(subject)) => {
                    pending
                        .push((publish(&local.client, subject, incoming.record.clone()), incoming));
                }
                Ok(None) => {}
                Err(reason) => rejected.push(reject(incoming, reason)),
            }
        }
        batch.filtered = batch.received - pending.len() - rejected.len();
        for (reply, incoming) in pending {
            match reply.await {
                Ok(_) => batch.sent += 1,
                Err(error) if is_record_error(&error) => {
                    rejected.push(reject(incoming, error.to_string()));
                }
                Err(RequestError::Unmatched) => {
                    return Err(TaskError("the local queue does not exist; create it".to_owned()));
                }
                Err(error) => return Err(TaskError::failed("store a record", error)),
            }
        }
        local.dead_letters.publish(&local.client, rejected).await?;
        let Some(position) = source.position()? else { return Ok(None) };
        Ok(local.commit(position))
    }

    async fn on_rejection(
        &mut self,
        _: &mut SourceBatch,
        error: RequestError,
    ) -> Result<(), TaskError> {
        Err(commit_failed(error))
    }

    async fn acknowledge(&mut self, batch: SourceBatch) -> Result<(), TaskError> {
        self.source.acknowledge().await?;
        self.local.count(batch.received, batch.sent, batch.filtered);
        Ok(())
    }
}

/// Stores a record in a queue, which must exist.
fn enqueue(local: &ConnectorClient, queue: &str, record: Record) -> PendingReply {
    let record = Record { guarantee: DeliveryGuarantee::AtLeastOnce, ..record };
    let publish = Publish::new(Address::Queue(queue.to_owned().into()), record);
    let publish = Publish { ack_level: AckLevel::Stored, mandatory: true, ..publish };
    local.client.send(Request::Publish(publish))
}

fn reject(Incoming { topic, position, record, .. }: Incoming, reason: String) -> Rejected {
    Rejected { subject: topic, position, record, reason }
}
