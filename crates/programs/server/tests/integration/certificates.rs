//! A certificate authority for tests, and temporary certificate files.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use config::TlsConfig;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

/// A certificate and its key, as PEM.
type Pair = (String, String);

/// Signs server and client certificates.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = parameters(&[], "an authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    pub(crate) fn server(&self, names: &[&str]) -> Pair {
        self.sign(parameters(names, names[0]))
    }

    pub(crate) fn client(&self, name: &str) -> Pair {
        let mut params = parameters(&[&format!("{name}.example")], name);
        params.serial_number = Some(name.as_bytes().to_vec().into());
        self.sign(params)
    }

    /// Returns a revocation list, as PEM, with the client certificates of these names.
    pub(crate) fn revocation_list(&self, names: &[&str]) -> String {
        let revoked = |name: &&str| RevokedCertParams {
            serial_number: name.as_bytes().to_vec().into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2099, 1, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: names.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).unwrap().pem().unwrap()
    }

    fn sign(&self, params: CertificateParams) -> Pair {
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.0).unwrap().pem(), key.serialize_pem())
    }

    /// Returns a client configuration that trusts this authority and uses one TLS version.
    pub(crate) fn trusted(&self, version: &'static SupportedProtocolVersion) -> ClientConfig {
        self.trusting(version).with_no_client_auth()
    }

    /// Like `trusted`, with a client certificate.
    pub(crate) fn trusted_with(
        &self,
        version: &'static SupportedProtocolVersion,
        (certificate, key): &Pair,
    ) -> ClientConfig {
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        self.trusting(version).with_client_auth_cert(chain, key).unwrap()
    }

    fn trusting(
        &self,
        version: &'static SupportedProtocolVersion,
    ) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
    }
}

fn parameters(names: &[&str], common: &str) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common);
    params.not_after = date_time_ymd(2099, 1, 1);
    params
}

/// A temporary directory that is deleted on drop.
pub(crate) struct TempDir {
    path: PathBuf,
    files: AtomicU32,
}

impl TempDir {
    pub(crate) fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("robust-tls-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self { path, files: AtomicU32::new(0) }
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.path.join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> String {
        std::fs::write(self.path(name), text).unwrap();
        self.path(name)
    }

    /// Writes a new certificate and its key: `1.pem` and `1.key`, then `2.pem`, ..
    pub(crate) fn tls_config(&self, authority: &Authority, names: &[&str]) -> TlsConfig {
        let number = 1 + self.files.fetch_add(1, Ordering::Relaxed);
        let (certificate, key) = authority.server(names);
        TlsConfig {
            certificates: vec![self.write(&format!("{number}.pem"), &certificate)],
            keys: vec![self.write(&format!("{number}.key"), &key)],
            ..TlsConfig::default()
        }
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}
