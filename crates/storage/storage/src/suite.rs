//! The conformance suite that every engine must pass. An engine runs it with one test:
//!
//! ```text
//! #[test] fn conformance() { storage::suite::run(|| Arc::new(MemoryEngine::new())) }
//! ```
//!
//! [`run`] checks each guarantee of [`Engine`] individually and then compares random writes with
//! the reference [`Model`]. A persistent engine also runs [`restart`], and its crash tests use the
//! same model as their oracle.

use std::sync::Arc;
use std::sync::mpsc;

use self::bucket_streams::BucketStreams;
use crate::engine::{Body, Committed, Engine, Op, SubmitError, WriteBatch};
use crate::format::batch::build_records;

mod bucket_streams;
mod cases;
mod conditions;
mod generate;
mod limits;
mod model;
mod queues;
mod transactions;

pub use generate::Generator;
pub use model::{Model, Shutdown};

/// Runs all checks that need no restart. Each call of `open` must return a new, empty engine.
///
/// # Panics
///
/// Panics if the engine violates a guarantee.
pub fn run(open: impl Fn() -> Arc<dyn Engine>) {
    run_cases(&open);
    for seed in 0..20 {
        let engine = open();
        random_writes(engine.as_ref(), &mut Model::default(), seed, 120);
        engine.close();
    }
}

/// Checks each guarantee with logs that are bucket streams. Each call of `open` must return a new,
/// empty engine.
///
/// # Panics
///
/// Panics if the engine violates a guarantee.
pub fn run_on_bucket_streams(open: impl Fn() -> Arc<dyn Engine>) {
    run_cases(|| Arc::new(BucketStreams { inner: open() }));
}

fn run_cases(open: impl Fn() -> Arc<dyn Engine>) {
    for case in [cases::ALL, queues::ALL, conditions::ALL, limits::ALL, transactions::ALL].concat()
    {
        let engine = open();
        case(engine.as_ref());
        engine.close();
    }

    cases::callbacks_are_ordered_across_threads(&open());
    cases::closed_engine_is_read_only(&open());
}

/// Checks that data survives clean restarts. `open(n)` must reopen the same data directory for the
/// same `n`.
///
/// # Panics
///
/// Panics if the engine violates a guarantee.
pub fn restart(open: impl Fn(u64) -> Arc<dyn Engine>) {
    transactions::survive_restarts(|| open(10));
    limits::measured_sizes_survive_restarts(|| open(11));
    limits::long_history_survives_restarts(|| open(12));

    for seed in 0..10 {
        let mut model = Model::default();
        for round in 0..4 {
            let engine = open(seed);
            model.stop(engine.as_ref(), Shutdown::Clean);
            assert_eq!(model.difference(engine.as_ref()), None, "seed {seed} round {round}");
            random_writes(engine.as_ref(), &mut model, seed * 10 + round, 60);
            engine.close();
        }
    }
}

/// Submits a write and waits for its result.
///
/// # Errors
///
/// Returns the engine's [`SubmitError`].
///
/// # Panics
///
/// Panics if the engine drops the callback without calling it.
pub fn commit(engine: &dyn Engine, write: WriteBatch) -> Result<Committed, SubmitError> {
    let (sender, receiver) = mpsc::channel();
    engine.submit(write, Box::new(move |result| drop(sender.send(result))));
    receiver.recv().expect("the callback is called exactly once")
}

fn random_writes(engine: &dyn Engine, model: &mut Model, seed: u64, count: u32) {
    let mut generator = Generator::new(seed);
    for step in 0..count {
        let mut write = generator.write(model);
        let context = format!("seed {seed} step {step}: {write:?}");
        let expected = model.apply(&write);
        if step % 2 == 1 {
            build_lists(&mut write);
        }
        assert_eq!(commit(engine, write), expected, "{context}");
        if step % 7 == 0 || step + 1 == count {
            assert_eq!(model.difference(engine), None, "{context}");
        }
    }
}

/// Converts the lists of records in a write to [`Body::Built`], which must have the same effects.
fn build_lists(write: &mut WriteBatch) {
    for op in &mut write.ops {
        if let Op::Append(append) = op
            && let Body::Records(records) = &mut append.body
        {
            append.body = Body::Built(Box::new(build_records(std::mem::take(records))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryEngine;

    #[test]
    fn memory_engine_passes_conformance_suite() {
        run(|| Arc::new(MemoryEngine::new()));
    }
}
