//! The driver over TLS, with the fake protocol, generated certificates and rustls as the client.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use config::{ClientCertificates, TlsConfig, TlsVersion};
use driver::CloseLabel;
use model::budget::MemoryClass;
use node::net::tls::CertificateStore;
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, StreamOwned, SupportedProtocolVersion};

use crate::certificates::{Authority, TempDir};
use crate::fake_protocol::{FakeProtocol, Server, frame};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A socket that reads and writes chunks that are not aligned with TLS records.
struct Pieces {
    socket: TcpStream,
    largest: usize,
    round: usize,
}

impl Pieces {
    fn size(&mut self, wanted: usize) -> usize {
        self.round += 1;
        wanted.min(1 + (self.round * 7919) % self.largest)
    }
}

impl Read for Pieces {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let size = self.size(bytes.len());
        self.socket.read(&mut bytes[..size])
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let size = self.size(bytes.len());
        self.socket.write(&bytes[..size])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Client(StreamOwned<ClientConnection, Pieces>);

impl Client {
    fn connect(server: &Server, config: ClientConfig) -> Self {
        Self::connect_to(socket(server), "localhost", config, 1_000_000)
    }

    fn connect_to(socket: TcpStream, name: &str, config: ClientConfig, largest: usize) -> Self {
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let client = ClientConnection::new(Arc::new(config), name).unwrap();
        Self(StreamOwned::new(client, Pieces { socket, largest, round: 0 }))
    }

    fn send(&mut self, kind: u8, body: &[u8]) -> &mut Self {
        self.0.write_all(&frame(kind, body)).unwrap();
        self
    }

    fn receive(&mut self) -> (u8, Vec<u8>) {
        let mut head = [0; 5];
        self.0.read_exact(&mut head).unwrap();
        let length = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).unwrap();
        (head[4], body)
    }

    /// Returns the error of the handshake or of the first frame.
    fn fails(&mut self) -> String {
        let sent = self.0.write_all(&frame(b'E', b"")).and_then(|()| self.0.flush());
        sent.and_then(|()| self.0.read_exact(&mut [0; 5])).unwrap_err().to_string()
    }
}

fn socket(server: &Server) -> TcpStream {
    let socket = TcpStream::connect(server.address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Starts a server with a certificate for `localhost`, and returns it with its authority.
fn serve(protocol: FakeProtocol) -> (Server, Authority, TempDir) {
    let authority = Authority::new();
    let dir = TempDir::new();
    let keys = dir.tls_config(&authority, &["localhost"]);
    let server =
        Server::start_with(2, protocol, Some(CertificateStore::open(&keys, Vec::new()).unwrap()));
    (server, authority, dir)
}

const VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS12, &TLS13];

#[test]
fn frames_of_any_size_are_echoed_in_both_versions() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    for version in VERSIONS {
        for largest in [100, 3_000, 1_000_000] {
            let config = authority.trusted(version);
            let mut client = Client::connect_to(socket(&server), "localhost", config, largest);
            for size in [0, 1, 2_000, 2_100, 16_379, 16_384, 16_385, 40_000, 700_000, 3] {
                client.send(b'E', &vec![size as u8; size]);
                let (kind, body) = client.receive();
                assert_eq!((kind, body.len()), (b'E', size));
                assert!(body.iter().all(|byte| *byte == size as u8));
            }
            // Send small and large frames together, so that one iteration writes several buffers.
            let sizes = || (0..60).map(|i| if i % 7 == 0 { 3_000 } else { i });
            let all: Vec<u8> = sizes().flat_map(|size| frame(b'E', &vec![9; size])).collect();
            client.0.write_all(&all).unwrap();
            for size in sizes() {
                assert_eq!(client.receive(), (b'E', vec![9; size]));
            }
        }
    }
    server.stop();
}

#[test]
fn handshake_and_record_sent_byte_by_byte_are_accepted() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    let config = authority.trusted(&TLS13);
    let mut client = Client::connect_to(socket(&server), "localhost", config, 1);
    assert_eq!(client.send(b'E', b"slow").receive(), (b'E', b"slow".to_vec()));
    server.stop();
}

#[test]
fn slow_consumer_receives_buffered_messages_intact() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    let mut slow = Client::connect(&server, authority.trusted(&TLS13));
    slow.send(b'S', b"").receive();
    let mut publisher = Client::connect(&server, authority.trusted(&TLS13));
    for _ in 0..1_000 {
        publisher.send(b'P', &[9; 20_000]);
    }
    // The consumer can be on another worker than the publisher.
    let dropped = || server.totals().dropped_deliveries.get();
    let delivered = || server.totals().deliveries.get();
    wait_until("each message is delivered or dropped", || delivered() + dropped() == 1_000);
    wait_until("the high-water mark", || server.stopped() == 1);
    let dropped = dropped();
    assert!(dropped > 0, "20 MB exceed the limit of 1 MiB");
    for _ in 0..1_000 - dropped {
        assert_eq!(slow.receive(), (b'M', vec![9; 20_000]));
    }
    assert_eq!(slow.send(b'E', b"alive").receive(), (b'E', b"alive".to_vec()));
    wait_until("the low-water mark", || server.stopped() == 0);
    server.stop();
}

#[test]
fn both_sides_send_close_notify() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    for version in VERSIONS {
        let mut client = Client::connect(&server, authority.trusted(version));
        assert_eq!(client.send(b'B', b"bye").receive(), (b'B', b"bye".to_vec()));
        // Without the server's close_notify, this read would fail with an unexpected EOF.
        assert_eq!(client.0.read(&mut [0]).unwrap(), 0);

        let mut client = Client::connect(&server, authority.trusted(version));
        client.send(b'E', b"last");
        client.0.conn.send_close_notify();
        client.0.flush().unwrap();
        assert_eq!(client.receive(), (b'E', b"last".to_vec()), "its last frame is answered");
        assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
    }
    server.stop();
}

#[test]
fn aborted_connections_are_cleaned_up() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    for _ in 0..20 {
        let mut client = Client::connect(&server, authority.trusted(&TLS13));
        client.send(b'E', b"in").receive();
        client.0.sock.socket.write_all(&[23, 3, 3, 64, 0, 1, 2, 3]).unwrap();
        client.0.sock.socket.shutdown(Shutdown::Both).unwrap();
        drop(socket(&server));
    }
    let accepted = || server.totals().connections_accepted.get();
    wait_until("all connections are closed", || accepted() == 40 && server.totals().open() == 0);
    assert_eq!(server.stop(), 40);
}

#[test]
fn invalid_handshake_closes_only_its_connection() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    let mut good = Client::connect(&server, authority.trusted(&TLS13));
    let garbage: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\n\r\n",
        &[0xff; 3000],
        // A handshake record without a ClientHello, and a record above the maximum length.
        &[22, 3, 1, 0, 5, 2, 0, 0, 1, 0],
        &[22, 3, 1, 255, 255, 1, 0, 0],
    ];
    for (count, bytes) in (1..).zip(garbage) {
        let mut client = socket(&server);
        client.write_all(bytes).unwrap();
        let mut received = Vec::new();
        let ended = client.read_to_end(&mut received);
        assert!(!matches!(ended, Err(error) if error.kind() == ErrorKind::WouldBlock));
        assert_eq!(received.first(), Some(&21), "the server sends an alert");
        wait_until("the failure is counted", || server.totals().closed(CloseLabel::Tls) == count);
        assert_eq!(good.send(b'E', b"fine").receive(), (b'E', b"fine".to_vec()));
    }
    // After the handshake, a record that does not decrypt closes the connection.
    good.0.sock.socket.write_all(&[23, 3, 3, 0, 40]).unwrap();
    good.0.sock.socket.write_all(&[7; 40]).unwrap();
    assert!(good.0.read(&mut [0]).is_err());
    assert_eq!(server.requests(), 0);
    server.stop();
}

#[test]
fn memory_pressure_rejects_handshakes_but_serves_existing_clients() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    let mut good = Client::connect(&server, authority.trusted(&TLS13));
    good.send(b'E', b"in").receive();
    // Simulate the memory of many more connections.
    let many = crate::fake_protocol::BUDGET as usize / 100 * 82;
    server.budget.add(MemoryClass::Connections, many);
    let ended = Client::connect(&server, authority.trusted(&TLS13)).fails();
    assert_eq!(good.send(b'E', b"x").receive().0, b'E', "{ended}");
    server.budget.release(MemoryClass::Connections, many);
    let mut next = Client::connect(&server, authority.trusted(&TLS13));
    assert_eq!(next.send(b'E', b"in").receive().0, b'E', "handshakes are accepted again");
    server.stop();
}

#[test]
fn handshake_has_time_and_size_limits() {
    let (server, _, _dir) = serve(FakeProtocol::default());
    let begin = Instant::now();
    let mut silent = socket(&server);
    // A message of the maximum length, in records that never complete it.
    let mut endless = socket(&server);
    let mut bytes = vec![22, 3, 1, 64, 0, 1, 0, 255, 0];
    bytes.resize(5 + 16_384, 0);
    for _ in 0..20 {
        if endless.write_all(&bytes).is_err() {
            break;
        }
        bytes[5..9].fill(0);
    }
    wait_until("the oversized handshake is closed", || {
        server.totals().closed(CloseLabel::Tls) == 1
    });
    assert!(begin.elapsed() < Duration::from_secs(8), "the size limit closed it, not the timeout");
    assert_eq!(silent.read(&mut [0]).unwrap(), 0);
    let elapsed = begin.elapsed();
    assert!(elapsed > Duration::from_secs(9), "{elapsed:?}");
    assert_eq!(server.totals().closed(CloseLabel::Tls), 2);
    server.stop();
}

#[test]
fn server_greeting_precedes_or_follows_handshake() {
    let protocol = FakeProtocol {
        tls_first_timeout: Some(Duration::from_millis(50)),
        ..FakeProtocol::default()
    };
    let (server, authority, _dir) = serve(protocol);
    // This client waits for the greeting, as most do.
    let mut plain = socket(&server);
    let mut greeting = [0; 5];
    plain.read_exact(&mut greeting).unwrap();
    assert_eq!(greeting, *frame(b'H', b""));
    let config = authority.trusted(&TLS13);
    let mut client = Client::connect_to(plain, "localhost", config, 1_000_000);
    assert_eq!(client.send(b'E', b"in").receive(), (b'E', b"in".to_vec()), "greeted once");
    // This client starts the handshake immediately.
    let mut client = Client::connect(&server, authority.trusted(&TLS13));
    client.0.flush().unwrap();
    assert_eq!(client.receive().0, b'H');
    assert_eq!(client.send(b'E', b"in").receive(), (b'E', b"in".to_vec()));
    server.stop();
}

#[test]
fn shutdown_does_not_wait_for_handshakes() {
    let (server, authority, _dir) = serve(FakeProtocol::default());
    let mut client = Client::connect(&server, authority.trusted(&TLS13));
    client.send(b'E', b"in").receive();
    let _silent = socket(&server);
    wait_until("both connections are accepted", || server.totals().open() == 2);
    let begin = Instant::now();
    assert_eq!(server.stop(), 2);
    assert!(begin.elapsed() < Duration::from_millis(1_900), "{:?}", begin.elapsed());
    assert_eq!(client.receive().0, b'D');
}

#[test]
fn min_version_is_enforced() {
    let authority = Authority::new();
    let dir = TempDir::new();
    let keys =
        TlsConfig { min_version: TlsVersion::Tls13, ..dir.tls_config(&authority, &["localhost"]) };
    let server = Server::start_with(
        1,
        FakeProtocol::default(),
        Some(CertificateStore::open(&keys, Vec::new()).unwrap()),
    );
    let error = Client::connect(&server, authority.trusted(&TLS12)).fails();
    assert!(error.contains("ProtocolVersion"), "{error}");
    Client::connect(&server, authority.trusted(&TLS13)).send(b'E', b"").receive();
    server.stop();
}

#[test]
fn client_certificate_is_verified() {
    let authority = Authority::new();
    let untrusted = Authority::new();
    let dir = TempDir::new();
    let keys = dir.tls_config(&authority, &["localhost"]);
    let client_authority = dir.write("clients.pem", &authority.pem());
    for mode in [ClientCertificates::Optional, ClientCertificates::Required] {
        let keys = TlsConfig {
            client_ca_file: client_authority.clone(),
            client_certificates: mode,
            ..keys.clone()
        };
        let server = Server::start_with(
            1,
            FakeProtocol::default(),
            Some(CertificateStore::open(&keys, Vec::new()).unwrap()),
        );
        for version in VERSIONS {
            let known = authority.trusted_with(version, &authority.client("device-7"));
            let mut client = Client::connect(&server, known);
            let reply = String::from_utf8(client.send(b'C', b"").receive().1).unwrap();
            assert!(reply.starts_with("true Some(Certificate"), "{reply}");
            assert!(reply.contains("Some(\"device-7\")"), "{reply}");
            assert!(reply.contains("[\"device-7.example\"]"), "{reply}");

            let unknown = authority.trusted_with(version, &untrusted.client("device-7"));
            let error = Client::connect(&server, unknown).fails();
            assert!(error.contains("UnknownCA") || error.contains("DecryptError"), "{error}");

            let mut anonymous = Client::connect(&server, authority.trusted(version));
            if mode == ClientCertificates::Required {
                let error = anonymous.fails();
                let missing = ["CertificateRequired", "HandshakeFailure", "AccessDenied"];
                assert!(missing.iter().any(|word| error.contains(word)), "{error}");
            } else {
                let reply = anonymous.send(b'C', b"").receive().1;
                assert!(reply.starts_with(b"true None Some(127.0.0.1:"));
            }
        }
        server.stop();
    }
}

#[test]
fn sni_selects_certificate() {
    let authority = Authority::new();
    let dir = TempDir::new();
    let names: [&[&str]; 3] = [&["first.example"], &["second.example"], &["*.third.example"]];
    let mut keys = TlsConfig::default();
    for names in names {
        let one = dir.tls_config(&authority, names);
        keys.certificates.extend(one.certificates);
        keys.keys.extend(one.keys);
    }
    let server = Server::start_with(
        1,
        FakeProtocol::default(),
        Some(CertificateStore::open(&keys, Vec::new()).unwrap()),
    );
    for (name, fits) in [
        ("second.example", true),
        ("first.example", true),
        ("a.third.example", true),
        ("elsewhere.example", false),
    ] {
        let config = authority.trusted(&TLS13);
        let mut client = Client::connect_to(socket(&server), name, config, 1_000_000);
        if fits {
            client.send(b'E', b"").receive();
        } else {
            let error = client.fails();
            assert!(
                error.contains("first.example"),
                "the first certificate is the default: {error}"
            );
        }
    }
    server.stop();
}

#[test]
fn reload_applies_valid_files_and_ignores_invalid_ones() {
    let authority = Authority::new();
    let dir = TempDir::new();
    let keys = dir.tls_config(&authority, &["old.example"]);
    let certificates = CertificateStore::open(&keys, Vec::new()).unwrap();
    let server = Server::start_with(1, FakeProtocol::default(), Some(certificates.clone()));
    let reaches = |name: &str| {
        let config = authority.trusted(&TLS13);
        let mut client = Client::connect_to(socket(&server), name, config, 1_000_000);
        client.0.write_all(&frame(b'E', b"")).is_ok()
    };
    let mut open =
        Client::connect_to(socket(&server), "old.example", authority.trusted(&TLS13), 1_000);
    open.send(b'E', b"").receive();

    let new = authority.server(&["new.example"]);
    std::fs::write(&keys.certificates[0], &new.0).unwrap();
    certificates.reload();
    assert!(reaches("old.example"), "a certificate without its key is ignored");
    std::fs::write(&keys.keys[0], &new.1).unwrap();
    certificates.reload();
    assert!(reaches("new.example"));
    assert!(!reaches("old.example"));
    std::fs::remove_file(&keys.keys[0]).unwrap();
    certificates.reload();
    assert!(reaches("new.example"), "a deleted file keeps the previous certificate");
    assert_eq!(open.send(b'E', b"still").receive(), (b'E', b"still".to_vec()));

    let expiry = &certificates.expiries()[0];
    assert_eq!((expiry.name.as_str(), expiry.expires_at), (&*keys.certificates[0], 4_070_908_800));
    server.stop();
}

#[test]
fn file_error_is_one_line_with_key_and_path() {
    let authority = Authority::new();
    let dir = TempDir::new();
    let keys = dir.tls_config(&authority, &["localhost"]);
    let other = dir.tls_config(&authority, &["localhost"]);
    let check = |keys: TlsConfig, expected: String| {
        assert_eq!(CertificateStore::open(&keys, Vec::new()).unwrap_err().to_string(), expected);
    };
    let certificate = keys.certificates[0].clone();
    let key = keys.keys[0].clone();
    check(
        TlsConfig { certificates: vec!["/nowhere/a.pem".to_owned()], ..keys.clone() },
        "tls.certificates: /nowhere/a.pem: failed to read: No such file or directory (os \
             error 2)"
            .to_owned(),
    );
    check(
        TlsConfig { keys: other.keys, ..keys.clone() },
        format!(
            "tls.keys: {}: the key does not match the certificate in {certificate}",
            dir.path("2.key")
        ),
    );
    check(
        TlsConfig { certificates: vec![key.clone()], ..keys.clone() },
        format!(
            "tls.certificates: {key}: no \"BEGIN CERTIFICATE\" section found; expected a PEM file"
        ),
    );
    check(
        TlsConfig { keys: vec![certificate.clone()], ..keys },
        format!(
            "tls.keys: {certificate}: no private key found; expected an unencrypted PEM \
                 file with \"BEGIN PRIVATE KEY\""
        ),
    );
}
