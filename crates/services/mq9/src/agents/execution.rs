//! The execution of unfinished tasks (ADR 60, ADR 140).
//!
//! One async task executes each task and is its only writer, so an answer, a question, a cancellation,
//! a move and the timeout cannot race. Each change is durable before it is visible.
//!
//! A message is removed before the change that makes it obsolete is stored, so that no crash lets a
//! worker receive a finished task. After a crash or a failed write, a task in the state `working`
//! therefore checks that it has a message, and sends it again otherwise. It also does so after its
//! mailbox was created again.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin_api::{AgentTask, RawJson, TaskAnswer, TaskState, TaskTurn, TurnRole};
use service::{Backoff, Caller, MemoryCharge, now_ms};
use tokio::sync::{mpsc, oneshot, watch};

use super::environment::{Environment, TIMEOUT_MAX, check_length, lock, millis, until};
use super::progress::{PARTIAL_BYTES_MAX, PARTIAL_OVERHEAD, Partials, Progress};
use super::registry::{Assignee, Registry, SILENCE_MIN_MS, Target, Ticket};
use super::stored_task::{AgentReply, ReplyToken, StoredTask, Timeouts, key, turn_bytes};
use super::task_index::TaskIndex;
use super::usage::UserCharge;
use crate::error::{Error, ErrorKind, Result};
use crate::mailbox::{NewMessage, Query};

/// Maximum number and total size in bytes of the questions and answers of a task.
const TURNS_MAX: usize = 100;
const HISTORY_BYTES_MAX: usize = 256 << 10;
/// The time between two checks of the agent of a task for a capability, in milliseconds. It is also
/// the time for which a worker can repeat its answer after a restart, before the task is sent again.
const CHECK_INTERVAL_MS: i64 = 2_000;
const NEVER: i64 = i64::MAX;

/// A change that the execution of a task is asked to make.
#[derive(Debug)]
pub(super) enum Command {
    /// The agent sends a question, an output or an error, with its token.
    Reply(String, AgentReply),
    Answer(TaskAnswer),
    Cancel,
    /// The readers of this mailbox have given up on the task's message.
    Abandon(String),
    /// The mailbox was deleted or created, so the task's message can be missing.
    Verify,
}

/// A command, with the channel that confirms its durability.
pub(super) type Request = (Box<Command>, oneshot::Sender<Result<()>>);

/// The client that has last fetched the message of a task.
#[derive(Debug)]
struct Worker {
    caller: Caller,
    fetched_ms: i64,
    lease: Option<Duration>,
}

impl Worker {
    /// Returns `true` if the client can still be working. It may have extended its lease at the last
    /// sign of life of its agent.
    fn is_present(&self, last_seen_ms: i64) -> bool {
        let lease_end = |lease| self.fetched_ms.max(last_seen_ms).saturating_add(millis(lease));
        // An HTTP client has no lasting connection, so only a lease shows that it is working.
        self.caller.is_connected().unwrap_or(self.lease.is_some())
            && self.lease.is_none_or(|lease| lease_end(lease) > now_ms())
    }
}

/// The state of the current message of a task, which changes without a write.
#[derive(Debug)]
struct Delivery {
    token: ReplyToken,
    deadline_ms: i64,
    worker: Option<Worker>,
}

/// The interface of an unfinished task.
#[derive(Debug)]
pub(super) struct ActiveTask {
    pub(super) progress: watch::Sender<Progress>,
    pub(super) requests: mpsc::Sender<Request>,
    pub(super) fingerprint: Option<String>,
    timeouts: Timeouts,
    delivery: Mutex<Delivery>,
    charge: Mutex<UserCharge>,
}

impl ActiveTask {
    pub(super) fn token(&self) -> ReplyToken {
        lock(&self.delivery).token.clone()
    }

    pub(super) fn is_assigned_to(&self, mailbox: &str) -> bool {
        self.progress.borrow().assignee.as_ref().is_some_and(|agent| agent.mailbox == mailbox)
    }

    fn deadline_ms(&self) -> i64 {
        lock(&self.delivery).deadline_ms
    }

    /// Starts the timeout again, if progress extends it.
    fn extend(&self) {
        if self.timeouts.extend_on_progress {
            let limit = self.progress.borrow().task.updated_ms.cast_signed() + millis(TIMEOUT_MAX);
            let mut delivery = lock(&self.delivery);
            let extended = (now_ms() + self.timeouts.turn_ms).min(limit);
            delivery.deadline_ms = delivery.deadline_ms.max(extended);
        }
    }

    pub(super) fn add_partial(&self, env: &Environment, partial: &RawJson) -> Result<()> {
        check_length("partial", partial.get(), PARTIAL_BYTES_MAX)?;
        let mut charge = lock(&self.charge);
        charge.try_add(partial.get().len() + PARTIAL_OVERHEAD)?;
        self.progress.send_modify(|now| {
            now.partials.push(partial.get().to_owned());
            while let Some(bytes) = now.partials.pop_excess() {
                charge.release(bytes + PARTIAL_OVERHEAD);
                env.options.metrics.partials_dropped.increment();
            }
        });
        self.extend();
        Ok(())
    }

    /// Records a fetch of the task's message, if it is that of the agent's owner.
    pub(super) fn on_fetched(&self, caller: &Caller, mailbox: &str, lease: Option<Duration>) {
        let is_own = |agent: &Assignee| agent.mailbox == mailbox && agent.owner == **caller.user();
        if !self.progress.borrow().assignee.as_ref().is_some_and(is_own) {
            return;
        }
        let fetched_ms = now_ms();
        lock(&self.delivery).worker = Some(Worker { caller: caller.clone(), fetched_ms, lease });
        // No observer waits for this time.
        self.progress.send_if_modified(|now| {
            now.task.started_ms.get_or_insert(fetched_ms.unsigned_abs());
            false
        });
    }
}

/// The state that the tasks of a tenant share.
#[derive(Debug)]
pub(super) struct TaskTable {
    pub(super) env: Arc<Environment>,
    pub(super) registry: Arc<Registry>,
    pub(super) active: Mutex<HashMap<String, Arc<ActiveTask>>>,
    index: Mutex<(TaskIndex, MemoryCharge)>,
}

impl TaskTable {
    pub(super) fn new(env: Arc<Environment>, registry: Arc<Registry>, index: TaskIndex) -> Self {
        let charge = env.charge(index.memory());
        Self { env, registry, active: Mutex::default(), index: Mutex::new((index, charge)) }
    }

    pub(super) fn with_index<R>(&self, access: impl FnOnce(&mut TaskIndex) -> R) -> R {
        let mut guard = lock(&self.index);
        let (index, charge) = &mut *guard;
        let result = access(index);
        charge.set(index.memory());
        result
    }
}

enum Event {
    Request(Request),
    Timer,
    Assigned(Option<Assignee>),
    StandbyAssigned(Option<Assignee>),
}

/// The state of the async task that executes one task.
pub(super) struct Execution {
    table: Arc<TaskTable>,
    /// The stored state, without the partial results.
    stored: StoredTask,
    caller: Caller,
    active: Arc<ActiveTask>,
    requests: mpsc::Receiver<Request>,
    /// The share of an agent's capacity. A task that waits for an answer has none.
    ticket: Option<Ticket>,
    /// The place in the queue for another agent, while the task is stranded.
    standby: Option<Ticket>,
    /// `true` until the message is in the mailbox.
    is_pending: bool,
    /// `true` if the message can be missing.
    is_unverified: bool,
    /// The Unix time in milliseconds of the next [`Self::check`].
    check_ms: i64,
}

async fn assigned(ticket: &mut Option<Ticket>) -> Option<Assignee> {
    match ticket {
        Some(ticket) => ticket.assigned().await,
        None => std::future::pending().await,
    }
}

impl Execution {
    fn new(
        table: &Arc<TaskTable>,
        mut stored: StoredTask,
        caller: Caller,
        ticket: Option<Ticket>,
        charge: UserCharge,
    ) -> Self {
        let (sender, requests) = mpsc::channel(1);
        let (token, deadline_ms) = (stored.token.clone(), stored.deadline_ms);
        let active = Arc::new(ActiveTask {
            progress: watch::Sender::new(stored.progress.clone()),
            requests: sender,
            fingerprint: stored.fingerprint.clone(),
            timeouts: stored.timeouts,
            delivery: Mutex::new(Delivery { token, deadline_ms, worker: None }),
            charge: Mutex::new(charge),
        });
        stored.progress.partials = Partials::default();
        lock(&table.active).insert(stored.id().to_owned(), active.clone());
        Self {
            table: table.clone(),
            stored,
            caller,
            active,
            requests,
            is_pending: ticket.is_some(),
            ticket,
            standby: None,
            is_unverified: false,
            check_ms: NEVER,
        }
    }

    /// Stores a new task and starts its execution. This function is not cancel safe.
    pub(super) async fn start(
        table: &Arc<TaskTable>,
        stored: StoredTask,
        caller: &Caller,
        charge: UserCharge,
    ) -> Result<watch::Receiver<Progress>> {
        let ticket = table.registry.enqueue(caller, &stored.target, None);
        let assignee = ticket.assignee().cloned();
        let mut execution = Self::new(table, stored, caller.clone(), Some(ticket), charge);
        let assign =
            |task: &mut StoredTask| assignee.into_iter().for_each(|to| task.progress.assign(to));
        if let Err(error) = execution.commit(assign).await {
            lock(&table.active).remove(execution.stored.id());
            return Err(error);
        }
        let progress = execution.active.progress.subscribe();
        table.env.spawn(execution.run());
        Ok(progress)
    }

    /// Continues a task that was unfinished at the last shutdown.
    pub(super) fn resume(
        table: &Arc<TaskTable>,
        stored: StoredTask,
        caller: Caller,
        charge: UserCharge,
    ) {
        let (state, registry) = (stored.progress.task.state, &table.registry);
        let ticket = match &stored.progress.assignee {
            _ if state == TaskState::InputRequired => None,
            Some(assignee) if state == TaskState::Working => Some(registry.reoccupy(assignee)),
            previous => Some(registry.enqueue(&caller, &stored.target, previous.as_ref())),
        };
        let mut execution = Self::new(table, stored, caller, ticket, charge);
        if state == TaskState::Working {
            execution.is_pending = false;
            execution.verify_later();
            // The extensions of the timeout were not stored.
            execution.active.extend();
        }
        table.env.spawn(execution.run());
    }

    fn state(&self) -> TaskState {
        self.stored.progress.task.state
    }

    async fn run(mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        while !self.state().is_finished() {
            let timer = until(self.active.deadline_ms().min(self.check_ms));
            let event = tokio::select! {
                biased;
                Some(request) = self.requests.recv() => Event::Request(request),
                () = tokio::time::sleep(timer) => Event::Timer,
                to = assigned(&mut self.ticket), if self.is_pending => Event::Assigned(to),
                to = assigned(&mut self.standby) => Event::StandbyAssigned(to),
            };
            // The box keeps a waiting task small.
            if let Err(error) = Box::pin(self.handle(event)).await {
                tracing::warn!(task = self.stored.id(), "cannot update the task yet: {error}");
                backoff.wait().await;
            }
        }
    }

    async fn handle(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Request((command, done)) => {
                // The requester can have stopped waiting.
                drop(done.send(self.execute(*command).await));
                Ok(())
            }
            Event::Timer if self.active.deadline_ms() <= now_ms() => {
                let reason = match self.state() == TaskState::InputRequired {
                    true => "the caller did not answer the question in time".to_owned(),
                    false => format!("{} did not answer in time", self.stored.target),
                };
                self.stop(TaskState::TimedOut, reason).await
            }
            Event::Timer if self.check_ms <= now_ms() => self.check().await,
            Event::Timer => Ok(()),
            Event::Assigned(assignee) => match self.deliver(assignee).await {
                Err(error) if error.kind != ErrorKind::Unavailable => {
                    let reason = format!("cannot invoke {}: {error}", self.stored.target);
                    self.stop(TaskState::Failed, reason).await
                }
                delivered => delivered,
            },
            Event::StandbyAssigned(assignee) => self.move_to(assignee).await,
        }
    }

    async fn execute(&mut self, command: Command) -> Result<()> {
        let is_working = self.state() == TaskState::Working;
        match command {
            Command::Reply(token, _) if !is_working || !self.stored.token.is_current(&token) => {
                Err(superseded(self.stored.id()))
            }
            Command::Reply(_, reply) if reply.question.is_some() => self.ask(reply).await,
            Command::Reply(_, reply) => self.complete(reply).await,
            Command::Answer(answer) => self.answer(answer).await,
            Command::Cancel => {
                self.stop(TaskState::Canceled, "the task was canceled".to_owned()).await
            }
            Command::Abandon(mailbox) if is_working && self.mailbox() == Some(&mailbox) => {
                let reason = "its message was rejected or has used up its deliveries, and was \
                              dead-lettered";
                self.stop(TaskState::Failed, format!("mailbox {mailbox}: {reason}")).await
            }
            Command::Verify if is_working => {
                self.verify_later();
                Ok(())
            }
            Command::Abandon(_) | Command::Verify => Ok(()),
        }
    }

    /// Stores a change, and then shows it to the observers. After an error, nothing has changed.
    async fn commit(&mut self, change: impl FnOnce(&mut StoredTask)) -> Result<()> {
        let progress = self.active.progress.borrow().clone();
        let (env, deadline_ms) = (&self.table.env, self.active.deadline_ms());
        let mut next = StoredTask { progress, deadline_ms, ..self.stored.clone() };
        next.progress.task.updated_ms = now_ms().unsigned_abs();
        change(&mut next);
        env.store.put(&key(next.id()), &next).await?;

        next.progress.partials = Partials::default();
        if next.token != self.stored.token || next.deadline_ms != deadline_ms {
            let (token, deadline_ms) = (next.token.clone(), next.deadline_ms);
            *lock(&self.active.delivery) = Delivery { token, deadline_ms, worker: None };
        }
        self.table.with_index(|index| index.insert(&next.progress));
        self.active.progress.send_modify(|now| {
            now.task = AgentTask { started_ms: now.task.started_ms, ..next.progress.task.clone() };
            now.assignee.clone_from(&next.progress.assignee);
        });
        self.stored = next;
        Ok(())
    }

    /// Removes the message from the mailbox, and then commits a change.
    async fn withdraw(&mut self, change: impl FnOnce(&mut StoredTask)) -> Result<()> {
        if self.state() == TaskState::Working {
            self.verify_later();
            if let Err(error) = self.remove_message().await
                && error.kind != ErrorKind::NotFound
            {
                return Err(error);
            }
        }
        self.commit(change).await?;
        (self.standby, self.is_unverified, self.check_ms) = (None, false, NEVER);
        Ok(())
    }

    fn verify_later(&mut self) {
        (self.is_unverified, self.check_ms) = (true, now_ms() + CHECK_INTERVAL_MS);
    }

    fn mailbox(&self) -> Option<&String> {
        self.stored.progress.assignee.as_ref().map(|assignee| &assignee.mailbox)
    }

    /// Puts the task into the agent's mailbox.
    async fn deliver(&mut self, assignee: Option<Assignee>) -> Result<()> {
        let gone = || Error::new(ErrorKind::NotFound, "it was deregistered or is not permitted");
        let (env, assignee) = (self.table.env.clone(), assignee.ok_or_else(gone)?);
        // The permissions can have changed while the task was queued.
        if !env.context.refresh(&self.caller).is_some_and(|caller| assignee.accepts(&caller)) {
            return Err(env.deny(&self.caller, format!("publish agent {}", assignee.resource)));
        }
        self.table.registry.check_mailbox_owner(&assignee.mailbox, &assignee.owner)?;
        if self.state() == TaskState::Queued {
            self.commit(|task| task.progress.assign(assignee.clone())).await?;
        }
        if let Some(payload) = self.stored.to_message() {
            let ttl = match self.stored.timeouts.extend_on_progress {
                true => TIMEOUT_MAX,
                false => until(self.stored.deadline_ms) + Duration::from_millis(1),
            };
            let traceparent = self.stored.progress.task.traceparent.clone();
            let message = NewMessage {
                payload: payload.into(),
                key: Some(key(self.stored.id())),
                ttl: Some(ttl),
                headers: Vec::from_iter(traceparent.map(|value| ("traceparent".to_owned(), value))),
                ..NewMessage::default()
            };
            env.mailboxes.send(env.mailboxes.system(), &assignee.mailbox, message).await?;
        }
        (self.is_pending, self.is_unverified) = (false, false);
        self.schedule_check();
        Ok(())
    }

    fn can_move(&self) -> bool {
        matches!(self.stored.target, Target::Capability(_))
    }

    fn schedule_check(&mut self) {
        self.check_ms = if self.can_move() { now_ms() + CHECK_INTERVAL_MS } else { NEVER };
    }

    /// Returns the time for which the task waits for a silent agent, in milliseconds. The agent's
    /// heartbeat timeout can be longer than the time limit of the task.
    fn silence_ms(&self) -> i64 {
        (self.stored.timeouts.turn_ms / 2).max(SILENCE_MIN_MS)
    }

    /// Returns `true` if the agent is offline or silent, and none of its workers has the task.
    fn is_stranded(&self) -> bool {
        let Some(agent) = &self.stored.progress.assignee else { return false };
        let delivery = lock(&self.active.delivery);
        let worker = delivery.worker.as_ref();
        // A worker without a connection, such as an MCP client, keeps the task while it is online.
        let has_no_connection = worker.is_some_and(|worker| worker.caller.is_connected().is_none());
        let silence_ms = if has_no_connection { NEVER } else { self.silence_ms() };
        let last_seen_ms = self.table.registry.absent_since(agent, silence_ms);
        last_seen_ms.is_some_and(|seen| !worker.is_some_and(|worker| worker.is_present(seen)))
    }

    /// Notices a missing message, and looks for another agent if the task is stranded.
    async fn check(&mut self) -> Result<()> {
        if self.is_unverified {
            match self.message_id().await {
                Ok(found) => self.is_pending |= found.is_none(),
                // A worker can still answer, and a task for a capability can move.
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            self.is_unverified = false;
        }
        self.schedule_check();
        if !self.can_move() || !self.is_stranded() {
            self.standby = None;
        } else if self.standby.is_none() {
            let (target, silence_ms) = (&self.stored.target, self.silence_ms());
            let stand_by = |ticket: &Ticket| ticket.stand_by(&self.caller, target, silence_ms);
            self.standby = self.ticket.as_ref().map(stand_by);
        }
        Ok(())
    }

    /// Gives the task to another agent, unless its own has come back.
    async fn move_to(&mut self, assignee: Option<Assignee>) -> Result<()> {
        let standby = self.standby.take();
        let Some(assignee) = assignee.filter(|_| self.is_stranded()) else { return Ok(()) };
        let reassign = |task: &mut StoredTask| {
            task.token.advance();
            task.progress.assign(assignee);
        };
        self.withdraw(reassign).await?;
        (self.ticket, self.is_pending) = (standby, true);
        self.table.env.options.metrics.tasks_moved.increment();
        Ok(())
    }

    /// Finds the task's message by its key. An id could refer to a mailbox that was created again.
    async fn message_id(&self) -> Result<Option<u64>> {
        let Some(mailbox) = self.mailbox() else { return Ok(None) };
        let mailboxes = &self.table.env.mailboxes;
        // Another sender can use the same key.
        let sender = Some(mailboxes.system().user().as_ref().to_owned());
        let query = Query { key: Some(key(self.stored.id())), sender, ..Query::default() };
        Ok(mailboxes.query(mailboxes.system(), mailbox, query).await?.first().map(|found| found.id))
    }

    async fn remove_message(&self) -> Result<()> {
        let (Some(mailbox), Some(id)) = (self.mailbox(), self.message_id().await?) else {
            return Ok(());
        };
        let mailboxes = &self.table.env.mailboxes;
        mailboxes.delete_message(mailboxes.system(), mailbox, id).await
    }

    /// Stores a question or an answer together with another change.
    async fn add_turn(
        &mut self,
        turn: TaskTurn,
        change: impl FnOnce(&mut StoredTask),
    ) -> Result<()> {
        let (history, bytes) = (&self.stored.progress.task.history, turn_bytes(&turn));
        if history.len() >= TURNS_MAX
            || history.iter().map(turn_bytes).sum::<usize>() + bytes > HISTORY_BYTES_MAX
        {
            let message = format!(
                "a task can have {TURNS_MAX} questions and answers with {HISTORY_BYTES_MAX} bytes; \
                 send less, or continue in a new task with the same context_id"
            );
            return Err(Error::limit("history of a task", message));
        }
        lock(&self.active.charge).try_add(bytes)?;
        let add = |task: &mut StoredTask| {
            task.progress.task.history.push(turn);
            change(task);
        };
        let added = self.withdraw(add).await;
        added.inspect_err(|_| lock(&self.active.charge).release(bytes))
    }

    /// Pauses the task until the caller answers, and frees the agent's capacity.
    async fn ask(&mut self, reply: AgentReply) -> Result<()> {
        let turn = TaskTurn {
            role: TurnRole::Agent,
            text: String::new(),
            content: reply.question.clone().unwrap_or_default(),
            message_id: reply.message_id.clone(),
            metadata: reply.metadata.clone(),
            created_ms: now_ms().unsigned_abs(),
        };
        let pause = |stored: &mut StoredTask| {
            stored.token.advance();
            stored.deadline_ms = now_ms() + stored.timeouts.input_ms;
            let task = &mut stored.progress.task;
            add_usage(task, &reply);
            (task.state, task.question) = (TaskState::InputRequired, reply.question);
        };
        self.add_turn(turn, pause).await?;
        (self.ticket, self.is_pending) = (None, false);
        Ok(())
    }

    /// Continues the task with the caller's answer, preferably at the agent that has asked.
    async fn answer(&mut self, answer: TaskAnswer) -> Result<()> {
        let Progress { task, assignee, .. } = &self.stored.progress;
        if self.stored.progress.has_message(answer.message_id.as_deref()) {
            return Ok(());
        }
        if task.state != TaskState::InputRequired || answer.turn.is_some_and(|n| n != task.turn) {
            let message = format!("task {} does not wait for this answer", task.task_id);
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        let ticket =
            self.table.registry.enqueue(&self.caller, &self.stored.target, assignee.as_ref());
        let assignee = ticket.assignee().cloned();
        let TaskAnswer { text, input: content, message_id, metadata, .. } = answer;
        let (role, created_ms) = (TurnRole::Caller, now_ms().unsigned_abs());
        let proceed = |stored: &mut StoredTask| {
            stored.deadline_ms = now_ms() + stored.timeouts.turn_ms;
            let task = &mut stored.progress.task;
            (task.state, task.question, task.turn) = (TaskState::Queued, None, task.turn + 1);
            assignee.into_iter().for_each(|to| stored.progress.assign(to));
        };
        let turn = TaskTurn { role, text, content, message_id, metadata, created_ms };
        self.add_turn(turn, proceed).await?;
        (self.ticket, self.is_pending) = (Some(ticket), true);
        Ok(())
    }

    async fn complete(&mut self, reply: AgentReply) -> Result<()> {
        let state = if reply.error.is_some() { TaskState::Failed } else { TaskState::Completed };
        let record = |task: &mut AgentTask| {
            add_usage(task, &reply);
            (task.output, task.error) = (reply.output, reply.error);
            task.result_metadata = reply.metadata;
        };
        self.finish(state, record).await?;
        let Progress { task, assignee, .. } = &self.stored.progress;
        if let Some(assignee) = assignee {
            self.table.registry.count_reply(&assignee.resource, task.latency_ms);
        }
        Ok(())
    }

    async fn stop(&mut self, state: TaskState, reason: String) -> Result<()> {
        self.finish(state, |task| task.error = Some(reason)).await
    }

    async fn finish(
        &mut self,
        state: TaskState,
        record: impl FnOnce(&mut AgentTask),
    ) -> Result<()> {
        let end = |stored: &mut StoredTask| {
            let task = &mut stored.progress.task;
            (task.state, task.question) = (state, None);
            task.latency_ms = Some(task.updated_ms.saturating_sub(task.created_ms));
            record(task);
        };
        self.withdraw(end).await?;
        let (env, id) = (&self.table.env, self.stored.id());
        if self.stored.run.is_none() {
            env.retain_result(&key(id), &self.stored.progress.invoker, now_ms());
        }
        env.options.metrics.tasks.count(state);
        lock(&self.table.active).remove(id);
        Ok(())
    }
}

fn add_usage(task: &mut AgentTask, reply: &AgentReply) {
    task.model = reply.model.clone().or(task.model.take());
    if let Some(used) = reply.tokens {
        let sum = task.tokens.get_or_insert_default();
        sum.input = sum.input.saturating_add(used.input);
        sum.output = sum.output.saturating_add(used.output);
    }
}

/// The error for a reply to a message that is no longer the task's current one.
pub(super) fn superseded(id: &str) -> Error {
    let message = format!("task {id} has moved to another agent or to another turn; stop working");
    Error::new(ErrorKind::Conflict, message)
}
