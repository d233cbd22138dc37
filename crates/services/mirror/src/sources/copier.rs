//! The copy loop of one mirror or source.
//!
//! ```text
//! read the position -> open a consumer there -> receive a batch -> store it with the new position
//!         ^                                            ^------------------ acknowledge it <-'
//!         '---- after any error or gap
//! ```

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broker_api::{
    ConsumerStart, CopyOrigin, NewRecord, Notice, PartitionRef, RequestError, SOURCES_SERVICE,
    StreamOptions, StreamRef, StreamSource, StreamViolation, StreamWrite,
};
use bytes::Bytes;
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::{Address, Exchange};
use model::subject::Subject;
use model::transform::SubjectTransform;
use serde::{Deserialize, Serialize};
use service::task::{CopyPosition, Gaps, Span};
use service::{Backoff, LocalClient, LocalEvent, MemoryCharge, ServiceContext, now_ms};
use tokio::time::{Instant, timeout};

use super::headers::{origin_text, rollup_of, set_origin};
use super::local::LocalReader;
use super::reader::{Connection, ConsumerState, NewConsumer, Origin, OriginRecord, Output, Reader};
use super::remote::RemoteReader;
use crate::error::{CopyError, TOO_MANY_HEADERS};
use crate::ledger::{DropCounts, OriginRange};
use crate::requests::{Stored, find_partition, former_filters, lock, stable_hash};

/// The limits of a pull request and of a write. A pull request limits only the number of records,
/// which follows from the sizes of the previous ones.
const BATCH_RECORDS: u64 = 1_024;
const BATCH_BYTES: u64 = 512 << 10;
/// The size of the unread deliveries at which further ones are dropped, which restarts the consumer.
const EVENT_BUFFER_BYTES: usize = 8 << 20;
/// The approximate memory of an idle copier with its two clients, in bytes.
const IDLE_BYTES: usize = 16 << 10;
/// The first and the longest delay before another attempt.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// The highest factor by which repeated timeouts extend [`Reader::SILENCE_MAX`]. One large record
/// can occupy a slow link for longer than that limit.
const TIMEOUT_FACTOR_MAX: u32 = 32;
/// The minimum interval at which a local origin is described again.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(1);
/// The [`Position::origin`] of a source that has never found its origin.
const MISSING_ORIGIN: &str = "missing";

static WARNINGS: LogThrottle = LogThrottle::new(10);

/// Everything that determines how a source is copied. A change restarts the copier.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// Identifies the receiving stream and the source within it.
    pub(super) id: u128,
    pub(super) source: StreamSource,
    pub(super) target_name: Bytes,
    pub(super) serves_origin: bool,
    tenant: Arc<str>,
    target: PartitionRef,
    is_mirror: bool,
    allow_rollup: bool,
    /// The transform of the receiving stream, which follows those of the source.
    transform: Option<SubjectTransform>,
    private: Exchange,
}

impl Plan {
    /// Returns the plans of the stream with this name, id and options.
    pub(super) fn of_stream(
        tenant: &Arc<str>,
        name: &Bytes,
        id: [u8; 16],
        options: &StreamOptions,
    ) -> Vec<Self> {
        let Some(sources) = &options.sources else { return Vec::new() };
        let plan = |source: &StreamSource| Self {
            id: stable_hash(&[&id[..], &source.key()].concat()),
            source: source.clone(),
            target_name: name.clone(),
            serves_origin: sources.serves_origin,
            tenant: tenant.clone(),
            target: PartitionRef { stream: StreamRef::Id(id), partition: 0 },
            is_mirror: sources.is_mirror,
            allow_rollup: options.allow_rollup,
            transform: options.transform.clone(),
            private: options.private_exchange.clone().unwrap_or_default(),
        };
        sources.sources.iter().map(plan).collect()
    }

    /// Returns the name of the consumer on an origin that needs acknowledgements.
    fn stored_consumer(&self) -> String {
        format!("source-{:032x}", self.id)
    }

    /// Returns `true` if a subject is copied. Denies protect the copies by these filters, so they
    /// must also hold for a consumer that a user or another server controls.
    fn selects(&self, subject: &Subject) -> bool {
        let filters = &self.source.filters;
        filters.is_empty() || filters.iter().any(|filter| filter.matches(subject))
    }

    /// Returns `true` if the receiving stream is the buffer of a site.
    fn is_upload(&self) -> bool {
        self.target_name == broker_api::SYNC_UP_STREAM
    }

    /// Returns `true` if a record that is removed in the middle of the origin is a loss. A mirror of a
    /// key-value store needs only the last values, but a site uploads every record. An origin that needs
    /// acknowledgements removes records in any order.
    fn wants_all(&self, origin: &Origin) -> bool {
        let Origin { has_subject_limit, has_holes, needs_acks, is_selected_whole, .. } = *origin;
        let for_upload = self.is_upload() && (has_subject_limit || has_holes);
        is_selected_whole && (for_upload || (needs_acks && !has_subject_limit))
    }

    /// Returns the [key](crate::ledger) of an epoch of the origin.
    fn key_of(&self, epoch: Option<u64>) -> u64 {
        (self.id >> 64) as u64 ^ self.id as u64 ^ epoch.unwrap_or(0)
    }

    /// Builds the copy of the next record.
    fn copy_of(
        &self,
        original: &OriginRecord,
        origin: &Origin,
        position: &mut Position,
    ) -> NewRecord {
        let OriginRecord { offset, mut subject, mut record } = original.clone();
        let renamed = self.source.transforms.iter().find_map(|transform| transform.apply(&subject));
        subject = renamed.unwrap_or(subject);
        subject = self
            .transform
            .as_ref()
            .and_then(|transform| transform.apply(&subject))
            .unwrap_or(subject);
        let mut write = StreamWrite::default();
        if self.allow_rollup {
            write.rollup = rollup_of(&record);
        }
        if !self.is_mirror {
            let mut text = origin_text(&self.source, original);
            if self.is_upload()
                && let epoch @ Some(_) = origin.epoch_of(offset)
            {
                let end = offset.saturating_add(1);
                let start = std::mem::replace(&mut position.record_end, end).min(offset);
                text += &OriginRange(self.key_of(epoch), start..end).to_suffix();
            }
            set_origin(&mut record, text);
        }
        // A site uploads every record that its streams have accepted, and two streams can use one id.
        if !self.is_mirror && !broker_api::is_site_stream(&self.target_name) {
            write.message_id =
                record.properties.as_ref().and_then(|properties| properties.message_id.clone());
        }
        let exchange = if subject.is_private() { self.private.clone() } else { Exchange::SHARED };
        NewRecord {
            offset: self.is_mirror.then(|| offset.saturating_add(position.shift)),
            write: (write != StreamWrite::default()).then(|| Box::new(write)),
            ..NewRecord::new(Address::Subject(exchange, subject), record)
        }
    }
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [origin, target] =
            [&self.source.stream, &self.target_name].map(|name| String::from_utf8_lossy(name));
        write!(f, "the copy from stream {origin} to stream {target}")
    }
}

/// The stored position of a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct Position {
    /// The identity of the origin to which `copied` refers.
    origin: String,
    /// The offset is 0 if nothing of this origin has been passed.
    #[serde(flatten)]
    copied: CopyPosition,
    /// The number of records that were too large, or were removed before they were copied.
    #[serde(default)]
    dropped: u64,
    /// For the buffer of a site, the same drops by epoch.
    #[serde(default, skip_serializing_if = "DropCounts::is_empty")]
    drops: DropCounts,
    /// For the buffer of a site, the offset after the last copied record.
    #[serde(default)]
    record_end: u64,
    /// The end of the origin when the source first saw it.
    initial_end: Option<u64>,
    /// The difference between the offsets of a mirror and those of its origin. It is 0 until the
    /// mirror is ahead of its origin, for example because that was created again.
    shift: u64,
    /// `true` if the origin has replaced another one, to which the configured start offset referred.
    is_replacement: bool,
    /// For the buffer of a site, the number of partitions of the origin when the source first saw it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial_partitions: Option<u32>,
}

impl Position {
    async fn read(
        client: &LocalClient,
        target: &PartitionRef,
        source: &StreamSource,
    ) -> Result<Stored<Self>, CopyError> {
        let key = format!("sources/{:032x}", stable_hash(&source.key()));
        Stored::read(client, target.clone(), key.into()).await
    }

    /// Returns the first record that the source is configured to copy.
    fn start(&self, source: &StreamSource) -> ConsumerStart {
        match source.start {
            ConsumerStart::Offset(_) if self.is_replacement => ConsumerStart::First,
            start @ (ConsumerStart::First | ConsumerStart::Offset(_) | ConsumerStart::Time(_)) => {
                start
            }
            ConsumerStart::New | ConsumerStart::Last | ConsumerStart::LastPerSubject => {
                ConsumerStart::First
            }
        }
    }

    /// Advances to `next` over some records. Returns the number of missed ones, which is 0 without
    /// `gaps`.
    fn pass(
        &mut self,
        plan: &Plan,
        origin: &Origin,
        next: u64,
        records: &[OriginRecord],
        gaps: Option<&Gaps>,
    ) -> u64 {
        let before = self.dropped;
        if let Some(gaps) = gaps {
            for Span { epoch, offsets } in origin.history.spans(self.copied.next..next) {
                let received = records.iter().map(|record| record.offset);
                self.count_drops(plan, epoch, gaps.missed(&origin.history, offsets, received));
            }
        }
        self.copied.advance(&origin.history, next, 1);
        self.dropped - before
    }

    fn count_drops(&mut self, plan: &Plan, epoch: Option<u64>, records: u64) {
        self.dropped = self.dropped.saturating_add(records);
        if plan.is_upload() {
            self.drops.add(plan.key_of(epoch), records);
        }
    }

    /// Returns `true` if the source wants the records from the position on.
    fn has_started(&self, source: &StreamSource) -> bool {
        self.copied.next > 0 || self.start(source) == ConsumerStart::First
    }
}

/// Returns the records that one source of a site's buffer has dropped so far.
pub(crate) async fn dropped_by(
    client: &LocalClient,
    target: &PartitionRef,
    source: &StreamSource,
) -> Result<DropCounts, CopyError> {
    Ok(Position::read(client, target, source).await?.value.drops)
}

/// The state of a source that stream info shows.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The number of records that the origin has reported and that are not copied yet.
    pub(super) lag: u64,
    /// The time of the last message from the origin.
    pub(super) active: Option<Instant>,
    pub(super) error: Option<CopyError>,
}

/// The counters of all copiers.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) copied: AtomicU64,
    pub(super) skipped: AtomicU64,
    pub(super) missed: AtomicU64,
}

/// Copies the records of one source.
#[derive(Debug)]
pub(super) struct Copier {
    context: ServiceContext,
    pub(super) plan: Plan,
    pub(super) progress: Mutex<Progress>,
    /// The stored [`Position::dropped`].
    pub(super) dropped: AtomicU64,
    counters: Arc<Counters>,
}

/// The pace of the attempts. It returns to its initial state when a record arrives.
#[derive(Debug)]
struct Retries {
    backoff: Backoff,
    /// The factor of [`Reader::SILENCE_MAX`].
    timeout_factor: u32,
}

impl Default for Retries {
    fn default() -> Self {
        Self { backoff: Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1), timeout_factor: 1 }
    }
}

impl Copier {
    pub(super) fn new(context: ServiceContext, plan: Plan, counters: Arc<Counters>) -> Self {
        Self { context, plan, progress: Mutex::default(), dropped: AtomicU64::new(0), counters }
    }

    /// Copies records until the receiving stream is deleted.
    pub(super) async fn run(&self) {
        let mut retries = Retries::default();
        loop {
            let Err(error) = Box::pin(self.attempt(&mut retries)).await;
            if error == CopyError::TargetDeleted {
                return;
            }
            // An interruption is an error only if it repeats.
            let delay = retries.backoff.next_delay();
            if error != CopyError::Interrupted || delay == RETRY_DELAYS.1 {
                let before = lock(&self.progress).error.replace(error.clone());
                if before.as_ref() != Some(&error) {
                    tracing::warn!("{} has stopped, and is retried: {error}", self.plan);
                }
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Deletes the consumer that would make an interest or work-queue origin keep records for a
    /// source that was removed.
    pub(super) fn remove_stored_consumer(&self) {
        let name = self.plan.stored_consumer();
        match self.connect() {
            Ok(connection) if self.plan.source.is_local() => LocalReader(connection).delete(&name),
            Ok(connection) => RemoteReader(connection).delete(&name),
            Err(error) => tracing::debug!("{} leaves its consumer: {error}", self.plan),
        }
    }

    /// Connects with the identity of the source's creator.
    fn connect(&self) -> Result<Connection<'_>, CopyError> {
        let Plan { tenant, source, private, .. } = &self.plan;
        let creator = self.context.restore_caller(tenant, source.creator.clone());
        let client =
            creator.and_then(|creator| self.context.connect(tenant, (*creator.identity).clone()));
        let client = client.ok_or_else(|| {
            CopyError::other("the user who added the source cannot connect; enable that user")
        })?;
        client.set_event_buffer(EVENT_BUFFER_BYTES);
        let mut token = [0; 16];
        getrandom::fill(&mut token).map_err(CopyError::other)?;
        let token = format!("{:032x}", u128::from_be_bytes(token));
        Ok(Connection { client, source, private, token })
    }

    async fn attempt(&self, retries: &mut Retries) -> Result<std::convert::Infallible, CopyError> {
        let (context, plan) = (&self.context, &self.plan);
        let client = context.connect_privileged(&plan.tenant, SOURCES_SERVICE);
        let client = client.ok_or(CopyError::TargetDeleted)?;
        let mut memory = context.memory(&plan.tenant).ok_or(CopyError::TargetDeleted)?;

        let mut stored = Position::read(&client, &plan.target, &plan.source).await?;
        self.dropped.store(stored.value.dropped, Ordering::Relaxed);
        if plan.is_mirror && !stored.exists() {
            // A mirror that was restored from a snapshot has records but no position.
            let target = find_partition(&client, plan.target.stream.clone(), 0).await?;
            let contents = target.ok_or(CopyError::TargetDeleted)?.contents;
            stored.value.copied.next = if contents.records > 0 { contents.end } else { 0 };
        }
        memory.try_add(IDLE_BYTES).map_err(CopyError::other)?;
        let (gaps, former) = (Gaps::default(), Vec::new());
        let writer = Writer { copier: self, client, stored, memory, gaps, former };
        match plan.source.is_local() {
            true => copy(&LocalReader(self.connect()?), writer, retries).await,
            false => copy(&RemoteReader(self.connect()?), writer, retries).await,
        }
    }
}

/// Copies records until an error occurs.
async fn copy<R: Reader>(
    reader: &R,
    mut writer: Writer<'_>,
    retries: &mut Retries,
) -> Result<std::convert::Infallible, CopyError> {
    let copier = writer.copier;
    let described = reader.describe().await;
    if described == Err(CopyError::OriginNotFound) {
        Box::pin(writer.on_missing_origin()).await?;
    }
    let mut origin = described?;
    let is_new = writer.stored.value.origin.is_empty();
    Box::pin(writer.resume(&origin)).await?;
    let mut consumer =
        Consumer::open(reader, &copier.plan, &writer.stored.value, &mut origin).await?;
    let initial_end = writer.stored.value.initial_end.unwrap_or(0);
    if is_new && consumer.state.backlog == 0 {
        writer.gaps.exclude(0..initial_end);
    }
    let (opened_end, mut idle_end) = (origin.history.end, origin.history.end);
    let mut describer = None;
    lock(&copier.progress).lag = consumer.state.backlog;
    if consumer.state.backlog == 0 {
        *lock(&copier.progress) = Progress { active: Some(Instant::now()), ..Progress::default() };
    }
    let mut described_at = Instant::now();
    loop {
        let was_behind = consumer.state.backlog > 0;
        let is_filtered = !origin.is_selected_whole && writer.can_count_gaps(&origin);
        let pause = origin.watch_pause.filter(|_| is_filtered && copier.plan.source.is_local());
        let batch = tokio::select! {
            biased;
            batch = consumer.receive(R::SILENCE_MAX * retries.timeout_factor) => batch,
            Err(error) = Box::pin(writer.watch(pause)) => Err(error),
        };
        let batch = batch.inspect_err(|error| {
            let is_slow = *error == CopyError::Timeout && consumer.state.backlog > 0;
            retries.timeout_factor =
                (retries.timeout_factor << u32::from(is_slow)).min(TIMEOUT_FACTOR_MAX);
        })?;
        if batch.has_expired {
            writer.check_target().await?;
        }
        let is_temporary = consumer.kind == ConsumerKind::Temporary;
        let is_behind = was_behind || consumer.state.backlog > 0;
        let is_idle = batch.has_expired && batch.records.is_empty() && is_temporary;
        // Without a watch, a consumer that keeps up is taken to skip only unselected records.
        let mut counts_gaps = writer.can_count_gaps(&origin)
            && (origin.is_selected_whole || is_behind || pause.is_some());
        let is_burst = is_filtered && origin.watch_pause.is_some() && batch.records.len() > 1;
        let from = writer.stored.value.copied.next;
        let end = batch.records.last().map_or(from, |last| last.offset.saturating_add(1));
        let has_gap = end.saturating_sub(from) > batch.records.len() as u64;
        // A temporary consumer ends with its server, so at most one epoch begins while it exists.
        let knows_epochs = !origin.has_epochs
            || end <= origin.history.end
            || (is_temporary && origin.history.end > opened_end);
        if !knows_epochs || is_idle || ((counts_gaps || is_burst) && has_gap) {
            let current = match &mut describer {
                _ if copier.plan.source.is_local() => reader.describe().await?,
                // The client of the consumer would mistake a delivery for the response.
                Some(describer) => RemoteReader::describe(describer).await?,
                unopened @ None => {
                    unopened.insert(RemoteReader(copier.connect()?)).describe().await?
                }
            };
            origin.update(current)?;
        }
        if copier.plan.wants_all(&origin) {
            // Transactions leave holes too, so then only those count that the source has found waiting.
            let has_transactions = origin.has_producers && !origin.needs_acks;
            writer.gaps.expected =
                initial_end..if has_transactions { opened_end } else { u64::MAX };
        }
        // A burst that begins with the oldest record of the origin has overtaken the consumer.
        counts_gaps |= is_burst && batch.records[0].offset <= origin.history.first;
        // A request also expires while the origin cannot read its records.
        let is_idle = is_idle && consumer.read_backlog().await? == 0;
        lock(&copier.progress).lag = consumer.state.backlog + batch.records.len() as u64;
        // The origin sends the next batch while this one is being stored.
        consumer.pull().await?;
        writer.store(&reader.connection().client, &batch.records, &origin, counts_gaps).await?;
        if is_idle {
            // The expired request has passed all records from before it. If the position stayed
            // behind them, their later removal would look like a loss.
            let end = std::mem::replace(&mut idle_end, origin.history.end);
            writer.skip_to(writer.stored.value.clone(), &origin, end, counts_gaps).await?;
        }
        *retries = Retries::default();
        let (lag, active) = (consumer.state.backlog, Some(Instant::now()));
        *lock(&copier.progress) = Progress { lag, active, error: None };
        batch.receipts.into_iter().for_each(|receipt| reader.settle(&consumer.name, receipt));
        // This fails if the origin has gained partitions, whose records would not be copied.
        if copier.plan.source.is_local() && described_at.elapsed() >= DESCRIBE_INTERVAL {
            described_at = Instant::now();
            reader.describe().await?;
        }
    }
}

/// The output of a consumer that is stored in one step.
struct Batch<R> {
    records: Vec<OriginRecord>,
    /// The acknowledgements and answers that are sent once the records are stored.
    receipts: Vec<R>,
    /// `true` if a pull request has expired.
    has_expired: bool,
}

/// The owner and the lifetime of a consumer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConsumerKind {
    /// A pull consumer for one attempt, without acknowledgements.
    Temporary,
    /// A pull consumer that makes the origin keep the records until they are copied.
    Stored,
    /// A push consumer that a user has created.
    Push,
}

/// An open consumer of the origin.
struct Consumer<'a, R: Reader> {
    reader: &'a R,
    name: String,
    kind: ConsumerKind,
    start: ConsumerStart,
    inbox: Subject,
    state: ConsumerState,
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
    async fn open(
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
            None if origin.needs_acks => {
                (ConsumerKind::Stored, plan.stored_consumer(), connection.inbox("records")?)
            }
            None => {
                // The inbox is secret, whereas other users can list the consumers.
                let name = format!("source-{:032x}", stable_hash(connection.token.as_bytes()));
                (ConsumerKind::Temporary, name, connection.inbox("records")?)
            }
        };
        let start = match position.copied.next {
            next @ 1.. if kind == ConsumerKind::Temporary => ConsumerStart::Offset(next),
            _ => position.start(&plan.source),
        };
        let state = ConsumerState { sequence: 0, backlog: 0, next: 0 };
        let mut own = Self { reader, name, kind, start, inbox, state, credit: 0, window: 1 };
        if kind != ConsumerKind::Push {
            own.state = own.create().await?;
        }
        // Records that an earlier attempt received but did not store must be delivered first.
        let is_used = own.state.sequence > 0;
        if kind == ConsumerKind::Push || is_used {
            own.state = reader.reset(&own.name, None).await?;
        }
        // A restored copy has lost records that it had acknowledged. An earlier nats-server cannot
        // reset a consumer, so it is not asked to reset an unused one.
        if kind == ConsumerKind::Stored && (is_used || origin.has_epochs) {
            let lowest = if let ConsumerStart::Offset(offset) = start { offset } else { 0 };
            let next = position.copied.next.max(lowest);
            // A consumer that has started at a time cannot move back.
            if next < own.state.next && !matches!(start, ConsumerStart::Time(_)) {
                own.state = reader.reset(&own.name, Some(next)).await?;
            }
        }
        origin.update(reader.describe().await?)?;
        connection.subscribe(0, &own.inbox).await?;
        Ok(own)
    }

    /// Creates the pull consumer unless it exists, and returns its state.
    async fn create(&self) -> Result<ConsumerState, CopyError> {
        let is_stored = self.kind == ConsumerKind::Stored;
        self.reader.create(&NewConsumer { name: &self.name, start: self.start, is_stored }).await
    }

    /// Asks the origin for the number of undelivered records. No pull request may be waiting.
    async fn read_backlog(&mut self) -> Result<u64, CopyError> {
        let current = self.create().await?;
        if current.sequence != self.state.sequence {
            return Err(CopyError::Interrupted);
        }
        self.state.backlog = current.backlog;
        Ok(current.backlog)
    }

    /// Waits for output, and returns all that has arrived, up to the limits of a batch.
    async fn receive(&mut self, silence_max: Duration) -> Result<Batch<R::Receipt>, CopyError> {
        let client = &self.reader.connection().client;
        self.pull().await?;
        let mut batch = Batch { records: Vec::new(), receipts: Vec::new(), has_expired: false };
        let mut event =
            timeout(silence_max, client.next()).await.map_err(|_| CopyError::Timeout)?;
        let mut bytes = 0;
        loop {
            bytes += self.on_event(event, &mut batch)? as u64;
            let is_full = batch.records.len() as u64 >= BATCH_RECORDS || bytes >= 2 * BATCH_BYTES;
            let Some(next) = (!is_full).then(|| client.try_next()).flatten() else { break };
            event = next;
        }

        Ok(batch)
    }

    /// Sends a pull request, unless one is waiting.
    async fn pull(&mut self) -> Result<(), CopyError> {
        if self.credit > 0 || self.kind == ConsumerKind::Push {
            return Ok(());
        }
        self.credit = self.window;
        self.reader.pull(&self.name, &self.inbox, self.credit).await
    }

    /// Adds an event to a batch, and returns the size of its record.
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
                if state.sequence != self.state.sequence.wrapping_add(1) {
                    return Err(CopyError::Interrupted);
                }
                (self.state, self.credit) = (state, self.credit.saturating_sub(1));
                batch.receipts.extend((self.kind != ConsumerKind::Temporary).then_some(receipt));
                let bytes = record.record.size();
                let fitting = (BATCH_BYTES / (bytes as u64).max(1)).clamp(1, BATCH_RECORDS);
                self.window = (self.window + 3).min(fitting);
                batch.records.push(record);
                return Ok(bytes);
            }
            Output::Heartbeat(Some(sequence), _) if sequence != self.state.sequence => {
                return Err(CopyError::Interrupted);
            }
            Output::Heartbeat(_, receipt) => batch.receipts.extend(receipt),
            Output::Expired => (self.credit, batch.has_expired) = (0, true),
            Output::Failed(error) => return Err(error),
            Output::Ignored => {}
        }
        Ok(0)
    }
}

/// Stores copies and their position in the receiving stream.
struct Writer<'a> {
    copier: &'a Copier,
    client: LocalClient,
    stored: Stored<Position>,
    memory: MemoryCharge,
    gaps: Gaps,
    /// The former filters of a site, each with the offset below which the buffer has got its records.
    former: Vec<(Filter, u64)>,
}

impl Writer<'_> {
    /// Fails if the receiving stream no longer exists.
    async fn check_target(&self) -> Result<(), CopyError> {
        let stream = self.stored.slot.partition().stream.clone();
        find_partition(&self.client, stream, 0).await?.map(drop).ok_or(CopyError::TargetDeleted)
    }

    /// Returns `false` if the origin can remove records that the source never wanted, because other
    /// consumers have acknowledged them or because a user has chosen the filters of the consumer.
    fn can_count_gaps(&self, origin: &Origin) -> bool {
        self.copier.plan.source.consumer.is_none()
            && (origin.is_selected_whole || !origin.needs_acks)
    }

    /// Runs [`Gaps::watch`] on a local origin, if there is a pause for it.
    async fn watch(&mut self, pause: Option<Duration>) -> Result<(), CopyError> {
        let Some(pause) = pause else { return Ok(()) };
        let (source, from) = (&self.copier.plan.source, self.stored.value.copied.next);
        let stream = StreamRef::Name(source.stream.clone());
        let origin = PartitionRef { stream, partition: source.partition.unwrap_or(0) };
        let watch = self.gaps.watch(&self.client, origin, &source.filters, from, pause);
        watch.await.map_err(CopyError::of("read the origin"))
    }

    /// Prepares the position for the stream that may take the place of a missing origin.
    async fn on_missing_origin(&mut self) -> Result<(), CopyError> {
        let mut position = self.stored.value.clone();
        if position.origin.is_empty() && position.copied.next == 0 {
            MISSING_ORIGIN.clone_into(&mut position.origin);
        }
        self.save(position, 0).await?;
        self.drop_backlog().await
    }

    /// Counts the records that were deleted with the origin before the buffer of a site copied them.
    async fn drop_backlog(&mut self) -> Result<(), CopyError> {
        let Copier { plan, progress, .. } = self.copier;
        if plan.is_upload() {
            let (mut position, lag) = (self.stored.value.clone(), lock(progress).lag);
            position.count_drops(plan, None, lag);
            self.save(position, lag).await?;
            lock(progress).lag = 0;
        }
        Ok(())
    }

    /// Reads the positions that the buffer of a site has reached with former filters. Returns the
    /// offset from which it has wanted the records of the origin, if they were wanted before this source.
    async fn read_predecessors(&mut self, origin: &Origin) -> Result<Option<u64>, CopyError> {
        let Plan { source, target, .. } = &self.copier.plan;
        let (true, [filter]) = (self.copier.plan.is_upload(), &source.filters[..]) else {
            return Ok(None);
        };
        for filter in former_filters(&self.client, target, filter).await? {
            let former = StreamSource { filters: vec![filter.clone()], ..source.clone() };
            let position = Position::read(&self.client, target, &former).await?.value;
            if position.origin == origin.identity {
                self.former.push((filter, position.copied.common_end(&origin.history)));
            }
        }
        let first = StreamSource { partition: None, ..source.clone() };
        let partitions =
            Position::read(&self.client, target, &first).await?.value.initial_partitions;
        let is_added = partitions.is_some_and(|count| source.partition >= Some(count));
        Ok(self.former.iter().map(|(_, end)| *end).max().or(is_added.then_some(origin.start)))
    }

    /// Moves the position to the first record of the origin that is not copied yet.
    async fn resume(&mut self, origin: &Origin) -> Result<(), CopyError> {
        let (plan, history) = (&self.copier.plan, &origin.history);
        let mut wanted_from = self.read_predecessors(origin).await?;
        let is_known = self.stored.value.origin == origin.identity;
        let is_replaced = !is_known && !self.stored.value.origin.is_empty();
        if is_replaced {
            wanted_from = Some(origin.start);
            self.drop_backlog().await?;
        }
        let mut position = self.stored.value.clone();
        // Without epochs, a restore shows only while the origin is shorter than the position.
        let is_shorter = !(is_known && origin.has_epochs) && position.copied.next > history.end;
        if is_replaced || is_shorter {
            if position.copied.next > 0 {
                tracing::warn!("{plan} starts again, because its origin was replaced");
                position.is_replacement = true;
            }
            (position.copied, position.initial_end) = (CopyPosition::default(), None);
        }
        position.origin.clone_from(&origin.identity);
        position.copied.rewind(history, plan);
        // The records that were removed before the first read are losses if they were wanted already.
        let wanted_from = wanted_from.filter(|_| !is_known);
        self.gaps.exclude(0..wanted_from.unwrap_or(0).min(history.first));
        position.initial_end.get_or_insert(wanted_from.unwrap_or(history.end));
        if plan.is_upload() {
            position.initial_partitions.get_or_insert(origin.partitions);
        }
        let was_wanted = wanted_from.is_some() || (is_known && !is_shorter);
        let counts_gaps = was_wanted && self.can_count_gaps(origin);
        self.skip_to(position, origin, history.first, counts_gaps).await
    }

    /// Advances a position to at least `end` without records, and stores it if it has changed.
    async fn skip_to(
        &mut self,
        mut position: Position,
        origin: &Origin,
        end: u64,
        counts_gaps: bool,
    ) -> Result<(), CopyError> {
        let mut missed = 0;
        if position.has_started(&self.copier.plan.source) {
            let end = end.max(position.copied.next);
            missed = position.pass(
                &self.copier.plan,
                origin,
                end,
                &[],
                counts_gaps.then_some(&self.gaps),
            );
        }
        self.save(position, missed).await
    }

    /// Stores a position that has passed `missed` removed records, if it has changed.
    async fn save(&mut self, position: Position, missed: u64) -> Result<(), CopyError> {
        if position != self.stored.value {
            self.stored.copy(&self.client, CopyOrigin::LocalSource, Vec::new(), position).await?;
            self.report_drops(missed);
        }
        Ok(())
    }

    /// Reports the drops of a stored position, which has passed `missed` removed records.
    fn report_drops(&self, missed: u64) {
        let Copier { plan, dropped, counters, .. } = self.copier;
        dropped.store(self.stored.value.dropped, Ordering::Relaxed);
        counters.missed.fetch_add(missed, Ordering::Relaxed);
        if missed > 0 && WARNINGS.admit(now_ms()).is_some() {
            tracing::warn!(
                "{plan} missed up to {missed} records that were removed before it read them; \
                 raise the retention of its origin"
            );
        }
    }

    /// Stores the records that follow the position, with the permissions of the source's creator.
    async fn store(
        &mut self,
        creator: &LocalClient,
        records: &[OriginRecord],
        state: &Origin,
        counts_gaps: bool,
    ) -> Result<(), CopyError> {
        let copier = self.copier;
        let plan = &copier.plan;
        let origin = if plan.source.is_local() {
            CopyOrigin::LocalSource
        } else {
            CopyOrigin::ExternalSource
        };
        // A record is delivered again if its acknowledgement was lost.
        let copied = records
            .iter()
            .take_while(|origin| origin.offset < self.stored.value.copied.next)
            .count();
        let mut rest = &records[copied..];
        // The charge includes the next batch, which can already be waiting in the client.
        let bytes: usize = rest.iter().map(|origin| origin.record.memory()).sum();
        self.memory.set(IDLE_BYTES + 2 * bytes);
        let mut limit = usize::MAX;
        while let Some(first) = rest.first() {
            // A rollup replaces only the records of earlier writes, so it begins a write.
            let is_plain =
                |origin: &&OriginRecord| !plan.allow_rollup || rollup_of(&origin.record).is_none();
            let count = limit.min(1 + rest[1..].iter().take_while(is_plain).count());
            let (chunk, after) = rest.split_at(count);
            let next = chunk[count - 1].offset.saturating_add(1);
            let mut position = self.stored.value.clone();
            let counts_gaps = counts_gaps && position.has_started(&plan.source);
            let missed = position.pass(plan, state, next, chunk, counts_gaps.then_some(&self.gaps));
            let selected = chunk.iter().filter(|OriginRecord { offset, subject, .. }| {
                let has = |(filter, end): &(Filter, u64)| offset < end && filter.matches(subject);
                plan.selects(subject) && !self.former.iter().any(has)
            });
            let copies =
                selected.map(|origin| plan.copy_of(origin, state, &mut position)).collect();
            let Err(failure) = self.stored.copy(creator, origin, copies, position.clone()).await
            else {
                copier.counters.copied.fetch_add(count as u64, Ordering::Relaxed);
                self.report_drops(missed);
                (rest, limit) = (after, limit.saturating_mul(2));
                continue;
            };
            let CopyError::Rejected { error, .. } = &failure else { return Err(failure) };
            if let RequestError::Stream(StreamViolation::WrongEnd(end)) = *error
                && end > first.offset.saturating_add(position.shift)
            {
                tracing::warn!("{plan} continues with higher sequences than those of its origin");
                self.stored.value.shift = end - first.offset;
            } else if count > 1 && is_about_size(error) {
                limit = count / 2;
            } else if matches!(error, RequestError::TooLarge(_)) || *error == TOO_MANY_HEADERS {
                position.count_drops(plan, state.epoch_of(first.offset), 1);
                self.stored.copy(creator, origin, Vec::new(), position).await?;
                self.report_drops(missed);
                copier.counters.skipped.fetch_add(1, Ordering::Relaxed);
                tracing::warn!("{plan} skips the message with sequence {next}: {error}");
                rest = after;
            } else {
                return Err(failure);
            }
        }
        self.memory.set(IDLE_BYTES);
        Ok(())
    }
}

/// Returns `true` if the stream may accept a part of the records that it has rejected.
fn is_about_size(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::TooLarge(_)
            | RequestError::Limit(_)
            | RequestError::Stream(StreamViolation::SubjectLimit)
    )
}
