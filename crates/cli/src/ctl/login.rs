//! `robust-ctl login` and `logout`: a token that is kept instead of a password.

use clap::Args;
use serde_json::{Value, json};
use ureq::http::Method;

use super::client::{Credentials, Resource};
use super::contexts::{Context, ContextStore, context_not_found};
use super::failure::{CliError, ErrorClass};
use super::options::Options;
use super::printer::Printer;
use super::secret::{PasswordSource, Secret};

/// Where to log in, and as whom.
#[derive(Clone, Debug, Args)]
pub(super) struct LoginArgs {
    /// The user.
    user: String,
    /// Keep the login in this context [default: the one that is used].
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// The token is good for so long.
    #[arg(long, value_name = "TIME", value_parser = super::units::time, default_value = "30d")]
    expires_in: std::time::Duration,
    #[command(flatten)]
    password: PasswordSource,
}

/// Whose login is forgotten.
#[derive(Clone, Debug, Args)]
pub(super) struct LogoutArgs {
    /// The context [default: the one that is used].
    name: Option<String>,
}

/// The context of whoever never named one.
const DEFAULT: &str = "default";

impl LoginArgs {
    /// Asks the server for a token and keeps it.
    pub(super) fn run(self, options: &Options) -> Result<(), CliError> {
        let mut contexts = ContextStore::load()?;
        let name = self
            .name
            .or_else(|| options.context.clone())
            .or_else(|| contexts.current.clone())
            .unwrap_or_else(|| DEFAULT.to_owned());
        let known = contexts.by_name.get(&name);
        let password = self.password.read_existing(&self.user)?;
        let credentials = Credentials::Password { user: self.user.clone(), password };
        let client = options.client_of(known, Some(credentials))?;
        let body = json!({ "name": "robust-ctl", "expires_in": self.expires_in.as_secs() });
        let response = client.send(Method::POST, &Resource::new(["tokens"]), Some(&body))?;
        let token = response.get("token").and_then(Value::as_str);
        let token = token.ok_or_else(|| CliError::local("the answer", "it holds no token"))?;
        let context = Context {
            url: client.url().to_owned(),
            user: Some(self.user.clone()),
            token: Some(Secret::new(token.to_owned())),
            token_id: response.get("id").and_then(Value::as_str).map(str::to_owned),
            ca: options.ca.clone().or_else(|| known?.ca.clone()),
        };
        let done = format!("{} is logged in to {}", self.user, context.url);
        contexts.by_name.insert(name.clone(), context);
        contexts.current = Some(name);
        contexts.save()?;
        Printer::new(options.output, false).done(&done)
    }
}

impl LogoutArgs {
    /// Forgets the token, and has the server delete it.
    pub(super) fn run(self, options: &Options) -> Result<(), CliError> {
        let mut contexts = ContextStore::load()?;
        let name = self.name.or_else(|| options.context.clone()).or(contexts.current.clone());
        let name =
            name.ok_or_else(|| CliError::usage("no context is used, so nobody is logged in"))?;
        let context = contexts.by_name.get_mut(&name).ok_or_else(|| context_not_found(&name))?;
        context.user = None;
        let given = context.token.take().zip(context.token_id.take());
        let deleted = given.map_or(Ok(()), |(token, id)| delete(options, context, token, &id));
        contexts.save()?;
        deleted?;
        Printer::new(options.output, false).done(&format!("the login of {name} is forgotten"))
    }
}

/// Deletes a token on the server that gave it, whatever other address is given.
fn delete(options: &Options, of: &Context, token: Secret, id: &str) -> Result<(), CliError> {
    let options = Options { url: None, ..options.clone() };
    let client = options.client_of(Some(of), Some(Credentials::Token { token }))?;
    match client.send(Method::DELETE, &Resource::new(["tokens", id]), None::<&()>) {
        // It has ended already.
        Err(failure) if failure.kind == ErrorClass::PermissionDenied => Ok(()),
        Err(failure) => Err(failure.hint(format!(
            "the login is forgotten here, but its token still counts: `robust-ctl token delete {id}`"
        ))),
        Ok(_) => Ok(()),
    }
}
