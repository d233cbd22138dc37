//! Reads an origin on this server with broker requests.

use std::time::Duration;

use broker_api::{
    AckOutcome, AckPolicy, Acknowledgement, Call, ConsumerConfig, ConsumerName, ConsumerOperation,
    ConsumerOutput, ConsumerRequest, ConsumerStatus, Consumption, Durability, GetRecords, Inbox,
    Message, PullEnd, PullRequest, PutMode, RecordBound, RecordSelector, Request, StreamRef,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::Record;
use model::subject::Subject;
use service::PendingReply;
use service::task::{BATCH_BYTES_MAX, Gaps, History};

use super::reader::{
    Connection, ConsumerState, INACTIVE_TIME, NewConsumer, Origin, OriginRecord, Output, PULL_WAIT,
    Reader,
};
use crate::error::CopyError;
use crate::requests::{find_partition, selects_all, stream_id};

/// The number of records that [`restore_reply_addresses`] reads at a time.
const REREAD_RECORDS: u32 = 256;

/// The reader of an origin on this server.
#[derive(Debug)]
pub(super) struct LocalReader<'a>(pub(super) Connection<'a>);

/// The reply that a consumer of this server waits for.
#[derive(Debug)]
pub(super) enum Receipt {
    /// The acknowledgement of the record at this offset.
    Record(u64),
    /// The answer to the flow control request with this id.
    FlowControl(u64),
}

/// Gives the records of a consumer their stored reply addresses, which a delivery does not have. A
/// site uploads them, so that the hub can answer.
pub(super) async fn restore_reply_addresses(
    connection: &Connection<'_>,
    records: &mut [OriginRecord],
) -> Result<(), CopyError> {
    // A record that had a reply address still has properties, so most records need no second read.
    let candidates: Vec<_> =
        records.iter_mut().filter(|origin| origin.record.properties.is_some()).collect();
    let mut candidates = candidates.into_iter().peekable();

    while let Some(from) = candidates.peek().map(|next| next.offset) {
        let everything = Filter::everything(WildcardScope::All);
        let get = GetRecords {
            stream: StreamRef::Name(connection.source.stream.clone()),
            partition: connection.source.partition.unwrap_or(0),
            selector: RecordSelector::From(everything, RecordBound::Offset(from)),
            batch: Some(REREAD_RECORDS),
            max_bytes: BATCH_BYTES_MAX as u64,
            direct: false,
        };
        let found = connection.client.send(Call::get_records(get)).await;
        let stored = found.map_err(CopyError::of("read the origin"))?.records;

        // The origin can have removed the records since their delivery.
        let Some(last) = stored.last().map(|last| last.offset.max(from)) else { break };
        while let Some(origin) = candidates.next_if(|next| next.offset <= last) {
            let index = stored.binary_search_by_key(&origin.offset, |found| found.offset).ok();
            let properties = index.and_then(|index| stored[index].record.properties.as_ref());
            origin.record.properties_mut().reply_to =
                properties.and_then(|properties| properties.reply_to.clone());
        }
    }
    Ok(())
}

impl LocalReader<'_> {
    fn consumer(&self, name: &str) -> ConsumerName {
        let source = self.0.source;
        ConsumerName {
            stream: source.stream.clone(),
            partition: source.partition.unwrap_or(0),
            name: Bytes::copy_from_slice(name.as_bytes()),
        }
    }

    fn send(&self, name: &str, operation: ConsumerOperation) -> PendingReply {
        let consumer = self.consumer(name);
        self.0.client.send(Request::Consumer(Box::new(ConsumerRequest { consumer, operation })))
    }

    /// Executes a call that describes the consumer.
    async fn state(&self, call: Call<ConsumerStatus>) -> Result<ConsumerState, CopyError> {
        let status = self.0.client.send(call).await.map_err(CopyError::of("open the consumer"))?;
        Ok(ConsumerState {
            sequence: status.delivered.sequence,
            backlog: status.backlog,
            next: status.delivered.offset,
        })
    }
}

impl Reader for LocalReader<'_> {
    type Receipt = Receipt;

    const SILENCE_MAX: Duration = PULL_WAIT.saturating_add(Duration::from_secs(5));

    fn connection(&self) -> &Connection<'_> {
        &self.0
    }

    async fn describe(&self) -> Result<Origin, CopyError> {
        let Connection { client, source, .. } = &self.0;
        let stream = StreamRef::Name(source.stream.clone());
        let details = find_partition(client, stream, source.partition.unwrap_or(0)).await?;
        let details = details.ok_or(CopyError::OriginNotFound)?;
        if source.partition.is_none() && details.declaration.partitions > 1 {
            return Err(CopyError::other(
                "the origin has several partitions; use a source or a mirror of NAME:N for each",
            ));
        }

        let id = u128::from_be_bytes(stream_id(client, &source.stream).await?);
        let options = &details.declaration.options;
        let records = details.contents.records;
        let history = History::from(details.contents);
        let has_subject_limit = details.declaration.retention.max_per_subject.is_some();
        Ok(Origin {
            identity: format!("{id:032x}"),
            start: history.start(),
            partitions: details.declaration.partitions,
            is_work_queue: options.consumption == Consumption::WorkQueue,
            holes: history.assigned_in(history.first..history.end).saturating_sub(records),
            is_in_memory: details.declaration.durability == Durability::Memory,
            history,
            has_epochs: true,
            is_selected_whole: selects_all(&source.filters, &details.declaration),
            needs_acks: options.consumption != Consumption::Limits,
            watch_pause: Gaps::pause_for(&details.declaration.retention),
            has_subject_limit,
        })
    }

    async fn create(&self, consumer: &NewConsumer<'_>) -> Result<ConsumerState, CopyError> {
        let NewConsumer { name, start, is_stored } = *consumer;
        let config = ConsumerConfig {
            filters: self.0.source.filters.clone(),
            start,
            ack_policy: if is_stored { AckPolicy::Explicit } else { AckPolicy::None },
            is_stored,
            inactive_ms: (!is_stored).then_some(INACTIVE_TIME.as_secs() * 1_000),
            metadata: consumer.to_json(self.0.source).to_string().into(),
            ..ConsumerConfig::default()
        };
        self.state(Call::put_consumer(self.consumer(name), config, PutMode::CreateOrUpdate)).await
    }

    async fn reset(&self, name: &str, to: Option<u64>) -> Result<ConsumerState, CopyError> {
        let reply = self.send(name, ConsumerOperation::Reset(to)).await;
        reply.map_err(CopyError::of("reset the consumer"))?;
        self.state(Call::describe_consumer(self.consumer(name))).await
    }

    async fn pull(&self, name: &str, to: &Subject, records: u64) -> Result<(), CopyError> {
        let to = Inbox { exchange: self.0.exchange_of(to), subject: to.clone() };
        let wait_ms = Some(PULL_WAIT.as_secs() * 1_000);
        let pull = PullRequest { wait_ms, ..PullRequest::new(to, records) };
        let reply = self.send(name, ConsumerOperation::Pull(pull)).await;
        reply.map(drop).map_err(CopyError::of("read the origin"))
    }

    fn decode(&self, message: &Message) -> Output<Receipt> {
        let Some(envelope) = message.envelope.as_deref() else { return Output::Ignored };
        let source = self.0.source;
        let is_from_source = envelope.consumer.stream == source.stream
            && source.consumer.as_ref().is_none_or(|(name, _)| envelope.consumer.name == *name);
        if !is_from_source {
            return Output::Ignored;
        }

        match &envelope.output {
            ConsumerOutput::Record(delivery) => Output::Record(
                OriginRecord {
                    offset: delivery.offset,
                    subject: delivery.subject.clone(),
                    record: Record { retain: delivery.retain, ..message.record.clone() },
                },
                ConsumerState {
                    sequence: delivery.sequence,
                    backlog: delivery.backlog,
                    next: delivery.offset + 1,
                },
                Receipt::Record(delivery.offset),
            ),
            ConsumerOutput::Heartbeat { sequence, flow_control, .. } => {
                Output::Heartbeat(Some(*sequence), flow_control.map(Receipt::FlowControl))
            }
            ConsumerOutput::FlowControl(id) => {
                Output::Heartbeat(None, Some(Receipt::FlowControl(*id)))
            }
            ConsumerOutput::PullEnded { reason, .. } => match reason {
                PullEnd::Expired | PullEnd::NoRecords => Output::Expired,
                PullEnd::TooLarge
                | PullEnd::Completed
                | PullEnd::PinMismatch
                | PullEnd::ConsumerDeleted
                | PullEnd::Moved
                | PullEnd::PartitionsAdded => Output::Failed(CopyError::Interrupted),
            },
        }
    }

    fn settle(&self, name: &str, receipt: Receipt, skipped: &[u64]) {
        let operation = match receipt {
            Receipt::Record(offset) => {
                let is_skipped = skipped.binary_search(&offset).is_ok();
                let outcome = if is_skipped { AckOutcome::Skipped } else { AckOutcome::Processed };
                let ack = Acknowledgement { offset, outcome, confirm: false };
                ConsumerOperation::Acknowledge(vec![ack])
            }
            Receipt::FlowControl(id) => ConsumerOperation::AnswerFlowControl(id),
        };
        drop(self.send(name, operation));
    }

    fn delete(&self, name: &str) {
        drop(self.send(name, ConsumerOperation::Delete));
    }
}
