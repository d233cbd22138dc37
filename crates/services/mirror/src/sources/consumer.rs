//! Receives the records of an origin through one of its consumers.
//!
//! A push consumer is one that the settings of the source name. Otherwise the source creates a pull
//! consumer, which is stored if the origin needs acknowledgements, and else temporary.

use broker_api::{ConsumerStart, Notice};
use model::subject::Subject;
use service::LocalEvent;
use service::task::BATCH_BYTES_MAX;

use super::plan::{Plan, Position};
use super::reader::{Connection, ConsumerState, NewConsumer, Origin, OriginRecord, Output, Reader};
use crate::error::CopyError;
use crate::requests::stable_hash;

/// Maximum number of records of a pull request and of a write. A pull request asks for fewer if the
/// previous records were large.
const BATCH_RECORDS_MAX: u64 = 1_024;
/// The number of records by which each received record enlarges the next pull request.
const WINDOW_GROWTH: u64 = 3;

/// The output of a consumer that is stored in one step.
pub(super) struct Batch<R> {
    pub(super) records: Vec<OriginRecord>,
    /// The acknowledgements and answers that are sent once the records are stored.
    pub(super) receipts: Vec<R>,
    /// `true` if a pull request has expired.
    pub(super) has_expired: bool,
}

/// The owner and the lifetime of a consumer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConsumerKind {
    /// A pull consumer for one attempt, without acknowledgements.
    Temporary,
    /// A pull consumer that makes the origin keep the records until they are copied.
    Stored,
    /// A push consumer that a user has created.
    Push,
}

/// An open consumer of the origin.
pub(super) struct Consumer<'a, R: Reader> {
    reader: &'a R,
    pub(super) name: String,
    pub(super) kind: ConsumerKind,
    start: ConsumerStart,
    inbox: Subject,
    pub(super) state: ConsumerState,
    /// The number of records that the current pull request can still get.
    credit: u64,
    /// The number of records of the next pull request.
    window: u64,
}

impl<R: Reader> Drop for Consumer<'_, R> {
    fn drop(&mut self) {
        if self.kind == ConsumerKind::Temporary {
            self.reader.delete(&self.name);
        }
    }
}

impl<'a, R: Reader> Consumer<'a, R> {
    /// Opens a consumer at a position, and brings the state of its origin up to date.
    pub(super) async fn open(
        reader: &'a R,
        plan: &Plan,
        position: &Position,
        origin: &mut Origin,
    ) -> Result<Self, CopyError> {
        let connection = reader.connection();
        let (kind, name, inbox) = match &plan.source.consumer {
            Some((name, to)) => {
                (ConsumerKind::Push, String::from_utf8_lossy(name).into(), to.clone())
            }
            None if origin.needs_acks => (
                ConsumerKind::Stored,
                plan.stored_consumer(&plan.source),
                connection.inbox("records")?,
            ),
            None => {
                // Use a hash of the token, because the token is part of the secret inbox and other
                // users can list consumer names.
                let name = format!("source-{:032x}", stable_hash(connection.token.as_bytes()));
                (ConsumerKind::Temporary, name, connection.inbox("records")?)
            }
        };

        // A temporary consumer is new in each attempt, so it starts after the copied records.
        let start = if kind == ConsumerKind::Temporary && position.copied.next > 0 {
            ConsumerStart::Offset(position.copied.next)
        } else {
            position.start(&plan.source)
        };
        let state = ConsumerState { sequence: 0, backlog: 0, next: 0 };
        let mut consumer = Self { reader, name, kind, start, inbox, state, credit: 0, window: 1 };
        if kind != ConsumerKind::Push {
            consumer.state = consumer.create().await?;
        }

        // Reset a consumer that may have delivered before, so that it repeats the records that an
        // earlier attempt did not store.
        let is_used = consumer.state.sequence > 0;
        if kind == ConsumerKind::Push || is_used {
            consumer.state = reader.reset(&consumer.name, None).await?;
        }

        // Rewind to the stored position, because a restored copy has lost records that it had
        // acknowledged. Skip this for an unused consumer on nats-server (the origin without
        // epochs), whose earlier versions cannot reset one.
        if kind == ConsumerKind::Stored && (is_used || origin.has_epochs) {
            consumer.rewind_to(position.copied.next).await?;
        }

        origin.update(reader.describe().await?)?;
        connection.subscribe(0, &consumer.inbox).await?;
        Ok(consumer)
    }

    /// Moves the consumer back to an offset that it has passed, but not before its start.
    async fn rewind_to(&mut self, offset: u64) -> Result<(), CopyError> {
        let lowest = if let ConsumerStart::Offset(start) = self.start { start } else { 0 };
        let next = offset.max(lowest);
        // A consumer that has started at a time cannot move back.
        if next < self.state.next && !matches!(self.start, ConsumerStart::Time(_)) {
            self.state = self.reader.reset(&self.name, Some(next)).await?;
        }
        Ok(())
    }

    /// Creates the pull consumer unless it exists, and returns its state.
    async fn create(&self) -> Result<ConsumerState, CopyError> {
        let is_stored = self.kind == ConsumerKind::Stored;
        self.reader.create(&NewConsumer { name: &self.name, start: self.start, is_stored }).await
    }

    pub(super) fn connection(&self) -> &Connection<'_> {
        self.reader.connection()
    }

    /// Asks the origin for the number of undelivered records. No pull request may be waiting.
    pub(super) async fn read_backlog(&mut self) -> Result<u64, CopyError> {
        let current = self.create().await?;
        if current.sequence != self.state.sequence {
            return Err(CopyError::Interrupted);
        }
        self.state.backlog = current.backlog;
        Ok(current.backlog)
    }

    /// Waits for output, and returns all that has arrived, up to the limits of a batch.
    pub(super) async fn receive(&mut self) -> Result<Batch<R::Receipt>, CopyError> {
        let client = &self.reader.connection().client;
        self.pull().await?;

        let mut batch = Batch { records: Vec::new(), receipts: Vec::new(), has_expired: false };
        let mut event = client.next().await;
        let mut bytes = 0;
        loop {
            bytes += self.on_event(event, &mut batch)?;
            let is_full =
                batch.records.len() as u64 >= BATCH_RECORDS_MAX || bytes >= BATCH_BYTES_MAX;
            if is_full {
                break;
            }
            let Some(next) = client.try_next() else { break };
            event = next;
        }
        Ok(batch)
    }

    /// Sends a pull request, unless one is waiting.
    pub(super) async fn pull(&mut self) -> Result<(), CopyError> {
        if self.credit > 0 || self.kind == ConsumerKind::Push {
            return Ok(());
        }
        self.credit = self.window;
        self.reader.pull(&self.name, &self.inbox, self.credit).await
    }

    /// Handles one event of the consumer: adds a record and any receipt to `batch`, or notes that
    /// the pull request has expired. A receipt serves to acknowledge a record or to answer a
    /// heartbeat later. Returns the size of the added record, or 0 if there is none.
    fn on_event(
        &mut self,
        event: LocalEvent,
        batch: &mut Batch<R::Receipt>,
    ) -> Result<usize, CopyError> {
        let LocalEvent::Delivery(delivery) = event else {
            let is_harmless = matches!(event, LocalEvent::Notice(Notice::PublishingBlocked(_)));
            return if is_harmless { Ok(0) } else { Err(CopyError::Interrupted) };
        };

        match self.reader.decode(&delivery.message) {
            Output::Record(record, state, receipt) => {
                // The consumer numbers its deliveries, so a gap shows that one was lost.
                if state.sequence != self.state.sequence.wrapping_add(1) {
                    return Err(CopyError::Interrupted);
                }
                self.state = state;
                self.credit = self.credit.saturating_sub(1);
                // A temporary consumer takes no acknowledgements.
                if self.kind != ConsumerKind::Temporary {
                    batch.receipts.push(receipt);
                }

                // Let the next pull request grow, up to one batch of records of this size.
                let bytes = record.record.size();
                let records_per_batch =
                    ((BATCH_BYTES_MAX / bytes.max(1)) as u64).clamp(1, BATCH_RECORDS_MAX);
                self.window = (self.window + WINDOW_GROWTH).min(records_per_batch);
                batch.records.push(record);
                return Ok(bytes);
            }
            // A heartbeat has the number of the last delivery, and so reveals a lost one too.
            Output::Heartbeat(Some(sequence), _) if sequence != self.state.sequence => {
                return Err(CopyError::Interrupted);
            }
            Output::Heartbeat(_, Some(receipt)) => batch.receipts.push(receipt),
            Output::Expired => {
                self.credit = 0;
                batch.has_expired = true;
            }
            Output::Failed(error) => return Err(error),
            Output::Heartbeat(_, None) | Output::Ignored => {}
        }
        Ok(0)
    }
}
