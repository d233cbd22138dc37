//! Partial updates of a user, so that concurrent administrators do not overwrite each other's
//! changes.

use std::collections::HashSet;
use std::fmt;

use crate::user::CREDENTIALS_MAX;
use crate::{Credential, Grant, TenantName, User};

/// A partial update of a user.
#[derive(Clone, Debug, wire::Wire)]
pub enum Edit {
    /// Sets the user's permissions, creating the user if necessary. Passwords and tokens are kept.
    Permissions {
        /// `true` if the user can authenticate.
        enabled: bool,
        /// The tenant.
        tenant: TenantName,
        /// The names of the roles.
        roles: Vec<String>,
        /// The user's own grants.
        grants: Vec<Grant>,
        /// The nkeys, or `None` to keep the current ones.
        nkeys: Option<Vec<Credential>>,
    },
    /// Replaces all forms of the password. Tokens and nkeys are kept.
    Password(Vec<Credential>),
    /// Replaces an imported hash with other forms of the same password, if the user still has it.
    Rehash(Credential, Vec<Credential>),
    /// Adds a token and removes the tokens that have expired at the given Unix time in
    /// milliseconds. At the credential limit, it also evicts the token of the same name that
    /// expires first.
    AddToken(Credential, i64),
    /// Removes the token with this digest.
    RemoveToken(Vec<u8>),
    /// Removes some of the user's own grants, and then adds those that it does not have.
    Grants {
        /// The grants to remove.
        remove: Vec<Grant>,
        /// The grants to add.
        add: Vec<Grant>,
    },
    /// Adds an access key.
    AddAccessKey(Credential),
    /// Removes the access key with this name.
    RemoveAccessKey(String),
}

impl fmt::Display for Edit {
    /// Formats the edit for the audit log, without secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Permissions { .. } => "put",
            Self::Password(_) => "set the password of",
            Self::Rehash(..) => "replace the imported password hash of",
            Self::AddToken(..) => "add a token of",
            Self::Grants { .. } => "change the grants of",
            Self::RemoveToken(_) => "remove a token of",
            Self::AddAccessKey(_) => "add an access key of",
            Self::RemoveAccessKey(_) => "remove an access key of",
        })
    }
}

impl Edit {
    /// Returns the updated user, or `None` if the user, the token to remove or the hash to replace
    /// does not exist.
    pub fn apply(self, name: &str, user: Option<&User>) -> Option<User> {
        let mut user = match (user, &self) {
            (Some(user), _) => user.clone(),
            (None, Self::Permissions { .. }) => User::new(name),
            (
                None,
                Self::Password(_)
                | Self::Rehash(..)
                | Self::AddToken(..)
                | Self::RemoveToken(_)
                | Self::Grants { .. }
                | Self::AddAccessKey(_)
                | Self::RemoveAccessKey(_),
            ) => return None,
        };

        match self {
            Self::Permissions { enabled, tenant, roles, grants, nkeys } => {
                user.enabled = enabled;
                user.tenant = tenant;
                user.roles = roles;
                user.grants = grants;
                if let Some(nkeys) = nkeys {
                    user.credentials.retain(|stored| !matches!(stored, Credential::Nkey { .. }));
                    user.credentials.extend(nkeys);
                }
            }
            Self::Grants { remove, add } => {
                // The added grants are removed first, so that an existing one is not duplicated.
                #[expect(clippy::mutable_key_type, reason = "a compiled pattern is not hashed")]
                let replaced: HashSet<&Grant> = remove.iter().chain(&add).collect();
                user.grants.retain(|grant| !replaced.contains(grant));
                user.grants.extend(add);
            }
            Self::Rehash(imported, _) if !user.credentials.contains(&imported) => return None,
            Self::Password(forms) | Self::Rehash(_, forms) => user.set_password(forms),
            Self::AddToken(token, now_ms) => add_token(&mut user.credentials, token, now_ms),
            Self::AddAccessKey(key) => user.credentials.push(key),
            Self::RemoveAccessKey(name) => user.credentials.retain(
                |stored| !matches!(stored, Credential::AccessKey { key, .. } if *key == name),
            ),
            Self::RemoveToken(digest) => {
                let before = user.credentials.len();
                user.credentials.retain(|stored| {
                    let Credential::Token { sha256, .. } = stored else { return true };
                    *sha256 != digest
                });
                if user.credentials.len() == before {
                    return None;
                }
            }
        }
        Some(user)
    }
}

/// Applies [`Edit::AddToken`].
fn add_token(credentials: &mut Vec<Credential>, token: Credential, now_ms: i64) {
    credentials.retain(|stored| {
        let Credential::Token { expires_ms: Some(expires_ms), .. } = stored else { return true };
        now_ms < *expires_ms
    });

    if credentials.len() >= CREDENTIALS_MAX
        && let Some(index) = first_to_expire(credentials, &token)
    {
        credentials.remove(index);
    }
    credentials.push(token);
}

/// Returns the index of the token that expires first among those with the same name as `token`.
fn first_to_expire(credentials: &[Credential], token: &Credential) -> Option<usize> {
    let Credential::Token { name: expected, .. } = token else { return None };
    let end = |(index, one): (usize, &Credential)| {
        let Credential::Token { name, expires_ms: Some(end), .. } = one else { return None };
        (name == expected).then_some((*end, index))
    };
    credentials.iter().enumerate().filter_map(end).min().map(|(_, index)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_change_only_their_own_part() {
        let permissions = |enabled| Edit::Permissions {
            enabled,
            tenant: TenantName::DEFAULT,
            roles: Vec::new(),
            grants: Vec::new(),
            nkeys: None,
        };
        let password = |text: &[u8]| {
            Edit::Password(vec![Credential::password(text, &[1; 16]).expect("a password")])
        };
        assert!(password(b"x").apply("ada", None).is_none());
        let ada = permissions(true).apply("ada", None).expect("created");
        let ada = password(b"one").apply("ada", Some(&ada)).expect("the user exists");
        let brief = Credential::token("brief", b"brief", Some(10));
        let ada = Edit::AddToken(brief, 0).apply("ada", Some(&ada)).expect("the user exists");
        let permanent = Credential::token("permanent", b"permanent", None);
        let ada = Edit::AddToken(permanent, 10).apply("ada", Some(&ada)).expect("the user exists");
        let ada = password(b"two").apply("ada", Some(&ada)).expect("the user exists");
        let ada = permissions(false).apply("ada", Some(&ada)).expect("the user exists");
        assert_eq!(ada.credentials.len(), 2, "the expired token was removed");
        assert!(!ada.enabled && ada.credentials.iter().any(|one| one.is_password(b"two")));
        let digest = ada.credentials.iter().find_map(Credential::digest);
        let remove = Edit::RemoveToken(digest.expect("a token"));
        let ada = remove.clone().apply("ada", Some(&ada)).expect("the user exists");
        assert_eq!(ada.credentials.len(), 1);
        assert!(remove.apply("ada", Some(&ada)).is_none());
    }

    #[test]
    fn add_token_evicts_earliest_expiry_of_same_name_when_full() {
        let token = |name: &str, end: i64| {
            Credential::token(name, format!("{name} {end}").as_bytes(), Some(end))
        };
        let add = |ada: &User, token: Credential| {
            Edit::AddToken(token, 0).apply("ada", Some(ada)).expect("the user exists")
        };
        let mut ada = add(&User::new("ada"), token("phone", 1));
        for end in (2..).take(CREDENTIALS_MAX) {
            ada = add(&ada, token("laptop", end));
        }
        assert_eq!(ada.check(), Ok(()));
        let has = |token: &[u8]| ada.credentials.iter().any(|one| one.is_token(token, 0));
        assert!(has(b"phone 1") && !has(b"laptop 2") && has(b"laptop 3"));
        let other = add(&ada, token("tablet", 99));
        assert!(other.check().is_err(), "a token with another name evicts nothing");
    }

    #[test]
    fn rehash_keeps_the_password_id_and_never_undoes_a_change() {
        let imported =
            Credential::imported("$salted-md5$$Xr4ilOzQ4PCOq3aQ0qbuaQ==").expect("valid");
        assert!(imported.is_password(b"secret"));
        let ada = User { credentials: vec![imported.clone()], ..User::new("ada") };
        let hash =
            |salt: [u8; 16]| vec![Credential::password(b"secret", &salt).expect("a password")];
        let rehash =
            Edit::Rehash(imported.clone(), hash(imported.password_id("ada").expect("an id")));
        let replaced = rehash.clone().apply("ada", Some(&ada)).expect("the hash is unchanged");
        assert_eq!(replaced.password_id(), ada.password_id());
        let changed = Edit::Password(hash([1; 16])).apply("ada", Some(&ada)).expect("a user");
        assert_ne!(changed.password_id(), ada.password_id());
        assert!(rehash.apply("ada", Some(&changed)).is_none());
    }
}
