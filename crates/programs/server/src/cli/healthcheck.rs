//! `robust-server healthcheck`: queries the health endpoint, for container images without curl.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use clap::Args;
use config::{Addresses, LoadedConfig};

/// Timeout of connecting, writing and reading, each.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two checks with `--wait`.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct ProbeArgs {
    /// Check readiness instead of liveness.
    #[arg(long)]
    ready: bool,
    /// Check that the node can be stopped without losing a quorum of its cluster.
    #[arg(long, conflicts_with = "ready")]
    stoppable: bool,
    /// Repeat the check for up to this many seconds, until it succeeds.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u64,
}

/// Runs the selected check. The error is the reason for the last failure.
pub(super) fn run(loaded: &LoadedConfig, probe: &ProbeArgs) -> Result<(), String> {
    let path = match probe {
        ProbeArgs { ready: true, .. } => "/health/ready",
        ProbeArgs { stoppable: true, .. } => "/health/stoppable",
        ProbeArgs { .. } => "/health/live",
    };

    let began = Instant::now();
    loop {
        let result = check(loaded, path);
        if result.is_ok() || began.elapsed() >= Duration::from_secs(probe.wait) {
            return result;
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

fn check(loaded: &LoadedConfig, path: &str) -> Result<(), String> {
    let Addresses(addresses) = &loaded.config.http.listen;
    let mut failed =
        "cannot check health: http.listen is empty; set it to an address such as 127.0.0.1:8088"
            .to_owned();
    for address in addresses {
        let address = reachable(*address);
        match http_request(address, &format!("GET {path} HTTP/1.1\r\n"), "", TIMEOUT) {
            Ok((200, _)) => return Ok(()),
            Ok((_, body)) => return Err(body),
            Err(error) => failed = format!("http://{address}{path}: {error}"),
        }
    }
    Err(failed)
}

/// Replaces a wildcard address with the loopback address.
fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        IpAddr::V4(_) | IpAddr::V6(_) => address.ip(),
    };
    SocketAddr::new(ip, address.port())
}

/// Sends a request and returns the status and the body. `head` is the request line and any further
/// header lines.
pub(super) fn http_request(
    address: SocketAddr,
    head: &str,
    body: &str,
    read_timeout: Duration,
) -> std::io::Result<(u16, String)> {
    let mut socket = TcpStream::connect_timeout(&address, TIMEOUT)?;
    socket.set_read_timeout(Some(read_timeout))?;
    socket.set_write_timeout(Some(TIMEOUT))?;

    let length = body.len();
    write!(
        socket,
        "{head}Host: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )?;

    let mut response = String::new();
    socket.take(64 * 1024).read_to_string(&mut response)?;
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    let status = status.ok_or_else(|| std::io::Error::other("the response is not HTTP"))?;
    Ok((status, body.trim().to_owned()))
}
