//! Authenticates the clients of all protocols and of HTTP, outside the I/O threads (ADR 21).
//!
//! ```text
//!  certificate    only if the client must authenticate and sends no other credentials
//!  builtin        built-in users: passwords, tokens, nkeys and SCRAM
//!  password_file  users of a file in the format of mosquitto_passwd
//!  external       JWT, an HTTP service and LDAP; small builds omit them
//!
//!  pool      thread pools with bounded queues
//!  cache     recently verified passwords, which need not be hashed again
//!  throttle  limits the rate of failed attempts per address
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
mod password_file;
mod pool;
mod throttle;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use broker::{AuthRequest, AuthResult, Authenticator};
use broker_api::{Certificate, ConnId, Credentials, PeerInfo};
use bytes::Bytes;
use security::{AccessPolicy, Grant, Identity, PasswordHash};
use tokio::sync::oneshot;

#[cfg(feature = "standard")]
use crate::net::tls::TlsConfigError;
use builtin::BuiltinAuthenticator;
use config::{AuthConfig, CertificateUser, SecurityConfig};
#[cfg(feature = "standard")]
use external::ExternalBackends;
#[cfg(not(feature = "standard"))]
use external_disabled::ExternalBackends;
use password_file::PasswordFile;
use pool::ThreadPool;

pub use builtin::{credentials_of, random_password};

/// Maximum duration of an authentication attempt.
const AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of attempts that wait for a pool. Further attempts are reported as unavailable.
const QUEUE_CAPACITY: usize = 4096;

/// Maximum number of passwords that wait to be hashed, which is a few seconds of work.
const HASH_QUEUE_CAPACITY: usize = 1024;

/// Number of threads that wait for external backends.
const EXTERNAL_THREADS: usize = 16;

/// One authentication attempt.
struct AuthAttempt {
    /// The connection. It is `None` for HTTP, which has no multi-step mechanisms.
    conn: Option<ConnId>,
    origin: PeerInfo,
    credentials: Credentials,
    policy: AccessPolicy,
    deadline: Instant,
    /// Whether the current pool may compute a slow hash. The first pool may not.
    can_hash: bool,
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
        Self { conn, origin, credentials, policy, deadline, can_hash: false, done }
    }
}

/// The pool that continues an attempt that the first pool cannot decide.
#[derive(Debug)]
enum NextStage {
    /// The pool that computes password hashes.
    Hash,
    /// The pool that queries external backends.
    External,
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
}

#[cfg(feature = "standard")]
impl From<TlsConfigError> for AuthConfigError {
    fn from(TlsConfigError { key, path, reason }: TlsConfigError) -> Self {
        Self { key, message: format!("{path}: {reason}") }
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
    file: Option<PasswordFile>,
    external: Option<ExternalBackends>,
}

/// The server's authenticator.
pub struct AuthService {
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
    ) -> Result<Arc<Self>, AuthConfigError> {
        let system = |error: std::io::Error| AuthConfigError::new("login", &error.to_string());
        let path = &config.password_file.path;
        let file = (!path.is_empty()).then(|| PasswordFile::open(path.as_ref())).transpose();
        let chain = Arc::new(AuthChain {
            roles: security.external_roles.clone(),
            certificate: security.certificate_user,
            tenant: security.certificate_tenant,
            builtin: BuiltinAuthenticator::new(secret).map_err(system)?,
            file: file
                .map_err(|error| AuthConfigError::new("password_file.path", &error.to_string()))?,
            external: ExternalBackends::open(config)?,
        });
        let external_pool = if chain.external.is_some() {
            let chain = chain.clone();
            let ask = move |attempt| {
                run_stage(attempt, |attempt| Ok(chain.check_external(attempt)));
            };
            Some(
                ThreadPool::start("login-ask", EXTERNAL_THREADS, QUEUE_CAPACITY, ask)
                    .map_err(system)?,
            )
        } else {
            None
        };
        let own = chain.clone();
        let hash = move |attempt| {
            // This pool queries external backends only if the password file changed after the first
            // check.
            run_stage(attempt, |attempt| {
                Ok(own.check(attempt).unwrap_or_else(|_| own.check_external(attempt)))
            });
        };
        let threads = (cores / 2).clamp(1, 4);
        let hash_pool =
            ThreadPool::start("login-hash", threads, HASH_QUEUE_CAPACITY, hash).map_err(system)?;
        let own = chain.clone();
        let check = move |attempt| {
            if let Some((attempt, next)) = run_stage(attempt, |attempt| own.check(attempt)) {
                let pool = match next {
                    NextStage::Hash => &hash_pool,
                    NextStage::External => external_pool.as_ref().unwrap_or(&hash_pool),
                };
                submit(pool, AuthAttempt { can_hash: true, ..attempt });
            }
        };
        let pool = ThreadPool::start("login", 1, QUEUE_CAPACITY, check).map_err(system)?;
        Ok(Arc::new(Self { chain, pool }))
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
        submit(
            &self.pool,
            AuthAttempt::new(Some(conn), request.peer, request.credentials, policy, done),
        );
    }

    fn on_disconnect(&self, conn: ConnId) {
        self.chain.builtin.on_disconnect(conn);
    }

    fn has_users(&self, policy: &AccessPolicy) -> bool {
        policy.has_users()
            || self.chain.external.is_some()
            || self.chain.file.is_some()
            || self.chain.certificate != CertificateUser::None
    }
}

fn submit(pool: &ThreadPool<AuthAttempt>, attempt: AuthAttempt) {
    if let Err(attempt) = pool.try_submit(attempt) {
        (attempt.done)(AuthResult::Unavailable);
    }
}

/// Runs one stage: completes the attempt, or returns it with the next stage. Pools are FIFO and
/// each check ends by its deadline, so a queued attempt also completes by its own deadline.
fn run_stage(
    attempt: AuthAttempt,
    check: impl Fn(&AuthAttempt) -> Result<AuthResult, NextStage>,
) -> Option<(AuthAttempt, NextStage)> {
    let late = attempt.deadline <= Instant::now();
    match if late { Ok(AuthResult::Unavailable) } else { check(&attempt) } {
        Ok(outcome) => {
            (attempt.done)(outcome);
            None
        }
        Err(next) => Some((attempt, next)),
    }
}

impl AuthChain {
    /// Checks the local backends. Returns the next stage if they cannot decide in this pool.
    fn check(&self, attempt: &AuthAttempt) -> Result<AuthResult, NextStage> {
        if attempt.credentials.is_none() {
            let external =
                attempt.origin.certificate.as_deref().and_then(|one| self.certificate_user(one));
            return Ok(external.map_or(AuthResult::Failure(None), |external| {
                self.accept_external(attempt, external)
            }));
        }
        let known = self.builtin.check(attempt).or_else(|| self.check_password_file(attempt));
        known.unwrap_or_else(|| {
            if self.external.is_none() {
                self.builtin.reject_unknown_user(attempt)
            } else if self.builtin.is_throttled(attempt) {
                Ok(AuthResult::Unavailable)
            } else {
                Err(NextStage::External)
            }
        })
    }

    fn check_password_file(&self, attempt: &AuthAttempt) -> Option<Result<AuthResult, NextStage>> {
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
            Ok(None) => self.builtin.reject(attempt),
            Err(BackendUnavailable) => AuthResult::Unavailable,
        }
    }

    /// Accepts an externally authenticated user. A built-in user with a password or nkey can
    /// authenticate only with those, so that an external backend cannot impersonate an
    /// administrator. It cannot impersonate a service either.
    fn accept_external(&self, attempt: &AuthAttempt, external: ExternalUser) -> AuthResult {
        let own = attempt.policy.user(&external.user);
        if security::is_service_name(&external.user)
            || own.is_some_and(|user| user.has_local_credential())
        {
            return AuthResult::Failure(Some(external.user));
        }
        let tenant = own.map_or(&external.tenant, |user| &user.tenant);
        let roles = self.roles.iter().cloned().chain(external.roles).collect();
        let identity = Identity {
            tenant: tenant.as_str().into(),
            roles,
            grants: external.grants.into(),
            builtin: own.is_some(),
            expires_ms: external.expires_ms,
            ..Identity::builtin(&external.user)
        };
        AuthResult::Success(identity, Bytes::new())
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
        let login =
            AuthService::start(1, Bytes::from_static(b"server"), &security, &config).unwrap();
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
