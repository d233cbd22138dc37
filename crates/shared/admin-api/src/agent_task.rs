//! The tasks of agents and tools (ADR 140). The NATS API uses the same JSON forms.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::raw_json::RawJson;

/// The state of a task or a workflow run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// The task waits for a worker, or for an earlier task of its conversation.
    #[default]
    Queued,
    /// A worker has fetched the task.
    Working,
    /// The agent has asked a question, which the caller must answer.
    InputRequired,
    /// The agent has answered with an output.
    Completed,
    /// The agent has answered with an error, or could not be given the task.
    Failed,
    /// A user has canceled it.
    Canceled,
    /// The timeout has passed without an answer.
    TimedOut,
}

impl TaskState {
    /// Returns `true` if the state cannot change any more.
    pub fn is_finished(self) -> bool {
        !matches!(self, Self::Queued | Self::Working | Self::InputRequired)
    }

    /// Returns `true` if the task has ended or waits for its caller.
    pub fn is_settled(self) -> bool {
        !matches!(self, Self::Queued | Self::Working)
    }
}

/// The tokens that a model has used for a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TokenUsage {
    /// The tokens of the prompt.
    pub input: u64,
    /// The generated tokens.
    pub output: u64,
}

/// The author of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TurnRole {
    /// The caller, who answers.
    Caller,
    /// The agent, which asks.
    Agent,
}

/// A question of an agent, or the answer of the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskTurn {
    /// The author.
    pub role: TurnRole,
    /// The instruction that came with an answer, or an empty text.
    pub text: String,
    /// The question or the answer.
    pub content: RawJson,
    /// The id that the author has given the message.
    pub message_id: Option<String>,
    /// Data that the author has attached.
    #[schema(value_type = Option<Value>)]
    pub metadata: Option<RawJson>,
    /// The time in Unix milliseconds.
    pub created_ms: u64,
}

/// A step whose result the handler of a task has saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskStep {
    /// The name. The SDKs append the number of its use, as in `outline#1`.
    pub name: String,
    /// The task that has executed the step. It is an earlier one if a retry has kept the step.
    pub task_id: String,
    /// The time at which the result was saved, in Unix milliseconds.
    pub saved_ms: u64,
}

/// The saved result of a step of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskStepResult {
    /// The result.
    pub result: RawJson,
    /// Data that the handler has attached. The SDKs describe the types of the result in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub metadata: Option<RawJson>,
}

/// One invocation of an agent or a tool. Only the detailed form has `task`, `input`, `metadata`,
/// `history` and `steps`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AgentTask {
    /// The id.
    pub task_id: String,
    /// The receiver that the caller has named, such as `agent writer` or `capability translate`.
    pub target: String,
    /// The agent or tool. It is unknown while a task for a capability is queued.
    pub agent: Option<String>,
    /// The user who has started the task; empty for an anonymous client.
    pub caller: String,
    /// The conversation that the caller has named.
    pub context_id: Option<String>,
    /// The workflow run of which the task is a step.
    pub run_id: Option<String>,
    /// The earlier task that this one repeats.
    pub retry_of: Option<String>,
    /// The id that the caller has given the invocation.
    pub message_id: Option<String>,
    /// The W3C trace context of the invocation.
    pub traceparent: Option<String>,
    /// The state.
    pub state: TaskState,
    /// The question that waits for an answer.
    #[schema(value_type = Option<Value>)]
    pub question: Option<RawJson>,
    /// The number of questions that the caller has answered.
    pub turn: u32,
    /// The number of workers that have disconnected or have let their lease end in this turn.
    #[serde(default)]
    pub lost_deliveries: u32,
    /// The number of steps whose results the handler has saved.
    #[serde(default)]
    pub saved_steps: usize,
    /// The number of times that the handler has repeated a step after an error.
    #[serde(default)]
    pub step_retries: u32,
    /// The name of the last repeated step, and its error.
    pub last_step_error: Option<String>,
    /// The result of a completed task.
    #[schema(value_type = Option<Value>)]
    pub output: Option<RawJson>,
    /// Data that the agent has attached to its output or error.
    #[schema(value_type = Option<Value>)]
    pub result_metadata: Option<RawJson>,
    /// The reason why the task has not completed.
    #[serde(rename = "reason")]
    pub error: Option<String>,
    /// The model that the agent has used.
    pub model: Option<String>,
    /// The tokens that the agent has reported, in all turns.
    pub tokens: Option<TokenUsage>,
    /// The time from the invocation to the end, in milliseconds.
    pub latency_ms: Option<u64>,
    /// The time of the invocation in Unix milliseconds.
    pub created_ms: u64,
    /// The time at which a worker has first fetched the task, in Unix milliseconds.
    pub started_ms: Option<u64>,
    /// The time of the last change of the state or the agent, in Unix milliseconds.
    pub updated_ms: u64,
    /// The instruction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    /// The input, or the arguments of a tool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<RawJson>,
    /// Data that the caller has attached to the invocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub metadata: Option<RawJson>,
    /// The questions and answers, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<TaskTurn>,
    /// The saved steps, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<TaskStep>,
}

/// An invocation. Exactly one of `agent`, `capability` and `tool` must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewAgentTask {
    /// The name of an agent.
    pub agent: Option<String>,
    /// A capability, for which the server chooses an agent.
    pub capability: Option<String>,
    /// The name of a tool.
    pub tool: Option<String>,
    /// The instruction for the agent.
    pub task: String,
    /// The input, or the arguments of a tool.
    pub input: RawJson,
    /// The time limit in milliseconds, including the time in the mailbox. Without it, only the time
    /// without progress counts, up to the registered timeout of the agent or tool, or else 60,000.
    pub timeout_ms: Option<u64>,
    /// `true` if `timeout_ms` counts only the time without progress.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub extend_on_progress: bool,
    /// The time for which a question waits for its answer, in milliseconds (default 24 hours).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_timeout_ms: Option<u64>,
    /// A conversation id. The tasks with the same id and receiver run one at a time, in order.
    pub context_id: Option<String>,
    /// An invocation with the same user, receiver and key returns the first task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency_key: Option<String>,
    /// An id for this message, which is passed to the agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_id: Option<String>,
    /// Data that is passed to the agent next to the input.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub metadata: Option<RawJson>,
    /// The W3C trace context, which is passed to the agent if it is valid.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

/// The answer to the question of an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TaskAnswer {
    /// An instruction that accompanies the answer.
    pub text: String,
    /// The answer.
    pub input: RawJson,
    /// An id for this message. An answer whose id the task already has is ignored.
    pub message_id: Option<String>,
    /// Data that is passed to the agent next to the answer.
    #[schema(value_type = Option<Value>)]
    pub metadata: Option<RawJson>,
    /// The `turn` that the task had at the question. With it, a later question is never answered.
    pub turn: Option<u32>,
}

/// Selects tasks. A task must meet all conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct TaskQuery {
    /// The state.
    pub state: Option<TaskState>,
    /// A second state that is accepted in place of `state`.
    pub or_state: Option<TaskState>,
    /// The name of the agent, or `tool.NAME`.
    pub agent: Option<String>,
    /// The conversation.
    pub context_id: Option<String>,
    /// The workflow run.
    pub run_id: Option<String>,
    /// Return only tasks that have changed at or after this Unix time in milliseconds.
    pub updated_after_ms: Option<u64>,
    /// `true` to order by the last change instead of the invocation. The newest task comes first.
    pub by_update: Option<bool>,
    /// `true` to include the input, the history, the question and the output.
    pub details: Option<bool>,
    /// Maximum number of tasks (default 20, at most 100).
    pub limit: Option<u32>,
    /// The `next` value of the previous page.
    pub after: Option<String>,
}

/// A page of tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskPage {
    /// The tasks, newest first.
    pub tasks: Vec<AgentTask>,
    /// The number of matches on all pages.
    pub total: u64,
    /// The `after` value for the next page. The last page has none.
    pub next: Option<String>,
}
