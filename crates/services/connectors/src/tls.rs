//! Certificates for outgoing TLS connections.

use std::fmt;
use std::sync::Arc;

use client_tls::{CaCertificates, parse_certificates};
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use ureq::tls::{Certificate, ClientCert, PrivateKey, TlsConfig};

/// The trusted authorities and the client certificate, in the forms that the libraries take.
pub struct TlsSettings {
    pub(crate) rustls: Arc<ClientConfig>,
    pub(crate) http: TlsConfig,
}

model::opaque_debug!(TlsSettings);

impl TlsSettings {
    /// Creates the settings. `identity` has the PEM texts of a certificate chain and its private key.
    ///
    /// # Errors
    ///
    /// Returns the configuration key of the invalid text, and the reason.
    pub fn new(
        authorities: &CaCertificates,
        identity: Option<(&[u8], &[u8])>,
    ) -> Result<Self, (&'static str, String)> {
        let builder = authorities.rustls(default_provider()).map_err(invalid("ca_file"))?;
        let (config, http_identity) = match identity {
            Some((chain, key)) => {
                let chain = parse_certificates(chain).map_err(invalid("cert_file"))?;
                let http_key = PrivateKey::from_pem(key).map_err(invalid("key_file"))?;
                let http_identity = ClientCert::new_with_certs(&for_http(&chain), http_key);

                let key = PrivateKeyDer::from_pem_slice(key).map_err(invalid("key_file"))?;
                let config =
                    builder.with_client_auth_cert(chain, key).map_err(invalid("key_file"))?;
                (config, Some(http_identity))
            }
            None => (builder.with_no_client_auth(), None),
        };

        let http = authorities.http().client_cert(http_identity).build();
        Ok(Self { rustls: Arc::new(config), http })
    }
}

fn invalid<E: fmt::Display>(key: &'static str) -> impl Fn(E) -> (&'static str, String) {
    move |error| (key, error.to_string())
}

fn for_http(certificates: &[CertificateDer<'static>]) -> Vec<Certificate<'static>> {
    certificates.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}
