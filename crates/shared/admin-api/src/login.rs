//! Login sessions of browsers.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The credentials that start a login session.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The user name.
    pub user: String,
    /// The user's password, or one of the user's tokens.
    pub password: String,
}

debug_without_secrets!(Login, user);

/// Whether the caller is logged in, and what it can do otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoginStatus {
    /// The caller's login session; `null` if it has none.
    pub session: Option<LoginSession>,
    /// Whether no user exists yet.
    pub setup_required: bool,
    /// Whether the caller's requests without credentials are accepted as anonymous.
    pub anonymous: bool,
    /// Whether single sign-on is configured.
    pub single_sign_on: bool,
}

/// The start of a single sign-on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OidcRedirect {
    /// The login page of the OpenID provider, which the browser opens next.
    pub url: String,
}

/// The query parameters with which the OpenID provider has sent the browser back.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OidcCallback {
    /// The authorization code.
    pub code: String,
    /// The value that ties the response to the browser's cookie.
    pub state: String,
}

debug_without_secrets!(OidcCallback);

/// A login session.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoginSession {
    /// The user name.
    pub user: String,
    /// The user's tenant; empty for the default tenant.
    pub tenant: String,
    /// The value of the `X-CSRF-Token` header, which all requests other than GET and HEAD require.
    pub csrf_token: String,
    /// Time in milliseconds without a request after which the session ends.
    pub idle_timeout_ms: u64,
    /// The time at which the session ends at the latest, in milliseconds since the Unix epoch.
    pub expires_ms: i64,
}

debug_without_secrets!(LoginSession, user);
