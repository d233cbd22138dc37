//! `[tls]`: certificates and keys of the listeners that speak TLS.

use super::keys::{Key, key};
use super::load::LoadedConfig;
use super::setting::ConfigValue;
use super::{Config, ConfigError, Endpoints, ProtocolSection};

/// `[tls]`.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// Files with chains of certificates.
    pub certificates: Vec<String>,
    /// Files with their keys, in the same order.
    pub keys: Vec<String>,
    /// The file with the authorities that sign clients, or empty.
    pub client_ca_file: String,
    /// Whether clients need certificates.
    pub client_certificates: ClientCertificates,
    /// The oldest version that is spoken.
    pub min_version: TlsVersion,
}

impl Default for TlsConfig {
    fn default() -> Self {
        Self {
            certificates: Vec::new(),
            keys: Vec::new(),
            client_ca_file: String::new(),
            client_certificates: ClientCertificates::None,
            min_version: TlsVersion::Tls12,
        }
    }
}

/// Whether clients need certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// They are not asked for one.
    None,
    /// They may have one.
    Optional,
    /// Without one there is no connection.
    Required,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    /// 1.2
    Tls12,
    /// 1.3
    Tls13,
}

impl ConfigValue for ClientCertificates {
    const EXPECTED: &'static str = "\"none\", \"optional\" or \"required\"";

    fn from_text(text: &str) -> Option<Self> {
        match text.trim() {
            "none" => Some(Self::None),
            "optional" => Some(Self::Optional),
            "required" => Some(Self::Required),
            _ => None,
        }
    }

    fn to_toml(&self) -> String {
        let text = match self {
            Self::None => "none",
            Self::Optional => "optional",
            Self::Required => "required",
        };
        format!("\"{text}\"")
    }
}

impl ConfigValue for TlsVersion {
    const EXPECTED: &'static str = "\"1.2\" or \"1.3\"";

    fn from_text(text: &str) -> Option<Self> {
        match text.trim() {
            "1.2" => Some(Self::Tls12),
            "1.3" => Some(Self::Tls13),
            _ => None,
        }
    }

    fn to_toml(&self) -> String {
        match self {
            Self::Tls12 => "\"1.2\"".to_owned(),
            Self::Tls13 => "\"1.3\"".to_owned(),
        }
    }
}

/// The keys of `[tls]`.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        Vec<String>,
        "tls",
        "certificates",
        tls.certificates,
        "Files (PEM) with a certificate and what links it to its authority, for all that is \
         spoken over TLS. \
         The name that a client asks for chooses; the first one is for all others. Changed files \
         are taken without a restart."
    ),
    key!(
        Config,
        Vec<String>,
        "tls",
        "keys",
        tls.keys,
        "Files (PEM) with the keys of the certificates, in the same order."
    ),
    key!(
        Config,
        String,
        "tls",
        "client_authority",
        tls.client_ca_file,
        "The file (PEM) with the authorities whose signature on a client's certificate counts."
    ),
    key!(
        Config,
        ClientCertificates,
        "tls",
        "client_certificates",
        tls.client_certificates,
        "Whether clients show a certificate: `none` are asked, `optional` = who has one may log in \
         with it, `required` = without one there is no connection."
    ),
    key!(
        Config,
        TlsVersion,
        "tls",
        "min_version",
        tls.min_version,
        "The oldest version of TLS that is spoken."
    ),
];

impl LoadedConfig {
    /// Checks that what speaks TLS has what it needs.
    pub(super) fn check_tls(&self, sections: &[ProtocolSection]) -> Result<(), ConfigError> {
        let (config, tls) = (&self.config, &self.config.tls);
        if tls.keys.len() != tls.certificates.len() {
            let message = format!(
                "each certificate has one key, in the same order; there are {} of tls.certificates \
                 and {} of tls.keys",
                tls.certificates.len(),
                tls.keys.len()
            );
            return Err(self.invalid("tls.keys", &message));
        }
        if tls.certificates.is_empty() {
            let listeners = config.listeners().filter(|(_, transport, _)| transport.is_encrypted());
            let listeners = listeners.filter(|(.., Endpoints(endpoints))| !endpoints.is_empty());
            let listeners = listeners.filter_map(|(protocol, transport, _)| {
                Some(format!("{}.{}", sections.get(protocol)?.name, transport.key()))
            });
            let http = (!config.http_tls.0.is_empty()).then(|| "http.tls_listen".to_owned());
            if let Some(key) = listeners.chain(http).next() {
                let message = "it needs tls.certificates and tls.keys; `robust-ctl cert dev` makes \
                            some to try it with";
                return Err(self.invalid(&key, message));
            }
        }
        if tls.client_certificates != ClientCertificates::None && tls.client_ca_file.is_empty() {
            let message = "it needs tls.client_authority, whose signature makes them count";
            return Err(self.invalid("tls.client_certificates", message));
        }
        Ok(())
    }
}

impl TlsConfig {
    /// The certificates with their keys.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.certificates.iter().map(String::as_str).zip(self.keys.iter().map(String::as_str))
    }
}
