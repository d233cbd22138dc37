//! The registry of agents and tools, discovery, invocation and pipeline runs (ADR 59, ADR 60).
//!
//! ```text
//! options, usage, expiry        settings, the limits of each user, and the retention of results
//! store, environment            durable state and permission checks
//! registration, registry        agents and tools, their liveness and capacity
//! discovery                     search by capability, text and meaning
//! progress, tasks               invocations through mailboxes
//! pipelines, runs               sequences of invocations
//! recovery                      the state after a restart
//! subjects                      the NATS API
//! ```

mod discovery;
mod environment;
mod expiry;
mod options;
mod pipelines;
mod progress;
mod recovery;
mod registration;
mod registry;
mod runs;
mod store;
pub(crate) mod subjects;
mod tasks;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use admin_api::{
    Agent, AgentMatches, AgentPipeline, AgentQuery, AgentTask, NewPipelineRun, PipelineRun, Tool,
};
use security::Action;
use serde_json::Value;
use service::{Backoff, Caller, ServiceContext};

use self::discovery::Discovery;
use self::environment::{Environment, closed, random_id};
pub use self::options::{AgentMetrics, AgentOptions, AgentStats, Counter, Outcomes};
use self::pipelines::Pipelines;
pub use self::progress::{TaskEvent, TaskHandle};
use self::recovery::{FinishedTask, Recovered};
use self::registration::Registration;
use self::registry::Registry;
pub use self::registry::Target;
use self::runs::Runs;
use self::store::Store;
pub use self::tasks::Invocation;
use self::tasks::Tasks;
use self::usage::Usage;
use crate::error::Result;
use crate::mailbox::Mailboxes;

/// The agents, tools and pipelines of one tenant. It is cheap to clone, and its methods are cancel
/// safe. A method that changes something returns once the change is durable.
#[derive(Clone, Debug)]
pub struct Agents {
    env: Arc<Environment>,
    registry: Arc<Registry>,
    discovery: Arc<Discovery>,
    tasks: Arc<Tasks>,
    pipelines: Arc<Pipelines>,
    runs: Arc<Runs>,
}

impl Agents {
    /// Loads the state of a tenant, and continues its unfinished tasks and runs.
    pub(crate) async fn open(
        context: ServiceContext,
        mailboxes: Mailboxes,
        options: AgentOptions,
    ) -> Result<Self> {
        let system = mailboxes.system();
        let client = context.connect_privileged(&system.tenant, "mq9").ok_or_else(closed)?;
        let store = Store::new(client, mailboxes.clone());
        let recovered = Recovered::load(&store).await?;
        let usage = Usage::new(system.memory.clone());
        let env = Arc::new(Environment { context, mailboxes, options, store, usage });
        let registry = Arc::new(Registry::new(env.clone()));
        let tasks = Arc::new(Tasks::new(env.clone(), registry.clone()));
        let agents = Self {
            discovery: Arc::new(Discovery::new(env.clone(), registry.clone())),
            pipelines: Arc::new(Pipelines::new(env.clone())),
            runs: Arc::new(Runs::new(env.clone(), registry.clone(), tasks.clone())),
            env,
            registry,
            tasks,
        };
        agents.restore(recovered);
        agents.env.spawn(agents.clone().collect_garbage());
        Ok(agents)
    }

    fn restore(&self, recovered: Recovered) {
        let Recovered { registrations, pipelines, runs, unfinished_tasks, finished_tasks } =
            recovered;
        if !registrations.is_empty() {
            registrations.into_values().for_each(|found| self.registry.restore(found));
            self.discovery.index_in_background();
        }
        pipelines.into_values().for_each(|found| self.pipelines.restore(found));
        for (key, FinishedTask { finished_ms, run, invoker }) in finished_tasks {
            // The result of a step is kept for as long as its run.
            let run = run.and_then(|id| runs.get(&runs::key(&id)));
            if let Some(finished_ms) = run.map_or(Some(finished_ms), |run| run.finished_ms()) {
                self.env.retain_result(&key, &invoker, finished_ms);
            }
        }
        self.tasks.resume(unfinished_tasks.into_values().collect());
        runs.into_values().for_each(|found| self.runs.restore(found));
    }

    async fn collect_garbage(self) {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
        loop {
            match self.env.store.collect_garbage().await {
                Ok(keys) => {
                    let ids = keys.iter().filter_map(|key| key.strip_prefix(runs::KEY_PREFIX));
                    ids.for_each(|id| self.runs.forget(id));
                    backoff.reset();
                }
                Err(error) => {
                    tracing::warn!("cannot delete old records of mq9.agents: {error}");
                    backoff.wait().await;
                }
            }
        }
    }

    /// Returns `true` if an agent, a tool, a pipeline or unfinished work belongs to this user name.
    pub(crate) fn is_owner(&self, user: &str) -> bool {
        self.env.usage.contains(user)
    }

    /// Returns the current numbers for the metrics.
    pub fn stats(&self) -> AgentStats {
        let (agents, online) = self.registry.counts();
        let (tasks, runs) = (self.tasks.count() as u64, self.runs.count() as u64);
        AgentStats { agents: agents as u64, online: online as u64, tasks, runs }
    }

    async fn put(&self, caller: &Caller, new: Registration) -> Result<()> {
        let (registry, caller) = (self.registry.clone(), caller.clone());
        self.env.complete(async move { registry.register(&caller, new).await }).await
    }

    async fn remove(&self, caller: &Caller, target: Target) -> Result<()> {
        let (registry, caller) = (self.registry.clone(), caller.clone());
        self.env.complete(async move { registry.deregister(&caller, &target).await }).await
    }

    /// Registers or updates an agent from an A2A agent card or the simple form.
    ///
    /// # Errors
    ///
    /// Fails if the document is invalid, if the caller lacks a permission, or at a limit.
    pub async fn register(&self, caller: &Caller, document: Value) -> Result<Agent> {
        let new = Registration::agent(&document)?;
        let name = new.name.clone();
        self.put(caller, new).await?;
        self.discovery.index_in_background();
        self.registry.agent(&name)
    }

    /// Removes an agent. Its mailbox stays, and it can still answer the tasks that it has.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist or the caller cannot delete it.
    pub async fn deregister(&self, caller: &Caller, name: &str) -> Result<()> {
        self.remove(caller, Target::Agent(name.to_owned())).await
    }

    /// Marks an agent as online.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist or the caller cannot alter it.
    pub async fn heartbeat(
        &self,
        caller: &Caller,
        name: &str,
        report: Option<String>,
    ) -> Result<()> {
        self.registry.heartbeat(caller, name, report)
    }

    /// Returns an agent.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist or the caller cannot describe it.
    pub async fn agent(&self, caller: &Caller, name: &str) -> Result<Agent> {
        self.registry.find(caller, Action::Describe, &Target::Agent(name.to_owned()))?;
        self.registry.agent(name)
    }

    /// Returns the A2A card of an agent, or one that is built from its simple form.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist or the caller cannot describe it.
    pub async fn agent_card(&self, caller: &Caller, name: &str) -> Result<Value> {
        Ok(self.registry.find(caller, Action::Describe, &Target::Agent(name.to_owned()))?.card())
    }

    /// Returns the agents that the caller can describe, whose names come after `after`, in order.
    pub fn list<'a>(
        &'a self,
        caller: &Caller,
        after: &'a str,
        matches: impl Fn(&str) -> bool + 'a,
    ) -> impl Iterator<Item = Agent> + 'a {
        let names = self.registry.visible_agents(caller, &AgentQuery::default()).into_iter();
        let names = names.filter(move |name| name.as_str() > after && matches(name));
        names.filter_map(|name| self.registry.agent(&name).ok())
    }

    /// Searches the agents that the caller can describe.
    ///
    /// # Errors
    ///
    /// Fails if the query is too long or its page is invalid.
    pub async fn discover(&self, caller: &Caller, query: AgentQuery) -> Result<AgentMatches> {
        self.discovery.search(caller, query).await
    }

    /// Registers or updates a tool.
    ///
    /// # Errors
    ///
    /// Fails if the definition is invalid, if the caller lacks a permission, or at a limit.
    pub async fn register_tool(&self, caller: &Caller, definition: Value) -> Result<Tool> {
        let new = Registration::tool(&definition)?;
        let target = Target::Tool(new.name.clone());
        self.put(caller, new).await?;
        Ok(registry::tool_view(&*self.registry.registration(&target)?))
    }

    /// Removes a tool.
    ///
    /// # Errors
    ///
    /// Fails if the tool does not exist or the caller cannot delete it.
    pub async fn deregister_tool(&self, caller: &Caller, name: &str) -> Result<()> {
        self.remove(caller, Target::Tool(name.to_owned())).await
    }

    /// Returns the tools that the caller can describe, ordered by name.
    ///
    /// # Errors
    ///
    /// Fails if the tenant was closed.
    pub fn tools<'a>(
        &'a self,
        caller: &Caller,
        after: &'a str,
        matches: impl Fn(&str) -> bool + 'a,
    ) -> Result<impl Iterator<Item = Tool> + 'a> {
        if self.env.mailboxes.is_closed() {
            return Err(closed());
        }
        let tools = self.registry.tools(caller).into_iter();
        let tools = tools.filter(move |tool| tool.name.as_str() > after && matches(&tool.name));
        Ok(tools.map(|tool| registry::tool_view(&tool)))
    }

    /// Starts a task.
    ///
    /// # Errors
    ///
    /// Fails if the target does not exist, if the caller cannot invoke it, if the input is invalid,
    /// or at a limit.
    pub async fn invoke(&self, caller: &Caller, invocation: Invocation) -> Result<TaskHandle> {
        let (tasks, caller, id) = (self.tasks.clone(), caller.clone(), random_id()?);
        self.env.complete(async move { tasks.submit(&caller, id, invocation, None).await }).await
    }

    /// Follows a task, starting with the partial results that it has kept.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or the caller cannot read it.
    pub async fn watch(&self, caller: &Caller, id: &str) -> Result<TaskHandle> {
        self.tasks.open(caller, Action::Consume, id).await
    }

    /// Returns the state of a task.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or the caller cannot read it.
    pub async fn task(&self, caller: &Caller, id: &str) -> Result<AgentTask> {
        Ok(self.watch(caller, id).await?.snapshot())
    }

    /// Cancels a task and removes it from the agent's mailbox.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or has ended, or if the caller cannot cancel it.
    pub async fn cancel(&self, caller: &Caller, id: &str) -> Result<AgentTask> {
        let handle = self.tasks.open(caller, Action::Alter, id).await?;
        self.tasks.cancel(id).await?;
        Ok(handle.snapshot())
    }

    /// Creates or replaces a pipeline.
    ///
    /// # Errors
    ///
    /// Fails if the definition is invalid, if the caller lacks a permission, or at a limit.
    pub async fn put_pipeline(&self, caller: &Caller, new: AgentPipeline) -> Result<AgentPipeline> {
        let (pipelines, caller) = (self.pipelines.clone(), caller.clone());
        self.env.complete(async move { pipelines.put(&caller, new).await }).await
    }

    /// Deletes a pipeline. Its runs continue.
    ///
    /// # Errors
    ///
    /// Fails if the pipeline does not exist or the caller cannot delete it.
    pub async fn delete_pipeline(&self, caller: &Caller, name: &str) -> Result<()> {
        let (pipelines, caller, name) = (self.pipelines.clone(), caller.clone(), name.to_owned());
        self.env.complete(async move { pipelines.delete(&caller, &name).await }).await
    }

    /// Returns a pipeline.
    ///
    /// # Errors
    ///
    /// Fails if the pipeline does not exist or the caller cannot describe it.
    pub fn pipeline(&self, caller: &Caller, name: &str) -> Result<AgentPipeline> {
        self.pipelines.find(caller, Action::Describe, name)
    }

    /// Returns the pipelines that the caller can describe, ordered by name.
    pub fn pipelines(&self, caller: &Caller) -> Vec<AgentPipeline> {
        self.pipelines.list(caller)
    }

    /// Starts a run, whose steps have the caller's permissions.
    ///
    /// # Errors
    ///
    /// Fails if the pipeline or the target of a step does not exist or cannot be invoked by the
    /// caller, or at a limit.
    pub async fn start_run(
        &self,
        caller: &Caller,
        pipeline: &str,
        new: NewPipelineRun,
    ) -> Result<PipelineRun> {
        let definition = self.pipelines.find(caller, Action::Publish, pipeline)?;
        let (runs, caller) = (self.runs.clone(), caller.clone());
        self.env.complete(async move { runs.start(&caller, definition, new).await }).await
    }

    /// Returns a run, after waiting up to `wait` for its end.
    ///
    /// # Errors
    ///
    /// Fails if the run does not exist or the caller cannot read it.
    pub async fn run(&self, caller: &Caller, id: &str, wait: Duration) -> Result<PipelineRun> {
        self.runs.status(caller, id, wait).await
    }

    /// Cancels a run and its current task.
    ///
    /// # Errors
    ///
    /// Fails if the run does not exist or has ended, or if the caller cannot cancel it.
    pub async fn cancel_run(&self, caller: &Caller, id: &str) -> Result<PipelineRun> {
        self.runs.cancel(caller, id).await
    }

    /// Returns up to `limit` runs that the caller can read and that pass `filter`, newest first,
    /// starting after the id `after`.
    pub fn runs(
        &self,
        caller: &Caller,
        after: &str,
        limit: usize,
        filter: &dyn Fn(&PipelineRun) -> bool,
    ) -> Vec<PipelineRun> {
        self.runs.list(caller, after, limit, filter)
    }
}
