//! Carries a login from one leader to the next, which cannot ask the client again (ADR 88).

use broker_api::VerifiedLogin;
use bytes::Bytes;
use security::{AccessPolicy, Identity};

use super::authenticator::AuthResult;

/// Describes a login that has just succeeded.
pub(crate) fn describe_login(policy: &AccessPolicy, identity: &Identity) -> VerifiedLogin {
    VerifiedLogin {
        identity: identity.clone(),
        tenant: policy.tenant(identity).clone(),
        password_hash: policy.password_id(identity),
    }
}

/// Accepts a login unless it has expired, or its user has another tenant or password now. Bans and
/// deleted users are checked afterwards, as for every login.
pub(crate) fn check_login(
    policy: &AccessPolicy,
    login: &VerifiedLogin,
    unix_ms: i64,
) -> AuthResult {
    let identity = &login.identity;
    if identity.expires_ms.is_none_or(|end| unix_ms < end)
        && describe_login(policy, identity) == *login
    {
        AuthResult::Success(identity.clone(), Bytes::new())
    } else {
        AuthResult::Failure(Some(identity.user.to_string()))
    }
}
