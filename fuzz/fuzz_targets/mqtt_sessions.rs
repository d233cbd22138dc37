//! Fuzzes MQTT sessions against a complete broker, with several hostile clients and one
//! well-behaved client.
//!
//! The input is a scenario of connects, packets, corrupted or truncated packets, missing
//! acknowledgements and clock advances. Every client must receive only valid output (see
//! `client.rs`), and at the end the well-behaved client must receive its own message.
#![no_main]

#[path = "mqtt_sessions/client.rs"]
mod client;
#[path = "mqtt_sessions/scenario.rs"]
mod scenario;
#[path = "mqtt_sessions/server.rs"]
mod server;

use libfuzzer_sys::arbitrary::Unstructured;
use libfuzzer_sys::fuzz_target;
use mqtt_codec::{Packet, Qos, Version};

use crate::client::Client;
use crate::server::Server;

/// Number of hostile connections.
const CONNECTIONS: usize = 4;
/// Maximum number of steps in a scenario.
const STEPS: usize = 200;

fuzz_target!(|data: &[u8]| {
    let mut choices = Unstructured::new(data);
    let mut server = Server::new();
    let mut good = Client::default();
    good.open(&mut server);
    good.send_packet(&mut server, &scenario::connect("good", Version::V5));
    good.send_packet(&mut server, &scenario::subscribe(1, "good/#", Qos::AtLeastOnce));
    let mut others: [Client; CONNECTIONS] = Default::default();
    for _ in 0..STEPS {
        if choices.is_empty() {
            break;
        }
        let Ok(which) = choices.choose_index(CONNECTIONS) else { break };
        if scenario::step(&mut choices, &mut others[which], &mut server).is_err() {
            break;
        }
        for client in others.iter_mut().chain([&mut good]) {
            client.receive(&mut server);
        }
        good.acknowledge(&mut server);
    }
    assert!(good.is_open(&server), "other clients must not be able to disconnect it");
    good.received.clear();
    good.send_packet(&mut server, &scenario::publish(2, "good/end", b"it came back"));
    good.receive(&mut server);
    let came =
        |packet: &Packet| matches!(packet, Packet::Publish(p) if p.payload == "it came back");
    assert!(
        good.received.iter().any(came),
        "the client's own message was lost: {:?}",
        good.received
    );
});
