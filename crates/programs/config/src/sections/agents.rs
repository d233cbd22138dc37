//! `[agents]`: the registry of AI agents, their tasks, the MCP endpoints and semantic discovery.

use std::path::Path;

use service::AllowedHosts;

use crate::schema::section;
use crate::{Config, ConfigDuration, ConfigError, LoadedConfig, Secret, is_path_prefix};

const LOCAL_UNAVAILABLE: &str = "this build has no local model; run `make local-embeddings` once to \
    add it, or install the archive, the Debian package or the image, or use the URL of an endpoint";

section! {
    /// `[agents]`.
    pub struct AgentsConfig in "agents" at Config.agents {
        /// Maximum number of registered agents per tenant. A tenant can have a tenth as many tools
        /// and workflows, but at least 1,000 of each. One user can own a quarter of these. All
        /// anonymous clients count as one user.
        pub max_agents: u32 = 10_000,
        /// Maximum number of unfinished tasks, and of unfinished workflow runs, per tenant. One
        /// user can have a quarter as many of each, and of MCP and A2A calls in progress.
        pub max_tasks: u32 = 10_000,
        /// Tools of `/mcp`: names, or their starts followed by `*`. An agent is the tool `agent-NAME`.
        /// Only an item that starts with `mq9_` or `robust_` selects the server's own tools.
        pub mcp_tools: Vec<String> = ["*", "mq9_answer_task", "mq9_get_task"].map(String::from).into(),
        /// Further endpoints with their tools. `"support -> agent-triage find_*"` adds `/mcp/support`.
        pub mcp_endpoints: Vec<String> = Vec::new(),
        /// Public URL of `/mcp`, which enables OAuth. Clients log in at `oidc.issuer`, or else at
        /// `jwt.issuer`, and an endpoint accepts the tokens whose audience is its URL.
        pub mcp_url: String = String::new(),
        /// Scopes that MCP clients request from the identity provider.
        pub mcp_scopes: Vec<String> = Vec::new(),
        /// Hosts to which A2A callers can have push notifications sent, in the syntax of
        /// `security.allowed_hosts`. An empty list disables push notifications.
        pub push_hosts: AllowedHosts = AllowedHosts::default(),
        /// Time for which finished tasks and workflow runs can be read. At least 1 second.
        pub result_retention: ConfigDuration = ConfigDuration(86_400_000),
        /// Source of the embeddings for semantic discovery: `none`, the URL of an OpenAI-compatible
        /// endpoint such as `https://api.openai.com/v1/embeddings`, or `local`, which needs the
        /// archive, the Debian package, the image or `make local-embeddings`.
        pub embeddings: String = "none".to_owned(),
        /// Name of the embedding model at the endpoint or on the model hub. For `local`, it can be
        /// the absolute path of a directory with the files of the model.
        pub embeddings_model: String = "sentence-transformers/all-MiniLM-L6-v2".to_owned(),
        /// PEM file with the CA certificates that verify the endpoint or the model hub. An empty
        /// value selects the system's CA certificates.
        pub embeddings_ca_file: String = String::new(),
        /// Bearer token for the endpoint.
        pub embeddings_api_key: Secret = Secret::default(),
    }
}

impl LoadedConfig {
    /// Checks the limits of `[agents]` and `[mq9]`, MCP, and the source of the embeddings.
    pub(crate) fn check_agents(&self) -> Result<(), ConfigError> {
        let Config { agents, mq9, .. } = &self.config;
        let positive = [
            ("agents.max_agents", agents.max_agents),
            ("agents.max_tasks", agents.max_tasks),
            ("mq9.max_messages_per_mailbox", mq9.max_messages_per_mailbox),
            ("mq9.max_groups_per_mailbox", mq9.max_groups_per_mailbox),
        ];
        if let Some((path, _)) = positive.into_iter().find(|(_, value)| *value == 0) {
            return Err(self.invalid(path, "expected a value greater than zero"));
        }
        if agents.result_retention.0 < 1_000 {
            return Err(self.invalid("agents.result_retention", "expected at least 1s"));
        }

        if agents.mcp_endpoints.iter().any(|item| parse_endpoint(item).is_none()) {
            return Err(self.invalid("agents.mcp_endpoints", "expected NAME -> TOOL TOOL ..."));
        }
        let has_oauth_urls = agents.mcp_url.strip_suffix("/mcp").is_some_and(is_url)
            && is_url(self.config.mcp_issuer());
        if !agents.mcp_url.is_empty() && !has_oauth_urls {
            let message =
                "expected a URL that ends with /mcp, and one in oidc.issuer or jwt.issuer";
            return Err(self.invalid("agents.mcp_url", message));
        }

        agents.check_embeddings().map_err(|(path, message)| self.invalid(path, &message))
    }
}

fn is_url(text: &str) -> bool {
    matches!(text.split_once("://"), Some(("http" | "https", _)))
}

/// Splits an item of `agents.mcp_endpoints` into the path of the endpoint and its tools.
fn parse_endpoint(item: &str) -> Option<(String, &str)> {
    let (name, tools) = item.split_once("->")?;
    let path = format!("/mcp/{}", name.trim());
    (is_path_prefix(&path) && !item.contains(['/', ','])).then_some((path, tools))
}

impl Config {
    /// Returns the identity provider at which MCP clients log in.
    pub fn mcp_issuer(&self) -> &str {
        let oidc = &self.auth.oidc.issuer;
        let jwt = &self.auth.jwt.issuer;
        if oidc.is_empty() { jwt } else { oidc }
    }
}

impl AgentsConfig {
    /// Returns the patterns of the tools at a path, or `None` if it is not an MCP endpoint.
    pub fn tools_at(&self, path: &str) -> Option<Vec<String>> {
        let mut endpoints = self.mcp_endpoints.iter().filter_map(|item| parse_endpoint(item));
        match endpoints.find(|(own, _)| own == path) {
            Some((_, tools)) => Some(tools.split_whitespace().map(str::to_owned).collect()),
            None => (path == "/mcp").then(|| self.mcp_tools.clone()),
        }
    }

    /// Returns the URL of the MCP endpoint at a path (RFC 8707), if it exists and OAuth is enabled.
    pub fn resource_at(&self, path: &str) -> Option<String> {
        let base = self.mcp_url.strip_suffix("/mcp")?;
        self.tools_at(path).map(|_| format!("{base}{path}"))
    }

    /// Returns the URL of the endpoint that computes the embeddings, if there is one.
    pub fn embeddings_endpoint(&self) -> Option<&str> {
        is_url(&self.embeddings).then_some(self.embeddings.as_str())
    }

    /// Returns the directory of the local model, or `None` if the model is downloaded.
    pub fn model_directory(&self) -> Option<&Path> {
        Some(Path::new(&self.embeddings_model)).filter(|path| path.is_absolute())
    }

    /// Returns the invalid key of the embedding settings and the reason.
    fn check_embeddings(&self) -> Result<(), (&'static str, String)> {
        match self.embeddings.as_str() {
            url if is_url(url) => return Ok(()),
            "local" if !cfg!(feature = "local-embeddings") => {
                return Err(("agents.embeddings", LOCAL_UNAVAILABLE.into()));
            }
            "local" if self.model_directory().is_some_and(|path| !path.is_dir()) => {
                let message = format!("{} is not a directory", self.embeddings_model);
                return Err(("agents.embeddings_model", message));
            }
            "none" | "local" => {}
            other => {
                let message = format!(
                    "expected none, local or a URL such as https://host/v1/embeddings, found {other:?}"
                );
                return Err(("agents.embeddings", message));
            }
        }

        if self.embeddings_api_key != Secret::default() {
            let message = "needs the URL of an endpoint in agents.embeddings";
            return Err(("agents.embeddings_api_key", message.into()));
        }
        Ok(())
    }
}
