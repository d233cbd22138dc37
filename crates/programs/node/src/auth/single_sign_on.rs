//! Single sign-on for the console (ADR 109). It has its own threads, so that a slow provider delays
//! no other login.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use admin_api::OidcCallback;
use config::OidcConfig;
use security::{AccessPolicy, Identity};
use tokio::sync::oneshot;

use super::external::oidc::{OidcClient, OidcError, OidcFlow};
use super::pool::ThreadPool;
use super::throttle::ThrottleDecision;
use super::{AUTH_TIMEOUT, AuthChain, AuthConfigError};

/// Number of threads that wait for the provider.
const THREADS: usize = 4;
/// Maximum number of single sign-on requests that wait for a thread.
const WAITING_MAX: usize = 64;

type Job = Box<dyn FnOnce(&OidcClient) + Send>;

/// Logs browsers in through the configured OpenID provider.
pub struct SingleSignOn {
    chain: Arc<AuthChain>,
    pool: ThreadPool<Job>,
}

impl std::fmt::Debug for SingleSignOn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SingleSignOn")
    }
}

impl SingleSignOn {
    /// Opens the client. Returns `None` if no provider is configured.
    pub(super) fn start(
        config: &OidcConfig,
        chain: Arc<AuthChain>,
    ) -> Result<Option<Self>, AuthConfigError> {
        let Some(client) = OidcClient::open(config)? else { return Ok(None) };
        let pool =
            ThreadPool::new("login-oidc", THREADS, WAITING_MAX, move |job: Job| job(&client));
        Ok(Some(Self { chain, pool }))
    }

    /// Returns the URL of the provider's login page.
    ///
    /// # Errors
    ///
    /// Returns [`OidcError`] if the origin is not configured or the provider is unavailable.
    pub async fn begin(&self, address: IpAddr, flow: OidcFlow) -> Result<String, OidcError> {
        self.run(address, move |client, until| client.authorization_url(&flow, until)).await
    }

    /// Returns the user whom the provider has authenticated.
    ///
    /// # Errors
    ///
    /// Returns [`OidcError`] if the login is refused or the provider is unavailable.
    pub async fn finish(
        &self,
        address: IpAddr,
        flow: OidcFlow,
        callback: OidcCallback,
        policy: &AccessPolicy,
    ) -> Result<Identity, OidcError> {
        let user =
            self.run(address, move |client, until| client.authenticate(&flow, &callback, until));
        let user = user.await?;

        let throttle = &self.chain.throttle;
        throttle.on_success(&throttle.single_sign_on_keys(address), Instant::now());
        self.chain.external_identity(policy, user).map_err(|user| OidcError::Rejected {
            user: Some(user),
            reason: "a built-in user has the same name; log in with its password",
        })
    }

    /// Runs a step on the pool. Its failure counts even if the caller has disconnected.
    async fn run<T: Send + 'static>(
        &self,
        address: IpAddr,
        step: impl FnOnce(&OidcClient, Instant) -> Result<T, OidcError> + Send + 'static,
    ) -> Result<T, OidcError> {
        let throttle = self.chain.throttle.clone();
        let now = Instant::now();
        let keys = throttle.single_sign_on_keys(address);
        // A code cannot be guessed, so the throttle only protects the provider from made-up ones.
        // For an exempt address, the size of the pool does that.
        if throttle.decide(&keys, now) == ThrottleDecision::Refuse {
            return Err(OidcError::Busy);
        }

        let (sender, receiver) = oneshot::channel();
        let job = move |client: &OidcClient| {
            let result = step(client, now + AUTH_TIMEOUT);
            if result.is_err() {
                throttle.on_failure(&keys, Instant::now());
            }
            let _ = sender.send(result);
        };
        self.pool.try_submit(Box::new(job)).map_err(|_| OidcError::Busy)?;
        receiver.await.unwrap_or(Err(OidcError::Busy))
    }
}
