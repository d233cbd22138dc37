//! Fuzzes the sessions of AMQP, Kafka and NATS, including the JetStream API.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| decoders::client_sessions(data));
