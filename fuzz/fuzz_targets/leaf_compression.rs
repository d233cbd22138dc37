//! Fuzzes the S2 stream of a compressed leaf link.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| decoders::leaf_compression(data));
