//! `[agents]`: the registry of AI agents, their tasks and semantic discovery.

use crate::config::schema::{Key, key};
use crate::config::{Config, ConfigDuration, Secret};

/// `[agents]`.
#[derive(Clone, Debug)]
pub struct AgentsConfig {
    /// The time without a heartbeat after which an agent is offline.
    pub heartbeat_timeout: ConfigDuration,
    /// Maximum number of agents per tenant.
    pub max_agents: u32,
    /// Maximum number of unfinished tasks, and of unfinished runs, per tenant.
    pub max_tasks: u32,
    /// The time for which finished tasks and runs are kept.
    pub result_retention: ConfigDuration,
    /// The source of embeddings: `none`, `openai` or `local`.
    pub embeddings: String,
    /// The name of the embedding model.
    pub embeddings_model: String,
    /// The URL of the OpenAI-compatible endpoint.
    pub embeddings_url: String,
    /// The bearer token for the endpoint.
    pub embeddings_api_key: Secret,
    /// The directory of the local model; empty selects the model hub.
    pub embeddings_directory: String,
}

impl Default for AgentsConfig {
    fn default() -> Self {
        Self {
            heartbeat_timeout: ConfigDuration(90_000),
            max_agents: 10_000,
            max_tasks: 10_000,
            result_retention: ConfigDuration(86_400_000),
            embeddings: "none".to_owned(),
            embeddings_model: "sentence-transformers/all-MiniLM-L6-v2".to_owned(),
            embeddings_url: String::new(),
            embeddings_api_key: Secret::default(),
            embeddings_directory: String::new(),
        }
    }
}

/// The keys of `[agents]`.
pub(in crate::config) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        ConfigDuration,
        "agents",
        "heartbeat_timeout",
        agents.heartbeat_timeout,
        "Time without a heartbeat after which an agent is offline, unless it registers its own."
    ),
    key!(
        Config,
        u32,
        "agents",
        "max_agents",
        agents.max_agents,
        "Maximum number of registered agents per tenant."
    ),
    key!(
        Config,
        u32,
        "agents",
        "max_tasks",
        agents.max_tasks,
        "Maximum number of unfinished tasks, and of unfinished pipeline runs, per tenant."
    ),
    key!(
        Config,
        ConfigDuration,
        "agents",
        "result_retention",
        agents.result_retention,
        "Time for which finished tasks and pipeline runs can be read. At least 1 second."
    ),
    key!(
        Config,
        String,
        "agents",
        "embeddings",
        agents.embeddings,
        "Source of the embeddings for semantic discovery: `none`, `openai` for an \
         OpenAI-compatible endpoint, or `local`, which needs the Cargo feature `local-embeddings`."
    ),
    key!(
        Config,
        String,
        "agents",
        "embeddings_model",
        agents.embeddings_model,
        "Name of the embedding model at the endpoint or on the model hub."
    ),
    key!(
        Config,
        String,
        "agents",
        "embeddings_url",
        agents.embeddings_url,
        "URL for `openai`, such as `https://api.openai.com/v1/embeddings`."
    ),
    key!(
        Config,
        Secret,
        "agents",
        "embeddings_api_key",
        agents.embeddings_api_key,
        "Bearer token for `openai`."
    ),
    key!(
        Config,
        String,
        "agents",
        "embeddings_directory",
        agents.embeddings_directory,
        "Directory with the files of the model for `local`. If it is empty, the model is \
         downloaded to the data directory."
    ),
];
