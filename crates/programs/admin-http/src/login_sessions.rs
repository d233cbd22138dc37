//! The login sessions of browsers (ADR 44). They are kept in memory, so a restart ends them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker_api::Now;
use security::{AccessPolicy, Identity, LoginMethods};
use sha2::{Digest, Sha256};

/// Maximum duration of a session, however active it is.
const LIFETIME_MS: i64 = 12 * 60 * 60 * 1000;
/// Maximum number of sessions. A further login ends the least recently used one.
const SESSIONS_MAX: usize = 1024;
/// Maximum number of sessions of one user, so that one user cannot end the sessions of the others.
const USER_SESSIONS_MAX: usize = 32;
/// Number of random bytes in a cookie and in a CSRF token.
const SECRET_BYTES: usize = 32;

/// The digest of a secret. Comparing digests takes a time that reveals nothing about the secret.
type SecretDigest = [u8; 32];

/// One login session.
pub(super) struct LoginSession {
    pub(super) identity: Identity,
    /// The login methods of the listener on which the session has begun.
    pub(super) login_methods: LoginMethods,
    pub(super) csrf_token: String,
    pub(super) idle_timeout: Duration,
    /// The end of the session as Unix time in milliseconds.
    pub(super) expires_ms: i64,
    /// The user's password at the time of the login.
    password_id: u64,
    /// The time of the last activity, or `None` once the session has ended.
    last_used: Mutex<Option<Instant>>,
}

impl std::fmt::Debug for LoginSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginSession").field("user", &self.identity.user).finish_non_exhaustive()
    }
}

impl LoginSession {
    fn last_used(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_used.lock().expect("no panic under this lock")
    }

    /// Returns `true` unless the session has ended. An ended session never becomes valid again.
    pub(super) fn is_valid(&self, policy: &AccessPolicy, now: Now) -> bool {
        let is_current = now.unix_ms < self.expires_ms
            && policy.is_active(&self.identity)
            && password_id(policy, &self.identity) == self.password_id;
        let mut last_used = self.last_used();
        let is_idle = last_used
            .is_some_and(|used| now.instant.saturating_duration_since(used) >= self.idle_timeout);
        if !is_current || is_idle {
            *last_used = None;
        }
        last_used.is_some()
    }

    /// Restarts the idle timeout.
    pub(super) fn touch(&self, now: Now) {
        if let Some(used) = self.last_used().as_mut() {
            *used = now.instant;
        }
    }

    /// Ends the session.
    pub(super) fn end(&self) {
        *self.last_used() = None;
    }

    /// Returns `true` if `token` is the session's CSRF token.
    pub(super) fn is_csrf_token(&self, token: &[u8]) -> bool {
        digest(token) == digest(self.csrf_token.as_bytes())
    }
}

/// All login sessions, by the digest of their cookie.
#[derive(Debug, Default)]
pub(super) struct LoginSessions(Mutex<HashMap<SecretDigest, Arc<LoginSession>>>);

impl LoginSessions {
    fn lock(&self) -> MutexGuard<'_, HashMap<SecretDigest, Arc<LoginSession>>> {
        self.0.lock().expect("no panic under this lock")
    }

    /// Starts a session for an identity that was authenticated against `policy`. Returns the value
    /// of its cookie and the session.
    pub(super) fn start(
        &self,
        identity: Identity,
        login_methods: LoginMethods,
        policy: &AccessPolicy,
        idle_timeout: Duration,
        now: Now,
    ) -> Result<(String, Arc<LoginSession>), getrandom::Error> {
        let cookie = random_secret()?;
        let session = Arc::new(LoginSession {
            csrf_token: random_secret()?,
            login_methods,
            idle_timeout,
            expires_ms: identity.expires_ms.unwrap_or(i64::MAX).min(now.unix_ms + LIFETIME_MS),
            password_id: password_id(policy, &identity),
            last_used: Mutex::new(Some(now.instant)),
            identity,
        });

        let mut sessions = self.lock();
        make_room(&mut sessions, &session.identity);
        sessions.insert(digest(cookie.as_bytes()), session.clone());
        Ok((cookie, session))
    }

    /// Returns the valid session that has this cookie.
    pub(super) fn find(
        &self,
        cookie: &[u8],
        policy: &AccessPolicy,
        now: Now,
    ) -> Option<Arc<LoginSession>> {
        self.lock().get(&digest(cookie)).filter(|session| session.is_valid(policy, now)).cloned()
    }

    /// Removes the sessions that are no longer valid.
    pub(super) fn prune(&self, policy: &AccessPolicy, now: Now) {
        self.lock().retain(|_, session| session.is_valid(policy, now));
    }
}

/// Ends the least recently used session if a limit is reached. A user at the limit per user loses
/// one of its own sessions.
fn make_room(sessions: &mut HashMap<SecretDigest, Arc<LoginSession>>, identity: &Identity) {
    let is_same_user = |other: &LoginSession| other.identity.user == identity.user;
    let user_sessions = sessions.values().filter(|other| is_same_user(other)).count();
    let is_user_full = user_sessions >= USER_SESSIONS_MAX;
    if !is_user_full && sessions.len() < SESSIONS_MAX {
        return;
    }

    let candidates = sessions.iter().filter(|(_, other)| !is_user_full || is_same_user(other));
    let oldest_key = candidates.min_by_key(|(_, other)| *other.last_used()).map(|(key, _)| *key);
    if let Some(oldest) = oldest_key.and_then(|key| sessions.remove(&key)) {
        let user = &*oldest.identity.user;
        tracing::info!(user, "ended the least recently used login session at the limit");
        oldest.end();
    }
}

/// Identifies the password of a built-in user, also if the session has begun with a token.
fn password_id(policy: &AccessPolicy, identity: &Identity) -> u64 {
    if !identity.builtin {
        return 0;
    }
    policy.user(&identity.user).map_or(0, |user| user.password_id())
}

fn digest(secret: &[u8]) -> SecretDigest {
    Sha256::digest(secret).into()
}

/// Returns a random value for a cookie or a token.
pub(super) fn random_secret() -> Result<String, getrandom::Error> {
    let mut random = [0; SECRET_BYTES];
    getrandom::fill(&mut random)?;
    Ok(URL_SAFE_NO_PAD.encode(random))
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(60);

    fn after(now: Now, seconds: u32) -> Now {
        let instant = now.instant + Duration::from_secs(seconds.into());
        Now { instant, unix_ms: now.unix_ms + i64::from(seconds) * 1000 }
    }

    fn start(sessions: &LoginSessions, user: &str, now: Now) -> Arc<LoginSession> {
        let identity = Identity { builtin: false, ..Identity::builtin(user) };
        sessions
            .start(identity, LoginMethods::default(), &AccessPolicy::default(), IDLE, now)
            .unwrap()
            .1
    }

    #[test]
    fn activity_extends_session_until_its_lifetime() {
        let sessions = LoginSessions::default();
        let policy = AccessPolicy::default();
        let now = driver::read_clocks();
        let idle = start(&sessions, "a", now);
        let active = start(&sessions, "a", now);
        assert!(!idle.is_valid(&policy, after(now, 60)));
        for seconds in (0..12 * 3600).step_by(50) {
            assert!(active.is_valid(&policy, after(now, seconds)));
            active.touch(after(now, seconds));
        }
        assert!(!active.is_valid(&policy, after(now, 12 * 3600)));
    }

    #[test]
    fn session_count_is_limited_per_user_and_in_total() {
        let sessions = LoginSessions::default();
        let policy = AccessPolicy::default();
        let now = driver::read_clocks();
        let other = start(&sessions, "b", now);
        let first = start(&sessions, "a", after(now, 1));
        for _ in 0..USER_SESSIONS_MAX {
            start(&sessions, "a", after(now, 2));
        }
        assert!(other.is_valid(&policy, now) && !first.is_valid(&policy, now));
        for user in 0..SESSIONS_MAX {
            start(&sessions, &user.to_string(), after(now, 3));
        }
        assert_eq!(sessions.lock().len(), SESSIONS_MAX);
        assert!(!other.is_valid(&policy, now));
    }
}
