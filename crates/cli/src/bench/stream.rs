//! A connection: plain, or with TLS. That begins with the first byte, in NATS after the line with which
//! the server greets.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use rustls_platform_verifier::BuilderVerifierExt as _;

use super::options::Target;
use super::{BenchError, Options, Protocol};

/// How connections are encrypted; `None` if they are not.
pub(crate) type Encryption = Option<Arc<ClientConfig>>;

/// Reads the certificates that the options name.
pub(super) fn encryption(options: &Options) -> Result<Encryption, BenchError> {
    let Some(ca_file) = &options.tls_ca else { return Ok(None) };
    let config = tls_config_builder(Some(ca_file))?;
    let config = match (&options.tls_certificate, &options.tls_key) {
        (Some(certificate), Some(key)) => {
            let private = PrivateKeyDer::from_pem_slice(&read(key)?);
            let private = private.map_err(|error| invalid_file(key, &error))?;
            config
                .with_client_auth_cert(certificates(certificate)?, private)
                .map_err(|error| invalid_file(certificate, &error))?
        }
        _ => config.with_no_client_auth(),
    };
    Ok(Some(Arc::new(config)))
}

/// TLS with servers that an authority of this file (PEM) has signed, or one that this machine trusts.
pub(crate) fn tls_config_builder(
    ca_file: Option<&Path>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, BenchError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider speaks the usual versions");
    let Some(ca_file) = ca_file else {
        let trusted = config.with_platform_verifier();
        return trusted
            .map_err(|error| BenchError::Options(format!("no trusted authority: {error}")));
    };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca_file)? {
        roots.add(certificate).map_err(|error| invalid_file(ca_file, &error))?;
    }
    Ok(config.with_root_certificates(roots))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, BenchError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    found.map_err(|error| invalid_file(path, &error))
}

fn read(path: &Path) -> Result<Vec<u8>, BenchError> {
    fs::read(path).map_err(BenchError::io(format!("cannot read {}", path.display())))
}

fn invalid_file(path: &Path, error: &dyn std::fmt::Display) -> BenchError {
    BenchError::Options(format!("{}: {error}", path.display()))
}

/// A socket, and what stands between it and the protocol.
#[derive(Debug)]
pub(crate) enum Stream<S: Read + Write> {
    Plain(S),
    Encrypted(Box<Encrypted<S>>),
}

/// A socket that speaks TLS, perhaps after a greeting.
#[derive(Debug)]
pub(crate) struct Encrypted<S: Read + Write> {
    stream: StreamOwned<ClientConnection, S>,
    awaits_info: bool,
}

impl<S: Read + Write> Encrypted<S> {
    /// Reads the greeting to its end.
    fn skip_info(&mut self) -> io::Result<&mut StreamOwned<ClientConnection, S>> {
        let mut byte = [0];
        while self.awaits_info {
            if self.stream.sock.read(&mut byte)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.awaits_info = byte != *b"\n";
        }
        Ok(&mut self.stream)
    }
}

impl<S: Read + Write> Stream<S> {
    /// A stream on a socket that is being connected.
    pub(crate) fn new(
        socket: S,
        end: &Target,
        encryption: &Encryption,
    ) -> Result<Self, BenchError> {
        let Some(config) = encryption else { return Ok(Self::Plain(socket)) };
        let no_tls = |error: &dyn std::fmt::Display| {
            BenchError::Options(format!("no TLS with {}: {error}", end.host))
        };
        let name = ServerName::try_from(end.host.to_string()).map_err(|error| no_tls(&error))?;
        let client = ClientConnection::new(Arc::clone(config), name);
        let stream = StreamOwned::new(client.map_err(|error| no_tls(&error))?, socket);
        let awaits_info = end.protocol == Protocol::Nats;
        Ok(Self::Encrypted(Box::new(Encrypted { stream, awaits_info })))
    }

    pub(crate) fn socket(&self) -> &S {
        match self {
            Self::Plain(socket) => socket,
            Self::Encrypted(encrypted) => &encrypted.stream.sock,
        }
    }

    /// Whether reading and writing wait for each other, and a short read does not tell that the
    /// socket is empty.
    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self, Self::Encrypted(_))
    }
}

impl<S: Read + Write> Read for Stream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(buffer),
            Self::Encrypted(encrypted) => encrypted.skip_info()?.read(buffer),
        }
    }
}

impl<S: Read + Write> Write for Stream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            // What is encrypted and not sent is bounded: nothing more is taken then.
            Self::Encrypted(encrypted) => match encrypted.skip_info()?.write(bytes)? {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                length => Ok(length),
            },
        }
    }

    /// Sends what is encrypted and did not go yet.
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(_) => Ok(()),
            Self::Encrypted(encrypted) => encrypted.skip_info()?.flush(),
        }
    }
}
