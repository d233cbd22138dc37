//! What the administrator of one tenant can see and change (ADR 19).
//!
//! All tenants share one namespace of users and roles, also with external identity providers. The names
//! that such an administrator creates therefore end with `@TENANT`. A role belongs to a tenant if it has
//! such a name and all its grants apply only there.

use std::collections::BTreeSet;

use crate::{
    ADMIN, AccessPolicy, Action, Change, ChangeError, Credential, EVERYONE, Edit, Effect, Grant,
    Grantee, Identity, PasswordHash, ResourceKind, Role, User,
};

/// The estimated memory up to which the administrators of a tenant can add users, roles and grants.
const TENANT_BYTES_MAX: usize = 64 << 20;
/// The same limit while the tenant has used up its storage.
const FULL_TENANT_BYTES_MAX: usize = 1 << 20;

/// The estimated memory of a user or role, of a grant, and of a regular expression.
const GRANTEE_BYTES: usize = 1 << 10;
const GRANT_BYTES: usize = 256;
const REGEX_BYTES: usize = 8 << 10;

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

fn has_suffix(name: &str, tenant: &str) -> bool {
    name.rsplit_once('@').is_some_and(|(_, suffix)| suffix == tenant)
}

fn applies_in(grant: &Grant, tenant: &str) -> bool {
    grant.tenant.as_ref().is_none_or(|own| own == tenant)
}

fn is_role_of(role: &Role, tenant: &str) -> bool {
    has_suffix(&role.name, tenant)
        && role.grants.iter().all(|it| it.tenant.as_deref() == Some(tenant))
}

fn is_costly(credential: &Credential) -> bool {
    let Credential::Password { hash } = credential else { return false };
    PasswordHash::parse(hash).is_some_and(|hash| hash.is_costly())
}

fn deny<T>(reason: impl Into<String>) -> Result<T, ChangeError> {
    Err(ChangeError::Denied(reason.into()))
}

fn cost_denial<T>(user: &str) -> Result<T, ChangeError> {
    deny(format!("the hash of user {user} is too costly; set a new password"))
}

fn quota_denial<T>() -> Result<T, ChangeError> {
    deny("the change affects a quota; ask an administrator of the server")
}

/// Returns the part of a policy that a tenant's administrators see: its users, its roles, the roles of
/// its users, and their quotas.
fn view(policy: &AccessPolicy, tenant: &str) -> AccessPolicy {
    let (mut view, mut assigned) = (AccessPolicy::default(), BTreeSet::new());
    let mut grantees = vec![Grantee::Tenant(tenant.to_owned())];
    for user in policy.users_after("").filter(|user| user.tenant == tenant) {
        assigned.extend(&user.roles);
        view.share_user(user);
    }
    let quotas = policy.quotas().map(|(grantee, _)| grantee);
    grantees.extend(
        quotas.filter(|it| matches!(it, Grantee::User(name) if view.user(name).is_some())).cloned(),
    );
    for role in
        policy.roles().iter().filter(|it| assigned.contains(&it.name) || is_role_of(it, tenant))
    {
        let grants = role.grants.iter().filter(|it| applies_in(it, tenant)).cloned().collect();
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
    pub fn visible_in(self, tenant: &str) -> Self {
        if tenant.is_empty() { self } else { view(&self, tenant) }
    }

    /// Returns the names of the roles that belong to a tenant.
    pub fn roles_of_tenant(&self, tenant: &str) -> Vec<String> {
        self.roles()
            .iter()
            .filter(|role| is_role_of(role, tenant))
            .map(|role| role.name.clone())
            .collect()
    }

    /// Estimates the memory of a tenant's users and roles in bytes.
    fn tenant_bytes(&self, tenant: &str) -> usize {
        let of_grant = |grant: &Grant| {
            let expressions = usize::from(grant.pattern.regex().is_some())
                + usize::from(grant.unless_key.is_some());
            GRANT_BYTES + 4 * grant.pattern.text_len() + expressions * REGEX_BYTES
        };
        let roles = self.roles();
        let of_roles = roles.iter().filter(|it| is_role_of(it, tenant)).map(|role| &role.grants);
        let users = self.users_after("").chain(self.deleted_users());
        let all =
            users.filter(|user| user.tenant == tenant).map(|user| &user.grants).chain(of_roles);
        all.map(|grants| GRANTEE_BYTES + grants.iter().map(of_grant).sum::<usize>()).sum()
    }
}

/// A user of a named tenant who changes the policy. The caller checks its `admin` grant.
#[derive(Debug)]
pub struct TenantAdministrator<'a> {
    identity: &'a Identity,
    tenant: &'a str,
    before: &'a AccessPolicy,
    allows: Vec<Grant>,
    /// The denies that not every client has.
    denies: Vec<Grant>,
}

impl<'a> TenantAdministrator<'a> {
    /// Returns `None` for a user of the default tenant, whose changes are not confined.
    pub fn of(policy: &'a AccessPolicy, identity: &'a Identity) -> Option<Self> {
        let tenant = Some(policy.tenant(identity)).filter(|tenant| !tenant.is_empty())?;
        let all = policy.identity_for_denies(identity);
        let (mut roles, mut own) = (policy.roles_of(identity), &[][..]);
        if identity.scope.is_none() {
            roles.push(EVERYONE.to_owned());
            own = if identity.builtin { &all.grants[..] } else { &identity.grants[..] };
        }
        let mut allows = grants_in(policy, tenant, &roles, own);
        allows.retain(|grant| grant.effect == Effect::Allow && policy.is_active(identity));
        let mut denies = grants_in(policy, tenant, &all.roles, &all.grants);
        denies.retain(|grant| grant.effect == Effect::Deny);
        Some(Self { identity, tenant, before: policy, allows, denies })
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
        let is_own = |name: &str| self.identity.builtin && *name == *self.identity.user;
        match &change {
            Change::Edit(name, Edit::Password(new))
                if is_own(name) && new.iter().any(is_costly) =>
            {
                cost_denial(name)
            }
            Change::Edit(name, Edit::RemoveToken(_)) if is_own(name) => policy.change(change),
            Change::Edit(name, Edit::Password(_) | Edit::AddToken(..))
                if is_own(name) && self.identity.scope.is_none() =>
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
            // Kafka neither lists nor removes the grants of a tenant's role, which have a condition.
            Change::PutFirstUser(_) | Change::Grant(..) | Change::Revoke(..) => {
                deny("the administrator of a tenant can change only the ACLs of users")
            }
        }
    }

    /// Checks the size of the tenant's users and roles after some changes. `is_full` means that the
    /// tenant has used up its quota or its share of the disk.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError::Denied`] if they have grown beyond their limit.
    pub fn check_size(&self, after: &AccessPolicy, is_full: bool) -> Result<(), ChangeError> {
        let bytes = after.tenant_bytes(self.tenant);
        let (bytes_max, remedy) = match is_full {
            true => (FULL_TENANT_BYTES_MAX, "its storage is full, so delete messages first"),
            false => (TENANT_BYTES_MAX, "delete some"),
        };
        if bytes > bytes_max && bytes > self.before.tenant_bytes(self.tenant) {
            let limit = bytes_max >> 20;
            return deny(format!("the users and roles of the tenant exceed {limit} MiB; {remedy}"));
        }
        Ok(())
    }

    fn change_user(
        &self,
        policy: &mut AccessPolicy,
        name: &str,
        change: Change,
    ) -> Result<Grantee, ChangeError> {
        let old = policy.user(name).filter(|user| user.tenant == self.tenant).cloned();
        // The change runs on a policy with only this user, and its result is checked.
        let mut draft = AccessPolicy::default();
        if let Some(old) = &old {
            // A new password would give the administrator the permissions of the user.
            self.check_user(policy, old)?;
            draft.share_user(old);
        }
        let grantee = draft.change(change)?;
        let Some(mut new) = draft.user(name).map(|user| User::clone(user)) else {
            if !policy.quota_of(&grantee).is_empty() {
                return quota_denial();
            }
            // The policy must remember the tenant of an external user who was first given a password.
            if let Some(old) = &old {
                policy.put_user(User { credentials: Vec::new(), ..User::clone(old) })?;
            }
            return policy.change(Change::RemoveUser(name.to_owned()));
        };
        if !new.tenant.is_empty() && new.tenant != self.tenant {
            return deny(format!("user {name} must belong to tenant {}", self.tenant));
        }
        self.tenant.clone_into(&mut new.tenant);
        if old.is_none() {
            self.check_new_name(name, policy.user(name).is_some())?;
            let missing: Vec<_> =
                self.denies.iter().filter(|it| !new.grants.contains(it)).cloned().collect();
            new.grants.extend(missing);
        }
        self.check_roles(policy, old.as_ref().map_or(&[][..], |old| &old.roles), &new.roles)?;
        self.check_user(policy, &new)?;
        // All tenants share the threads that verify passwords.
        let is_kept = |one| old.as_ref().is_some_and(|old| old.credentials.contains(one));
        if new.credentials.iter().any(|one| is_costly(one) && !is_kept(one)) {
            return cost_denial(name);
        }
        if policy.has_foreign_key(&new) {
            return deny(format!("a key of user {name} is already in use; generate another one"));
        }
        policy.change(Change::PutUser(new))
    }

    fn change_role(
        &self,
        policy: &mut AccessPolicy,
        name: &str,
        mut change: Change,
    ) -> Result<Grantee, ChangeError> {
        let old = policy.role(name);
        self.check_new_name(name, old.as_ref().is_some_and(|old| !is_role_of(old, self.tenant)))?;
        // The users of the role need not have the administrator's denies.
        if let Some(own) = self.denies.iter().find(|own| own.kind != ResourceKind::Admin) {
            return deny(format!("you cannot change roles, because you have `{own}`"));
        }
        // The denies are checked too, because removing one gives a permission.
        let check =
            |grant: &Grant| match grant.kind == ResourceKind::Admin && !self.denies.is_empty() {
                true => deny(format!(
                    "you cannot change a role with `{grant}`, because you have a deny"
                )),
                false => self.check_grant(grant),
            };
        old.iter().flat_map(|old| &old.grants).try_for_each(check)?;
        if let Change::PutRole(role) = &mut change {
            for grant in &mut role.grants {
                check(grant)?;
                grant.tenant = Some(self.tenant.to_owned());
            }
        } else if !policy.quota_of(&Grantee::Role(name.to_owned())).is_empty() {
            return quota_denial();
        } else if policy
            .users_after("")
            .any(|user| user.tenant != self.tenant && user.roles.iter().any(|role| role == name))
        {
            return deny(format!("an administrator of the server has assigned role {name}"));
        }
        policy.change(change)
    }

    fn check_new_name(&self, name: &str, is_foreign: bool) -> Result<(), ChangeError> {
        if !has_suffix(name, self.tenant) {
            return deny(format!(
                "the name of a role or a new user must end with @{}",
                self.tenant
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
        let is_assigned = |name: &String| {
            self.before
                .users_after("")
                .any(|user| user.tenant == self.tenant && user.roles.contains(name))
        };
        for name in old.iter().chain(new).filter(|it| old.contains(it) != new.contains(it)) {
            let is_own = policy.role(name).is_some_and(|role| is_role_of(&role, self.tenant));
            if name != ADMIN && !is_own && !is_assigned(name) {
                return Err(ChangeError::NotFound(format!("role {name}")));
            }
            if !policy.quota_of(&Grantee::Role(name.clone())).is_empty() {
                return quota_denial();
            }
        }
        Ok(())
    }

    /// Checks that a user has no permission that the administrator lacks.
    fn check_user(&self, policy: &AccessPolicy, user: &User) -> Result<(), ChangeError> {
        let grants = grants_in(policy, self.tenant, &user.roles, &user.grants);
        let elsewhere = user.grants.iter().filter(|grant| !applies_in(grant, self.tenant));
        let allows = grants.iter().filter(|grant| grant.effect == Effect::Allow);
        allows.chain(elsewhere).try_for_each(|grant| self.check_grant(grant))?;
        // A deny with a variable means something else for another user.
        let is_shared = |own: &Grant| {
            let has_variable = own.pattern.bind(b"", b"", own.kind.separator()).is_none()
                || own.unless_key.as_ref().is_some_and(|keys| keys.contains("{username}"));
            grants.contains(own) && !has_variable
        };
        match self.denies.iter().find(|own| !is_shared(own)) {
            Some(own) => deny(format!("user {} is not bound by your `{own}`", user.name)),
            None => Ok(()),
        }
    }

    /// Checks that the administrator is allowed everything that a grant names.
    fn check_grant(&self, grant: &Grant) -> Result<(), ChangeError> {
        let covers = |own: &Grant, action| {
            own.kind == grant.kind
                && own.actions.has(action)
                && (own.network.is_none() || own.network == grant.network)
                && own.pattern.covers(&grant.pattern, grant.kind.separator())
        };
        let is_held = |action| self.allows.iter().any(|own| covers(own, action));
        match applies_in(grant, self.tenant) && grant.actions.iter().all(is_held) {
            true => Ok(()),
            false => deny(format!("`{grant}` exceeds your own grants in tenant {}", self.tenant)),
        }
    }
}

/// Returns those of a user's own grants and of its roles' grants that apply in a tenant.
fn grants_in(policy: &AccessPolicy, tenant: &str, roles: &[String], own: &[Grant]) -> Vec<Grant> {
    let roles: Vec<_> = roles.iter().filter_map(|name| policy.role(name)).collect();
    let all = roles.iter().flat_map(|role| &role.grants).chain(own);
    all.filter(|grant| applies_in(grant, tenant)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Quota;

    fn grants(texts: &[&str]) -> Vec<Grant> {
        texts.iter().map(|text| text.parse().expect("a grant")).collect()
    }

    fn user(name: &str, texts: &[&str]) -> User {
        User { tenant: "acme".to_owned(), grants: grants(texts), ..User::new(name) }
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
        let (before, identity) = (policy.clone(), Identity::builtin("boss"));
        let boss = TenantAdministrator::of(&before, &identity).expect("a user of a tenant");
        let result = boss.change(policy, change).and_then(|_| boss.check_size(policy, false));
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
            assert_eq!(policy.tenant_of_external("ada", ""), Some("acme"));
            assert_eq!(policy.tenant_of_external("ada", "rival"), None);
            assert!(!is_denied(&mut policy, Change::RemoveUser("ada".to_owned())));
            assert_eq!(policy.tenant_of_external("ada", ""), None);
            assert_eq!(policy.tenant_of_external("ada", "acme"), Some("acme"));
        }
    }

    #[test]
    fn quota_cannot_be_shed() {
        let (mut policy, quota) = (policy(&[]), Quota { queues: Some(1), ..Quota::default() });
        policy.change(role("slow", &[])).expect("valid");
        policy.put_user(User { roles: vec!["slow".to_owned()], ..user("a", &[]) }).expect("room");
        policy.put_quota(Grantee::Role("slow".to_owned()), quota);
        policy.put_quota(Grantee::User("a".to_owned()), quota);
        assert!(is_denied(&mut policy, Change::PutUser(user("a", &[]))));
        assert!(is_denied(&mut policy, Change::RemoveUser("a".to_owned())));
    }

    #[test]
    fn key_of_another_user_cannot_be_claimed() {
        let (mut policy, credentials) =
            (policy(&[]), vec![Credential::Nkey { key: "U".to_owned() }]);
        policy
            .put_user(User { credentials: credentials.clone(), ..User::new("root") })
            .expect("room");
        assert!(is_denied(
            &mut policy,
            Change::PutUser(User { credentials, ..user("a@acme", &[]) })
        ));
    }

    #[test]
    fn users_of_a_tenant_have_a_size_limit() {
        let grants = vec![grants(&["deny all queue ${regex:a}"]).remove(0); 8_000];
        assert!(is_denied(
            &mut policy(&[]),
            Change::PutUser(User { grants, ..user("a@acme", &[]) })
        ));
    }
}
