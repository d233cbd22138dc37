//! Decides about a user JWT, and converts it to an identity.
//!
//! An account can issue users with a *scoped* signing key. The *template* of that key supplies
//! the permissions and limits of all its users.

use std::net::IpAddr;
use std::sync::Arc;

use broker_api::{ConnectionType, UserJwt};
use nkeys::KeyPairType;
use security::{AccountUser, Identity, IpNet};
use serde_json::Value;

use super::account::Account;
use super::claims::{
    Jwt, NO_LIMIT, Networks, PermissionClaims, UserClaims, is_key, is_signed_by, limit,
};
use super::permissions::UserPermissions;
use super::times::end_of_range;
use super::trust::Trust;

/// The time zone of `times` in a JWT that names none. It is the same on all nodes of a cluster.
const DEFAULT_TIME_ZONE: &str = "UTC";

/// A refused login.
#[derive(Debug)]
pub(super) struct LoginError {
    /// The user's public key, if a trusted account has issued the JWT.
    pub(super) user: Option<String>,
    pub(super) reason: String,
}

/// Verifies the chain from a trusted account to the client's signature, and all restrictions.
pub(super) fn log_in(
    trust: &Trust,
    credentials: &UserJwt,
    address: Option<IpAddr>,
    unix_ms: i64,
) -> Result<Identity, LoginError> {
    let (jwt, account) = find_issuer(trust, credentials, unix_ms)
        .map_err(|reason| LoginError { user: None, reason })?;
    let login = Login { trust, account, jwt: &jwt, credentials, address, unix_ms };
    login.identity().map_err(|reason| LoginError { user: Some(jwt.subject.clone()), reason })
}

/// Returns a user JWT and the trusted account that has issued it. An error contains no text that the
/// client can choose freely.
fn find_issuer<'a>(
    trust: &'a Trust,
    credentials: &UserJwt,
    unix_ms: i64,
) -> Result<(Jwt, &'a Account), String> {
    let jwt = Jwt::verify(std::str::from_utf8(&credentials.jwt.0).unwrap_or_default())?;
    if jwt.kind != "user"
        || !is_key(&jwt.subject, &KeyPairType::User)
        || ![&jwt.issuer, jwt.account()].iter().all(|key| is_key(key, &KeyPairType::Account))
    {
        return Err("it is not the JWT of a user".to_owned());
    }

    let key = jwt.account();
    let unknown = || format!("its account {key} is not known; add it to operator_mode.accounts");
    let account = trust.accounts.get(key).ok_or_else(unknown)?;
    account.check(unix_ms)?;
    if !account.has_signer(&jwt.issuer) {
        return Err(format!("its issuer {} is not a signing key of {account}", jwt.issuer));
    }

    Ok((jwt, account))
}

/// A login with a JWT that a trusted account has issued.
struct Login<'a> {
    trust: &'a Trust,
    account: &'a Account,
    jwt: &'a Jwt,
    credentials: &'a UserJwt,
    address: Option<IpAddr>,
    unix_ms: i64,
}

impl Login<'_> {
    /// Checks the signature and the restrictions, and returns the identity of the user.
    fn identity(&self) -> Result<Identity, String> {
        let Self { account, jwt, credentials, unix_ms, .. } = *self;
        let user_claims: UserClaims = jwt.claims()?;
        let has_permissions = user_claims.permissions() != PermissionClaims::default();

        let template = account.template(&jwt.issuer);
        let claims = Self::effective_claims(user_claims, template)?;

        self.check_signature_and_validity(&claims)?;
        self.check_connection(&claims)?;

        let permissions = self.permissions(&claims, template.is_some())?;
        let (grants, queue_permissions) = permissions.to_grants(account.has_jetstream())?;

        let limits = &account.claims.limits;
        let is_leaf_node = credentials.connection.is_leaf_node;
        let mut user = AccountUser {
            account: account.key.clone(),
            issuer: jwt.issuer.clone(),
            issued_at: jwt.issued_at,
            is_bearer: claims.bearer_token,
            has_permissions,
            // The digest depends on the other fields, so it is computed below.
            account_digest: 0,
            is_leaf_node,
            max_connections: limit(if is_leaf_node { limits.leaf } else { limits.conn }),
            max_subscriptions: self.stricter_limit(claims.subs, limits.subs),
            max_payload_bytes: self.stricter_limit(claims.payload, limits.payload),
            responses: permissions.responses,
            queue_permissions,
        };

        account.check_user(&jwt.subject, &user, unix_ms)?;
        if user.max_subscriptions == Some(0) {
            return Err("its limit of subscriptions, or that of its account, is 0".to_owned());
        }
        user.account_digest = account.digest(&user);

        let expires_ms = self.expires_ms(&claims)?;
        Ok(Identity {
            tenant: account.tenant.clone(),
            grants: grants.into(),
            builtin: false,
            expires_ms,
            account_user: Some(Arc::new(user)),
            ..Identity::builtin(&jwt.subject)
        })
    }

    /// Checks that the client has the user's key, which a bearer token does not require, and that
    /// the JWT is valid now.
    fn check_signature_and_validity(&self, claims: &UserClaims) -> Result<(), String> {
        let Self { jwt, credentials, unix_ms, .. } = *self;
        if !claims.bearer_token
            && !is_signed_by(&jwt.subject, &credentials.nonce, &credentials.signature)
        {
            return Err("the client has not signed the nonce with the user's key".to_owned());
        }
        jwt.validity().check(unix_ms).map_err(|state| format!("it {state}"))
    }

    /// Returns the lower of a user's limit and its account's, or `None` if both are unlimited.
    fn stricter_limit(&self, of_user: Option<i64>, of_account: i64) -> Option<u64> {
        // An omitted limit means "unlimited" in a template and in version 1, and 0 otherwise.
        let has_template = self.account.template(&self.jwt.issuer).is_some();
        let if_omitted = if has_template || self.jwt.is_version_1 { NO_LIMIT } else { 0 };
        [of_user.unwrap_or(if_omitted), of_account].into_iter().filter_map(limit).min()
    }

    /// Returns the end of the login: when the JWT of the user or of its account expires, or when
    /// the time of day at which the user may be connected is over.
    fn expires_ms(&self, claims: &UserClaims) -> Result<Option<i64>, String> {
        let validity_end_ms = self.jwt.validity().and(self.account.validity).end_ms;
        let daily_range_end_ms = self.end_of_times(claims)?;
        Ok([validity_end_ms, daily_range_end_ms].into_iter().flatten().min())
    }

    /// Returns the claims that apply to a user. If its issuer is a scoped signing key, that key's
    /// `template` supplies them, and the user must have none of its own.
    fn effective_claims(
        user_claims: UserClaims,
        template: Option<&serde_json::Map<String, Value>>,
    ) -> Result<UserClaims, String> {
        let Some(template) = template else { return Ok(user_claims) };
        if !user_claims.is_empty() {
            return Err("it has permissions or limits, but its issuer is scoped".to_owned());
        }
        serde_json::from_value(Value::Object(template.clone()))
            .map_err(|error| format!("the template of its issuer is not supported: {error}"))
    }

    /// Returns the permissions in `claims`, or the account's defaults if there are none.
    fn permissions(
        &self,
        claims: &UserClaims,
        is_template: bool,
    ) -> Result<UserPermissions, String> {
        let claimed = claims.permissions();
        let has_claimed = claimed != PermissionClaims::default();
        let effective =
            if has_claimed { claimed } else { self.account.claims.default_permissions.clone() };

        let mut permissions = UserPermissions::new(effective);
        if is_template && has_claimed {
            permissions.expand(self.jwt, self.account)?;
        }
        if self.credentials.connection.is_leaf_node && !self.trust.domain.is_empty() {
            permissions.resolve_domain(&self.trust.domain);
        }
        Ok(permissions)
    }

    /// Checks the restrictions on where a client connects from, and how.
    fn check_connection(&self, claims: &UserClaims) -> Result<(), String> {
        if claims.proxy_required {
            return Err("the server does not support `proxy_required`".to_owned());
        }
        if claims.data.is_some_and(|data| data > 0) || claims.max.is_some_and(|max| max > 0) {
            return Err("the server does not support the limits `data` and `max`".to_owned());
        }

        let ConnectionType { is_leaf_node, is_websocket } = self.credentials.connection;
        let kind = match (is_leaf_node, is_websocket) {
            (false, false) => "STANDARD",
            (false, true) => "WEBSOCKET",
            (true, false) => "LEAFNODE",
            (true, true) => "LEAFNODE_WS",
        };
        let allowed = &claims.allowed_connection_types;
        if !allowed.is_empty() && !allowed.iter().any(|name| name.eq_ignore_ascii_case(kind)) {
            return Err(format!("it does not allow the connection type {kind}"));
        }

        let networks: Vec<&str> = match &claims.src {
            Networks::List(list) => list.iter().map(String::as_str).collect(),
            Networks::Text(text) => text.split(',').filter(|item| !item.is_empty()).collect(),
        };
        let networks: Result<Vec<IpNet>, _> =
            networks.iter().map(|item| item.trim().parse()).collect();
        let networks = networks.map_err(|_| "one of its source networks is not valid")?;
        let is_inside = |address| networks.iter().any(|network| network.contains(address));
        if !networks.is_empty() && !self.address.is_some_and(is_inside) {
            return Err("the client's address is not in its source networks".to_owned());
        }
        Ok(())
    }

    /// Returns the end of the current range of `times`, if the user has any.
    fn end_of_times(&self, claims: &UserClaims) -> Result<Option<i64>, String> {
        let zone = match claims.times_location.as_str() {
            "" | "Local" => DEFAULT_TIME_ZONE,
            zone => zone,
        };
        if claims.times.is_empty() {
            return Ok(None);
        }
        end_of_range(&claims.times, zone, self.unix_ms).map(Some)
    }
}
