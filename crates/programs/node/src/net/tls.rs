//! The certificates and keys of TLS listeners, which are reloaded at runtime.
//!
//! ```text
//!  files       reads and validates certificates, keys and CA files
//!  revocation  reads and indexes certificate revocation lists
//!  sni         selects the certificate for a client
//!  verifier    verifies the certificate of a client
//!  expiry      reads the expiry date of a certificate
//! ```
//!
//! A connection keeps the certificate that was current when it was accepted.

mod expiry;
mod files;
mod revocation;
#[cfg(feature = "standard")]
mod self_signed;
mod sni;
mod verifier;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use driver::TlsProvider;
use model::log_throttle::LogThrottle;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::watch;

use config::{ClientCertificates, TlsConfig};
use files::{LoadedCertificates, PemFiles};

pub use files::TlsConfigError;
pub(crate) use files::client_config;

/// Interval at which the files are checked for changes.
const INTERVAL: Duration = Duration::from_secs(5);

/// The longest time for which a timer is trusted to follow the system clock.
const TIMER_MS_MAX: i64 = 3_600_000;

/// Remaining validity below which loading a certificate logs a warning.
const SOON_SECONDS: i64 = 14 * 86_400;

/// The current TLS server configurations, loaded from the configured files.
#[derive(Debug)]
pub struct CertificateStore {
    general: ListenerFiles,
    /// The ports that have their own settings.
    ports: BTreeMap<u16, ListenerFiles>,
    reloads: watch::Sender<u64>,
    revoked_connections: AtomicU64,
}

/// The files of the listeners that have the same settings.
#[derive(Debug)]
struct ListenerFiles {
    config: TlsConfig,
    current: Mutex<Arc<LoadedCertificates>>,
    /// The fingerprint of the files at the last check, whether they were valid or not. A reload
    /// holds this lock, so that it cannot replace newer lists with older ones.
    fingerprint: Mutex<u64>,
}

impl ListenerFiles {
    fn open(config: TlsConfig) -> Result<Self, TlsConfigError> {
        let files = PemFiles::read(&config)?;
        let current = Mutex::new(Arc::new(files.check(&config)?));
        Ok(Self { config, current, fingerprint: Mutex::new(files.fingerprint()) })
    }

    fn current(&self) -> Arc<LoadedCertificates> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the files. Returns `false` if they are unchanged or invalid.
    fn reload(&self) -> bool {
        let mut previous = self.fingerprint.lock().unwrap_or_else(PoisonError::into_inner);
        let files = PemFiles::read(&self.config);
        let fingerprint = files.as_ref().map_or(0, PemFiles::fingerprint);
        if *previous == fingerprint {
            return false;
        }
        *previous = fingerprint;

        match files.and_then(|files| files.check(&self.config)) {
            Ok(loaded) => {
                *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(loaded);
                true
            }
            Err(error) => {
                tracing::error!("{error}; keeping the previous certificates and revocation lists");
                false
            }
        }
    }
}

/// The expiry of a file with certificates or revocation lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// The path of the file, as configured.
    pub name: String,
    /// The earliest expiry of its contents, in seconds since the Unix epoch.
    pub expires_at: i64,
}

impl CertificateStore {
    /// Loads the files of the general settings, and those of the ports that have their own.
    ///
    /// # Errors
    ///
    /// Returns a [`TlsConfigError`] for the first unreadable or invalid file.
    pub fn open(
        general: &TlsConfig,
        ports: Vec<(u16, TlsConfig)>,
    ) -> Result<Arc<Self>, TlsConfigError> {
        let open = |(port, config)| ListenerFiles::open(config).map(|files| (port, files));
        let store = Self {
            general: ListenerFiles::open(general.clone())?,
            ports: ports.into_iter().map(open).collect::<Result<_, _>>()?,
            reloads: watch::Sender::new(0),
            revoked_connections: AtomicU64::new(0),
        };
        log_expiries(&store.expiries());
        Ok(Arc::new(store))
    }

    /// Returns the TLS configuration for a new connection to a port.
    pub fn server(&self, port: u16) -> Arc<ServerConfig> {
        let files = self.files_of(port);
        #[cfg(feature = "standard")]
        if files.config.certificates.is_empty() {
            return self_signed::server();
        }
        files.current().server.clone()
    }

    /// Returns the expiry of each certificate file.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.distinct(|loaded| &loaded.expiries)
    }

    /// Returns the time at which each file with revocation lists is due for an update.
    pub fn revocation_list_expiries(&self) -> Vec<Expiry> {
        self.distinct(|loaded| &loaded.clients.list_expiries)
    }

    /// Collects expiries from all listeners, of which several can use the same file.
    fn distinct(&self, select: fn(&LoadedCertificates) -> &[Expiry]) -> Vec<Expiry> {
        let mut all: Vec<_> =
            self.all_files().flat_map(|files| select(&files.current()).to_vec()).collect();
        all.sort_unstable();
        all.dedup_by(|later, first| later.name == first.name);
        all
    }

    /// Returns the number of connections that were closed for a revoked or expired certificate.
    pub fn revoked_connections(&self) -> u64 {
        self.revoked_connections.load(Ordering::Relaxed)
    }

    /// Completes when a verified chain is revoked or expires. The caller must then close the
    /// connection. This is for the listeners whose TLS does not run on the workers.
    pub async fn until_revoked(
        self: Arc<Self>,
        port: u16,
        chain: Vec<CertificateDer<'static>>,
        peer: SocketAddr,
    ) {
        static LOG: LogThrottle = LogThrottle::new(10);

        let mut reloads = self.reloads.subscribe();
        let cause = loop {
            let remaining_ms = match self.check_revocation(port, &chain) {
                Ok(expires_ms) => expires_ms - unix_seconds() * 1000,
                Err(cause) => break cause,
            };
            let remaining =
                Duration::from_millis(remaining_ms.clamp(0, TIMER_MS_MAX).unsigned_abs());
            // Both a reload and the timeout call for another check.
            let _ = tokio::time::timeout(remaining, reloads.changed()).await;
        };

        if let Some(suppressed) = LOG.admit(driver::read_clocks().unix_ms) {
            tracing::info!(%peer, suppressed, "connection closed: {cause}");
        }
    }

    /// Reloads the files if they have changed. Invalid files are logged once per version, and the
    /// previous certificates and revocation lists stay in use.
    pub fn reload(&self) {
        let mut has_changed = false;
        for files in self.all_files() {
            has_changed |= files.reload();
        }

        if has_changed {
            log_expiries(&self.expiries());
            self.reloads.send_modify(|count| *count += 1);
            tracing::info!("reloaded TLS certificates and revocation lists");
        }
    }

    /// Returns the outdated revocation lists, and logs those that are not in `reported`.
    fn report_outdated_lists(&self, reported: &[Expiry]) -> Vec<Expiry> {
        let mut outdated = self.revocation_list_expiries();
        outdated.retain(|list| list.expires_at < unix_seconds());
        for Expiry { name, expires_at } in outdated.iter().filter(|list| !reported.contains(list)) {
            let date = expiry::date(*expires_at);
            tracing::warn!(
                "the revocation list in {name} expired on {date} but stays in use; renew it"
            );
        }
        outdated
    }

    /// Checks the files every few seconds, on a thread that runs until the process exits.
    ///
    /// # Errors
    ///
    /// Returns the I/O error if the thread cannot be started.
    pub fn watch(self: &Arc<Self>) -> io::Result<()> {
        let store = self.clone();
        std::thread::Builder::new().name("certificates".to_owned()).spawn(move || {
            let mut outdated = Vec::new();
            loop {
                outdated = store.report_outdated_lists(&outdated);
                std::thread::sleep(INTERVAL);
                store.reload();
            }
        })?;
        Ok(())
    }

    fn files_of(&self, port: u16) -> &ListenerFiles {
        self.ports.get(&port).unwrap_or(&self.general)
    }

    fn all_files(&self) -> impl Iterator<Item = &ListenerFiles> {
        self.ports.values().chain([&self.general])
    }
}

impl TlsProvider for CertificateStore {
    fn server_config(&self, port: u16) -> Arc<ServerConfig> {
        self.server(port)
    }

    fn revocation_version(&self) -> Option<u64> {
        let mut modes = self.all_files().map(|files| files.config.client_certificates);
        modes.any(|mode| mode != ClientCertificates::None).then(|| *self.reloads.borrow())
    }

    /// Fails, and counts the connection as revoked, if a client's chain is revoked or has expired.
    /// Otherwise returns the Unix time in milliseconds at which its next certificate expires, or
    /// `i64::MAX` if none does.
    fn check_revocation(&self, port: u16, chain: &[CertificateDer<'_>]) -> Result<i64, String> {
        let [end_entity, intermediates @ ..] = chain else { return Ok(i64::MAX) };
        let files = self.files_of(port);
        let now = unix_seconds();
        let clients = &files.current().clients;

        let expiry_times = chain.iter().filter_map(|certificate| expiry::expires_at(certificate));
        let (past_expiries, future_expiries): (Vec<i64>, Vec<i64>) =
            expiry_times.partition(|end| *end < now);
        let has_revoked = !files.config.crl_files.is_empty()
            && chain.iter().any(|certificate| clients.revoked.contains(certificate));
        let has_expired = !past_expiries.is_empty();

        let is_valid = if has_revoked || has_expired {
            // Verify the chain again instead of rejecting it, because the revoked or expired
            // certificate can be an extra one that the chain does not need.
            clients.verifier.verify_client_cert(end_entity, intermediates, UnixTime::now()).is_ok()
        } else {
            true
        };
        if is_valid {
            // A certificate is valid during its last second (RFC 5280 §4.1.2.5).
            return Ok(future_expiries.iter().min().map_or(i64::MAX, |end| (end + 1) * 1000));
        }

        self.revoked_connections.fetch_add(1, Ordering::Relaxed);
        let name = driver::certificate::names(end_entity).and_then(|names| names.common_name);
        let state = if has_revoked { "is revoked" } else { "has expired" };
        Err(format!("the client certificate {:?} {state}", name.unwrap_or_default()))
    }
}

/// Returns the source of TLS configurations. Without certificates, the clients that start TLS on a
/// listener without encryption get a self-signed one.
pub fn provider(certificates: Option<Arc<CertificateStore>>) -> Option<Arc<dyn TlsProvider>> {
    match certificates {
        Some(certificates) => Some(certificates),
        #[cfg(feature = "standard")]
        None => Some(Arc::new(self_signed::SelfSigned)),
        #[cfg(not(feature = "standard"))]
        None => None,
    }
}

fn unix_seconds() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

/// Logs the expiry dates, as warnings if they are near or past.
fn log_expiries(expiries: &[Expiry]) {
    let now = unix_seconds();
    for Expiry { name, expires_at } in expiries {
        let date = expiry::date(*expires_at);
        match expires_at - now {
            ..=0 => tracing::warn!("the certificate in {name} expired on {date}; renew it"),
            1..SOON_SECONDS => tracing::warn!("the certificate in {name} expires on {date}"),
            _ => tracing::info!("the certificate in {name} is valid until {date}"),
        }
    }
}
