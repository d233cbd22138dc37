//! Reads the input of a pipeline, and commits its position, state and output together.
//!
//! The checkpoint is stored with the partition of the output. Work that was not committed is repeated
//! after a failure, so each result is published exactly once.

use std::sync::Arc;
use std::time::Duration;

use admin_api::{StreamTaskState, StreamTaskStatus};
use broker_api::{NewRecord, RequestError, StreamViolation, TargetPartition};
use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;
use serde::{Deserialize, Serialize};
use service::task::{
    CheckpointStore, DeadLetters, ReadPosition, Rejected, StreamReader, TaskError, TaskMonitor,
    default_partition, is_record_error,
};
use service::{LocalClient, MemoryCharge, ServiceContext, now_ms};
use tokio::time::Instant;

use crate::Plan;
use crate::processor::{Outcome, Output, Processor, State};

/// Each commit writes the whole state. Results wait until the previous commit is within this rate.
const CHECKPOINT_BYTES_PER_SECOND: f64 = 256.0 * 1024.0;
/// Maximum time until progress is committed.
const COMMIT_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Maximum time for which a pipeline runs before it lets other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// A running pipeline.
#[derive(Clone, Debug)]
pub struct Pipeline {
    /// The compiled definition.
    pub plan: Arc<Plan>,
    /// The status.
    pub monitor: Arc<TaskMonitor>,
}

impl Pipeline {
    /// Starts a pipeline. It runs until the server stops.
    pub fn start(context: &ServiceContext, plan: Arc<Plan>) -> Self {
        let definition = &plan.definition;
        let status = StreamTaskStatus {
            name: definition.name.clone(),
            kind: "pipeline".to_owned(),
            tenant: definition.tenant.clone(),
            from: definition.input.filter.to_string(),
            to: definition.to.to_string(),
            ..StreamTaskStatus::default()
        };
        let pipeline = Self { plan, monitor: TaskMonitor::new("pipeline", status) };
        let (own, own_context) = (pipeline.clone(), context.clone());
        let attempt = move |client| {
            let (pipeline, memory) = (own.clone(), own_context.memory(&own.plan.definition.tenant));
            async move { Box::pin(Attempt::open(pipeline, client, memory)).await?.run().await }
        };
        context.spawn(pipeline.monitor.clone().supervise(context.clone(), attempt));
        pipeline
    }
}

/// The value of the checkpoint, as JSON.
#[derive(Serialize, Deserialize)]
struct Saved<S> {
    position: ReadPosition,
    /// See [`Plan::state_layout`].
    layout: String,
    state: S,
}

/// A pipeline between reading its checkpoint and its next failure.
struct Attempt {
    plan: Arc<Plan>,
    monitor: Arc<TaskMonitor>,
    client: Arc<LocalClient>,
    memory: Option<MemoryCharge>,
    reader: StreamReader,
    processor: Processor,
    output: Output,
    store: CheckpointStore,
    /// The id of the output stream.
    target: [u8; 16],
    dead_letters: DeadLetters,
    /// `true` if the output stream also stores the dead letters, which are then part of the commit.
    commits_dead_letters: bool,
    layout: String,
    committed: Option<ReadPosition>,
    committed_at: Instant,
    /// The time after `committed_at` for which results wait.
    pause: Duration,
    /// The last reading of the wall clock, and its monotonic time.
    clock: Option<(i64, Instant)>,
}

impl Attempt {
    async fn open(
        Pipeline { plan, monitor }: Pipeline,
        client: Arc<LocalClient>,
        memory: Option<MemoryCharge>,
    ) -> Result<Self, TaskError> {
        let definition = &plan.definition;
        let target = find_partition(&client, &plan.example_output).await?;
        if target.partitions > 1 {
            return Err(TaskError(format!(
                "stream {} captures the output but has several partitions; use a stream with one",
                String::from_utf8_lossy(&target.name)
            )));
        }
        let key = format!("pipeline/{}", definition.name);
        let (store, mut stored) =
            CheckpointStore::open(client.clone(), target.reference(), key.clone()).await?;
        if stored.is_none() {
            // The output stream may have been created while the pipeline used the default stream.
            stored = CheckpointStore::open(client.clone(), default_partition(), key).await?.1;
        }
        let saved = stored.map(|bytes| serde_json::from_slice::<Saved<State>>(&bytes)).transpose();
        let saved = saved.map_err(|_| {
            TaskError("the checkpoint is invalid; rename the pipeline to start again".to_owned())
        })?;
        let (layout, mut state, mut position) = (plan.state_layout(), State::default(), None);
        if let Some(saved) = saved {
            (state, position) = (saved.state, Some(saved.position));
            if saved.layout != layout {
                let (task, groups) = (monitor.label(), state.clear_groups());
                tracing::warn!("{task} has changed; discarded the state of {groups} groups");
            }
        }
        let (input, by_time) = (definition.input.clone(), plan.window.is_some());
        let reader =
            StreamReader::open(client.clone(), monitor.clone(), input, position, by_time).await?;
        let letters = find_partition(&client, &definition.dead_letter).await?;
        Ok(Self {
            dead_letters: DeadLetters::new(definition.dead_letter.clone(), monitor.clone()),
            commits_dead_letters: letters.id == target.id,
            processor: Processor::new(plan.clone(), state),
            output: Output::default(),
            target: target.id,
            committed: None,
            committed_at: Instant::now(),
            pause: Duration::ZERO,
            clock: None,
            plan,
            monitor,
            client,
            memory,
            reader,
            store,
            layout,
        })
    }

    async fn run(&mut self) -> Result<(), TaskError> {
        let result = self.process().await;
        // The next attempt repeats the work since the last commit, so that work is backlog again.
        if let Some(committed) = self.committed.take() {
            self.reader.report(committed);
        }
        result
    }

    async fn process(&mut self) -> Result<(), TaskError> {
        // This fixes the meaning of `start = "new"`.
        self.commit().await?;
        self.monitor.set_state(StreamTaskState::Running);
        loop {
            let checked_ms = self.read_clock();
            let is_caught_up = self.plan.has_state() && self.reader.is_caught_up().await?;
            if is_caught_up {
                self.processor.rewind(checked_ms);
                self.advance(checked_ms).await?;
            }
            if self.commit_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
                self.commit().await?;
            }
            let timer = self.processor.next_deadline_ms().filter(|_| is_caught_up).map(|ms| {
                Instant::now() + Duration::from_millis((ms - now_ms()).max(1).unsigned_abs())
            });
            if self.reader.fill(self.commit_deadline().into_iter().chain(timer).min()).await? {
                if is_caught_up {
                    // The records have just arrived, even if their timestamps are old. They may have
                    // arrived before the next deadline, so that one must not pass here.
                    let latest_ms = self.processor.next_deadline_ms().map_or(i64::MAX, |ms| ms - 1);
                    self.advance(now_ms().min(latest_ms)).await?;
                }
                self.process_buffered().await?;
            }
        }
    }

    /// Returns the wall clock, and tells the processor about its steps.
    fn read_clock(&mut self) -> i64 {
        let (now_ms, now) = (now_ms(), Instant::now());
        let previous = self.clock.replace((now_ms, now));
        let expected_ms = previous.map(|(ms, at)| ms + (now - at).as_millis() as i64);
        self.processor.observe_clock(expected_ms, now_ms);
        now_ms
    }

    async fn advance(&mut self, clock_ms: i64) -> Result<(), TaskError> {
        while !self.processor.advance(clock_ms, &mut self.output) {
            self.commit().await?;
        }
        Ok(())
    }

    async fn process_buffered(&mut self) -> Result<(), TaskError> {
        let (now_ms, mut began) = (self.read_clock(), Instant::now());
        let (mut received, mut filtered, mut late) = (0, 0, 0);
        while let Some(timestamp_ms) = self.reader.peek().map(|next| next.record.timestamp_ms) {
            // A commit in here must not include the next record in its position.
            self.advance(timestamp_ms.min(now_ms)).await?;
            let Some(input) = self.reader.pop() else { break };
            received += 1;
            match self.processor.push(input, now_ms, &mut self.output) {
                Outcome::Filtered => filtered += 1,
                Outcome::Dropped => late += 1,
                Outcome::Used | Outcome::Rejected => {}
            }
            if began.elapsed() >= TIME_SLICE {
                tokio::task::yield_now().await;
                began = Instant::now();
            }
        }
        self.reader.report_position();
        self.monitor.count_dropped(late, "they were late");
        self.monitor.update(|status| {
            status.received += received;
            status.filtered += filtered;
        });
        self.charge_memory();
        Ok(())
    }

    fn charge_memory(&mut self) {
        if let Some(memory) = &mut self.memory {
            memory.set(self.processor.state_bytes() + self.output.bytes);
        }
    }

    /// Returns the time of the next commit, or `None` if there is nothing to commit.
    fn commit_deadline(&self) -> Option<Instant> {
        if !self.output.is_empty() {
            return Some(self.committed_at + self.pause);
        }
        let has_moved = self.committed.as_ref() != Some(&self.reader.position());
        has_moved.then(|| self.committed_at + COMMIT_INTERVAL_MAX)
    }

    async fn commit(&mut self) -> Result<(), TaskError> {
        let began = Instant::now();
        let Output { mut records, mut rejected, .. } = std::mem::take(&mut self.output);
        let (position, layout) = (self.reader.position(), self.layout.clone());
        let saved = Saved { position, layout, state: self.processor.state() };
        let value = serde_json::to_vec(&saved).map(Bytes::from);
        let value = value.map_err(|error| TaskError::failed("encode the checkpoint", error))?;
        let position = saved.position;
        self.dead_letters.drop_repeated(&mut rejected);
        let mut is_separate = !self.commits_dead_letters;
        loop {
            if is_separate {
                self.dead_letters.publish(&self.client, std::mem::take(&mut rejected)).await?;
            }
            let letters = &self.dead_letters;
            let letters =
                rejected.iter().map(|one| (letters.subject().clone(), letters.letter(one)));
            let all = records.iter().cloned().chain(letters);
            let all = all.map(|(to, record)| NewRecord::new(Address::shared(to), record)).collect();
            let Err(error) = self.store.commit(all, value.clone()).await else { break };
            let failed = TaskError::failed("store the output", &error);
            if !is_record_error(&error)
                && error != RequestError::Stream(StreamViolation::WrongStream)
            {
                return Err(failed);
            }
            // The next try has neither the results that cannot be stored nor any dead letter.
            rejected.extend(self.remove_unstorable(&mut records, &error).await?);
            if rejected.is_empty() {
                return Err(failed);
            }
            is_separate = true;
        }
        self.dead_letters.count(rejected.len());
        self.monitor.update(|status| status.sent += records.len() as u64);
        let pause = Duration::from_secs_f64(value.len() as f64 / CHECKPOINT_BYTES_PER_SECOND);
        // A pipeline without state never waits.
        self.pause = if self.plan.has_state() { pause } else { Duration::ZERO };
        self.pause = self.pause.min(COMMIT_INTERVAL_MAX);
        (self.committed, self.committed_at) = (Some(position), began);
        self.charge_memory();
        Ok(())
    }

    /// Removes the results that are too large or that another stream captures.
    async fn remove_unstorable(
        &self,
        records: &mut Vec<(Subject, Record)>,
        error: &RequestError,
    ) -> Result<Vec<Rejected>, TaskError> {
        if find_partition(&self.client, &self.plan.example_output).await?.id != self.target {
            return Err(TaskError("another stream now captures the output".to_owned()));
        }
        let mut rejected = Vec::new();
        for (to, record) in std::mem::take(records) {
            let reason = if matches!(error, RequestError::TooLarge(max) if record.size() > *max) {
                format!("failed to store the result: {error}")
            } else if find_partition(&self.client, &to).await?.id != self.target {
                "another stream than the pipeline's output stream captures the result".to_owned()
            } else {
                records.push((to, record));
                continue;
            };
            rejected.push(Rejected { subject: to.to_string(), position: None, record, reason });
        }
        Ok(rejected)
    }
}

async fn find_partition(client: &LocalClient, to: &Subject) -> Result<TargetPartition, TaskError> {
    let found = service::calls::target_partition(client, to.clone()).await;
    found.map_err(|error| TaskError::failed("find the output stream", error))
}
