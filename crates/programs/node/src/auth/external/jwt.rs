//! Authenticates JSON Web Tokens with keys from the configured file or URL. Keys and key URLs
//! inside a token are never used.

use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{Jwk, JwkSet, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use model::json_memory::check_keys;
use model::log_throttle::LogThrottle;
use serde::Deserialize;
use serde_json::Value;

use super::claims::{self, ClaimError, ClaimMapping, Claims};
use super::client::{HttpClient, secure_url};
use super::group_roles::GroupRoles;
use super::{AuthConfigError, ExternalUser};
use config::JwtConfig;

/// Maximum length of a token in bytes.
const TOKEN_MAX: usize = 16 << 10;
/// The length in bytes that RFC 7518, section 3.2, requires of a secret for HS256.
const SECRET_BYTES_MIN: usize = 32;
/// The age at which the key set is fetched again, so that withdrawn keys stop working. A token with
/// an unknown key id causes an earlier fetch.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum interval between two fetches of the key set.
const REFETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// How long a token with a known key waits for a refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a token with an unknown key waits for a fetch that another attempt started.
const FETCH_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The tolerated difference between the clocks of the issuer and the server.
const LEEWAY_SECONDS: f64 = 5.0;

/// The backend of `[jwt]`.
pub(super) struct JwtAuthenticator {
    verifier: JwtVerifier,
    mapping: ClaimMapping,
}

/// Verifies the tokens of one issuer.
pub(super) struct JwtVerifier {
    config: JwtConfig,
    secret: Option<DecodingKey>,
    source: Option<JwksSource>,
    cache: Mutex<JwksCache>,
    /// Notified when a fetch of the key set ends.
    fetch_done: Condvar,
}

/// The location of the key set.
enum JwksSource {
    Http(HttpClient),
    File(String),
}

/// The cached key set.
#[derive(Default)]
struct JwksCache {
    set: Option<JwkSet>,
    /// The time of the last successful fetch.
    fetched_at: Option<Instant>,
    /// The time of the last fetch, successful or not.
    attempted_at: Option<Instant>,
    /// Whether a fetch is in progress.
    is_fetching: bool,
}

impl JwksCache {
    /// Returns the key with this id, or the only key if the token names none.
    fn key(&self, kid: Option<&str>) -> Option<Jwk> {
        let set = self.set.as_ref()?;
        match kid {
            Some(kid) => set.find(kid).cloned(),
            None if set.keys.len() == 1 => set.keys.first().cloned(),
            None => None,
        }
    }
}

/// The reason why a token was not accepted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JwtError {
    /// The token is invalid or has expired.
    Invalid,
    /// The key set is unavailable.
    Unavailable,
}

impl JwtAuthenticator {
    /// Validates the settings. Returns `None` if neither a secret nor a key set is configured.
    pub(super) fn open(config: &JwtConfig) -> Result<Option<Self>, AuthConfigError> {
        let secret = config
            .secret
            .read_key()
            .map_err(|reason| AuthConfigError::new("jwt.secret", &reason))?;
        if secret.is_none() && config.jwks.is_empty() {
            return Ok(None);
        }
        for (key, value) in [("jwt.issuer", &config.issuer), ("jwt.audience", &config.audience)] {
            if value.is_empty() {
                let message = "a value is required when jwt.jwks or jwt.secret is set, so that the \
                               tokens of other applications are rejected";
                return Err(AuthConfigError::new(key, message));
            }
        }

        // A short secret is accepted, because devices can hold tokens that were signed with it.
        if secret.as_ref().is_some_and(|secret| secret.len() < SECRET_BYTES_MIN) {
            tracing::warn!(
                "jwt.secret is shorter than {SECRET_BYTES_MIN} bytes, so anyone with a token can try to \
                 guess it and then forge tokens; replace it here and at the issuer with the output of \
                 `openssl rand -hex 32`"
            );
        }
        let secret = secret.map(|secret| DecodingKey::from_secret(&secret)).transpose();
        let secret =
            secret.map_err(|reason| AuthConfigError::new("jwt.secret", &reason.to_string()))?;

        let is_url = config.jwks.starts_with("https://") || config.jwks.starts_with("http://");
        let ca_file = ("jwt.ca_file", &*config.ca_file);
        let mut cache = JwksCache::default();
        let source = if config.jwks.is_empty() {
            None
        } else if is_url {
            secure_url(&config.jwks).map_err(|reason| AuthConfigError::new("jwt.jwks", &reason))?;
            Some(JwksSource::Http(HttpClient::new(("jwt.jwks", &config.jwks), ca_file)?))
        } else {
            let file = JwksSource::File(config.jwks.clone());
            // Read the file now, so that an error is reported at startup.
            let set = file
                .get(Instant::now())
                .map_err(|reason| AuthConfigError::new("jwt.jwks", &reason))?;
            cache.set = Some(set);
            cache.fetched_at = Some(Instant::now());
            Some(file)
        };

        let cache = Mutex::new(cache);
        let fetch_done = Condvar::new();
        let verifier = JwtVerifier { config: config.clone(), secret, source, cache, fetch_done };
        let mapping = ClaimMapping {
            user_claim: config.user_claim.clone(),
            tenant_claim: config.tenant_claim.clone(),
            roles: GroupRoles::parse("jwt.roles", &config.roles)?,
        };
        Ok(Some(Self { verifier, mapping }))
    }

    /// Verifies a token and returns its user. `resource` is a further audience that it can have.
    pub(super) fn read(
        &self,
        token: &[u8],
        resource: Option<&str>,
        until: Instant,
    ) -> Result<ExternalUser, JwtError> {
        let config = &self.verifier.config;
        let audiences: Vec<&str> = match resource {
            Some(resource) => vec![resource, config.audience.as_str()],
            None => vec![config.audience.as_str()],
        };
        let claims = self.verifier.verify(token, &audiences, until)?;

        let groups = match claims::find(&claims, &config.roles_claim) {
            // Spaces separate scopes (RFC 8693 §4.2), but can be part of a group's name.
            Some(Value::String(text)) if matches!(&*config.roles_claim, "scope" | "scp") => {
                text.split(' ').map(str::to_owned).collect()
            }
            other => claims::strings(other),
        };
        let mut user = self.mapping.user(&claims, &groups).map_err(|error| {
            let reason = match error {
                ClaimError::InvalidName => "it has no valid user name; check jwt.user_claim",
                ClaimError::UnverifiedEmail => "its e-mail address is not verified",
                ClaimError::NoMappedRole => "it has no role of jwt.roles; check jwt.roles_claim",
                ClaimError::MissingTenant => "it has no tenant; check jwt.tenant_claim",
            };
            reject(&claims, reason)
        })?;

        for item in claims::items(claims::find(&claims, &config.grants_claim)) {
            // An unparsable grant could be a denial, so it invalidates the token.
            let grant = config::spelling::grant(item.as_str().unwrap_or_default());
            let invalid = |reason| reject(&claims, &format!("invalid grant {item}: {reason}"));
            user.grants.push(grant.map_err(invalid)?);
        }
        Ok(user)
    }
}

impl JwtVerifier {
    /// Creates a verifier that accepts only the public keys at a URL.
    pub(super) fn with_remote_keys(config: JwtConfig, keys: HttpClient) -> Self {
        let source = Some(JwksSource::Http(keys));
        Self { config, secret: None, source, cache: Mutex::default(), fetch_done: Condvar::new() }
    }

    /// Checks the signature, the issuer, the audience and the times of a token.
    pub(super) fn verify(
        &self,
        token: &[u8],
        audiences: &[&str],
        until: Instant,
    ) -> Result<Claims, JwtError> {
        let claims = self.signed_claims(token, until)?;
        let issuer = &self.config.issuer;
        if claims.get("iss").is_none_or(|given| given != issuer) {
            return Err(reject(&claims, &format!("its issuer (iss) is not {issuer:?}")));
        }
        let given = claims::strings(claims.get("aud"));
        if !given.iter().any(|audience| audiences.contains(&audience.as_str())) {
            return Err(reject(&claims, &format!("its audience (aud) is not in {audiences:?}")));
        }

        let now = Duration::from_secs(jsonwebtoken::get_current_timestamp()).as_secs_f64();
        // `nbf` is optional, but must be a number if it is present. `exp` is required.
        let start = claims.get("nbf").map_or(Some(0.0), Value::as_f64);
        let end = claims.get("exp").and_then(Value::as_f64);
        match (start, end) {
            // Expiry is routine, so it is not logged.
            (Some(_), Some(end)) if end < now - LEEWAY_SECONDS => Err(JwtError::Invalid),
            (Some(start), Some(_)) if start <= now + LEEWAY_SECONDS => Ok(claims),
            _ => Err(reject(&claims, "it is not valid yet (nbf), or has no expiry (exp)")),
        }
    }

    /// Returns the claims if the signature is valid (RFC 7515 §5.2). The library's `decode` is not
    /// used, because it rejects the algorithm ES512.
    fn signed_claims(&self, token: &[u8], until: Instant) -> Result<Claims, JwtError> {
        use JwtError::Invalid;

        let token = str::from_utf8(token).ok().filter(|token| token.len() <= TOKEN_MAX);
        let (message, signature) = token.and_then(|token| token.rsplit_once('.')).ok_or(Invalid)?;
        let (header, payload) = message.split_once('.').ok_or(Invalid)?;

        // Reject a header with critical extensions, because none is supported (RFC 7515 §4.1.11).
        let header = decode(header).filter(|header| !header.contains_key("crit")).ok_or(Invalid)?;
        let text = |name: &str| header.get(name).and_then(Value::as_str);
        let algorithm = text("alg").ok_or(Invalid)?;

        // HMAC uses only the configured secret, so a public key can never serve as one.
        let key = if algorithm.starts_with("HS") {
            self.secret.clone()
        } else {
            let key = self.key(text("kid"), until)?.filter(|key| is_for(key, &header["alg"]));
            key.and_then(|key| DecodingKey::from_jwk(&key).ok())
        };
        if !key.is_some_and(|key| is_signed(message.as_bytes(), signature, algorithm, &key)) {
            tracing::debug!(algorithm, "rejected JSON Web Token: no key matches its signature");
            return Err(Invalid);
        }
        decode(payload).ok_or(Invalid)
    }

    /// Returns the key with this id, or the only key. The key set is fetched again if it is stale
    /// or lacks the key. Only one attempt fetches at a time, and the others use the cached keys.
    /// `None` means that there is no such key, and an error that the key set is not known yet.
    fn key(&self, kid: Option<&str>, until: Instant) -> Result<Option<Jwk>, JwtError> {
        const LOCKED: &str = "no panic under this lock";
        let now = Instant::now();
        let mut cache = self.cache.lock().expect(LOCKED);
        let cached = cache.key(kid);
        let is_fresh =
            cache.fetched_at.is_some_and(|time| now.duration_since(time) < REFRESH_INTERVAL);
        if cached.is_some() && is_fresh {
            return Ok(cached);
        }
        let Some(source) = &self.source else { return Ok(cached) };

        let may_fetch =
            cache.attempted_at.is_none_or(|time| now.duration_since(time) >= REFETCH_INTERVAL_MIN);
        if may_fetch {
            cache.attempted_at = Some(now);
            cache.is_fetching = true;
            drop(cache);

            // A stale key is still usable, so its token waits only briefly.
            let deadline = if cached.is_some() { until.min(now + REFRESH_TIMEOUT) } else { until };
            cache = self.fetch(source, deadline);
        } else if cached.is_none() {
            // Wait for a fetch that another attempt has started, because it can bring this key.
            let after_wait =
                self.fetch_done
                    .wait_timeout_while(cache, FETCH_WAIT_TIMEOUT, |keys| keys.is_fetching);
            cache = after_wait.expect(LOCKED).0;
        }

        // A missing key makes the token invalid only if the key set is known.
        let key = cache.key(kid);
        if key.is_none() && (cache.is_fetching || cache.fetched_at.is_none()) {
            return Err(JwtError::Unavailable);
        }
        Ok(key)
    }

    /// Fetches the key set without holding the lock, and wakes the attempts that wait for it.
    /// Returns the locked cache.
    fn fetch(&self, source: &JwksSource, deadline: Instant) -> MutexGuard<'_, JwksCache> {
        let set = source.get(deadline);

        let mut cache = self.cache.lock().expect("no panic under this lock");
        cache.is_fetching = false;
        self.fetch_done.notify_all();
        match set {
            Ok(set) => {
                cache.set = Some(set);
                cache.fetched_at = Some(Instant::now());
            }
            Err(reason) => tracing::warn!(
                "failed to fetch the key set (JWKS): {reason}; keeping the previous keys"
            ),
        }
        cache
    }
}

/// Decodes the header or the payload of a token.
fn decode(part: &str) -> Option<Claims> {
    let json = URL_SAFE_NO_PAD.decode(part).ok().filter(|json| check_keys(json).is_ok())?;
    serde_json::from_slice(&json).ok()
}

/// Returns `false` if the key set reserves a key for another use or algorithm (RFC 8725 §3.1).
fn is_for(Jwk { common, .. }: &Jwk, algorithm: &Value) -> bool {
    let algorithm = KeyAlgorithm::deserialize(algorithm).ok();
    matches!(common.public_key_use, None | Some(PublicKeyUse::Signature))
        && (common.key_algorithm.is_none() || common.key_algorithm == algorithm)
}

/// Verifies a signature. A key accepts only the algorithms of its own family.
fn is_signed(message: &[u8], signature: &str, algorithm: &str, key: &DecodingKey) -> bool {
    if algorithm == "ES512"
        && key.family() == AlgorithmFamily::Ec
        && let (Ok(point), Ok(signature)) =
            (key.try_get_as_bytes(), URL_SAFE_NO_PAD.decode(signature))
    {
        let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
        return key.verify(message, &signature).is_ok();
    }
    let verify = |algorithm| jsonwebtoken::crypto::verify(signature, message, key, algorithm);
    algorithm.parse().and_then(verify).unwrap_or(false)
}

/// Logs why a token with a valid signature is rejected, because its client does not learn that.
pub(super) fn reject(claims: &Claims, reason: &str) -> JwtError {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    if let Some(suppressed) = THROTTLE.admit(crate::auth::unix_ms()) {
        let sub = claims.get("sub").and_then(Value::as_str);
        tracing::warn!(sub, reason, suppressed, "rejected JSON Web Token");
    }
    JwtError::Invalid
}

impl JwksSource {
    /// Fetches or reads the key set.
    fn get(&self, until: Instant) -> Result<JwkSet, String> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        let (origin, text) = match self {
            Self::Http(client) => ("the response", client.get(None, until)?),
            Self::File(path) => {
                (&**path, std::fs::read(path).map_err(|error| format!("{path}: {error}"))?)
            }
        };
        let Document { keys } = serde_json::from_slice(&text)
            .map_err(|error| format!("{origin} is not a valid JWKS: {error}"))?;

        // Unreadable keys are ignored (RFC 7517 §5). An encryption key can have a signing key's id.
        let keys = keys.into_iter().filter_map(|key| Jwk::deserialize(key).ok());
        let can_sign = |key: &Jwk| key.common.public_key_use != Some(PublicKeyUse::Encryption);
        Ok(JwkSet { keys: keys.filter(can_sign).collect() })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
    use serde_json::json;

    use super::*;
    use config::Secret;

    const SECRET: &[u8] = b"a secret of thirty-two characters";

    fn minimal() -> JwtConfig {
        JwtConfig {
            secret: Secret::new(std::str::from_utf8(SECRET).unwrap()),
            issuer: "https://issuer".to_owned(),
            audience: "robust".to_owned(),
            ..JwtConfig::default()
        }
    }

    fn jwt() -> JwtAuthenticator {
        let keys = JwtConfig {
            tenant_claim: "tenant".to_owned(),
            grants_claim: "grants".to_owned(),
            roles: vec!["fleet -> devices".to_owned()],
            ..minimal()
        };
        JwtAuthenticator::open(&keys).unwrap().unwrap()
    }

    fn token(claims: &Value, alg: Algorithm) -> String {
        encode(&Header::new(alg), claims, &EncodingKey::from_secret(SECRET).unwrap()).unwrap()
    }

    fn claims() -> Value {
        json!({
            "sub": "ada", "iss": "https://issuer", "aud": "robust", "exp": 4e9, "tenant": "acme",
            "roles": ["fleet", "admin"],
        })
    }

    #[test]
    fn token_yields_user_and_expiry() {
        let found = jwt().read(token(&claims(), Algorithm::HS256).as_bytes(), None, Instant::now());
        let expected = ExternalUser {
            file_entry: None,
            user: "ada".to_owned(),
            tenant: "acme".into(),
            roles: vec!["devices".to_owned()],
            grants: Vec::new(),
            expires_ms: Some(4_000_000_000_000),
        };
        assert_eq!(found, Ok(expected));
    }

    #[test]
    fn unsafe_settings_are_refused() {
        for (key, config) in [
            ("jwt.issuer", JwtConfig { issuer: String::new(), ..minimal() }),
            ("jwt.audience", JwtConfig { audience: String::new(), ..minimal() }),
            ("jwt.jwks", JwtConfig { jwks: "http://login.example".to_owned(), ..minimal() }),
        ] {
            assert_eq!(JwtAuthenticator::open(&config).err().unwrap().key, key);
        }
    }

    #[test]
    fn token_gives_no_role_grant_or_tenant_by_default() {
        let mut claims = claims();
        claims["grants"] = json!(["allow all admin **"]);
        let jwt = JwtAuthenticator::open(&minimal()).unwrap().unwrap();
        let user =
            jwt.read(token(&claims, Algorithm::HS256).as_bytes(), None, Instant::now()).unwrap();
        assert_eq!((user.roles.len(), user.grants.len(), user.tenant.named()), (0, 0, None));
    }

    #[test]
    fn token_can_have_several_audiences_and_space_separated_scopes() {
        let mut claims = claims();
        claims["aud"] = json!(["account", "robust"]);
        claims["scope"] = json!("admin fleet");
        let mut jwt = jwt();
        jwt.verifier.config.roles_claim = "scope".to_owned();
        let user = jwt.read(token(&claims, Algorithm::HS512).as_bytes(), None, Instant::now());
        assert_eq!(user.unwrap().roles, ["devices"]);
    }

    #[test]
    fn token_with_invalid_claims_or_signature_is_rejected() {
        let jwt = jwt();
        let assert_invalid = |token: &str| {
            assert_eq!(
                jwt.read(token.as_bytes(), None, Instant::now()),
                Err(JwtError::Invalid),
                "{token}"
            );
        };
        for (claim, value) in [
            ("iss", json!("https://other")),
            ("aud", json!("other")),
            ("iss", Value::Null),
            ("aud", Value::Null),
            ("aud", json!([])),
            ("aud", json!(["other"])),
            ("nbf", json!("0")),
            ("roles", json!(["admin", "devices"])),
            ("roles", json!("wiki fleet")),
            ("tenant", Value::Null),
            ("grants", json!([{ "deny": "all" }])),
            ("exp", json!(1000)),
            ("exp", Value::Null),
            ("nbf", json!(4e9)),
            ("sub", json!("")),
            ("other", json!({ model::json_memory::RESERVED_KEY: "1" })),
            ("grants", json!(["deny everything"])),
            ("grants", json!(["deny consume subject secret.**"])),
        ] {
            let mut claims = claims();
            claims[claim] = value;
            assert_invalid(&token(&claims, Algorithm::HS256));
        }
        let good = token(&claims(), Algorithm::HS256);
        let (rest, _) = good.rsplit_once('.').unwrap();
        assert_invalid(&format!("{rest}."));
        let (_, payload) = rest.split_once('.').unwrap();
        assert_invalid(&format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)));
        let critical = Header { crit: Some(vec!["other".to_owned()]), ..Header::default() };
        assert_invalid(
            &encode(&critical, &claims(), &EncodingKey::from_secret(SECRET).unwrap()).unwrap(),
        );
        assert_invalid(
            &encode(&Header::default(), &claims(), &EncodingKey::from_secret(b"other").unwrap())
                .unwrap(),
        );
        assert_invalid("secret");
    }

    #[test]
    fn known_key_is_served_while_jwks_fetch_hangs() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let jwks = format!("http://{}", listener.local_addr().unwrap());
        let keys = JwtConfig { jwks, ..minimal() };
        let jwt = JwtAuthenticator::open(&keys).unwrap().unwrap().verifier;
        let set = json!({"keys": [{"kty": "oct", "kid": "known", "k": "AAAA"}]});
        jwt.cache.lock().unwrap().set = serde_json::from_value(set).unwrap();
        let until = Instant::now() + Duration::from_secs(5);
        std::thread::scope(|scope| {
            let fetch = scope.spawn(|| jwt.key(Some("made up"), until));
            let attempt = listener.accept().unwrap();
            assert!(jwt.key(Some("known"), until).unwrap().is_some());
            assert_eq!(jwt.key(Some("unknown"), until), Err(JwtError::Unavailable));
            assert!(!fetch.is_finished(), "the fetch is still in progress");
            drop((listener, attempt));
        });
    }

    #[test]
    fn unknown_key_waits_for_fetch_in_progress() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let jwks = format!("http://{}", listener.local_addr().unwrap());
        let jwt =
            JwtAuthenticator::open(&JwtConfig { jwks, ..minimal() }).unwrap().unwrap().verifier;
        let until = Instant::now() + Duration::from_secs(5);
        std::thread::scope(|scope| {
            let logins = [(); 4].map(|()| scope.spawn(|| jwt.key(Some("new"), until)));
            let (mut attempt, _) = listener.accept().unwrap();
            let set = r#"{"keys": [{"kty": "oct", "kid": "new", "k": "AAAA"}]}"#;
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", set.len());
            attempt.write_all(format!("{head}{set}").as_bytes()).unwrap();
            for login in logins {
                assert!(login.join().unwrap().unwrap().is_some());
            }
        });
    }
}
