//! Fuzzes the reader of stream snapshots. The input is read as an archive, and as the content of a
//! well-formed Snappy stream, whose checksums the fuzzer could not guess.
#![no_main]

use std::io::Write;

use jetstream::{ArchiveEntry, ArchiveReader, EntryLimits};
use libfuzzer_sys::fuzz_target;

const LIMITS: EntryLimits = EntryLimits { record_bytes: 1 << 20, state_bytes: 1 << 20 };

fuzz_target!(|data: &[u8]| {
    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(data).expect("writing to memory succeeds");
    let framed = encoder.into_inner().expect("writing to memory succeeds");
    for rest in [data, &framed[..]] {
        let mut reader = ArchiveReader::default();
        reader.push(&ArchiveEntry::encode_all([ArchiveEntry::Header]));
        reader.push(rest);
        while let Ok(Some(_)) = reader.next_entry(LIMITS) {}
    }
    // This magic number selects the format of nats-server.
    let mut magic = snap::write::FrameEncoder::new(Vec::new());
    magic.write_all(b"NATSARC1").expect("writing to memory succeeds");
    let mut reader = ArchiveReader::default();
    reader.push(&magic.into_inner().expect("writing to memory succeeds"));
    reader.push(&framed);
    while let Ok(Some(_)) = reader.next_entry(LIMITS) {}
});
