//! Authenticates built-in users by password, generated secret, token, nkey or SCRAM.

use std::collections::HashMap;
use std::hint::black_box;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use broker::AuthResult;
use broker_api::{ConnId, Credentials};
use bytes::Bytes;
use security::{
    Credential, CredentialError, Identity, Mechanism, SALT_BYTES, SCRAM_ITERATIONS, ScramServer,
    User,
};

use super::StageOutcome::{self, ContinueIn, Decided};
use super::cache::CredentialCache;
use super::rehash::{Rehasher, random_salt, scram_keys};
use super::throttle::LoginThrottle;
use super::{AuthAttempt, Stage, unix_ms};
use crate::registry::secrets::{SecretKeys, is_signature};

/// Maximum number of SCRAM exchanges that wait for the client's final message.
const EXCHANGES: usize = 16_384;
/// Time after which a waiting SCRAM exchange can be discarded.
const EXCHANGE_TIME: Duration = Duration::from_secs(30);

/// The authenticator for the users of the access policy.
pub(super) struct BuiltinAuthenticator {
    /// Derives SCRAM challenges for unknown users. It is stable across restarts.
    secret: Bytes,
    cache: CredentialCache,
    throttle: Arc<LoginThrottle>,
    /// Decrypts the secrets of access keys.
    keys: Arc<SecretKeys>,
    exchanges: Mutex<HashMap<ConnId, (ScramServer, Instant)>>,
    dummy_credentials: OnceLock<[Credential; 2]>,
    /// It is set in the kernel that stores the users.
    pub(super) rehasher: OnceLock<Rehasher>,
}

impl BuiltinAuthenticator {
    pub(super) fn new(
        secret: Bytes,
        throttle: Arc<LoginThrottle>,
        keys: Arc<SecretKeys>,
    ) -> io::Result<Self> {
        Ok(Self {
            secret,
            cache: CredentialCache::new()?,
            throttle,
            keys,
            exchanges: Mutex::default(),
            dummy_credentials: OnceLock::new(),
            rehasher: OnceLock::new(),
        })
    }

    /// Authenticates a built-in user. Returns `None` if another backend may know the user.
    pub(super) fn check(&self, attempt: &AuthAttempt) -> Option<StageOutcome> {
        match &attempt.credentials {
            Credentials::Password { user, password } => self.password(attempt, user, &password.0),
            // Built-in tokens are generated secrets, which `check_generated` has already handled.
            Credentials::Token(_) => None,
            Credentials::Sasl { mechanism, message } => {
                let mechanism = str::from_utf8(mechanism).ok().and_then(Mechanism::of);
                let result = match (mechanism, attempt.conn) {
                    (Some(mechanism), Some(conn)) => {
                        self.scram(attempt, conn, mechanism, &message.0)
                    }
                    _ => AuthResult::Failure(None),
                };
                Some(Decided(result))
            }
            Credentials::Nkey { key, nonce, signature } => {
                let signer = attempt.policy.user_with(key, |credential| {
                    is_signature(&self.keys, credential, nonce, signature)
                });
                let result = match signer {
                    Some((user, credential)) => accept(user, credential),
                    None => {
                        // The owner of the key must find the refusal in its tenant.
                        let owner = attempt.policy.user_with(key, |_| true);
                        AuthResult::Failure(owner.map(|(user, _)| user.name.clone()))
                    }
                };
                Some(Decided(result))
            }
            Credentials::None | Credentials::UserJwt(_) | Credentials::Verified(_) => {
                Some(Decided(AuthResult::Failure(None)))
            }
        }
    }

    /// Returns the user whose password a SCRAM message could be guessing. The first message and the
    /// valid proof of a generated secret are no guesses.
    pub(super) fn guessed_user(&self, attempt: &AuthAttempt, message: &[u8]) -> Option<String> {
        let exchanges = self.exchanges.lock().expect("no panic under this lock");
        let exchange = exchanges.get(&attempt.conn?)?.0.clone();
        drop(exchanges);

        let name = exchange.user.clone();
        let is_generated =
            attempt.policy.user(&name).is_some_and(|user| user.has_generated_secret());
        let proves_generated_secret = is_generated && exchange.finish(message).is_ok();
        if proves_generated_secret { None } else { Some(name) }
    }

    /// Discards the SCRAM exchange of a closed connection.
    pub(super) fn on_disconnect(&self, conn: ConnId) {
        self.exchanges.lock().expect("no panic under this lock").remove(&conn);
    }

    /// Checks a password. Returns `None` unless the user is a built-in one with a local credential.
    fn password(
        &self,
        attempt: &AuthAttempt,
        name: &[u8],
        password: &[u8],
    ) -> Option<StageOutcome> {
        let user = std::str::from_utf8(name).ok().and_then(|name| attempt.policy.user(name))?;
        if !user.has_local_credential() {
            return None;
        }

        let matches_stored_hash = || {
            let imported = user.credentials.iter().find(|credential| credential.is_imported());
            if let Some(hash) = imported
                && user.enabled
                && hash.is_password(password)
            {
                // The password is known only now, so this is the time to replace its imported hash.
                if let Some(rehasher) = self.rehasher.get() {
                    rehasher.submit(&user.name, hash, password);
                }
                return true;
            }
            // The hash comes first, so that a disabled user is not rejected any faster.
            self.is_password(&user.credentials, password) && user.enabled
        };
        let accept = || AuthResult::Success(identity_of(user, None), Bytes::new());
        // The cache of verified passwords includes this in its key, so a change of the user
        // invalidates the entry.
        let stored_user = user.encode();
        Some(self.verify_password(
            attempt,
            name,
            password,
            &stored_user,
            matches_stored_hash,
            accept,
        ))
    }

    /// Verifies a password and returns the result of `accept` on success. If the same password was
    /// recently verified against the same `stored` credentials, that result is reused. Otherwise
    /// `matches_slow_hash` decides, or `ContinueIn` sends the attempt to the pool that may hash.
    pub(super) fn verify_password(
        &self,
        attempt: &AuthAttempt,
        name: &[u8],
        password: &[u8],
        stored: &[u8],
        matches_slow_hash: impl FnOnce() -> bool,
        accept: impl FnOnce() -> AuthResult,
    ) -> StageOutcome {
        let now = Instant::now();
        let cache_key = self.cache.digest(&[name, password, stored]);
        let is_cached = || self.cache.contains(&cache_key, now);
        if let Some(is_correct) = self.recall_password(attempt, now, is_cached) {
            return Decided(if is_correct { accept() } else { attempt.failure(name) });
        }

        if !attempt.can_hash() {
            return ContinueIn(Stage::Hash);
        }
        if !matches_slow_hash() {
            return Decided(attempt.failure(name));
        }
        self.cache.add(cache_key, now);
        Decided(accept())
    }

    /// Returns whether the password of an attempt is correct, if that is known without hashing it.
    /// The throttle remembers wrong passwords, and `is_cached` looks among the correct ones.
    fn recall_password(
        &self,
        attempt: &AuthAttempt,
        now: Instant,
        is_cached: impl FnOnce() -> bool,
    ) -> Option<bool> {
        let Some(keys) = &attempt.throttle_keys else {
            return if is_cached() { Some(true) } else { None };
        };

        let is_wrong = self.throttle.is_wrong(keys, now);
        let lookup = || is_wrong || is_cached();
        let is_known = if attempt.can_hash() {
            lookup()
        } else {
            // After a miss, the attempt waits for the pool that hashes. That delay tells the client
            // that its guess is wrong before a failure is counted, so misses are limited too.
            self.throttle.limit_cache_lookup(keys, now, lookup)
        };
        if is_known { Some(!is_wrong) } else { None }
    }

    /// Rejects an unknown user. A password takes the same path and time as the wrong password of a
    /// known user.
    pub(super) fn reject_unknown_user(&self, attempt: &AuthAttempt) -> StageOutcome {
        let Credentials::Password { user, password } = &attempt.credentials else {
            return Decided(AuthResult::Failure(None));
        };
        let check = || self.is_password(&[], &password.0);
        self.verify_password(attempt, user, &password.0, &[], check, || AuthResult::Failure(None))
    }

    /// Returns `true` if the password matches one of the slow hashes. Missing ones are replaced by
    /// dummies, so that a mismatch always takes the same time.
    fn is_password(&self, credentials: &[Credential], password: &[u8]) -> bool {
        self.dummy_credentials().iter().any(|dummy| {
            let kind = std::mem::discriminant(dummy);
            let mut slow =
                credentials.iter().filter(|hash| !hash.is_generated() && !hash.is_imported());
            match slow.find(|hash| std::mem::discriminant(*hash) == kind) {
                Some(credential) => credential.is_password(password),
                None => {
                    black_box(dummy.is_password(password));
                    false
                }
            }
        })
    }

    /// Returns the Argon2 hash and SCRAM keys that stand in for missing credentials.
    fn dummy_credentials(&self) -> &[Credential; 2] {
        self.dummy_credentials.get_or_init(|| {
            let salt = [0; SALT_BYTES];
            let password = Credential::password(b"nobody", &salt);
            let scram = Credential::scram(Mechanism::Sha256, "nobody", &salt, SCRAM_ITERATIONS);
            [password, scram].map(|credential| credential.expect("a valid password"))
        })
    }

    /// Handles a SCRAM message, which is the final one if the connection has an open exchange.
    fn scram(
        &self,
        attempt: &AuthAttempt,
        conn: ConnId,
        mechanism: Mechanism,
        message: &[u8],
    ) -> AuthResult {
        let now = Instant::now();
        let mut exchanges = self.exchanges.lock().expect("no panic under this lock");
        if let Some((exchange, _)) = exchanges.remove(&conn) {
            drop(exchanges);
            return Self::finish_scram(attempt, exchange, message);
        }

        // This is the first message, which needs room for a new exchange.
        if exchanges.len() >= EXCHANGES {
            exchanges.retain(|_, (_, since)| now.duration_since(*since) < EXCHANGE_TIME);
            if exchanges.len() >= EXCHANGES {
                return AuthResult::Unavailable;
            }
        }

        let mut random = [0; 18];
        if getrandom::fill(&mut random).is_err() {
            return AuthResult::Unavailable;
        }
        let Ok(mut exchange) = ScramServer::begin(mechanism, message, &random) else {
            return AuthResult::Failure(None);
        };

        // An unknown or disabled user also gets a challenge, and fails only at the final message.
        let user = attempt.policy.user(&exchange.user).filter(|user| user.enabled);
        let credentials = user.map_or(&[][..], |user| &user.credentials);
        let challenge = exchange.challenge(credentials, &self.secret);
        exchanges.insert(conn, (exchange, now));
        AuthResult::Challenge(challenge.into())
    }

    /// Verifies the proof in the final message of an exchange.
    fn finish_scram(attempt: &AuthAttempt, exchange: ScramServer, message: &[u8]) -> AuthResult {
        let name = exchange.user.clone();
        let Ok(reply) = exchange.finish(message) else { return attempt.failure(name.as_bytes()) };
        match attempt.policy.user(&name) {
            Some(user) => AuthResult::Success(identity_of(user, None), reply.into()),
            None => AuthResult::Failure(None),
        }
    }
}

/// Accepts a user whose credential needs no slow hash, unless the user is disabled.
fn accept(user: &User, proof: &Credential) -> AuthResult {
    if !user.enabled {
        return AuthResult::Failure(Some(user.name.clone()));
    }
    AuthResult::Success(identity_of(user, Some(proof)), Bytes::new())
}

/// Checks a generated secret or token. Returns `None` if it is wrong.
pub(super) fn check_generated(attempt: &AuthAttempt, secret: &[u8]) -> Option<AuthResult> {
    if let Credentials::Token(_) = attempt.credentials {
        let (user, token) = attempt.policy.user_with_token(secret, unix_ms())?;
        return Some(accept(user, token));
    }

    let user = attempt.policy.user(attempt.user_name()?)?;
    let matches = |credential: &&Credential| match credential.is_generated() {
        true => credential.is_password(secret),
        false => credential.is_token(secret, unix_ms()),
    };
    user.credentials.iter().find(matches).map(|proof| accept(user, proof))
}

/// Returns the user's identity, restricted to the scope and lifetime of the token, if one was used.
fn identity_of(user: &User, proof: Option<&Credential>) -> Identity {
    let expires_ms = match proof {
        Some(Credential::Token { expires_ms, .. }) => *expires_ms,
        _ => None,
    };
    Identity {
        tenant: user.tenant.clone(),
        scope: proof.and_then(Credential::scope),
        expires_ms,
        credential_digest: proof.and_then(Credential::digest).map(Arc::from),
        ..Identity::builtin(&user.name)
    }
}

/// Derives the stored credentials of a new password: an Argon2 hash, or the digest of a generated
/// secret, and the keys of both SCRAM mechanisms.
///
/// # Errors
///
/// Returns [`CredentialError`] if the password is invalid.
///
/// # Panics
///
/// Panics if the operating system provides no random bytes.
pub fn credentials_of(password: &str) -> Result<Vec<Credential>, CredentialError> {
    security::check_new_password(password)?;
    let hash = match Credential::generated(password.as_bytes()) {
        Some(digest) => digest,
        None => Credential::password(password.as_bytes(), &random_salt())?,
    };
    Ok([hash].into_iter().chain(scram_keys(password)?).collect())
}

/// Generates a secret or token.
///
/// # Errors
///
/// Fails if the operating system provides no random bytes.
pub fn generate_secret() -> io::Result<String> {
    let mut random = [0; 20];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    Ok(security::generated_secret(&random))
}

#[cfg(test)]
mod tests {
    use broker_api::{PeerInfo, Secret};
    use nkeys::KeyPair;
    use security::AccessPolicy;

    use super::*;

    fn policy() -> AccessPolicy {
        let mut policy = AccessPolicy::default();
        let mut credentials = credentials_of("password").unwrap();
        credentials.push(Credential::token("laptop", b"token", None));
        policy.put_user(User { credentials, ..User::new("ada") }).unwrap();
        let credentials = credentials_of("password").unwrap();
        policy.put_user(User { credentials, enabled: false, ..User::new("off") }).unwrap();
        policy
    }

    fn attempt(credentials: Credentials, policy: &AccessPolicy) -> AuthAttempt {
        let conn = Some(ConnId { worker: 0, slot: 1, generation: 0 });
        let origin =
            PeerInfo { remote: Some("10.0.0.1:5".parse().unwrap()), ..PeerInfo::default() };
        let attempt = AuthAttempt::new(conn, origin, credentials, policy.clone(), Box::new(|_| ()));
        AuthAttempt { stage: Stage::Hash, ..attempt }
    }

    fn password(user: &'static str, password: &'static str) -> Credentials {
        Credentials::Password { user: user.into(), password: Secret(password.into()) }
    }

    #[track_caller]
    fn decided(outcome: StageOutcome) -> AuthResult {
        match outcome {
            Decided(result) => result,
            ContinueIn(stage) => panic!("the attempt needs the stage {stage:?}"),
        }
    }

    /// Returns the result when no other backend is configured.
    fn decide(builtin: &BuiltinAuthenticator, attempt: &AuthAttempt) -> AuthResult {
        let generated = attempt.secret().and_then(|secret| check_generated(attempt, secret));
        let known = generated.map(Decided).or_else(|| builtin.check(attempt));
        decided(known.unwrap_or_else(|| builtin.reject_unknown_user(attempt)))
    }

    fn builtin() -> BuiltinAuthenticator {
        BuiltinAuthenticator::new(Bytes::from_static(b"server"), Arc::default(), Arc::default())
            .unwrap()
    }

    #[track_caller]
    fn assert_accepted(outcome: &AuthResult, name: &str) {
        assert!(
            matches!(outcome, AuthResult::Success(who, _) if &*who.user == name),
            "{outcome:?}"
        );
    }

    #[track_caller]
    fn assert_rejected(outcome: &AuthResult) {
        assert!(matches!(outcome, AuthResult::Failure(_)), "{outcome:?}");
    }

    #[test]
    fn password_or_token_authenticates_only_its_user() {
        let builtin = builtin();
        let policy = policy();
        let check = |credentials| decide(&builtin, &attempt(credentials, &policy));
        assert_accepted(&check(password("ada", "password")), "ada");
        assert_accepted(&check(password("ada", "token")), "ada");
        assert_accepted(&check(Credentials::Token(Secret("token".into()))), "ada");
        for (user, given) in
            [("ada", "Password"), ("ada", ""), ("bob", "password"), ("off", "password")]
        {
            assert_rejected(&check(password(user, given)));
        }
        assert_rejected(&check(Credentials::Token(Secret("password".into()))));
        assert_rejected(&check(Credentials::None));
    }

    #[test]
    fn user_with_only_tokens_falls_through_to_other_backends() {
        let mut policy = AccessPolicy::default();
        let token = Credential::token("laptop", b"token", None);
        let nkey = Credential::nkey(&KeyPair::new_user().public_key()).unwrap();
        policy.put_user(User { credentials: vec![token.clone()], ..User::new("ada") }).unwrap();
        policy.put_user(User { credentials: vec![token, nkey], ..User::new("bob") }).unwrap();
        let builtin = builtin();
        let check = |credentials| {
            let known = builtin.check(&attempt(credentials, &policy));
            known.map(decided)
        };
        assert_accepted(&decide(&builtin, &attempt(password("ada", "token"), &policy)), "ada");
        assert!(check(password("ada", "an LDAP password")).is_none());
        assert_rejected(&check(password("bob", "an LDAP password")).unwrap());
    }

    #[test]
    fn nkey_requires_signature_of_its_seed() {
        let ada = KeyPair::new_user();
        let bob = KeyPair::new_user();
        let mut policy = AccessPolicy::default();
        let credentials = vec![Credential::nkey(&ada.public_key()).unwrap()];
        policy.put_user(User { credentials, ..User::new("ada") }).unwrap();
        let builtin = builtin();
        let check = |key: &KeyPair, signer: &KeyPair| {
            let key = key.public_key().into();
            let signature = signer.sign(b"nonce").unwrap().into();
            let credentials = Credentials::Nkey { key, nonce: "nonce".into(), signature };
            decide(&builtin, &attempt(credentials, &policy))
        };
        assert_accepted(&check(&ada, &ada), "ada");
        assert_rejected(&check(&ada, &bob));
        assert_rejected(&check(&bob, &bob));
    }

    #[test]
    fn changed_password_is_not_served_from_the_cache() {
        let builtin = builtin();
        let policy = policy();
        assert_accepted(&decide(&builtin, &attempt(password("ada", "password"), &policy)), "ada");
        let mut changed = policy.clone();
        let credentials = credentials_of("another one").unwrap();
        changed.put_user(User { credentials, ..User::new("ada") }).unwrap();
        assert_rejected(&decide(&builtin, &attempt(password("ada", "password"), &changed)));
    }

    #[test]
    fn unknown_user_needs_hash_like_wrong_password() {
        let builtin = builtin();
        let policy = policy();
        let check_without_hash = |credentials| {
            let attempt = AuthAttempt { stage: Stage::First, ..attempt(credentials, &policy) };
            builtin.check(&attempt).unwrap_or_else(|| builtin.reject_unknown_user(&attempt))
        };
        for (user, given) in [("ada", "password"), ("ada", "wrong"), ("bob", "wrong")] {
            assert!(
                matches!(check_without_hash(password(user, given)), ContinueIn(Stage::Hash)),
                "{user} {given}"
            );
        }
        assert_rejected(&decided(check_without_hash(Credentials::Token(Secret("wrong".into())))));
        assert_accepted(&decide(&builtin, &attempt(password("ada", "password"), &policy)), "ada");
        assert_accepted(&decided(check_without_hash(password("ada", "password"))), "ada");
    }

    #[test]
    fn scram_uses_two_messages_of_one_connection() {
        let builtin = builtin();
        let policy = policy();
        let say = |message: &'static [u8]| {
            let message = Secret(Bytes::from_static(message));
            decide(
                &builtin,
                &attempt(Credentials::Sasl { mechanism: "SCRAM-SHA-256".into(), message }, &policy),
            )
        };
        for user in [&b"n,,n=ada,r=abc"[..], b"n,,n=nobody,r=abc"] {
            assert!(
                matches!(say(user), AuthResult::Challenge(_)),
                "an unknown user also gets a challenge"
            );
            let outcome = say(b"c=biws,r=abc,p=AAAA");
            let AuthResult::Failure(who) = outcome else { panic!("{outcome:?}") };
            assert_eq!(
                who.is_some(),
                user.starts_with(b"n,,n=ada"),
                "only existing users are named"
            );
        }
        assert!(matches!(say(b"n,,n=ada,r=abc"), AuthResult::Challenge(_)));
        builtin.on_disconnect(ConnId { worker: 0, slot: 1, generation: 0 });
        assert!(builtin.exchanges.lock().unwrap().is_empty());
    }

    #[test]
    fn generated_passwords_differ() {
        let one = generate_secret().unwrap();
        let other = generate_secret().unwrap();
        assert!(credentials_of(&one).unwrap()[0].is_generated());
        assert_ne!(one, other);
    }
}
