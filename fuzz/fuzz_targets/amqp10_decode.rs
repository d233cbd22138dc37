//! Fuzzes the frames, values and messages of AMQP 1.0.
//!
//! The decoders must not panic, a checked value must be valid when it is written again, and the
//! parts of a bare message must add up to its bytes.

#![no_main]

use amqp10_codec::frame::{self, Layer};
use amqp10_codec::message::Sections;
use amqp10_codec::value;
use bytes::BytesMut;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    for layer in [Layer::Sasl, Layer::Amqp] {
        let mut buffer = BytesMut::from(data);
        while let Ok(Some(_)) = frame::decode(&mut buffer, layer, 8192) {}
    }
    let _ = frame::decode_control(data);
    if value::check(data).is_ok() {
        let mut again = BytesMut::new();
        value::take(&mut &*data).expect("a checked value").put(&mut again);
        assert_eq!(value::check(&again), Ok(again.len()));
    }
    if let Ok(Sections { before_payload, payload, footer, .. }) = Sections::parse(data) {
        assert!(data.ends_with(&[before_payload, payload, footer].concat()));
    }
});
