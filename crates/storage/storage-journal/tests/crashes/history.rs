//! A history: a random sequence of actions on one data directory, checked by the oracle.
//!
//! Any action can crash at any disk operation (see [`Action::DieSoon`]), and a failed startup is
//! retried. This module reports each action to the oracle, which decides what the allowed states
//! are.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use storage::Engine;
use storage::suite::{Generator, Model};
use storage_journal::files::FileId;
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::vfs::Vfs;
use storage_journal::{JournalEngine, OpenError, Options};

use crate::chain::Chain;
use crate::nosync::NoSync;
use crate::oracle::{CheckResult, DiskFaults, GroupOutcome, Oracle, Outcome, copy};
use crate::seeds;

/// One step of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Some writes are submitted together.
    Write,
    /// Everything that is visible is compared.
    Check,
    /// The engine runs its idle timers.
    Idle,
    /// The engine runs one maintenance step.
    Maintain,
    /// The server is stopped.
    Close,
    /// The machine loses power.
    PowerCut,
    /// The process is killed.
    Kill,
    /// The process will crash during one of the next operations.
    DieSoon,
    /// An operation will fail.
    Fails(Fault),
    /// The disk becomes almost full.
    Fill,
    /// The capacity limit is removed.
    Free,
    /// The process is killed, and the next startup finds a flipped bit in a durable group.
    FlipProven,
    /// The process is killed, and a read fails during the next startup.
    Unreadable,
    /// The wall clock is stepped.
    ClockJump,
    /// The process is killed, and the pages whose sync failed are evicted from the cache.
    Evict,
}

/// The relative frequency of each action.
const WEIGHTS: &[(Action, u64)] = &[
    (Action::Write, 100),
    (Action::Check, 16),
    (Action::Idle, 12),
    (Action::Maintain, 34),
    (Action::Close, 5),
    (Action::PowerCut, 12),
    (Action::Kill, 8),
    (Action::DieSoon, 14),
    (Action::Fails(Fault::SyncFails), 4),
    (Action::Fails(Fault::ShortWrite), 6),
    (Action::Fails(Fault::NoSpace), 4),
    (Action::Fill, 4),
    (Action::Free, 6),
    (Action::FlipProven, 3),
    (Action::Unreadable, 2),
    (Action::ClockJump, 4),
    (Action::Evict, 3),
];

const HOUR_MS: i64 = 3600 * 1000;
const DAY_MS: i64 = 24 * HOUR_MS;
const YEAR_MS: i64 = 365 * DAY_MS;

thread_local! {
    /// The wall clock of the history that runs on this thread.
    static WALL_MS: Cell<i64> = const { Cell::new(0) };
}

/// The disk, engine and oracle of one history.
pub(crate) struct History {
    seed: u64,
    random: Random,
    generator: Generator,
    /// The disk, as the current process sees it.
    pub(crate) sim: SimFs,
    /// The oracle that checks all results.
    pub(crate) oracle: Oracle,
    journal: Option<JournalEngine>,
    /// `false` if the engine's fsyncs are ignored.
    syncs: bool,
    starts: u64,
    options: Options,
    wall_ms: i64,
    /// `true` if the last process shut down cleanly.
    clean: bool,
    trace: Vec<Action>,
    /// The first manifest entry seen for each file id.
    files: BTreeMap<FileId, String>,
    /// The maintenance work of all previous processes.
    pub(crate) background: Background,
}

/// Returns the value of an engine metric.
pub(crate) fn metric(journal: &JournalEngine, name: &str) -> u64 {
    let metrics = journal.stats().metrics;
    let found = metrics.iter().find(|metric| metric.name == name);
    found.expect("the metric exists").value as u64
}

/// Counts of maintenance work.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Background {
    pub(crate) flushes: u64,
    pub(crate) merges: u64,
    pub(crate) checkpoints: u64,
}

impl Background {
    /// Returns the counts of the current process.
    pub(crate) fn of(journal: &JournalEngine) -> Self {
        Self {
            flushes: metric(journal, "flushes_total"),
            merges: metric(journal, "merges_total"),
            checkpoints: metric(journal, "checkpoints_total"),
        }
    }

    /// Returns the sum of both counts.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            flushes: self.flushes + other.flushes,
            merges: self.merges + other.merges,
            checkpoints: self.checkpoints + other.checkpoints,
        }
    }
}

impl History {
    /// Creates a history that is determined by `seed`.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = Random::new(seed.into());
        let sim = SimFs::new(seed);
        sim.set_garbage_tails(random.chance(50));
        if random.chance(50) {
            sim.fill_free_with_garbage(&[".free"]);
        }
        let options = Options {
            segment_bytes: (16 + random.below(32)) << 10,
            tail_cache_bytes: [0, 8 << 10, 1 << 20][random.below(3) as usize],
            wall_clock: || WALL_MS.get(),
            flush_threshold_segments: 2 + random.below(3) as usize,
            dedicated_file_min_bytes: [2, 30, 1_000][random.below(3) as usize] << 10,
            flush_bytes_per_second: 0,
            checkpoint_rows: [1, 30, 1_000][random.below(3) as usize],
            ..Options::default()
        };
        Self {
            seed,
            random,
            generator: Generator::new(seed),
            sim,
            oracle: Oracle::new(),
            journal: None,
            syncs: true,
            starts: 0,
            options,
            wall_ms: 40 * YEAR_MS,
            clean: false,
            trace: Vec::new(),
            files: BTreeMap::new(),
            background: Background::default(),
        }
    }

    /// Creates the same history with an engine whose fsyncs are ignored.
    pub(crate) fn without_syncs(seed: u64) -> Self {
        Self { syncs: false, ..Self::new(seed) }
    }

    /// Continues on a copy of the disk with another seed. The current process must have ended.
    pub(crate) fn fork(&self, seed: u64) -> Self {
        assert!(self.journal.is_none(), "a running process cannot be forked");
        Self {
            seed,
            random: Random::new(u128::from(self.seed) << 64 | u128::from(seed)),
            generator: self.generator.clone(),
            sim: self.sim.fork(seed),
            oracle: self.oracle.clone(),
            journal: None,
            syncs: self.syncs,
            starts: self.starts + 1_000 * (seed + 1),
            options: self.options,
            wall_ms: self.wall_ms,
            clean: self.clean,
            trace: self.trace.clone(),
            files: self.files.clone(),
            background: self.background,
        }
    }

    /// Runs `actions` random actions, followed by a startup that must succeed.
    pub(crate) fn run(&mut self, actions: u64) -> CheckResult {
        for _ in 0..actions {
            let action = self.choose();
            self.act(action)?;
        }
        self.finish()
    }

    /// Crashes the process and checks that the next startup on a healthy disk recovers an allowed
    /// state.
    pub(crate) fn finish(&mut self) -> CheckResult {
        let model = self.crash_model();
        self.end(model);
        self.sim.set_capacity(None);
        self.start().map_err(|message| self.describe_failure(&message))?;
        match self.journal {
            Some(_) => Ok(()),
            None => Err(self.describe_failure("startup failed on a healthy disk")),
        }
    }

    fn choose(&mut self) -> Action {
        let all: u64 = WEIGHTS.iter().map(|(_, weight)| weight).sum();
        let mut at = self.random.below(all);
        for (action, weight) in WEIGHTS {
            if at < *weight {
                return *action;
            }
            at -= weight;
        }
        Action::Write
    }

    /// Performs one action, starting a process first if the action needs one.
    pub(crate) fn act(&mut self, action: Action) -> CheckResult {
        self.trace.push(action);
        seeds::trace(|| format!("{action:?}"));
        self.perform(action).map_err(|message| self.describe_failure(&message))?;
        if self.sim.is_dead() {
            let model = self.crash_model();
            self.end(model);
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) -> CheckResult {
        match action {
            Action::Write => self.write(),
            Action::Check => self.check(),
            Action::Idle => self.idle(),
            Action::Maintain => self.maintain(),
            Action::Close => self.close(),
            Action::PowerCut => self.end_with(CrashModel::Power),
            Action::Kill => self.end_with(CrashModel::Kill),
            Action::DieSoon => {
                // Most crashes should hit the next action, and some should hit a startup.
                let far = [4, 20, 60][self.random.below(3) as usize];
                self.sim.die_after(self.random.below(far));
                Ok(())
            }
            Action::Fails(fault) => {
                self.sim.inject(fault, self.random.below(12));
                Ok(())
            }
            Action::Fill => {
                let left = self.random.below(64 << 10) as usize;
                self.sim.set_capacity(Some(self.sim.used_bytes() + left));
                Ok(())
            }
            Action::Free => {
                self.sim.set_capacity(None);
                Ok(())
            }
            Action::FlipProven => self.flip_proven(),
            Action::Unreadable => self.unreadable(),
            Action::ClockJump => {
                let years = [-10, -1, 0, 1, 10][self.random.below(5) as usize];
                self.wall_ms += years * YEAR_MS + self.random.below(90) as i64 * DAY_MS;
                WALL_MS.set(self.wall_ms);
                Ok(())
            }
            Action::Evict => {
                self.end(CrashModel::Kill);
                self.sim.evict();
                self.oracle.mark_lossy();
                Ok(())
            }
        }
    }

    fn describe_failure(&self, message: &str) -> String {
        let mut text = format!("seed {} after {} actions", self.seed, self.trace.len());
        let _ =
            write!(text, ", ending with {:?}", &self.trace[self.trace.len().saturating_sub(9)..]);
        let _ = write!(text, ": {message}");
        text
    }

    fn crash_model(&mut self) -> CrashModel {
        if self.random.chance(60) { CrashModel::Power } else { CrashModel::Kill }
    }

    /// Ends the process.
    pub(crate) fn end(&mut self, model: CrashModel) {
        if let Some(journal) = self.journal.take() {
            self.background = self.background.and(Background::of(&journal));
        }
        if model == CrashModel::Power {
            self.oracle.mark_lossy();
        }
        self.sim = self.sim.crash(model);
    }

    fn end_with(&mut self, model: CrashModel) -> CheckResult {
        self.end(model);
        Ok(())
    }

    /// Opens the engine without checking its state.
    pub(crate) fn open(&mut self) -> Result<JournalEngine, OpenError> {
        self.starts += 1;
        self.options.seed = u128::from(self.seed) << 64 | u128::from(self.starts);
        self.wall_ms += self.random.below(100_000).cast_signed();
        WALL_MS.set(self.wall_ms);
        let vfs: Arc<dyn Vfs> = match self.syncs {
            true => Arc::new(self.sim.clone()),
            false => Arc::new(NoSync(self.sim.clone())),
        };
        JournalEngine::open_inline(vfs, self.options)
    }

    /// Opens the engine and keeps it running, without checking its state.
    pub(crate) fn open_and_keep(&mut self) -> Result<(), OpenError> {
        self.journal = Some(self.open()?);
        Ok(())
    }

    /// Checks that the running engine has recovered an allowed state.
    pub(crate) fn check_again(&mut self) -> CheckResult {
        let Some(journal) = &self.journal else { return Err("the engine is not running".into()) };
        self.oracle.check_recovered(journal, self.clean)
    }

    /// Opens the engine and checks its state. Startup must succeed unless a fault fired.
    pub(crate) fn start(&mut self) -> CheckResult {
        let before = Chain::read(&self.sim);
        self.check_files(&before)?;
        match self.open() {
            Ok(_) if self.sim.is_dead() => Ok(()),
            Ok(journal) => {
                let counts = self.sim.counts_since_start();
                let syncs = counts.all_syncs();
                // A failed operation is retried once, on a reserved segment.
                if syncs > 4 + counts.failures {
                    return Err(format!("startup took {syncs} syncs"));
                }
                self.check_clock(&before)?;
                self.oracle.check_recovered(&journal, self.clean)?;
                self.clean = false;
                self.journal = Some(journal);
                Ok(())
            }
            Err(error) if !self.may_fail() => Err(format!("startup failed: {error}")),
            Err(error) if error.is_corruption() => Err(format!("startup failed: {error}")),
            Err(_) => self.abandon_start(),
        }
    }

    /// Cleans up after a startup that failed because of a fault.
    fn abandon_start(&mut self) -> CheckResult {
        if !self.sim.is_dead() {
            self.end(CrashModel::Kill);
            self.sim.set_capacity(None);
        }
        Ok(())
    }

    /// Checks that a file id always refers to the same file.
    fn check_files(&mut self, before: &Chain) -> CheckResult {
        let Some(content) = &before.manifest else { return Ok(()) };
        let data_files =
            content.data_files.iter().map(|(id, data_file)| (*id, format!("{data_file:?}")));
        let tables = content.state.iter().map(|file| (file.id, format!("{file:?}")));
        for (id, now) in data_files.chain(tables) {
            let known = self.files.entry(id).or_insert_with(|| now.clone());
            if *known != now {
                return Err(format!("{id} was {known} and is {now}"));
            }
        }
        Ok(())
    }

    /// Checks that the engine clock has advanced by between 0 and 30 days.
    fn check_clock(&self, before: &Chain) -> CheckResult {
        let Some(header) = Chain::read(&self.sim).newest else { return Ok(()) };
        let passed = header.clock_ms - before.clock_ms;
        match before.newest {
            Some(_) if !(0..=30 * DAY_MS).contains(&passed) => {
                Err(format!("the engine clock advanced by {passed} ms"))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn may_fail(&self) -> bool {
        self.sim.is_dead() || self.sim.counts_since_start().failures > 0
    }

    /// Returns the engine, starting it if necessary, or `None` if startup failed.
    fn running(&mut self) -> Result<Option<&JournalEngine>, String> {
        if self.journal.is_none() {
            self.start()?;
        }
        Ok(self.journal.as_ref())
    }

    /// Returns the engine if it is running.
    pub(crate) fn journal(&self) -> Option<&JournalEngine> {
        self.journal.as_ref()
    }

    fn write(&mut self) -> CheckResult {
        if self.running()?.is_none() {
            return Ok(());
        }
        let count = 1 + self.random.below(3);
        for _ in 0..count {
            // A busy engine writes a group before the previous one is synced.
            let groups = if self.random.chance(30) { 2 + self.random.below(2) } else { 1 };
            let mut grown = self.oracle.model();
            let groups = (0..groups).map(|_| self.group(&mut grown)).collect();
            if self.submit_groups(groups)?.0 == GroupOutcome::Poisoned {
                break;
            }
        }
        Ok(())
    }

    /// Generates the writes of one group and applies them to the model.
    fn group(&mut self, grown: &mut Model) -> Vec<storage::WriteBatch> {
        let mut writes = Vec::new();
        for _ in 0..=self.random.below(3) {
            let write = self.generator.write(grown);
            let _ = grown.apply(&write);
            writes.push(write);
        }
        writes
    }

    /// Submits writes as one group and checks the results.
    pub(crate) fn submit(
        &mut self,
        writes: Vec<storage::WriteBatch>,
    ) -> Result<GroupOutcome, String> {
        self.submit_group(writes).map(|(verdict, _)| verdict)
    }

    /// Submits one write, checks its result and returns it.
    pub(crate) fn submit_one(&mut self, write: storage::WriteBatch) -> Result<Outcome, String> {
        let (_, mut results) = self.submit_group(vec![write])?;
        results.pop().ok_or_else(|| "no result".into())
    }

    fn submit_group(
        &mut self,
        writes: Vec<storage::WriteBatch>,
    ) -> Result<(GroupOutcome, Vec<Outcome>), String> {
        let (verdict, mut results) = self.submit_groups(vec![writes])?;
        Ok((verdict, results.pop().unwrap_or_default()))
    }

    /// Submits pipelined groups and checks the results. Returns the outcome of the last group.
    pub(crate) fn submit_groups(
        &mut self,
        groups: Vec<Vec<storage::WriteBatch>>,
    ) -> Result<(GroupOutcome, Vec<Vec<Outcome>>), String> {
        let Some(journal) = &self.journal else { return Err("the engine is not running".into()) };
        let full = self.sim.counts().full;
        let again = groups.iter().map(|group| group.iter().map(copy).collect());
        let results = journal.commit_overlapped(again.collect());
        for message in groups.iter().zip(&results) {
            seeds::trace(|| format!("{message:?}"));
        }
        let excuse = DiskFaults { full: self.sim.counts().full > full, failed: self.may_fail() };
        let mut verdict = GroupOutcome::Done;
        for (writes, results) in groups.iter().zip(&results) {
            verdict = self.oracle.check_group(writes, results, verdict, excuse)?;
        }
        if verdict == GroupOutcome::Poisoned && !self.sim.is_dead() {
            // Unsynced data must not be visible, and all other data must stay readable.
            self.check().map_err(|message| format!("poisoned: {message}"))?;
        }
        Ok((verdict, results))
    }

    /// Checks the visible state against the oracle.
    pub(crate) fn check(&mut self) -> CheckResult {
        match &self.journal {
            Some(journal) if !self.sim.is_dead() => self.oracle.check(journal),
            Some(_) | None => Ok(()),
        }
    }

    fn idle(&mut self) -> CheckResult {
        if let Some(journal) = self.running()? {
            journal.idle();
            if !journal.stats().is_poisoned() {
                self.oracle.durable();
            }
        }
        Ok(())
    }

    fn maintain(&mut self) -> CheckResult {
        if let Some(journal) = self.running()? {
            maintain(journal);
        }
        Ok(())
    }

    fn close(&mut self) -> CheckResult {
        let failures = self.sim.counts().failures;
        let Some(journal) = self.running()? else { return Ok(()) };
        journal.close();
        let poisoned = journal.stats().is_poisoned();
        self.clean = !poisoned && !self.sim.is_dead() && self.sim.counts().failures == failures;
        if self.clean {
            self.oracle.durable();
        }
        if !self.sim.is_dead() {
            let model = self.crash_model();
            self.end(model);
        }
        Ok(())
    }

    fn flip_proven(&mut self) -> CheckResult {
        self.end(CrashModel::Kill);
        let chosen = Chain::read(&self.sim).pick_proven(&mut self.random);
        let Some((name, byte)) = chosen else { return Ok(()) };
        let bit = self.random.below(8) as u8;
        assert!(self.sim.flip_bit(&name, byte, bit), "the byte exists");
        let before = data_files(&self.sim);
        let opened = self.open();
        let changed = data_files(&self.sim) != before;
        let _ = self.sim.flip_bit(&name, byte, bit);
        let place = format!("bit {bit} of byte {byte} of {name}");
        match opened {
            Ok(_) => Err(format!("startup succeeded although {place} was flipped")),
            Err(error) if error.is_corruption() && !changed => self.end_with(CrashModel::Kill),
            Err(error) => {
                let names = |files: &[(String, Option<Vec<u8>>)]| {
                    files.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>().join(" ")
                };
                let now = data_files(&self.sim);
                let what = now.iter().zip(&before).find(|(one, other)| one != other);
                let what = what.map(|(one, _)| one.0.clone());
                let now = names(&now);
                let before = names(&before);
                Err(format!(
                    "{place} was flipped: {error}, changed: {changed}: {what:?}: {before} -> {now}"
                ))
            }
        }
    }

    fn unreadable(&mut self) -> CheckResult {
        self.end(CrashModel::Kill);
        self.sim.inject(Fault::ReadFails, self.random.below(20));
        let opened = self.open();
        let fired = self.may_fail();
        self.clean = false;
        match opened {
            Ok(_) => self.end_with(CrashModel::Kill),
            Err(error) if fired && !error.is_corruption() => self.end_with(CrashModel::Kill),
            Err(error) => Err(format!("unexpected error after a failed read: {error}")),
        }
    }
}

/// Returns the contents of all files except the manifest, whose tail every startup may rewrite.
fn data_files(sim: &SimFs) -> Vec<(String, Option<Vec<u8>>)> {
    let names = sim.list("").unwrap_or_default().into_iter();
    let names = names.filter(|name| !name.ends_with(".manifest") && !name.starts_with("CURRENT"));
    names.map(|name| (name.clone(), sim.contents(&name))).collect()
}

/// Runs one maintenance step, which must not change the visible state. Returns `true` if it did any
/// work.
pub(crate) fn maintain(journal: &JournalEngine) -> bool {
    journal.maintain()
}
