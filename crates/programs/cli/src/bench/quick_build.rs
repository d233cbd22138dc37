//! Detects a server from `make run`, whose results do not represent RobustMQ (ADR 97).

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::process::Command;
use std::time::Duration;

use super::options::Options;

/// The default port of the server's HTTP listener.
const HTTP_PORT: u16 = 8088;
/// The timeout for connecting to the HTTP listener, and for each read.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The largest response of the liveness probe.
const RESPONSE_BYTES: u64 = 4096;

/// Returns the process or the HTTP address of the server at `target`, if it is the quick build.
///
/// Any other broker can be the target, so a server that gives no answer is not an error.
pub(super) fn find(options: &Options, target: SocketAddr) -> Option<String> {
    if !options.server_pid.is_empty() {
        let pid = options.server_pid.iter().find(|&&pid| is_quick_process(pid))?;
        return Some(format!("process {pid}"));
    }
    let addresses = match &options.server_metrics {
        Some(address) => address.to_socket_addrs().ok()?.collect(),
        None => vec![SocketAddr::new(target.ip(), HTTP_PORT)],
    };
    let is_quick = |response: String| response.contains("\r\nrobust-build: quick\r\n");
    let address = addresses.into_iter().find(|address| liveness(address).is_ok_and(is_quick))?;
    Some(format!("http://{address}"))
}

fn is_quick_process(pid: u32) -> bool {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let version = || Command::new(format!("/proc/{pid}/exe")).arg("--version").output();
    name.starts_with("robust-server")
        && version()
            .is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("quick build"))
}

/// Returns the response of the liveness probe, which needs no credentials.
fn liveness(address: &SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET /health/live HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES).read_to_string(&mut response)?;
    Ok(response)
}
