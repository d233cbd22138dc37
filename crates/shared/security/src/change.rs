//! Administrative changes to users, roles and quotas. The admin API and Kafka's ACL requests both
//! use them.

use std::fmt;

use thiserror::Error;

use crate::{
    AccessPolicy, AccessPolicyError, Action, BanError, Credential, Edit, Grant, Identity,
    Mechanism, Quota, ResourceKind, Role, User, UserError,
};

/// The user, role or tenant that a grant or quota applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, wire::Wire, derive_more::Display)]
pub enum Grantee {
    /// A role.
    #[display("role {_0}")]
    Role(String),
    /// A tenant, which can have a quota but no grants.
    #[display("tenant {_0}")]
    Tenant(String),
    /// A user.
    #[display("user {_0}")]
    User(String),
}

impl Grantee {
    /// Parses `user:NAME`, `role:NAME` or `tenant:NAME`.
    pub fn parse(id: &str) -> Option<Self> {
        let (kind, name) = id.split_once(':').filter(|(_, name)| !name.is_empty())?;
        let variant = match kind {
            "role" => Self::Role,
            "tenant" => Self::Tenant,
            "user" => Self::User,
            _ => return None,
        };
        Some(variant(name.to_owned()))
    }

    /// Returns the id that [`Grantee::parse`] accepts. Grantees are ordered like their ids.
    pub fn id(&self) -> String {
        self.to_string().replacen(' ', ":", 1)
    }
}

/// A change to the users, roles or quotas.
#[derive(Clone, Debug, wire::Wire)]
pub enum Change {
    /// Adds or replaces a user.
    PutUser(User),
    /// Adds a user, provided that its name is unused.
    CreateUser(User),
    /// Adds a user, provided that no user exists.
    PutFirstUser(User),
    /// Removes a user, which closes the user's connections.
    RemoveUser(String),
    /// Changes part of the named user.
    Edit(String, Edit),
    /// Adds or replaces a role.
    PutRole(Role),
    /// Removes a role that is not assigned to any user. A modified built-in role is reset to its
    /// default.
    RemoveRole(String),
    /// Adds a grant unless it exists, creating the user or role if necessary.
    Grant(Grantee, Grant),
    /// Removes a grant.
    Revoke(Grantee, Grant),
    /// Sets the quota of a user, of each user with a role, or of a tenant. An empty quota restores
    /// the default.
    PutQuota(Grantee, Quota),
    /// Replaces the user's password with SCRAM credentials, which apply to all protocols. Creates
    /// the user if necessary.
    PutScram(String, Vec<Credential>),
    /// Removes the user's credential for this mechanism, and the argon2 hash of the same password.
    RemoveScram(String, Mechanism),
}

/// The reason why a change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error, wire::Wire)]
pub enum ChangeError {
    /// The described object does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The user or role is invalid.
    #[error(transparent)]
    Invalid(#[from] UserError),
    /// The change violates a rule of the policy.
    #[error(transparent)]
    Policy(#[from] AccessPolicyError),
    /// The administrator of a tenant cannot make the change. Contains the reason.
    #[error("permission denied: {0}")]
    Denied(String),
    /// The ban is invalid.
    #[error(transparent)]
    Ban(#[from] BanError),
    /// The change could not be persisted.
    #[error("failed to store the change: {0}")]
    Storage(String),
    /// The write failed after it had started, so the change may be in effect after a restart.
    #[error("a storage failure left the outcome of the change unknown; check it after a restart")]
    UnknownOutcome,
}

impl fmt::Display for Change {
    /// Formats the change for the audit log, without secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PutUser(user) => write!(f, "put user {}", user.name),
            Self::CreateUser(user) => write!(f, "create user {}", user.name),
            Self::PutFirstUser(user) => write!(f, "create the first user {}", user.name),
            Self::Edit(name, edit) => write!(f, "{edit} user {name}"),
            Self::RemoveUser(name) => write!(f, "remove user {name}"),
            Self::PutRole(role) => write!(f, "put role {}", role.name),
            Self::RemoveRole(name) => write!(f, "remove role {name}"),
            Self::Grant(grantee, grant) => write!(f, "give {grantee}: {grant}"),
            Self::Revoke(grantee, grant) => write!(f, "take from {grantee}: {grant}"),
            Self::PutQuota(grantee, quota) => {
                let quota = String::from_utf8_lossy(&quota.encode()).into_owned();
                write!(f, "put quota of {grantee}: {quota}")
            }
            Self::PutScram(name, _) => write!(f, "set the password of user {name}"),
            Self::RemoveScram(name, mechanism) => {
                write!(f, "remove {} of user {name}", mechanism.as_str())
            }
        }
    }
}

impl AccessPolicy {
    /// Applies a change and returns the user, role or tenant that it changed or removed.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] and leaves the policy unchanged if the change is invalid.
    pub fn change(&mut self, change: Change) -> Result<Grantee, ChangeError> {
        match change {
            Change::PutFirstUser(_) if self.has_users() => {
                Err(AccessPolicyError::UsersExist.into())
            }
            Change::CreateUser(user) if self.user(&user.name).is_some() => {
                Err(AccessPolicyError::NameInUse.into())
            }
            Change::PutUser(user) | Change::CreateUser(user) | Change::PutFirstUser(user) => {
                self.put_checked(user)
            }
            Change::Edit(name, edit) => {
                let user = edit.apply(&name, self.user(&name).map(|user| &**user));
                let user = user.ok_or_else(|| match self.user(&name) {
                    Some(_) => ChangeError::NotFound(format!("token of user {name}")),
                    None => ChangeError::NotFound(format!("user {name}")),
                })?;
                self.put_checked(user)
            }
            Change::RemoveUser(name) => match self.delete_user(&name) {
                true => Ok(Grantee::User(name)),
                false => Err(ChangeError::NotFound(Grantee::User(name).to_string())),
            },

            Change::PutRole(role) => self.put_checked_role(role),
            Change::RemoveRole(name) => match self.remove_role(&name)? {
                true => Ok(Grantee::Role(name)),
                false => Err(ChangeError::NotFound(Grantee::Role(name).to_string())),
            },

            // Each closure returns whether it has succeeded. Only revoking a missing grant fails.
            Change::Grant(grantee, grant) => self.edit_grants(grantee, |grants| {
                if !grants.contains(&grant) {
                    grants.push(grant.clone());
                }
                true
            }),
            Change::Revoke(grantee, grant) => self.edit_grants(grantee, |grants| {
                let before = grants.len();
                grants.retain(|existing| *existing != grant);
                grants.len() < before
            }),
            Change::PutQuota(grantee, quota) => self.put_checked_quota(grantee, quota),

            Change::PutScram(name, credentials) => {
                let mut user = self.cloned_or_new_user(&name);
                user.set_password(credentials);
                self.put_checked(user)
            }
            Change::RemoveScram(name, mechanism) => self.remove_scram(&name, mechanism),
        }
    }

    fn cloned_or_new_user(&self, name: &str) -> User {
        match self.user(name) {
            Some(user) => (**user).clone(),
            None => User::new(name),
        }
    }

    fn put_checked_quota(
        &mut self,
        grantee: Grantee,
        quota: Quota,
    ) -> Result<Grantee, ChangeError> {
        let exists = match &grantee {
            Grantee::User(name) => self.user(name).is_some(),
            Grantee::Role(name) => self.role(name).is_some(),
            // The policy does not know the tenants, so the caller checks that it exists.
            Grantee::Tenant(_) => true,
        };
        if !exists {
            return Err(ChangeError::NotFound(grantee.to_string()));
        }

        self.put_quota(grantee.clone(), quota);
        Ok(grantee)
    }

    /// Applies [`Change::RemoveScram`].
    fn remove_scram(&mut self, name: &str, mechanism: Mechanism) -> Result<Grantee, ChangeError> {
        let missing =
            || ChangeError::NotFound(format!("{} credential of user {name}", mechanism.as_str()));
        let mut user = (**self.user(name).ok_or_else(missing)?).clone();
        if !user.credentials.iter().any(|existing| existing.name() == mechanism.as_str()) {
            return Err(missing());
        }

        user.credentials.retain(|existing| {
            let is_hash = matches!(existing, Credential::Password { .. });
            !is_hash && existing.name() != mechanism.as_str()
        });
        self.put_checked(user)
    }

    /// Checks that the change from `before` to this policy does not lock out its author `by`, by
    /// removing either the permission to manage users or the last password or nkey.
    ///
    /// # Errors
    ///
    /// Returns [`AccessPolicyError::SelfLockout`] if it does.
    pub fn check_self_lockout(
        &self,
        by: &Identity,
        before: &Self,
    ) -> Result<(), AccessPolicyError> {
        // Check the user rather than the token in use, because users can delete their own tokens.
        let by = Identity { scope: None, credential_digest: None, ..by.clone() };
        if !before.can_change_users(&by) {
            return Ok(());
        }

        let is_local =
            |policy: &Self| policy.user(&by.user).is_some_and(|user| user.has_local_credential());
        // An externally authenticated user who gets a local password becomes a local user and loses
        // the external roles.
        let became_local = is_local(self) && !is_local(before);
        let after = if became_local { Identity::builtin(&by.user) } else { by.clone() };

        let lost_credential = is_local(before) && !is_local(self);
        let is_locked_out = !self.can_change_users(&after)
            || self.tenant(&after) != before.tenant(&by)
            || lost_credential;
        if is_locked_out { Err(AccessPolicyError::SelfLockout) } else { Ok(()) }
    }

    /// Returns `true` if the identity can manage the users of the server or of its tenant.
    fn can_change_users(&self, identity: &Identity) -> bool {
        self.permissions(identity, b"").allows(Action::Alter, ResourceKind::Admin, b"users")
    }

    /// Edits the grants of a user or role, which is created if necessary. `change` returns `false`
    /// to report that the grant was not found.
    fn edit_grants(
        &mut self,
        grantee: Grantee,
        change: impl FnOnce(&mut Vec<Grant>) -> bool,
    ) -> Result<Grantee, ChangeError> {
        match &grantee {
            Grantee::User(name) => {
                let mut user = self.cloned_or_new_user(name);
                if !change(&mut user.grants) {
                    return Err(ChangeError::NotFound(format!("grant of {grantee}")));
                }
                self.put_checked(user)
            }
            Grantee::Role(name) => {
                let mut role = match self.role(name) {
                    Some(role) => (*role).clone(),
                    None => Role { name: name.clone(), ..Role::default() },
                };
                if !change(&mut role.grants) {
                    return Err(ChangeError::NotFound(format!("grant of {grantee}")));
                }
                self.put_checked_role(role)
            }
            Grantee::Tenant(_) => Err(ChangeError::NotFound(format!("grant of {grantee}"))),
        }
    }

    fn put_checked(&mut self, user: User) -> Result<Grantee, ChangeError> {
        user.check()?;
        let grantee = Grantee::User(user.name.clone());
        self.put_user(user)?;
        Ok(grantee)
    }

    fn put_checked_role(&mut self, role: Role) -> Result<Grantee, ChangeError> {
        role.check()?;
        let grantee = Grantee::Role(role.name.clone());
        self.put_role(role)?;
        Ok(grantee)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(text: &str) -> Grant {
        text.parse().expect(text)
    }

    #[test]
    fn grants_are_added_and_revoked_individually() {
        let mut policy = AccessPolicy::default();
        for grantee in [Grantee::User("ada".to_owned()), Grantee::Role("r".to_owned())] {
            let one = grant("allow publish subject a");
            for _ in 0..2 {
                policy.change(Change::Grant(grantee.clone(), one.clone())).expect("granted");
            }
            policy
                .change(Change::Grant(grantee.clone(), grant("deny publish subject b")))
                .expect("granted");
            let count = match &grantee {
                Grantee::User(name) => policy.user(name).expect("created").grants.len(),
                Grantee::Role(name) => policy.role(name).expect("created").grants.len(),
                Grantee::Tenant(_) => unreachable!("the test has no tenant"),
            };
            assert_eq!(count, 2, "a duplicate grant is ignored");
            let revoke = Change::Revoke(grantee.clone(), one);
            assert_eq!(policy.change(revoke.clone()), Ok(grantee));
            assert!(matches!(policy.change(revoke), Err(ChangeError::NotFound(_))));
        }
    }

    #[test]
    fn role_is_removable_only_when_unassigned() {
        let mut policy = AccessPolicy::default();
        for name in ["reader", "anonymous"] {
            let role = Role { name: name.to_owned(), ..Role::default() };
            policy.change(Change::PutRole(role)).expect("put");
        }
        let roles = vec!["reader".to_owned(), "anonymous".to_owned()];
        policy.change(Change::PutUser(User { roles, ..User::new("ada") })).expect("put");
        let remove = |name: &str| Change::RemoveRole(name.to_owned());
        let has_users = AccessPolicyError::HasUsers("reader".to_owned(), "ada".to_owned());
        assert_eq!(policy.change(remove("reader")), Err(ChangeError::Policy(has_users)));
        policy.change(remove("anonymous")).expect("a built-in role is reset even when assigned");
        policy.change(Change::PutUser(User::new("ada"))).expect("put");
        policy.change(remove("reader")).expect("the role is unassigned");
        assert!(matches!(policy.change(remove("reader")), Err(ChangeError::NotFound(_))));
    }

    #[test]
    fn self_lockout_is_rejected() {
        let alter_users = grant("allow alter admin users");
        let token = Credential::token("", b"t", None);
        let password = Credential::scram(Mechanism::Sha256, "secret", b"a salt of 8", 4096);
        let mut policy = AccessPolicy::default();
        policy
            .change(Change::Grant(Grantee::Role("chief".to_owned()), alter_users.clone()))
            .expect("put");
        let ada = User {
            roles: vec!["chief".to_owned()],
            credentials: vec![token.clone(), password.expect("within the limits")],
            ..User::new("ada")
        };
        policy.change(Change::PutUser(ada.clone())).expect("put");
        let digest = token.digest().expect("a token has one");
        let by =
            Identity { credential_digest: Some(digest.clone().into()), ..Identity::builtin("ada") };
        let check = |change: &Change| {
            let mut after = policy.clone();
            after.change(change.clone()).expect("the change is valid");
            after.check_self_lockout(&by, &policy)
        };
        for change in [
            Change::RemoveUser("ada".to_owned()),
            Change::PutUser(User::new("ada")),
            Change::PutUser(User { enabled: false, ..ada.clone() }),
            Change::PutUser(User { tenant: "acme".into(), ..ada.clone() }),
            Change::Grant(Grantee::User("ada".to_owned()), grant("deny alter admin **")),
            Change::Revoke(Grantee::Role("chief".to_owned()), alter_users.clone()),
            Change::RemoveScram("ada".to_owned(), Mechanism::Sha256),
        ] {
            assert_eq!(check(&change), Err(AccessPolicyError::SelfLockout), "{change}");
        }
        for change in [
            Change::PutUser(User { roles: Vec::new(), grants: vec![alter_users], ..ada }),
            Change::Edit("ada".to_owned(), Edit::RemoveToken(digest)),
        ] {
            assert_eq!(check(&change), Ok(()), "{change}");
        }
    }

    #[test]
    fn self_lockout_is_rejected_when_external_admin_sets_local_password() {
        let mut before = AccessPolicy::default();
        let role = Grantee::Role("chief".to_owned());
        before.change(Change::Grant(role, grant("allow alter admin users"))).expect("put");
        let roles = std::iter::once("chief".to_owned()).collect();
        let by = Identity { roles, builtin: false, ..Identity::builtin("ada") };
        let password = Credential::scram(Mechanism::Sha256, "secret", b"a salt of 8", 4096);
        let password = password.expect("within the limits");
        for (name, expected) in [("ada", Err(AccessPolicyError::SelfLockout)), ("ben", Ok(()))] {
            let mut after = before.clone();
            let change = Change::PutScram(name.to_owned(), vec![password.clone()]);
            after.change(change).expect("the change is valid");
            assert_eq!(after.check_self_lockout(&by, &before), expected, "{name}");
        }
    }

    #[test]
    fn quota_follows_its_user_or_role() {
        let mut policy = AccessPolicy::default();
        let quota_of = |connections| Quota { connections: Some(connections), ..Quota::default() };
        let ada = Grantee::User("ada".to_owned());
        let put = Change::PutQuota(ada.clone(), quota_of(1));
        assert!(matches!(policy.change(put.clone()), Err(ChangeError::NotFound(_))));
        let user = User { roles: vec!["r".to_owned()], ..User::new("ada") };
        policy.change(Change::PutUser(user)).expect("put");
        policy.change(Change::PutRole(Role { name: "r".into(), ..Role::default() })).expect("put");
        let is = |policy: &AccessPolicy| policy.quota(&Identity::builtin("ada"));
        assert_eq!(is(&policy), Quota::default());
        policy.change(Change::PutQuota(Grantee::Role("r".to_owned()), quota_of(5))).expect("put");
        assert_eq!(is(&policy), quota_of(5));
        policy.change(put).expect("put");
        assert_eq!(is(&policy), quota_of(1), "the user quota overrides the role quota");
        policy.change(Change::RemoveUser("ada".to_owned())).expect("removed");
        assert!(policy.quota_of(&ada).is_empty());
    }

    #[test]
    fn scram_change_replaces_all_forms_of_the_password() {
        let mut policy = AccessPolicy::default();
        let scram = |mechanism, password| {
            Credential::scram(mechanism, password, b"a salt of 8", 4096).expect("within the limits")
        };
        let both = |password| {
            [Mechanism::Sha256, Mechanism::Sha512].map(|one| scram(one, password)).to_vec()
        };
        let authenticates = |policy: &AccessPolicy, password: &[u8]| {
            policy
                .user("ada")
                .expect("the user exists")
                .credentials
                .iter()
                .any(|one| one.is_password(password))
        };
        let mut credentials = both("old");
        credentials.push(Credential::password(b"old", &[1; 16]).expect("a password"));
        credentials.push(Credential::token("laptop", b"token", None));
        policy.change(Change::PutUser(User { credentials, ..User::new("ada") })).expect("put");

        let put = |credentials| Change::PutScram("ada".to_owned(), credentials);
        policy.change(put(vec![scram(Mechanism::Sha256, "new")])).expect("set");
        assert!(authenticates(&policy, b"new") && !authenticates(&policy, b"old"));
        assert_eq!(
            policy.user("ada").expect("the user exists").credentials.len(),
            2,
            "the token is kept"
        );
        let twice = vec![scram(Mechanism::Sha256, "a"), scram(Mechanism::Sha256, "b")];
        assert!(matches!(policy.change(put(twice)), Err(ChangeError::Invalid(_))));

        let mut credentials = both("new");
        credentials.push(Credential::password(b"new", &[1; 16]).expect("a password"));
        policy.change(Change::PutUser(User { credentials, ..User::new("ada") })).expect("put");
        let remove = |mechanism| Change::RemoveScram("ada".to_owned(), mechanism);
        policy.change(remove(Mechanism::Sha512)).expect("the credential exists");
        let left = &policy.user("ada").expect("the user exists").credentials;
        assert_eq!(
            left,
            &[scram(Mechanism::Sha256, "new")],
            "only the other SCRAM mechanism remains"
        );
        assert!(matches!(policy.change(remove(Mechanism::Sha512)), Err(ChangeError::NotFound(_))));
        policy.change(remove(Mechanism::Sha256)).expect("the credential exists");
        assert!(!authenticates(&policy, b"new"));
    }
}
