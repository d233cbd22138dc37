//! Mutual TLS between nodes, without certificate files.
//!
//! Every node derives the key of the cluster's certificate authority from the shared secret, and
//! signs a certificate for a new key of its own. A peer that completes the handshake has therefore
//! proved that it knows the secret.

use std::error::Error;
use std::num::NonZeroU32;
use std::sync::Arc;

use aws_lc_rs::pbkdf2;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

/// The shortest secret. Anyone who can connect sees a certificate, and can test guesses offline.
pub const SECRET_CHARS_MIN: usize = 32;
/// The name in the certificate of every node.
pub(crate) const SERVER_NAME: &str = "node.robustmq.invalid";
const AUTHORITY_NAME: &str = "RobustMQ cluster authority";
const ITERATIONS: NonZeroU32 = NonZeroU32::new(10_000).expect("the number is not zero");
/// The PKCS #8 encoding of an Ed25519 private key, without its 32 bytes (RFC 8410 §7).
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The TLS settings of both ends of a connection.
pub(crate) struct TlsConfigs {
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
}

/// Derives the certificate authority of a secret.
fn authority(secret: &str) -> Result<(CertificateParams, KeyPair)> {
    let mut seed = [0; 32];
    let salt = AUTHORITY_NAME.as_bytes();
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt, secret.as_bytes(), &mut seed);
    let key = PrivatePkcs8KeyDer::from([ED25519_PREFIX, &seed].concat());
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, AUTHORITY_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    Ok((params, KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519)?))
}

/// Returns settings that present a certificate of the first secret and accept those of all.
pub(crate) fn configs(secrets: &[String]) -> Result<TlsConfigs> {
    if secrets.iter().any(|secret| secret.chars().count() < SECRET_CHARS_MIN) {
        return Err(format!("a secret has fewer than {SECRET_CHARS_MIN} characters").into());
    }

    // Each secret yields a certificate authority. Trust all of them, and sign with the first.
    let mut roots = RootCertStore::empty();
    let mut issuer = None;
    for secret in secrets {
        let (params, key) = authority(secret)?;
        roots.add(params.self_signed(&key)?.der().clone())?;
        issuer.get_or_insert(Issuer::new(params, key));
    }

    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    // The default validity spans millennia, so a wrong clock cannot split the cluster.
    let params = CertificateParams::new([SERVER_NAME.to_owned()])?;
    let chain = vec![params.signed_by(&key, &issuer.ok_or("no secret is set")?)?.der().clone()];
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let roots = Arc::new(roots);
    let versions = [&rustls::version::TLS13];
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions)?
        .with_client_cert_verifier(verifier.build()?)
        .with_single_cert(chain.clone(), key.clone_key())?;
    server.send_tls13_tickets = 0;

    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions)?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    Ok(TlsConfigs { client: Arc::new(client), server: Arc::new(server) })
}
