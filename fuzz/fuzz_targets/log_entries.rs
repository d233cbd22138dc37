//! Fuzzes the content of replicated log entries and transfers, and the rows of streams and users.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| decoders::log_entries(data));
