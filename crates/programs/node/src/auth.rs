//! Authenticates the clients of all protocols and of HTTP (ADR 21).
//!
//! ```text
//!  certificate    only if the client must authenticate and sends no other credentials
//!  builtin        built-in users: passwords, generated secrets, tokens, nkeys and SCRAM
//!  operator_mode  the users that NATS accounts issue, with `.creds` files
//!  password_file  users of a file in the format of mosquitto_passwd
//!  external       JWT, an HTTP service and LDAP; small builds omit them
//!  single_sign_on OpenID Connect, for the console only; small builds omit it
//!
//!  pool      thread pools with bounded queues
//!  cache     recently verified passwords, which need not be hashed again
//!  rehash    replaces imported password hashes
//!  throttle  limits the rate of failed attempts per address and per user
//! ```
//!
//! The backends that the listener allows are tried in this order, and the first that knows the client
//! decides. A generated secret or token needs only a digest, so the caller's thread checks it. One
//! pool handles the other attempts that need no slow hash. Separate pools compute hashes and wait for
//! external backends, so that neither delays other attempts. An attempt that times out is reported
//! as unavailable and is never accepted. Authorization is the broker's task.

mod builtin;
mod cache;
#[cfg(feature = "standard")]
mod external;
#[cfg(not(feature = "standard"))]
mod external_disabled;
mod operator_mode;
mod password_file;
mod pool;
mod rehash;
#[cfg(feature = "standard")]
mod single_sign_on;
mod throttle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use broker::{AuthRequest, AuthResult, Authenticator, LoginStatus, TenantBroker};
use broker_api::{Certificate, ClientLabel, ConnId, Credentials, LoggedClient, PeerInfo};
use bytes::Bytes;
use security::{
    AccessPolicy, Grant, Identity, LoginMethod, LoginMethods, PasswordHash, TenantName,
};
use tokio::sync::oneshot;

use self::StageOutcome::{ContinueIn, Decided};
use crate::registry::ServerState;
use builtin::BuiltinAuthenticator;
use config::{AuthConfig, CertificateUser, SecurityConfig};
#[cfg(feature = "standard")]
use external::ExternalBackends;
#[cfg(not(feature = "standard"))]
use external_disabled::ExternalBackends;
use password_file::PasswordFile;
use pool::ThreadPool;
use rehash::Rehasher;

pub use builtin::{credentials_of, generate_secret};
#[cfg(feature = "standard")]
pub use external::oidc::{OidcError, OidcFlow};
pub use operator_mode::TrustedAccounts;
#[cfg(feature = "standard")]
pub use single_sign_on::SingleSignOn;
pub use throttle::{LoginThrottle, ThrottleDecision, ThrottleKeys, Verifier};

/// Maximum duration of an authentication attempt.
const AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of attempts that wait for a pool. Further attempts are reported as unavailable.
const QUEUE_CAPACITY: usize = 4096;

/// Maximum number of passwords that wait to be hashed, which is a few seconds of work.
const HASH_QUEUE_CAPACITY: usize = 1024;

/// Maximum number of concurrent requests to external backends, each of which has a thread.
const EXTERNAL_THREADS: usize = 256;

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
    /// The URL of the requested MCP endpoint, which a token can have as its audience.
    #[cfg_attr(not(feature = "standard"), expect(dead_code, reason = "this build has no MCP"))]
    resource: Option<String>,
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
        Self {
            conn,
            origin,
            credentials,
            client: Bytes::new(),
            resource: None,
            policy,
            deadline,
            stage: Stage::First,
            throttle_keys: None,
            done,
        }
    }

    /// Returns `true` if the listener accepts a login method.
    fn allows(&self, method: LoginMethod) -> bool {
        self.origin.login_methods.allows(method)
    }

    /// Returns the name that comes with a password.
    fn user_name(&self) -> Option<&str> {
        let Credentials::Password { user, .. } = &self.credentials else { return None };
        str::from_utf8(user).ok()
    }

    /// Returns the password or token.
    fn secret(&self) -> Option<&[u8]> {
        let (Credentials::Token(secret) | Credentials::Password { password: secret, .. }) =
            &self.credentials
        else {
            return None;
        };
        Some(&secret.0)
    }

    /// Returns `true` if the current pool may compute a slow hash.
    fn can_hash(&self) -> bool {
        self.stage != Stage::First
    }

    /// Describes the client for a log line. Like [`Self::failure`], it names only an existing user.
    fn logged_client(&self) -> LoggedClient {
        let label = match self.user_name().and_then(|name| self.policy.user(name)) {
            Some(user) => ClientLabel::new(&self.client, user.name.as_bytes(), &user.tenant),
            None => ClientLabel::default().with_client(&self.client),
        };
        label.at(self.origin.remote)
    }

    /// Returns a failure, which names the user only if it exists.
    fn failure(&self, name: &[u8]) -> AuthResult {
        let known = std::str::from_utf8(name).ok().and_then(|name| self.policy.user(name));
        AuthResult::Failure(known.map(|user| user.name.clone()))
    }
}

/// What a pool has achieved for an attempt.
enum StageOutcome {
    /// The client gets this result.
    Decided(AuthResult),
    /// The attempt needs work that only the pool of another stage may do.
    ContinueIn(Stage),
}

/// The pool that works on an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The pool that receives all attempts, and never waits.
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
    tenant: TenantName,
    roles: Vec<String>,
    grants: Vec<Grant>,
    expires_ms: Option<i64>,
    file_entry: Option<u64>,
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
    has_certificate_tenant: bool,
    builtin: BuiltinAuthenticator,
    trusted_accounts: Arc<TrustedAccounts>,
    file: Option<PasswordFile>,
    external: Option<ExternalBackends>,
    throttle: Arc<LoginThrottle>,
    first_pool: AttemptPool,
    hash_pool: AttemptPool,
    external_pool: AttemptPool,
    /// The pool of [`Stage::Paced`], and one for known secrets while the first is full.
    paced_pools: [AttemptPool; 2],
}

type AttemptPool = ThreadPool<(Arc<AuthChain>, AuthAttempt)>;

/// The server's authenticator.
pub struct AuthService {
    /// Single sign-on for the console, if it is configured.
    #[cfg(feature = "standard")]
    pub single_sign_on: Option<SingleSignOn>,
    chain: Arc<AuthChain>,
    cores: usize,
    /// `false` on a data shard, whose copy of the password file can be older than a login.
    follows_file: AtomicBool,
}

impl std::fmt::Debug for AuthService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Login")
    }
}

impl AuthService {
    /// Opens the backends. At most half of the cores hash passwords, so that a burst of logins
    /// does not starve connected clients. `secret` must be stable across restarts.
    ///
    /// # Errors
    ///
    /// Returns [`AuthConfigError`] if a backend is misconfigured.
    pub fn start(
        cores: usize,
        secret: Bytes,
        security: &SecurityConfig,
        config: &AuthConfig,
        trusted_accounts: Arc<TrustedAccounts>,
        state: &ServerState,
    ) -> Result<Arc<Self>, AuthConfigError> {
        let system_error =
            |error: std::io::Error| AuthConfigError::new("login", &error.to_string());
        let path = &config.password_file.path;
        let file =
            if path.is_empty() { Ok(None) } else { PasswordFile::open(path.as_ref()).map(Some) };
        let throttle = Arc::new(LoginThrottle::new(state.throttled_logins.clone()));
        let pool = |name, threads, capacity| {
            AttemptPool::new(name, threads, capacity, |(chain, attempt)| chain.advance(attempt))
        };

        let chain = Arc::new(AuthChain {
            roles: security.external_roles.clone(),
            certificate: security.certificate_user,
            has_certificate_tenant: security.certificate_tenant,
            builtin: BuiltinAuthenticator::new(secret, throttle.clone(), state.secrets.clone())
                .map_err(system_error)?,
            file: file
                .map_err(|error| AuthConfigError::new("password_file.path", &error.to_string()))?,
            trusted_accounts,
            external: ExternalBackends::open(config)?,
            throttle,
            first_pool: pool("login", cores.div_ceil(4), QUEUE_CAPACITY),
            hash_pool: pool("login-hash", (cores / 2).max(1), HASH_QUEUE_CAPACITY),
            external_pool: pool("login-ask", EXTERNAL_THREADS, QUEUE_CAPACITY),
            paced_pools: std::array::from_fn(|_| pool("login-paced", 1, HASH_QUEUE_CAPACITY)),
        });

        Ok(Arc::new(Self {
            #[cfg(feature = "standard")]
            single_sign_on: SingleSignOn::start(&config.oidc, chain.clone())?,
            chain,
            cores,
            follows_file: AtomicBool::new(false),
        }))
    }

    /// Names the broker that stores the users, in which imported hashes are replaced.
    pub fn store_hashes_in(&self, broker: &Arc<TenantBroker>) {
        let rehasher = || Rehasher::new(Arc::downgrade(broker), self.cores.div_ceil(4));
        self.chain.builtin.rehasher.get_or_init(rehasher);
    }

    /// Keeps disconnecting the clients whose entry in the password file has changed, if there is a file.
    pub async fn follow_password_file(self: Arc<Self>, tenants: Arc<broker::Tenants>) {
        self.follows_file.store(true, Ordering::Relaxed);
        let mut previous = Arc::default();
        let mut is_applied = false;
        while self.chain.file.is_some() {
            tokio::time::sleep(password_file::POLL_INTERVAL).await;
            let chain = self.chain.clone();
            let read = move || chain.file.as_ref().map(PasswordFile::users);
            let Ok(Some(users)) = tokio::task::spawn_blocking(read).await else { return };

            // A file that is still being written must not disconnect the users that it lacks.
            let is_stable = Arc::ptr_eq(&previous, &users);
            if is_stable && !is_applied {
                tenants.recheck_logins();
            }
            previous = users;
            is_applied = is_stable;
        }
    }

    /// Returns `true` if single sign-on is configured.
    pub fn has_single_sign_on(&self) -> bool {
        #[cfg(feature = "standard")]
        return self.single_sign_on.is_some();
        #[cfg(not(feature = "standard"))]
        false
    }

    /// Authenticates an HTTP request by the same rules as a protocol client. `resource` is the URL of
    /// the requested MCP endpoint, and must come from the configuration.
    pub async fn identify(
        &self,
        origin: PeerInfo,
        credentials: Credentials,
        resource: Option<String>,
        policy: AccessPolicy,
    ) -> AuthResult {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |outcome| {
            // The caller may have disconnected.
            let _ = sender.send(outcome);
        });
        let attempt = AuthAttempt::new(None, origin, credentials, policy, done);
        self.chain.submit(AuthAttempt { resource, ..attempt });
        receiver.await.unwrap_or(AuthResult::Unavailable)
    }
}

impl Authenticator for AuthService {
    fn authenticate(&self, attempt: AuthRequest, done: Box<dyn FnOnce(AuthResult) + Send>) {
        let AuthRequest { conn, request, policy } = attempt;
        let attempt = AuthAttempt::new(Some(conn), request.peer, request.credentials, policy, done);
        self.chain.submit(AuthAttempt { client: request.client, ..attempt });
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
        if let Some(file) = &self.chain.file
            && let Some(id) = identity.file_entry
            && self.follows_file.load(Ordering::Relaxed)
            && !file.has_entry(&identity.user, id)
        {
            return LoginStatus::Revoked;
        }
        self.chain.trusted_accounts.status(identity)
    }
}

impl AuthChain {
    /// Starts an attempt. A generated secret bypasses the queues and the throttle, whether it is right
    /// or wrong. Only built-in users have one, so no other backend sees it.
    fn submit(self: &Arc<Self>, mut attempt: AuthAttempt) {
        // Many devices with a certificate also send a user name.
        let methods = attempt.origin.login_methods;
        if methods == LoginMethods::only(LoginMethod::Certificate) && attempt.secret().is_some() {
            attempt.credentials = Credentials::None;
        }

        let Some(secret) = attempt.secret().filter(|secret| security::is_generated_secret(secret))
        else {
            self.enqueue(attempt);
            return;
        };
        let result = match builtin::check_generated(&attempt, secret) {
            Some(result) if attempt.allows(LoginMethod::Builtin) => result,
            Some(_) | None => attempt.failure(attempt.user_name().unwrap_or_default().as_bytes()),
        };
        (attempt.done)(result);
    }

    /// Queues an attempt for its stage.
    fn enqueue(self: &Arc<Self>, mut attempt: AuthAttempt) {
        let pools = match attempt.stage {
            Stage::First => std::slice::from_ref(&self.first_pool),
            Stage::Hash => std::slice::from_ref(&self.hash_pool),
            Stage::External => std::slice::from_ref(&self.external_pool),
            // Only a known secret can use the second pool, so that guesses cannot fill it.
            Stage::Paced if self.has_known_secret(&attempt) => &self.paced_pools[..],
            Stage::Paced => &self.paced_pools[..1],
        };

        for pool in pools {
            match pool.try_submit((self.clone(), attempt)) {
                Ok(()) => return,
                Err((_, refused)) => attempt = refused,
            }
        }
        (attempt.done)(AuthResult::Unavailable);
    }

    /// Completes an attempt, or passes it to its next stage. Each stage runs in its own thread
    /// pool.
    fn advance(self: &Arc<Self>, mut attempt: AuthAttempt) {
        let permit = match attempt.stage {
            Stage::First => {
                attempt.throttle_keys = self.throttle_keys(&attempt);
                None
            }
            Stage::Hash | Stage::External => {
                // Limit concurrent guesses with a permit, because the throttle counts a guess only
                // once it has failed.
                let keys = attempt.throttle_keys;
                keys.and_then(|keys| self.throttle.begin_guess(&keys, attempt.deadline))
            }
            Stage::Paced => {
                self.advance_paced(attempt);
                return;
            }
        };

        match self.run_stage(&attempt) {
            Decided(result) => {
                drop(permit);
                (attempt.done)(result);
            }
            ContinueIn(next_stage) => self.enqueue(AuthAttempt { stage: next_stage, ..attempt }),
        }
    }

    /// Runs an attempt that the throttle slows down, and pauses if it was a new, wrong guess.
    fn advance_paced(self: &Arc<Self>, mut attempt: AuthAttempt) {
        let started = Instant::now();
        let repeats_wrong_secret =
            attempt.throttle_keys.is_some_and(|keys| self.throttle.is_wrong(&keys, started));
        // Renew the deadline of a secret that has succeeded before, so that the wait behind the
        // guesses of others does not make it time out.
        if self.has_known_secret(&attempt) {
            attempt.deadline = started + AUTH_TIMEOUT;
        }

        let result = match self.run_stage(&attempt) {
            Decided(result) => result,
            ContinueIn(next_stage) => {
                self.enqueue(AuthAttempt { stage: next_stage, ..attempt });
                return;
            }
        };

        // A paced pool has one thread, so its pause limits the rate of guesses.
        let is_new_wrong_guess = !repeats_wrong_secret && matches!(result, AuthResult::Failure(_));
        (attempt.done)(result);
        if is_new_wrong_guess {
            std::thread::sleep(PACE_INTERVAL.saturating_sub(started.elapsed()));
        }
    }

    /// Returns the keys under which an attempt is throttled, or `None` if it has nothing to guess.
    fn throttle_keys(&self, attempt: &AuthAttempt) -> Option<ThrottleKeys> {
        let address = attempt.origin.remote.map(|address| address.ip());
        if let Credentials::Sasl { message, .. } = &attempt.credentials {
            let user = self.builtin.guessed_user(attempt, &message.0)?;
            return Some(self.throttle.scram_keys(address, &user));
        }

        let user = attempt.user_name().and_then(|name| attempt.policy.user(name));
        let is_builtin = attempt.allows(LoginMethod::Builtin)
            && user.is_some_and(|user| user.has_local_credential());
        let file_hash = self.file_hash(attempt);
        let is_local = is_builtin || file_hash.is_some();
        if let Some(external) = self.external(attempt)
            && !is_local
        {
            // Only a signed JWT can succeed here, and a signature cannot be guessed.
            if external.needs_signature(attempt) {
                return None;
            }
            let verifier = Verifier::Remote { client: &attempt.client };
            return self.throttle.keys(address, &attempt.credentials, verifier);
        }

        // Include the stored credentials in the keys, because a secret that the throttle remembers
        // as wrong can become right when they change.
        let mut stored = vec![u8::from(is_builtin)];
        stored.extend(user.map(|user| user.encode()).unwrap_or_default());
        stored.extend(file_hash.unwrap_or_default().into_bytes());
        self.throttle.keys(address, &attempt.credentials, Verifier::Local { stored: &stored })
    }

    /// Returns the external backends, if the listener uses any.
    fn external(&self, attempt: &AuthAttempt) -> Option<&ExternalBackends> {
        self.external.as_ref().filter(|external| external.applies_to(attempt))
    }

    /// Returns the user's hash in the password file, if the listener uses that file.
    fn file_hash(&self, attempt: &AuthAttempt) -> Option<String> {
        if !attempt.allows(LoginMethod::PasswordFile) {
            return None;
        }
        self.file.as_ref()?.hash(attempt.user_name()?)
    }

    /// Does the work of an attempt's current stage, and reports a success or a failure to the
    /// throttle. This is the only caller of the backends, so the throttle covers all of them. Pools
    /// are FIFO and each check ends by its deadline, so a queued attempt also completes by its own
    /// deadline.
    fn run_stage(&self, attempt: &AuthAttempt) -> StageOutcome {
        let now = Instant::now();
        let keys = attempt.throttle_keys.as_ref();
        let decision = keys.map_or(ThrottleDecision::Verify, |keys| {
            self.throttle.decide_for(keys, now, || attempt.logged_client())
        });
        if attempt.deadline <= now || decision == ThrottleDecision::Refuse {
            return Decided(AuthResult::Unavailable);
        }
        if decision == ThrottleDecision::Pace && attempt.stage != Stage::Paced {
            return ContinueIn(Stage::Paced);
        }

        let result = match self.check_local(attempt) {
            Decided(result) => result,
            ContinueIn(next_stage) if attempt.stage == Stage::First => {
                return ContinueIn(next_stage);
            }
            // A later stage computes hashes itself, so the attempt can only need the external
            // backends. This pool may block, and asks them without another handover.
            ContinueIn(_) => self.check_external(attempt),
        };

        match (keys, &result) {
            (Some(keys), AuthResult::Success(..)) => self.throttle.on_success(keys, Instant::now()),
            (Some(keys), AuthResult::Failure(_)) => self.throttle.on_failure(keys, Instant::now()),
            (None, _) | (_, AuthResult::Challenge(_) | AuthResult::Unavailable) => {}
        }
        Decided(result)
    }

    /// Returns `true` if the secret has succeeded at this address. The guesses of a neighbor can
    /// delay such an attempt, but cannot make it fail.
    fn has_known_secret(&self, attempt: &AuthAttempt) -> bool {
        attempt.throttle_keys.is_some_and(|keys| self.throttle.is_known(&keys, Instant::now()))
    }

    /// Checks the backends that need no network, until one of them knows the user.
    fn check_local(&self, attempt: &AuthAttempt) -> StageOutcome {
        if attempt.credentials.is_none() {
            return Decided(self.check_certificate(attempt));
        }
        if let Credentials::UserJwt(credentials) = &attempt.credentials
            && attempt.allows(LoginMethod::OperatorMode)
        {
            let address = attempt.origin.remote.map(|address| address.ip());
            return Decided(self.trusted_accounts.authenticate(
                credentials,
                &attempt.client,
                address,
            ));
        }

        if attempt.allows(LoginMethod::Builtin)
            && let Some(result) = self.builtin.check(attempt)
        {
            return result;
        }
        if let Some(result) = self.check_password_file(attempt) {
            return result;
        }
        if self.external(attempt).is_some() {
            return ContinueIn(Stage::External);
        }
        self.builtin.reject_unknown_user(attempt)
    }

    /// Authenticates a client without other credentials by its certificate.
    fn check_certificate(&self, attempt: &AuthAttempt) -> AuthResult {
        if attempt.allows(LoginMethod::Certificate)
            && let Some(certificate) = attempt.origin.certificate.as_deref()
            && let Some(user) = self.certificate_user(&attempt.policy, certificate)
        {
            return self.accept_external(attempt, user);
        }
        AuthResult::Failure(None)
    }

    /// Checks a password against the password file. Returns `None` if the file does not apply.
    fn check_password_file(&self, attempt: &AuthAttempt) -> Option<StageOutcome> {
        let Credentials::Password { user, password } = &attempt.credentials else { return None };
        let name = std::str::from_utf8(user).ok()?;
        let password = &password.0[..];
        let hash = self.file_hash(attempt)?;

        let check = || PasswordHash::parse(&hash).is_some_and(|hash| hash.is_password(password));
        let file_entry = Some(password_file::entry_id(&hash));
        let accept = || {
            self.accept_external(
                attempt,
                ExternalUser { user: name.to_owned(), file_entry, ..ExternalUser::default() },
            )
        };
        Some(self.builtin.verify_password(attempt, user, password, hash.as_bytes(), check, accept))
    }

    /// Queries the external backends, until the attempt's deadline at most.
    fn check_external(&self, attempt: &AuthAttempt) -> AuthResult {
        // The backends know only the credentials, so a span adds the client to their log lines.
        let LoggedClient { label, peer } = attempt.logged_client();
        let peer = peer.map(tracing::field::display);
        let _span = tracing::warn_span!("login", client = label.client(), peer).entered();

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
        let builtin_user = policy.user(&external.user);
        if security::is_service_name(&external.user)
            || builtin_user.is_some_and(|user| user.has_local_credential())
        {
            return Err(external.user);
        }
        let Some(tenant) = policy.tenant_of_external(&external.user, &external.tenant) else {
            return Err(external.user);
        };

        let roles = self.roles.iter().cloned().chain(external.roles).collect();
        Ok(Identity {
            tenant,
            roles,
            grants: external.grants.into(),
            builtin: builtin_user.is_some(),
            expires_ms: external.expires_ms,
            file_entry: external.file_entry,
            ..Identity::builtin(&external.user)
        })
    }

    /// Returns the user that a client certificate names.
    fn certificate_user(
        &self,
        policy: &AccessPolicy,
        certificate: &Certificate,
    ) -> Option<ExternalUser> {
        let user = match self.certificate {
            CertificateUser::None => None,
            CertificateUser::CommonName => certificate.common_name.clone(),
            CertificateUser::AlternativeName => certificate.alternative_names.first().cloned(),
        };
        let user = user.filter(|name| security::check_name(name).is_ok())?;

        let mut tenant = TenantName::DEFAULT;
        if self.has_certificate_tenant {
            tenant = certificate.organization.as_deref().map(TenantName::from).unwrap_or_default();
            // Without an organization, only a built-in user of this name can supply the tenant.
            if tenant.is_default() && policy.user(&user).is_none() {
                return None;
            }
        }
        Some(ExternalUser { user, tenant, ..ExternalUser::default() })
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

    struct Fixture {
        service: Arc<AuthService>,
        policy: AccessPolicy,
    }

    impl Fixture {
        fn new(credentials: Vec<Credential>) -> Self {
            let security = SecurityConfig::default();
            let config = AuthConfig::default();
            let state = ServerState::open(&config::Config::default(), &|_| false).unwrap();
            let service =
                AuthService::start(1, "server".into(), &security, &config, Arc::default(), &state);
            let mut policy = AccessPolicy::default();
            policy.put_user(User { credentials, ..User::new("ada") }).unwrap();
            Self { service: service.unwrap(), policy }
        }

        fn submit(&self, password: &str, done: impl FnOnce(AuthResult) + Send + 'static) {
            let password = Secret(password.to_owned().into());
            let credentials = Credentials::Password { user: "ada".into(), password };
            let origin = PeerInfo::default();
            let policy = self.policy.clone();
            let attempt = AuthAttempt::new(None, origin, credentials, policy, Box::new(done));
            self.service.chain.submit(attempt);
        }

        fn log_in(&self, password: &str) -> AuthResult {
            let (sender, result) = channel();
            self.submit(password, move |result| sender.send(result).unwrap());
            result.recv_timeout(2 * AUTH_TIMEOUT).unwrap()
        }
    }

    #[test]
    fn generated_and_repeated_secrets_need_no_hash() {
        let [secret, token] = [(); 2].map(|()| generate_secret().unwrap());
        let generated = Credential::generated(secret.as_bytes()).unwrap();
        let fixture = Fixture::new(vec![generated, Credential::token("", token.as_bytes(), None)]);

        // Block the only hashing thread in its callback.
        let (holds, held) = channel();
        let (gate, closed) = channel::<()>();
        fixture.submit("old", move |_| {
            holds.send(()).unwrap();
            let _ = closed.recv();
        });
        held.recv().unwrap();

        for _ in 0..200 {
            assert!(matches!(fixture.log_in("old"), AuthResult::Failure(_)));
            assert!(matches!(fixture.log_in(&generate_secret().unwrap()), AuthResult::Failure(_)));
        }
        assert!(matches!(fixture.log_in(&secret), AuthResult::Success(..)));
        assert!(matches!(fixture.log_in(&token), AuthResult::Success(..)));
        drop(gate);
    }

    #[test]
    fn wrong_password_is_accepted_once_it_is_set() {
        let mut fixture = Fixture::new(Vec::new());
        assert!(matches!(fixture.log_in("the next one"), AuthResult::Failure(_)));
        let credentials = credentials_of("the next one").unwrap();
        fixture.policy.put_user(User { credentials, ..User::new("ada") }).unwrap();
        assert!(matches!(fixture.log_in("the next one"), AuthResult::Success(..)));
    }
}
