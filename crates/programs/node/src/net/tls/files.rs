//! Reads and validates the configured certificates, keys, CA files and revocation lists.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Arc;

use client_tls::{CaCertificates, parse_certificates};
use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
#[cfg(feature = "standard")]
use rustls::crypto::aws_lc_rs as crypto_backend;
#[cfg(not(feature = "standard"))]
use rustls::crypto::ring as crypto_backend;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ConfigBuilder, Error, RootCertStore, ServerConfig};

use super::Expiry;
use super::expiry::expires_at;
use super::revocation::{RevocationIndex, RevocationLists};
use super::sni::SniResolver;
use config::{ClientCertificates, TlsConfig, TlsVersion};

/// Maximum size of a file with certificates, a key or revocation lists.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A TLS file is unreadable or invalid. The one-line message names the key and the file.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {path}: {reason}")]
pub struct TlsConfigError {
    pub(crate) key: &'static str,
    pub(crate) path: String,
    pub(crate) reason: String,
}

#[cfg_attr(
    not(feature = "standard"),
    expect(deprecated, reason = "small builds omit post-quantum algorithms")
)]
fn provider() -> CryptoProvider {
    crypto_backend::default_provider()
}

fn config_error(key: &'static str, path: &str, reason: impl Into<String>) -> TlsConfigError {
    TlsConfigError { key, path: path.to_owned(), reason: reason.into() }
}

const CERTIFICATES: &str = "tls.certificates";
const KEYS: &str = "tls.keys";
const CLIENT_CA_FILE: &str = "tls.client_ca_file";
const CRL_FILES: &str = "tls.crl_files";

/// The result of validating the files.
#[derive(Debug)]
pub(super) struct LoadedCertificates {
    pub(super) server: Arc<ServerConfig>,
    /// The expiry of each certificate file.
    pub(super) expiries: Vec<Expiry>,
    pub(super) clients: ClientVerification,
}

/// The verifier of client certificates, and the facts about its revocation lists.
#[derive(Debug)]
pub(super) struct ClientVerification {
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    pub(super) revoked: RevocationIndex,
    /// The time at which each file with revocation lists is due for an update.
    pub(super) list_expiries: Vec<Expiry>,
}

/// The contents of the files at one point in time.
pub(super) struct PemFiles {
    /// Certificates and keys.
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    client_ca: Option<Vec<u8>>,
    crls: Vec<Vec<u8>>,
}

impl PemFiles {
    /// Reads all configured files.
    pub(super) fn read(config: &TlsConfig) -> Result<Self, TlsConfigError> {
        let mut pairs = Vec::new();
        for (certificate, key) in config.pairs() {
            pairs.push((read(CERTIFICATES, certificate)?, read(KEYS, key)?));
        }
        let client_ca = match config.client_ca_file.as_str() {
            "" => None,
            path => Some(read(CLIENT_CA_FILE, path)?),
        };
        let crls = config.crl_files.iter().map(|path| read(CRL_FILES, path));
        Ok(Self { pairs, client_ca, crls: crls.collect::<Result<_, _>>()? })
    }

    /// Returns a hash of the contents, to detect changes.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.pairs, &self.client_ca, &self.crls).hash(&mut hasher);
        hasher.finish()
    }

    /// Validates the files.
    pub(super) fn check(&self, config: &TlsConfig) -> Result<LoadedCertificates, TlsConfigError> {
        let provider = Arc::new(provider());
        let mut expiries = Vec::new();
        let mut certified_keys = Vec::new();
        for ((certificate, key), (certificate_path, key_path)) in
            self.pairs.iter().zip(config.pairs())
        {
            let chain = certificates(CERTIFICATES, certificate_path, certificate)?;
            expiries.push(expiry(CERTIFICATES, certificate_path, &chain)?);
            let certified_key = certified(chain, key, certificate_path, key_path, &provider)?;
            certified_keys.push(Arc::new(certified_key));
        }

        let versions: &[_] = match config.min_version {
            TlsVersion::Tls12 => &[&TLS13, &TLS12],
            TlsVersion::Tls13 => &[&TLS13],
        };
        // These errors indicate a broken build, not a bad file.
        let broken = |error: Error| config_error(CERTIFICATES, "", error.to_string());
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(broken)?;
        let clients = self.client_verification(config, provider, &mut expiries)?;
        let server = server.with_client_cert_verifier(clients.verifier.clone());
        let mut server = server.with_cert_resolver(Arc::new(SniResolver(certified_keys)));

        // Session resumption uses tickets, so the server stores no session state. A resumed session
        // is not verified again, so each version of the files has its own ticket keys.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.ticketer = crypto_backend::Ticketer::new().map_err(broken)?;
        server.send_tls13_tickets = 1;
        Ok(LoadedCertificates { server: Arc::new(server), expiries, clients })
    }

    /// Validates the CA file and the revocation lists, and adds the expiry of the CA file.
    fn client_verification(
        &self,
        config: &TlsConfig,
        provider: Arc<CryptoProvider>,
        expiries: &mut Vec<Expiry>,
    ) -> Result<ClientVerification, TlsConfigError> {
        let mode = config.client_certificates;
        let client_ca =
            if mode == ClientCertificates::None { None } else { self.client_ca.as_ref() };
        let Some(text) = client_ca else {
            let verifier = WebPkiClientVerifier::no_client_auth();
            let revoked = RevocationIndex::default();
            return Ok(ClientVerification { verifier, revoked, list_expiries: Vec::new() });
        };

        let path = config.client_ca_file.as_str();
        let mut authorities = certificates(CLIENT_CA_FILE, path, text)?;
        expiries.push(expiry(CLIENT_CA_FILE, path, &authorities)?);

        let mut list_expiries = Vec::new();
        let mut lists = RevocationLists::default();
        for (file, name) in self.crls.iter().zip(&config.crl_files) {
            let added = lists.add(file, &authorities, &provider);
            let expires_at = added.map_err(|reason| config_error(CRL_FILES, name, reason))?;
            list_expiries.push(Expiry { name: name.clone(), expires_at });
        }
        lists.remove_revoked(&mut authorities);
        let (lists, revoked) = lists.finish();

        let roots = roots(CLIENT_CA_FILE, path, authorities)?;
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
        if mode == ClientCertificates::Optional {
            builder = builder.allow_unauthenticated();
        }
        // The CA file is valid, so only a list can cause an error.
        let verifier = builder.with_crls(lists).build().map_err(|error| {
            config_error(CRL_FILES, &config.crl_files.join(", "), error.to_string())
        })?;
        let verifier = Arc::new(super::verifier::ClientVerifier(verifier));
        Ok(ClientVerification { verifier, revoked, list_expiries })
    }
}

fn read(key: &'static str, path: &str) -> Result<Vec<u8>, TlsConfigError> {
    let size = fs::metadata(path).map_err(|error| unreadable(key, path, &error))?.len();
    if size > FILE_BYTES_MAX {
        let reason = format!("the file is too large: the limit is {FILE_BYTES_MAX} bytes");
        return Err(config_error(key, path, reason));
    }
    fs::read(path).map_err(|error| unreadable(key, path, &error))
}

fn unreadable(key: &'static str, path: &str, error: &std::io::Error) -> TlsConfigError {
    let from = match std::env::current_dir() {
        Ok(directory) if Path::new(path).is_relative() => {
            format!(" (relative to {})", directory.display())
        }
        _ => String::new(),
    };
    config_error(key, path, format!("failed to read: {error}{from}"))
}

fn certificates(
    key: &'static str,
    path: &str,
    text: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    parse_certificates(text).map_err(|reason| config_error(key, path, reason))
}

fn roots(
    key: &'static str,
    path: &str,
    authorities: Vec<CertificateDer<'_>>,
) -> Result<RootCertStore, TlsConfigError> {
    let mut roots = RootCertStore::empty();
    for client_ca in authorities {
        roots.add(client_ca).map_err(|error| config_error(key, path, error.to_string()))?;
    }
    Ok(roots)
}

/// Builds the configuration of an outgoing connection. An empty `ca_file` selects the system's CA
/// certificates, and an empty `cert_file` no client certificate.
///
/// # Errors
///
/// Returns a message about the first unreadable or invalid file.
pub(crate) fn client_config(
    ca_file: &str,
    cert_file: &str,
    key_file: &str,
) -> Result<ClientConfig, String> {
    let client = CaCertificates::load(ca_file).and_then(|roots| roots.rustls(provider()));
    let client = client.map_err(|reason| format!("ca_file: {reason}"))?;
    if cert_file.is_empty() {
        return Ok(client.with_no_client_auth());
    }
    with_certificate(client, cert_file, key_file).map_err(|error| error.to_string())
}

fn with_certificate(
    client: ConfigBuilder<ClientConfig, WantsClientCert>,
    cert_file: &str,
    key_file: &str,
) -> Result<ClientConfig, TlsConfigError> {
    let chain = certificates("cert_file", cert_file, &read("cert_file", cert_file)?)?;
    let invalid = |reason: String| config_error("key_file", key_file, reason);
    let key = PrivateKeyDer::from_pem_slice(&read("key_file", key_file)?);
    let key = key.map_err(|error| invalid(error.to_string()))?;
    client.with_client_auth_cert(chain, key).map_err(|error| invalid(error.to_string()))
}

fn expiry(
    key: &'static str,
    path: &str,
    chain: &[CertificateDer<'_>],
) -> Result<Expiry, TlsConfigError> {
    let ends = chain.iter().map(|certificate| expires_at(certificate));
    let first = ends.collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().min());
    match first {
        Some(expires_at) => Ok(Expiry { name: path.to_owned(), expires_at }),
        None => Err(config_error(key, path, "the file contains an invalid certificate")),
    }
}

/// Pairs a chain with its private key. The paths are used only in errors.
fn certified(
    chain: Vec<CertificateDer<'static>>,
    key: &[u8],
    certificate_path: &str,
    key_path: &str,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsConfigError> {
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
        let reason =
            "no private key found; expected an unencrypted PEM file with \"BEGIN PRIVATE KEY\"";
        config_error(KEYS, key_path, reason)
    })?;

    CertifiedKey::from_der(chain, key, provider).map_err(|error| {
        let reason = if matches!(error, Error::InconsistentKeys(_)) {
            format!("the key does not match the certificate in {certificate_path}")
        } else {
            format!("invalid key: {error}")
        };
        config_error(KEYS, key_path, reason)
    })
}
