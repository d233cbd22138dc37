//! Runs fuzz targets on mutations of their seeds, without instrumentation.

#[path = "../../../../../fuzz/fuzz_targets/decoders/mod.rs"]
mod decoders;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::Path;

/// The number of inputs for each directory of seeds.
const INPUTS: usize = 3_000;

fn run(target: fn(&[u8]), directory: &str) {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fuzz/seeds").join(directory);
    let files = std::fs::read_dir(directory).unwrap();
    let mut seeds: Vec<_> =
        files.map(|file| std::fs::read(file.unwrap().path()).unwrap()).collect();
    seeds.sort();
    for round in 0..INPUTS {
        let mut input = seeds[round % seeds.len()].clone();
        for change in 0..round / seeds.len() % 5 {
            let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((round, change));
            let [kind, byte, ..] = random.to_le_bytes();
            let at = (random >> 32) as usize % input.len();
            match kind % 8 {
                0 => input.truncate(at + 1),
                1 => input.insert(at, byte),
                2 => input[at] = 0xff,
                3 | 4 => input[at] = byte % 8,
                _ => input[at] ^= 1 << (byte % 8),
            }
        }
        assert!(std::panic::catch_unwind(|| target(&input)).is_ok(), "{}", input.escape_ascii());
    }
}

#[test]
fn target_cluster_frames_survives_mutated_seeds() {
    run(decoders::cluster_frames, "cluster_frames");
}

#[test]
fn target_log_entries_survives_mutated_seeds() {
    run(decoders::log_entries, "log_entries");
}

#[test]
fn target_record_batches_survives_mutated_seeds() {
    run(decoders::record_batches, "record_batches");
}

#[test]
fn target_handshakes_survives_mutated_seeds() {
    run(decoders::handshakes, "handshakes");
}

#[test]
fn target_leaf_compression_survives_mutated_seeds() {
    run(decoders::leaf_compression, "leaf_compression");
}

#[test]
fn target_expressions_survives_mutated_seeds() {
    run(decoders::expressions, "expressions");
}

#[test]
fn target_client_sessions_survives_mutated_seeds() {
    run(decoders::client_sessions, "client_sessions");
}
