//! Checks that the load generator detects lost, duplicated, reordered and corrupt messages. A
//! minimal NATS relay injects a known number of each fault.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use bytes::BytesMut;
use clap::Parser;
use cli::bench::{Cli, Command, Traffic, run};
use nats_codec::{ClientDecoder, ClientOp, Limits, encode};

/// The fault that the relay injects into a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Lose,
    Repeat,
    /// Deliver the message after the next one.
    Delay,
    Damage,
}

/// The relay's subscribers and its delayed message.
#[derive(Default)]
struct Relay {
    subscribers: Vec<TcpStream>,
    count: u64,
    delayed: Option<(Vec<u8>, Vec<u8>)>,
}

impl Relay {
    fn publish(&mut self, subject: &[u8], payload: &[u8], fault: fn(u64) -> Fault) {
        let fault = fault(self.count);
        self.count += 1;
        let mut payload = payload.to_vec();
        match fault {
            Fault::Lose => return,
            Fault::Delay => {
                self.delayed = Some((subject.to_vec(), payload));
                return;
            }
            Fault::Damage => *payload.last_mut().expect("the payload is not empty") ^= 1,
            Fault::Repeat => self.deliver(subject, &payload),
            Fault::None => {}
        }
        self.deliver(subject, &payload);
        if let Some((subject, payload)) = self.delayed.take() {
            self.deliver(&subject, &payload);
        }
    }

    fn deliver(&mut self, subject: &[u8], payload: &[u8]) {
        let mut out = BytesMut::new();
        encode::message(&mut out, subject, b"1", None, b"", payload);
        for subscriber in &mut self.subscribers {
            subscriber.write_all(&out).expect("the load generator reads");
        }
    }
}

/// Starts the relay and returns its address. It stops when its connections close.
fn relay(fault: fn(u64) -> Fault) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    let relay = Arc::new(Mutex::new(Relay::default()));
    thread::spawn(move || {
        for stream in listener.incoming().take(2) {
            let stream = stream.expect("a client");
            let relay = Arc::clone(&relay);
            thread::spawn(move || serve(stream, &relay, fault));
        }
    });
    address
}

fn serve(mut stream: TcpStream, relay: &Mutex<Relay>, fault: fn(u64) -> Fault) {
    stream.write_all(b"INFO {}\r\n").expect("the client is connected");
    let mut decoder = ClientDecoder::default();
    let mut input = BytesMut::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        input.extend_from_slice(&buffer[..length]);
        while let Some(op) = decoder.decode(&mut input, &Limits::default()).expect("valid NATS") {
            match op {
                ClientOp::Ping => stream.write_all(b"PONG\r\n").expect("the client is connected"),
                ClientOp::Subscribe(_) => {
                    let own = stream.try_clone().expect("the socket can be cloned");
                    relay.lock().expect("the lock is not poisoned").subscribers.push(own);
                }
                ClientOp::Publish(message) => relay
                    .lock()
                    .expect("the lock is not poisoned")
                    .publish(&message.subject, &message.payload, fault),
                ClientOp::Connect(_)
                | ClientOp::Unsubscribe(_)
                | ClientOp::Pong
                | ClientOp::Ok
                | ClientOp::Err(_) => {}
            }
        }
    }
}

fn traffic(messages: u64, fault: fn(u64) -> Fault) -> Traffic {
    let address = relay(fault);
    let messages = messages.to_string();
    let words = ["robust-bench", "pairs", "--protocol", "nats", "--json", "--address", &address];
    let cli = Cli::parse_from([&words[..], &["--messages", &messages]].concat());
    let Command::Load(workload) = cli.command else { panic!("expected a workload command") };
    run(&workload.options()).expect("the run succeeds").traffic.expect("the report has traffic")
}

#[test]
fn bench_reports_no_faults_for_correct_server() {
    let found = traffic(500, |_| Fault::None);
    assert_eq!((found.published, found.expected), (500, 500));
    assert_eq!((found.lost, found.duplicates, found.reordered, found.corrupt), (0, 0, 0, 0));
    assert_eq!(found.latency.count, 500);
}

#[test]
fn bench_counts_each_kind_of_fault() {
    // Per hundred messages: three lost, two duplicated, one reordered, one corrupt.
    let found = traffic(1000, |number| match number % 100 {
        10 | 20 | 30 => Fault::Lose,
        40 | 50 => Fault::Repeat,
        60 => Fault::Delay,
        70 => Fault::Damage,
        _ => Fault::None,
    });
    assert_eq!(found.published, 1000);
    assert_eq!(found.duplicates, 20);
    assert_eq!(found.reordered, 10);
    assert_eq!(found.corrupt, 10);
    assert_eq!(found.lost, 40, "a corrupt message also counts as lost");
    assert_eq!(found.foreign, 0);
}
