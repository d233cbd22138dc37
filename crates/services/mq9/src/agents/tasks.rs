//! Invocations of agents and tools through their mailboxes (ADR 60).
//!
//! A task is stored when it is accepted, assigned, delivered and finished. One async task executes
//! each unfinished task and is its only writer, so an answer, a cancellation and the timeout cannot
//! race.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin_api::{AgentTask, NewAgentTask, TaskState, TokenUsage};
use security::Action;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use service::{Backoff, Caller, now_ms};
use subtle::ConstantTimeEq;
use tokio::sync::{mpsc, oneshot, watch};

use super::environment::{
    Environment, StoredCaller, check_depth, check_length, deadline, encode_caller, invalid,
    is_starter, lock, not_found, random_id, until,
};
use super::progress::{PARTIAL_BYTES_MAX, PARTIAL_OVERHEAD, Partials, Progress, TaskHandle};
use super::registration::complete_arguments;
use super::registry::{Assignee, Registry, Target, Ticket};
use super::usage::{ObjectKind, UserCharge};
use crate::error::{Error, ErrorKind, Result};
use crate::mailbox::{NewMessage, Query};

/// The prefix of the keys of tasks in the store.
pub(super) const KEY_PREFIX: &str = "task/";
/// Maximum size of an input or output as JSON, in bytes.
pub(super) const VALUE_BYTES_MAX: usize = 512 << 10;
/// Maximum length of an instruction in bytes.
const INSTRUCTION_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a context id or model name in bytes.
const LABEL_BYTES_MAX: usize = 256;
/// An agent's error text is truncated to this many bytes.
const ERROR_BYTES_MAX: usize = 1024;
/// The approximate memory of an unfinished task without its input.
const TASK_OVERHEAD: usize = 8192;
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// A request to an agent or a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invocation {
    /// The receiver.
    pub target: Target,
    /// The instruction, which can be empty.
    pub task: String,
    /// The input, or the arguments of a tool.
    pub input: Value,
    /// The time limit, including the time in the mailbox. The default is 60 seconds.
    pub timeout: Option<Duration>,
    /// A conversation id, which is passed to the agent.
    pub context_id: Option<String>,
}

impl Invocation {
    /// Creates an invocation without an instruction and with the default timeout.
    pub fn new(target: Target, input: Value) -> Self {
        Self { target, task: String::new(), input, timeout: None, context_id: None }
    }
}

impl TryFrom<NewAgentTask> for Invocation {
    type Error = Error;

    fn try_from(new: NewAgentTask) -> Result<Self> {
        Ok(Self {
            target: Target::one_of(new.agent, new.capability, new.tool)?,
            task: new.task,
            input: new.input,
            timeout: new.timeout_ms.map(Duration::from_millis),
            context_id: new.context_id,
        })
    }
}

/// A task as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredTask {
    pub(super) progress: Progress,
    /// The pipeline run that needs the result.
    pub(super) run: Option<String>,
    caller: StoredCaller,
    target: Target,
    /// The message for the agent. It is removed once it is in the mailbox.
    message: Option<String>,
    /// The secret in the reply subject, which only the agent's message contains.
    token: String,
    deadline_ms: i64,
    /// Orders the tasks that were created in the same millisecond.
    #[serde(default)]
    sequence: u64,
}

static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(0);

impl StoredTask {
    fn id(&self) -> &str {
        &self.progress.task.task_id
    }

    fn memory(&self) -> usize {
        TASK_OVERHEAD + self.message.as_ref().map_or(0, String::len)
    }

    pub(super) fn finished_ms(&self) -> Option<i64> {
        let task = &self.progress.task;
        task.latency_ms.map(|latency| task.created_ms.saturating_add(latency).cast_signed())
    }
}

/// A message from an agent to a task's reply subject.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AgentReply {
    #[serde(default, deserialize_with = "present")]
    partial: Option<Value>,
    #[serde(default, deserialize_with = "present")]
    output: Option<Value>,
    error: Option<String>,
    model: Option<String>,
    tokens: Option<TokenUsage>,
}

/// Distinguishes `null` from an absent field.
fn present<'de, D: serde::Deserializer<'de>>(
    field: D,
) -> std::result::Result<Option<Value>, D::Error> {
    Value::deserialize(field).map(Some)
}

/// The way in which a task ends.
#[derive(Debug)]
enum Ending {
    Answered(AgentReply),
    Stopped(TaskState, String),
}

/// A request to end a task, with the channel that confirms its durability.
type EndRequest = (Ending, oneshot::Sender<Result<()>>);

/// The interface of an unfinished task.
#[derive(Debug)]
struct ActiveTask {
    token: String,
    progress: watch::Sender<Progress>,
    end: mpsc::Sender<EndRequest>,
    charge: Mutex<UserCharge>,
}

/// The tasks of a tenant.
#[derive(Debug)]
pub(super) struct Tasks {
    env: Arc<Environment>,
    registry: Arc<Registry>,
    active: Mutex<HashMap<String, Arc<ActiveTask>>>,
}

impl Tasks {
    pub(super) fn new(env: Arc<Environment>, registry: Arc<Registry>) -> Self {
        Self { env, registry, active: Mutex::default() }
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.active).len()
    }

    /// Accepts a task and returns once it is durable. This method is not cancel safe.
    pub(super) async fn submit(
        self: &Arc<Self>,
        caller: &Caller,
        id: String,
        invocation: Invocation,
        run: Option<String>,
    ) -> Result<TaskHandle> {
        self.registry.check_target(caller, &invocation.target)?;
        let max = self.env.options.max_tasks;
        if self.count() >= max {
            let message =
                format!("the tenant has {max} unfinished tasks; wait or raise agents.max_tasks");
            return Err(Error::limit("unfinished tasks or runs per tenant", message));
        }
        let Environment { usage, options, .. } = &*self.env;
        usage.check_count(caller.user(), ObjectKind::Task, options.max_tasks_per_user)?;
        let mut stored = self.describe(caller, id, invocation)?;
        stored.run = run;
        let charge = usage.reserve(caller.user(), ObjectKind::Task, stored.memory())?;
        let ticket = self.registry.enqueue(caller, &stored.target);
        if let Some(assignee) = ticket.assignee() {
            stored.progress.assign(assignee.clone());
        }
        let execution = self.activate(stored, caller.clone(), ticket, charge);
        if let Err(error) = execution.save().await {
            lock(&self.active).remove(execution.stored.id());
            return Err(error);
        }
        let handle = TaskHandle::new(execution.active.progress.subscribe());
        self.env.spawn(execution.run());
        Ok(handle)
    }

    /// Validates an invocation and converts it to the stored form.
    fn describe(&self, caller: &Caller, id: String, invocation: Invocation) -> Result<StoredTask> {
        let Invocation { target, task, mut input, timeout, context_id } = invocation;
        if matches!(target, Target::Tool(_)) {
            let tool = self.registry.find(caller, Action::Publish, &target)?;
            input = complete_arguments(&tool.parsed(), input)?;
        }
        check_depth("input", &input)?;
        check_length("input", &input.to_string(), VALUE_BYTES_MAX)?;
        check_length("task", &task, INSTRUCTION_BYTES_MAX)?;
        check_length("context_id", context_id.as_deref().unwrap_or_default(), LABEL_BYTES_MAX)?;
        let (deadline_ms, token) = (deadline(timeout.unwrap_or(TIMEOUT_DEFAULT))?, random_id()?);
        let invoker = caller.user().as_ref().to_owned();
        let (agent, tool) = match &target {
            Target::Agent(name) => (Some(name.clone()), None),
            Target::Tool(name) => (Some(name.clone()), Some(name)),
            Target::Capability(_) => (None, None),
        };
        let message = json!({
            "type": "task",
            "task_id": id,
            "task": task,
            "tool": tool,
            "input": input,
            "context_id": context_id,
            "caller": invoker,
            "deadline_ms": deadline_ms,
            "reply_to": format!("$mq9.AI.API.TASK.REPLY.{id}.{token}"),
        });
        let task = AgentTask {
            task_id: id,
            agent,
            context_id,
            state: TaskState::Queued,
            output: None,
            error: None,
            model: None,
            tokens: None,
            latency_ms: None,
            created_ms: now_ms().unsigned_abs(),
        };
        Ok(StoredTask {
            progress: Progress {
                task,
                invoker,
                resource: target.resource().unwrap_or_default(),
                assignee: None,
                partials: Partials::default(),
            },
            run: None,
            caller: encode_caller(caller),
            target,
            message: Some(message.to_string()),
            token,
            deadline_ms,
            sequence: NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed),
        })
    }

    fn activate(
        self: &Arc<Self>,
        stored: StoredTask,
        caller: Caller,
        ticket: Ticket,
        charge: UserCharge,
    ) -> Execution {
        let (end, requests) = mpsc::channel(1);
        let active = Arc::new(ActiveTask {
            token: stored.token.clone(),
            progress: watch::Sender::new(stored.progress.clone()),
            end,
            charge: Mutex::new(charge),
        });
        lock(&self.active).insert(stored.id().to_owned(), active.clone());
        Execution {
            tasks: self.clone(),
            stored,
            caller,
            ticket,
            active,
            requests,
            is_resumed: false,
        }
    }

    /// Continues the tasks that were unfinished at the last shutdown.
    pub(super) fn resume(self: &Arc<Self>, mut unfinished: Vec<StoredTask>) {
        // The assigned tasks take their capacity before the queued ones get the rest.
        unfinished.sort_by_key(|task| {
            (task.progress.assignee.is_none(), task.progress.task.created_ms, task.sequence)
        });
        for stored in unfinished {
            let Ok(caller) = self.env.restore_caller(&stored.caller) else {
                tracing::warn!(task = stored.id(), "dropping a task whose caller is unreadable");
                self.env.retain_result(&key(stored.id()), &stored.progress.invoker, 0);
                continue;
            };
            let ticket = match stored.progress.assignee.clone() {
                Some(assignee) => self.registry.reoccupy(assignee),
                None => self.registry.enqueue(&caller, &stored.target),
            };
            let charge = self.env.usage.charge(caller.user(), ObjectKind::Task, stored.memory());
            let execution = self.activate(stored, caller, ticket, charge);
            self.env.spawn(Execution { is_resumed: true, ..execution }.run());
        }
    }

    /// Returns the handle of a task without a permission check.
    pub(super) async fn find(&self, id: &str) -> Result<Option<TaskHandle>> {
        let active = lock(&self.active).get(id).map(|task| task.progress.subscribe());
        if let Some(progress) = active {
            return Ok(Some(TaskHandle::new(progress)));
        }
        let stored: Option<StoredTask> = self.env.store.get(&key(id)).await?;
        Ok(stored.map(|stored| TaskHandle::new(watch::channel(stored.progress).1)))
    }

    /// Returns the handle of a task for its invoker, for the agent's owner, or for a caller who may
    /// perform `action` on the agent.
    pub(super) async fn open(
        &self,
        caller: &Caller,
        action: Action,
        id: &str,
    ) -> Result<TaskHandle> {
        let handle = self.find(id).await?.ok_or_else(|| not_found("task", id))?;
        let (invoker, assignee) = handle.inspect(|now| (now.invoker.clone(), now.assignee.clone()));
        let (resource, owner) = match assignee {
            Some(Assignee { resource, owner, .. }) => (resource, owner),
            None => (handle.inspect(|now| now.resource.clone()), String::new()),
        };
        // Only the invoker knows the id of a task that no agent has got for a capability.
        let is_own = is_starter(caller, &invoker, &resource)
            || (resource.is_empty() && invoker == **caller.user());
        if !is_own {
            self.env.authorize(caller, action, &resource, &owner)?;
        }
        Ok(handle)
    }

    /// Cancels a task without a permission check.
    pub(super) async fn cancel(&self, id: &str) -> Result<()> {
        let ending = Ending::Stopped(TaskState::Canceled, "the task was canceled".to_owned());
        self.end(id, ending).await
    }

    async fn end(&self, id: &str, ending: Ending) -> Result<()> {
        let end = lock(&self.active).get(id).map(|task| task.end.clone());
        let (done, confirmed) = oneshot::channel();
        end.ok_or_else(|| has_ended(id))?.send((ending, done)).await.map_err(|_| has_ended(id))?;
        confirmed.await.map_err(|_| has_ended(id))?
    }

    /// Takes a partial result or the answer from the agent. An answer is durable when this returns.
    pub(super) async fn reply(
        &self,
        caller: &Caller,
        id: &str,
        token: &str,
        mut reply: AgentReply,
    ) -> Result<()> {
        let Some(active) = lock(&self.active).get(id).cloned() else {
            let is_known = self.env.store.contains(&key(id));
            return Err(if is_known { has_ended(id) } else { not_found("task", id) });
        };
        let has_token = bool::from(active.token.as_bytes().ct_eq(token.as_bytes()));
        let assignee = active.progress.borrow().assignee.clone();
        let Some(assignee) = assignee.filter(|agent| has_token && agent.owner == **caller.user())
        else {
            return Err(self.env.deny(caller, format!("answer task {id}")));
        };
        check_length("model", reply.model.as_deref().unwrap_or_default(), LABEL_BYTES_MAX)?;
        reply.error = reply.error.filter(|text| !text.is_empty());
        match (&reply.partial, &reply.output, &mut reply.error) {
            (Some(partial), None, None) => {
                check_depth("partial", partial)?;
                self.add_partial(&active, partial.to_string())?;
                self.registry.count_reply(&assignee.resource, None);
                return Ok(());
            }
            (None, Some(output), None) => {
                check_depth("output", output)?;
                check_length("output", &output.to_string(), VALUE_BYTES_MAX)?;
            }
            (None, None, Some(text)) => text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX)),
            _ => return Err(invalid("a reply must have exactly one of partial, output and error")),
        }
        // The task must stop counting against its user's limit as soon as it ends.
        drop(active);
        self.end(id, Ending::Answered(reply)).await
    }

    fn add_partial(&self, active: &ActiveTask, partial: String) -> Result<()> {
        check_length("partial", &partial, PARTIAL_BYTES_MAX)?;
        let mut charge = lock(&active.charge);
        charge.try_add(partial.len() + PARTIAL_OVERHEAD)?;
        active.progress.send_modify(|now| {
            now.partials.push(partial);
            while let Some(bytes) = now.partials.pop_excess() {
                charge.release(bytes + PARTIAL_OVERHEAD);
                self.env.options.metrics.partials_dropped.increment();
            }
        });
        Ok(())
    }
}

/// The state of the async task that executes one task.
struct Execution {
    tasks: Arc<Tasks>,
    stored: StoredTask,
    caller: Caller,
    ticket: Ticket,
    active: Arc<ActiveTask>,
    requests: mpsc::Receiver<EndRequest>,
    is_resumed: bool,
}

impl Execution {
    async fn run(mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        loop {
            let (ending, done) = tokio::select! {
                biased;
                Some((ending, done)) = self.requests.recv() => (ending, Some(done)),
                () = tokio::time::sleep(until(self.stored.deadline_ms)) => {
                    let reason = format!("{} did not answer in time", self.stored.target);
                    (Ending::Stopped(TaskState::TimedOut, reason), None)
                }
                assignee = self.ticket.assigned(), if self.stored.message.is_some() => {
                    let Err(error) = self.deliver(assignee).await else { continue };
                    let reason = format!("cannot invoke {}: {error}", self.stored.target);
                    (Ending::Stopped(TaskState::Failed, reason), None)
                }
            };
            let result = self.finish(ending).await;
            let has_finished = result.is_ok();
            match (done, result) {
                // The requester can have stopped waiting.
                (Some(done), result) => drop(done.send(result)),
                (None, Ok(())) => {}
                (None, Err(error)) => {
                    tracing::warn!(task = self.stored.id(), "cannot end the task yet: {error}");
                    backoff.wait().await;
                }
            }
            if has_finished {
                return;
            }
        }
    }

    async fn save(&self) -> Result<()> {
        self.tasks.env.store.put(&key(self.stored.id()), &self.stored).await
    }

    /// Puts the task into the agent's mailbox.
    async fn deliver(&mut self, assignee: Option<Assignee>) -> Result<()> {
        let gone = || Error::new(ErrorKind::NotFound, "it was deregistered or is not permitted");
        let (env, assignee) = (self.tasks.env.clone(), assignee.ok_or_else(gone)?);
        // The permissions can have changed while the task was queued.
        if !env.context.refresh(&self.caller).is_some_and(|caller| assignee.accepts(&caller)) {
            return Err(env.deny(&self.caller, format!("publish agent {}", assignee.resource)));
        }
        self.tasks.registry.check_mailbox_owner(&assignee.mailbox, &assignee.owner)?;
        if self.stored.progress.assignee.is_none() {
            self.stored.progress.assign(assignee.clone());
            self.active.progress.send_modify(|now| now.assign(assignee.clone()));
            self.save().await?;
        }
        if !self.is_resumed || self.message_id(&assignee.mailbox).await?.is_none() {
            let message = NewMessage {
                payload: self.stored.message.clone().unwrap_or_default().into(),
                key: Some(key(self.stored.id())),
                ttl: Some(until(self.stored.deadline_ms) + Duration::from_millis(1)),
                ..NewMessage::default()
            };
            env.mailboxes.send(env.mailboxes.system(), &assignee.mailbox, message).await?;
        }
        let sent = self.stored.message.take();
        lock(&self.active.charge).release(sent.map_or(0, |message| message.len()));
        // Without this write, a restart finds the message in the mailbox instead.
        if let Err(error) = self.save().await {
            tracing::warn!(task = self.stored.id(), "cannot record the delivery: {error}");
        }
        Ok(())
    }

    /// Finds the task's message by its key. An id could refer to a mailbox that was created again.
    async fn message_id(&self, mailbox: &str) -> Result<Option<u64>> {
        let mailboxes = &self.tasks.env.mailboxes;
        // Another sender can use the same key.
        let sender = Some(mailboxes.system().user().as_ref().to_owned());
        let query = Query { key: Some(key(self.stored.id())), sender, ..Query::default() };
        Ok(mailboxes.query(mailboxes.system(), mailbox, query).await?.first().map(|found| found.id))
    }

    async fn remove_message(&self, mailbox: &str) -> Result<()> {
        let Some(id) = self.message_id(mailbox).await? else { return Ok(()) };
        let mailboxes = &self.tasks.env.mailboxes;
        mailboxes.delete_message(mailboxes.system(), mailbox, id).await
    }

    /// Stores the result. The message is removed first, so that no crash lets the agent receive a
    /// finished task again.
    async fn finish(&self, ending: Ending) -> Result<()> {
        let Tasks { env, registry, active } = &*self.tasks;
        if let Some(assignee) = &self.stored.progress.assignee
            && let Err(error) = self.remove_message(&assignee.mailbox).await
            && error.kind != ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut progress = self.active.progress.borrow().clone();
        let (task, now) = (&mut progress.task, now_ms());
        task.latency_ms = Some(now.unsigned_abs().saturating_sub(task.created_ms));
        let is_answer = matches!(ending, Ending::Answered(_));
        match ending {
            Ending::Answered(AgentReply { output, error, model, tokens, .. }) => {
                task.state = if error.is_some() { TaskState::Failed } else { TaskState::Completed };
                (task.output, task.error, task.model, task.tokens) = (output, error, model, tokens);
            }
            Ending::Stopped(state, reason) => (task.state, task.error) = (state, Some(reason)),
        }
        let finished = StoredTask { progress, message: None, ..self.stored.clone() };
        let key = key(finished.id());
        env.store.put(&key, &finished).await?;

        let progress = finished.progress;
        if finished.run.is_none() {
            env.retain_result(&key, &progress.invoker, now);
        }
        if let Some(assignee) = progress.assignee.as_ref().filter(|_| is_answer) {
            registry.count_reply(&assignee.resource, progress.task.latency_ms);
        }
        env.options.metrics.tasks.count(progress.task.state);
        lock(active).remove(self.stored.id());
        self.active.progress.send_modify(|now| now.task = progress.task);
        Ok(())
    }
}

/// Returns the key of a task in the store, which is also the key of its message.
pub(super) fn key(id: &str) -> String {
    format!("{KEY_PREFIX}{id}")
}

fn has_ended(id: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("task {id} has already ended"))
}
