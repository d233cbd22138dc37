//! Fuzzes record batches and their four kinds of compression.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| decoders::record_batches(data));
