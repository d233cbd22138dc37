//! The HTTP endpoints over real sockets.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use admin_http::{ServerStatus, Stage};

fn serve() -> (SocketAddr, Arc<ServerStatus>) {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let config = config::Config::default();
    let state = node::registry::ServerState::open(&config, &|_| false).unwrap();
    let status = ServerStatus::new("1.2.3", &Arc::default(), 64, state);
    admin_http::serve(status.clone(), vec![(socket, None)], &config).unwrap();
    (address, status)
}

pub(crate) fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket
}

/// Reads until the server closes the connection.
pub(crate) fn read_to_end(socket: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let mut piece = [0; 4096];
    loop {
        match socket.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => bytes.extend_from_slice(&piece[..count]),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => break,
            Err(error) => panic!("{error}"),
        }
    }
    String::from_utf8(bytes).unwrap()
}

fn request(address: SocketAddr, method: &str, path: &str) -> (u16, String) {
    let mut socket = connect(address);
    write!(socket, "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let answer = read_to_end(&mut socket);
    let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
    (status, answer.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[test]
fn starting_server_is_live_but_not_ready() {
    let (address, status) = serve();
    assert_eq!(request(address, "GET", "/health/live"), (200, r#"{"status":"live"}"#.to_owned()));
    let not_ready = |reason| (503, format!(r#"{{"reason":"{reason}","status":"not ready"}}"#));
    assert_eq!(request(address, "GET", "/health/ready"), not_ready("starting"));
    status.set_stage(Stage::Draining);
    assert_eq!(request(address, "GET", "/health/ready"), not_ready("draining"));
    let (code, page) = request(address, "GET", "/metrics");
    assert_eq!(code, 200);
    assert!(page.contains("robust_ready 0\n"), "{page}");
    assert!(page.contains("robust_build_info{version=\"1.2.3\"} 1\n"), "{page}");
}

#[test]
fn unknown_path_and_method_return_json_errors() {
    let (address, _) = serve();
    let (code, body) = request(address, "GET", "/api/nowhere");
    assert_eq!(code, 404);
    assert_eq!(body, r#"{"error":{"code":"not_found","message":"path /api/nowhere not found"}}"#);
    let (code, body) = request(address, "POST", "/metrics");
    assert_eq!(code, 405);
    assert!(
        body.starts_with(r#"{"error":{"code":"method_not_allowed","message":"/metrics "#),
        "{body}"
    );
}

#[test]
fn oversized_request_closes_connection() {
    let (address, _) = serve();
    for beginning in
        ["GET /metrics HTTP/1.1\r\n", "POST /metrics HTTP/1.1\r\nContent-Length: 999999999\r\n\r\n"]
    {
        let mut socket = connect(address);
        socket.write_all(beginning.as_bytes()).unwrap();
        let line = b"x-filler: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\r\n";
        let mut sent = 0;
        while sent < 64 << 20 && socket.write_all(line).is_ok() {
            sent += line.len();
        }
        assert!(sent < 64 << 20, "the server accepted 64 MiB after {beginning:?}");
        assert_eq!(request(address, "GET", "/health/live").0, 200);
    }
}

#[test]
fn idle_connection_is_evicted_for_new_request() {
    let (address, _) = serve();
    let mut silent: Vec<TcpStream> = (0..64).map(|_| connect(address)).collect();
    let mut answered = silent.remove(0);
    for _ in 0..2 {
        write!(answered, "GET /health/live HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        assert!(
            answered.read(&mut [0; 1024]).unwrap() > 0,
            "the recently used connection stays open"
        );
        assert_eq!(request(address, "GET", "/health/live").0, 200);
    }
    assert_eq!(read_to_end(&mut silent[0]), "", "the longest idle connection is closed");
}
