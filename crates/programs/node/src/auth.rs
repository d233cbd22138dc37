//! Authenticates the clients of all protocols and of HTTP, outside the I/O threads (ADR 21).
//!
//! ```text
//!  certificate    only if the client must authenticate and sends no other credentials
//!  builtin        built-in users: passwords, tokens, nkeys and SCRAM
//!  operator_mode  the users that NATS accounts issue, with `.creds` files
//!  password_file  users of a file in the format of mosquitto_passwd
//!  external       JWT, an HTTP service and LDAP; small builds omit them
//!  single_sign_on OpenID Connect, for the console only; small builds omit it
//!
//!  pool      thread pools with bounded queues
//!  cache     recently verified passwords, which need not be hashed again
//!  throttle  limits the rate of failed attempts per address and per user
//! ```
//!
//! The backends are tried in this order, and the first that knows the client decides. One thread
//! handles attempts that need no slow hash. Separate pools compute hashes and wait for external
//! backends, so that neither delays other attempts. An attempt that times out is reported as
//! unavailable and is never accepted. Authorization is the broker's task.

mod builtin;
mod cache;
#[cfg(feature = "standard")]
mod external;
#[cfg(not(feature = "standard"))]
mod external_disabled;
mod operator_mode;
mod password_file;
mod pool;
#[cfg(feature = "standard")]
mod single_sign_on;
mod throttle;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use broker::{AuthRequest, AuthResult, Authenticator, LoginStatus};
use broker_api::{Certificate, ConnId, Credentials, PeerInfo};
use bytes::Bytes;
use security::{AccessPolicy, Grant, Identity, PasswordHash};
use tokio::sync::oneshot;

use builtin::BuiltinAuthenticator;
use config::{AuthConfig, CertificateUser, SecurityConfig};
#[cfg(feature = "standard")]
use external::ExternalBackends;
#[cfg(not(feature = "standard"))]
use external_disabled::ExternalBackends;
use password_file::PasswordFile;
use pool::ThreadPool;

pub use builtin::{credentials_of, random_password};
#[cfg(feature = "standard")]
pub use external::oidc::{OidcError, OidcFlow};
pub use operator_mode::TrustedAccounts;
#[cfg(feature = "standard")]
pub use single_sign_on::SingleSignOn;
pub use throttle::{LoginThrottle, ThrottleDecision, ThrottleKeys, throttled_logins};

/// Maximum duration of an authentication attempt.
const AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of attempts that wait for a pool. Further attempts are reported as unavailable.
const QUEUE_CAPACITY: usize = 4096;

/// Maximum number of passwords that wait to be hashed, which is a few seconds of work.
const HASH_QUEUE_CAPACITY: usize = 1024;

/// Number of threads that wait for external backends.
const EXTERNAL_THREADS: usize = 16;

/// The shortest time between two failures of paced attempts.
const PACE_INTERVAL: Duration = Duration::from_millis(50);

/// One authentication attempt.
struct AuthAttempt {
    /// The connection. It is `None` for HTTP, which has no multi-step mechanisms.
    conn: Option<ConnId>,
    origin: PeerInfo,
    credentials: Credentials,
    /// The client id, which can be empty.
    client: Bytes,
    policy: AccessPolicy,
    deadline: Instant,
    stage: Stage,
    /// The first stage sets the keys, unless the attempt has nothing to guess.
    throttle_keys: Option<ThrottleKeys>,
    done: Box<dyn FnOnce(AuthResult) + Send>,
}

impl AuthAttempt {
    fn new(
        conn: Option<ConnId>,
        origin: PeerInfo,
        credentials: Credentials,
        policy: AccessPolicy,
        done: Box<dyn FnOnce(AuthResult) + Send>,
    ) -> Self {
        let deadline = Instant::now() + AUTH_TIMEOUT;
        let (client, stage, throttle_keys) = (Bytes::new(), Stage::First, None);
        Self { conn, origin, credentials, client, policy, deadline, stage, throttle_keys, done }
    }

    /// Returns `true` if the current pool may compute a slow hash.
    fn can_hash(&self) -> bool {
        self.stage != Stage::First
    }

    /// Returns a failure, which names the user only if it exists.
    fn failure(&self, name: &[u8]) -> AuthResult {
        let known = std::str::from_utf8(name).ok().and_then(|name| self.policy.user(name));
        AuthResult::Failure(known.map(|user| user.name.clone()))
    }
}

/// The pool that works on an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The thread that receives all attempts, and never waits.
    First,
    /// The pool that computes password hashes.
    Hash,
    /// The pool that queries external backends.
    External,
    /// The thread for [`ThrottleDecision::Pace`], which pauses after each failure.
    Paced,
}

/// A user that was authenticated by a backend other than the built-in users.
#[derive(Debug, Default, PartialEq, Eq)]
struct ExternalUser {
    user: String,
    tenant: String,
    roles: Vec<String>,
    grants: Vec<Grant>,
    expires_ms: Option<i64>,
}

/// A backend that might know the user did not respond.
struct BackendUnavailable;

/// An invalid setting of an authentication backend, with its key.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {message}")]
pub struct AuthConfigError {
    key: &'static str,
    message: String,
}

impl AuthConfigError {
    fn new(key: &'static str, message: &str) -> Self {
        Self { key, message: message.to_owned() }
    }

    /// Returns the key of the setting.
    pub(crate) fn key(&self) -> &'static str {
        self.key
    }
}

/// The authentication backends, in the order in which they are tried.
struct AuthChain {
    /// Additional roles of externally authenticated users.
    roles: Vec<String>,
    certificate: CertificateUser,
    /// Whether a certificate's organization is the tenant.
    tenant: bool,
    builtin: BuiltinAuthenticator,
    trusted_accounts: Arc<TrustedAccounts>,
    file: Option<PasswordFile>,
    external: Option<ExternalBackends>,
    throttle: Arc<LoginThrottle>,
    /// The pool of [`Stage::Paced`], and one for known secrets while the first is full. They start
    /// when they are first needed.
    paced_pools: [OnceLock<Option<ThreadPool<AuthAttempt>>>; 2],
}

/// The server's authenticator.
pub struct AuthService {
    /// Single sign-on for the console, if it is configured.
    #[cfg(feature = "standard")]
    pub single_sign_on: Option<SingleSignOn>,
    chain: Arc<AuthChain>,
    pool: ThreadPool<AuthAttempt>,
}

impl std::fmt::Debug for AuthService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Login")
    }
}

impl AuthService {
    /// Starts the thread pools. At most half of the cores hash passwords, so that a burst of logins
    /// does not starve connected clients. `secret` must be stable across restarts.
    ///
    /// # Errors
    ///
    /// Returns [`AuthConfigError`] if a backend is misconfigured or a thread cannot be started.
    pub fn start(
        cores: usize,
        secret: Bytes,
        security: &SecurityConfig,
        config: &AuthConfig,
        trusted_accounts: Arc<TrustedAccounts>,
    ) -> Result<Arc<Self>, AuthConfigError> {
        let system = |error: std::io::Error| AuthConfigError::new("login", &error.to_string());
        let path = &config.password_file.path;
        let file = (!path.is_empty()).then(|| PasswordFile::open(path.as_ref())).transpose();
        let throttle = Arc::<LoginThrottle>::default();
        let chain = Arc::new(AuthChain {
            roles: security.external_roles.clone(),
            certificate: security.certificate_user,
            tenant: security.certificate_tenant,
            builtin: BuiltinAuthenticator::new(secret, throttle.clone()).map_err(system)?,
            file: file
                .map_err(|error| AuthConfigError::new("password_file.path", &error.to_string()))?,
            trusted_accounts,
            external: ExternalBackends::open(config)?,
            throttle,
            paced_pools: Default::default(),
        });
        let start = |name, threads, capacity| {
            let chain = chain.clone();
            let finish = move |attempt| chain.finish(attempt);
            ThreadPool::start(name, threads, capacity, finish).map_err(system)
        };
        let start_external = || start("login-ask", EXTERNAL_THREADS, QUEUE_CAPACITY);
        let external_pool = chain.external.is_some().then(start_external).transpose()?;
        let hash_pool = start("login-hash", (cores / 2).clamp(1, 4), HASH_QUEUE_CAPACITY)?;
        let own = chain.clone();
        let check = move |mut attempt: AuthAttempt| {
            attempt.throttle_keys = own.throttle_keys(&attempt);
            match (own.run_stage(&attempt), &external_pool) {
                (Ok(result), _) => (attempt.done)(result),
                (Err(Stage::Paced), _) => own.pace(attempt),
                (Err(stage @ Stage::External), Some(pool)) => {
                    submit(pool, AuthAttempt { stage, ..attempt });
                }
                (Err(stage), _) => submit(&hash_pool, AuthAttempt { stage, ..attempt }),
            }
        };
        let pool = ThreadPool::start("login", 1, QUEUE_CAPACITY, check).map_err(system)?;
        Ok(Arc::new(Self {
            #[cfg(feature = "standard")]
            single_sign_on: SingleSignOn::start(&config.oidc, chain.clone())?,
            chain,
            pool,
        }))
    }

    /// Returns `true` if single sign-on is configured.
    pub fn has_single_sign_on(&self) -> bool {
        #[cfg(feature = "standard")]
        return self.single_sign_on.is_some();
        #[cfg(not(feature = "standard"))]
        false
    }

    /// Authenticates an HTTP request by the same rules as a protocol client.
    pub async fn identify(
        &self,
        remote: SocketAddr,
        credentials: Credentials,
        policy: AccessPolicy,
    ) -> AuthResult {
        let (sender, receiver) = oneshot::channel();
        let origin = PeerInfo { remote: Some(remote), ..PeerInfo::default() };
        let done = Box::new(move |outcome| {
            // The caller may have disconnected.
            let _ = sender.send(outcome);
        });
        submit(&self.pool, AuthAttempt::new(None, origin, credentials, policy, done));
        receiver.await.unwrap_or(AuthResult::Unavailable)
    }
}

impl Authenticator for AuthService {
    fn authenticate(&self, attempt: AuthRequest, done: Box<dyn FnOnce(AuthResult) + Send>) {
        let AuthRequest { conn, request, policy } = attempt;
        let attempt = AuthAttempt::new(Some(conn), request.peer, request.credentials, policy, done);
        submit(&self.pool, AuthAttempt { client: request.client, ..attempt });
    }

    fn on_disconnect(&self, conn: ConnId) {
        self.chain.builtin.on_disconnect(conn);
    }

    fn has_users(&self, policy: &AccessPolicy) -> bool {
        policy.has_users()
            || self.has_single_sign_on()
            || self.chain.external.is_some()
            || self.chain.file.is_some()
            || self.chain.certificate != CertificateUser::None
            || self.chain.trusted_accounts.is_enabled()
    }

    fn status(&self, identity: &Identity) -> LoginStatus {
        self.chain.trusted_accounts.status(identity)
    }
}

fn submit(pool: &ThreadPool<AuthAttempt>, attempt: AuthAttempt) {
    if let Err(attempt) = pool.try_submit(attempt) {
        (attempt.done)(AuthResult::Unavailable);
    }
}

impl AuthChain {
    fn throttle_keys(&self, attempt: &AuthAttempt) -> Option<ThrottleKeys> {
        let address = attempt.origin.remote.map(|address| address.ip());
        if let Credentials::Sasl { .. } = attempt.credentials {
            let user = self.builtin.scram_user(attempt.conn?)?;
            return Some(self.throttle.scram_keys(address, &user));
        }
        // Only an external backend can reject a right password because of the client id.
        let client = if self.external.is_some() { &attempt.client[..] } else { &[] };
        self.throttle.keys(address, &attempt.credentials, client)
    }

    /// Returns the result of an attempt, or its next stage. This is the only caller of the
    /// backends, so the throttle covers all of them. Pools are FIFO and each check ends by its
    /// deadline, so a queued attempt also completes by its own deadline.
    fn run_stage(&self, attempt: &AuthAttempt) -> Result<AuthResult, Stage> {
        let (now, keys) = (Instant::now(), attempt.throttle_keys.as_ref());
        let decision =
            keys.map_or(ThrottleDecision::Verify, |keys| self.throttle.decide(keys, now));
        if attempt.deadline <= now || decision == ThrottleDecision::Refuse {
            return Ok(AuthResult::Unavailable);
        }
        if decision == ThrottleDecision::Pace && attempt.stage != Stage::Paced {
            return Err(Stage::Paced);
        }
        let result = match self.check(attempt) {
            Err(_) if attempt.stage != Stage::First => self.check_external(attempt),
            checked => checked?,
        };
        match (keys, &result) {
            (Some(keys), AuthResult::Success(..)) => self.throttle.on_success(keys, Instant::now()),
            (Some(keys), AuthResult::Failure(_)) => self.throttle.on_failure(keys, Instant::now()),
            (None, _) | (_, AuthResult::Challenge(_) | AuthResult::Unavailable) => {}
        }
        Ok(result)
    }

    /// Completes an attempt that has left the first stage, unless it must now be paced.
    fn finish(self: &Arc<Self>, mut attempt: AuthAttempt) {
        let started = Instant::now();
        if attempt.stage == Stage::Paced && self.has_known_secret(&attempt) {
            attempt.deadline = started + AUTH_TIMEOUT;
        }
        let Ok(result) = self.run_stage(&attempt) else { return self.pace(attempt) };
        let pauses = attempt.stage == Stage::Paced && matches!(result, AuthResult::Failure(_));
        (attempt.done)(result);
        if pauses {
            std::thread::sleep(PACE_INTERVAL.saturating_sub(started.elapsed()));
        }
    }

    /// Returns `true` if the secret has succeeded at this address. The guesses of a neighbor can
    /// delay such an attempt, but cannot make it fail.
    fn has_known_secret(&self, attempt: &AuthAttempt) -> bool {
        attempt.throttle_keys.is_some_and(|keys| self.throttle.is_known(&keys, Instant::now()))
    }

    /// Queues an attempt for [`Stage::Paced`].
    fn pace(self: &Arc<Self>, attempt: AuthAttempt) {
        let start = || {
            // The chain owns this pool, so a strong reference would keep both alive.
            let chain = Arc::downgrade(self);
            let finish = move |attempt: AuthAttempt| match chain.upgrade() {
                Some(chain) => chain.finish(attempt),
                None => (attempt.done)(AuthResult::Unavailable),
            };
            ThreadPool::start("login-paced", 1, HASH_QUEUE_CAPACITY, finish)
                .inspect_err(|error| tracing::error!(%error, "failed to start a login thread"))
                .ok()
        };
        let mut attempt = AuthAttempt { stage: Stage::Paced, ..attempt };
        let pools = &self.paced_pools[..=usize::from(self.has_known_secret(&attempt))];
        for pool in pools.iter().filter_map(|pool| pool.get_or_init(start).as_ref()) {
            let Err(returned) = pool.try_submit(attempt) else { return };
            attempt = returned;
        }
        (attempt.done)(AuthResult::Unavailable);
    }

    /// Checks the local backends. Returns the next stage if they cannot decide in this pool.
    fn check(&self, attempt: &AuthAttempt) -> Result<AuthResult, Stage> {
        if attempt.credentials.is_none() {
            let external =
                attempt.origin.certificate.as_deref().and_then(|one| self.certificate_user(one));
            return Ok(external.map_or(AuthResult::Failure(None), |external| {
                self.accept_external(attempt, external)
            }));
        }
        if let Credentials::UserJwt(credentials) = &attempt.credentials {
            let address = attempt.origin.remote.map(|address| address.ip());
            return Ok(self.trusted_accounts.authenticate(credentials, address));
        }
        let known = self.builtin.check(attempt).or_else(|| self.check_password_file(attempt));
        known.unwrap_or_else(|| {
            if self.external.is_none() {
                self.builtin.reject_unknown_user(attempt)
            } else {
                Err(Stage::External)
            }
        })
    }

    fn check_password_file(&self, attempt: &AuthAttempt) -> Option<Result<AuthResult, Stage>> {
        let Credentials::Password { user, password } = &attempt.credentials else { return None };
        let (name, password) = (std::str::from_utf8(user).ok()?, &password.0[..]);
        let hash = self.file.as_ref()?.hash(name)?;
        let check = || PasswordHash::parse(&hash).is_some_and(|hash| hash.is_password(password));
        let is = || {
            self.accept_external(
                attempt,
                ExternalUser { user: name.to_owned(), ..ExternalUser::default() },
            )
        };
        Some(self.builtin.verify_password(attempt, user, password, hash.as_bytes(), check, is))
    }

    /// Queries the external backends, until the attempt's deadline at most.
    fn check_external(&self, attempt: &AuthAttempt) -> AuthResult {
        match self.external.as_ref().map_or(Ok(None), |external| external.authenticate(attempt)) {
            Ok(Some(external)) => self.accept_external(attempt, external),
            Ok(None) => {
                let Credentials::Password { user, .. } = &attempt.credentials else {
                    return AuthResult::Failure(None);
                };
                attempt.failure(user)
            }
            Err(BackendUnavailable) => AuthResult::Unavailable,
        }
    }

    fn accept_external(&self, attempt: &AuthAttempt, external: ExternalUser) -> AuthResult {
        match self.external_identity(&attempt.policy, external) {
            Ok(identity) => AuthResult::Success(identity, Bytes::new()),
            Err(user) => AuthResult::Failure(Some(user)),
        }
    }

    /// Returns the identity of an externally authenticated user, or the name if it is refused. A
    /// built-in user with a password or nkey can authenticate only with those, so that an external
    /// backend cannot impersonate an administrator. It cannot impersonate a service either.
    fn external_identity(
        &self,
        policy: &AccessPolicy,
        external: ExternalUser,
    ) -> Result<Identity, String> {
        let own = policy.user(&external.user);
        if security::is_service_name(&external.user)
            || own.is_some_and(|user| user.has_local_credential())
        {
            return Err(external.user);
        }
        let tenant = own.map_or(&external.tenant, |user| &user.tenant);
        let roles = self.roles.iter().cloned().chain(external.roles).collect();
        Ok(Identity {
            tenant: tenant.as_str().into(),
            roles,
            grants: external.grants.into(),
            builtin: own.is_some(),
            expires_ms: external.expires_ms,
            ..Identity::builtin(&external.user)
        })
    }

    /// Returns the user that a client certificate names.
    fn certificate_user(&self, certificate: &Certificate) -> Option<ExternalUser> {
        let user = match self.certificate {
            CertificateUser::None => None,
            CertificateUser::CommonName => certificate.common_name.clone(),
            CertificateUser::AlternativeName => certificate.alternative_names.first().cloned(),
        };
        let user = user.filter(|name| security::check_name(name).is_ok())?;
        let tenant = certificate.organization.clone().filter(|_| self.tenant);
        Some(ExternalUser { user, tenant: tenant.unwrap_or_default(), ..ExternalUser::default() })
    }
}

/// Returns the Unix time in milliseconds for the expiry of credentials. While the system clock is
/// implausible, this is the later of both clocks, so that no expired credential is accepted.
pub fn unix_ms() -> i64 {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(unix.as_millis()).unwrap_or(i64::MAX).max(driver::read_clocks().unix_ms)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use broker_api::Secret;
    use security::{Credential, User};

    use super::*;

    #[test]
    fn token_is_accepted_while_hash_pool_is_busy() {
        let (security, config) = (SecurityConfig::default(), AuthConfig::default());
        let login = AuthService::start(
            1,
            Bytes::from_static(b"server"),
            &security,
            &config,
            Arc::default(),
        )
        .unwrap();
        let mut policy = AccessPolicy::default();
        let credentials = vec![Credential::token("laptop", b"token", None)];
        policy.put_user(User { credentials, ..User::new("ada") }).unwrap();
        let submit_attempt =
            |credentials: Credentials, done: Box<dyn FnOnce(AuthResult) + Send>| {
                let origin = PeerInfo::default();
                submit(
                    &login.pool,
                    AuthAttempt::new(None, origin, credentials, policy.clone(), done),
                );
            };

        // Block the only hashing thread in its callback.
        let ((holds, held), (gate, closed)) = (channel(), channel::<()>());
        let password = Secret("wrong".into());
        let answered = move |_: AuthResult| {
            holds.send(()).unwrap();
            let _ = closed.recv();
        };
        submit_attempt(Credentials::Password { user: "bob".into(), password }, Box::new(answered));
        held.recv().unwrap();

        let (sender, outcome) = channel();
        let answered = move |outcome| sender.send(outcome).unwrap();
        submit_attempt(Credentials::Token(Secret("token".into())), Box::new(answered));
        let outcome = outcome.recv_timeout(AUTH_TIMEOUT).unwrap();
        assert!(matches!(outcome, AuthResult::Success(..)), "{outcome:?}");
        drop(gate);
    }
}
