//! Fuzzes the messages of Raft, of control connections and of shard channels.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| decoders::cluster_frames(data));
