//! The table rows of users, roles and quotas.

use std::collections::BTreeSet;

use bytes::Bytes;
use security::{AccessPolicy, Credential, Grantee, Quota, Role, User};
use storage::{Engine, Op};

use crate::context::tables::{OpenError, each_row, table, write_blocking};

const USER: u8 = b'u';
const DELETED_USER: u8 = b'd';
const ROLE: u8 = b'r';
/// Key prefixes of the quotas of users, roles and tenants.
const QUOTA: u8 = b'v';
const ROLE_QUOTA: u8 = b's';
const TENANT_QUOTA: u8 = b't';

/// Returns the operation that stores a policy row, or removes it if `value` is `None`.
fn policy_row(kind: u8, name: &str, value: Option<Vec<u8>>) -> Op {
    let mut key = vec![kind];
    key.extend_from_slice(name.as_bytes());
    let table = table::SECURITY;
    let key = key.into();
    match value {
        Some(value) => Op::Put { table, key, value: value.into() },
        None => Op::Remove { table, key },
    }
}

/// Returns the operations that store the current state and quota of a user, role or tenant.
pub(crate) fn grantee_rows(policy: &AccessPolicy, grantee: &Grantee) -> Vec<Op> {
    let quota = policy.quota_of(grantee);
    let quota = (!quota.is_empty()).then(|| quota.encode());
    match grantee {
        Grantee::User(name) => {
            vec![
                policy_row(USER, name, policy.user(name).map(|user| user.encode())),
                policy_row(DELETED_USER, name, policy.deleted_user(name).map(|user| user.encode())),
                policy_row(QUOTA, name, quota),
            ]
        }
        // An unmodified built-in role has no row.
        Grantee::Role(name) => vec![
            policy_row(ROLE, name, policy.stored_role(name).map(|role| role.encode())),
            policy_row(ROLE_QUOTA, name, quota),
        ],
        Grantee::Tenant(name) => vec![policy_row(TENANT_QUOTA, name, quota)],
    }
}

/// Loads the stored users, roles and quotas.
pub(crate) fn restore_policy(engine: &dyn Engine) -> Result<AccessPolicy, OpenError> {
    let mut policy = AccessPolicy::default();
    each_row(engine, table::SECURITY, |key, value| put_row(&mut policy, &key, &value))?;
    Ok(policy)
}

/// Adds a stored row to a policy. Returns `false` if the row is malformed.
fn put_row(policy: &mut AccessPolicy, key: &[u8], value: &[u8]) -> bool {
    match key.split_first() {
        Some((&USER, _)) => User::decode(value).is_ok_and(|user| policy.put_user(user).is_ok()),
        Some((&DELETED_USER, _)) => {
            let Ok(user) = User::decode(value) else { return false };
            policy.set_deleted_user(&user.name.clone(), Some(user));
            true
        }
        Some((&ROLE, _)) => Role::decode(value).is_ok_and(|role| policy.put_role(role).is_ok()),
        Some((kind, name)) => {
            let name = String::from_utf8_lossy(name);
            let Some(grantee) = quota_owner(*kind, &name) else { return false };
            let Some(quota) = Quota::decode(value) else { return false };
            policy.put_quota(grantee, quota);
            true
        }
        None => false,
    }
}

/// Returns the owner of a quota row, or `None` for another kind of row.
fn quota_owner(kind: u8, name: &str) -> Option<Grantee> {
    match kind {
        QUOTA => Some(Grantee::User(name.to_owned())),
        ROLE_QUOTA => Some(Grantee::Role(name.to_owned())),
        TENANT_QUOTA => Some(Grantee::Tenant(name.to_owned())),
        _ => None,
    }
}

/// Updates a policy from the stored rows with these keys. Returns `None` if that is not possible row
/// by row, so that the policy must be loaded again.
pub(crate) fn refresh_policy<'a>(
    engine: &dyn Engine,
    mut policy: AccessPolicy,
    keys: impl Iterator<Item = &'a Bytes>,
) -> Option<AccessPolicy> {
    for key in keys {
        let (kind, name) = key.split_first()?;
        let name = std::str::from_utf8(name).ok()?;
        match (*kind, engine.get(table::SECURITY, key)) {
            (_, Some(value)) => {
                let is_valid = put_row(&mut policy, key, &value);
                if !is_valid {
                    return None;
                }
            }
            // The remaining arms handle deleted rows. Ignore the error for an unknown user, who was
            // created and deleted since the last refresh.
            (USER, None) => _ = policy.remove_user(name),
            (DELETED_USER, None) => policy.set_deleted_user(name, None),
            (ROLE, None) => {
                // Restore the quota that the removal clears, because a built-in role keeps it.
                let grantee = Grantee::Role(name.to_owned());
                let quota = policy.quota_of(&grantee);
                policy.remove_role(name).ok()?;
                policy.put_quota(grantee, quota);
            }
            (kind, None) => policy.put_quota(quota_owner(kind, name)?, Quota::default()),
        }
    }
    Some(policy)
}

/// Stores the first user while no server is using the engine. Returns `false` if a user already
/// exists.
///
/// # Errors
///
/// Returns [`OpenError`] if the policy cannot be read or the write fails.
pub fn put_first_user(engine: &dyn Engine, user: &User) -> Result<bool, OpenError> {
    if restore_policy(engine)?.has_users() {
        return Ok(false);
    }
    put_user(engine, user).map(|()| true)
}

/// Stores or replaces a user while no server is using the engine.
///
/// # Errors
///
/// Returns [`OpenError`] if the write fails.
pub fn put_user(engine: &dyn Engine, user: &User) -> Result<(), OpenError> {
    let row = policy_row(USER, &user.name, Some(user.encode()));
    write_blocking(engine, vec![row, policy_row(DELETED_USER, &user.name, None)])
}

/// Returns a policy row without secrets, and describes the removed credentials in `omitted`.
/// Returns `None` for an unknown or malformed row, which could contain secrets.
pub(crate) fn redact_policy_row(
    key: &[u8],
    value: Bytes,
    omitted: &mut BTreeSet<String>,
) -> Option<Bytes> {
    let user = match key.first() {
        Some(&(ROLE | QUOTA | ROLE_QUOTA | TENANT_QUOTA)) => return Some(value),
        Some(&(USER | DELETED_USER)) => User::decode(&value).ok(),
        _ => None,
    };
    let Some(user) = user else {
        omitted.insert(format!("the security row {}", key.escape_ascii()));
        return None;
    };

    let was_local = user.has_local_credential();
    // The pattern has all fields, so that a new one needs a decision here.
    let User { name, tenant, roles, grants, mut credentials, enabled } = user;
    credentials.retain(|credential| {
        let secret = match credential {
            Credential::Nkey { key: _ } => return true,
            Credential::Password { .. } | Credential::Scram { .. } => "password".to_owned(),
            Credential::Token { name, .. } => format!("token {name:?}"),
            Credential::AccessKey { key: key_id, .. } => format!("access key {key_id}"),
        };
        // Report the omission only for existing users, and not for deleted ones.
        if key.starts_with(&[USER]) {
            omitted.insert(format!("user {name}: {secret}"));
        }
        false
    });

    if was_local && credentials.is_empty() {
        // Leave the user a hash that no password matches, because an external login could take over
        // a user who has no local credential.
        credentials.push(Credential::Password { hash: "!".to_owned() });
    }
    Some(User { name, tenant, roles, grants, credentials, enabled }.encode().into())
}
