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
        let backends = Self {
            jwt: JwtAuthenticator::open(&keys.jwt)?,
            oidc: OidcClient::open(&keys.oidc)?,
            http: HttpAuthenticator::open(&keys.http)?,
            ldap: LdapAuthenticator::open(&keys.ldap)?,
        };
        let has_any = backends.jwt.is_some()
            || backends.oidc.is_some()
            || backends.http.is_some()
            || backends.ldap.is_some();
        Ok(has_any.then_some(backends))
    }

    fn jwt(&self, attempt: &AuthAttempt) -> Option<&JwtAuthenticator> {
        if attempt.allows(LoginMethod::Jwt) { self.jwt.as_ref() } else { None }
    }

    fn oidc(&self, attempt: &AuthAttempt) -> Option<&OidcClient> {
        let is_access_token = attempt.resource.is_some() && attempt.secret().is_some_and(is_jwt);
        if is_access_token && attempt.allows(LoginMethod::Oidc) { self.oidc.as_ref() } else { None }
    }

    fn http(&self, attempt: &AuthAttempt) -> Option<&HttpAuthenticator> {
        if attempt.allows(LoginMethod::HttpAuth) { self.http.as_ref() } else { None }
    }

    fn ldap(&self, attempt: &AuthAttempt) -> Option<&LdapAuthenticator> {
        if attempt.allows(LoginMethod::Ldap) { self.ldap.as_ref() } else { None }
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
            match self.read_token(attempt, token) {
                Ok(user) => return Ok(Some(user)),
                Err(JwtError::Unavailable) => return Err(BackendUnavailable),
                // The secret has the form of a JWT, and no HTTP service could accept it instead.
                Err(JwtError::Invalid) if self.needs_signature(attempt) => return Ok(None),
                // The secret can still be a password or a token of another backend.
                Err(JwtError::Invalid) => {}
            }
        }

        let mut result = match self.http(attempt) {
            Some(http) => http.authenticate(attempt, attempt.deadline),
            None => BackendResult::Unknown,
        };
        if result == BackendResult::Unknown
            && let Some(ldap) = self.ldap(attempt)
            && let Credentials::Password { user, password } = &attempt.credentials
            && let Ok(user) = std::str::from_utf8(user)
            && let Ok(password) = std::str::from_utf8(&password.0)
        {
            result = ldap.authenticate(user, password, attempt.deadline);
        }

        match result {
            BackendResult::Accepted(user) => Ok(Some(user)),
            BackendResult::Rejected | BackendResult::Unknown => Ok(None),
            BackendResult::Unavailable => Err(BackendUnavailable),
        }
    }

    /// Reads a secret as a token of `[jwt]`, or else as an access token of the OpenID provider.
    fn read_token(&self, attempt: &AuthAttempt, token: &[u8]) -> Result<ExternalUser, JwtError> {
        let resource = attempt.resource.as_deref();
        let result = match self.jwt(attempt) {
            Some(jwt) => jwt.read(token, resource, attempt.deadline),
            None => Err(JwtError::Invalid),
        };
        if result == Err(JwtError::Invalid)
            && let Some(oidc) = self.oidc(attempt)
        {
            return oidc.read_access_token(token, resource, attempt.deadline);
        }
        result
    }
}
