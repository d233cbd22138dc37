//! Users, roles and what they may do.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Someone who may log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct User {
    /// The name.
    pub name: String,
    /// The tenant whose data the user works on; empty = the first one.
    pub tenant: String,
    /// Whether the user may log in.
    pub enabled: bool,
    /// The names of the roles.
    pub roles: Vec<String>,
    /// Grants of this user alone, as in `allow publish subject a/**`.
    pub grants: Vec<String>,
    /// What the user can prove itself with, as in `password` or `SCRAM-SHA-256`; never what it is.
    pub credentials: Vec<String>,
    /// The public nkeys.
    pub nkeys: Vec<String>,
}

/// What a user is to be. Passwords and tokens stay as they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserSpec {
    /// The tenant whose data the user works on; empty = the first one. Unless said, a user stays where
    /// it is, and a new one is of the first.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Whether the user may log in.
    #[serde(default = "default_true")]
    #[schema(default = true)]
    pub enabled: bool,
    /// The names of the roles.
    #[serde(default)]
    pub roles: Vec<String>,
    /// Grants of this user alone.
    #[serde(default)]
    pub grants: Vec<String>,
    /// The public nkeys (`U...`) with whose seeds the user logs in over NATS. Unless said, they stay.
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
    /// The password; it is kept as hashes.
    pub password: String,
}

impl fmt::Debug for NewPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NewPassword")
    }
}

/// A token that is wanted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// What its owner calls it. Where the user has no room for one more, the token of the same name
    /// that ends first makes room.
    pub name: String,
    /// Seconds until it ends; never, unless said.
    #[serde(default)]
    pub expires_in: Option<u64>,
    /// Only these of the user's roles count for whoever comes with it; all, and the user's own
    /// grants, unless said.
    #[serde(default)]
    pub roles: Option<Vec<String>>,
}

/// A new token. It is shown this once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// Its id.
    pub id: String,
    /// The token, for `Authorization: Bearer` and as a password in all protocols.
    pub token: String,
}

impl fmt::Debug for CreatedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GivenToken").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A token as it is kept: without what it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// Its id.
    pub id: String,
    /// What its owner calls it.
    pub name: String,
    /// The user whom it stands for.
    pub user: String,
    /// When it ends, in milliseconds since 1970 (UTC); `null`: never.
    pub expires_ms: Option<i64>,
    /// Only these of the user's roles count; `null`: all, and the user's own grants.
    pub roles: Option<Vec<String>>,
}

/// Which users are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct UserFilter {
    /// Only those who have this role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
}

/// A tenant: its streams, queues, sessions and messages are apart from all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tenant {
    /// The name: 1 to 64 of a-z, 0-9, `-` and `_`.
    pub name: String,
}

/// A named list of grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Role {
    /// The name.
    pub name: String,
    /// What it gives and takes away, as in `allow publish subject a/**`.
    pub grants: Vec<String>,
}

/// What a role is to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleSpec {
    /// What it gives and takes away.
    pub grants: Vec<String>,
}

/// Someone who is kept out, whatever the grants say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ban {
    /// Who: `user:NAME`, `client:NAME` or `address:ADDRESS[/BITS]`.
    pub id: String,
    /// When it ends, in milliseconds since 1970 (UTC); `null`: never.
    pub until_ms: Option<i64>,
    /// Why, for those who read the list.
    pub reason: String,
}

/// For how long someone is kept out, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBan {
    /// Seconds until it ends; never, unless said.
    #[serde(default)]
    pub expires_in: Option<u64>,
    /// Why, for those who read the list.
    #[serde(default)]
    pub reason: String,
}

/// May this user do that?
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessCheck {
    /// The user; empty for a client that does not log in.
    #[serde(default)]
    pub user: String,
    /// What the client calls itself, for grants with `${client}`.
    #[serde(default)]
    pub client: String,
    /// What is done: `publish`, `consume`, `create`, `delete`, `alter`, `describe` or `purge`.
    pub action: String,
    /// To what: `subject`, `stream`, `queue`, `space`, `group`, `session` or `admin`.
    pub kind: String,
    /// Its name.
    pub name: String,
}

/// Whether it may, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessCheckResult {
    /// The answer.
    pub verdict: Verdict,
    /// The grant that decided and where it comes from, or that there is none.
    pub reason: String,
}

/// What the grants say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// One allows it and none denies it.
    Allowed,
    /// One denies it, or none allows it.
    Denied,
}
