//! A self-signed certificate for clients that start TLS although no certificate is configured. It is
//! generated on first use and is not stored.

use std::sync::{Arc, LazyLock};

use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::CertifiedKey;

use super::sni::SniResolver;

/// Returns the configuration. If no certificate could be generated, its handshakes fail.
pub(super) fn server() -> Arc<ServerConfig> {
    static CONFIG: LazyLock<Arc<ServerConfig>> = LazyLock::new(|| {
        let provider = Arc::new(default_provider());
        let key = generate(&provider);
        match &key {
            Ok(_) => tracing::info!(
                "a client started TLS, so a self-signed certificate was generated; set \
                 tls.certificates to use your own"
            ),
            Err(error) => tracing::error!("failed to generate a self-signed certificate: {error}"),
        }

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SniResolver(key.into_iter().map(Arc::new).collect())));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Arc::new(config)
    });
    CONFIG.clone()
}

fn generate(provider: &CryptoProvider) -> Result<CertifiedKey, Box<dyn std::error::Error>> {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    Ok(CertifiedKey::from_der(vec![generated.cert.der().clone()], key.into(), provider)?)
}

/// The provider of a server without certificate files.
pub(super) struct SelfSigned;

impl driver::TlsProvider for SelfSigned {
    fn server_config(&self, _: u16) -> Arc<ServerConfig> {
        server()
    }
}
