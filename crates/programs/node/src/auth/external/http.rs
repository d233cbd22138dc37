//! Authenticates clients with an HTTP service. The request and the response are JSON:
//!
//! ```text
//! {"user": "ada", "password": "..", "client_id": "d7", "address": "10.0.0.1:5", "encrypted": true}
//! {"result": "allow", "roles": ["devices"], "grants": ["allow publish subject d7/**"]}
//! ```
//!
//! A request can have a `token` instead. The other results are `deny`, and `ignore` for an unknown
//! user. Responses are not cached, because they can depend on every field of the request.

use std::time::Instant;

use broker_api::Credentials;
use security::TenantName;
use serde::Deserialize;
use serde_json::json;

use super::client::HttpClient;
use super::{AuthAttempt, AuthConfigError, BackendResult, ExternalUser};
use config::HttpAuthConfig;

/// The client of the authentication service.
pub(super) struct HttpAuthenticator {
    client: HttpClient,
    authorization: Option<String>,
}

#[derive(Debug, Deserialize)]
struct AuthResponse {
    result: AuthDecision,
    #[serde(default)]
    user: Option<String>,
    #[serde(default)]
    tenant: TenantName,
    #[serde(default)]
    roles: Vec<String>,
    grants: Option<Vec<String>>,
}

impl AuthResponse {
    /// Returns the allowed user, unless its name or one of its grants is invalid.
    fn into_user(self, presented: Option<String>) -> Option<ExternalUser> {
        let Self { user, tenant, roles, grants, .. } = self;
        let user = user.or(presented).filter(|user| security::check_name(user).is_ok())?;
        let parse = |grant: &String| {
            let log = |reason: &String| {
                tracing::warn!(user, grant, reason, "http_auth.url: login rejected: invalid grant");
            };
            config::spelling::grant(grant).inspect_err(log).ok()
        };
        // An invalid grant could be a deny, so it cannot be skipped.
        let grants = grants.iter().flatten().map(parse).collect::<Option<_>>()?;
        Some(ExternalUser { user, tenant, roles, grants, ..ExternalUser::default() })
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum AuthDecision {
    Allow,
    Deny,
    Ignore,
}

impl HttpAuthenticator {
    pub(super) fn open(keys: &HttpAuthConfig) -> Result<Option<Self>, AuthConfigError> {
        if keys.url.is_empty() {
            return Ok(None);
        }
        let token =
            keys.token.read().map_err(|reason| AuthConfigError::new("http_auth.token", &reason))?;
        let token = token.map(|token| String::from_utf8_lossy(&token).into_owned());
        let ca_file = ("http_auth.ca_file", &*keys.ca_file);
        let client = HttpClient::new(("http_auth.url", &keys.url), ca_file)?;
        Ok(Some(Self { client, authorization: token.map(|token| format!("Bearer {token}")) }))
    }

    /// Asks the service about a password or a token. JSON can carry only those that are UTF-8.
    pub(super) fn authenticate(&self, attempt: &AuthAttempt, until: Instant) -> BackendResult {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        let (user, password, token) = match &attempt.credentials {
            Credentials::Password { user, password } => match (text(user), text(&password.0)) {
                (Some(user), Some(password)) => (Some(user), Some(password), None),
                _ => return BackendResult::Unknown,
            },
            Credentials::Token(token) => match text(&token.0) {
                Some(token) => (None, None, Some(token)),
                None => return BackendResult::Unknown,
            },
            Credentials::None
            | Credentials::Nkey { .. }
            | Credentials::UserJwt(_)
            | Credentials::Sasl { .. }
            | Credentials::Verified(_) => {
                return BackendResult::Unknown;
            }
        };

        let request = json!({
            "user": user,
            "password": password,
            "token": token,
            "client_id": text(&attempt.client).filter(|id| !id.is_empty()),
            "address": attempt.origin.remote.map(|address| address.to_string()),
            "encrypted": attempt.origin.encrypted,
        });

        let body = request.to_string();
        let response = match self.client.post(body.as_bytes(), self.authorization.as_deref(), until)
        {
            Ok(Some(response)) => response,
            // `None` stands for status 401 or 403. Report it as a rejection and not as an outage,
            // so that the throttle counts the guess.
            Ok(None) => {
                tracing::info!(
                    "http_auth.url: login rejected with status 401 or 403; if all logins fail, \
                     check http_auth.token"
                );
                return BackendResult::Rejected;
            }
            Err(reason) => {
                tracing::warn!("http_auth.url: request failed: {reason}");
                return BackendResult::Unavailable;
            }
        };

        match serde_json::from_slice(&response) {
            Ok(response @ AuthResponse { result: AuthDecision::Allow, .. }) => {
                response.into_user(user).map_or(BackendResult::Rejected, BackendResult::Accepted)
            }
            Ok(AuthResponse { result: AuthDecision::Deny, .. }) => BackendResult::Rejected,
            Ok(AuthResponse { result: AuthDecision::Ignore, .. }) => BackendResult::Unknown,
            Err(_) => {
                tracing::warn!(
                    "http_auth.url: invalid response; expected JSON with the result allow, \
                     deny or ignore"
                );
                BackendResult::Unavailable
            }
        }
    }
}
