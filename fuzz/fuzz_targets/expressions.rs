//! Fuzzes subjects, filters, transforms, regular expressions, password hashes and schedules.

#![no_main]

#[expect(dead_code, reason = "the module has the bodies of several targets")]
mod decoders;

libfuzzer_sys::fuzz_target!(|data: &[u8]| decoders::expressions(data));
