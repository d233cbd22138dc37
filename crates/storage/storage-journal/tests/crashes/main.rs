//! Crash tests of the whole engine on the simulated disk, checked against the conformance suite's
//! model.
//!
//! ```text
//!  history   a seeded random sequence of writes, shutdowns, crashes, faults and corruption
//!  oracle    the states that are allowed after a history
//!  chain     reads the WAL segments without the engine
//!  seeds     runs many histories, or repeats one
//! ```
//!
//! The other modules contain targeted tests.

mod chain;
mod clock;
mod corruption;
mod costs;
mod damage;
mod disk_full;
mod history;
mod inspect;
mod maintenance;
mod nosync;
mod oracle;
mod poisoned;
mod results;
mod seeds;
mod writes;

use history::{Action, History};
use storage::suite::Shutdown;
use storage_journal::sim::CrashModel;

#[test]
fn history_keeps_acknowledged_writes_and_never_reuses_offsets() {
    let name = "history_keeps_acknowledged_writes_and_never_reuses_offsets";
    seeds::each(name, |seed| History::new(seed).run(30 + seed % 90));
}

#[test]
fn history_detects_missing_fsync() {
    let caught = (0..20).filter(|seed| History::without_syncs(*seed).run(60).is_err()).count();
    assert!(caught > 15, "{caught} of 20 histories without fsync were detected");
}

/// Sequences of actions that one process runs between startup and exit.
const LIFETIMES: &[&[Action]] = &[
    &[Action::Write, Action::Write, Action::Idle],
    &[Action::Maintain, Action::Maintain, Action::Maintain, Action::Maintain, Action::Write],
    &[Action::Idle, Action::Close],
    &[Action::Fill, Action::Write, Action::Maintain, Action::Write, Action::Close],
];

#[test]
fn recovery_succeeds_after_crash_at_every_disk_operation() {
    let mut background = history::Background::default();
    // Each seed crashes hundreds of times, so only a long run uses more than two. Not every seed
    // leads to a merge, so further ones follow until one has.
    let seeds_min = 2 + seeds::count() / 500;
    for seed in 0..seeds_min + 10 {
        if seed >= seeds_min && background.merges >= 1 {
            break;
        }
        let mut before = History::new(seed);
        for round in 0..40 {
            before.act(Action::Write).expect("a healthy disk");
            // Skip maintenance in the last rounds, to leave work for the actions under test.
            if round % 4 == 0 && round < 30 {
                before.act(Action::Maintain).expect("a healthy disk");
            }
        }
        before.end(CrashModel::Kill);
        let deaths = before.sim.counts().deaths;
        for (index, actions) in LIFETIMES.iter().enumerate() {
            for step in 0.. {
                let mut history = before.fork(index as u64 * 1_000 + step);
                history.sim.die_after(step);
                let result = actions.iter().try_for_each(|action| history.act(*action));
                let result = result.and_then(|()| history.finish());
                assert_eq!(result, Ok(()), "seed {seed} {actions:?} crashed at {step}");
                if history.sim.counts().deaths == deaths {
                    background.flushes += history.background.flushes - before.background.flushes;
                    background.merges += history.background.merges - before.background.merges;
                    break;
                }
            }
        }
    }
    assert!(background.flushes >= 2 && background.merges >= 1, "too little: {background:?}");
}

#[test]
fn histories_exercise_flushes_merges_and_checkpoints() {
    let mut all = history::Background::default();
    for seed in 0..220 {
        let mut history = History::new(seed);
        history.run(100).expect("a valid history");
        history.end(CrashModel::Kill);
        all = all.and(history.background);
    }
    assert!(all.flushes > 80 && all.merges > 20 && all.checkpoints > 150, "too little: {all:?}");
}

#[test]
fn recovery_survives_two_crashes_during_startup_then_power_loss() {
    for seed in 0..3 {
        let mut before = History::new(seed);
        for action in [Action::Write, Action::Write, Action::Kill] {
            before.act(action).expect("a healthy disk");
        }
        let steps = (0..10).flat_map(|first| (0..10).map(move |second| [first, second]));
        for (at, steps) in steps.enumerate() {
            let mut twice = before.fork(at as u64);
            for step in steps {
                twice.sim.die_after(step);
                twice.start().expect("startup may crash but must not recover a wrong state");
                twice.end(CrashModel::Kill);
            }
            // The effect of a power loss is random, so try several seeds.
            for attempt in 0..16 {
                let mut history = twice.fork(at as u64 * 1_000 + attempt);
                history.end(CrashModel::Power);
                let result = history.finish();
                assert_eq!(result, Ok(()), "seed {seed}, crashed at {steps:?}, attempt {attempt}");
            }
        }
    }
}

#[test]
fn recovery_is_idempotent() {
    for seed in 0..40 {
        let mut history = History::new(seed);
        history.run(40).expect("a valid history");
        let shown = history.oracle.model();
        for _ in 0..3 {
            history.end(CrashModel::Kill);
            history.start().expect("opens");
            let mut shown = shown.clone();
            let journal = history.journal().expect("runs");
            shown.stop(journal, Shutdown::Unclean);
            assert_eq!(shown.difference(journal), None, "seed {seed}: replay must be idempotent");
        }
    }
}

#[test]
fn wall_clock_step_advances_engine_clock_by_at_most_30_days() {
    for seed in 0..30 {
        let mut history = History::new(seed);
        for _ in 0..8 {
            for action in [Action::Write, Action::Idle, Action::ClockJump, Action::Kill] {
                history.act(action).expect("the engine clock stays within bounds");
            }
        }
        history.finish().expect("the engine clock stays within bounds");
    }
}
