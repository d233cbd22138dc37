//! Listens on the port at which tools expect RabbitMQ's management API (ADR 83).

use std::collections::BTreeSet;
use std::error::Error as _;
use std::io;
use std::net::{SocketAddr, TcpListener};

use config::{Endpoint, LoadedConfig, Transport, ValueSource};
use node::net::bind::{BoundSocket, bind};

/// Listens on `http.management_port` of the hosts in `http.listen`.
///
/// # Errors
///
/// Fails if an explicitly configured port is unavailable. For the default port, it only warns.
pub(super) fn listen(loaded: &LoadedConfig) -> io::Result<Vec<TcpListener>> {
    let port = u16::try_from(loaded.config.http.management_port).unwrap_or(0);
    if port == 0 {
        return Ok(Vec::new());
    }

    let is_default = loaded.source("http.management_port") == ValueSource::Default;
    let http_addresses = &loaded.config.http.listen.0;
    // Do not open the default port on a host whose HTTP port the system chooses (port 0).
    let hosts = http_addresses.iter().filter(|http| http.port() != 0 || !is_default);
    let addresses: BTreeSet<_> = hosts.map(|http| SocketAddr::new(http.ip(), port)).collect();

    let mut listeners = Vec::new();
    for address in addresses.into_iter().filter(|address| !http_addresses.contains(address)) {
        let bound = bind("management", Transport::Plain, &Endpoint::Ip(address));
        match bound.and_then(BoundSocket::listen) {
            Ok(socket) => listeners.push(socket.into()),
            // The HTTP listener has already reported this host.
            Err(error) if error.is_address_unavailable() => {}
            Err(error) => {
                let reason = error.source().map(ToString::to_string).unwrap_or_default();
                if !is_default {
                    return Err(io::Error::other(format!("{address}: {reason}")));
                }
                tracing::warn!(
                    "cannot listen on {address}: {reason}; the management API is served only on the \
                     HTTP port; set http.management_port to another port, or to 0"
                );
            }
        }
    }
    Ok(listeners)
}
