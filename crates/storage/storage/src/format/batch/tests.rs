//! Tests of batch encoding and of the validation of client batches.

use proptest::prelude::*;

use super::*;
use crate::format::compression;

fn tail(key: Option<&[u8]>, value: Option<&[u8]>, headers: &[(&[u8], Option<&[u8]>)]) -> Bytes {
    let mut out = BytesMut::new();
    let mut put = |bytes: Option<&[u8]>| match bytes {
        None => put_varint(&mut out, -1),
        Some(bytes) => {
            put_varint(&mut out, bytes.len() as i32);
            out.extend_from_slice(bytes);
        }
    };
    put(key);
    put(value);
    put_varint(&mut out, headers.len() as i32);
    for (name, value) in headers {
        for bytes in [Some(*name), *value] {
            match bytes {
                None => put_varint(&mut out, -1),
                Some(bytes) => {
                    put_varint(&mut out, bytes.len() as i32);
                    out.extend_from_slice(bytes);
                }
            }
        }
    }
    out.freeze()
}

/// Builds a batch as a producer would, and applies `change` before computing the checksum.
fn client(codec: Codec, values: &[&[u8]], change: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let records = values.iter().enumerate();
    let plain = build(
        records.map(|(n, value)| EncodedRecord {
            offset: n as u64,
            timestamp_ms: 100 + n as i64,
            tail: tail(None, Some(value), &[]),
        }),
        BuiltBy::Client,
    );
    let body = compression::encode(codec, &plain[HEADER_BYTES..]).expect("memory");
    let mut bytes = [&plain[..HEADER_BYTES], &body].concat();
    let length = (bytes.len() - 12) as i32;
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[21..23].copy_from_slice(&(codec as i16).to_be_bytes());
    change(&mut bytes);
    let crc = crc32c::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    bytes.into()
}

fn checked(bytes: &Bytes) -> Result<CheckedBatch, BatchError> {
    check(bytes, &CheckLimits::default())
}

#[test]
fn batch_preserves_nulls_and_header_order() {
    let headers: [(&[u8], Option<&[u8]>); 3] =
        [(b"a", Some(b"")), (b"a", None), (b"", Some(b"\xff\x00"))];
    let batch = build(
        [
            EncodedRecord { offset: 7, timestamp_ms: 50, tail: tail(None, Some(b""), &headers) },
            EncodedRecord { offset: 9, timestamp_ms: 40, tail: tail(Some(b""), None, &[]) },
            EncodedRecord {
                offset: 12,
                timestamp_ms: i64::MAX,
                tail: tail(Some(b"k"), Some(b"v"), &[]),
            },
        ],
        BuiltBy::Broker,
    );
    assert!(is_broker_built(&batch));
    let header = BatchHeader::decode(&batch).expect("valid");
    assert_eq!((header.base, header.last(), header.count), (7, 12, 3));
    assert_eq!((header.base_timestamp_ms, header.max_timestamp_ms), (50, i64::MAX));
    let read = records(&batch).expect("valid");
    assert_eq!(
        read.iter().map(|r| (r.offset, r.timestamp_ms)).collect::<Vec<_>>(),
        [(7, 50), (9, 40), (12, i64::MAX)]
    );
    assert_eq!((&read[0].key, &read[0].value), (&None, &Some(Bytes::new())));
    assert_eq!((&read[1].key, &read[1].value), (&Some(Bytes::new()), &None));
    let names: Vec<_> = read[0].headers.iter().map(|(n, v)| (&n[..], v.as_deref())).collect();
    assert_eq!(names, headers);
}

#[test]
fn batch_matches_golden_bytes() {
    let batch = build(
        [EncodedRecord {
            offset: 1,
            timestamp_ms: 1_000,
            tail: tail(Some(b"k"), Some(b"v"), &[(b"h", None)]),
        }],
        BuiltBy::Client,
    );
    let expected: &[u8] = &[
        0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 61, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
        0, 0, 0, 3, 232, 0, 0, 0, 0, 0, 0, 3, 232, 255, 255, 255, 255, 255, 255, 255, 255, 255,
        255, 255, 255, 255, 255, 0, 0, 0, 1, 22, 0, 0, 0, 2, b'k', 2, b'v', 2, 2, b'h', 1,
    ];
    let mut without_crc = batch.to_vec();
    without_crc[17..21].fill(0);
    assert_eq!(without_crc, expected);
    assert_eq!(length(&batch), Some(batch.len()));
}

#[test]
fn check_accepts_every_codec_and_reports_timestamps() {
    for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let bytes = client(codec, &[b"one", b"two", b"three"], |_| {});
        let checked = checked(&bytes).expect("valid");
        assert_eq!((checked.count, checked.codec, checked.producer), (3, codec, None));
        assert_eq!((checked.min_timestamp_ms, checked.max_timestamp_ms), (100, 102));
        let moved = patched(&bytes, 1_000);
        let offsets: Vec<_> = records(&moved).expect("valid").iter().map(|r| r.offset).collect();
        assert_eq!(offsets, [1_000, 1_001, 1_002]);
        assert_eq!(BatchHeader::decode(&moved).expect("valid").leader_epoch, 0);
        assert_eq!(moved[16..], bytes[16..], "the remaining bytes are unchanged");
    }
}

#[test]
fn check_reports_the_specific_error() {
    let rejected = |change: fn(&mut Vec<u8>)| {
        checked(&client(Codec::None, &[b"one", b"two"], change)).expect_err("rejected")
    };
    assert_eq!(rejected(|bytes| bytes[16] = 1), BatchError::Magic(1));
    assert_eq!(rejected(|bytes| bytes[22] = 5), BatchError::Codec);
    for bit in (3..16).filter(|bit| *bit != 4) {
        let bytes = client(Codec::None, &[b"one"], |bytes| {
            bytes[21..23].copy_from_slice(&(1_u16 << bit).to_be_bytes());
        });
        assert!(matches!(checked(&bytes), Err(BatchError::Attributes(_))), "bit {bit}");
    }
    assert_eq!(rejected(|bytes| bytes[26] = 2), BatchError::Count);
    assert_eq!(rejected(|bytes| bytes[57..61].fill(0xff)), BatchError::Count);
    assert_eq!(rejected(|bytes| bytes[57..61].fill(0)), BatchError::Count);
    let more = |bytes: &mut Vec<u8>| {
        bytes[26] = 2;
        bytes[60] = 3;
    };
    assert_eq!(rejected(more), BatchError::Record, "fewer records than counted");
    let fewer = |bytes: &mut Vec<u8>| {
        bytes[26] = 0;
        bytes[60] = 1;
    };
    assert_eq!(rejected(fewer), BatchError::Count, "more records than counted");
    assert_eq!(rejected(|bytes| bytes[50] = 7), BatchError::Producer);
    assert_eq!(rejected(|bytes| bytes[11] -= 1), BatchError::Length);
    assert_eq!(rejected(|bytes| bytes[8..12].fill(0xff)), BatchError::Length);
    assert_eq!(rejected(|bytes| bytes.push(0)), BatchError::Length);
    let mut bytes = client(Codec::None, &[b"one"], |_| {}).to_vec();
    bytes[17] ^= 1;
    assert_eq!(checked(&bytes.into()), Err(BatchError::Checksum));
}

#[test]
fn check_enforces_batch_record_and_decompression_limits() {
    let limits = CheckLimits {
        batch_bytes: 1_000,
        message_bytes: 100,
        decode: DecodeLimits { bytes: 2 << 20, ratio: 100_000 },
        ..CheckLimits::default()
    };
    let long = [7; 101];
    let result = |codec, values: &[&[u8]]| check(&client(codec, values, |_| {}), &limits);
    assert_eq!(result(Codec::None, &[&long]), Err(BatchError::TooLarge(100)));
    assert_eq!(result(Codec::Zstd, &[&long]), Err(BatchError::TooLarge(100)));
    assert_eq!(result(Codec::None, &[&long[..100]; 10]), Err(BatchError::TooLarge(1_000)));
    let bomb = vec![0; 3 << 20];
    let expands = BatchError::Compression(DecodeError::TooLarge(2 << 20));
    assert_eq!(result(Codec::Zstd, &[&bomb]), Err(expands));
}

#[test]
fn check_limits_keys_and_headers() {
    let limits = CheckLimits { message_bytes: 100, headers: 4, ..CheckLimits::default() };
    let result = |tail: Bytes| {
        check(
            &build([EncodedRecord { offset: 0, timestamp_ms: 0, tail }], BuiltBy::Client),
            &limits,
        )
        .map(|_| ())
    };
    let long = vec![7; 100 + RECORD_METADATA_BYTES];
    let empty: (&[u8], Option<&[u8]>) = (b"", None);
    assert_eq!(result(tail(Some(&long[..1_000]), Some(&long[..100]), &[empty; 4])), Ok(()));
    assert_eq!(result(tail(None, None, &[empty; 5])), Err(BatchError::TooManyHeaders(4)));
    assert_eq!(result(tail(Some(&long), None, &[])), Err(BatchError::TooLarge(100)));
    assert_eq!(result(tail(None, None, &[(b"a", Some(&long))])), Err(BatchError::TooLarge(100)));
}

#[test]
fn check_limits_the_memory_of_decoded_records_and_headers() {
    let decoded_bytes = 10 * DECODED_RECORD_BYTES;
    let limits = CheckLimits { decoded_bytes, ..CheckLimits::default() };
    let empty: (&[u8], Option<&[u8]>) = (b"", None);
    let result = |records: u64, headers: usize| {
        let tail = tail(None, None, &vec![empty; headers]);
        check(
            &build(
                (0..records).map(|at| EncodedRecord { offset: at, timestamp_ms: 0, tail: &tail }),
                BuiltBy::Client,
            ),
            &limits,
        )
        .map(|_| ())
    };
    assert_eq!(result(10, 0), Ok(()));
    assert_eq!(result(11, 0), Err(BatchError::TooLarge(decoded_bytes)));
    assert_eq!(result(5, 3), Ok(()));
    assert_eq!(result(5, 4), Err(BatchError::TooLarge(decoded_bytes)));
}

#[test]
fn with_max_timestamp_corrects_the_header_and_the_checksum() {
    let right = client(Codec::Gzip, &[b"one", b"two"], |_| {});
    let unset = client(Codec::Gzip, &[b"one", b"two"], |bytes| bytes[35..43].fill(0xff));
    let max_timestamp_ms = checked(&unset).expect("valid").max_timestamp_ms;
    assert_eq!(with_max_timestamp(unset, max_timestamp_ms), right);
    let unchanged = with_max_timestamp(right.clone(), max_timestamp_ms);
    assert_eq!(unchanged.as_ptr(), right.as_ptr());
}

#[test]
fn without_preserves_offsets_and_producer() {
    let bytes = client(Codec::Gzip, &[b"one", b"two", b"three"], |bytes| {
        bytes[43..51].copy_from_slice(&77_i64.to_be_bytes());
        bytes[51..53].fill(0);
        bytes[53..57].fill(0);
    });
    let stored = patched(&bytes, 10);
    let left = without(&stored, |offset| offset != 11).expect("valid").expect("one is left");
    let before = BatchHeader::decode(&stored);
    let after = BatchHeader::decode(&left);
    let before = before.expect("valid");
    let after = after.expect("valid");
    assert_eq!((after.base, after.last(), after.count), (10, 12, 1));
    assert_eq!((before.producer_id, after.producer_id), (77, 77));
    assert_eq!(crc(&left), Some(after.crc));
    let read = records(&left).expect("valid");
    assert_eq!((read.len(), read[0].offset, read[0].timestamp_ms), (1, 11, 101));
    assert_eq!(read[0].value.as_deref(), Some(&b"two"[..]));
    assert_eq!(without(&stored, |_| true), Ok(None));
}

#[test]
fn control_filler_ends_at_last_scanned_offset() {
    let filler = control_filler(5..=99);
    let header = BatchHeader::decode(&filler).expect("valid");
    assert!(header.is_control());
    assert_eq!((header.base, header.last(), header.producer_id), (5, 99, -1));
    assert_eq!(crc(&filler), Some(header.crc));
    let records = records(&filler).expect("valid");
    assert_eq!((records.len(), records[0].offset), (1, 99));
    assert_eq!(records[0].key.as_deref(), Some(&[0, 0, 0, 0][..]));
}

proptest! {
    #[test]
    fn batch_round_trips_arbitrary_records(
        base in 0..u64::MAX / 2,
        records in prop::collection::vec(
            (0..1000_u64, any::<i64>(), prop::option::of(prop::collection::vec(any::<u8>(), 0..40)),
             prop::option::of(prop::collection::vec(any::<u8>(), 0..300))), 1..40),
    ) {
        let mut offset = base;
        let input: Vec<_> = records.iter().map(|(gap, time, key, value)| {
            let at = offset;
            offset += gap + 1;
            let tail = tail(key.as_deref(), value.as_deref(), &[(b"h", key.as_deref())]);
            EncodedRecord { offset: at, timestamp_ms: *time, tail }
        }).collect();
        let batch = build(input.iter().cloned(), BuiltBy::Broker);
        let read = super::records(&batch).expect("valid");
        prop_assert_eq!(read.len(), records.len());
        for ((read, given), (_, time, key, value)) in read.iter().zip(&input).zip(&records) {
            prop_assert_eq!(read.offset, given.offset);
            prop_assert_eq!(read.key.as_deref(), key.as_deref());
            prop_assert_eq!(read.value.as_deref(), value.as_deref());
            prop_assert_eq!(read.headers[0].1.as_deref(), key.as_deref());
            prop_assert_eq!(read.timestamp_ms, *time);
        }
    }

    #[test]
    fn check_does_not_panic_on_arbitrary_bytes(
        mut bytes in prop::collection::vec(any::<u8>(), 0..300),
        fix in any::<bool>(),
    ) {
        if fix && bytes.len() > HEADER_BYTES {
            let length = (bytes.len() - 12) as i32;
            bytes[8..12].copy_from_slice(&length.to_be_bytes());
            bytes[16] = 2;
            bytes[21] = 0;
            bytes[22] &= 7;
            let crc = crc32c::crc32c(&bytes[21..]);
            bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        }
        let bytes = Bytes::from(bytes);
        let passed = checked(&bytes).is_ok();
        let read = records(&bytes);
        prop_assert!(!passed || read.is_ok());
        let _ = without(&bytes, |offset| offset % 2 == 0);
    }

    #[test]
    fn checked_batch_is_always_decodable(
        codec in 0..5_usize,
        changes in prop::collection::vec((0..120_usize, any::<u8>()), 1..3),
        cut in prop::option::of(0..60_usize),
    ) {
        let codec = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd][codec];
        let bytes = client(codec, &[b"first", &[7; 40], b"", b"last"], |bytes| {
            for (at, byte) in changes {
                // Change only bytes that the checksum covers.
                let at = 21 + at % (bytes.len() - 21);
                bytes[at] = byte;
            }
            bytes.truncate(bytes.len() - cut.unwrap_or(0).min(bytes.len() - HEADER_BYTES));
            let length = (bytes.len() - 12) as i32;
            bytes[8..12].copy_from_slice(&length.to_be_bytes());
        });
        let Ok(passed) = checked(&bytes) else { return Ok(()) };
        let read = records(&patched(&bytes, 77)).expect("the batch passed validation");
        let offsets: Vec<_> = read.iter().map(|record| record.offset).collect();
        prop_assert_eq!(offsets, (77..77 + u64::from(passed.count)).collect::<Vec<_>>());
    }

    #[test]
    fn check_detects_flipped_bit_after_leader_epoch(byte in 16..300_usize, bit in 0..8_u8) {
        let good = client(Codec::None, &[&[7; 100], &[8; 100]], |_| {});
        let mut bad = good.to_vec();
        let byte = byte.min(bad.len() - 1);
        bad[byte] ^= 1 << bit;
        prop_assert!(checked(&bad.into()).is_err());
    }
}

#[test]
fn reseal_fixes_checksum_after_in_place_change() {
    let good = client(Codec::None, &[b"before"], |_| {});
    let mut bytes = BytesMut::from(&good[..]);
    let at = good.windows(6).position(|part| part == b"before").expect("the value is in the batch");
    bytes[at..at + 6].copy_from_slice(b"after!");
    let limits = CheckLimits::default();
    assert_eq!(check(&bytes.clone().freeze(), &limits), Err(BatchError::Checksum));
    reseal(&mut bytes);
    assert!(check(&bytes.freeze(), &limits).is_ok());
    reseal(&mut [0; 20]);
}
