//! Decoder behavior on protocol violations and resource exhaustion attempts.

use bytes::{Bytes, BytesMut};
use nats_codec::headers::Headers;
use nats_codec::leaf::LeafDecoder;
use nats_codec::{ClientDecoder, ClientOp, DecodeError, Limits, ServerDecoder};

fn decode(bytes: &[u8]) -> Result<Option<ClientOp>, DecodeError> {
    ClientDecoder::default().decode(&mut BytesMut::from(bytes), &Limits::default())
}

#[test]
fn other_protocol_is_rejected_immediately() {
    let greetings: [&[u8]; 6] = [
        b"\x10\x10\x00\x04MQTT\x04\x02\x00\x3c\x00\x04abcd",
        b"AMQP\x00\x00\x09\x01",
        b"GET / HTTP/1.1\r\n",
        b"\x16\x03\x01\x02\x00\x01",
        b"\x00\x00\x00\x23\x00\x12",
        b"\r\n",
    ];
    for greeting in greetings {
        assert_eq!(decode(greeting), Err(DecodeError::UnknownOperation), "{greeting:?}");
    }
}

#[test]
fn error_without_text_can_be_split_within_its_line_end() {
    let start = || BytesMut::from("-ERR\r");
    let limits = Limits::default();
    assert_eq!(ClientDecoder::default().decode(&mut start(), &limits), Ok(None));
    assert_eq!(ServerDecoder::default().decode(&mut start(), &limits), Ok(None));
    assert_eq!(LeafDecoder::default().decode(&mut start(), &limits), Ok(None));
}

#[test]
fn incomplete_verb_waits_and_invalid_verb_is_rejected() {
    for start in ["", "P", "PU", "PUB", "PUB ", "hpu", "CONNECT {", "pub\ta", "PING\r", "-ERR '"] {
        assert_eq!(decode(start.as_bytes()), Ok(None), "{start:?}");
    }
    for start in ["X", "PX", "PUBX", "PUBLISH", "SUBS", "INFO {", "MSG a", "HM"] {
        assert_eq!(decode(start.as_bytes()), Err(DecodeError::UnknownOperation), "{start:?}");
    }
}

#[test]
fn operations_of_the_other_direction_are_unknown() {
    for line in ["INFO {}\r\n", "MSG a 1 0\r\n\r\n", "HMSG a 1 0 0\r\n\r\n"] {
        assert_eq!(decode(line.as_bytes()), Err(DecodeError::UnknownOperation), "{line:?}");
    }
    for line in ["CONNECT {}\r\n", "PUB a 0\r\n\r\n", "SUB a 1\r\n", "UNSUB 1\r\n"] {
        let got = ServerDecoder::default()
            .decode(&mut BytesMut::from(line.as_bytes()), &Limits::default());
        assert_eq!(got, Err(DecodeError::UnknownOperation), "{line:?}");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    let lines = [
        "PUB\r\n",
        "PUB a\r\n",
        "PUB a b c 1\r\n",
        "PUB a b c d e f g\r\n",
        "PUB a -1\r\n",
        "PUB a x\r\n",
        "PUB a 99999999999999999999\r\n",
        "HPUB a 1\r\n",
        "HPUB a 5 4\r\n",
        "HPUB a x 4\r\n",
        "HPUB a b c 1 1\r\n",
        "SUB a\r\n",
        "SUB a b c d\r\n",
        "UNSUB\r\n",
        "UNSUB 1 2 3\r\n",
        "PING x\r\n",
        "PONG x\r\n",
        "SUB\r\n",
    ];
    for line in lines {
        assert_eq!(decode(line.as_bytes()), Err(DecodeError::BadArguments), "{line:?}");
    }
    for line in ["CONNECT\r\n", "CONNECT x\r\n", "CONNECT []\r\n", "CONNECT {\"verbose\":1}\r\n"] {
        assert_eq!(decode(line.as_bytes()), Err(DecodeError::BadJson), "{line:?}");
    }
}

#[test]
fn deeply_nested_json_is_rejected_without_stack_overflow() {
    let line = format!("CONNECT {{\"a\":{}\r\n", "[".repeat(4000));
    assert_eq!(decode(line.as_bytes()), Err(DecodeError::BadJson));
}

#[test]
fn oversized_payload_is_rejected_from_the_control_line() {
    let limits = Limits { payload_max: 10, ..Limits::default() };
    for line in ["PUB a 11\r\n", "HPUB a 5 11\r\n", "PUB a 999999999999999999\r\n"] {
        let got = ClientDecoder::default().decode(&mut BytesMut::from(line.as_bytes()), &limits);
        assert_eq!(got, Err(DecodeError::PayloadTooLarge), "{line:?}");
    }
    let mut exact = BytesMut::from("PUB a 10\r\n0123456789\r\n");
    assert!(matches!(ClientDecoder::default().decode(&mut exact, &limits), Ok(Some(_))));
}

#[test]
fn control_line_is_limited_with_or_without_terminator() {
    let exact = format!("SUB {} 1\r\n", "a".repeat(4094));
    assert!(matches!(decode(exact.as_bytes()), Ok(Some(ClientOp::Subscribe(_)))));
    let long = format!("SUB {} 1\r\n", "a".repeat(4095));
    assert_eq!(decode(long.as_bytes()), Err(DecodeError::ControlLineTooLong));
    let endless = format!("SUB {}", "a".repeat(4200));
    assert_eq!(decode(endless.as_bytes()), Err(DecodeError::ControlLineTooLong));
    let blanks = format!("PUB {}", " ".repeat(4200));
    assert_eq!(decode(blanks.as_bytes()), Err(DecodeError::ControlLineTooLong));
}

#[test]
fn payload_must_end_at_the_announced_size() {
    for bytes in ["PUB a 2\r\nhello\r\n", "PUB a 2\r\nhi\n", "PUB a 2\r\nhi\rX", "PUB a 0\r\nP"] {
        assert_eq!(decode(bytes.as_bytes()), Err(DecodeError::UnterminatedPayload), "{bytes:?}");
    }
    assert_eq!(decode(b"PUB a 2\r\nhi\r"), Ok(None));
}

#[test]
fn fragmented_message_is_scanned_once() {
    // One megabyte in single bytes. Quadratic scanning would make the test time out.
    let payload = vec![b'\n'; 1 << 20];
    let mut wire = b"PUB a 1048576\r\n".to_vec();
    wire.extend_from_slice(&payload);
    wire.extend_from_slice(b"\r\n");
    let mut decoder = ClientDecoder::default();
    let mut buffer = BytesMut::new();
    let mut got = None;
    for byte in wire {
        assert_eq!(got, None);
        buffer.extend_from_slice(&[byte]);
        got = decoder.decode(&mut buffer, &Limits::default()).unwrap();
    }
    let Some(ClientOp::Publish(publish)) = got else { panic!("no message") };
    assert_eq!(publish.payload, payload);
}

#[test]
fn malformed_header_block_is_rejected() {
    let blocks = [
        "",
        "NATS/1.0",
        "NATS/1.0\r\n",
        "NATS/1.1\r\n\r\n",
        "NATS/1.00\r\n\r\n",
        "HTTP/1.1\r\n\r\n",
        "NATS/1.0\r\nkey\r\n\r\n",
        "NATS/1.0\r\n: v\r\n\r\n",
        "NATS/1.0\r\na b: v\r\n\r\n",
        "NATS/1.0 50\r\n\r\n",
        "NATS/1.0 x03\r\n\r\n",
        "NATS/1.0\r\na: b\r\n",
        "NATS/1.0\r\n\r\nmore",
        "NATS/1.0\r\n folded: v\r\n\r\n",
    ];
    for block in blocks {
        assert!(Headers::parse(&Bytes::from(block)).is_err(), "{block:?}");
    }
}
