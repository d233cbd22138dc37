//! `robust-ctl setup`, `login` and `logout`. A login saves a token, never the password.

use std::time::Duration;

use super::prelude::*;
use crate::ctl::context_store::{Context, ContextStore, context_not_found};
use crate::ctl::http::Credentials;
use crate::ctl::options::Options;
use crate::ctl::output::printer::Printer;
use crate::ctl::secret::{PasswordSource, Secret};

/// Arguments of `login`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// The user name.
    user: String,
    /// Save the login in this context [default: the current context].
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Lifetime of the token.
    #[arg(long, value_name = "TIME", value_parser = crate::ctl::units::time, default_value = "30d")]
    expires_in: Duration,
    #[command(flatten)]
    password: PasswordSource,
}

/// Arguments of `setup`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SetupArgs {
    /// The name of the administrator.
    #[arg(default_value = "admin")]
    user: String,
    #[command(flatten)]
    password: PasswordSource,
}

/// Arguments of `logout`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LogoutArgs {
    /// The context [default: the current context].
    name: Option<String>,
}

/// The context name to use if none was ever selected.
const DEFAULT: &str = "default";

/// The lifetime of the token that `setup` saves, which is also the default of `login`.
const TOKEN_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

impl SetupArgs {
    /// Creates the first user and logs in as that user.
    pub(crate) fn run(self, options: &Options) -> CliResult {
        let Self { user, password: source } = self;
        let contexts = ContextStore::load()?;
        let name = options.context.as_ref().or(contexts.current.as_ref());
        let client = options.client_of(name.and_then(|name| contexts.by_name.get(name)), None)?;

        let password = source.read_new(&user)?;
        let body = json!({ "user": user, "password": password.expose() });
        client.send(Method::POST, &Resource::new(["setup"]), Some(&body)).map_err(|error| {
            if error.kind != ErrorClass::PermissionDenied {
                return error;
            }
            error.hint(
                "setup works only on the server's machine and while no user exists; \
                 otherwise log in with `robust-ctl login`",
            )
        })?;

        let login = LoginArgs { user, name: None, expires_in: TOKEN_LIFETIME, password: source };
        login.log_in(options, password)
    }
}

impl LoginArgs {
    /// Reads the password and logs in.
    pub(crate) fn run(self, options: &Options) -> CliResult {
        let password = self.password.read_existing(&self.user)?;
        self.log_in(options, password)
    }

    /// Requests a token from the server, and saves it in a context, which becomes the current one.
    fn log_in(self, options: &Options, password: Secret) -> CliResult {
        let mut contexts = ContextStore::load()?;
        let name = self
            .name
            .or_else(|| options.context.clone())
            .or_else(|| contexts.current.clone())
            .unwrap_or_else(|| DEFAULT.to_owned());

        let saved_context = contexts.by_name.get(&name);
        let credentials = Credentials::Password { user: self.user.clone(), password };
        let client = options.client_of(saved_context, Some(credentials))?;
        let body = json!({ "name": "robust-ctl", "expires_in": self.expires_in.as_secs() });
        let response = client.send(Method::POST, &Resource::new(["tokens"]), Some(&body))?;
        let token = response.get("token").and_then(Value::as_str);
        let token = token
            .ok_or_else(|| CliError::local("invalid response", "the token field is missing"))?;

        let context = Context {
            url: client.url().to_owned(),
            user: Some(self.user.clone()),
            token: Some(Secret::new(token.to_owned())),
            token_id: response.get("id").and_then(Value::as_str).map(str::to_owned),
            ca: options.ca.clone().or_else(|| saved_context?.ca.clone()),
        };
        let done = format!("logged in as {} to {}", self.user, context.url);
        contexts.by_name.insert(name.clone(), context);
        contexts.current = Some(name);
        contexts.save()?;
        Printer::new(options.output).done(&done)
    }
}

impl LogoutArgs {
    /// Removes the saved token and revokes it on the server.
    pub(crate) fn run(self, options: &Options) -> CliResult {
        let mut contexts = ContextStore::load()?;
        let name = self.name.or_else(|| options.context.clone()).or(contexts.current.clone());
        let name =
            name.ok_or_else(|| CliError::usage("not logged in: there is no current context"))?;
        let context = contexts.by_name.get_mut(&name).ok_or_else(|| context_not_found(&name))?;

        context.user = None;
        let token = context.token.take();
        let token_id = context.token_id.take();
        let deleted = match (token, token_id) {
            (Some(token), Some(id)) => delete(options, context, token, &id),
            (None, _) | (_, None) => Ok(()),
        };

        // The token is removed locally even if the server has not revoked it.
        contexts.save()?;
        deleted?;
        Printer::new(options.output).done(&format!("logged out of context {name}"))
    }
}

/// Revokes a token on the server that issued it, ignoring `--url`.
fn delete(options: &Options, context: &Context, token: Secret, id: &str) -> CliResult {
    let options = Options { url: None, ..options.clone() };
    let client = options.client_of(Some(context), Some(Credentials::Token { token }))?;
    match client.send(Method::DELETE, &Resource::new(["tokens", id]), None::<&()>) {
        // The token has already expired or been revoked.
        Err(failure) if failure.kind == ErrorClass::PermissionDenied => Ok(()),
        Err(failure) => Err(failure.hint(format!(
            "the token was removed locally but is still valid; revoke it with `robust-ctl \
                 token delete {id}`"
        ))),
        Ok(_) => Ok(()),
    }
}
