//! Certificates and keys of the listeners that speak TLS, renewed while the server runs.
//!
//! ```text
//!  files     what the configuration names, read and checked: certificates, keys, authorities
//!  choice    which certificate a client gets
//!  dates     until when a certificate is good
//! ```
//!
//! A connection takes what holds when it comes in, and keeps it.

mod choice;
mod dates;
mod files;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::ServerConfig;

use crate::config::TlsConfig;
use files::PemFiles;

pub use files::TlsConfigError;
#[cfg(feature = "external-login")]
pub(crate) use files::load_ca_file;

/// How often the files are looked at.
const INTERVAL: Duration = Duration::from_secs(5);

/// A certificate that is about to expire is warned of from then on.
const SOON_SECONDS: i64 = 14 * 86_400;

/// What listeners need to speak TLS.
#[derive(Debug)]
pub struct CertificateStore {
    config: TlsConfig,
    current: Mutex<LoadedCertificates>,
}

#[derive(Debug)]
struct LoadedCertificates {
    server: Arc<ServerConfig>,
    expiries: Vec<Expiry>,
    /// What the files held when they were last looked at, usable or not.
    fingerprint: u64,
}

/// Until when a file with certificates is good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The file, as configured.
    pub name: String,
    /// When the first certificate in it expires, in seconds since 1970 (UTC).
    pub expires_at: i64,
}

impl CertificateStore {
    /// Reads the files that the configuration names.
    ///
    /// # Errors
    ///
    /// [`Unusable`] at the first thing that is wrong.
    pub fn open(config: &TlsConfig) -> Result<Arc<Self>, TlsConfigError> {
        let files = PemFiles::read(config)?;
        let fingerprint = files.fingerprint();
        let (server, expiries) = files.check(config)?;
        log_expiries(&expiries);
        let current = Mutex::new(LoadedCertificates { server, expiries, fingerprint });
        Ok(Arc::new(Self { config: config.clone(), current }))
    }

    /// What a new connection is served with.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// Until when each file with certificates is good.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.current().expiries.clone()
    }

    /// Looks whether the files have changed. What is not usable is logged, and what was good before
    /// stays.
    pub fn reload(&self) {
        let files = match PemFiles::read(&self.config) {
            Ok(files) => files,
            Err(error) => return self.log_reload_error(0, &error),
        };
        let fingerprint = files.fingerprint();
        if self.current().fingerprint == fingerprint {
            return;
        }
        match files.check(&self.config) {
            Ok((server, expiries)) => {
                tracing::info!("new certificates are in use; open connections keep theirs");
                log_expiries(&expiries);
                *self.current() = LoadedCertificates { server, expiries, fingerprint };
            }
            Err(error) => self.log_reload_error(fingerprint, &error),
        }
    }

    /// Says once what is wrong with the new files.
    fn log_reload_error(&self, fingerprint: u64, error: &TlsConfigError) {
        let mut current = self.current();
        if std::mem::replace(&mut current.fingerprint, fingerprint) != fingerprint {
            tracing::error!("{error}; the certificates from before stay in use");
        }
    }

    /// Looks at the files every few seconds, on a thread that ends with the process.
    ///
    /// # Errors
    ///
    /// What the operating system says.
    pub fn watch(self: &Arc<Self>) -> io::Result<()> {
        let store = self.clone();
        std::thread::Builder::new().name("certificates".to_owned()).spawn(move || {
            loop {
                std::thread::sleep(INTERVAL);
                store.reload();
            }
        })?;
        Ok(())
    }

    fn current(&self) -> MutexGuard<'_, LoadedCertificates> {
        // Each change is one assignment.
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Says until when certificates are good, and warns of those that are not for long.
fn log_expiries(expiries: &[Expiry]) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    for Expiry { name, expires_at } in expiries {
        let date = dates::date(*expires_at);
        match expires_at - now {
            ..=0 => tracing::warn!("the certificate in {name} has expired, on {date}: renew it"),
            1..SOON_SECONDS => tracing::warn!("the certificate in {name} expires on {date}"),
            _ => tracing::info!("the certificate in {name} is good until {date}"),
        }
    }
}
