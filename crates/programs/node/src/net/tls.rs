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

use config::TlsConfig;
use files::{LoadedCertificates, PemFiles};

pub use files::TlsConfigError;
pub(crate) use files::client_config;

/// Interval at which the files are checked for changes.
const INTERVAL: Duration = Duration::from_secs(5);

/// Remaining validity below which loading a certificate logs a warning.
const SOON_SECONDS: i64 = 14 * 86_400;

/// The current TLS server configuration, loaded from the configured files.
#[derive(Debug)]
pub struct CertificateStore {
    config: TlsConfig,
    current: watch::Sender<Arc<LoadedCertificates>>,
    /// The fingerprint of the files at the last check, whether they were valid or not. A reload
    /// holds this lock, so that it cannot replace newer lists with older ones.
    fingerprint: Mutex<u64>,
    reloads: AtomicU64,
    revoked_connections: AtomicU64,
}

/// The expiry of a file with certificates or revocation lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The path of the file, as configured.
    pub name: String,
    /// The earliest expiry of its contents, in seconds since the Unix epoch.
    pub expires_at: i64,
}

impl CertificateStore {
    /// Loads the configured files.
    ///
    /// # Errors
    ///
    /// Returns a [`TlsConfigError`] for the first unreadable or invalid file.
    pub fn open(config: &TlsConfig) -> Result<Arc<Self>, TlsConfigError> {
        let files = PemFiles::read(config)?;
        let loaded = files.check(config)?;
        log_expiries(&loaded.expiries);
        Ok(Arc::new(Self {
            config: config.clone(),
            current: watch::Sender::new(Arc::new(loaded)),
            fingerprint: Mutex::new(files.fingerprint()),
            reloads: AtomicU64::new(0),
            revoked_connections: AtomicU64::new(0),
        }))
    }

    /// Returns the TLS configuration for a new connection.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// Returns the expiry of each certificate file.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.current().expiries.clone()
    }

    /// Returns the time at which each file with revocation lists is due for an update.
    pub fn revocation_list_expiries(&self) -> Vec<Expiry> {
        self.current().clients.list_expiries.clone()
    }

    /// Returns the number of connections that were closed because their certificate was revoked.
    pub fn revoked_connections(&self) -> u64 {
        self.revoked_connections.load(Ordering::Relaxed)
    }

    /// Completes when a verified chain is revoked. The caller must then close the connection. This
    /// is for the listeners whose TLS does not run on the workers.
    pub async fn until_revoked(
        self: Arc<Self>,
        chain: Vec<CertificateDer<'static>>,
        peer: SocketAddr,
    ) {
        static LOG: LogThrottle = LogThrottle::new(10);
        let mut reloads = self.current.subscribe();
        let cause = loop {
            if let Err(cause) = self.check_revocation(&chain) {
                break cause;
            }
            // This cannot fail, because `self` owns the sender.
            let _ = reloads.changed().await;
        };
        if let Some(suppressed) = LOG.admit(driver::read_clocks().unix_ms) {
            tracing::info!(%peer, suppressed, "connection closed: {cause}");
        }
    }

    /// Reloads the files if they have changed. Invalid files are logged once per version, and the
    /// previous certificates and revocation lists stay in use.
    pub fn reload(&self) {
        let mut previous = self.fingerprint.lock().unwrap_or_else(PoisonError::into_inner);
        let files = PemFiles::read(&self.config);
        let fingerprint = files.as_ref().map_or(0, PemFiles::fingerprint);
        if std::mem::replace(&mut *previous, fingerprint) == fingerprint {
            return;
        }
        match files.and_then(|files| files.check(&self.config)) {
            Ok(loaded) => {
                log_expiries(&loaded.expiries);
                self.current.send_replace(Arc::new(loaded));
                self.reloads.fetch_add(1, Ordering::Release);
                tracing::info!("reloaded TLS certificates and revocation lists");
            }
            Err(error) => {
                tracing::error!("{error}; keeping the previous certificates and revocation lists");
            }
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

    fn current(&self) -> Arc<LoadedCertificates> {
        self.current.borrow().clone()
    }
}

impl TlsProvider for CertificateStore {
    fn server_config(&self) -> Arc<ServerConfig> {
        self.server()
    }

    fn revocation_version(&self) -> Option<u64> {
        (!self.config.crl_files.is_empty()).then(|| self.reloads.load(Ordering::Acquire))
    }

    fn check_revocation(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        let [own, intermediates @ ..] = chain else { return Ok(()) };
        let clients = &self.current().clients;
        if self.config.crl_files.is_empty()
            || !chain.iter().any(|certificate| clients.revoked.contains(certificate))
            || clients.verifier.verify_client_cert(own, intermediates, UnixTime::now()).is_ok()
        {
            return Ok(());
        }
        self.revoked_connections.fetch_add(1, Ordering::Relaxed);
        let name = driver::certificate::names(own).and_then(|names| names.common_name);
        Err(format!("the client certificate {:?} is revoked", name.unwrap_or_default()))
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
