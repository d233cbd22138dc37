//! JSON Web Tokens: signed by an issuer that the configuration names, with keys from a file or from
//! an address. The token names neither: no key and no address in it is looked at.

use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation, decode, decode_header};
use security::Grant;
use serde_json::{Map, Value};

use super::web::HttpClient;
use super::{AuthConfigError, ExternalUser};
use crate::config::JwtConfig;

/// Longest token that is looked at.
const TOKEN_MAX: usize = 16 << 10;
/// How long keys are not asked for again because a token names one that is not there.
const REFETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// How long a token whose key is known waits for newer keys.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one whose key is not known waits for those that another one has asked for.
const FETCH_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Algorithms that are taken. Each key takes those of its own kind alone.
const ALGORITHMS: [Algorithm; 4] =
    [Algorithm::RS256, Algorithm::ES256, Algorithm::EdDSA, Algorithm::HS256];

/// Reads tokens.
pub(super) struct JwtAuthenticator {
    config: JwtConfig,
    secret: Option<DecodingKey>,
    source: Option<JwksSource>,
    cache: Mutex<JwksCache>,
    /// Told when nobody asks for keys any more.
    fetch_done: Condvar,
}

/// Where the key set is.
enum JwksSource {
    Http(HttpClient),
    File(String),
}

/// The keys that are known.
#[derive(Default)]
struct JwksCache {
    set: Option<JwkSet>,
    /// When they were got.
    fetched_at: Option<Instant>,
    /// When they were asked for last, whatever came of it.
    attempted_at: Option<Instant>,
    /// Somebody asks for them.
    is_fetching: bool,
}

impl JwksCache {
    /// The key of this id, or the only one.
    fn key(&self, kid: Option<&str>) -> Option<Jwk> {
        let set = self.set.as_ref()?;
        match kid {
            Some(kid) => set.find(kid).cloned(),
            None if set.keys.len() == 1 => set.keys.first().cloned(),
            None => None,
        }
    }
}

/// Why a token says nothing.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JwtError {
    /// It is none of ours, or no more.
    Invalid,
    /// The keys cannot be had.
    Unavailable,
}

impl JwtAuthenticator {
    pub(super) fn open(keys: &JwtConfig) -> Result<Option<Self>, AuthConfigError> {
        let secret =
            keys.secret.read().map_err(|reason| AuthConfigError::new("jwt.secret", &reason))?;
        if secret.is_none() && keys.jwks.is_empty() {
            return Ok(None);
        }
        let secret = secret.map(|secret| DecodingKey::from_secret(&secret)).transpose();
        let secret =
            secret.map_err(|reason| AuthConfigError::new("jwt.secret", &reason.to_string()))?;
        let is_address = keys.jwks.starts_with("https://") || keys.jwks.starts_with("http://");
        let ca_file = ("jwt.authority", &*keys.ca_file);
        let mut cache = JwksCache::default();
        let source = if keys.jwks.is_empty() {
            None
        } else if is_address {
            Some(JwksSource::Http(HttpClient::new(("jwt.keys", &keys.jwks), ca_file)?))
        } else {
            let file = JwksSource::File(keys.jwks.clone());
            // A mistake in a file is told at the start.
            let set = file
                .get(Instant::now())
                .map_err(|reason| AuthConfigError::new("jwt.keys", &reason))?;
            (cache.set, cache.fetched_at) = (Some(set), Some(Instant::now()));
            Some(file)
        };
        let (cache, fetch_done) = (Mutex::new(cache), Condvar::new());
        Ok(Some(Self { config: keys.clone(), secret, source, cache, fetch_done }))
    }

    /// Who the token says that its bearer is.
    pub(super) fn read(&self, token: &[u8], until: Instant) -> Result<ExternalUser, JwtError> {
        if token.len() > TOKEN_MAX {
            return Err(JwtError::Invalid);
        }
        let header = decode_header(token).map_err(|_| JwtError::Invalid)?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(JwtError::Invalid);
        }
        if header.alg.family() == AlgorithmFamily::Hmac {
            let secret = self.secret.as_ref().ok_or(JwtError::Invalid)?;
            return self.claims(token, header.alg, secret);
        }
        let kid = header.kid.as_deref();
        let key = self.key(kid, until)?.ok_or(JwtError::Invalid)?;
        let key = DecodingKey::from_jwk(&key);
        self.claims(token, header.alg, &key.map_err(|_| JwtError::Invalid)?)
    }

    fn claims(
        &self,
        token: &[u8],
        alg: Algorithm,
        key: &DecodingKey,
    ) -> Result<ExternalUser, JwtError> {
        let mut rules = Validation::new(alg);
        rules.validate_nbf = true;
        rules.leeway = 5;
        let mut needed = vec!["exp"];
        if !self.config.issuer.is_empty() {
            rules.set_issuer(&[&self.config.issuer]);
            needed.push("iss");
        }
        if self.config.audience.is_empty() {
            rules.validate_aud = false;
        } else {
            rules.set_audience(&[&self.config.audience]);
            needed.push("aud");
        }
        rules.set_required_spec_claims(&needed);
        let claims = match decode::<Map<String, Value>>(token, key, &rules) {
            Ok(token) => token.claims,
            Err(error) => {
                if *error.kind() != ErrorKind::ExpiredSignature {
                    tracing::debug!(%error, "a JSON Web Token is refused");
                }
                return Err(JwtError::Invalid);
            }
        };
        let user = claims.get(&self.config.user_claim).and_then(Value::as_str);
        let user =
            user.filter(|user| security::check_name(user).is_ok()).ok_or(JwtError::Invalid)?;
        let grants: Option<Vec<Grant>> = words(claims.get(&self.config.grants_claim))
            .iter()
            .map(|text| text.parse().ok())
            .collect();
        let tenant = claims.get(&self.config.tenant_claim).and_then(Value::as_str);
        let end = claims.get("exp").and_then(Value::as_f64).ok_or(JwtError::Invalid)?;
        Ok(ExternalUser {
            user: user.to_owned(),
            tenant: tenant.unwrap_or_default().to_owned(),
            roles: words(claims.get(&self.config.roles_claim)),
            // One that cannot be read may take a right away.
            grants: grants.ok_or(JwtError::Invalid)?,
            #[expect(clippy::cast_possible_truncation, reason = "a time beyond i64 never comes")]
            expires_ms: Some((end * 1000.0) as i64),
        })
    }

    /// The key of this id, or the only one. Keys are got again when they are old or one is missing, by
    /// one login at a time; the others go on with what is known.
    fn key(&self, kid: Option<&str>, until: Instant) -> Result<Option<Jwk>, JwtError> {
        const LOCKED: &str = "no panic under this lock";
        let now = Instant::now();
        let refresh = Duration::from_millis(self.config.jwks_refresh_interval.0);
        let mut cache = self.cache.lock().expect(LOCKED);
        let found = cache.key(kid);
        let is_new = cache.fetched_at.is_some_and(|got| now.duration_since(got) < refresh);
        let Some(source) = self.source.as_ref().filter(|_| found.is_none() || !is_new) else {
            return Ok(found);
        };
        if cache.attempted_at.is_none_or(|asked| now.duration_since(asked) >= REFETCH_INTERVAL_MIN)
        {
            (cache.attempted_at, cache.is_fetching) = (Some(now), true);
            drop(cache);
            let set =
                source.get(if found.is_some() { until.min(now + REFRESH_TIMEOUT) } else { until });
            cache = self.cache.lock().expect(LOCKED);
            cache.is_fetching = false;
            self.fetch_done.notify_all();
            match set {
                Ok(set) => (cache.set, cache.fetched_at) = (Some(set), Some(Instant::now())),
                Err(reason) => tracing::warn!("jwt.keys: {reason}; the keys are those from before"),
            }
        } else if found.is_none() {
            let waits = self
                .fetch_done
                .wait_timeout_while(cache, FETCH_WAIT_TIMEOUT, |keys| keys.is_fetching);
            cache = waits.expect(LOCKED).0;
        }
        let found = cache.key(kid);
        if found.is_none() && (cache.is_fetching || cache.fetched_at.is_none()) {
            return Err(JwtError::Unavailable);
        }
        Ok(found)
    }
}

/// A list of texts, or one text with spaces between the words.
fn words(claim: Option<&Value>) -> Vec<String> {
    match claim {
        Some(Value::String(text)) => text.split(' ').map(str::to_owned).collect(),
        Some(Value::Array(items)) => {
            items.iter().filter_map(|item| item.as_str().map(str::to_owned)).collect()
        }
        _ => Vec::new(),
    }
}

impl JwksSource {
    fn get(&self, until: Instant) -> Result<JwkSet, String> {
        let (origin, text) = match self {
            Self::Http(client) => ("what the address sent", client.get(until)?),
            Self::File(path) => {
                (&**path, std::fs::read(path).map_err(|error| format!("{path}: {error}"))?)
            }
        };
        serde_json::from_slice(&text).map_err(|error| format!("{origin} is no key set: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use jsonwebtoken::{EncodingKey, Header, encode};
    use serde_json::json;

    use super::*;
    use crate::config::{ConfigDuration, Secret};

    const SECRET: &[u8] = b"a secret of thirty-two characters";

    fn jwt() -> JwtAuthenticator {
        let keys = JwtConfig {
            secret: Secret::new(std::str::from_utf8(SECRET).unwrap()),
            issuer: "https://issuer".to_owned(),
            audience: "robust".to_owned(),
            ..JwtConfig::default()
        };
        JwtAuthenticator::open(&keys).unwrap().unwrap()
    }

    fn token(claims: &Value, alg: Algorithm) -> String {
        encode(&Header::new(alg), claims, &EncodingKey::from_secret(SECRET).unwrap()).unwrap()
    }

    fn claims() -> Value {
        json!({
            "sub": "ada", "iss": "https://issuer", "aud": "robust", "exp": 4e9, "tenant": "acme",
            "roles": ["devices"],
        })
    }

    #[test]
    fn a_token_says_who_and_until_when() {
        let found = jwt().read(token(&claims(), Algorithm::HS256).as_bytes(), Instant::now());
        let expected = ExternalUser {
            user: "ada".to_owned(),
            tenant: "acme".to_owned(),
            roles: vec!["devices".to_owned()],
            grants: Vec::new(),
            expires_ms: Some(4_000_000_000_000),
        };
        assert_eq!(found, Ok(expected));
    }

    #[test]
    fn what_is_not_from_the_issuer_for_us_and_now_is_refused() {
        let jwt = jwt();
        let refused = |token: &str| {
            assert_eq!(
                jwt.read(token.as_bytes(), Instant::now()),
                Err(JwtError::Invalid),
                "{token}"
            );
        };
        for (claim, value) in [
            ("iss", json!("https://other")),
            ("aud", json!("other")),
            ("exp", json!(1000)),
            ("exp", Value::Null),
            ("nbf", json!(4e9)),
            ("sub", json!("")),
            ("grants", json!(["deny everything"])),
        ] {
            let mut claims = claims();
            claims[claim] = value;
            refused(&token(&claims, Algorithm::HS256));
        }
        refused(&token(&claims(), Algorithm::HS512));
        let good = token(&claims(), Algorithm::HS256);
        let (rest, _) = good.rsplit_once('.').unwrap();
        refused(&format!("{rest}."));
        refused("secret");
    }

    #[test]
    fn an_address_that_hangs_holds_up_no_token_whose_key_is_known() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let jwks = format!("http://{}", listener.local_addr().unwrap());
        let keys =
            JwtConfig { jwks, jwks_refresh_interval: ConfigDuration(0), ..JwtConfig::default() };
        let jwt = JwtAuthenticator::open(&keys).unwrap().unwrap();
        let set = json!({"keys": [{"kty": "oct", "kid": "known", "k": "AAAA"}]});
        jwt.cache.lock().unwrap().set = serde_json::from_value(set).unwrap();
        let until = Instant::now() + Duration::from_secs(5);
        std::thread::scope(|scope| {
            let stranger = scope.spawn(|| jwt.key(Some("made up"), until));
            let asked = listener.accept().unwrap();
            assert!(jwt.key(Some("known"), until).unwrap().is_some());
            assert_eq!(jwt.key(Some("unknown"), until), Err(JwtError::Unavailable));
            assert!(!stranger.is_finished(), "it still waits for the address");
            drop((listener, asked));
        });
    }

    #[test]
    fn tokens_with_a_new_key_wait_for_the_one_that_asks_for_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let jwks = format!("http://{}", listener.local_addr().unwrap());
        let jwt =
            JwtAuthenticator::open(&JwtConfig { jwks, ..JwtConfig::default() }).unwrap().unwrap();
        let until = Instant::now() + Duration::from_secs(5);
        std::thread::scope(|scope| {
            let logins = [(); 4].map(|()| scope.spawn(|| jwt.key(Some("new"), until)));
            let (mut asked, _) = listener.accept().unwrap();
            let set = r#"{"keys": [{"kty": "oct", "kid": "new", "k": "AAAA"}]}"#;
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", set.len());
            asked.write_all(format!("{head}{set}").as_bytes()).unwrap();
            for login in logins {
                assert!(login.join().unwrap().unwrap().is_some());
            }
        });
    }
}
