//! The driver over WebSocket, with the fake protocol and tungstenite as the client.

#![expect(clippy::wildcard_enum_match_arm, reason = "what else comes is wrong")]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use driver::{Admission, CloseLabel, ListenerInfo};
use node::net::tls::CertificateStore;
use rustls::pki_types::ServerName;
use rustls::version::TLS13;
use rustls::{ClientConnection, StreamOwned};
use socket2::{Domain, Socket, Type};
use tungstenite::client::IntoClientRequest;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tungstenite::{Bytes, Message, WebSocket};

use crate::certificates::{Authority, TempDir};
use crate::fake_protocol::{FakeProtocol, Server, frame};

const TIMEOUT: Duration = Duration::from_secs(20);

const LISTENER: ListenerInfo = ListenerInfo {
    protocol: 0,
    encrypted: false,
    websocket: true,
    proxied: false,
    requires_auth: false,
    admission: Admission { port: 0, over_limit: false },
};

fn serve(protocol: FakeProtocol) -> Server {
    Server::start_at(LISTENER, 2, protocol, None)
}

fn socket(server: &Server) -> TcpStream {
    let socket = TcpStream::connect(server.address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

fn connect<S: Read + Write>(socket: S, headers: &[(&'static str, &str)]) -> WebSocket<S> {
    let mut request = "ws://localhost/fake".into_client_request().unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    match tungstenite::client(request, socket) {
        Ok((client, _)) => client,
        Err(error) => panic!("{error}"),
    }
}

/// Reassembles frames of the fake protocol from WebSocket messages with arbitrary boundaries.
struct Client<S> {
    socket: WebSocket<S>,
    held: Vec<u8>,
    pongs: Vec<Bytes>,
}

impl<S: Read + Write> Client<S> {
    fn new(socket: S) -> Self {
        Self::with(socket, &[])
    }

    fn with(socket: S, headers: &[(&'static str, &str)]) -> Self {
        Self { socket: connect(socket, headers), held: Vec::new(), pongs: Vec::new() }
    }

    fn send(&mut self, kind: u8, body: &[u8]) -> &mut Self {
        self.socket.send(Message::Binary(frame(kind, body).into())).unwrap();
        self
    }

    fn receive(&mut self) -> (u8, Vec<u8>) {
        loop {
            if let Some(head) = self.held.first_chunk::<4>() {
                let end = 5 + u32::from_be_bytes(*head) as usize;
                if self.held.len() >= end {
                    let rest = self.held.split_off(end);
                    let frame = std::mem::replace(&mut self.held, rest);
                    return (frame[4], frame[5..].to_vec());
                }
            }
            match self.socket.read().unwrap() {
                Message::Binary(bytes) => self.held.extend_from_slice(&bytes),
                Message::Pong(bytes) => self.pongs.push(bytes),
                other => panic!("{other:?}"),
            }
        }
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn frames_of_any_size_are_echoed() {
    let server =
        serve(FakeProtocol { tls_first_timeout: Some(Duration::ZERO), ..FakeProtocol::default() });
    let mut client = Client::new(socket(&server));
    assert_eq!(
        client.receive(),
        (b'H', vec![]),
        "the server's greeting arrives in a WebSocket frame"
    );
    for size in [0, 1, 120, 126, 2_100, 65_530, 65_536, 700_000, 3] {
        client.send(b'E', &vec![size as u8; size]);
        assert_eq!(client.receive(), (b'E', vec![size as u8; size]));
    }
    let all: Vec<u8> = (0..60).flat_map(|size| frame(b'E', &vec![9; size * 50])).collect();
    // Send many frames in one message, one frame in many messages, and a ping between fragments.
    client.socket.send(Message::Binary(all.clone().into())).unwrap();
    for piece in all.chunks(777) {
        client.socket.send(Message::Binary(piece.to_vec().into())).unwrap();
    }
    let (first, last) = all.split_at(4000);
    let part = |bytes: &[u8], kind, last| {
        Message::Frame(Frame::message(bytes.to_vec(), OpCode::Data(kind), last))
    };
    client.socket.send(part(first, Data::Binary, false)).unwrap();
    client.socket.send(Message::Ping(Bytes::from_static(b"there?"))).unwrap();
    client.socket.send(part(last, Data::Continue, true)).unwrap();
    for size in (0..60).chain(0..60).chain(0..60) {
        assert_eq!(client.receive(), (b'E', vec![9; size * 50]));
    }
    assert_eq!(client.pongs, ["there?"]);
    server.stop();
}

#[test]
fn frames_are_echoed_over_tls() {
    let authority = Authority::new();
    let dir = TempDir::new();
    let certificates =
        CertificateStore::open(&dir.tls_config(&authority, &["localhost"]), Vec::new()).unwrap();
    let server = Server::start_at(LISTENER, 1, FakeProtocol::default(), Some(certificates));
    let name = ServerName::try_from("localhost").unwrap();
    let tls = ClientConnection::new(Arc::new(authority.trusted(&TLS13)), name).unwrap();
    let mut client = Client::new(StreamOwned::new(tls, socket(&server)));
    for size in [0, 20_000, 700_000] {
        client.send(b'E', &vec![7; size]);
        assert_eq!(client.receive(), (b'E', vec![7; size]));
    }
    let reply = String::from_utf8(client.send(b'C', b"").receive().1).unwrap();
    assert!(reply.starts_with("true None Some(127.0.0.1:"), "{reply}");
    client.socket.close(None).unwrap();
    assert!(matches!(client.socket.read(), Ok(Message::Close(_))));
    server.stop();
}

#[test]
fn both_sides_send_close_frame() {
    let server = serve(FakeProtocol::default());
    let mut client = Client::new(socket(&server));
    assert_eq!(client.send(b'B', b"bye").receive(), (b'B', b"bye".to_vec()));
    let closed = |client: &mut Client<TcpStream>| match client.socket.read().unwrap() {
        Message::Close(Some(CloseFrame { code, .. })) => code,
        other => panic!("{other:?}"),
    };
    assert_eq!(closed(&mut client), CloseCode::Normal);

    let mut client = Client::new(socket(&server));
    client.send(b'E', b"last");
    let away = CloseFrame { code: CloseCode::Away, reason: "the page is closed".into() };
    client.socket.close(Some(away)).unwrap();
    assert_eq!(client.receive(), (b'E', b"last".to_vec()));
    assert_eq!(closed(&mut client), CloseCode::Away);

    let mut client = Client::new(socket(&server));
    client.socket.send(Message::text("hello")).unwrap();
    assert_eq!(closed(&mut client), CloseCode::Unsupported);
    let mut client = Client::new(socket(&server));
    client.send(b'E', b"in").receive();
    let totals = server.totals();
    wait_until("the other connections are closed", || totals.open() == 1);
    let ended = |ending| totals.closed(ending);
    assert_eq!(
        [CloseLabel::Done, CloseLabel::PeerClosed, CloseLabel::Violation].map(ended),
        [1, 1, 1]
    );
    assert_eq!(server.stop(), 4);
}

#[test]
fn invalid_upgrade_gets_http_error() {
    let server = serve(FakeProtocol::default());
    let good = "GET /fake HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let endless = format!("GET /fake HTTP/1.1\r\nX: {}", "x".repeat(100_000));
    let cases = [
        (good.replace("/fake", "/"), "HTTP/1.1 404 "),
        (good.replace("13", "12"), "HTTP/1.1 426 "),
        (good.replace("Key", "Kee"), "HTTP/1.1 400 "),
        (endless, "HTTP/1.1 431 "),
        ("\u{10}\u{c}\0\u{4}MQTT".to_owned(), "HTTP/1.1 400 "),
    ];
    for (request, answer) in &cases {
        let mut client = socket(&server);
        client.write_all(request.as_bytes()).unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        let received = String::from_utf8(received).unwrap();
        assert!(received.starts_with(answer), "{received}");
    }
    // A request that arrives byte by byte is still valid.
    let mut slow = socket(&server);
    for byte in good.bytes() {
        slow.write_all(&[byte]).unwrap();
    }
    let mut received = [0; 12];
    slow.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"HTTP/1.1 101");
    assert_eq!(server.totals().closed(CloseLabel::Rejected), cases.len() as u64);
    server.stop();
}

#[test]
fn silent_client_times_out() {
    let server = serve(FakeProtocol::default());
    let begin = Instant::now();
    let mut silent = socket(&server);
    assert_eq!(silent.read(&mut [0]).unwrap(), 0);
    assert!((9..15).contains(&begin.elapsed().as_secs()), "{:?}", begin.elapsed());
    assert_eq!(server.totals().closed(CloseLabel::Timeout), 1);
    server.stop();
}

#[test]
fn slow_consumer_receives_buffered_messages_intact() {
    let server = serve(FakeProtocol::default());
    let mut slow = Client::new(socket(&server));
    slow.send(b'S', b"").receive();
    let mut publisher = Client::new(socket(&server));
    for _ in 0..1_000 {
        publisher.send(b'P', &[9; 20_000]);
    }
    let count = |counter: &model::counter::Counter| counter.get();
    let totals = server.totals();
    let dropped = || count(&totals.dropped_deliveries);
    wait_until("each message is delivered or dropped", || {
        count(&totals.deliveries) + dropped() == 1_000
    });
    let dropped = dropped();
    assert!(dropped > 0, "20 MB exceed the limit of 1 MiB");
    for _ in 0..1_000 - dropped {
        assert_eq!(slow.receive(), (b'M', vec![9; 20_000]));
    }
    assert_eq!(slow.send(b'E', b"alive").receive(), (b'E', b"alive".to_vec()));
    server.stop();
}

#[test]
fn trusted_proxy_sets_client_address() {
    let server = serve(FakeProtocol::default());
    let headers = [("X-Forwarded-For", "192.0.2.1, 203.0.113.7")];
    let mut client = Client::with(socket(&server), &headers);
    let reply = String::from_utf8(client.send(b'C', b"").receive().1).unwrap();
    assert_eq!(reply, "false None Some(203.0.113.7:0)");
    server.stop();
}

#[test]
fn proxied_client_must_authenticate() {
    let server = serve(FakeProtocol::default());
    let must_log_in = |socket: TcpStream, headers: &[(&'static str, &str)]| {
        Client::with(socket, headers).send(b'L', b"").receive() == (b'L', vec![1])
    };
    assert!(!must_log_in(socket(&server), &[]));
    assert!(!must_log_in(socket(&server), &[("X-Forwarded-For", "127.0.0.1")]));
    assert!(must_log_in(socket(&server), &[("X-Forwarded-For", "203.0.113.7")]));
    assert!(
        must_log_in(socket(&server), &[("Via", "1.1 proxy")]),
        "the proxy reports no client address"
    );
    let proxy = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    proxy.set_read_timeout(Some(TIMEOUT)).unwrap();
    proxy.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
    proxy.connect(&server.address.into()).unwrap();
    let headers = [("X-Forwarded-For", "127.0.0.1")];
    assert!(must_log_in(proxy.into(), &headers), "this proxy is not trusted");
    server.stop();
}
