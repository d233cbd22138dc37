//! A rumqttc client with a persistent session that echoes messages until it receives "end".
//!
//! Usage: `mqtt-rust-client HOST PORT VERSION NAME`, with version 4 (3.1.1) or 5. It subscribes to
//! `NAME/in` and publishes to `NAME/out`. It prints the Session Present flag, and a line for each
//! acknowledged publish.

use std::env::args;

const PACKET_BYTES_MAX: u32 = 200_000;
const SESSION_SECS: u32 = 100;

/// A macro, because rumqttc's modules for the two versions have the same names but different types.
macro_rules! echo {
    ($mqtt:ident, $options:expr, $name:expr) => {{
        use $mqtt::mqttbytes::QoS;
        use $mqtt::{Client, Event, Incoming};

        let (client, mut connection) = Client::new($options, 100);
        for event in connection.iter() {
            match event.expect("the connection failed") {
                Event::Incoming(Incoming::ConnAck(answer)) => {
                    println!("session {}", answer.session_present);
                    client.try_subscribe(format!("{}/in", $name), QoS::ExactlyOnce).expect("the request queue is full");
                }
                Event::Incoming(Incoming::SubAck(_)) => println!("subscribed"),
                Event::Incoming(Incoming::Publish(message)) if &message.payload[..] == b"end" => {
                    client.try_disconnect().expect("the request queue is full");
                }
                Event::Incoming(Incoming::Publish(message)) => {
                    let to = format!("{}/out", $name);
                    let payload = message.payload.to_vec();
                    client.try_publish(to, message.qos, false, payload).expect("the request queue is full");
                }
                Event::Incoming(Incoming::PubAck(_) | Incoming::PubComp(_)) => println!("acknowledged"),
                Event::Outgoing(rumqttc::Outgoing::Disconnect) => break,
                _ => {}
            }
        }
    }};
}

fn main() {
    let given: Vec<String> = args().skip(1).collect();
    let [host, port, version, name] = &given[..] else { panic!("HOST PORT VERSION NAME") };
    let port = port.parse().expect("PORT must be a number");
    if version == "5" {
        use rumqttc::v5;
        let mut options = v5::MqttOptions::new(name, host, port);
        options.set_clean_start(false).set_session_expiry_interval(Some(SESSION_SECS));
        options.set_max_packet_size(Some(PACKET_BYTES_MAX));
        echo!(v5, options, name);
    } else {
        let mut options = rumqttc::MqttOptions::new(name, host, port);
        options.set_clean_session(false);
        options.set_max_packet_size(PACKET_BYTES_MAX as usize, PACKET_BYTES_MAX as usize);
        echo!(rumqttc, options, name);
    }
}
