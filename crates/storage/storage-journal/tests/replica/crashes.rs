//! Seeded histories of a follower that loses power, compared with a model of its log and with the
//! leader's state at the same index. `REPLICA_SEEDS` sets the number of histories.

use std::sync::Arc;

use bytes::Bytes;
use storage::replica::{
    Completeness, Entry, EntryId, EntryPayload, PlannedGroup, RecordFetch, Replica, ReplicaError,
};
use storage::suite::{Generator, Model};
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalReplica, Options};

use crate::node::{Node, entry, export, fetch, install, options, submit, try_transfer, wait};

/// What a leader has committed.
#[derive(Default)]
struct Script {
    entries: Vec<Entry>,
    /// The leader's digest after each entry.
    digests: Vec<u64>,
    /// The applied index and the chunks of snapshots, each taken with one more entry in the WAL.
    snapshots: Vec<(usize, Vec<Bytes>)>,
    /// For each snapshot, a replica that has applied the same entries.
    senders: Vec<Node>,
}

impl Script {
    /// Commits random writes, whose results and effects must match the reference model.
    fn new(seed: u64, length: usize) -> Self {
        let leader = Node::new(seed);
        let mut script = Self::default();
        let mut generator = Generator::new(seed);
        let mut model = Model::default();
        wait(|done| leader.replica.save_metadata(Bytes::from("leader"), done)).expect("saves");
        let mut engine = leader.lead();
        script.digests.push(leader.digest().1);
        while script.digests.len() < length {
            let mut outcomes = Vec::new();
            for _ in 0..=generator.below(3) {
                let write = generator.write(&model);
                outcomes.push((model.apply(&write), submit(engine.as_ref(), write)));
            }
            while let Some(entry) = leader.proposal() {
                script.commit(&leader, entry);
            }
            for (expected, outcome) in outcomes {
                assert_eq!(outcome.try_recv(), Ok(expected), "seed {seed}");
            }
            match generator.below(20) {
                0 => {
                    engine = leader.lead();
                    script.digests.push(leader.digest().1);
                }
                1 => {
                    let members =
                        EntryPayload::Membership(format!("{}", leader.next_index()).into());
                    script.commit(&leader, entry(1, leader.next_index(), members));
                }
                2..6 => leader.maintain(),
                _ => {}
            }
        }
        assert_eq!(model.difference(engine.as_ref()), None, "seed {seed}");
        script.entries = leader.entries();
        assert_eq!(script.entries.len(), script.digests.len());
        for (index, _) in &script.snapshots {
            let sender = Node::new(seed);
            sender.follow(&script.entries[..=*index]);
            sender.maintain();
            script.senders.push(sender);
        }
        script
    }

    /// Returns the newest sender whose entries a replica has applied.
    fn sender_for(&self, replica: &JournalReplica) -> Option<&JournalReplica> {
        let applied = |replica: &JournalReplica| replica.state().applied.map(|id| id.index);
        let mut senders = self.senders.iter().map(|sender| &sender.replica);
        senders.rfind(|sender| applied(sender) <= applied(replica))
    }

    fn commit(&mut self, leader: &Node, entry: Entry) {
        let index = self.digests.len();
        leader.append(&[entry]);
        if index / 40 > self.snapshots.len() {
            self.snapshots.push((index - 1, export(&leader.replica)));
        }
        leader.apply(index as u64);
        self.digests.push(leader.digest().1);
    }
}

/// The durable part of a log.
#[derive(Clone, Debug, Default, PartialEq)]
struct Log {
    metadata: Bytes,
    purged: Option<EntryId>,
    entries: Vec<Entry>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Append(usize),
    /// Appends entries of a deposed leader, which would take effect if they were committed.
    AppendStale,
    Truncate,
    /// Applies all entries except for this many.
    Apply(usize),
    Vote,
    Maintain,
    Idle,
    Purge,
    Install,
    /// Fetches some of the missing records.
    Fetch,
}

struct Follower<'a> {
    script: &'a Script,
    disk: SimFs,
    replica: JournalReplica,
    random: Random,
    log: Log,
    /// The number of entries that were ever known to be committed.
    committed: usize,
}

fn open(disk: &SimFs, random: &mut Random) -> Result<JournalReplica, storage_journal::OpenError> {
    let options = Options {
        seed: random.next_u64().into(),
        segment_bytes: 32 << 10,
        checkpoint_rows: [5, 1_000][random.below(2) as usize],
        ..options()
    };
    JournalReplica::open_inline(Arc::new(disk.clone()), options)
}

impl<'a> Follower<'a> {
    fn new(script: &'a Script, disk: SimFs, seed: u64, log: Log, committed: usize) -> Self {
        let mut random = Random::new(seed.into());
        let replica = open(&disk, &mut random).expect("opens");
        Self { script, disk, replica, random, log, committed }
    }

    /// Returns the index after the last entry that the leader has too.
    fn matched(&self) -> usize {
        let real = self.log.entries.iter().map(|entry| entry.id).rfind(|id| id.term == 1);
        real.or(self.log.purged).map_or(0, |id| id.index as usize + 1)
    }

    fn has_stale(&self) -> bool {
        self.log.entries.last().is_some_and(|last| last.id.term != 1)
    }

    /// Runs a step, and changes the model as if it had succeeded.
    fn run(&mut self, step: Step) -> Result<(), ReplicaError> {
        let replica = &self.replica;
        let matched = self.matched();
        let script = self.script;
        let applied = replica.state().applied.map_or(0, |id| id.index as usize + 1);
        match step {
            Step::Append(_) if self.has_stale() => self.run(Step::Truncate),
            Step::Append(count) => {
                let entries: Vec<_> =
                    script.entries[matched..].iter().take(count).cloned().collect();
                self.log.entries.extend(entries.clone());
                wait(|done| replica.append(entries, done))
            }
            Step::AppendStale if self.has_stale() => Ok(()),
            Step::AppendStale => {
                let epoch = matched as u64;
                let contents = script.entries.iter().rev().filter_map(|entry| {
                    let EntryPayload::Group(group) = &entry.payload else { return None };
                    Some(group.content.clone())
                });
                let groups = contents.zip(0..4).map(|(content, sequence)| {
                    let group = EntryPayload::Group(PlannedGroup { epoch, sequence, content });
                    entry(9, epoch + 1 + sequence, group)
                });
                let mut entries = vec![entry(9, epoch, EntryPayload::Epoch)];
                entries.extend(groups);
                self.log.entries.extend(entries.clone());
                wait(|done| replica.append(entries, done))
            }
            Step::Truncate => {
                let index = matched.saturating_sub(self.random.below(3) as usize);
                let index = index.max(self.committed.min(matched)) as u64;
                self.log.entries.retain(|entry| entry.id.index < index);
                wait(|done| replica.truncate(index, done))
            }
            Step::Apply(except) if matched <= except => Ok(()),
            Step::Apply(except) => {
                self.committed = self.committed.max(matched - except);
                wait(|done| replica.apply((matched - except - 1) as u64, done))
            }
            Step::Vote => {
                self.log.metadata = self.random.next_u64().to_string().into();
                wait(|done| replica.save_metadata(self.log.metadata.clone(), done))
            }
            Step::Maintain => {
                while replica.maintain() {}
                Ok(())
            }
            Step::Idle => {
                replica.idle();
                Ok(())
            }
            Step::Purge => {
                let any = (applied as u64).checked_sub(1 + self.random.below(30));
                let index = replica.purgeable(self.random.below(2 * applied as u64)).or(any);
                let Some(index) = index.filter(|it| Some(*it) > self.log.purged.map(|id| id.index))
                else {
                    return Ok(());
                };
                let id = script.entries[index as usize].id;
                self.log.entries.retain(|entry| entry.id.index > index);
                self.log.purged = Some(id);
                wait(|done| replica.purge(id, done))
            }
            Step::Install => {
                let next = script.snapshots.iter().find(|(index, _)| *index >= self.committed);
                let Some((index, chunks)) = next else { return Ok(()) };
                self.log.entries.retain(|entry| *index < matched && entry.id.index > *index as u64);
                self.log.purged = Some(script.entries[*index].id);
                self.committed = index + 1;
                install(replica, chunks)
            }
            Step::Fetch => {
                let Some(sender) = script.sender_for(replica) else { return Ok(()) };
                let missing = wait(|done| replica.missing_records(done))?;
                let mut ranges = Vec::from(missing.ranges().clone());
                ranges.retain(|_| self.random.chance(70));
                try_transfer(replica, sender, &mut RecordFetch::new(ranges, 0), usize::MAX)
                    .map(drop)
            }
        }
    }

    /// Runs a step. If the process dies in it, the next one must find the log before or after it.
    /// Returns `true` after a crash.
    fn step(&mut self, step: Step, context: &str) -> bool {
        let before = self.log.clone();
        let result = self.run(step);
        if !self.disk.is_dead() {
            assert_eq!(result, Ok(()), "{context}: {step:?}");
            return false;
        }
        self.restart(context);
        let found = self.read();
        if result.is_err() && found == before {
            self.log = before;
        }
        self.check(&format!("{context}: after a crash in {step:?}"));
        true
    }

    fn restart(&mut self, context: &str) {
        self.replica = loop {
            let is_kill = self.random.chance(20);
            self.disk = self.disk.crash(if is_kill { CrashModel::Kill } else { CrashModel::Power });
            let is_doomed = self.random.chance(30);
            if is_doomed {
                self.disk.die_after(self.random.below(20));
            }
            match open(&self.disk, &mut self.random) {
                Ok(replica) if !is_doomed => break replica,
                Ok(_) => {}
                Err(error) => assert!(self.disk.is_dead(), "{context}: {error}"),
            }
        };
    }

    fn read(&self) -> Log {
        let state = self.replica.state();
        let entries = wait(|done| self.replica.read(0..u64::MAX, usize::MAX, done)).expect("reads");
        assert_eq!(state.last, entries.last().map(|entry| entry.id).or(state.purged));
        Log { metadata: state.metadata, purged: state.purged, entries }
    }

    fn check(&self, context: &str) {
        let found = self.read();
        let state = self.replica.state();
        let ids = |log: &Log| log.entries.iter().map(|it| it.id.index).collect::<Vec<_>>();
        assert_eq!((found.purged, ids(&found)), (self.log.purged, ids(&self.log)), "{context}");
        assert!(found == self.log, "{context}: the entries or the metadata differ");
        let applied = state.applied.map(|id| id.index);
        assert!(applied >= state.purged.map(|id| id.index), "{context}");
        let Some(index) = applied.map(|index| index as usize) else { return };
        assert!(index < self.committed, "{context}: an uncommitted entry was applied");
        if self.replica.completeness() == Completeness::Complete {
            assert_eq!(
                self.replica.digest(),
                Ok((applied, self.script.digests[index])),
                "{context}"
            );
        } else {
            // A copy is completed, so that the history continues with the missing records.
            let copy = Node::open(self.disk.fork(0), options());
            fetch(&copy.replica, self.script.sender_for(&copy.replica).expect("has a snapshot"));
            let (index, digest) = copy.digest();
            assert_eq!(digest, self.script.digests[index.expect("applied") as usize], "{context}");
        }
        let membership = self.script.entries[..=index].iter().rev().find_map(|entry| {
            let EntryPayload::Membership(members) = &entry.payload else { return None };
            Some((entry.id, members.clone()))
        });
        assert_eq!(state.membership, membership, "{context}");
    }

    fn random_step(&mut self) -> Step {
        match self.random.below(100) {
            0..40 => Step::Append(1 + self.random.below(3) as usize),
            40..44 => Step::AppendStale,
            44..48 => Step::Truncate,
            48..68 => Step::Apply(self.random.below(4) as usize),
            68..73 => Step::Vote,
            73..87 => Step::Maintain,
            87..91 => Step::Idle,
            91..96 => Step::Purge,
            96..98 => Step::Fetch,
            _ => Step::Install,
        }
    }
}

#[test]
fn follower_matches_the_leader_after_random_crashes() {
    let seeds = std::env::var("REPLICA_SEEDS").map_or(8, |seeds| seeds.parse().expect("a number"));
    let mut script = Script::default();
    let mut crashes = 0;
    for seed in 0..seeds {
        if seed % 4 == 0 {
            script = Script::new(seed, 200);
        }
        let disk = SimFs::new(seed);
        disk.fill_free_with_garbage(&[".free"]);
        let mut follower = Follower::new(&script, disk, seed, Log::default(), 0);
        for number in 0..300 {
            if follower.random.chance(10) {
                follower.disk.die_after(follower.random.below(40));
            }
            let step = follower.random_step();
            crashes += u64::from(follower.step(step, &format!("seed {seed} step {number}")));
        }
        follower.check(&format!("seed {seed} at the end"));
    }
    assert!(crashes > 5 * seeds, "{crashes}");
}

#[test]
fn follower_matches_the_leader_after_a_crash_at_every_operation() {
    use Step::{Append, AppendStale, Apply, Fetch, Install, Maintain, Purge, Truncate, Vote};
    let script = Script::new(77, 100);
    let mut first = Follower::new(&script, SimFs::new(1), 1, Log::default(), 0);
    for step in [Append(2), Apply(1)].repeat(25) {
        first.step(step, "setup");
    }
    let steps = [Vote, AppendStale, Truncate, Append(3), Apply(1), Maintain, Purge, Append(10)];
    let steps = [&steps[..], &[Install, Append(5), Fetch, Apply(0), Fetch, Maintain]].concat();
    for operations in 0.. {
        let disk = first.disk.fork(operations);
        let log = first.log.clone();
        let mut follower = Follower::new(&script, disk, operations + 2, log, first.committed);
        follower.disk.die_after(operations);
        let context = format!("operation {operations}");
        if !steps.iter().any(|step| follower.step(*step, &context)) {
            assert!(operations > 80 && follower.log.purged.is_some_and(|id| id.index > 70));
            return follower.check("without a crash");
        }
    }
}
