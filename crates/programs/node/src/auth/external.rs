//! External authentication backends.
//!
//! ```text
//!  jwt     JSON Web Tokens
//!  http    an HTTP authentication service
//!  ldap    an LDAP server
//!  oidc    an OpenID provider, for single sign-on and the tokens of MCP clients
//!
//!  claims       the user that the claims of `jwt` and `oidc` describe
//!  client       the HTTP client of `jwt`, `http` and `oidc`
//!  group_roles  the roles of the groups of `jwt`, `ldap` and `oidc`
//! ```

mod claims;
mod client;
mod group_roles;
mod http;
mod jwt;
mod ldap;
pub(super) mod oidc;

use broker_api::Credentials;
use security::LoginMethod;

use super::throttle::is_jwt;
use super::{AuthAttempt, AuthConfigError, BackendUnavailable, ExternalUser};
use config::AuthConfig;
use http::HttpAuthenticator;
use jwt::{JwtAuthenticator, JwtError};
use ldap::LdapAuthenticator;
use oidc::OidcClient;

/// The result of querying a backend.
#[derive(Debug, PartialEq, Eq)]
enum BackendResult {
    /// The credentials are valid for this user.
    Accepted(ExternalUser),
    /// The credentials are invalid.
    Rejected,
    /// The backend does not know the user.
    Unknown,
    /// The backend did not respond.
    Unavailable,
}

/// The configured external backends.
pub(super) struct ExternalBackends {
    jwt: Option<JwtAuthenticator>,
    oidc: Option<OidcClient>,
    http: Option<HttpAuthenticator>,
    ldap: Option<LdapAuthenticator>,
}

impl ExternalBackends {
    /// Opens the configured backends. Returns `None` if there are none.
    pub(super) fn open(keys: &AuthConfig) -> Result<Option<Self>, AuthConfigError> {
        let all = Self {
            jwt: JwtAuthenticator::open(&keys.jwt)?,
            oidc: OidcClient::open(&keys.oidc)?,
            http: HttpAuthenticator::open(&keys.http)?,
            ldap: LdapAuthenticator::open(&keys.ldap)?,
        };
        let any = all.jwt.is_some() || all.http.is_some() || all.ldap.is_some();
        Ok((any || all.oidc.is_some()).then_some(all))
    }

    fn jwt(&self, attempt: &AuthAttempt) -> Option<&JwtAuthenticator> {
        self.jwt.as_ref().filter(|_| attempt.allows(LoginMethod::Jwt))
    }

    fn oidc(&self, attempt: &AuthAttempt) -> Option<&OidcClient> {
        let is_access_token = attempt.resource.is_some() && attempt.secret().is_some_and(is_jwt);
        self.oidc.as_ref().filter(|_| is_access_token && attempt.allows(LoginMethod::Oidc))
    }

    fn http(&self, attempt: &AuthAttempt) -> Option<&HttpAuthenticator> {
        self.http.as_ref().filter(|_| attempt.allows(LoginMethod::HttpAuth))
    }

    fn ldap(&self, attempt: &AuthAttempt) -> Option<&LdapAuthenticator> {
        self.ldap.as_ref().filter(|_| attempt.allows(LoginMethod::Ldap))
    }

    /// Returns `true` if the listener of an attempt uses any of the backends.
    pub(super) fn applies_to(&self, attempt: &AuthAttempt) -> bool {
        self.jwt(attempt).is_some()
            || self.oidc(attempt).is_some()
            || self.http(attempt).is_some()
            || self.ldap(attempt).is_some()
    }

    /// Returns `true` if only a valid JWT can make an attempt succeed, which nobody can guess.
    pub(super) fn needs_signature(&self, attempt: &AuthAttempt) -> bool {
        attempt.secret().is_some_and(is_jwt)
            && (self.jwt(attempt).is_some() || self.oidc(attempt).is_some())
            && self.http(attempt).is_none()
    }

    /// Returns the authenticated user, or `None` if no backend accepts the credentials.
    ///
    /// # Errors
    ///
    /// Returns [`BackendUnavailable`] if a backend that might know the user does not respond by the
    /// deadline.
    pub(super) fn authenticate(
        &self,
        attempt: &AuthAttempt,
    ) -> Result<Option<ExternalUser>, BackendUnavailable> {
        if let Some(token) = attempt.secret() {
            let resource = attempt.resource.as_deref();
            let until = attempt.deadline;
            let mut user = self
                .jwt(attempt)
                .map_or(Err(JwtError::Invalid), |jwt| jwt.read(token, resource, until));
            if let (Err(JwtError::Invalid), Some(oidc)) = (&user, self.oidc(attempt)) {
                user = oidc.read_access_token(token, resource, until);
            }
            match user {
                Ok(found) => return Ok(Some(found)),
                Err(JwtError::Unavailable) => return Err(BackendUnavailable),
                Err(JwtError::Invalid) if self.needs_signature(attempt) => return Ok(None),
                Err(JwtError::Invalid) => {}
            }
        }
        let http = self.http(attempt);
        let mut result =
            http.map_or(BackendResult::Unknown, |c| c.authenticate(attempt, attempt.deadline));
        if let (BackendResult::Unknown, Some(ldap), Credentials::Password { user, password }) =
            (&result, self.ldap(attempt), &attempt.credentials)
            && let (Ok(user), Ok(password)) =
                (std::str::from_utf8(user), std::str::from_utf8(&password.0))
        {
            result = ldap.authenticate(user, password, attempt.deadline);
        }
        match result {
            BackendResult::Accepted(found) => Ok(Some(found)),
            BackendResult::Rejected | BackendResult::Unknown => Ok(None),
            BackendResult::Unavailable => Err(BackendUnavailable),
        }
    }
}
