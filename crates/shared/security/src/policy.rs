//! The security policy: all users, roles and quotas, and the permissions that they give to an
//! identity.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use thiserror::Error;

use crate::copies::is_inherited_deny;
use crate::cost::Holder;
use crate::credential::token_digest;
use crate::permissions::{Permissions, PermissionsBuilder};
use crate::{
    AccountUser, Credential, Grant, Grantee, PermissionsCompiler, Quota, ResourceKind, Role,
    TenantName, User,
};

/// The built-in role with all permissions. It cannot be changed.
pub const ADMIN: &str = "admin";
/// The built-in role of unauthenticated clients. By default it allows everything except the `admin`
/// kind.
pub const ANONYMOUS: &str = "anonymous";
/// The role whose grants apply to every client, with or without a user. It is empty until it is put.
pub const EVERYONE: &str = "*";

/// Maximum number of users, and of roles.
const OBJECTS_MAX: usize = 1_000_000;
/// The number of deleted users from which roles without a deny are no reason to remember one.
const DELETED_USERS_MAX: usize = 10_000;
/// The number of changes of users that [`AccessPolicy::changed_users`] can report.
const RECENT_CHANGES_MAX: usize = 1024;

/// The identity of a client after authentication.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Identity {
    /// The user name, or empty for an anonymous client.
    pub user: Arc<str>,
    /// The tenant given by the credentials or the listener. A built-in user's own tenant takes
    /// precedence.
    pub tenant: TenantName,
    /// Roles supplied by the authenticator, in addition to those of a built-in user.
    pub roles: Arc<[String]>,
    /// Grants that the credentials themselves carry.
    pub grants: Arc<[Grant]>,
    /// `true` for a user stored in the policy. Such an identity has no permissions once the user is
    /// deleted or disabled.
    pub builtin: bool,
    /// If set, only the allow grants of these roles apply. All deny grants still apply.
    pub scope: Option<Arc<[String]>>,
    /// The expiry of the credential as Unix time in milliseconds. The connection is closed at that
    /// time.
    pub expires_ms: Option<i64>,
    /// The digest of the token or nkey that was used. The connection is closed when the user no
    /// longer has it.
    pub credential_digest: Option<Arc<[u8]>>,
    /// Identifies the entry of the password file that was used. The connection is closed when it changes.
    pub file_entry: Option<u64>,
    /// Set if a NATS user JWT has proven the identity.
    pub account_user: Option<Arc<AccountUser>>,
}

impl Identity {
    /// Returns the identity of an unauthenticated client.
    pub fn anonymous() -> Self {
        let roles = vec![ANONYMOUS.to_owned()].into();
        Self { roles, builtin: false, ..Self::builtin("") }
    }

    /// Returns the identity of a user stored in the policy.
    pub fn builtin(user: &str) -> Self {
        Self {
            user: user.into(),
            tenant: TenantName::DEFAULT,
            roles: Arc::default(),
            grants: Arc::default(),
            builtin: true,
            scope: None,
            expires_ms: None,
            credential_digest: None,
            file_entry: None,
            account_user: None,
        }
    }

    /// Returns `true` for an unauthenticated client.
    pub fn is_anonymous(&self) -> bool {
        self.user.is_empty()
    }
}

/// The reason why the policy rejected a change.
#[derive(Clone, Debug, PartialEq, Eq, Error, wire::Wire)]
pub enum AccessPolicyError {
    /// The `admin` role cannot be changed.
    #[error("the built-in role admin cannot be changed")]
    ImmutableRole,
    /// The role is still assigned. Contains the role and one of its users.
    #[error("role {0:?} is still assigned to users, such as {1:?}; remove it from them first")]
    HasUsers(String, String),
    /// The change would lock out the administrator who makes it.
    #[error(
        "this change would remove your own permission to manage users; make it as another \
         administrator"
    )]
    SelfLockout,
    /// The first user cannot be created again.
    #[error("cannot create the first user, because a user already exists; log in instead")]
    UsersExist,
    /// A new user has the name of an existing one.
    #[error("the user already exists")]
    NameInUse,
    /// The limit on the number of users or roles is reached.
    #[error("limit of {OBJECTS_MAX} users or roles reached; delete unused ones")]
    TooMany,
}

/// All users, roles and quotas. Cloning is cheap, because the maps are copied on write.
#[derive(Clone, Debug, Default)]
pub struct AccessPolicy {
    /// A change copies only one path of this tree, because each device of a fleet can be a user.
    users: RedBlackTreeMapSync<String, Arc<User>>,
    /// The number of changes of users so far, and the names in the latest ones, newest first.
    user_changes: usize,
    recent_changes: Arc<VecDeque<Arc<str>>>,
    /// The roles and denies of deleted users, for [`Self::identity_for_denies`].
    deleted_users: RedBlackTreeMapSync<String, Arc<User>>,
    roles: Arc<BTreeMap<String, Arc<Role>>>,
    quotas: Arc<BTreeMap<Grantee, Quota>>,
    /// The digests of all tokens and nkeys, with the names of their users.
    digest_index: RedBlackTreeSetSync<(Vec<u8>, String)>,
    /// The tenants and names of the users that have their own deny for consuming messages.
    denied_users: RedBlackTreeSetSync<(TenantName, String)>,
    /// The tenants and names of the roles that have such a deny. See [`denied_tenants`].
    denied_roles: RedBlackTreeSetSync<(TenantName, String)>,
}

/// Returns the tenant of each deny of a role for consuming messages. A deny that applies in all tenants
/// counts for the default tenant.
fn denied_tenants(role: &Role) -> impl Iterator<Item = TenantName> {
    let denies = role.grants.iter().filter(|grant| is_inherited_deny(grant));
    denies.map(|deny| deny.tenant.as_deref().map(TenantName::from_grant_name).unwrap_or_default())
}

impl AccessPolicy {
    /// Returns the user with this name.
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// Returns the stored user of a built-in identity. An external login has none, even if a
    /// stored user has the same name.
    fn builtin_user(&self, identity: &Identity) -> Option<&Arc<User>> {
        if identity.builtin { self.user(&identity.user) } else { None }
    }

    /// Returns the role with this name, including the built-in roles.
    pub fn role(&self, name: &str) -> Option<Arc<Role>> {
        match self.roles.get(name) {
            Some(role) => Some(role.clone()),
            None if name == ADMIN || name == ANONYMOUS => Some(Arc::new(builtin(name))),
            None => None,
        }
    }

    /// Returns the role with this name, or `None` if it is missing or an unmodified built-in role.
    pub fn stored_role(&self, name: &str) -> Option<&Arc<Role>> {
        self.roles.get(name)
    }

    /// Iterates in name order over the users after `name`.
    pub fn users_after(&self, name: &str) -> impl Iterator<Item = &Arc<User>> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.users.range::<str, _>((Excluded(name), Unbounded)).map(|(_, user)| user)
    }

    /// Returns any one user of the tenant.
    pub fn user_of_tenant(&self, tenant: &TenantName) -> Option<&Arc<User>> {
        self.users.values().find(|user| user.tenant == *tenant)
    }

    /// Returns all roles in name order, including the built-in roles.
    pub fn roles(&self) -> Vec<Arc<Role>> {
        let mut all: BTreeMap<&str, Arc<Role>> =
            self.roles.iter().map(|(name, role)| (name.as_str(), role.clone())).collect();
        for name in [ADMIN, ANONYMOUS] {
            all.entry(name).or_insert_with(|| Arc::new(builtin(name)));
        }
        all.into_values().collect()
    }

    /// Returns the names of the roles whose allow grants apply to an identity.
    pub fn roles_of(&self, identity: &Identity) -> Vec<String> {
        let user_roles = self.builtin_user(identity).into_iter().flat_map(|user| &user.roles);
        let is_in_scope =
            |role: &&String| identity.scope.as_ref().is_none_or(|scope| scope.contains(role));
        identity.roles.iter().chain(user_roles).filter(is_in_scope).cloned().collect()
    }

    /// Returns the user and credential of a token that is valid at `unix_ms`.
    pub fn user_with_token(&self, token: &[u8], unix_ms: i64) -> Option<(&User, &Credential)> {
        self.user_with(token, |credential| credential.is_token(token, unix_ms))
    }

    /// Looks up a token or key by its digest and returns it with its user if `verify` accepts it.
    pub fn user_with(
        &self,
        text: &[u8],
        verify: impl Fn(&Credential) -> bool,
    ) -> Option<(&User, &Credential)> {
        let digest = token_digest(text);
        let from = (digest.clone(), String::new());
        let (next_digest, name) = self.digest_index.range(from..).next()?;
        if *next_digest != digest {
            return None;
        }

        let user = self.user(name)?;
        let credential = user.credentials.iter().find(|credential| {
            credential.digest().as_ref() == Some(&digest) && verify(credential)
        })?;
        Some((user, credential))
    }

    /// Returns `true` if at least one user exists.
    pub fn has_users(&self) -> bool {
        !self.users.is_empty()
    }

    /// Adds or replaces a user.
    ///
    /// # Errors
    ///
    /// Returns [`AccessPolicyError::TooMany`] at the user limit.
    pub fn put_user(&mut self, user: User) -> Result<(), AccessPolicyError> {
        if self.users.size() >= OBJECTS_MAX && !self.users.contains_key(&user.name) {
            return Err(AccessPolicyError::TooMany);
        }

        self.set_deleted_user(&user.name, None);
        self.remove_from_indexes(&user.name);
        if user.grants.iter().any(is_inherited_deny) {
            self.denied_users.insert_mut((user.tenant.clone(), user.name.clone()));
        }
        digests_of(&user).for_each(|digest| self.digest_index.insert_mut(digest));
        self.record_change(&user.name);
        self.users.insert_mut(user.name.clone(), Arc::new(user));
        Ok(())
    }

    /// Removes a user and the user's quota. Returns `false` if the user did not exist.
    pub fn remove_user(&mut self, name: &str) -> bool {
        self.put_quota(Grantee::User(name.to_owned()), Quota::default());
        self.remove_from_indexes(name);
        self.record_change(name);
        self.users.remove_mut(name)
    }

    fn record_change(&mut self, user: &str) {
        self.user_changes += 1;
        let recent = Arc::make_mut(&mut self.recent_changes);
        recent.truncate(RECENT_CHANGES_MAX - 1);
        recent.push_front(user.into());
    }

    /// Returns the users that have changed since `before`, from which this policy was cloned.
    /// Returns `None` if other identities may be affected too.
    pub fn changed_users(&self, before: &Self) -> Option<HashSet<Arc<str>>> {
        let count = self.user_changes.checked_sub(before.user_changes)?;
        let is_complete = count <= self.recent_changes.len()
            && Arc::ptr_eq(&self.roles, &before.roles)
            && Arc::ptr_eq(&self.quotas, &before.quotas);
        is_complete.then(|| self.recent_changes.iter().take(count).cloned().collect())
    }

    /// Returns the [`User::password_id`] of an identity, or 0 if it has not used a stored password.
    pub fn password_id(&self, identity: &Identity) -> u64 {
        let uses_password = identity.builtin && identity.credential_digest.is_none();
        if !uses_password {
            return 0;
        }
        self.user(&identity.user).map_or(0, |user| user.password_id())
    }

    /// Like [`Self::remove_user`], but remembers the user's roles and denies until its name is reused.
    pub(crate) fn delete_user(&mut self, name: &str) -> bool {
        let Some(user) = self.user(name) else { return false };
        let is_deny = |grant: &Grant| grant.effect == crate::Effect::Deny;
        let mut kept = User { credentials: Vec::new(), enabled: false, ..(**user).clone() };
        kept.grants.retain(is_deny);

        let can_deny = |role: &Arc<Role>| {
            self.deleted_users.size() < DELETED_USERS_MAX || role.grants.iter().any(is_deny)
        };
        let mut roles = kept.roles.iter().filter_map(|role| self.roles.get(role));
        // The external login of this name must not fall back to the default tenant.
        let sets_tenant = !user.tenant.is_default() && !user.has_local_credential();

        if sets_tenant || !kept.grants.is_empty() || roles.any(can_deny) {
            self.set_deleted_user(name, Some(kept));
        }
        self.remove_user(name)
    }

    /// Returns the roles and denies of a deleted user, if they are remembered.
    pub fn deleted_user(&self, name: &str) -> Option<&Arc<User>> {
        self.deleted_users.get(name)
    }

    /// Returns the tenant of an external login, or `None` if it must be refused. `claimed` is the default
    /// tenant unless its backend has named one. The roles of a login must not reach another tenant.
    pub fn tenant_of_external(&self, name: &str, claimed: &TenantName) -> Option<TenantName> {
        if let Some(user) = self.user(name) {
            return (claimed.is_default() || *claimed == user.tenant).then(|| user.tenant.clone());
        }
        let had_tenant = self.deleted_user(name).is_some_and(|user| !user.tenant.is_default());
        (!had_tenant || !claimed.is_default()).then(|| claimed.clone())
    }

    /// Sets the result of [`Self::deleted_user`].
    pub fn set_deleted_user(&mut self, name: &str, user: Option<User>) {
        if let Some(user) = user {
            self.deleted_users.insert_mut(name.to_owned(), Arc::new(user));
        } else {
            self.deleted_users.remove_mut(name);
        }
    }

    /// Returns an identity with the denies of a disabled or deleted user, for the messages and routes
    /// that the user has left behind. Its allows must not be used.
    pub fn identity_for_denies(&self, identity: &Identity) -> Identity {
        let mut result = Identity { builtin: false, ..identity.clone() };
        if let Some(user) = self.user(&identity.user).or_else(|| self.deleted_user(&identity.user))
        {
            result.tenant = user.tenant.clone();
            result.roles = identity.roles.iter().chain(&user.roles).cloned().collect();
            result.grants = identity.grants.iter().chain(&user.grants).cloned().collect();
        }
        result
    }

    /// Adds a user of another policy without copying it. Its tokens and keys are not indexed.
    pub(crate) fn share_user(&mut self, user: &Arc<User>) {
        self.users.insert_mut(user.name.clone(), user.clone());
    }

    /// Iterates over the remembered roles and denies of all deleted users.
    pub(crate) fn deleted_users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.deleted_users.values()
    }

    /// Returns `true` if another user has one of this user's tokens or keys.
    pub(crate) fn has_foreign_key(&self, user: &User) -> bool {
        digests_of(user).any(|(digest, _)| {
            let from = self.digest_index.range((digest.clone(), String::new())..);
            from.take_while(|(found, _)| *found == digest).any(|(_, name)| *name != user.name)
        })
    }

    /// Returns `true` if a stored user or role has a deny for consuming messages that can apply in a
    /// tenant. The denies of the default tenant count for every tenant, which its users may select.
    pub fn has_consume_deny(&self, tenant: &TenantName) -> bool {
        let has_entry = |tenant: &TenantName| {
            [&self.denied_users, &self.denied_roles].into_iter().any(|index| {
                let mut from = index.range((tenant.clone(), String::new())..);
                from.next().is_some_and(|(found, _)| found == tenant)
            })
        };
        has_entry(&TenantName::DEFAULT) || has_entry(tenant)
    }

    fn remove_from_denied_roles(&mut self, name: &str) {
        let Some(role) = self.roles.get(name) else { return };
        for tenant in denied_tenants(role) {
            self.denied_roles.remove_mut(&(tenant, name.to_owned()));
        }
    }

    fn remove_from_indexes(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else { return };
        self.denied_users.remove_mut(&(user.tenant.clone(), user.name.clone()));
        for token in digests_of(user) {
            self.digest_index.remove_mut(&token);
        }
    }

    /// Adds or replaces a role.
    ///
    /// # Errors
    ///
    /// Returns [`AccessPolicyError`] for the `admin` role or at the role limit.
    pub fn put_role(&mut self, role: Role) -> Result<(), AccessPolicyError> {
        if role.name == ADMIN {
            return Err(AccessPolicyError::ImmutableRole);
        }
        if self.roles.len() >= OBJECTS_MAX && !self.roles.contains_key(&role.name) {
            return Err(AccessPolicyError::TooMany);
        }

        self.remove_from_denied_roles(&role.name);
        for tenant in denied_tenants(&role) {
            self.denied_roles.insert_mut((tenant, role.name.clone()));
        }
        Arc::make_mut(&mut self.roles).insert(role.name.clone(), Arc::new(role));
        Ok(())
    }

    /// Removes a role, or resets a modified built-in role. Returns `false` if no such role was
    /// stored.
    ///
    /// # Errors
    ///
    /// Returns [`AccessPolicyError::HasUsers`] if the role is assigned. Otherwise its users would
    /// silently get a later role of the same name.
    pub fn remove_role(&mut self, name: &str) -> Result<bool, AccessPolicyError> {
        if !self.roles.contains_key(name) {
            return Ok(false);
        }

        let has_role = |user: &&Arc<User>| user.roles.iter().any(|role| role == name);
        if name != ANONYMOUS
            && let Some(user) = self.users.values().find(has_role)
        {
            return Err(AccessPolicyError::HasUsers(name.to_owned(), user.name.clone()));
        }

        self.put_quota(Grantee::Role(name.to_owned()), Quota::default());
        self.remove_from_denied_roles(name);
        Arc::make_mut(&mut self.roles).remove(name);
        Ok(true)
    }

    /// Returns the quota set directly on a user, role or tenant.
    pub fn quota_of(&self, grantee: &Grantee) -> Quota {
        self.quotas.get(grantee).copied().unwrap_or_default()
    }

    /// Iterates over all non-empty quotas, ordered by grantee id.
    pub fn quotas(&self) -> impl Iterator<Item = (&Grantee, &Quota)> {
        self.quotas.iter()
    }

    /// Sets the quota of a user, role or tenant. An empty quota removes the entry.
    pub fn put_quota(&mut self, grantee: Grantee, quota: Quota) {
        if quota.is_empty() {
            if self.quotas.contains_key(&grantee) {
                Arc::make_mut(&mut self.quotas).remove(&grantee);
            }
        } else {
            Arc::make_mut(&mut self.quotas).insert(grantee, quota);
        }
    }

    /// Returns the effective quota of an identity: the user's own limits, and otherwise the highest
    /// limit among its roles.
    pub fn quota(&self, identity: &Identity) -> Quota {
        if self.quotas.is_empty() {
            return Quota::default();
        }

        let user = self.builtin_user(identity);
        let user_roles = user.map_or(&[][..], |user| &user.roles);
        let roles = identity.roles.iter().chain(user_roles);
        let of_roles = roles.fold(Quota::default(), |highest, role| {
            highest.or_max(self.quota_of(&Grantee::Role(role.clone())))
        });
        match user {
            Some(user) => self.quota_of(&Grantee::User(user.name.clone())).or(of_roles),
            None => of_roles,
        }
    }

    /// Returns `false` if the identity's built-in user is deleted or disabled, or its token or nkey
    /// was removed.
    pub fn is_active(&self, identity: &Identity) -> bool {
        // An external login needs no stored user, but a disabled one of its name blocks it.
        let Some(user) = self.user(&identity.user) else { return !identity.builtin };
        if !user.enabled {
            return false;
        }

        if identity.builtin
            && let Some(used) = identity.credential_digest.as_deref()
        {
            return user.credentials.iter().any(|stored| stored.digest().as_deref() == Some(used));
        }
        true
    }

    /// Returns `true` if the identity's user, its roles and all quotas are unchanged since
    /// `before`, from which this policy was cloned.
    pub fn is_unchanged_for(&self, identity: &Identity, before: &Self) -> bool {
        let user = self.users.get(&*identity.user);
        let user_roles = user.map_or(&[][..], |user| &user.roles);
        let is_same = |role| is_shared(self.roles.get(role), before.roles.get(role));
        Arc::ptr_eq(&self.quotas, &before.quotas)
            && is_shared(self.roles.get(EVERYONE), before.roles.get(EVERYONE))
            && is_shared(user, before.users.get(&*identity.user))
            && identity.roles.iter().chain(user_roles).all(is_same)
    }

    /// Returns the tenant of an identity.
    pub fn tenant<'a>(&'a self, identity: &'a Identity) -> &'a TenantName {
        match self.builtin_user(identity) {
            Some(user) => &user.tenant,
            None => &identity.tenant,
        }
    }

    /// Compiles the permissions of an identity that uses the client id `client`.
    pub fn permissions(&self, identity: &Identity, client: &[u8]) -> Permissions {
        self.permissions_from(identity, client, None)
    }

    /// Like [`Self::permissions`], for a client whose address may be known.
    pub fn permissions_from(
        &self,
        identity: &Identity,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        self.permissions_in(self.tenant(identity), identity, client, address)
    }

    /// Returns `true` if the identity's built-in user has an allow grant for a specific tenant.
    pub fn has_tenant_grants(&self, identity: &Identity) -> bool {
        let Some(user) = self.builtin_user(identity) else { return false };
        user.grants
            .iter()
            .any(|grant| grant.effect == crate::Effect::Allow && grant.tenant.is_some())
    }

    /// Like [`Self::permissions_from`], in the given tenant.
    pub fn permissions_in(
        &self,
        tenant: &TenantName,
        identity: &Identity,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        self.compile_with_responses(tenant, None, identity, client, address)
    }

    /// Like [`Self::permissions_in`], in the tenant of a compiler. The denies for streams also apply to
    /// their subjects, and clients share the rules of large users and roles.
    pub fn compile_with(
        &self,
        compiler: &PermissionsCompiler,
        identity: &Identity,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        self.compile_with_responses(compiler.tenant(), Some(compiler), identity, client, address)
    }

    /// Compiles the permissions of an identity. If its NATS user JWT allows responses, they include
    /// a second set of permissions for these.
    fn compile_with_responses(
        &self,
        tenant: &TenantName,
        compiler: Option<&PermissionsCompiler>,
        identity: &Identity,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        let compile =
            |grants: &[Grant]| self.compile(tenant, compiler, identity, grants, client, address);
        let permissions = compile(&identity.grants);
        if identity.account_user.as_ref().is_none_or(|user| user.responses.is_none()) {
            return permissions;
        }

        // A response is exempt from the JWT's permissions to publish, but not from other denies.
        let is_kept = |grant: &&Grant| {
            grant.kind != ResourceKind::Subject || !grant.actions.has(crate::Action::Publish)
        };
        let kept = identity.grants.iter().filter(is_kept).cloned();
        let grants: Vec<Grant> = kept.chain("allow publish subject **".parse()).collect();
        permissions.with_responses(compile(&grants))
    }

    /// Compiles the permissions of an identity whose credentials carry `grants`.
    ///
    /// The grants come from its roles, the role `*`, its credentials and the stored user. Their
    /// denies always apply, but their allows only while `rules.include_allow_rules` is set.
    /// The scope of an identity, if it has one, lists the only roles whose allows it may use.
    fn compile(
        &self,
        tenant: &TenantName,
        compiler: Option<&PermissionsCompiler>,
        identity: &Identity,
        grants: &[Grant],
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        let mut rules = PermissionsBuilder::new(identity.user.as_bytes(), client);
        rules.tenant = tenant;
        rules.address = address;
        rules.compiler = compiler;

        // `builtin` means that the client has logged in as a stored user. It gets nothing once that
        // user is deleted or disabled. An external login of the same name gets only its denies.
        let is_active = self.is_active(identity);
        if !is_active && identity.builtin {
            return rules.finish();
        }

        let user = self.users.get(&*identity.user);
        for name in identity.roles.iter() {
            self.add_role_grants(&mut rules, identity, name, is_active);
        }
        if let Some(user) = user {
            for name in &user.roles {
                self.add_role_grants(&mut rules, identity, name, identity.builtin);
            }
        }

        // An identity with a scope gets allows only from the roles above.
        let can_allow = is_active && identity.scope.is_none();
        // A login with a NATS user JWT (`account_user`) gets only the denies of the role `*`.
        rules.include_allow_rules = can_allow && identity.account_user.is_none();
        if let Some(role) = self.roles.get(EVERYONE)
            && !crate::is_service_name(&identity.user)
        {
            rules.add_stored("role *", role, &role.grants, Holder::Role);
        }

        rules.include_allow_rules = can_allow;
        rules.add("the credentials", grants);
        if let Some(account_user) = &identity.account_user {
            rules.add_account_user(account_user);
        }

        if let Some(user) = user {
            rules.include_allow_rules = can_allow && identity.builtin;
            rules.add_stored(&format!("user {}", user.name), user, &user.grants, Holder::User);
        }
        rules.finish()
    }

    /// Adds the denies of a role, if it exists. With `can_allow`, adds its allows too, unless the
    /// scope of the identity excludes the role.
    fn add_role_grants(
        &self,
        rules: &mut PermissionsBuilder<'_>,
        identity: &Identity,
        name: &str,
        can_allow: bool,
    ) {
        let Some(role) = self.role(name) else { return };
        let is_in_scope =
            identity.scope.as_ref().is_none_or(|scope| scope.iter().any(|listed| listed == name));
        rules.include_allow_rules = can_allow && is_in_scope;
        rules.add_stored(&format!("role {name}"), &role, &role.grants, Holder::Role);
    }
}

/// The encoding lists the users, roles and quotas. Decoding builds the indexes again. Deleted users
/// are left out, because only kernels need them, and these read the stored rows.
impl wire::Wire for AccessPolicy {
    fn encode(&self, out: &mut wire::Encoder) {
        let users: Vec<_> = self.users.values().cloned().collect();
        let roles: Vec<_> = self.roles.values().cloned().collect();
        let quotas: Vec<_> =
            self.quotas().map(|(grantee, quota)| (grantee.clone(), *quota)).collect();
        out.fields(&[("users", &users), ("roles", &roles), ("quotas", &quotas)]);
    }

    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        let mut users = None::<Vec<_>>;
        let mut roles = None::<Vec<_>>;
        let mut quotas = None::<Vec<_>>;
        input.fields(&mut [
            ("users", &mut users),
            ("roles", &mut roles),
            ("quotas", &mut quotas),
        ])?;

        let invalid = |error| wire::DecodeError::invalid("policy", error);
        let mut policy = Self::default();
        for user in users.unwrap_or_default() {
            policy.put_user(user).map_err(invalid)?;
        }
        for role in roles.unwrap_or_default() {
            policy.put_role(role).map_err(invalid)?;
        }
        for (grantee, quota) in quotas.unwrap_or_default() {
            policy.put_quota(grantee, quota);
        }
        Ok(policy)
    }
}

/// Returns `true` if both are the same allocation or both are `None`.
pub(crate) fn is_shared<T>(one: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

/// Returns the user's entries in the digest index.
fn digests_of(user: &User) -> impl Iterator<Item = (Vec<u8>, String)> {
    let digests = user.credentials.iter().filter_map(Credential::digest);
    digests.map(|digest| (digest, user.name.clone()))
}

/// Returns the default definition of a built-in role.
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
    fn permissions_default_to_no_match() {
        let mut policy = AccessPolicy::default();
        policy.put_user(user("ada", &[])).expect("below the limit");
        let permissions = policy.permissions(&Identity::builtin("ada"), b"");
        for kind in ResourceKind::ALL {
            for action in [Action::Publish, Action::Consume, Action::Describe] {
                assert_eq!(permissions.decide(action, kind, b"x"), Decision::NoMatch);
            }
        }
    }

    #[test]
    fn deleted_or_disabled_user_has_no_permissions() {
        let mut policy = AccessPolicy::default();
        let ada = User { enabled: false, ..user("ada", &["allow all subject **"]) };
        policy.put_user(ada).expect("below the limit");
        for name in ["ada", "bob"] {
            assert!(!policy.is_active(&Identity::builtin(name)));
            let permissions = policy.permissions(&Identity::builtin(name), b"");
            assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"x"));
        }
    }

    #[test]
    fn token_identifies_user_until_expired_or_replaced() {
        let mut policy = AccessPolicy::default();
        let with = |token: &[u8]| User {
            credentials: vec![Credential::token("", token, Some(1000))],
            ..user("ada", &[])
        };
        policy.put_user(with(b"one")).expect("below the limit");
        let name = |policy: &AccessPolicy, token: &[u8], at| {
            policy.user_with_token(token, at).map(|(user, _)| user.name.clone())
        };
        assert_eq!(name(&policy, b"one", 0).as_deref(), Some("ada"));
        assert_eq!(name(&policy, b"one", 1000), None);
        assert_eq!(name(&policy, b"two", 0), None);
        let digest_bytes = policy.user_with_token(b"one", 0).and_then(|(_, one)| one.digest());
        let identity =
            Identity { credential_digest: digest_bytes.map(Arc::from), ..Identity::builtin("ada") };
        assert!(policy.is_active(&identity));
        policy.put_user(with(b"two")).expect("below the limit");
        assert_eq!(name(&policy, b"one", 0), None, "it was replaced");
        assert!(policy.is_active(&Identity::builtin("ada")) && !policy.is_active(&identity));
        assert!(policy.remove_user("ada") && name(&policy, b"two", 0).is_none());
    }

    #[test]
    fn scope_only_restricts_permissions() {
        let mut policy = AccessPolicy::default();
        let role = |name: &str, grant: &str| Role {
            name: name.to_owned(),
            grants: vec![grant.parse().expect(grant)],
        };
        policy.put_role(role("read", "allow consume subject **")).expect("below the limit");
        policy.put_role(role("write", "allow publish subject **")).expect("below the limit");
        policy.put_role(role("other", "allow purge queue **")).expect("below the limit");
        let roles = vec!["read".to_owned(), "write".to_owned()];
        let grants = ["deny consume subject secret", "allow create queue **"];
        policy.put_user(User { roles, ..user("ada", &grants) }).expect("below the limit");
        let scope = Some(vec!["read".to_owned(), "other".to_owned()].into());
        let permissions = policy.permissions(&Identity { scope, ..Identity::builtin("ada") }, b"");
        assert!(permissions.allows(Action::Consume, ResourceKind::Subject, b"a"));
        assert!(
            !permissions.allows(Action::Consume, ResourceKind::Subject, b"secret"),
            "a deny grant outside the scope applies"
        );
        assert!(
            !permissions.allows(Action::Publish, ResourceKind::Subject, b"a"),
            "the role is outside the scope"
        );
        assert!(
            !permissions.allows(Action::Create, ResourceKind::Queue, b"a"),
            "the user's own allow grant is outside the scope"
        );
        assert!(
            !permissions.allows(Action::Purge, ResourceKind::Queue, b"a"),
            "not a role of the user"
        );
    }

    #[test]
    fn change_affects_only_related_identities() {
        let mut policy = AccessPolicy::default();
        let reader = || Role { name: "reader".to_owned(), grants: Vec::new() };
        policy.put_role(reader()).expect("below the limit");
        policy
            .put_user(User { roles: vec!["reader".to_owned()], ..user("ada", &[]) })
            .expect("below the limit");
        policy.put_user(user("bob", &[])).expect("below the limit");
        let affected = |change: &dyn Fn(&mut AccessPolicy)| {
            let mut changed = policy.clone();
            change(&mut changed);
            ["ada", "bob"].map(|name| !changed.is_unchanged_for(&Identity::builtin(name), &policy))
        };
        assert_eq!(
            affected(&|policy| policy.put_user(user("eve", &[])).expect("below the limit")),
            [false; 2]
        );
        assert_eq!(affected(&|policy| assert!(policy.remove_user("bob"))), [false, true]);
        assert_eq!(
            affected(&|policy| policy.put_role(reader()).expect("below the limit")),
            [true, false]
        );
        let quota = Quota { connections: Some(1), ..Quota::default() };
        let limit =
            |policy: &mut AccessPolicy| policy.put_quota(Grantee::User("ada".to_owned()), quota);
        assert_eq!(affected(&limit), [true; 2], "any quota change affects all identities");
    }

    #[test]
    fn changed_users_are_reported_only_when_complete() {
        let mut before = AccessPolicy::default();
        before.put_user(user("ada", &[])).expect("below the limit");
        let mut policy = before.clone();
        policy.put_user(user("bob", &[])).expect("below the limit");
        assert_eq!(policy.changed_users(&before), Some(HashSet::from(["bob".into()])));
        assert_eq!(policy.changed_users(&AccessPolicy::default()), None);
        for _ in 0..RECENT_CHANGES_MAX {
            policy.remove_user("ada");
        }
        assert_eq!(policy.changed_users(&before), None);
    }

    #[test]
    fn builtin_roles_have_default_grants() {
        let mut policy = AccessPolicy::default();
        let anonymous = policy.permissions(&Identity::anonymous(), b"");
        assert!(anonymous.allows(Action::Publish, ResourceKind::Subject, b"x"));
        assert!(!anonymous.allows(Action::Alter, ResourceKind::Admin, b"users"));
        let mut root = user("root", &[]);
        root.roles.push(ADMIN.to_owned());
        policy.put_user(root).expect("below the limit");
        let root = policy.permissions(&Identity::builtin("root"), b"");
        assert!(root.allows(Action::Alter, ResourceKind::Admin, b"users"));
        let none = Role { name: ADMIN.to_owned(), grants: Vec::new() };
        assert_eq!(policy.put_role(none), Err(AccessPolicyError::ImmutableRole));
        policy.put_role(Role { name: ANONYMOUS.to_owned(), grants: Vec::new() }).expect("changed");
        let anonymous = policy.permissions(&Identity::anonymous(), b"");
        assert!(!anonymous.allows(Action::Publish, ResourceKind::Subject, b"x"));
    }

    #[test]
    fn explain_reports_the_deciding_grant() {
        let mut policy = AccessPolicy::default();
        let grants = ["allow publish subject a/**", "deny publish subject a/secret"];
        policy.put_user(user("ada", &grants)).expect("below the limit");
        let permissions = policy.permissions(&Identity::builtin("ada"), b"");
        let why = permissions.explain(Action::Publish, ResourceKind::Subject, b"a/secret");
        assert_eq!(why.decision, Decision::Denied);
        assert_eq!(why.reason, "deny publish subject a/secret (user ada)");
        let why = permissions.explain(Action::Publish, ResourceKind::Subject, b"b");
        assert_eq!(why.reason, "no grant allows publish subject b");
    }

    #[test]
    fn invalid_substitution_makes_deny_grant_match_everything() {
        let mut policy = AccessPolicy::default();
        let grants = ["allow publish subject **", "deny publish subject c/${client}/**"];
        policy.put_user(user("ada", &grants)).expect("below the limit");
        let permissions = policy.permissions(&Identity::builtin("ada"), b"#");
        assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"c/x"));
        let permissions = policy.permissions(&Identity::builtin("ada"), b"x");
        assert!(permissions.allows(Action::Publish, ResourceKind::Subject, b"c/y"));
        assert!(!permissions.allows(Action::Publish, ResourceKind::Subject, b"c/x/1"));
    }

    proptest! {
        #[test]
        fn deny_overrides_allow_in_any_order(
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
                let mut policy = AccessPolicy::default();
                let texts: Vec<&str> = grants.iter().map(String::as_str).collect();
                policy.put_user(user("ada", &texts)).expect("below the limit");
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
