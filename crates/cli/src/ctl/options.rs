//! What goes with every command: whom to ask, as whom, and how to show the answer.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::client::{Client, Credentials, Server};
use super::contexts::{Context, ContextStore};
use super::failure::CliError;
use super::secret::Secret;
use super::units::time;

/// The server that is asked where nobody names one.
const DEFAULT_URL: &str = "http://127.0.0.1:8088";

/// What goes with every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Options of all commands")]
pub(super) struct Options {
    /// Ask the server of this context [default: the current one, else this machine's].
    #[arg(long, global = true, env = "ROBUST_CONTEXT", value_name = "NAME")]
    pub(super) context: Option<String>,
    /// Ask the server at this address instead, such as https://broker:8088.
    #[arg(long, global = true, env = "ROBUST_URL", value_name = "URL")]
    pub(super) url: Option<String>,
    /// Trust the certificates in this PEM file, and no others.
    #[arg(long, global = true, env = "ROBUST_CA", value_name = "FILE")]
    pub(super) ca: Option<PathBuf>,
    /// Look at the data of this tenant instead of your own.
    #[arg(long = "in", global = true, env = "ROBUST_TENANT", value_name = "TENANT")]
    pub(super) tenant_in: Option<String>,
    /// How to show the answer.
    #[arg(short, long, global = true, value_enum, default_value = "table", value_name = "FORM")]
    pub(super) output: OutputFormat,
    /// Ask again and again, every 2 s or as often as said: --watch=500ms.
    #[arg(
        short, long, global = true, value_name = "TIME", value_parser = time,
        num_args = 0..=1, require_equals = true, default_missing_value = "2s"
    )]
    pub(super) watch: Option<Duration>,
    /// Give up when the server has not answered for so long.
    #[arg(long, global = true, value_name = "TIME", value_parser = time, default_value = "10s")]
    pub(super) timeout: Duration,
    /// Do not ask before something is deleted.
    #[arg(short, long, global = true)]
    pub(super) yes: bool,
}

/// How an answer is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Columns for people.
    Table,
    /// More columns.
    Wide,
    /// What the server said.
    Json,
    /// The same as YAML.
    Yaml,
    /// All columns, as numbers and text without units.
    Csv,
    /// Names only, one a line.
    Name,
}

impl Options {
    /// Whether failures are written for programs.
    pub(super) fn prints_json(&self) -> bool {
        matches!(self.output, OutputFormat::Json)
    }

    /// The server and the login that the options, the environment and the context name.
    ///
    /// A token goes to the server that gave it and to no other: of an address that is given only a
    /// context of the same address counts.
    pub(super) fn client(&self) -> Result<Client, CliError> {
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

    /// A client of the server that the options or `context` name, with these credentials.
    pub(super) fn client_of(
        &self,
        context: Option<&Context>,
        credentials: Option<Credentials>,
    ) -> Result<Client, CliError> {
        let known = context.map(|context| context.url.as_str());
        let server = Server {
            url: self.url.as_deref().or(known).unwrap_or(DEFAULT_URL).to_owned(),
            ca: self.ca.clone().or_else(|| context?.ca.clone()),
            timeout: self.timeout,
            tenant: self.tenant_in.clone(),
            read_only: self.watch.is_some(),
        };
        Client::new(server, credentials)
    }
}

/// ROBUST_TOKEN, or ROBUST_USER with ROBUST_PASSWORD.
fn from_environment() -> Result<Option<Credentials>, CliError> {
    if let Some(token) = Secret::from_environment("ROBUST_TOKEN") {
        return Ok(Some(Credentials::Token { token }));
    }
    let user = std::env::var("ROBUST_USER").ok().filter(|user| !user.is_empty());
    match (user, Secret::from_environment("ROBUST_PASSWORD")) {
        (Some(user), Some(password)) => Ok(Some(Credentials::Password { user, password })),
        (Some(_), None) => Err(CliError::usage("ROBUST_USER is set without ROBUST_PASSWORD")
            .hint("`robust-ctl login` asks for the password and keeps a token")),
        (None, _) => Ok(None),
    }
}
