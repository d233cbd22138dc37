//! Users, roles, tokens, tenants, bans and permission checks.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A user account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct User {
    /// The user name.
    pub name: String,
    /// The tenant that the user belongs to; empty for the default tenant.
    pub tenant: String,
    /// Whether the user can authenticate.
    pub enabled: bool,
    /// The names of the user's roles.
    pub roles: Vec<String>,
    /// Grants given directly to the user, such as `allow publish subject a/**`.
    pub grants: Vec<String>,
    /// The kinds of credentials that are set, such as `password` or `SCRAM-SHA-256`. The secrets
    /// are never returned.
    pub credentials: Vec<String>,
    /// The user's public NATS nkeys.
    pub nkeys: Vec<String>,
    /// The names of the user's access keys. Their secrets are never returned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub access_keys: Vec<String>,
}

/// A new access key, with which RocketMQ clients sign their requests.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedAccessKey {
    /// The name of the key.
    pub access_key: String,
    /// The secret. It is returned only once.
    pub secret_key: String,
}

debug_without_secrets!(CreatedAccessKey, access_key);

/// The desired state of a user. Passwords and tokens are not affected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserSpec {
    /// The tenant that the user belongs to; empty for the default tenant. If omitted, an existing
    /// user keeps its tenant and a new user joins the default tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Whether the user can authenticate.
    #[serde(default = "default_true")]
    #[schema(default = true)]
    pub enabled: bool,
    /// The names of the user's roles.
    #[serde(default)]
    pub roles: Vec<String>,
    /// Grants given directly to the user.
    #[serde(default)]
    pub grants: Vec<String>,
    /// The public nkeys (`U...`) for NATS authentication. If omitted, the nkeys are unchanged.
    #[serde(default)]
    pub nkeys: Option<Vec<String>>,
}

fn default_true() -> bool {
    true
}

/// A new password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPassword {
    /// The password, with at least 8 characters. The server stores only hashes of it.
    pub password: String,
}

debug_without_secrets!(NewPassword);

/// A password hash from another system.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPasswordHash {
    /// A bcrypt hash, `$salted-DIGEST$SALT$HASH` (salt first), `$suffixed-DIGEST$SALT$HASH` or
    /// `$pbkdf2-DIGEST$ROUNDS$SALT$HASH`, in base64. `DIGEST` is `md5`, `sha1`, `sha256` or `sha512`.
    pub hash: String,
}

debug_without_secrets!(NewPasswordHash);

/// A secret that the server has generated. It is returned only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GeneratedSecret {
    /// The secret, which the user sends as its password.
    pub secret: String,
}

debug_without_secrets!(GeneratedSecret);

/// A request to create many users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUsers {
    /// Their tenant. The default is that of the caller.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The roles of each user.
    #[serde(default)]
    pub roles: Vec<String>,
    /// At most 1,000 users.
    pub users: Vec<NewUser>,
}

/// One of many new users. Without a password or a hash, it gets a generated secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// The user name.
    pub name: String,
    /// A password, which takes about 50 ms to hash, or a secret that was generated earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// A hash from another system, as in `NewPasswordHash`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_hash: Option<String>,
}

debug_without_secrets!(NewUser, name);

/// The result of creating many users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedUsers {
    /// The users of the request, except those that existed before.
    pub users: Vec<NewUserResult>,
}

/// The result for one new user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewUserResult {
    /// The user name.
    pub name: String,
    /// The generated secret, which is returned only once. It does not work with SCRAM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The reason why the user was not created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

debug_without_secrets!(NewUserResult, name);

/// A change of some of a user's own grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GrantChanges {
    /// The grants to remove.
    pub remove: Vec<String>,
    /// The grants to add afterwards.
    pub add: Vec<String>,
}

/// A request to create the first user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FirstUser {
    /// The user name, such as `admin`.
    pub user: String,
    /// The password, with at least 8 characters. The server stores only hashes of it.
    pub password: String,
}

debug_without_secrets!(FirstUser, user);

/// A request to create an API token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// A label for the token. If the user has reached the token limit, the token of the same name
    /// that expires first is replaced.
    pub name: String,
    /// Lifetime in seconds. If omitted, the token never expires.
    #[serde(default)]
    pub expires_in: Option<u64>,
    /// Restricts the token to these roles of the user. If omitted, the token has all of the user's
    /// roles and direct grants.
    #[serde(default)]
    pub roles: Option<Vec<String>>,
}

/// A newly created token. The secret is returned only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// The token id.
    pub id: String,
    /// The secret. Use it in `Authorization: Bearer`, or as the password in any protocol.
    pub token: String,
}

debug_without_secrets!(CreatedToken, id);

/// A request for a ticket, with which a page follows either a filter or a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewTicket {
    /// The subject or filter whose stored and new messages the page can read.
    pub filter: Option<String>,
    /// The id of the task whose partial results, states and output the page can read.
    pub task: Option<String>,
    /// Lifetime in seconds (default 3,600, at most 86,400).
    pub expires_in: Option<u32>,
}

/// A newly created ticket.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ticket {
    /// The path and the query of the server-sent events, including the ticket.
    pub url: String,
    /// The expiry in milliseconds since the Unix epoch.
    pub expires_ms: i64,
}

debug_without_secrets!(Ticket, expires_ms);

/// The metadata of a token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// The token id.
    pub id: String,
    /// The label of the token.
    pub name: String,
    /// The user that the token authenticates.
    pub user: String,
    /// Expiry time in milliseconds since the Unix epoch; `null` if the token never expires.
    pub expires_ms: Option<i64>,
    /// The roles that the token is restricted to; `null` if it has all of the user's roles and
    /// direct grants.
    pub roles: Option<Vec<String>>,
}

/// Options for creating a user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct UserOptions {
    /// Give a new user the mailboxes and agents that an earlier user of this name has left. Without
    /// it, such a name is refused.
    #[serde(default)]
    pub adopt: bool,
}

/// Filters for the user list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct UserFilter {
    /// Return only users with this role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
}

/// A tenant: an isolated set of streams, queues, sessions and messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tenant {
    /// The tenant name: 1 to 255 bytes without control characters, other than `/`.
    pub name: String,
    /// The data shard that has the tenant's catalog, sessions and queues. It is absent
    /// on a single node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_shard: Option<u16>,
}

/// The settings of a new tenant.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::IntoParams,
)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct TenantQuery {
    /// The id of its home shard, which cannot be changed. The default is the data shard with the
    /// fewest tenants, or 0 if there is none.
    pub shard: Option<u16>,
}

/// A named list of grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Role {
    /// The role name.
    pub name: String,
    /// The role's allow and deny rules, such as `allow publish subject a/**`.
    pub grants: Vec<String>,
}

/// The desired state of a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleSpec {
    /// The role's allow and deny rules.
    pub grants: Vec<String>,
}

/// A ban: the target cannot connect, regardless of its grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ban {
    /// The target: `user:NAME`, `client:NAME` or `address:ADDRESS[/BITS]`.
    pub id: String,
    /// Expiry time in milliseconds since the Unix epoch; `null` if the ban is permanent.
    pub until_ms: Option<i64>,
    /// The reason, as free text.
    pub reason: String,
}

/// The duration and reason of a new ban.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBan {
    /// Duration in seconds. If omitted, the ban is permanent.
    #[serde(default)]
    pub expires_in: Option<u64>,
    /// The reason, as free text.
    #[serde(default)]
    pub reason: String,
}

/// A request to check whether a user is permitted to perform an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessCheck {
    /// The user name; empty for an anonymous client.
    #[serde(default)]
    pub user: String,
    /// The client id, which is substituted for `${client}` in grants.
    #[serde(default)]
    pub client: String,
    /// The action: `publish`, `consume`, `create`, `delete`, `alter`, `describe` or `purge`.
    pub action: String,
    /// The resource kind: `subject`, `stream`, `queue`, `exchange`, `group`, `session`, `mailbox`,
    /// `agent` or `admin`.
    pub kind: String,
    /// The resource name.
    pub name: String,
}

/// The result of a permission check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessCheckResult {
    /// The name that was checked. A subject is in MQTT spelling.
    pub name: String,
    /// Whether the action is allowed.
    pub verdict: Verdict,
    /// The deciding grant and the user or role that has it, or a note that no grant matches.
    pub reason: String,
}

/// The outcome of a permission check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// At least one grant allows the action and none denies it.
    Allowed,
    /// A grant denies the action, or none allows it.
    Denied,
}

/// Converts a filter in the grant for subjects to the glob that is stored. Any other pattern is
/// unchanged, including a dotted name without a wildcard, which could also be a single level.
pub fn subject_glob(pattern: &str) -> String {
    let is_wildcard = |token: &str| matches!(token, "*" | ">");
    let is_plain =
        |token: &str| !token.is_empty() && !token.contains(['*', '>', '+', '#', '\\', '/']);
    let is_dotted = pattern.split('.').any(is_wildcard)
        && pattern.split('.').all(|token| is_wildcard(token) || is_plain(token));

    let levels: Vec<_> = pattern.split(if is_dotted { '.' } else { '/' }).collect();
    let mut converted = Vec::with_capacity(levels.len());
    for (index, &level) in levels.iter().enumerate() {
        let is_last = index + 1 == levels.len();
        converted.push(match level {
            "+" => "*",
            "#" if is_last => "**",
            // Require one more level, because `>` does not match its parent, unlike `#` and `**`.
            ">" if is_last && is_dotted => "*/**",
            other => other,
        });
    }
    converted.join("/")
}
