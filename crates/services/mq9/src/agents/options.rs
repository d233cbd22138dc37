//! The settings and counters of the agent services.

use std::sync::Arc;
use std::time::Duration;

use admin_api::TaskState;
use agent_search::Embedder;
use model::counter::Counter;

use super::webhooks::{Notifier, SecretCipher};

/// The settings of the agent services. The limits apply to each tenant.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    /// The time without a heartbeat after which an agent is offline, unless it registers its own.
    pub heartbeat_timeout: Duration,
    /// Maximum number of registered agents.
    pub max_agents: usize,
    /// Maximum number of agents that one user owns.
    pub max_agents_per_user: usize,
    /// Maximum number of tools, and of workflows, of a tenant.
    pub max_tools: usize,
    /// Maximum number of tools, and of workflows, that one user owns.
    pub max_tools_per_user: usize,
    /// Maximum number of unfinished tasks, and of unfinished workflow runs.
    pub max_tasks: usize,
    /// Maximum number of unfinished tasks, and of unfinished workflow runs, that one user has started.
    pub max_tasks_per_user: usize,
    /// Maximum number of MCP and A2A calls that one user has in progress, in all tenants together.
    pub max_calls_per_user: usize,
    /// The time for which finished tasks and runs are kept.
    pub result_retention: Duration,
    /// The model for semantic discovery.
    pub embedder: Option<Arc<dyn Embedder>>,
    /// Sends the notifications of webhooks. `None` disables them.
    pub notifier: Option<Arc<dyn Notifier>>,
    /// Encrypts the settings of webhooks.
    pub cipher: Arc<dyn SecretCipher>,
    /// The counters that all tenants share.
    pub metrics: Arc<AgentMetrics>,
}

/// The numbers of finished tasks or runs by their final state.
#[derive(Debug, Default)]
pub struct Outcomes([Counter; 4]);

impl Outcomes {
    /// Returns the name and the count of each final state.
    pub fn counts(&self) -> [(&'static str, u64); 4] {
        let names = ["completed", "failed", "canceled", "timed_out"];
        std::array::from_fn(|index| (names[index], self.0[index].get()))
    }

    pub(super) fn count(&self, state: TaskState) {
        match state {
            TaskState::Queued | TaskState::Working | TaskState::InputRequired => {}
            TaskState::Completed => self.0[0].add(1),
            TaskState::Failed => self.0[1].add(1),
            TaskState::Canceled => self.0[2].add(1),
            TaskState::TimedOut => self.0[3].add(1),
        }
    }
}

/// The counters of the agent services since the start of the server.
#[derive(Debug, Default)]
pub struct AgentMetrics {
    /// Finished tasks.
    pub tasks: Outcomes,
    /// Finished workflow runs.
    pub runs: Outcomes,
    /// Tasks that have moved from an offline agent to another one.
    pub tasks_moved: Counter,
    /// Deliveries whose worker has disconnected or has let its lease end.
    pub deliveries_lost: Counter,
    /// Invocations whose idempotency key has matched an earlier one.
    pub duplicates: Counter,
    /// Partial results that newer ones have displaced from a task's buffer.
    pub partials_dropped: Counter,
    /// Notifications that a webhook has accepted.
    pub notifications_delivered: Counter,
    /// Notifications that were given up.
    pub notifications_failed: Counter,
    /// Semantic searches that have used full text instead.
    pub search_fallbacks: Counter,
}

/// The current numbers of a tenant.
#[derive(Clone, Copy, Debug, Default)]
pub struct AgentStats {
    /// Registered agents.
    pub agents: u64,
    /// Agents that are online.
    pub online: u64,
    /// Unfinished tasks.
    pub tasks: u64,
    /// Unfinished workflow runs.
    pub runs: u64,
}
