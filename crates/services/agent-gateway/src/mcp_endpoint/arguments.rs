//! The arguments of the server's own tools. Their doc comments are the descriptions that a model
//! reads.

use admin_api::{RawJson, RawObject};
use rmcp::schemars::{self, JsonSchema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateMailbox {
    /// The address: letters, digits, '.', '_' and '-'. Omit it for an address that cannot be guessed.
    pub(super) name: Option<String>,
    /// The lifetime in seconds, or 0 for no limit. The default is one day.
    pub(super) ttl: Option<u64>,
    /// The purpose of the mailbox.
    #[serde(default, alias = "desc")]
    pub(super) description: String,
    /// Whether every user can find the mailbox and send to it.
    #[serde(default)]
    pub(super) public: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListMailboxes {
    /// Return only the addresses that start with this text.
    #[serde(default)]
    pub(super) prefix: String,
    /// The `next` value of the previous page.
    pub(super) after: Option<String>,
    /// Whether to list the public mailboxes of all users instead.
    #[serde(default)]
    pub(super) public: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SendMessage {
    /// The address of the mailbox.
    pub(super) mail_address: String,
    /// The text of the message.
    pub(super) payload: String,
    /// critical, urgent, normal (the default) or low. Higher priorities are fetched first.
    pub(super) priority: Option<String>,
    /// A key. The message replaces an older one with the same key.
    pub(super) key: Option<String>,
    /// Tags by which the message can be queried.
    #[serde(default)]
    pub(super) tags: Vec<String>,
    /// The seconds after which the message becomes visible.
    pub(super) delay: Option<u64>,
    /// The seconds after which the message expires.
    pub(super) ttl: Option<u64>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct FetchMessages {
    /// The address of the mailbox.
    pub(super) mail_address: String,
    /// A name under which the server remembers which messages were acknowledged.
    pub(super) group_name: Option<String>,
    /// Start again at `earliest`, `latest`, `time:<Unix seconds>` or `id:<msg_id>`. By default, the
    /// oldest messages that the group has not acknowledged are returned.
    pub(super) reset_to: Option<String>,
    /// Maximum number of messages. The default is 100.
    pub(super) max_messages: Option<u32>,
    /// The milliseconds to wait if the mailbox is empty, at most 60,000. The default is 0.
    #[serde(default)]
    pub(super) max_wait_ms: u64,
    /// The milliseconds for which the other workers of the group do not get the returned messages.
    pub(super) lease_ms: Option<u64>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AckMessage {
    /// The address of the mailbox.
    pub(super) mail_address: String,
    /// The group that has fetched the message.
    pub(super) group_name: String,
    /// The id of the message.
    pub(super) msg_id: u64,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct QueryMailbox {
    /// The address of the mailbox.
    pub(super) mail_address: String,
    /// Return only the message with this key.
    pub(super) key: Option<String>,
    /// Return only the messages that have all these tags.
    #[serde(default)]
    pub(super) tags: Vec<String>,
    /// Return only the messages since this Unix time in seconds.
    pub(super) since: Option<i64>,
    /// Maximum number of messages.
    pub(super) limit: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteMessage {
    /// The address of the mailbox.
    pub(super) mail_address: String,
    /// The id of the message.
    pub(super) msg_id: u64,
}

#[derive(Debug, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RegisterAgent {
    /// The name of the agent.
    pub(super) name: String,
    /// What the agent does. Other agents search this text.
    #[serde(default)]
    pub(super) description: String,
    /// The names of the kinds of tasks that the agent accepts.
    #[serde(default)]
    pub(super) capabilities: Vec<String>,
    /// The address of its mailbox. By default, one is created.
    pub(super) mailbox: Option<String>,
    /// Any further information.
    #[schemars(with = "Option<Map<String, Value>>")]
    pub(super) metadata: Option<RawObject>,
    /// The JSON Schema of the input.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Map<String, Value>>")]
    pub(super) input_schema: Option<RawJson>,
    /// The milliseconds without progress after which a task fails. The default is 60,000.
    pub(super) timeout_ms: Option<u64>,
    /// Maximum number of tasks that the agent gets at a time.
    pub(super) max_concurrency: Option<u32>,
}

#[derive(Debug, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RegisterTool {
    /// The name of the tool: up to 64 letters, digits, '_' and '-'.
    pub(super) name: String,
    /// What the tool does.
    #[serde(default)]
    pub(super) description: String,
    /// The JSON Schema of the arguments, with the type object.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Map<String, Value>>")]
    pub(super) input_schema: Option<RawJson>,
    /// The milliseconds without progress after which a call fails. The default is 60,000.
    pub(super) timeout_ms: Option<u64>,
    /// Maximum number of calls that the tool gets at a time.
    pub(super) max_concurrency: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Unregister {
    /// The registered name.
    pub(super) name: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DiscoverAgents {
    /// Return only the agents with exactly this capability.
    pub(super) capability: Option<String>,
    /// Keywords for a full-text search.
    #[serde(alias = "query")]
    pub(super) text: Option<String>,
    /// A description of the need, for a search by meaning.
    pub(super) semantic: Option<String>,
    /// Return only the agents that are online (true) or offline (false).
    pub(super) online: Option<bool>,
    /// Maximum number of agents.
    pub(super) limit: Option<u32>,
    /// The page, from 1.
    pub(super) page: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct InvokeAgent {
    /// The name of the agent. Give either this or a capability.
    pub(super) agent: Option<String>,
    /// A capability. The task goes to one of the agents that have it.
    pub(super) capability: Option<String>,
    /// The instruction.
    #[serde(default)]
    pub(super) task: String,
    /// The input, as any JSON value.
    #[serde(default)]
    #[schemars(with = "Value")]
    pub(super) input: RawJson,
    /// The milliseconds after which the task fails. By default, only a lack of progress ends it.
    pub(super) timeout_ms: Option<u64>,
    /// A conversation id, which is passed to the agent.
    pub(super) context_id: Option<String>,
    /// A key that makes a retry safe: a second call with the same key returns the same task.
    pub(super) idempotency_key: Option<String>,
    /// The milliseconds to wait for the result, at most 60,000. The default is 30,000.
    pub(super) wait_ms: Option<u64>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CallAgent {
    /// The request: text, unless the agent's description asks for another JSON value.
    #[schemars(with = "Value")]
    pub(super) input: RawJson,
    /// A unique id that you choose, and repeat in all calls of one conversation.
    pub(super) context_id: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AnswerTask {
    /// The id of the task.
    pub(super) task_id: String,
    /// The answer, as any JSON value.
    #[schemars(with = "Value")]
    pub(super) input: RawJson,
    /// The task's `turn` at the question. With it, a repeated call cannot answer a later question.
    pub(super) turn: Option<u32>,
    /// The milliseconds to wait for the result, at most 60,000. The default is 30,000.
    pub(super) wait_ms: Option<u64>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReplyTask {
    /// The value of `reply_to` in the payload of the task's message.
    pub(super) reply_to: String,
    /// The result, as any JSON value. It completes the task.
    #[serde(
        default,
        deserialize_with = "RawJson::present",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Value")]
    pub(super) output: Option<RawJson>,
    /// The reason why the task has failed. It ends the task.
    pub(super) error: Option<String>,
    /// A report of progress, as any JSON value. The task continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Value")]
    pub(super) partial: Option<RawJson>,
    /// A question to the caller, as any JSON value. The task then arrives again, with the answer at
    /// the end of its `history`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Value")]
    pub(super) question: Option<RawJson>,
    /// The name of the model that has produced the output.
    pub(super) model: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct GetTask {
    /// The id of the task.
    pub(super) task_id: String,
    /// The milliseconds to wait for the result, at most 60,000. The default is 0.
    #[serde(default)]
    pub(super) wait_ms: u64,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CancelTask {
    /// The id of the task.
    pub(super) task_id: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListPage {
    /// Return only the names that match this pattern, in which `*` stands for any text.
    #[serde(rename = "match")]
    pub(super) pattern: Option<String>,
    /// The `next` value of the previous page.
    pub(super) after: Option<String>,
}
