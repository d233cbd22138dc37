//! `robust-ctl user`, `role`, `token` and `can-i`.

use std::collections::BTreeSet;

use super::prelude::*;
use super::user_import::ImportArgs;
use crate::ctl::output::table::{Column, text, time};
use crate::ctl::secret::PasswordSource;

/// Subcommands of `user`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// List users.
    List(ListArgs),
    /// Show a user.
    Show {
        /// The user name.
        name: String,
    },
    /// Create a user, optionally with a password. Fails if the user already exists.
    #[command(visible_alias = "add")]
    Create {
        /// The user name.
        name: String,
        #[command(flatten)]
        settings: UserSettings,
        #[command(flatten)]
        password: PasswordSource,
        /// Take over the mailboxes and agents that an earlier user of this name has left.
        #[arg(long)]
        adopt: bool,
    },
    /// Create a user or update an existing one. Omitted settings are unchanged.
    Set {
        /// The user name.
        name: String,
        #[command(flatten)]
        settings: UserSettings,
    },
    /// Add a grant to a user.
    Grant(GrantArgs),
    /// Remove a grant from a user.
    Revoke(GrantArgs),
    /// Set a user's password for all protocols.
    Password {
        /// The user name.
        name: String,
        #[command(flatten)]
        password: PasswordSource,
    },
    /// Replace a user's password with a generated secret for a device or a site, and print it once.
    GenerateSecret {
        /// The user name.
        name: String,
    },
    /// Create the users of a CSV file, with generated secrets or with the hashes of EMQX.
    Import(ImportArgs),
    /// Create an access key for RocketMQ clients, and print its secret once.
    CreateAccessKey {
        /// The user name.
        name: String,
    },
    /// Delete an access key and close the connections that have used it.
    DeleteAccessKey {
        /// The user name.
        name: String,
        /// The access key, from `user show`.
        key: String,
    },
    /// Delete a user and close its connections.
    Delete {
        /// The user name.
        name: String,
    },
}

/// Settings of a user. Omitted settings are unchanged.
#[derive(Clone, Debug, Args)]
pub(crate) struct UserSettings {
    /// The user's tenant; '' for the default tenant.
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Replace the user's roles. Can be repeated; '' removes all roles.
    #[arg(long = "role", value_name = "ROLE")]
    roles: Option<Vec<String>>,
    /// Replace the user's grants, such as 'allow publish subject a/#'. Can be repeated; '' removes
    /// all grants.
    #[arg(long = "grant", value_name = "GRANT")]
    grants: Option<Vec<String>>,
    /// Replace the user's public nkeys for NATS authentication. Can be repeated; '' removes all
    /// nkeys.
    #[arg(long = "nkey", value_name = "KEY")]
    nkeys: Option<Vec<String>>,
    /// Enable the user.
    #[arg(long, conflicts_with = "disabled")]
    enabled: bool,
    /// Disable the user, so that it cannot authenticate.
    #[arg(long)]
    disabled: bool,
}

/// Subcommands of `role`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// List roles.
    List(ListArgs),
    /// Show a role.
    Show {
        /// The role name.
        name: String,
    },
    /// Create a role. Fails if the role already exists.
    #[command(visible_alias = "add")]
    Create {
        /// The role name.
        name: String,
        /// A grant, such as 'allow publish subject a/#'. Can be repeated.
        #[arg(long = "grant", value_name = "GRANT")]
        grants: Vec<String>,
    },
    /// Create a role, or replace the grants of an existing one.
    Set {
        /// The role name.
        name: String,
        /// A grant, such as 'allow publish subject a/#'. Can be repeated.
        #[arg(long = "grant", value_name = "GRANT")]
        grants: Vec<String>,
    },
    /// Add a grant to a role.
    Grant(GrantArgs),
    /// Remove a grant from a role.
    Revoke(GrantArgs),
    /// Delete a role.
    Delete {
        /// The role name.
        name: String,
    },
}

/// Subcommands of `token`. `robust-ctl login` creates tokens.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// List tokens.
    List(ListArgs),
    /// Revoke a token.
    Delete {
        /// The token id, from `token list`.
        id: String,
    },
}

/// Arguments of `grant` and `revoke`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GrantArgs {
    /// The user or role name.
    name: String,
    /// The grant, such as: allow publish subject 'a/#'.
    #[arg(required = true, num_args = 1..)]
    grant: Vec<String>,
}

/// Arguments of `can-i`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CanIArgs {
    /// The user name; '' for an anonymous client.
    user: String,
    /// The action: publish, consume, create, delete, alter, describe or purge.
    action: String,
    /// The resource kind: subject, stream, queue, exchange, group, session, mailbox, agent,
    /// transactional_id, schema or admin.
    kind: String,
    /// The resource name.
    name: String,
    /// The client id, for grants that contain ${client}.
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
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List(part) => cx.list(&Resource::new(["tokens"]), part, TOKENS),
            Self::Delete { id } => {
                cx.delete(&Resource::new(["tokens", id]), &format!("token {id}"))
            }
        }
    }
}

impl UserCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let user_resource = |name: &str| Resource::new(["users", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["users"]), part, USERS),
            Self::Import(import) => import.run(cx),
            Self::GenerateSecret { name } => {
                let resource = Resource::new(["users", name, "secret"]);
                let response = cx.api.send(Method::POST, &resource, None::<&()>)?;
                match response["secret"].as_str() {
                    Some(secret) if !cx.printer.is_structured() => {
                        cx.printer.raw(format!("{secret}\n").as_bytes())
                    }
                    Some(_) | None => cx.printer.one(&response),
                }
            }
            Self::CreateAccessKey { name } => {
                let keys = Resource::new(["users", name, "access-keys"]);
                cx.printer.one(&cx.api.send(Method::POST, &keys, None::<&()>)?)
            }
            Self::DeleteAccessKey { name, key } => {
                let resource = Resource::new(["users", name, "access-keys", key]);
                cx.delete(&resource, &format!("access key {key} of user {name}"))
            }

            Self::Show { name } => cx.show(&user_resource(name)),
            Self::Create { name, settings, password, adopt } => {
                create_user(cx, name, settings, password, *adopt)
            }
            Self::Set { name, settings } => {
                let current = match cx.api.get(&user_resource(name)) {
                    Ok(user) => fields_of(&user, &["enabled", "roles", "grants"]),
                    Err(error) if error.kind == ErrorClass::NotFound => json!({}),
                    Err(error) => return Err(error),
                };
                let body = settings.apply_to(current);
                let done = format!("saved user {name}");
                cx.change(Method::PUT, &user_resource(name), Some(&body), &done)
            }
            Self::Grant(grant) => {
                grant.change(cx, "users", &["enabled", "roles"], GrantChange::Add)
            }
            Self::Revoke(grant) => {
                grant.change(cx, "users", &["enabled", "roles"], GrantChange::Remove)
            }
            Self::Password { name, password } => {
                let body = json!({ "password": password.read_new(name)?.expose() });
                let resource = Resource::new(["users", name, "password"]);
                let done = format!("changed the password of user {name}");
                cx.change(Method::PUT, &resource, Some(&body), &done)
            }
            Self::Delete { name } => cx.delete(&user_resource(name), &format!("user {name}")),
        }
    }
}

/// Creates a user, and sets its password if an option supplies one.
fn create_user(
    cx: &CommandContext,
    name: &str,
    settings: &UserSettings,
    password: &PasswordSource,
    adopt: bool,
) -> CliResult {
    let user = Resource::new(["users", name]);
    cx.ensure_absent(&user, &format!("user {name}"))?;
    // Read the password first, so that an unreadable one leaves no user behind.
    let password = password.read_from_options()?;
    let user = user.with("adopt", adopt.then_some(true));
    cx.api.send(Method::PUT, &user, Some(&settings.apply_to(json!({}))))?;

    let Some(password) = password else {
        let next_step = format!("set its password with `robust-ctl user password {name}`");
        return cx.printer.done(&format!("created user {name}; {next_step}"));
    };
    let body = json!({ "password": password.expose() });
    let resource = Resource::new(["users", name, "password"]);
    let hint = format!("the user has no password yet; run `robust-ctl user password {name}`");
    cx.change(Method::PUT, &resource, Some(&body), &format!("created user {name}"))
        .map_err(|error| error.hint(hint))
}

impl RoleCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let role_resource = |name: &str| Resource::new(["roles", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["roles"]), part, ROLES),
            Self::Show { name } => cx.show(&role_resource(name)),
            Self::Create { name, grants } => {
                cx.ensure_absent(&role_resource(name), &format!("role {name}"))?;
                let body = json!({ "grants": grants });
                let done = format!("created role {name}");
                cx.change(Method::PUT, &role_resource(name), Some(&body), &done)
            }
            Self::Set { name, grants } => {
                let body = json!({ "grants": grants });
                let done = format!("saved role {name}");
                cx.change(Method::PUT, &role_resource(name), Some(&body), &done)
            }
            Self::Grant(grant) => grant.change(cx, "roles", &[], GrantChange::Add),
            Self::Revoke(grant) => grant.change(cx, "roles", &[], GrantChange::Remove),
            Self::Delete { name } => cx.delete(&role_resource(name), &format!("role {name}")),
        }
    }
}

impl UserSettings {
    /// Applies these settings to the JSON object `user` and returns it as a request body.
    fn apply_to(&self, mut user: Value) -> Value {
        if let Some(tenant) = &self.tenant {
            user["tenant"] = json!(tenant);
        }
        if self.enabled || self.disabled {
            user["enabled"] = json!(self.enabled);
        }
        let lists = [("roles", &self.roles), ("grants", &self.grants), ("nkeys", &self.nkeys)];
        for (field, list) in lists {
            if let Some(list) = list {
                user[field] = list.iter().filter(|entry| !entry.is_empty()).cloned().collect();
            }
        }
        user
    }
}

/// Copies the named fields, so that a PUT request leaves them unchanged.
fn fields_of(current: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| (*name, current[name].clone())).collect()
}

/// The parts of a grant in a normalized form.
#[derive(PartialEq)]
struct ParsedGrant<'a> {
    effect: &'a str,
    actions: BTreeSet<&'a str>,
    kind: &'a str,
    pattern: String,
}

/// Splits a grant into effect, actions, kind and pattern, so that all spellings of it are equal.
/// The server validates the grant.
fn parse_grant(text: &str) -> ParsedGrant<'_> {
    let mut words = text.splitn(4, ' ');
    let [effect, actions, kind, pattern] = std::array::from_fn(|_| words.next().unwrap_or(""));
    let actions = match (actions, kind) {
        ("all", "subject") => "publish,consume",
        ("all", "stream" | "queue") => "publish,consume,create,delete,alter,describe,purge",
        ("all", "mailbox") => "publish,consume,create,delete,describe,purge",
        ("all", "exchange" | "agent") => "publish,consume,create,delete,alter,describe",
        ("all", "group") => "consume,delete,describe",
        ("all", "transactional_id") => "publish,describe",
        ("all", "schema") => "delete,alter,describe",
        ("all", "session") => "consume",
        ("all", "admin") => "describe,alter",
        _ => actions,
    };
    let pattern =
        if kind == "subject" { admin_api::subject_glob(pattern) } else { pattern.to_owned() };
    ParsedGrant { effect, actions: actions.split(',').collect(), kind, pattern }
}

#[derive(Clone, Copy)]
enum GrantChange {
    Add,
    Remove,
}

impl GrantArgs {
    /// Adds or removes the grant. The fields in `kept` are sent back unchanged.
    fn change(
        &self,
        cx: &CommandContext,
        collection: &str,
        kept: &[&str],
        change: GrantChange,
    ) -> CliResult {
        let grant = self.grant.join(" ");
        let resource = Resource::new([collection, &self.name]);
        let current = cx.api.get(&resource)?;

        // Both changes remove all spellings of the grant, so that adding it creates no duplicate.
        let mut grants: Vec<Value> =
            current.get("grants").and_then(Value::as_array).cloned().unwrap_or_default();
        let count_before = grants.len();
        grants.retain(|existing| existing.as_str().map(parse_grant) != Some(parse_grant(&grant)));
        let done = match change {
            GrantChange::Add => {
                grants.push(json!(grant));
                "now has the grant"
            }
            GrantChange::Remove if grants.len() == count_before => {
                return Err(CliError::new(
                    ErrorClass::NotFound,
                    format!("{} does not have the grant '{grant}'", self.name),
                )
                .hint(format!("current grants: {}", Value::Array(grants))));
            }
            GrantChange::Remove => "no longer has the grant",
        };

        let mut body = fields_of(&current, kept);
        body["grants"] = json!(grants);
        cx.change(Method::PUT, &resource, Some(&body), &format!("{} {done} {grant}", self.name))
    }
}

impl CanIArgs {
    /// Runs the check. A denial exits with the code of a failed check.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let Self { user, action, kind, name, client } = self;
        let body =
            json!({ "user": user, "client": client, "action": action, "kind": kind, "name": name });
        let response = cx.api.send(Method::POST, &Resource::new(["access-checks"]), Some(&body))?;
        cx.printer.one(&response)?;
        if response.get("verdict") == Some(&json!("allowed")) {
            return Ok(());
        }

        let name = response["name"].as_str().unwrap_or(name);
        let principal = if user.is_empty() { "an anonymous client" } else { user };
        Err(CliError::new(
            ErrorClass::CheckFailed,
            format!("permission denied: {principal} cannot {action} {kind} {name}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_expands_to_the_actions_of_a_schema() {
        let listed = parse_grant("allow delete,alter,describe schema a");
        assert_eq!(parse_grant("allow all schema a").actions, listed.actions);
    }
}
