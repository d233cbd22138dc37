//! The users that NATS accounts issue, as in the operator mode of nats-server (ADR 129).
//!
//! ```text
//! claims       decodes JWTs and verifies their signatures
//! account      a trusted account, with its limits
//! permissions  converts the permissions of a user to grants
//! times        the times of day at which a user can be connected
//! login        decides about a user JWT
//! trust        reads the configured operators and accounts
//! sharing      converts the exports and imports of the accounts
//! ```
//!
//! One instance serves all kernels of a server, and a reload replaces its accounts as a whole.

mod account;
mod claims;
mod login;
mod permissions;
mod sharing;
mod times;
mod trust;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, Weak};
use std::time::Duration;

use broker::{AuthResult, LoginStatus, TenantError, Tenants};
use broker_api::{ClientLabel, Node, ShardId, UserJwt};
use bytes::Bytes;
use config::OperatorModeConfig;
use model::log_throttle::LogThrottle;
use security::Identity;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use self::trust::Trust;
use super::{AuthConfigError, unix_ms};

/// The time between two looks at the clock while an import waits to start or to end.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The trusted accounts.
#[derive(Default)]
pub struct TrustedAccounts {
    trust: RwLock<Arc<Trust>>,
    /// The kernels whose clients are checked again after a reload.
    kernels: Mutex<Vec<Weak<Tenants>>>,
    runtime: Option<Handle>,
    /// Receives the exports and imports of the accounts.
    imports: Arc<imports::Registry>,
    /// The task that updates the imports when a JWT starts or ends.
    expiry_task: Mutex<Option<AbortHandle>>,
}

impl std::fmt::Debug for TrustedAccounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TrustedAccounts")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic under this lock")
}

impl TrustedAccounts {
    /// Creates an instance without accounts. `runtime` runs its timer.
    pub fn new(runtime: Handle, imports: Arc<imports::Registry>) -> Arc<Self> {
        Arc::new(Self { runtime: Some(runtime), imports, ..Self::default() })
    }

    fn trust(&self) -> Arc<Trust> {
        self.trust.read().expect("no panic under this lock").clone()
    }

    /// Reads the accounts, which then decide about new logins. `domain` is the server's JetStream
    /// domain, or empty. Blocks.
    ///
    /// # Errors
    ///
    /// Returns [`AuthConfigError`] if a setting or a JWT is invalid. Nothing changes then.
    ///
    /// # Panics
    ///
    /// Panics if an earlier call panicked.
    pub fn load(
        self: &Arc<Self>,
        config: &OperatorModeConfig,
        domain: &str,
    ) -> Result<(), AuthConfigError> {
        let trust = Arc::new(Trust::read(config, domain)?);
        let mut task = lock(&self.expiry_task);
        *self.trust.write().expect("no panic under this lock") = trust.clone();

        if let Some(earlier) = task.take() {
            earlier.abort();
        }
        let next_change_ms = sharing::declare(&self.imports, &trust, unix_ms());
        if let Some(due_ms) = next_change_ms
            && let Some(runtime) = &self.runtime
        {
            *task = Some(runtime.spawn(self.clone().follow_expiries(due_ms)).abort_handle());
        }
        Ok(())
    }

    /// Declares the imports again whenever a JWT starts or ends, until no such time remains.
    async fn follow_expiries(self: Arc<Self>, mut due_ms: i64) {
        loop {
            while unix_ms() < due_ms {
                tokio::time::sleep(EXPIRY_INTERVAL).await;
            }
            // With the lock, the rules of a simultaneous reload cannot be replaced by older ones.
            let _task = lock(&self.expiry_task);
            let Some(next) = sharing::declare(&self.imports, &self.trust(), unix_ms()) else {
                return;
            };
            due_ms = next;
        }
    }

    /// Adds the JetStream limits of the accounts to the settings of a server.
    pub fn apply_to_node(&self, mut node: Node) -> Node {
        let trust = self.trust();
        let limits = trust.accounts.values().filter_map(|account| {
            Some((account.tenant.clone(), account.stream_limits(&node.stream_limits)?))
        });
        node.stream_limits.tenants = Arc::new(limits.collect());
        node.accepts_user_jwts = trust.is_enabled;
        node
    }

    /// Registers a kernel that has opened.
    pub fn add_kernel(&self, tenants: &Arc<Tenants>) {
        let mut kernels = lock(&self.kernels);
        kernels.retain(|kernel| kernel.strong_count() > 0);
        kernels.push(Arc::downgrade(tenants));
        tenants.recheck_logins();
    }

    /// Applies reloaded accounts to the connected clients, and creates their tenants. Blocks.
    pub(crate) fn apply_to_kernels(&self) {
        let kernels: Vec<_> = lock(&self.kernels).iter().filter_map(Weak::upgrade).collect();
        kernels.iter().for_each(|tenants| tenants.recheck_logins());
        for tenants in kernels.iter().filter(|tenants| tenants.shard() == ShardId::META) {
            self.create_tenants(tenants);
        }
    }

    /// Creates the missing tenants of the accounts in the kernel of shard 0. Blocks.
    pub fn create_tenants(&self, tenants: &Tenants) {
        let trust = self.trust();
        let usable = trust.accounts.values().filter(|account| account.refusal.is_none());
        for account in usable.filter(|account| tenants.broker(&account.tenant).is_none()) {
            match tenants.create(account.tenant.grant_name()) {
                Ok(()) => {
                    tracing::info!(
                        "created the tenant {} for {account}",
                        account.tenant.grant_name()
                    );
                    self.imports.on_tenant_created();
                }
                Err(TenantError::Open(broker::OpenError::Closed)) => return,
                Err(error) => tracing::error!("failed to create the tenant of {account}: {error}"),
            }
        }
    }

    /// Returns `true` if an operator or an account is configured.
    pub(super) fn is_enabled(&self) -> bool {
        self.trust().is_enabled
    }

    /// Verifies a user JWT. The client does not learn why it is refused, so the log has the reason.
    pub(super) fn authenticate(
        &self,
        credentials: &UserJwt,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> AuthResult {
        static LOG: LogThrottle = LogThrottle::new(10);
        let now = unix_ms();
        match login::log_in(&self.trust(), credentials, address, now) {
            Ok(identity) => AuthResult::Success(identity, Bytes::new()),
            Err(login::LoginError { user, reason }) => {
                if let Some(suppressed) = LOG.admit(now) {
                    let peer = address.map(tracing::field::display);
                    let label = ClientLabel::default().with_client(client);
                    // The JWT is refused, so its user has no tenant.
                    tracing::warn!(
                        client = label.client(),
                        user,
                        peer,
                        suppressed,
                        "refused a user JWT: {reason}"
                    );
                }
                AuthResult::Failure(user)
            }
        }
    }

    /// Checks an earlier login against the current accounts.
    pub(super) fn status(&self, identity: &Identity) -> LoginStatus {
        let Some(user) = &identity.account_user else { return LoginStatus::Valid };
        let trust = self.trust();
        match trust.accounts.get(&user.account) {
            Some(account) if account.check_user(&identity.user, user, unix_ms()).is_ok() => {
                match account.digest(user) == user.account_digest {
                    true => LoginStatus::Valid,
                    false => LoginStatus::Outdated,
                }
            }
            Some(_) | None => LoginStatus::Revoked,
        }
    }
}
