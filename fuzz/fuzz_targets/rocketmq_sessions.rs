//! Fuzzes the sessions of both RocketMQ protocols, including HTTP/2 and the compilation of filters.
//!
//! The broker accepts the client and rejects every other request. A session must not panic.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    match data.starts_with(b"PRI") {
        true => decoders::session(&rocketmq::Grpc::default(), data),
        false => decoders::session(&rocketmq::Remoting::default(), data),
    }
});
