//! The table rows of users, roles and quotas.

use security::{Grantee, Policy, Quota, Role, User};
use storage::{Engine, Op};

use crate::context::tables::{OpenError, each_row, table, write_blocking};

const USER: u8 = b'u';
const ROLE: u8 = b'r';
/// Key prefixes of the quotas of users, roles and tenants.
const QUOTA: u8 = b'v';
const ROLE_QUOTA: u8 = b's';
const TENANT_QUOTA: u8 = b't';

/// Returns the operation that stores a policy row, or removes it if `value` is `None`.
fn policy_row(kind: u8, name: &str, value: Option<Vec<u8>>) -> Op {
    let mut key = vec![kind];
    key.extend_from_slice(name.as_bytes());
    let (table, key) = (table::SECURITY, key.into());
    match value {
        Some(value) => Op::Put { table, key, value: value.into() },
        None => Op::Remove { table, key },
    }
}

/// Returns the operations that store the current state and quota of a user, role or tenant.
pub(crate) fn grantee_rows(policy: &Policy, grantee: &Grantee) -> Vec<Op> {
    let quota = policy.quota_of(grantee);
    let quota = (!quota.is_empty()).then(|| quota.encode());
    match grantee {
        Grantee::User(name) => {
            vec![
                policy_row(USER, name, policy.user(name).map(|user| user.encode())),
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
pub(crate) fn restore_policy(engine: &dyn Engine) -> Result<Policy, OpenError> {
    let mut policy = Policy::default();
    each_row(engine, table::SECURITY, |key, value| match key.first() {
        Some(&USER) => User::decode(&value).is_ok_and(|user| policy.put_user(user).is_ok()),
        Some(&ROLE) => Role::decode(&value).is_ok_and(|role| policy.put_role(role).is_ok()),
        Some(kind @ (&QUOTA | &ROLE_QUOTA | &TENANT_QUOTA)) => {
            let name = String::from_utf8_lossy(&key[1..]).into_owned();
            let grantee = match *kind {
                QUOTA => Grantee::User(name),
                ROLE_QUOTA => Grantee::Role(name),
                _ => Grantee::Tenant(name),
            };
            let quota = Quota::decode(&value);
            quota.map(|quota| policy.put_quota(grantee, quota)).is_some()
        }
        _ => false,
    })?;
    Ok(policy)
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
    write_blocking(engine, vec![policy_row(USER, &user.name, Some(user.encode()))])?;
    Ok(true)
}
