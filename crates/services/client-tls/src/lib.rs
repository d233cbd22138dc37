//! The CA certificates of outgoing TLS connections, in the forms that the client libraries take.
//!
//! Every client has the same rule: it trusts only the certificates of its CA file, or those of the
//! system if it has no such file.

mod verifier;

use std::path::Path;
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt as _;

use self::verifier::CaFileVerifier;

/// The certificates that verify a remote server. The default value stands for those of the system.
#[derive(Clone, Debug, Default)]
pub struct CaCertificates(Option<Arc<[CertificateDer<'static>]>>);

impl CaCertificates {
    /// Reads a PEM file. An empty path selects the system's certificates.
    ///
    /// # Errors
    ///
    /// Returns a message with the path if the file is unreadable, has no certificate, or has an
    /// invalid one.
    pub fn load(ca_file: impl AsRef<Path>) -> Result<Self, String> {
        let path = ca_file.as_ref();
        if path.as_os_str().is_empty() {
            return Ok(Self::default());
        }
        let pem = std::fs::read(path).map_err(|error| format!("failed to read: {error}"));
        pem.and_then(|pem| Self::parse(&pem))
            .map_err(|reason| format!("{}: {reason}", path.display()))
    }

    fn parse(pem: &[u8]) -> Result<Self, String> {
        let certificates = parse_certificates(pem)?;
        root_store(&certificates)?;
        Ok(Self(Some(certificates.into())))
    }

    /// Returns the certificates of the CA file, or `None` for those of the system.
    pub fn certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.0.as_deref()
    }

    /// Starts the configuration of a rustls client.
    ///
    /// # Errors
    ///
    /// Fails if the system's certificates are selected and there are none.
    pub fn rustls(
        &self,
        provider: CryptoProvider,
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
        let provider = Arc::new(provider);
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        match self.certificates() {
            Some(certificates) => {
                let verifier =
                    CaFileVerifier::new(certificates, root_store(certificates)?, provider)?;
                Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
            }
            None => builder.with_platform_verifier().map_err(|error| {
                format!(
                    "failed to load the system's CA certificates: {error}; install them or name a \
                     CA file"
                )
            }),
        }
    }

    /// Starts the TLS configuration of an HTTP client.
    #[cfg(feature = "http")]
    pub fn http(&self) -> ureq::tls::TlsConfigBuilder {
        use ureq::tls::{Certificate, RootCerts, TlsConfig};

        let roots = self.certificates().map_or(RootCerts::PlatformVerifier, |all| {
            all.iter().map(|der| Certificate::from_der(der).to_owned()).collect::<Vec<_>>().into()
        });
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        TlsConfig::builder().root_certs(roots).unversioned_rustls_crypto_provider(provider)
    }
}

/// Returns the certificates of a PEM text.
///
/// # Errors
///
/// Returns the reason if the text is malformed or has no certificate.
pub fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err("no \"BEGIN CERTIFICATE\" section found; expected a PEM file".to_owned()),
        Err(error) => Err(format!("invalid PEM file: {error}")),
    }
}

fn root_store(certificates: &[CertificateDer<'_>]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| error.to_string())?;
    }
    Ok(roots)
}
