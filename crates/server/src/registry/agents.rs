//! Converts `[agents]` to the options of the agent services, and selects the embedding model.

use std::sync::Arc;
use std::time::Duration;

use agent_search::{Embedder, HttpClient, OpenAiEmbedder};
use mq9::agents::AgentOptions;
#[cfg(feature = "aws-lc")]
use rustls::crypto::aws_lc_rs::default_provider;
#[cfg(not(feature = "aws-lc"))]
use rustls::crypto::ring::default_provider;

use crate::config::{Config, Secret};

/// Returns the options, or the reason why the section is invalid.
pub(super) fn options(config: &Config) -> Result<AgentOptions, String> {
    let agents = &config.agents;
    if agents.heartbeat_timeout.0 == 0 {
        return Err("agents.heartbeat_timeout must be greater than zero".to_owned());
    }
    if agents.result_retention.0 < 1_000 {
        return Err("agents.result_retention must be at least 1s".to_owned());
    }
    Ok(AgentOptions {
        heartbeat_timeout: Duration::from_millis(agents.heartbeat_timeout.0),
        max_agents: agents.max_agents as usize,
        max_tasks: agents.max_tasks as usize,
        result_retention: Duration::from_millis(agents.result_retention.0),
        embedder: embedder(config)?,
        metrics: Arc::default(),
    })
}

fn embedder(config: &Config) -> Result<Option<Arc<dyn Embedder>>, String> {
    let agents = &config.agents;
    let dependent_keys = [
        ("embeddings_url", "openai", !agents.embeddings_url.is_empty()),
        ("embeddings_api_key", "openai", agents.embeddings_api_key != Secret::default()),
        ("embeddings_directory", "local", !agents.embeddings_directory.is_empty()),
    ];
    for (key, source, is_set) in dependent_keys {
        if is_set && agents.embeddings != source {
            return Err(format!("agents.{key} needs agents.embeddings = {source:?}"));
        }
    }
    match agents.embeddings.as_str() {
        "none" => Ok(None),
        "openai" => endpoint(config).map(Some),
        "local" => local(config).map(Some),
        other => Err(format!("agents.embeddings must be none, openai or local, found {other:?}")),
    }
}

fn client() -> HttpClient {
    HttpClient::new(Arc::new(default_provider()))
}

fn endpoint(config: &Config) -> Result<Arc<dyn Embedder>, String> {
    let agents = &config.agents;
    let url = agents.embeddings_url.clone();
    if !url.starts_with("http://") && !url.starts_with("https://") {
        return Err("agents.embeddings_url must be a URL such as https://host/v1/embeddings".into());
    }
    let key = agents.embeddings_api_key.read();
    let key = key.map_err(|error| format!("agents.embeddings_api_key: {error}"))?;
    let key = key.map(|key| String::from_utf8_lossy(&key).into_owned());
    Ok(Arc::new(OpenAiEmbedder::new(client(), url, agents.embeddings_model.clone(), key)))
}

#[cfg(feature = "local-embeddings")]
fn local(config: &Config) -> Result<Arc<dyn Embedder>, String> {
    use agent_search::{LocalEmbedder, ModelSource};

    let source = match config.agents.embeddings_directory.as_str() {
        "" => ModelSource::Hub {
            model: config.agents.embeddings_model.clone(),
            cache: config.data_dir.join("models"),
            client: client(),
        },
        path if std::path::Path::new(path).is_dir() => ModelSource::Directory(path.into()),
        path => return Err(format!("agents.embeddings_directory: {path} is not a directory")),
    };
    Ok(Arc::new(LocalEmbedder::new(source)))
}

#[cfg(not(feature = "local-embeddings"))]
fn local(_: &Config) -> Result<Arc<dyn Embedder>, String> {
    Err("agents.embeddings = \"local\" needs a build with the Cargo feature local-embeddings; \
         this build can use \"openai\""
        .to_owned())
}
