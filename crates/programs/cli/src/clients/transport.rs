//! Plain and TLS client sockets. TLS starts with the first byte, except in NATS, where it starts
//! after the server's INFO line.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use client_tls::{CaCertificates, parse_certificates};
use rustls::client::WantsClientCert;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, StreamOwned};

use super::error::ClientError;
use super::target::{Protocol, Target};

/// The TLS configuration, or `None` for plain TCP.
pub(crate) type Encryption = Option<Arc<ClientConfig>>;

/// Starts a TLS configuration that trusts the CAs in this PEM file, or the system's trust store.
pub(crate) fn tls_config_builder(
    ca_file: Option<&Path>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, ClientError> {
    CaCertificates::load(ca_file.unwrap_or(Path::new("")))
        .and_then(|roots| roots.rustls(aws_lc_rs::default_provider()))
        .map_err(ClientError::Config)
}

/// Loads a TLS configuration that trusts `ca_file` and presents an optional client certificate,
/// given as the paths of the certificate and of its key.
pub(crate) fn load_tls_config(
    ca_file: &Path,
    identity: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, ClientError> {
    let builder = tls_config_builder(Some(ca_file))?;
    let Some((certificate, key)) = identity else {
        return Ok(Arc::new(builder.with_no_client_auth()));
    };
    let private = PrivateKeyDer::from_pem_slice(&read(key)?);
    let private = private.map_err(|error| invalid_file(key, &error))?;
    let config = builder.with_client_auth_cert(certificates(certificate)?, private);
    config.map(Arc::new).map_err(|error| invalid_file(certificate, &error))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    parse_certificates(&read(path)?).map_err(|error| invalid_file(path, &error))
}

fn read(path: &Path) -> Result<Vec<u8>, ClientError> {
    fs::read(path).map_err(ClientError::io(format!("failed to read {}", path.display())))
}

fn invalid_file(path: &Path, error: &dyn std::fmt::Display) -> ClientError {
    ClientError::Config(format!("{}: {error}", path.display()))
}

/// A socket with optional TLS.
#[derive(Debug)]
pub(crate) enum Stream<S: Read + Write> {
    Plain(S),
    Encrypted(Box<Encrypted<S>>),
}

/// A TLS connection that may be preceded by a plaintext INFO line.
#[derive(Debug)]
pub(crate) struct Encrypted<S: Read + Write> {
    stream: StreamOwned<ClientConnection, S>,
    awaits_info: bool,
}

impl<S: Read + Write> Encrypted<S> {
    /// Discards the rest of the INFO line, if any, and returns the TLS stream.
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
    /// Wraps a socket, which may still be connecting.
    pub(crate) fn new(
        socket: S,
        target: &Target,
        encryption: &Encryption,
    ) -> Result<Self, ClientError> {
        let Some(config) = encryption else { return Ok(Self::Plain(socket)) };
        let no_tls = |error: &dyn std::fmt::Display| {
            ClientError::Config(format!("failed to set up TLS with {}: {error}", target.host))
        };
        let name = ServerName::try_from(target.host.to_string()).map_err(|error| no_tls(&error))?;
        let client = ClientConnection::new(Arc::clone(config), name);
        let stream = StreamOwned::new(client.map_err(|error| no_tls(&error))?, socket);
        let awaits_info = target.protocol == Protocol::Nats;
        Ok(Self::Encrypted(Box::new(Encrypted { stream, awaits_info })))
    }

    pub(crate) fn socket(&self) -> &S {
        match self {
            Self::Plain(socket) => socket,
            Self::Encrypted(encrypted) => &encrypted.stream.sock,
        }
    }

    /// Returns `true` for TLS, where reads and writes depend on each other and a short read does
    /// not mean that the socket is drained.
    pub(crate) fn is_encrypted(&self) -> bool {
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
            // rustls accepts no more plaintext while its output buffer is full.
            Self::Encrypted(encrypted) => match encrypted.skip_info()?.write(bytes)? {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                length => Ok(length),
            },
        }
    }

    /// Sends buffered TLS records.
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(_) => Ok(()),
            Self::Encrypted(encrypted) => encrypted.skip_info()?.flush(),
        }
    }
}
