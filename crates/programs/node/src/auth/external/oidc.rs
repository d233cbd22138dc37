//! A client of an OpenID provider, for the authorization code flow (OpenID Connect Core 1.0 §3.1)
//! with PKCE (RFC 7636). Its requests block the calling thread.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use admin_api::OidcCallback;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use config::{JwtConfig, OidcConfig};
use model::log_throttle::LogThrottle;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use url::{Url, form_urlencoded};

use super::claims::{self, ClaimError, ClaimMapping, Claims};
use super::client::{HttpClient, secure_url};
use super::group_roles::GroupRoles;
use super::jwt::{JwtError, JwtVerifier, reject};
use super::{AuthConfigError, ExternalUser};
use crate::auth::unix_ms;

/// The page of the console that receives the provider's response.
const CALLBACK_PATH: &str = "/login/callback";
/// Limits the threads that wait for the discovery document, which other backends need too.
static DISCOVERIES: Semaphore = Semaphore::const_new(32);
/// The pause after a failed discovery, which anyone can cause without credentials.
const DISCOVERY_PAUSE: Duration = Duration::from_secs(1);

/// One login of a browser. The server keeps no state for it.
pub struct OidcFlow {
    /// A random value that the browser keeps. The state, the nonce and the code verifier are derived
    /// from it.
    pub secret: Vec<u8>,
    /// The origin and the path prefix at which the browser has opened the console.
    pub console_url: String,
}

impl std::fmt::Debug for OidcFlow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OidcFlow").field("console_url", &self.console_url).finish_non_exhaustive()
    }
}

impl OidcFlow {
    fn derive(&self, purpose: &str) -> String {
        digest(&[purpose.as_bytes(), b":", &self.secret].concat())
    }
}

fn digest(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(bytes))
}

/// The reason why a step of a single sign-on failed.
#[derive(Debug)]
pub enum OidcError {
    /// The login is refused.
    Rejected {
        /// The user, if the provider has confirmed one.
        user: Option<String>,
        /// An explanation for the user.
        reason: &'static str,
    },
    /// The provider is unreachable or misconfigured. The text is for the log only.
    Provider(String),
    /// Too many logins are in progress, or too many from this address have failed.
    Busy,
}

const fn rejected(reason: &'static str) -> OidcError {
    OidcError::Rejected { user: None, reason }
}

/// The provider's metadata (OpenID Connect Discovery 1.0 §3).
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    userinfo_endpoint: Option<String>,
    jwks_uri: String,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// The response of the token endpoint (RFC 6749 §5.1 and §5.2).
#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenResponse {
    id_token: String,
    access_token: String,
    error: Option<String>,
}

/// The endpoints and the keys of the provider.
struct Provider {
    authorization: Url,
    token: HttpClient,
    userinfo: Option<HttpClient>,
    verifier: JwtVerifier,
    accepts_basic: bool,
}

/// The client of the configured provider.
pub(in crate::auth) struct OidcClient {
    config: OidcConfig,
    client_secret: Option<String>,
    mapping: ClaimMapping,
    redirect_urls: Vec<Url>,
    discovery: HttpClient,
    /// Set by the first login, so that the server starts while the provider is down.
    provider: OnceLock<Provider>,
    failed_discovery: Mutex<Option<(Instant, String)>>,
}

impl OidcClient {
    /// Validates the settings. Returns `None` if single sign-on is disabled.
    pub(in crate::auth) fn open(config: &OidcConfig) -> Result<Option<Self>, AuthConfigError> {
        if config.issuer.is_empty() {
            return Ok(None);
        }
        let required = [
            ("oidc.client_id", config.client_id.is_empty()),
            ("oidc.redirect_urls", config.redirect_urls.is_empty()),
            ("oidc.roles", config.roles.is_empty()),
        ];
        if let Some((key, _)) = required.into_iter().find(|(_, is_missing)| *is_missing) {
            return Err(AuthConfigError::new(key, "a value is required when oidc.issuer is set"));
        }

        let invalid = |key| move |reason: String| AuthConfigError::new(key, &reason);
        secure_url(&config.issuer).map_err(invalid("oidc.issuer"))?;
        let redirect_urls: Result<_, _> =
            config.redirect_urls.iter().map(|url| callback_url(url)).collect();
        let secret = config.client_secret.read().map_err(invalid("oidc.client_secret"))?;
        let url =
            format!("{}/.well-known/openid-configuration", config.issuer.trim_end_matches('/'));

        Ok(Some(Self {
            config: config.clone(),
            client_secret: secret.map(|secret| String::from_utf8_lossy(&secret).into_owned()),
            mapping: ClaimMapping {
                user_claim: config.user_claim.clone(),
                tenant_claim: config.tenant_claim.clone(),
                roles: GroupRoles::parse("oidc.roles", &config.roles)?,
            },
            redirect_urls: redirect_urls.map_err(invalid("oidc.redirect_urls"))?,
            discovery: HttpClient::new(("oidc.issuer", &url), ("oidc.ca_file", &config.ca_file))?,
            provider: OnceLock::new(),
            failed_discovery: Mutex::default(),
        }))
    }

    /// Returns the URL of the provider's login page.
    pub(in crate::auth) fn authorization_url(
        &self,
        flow: &OidcFlow,
        until: Instant,
    ) -> Result<String, OidcError> {
        let redirect_url = self.redirect_url(flow)?;
        let mut scopes = vec!["openid"];
        scopes.extend(
            self.config.scopes.iter().map(String::as_str).filter(|scope| *scope != "openid"),
        );

        let mut url = self.provider(until)?.authorization.clone();
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.config.client_id)
            .append_pair("redirect_uri", redirect_url)
            .append_pair("scope", &scopes.join(" "))
            .append_pair("state", &flow.derive("state"))
            .append_pair("nonce", &flow.derive("nonce"))
            .append_pair("code_challenge", &digest(flow.derive("verifier").as_bytes()))
            .append_pair("code_challenge_method", "S256");
        Ok(url.into())
    }

    /// Exchanges the provider's response for the user who has logged in.
    pub(in crate::auth) fn authenticate(
        &self,
        flow: &OidcFlow,
        callback: &OidcCallback,
        until: Instant,
    ) -> Result<ExternalUser, OidcError> {
        if flow.secret.is_empty() || callback.state != flow.derive("state") {
            return Err(rejected(
                "the login has expired or was started in another browser; log in again",
            ));
        }

        let provider = self.provider(until)?;
        let tokens = self.redeem(provider, flow, &callback.code, until)?;
        let mut claims = self.verify(provider, flow, &tokens.id_token, until)?;

        // A provider can leave claims out of the ID token, and serve them as UserInfo instead.
        let OidcConfig { user_claim, groups_claim, tenant_claim, .. } = &self.config;
        let is_missing = |name: &String| !name.is_empty() && claims::find(&claims, name).is_none();
        if let Some(endpoint) = &provider.userinfo
            && [user_claim, groups_claim, tenant_claim].into_iter().any(is_missing)
        {
            let body = endpoint.get(Some(&format!("Bearer {}", tokens.access_token)), until);
            let more: Claims = parse("UserInfo response", body).map_err(OidcError::Provider)?;
            if more.get("sub") != claims.get("sub") {
                return Err(rejected("the provider's UserInfo response is about another user"));
            }
            claims.extend(more);
        }

        let name = self.mapping.name(&claims).map(str::to_owned);
        let user =
            self.user(&claims).map_err(|reason| OidcError::Rejected { user: name, reason })?;
        let end = unix_ms().saturating_add_unsigned(self.config.session_lifetime.0);
        Ok(ExternalUser { expires_ms: Some(end), ..user })
    }

    /// Returns the user of an access token whose audience is `resource`, which no ID token has.
    pub(super) fn read_access_token(
        &self,
        token: &[u8],
        resource: Option<&str>,
        until: Instant,
    ) -> Result<ExternalUser, JwtError> {
        static THROTTLE: LogThrottle = LogThrottle::new(1);
        let provider = self.provider(until).map_err(|error| {
            if THROTTLE.admit(unix_ms()).is_some() {
                tracing::warn!(?error, "failed to verify an access token; check oidc.issuer");
            }
            JwtError::Unavailable
        })?;
        let claims = provider.verifier.verify(token, resource.as_slice(), until)?;
        self.user(&claims).map_err(|reason| reject(&claims, reason))
    }

    fn redirect_url(&self, flow: &OidcFlow) -> Result<&str, OidcError> {
        let own = format!("{}{CALLBACK_PATH}", flow.console_url);
        let is_own = |url: &&Url| url.origin().ascii_serialization() + url.path() == own;
        let reason = "the console was opened at an address that is not in oidc.redirect_urls";
        self.redirect_urls.iter().find(is_own).map(Url::as_str).ok_or(rejected(reason))
    }

    /// Returns the provider, which is discovered at its first use.
    fn provider(&self, until: Instant) -> Result<&Provider, OidcError> {
        if let Some(provider) = self.provider.get() {
            return Ok(provider);
        }

        let failure = || self.failed_discovery.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((failed_at, reason)) = failure().clone()
            && failed_at.elapsed() < DISCOVERY_PAUSE
        {
            return Err(OidcError::Provider(reason));
        }

        let _permit = DISCOVERIES.try_acquire().map_err(|_| OidcError::Busy)?;
        let provider = self.discover(until).map_err(|reason| {
            *failure() = Some((Instant::now(), reason.clone()));
            OidcError::Provider(reason)
        })?;
        Ok(self.provider.get_or_init(|| provider))
    }

    /// Fetches and validates the provider's metadata.
    fn discover(&self, until: Instant) -> Result<Provider, String> {
        let metadata: Metadata = parse("discovery document", self.discovery.get(None, until))?;
        let issuer = metadata.issuer;
        if issuer != self.config.issuer {
            return Err(format!("the provider's issuer is {issuer:?}; oidc.issuer must equal it"));
        }

        let client = |url: &str| secure_url(url).map(|url| self.discovery.with_url(url.into()));
        let rules = JwtConfig { issuer, ..JwtConfig::default() };
        let methods = metadata.token_endpoint_auth_methods_supported;
        Ok(Provider {
            authorization: secure_url(&metadata.authorization_endpoint)?,
            token: client(&metadata.token_endpoint)?,
            userinfo: metadata.userinfo_endpoint.as_deref().map(client).transpose()?,
            verifier: JwtVerifier::with_remote_keys(rules, client(&metadata.jwks_uri)?),
            accepts_basic: methods
                .is_none_or(|names| names.iter().any(|name| name == "client_secret_basic")),
        })
    }

    /// Sends the authorization code to the token endpoint.
    fn redeem(
        &self,
        provider: &Provider,
        flow: &OidcFlow,
        code: &str,
        until: Instant,
    ) -> Result<TokenResponse, OidcError> {
        let client_id = &*self.config.client_id;
        let verifier = flow.derive("verifier");
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", self.redirect_url(flow)?),
            ("code_verifier", &verifier),
        ];

        let mut authorization = None;
        match self.client_secret.as_deref() {
            Some(secret) if provider.accepts_basic => {
                // RFC 6749 §2.3.1 escapes both parts.
                let escape =
                    |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect();
                let parts: [String; 2] = [client_id, secret].map(escape);
                authorization = Some(format!("Basic {}", STANDARD.encode(parts.join(":"))));
            }
            Some(secret) => form.extend([("client_id", client_id), ("client_secret", secret)]),
            None => form.push(("client_id", client_id)),
        }

        let body = provider.token.post_form(&form, authorization.as_deref(), until);
        let response: TokenResponse = parse("token response", body).map_err(OidcError::Provider)?;
        match response.error.as_deref() {
            None => Ok(response),
            Some("invalid_grant") => {
                Err(rejected("the provider has refused the authorization code; log in again"))
            }
            Some(error) => Err(OidcError::Provider(format!(
                "the token endpoint reported {error:?}; check oidc.client_id and oidc.client_secret"
            ))),
        }
    }

    /// Validates an ID token (OpenID Connect Core 1.0 §3.1.3.7) and returns its claims.
    fn verify(
        &self,
        provider: &Provider,
        flow: &OidcFlow,
        token: &str,
        until: Instant,
    ) -> Result<Claims, OidcError> {
        let claims = provider.verifier.verify(token.as_bytes(), &[&*self.config.client_id], until);
        let claims = claims.map_err(|error| match error {
            JwtError::Invalid => rejected(
                "the ID token is invalid; check the server's clock and the signing algorithm",
            ),
            JwtError::Unavailable => OidcError::Provider("the key set is unavailable".to_owned()),
        })?;

        // A token with several audiences must name this client as its authorized party (`azp`).
        let is_for_client = match claims.get("azp") {
            Some(party) => *party == self.config.client_id,
            None => claims
                .get("aud")
                .and_then(Value::as_array)
                .is_none_or(|audiences| audiences.len() == 1),
        };
        let is_for_flow = claims.get("nonce").is_some_and(|nonce| *nonce == flow.derive("nonce"));
        if !(is_for_client && is_for_flow && claims.contains_key("sub")) {
            return Err(rejected("the ID token was not issued for this login"));
        }
        Ok(claims)
    }

    /// Returns the user that claims describe, or the reason why it is refused.
    fn user(&self, claims: &Claims) -> Result<ExternalUser, &'static str> {
        // A single string is one group, because the name of a group can contain spaces.
        let groups = claims::strings(claims::find(claims, &self.config.groups_claim));
        self.mapping.user(claims, &groups).map_err(|error| match error {
            ClaimError::InvalidName => {
                "the provider sent no valid user name; check oidc.user_claim and oidc.scopes"
            }
            ClaimError::UnverifiedEmail => {
                "the provider has not verified the user's e-mail address"
            }
            ClaimError::NoMappedRole => {
                "none of the user's groups has a role in oidc.roles; ask an administrator for \
                 access"
            }
            ClaimError::MissingTenant => "the provider sent no tenant; check oidc.tenant_claim",
        })
    }
}

fn parse<T: DeserializeOwned>(what: &str, body: Result<Vec<u8>, String>) -> Result<T, String> {
    serde_json::from_slice(&body?).map_err(|error| format!("the {what} is not valid: {error}"))
}

fn callback_url(text: &str) -> Result<Url, String> {
    let url = Some(secure_url(text)?).filter(|url| url.path().ends_with(CALLBACK_PATH));
    url.ok_or_else(|| format!("{text:?} must have a path that ends with {CALLBACK_PATH}"))
}
