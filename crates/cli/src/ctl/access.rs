//! `robust-ctl user`, `role`, `token` and `check`: who may do what, and why.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::{CliError, ErrorClass};
use super::secret::PasswordSource;
use super::table::{Column, text, time};

/// What can be done with users.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum UserCommand {
    /// List the users.
    List(ListArgs),
    /// Show a user.
    Show {
        /// The user.
        name: String,
    },
    /// Add a user, or change one; what is not named stays as it is.
    Set {
        /// The user.
        name: String,
        #[command(flatten)]
        settings: UserSettings,
    },
    /// Give a user one more grant.
    Grant(GrantArgs),
    /// Take a grant away from a user.
    Revoke(GrantArgs),
    /// Set a user's password, for all protocols.
    Password {
        /// The user.
        name: String,
        #[command(flatten)]
        password: PasswordSource,
    },
    /// Delete a user; its connections end.
    Delete {
        /// The user.
        name: String,
    },
}

/// What a user is to be; what is not named stays as it is.
#[derive(Clone, Debug, Args)]
pub(super) struct UserSettings {
    /// The tenant whose data the user works on; '' for the first one.
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// A role that the user is to have, and no others; may be repeated; '' for none.
    #[arg(long = "role", value_name = "ROLE")]
    roles: Option<Vec<String>>,
    /// A grant that the user is to have, such as 'allow publish subject a/**', and no others; may
    /// be repeated; '' for none.
    #[arg(long = "grant", value_name = "GRANT")]
    grants: Option<Vec<String>>,
    /// A public nkey, with whose seed the user logs in over NATS, and no others; may be repeated;
    /// '' for none.
    #[arg(long = "nkey", value_name = "KEY")]
    nkeys: Option<Vec<String>>,
    /// The user may log in again.
    #[arg(long, conflicts_with = "disabled")]
    enabled: bool,
    /// The user may not log in.
    #[arg(long)]
    disabled: bool,
}

/// What can be done with roles.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum RoleCommand {
    /// List the roles.
    List(ListArgs),
    /// Show a role.
    Show {
        /// The role.
        name: String,
    },
    /// Add a role, or say anew which grants one has.
    Set {
        /// The role.
        name: String,
        /// A grant, such as 'allow publish subject a/**'; may be repeated.
        #[arg(long = "grant", value_name = "GRANT")]
        grants: Vec<String>,
    },
    /// Give a role one more grant.
    Grant(GrantArgs),
    /// Take a grant away from a role.
    Revoke(GrantArgs),
    /// Delete a role.
    Delete {
        /// The role.
        name: String,
    },
}

/// What can be done with tokens. `robust-ctl login` makes one and keeps it.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// List the tokens.
    List(ListArgs),
    /// Delete a token: nobody can log in with it any more.
    Delete {
        /// Its id, as the list shows it.
        id: String,
    },
}

/// One grant of a user or a role.
#[derive(Clone, Debug, Args)]
pub(super) struct GrantArgs {
    /// Whose.
    name: String,
    /// The grant: allow publish subject 'a/**'.
    #[arg(required = true, num_args = 1..)]
    grant: Vec<String>,
}

/// May this user do that, and why?
#[derive(Clone, Debug, Args)]
pub(super) struct CanIArgs {
    /// The user; '' for a client that does not log in.
    user: String,
    /// What is done: publish, consume, create, delete, alter, describe or purge.
    action: String,
    /// To what: subject, stream, queue, space, group, session or admin.
    kind: String,
    /// Its name.
    name: String,
    /// What the client calls itself.
    #[arg(long, value_name = "ID", default_value = "")]
    client: String,
}

const USERS: &[Column] = &[
    text("name"),
    text("tenant"),
    text("enabled"),
    text("roles"),
    text("grants"),
    text("credentials").wide(),
];
const ROLES: &[Column] = &[text("name"), text("grants")];

const TOKENS: &[Column] =
    &[text("id"), text("name"), text("user"), time("expires_ms"), text("roles").wide()];

impl TokenCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List(part) => cx.list(&Resource::new(["tokens"]), part, TOKENS),
            Self::Delete { id } => {
                cx.delete(&Resource::new(["tokens", id]), &format!("token {id}"))
            }
        }
    }
}

impl UserCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["users", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["users"]), part, USERS),
            Self::Show { name } => cx.show(&at(name)),
            Self::Set { name, settings } => {
                let body = settings.apply_to(cx.api.get(&at(name)))?;
                cx.change(Method::PUT, &at(name), Some(&body), &format!("user {name} is set"))
            }
            Self::Grant(grant) => grant.change(cx, "users", &["enabled", "roles"], true),
            Self::Revoke(grant) => grant.change(cx, "users", &["enabled", "roles"], false),
            Self::Password { name, password } => {
                let body = json!({ "password": password.read_new(name)?.expose() });
                let resource = Resource::new(["users", name, "password"]);
                let done = format!("{name} has a new password");
                cx.change(Method::PUT, &resource, Some(&body), &done)
            }
            Self::Delete { name } => cx.delete(&at(name), &format!("user {name}")),
        }
    }
}

impl RoleCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["roles", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["roles"]), part, ROLES),
            Self::Show { name } => cx.show(&at(name)),
            Self::Set { name, grants } => {
                let body = json!({ "grants": grants });
                cx.change(Method::PUT, &at(name), Some(&body), &format!("role {name} is set"))
            }
            Self::Grant(grant) => grant.change(cx, "roles", &[], true),
            Self::Revoke(grant) => grant.change(cx, "roles", &[], false),
            Self::Delete { name } => cx.delete(&at(name), &format!("role {name}")),
        }
    }
}

impl UserSettings {
    /// The user as it is to be; `present` is what the server says of it now.
    fn apply_to(&self, current: Result<Value, CliError>) -> Result<Value, CliError> {
        let mut user = match current {
            Ok(current) => fields_of(&current, &["enabled", "roles", "grants"]),
            // A new one.
            Err(failure) if failure.kind == ErrorClass::NotFound => json!({}),
            Err(failure) => return Err(failure),
        };
        if let Some(tenant) = &self.tenant {
            user["tenant"] = json!(tenant);
        }
        if self.enabled || self.disabled {
            user["enabled"] = json!(self.enabled);
        }
        let lists = [("roles", &self.roles), ("grants", &self.grants), ("nkeys", &self.nkeys)];
        for (field, list) in lists {
            if let Some(list) = list {
                user[field] = list.iter().filter(|one| !one.is_empty()).cloned().collect();
            }
        }
        Ok(user)
    }
}

/// These fields of what the server has, for a change that leaves them as they are.
fn fields_of(current: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| (*name, current[name].clone())).collect()
}

impl GrantArgs {
    /// Adds or removes it; the fields in `kept` stay as they are.
    fn change(
        &self,
        cx: &CommandContext,
        collection: &str,
        kept: &[&str],
        adds: bool,
    ) -> Result<(), CliError> {
        let grant = self.grant.join(" ");
        let resource = Resource::new([collection, &self.name]);
        let current = cx.api.get(&resource)?;
        let mut grants: Vec<Value> =
            current.get("grants").and_then(Value::as_array).cloned().unwrap_or_default();
        let before = grants.len();
        grants.retain(|current| *current != json!(grant));
        if adds {
            grants.push(json!(grant));
        } else if grants.len() == before {
            return Err(CliError::new(
                ErrorClass::NotFound,
                format!("{} has no such grant", self.name),
            )
            .hint(format!("it has: {}", Value::Array(grants))));
        }
        let mut body = fields_of(&current, kept);
        body["grants"] = json!(grants);
        let done = if adds { "has the grant" } else { "has lost the grant" };
        cx.change(Method::PUT, &resource, Some(&body), &format!("{} {done} {grant}", self.name))
    }
}

impl CanIArgs {
    /// Asks; what is denied is a problem that was found.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let Self { user, action, kind, name, client } = self;
        let body =
            json!({ "user": user, "client": client, "action": action, "kind": kind, "name": name });
        let response = cx.api.send(Method::POST, &Resource::new(["check"]), Some(&body))?;
        cx.printer.one(&response)?;
        if response.get("verdict") == Some(&json!("allowed")) {
            return Ok(());
        }
        let principal = if user.is_empty() { "a client that does not log in" } else { user };
        Err(CliError::new(
            ErrorClass::CheckFailed,
            format!("{principal} may not {action} {kind} {name}"),
        ))
    }
}
