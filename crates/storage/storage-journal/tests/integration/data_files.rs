//! Data files, compared with an in-memory model and tested with disk faults and corruption.

use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use proptest::prelude::*;
use storage::batch::{BuiltBy, EncodedRecord};
use storage::{LogId, Offset, Subjects, batch};
use storage_journal::files::FileId;
use storage_journal::files::data_file::{
    self, DataFile, DataFileError, DataFileKind, DataFileWriter, Entry, ExtentMeta, ExtentReader,
    FlushedBatch, RecordFilter,
};
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::vfs::Vfs;

const ID: FileId = FileId(1 << 32 | 7);

/// A batch of the model. An extent must behave like a list of these.
#[derive(Clone, Debug)]
struct Batch {
    base: Offset,
    last: Offset,
    max_timestamp_ms: i64,
    appended_ms: i64,
    subjects: Subjects,
    bytes: Bytes,
}

type Logs = Vec<(LogId, Vec<Batch>)>;

impl Batch {
    fn subject(&self, offset: Offset) -> &Subject {
        self.subjects.of((offset - self.base) as usize).expect("one for each")
    }

    fn entry(&self, log: LogId) -> Entry<'_> {
        Entry {
            log,
            base: self.base,
            last: self.last,
            max_timestamp_ms: self.max_timestamp_ms,
            appended_ms: self.appended_ms,
            subjects: &self.subjects,
            bytes: &self.bytes,
        }
    }
}

fn subject(text: &str) -> Subject {
    Subject::from_canonical(Bytes::copy_from_slice(text.as_bytes())).expect("canonical")
}

/// Builds a batch with records at these offsets, each with a value of `value_bytes`. The values are
/// random if that size is odd and above 100, so that a file can have blocks in both forms.
fn batch_bytes(offsets: impl IntoIterator<Item = Offset>, value_bytes: usize) -> Bytes {
    let mut tail = Vec::new();
    batch::put_varint(&mut tail, -1);
    batch::put_varint(&mut tail, value_bytes as i32);
    if value_bytes > 100 && value_bytes % 2 == 1 {
        tail.extend(Random::new(value_bytes as u128).bytes(value_bytes));
    } else {
        tail.put_bytes(b'v', value_bytes);
    }
    batch::put_varint(&mut tail, 0);
    batch::build(
        offsets.into_iter().map(|offset| EncodedRecord {
            offset,
            timestamp_ms: 1000,
            tail: tail.clone(),
        }),
        BuiltBy::Broker,
    )
}

/// Builds a batch with one record per subject in `names`.
fn make(base: Offset, names: &[&str], value_bytes: usize) -> Batch {
    let last = base + names.len() as u64 - 1;
    let subjects = match names.iter().all(|name| *name == names[0]) {
        true => Subjects::One(subject(names[0])),
        false => Subjects::Each(names.iter().map(|name| subject(name)).collect()),
    };
    let bytes = batch_bytes(base..=last, value_bytes);
    Batch { base, last, max_timestamp_ms: 5, appended_ms: 6, subjects, bytes }
}

/// Writes a data file and syncs the directory.
fn write(sim: &SimFs, id: FileId, kind: DataFileKind, logs: &Logs) -> Vec<ExtentMeta> {
    let vfs: Arc<dyn Vfs> = Arc::new(sim.clone());
    let mut writer = DataFileWriter::create(&vfs, id, kind).expect("new");
    let mut bytes = 0;
    for (log, batches) in logs {
        for batch in batches {
            writer.push(batch.entry(*log)).expect("in order");
            bytes += batch.bytes.len() as u64;
            assert_eq!(writer.bytes(), bytes);
        }
    }
    let extents = writer.finish().expect("the disk is sound");
    vfs.fsync_dir("").expect("the disk is sound");
    extents
}

fn open(sim: &SimFs, id: FileId, kind: DataFileKind) -> Result<DataFile, DataFileError> {
    let vfs: Arc<dyn Vfs> = Arc::new(sim.clone());
    DataFile::open(&vfs, id, kind)
}

fn verify(sim: &SimFs, id: FileId, kind: DataFileKind) -> Vec<data_file::Corruption> {
    let vfs: Arc<dyn Vfs> = Arc::new(sim.clone());
    data_file::verify(&vfs, id, kind)
}

/// The parameters of a group of batches in a random log.
#[derive(Clone, Debug)]
struct Shape {
    gap: u64,
    records: u64,
    /// `true` if only the first and the last record are present.
    hollow: bool,
    value_bytes: usize,
    times: (i64, i64),
    names: Vec<usize>,
    repeats: usize,
}

const NAMES: [&str; 7] = ["a", "", "a/b", "a/b/c", "$x/y", "b", "a-b"];

fn shape() -> impl Strategy<Value = Shape> {
    let value_bytes = prop_oneof![
        8 => 0..60_usize,
        3 => 3000..20_000_usize,
        1 => 66_000..140_000_usize,
    ];
    let repeats = prop_oneof![9 => Just(1_usize), 1 => 100..600_usize];
    let names = proptest::collection::vec(0..NAMES.len(), 1..4);
    let gap = prop_oneof![3 => Just(0_u64), 1 => 1..4_u64, 1 => 1000..1_u64 << 40];
    (gap, 1..6_u64, any::<bool>(), value_bytes, (-50..50_i64, 0..50_i64), names, repeats).prop_map(
        |(gap, records, hollow, value_bytes, times, names, repeats)| {
            // Avoid combining large values with many batches, which would only be slow.
            let repeats = if value_bytes < 60 { repeats } else { 1 };
            Shape { gap, records, hollow, value_bytes, times, names, repeats }
        },
    )
}

fn log(first: Offset, shapes: &[Shape], one_subject: bool) -> Vec<Batch> {
    let mut batches = Vec::new();
    let mut next = first;
    for shape in shapes {
        for repeat in 0..shape.repeats {
            let base = next + if repeat == 0 { shape.gap } else { repeat as u64 % 2 };
            let last = base + shape.records - 1;
            let mut offsets: Vec<_> = (base..=last).collect();
            if shape.hollow {
                offsets.retain(|offset| *offset == base || *offset == last);
            }
            let name = |at: usize| match one_subject {
                true => subject(NAMES[0]),
                false => subject(NAMES[shape.names[(at + repeat) % shape.names.len()]]),
            };
            let subjects = if one_subject || shape.names.len() == 1 {
                Subjects::One(name(0))
            } else {
                Subjects::Each((0..shape.records as usize).map(name).collect())
            };
            batches.push(Batch {
                base,
                last,
                max_timestamp_ms: shape.times.0 + repeat as i64 % 7,
                appended_ms: shape.times.1 + repeat as i64 / 50,
                subjects,
                bytes: batch_bytes(offsets, shape.value_bytes),
            });
            next = last + 1;
        }
    }
    batches
}

fn logs(count: Range<usize>) -> impl Strategy<Value = Logs> {
    let one = (0..1000_u64, proptest::collection::vec(shape(), 1..8), prop::bool::weighted(0.3));
    proptest::collection::vec(one, count).prop_map(|all| {
        let made = (1..).step_by(3).zip(all);
        made.map(|(id, (first, shapes, one))| (LogId(id), log(first, &shapes, one))).collect()
    })
}

fn filters() -> Vec<Filter> {
    let mut filters = vec![Filter::everything(WildcardScope::All)];
    for text in ["#", "a", "a/#", "+", "a/+", "+/b/#", "zzz", "$x/#"] {
        filters.push(Filter::mqtt(&Bytes::from_static(text.as_bytes())).expect("valid"));
    }
    filters
}

/// Returns a sample of offsets at batch boundaries.
fn corners(batches: &[Batch], random: &mut Random) -> Vec<Offset> {
    let mut all = vec![0, Offset::MAX, batches[batches.len() - 1].last + 1];
    for _ in 0..6 {
        let batch = &batches[random.below(batches.len() as u64) as usize];
        all.extend([batch.base.saturating_sub(1), batch.base, batch.last, batch.last + 1]);
    }
    all
}

fn assert_same(flushed: &FlushedBatch, batch: &Batch) {
    assert_eq!((flushed.base, flushed.last), (batch.base, batch.last));
    assert_eq!(flushed.bytes, batch.bytes);
    assert_eq!(flushed.max_timestamp_ms, batch.max_timestamp_ms);
    assert_eq!(flushed.appended_ms, batch.appended_ms);
    for offset in batch.base..=batch.last {
        let shown = flushed.subjects.of((offset - batch.base) as usize);
        assert_eq!(shown, Some(batch.subject(offset)));
    }
}

fn check_batches(reader: &ExtentReader<'_>, batches: &[Batch], random: &mut Random) {
    for from in corners(batches, random) {
        let at = batches.partition_point(|batch| batch.last < from);
        let max_bytes = [0, 100, 70_000, 400_000][random.below(4) as usize];
        let read = reader.read(from, max_bytes).expect("valid");
        assert_eq!(read.is_empty(), at == batches.len());
        for (flushed, batch) in read.iter().zip(&batches[at..]) {
            assert_same(flushed, batch);
        }
        let bytes: usize = read.iter().map(|flushed| flushed.bytes.len()).sum();
        assert!(read.len() <= 1 || bytes <= max_bytes);

        let timestamp_ms = random.below(120) as i64 - 60;
        let found = reader.at_or_after(from, timestamp_ms).expect("valid");
        let wanted = batches[at..].iter().find(|batch| batch.max_timestamp_ms >= timestamp_ms);
        match (found, wanted) {
            (None, None) => {}
            (Some(found), Some(wanted)) => assert_same(&found, wanted),
            (found, wanted) => panic!("{found:?} for {wanted:?}"),
        }
    }
    let mut from = 0;
    let mut all = Vec::new();
    while let Some(last) = all.last().map_or(Some(0), |_: &FlushedBatch| Some(from)) {
        let read = reader.read(last, 100_000).expect("valid");
        let Some(end) = read.last() else { break };
        from = end.last + 1;
        all.extend(read);
    }
    assert_eq!(all.len(), batches.len());
    all.iter().zip(batches).for_each(|(flushed, batch)| assert_same(flushed, batch));
    for clock_ms in [-1, 10, 25, 40, 1000] {
        let young = batches.iter().find(|batch| batch.appended_ms >= clock_ms);
        let start = reader.first_appended_since(clock_ms);
        assert_eq!(start.is_some(), young.is_some());
        assert!(start.zip(young).is_none_or(|(start, young)| start <= young.base));
    }
}

fn check_search(reader: &ExtentReader<'_>, batches: &[Batch], random: &mut Random) {
    let records: Vec<(Offset, &Subject)> = batches
        .iter()
        .flat_map(|batch| (batch.base..=batch.last).map(|at| (at, batch.subject(at))))
        .collect();
    let modulus = random.below(4);
    let is_hidden = move |offset: Offset| !offset.is_multiple_of(modulus + 1);
    let hidden: Option<&dyn Fn(Offset) -> bool> =
        if random.chance(50) { None } else { Some(&is_hidden) };
    let shown = |at: &Offset| hidden.is_none_or(|hidden| !hidden(*at));
    for filter in filters() {
        let wanted = RecordFilter { filter: &filter, hidden };
        let hits: Vec<Offset> = records
            .iter()
            .filter(|(at, name)| shown(at) && filter.matches(name))
            .map(|(at, _)| *at)
            .collect();
        for from in corners(batches, random) {
            let next = reader.next(from, &wanted).expect("valid");
            assert_eq!(next, hits.iter().copied().find(|at| *at >= from), "{filter:?} {from}");
            let last = reader.last_before(from, &wanted).expect("valid");
            assert_eq!(last, hits.iter().copied().rfind(|at| *at < from), "{filter:?} {from}");
            let end = from.saturating_add(random.below(3000));
            let within: Vec<_> =
                hits.iter().copied().filter(|at| (from..end).contains(at)).collect();
            assert_eq!(reader.count(from..end, &wanted).expect("valid"), within.len() as u64);
            let limit = random.below(20) as usize;
            let mut found = vec![77];
            reader.offsets(from..end, &wanted, limit, &mut found).expect("valid");
            assert_eq!(found[1..], within[..limit.min(within.len())]);
        }
        assert_eq!(reader.count(0..Offset::MAX, &wanted).expect("valid"), hits.len() as u64);
    }
    let mut names: Vec<_> =
        records.iter().filter(|(at, _)| shown(at)).map(|(_, name)| *name).collect();
    names.sort();
    names.dedup();
    let lasts = reader.last_per_subject(hidden).expect("valid");
    assert_eq!(lasts.iter().map(|(name, _)| name).collect::<Vec<_>>(), names);
    for (name, last) in &lasts {
        let own: Vec<_> =
            records.iter().filter(|(at, one)| *one == name && shown(at)).map(|one| one.0).collect();
        assert_eq!(Some(last), own.last());
    }
}

fn check_data_file(sim: &SimFs, kind: DataFileKind, logs: &Logs, seed: u64) {
    let extents = write(sim, ID, kind, logs);
    assert_eq!(verify(sim, ID, kind), []);
    let data_file = open(sim, ID, kind).expect("valid");
    assert_eq!(data_file.disk_bytes(), sim.bytes() as u64);
    assert_eq!(data_file.directory().expect("valid"), extents);
    assert_eq!(extents.len(), logs.len());
    let mut random = Random::new(seed.into());
    for (info, (log, batches)) in extents.iter().zip(logs) {
        let records: u64 = batches.iter().map(|batch| batch.last - batch.base + 1).sum();
        let bytes: u64 = batches.iter().map(|batch| batch.bytes.len() as u64).sum();
        let first = &batches[0];
        let last = &batches[batches.len() - 1];
        assert_eq!((info.log, info.base, info.last), (*log, first.base, last.last));
        assert_eq!((info.records, info.bytes), (records, bytes));
        let appended = || batches.iter().map(|batch| batch.appended_ms);
        assert_eq!(Some(info.appended_ms), appended().max());
        assert_eq!(Some(info.oldest_appended_ms), appended().min());
        let newest = batches.iter().map(|batch| batch.max_timestamp_ms).max();
        assert_eq!(Some(info.max_timestamp_ms), newest);
        let same = batches
            .iter()
            .flat_map(|batch| (batch.base..=batch.last).map(|at| batch.subject(at)))
            .all(|name| name == first.subject(first.base));
        assert_eq!(info.one_subject.as_ref(), same.then(|| first.subject(first.base)));
        let index = data_file.index(info.section).expect("valid");
        assert_eq!(index.log(), *log);
        let reader = data_file.reader(&index);
        check_batches(&reader, batches, &mut random);
        check_search(&reader, batches, &mut random);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn pack_matches_model(logs in logs(0..5), seed in any::<u64>()) {
        check_data_file(&SimFs::new(seed), DataFileKind::Pack, &logs, seed);
    }

    #[test]
    fn dedicated_file_matches_model(
        logs in logs(1..2),
        seed in any::<u64>(),
    ) {
        let sim = SimFs::new(seed);
        let kind = DataFileKind::Dedicated { base: logs[0].1[0].base };
        check_data_file(&sim, kind, &logs, seed);
    }
}

/// Returns a log whose columns are many times longer than one read of a scan.
fn long_log() -> Vec<Batch> {
    let mut random = Random::new(3);
    let mut base = 0;
    let mut batches = Vec::new();
    for at in 0..6000 {
        let names: Vec<String> = (0..=random.below(3))
            .map(|_| match random.below(2000) {
                0 => "rare/one".to_owned(),
                other => format!("s/{}", other % 300),
            })
            .collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        base += random.below(2);
        let mut batch = make(base, &names, 40);
        batch.max_timestamp_ms = at + random.below(40) as i64;
        batch.appended_ms = at;
        base = batch.last + 1;
        batches.push(batch);
    }
    batches
}

#[test]
fn column_scan_finds_rare_subject_in_both_directions() {
    let sim = SimFs::new(1);
    let batches = long_log();
    let kind = DataFileKind::Dedicated { base: batches[0].base };
    let extents = write(&sim, ID, kind, &vec![(LogId(1), batches.clone())]);
    assert_eq!(verify(&sim, ID, kind), []);
    let data_file = open(&sim, ID, kind).expect("valid");
    let index = data_file.index(extents[0].section).expect("valid");
    assert!(index.subject_count() > 290 && index.memory_bytes() < 10_000);
    let reader = data_file.reader(&index);
    let filter = Filter::literal(&subject("rare/one"));
    let wanted = RecordFilter::matching(&filter);
    let mut rare: Vec<Offset> = Vec::new();
    for batch in &batches {
        rare.extend(
            (batch.base..=batch.last).filter(|at| batch.subject(*at).as_bytes() == b"rare/one"),
        );
    }
    assert!(rare.len() > 2, "{rare:?}");
    let mut ahead = Vec::new();
    let mut back = Vec::new();
    let mut from = 0;
    while let Some(found) = reader.next(from, &wanted).expect("valid") {
        ahead.push(found);
        from = found + 1;
    }
    let mut before = Offset::MAX;
    while let Some(found) = reader.last_before(before, &wanted).expect("valid") {
        back.insert(0, found);
        before = found;
    }
    assert_eq!(ahead, rare);
    assert_eq!(back, rare);
    let mut random = Random::new(1);
    check_search(&reader, &batches, &mut random);
    check_batches(&reader, &batches, &mut random);
}

#[test]
fn data_file_writer_rejects_unsorted_or_inconsistent_batches() {
    let vfs: Arc<dyn Vfs> = Arc::new(SimFs::new(1));
    let good = make(10, &["a", "b"], 3);
    let each = Subjects::Each([subject("a")].into());
    let twice = [&good.bytes[..], &good.bytes[..]].concat();
    let entry = good.entry(LogId(2));
    let after = make(11, &["a"], 3);
    type Case<'a> = (&'static str, DataFileKind, Entry<'a>);
    let dedicated = DataFileKind::Dedicated { base: 10 };
    let cases: [Case<'_>; 8] = [
        ("an earlier log", DataFileKind::Pack, Entry { log: LogId(1), ..entry }),
        ("the same offsets", DataFileKind::Pack, entry),
        ("an overlap", DataFileKind::Pack, after.entry(LogId(2))),
        ("another base", DataFileKind::Pack, Entry { base: 9, log: LogId(3), ..entry }),
        ("another last", DataFileKind::Pack, Entry { last: 12, log: LogId(3), ..entry }),
        ("too few subjects", DataFileKind::Pack, Entry { subjects: &each, log: LogId(3), ..entry }),
        ("two batches", DataFileKind::Pack, Entry { bytes: &twice, log: LogId(3), ..entry }),
        ("another log", dedicated, Entry { log: LogId(3), ..entry }),
    ];
    for (sequence, (case, kind, bad)) in (0..).zip(cases) {
        let id = FileId::new(1, sequence);
        let mut writer = DataFileWriter::create(&vfs, id, kind).expect("new");
        writer.push(entry).expect("good");
        let rejected = writer.push(bad).expect_err(case);
        assert_eq!(rejected.kind(), std::io::ErrorKind::InvalidInput, "{case}");
        assert!(writer.push(make(90, &["a"], 3).entry(LogId(9))).is_err(), "after an error");
        assert!(writer.finish().is_err(), "after an error");
    }
    let id = FileId::new(2, 1);
    let mut writer =
        DataFileWriter::create(&vfs, id, DataFileKind::Dedicated { base: 11 }).expect("new");
    assert!(writer.push(entry).is_err(), "below the base offset in the file name");
    assert!(
        DataFileWriter::create(&vfs, id, DataFileKind::Dedicated { base: 11 }).is_err(),
        "exists"
    );
}

/// Returns logs with one subject, with several subjects, and with an offset gap. The last is compressed.
fn small() -> Logs {
    let mut late = make(9, &["a/b", "c", "a/b"], 5);
    late.max_timestamp_ms = -2;
    late.appended_ms = 70;
    vec![
        (LogId(1), vec![make(5, &["a", "a"], 4)]),
        (LogId(2), vec![make(0, &["c", "a/b"], 0), late]),
        (LogId(700), vec![make(1 << 40, &["x"], 100), make((1 << 40) + 1, &["x"], 100)]),
    ]
}

#[test]
fn verify_finds_every_flipped_bit_in_pack() {
    let sim = SimFs::new(1);
    write(&sim, ID, DataFileKind::Pack, &small());
    every_flip_is_found(&sim, DataFileKind::Pack, |_, _| true);
}

#[test]
fn verify_finds_every_flipped_bit_in_dedicated_file() {
    let sim = SimFs::new(1);
    let kind = DataFileKind::Dedicated { base: 0 };
    write(&sim, ID, kind, &vec![small().remove(1)]);
    every_flip_is_found(&sim, kind, |_, _| true);
}

#[test]
fn verify_finds_flipped_bits_in_long_columns_and_all_blocks() {
    let sim = SimFs::new(1);
    let mut batches = long_log();
    batches.truncate(1200);
    write(&sim, ID, DataFileKind::Pack, &vec![(LogId(1), batches)]);
    let mut random = Random::new(9);
    every_flip_is_found(&sim, DataFileKind::Pack, |_, bit| bit == 3 && random.below(60) == 0);
}

fn every_flip_is_found(sim: &SimFs, kind: DataFileKind, mut picked: impl FnMut(usize, u8) -> bool) {
    assert_eq!(verify(sim, ID, kind), []);
    for name in data_file::names(ID, kind) {
        let length = sim.contents(&name).expect("exists").len();
        let mut flips = 0;
        for (byte, bit) in (0..length).flat_map(|byte| (0..8).map(move |bit| (byte, bit))) {
            if !picked(byte, bit) {
                continue;
            }
            flips += 1;
            assert!(sim.flip_bit(&name, byte, bit));
            let found = verify(sim, ID, kind);
            assert!(
                found.iter().any(|corruption| corruption.file == name),
                "{name} {byte} {bit}: {found:?}"
            );
            assert!(sim.flip_bit(&name, byte, bit));
        }
        assert!(flips > 100);
    }
    assert_eq!(verify(sim, ID, kind), []);
}

#[test]
fn verify_detects_truncated_or_extended_data_file() {
    for kind in [DataFileKind::Pack, DataFileKind::Dedicated { base: 0 }] {
        let sim = SimFs::new(1);
        let logs = if kind == DataFileKind::Pack { small() } else { vec![small().remove(1)] };
        write(&sim, ID, kind, &logs);
        for changed in data_file::names(ID, kind) {
            let length = sim.contents(&changed).expect("exists").len();
            for wanted in (0..length).chain([length + 1, length + 4096]) {
                let other = SimFs::new(2);
                for name in data_file::names(ID, kind) {
                    let mut bytes = sim.contents(&name).expect("exists");
                    if name == changed {
                        bytes.resize(wanted, 0);
                    }
                    other.create(&name).expect("new").pwrite(&bytes, 0).expect("writes");
                }
                let found = verify(&other, ID, kind);
                assert!(!found.is_empty(), "{changed} of {wanted} bytes");
            }
        }
    }
}

#[test]
fn data_file_under_another_name_is_rejected() {
    let sim = SimFs::new(1);
    let kind = DataFileKind::Dedicated { base: 0 };
    let other = FileId(8);
    write(&sim, ID, kind, &vec![small().remove(1)]);
    write(&sim, other, kind, &vec![small().remove(1)]);
    for (to, from) in data_file::names(ID, kind).zip(data_file::names(other, kind)) {
        sim.rename(&from, &to).expect("exists");
    }
    assert!(matches!(open(&sim, ID, kind), Err(DataFileError::Corrupt(_))));
    write(&sim, other, DataFileKind::Pack, &small());
    let moved = data_file::names(ID, DataFileKind::Pack).next().expect("has one");
    sim.rename(&data_file::names(other, DataFileKind::Pack).next().expect("has one"), &moved)
        .expect("exists");
    assert!(matches!(open(&sim, ID, DataFileKind::Pack), Err(DataFileError::Corrupt(_))));
}

#[test]
fn corrupt_block_fails_only_its_own_reads() {
    let sim = SimFs::new(1);
    let batches: Vec<_> = (0..4).map(|at| make(at, &["a"], 70_001)).collect();
    let kind = DataFileKind::Dedicated { base: 0 };
    let extents = write(&sim, ID, kind, &vec![(LogId(1), batches.clone())]);
    let data = data_file::names(ID, kind).next().expect("has one");
    let position = 2 * batches[0].bytes.len();
    assert!(sim.flip_bit(&data, position + 100, 0));
    let data_file = open(&sim, ID, kind).expect("header and footer are sound");
    let index = data_file.index(extents[0].section).expect("valid");
    let reader = data_file.reader(&index);
    let bases = |from| -> Result<Vec<_>, _> {
        reader.read(from, usize::MAX).map(|all| all.iter().map(|one| one.base).collect())
    };
    assert_eq!(bases(0).expect("the blocks before the corruption"), [0, 1]);
    assert_eq!(bases(3).expect("the block after the corruption"), [3]);
    match bases(2) {
        Err(DataFileError::Corrupt(corruption)) => {
            assert_eq!((corruption.file, corruption.position), (data, position as u64));
        }
        other => panic!("{other:?}"),
    }
    let filter = Filter::everything(WildcardScope::All);
    let next = reader.next(2, &RecordFilter::matching(&filter)).expect("the columns are sound");
    assert_eq!(next, Some(2));
}

#[test]
fn data_file_rejects_out_of_bounds_sections() {
    let sim = SimFs::new(1);
    let extents = write(&sim, ID, DataFileKind::Pack, &small());
    let data_file = open(&sim, ID, DataFileKind::Pack).expect("valid");
    let (position, length) = extents[0].section;
    for section in [
        (0, length),
        (position, 0),
        (position, 39),
        (position, length - 1),
        (position, u32::MAX),
        (u64::MAX, length),
        (u64::MAX - 10, u32::MAX),
        (extents[2].section.0, length + 500),
    ] {
        assert!(matches!(data_file.index(section), Err(DataFileError::Corrupt(_))), "{section:?}");
    }
}

#[test]
fn finished_data_file_survives_power_loss_and_partial_one_is_removable() {
    let mut finished = 0;
    for seed in 0..120 {
        let sim = SimFs::new(seed);
        let vfs: Arc<dyn Vfs> = Arc::new(sim.clone());
        let kind =
            if seed % 2 == 0 { DataFileKind::Pack } else { DataFileKind::Dedicated { base: 0 } };
        sim.die_after(seed / 2 % 16);
        let done = (|| {
            let mut writer = DataFileWriter::create(&vfs, ID, kind)?;
            for base in 0..3 {
                writer.push(make(base, &["a"], 900_001).entry(LogId(1)))?;
            }
            writer.finish()?;
            vfs.fsync_dir("")
        })();
        let sim = sim.crash(CrashModel::Kill).crash(CrashModel::Power);
        let found = verify(&sim, ID, kind);
        if done.is_ok() {
            finished += 1;
            assert_eq!(found, [], "seed {seed}");
        }
        for name in data_file::names(ID, kind) {
            if let Err(error) = sim.remove(&name) {
                assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
            }
        }
        assert!(sim.list("").expect("alive").is_empty());
    }
    assert!((10..110).contains(&finished), "{finished}");
}

#[test]
fn data_file_write_fails_on_disk_faults_and_survives_short_writes() {
    let logs = [(LogId(1), (0..4).map(|at| make(at, &["a"], 600_001)).collect::<Vec<_>>())];
    let write = |fault, after| {
        let sim = SimFs::new(after);
        let vfs: Arc<dyn Vfs> = Arc::new(sim.clone());
        let mut writer = DataFileWriter::create(&vfs, ID, DataFileKind::Pack).expect("new");
        sim.inject(fault, after);
        let pushed = logs[0].1.iter().try_for_each(|batch| writer.push(batch.entry(LogId(1))));
        pushed.and_then(|()| writer.finish()).map(|_| verify(&sim, ID, DataFileKind::Pack))
    };
    assert!(write(Fault::NoSpace, 0).is_err() && write(Fault::NoSpace, 3).is_err());
    assert!(write(Fault::SyncFails, 0).is_err());
    for after in 0..5 {
        assert_eq!(write(Fault::ShortWrite, after).expect("continues after the short write"), []);
    }
}

/// [`small`] as a pack in format 3.
const GOLDEN: [&str; 42] = [
    "524d51554e495400040001000000000000000000000000000700000001000000",
    "000000000000000000000000000000006602000000000000000000004b62bf43",
    "0000000000000005000000470000000002090012170080000000010000000000",
    "0003e800000000000003e8ffffffffffffffffffffffffffff00000002140000",
    "0001087676767600140000020108767676760000000000000000000000003f00",
    "000000021440a8cf00800000000100000000000003e800000000000003e8ffff",
    "ffffffffffffffffffffffff000000020c0000000100000c0000020100000000",
    "0000000000090000005500000000028b81a69100800000000200000000000003",
    "e800000000000003e8ffffffffffffffffffffffffffff000000031600000001",
    "0a76767676760016000002010a76767676760016000004010a76767676760028",
    "b52ffd605400cd0100f8000001009e0000000002800003e800ff00000001d601",
    "00000001c8017600010b001c2400185a661dc85800d207878174d0162cfc224a",
    "068828b52ffd60770035060002091e29704dd201303a577fdde6e34aecf8f51f",
    "3e9481c1a387502caf0e91779c8e7cfdfec13ec89235bb650affff1386e77409",
    "e1a8ba487fe2655f5004e86f358e33dd766c6ba93050b9431e0600612b7d7eeb",
    "c748a191ff36769e0fb634544598aefbeec8fe170ac9a6194cebfcd9ef1c7fe7",
    "d4d75fcea1a30423002005b0e4ab7c201f6446332b3a1b20852fc81806d69aac",
    "239a071f88b89330303018180c048301222ae34032b0b6ca0c89dcc790cf57f9",
    "8081c1c06060303018180c0c064110e61c17d0000000178a234f770100000000",
    "0000c3a790637cff329501000000010000000100000001000000000000004000",
    "0000000000000400000000000000050000000000000006000000000000000200",
    "0000000000000500000000000000060000000000000053000000a388468e0100",
    "000004000000947648510000000053000000010000006100010000ffff8dc801",
    "0000000200000004000000020000000000000093000000000000001100000000",
    "00000000000000000000000b0000000000000005000000000000000500000000",
    "0000004600000000000000ac0000000560286c0200000011000000aaf3ac1300",
    "000000ac0000000300000001000000612f62630001007f07020d800101010200",
    "01010100fbc9c988010000000100000001000000bc020000000000003f010000",
    "0000000008000000000000000000000000010000010000000001000002000000",
    "000000000500000000000000060000000000000043000000ec400dce02000000",
    "08000000c282fda6000000005401000001000000780000000000000000010000",
    "0000000000050000000000000006000000000000000200000000000000530000",
    "0000000000530000000000000000000000000000000500000000000000060000",
    "0000000000060000000000000066020000000000007500000001000000610200",
    "00000000000000000000000000000b000000000000000500000000000000ac00",
    "000000000000ac00000000000000000000000000000005000000000000004600",
    "0000000000000600000000000000db0200000000000089000000ffffffffbc02",
    "0000000000000000000000010000010000000001000002000000000000005401",
    "0000000000004300000000000000000000000000000005000000000000000600",
    "0000000000000600000000000000640300000000000079000000010000007807",
    "000000010000006602000000000000dd03000000000000220100000000000003",
    "00000000000000a4f4989c0000000000000000b22629e9524d51554e454e44",
];

#[test]
fn data_file_format_matches_golden_bytes() {
    let sim = SimFs::new(1);
    let extents = write(&sim, ID, DataFileKind::Pack, &small());
    let name = data_file::names(ID, DataFileKind::Pack).next().expect("has one");
    let written = sim.contents(&name).expect("exists");
    let hex = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(written.chunks(32).map(hex).collect::<Vec<_>>(), GOLDEN);

    let old = SimFs::new(2);
    let digits = GOLDEN.concat();
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("digits");
    let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
    old.create(&name).expect("new").pwrite(&bytes, 0).expect("writes");
    assert_eq!(verify(&old, ID, DataFileKind::Pack), []);
    let data_file = open(&old, ID, DataFileKind::Pack).expect("valid");
    assert_eq!(data_file.directory().expect("valid"), extents);
    for (info, (_, batches)) in extents.iter().zip(small()) {
        let index = data_file.index(info.section).expect("valid");
        check_batches(&data_file.reader(&index), &batches, &mut Random::new(1));
    }
}
