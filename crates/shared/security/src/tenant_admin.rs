//! What the administrator of one tenant can see and change (ADR 19).
//!
//! All tenants share one namespace of users and roles, also with external identity providers. The names
//! that such an administrator creates therefore end with `@TENANT`. A role belongs to a tenant if it has
//! such a name and all its grants apply only there.
//!
//! A step is the unit in which the work of checking a change is counted and limited.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use crate::cost::{GrantCost, Holder, compiled_bytes};
use crate::memory::heap_bytes;
use crate::password_hash::TENANT_ROUNDS_MAX;
use crate::pattern::STATE_STEPS;
use crate::policy::is_shared;
use crate::{
    ADMIN, AccessPolicy, Action, Actions, Change, ChangeError, Credential, EVERYONE, Edit, Effect,
    Grant, Grantee, Identity, PasswordHash, ResourceKind, Role, TenantName, User,
};

/// The estimated memory up to which the administrators of a tenant can add users, roles and grants.
const TENANT_BYTES_MAX: usize = 64 << 20;
/// The same limit while the tenant has used up its storage.
const FULL_TENANT_BYTES_MAX: usize = 1 << 20;

/// The estimated memory of a user or role, and of a credential with its entry in the index.
const GRANTEE_BYTES: usize = 512;
const CREDENTIAL_BYTES: usize = 384;

/// Maximum number of steps for the changes of one request, which Kafka's requests take on a worker.
const REQUEST_STEPS_MAX: usize = 128 << 20;
/// The steps of looking at one grant.
const GRANT_STEPS: usize = 8;

/// Returns `true` if an `admin` grant for this area has an effect for the user of a tenant. Every
/// request of such an area must confine itself to the caller's tenant.
pub fn is_tenant_area(action: Action, area: &str) -> bool {
    match area {
        "connections"
        | "connector-definitions"
        | "connectors"
        | "pipelines"
        | "policies"
        | "roles"
        | "sites"
        | "users" => true,
        "audit" | "quotas" | "usage" => action == Action::Describe,
        _ => false,
    }
}

fn has_suffix(name: &str, tenant: &TenantName) -> bool {
    name.rsplit_once('@').is_some_and(|(_, suffix)| suffix == tenant.grant_name())
}

fn is_role_of(role: &Role, tenant: &TenantName) -> bool {
    has_suffix(&role.name, tenant)
        && role.grants.iter().all(|it| it.tenant.as_deref() == Some(tenant.grant_name()))
}

fn is_costly(credential: &Credential) -> bool {
    match credential {
        Credential::Password { hash } => PasswordHash::parse(hash).is_some_and(|it| it.is_costly()),
        // A login with a plain password derives the keys again.
        Credential::Scram { iterations, .. } => *iterations > TENANT_ROUNDS_MAX,
        Credential::Token { .. } | Credential::Nkey { .. } | Credential::AccessKey { .. } => false,
    }
}

fn deny<T>(reason: impl Into<String>) -> Result<T, ChangeError> {
    Err(ChangeError::Denied(reason.into()))
}

fn cost_denial<T>(user: &str) -> Result<T, ChangeError> {
    deny(format!(
        "the hash of user {user} is too costly; set a new password, or use at most \
         {TENANT_ROUNDS_MAX} iterations"
    ))
}

fn quota_denial<T>() -> Result<T, ChangeError> {
    deny("the change affects a quota; ask an administrator of the server")
}

/// Returns the part of a policy that a tenant's administrators see: its users, its roles, the roles of
/// its users, and their quotas.
fn view(policy: &AccessPolicy, tenant: &TenantName) -> AccessPolicy {
    let mut view = AccessPolicy::default();
    let mut assigned_roles = BTreeSet::new();
    for user in policy.users_after("").filter(|user| user.tenant == *tenant) {
        assigned_roles.extend(&user.roles);
        view.share_user(user);
    }

    let mut grantees = vec![Grantee::Tenant(tenant.grant_name().to_owned())];
    for (grantee, _) in policy.quotas() {
        if matches!(grantee, Grantee::User(name) if view.user(name).is_some()) {
            grantees.push(grantee.clone());
        }
    }

    for role in policy.roles() {
        if !assigned_roles.contains(&role.name) && !is_role_of(&role, tenant) {
            continue;
        }
        let grants = role.grants.iter().filter(|grant| grant.applies_in(tenant)).cloned().collect();
        // This fails only for the role `admin`, which every policy has.
        let _ = view.put_role(Role { name: role.name.clone(), grants });
        grantees.push(Grantee::Role(role.name.clone()));
    }

    for grantee in grantees {
        let quota = policy.quota_of(&grantee);
        view.put_quota(grantee, quota);
    }
    view
}

impl AccessPolicy {
    /// Returns what the administrators of a tenant see. Those of the default tenant see everything.
    #[must_use]
    pub fn visible_in(self, tenant: &TenantName) -> Self {
        if tenant.is_default() { self } else { view(&self, tenant) }
    }

    /// Returns the names of the roles that belong to a tenant.
    pub fn roles_of_tenant(&self, tenant: &TenantName) -> Vec<String> {
        self.roles()
            .iter()
            .filter(|role| is_role_of(role, tenant))
            .map(|role| role.name.clone())
            .collect()
    }

    /// Estimates the memory of a tenant's users and roles.
    fn tenant_size(&self, tenant: &TenantName) -> TenantSize {
        let of_names = |names: &[String]| -> usize {
            names.iter().map(|name| size_of::<String>() + heap_bytes(name.len())).sum()
        };
        let of_grantee = |name: &str, grants: &[Grant]| {
            let of_grants = grants.iter().map(|grant| grant.memory() + compiled_bytes(grant));
            GRANTEE_BYTES + 2 * name.len() + of_grants.sum::<usize>()
        };

        let mut size = TenantSize::default();
        for role in self.roles().iter().filter(|role| is_role_of(role, tenant)) {
            size.bytes += of_grantee(&role.name, &role.grants);
        }

        let users = self.users_after("").chain(self.deleted_users());
        for user in users.filter(|user| user.tenant == *tenant) {
            size.bytes += of_grantee(&user.name, &user.grants) + of_names(&user.roles);
            for credential in &user.credentials {
                size.credential_bytes += CREDENTIAL_BYTES + user.name.len();
                size.credential_bytes += match credential {
                    Credential::Password { hash } => hash.len(),
                    Credential::Token { name, roles, .. } => {
                        name.len() + roles.as_deref().map_or(0, of_names)
                    }
                    Credential::Scram { .. }
                    | Credential::Nkey { .. }
                    | Credential::AccessKey { .. } => 0,
                };
            }
        }
        size
    }
}

/// The memory of a tenant's users and roles.
#[derive(Default)]
struct TenantSize {
    /// Everything except the credentials, with one compiled copy of each grant.
    bytes: usize,
    credential_bytes: usize,
}

impl TenantSize {
    fn total(&self) -> usize {
        self.bytes + self.credential_bytes
    }
}

/// The costs of the users and roles of a policy in one tenant. Each role is measured once.
struct Costs<'a> {
    policy: &'a AccessPolicy,
    tenant: &'a TenantName,
    roles: RefCell<BTreeMap<String, GrantCost>>,
}

impl<'a> Costs<'a> {
    fn new(policy: &'a AccessPolicy, tenant: &'a TenantName) -> Self {
        Self { policy, tenant, roles: RefCell::default() }
    }

    fn of_grants(&self, grants: &[Grant], holder: Holder) -> GrantCost {
        GrantCost::of(grants.iter().filter(|grant| grant.applies_in(self.tenant)), holder)
    }

    fn of_role(&self, name: &str) -> GrantCost {
        let measure = || match self.policy.role(name) {
            Some(role) => self.of_grants(&role.grants, Holder::Role),
            None => GrantCost::default(),
        };
        *self.roles.borrow_mut().entry(name.to_owned()).or_insert_with(measure)
    }

    fn of_user(&self, name: &str) -> GrantCost {
        let Some(user) = self.policy.user(name) else { return GrantCost::default() };
        let mut cost = self.of_grants(&user.grants, Holder::User);
        for role in &user.roles {
            cost += &self.of_role(role);
        }
        cost
    }
}

/// A user of a named tenant who changes the policy. The caller checks its `admin` grant.
#[derive(Debug)]
pub struct TenantAdministrator<'a> {
    identity: &'a Identity,
    tenant: &'a TenantName,
    before: &'a AccessPolicy,
    allows: Vec<Grant>,
    /// The denies that not every client has.
    denies: Vec<Grant>,
    /// The roles that the users of the tenant had before the changes.
    assigned_roles: OnceCell<BTreeSet<&'a str>>,
    /// The work of all changes so far.
    steps: Cell<usize>,
}

impl<'a> TenantAdministrator<'a> {
    /// Collects the allows and denies of an administrator, which limit the changes that it can
    /// make. Returns `None` for a user of the default tenant, whose changes are not confined.
    pub fn of(policy: &'a AccessPolicy, identity: &'a Identity) -> Option<Self> {
        let tenant = policy.tenant(identity);
        if tenant.is_default() {
            return None;
        }

        // `merged` has the roles and grants of both the login and the stored user of that name. All
        // of their denies apply.
        let merged = policy.identity_for_denies(identity);

        // The allows of the stored user apply only to a login as that user (`builtin`). An identity
        // with a scope gets allows only from the roles of that scope.
        let mut roles = policy.roles_of(identity);
        let mut own_grants = &[][..];
        if identity.scope.is_none() {
            roles.push(EVERYONE.to_owned());
            own_grants = if identity.builtin { &merged.grants[..] } else { &identity.grants[..] };
        }
        let mut allows = grants_in(policy, tenant, &roles, own_grants);
        // No allow remains if the user is disabled or deleted, or the credential was removed.
        allows.retain(|grant| grant.effect == Effect::Allow && policy.is_active(identity));

        let mut denies = grants_in(policy, tenant, &merged.roles, &merged.grants);
        denies.retain(|grant| grant.effect == Effect::Deny);

        Some(Self {
            identity,
            tenant,
            before: policy,
            allows,
            denies,
            assigned_roles: OnceCell::new(),
            steps: Cell::new(0),
        })
    }

    /// Like [`AccessPolicy::change`], within the administrator's tenant and permissions. The users and
    /// roles of other tenants are treated like missing ones.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] and leaves the policy unchanged if the change is invalid or not allowed.
    pub fn change(
        &self,
        policy: &mut AccessPolicy,
        change: Change,
    ) -> Result<Grantee, ChangeError> {
        self.check_work_limit()?;

        let is_own_user = |name: &str| self.identity.builtin && *name == *self.identity.user;
        match &change {
            // Refuse a hash that makes logins slow here, because the next arms skip `change_user`.
            Change::Edit(name, Edit::Password(new))
                if is_own_user(name) && new.iter().any(is_costly) =>
            {
                cost_denial(name)
            }
            // The administrator's own credentials need no comparison of permissions, unless the
            // login has a scope, which a new credential could exceed.
            Change::Edit(name, Edit::RemoveToken(_)) if is_own_user(name) => policy.change(change),
            Change::Edit(name, Edit::Password(_) | Edit::AddToken(..))
                if is_own_user(name) && self.identity.scope.is_none() =>
            {
                policy.change(change)
            }

            Change::PutUser(User { name, .. })
            | Change::CreateUser(User { name, .. })
            | Change::RemoveUser(name)
            | Change::Edit(name, _)
            | Change::Grant(Grantee::User(name), _)
            | Change::Revoke(Grantee::User(name), _)
            | Change::PutScram(name, _)
            | Change::RemoveScram(name, _) => self.change_user(policy, &name.clone(), change),
            Change::PutRole(Role { name, .. }) | Change::RemoveRole(name) => {
                self.change_role(policy, &name.clone(), change)
            }
            Change::PutQuota(..) => quota_denial(),
            // Refuse ACLs for roles. The grants of a tenant's role have a tenant condition, so
            // Kafka could neither list nor remove them.
            Change::PutFirstUser(_) | Change::Grant(..) | Change::Revoke(..) => {
                deny("the administrator of a tenant can change only the ACLs of users")
            }
        }
    }

    /// Checks the result of all changes of a request. `memory_quota` is that of the tenant in bytes, and
    /// `is_full` means that the tenant has used up its quota or its share of the disk.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError::Denied`] if the users and roles have grown beyond a limit, or if the
    /// changes took too many steps. The caller must then discard all of them, because the removal of a
    /// deny can depend on a later change that replaces it.
    pub fn check_limits(
        &self,
        after: &AccessPolicy,
        memory_quota: u64,
        is_full: bool,
    ) -> Result<(), ChangeError> {
        self.check_work_limit()?;
        self.check_size(after, memory_quota, is_full)?;
        self.check_costs(after)
    }

    /// Refuses growth beyond the memory limits. A tenant that exceeds them can still shrink.
    fn check_size(
        &self,
        after: &AccessPolicy,
        memory_quota: u64,
        is_storage_full: bool,
    ) -> Result<(), ChangeError> {
        let size = after.tenant_size(self.tenant);
        let before = || self.before.tenant_size(self.tenant);
        let exceeded = |bytes_max: usize, remedy: &str| {
            let limit = bytes_max >> 20;
            deny(format!("the users and roles of the tenant exceed {limit} MiB; {remedy}"))
        };

        // Unlike `total`, `bytes` leaves out the credentials, so that the users of a tenant with
        // full storage can still replace them.
        if is_storage_full && size.bytes > FULL_TENANT_BYTES_MAX && size.bytes > before().bytes {
            return exceeded(
                FULL_TENANT_BYTES_MAX,
                "its storage is full, so delete messages first",
            );
        }
        let quota = usize::try_from(memory_quota).unwrap_or(usize::MAX);
        let bytes_max = quota.clamp(FULL_TENANT_BYTES_MAX, TENANT_BYTES_MAX);
        if size.total() > bytes_max && size.total() > before().total() {
            return exceeded(bytes_max, "delete some");
        }
        Ok(())
    }

    /// Checks the costs of the changed roles, and of the users who have changed or have such a role.
    fn check_costs(&self, after: &AccessPolicy) -> Result<(), ChangeError> {
        let old = Costs::new(self.before, self.tenant);
        let new = Costs::new(after, self.tenant);

        let mut changed_roles = BTreeSet::new();
        for name in after.roles_of_tenant(self.tenant) {
            // Skip an unchanged role, which is the same allocation in both policies.
            if is_shared(after.stored_role(&name), self.before.stored_role(&name)) {
                continue;
            }
            if let Some(excess) = new.of_role(&name).excess_over(|| old.of_role(&name)) {
                return deny(format!("the grants of role {name} {excess}"));
            }
            changed_roles.insert(name);
        }

        for user in after.users_after("").filter(|user| user.tenant == *self.tenant) {
            let name = &user.name;
            let has_changed_role = user.roles.iter().any(|role| changed_roles.contains(role));
            if is_shared(Some(user), self.before.user(name)) && !has_changed_role {
                continue;
            }
            if let Some(excess) = new.of_user(name).excess_over(|| old.of_user(name)) {
                return deny(format!("the grants of user {name} and its roles {excess}"));
            }
        }
        Ok(())
    }

    /// Counts work against the limit of the request.
    fn spend(&self, steps: usize) -> Result<(), ChangeError> {
        self.steps.set(self.steps.get().saturating_add(steps));
        self.check_work_limit()
    }

    /// Fails if the changes so far have exceeded the work limit of the request.
    fn check_work_limit(&self) -> Result<(), ChangeError> {
        if self.steps.get() > REQUEST_STEPS_MAX {
            return deny("the request is too costly to check; send fewer changes at a time");
        }
        Ok(())
    }

    /// Checks and applies a change to the user `name`. Neither before nor after it may the user
    /// have a permission that the administrator lacks.
    fn change_user(
        &self,
        policy: &mut AccessPolicy,
        name: &str,
        change: Change,
    ) -> Result<Grantee, ChangeError> {
        let old = policy.user(name).filter(|user| user.tenant == *self.tenant).cloned();
        // The change runs on a policy with only this user, and its result is checked.
        let mut draft = AccessPolicy::default();
        if let Some(old) = &old {
            // Each change copies the user, which takes about one step for each compiled byte.
            self.spend(old.grants.iter().map(compiled_bytes).sum())?;
            // Refuse to change a user who has more permissions than the administrator, who could
            // gain them by setting a new password.
            self.check_user(policy, old)?;
            draft.share_user(old);
        }

        let grantee = draft.change(change)?;
        let Some(mut new) = draft.user(name).map(|user| User::clone(user)) else {
            // The change deletes the user. That is refused if the user has a quota, because the
            // administrator of a tenant cannot change quotas.
            if !policy.quota_of(&grantee).is_empty() {
                return quota_denial();
            }
            return remove_user(policy, name, old.as_deref());
        };

        self.admit_user(policy, name, old.as_deref(), &mut new)?;
        policy.change(Change::PutUser(new))
    }

    /// Checks the version `new` of a user, and assigns it to the tenant. A user without an `old`
    /// version also inherits the denies of the administrator.
    fn admit_user(
        &self,
        policy: &AccessPolicy,
        name: &str,
        old: Option<&User>,
        new: &mut User,
    ) -> Result<(), ChangeError> {
        if !new.tenant.is_default() && new.tenant != *self.tenant {
            return deny(format!("user {name} must belong to tenant {}", self.tenant.grant_name()));
        }
        self.tenant.clone_into(&mut new.tenant);

        if old.is_none() {
            self.check_new_name(name, policy.user(name).is_some())?;
            self.inherit_denies(new)?;
        }

        self.check_roles(policy, old.map_or(&[][..], |old| &old.roles), &new.roles)?;
        self.check_user(policy, new)?;

        // Refuse new credentials that are costly to verify, because all tenants share the threads
        // that verify passwords.
        let is_kept = |credential| old.is_some_and(|old| old.credentials.contains(credential));
        if new.credentials.iter().any(|credential| is_costly(credential) && !is_kept(credential)) {
            return cost_denial(name);
        }

        if policy.has_foreign_key(new) {
            return deny(format!("a key of user {name} is already in use; generate another one"));
        }
        Ok(())
    }

    /// Gives a new user the administrator's denies that it lacks.
    fn inherit_denies(&self, user: &mut User) -> Result<(), ChangeError> {
        self.spend(self.denies.len() * user.grants.len() * GRANT_STEPS)?;
        let missing: Vec<_> =
            self.denies.iter().filter(|grant| !user.grants.contains(grant)).cloned().collect();
        user.grants.extend(missing);
        Ok(())
    }

    /// Checks and applies a `PutRole` or a `RemoveRole`.
    fn change_role(
        &self,
        policy: &mut AccessPolicy,
        name: &str,
        mut change: Change,
    ) -> Result<Grantee, ChangeError> {
        let old = policy.role(name);
        let is_foreign = old.as_ref().is_some_and(|old| !is_role_of(old, self.tenant));
        // The name must have the suffix of the tenant, even for a change or a removal.
        self.check_new_name(name, is_foreign)?;
        // An administrator with a deny outside the admin API cannot change roles, because the users
        // of the role might not be bound by that deny.
        if let Some(admin_deny) =
            self.denies.iter().find(|admin_deny| admin_deny.kind != ResourceKind::Admin)
        {
            return deny(format!("you cannot change roles, because you have `{admin_deny}`"));
        }

        // The denies are checked too, because removing one gives a permission.
        if let Some(old) = &old {
            old.grants.iter().try_for_each(|grant| self.check_role_grant(grant))?;
        }

        if let Change::PutRole(role) = &mut change {
            for grant in &mut role.grants {
                self.check_role_grant(grant)?;
                grant.tenant = Some(self.tenant.grant_name().to_owned());
            }
        } else {
            self.check_role_removal(policy, name)?;
        }
        policy.change(change)
    }

    fn check_role_grant(&self, grant: &Grant) -> Result<(), ChangeError> {
        if grant.kind == ResourceKind::Admin && !self.denies.is_empty() {
            return deny(format!(
                "you cannot change a role with `{grant}`, because you have a deny"
            ));
        }
        self.check_grant(grant)
    }

    fn check_role_removal(&self, policy: &AccessPolicy, name: &str) -> Result<(), ChangeError> {
        if !policy.quota_of(&Grantee::Role(name.to_owned())).is_empty() {
            return quota_denial();
        }

        let mut foreign_users = policy.users_after("").filter(|user| user.tenant != *self.tenant);
        if foreign_users.any(|user| user.roles.iter().any(|role| role == name)) {
            return deny(format!("an administrator of the server has assigned role {name}"));
        }
        Ok(())
    }

    fn check_new_name(&self, name: &str, is_foreign: bool) -> Result<(), ChangeError> {
        if !has_suffix(name, self.tenant) {
            return deny(format!(
                "the name of a role or a new user must end with @{}",
                self.tenant.grant_name()
            ));
        }
        if is_foreign {
            deny(format!("the name {name} is reserved; use another one"))
        } else {
            Ok(())
        }
    }

    /// Checks the roles that a user gains or loses.
    fn check_roles(
        &self,
        policy: &AccessPolicy,
        old: &[String],
        new: &[String],
    ) -> Result<(), ChangeError> {
        let gained_or_lost =
            old.iter().chain(new).filter(|name| old.contains(name) != new.contains(name));
        for name in gained_or_lost {
            let is_tenant_role =
                policy.role(name).is_some_and(|role| is_role_of(&role, self.tenant));
            let is_visible = name == ADMIN || is_tenant_role || self.was_assigned(name);
            if !is_visible {
                return Err(ChangeError::NotFound(format!("role {name}")));
            }
            if !policy.quota_of(&Grantee::Role(name.clone())).is_empty() {
                return quota_denial();
            }
        }
        Ok(())
    }

    /// Returns `true` if a user of the tenant had the role before the changes.
    fn was_assigned(&self, role: &str) -> bool {
        let assigned = self.assigned_roles.get_or_init(|| {
            let users = self.before.users_after("").filter(|user| user.tenant == *self.tenant);
            users.flat_map(|user| &user.roles).map(String::as_str).collect()
        });
        assigned.contains(role)
    }

    /// Checks that a user has no permission that the administrator lacks.
    fn check_user(&self, policy: &AccessPolicy, user: &User) -> Result<(), ChangeError> {
        let roles: Vec<_> = user.roles.iter().filter_map(|name| policy.role(name)).collect();
        let count = user.grants.len() + roles.iter().map(|role| role.grants.len()).sum::<usize>();
        self.spend(count * (1 + self.denies.len()) * GRANT_STEPS)?;

        let all = roles.iter().flat_map(|role| &role.grants).chain(&user.grants);
        let grants: Vec<_> = all.filter(|grant| grant.applies_in(self.tenant)).collect();
        for allow in grants.iter().filter(|grant| grant.effect == Effect::Allow) {
            self.check_grant(allow)?;
        }
        // `check_grant` refuses a grant for another tenant, even if it is a deny.
        for foreign in user.grants.iter().filter(|grant| !grant.applies_in(self.tenant)) {
            self.check_grant(foreign)?;
        }

        // The user must have each deny of the administrator. A deny with a variable never counts,
        // because it means something else for another user.
        let is_inherited = |admin_deny: &Grant| {
            let has_variable =
                admin_deny.variables().users > 0 || admin_deny.pattern.variables().clients > 0;
            grants.contains(&admin_deny) && !has_variable
        };
        match self.denies.iter().find(|admin_deny| !is_inherited(admin_deny)) {
            Some(admin_deny) => {
                deny(format!("user {} is not bound by your `{admin_deny}`", user.name))
            }
            None => Ok(()),
        }
    }

    /// Checks that the administrator is allowed everything that a grant names.
    fn check_grant(&self, grant: &Grant) -> Result<(), ChangeError> {
        let mut missing = grant.actions;
        for own in &self.allows {
            self.spend(GRANT_STEPS)?;
            let applies = own.kind == grant.kind
                && own.actions.iter().any(|action| missing.has(action))
                && (own.network.is_none() || own.network == grant.network);
            if applies && self.covers(own, grant)? {
                missing = missing.without(own.actions.iter());
            }
            if missing == Actions::default() && grant.applies_in(self.tenant) {
                return Ok(());
            }
        }
        deny(format!("`{grant}` exceeds your own grants in tenant {}", self.tenant.grant_name()))
    }

    /// Returns `true` if the pattern of `own` matches every name that the one of `grant` matches.
    fn covers(&self, own: &Grant, grant: &Grant) -> Result<bool, ChangeError> {
        if own.pattern.is_everything() {
            return Ok(true);
        }
        self.spend(own.pattern.text_len().min(grant.pattern.text_len()))?;
        if own.pattern.differs_in_prefix(&grant.pattern) {
            return Ok(false);
        }

        // Binding the pattern and allocating its states cost about as much as 64 more bytes.
        let separator = grant.kind.separator();
        let bytes = own.pattern.text_len() + grant.pattern.text_len() + 64;
        self.spend(bytes * (STATE_STEPS + own.pattern.steps(separator)))?;
        Ok(own.pattern.covers(&grant.pattern, separator))
    }
}

/// Removes a user of a tenant, whose stored form is `old`.
fn remove_user(
    policy: &mut AccessPolicy,
    name: &str,
    old: Option<&User>,
) -> Result<Grantee, ChangeError> {
    // The policy must remember the tenant of an external user who was first given a password,
    // and it remembers that only for a user without local credentials.
    if let Some(old) = old {
        policy.put_user(User { credentials: Vec::new(), ..old.clone() })?;
    }
    policy.change(Change::RemoveUser(name.to_owned()))
}

/// Returns those of a user's own grants and of its roles' grants that apply in a tenant.
fn grants_in(
    policy: &AccessPolicy,
    tenant: &TenantName,
    roles: &[String],
    own: &[Grant],
) -> Vec<Grant> {
    let roles: Vec<_> = roles.iter().filter_map(|name| policy.role(name)).collect();
    let all = roles.iter().flat_map(|role| &role.grants).chain(own);
    all.filter(|grant| grant.applies_in(tenant)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mechanism, Quota};

    fn grants(texts: &[&str]) -> Vec<Grant> {
        texts.iter().map(|text| text.parse().expect("a grant")).collect()
    }

    fn user(name: &str, texts: &[&str]) -> User {
        User { tenant: "acme".into(), grants: grants(texts), ..User::new(name) }
    }

    fn role(name: &str, texts: &[&str]) -> Change {
        Change::PutRole(Role { name: name.to_owned(), grants: grants(texts) })
    }

    fn policy(own: &[&str]) -> AccessPolicy {
        let mut policy = AccessPolicy::default();
        policy.put_user(user("boss", own)).expect("room");
        policy
    }

    fn is_denied(policy: &mut AccessPolicy, change: Change) -> bool {
        let before = policy.clone();
        let identity = Identity::builtin("boss");
        let boss = TenantAdministrator::of(&before, &identity).expect("a user of a tenant");
        let result =
            boss.change(policy, change).and_then(|_| boss.check_limits(policy, u64::MAX, false));
        assert!(matches!(result, Ok(()) | Err(ChangeError::Denied(_))), "{result:?}");
        result.is_err()
    }

    #[test]
    fn grant_must_be_covered_by_an_own_grant() {
        for (own, given, is_covered) in [
            ("allow all subject a/**", "allow publish subject a/${user}/*/**", true),
            ("allow all subject a/**", "allow publish subject a**", false),
            ("allow all subject a/*", "allow all subject a/**", false),
            ("allow all subject a/*/**", "allow all subject a/**", false),
            ("allow publish subject **", "allow all subject a", false),
            ("allow all subject ${user}", "allow all subject ${user}", false),
            ("allow all queue **", "allow all queue ${regex:a}", true),
            ("allow all queue *", "allow all queue ${regex:a}", false),
            ("allow all queue ${regex:a}", "allow all queue b", false),
            ("allow all queue **", "allow all stream a", false),
            ("allow all queue **", "allow in other all queue a", false),
            ("allow in other all queue **", "allow all queue a", false),
            ("allow from 10.0.0.0/8 all queue **", "allow all queue a", false),
        ] {
            for change in [Change::PutUser(user("a@acme", &[given])), role("r@acme", &[given])] {
                assert_eq!(is_denied(&mut policy(&[own]), change), !is_covered, "{own}: {given}");
            }
        }
    }

    #[test]
    fn own_deny_cannot_be_escaped() {
        let own = ["allow all queue **", "deny all queue pay"];
        let mut policy = policy(&own);
        policy.put_user(user("free", &own[..1])).expect("room");
        assert!(!is_denied(&mut policy, Change::PutUser(user("a@acme", &own[..1]))));
        assert_eq!(policy.user("a@acme").expect("created").grants, grants(&own));
        for change in [
            Change::PutUser(user("a@acme", &own[..1])),
            Change::PutUser(user("boss", &own[..1])),
            Change::Edit("free".to_owned(), Edit::Password(Vec::new())),
            role("r@acme", &own[..1]),
        ] {
            assert!(is_denied(&mut policy, change));
        }
    }

    #[test]
    fn role_has_no_effect_outside_its_tenant() {
        let mut policy = policy(&["allow all admin **"]);
        assert!(!is_denied(&mut policy, role("r@acme", &["allow all admin **"])));
        let outsider = Identity { roles: ["r@acme".to_owned()].into(), ..Identity::anonymous() };
        assert!(!policy.permissions(&outsider, b"").has_any_allow(ResourceKind::Admin));
    }

    #[test]
    fn external_login_cannot_leave_its_tenant() {
        for credentials in [Vec::new(), vec![Credential::Nkey { key: "U".to_owned() }]] {
            let mut policy = policy(&[]);
            policy.put_user(User { credentials, ..user("ada", &[]) }).expect("room");
            let tenant_of = |policy: &AccessPolicy, claimed: &str| {
                policy.tenant_of_external("ada", &claimed.into())
            };
            assert_eq!(tenant_of(&policy, ""), Some("acme".into()));
            assert_eq!(tenant_of(&policy, "rival"), None);
            assert!(!is_denied(&mut policy, Change::RemoveUser("ada".to_owned())));
            assert_eq!(tenant_of(&policy, ""), None);
            assert_eq!(tenant_of(&policy, "acme"), Some("acme".into()));
        }
    }

    #[test]
    fn quota_cannot_be_shed() {
        let mut policy = policy(&[]);
        let quota = Quota { queues: Some(1), ..Quota::default() };
        policy.change(role("slow", &[])).expect("valid");
        policy.put_user(User { roles: vec!["slow".to_owned()], ..user("a", &[]) }).expect("room");
        policy.put_quota(Grantee::Role("slow".to_owned()), quota);
        policy.put_quota(Grantee::User("a".to_owned()), quota);
        assert!(is_denied(&mut policy, Change::PutUser(user("a", &[]))));
        assert!(is_denied(&mut policy, Change::RemoveUser("a".to_owned())));
    }

    #[test]
    fn key_of_another_user_cannot_be_claimed() {
        let mut policy = policy(&[]);
        let credentials = vec![Credential::Nkey { key: "U".to_owned() }];
        policy
            .put_user(User { credentials: credentials.clone(), ..User::new("root") })
            .expect("room");
        assert!(is_denied(
            &mut policy,
            Change::PutUser(User { credentials, ..user("a@acme", &[]) })
        ));
    }

    fn numbered(count: usize, text: &str) -> Vec<Grant> {
        let grant = |number: usize| text.replace('N', &number.to_string()).parse().expect(text);
        (0..count).map(grant).collect()
    }

    fn policy_of_admin() -> AccessPolicy {
        let mut policy = AccessPolicy::default();
        policy.put_user(User { roles: vec![ADMIN.to_owned()], ..user("boss", &[]) }).expect("room");
        policy
    }

    fn put_user(name: &str, grants: Vec<Grant>) -> Change {
        Change::PutUser(User { grants, ..user(name, &[]) })
    }

    fn put_role(name: &str, grants: Vec<Grant>) -> Change {
        Change::PutRole(Role { name: name.to_owned(), grants })
    }

    #[test]
    fn ordinary_grants_are_accepted_and_costly_ones_are_refused() {
        let repeated = format!("allow publish subject {}N*", "*a".repeat(100));
        let deep = format!("deny consume subject {}N", "a/".repeat(100));
        for (text, ordinary, costly) in [
            ("allow all stream orders.region-N", 2_000, 4_000),
            ("deny all subject plant/line-N/secret", 1_000, 2_000),
            ("allow all subject plant/*/metric-N", 400, 600),
            ("allow all queue *-events-N", 30, 100),
            ("allow all subject devices/${client}/N", 50, 200),
            ("allow from 10.0.0.0/8 all stream sN", 150, 400),
            (r"allow all queue ${regex:^(amq\.gen.*|amq\.default|app-N\..*)$}", 30, 100),
            ("allow all queue ${regex:^app-[a-z]+-N}", 5, 100),
            ("allow all queue ${regex:(?:.?){200}N}", 0, 1),
            (r"deny unless-key ^{username}\..* publish exchange eN", 0, 100),
            ("deny unless-key (?:.?){200}N publish subject **", 0, 1),
            (&repeated, 0, 1),
            (&deep, 1, 10),
        ] {
            for put in [put_user, put_role] {
                let is_refused =
                    |count| is_denied(&mut policy_of_admin(), put("a@acme", numbered(count, text)));
                assert!(!is_refused(ordinary) && is_refused(costly), "{text}");
            }
        }
    }

    #[test]
    fn topic_permissions_of_rabbitmq_are_accepted() {
        let mut grants = numbered(30, r"deny unless-key ^{username}\..* publish exchange eN");
        grants.extend(numbered(100, "deny unless-key ^(?!.*) publish exchange closed-N"));
        assert!(!is_denied(&mut policy_of_admin(), put_user("a@acme", grants)));
    }

    #[test]
    fn grants_of_roles_count_for_each_of_their_users() {
        let text = "allow all subject */N";
        let mut policy = policy_of_admin();
        for name in ["a@acme", "b@acme"] {
            assert!(!is_denied(&mut policy, put_role(name, numbered(200, text))));
        }
        let with = |roles: &[&str]| {
            let roles = roles.iter().map(|role| (*role).to_owned()).collect();
            Change::PutUser(User { roles, ..user("u@acme", &[]) })
        };
        assert!(is_denied(&mut policy.clone(), with(&["a@acme", "b@acme", "a@acme"])));
        assert!(!is_denied(&mut policy, with(&["a@acme", "b@acme"])));
        assert!(is_denied(&mut policy, put_role("b@acme", numbered(400, text))));
    }

    #[test]
    fn costly_grants_from_the_administrator_of_the_server_can_be_reduced() {
        let text = "allow all subject */N";
        let mut policy = policy_of_admin();
        policy.change(put_user("a@acme", numbered(1_000, text))).expect("valid");
        assert!(is_denied(&mut policy.clone(), put_user("a@acme", numbered(1_001, text))));
        assert!(!is_denied(&mut policy, put_user("a@acme", numbered(999, text))));
    }

    /// Applies the changes of one request, and returns the result of checking them together.
    fn request(changes: impl Iterator<Item = Change>, quota: u64) -> Result<(), ChangeError> {
        let before = policy_of_admin();
        let identity = Identity::builtin("boss");
        let boss = TenantAdministrator::of(&before, &identity).expect("a user of a tenant");
        let mut policy = before.clone();
        changes.for_each(|change| drop(boss.change(&mut policy, change)));
        boss.check_limits(&policy, quota, false)
    }

    #[test]
    fn request_with_too_much_work_fails_as_a_whole() {
        let acls = |count| {
            let grant = |grant| Change::Grant(Grantee::User("a@acme".to_owned()), grant);
            numbered(count, "allow consume stream sN").into_iter().map(grant)
        };
        assert_eq!(request(acls(500), u64::MAX), Ok(()));
        assert!(request(acls(2_000), u64::MAX).is_err());
    }

    #[test]
    fn expressions_and_credentials_count_towards_the_size_of_a_tenant() {
        let long = numbered(1, &format!("allow all queue ${{regex:^{}}}", "a".repeat(4_000)));
        let expression = User { grants: long, ..user("", &[]) };
        let token = |name: &str| Credential::Token {
            name: String::new(),
            sha256: name.into(),
            expires_ms: None,
            roles: Some(vec!["r".repeat(128); 64]),
        };
        let with_expression = |name: String| User { name, ..expression.clone() };
        let with_tokens =
            |name: String| User { credentials: vec![token(&name); 16], ..user(&name, &[]) };

        for make in [&with_expression as &dyn Fn(String) -> User, &with_tokens] {
            let users = |count| (0..count).map(|it| Change::PutUser(make(format!("{it}@acme"))));
            assert_eq!(request(users(3), 4 << 20), Ok(()));
            assert!(request(users(30), 4 << 20).is_err());
        }
    }

    #[test]
    fn scram_keys_have_the_limit_on_rounds() {
        for (rounds, is_costly) in [(TENANT_ROUNDS_MAX, false), (TENANT_ROUNDS_MAX + 1, true)] {
            let keys = Credential::scram_salted(Mechanism::Sha256, &[0; 32], &[0; 16], rounds);
            let change = Change::PutScram("a@acme".to_owned(), vec![keys.expect("valid")]);
            assert_eq!(is_denied(&mut policy(&[]), change), is_costly);
        }
    }

    #[test]
    fn rounds_count_for_each_block_of_a_hash() {
        let hash = |length| format!("$pbkdf2-md5$50000$c2FsdA==${}==", "A".repeat(length));
        let is_refused = |length| is_costly(&Credential::imported(&hash(length)).expect("valid"));
        assert!(!is_refused(22) && is_refused(86));
    }
}
