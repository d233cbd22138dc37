//! All users and roles, and from an identity to what it may do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use thiserror::Error;

use crate::credential::token_digest;
use crate::permissions::{Permissions, PermissionsBuilder};
use crate::{Credential, Grant, Grantee, Quota, ResourceKind, Role, User};

/// The role that may do everything; it cannot be changed.
pub const ADMIN: &str = "admin";
/// The role of clients that did not log in, where they need not: everything but `admin`, until it
/// is changed.
pub const ANONYMOUS: &str = "anonymous";

/// Most users, and most roles.
const OBJECTS_MAX: usize = 1_000_000;

/// Who a client turned out to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The user's name; empty for a client that did not log in.
    pub user: Arc<str>,
    /// The tenant that the credentials or the listener name; that of a built-in user is the user's.
    pub tenant: Arc<str>,
    /// Roles that the authenticator knows of, besides those of a built-in user of this name.
    pub roles: Arc<[String]>,
    /// Grants that the credentials themselves carry.
    pub grants: Arc<[Grant]>,
    /// A user of the policy; one that is gone or disabled may do nothing.
    pub builtin: bool,
    /// Only what these of the roles allow is allowed; what anything denies stays denied.
    pub scope: Option<Arc<[String]>>,
    /// When what proved it ends, in milliseconds since 1970 (UTC); its connection ends then.
    pub expires_ms: Option<i64>,
    /// The digest of the token or nkey that proved it; when its user has it no more, the connection ends.
    pub credential_digest: Option<Arc<[u8]>>,
}

impl Identity {
    /// A client that did not log in.
    pub fn anonymous() -> Self {
        let roles = vec![ANONYMOUS.to_owned()].into();
        Self { roles, builtin: false, ..Self::builtin("") }
    }

    /// A user of the policy.
    pub fn builtin(user: &str) -> Self {
        Self {
            user: user.into(),
            tenant: "".into(),
            roles: Arc::default(),
            grants: Arc::default(),
            builtin: true,
            scope: None,
            expires_ms: None,
            credential_digest: None,
        }
    }

    /// Whether it did not log in.
    pub fn is_anonymous(&self) -> bool {
        self.user.is_empty()
    }
}

/// Why a change is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PolicyError {
    /// The role of that name is fixed.
    #[error("the role admin is fixed")]
    ImmutableRole,
    /// Users have the role.
    #[error("users have the role {0:?}, such as {1:?}; take it from them first")]
    HasUsers(String, String),
    /// Whoever asks could not take it back.
    #[error("you could not change users any more; ask as another administrator")]
    SelfLockout,
    /// There are too many.
    #[error("at most {OBJECTS_MAX} users and as many roles")]
    TooMany,
}

/// All users and roles. A clone is cheap: what is large is shared.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    users: Arc<BTreeMap<String, Arc<User>>>,
    roles: Arc<BTreeMap<String, Arc<Role>>>,
    quotas: Arc<BTreeMap<Grantee, Quota>>,
    /// The digests of all tokens and nkeys, with the names of their users.
    digest_index: Arc<BTreeSet<(Vec<u8>, String)>>,
}

impl Policy {
    /// The user of this name.
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// The role of this name, the built-in ones too.
    pub fn role(&self, name: &str) -> Option<Arc<Role>> {
        match self.roles.get(name) {
            Some(role) => Some(role.clone()),
            None if name == ADMIN || name == ANONYMOUS => Some(Arc::new(builtin(name))),
            None => None,
        }
    }

    /// The role of this name, unless it is a built-in one as it was.
    pub fn stored_role(&self, name: &str) -> Option<&Arc<Role>> {
        self.roles.get(name)
    }

    /// All users in the order of their names, after this one.
    pub fn users_after(&self, name: &str) -> impl Iterator<Item = &Arc<User>> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.users.range::<str, _>((Excluded(name), Unbounded)).map(|(_, user)| user)
    }

    /// A user of this tenant.
    pub fn user_of_tenant(&self, tenant: &str) -> Option<&Arc<User>> {
        self.users.values().find(|user| user.tenant == tenant)
    }

    /// All roles in the order of their names, the built-in ones too.
    pub fn roles(&self) -> Vec<Arc<Role>> {
        let mut all: BTreeMap<&str, Arc<Role>> =
            self.roles.iter().map(|(name, role)| (name.as_str(), role.clone())).collect();
        for name in [ADMIN, ANONYMOUS] {
            all.entry(name).or_insert_with(|| Arc::new(builtin(name)));
        }
        all.into_values().collect()
    }

    /// The user whom this token stands for at this time, and what is kept of the token.
    pub fn user_with_token(&self, token: &[u8], unix_ms: i64) -> Option<(&User, &Credential)> {
        self.user_with(token, |credential| credential.is_token(token, unix_ms))
    }

    /// The user who signed the nonce with the seed of this public nkey, and the nkey.
    pub fn user_with_nkey(
        &self,
        key: &[u8],
        nonce: &[u8],
        signature: &[u8],
    ) -> Option<(&User, &Credential)> {
        self.user_with(key, |credential| credential.is_signature(nonce, signature))
    }

    /// The user who has this token or nkey, if what is asked of one of the credentials holds.
    fn user_with(
        &self,
        text: &[u8],
        verify: impl Fn(&Credential) -> bool,
    ) -> Option<(&User, &Credential)> {
        let digest = token_digest(text);
        let from = (digest.clone(), String::new());
        let (_, name) =
            self.digest_index.range(from..).next().filter(|(found, _)| *found == digest)?;
        let user = self.user(name)?;
        let own = |one: &&Credential| one.digest().as_ref() == Some(&digest) && verify(one);
        Some((user, user.credentials.iter().find(own)?))
    }

    /// Whether there is a user.
    pub fn has_users(&self) -> bool {
        !self.users.is_empty()
    }

    /// Adds or replaces a user.
    ///
    /// # Errors
    ///
    /// [`PolicyError::TooMany`].
    pub fn put_user(&mut self, user: User) -> Result<(), PolicyError> {
        if self.users.len() >= OBJECTS_MAX && !self.users.contains_key(&user.name) {
            return Err(PolicyError::TooMany);
        }
        self.remove_digests(&user.name);
        let digests: Vec<_> = digests_of(&user).collect();
        if !digests.is_empty() {
            Arc::make_mut(&mut self.digest_index).extend(digests);
        }
        Arc::make_mut(&mut self.users).insert(user.name.clone(), Arc::new(user));
        Ok(())
    }

    /// Removes a user; whether there was one.
    pub fn remove_user(&mut self, name: &str) -> bool {
        self.put_quota(Grantee::User(name.to_owned()), Quota::default());
        self.remove_digests(name);
        self.users.contains_key(name) && Arc::make_mut(&mut self.users).remove(name).is_some()
    }

    fn remove_digests(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else { return };
        for token in digests_of(user) {
            Arc::make_mut(&mut self.digest_index).remove(&token);
        }
    }

    /// Adds or replaces a role.
    ///
    /// # Errors
    ///
    /// [`PolicyError`].
    pub fn put_role(&mut self, role: Role) -> Result<(), PolicyError> {
        if role.name == ADMIN {
            return Err(PolicyError::ImmutableRole);
        }
        if self.roles.len() >= OBJECTS_MAX && !self.roles.contains_key(&role.name) {
            return Err(PolicyError::TooMany);
        }
        Arc::make_mut(&mut self.roles).insert(role.name.clone(), Arc::new(role));
        Ok(())
    }

    /// Removes a role that no user has; whether there was one. A changed built-in one is as it was.
    ///
    /// # Errors
    ///
    /// [`PolicyError::HasUsers`]: one made later under this name would be theirs at once.
    pub fn remove_role(&mut self, name: &str) -> Result<bool, PolicyError> {
        if !self.roles.contains_key(name) {
            return Ok(false);
        }
        let has_role = |user: &&Arc<User>| user.roles.iter().any(|role| role == name);
        if name != ANONYMOUS
            && let Some(user) = self.users.values().find(has_role)
        {
            return Err(PolicyError::HasUsers(name.to_owned(), user.name.clone()));
        }
        self.put_quota(Grantee::Role(name.to_owned()), Quota::default());
        Arc::make_mut(&mut self.roles).remove(name);
        Ok(true)
    }

    /// What is said of this user, role or tenant alone.
    pub fn quota_of(&self, grantee: &Grantee) -> Quota {
        self.quotas.get(grantee).copied().unwrap_or_default()
    }

    /// All that say something, in the order of their ids.
    pub fn quotas(&self) -> impl Iterator<Item = (&Grantee, &Quota)> {
        self.quotas.iter()
    }

    /// Says what a user, role or tenant may take; an empty quota says nothing.
    pub fn put_quota(&mut self, grantee: Grantee, quota: Quota) {
        if quota.is_empty() {
            if self.quotas.contains_key(&grantee) {
                Arc::make_mut(&mut self.quotas).remove(&grantee);
            }
        } else {
            Arc::make_mut(&mut self.quotas).insert(grantee, quota);
        }
    }

    /// What this identity may take at most, as far as anything is said of it.
    pub fn quota(&self, identity: &Identity) -> Quota {
        if self.quotas.is_empty() {
            return Quota::default();
        }
        let user = self.users.get(&*identity.user).filter(|_| identity.builtin);
        let own = user.map_or(&[][..], |user| &user.roles);
        let roles = identity.roles.iter().chain(own);
        let of_roles = roles.fold(Quota::default(), |all, role| {
            all.or_max(self.quota_of(&Grantee::Role(role.clone())))
        });
        match user {
            Some(user) => self.quota_of(&Grantee::User(user.name.clone())).or(of_roles),
            None => of_roles,
        }
    }

    /// Whether this identity is let in at all.
    pub fn is_active(&self, identity: &Identity) -> bool {
        let has = |user: &Arc<User>, digest_bytes| {
            user.credentials
                .iter()
                .any(|credential| credential.digest().as_deref() == Some(digest_bytes))
        };
        let is_known = |user: &Arc<User>| {
            user.enabled
                && identity
                    .credential_digest
                    .as_deref()
                    .is_none_or(|digest_bytes| has(user, digest_bytes))
        };
        !identity.builtin || self.users.get(&*identity.user).is_some_and(is_known)
    }

    /// Whether this policy says the same of this identity as one from which it was made: its user and
    /// roles are the same, and so are all quotas.
    pub fn is_unchanged_for(&self, identity: &Identity, before: &Self) -> bool {
        let user = self.users.get(&*identity.user);
        let own = user.map_or(&[][..], |user| &user.roles);
        let is_same = |role| is_shared(self.roles.get(role), before.roles.get(role));
        Arc::ptr_eq(&self.quotas, &before.quotas)
            && is_shared(user, before.users.get(&*identity.user))
            && identity.roles.iter().chain(own).all(is_same)
    }

    /// The tenant whose data this identity works on; empty = the one that is there from the start.
    pub fn tenant<'a>(&'a self, identity: &'a Identity) -> &'a str {
        match self.users.get(&*identity.user).filter(|_| identity.builtin) {
            Some(user) => &user.tenant,
            None => &identity.tenant,
        }
    }

    /// What this identity may do as a client that calls itself so.
    pub fn permissions(&self, identity: &Identity, client: &[u8]) -> Permissions {
        let mut rules = PermissionsBuilder::new(identity.user.as_bytes(), client);
        if !self.is_active(identity) {
            return rules.finish();
        }
        let builtin = self.users.get(&*identity.user).filter(|_| identity.builtin);
        let own = builtin.map_or(&[][..], |user| &user.roles);
        for name in identity.roles.iter().chain(own) {
            if let Some(role) = self.role(name) {
                rules.include_allow_rules =
                    identity.scope.as_ref().is_none_or(|scope| scope.contains(name));
                rules.add(&format!("role {name}"), &role.grants);
            }
        }
        rules.include_allow_rules = identity.scope.is_none();
        rules.add("the credentials", &identity.grants);
        if let Some(user) = builtin {
            rules.add(&format!("user {}", user.name), &user.grants);
        }
        rules.finish()
    }
}

/// Whether both are there and one object, or neither is.
fn is_shared<T>(one: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

/// What the user is found by without a name.
fn digests_of(user: &User) -> impl Iterator<Item = (Vec<u8>, String)> {
    let digests = user.credentials.iter().filter_map(Credential::digest);
    digests.map(|digest| (digest, user.name.clone()))
}

/// A role as it is before it is changed.
fn builtin(name: &str) -> Role {
    let grants = ResourceKind::ALL
        .into_iter()
        .filter(|kind| name == ADMIN || *kind != ResourceKind::Admin)
        .map(|kind| format!("allow all {} **", kind.as_str()).parse().expect("a valid grant"))
        .collect();
    Role { name: name.to_owned(), grants }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Action, Decision};

    fn user(name: &str, grants: &[&str]) -> User {
        let grants = grants.iter().map(|text| text.parse().expect(text)).collect();
        User { grants, ..User::new(name) }
    }

    #[test]
    fn nothing_is_allowed_that_no_grant_allows() {
        let mut policy = Policy::default();
        policy.put_user(user("ada", &[])).expect("room");
        let permissions = policy.permissions(&Identity::builtin("ada"), b"");
        for kind in ResourceKind::ALL {
            for action in [Action::Publish, Action::Consume, Action::Describe] {
                assert_eq!(permissions.decide(action, kind, b"x"), Decision::NoMatch);
            }
        }
    }

    #[test]
    fn users_that_are_gone_or_disabled_may_do_nothing() {
        let mut policy = Policy::default();
        let ada = User { enabled: false, ..user("ada", &["allow all subject **"]) };
        policy.put_user(ada).expect("room");
        for name in ["ada", "bob"] {
            assert!(!policy.is_active(&Identity::builtin(name)));
            let permissions = policy.permissions(&Identity::builtin(name), b"");
            assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"x"));
        }
    }

    #[test]
    fn a_token_names_its_user_as_long_as_it_holds() {
        let mut policy = Policy::default();
        let with = |token: &[u8]| User {
            credentials: vec![Credential::token("", token, Some(1000))],
            ..user("ada", &[])
        };
        policy.put_user(with(b"one")).expect("room");
        let name = |policy: &Policy, token: &[u8], at| {
            policy.user_with_token(token, at).map(|(user, _)| user.name.clone())
        };
        assert_eq!(name(&policy, b"one", 0).as_deref(), Some("ada"));
        assert_eq!(name(&policy, b"one", 1000), None);
        assert_eq!(name(&policy, b"two", 0), None);
        let digest_bytes = policy.user_with_token(b"one", 0).and_then(|(_, one)| one.digest());
        let identity =
            Identity { credential_digest: digest_bytes.map(Arc::from), ..Identity::builtin("ada") };
        assert!(policy.is_active(&identity));
        policy.put_user(with(b"two")).expect("room");
        assert_eq!(name(&policy, b"one", 0), None, "it was replaced");
        assert!(policy.is_active(&Identity::builtin("ada")) && !policy.is_active(&identity));
        assert!(policy.remove_user("ada") && name(&policy, b"two", 0).is_none());
    }

    #[test]
    fn a_scope_takes_away_and_gives_nothing() {
        let mut policy = Policy::default();
        let role = |name: &str, grant: &str| Role {
            name: name.to_owned(),
            grants: vec![grant.parse().expect(grant)],
        };
        policy.put_role(role("read", "allow consume subject **")).expect("room");
        policy.put_role(role("write", "allow publish subject **")).expect("room");
        policy.put_role(role("other", "allow purge queue **")).expect("room");
        let roles = vec!["read".to_owned(), "write".to_owned()];
        let grants = ["deny consume subject secret", "allow create queue **"];
        policy.put_user(User { roles, ..user("ada", &grants) }).expect("room");
        let scope = Some(vec!["read".to_owned(), "other".to_owned()].into());
        let permissions = policy.permissions(&Identity { scope, ..Identity::builtin("ada") }, b"");
        assert!(permissions.allows(Action::Consume, ResourceKind::Subject, b"a"));
        assert!(
            !permissions.allows(Action::Consume, ResourceKind::Subject, b"secret"),
            "denied outside of it"
        );
        assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"a"), "not in it");
        assert!(
            !permissions.allows(Action::Create, ResourceKind::Queue, b"a"),
            "a grant of the user's own"
        );
        assert!(
            !permissions.allows(Action::Purge, ResourceKind::Queue, b"a"),
            "not a role of the user"
        );
    }

    #[test]
    fn a_change_concerns_only_those_whom_it_is_of() {
        let mut policy = Policy::default();
        let reader = || Role { name: "reader".to_owned(), grants: Vec::new() };
        policy.put_role(reader()).expect("room");
        policy
            .put_user(User { roles: vec!["reader".to_owned()], ..user("ada", &[]) })
            .expect("room");
        policy.put_user(user("bob", &[])).expect("room");
        let affected = |change: &dyn Fn(&mut Policy)| {
            let mut changed = policy.clone();
            change(&mut changed);
            ["ada", "bob"].map(|name| !changed.is_unchanged_for(&Identity::builtin(name), &policy))
        };
        assert_eq!(
            affected(&|policy| policy.put_user(user("eve", &[])).expect("room")),
            [false; 2]
        );
        assert_eq!(affected(&|policy| assert!(policy.remove_user("bob"))), [false, true]);
        assert_eq!(affected(&|policy| policy.put_role(reader()).expect("room")), [true, false]);
        let quota = Quota { connections: Some(1), ..Quota::default() };
        let limit = |policy: &mut Policy| policy.put_quota(Grantee::User("ada".to_owned()), quota);
        assert_eq!(affected(&limit), [true; 2], "quotas are one object");
    }

    #[test]
    fn the_built_in_roles_are_there() {
        let mut policy = Policy::default();
        let anonymous = policy.permissions(&Identity::anonymous(), b"");
        assert!(anonymous.allows(Action::Publish, ResourceKind::Subject, b"x"));
        assert!(!anonymous.allows(Action::Alter, ResourceKind::Admin, b"users"));
        let mut root = user("root", &[]);
        root.roles.push(ADMIN.to_owned());
        policy.put_user(root).expect("room");
        let root = policy.permissions(&Identity::builtin("root"), b"");
        assert!(root.allows(Action::Alter, ResourceKind::Admin, b"users"));
        let none = Role { name: ADMIN.to_owned(), grants: Vec::new() };
        assert_eq!(policy.put_role(none), Err(PolicyError::ImmutableRole));
        policy.put_role(Role { name: ANONYMOUS.to_owned(), grants: Vec::new() }).expect("changed");
        let anonymous = policy.permissions(&Identity::anonymous(), b"");
        assert!(!anonymous.allows(Action::Publish, ResourceKind::Subject, b"x"));
    }

    #[test]
    fn what_decided_is_told() {
        let mut policy = Policy::default();
        let grants = ["allow publish subject a/**", "deny publish subject a/secret"];
        policy.put_user(user("ada", &grants)).expect("room");
        let permissions = policy.permissions(&Identity::builtin("ada"), b"");
        let why = permissions.explain(Action::Publish, ResourceKind::Subject, b"a/secret");
        assert_eq!(why.decision, Decision::Denied);
        assert_eq!(why.reason, "deny publish subject a/secret (user ada)");
        let why = permissions.explain(Action::Publish, ResourceKind::Subject, b"b");
        assert_eq!(why.reason, "no grant allows publish subject b");
    }

    #[test]
    fn a_variable_that_stands_for_nothing_allows_nothing_and_denies_everything() {
        let mut policy = Policy::default();
        let grants = ["allow publish subject **", "deny publish subject c/${client}/**"];
        policy.put_user(user("ada", &grants)).expect("room");
        let permissions = policy.permissions(&Identity::builtin("ada"), b"#");
        assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"c/x"));
        let permissions = policy.permissions(&Identity::builtin("ada"), b"x");
        assert!(permissions.allows(Action::Publish, ResourceKind::Subject, b"c/y"));
        assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"c/x/1"));
    }

    proptest! {
        #[test]
        fn deny_beats_allow_in_every_order(
            patterns in proptest::collection::vec(("[ab/*]{1,5}", proptest::bool::ANY), 1..6),
            name in "[ab/]{0,5}",
            rotation in 0_usize..6,
        ) {
            prop_assume!(patterns.iter().all(|(pattern, _)| !pattern.contains("***")));
            let one = |pattern: &str, deny: &bool| {
                let effect = if *deny { "deny" } else { "allow" };
                format!("{effect} publish subject {pattern}")
            };
            let mut grants: Vec<String> = patterns.iter().map(|(p, d)| one(p, d)).collect();
            let decision = |grants: &[String]| {
                let mut policy = Policy::default();
                let texts: Vec<&str> = grants.iter().map(String::as_str).collect();
                policy.put_user(user("ada", &texts)).expect("room");
                let permissions = policy.permissions(&Identity::builtin("ada"), b"");
                permissions.decide(Action::Publish, ResourceKind::Subject, name.as_bytes())
            };
            let first = decision(&grants);
            let alone: Vec<Decision> = grants.iter().map(|g| decision(std::slice::from_ref(g))).collect();
            let expected = if alone.contains(&Decision::Denied) {
                Decision::Denied
            } else if alone.contains(&Decision::Allowed) {
                Decision::Allowed
            } else {
                Decision::NoMatch
            };
            prop_assert_eq!(first, expected);
            let by = rotation % grants.len();
            grants.rotate_left(by);
            prop_assert_eq!(decision(&grants), expected);
        }
    }
}
