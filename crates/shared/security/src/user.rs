//! Users and roles, with their grants and credentials.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{Credential, Grant, TenantName};

/// Maximum length of a user or role name in bytes.
pub(crate) const NAME_MAX: usize = 128;
/// Maximum number of grants per user or role. The permissions in one virtual host take up to ten.
const GRANTS_MAX: usize = 8192;
/// Maximum number of roles per user.
const ROLES_MAX: usize = 64;
/// Maximum number of credentials per user.
pub(crate) const CREDENTIALS_MAX: usize = 16;

/// A named list of grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, wire::Wire)]
#[serde(deny_unknown_fields)]
pub struct Role {
    /// The role name.
    pub name: String,
    /// The grants.
    #[serde(default)]
    pub grants: Vec<Grant>,
}

/// A built-in user account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, wire::Wire)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The user name.
    pub name: String,
    /// The user's tenant.
    #[serde(default, skip_serializing_if = "TenantName::is_default")]
    pub tenant: TenantName,
    /// The names of the roles.
    #[serde(default)]
    pub roles: Vec<String>,
    /// The user's own grants.
    #[serde(default)]
    pub grants: Vec<Grant>,
    /// The stored credentials.
    #[serde(default)]
    pub credentials: Vec<Credential>,
    /// `true` if the user can authenticate.
    #[serde(default = "default_enabled")]
    pub enabled: bool,
}

fn default_enabled() -> bool {
    true
}

/// The reason why a user or role is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error, wire::Wire)]
pub enum UserError {
    /// The name is empty, too long or reserved, or contains control characters.
    #[error(
        "invalid name: use 1 to {NAME_MAX} bytes without control characters; a user name must not \
         start with $"
    )]
    Name,
    /// A list is too long. Contains the name of the list and its limit.
    #[error("too many {0}: the limit is {1}")]
    TooMany(&'static str, usize),
    /// The user has two passwords of the same type, or the same nkey twice.
    #[error("duplicate {0} credential for the user")]
    Duplicate(&'static str),
    /// The stored row cannot be decoded.
    #[error("stored user or role is corrupt: {0}")]
    Row(String),
}

pub(crate) fn row(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value is serializable as JSON")
}

/// Validates the name of a user or role.
///
/// # Errors
///
/// Returns [`UserError::Name`] if the name is empty, too long or contains control characters.
pub fn check_name(name: &str) -> Result<(), UserError> {
    let valid = (1..=NAME_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    if valid { Ok(()) } else { Err(UserError::Name) }
}

/// Returns `true` if a user name is reserved for the server's own services, such as `$mq9`.
pub fn is_service_name(name: &str) -> bool {
    name.starts_with('$')
}

fn bounded(what: &'static str, count: usize, max: usize) -> Result<(), UserError> {
    if count <= max { Ok(()) } else { Err(UserError::TooMany(what, max)) }
}

impl Role {
    /// Validates the role.
    ///
    /// # Errors
    ///
    /// Returns [`UserError`] if the name is invalid or there are too many grants.
    pub fn check(&self) -> Result<(), UserError> {
        check_name(&self.name)?;
        bounded("grants", self.grants.len(), GRANTS_MAX)
    }

    /// Encodes the role as a storage row.
    pub fn encode(&self) -> Vec<u8> {
        row(self)
    }

    /// Decodes a storage row.
    ///
    /// # Errors
    ///
    /// Returns [`UserError::Row`] if the row is corrupt.
    pub fn decode(row: &[u8]) -> Result<Self, UserError> {
        serde_json::from_slice(row).map_err(|error| UserError::Row(error.to_string()))
    }
}

impl User {
    /// Creates an enabled user without roles, grants or credentials.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            tenant: TenantName::DEFAULT,
            roles: Vec::new(),
            grants: Vec::new(),
            credentials: Vec::new(),
            enabled: true,
        }
    }

    /// Returns `true` if the user has a password or a key, and is therefore never authenticated
    /// externally. Tokens do not count, because externally authenticated users can create them too.
    pub fn has_local_credential(&self) -> bool {
        self.credentials.iter().any(|one| !matches!(one, Credential::Token { .. }))
    }

    /// Returns `true` if the user's password is a generated secret.
    pub fn has_generated_secret(&self) -> bool {
        self.credentials.iter().any(Credential::is_generated)
    }

    /// Returns a number that changes with the password, or 0 if the user has none.
    pub fn password_id(&self) -> u64 {
        let hash = self.credentials.iter().find(|one| matches!(one, Credential::Password { .. }));
        let id =
            hash.into_iter().chain(&self.credentials).find_map(|one| one.password_id(&self.name));
        id.and_then(|id| id.first_chunk().copied()).map_or(0, u64::from_be_bytes)
    }

    /// Replaces all forms of the password. Tokens and keys are kept.
    pub(crate) fn set_password(&mut self, forms: Vec<Credential>) {
        self.credentials
            .retain(|one| !matches!(one, Credential::Password { .. } | Credential::Scram { .. }));
        self.credentials.extend(forms);
    }

    /// Validates the user.
    ///
    /// # Errors
    ///
    /// Returns [`UserError`] if a name is invalid, a list is too long or a credential is
    /// duplicated.
    pub fn check(&self) -> Result<(), UserError> {
        check_name(&self.name)?;
        if is_service_name(&self.name) {
            return Err(UserError::Name);
        }
        if let Some(tenant) = self.tenant.named() {
            check_name(tenant)?;
        }

        bounded("grants", self.grants.len(), GRANTS_MAX)?;
        bounded("roles", self.roles.len(), ROLES_MAX)?;
        bounded("credentials", self.credentials.len(), CREDENTIALS_MAX)?;

        for (index, credential) in self.credentials.iter().enumerate() {
            if let Credential::Token { roles: Some(roles), .. } = credential {
                bounded("roles of a token", roles.len(), ROLES_MAX)?;
            }
            let is_duplicate = |other: &Credential| match credential {
                Credential::Token { .. } => false,
                Credential::Nkey { .. } | Credential::AccessKey { .. } => other == credential,
                Credential::Password { .. } | Credential::Scram { .. } => {
                    other.name() == credential.name()
                }
            };
            if self.credentials[..index].iter().any(is_duplicate) {
                return Err(UserError::Duplicate(credential.name()));
            }
        }
        Ok(())
    }

    /// Encodes the user as a storage row.
    pub fn encode(&self) -> Vec<u8> {
        row(self)
    }

    /// Decodes a storage row.
    ///
    /// # Errors
    ///
    /// Returns [`UserError::Row`] if the row is corrupt.
    pub fn decode(row: &[u8]) -> Result<Self, UserError> {
        serde_json::from_slice(row).map_err(|error| UserError::Row(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_round_trips_through_row() {
        let mut user = User::new("ada");
        user.grants.push("allow publish subject a/**".parse().expect("valid"));
        user.credentials.push(Credential::password(b"secret", &[7; 16]).expect("hashed"));
        assert_eq!(User::decode(&user.encode()), Ok(user.clone()));
        assert!(!format!("{user:?}").contains("argon2"), "Debug must not print hashes");
        assert!(User::decode(b"{\"name\":\"a\",\"colour\":1}").is_err());
    }

    #[test]
    fn check_enforces_limits() {
        assert!(User::new("").check().is_err() && User::new("a\nb").check().is_err());
        let grants = vec!["allow all queue **".parse().expect("valid"); GRANTS_MAX + 1];
        let role = Role { name: "r".to_owned(), grants };
        assert_eq!(role.check(), Err(UserError::TooMany("grants", GRANTS_MAX)));
        let mut user = User::new("ada");
        let password = Credential::password(b"secret", &[7; 16]).expect("hashed");
        user.credentials =
            vec![Credential::token("a", b"1", None), Credential::token("b", b"2", None)];
        assert_eq!(user.check(), Ok(()));
        if let Credential::Token { roles, .. } = &mut user.credentials[1] {
            *roles = Some(vec!["r".to_owned(); ROLES_MAX + 1]);
        }
        assert_eq!(user.check(), Err(UserError::TooMany("roles of a token", ROLES_MAX)));
        user.credentials = vec![password.clone(), password];
        assert_eq!(user.check(), Err(UserError::Duplicate("password")));
    }
}
