//! Compares an engine whose logs are bucket streams with the reference model (ADR 176).

use storage::suite::{Generator, Model, Shutdown};
use storage::{Committed, PayloadRoute, RetentionPolicy, RoutedBytes};
use storage_journal::tier::StagingOptions;

use super::staged::{
    FaultyStore, HOUR, Outcome, create_bucket_stream, finish_staging, forced, options, staged_rows,
    submit, tier_options,
};
use super::*;

/// A bucket stream outside the model, whose records fill an object and thus start its upload.
const FILLER: LogId = LogId(10_000);
const OBJECT_BYTES: usize = 8_000;

/// The bytes that the logs of a model have staged and replicated.
#[derive(Debug, Default)]
struct Share {
    staged: u64,
    total: u64,
}

impl Share {
    fn add(&mut self, engine: &dyn Engine) {
        let of_logs: Vec<RoutedBytes> = (0..100).map(|id| engine.routed_bytes(LogId(id))).collect();
        for routed in of_logs {
            self.staged += routed.of(PayloadRoute::Staged);
            self.total += PayloadRoute::ALL.map(|route| routed.of(route)).iter().sum::<u64>();
            // One case submits a batch above every limit, which would outweigh all others.
            self.total -= routed.of(PayloadRoute::Memory);
        }
    }

    fn assert_mostly_staged(&self) {
        assert!(self.staged * 2 > self.total, "{self:?}");
    }
}

#[test]
fn bucket_streams_pass_conformance_cases_during_passes() {
    let opened = Mutex::new(Vec::new());
    let running_uploader = Mutex::new(None);
    suite::run_on_bucket_streams(|| {
        let staging = StagingOptions { delay: Duration::from_micros(200), ..forced() };
        // The limit for erasure makes every step of the uploader a pass.
        let tier = TierOptions {
            delete_delay: HOUR,
            erase_within_ms: Some(0),
            ..tier_options(1, staging)
        };
        let options = options(&FaultyStore::default(), tier);
        let options = Options { ack_write_interval: Duration::ZERO, ..options };
        let journal = Arc::new(JournalEngine::open(Arc::new(SimFs::new(1)), options).unwrap());

        let ops = create_bucket_stream(FILLER).into();
        suite::commit(&*journal, WriteBatch { ops, mode: WriteMode::Durable }).unwrap();
        let mut uploader = journal.uploader(journal.clone()).unwrap();
        uploader.step().unwrap();
        *running_uploader.lock().unwrap() = Some(uploader.spawn().unwrap());
        opened.lock().unwrap().push(journal.clone());
        journal
    });

    let mut share = Share::default();
    opened.into_inner().unwrap().iter().for_each(|journal| share.add(&**journal));
    share.assert_mostly_staged();
}

/// A random history of writes, maintenance, outages and restarts.
struct History {
    seed: u64,
    disk: SimFs,
    store: FaultyStore,
    node: Node,
    model: Model,
    generator: Generator,
    /// The writes whose results have not been compared, with the expected ones.
    submitted: Vec<(Outcome, Result<Committed, SubmitError>, String)>,
}

impl History {
    fn new(seed: u64) -> Self {
        let disk = SimFs::new(seed);
        let store = FaultyStore::default();
        let mut node = Self::open(&disk, &store, 1);
        node.commit(create_bucket_stream(FILLER).into()).unwrap();
        node.uploader.step().unwrap();

        let generator = Generator::new(seed);
        Self { seed, disk, store, node, model: Model::default(), generator, submitted: Vec::new() }
    }

    fn open(disk: &SimFs, store: &FaultyStore, seed: u64) -> Node {
        let staging = StagingOptions { delay: HOUR, object_bytes: OBJECT_BYTES, ..forced() };
        let options = Options {
            segment_bytes: 24 << 10,
            dedicated_file_min_bytes: 6 << 10,
            checkpoint_rows: 60,
            ..options(store, tier_options(seed, staging))
        };
        Node::with_options(disk, options)
    }

    /// Generates a write in which most logs become bucket streams, and some change their mode.
    fn next_write(&mut self) -> WriteBatch {
        let WriteBatch { ops: generated, mode } = self.generator.write(&self.model);
        let mut ops = Vec::new();
        for mut op in generated {
            let mut first_policy = None;
            if let Op::SetRetention { policy, .. } = &mut op {
                policy.bucket_stream = (self.generator.below(6) > 0).then_some(1);
            } else if let Op::CreateLog { log, mode, .. } = &mut op
                && !log.0.is_multiple_of(7)
            {
                *mode = if *mode == WriteMode::Memory { WriteMode::Async } else { *mode };
                let policy = RetentionPolicy { bucket_stream: Some(1), ..Default::default() };
                first_policy = Some(Op::SetRetention { log: *log, policy });
            }
            ops.push(op);
            ops.extend(first_policy);
        }
        WriteBatch { ops, mode }
    }

    /// Submits a write without waiting. The model applies it at once, so it can overtake a waiting
    /// write only if their order does not matter.
    fn write(&mut self) {
        let write = self.next_write();
        // These may overtake appends, because a consumer knows only the committed records.
        let is_of_consumer = |op: &Op| {
            matches!(
                op,
                Op::Settle { .. } | Op::UpdateRefs { .. } | Op::Cursor { .. } | Op::Unpin { .. }
            )
        };
        if write.ops.iter().any(is_of_consumer) {
            self.upload();
        }

        let expected = self.model.apply(&write);
        let context = format!("seed {}: {write:?}", self.seed);
        self.submitted.push((submit(&*self.node.journal, write), expected, context));
    }

    /// Starts the upload for which writes wait, and checks their results.
    fn upload(&mut self) {
        let mut ops: Vec<_> = (0..10).map(|offset| record(FILLER, offset)).collect();
        ops.push(Op::Trim { log: FILLER, first: u64::MAX });
        self.node.commit(ops).unwrap();
        self.check_results();
    }

    fn check_results(&mut self) {
        for (outcome, expected, context) in self.submitted.drain(..) {
            assert_eq!(outcome.try_recv(), Ok(expected), "{context}");
        }
    }

    fn compare(&self) {
        assert_eq!(self.model.difference(&*self.node.journal), None, "seed {}", self.seed);
    }

    fn write_during_outage(&mut self) {
        self.store.inner.fail_after(self.generator.below(3), self.generator.below(2) == 0);
        (0..4).for_each(|_| self.write());
        drop(self.node.uploader.step());
        self.upload();

        self.store.inner.recover();
        finish_staging(&self.node);
    }

    fn step(&mut self) {
        match self.generator.below(100) {
            0 => self.write_during_outage(),
            1..4 => drop(self.node.uploader.step().unwrap()),
            4..20 => drop(self.node.journal.maintain()),
            20..23 => {
                self.upload();
                self.compare();
            }
            _ => self.write(),
        }
    }

    fn restart(&mut self, number: u64) {
        let shutdown = if number.is_multiple_of(2) { Shutdown::Clean } else { Shutdown::Unclean };
        match shutdown {
            Shutdown::Clean => self.node.journal.close(),
            Shutdown::Unclean => self.upload(),
        }
        self.check_results();

        self.disk = self.disk.crash(CrashModel::Kill);
        self.node = Self::open(&self.disk, &self.store, number);
        self.model.stop(&*self.node.journal, shutdown);
        self.compare();
        self.node.uploader.step().unwrap();
    }
}

#[test]
fn bucket_streams_match_the_model_through_passes_outages_and_restarts() {
    let seeds = std::env::var("STAGING_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let mut share = Share::default();
    for seed in 0..seeds.unwrap_or(3) {
        let mut history = History::new(seed);
        for number in 2..6 {
            (0..150).for_each(|_| history.step());
            share.add(&*history.node.journal);
            history.restart(number);
        }

        history.node.settle();
        history.compare();
        assert_eq!(staged_rows(&history.node), [], "seed {seed}");
        history.node.assert_no_orphans(&history.store.inner);

        let logs = history.model.logs().into_iter().chain([FILLER]);
        history.node.commit(logs.map(Op::DropLog).collect()).unwrap();
        history.node.settle();
        assert_eq!(stored_bytes(&history.store.inner), 0, "seed {seed}");
    }
    share.assert_mostly_staged();
}
