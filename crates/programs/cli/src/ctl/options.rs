//! Global options: the server, the credentials and the output format.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::context_store::{Context, ContextStore};
use super::error::{CliError, CliResult};
use super::http::{Client, Credentials, Server};
use super::output::printer::OutputFormat;
use super::secret::Secret;
use super::units::time;

/// The server URL if no option or context gives one.
const DEFAULT_URL: &str = "http://127.0.0.1:8088";
/// The timeout of a request without `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Options that every command accepts.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Options {
    /// Use this saved context [default: the current context, or the local server].
    #[arg(long, global = true, env = "ROBUST_CONTEXT", value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Server URL, such as https://broker:8088. Overrides the context.
    #[arg(long, global = true, env = "ROBUST_URL", value_name = "URL")]
    pub(crate) url: Option<String>,
    /// Trust only the CA certificates in this PEM file.
    #[arg(long, global = true, env = "ROBUST_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Operate on this tenant instead of your own.
    #[arg(long = "in", global = true, env = "ROBUST_TENANT", value_name = "TENANT")]
    pub(crate) tenant_in: Option<String>,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value = "table", value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
    /// Repeat the command every 2 s, or at a given interval: --watch=500ms.
    #[arg(
        short, long, global = true, value_name = "TIME", value_parser = time,
        num_args = 0..=1, require_equals = true, default_missing_value = "2s"
    )]
    pub(crate) watch: Option<Duration>,
    /// Request timeout [default: 10s, or 10m for a change of the cluster].
    #[arg(long, global = true, value_name = "TIME", value_parser = time)]
    pub(crate) timeout: Option<Duration>,
    /// Do not ask for confirmation.
    #[arg(short, long, global = true)]
    pub(crate) yes: bool,
}

impl Options {
    /// Returns `true` if errors are printed as JSON.
    pub(crate) fn prints_json(&self) -> bool {
        matches!(self.output, OutputFormat::Json)
    }

    /// Creates a client from the options, the environment and the selected context.
    ///
    /// A saved token is sent only to the server that issued it: with `--url`, only a context with
    /// the same URL is used.
    pub(crate) fn client(&self) -> CliResult<Client> {
        let contexts = ContextStore::load();
        let contexts = if self.url.is_some() { contexts.unwrap_or_default() } else { contexts? };
        let context = match &self.url {
            Some(url) => contexts.by_name.values().find(|known| known.url == *url),
            None => contexts.select(self.context.as_deref())?,
        };
        let credentials = from_environment()?
            .or_else(|| context?.token.clone().map(|token| Credentials::Token { token }));
        self.client_of(context, credentials)
    }

    /// Creates a client with these credentials for `--url`, or else for the server of `context`.
    pub(crate) fn client_of(
        &self,
        context: Option<&Context>,
        credentials: Option<Credentials>,
    ) -> CliResult<Client> {
        let known = context.map(|context| context.url.as_str());
        let server = Server {
            url: self.url.as_deref().or(known).unwrap_or(DEFAULT_URL).to_owned(),
            ca: self.ca.clone().or_else(|| context?.ca.clone()),
            timeout: self.timeout.unwrap_or(DEFAULT_TIMEOUT),
            tenant: self.tenant_in.clone(),
            read_only: self.watch.is_some(),
        };
        Client::new(server, credentials)
    }
}

/// Reads `ROBUST_TOKEN`, or else `ROBUST_USER` and `ROBUST_PASSWORD`.
fn from_environment() -> CliResult<Option<Credentials>> {
    if let Some(token) = Secret::from_environment("ROBUST_TOKEN") {
        return Ok(Some(Credentials::Token { token }));
    }
    let user = std::env::var("ROBUST_USER").ok().filter(|user| !user.is_empty());
    match (user, Secret::from_environment("ROBUST_PASSWORD")) {
        (Some(user), Some(password)) => Ok(Some(Credentials::Password { user, password })),
        (Some(_), None) => Err(CliError::usage("ROBUST_USER is set without ROBUST_PASSWORD")
            .hint("set ROBUST_PASSWORD, or use `robust-ctl login`")),
        (None, _) => Ok(None),
    }
}
