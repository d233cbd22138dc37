//! `[tls]`: the certificates and keys of TLS listeners.

use crate::load::LoadedConfig;
use crate::schema::section;
use crate::value::keyword_value;
use crate::{Config, ConfigError, Endpoint, Endpoints, ProtocolListener, ProtocolSection};

section! {
    /// `[tls]`.
    pub struct TlsConfig in "tls" at Config.tls {
        /// PEM files with the certificate chains of the TLS listeners. The server name (SNI) that a
        /// client requests selects the certificate, and the first is the default. Changed files are
        /// reloaded without a restart.
        pub certificates: Vec<String> = Vec::new(),
        /// PEM files with the private keys of the certificates, in the same order.
        pub keys: Vec<String> = Vec::new(),
        /// PEM file with the CA certificates that verify client certificates.
        pub client_ca_file: String = String::new(),
        /// Whether clients present a certificate (mutual TLS). With `none`, the server requests
        /// none. With `optional`, a client can authenticate with one. With `required`, the
        /// handshake fails without one.
        pub client_certificates: ClientCertificates = ClientCertificates::None,
        /// PEM or DER files with the certificate revocation lists for client certificates. If any
        /// is set, every CA in a client's chain needs a list. Changed files are reloaded without a
        /// restart, and the connections of revoked certificates are closed.
        pub crl_files: Vec<String> = Vec::new(),
        /// Minimum TLS version.
        pub min_version: TlsVersion = TlsVersion::Tls12,
    }
}

/// Whether clients need certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// No certificate is requested.
    None,
    /// A certificate is requested but not required.
    Optional,
    /// The handshake fails without a valid certificate.
    Required,
}

/// A TLS version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

keyword_value!(ClientCertificates, None = "none", Optional = "optional", Required = "required");
keyword_value!(TlsVersion, Tls12 = "1.2", Tls13 = "1.3");

impl LoadedConfig {
    /// Checks that certificates and keys match in number and exist for all TLS listeners.
    /// Also validates the `[[listener]]` tables, which can override them.
    pub(crate) fn check_tls(&self, sections: &[ProtocolSection]) -> Result<(), ConfigError> {
        let config = &self.config;
        config
            .tls
            .check("tls")
            .map_err(|(key, text)| self.invalid(&format!("tls.{key}"), &text))?;
        config.check_listener_tables(sections)?;

        let lacks_certificate = |Endpoints(endpoints): &Endpoints| {
            let mut ports = endpoints.iter().map(Endpoint::port);
            ports.any(|port| config.tls_of(port).certificates.is_empty())
        };
        let message = "requires tls.certificates and tls.keys; `robust-ctl cert dev` creates \
                 them for testing";
        for ProtocolListener { protocol, transport, endpoints } in config.listeners() {
            if transport.is_encrypted()
                && lacks_certificate(endpoints)
                && let Some(section) = sections.get(protocol)
            {
                let key = format!("{}.{}", section.name, transport.key());
                return Err(self.invalid(&key, message));
            }
        }
        if lacks_certificate(&config.http.tls_listen.clone().into()) {
            return Err(self.invalid("http.tls_listen", message));
        }
        Ok(())
    }
}

impl TlsConfig {
    /// Checks that the keys of a section fit together. The error has a key and its problem.
    pub(crate) fn check(&self, section: &str) -> Result<(), (&'static str, String)> {
        if self.keys.len() != self.certificates.len() {
            let message = format!(
                "expected one key per certificate, in the same order; found {} in \
                 {section}.certificates and {} in {section}.keys",
                self.certificates.len(),
                self.keys.len()
            );
            return Err(("keys", message));
        }

        if self.client_certificates != ClientCertificates::None && self.client_ca_file.is_empty() {
            let message = format!(
                "requires {section}.client_ca_file, which verifies the client certificates"
            );
            return Err(("client_certificates", message));
        }
        if !self.crl_files.is_empty() && self.client_certificates == ClientCertificates::None {
            let message = format!(
                "has no effect without client certificates; set {section}.client_certificates"
            );
            return Err(("crl_files", message));
        }
        Ok(())
    }

    /// Returns the path of each certificate with the path of its key.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.certificates.iter().map(String::as_str).zip(self.keys.iter().map(String::as_str))
    }
}
