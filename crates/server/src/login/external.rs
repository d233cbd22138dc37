//! Places on the network, or with keys of their own, that know who clients are.
//!
//! ```text
//!  jwt        tokens that an issuer signed
//!  callback   a service that is asked over HTTP
//!  directory  LDAP
//!
//!  web        the one address that jwt or callback may ask
//! ```

mod callback;
mod directory;
mod jwt;
mod web;

use protocol::Credentials;

use super::{AuthAttempt, AuthConfigError, BackendUnavailable, ExternalUser};
use crate::config::AuthConfig;
use callback::HttpAuthenticator;
use directory::LdapAuthenticator;
use jwt::{JwtAuthenticator, JwtError};

/// What a service that is asked about a client comes to.
#[derive(Debug, PartialEq, Eq)]
enum BackendResult {
    /// It is this one.
    Accepted(ExternalUser),
    /// It is not who it says.
    Rejected,
    /// The service does not know it.
    Unknown,
    /// The service does not answer.
    Unavailable,
}

/// Those that are configured.
pub(super) struct ExternalBackends {
    jwt: Option<JwtAuthenticator>,
    http: Option<HttpAuthenticator>,
    ldap: Option<LdapAuthenticator>,
}

impl ExternalBackends {
    /// `None`: none is configured.
    pub(super) fn open(keys: &AuthConfig) -> Result<Option<Self>, AuthConfigError> {
        let all = Self {
            jwt: JwtAuthenticator::open(&keys.jwt)?,
            http: HttpAuthenticator::open(&keys.http)?,
            ldap: LdapAuthenticator::open(&keys.ldap)?,
        };
        let any = all.jwt.is_some() || all.http.is_some() || all.ldap.is_some();
        Ok(any.then_some(all))
    }

    /// Who the visitor is, if one of them knows; asked until its deadline.
    ///
    /// # Errors
    ///
    /// [`Silent`] if one that might know does not answer.
    pub(super) fn authenticate(
        &self,
        attempt: &AuthAttempt,
    ) -> Result<Option<ExternalUser>, BackendUnavailable> {
        if let (Some(jwt), Some(token)) = (&self.jwt, bearer(&attempt.credentials)) {
            match jwt.read(token, attempt.deadline) {
                Ok(found) => return Ok(Some(found)),
                Err(JwtError::Unavailable) => return Err(BackendUnavailable),
                Err(JwtError::Invalid) => {}
            }
        }
        let http = self.http.as_ref();
        let mut result =
            http.map_or(BackendResult::Unknown, |c| c.authenticate(attempt, attempt.deadline));
        if let (BackendResult::Unknown, Some(ldap), Credentials::Password { user, password }) =
            (&result, &self.ldap, &attempt.credentials)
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

/// A token, which may come as a password, too.
fn bearer(credentials: &Credentials) -> Option<&[u8]> {
    match credentials {
        Credentials::Token(token) => Some(&token.0),
        Credentials::Password { password, .. } => Some(&password.0),
        Credentials::None | Credentials::Nkey { .. } | Credentials::Sasl { .. } => None,
    }
}
