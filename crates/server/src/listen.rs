//! Listening sockets: bound early, listened on once everything behind them stands.

use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

use socket2::{Domain, SockAddr, Socket, Type};

use crate::config::{Endpoint, Transport};

/// Connections that may wait to be taken.
const BACKLOG: i32 = 1024;

/// Everyone on this machine may connect, as to a loopback address; the folder can narrow it.
const UNIX_MODE: u32 = 0o666;

/// A bound socket.
#[derive(Debug)]
pub struct BoundSocket {
    socket: Socket,
    section: String,
    transport: Transport,
    endpoint: Endpoint,
}

/// A place to listen on cannot be had: one line with what to do.
#[derive(Debug, thiserror::Error)]
#[error("{section}: cannot listen on {endpoint}: {reason}")]
pub struct BindError {
    section: String,
    endpoint: Endpoint,
    reason: String,
    /// What the system said.
    #[source]
    error: io::Error,
}

impl BindError {
    fn new(section: &str, transport: Transport, endpoint: Endpoint, error: io::Error) -> Self {
        let key = format!("{section}.{}", transport.key());
        let kind = error.kind();
        let reason = match &endpoint {
            Endpoint::Unix(_) if kind == io::ErrorKind::AddrInUse => {
                format!("another program listens there; stop that one, or correct {key}")
            }
            Endpoint::Ip(address) if kind == io::ErrorKind::AddrInUse => format!(
                "port {} is in use by another program; stop that one, or set {key} to another port",
                address.port()
            ),
            Endpoint::Ip(address) if kind == io::ErrorKind::PermissionDenied => format!(
                "this user may not use port {}; set {key} to a port above 1023",
                address.port()
            ),
            Endpoint::Ip(_) if kind == io::ErrorKind::AddrNotAvailable => {
                format!("this machine has no such address; correct {key}")
            }
            Endpoint::Ip(_) | Endpoint::Unix(_) => format!("{error}; see {key}"),
        };
        Self { section: section.to_owned(), endpoint, reason, error }
    }

    /// Whether the machine does not have this address at all.
    pub fn is_address_unavailable(&self) -> bool {
        // A machine without IPv6 says either.
        self.error.kind() == io::ErrorKind::AddrNotAvailable
            || self.error.kind() == io::ErrorKind::Unsupported
            || self.error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
    }
}

/// Binds a place to listen on for `what`, a section of the configuration, where clients come this way.
///
/// # Errors
///
/// [`Unavailable`].
pub fn bind(
    section: &str,
    transport: Transport,
    endpoint: &Endpoint,
) -> Result<BoundSocket, BindError> {
    let bound = match endpoint {
        Endpoint::Ip(address) => bind_ip(transport, *address),
        Endpoint::Unix(_) if transport.is_quic() => Err(io::ErrorKind::InvalidInput.into()),
        Endpoint::Unix(path) => bind_unix(path),
    };
    match bound {
        Ok(socket) => Ok(BoundSocket {
            socket,
            section: section.to_owned(),
            transport,
            endpoint: endpoint.clone(),
        }),
        Err(error) => Err(BindError::new(section, transport, endpoint.clone(), error)),
    }
}

fn bind_ip(transport: Transport, address: SocketAddr) -> io::Result<Socket> {
    let kind = if transport.is_quic() { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    // Two could have the same port of UDP.
    socket.set_reuse_address(!transport.is_quic())?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn bind_unix(path: &Path) -> io::Result<Socket> {
    let address = SockAddr::unix(path)?;
    let socket = || Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None);
    // What a server that was killed has left. A busy one takes the connection or has it wait.
    let is_socket = fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket());
    let refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && socket()?.connect(&address).is_err_and(|error| refused(&error)) {
        fs::remove_file(path)?;
    }
    let socket = socket()?;
    socket.bind(&address)?;
    fs::set_permissions(path, Permissions::from_mode(UNIX_MODE))?;
    Ok(socket)
}

impl BoundSocket {
    /// Whether only this machine reaches it.
    pub fn is_local(&self) -> bool {
        self.endpoint.is_local()
    }

    /// What is spoken below the protocol.
    pub fn transport(&self) -> Transport {
        self.transport
    }

    /// Its port, if it has one.
    pub fn port(&self) -> Option<u16> {
        Some(self.socket.local_addr().ok()?.as_socket()?.port())
    }

    /// Starts to listen, and says so in the log.
    ///
    /// # Errors
    ///
    /// [`Unavailable`].
    pub fn listen(self) -> Result<Socket, BindError> {
        let Self { socket, section, transport, endpoint } = self;
        let address = socket.local_addr().ok().and_then(|address| address.as_socket());
        let endpoint = address.map_or(endpoint, Endpoint::Ip);
        let listens = if transport.is_quic() { Ok(()) } else { socket.listen(BACKLOG) };
        match listens {
            Ok(()) => {
                tracing::info!("listening {section} {endpoint}{transport}");
                Ok(socket)
            }
            Err(error) => Err(BindError::new(&section, transport, endpoint, error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind_error(endpoint: &Endpoint) -> String {
        match bind("mqtt", Transport::Plain, endpoint) {
            Ok(bound) => bound.listen().unwrap_err().to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_busy_port_is_named_with_the_key_that_changes_it() {
        let any = Endpoint::Ip("127.0.0.1:0".parse().unwrap());
        let first = bind("mqtt", Transport::Plain, &any).unwrap().listen().unwrap();
        let address = first.local_addr().unwrap().as_socket().unwrap();
        let port = address.port();
        let expected = format!(
            "mqtt: cannot listen on {address}: port {port} is in use by another program; stop that \
             one, or set mqtt.listen to another port"
        );
        assert_eq!(bind_error(&Endpoint::Ip(address)), expected);
    }

    #[test]
    fn a_socket_in_the_file_system_is_taken_over_only_from_the_dead() {
        let path = std::env::temp_dir().join(format!("robust-listen-{}.sock", std::process::id()));
        let endpoint = Endpoint::Unix(path.clone());
        let first = bind("mqtt", Transport::Plain, &endpoint).unwrap().listen().unwrap();
        let expected = format!(
            "mqtt: cannot listen on {endpoint}: another program listens there; stop that one, or \
             correct mqtt.listen"
        );
        assert_eq!(bind_error(&endpoint), expected);
        drop(first);
        drop(bind("mqtt", Transport::Plain, &endpoint).unwrap().listen().unwrap());
        fs::remove_file(&path).unwrap();
        fs::write(&path, "a file").unwrap();
        assert_eq!(bind_error(&endpoint), expected, "what is no socket stays");
        fs::remove_file(&path).unwrap();
    }
}
