//! MQTT over QUIC, with the real server binary and a client that sends raw packets.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use rustls::version::TLS13;
use tokio::time::timeout;

use crate::certificates::{Authority, TempDir};

const TIMEOUT: Duration = Duration::from_secs(20);

const CONNACK: &[u8] = &[0x20, 2, 0, 0];

/// A server that requires client certificates.
struct Server {
    process: Child,
    address: SocketAddr,
    authority: Authority,
    dir: TempDir,
}

impl Server {
    fn start() -> Self {
        let authority = Authority::new();
        let dir = TempDir::new();
        let keys = dir.tls_config(&authority, &["localhost"]);
        let clients = dir.write("clients.pem", &authority.pem());
        let mut settings = vec![
            "storage.engine=memory".to_owned(),
            "http.listen=127.0.0.1:0".to_owned(),
            "mqtt.quic_listen=127.0.0.1:0".to_owned(),
            format!("tls.certificates={}", keys.certificates[0]),
            format!("tls.keys={}", keys.keys[0]),
            format!("tls.client_ca_file={clients}"),
            format!("tls.crl_files={}", dir.write("crl.pem", &authority.revocation_list(&[]))),
            "tls.client_certificates=required".to_owned(),
        ];
        settings.extend(["mqtt", "kafka", "nats", "amqp"].map(|name| format!("{name}.listen=")));
        let process = Command::new(env!("CARGO_BIN_EXE_robust-server"))
            .arg("start")
            .args(settings.iter().flat_map(|setting| ["--set", setting]))
            .stderr(Stdio::piped())
            .spawn();
        let mut process = process.unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map(Result::unwrap);
        let line = lines.find(|line| line.contains("listening mqtt")).unwrap();
        let address = line.split(' ').find_map(|word| word.parse().ok()).unwrap();
        assert!(line.ends_with(" over QUIC"), "{line}");
        // Keep reading the log, so that a full pipe does not block the server.
        std::thread::spawn(move || lines.for_each(drop));
        Self { process, address, authority, dir }
    }

    async fn connect(&self) -> Connection {
        self.connect_with(b"mqtt", true).await.unwrap()
    }

    async fn connect_with(&self, alpn: &[u8], known: bool) -> Result<Connection, ConnectionError> {
        let mut tls = if known {
            self.authority.trusted_with(&TLS13, &self.authority.client("device-7"))
        } else {
            self.authority.trusted(&TLS13)
        };
        tls.alpn_protocols = vec![alpn.to_vec()];
        let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        endpoint.connect_with(config, self.address, "localhost").unwrap().await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// One QUIC stream that carries hand-written MQTT 3.1.1 packets.
struct Stream(SendStream, RecvStream);

impl Stream {
    /// Opens a stream without sending CONNECT.
    async fn silent(connection: &Connection) -> Self {
        let (send, receive) = connection.open_bi().await.unwrap();
        Self(send, receive)
    }

    async fn open(connection: &Connection, client: u8) -> Self {
        let mut stream = Self::silent(connection).await;
        let mut packet = *b"\x10\x0d\0\x04MQTT\x04\x02\0\x3c\0\x01?";
        packet[14] = client;
        stream.send(&packet).await.expect(CONNACK).await;
        stream
    }

    async fn send(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.write_all(bytes).await.unwrap();
        self
    }

    async fn expect(&mut self, bytes: &[u8]) {
        let mut found = vec![0; bytes.len()];
        timeout(TIMEOUT, self.1.read_exact(&mut found)).await.expect("in time").unwrap();
        assert_eq!(found, bytes);
    }
}

/// Encodes a QoS 1 PUBLISH to the topic `t`.
fn publish(payload: &[u8]) -> Vec<u8> {
    let mut packet = vec![0x32];
    let mut length = payload.len() + 5;
    while length > 127 {
        packet.push(length as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    packet.extend(b"\0\x01t\0\x01");
    packet.extend(payload);
    packet
}

#[tokio::test]
async fn each_stream_with_connect_is_a_separate_connection() {
    let server = Server::start();
    let connection = server.connect().await;
    let mut subscriber = Stream::open(&connection, b's').await;
    subscriber.send(b"\x82\x06\0\x01\0\x01t\x01").await.expect(b"\x90\x03\0\x01\x01").await;
    let mut publisher = Stream::open(&connection, b'p').await;
    for size in [0, 100, 900_000] {
        let packet = publish(&vec![7; size]);
        publisher.send(&packet).await.expect(b"\x40\x02\0\x01").await;
        let head = packet.len() - size - 2;
        subscriber.expect(&packet[..head]).await;
        let mut id = [0; 2];
        subscriber.1.read_exact(&mut id).await.unwrap();
        subscriber.expect(&packet[head + 2..]).await;
        subscriber.send(&[0x40, 2, id[0], id[1]]).await;
    }
    // The first stream survives the DISCONNECT of another. Its own DISCONNECT closes the QUIC
    // connection.
    publisher.send(b"\xe0\0").await;
    assert_eq!(timeout(TIMEOUT, publisher.1.read(&mut [0])).await.unwrap().unwrap(), None);
    subscriber.send(b"\xc0\0").await.expect(b"\xd0\0").await;
    subscriber.send(b"\xe0\0").await;
    let ended = timeout(TIMEOUT, connection.closed()).await.unwrap();
    assert!(matches!(ended, ConnectionError::ApplicationClosed(_)), "{ended}");
}

#[tokio::test]
async fn stream_without_connect_joins_client_of_first_stream() {
    let server = Server::start();
    let connection = server.connect().await;
    let mut first = Stream::open(&connection, b'c').await;
    let mut subscriber = Stream::silent(&connection).await;
    subscriber.send(b"\x82\x06\0\x01\0\x01t\x00").await.expect(b"\x90\x03\0\x01\0").await;
    // Packet identifiers are scoped to their stream.
    let mut publishers = [Stream::silent(&connection).await, Stream::silent(&connection).await];
    for publisher in &mut publishers {
        publisher.send(&publish(b"x")).await.expect(b"\x40\x02\0\x01").await;
        subscriber.expect(b"\x30\x04\0\x01tx").await;
    }
    // The first stream still works, and closing it closes all others.
    first.send(b"\xc0\0").await.expect(b"\xd0\0").await;
    first.send(b"\xe0\0").await;
    timeout(TIMEOUT, connection.closed()).await.unwrap();
}

#[tokio::test]
async fn wrong_alpn_or_missing_certificate_is_rejected() {
    let server = Server::start();
    let error = server.connect_with(b"h3", true).await.unwrap_err().to_string();
    assert!(error.contains("known protocol"), "{error}");
    // In TLS 1.3, the client learns only after the handshake that a certificate was required.
    let unknown = server.connect_with(b"mqtt", false).await;
    if let Ok(connection) = unknown {
        let ended = timeout(TIMEOUT, connection.closed()).await.unwrap().to_string();
        assert!(ended.contains("certificate"), "{ended}");
    }
}

#[tokio::test]
async fn revoked_certificate_is_disconnected_and_refused() {
    let server = Server::start();
    let connection = server.connect().await;
    let _stream = Stream::open(&connection, b'a').await;
    server.dir.write("crl.pem", &server.authority.revocation_list(&["device-7"]));
    let end = timeout(TIMEOUT, connection.closed()).await.expect("in time");
    assert!(matches!(end, ConnectionError::ApplicationClosed(_)), "{end}");

    // The client completes its handshake before the server has verified its certificate.
    let refusal = match server.connect_with(b"mqtt", true).await {
        Ok(connection) => timeout(TIMEOUT, connection.closed()).await.expect("in time"),
        Err(error) => error,
    };
    assert!(refusal.to_string().to_lowercase().contains("revoked"), "{refusal}");
}
