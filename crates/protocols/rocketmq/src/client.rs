//! The state of one connection that both protocols use: its authentication and its caches.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use broker_api::{
    Authenticate, Call, ClientLabel, Credentials, LoggedClient, Now, Peer, RequestError, log_client,
};
use bytes::Bytes;
use model::log_throttle::LogThrottle;

use crate::connection::{BrokerConnection, Charge, Connection, lock};
use crate::deliveries::Deliveries;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::MessageFilter;
use crate::inbox::Inbox;
use crate::leases::Leases;
use crate::pop::PopGroup;
use crate::pull::ReadAhead;
use crate::registrations::Registrations;
use crate::shared::Shared;
use crate::topic::Topic;
use crate::waits::Waits;

/// The time for which a connection reuses what it has learned about topics and groups.
const CACHE_TIME: Duration = Duration::from_secs(5);
/// Maximum number of entries in each cache.
const CACHE_ENTRIES_MAX: usize = 1024;
/// The memory that is charged for each entry, in bytes.
const CACHE_ENTRY_BYTES: usize = 1024;
/// The number of verified signatures that are remembered. Those of gRPC change once per second.
const SIGNATURES_MAX: usize = 4;
/// Maximum size of the signed content of a remembered signature, in bytes.
const REMEMBERED_CONTENT_BYTES_MAX: usize = 64;

/// A map whose entries expire.
#[derive(smart_default::SmartDefault)]
pub(crate) struct ExpiringMap<K, V>(HashMap<K, (V, Instant, Charge)>);

impl<K: Hash + Eq, V> ExpiringMap<K, V> {
    pub(crate) fn get<Q>(&self, now: Now, key: &Q) -> Option<&V>
    where
        K: std::borrow::Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        self.0.get(key).filter(|(_, until, _)| now.instant < *until).map(|(value, ..)| value)
    }

    /// Adds an entry that uses `bytes` beyond the usual size.
    pub(crate) fn insert(&mut self, connection: &Connection, key: K, value: V, bytes: usize) {
        if self.0.len() >= CACHE_ENTRIES_MAX {
            self.0.clear();
        }
        let until = connection.now().instant + CACHE_TIME;
        self.0.insert(key, (value, until, connection.charge(CACHE_ENTRY_BYTES + bytes)));
    }

    pub(crate) fn remove(&mut self, now: Now, key: &K) -> Option<V> {
        self.0.remove(key).filter(|(_, until, _)| now.instant < *until).map(|(value, ..)| value)
    }
}

/// The results of broker requests that a connection reuses.
#[derive(Default)]
pub(crate) struct Cache {
    pub(crate) topics: ExpiringMap<String, Arc<Topic>>,
    /// The groups that the client can use.
    pub(crate) groups: ExpiringMap<String, ()>,
    /// The shared consumers of each group and topic.
    pub(crate) pop_groups: ExpiringMap<(String, String), Arc<PopGroup>>,
    /// The messages that follow the last pull of each group, topic and queue.
    pub(crate) read_ahead: ExpiringMap<(String, String, u32), ReadAhead>,
    /// The compiled SQL filters by their text.
    pub(crate) filters: ExpiringMap<String, Arc<MessageFilter>>,
}

impl Cache {
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// A request's proof that its sender has the secret of an access key.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Signature {
    pub(crate) key: Bytes,
    pub(crate) content: Bytes,
    pub(crate) mac: Bytes,
}

#[derive(Default)]
struct Login {
    /// The access key, which is empty for a client without one. `None` before the first request.
    key: Option<Bytes>,
    user: String,
    verified: VecDeque<Signature>,
}

impl Login {
    /// Returns `true` if the broker has already accepted these credentials on this connection.
    /// Fails if it has accepted another key.
    #[inline]
    fn has_verified(&self, key: &Bytes, signature: Option<&Signature>) -> Result<bool> {
        let Some(current_key) = &self.key else { return Ok(false) };
        if current_key != key {
            let message = "the connection has authenticated with other credentials; use one \
                           connection for each access key";
            return Err(Error::new(ErrorKind::Unauthenticated, message));
        }
        Ok(signature.is_none_or(|signature| self.verified.contains(signature)))
    }
}

/// The state that the tasks of one connection share.
#[derive(derive_more::Deref)]
pub(crate) struct Client {
    #[deref]
    connection: Connection,
    login: Mutex<Login>,
    /// These two locks are fair, so requests that wait for a lookup keep their order.
    login_order: tokio::sync::Mutex<()>,
    pub(crate) topic_order: tokio::sync::Mutex<()>,
    pub(crate) cache: Mutex<Cache>,
    pub(crate) deliveries: Deliveries,
    pub(crate) inbox: Inbox,
    pub(crate) leases: Leases,
    pub(crate) waits: Waits,
    pub(crate) registrations: Registrations,
    /// Set once a shard that the connection uses has lost its leader.
    pub(crate) was_interrupted: OnceLock<()>,
    /// Set once a task waits for the coordinator's events.
    pub(crate) polls_events: OnceLock<()>,
}

impl BrokerConnection for Client {
    fn call<T>(
        &self,
        call: impl Into<Call<T>> + Send,
    ) -> impl Future<Output = std::result::Result<T, RequestError>> + Send {
        self.connection.call(call)
    }
}

impl Client {
    pub(crate) fn new(now: Now, peer: Peer, shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            connection: Connection::new(now, peer, shared),
            login: Mutex::default(),
            login_order: tokio::sync::Mutex::default(),
            topic_order: tokio::sync::Mutex::default(),
            cache: Mutex::default(),
            deliveries: Deliveries::default(),
            inbox: Inbox::default(),
            leases: Leases::default(),
            waits: Waits::default(),
            registrations: Registrations::default(),
            was_interrupted: OnceLock::new(),
            polls_events: OnceLock::new(),
        })
    }

    /// Returns the connection as a [`BrokerConnection`].
    pub(crate) fn broker(&self) -> &Connection {
        &self.connection
    }

    /// Returns `true` if the client has authenticated or does not have to.
    pub(crate) fn is_trusted(&self) -> bool {
        !self.peer.auth_required || lock(&self.login).key.is_some()
    }

    /// Returns the user name, which is empty for an anonymous client.
    pub(crate) fn user(&self) -> String {
        lock(&self.login).user.clone()
    }

    /// Returns `true` if the connection was accepted without an access key.
    pub(crate) fn is_anonymous(&self) -> bool {
        lock(&self.login).key.as_ref().is_some_and(Bytes::is_empty)
    }

    /// Verifies the credentials of a request, and makes their user that of the connection. A
    /// connection has one user (ADR 85).
    pub(crate) async fn authenticate(
        &self,
        signature: Option<Signature>,
        client_id: &[u8],
    ) -> Result<()> {
        // Later requests must not overtake one that waits for its verification.
        let _order = self.login_order.lock().await;
        let key = signature.as_ref().map(|signature| signature.key.clone()).unwrap_or_default();
        let is_verified = lock(&self.login).has_verified(&key, signature.as_ref())?;
        if is_verified {
            return Ok(());
        }

        // A signature travels in the form of an NKey login, with the signed content as the nonce.
        let credentials = match signature.clone() {
            Some(Signature { key, content, mac }) => {
                Credentials::Nkey { key, nonce: content, signature: mac }
            }
            None => Credentials::None,
        };
        let request = Authenticate::new(credentials, Bytes::copy_from_slice(client_id));
        let user = match self.call(Call::authenticate(request)).await {
            Ok(authenticated) => authenticated.user,
            Err(RequestError::PermissionDenied) => {
                let message = "authentication failed: the access key or its signature is missing or \
                               wrong; `robust-ctl user create-access-key` creates a key";
                return Err(Error::new(ErrorKind::Unauthenticated, message));
            }
            Err(error) => return Err(Error::rejected(format_args!("authenticate"), &error)),
        };

        let mut login = lock(&self.login);
        login.key = Some(key);
        login.user = String::from_utf8_lossy(&user).into_owned();
        // Remember the signature, so that a repetition needs no call to the broker. Skip long
        // content: it is a whole request of the remoting protocol, which is not repeated.
        if let Some(signature) = signature
            && signature.content.len() <= REMEMBERED_CONTENT_BYTES_MAX
        {
            login.verified.truncate(SIGNATURES_MAX - 1);
            login.verified.push_front(signature);
        }
        Ok(())
    }

    pub(crate) fn set_label(&self, label: &ClientLabel) {
        *lock(&self.label) = label.clone();
    }

    pub(crate) fn logged_client(&self) -> LoggedClient {
        let mut label = lock(&self.label).clone();
        // A classic client names itself only after its login.
        if label.client().is_none() {
            label = label.with_client(self.registrations.client_id().as_bytes());
        }
        label.at(Some(self.peer.remote))
    }

    /// Logs a problem that no response reports, at a limited rate.
    pub(crate) fn warn(&self, message: std::fmt::Arguments<'_>) {
        static LOG: LogThrottle = LogThrottle::new(10);
        if let Some(suppressed) = LOG.admit(self.now().unix_ms) {
            log_client!(WARN, self.logged_client(), suppressed, "{message}");
        }
    }

    /// Returns `true` once the broker has accepted a request's credentials, or their absence.
    pub(crate) fn has_logged_in(&self) -> bool {
        lock(&self.login).key.is_some()
    }

    /// Waits until the requests that have arrived earlier are authenticated.
    pub(crate) async fn await_login(&self) {
        drop(self.login_order.lock().await);
    }
}
