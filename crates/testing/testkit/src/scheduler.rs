//! Runs the workers, tasks and links of a test in turns, and lets virtual time pass.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;

use crate::clock;

/// The virtual time after which a wait fails.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The longest step of the clock in milliseconds.
const STEP_MAX_MS: u128 = 250;
/// The number of rounds at one instant that is taken for an endless loop.
const ROUNDS_MAX: usize = 100_000;

/// Something that runs on the thread of the test.
pub(crate) trait Actor {
    /// Does some of the work that is possible now.
    fn run(&self);

    /// Returns `true` if more work is possible before time passes.
    fn has_work(&self) -> bool;
}

thread_local! {
    static ACTORS: RefCell<Vec<Weak<dyn Actor>>> = const { RefCell::new(Vec::new()) };
    /// The runtime for the futures of the test itself.
    static TEST_TASKS: RefCell<Weak<Tasks>> = const { RefCell::new(Weak::new()) };
}

/// Schedules an actor until it is dropped.
pub(crate) fn register<A: Actor + 'static>(actor: A) -> Rc<A> {
    let actor = Rc::new(actor);
    let weak: Weak<A> = Rc::downgrade(&actor);
    ACTORS.with_borrow_mut(|actors| actors.push(weak));
    actor
}

/// A Tokio runtime that never sleeps.
pub(crate) struct Tasks {
    runtime: Runtime,
    idle: Arc<Notify>,
    blocking_threads: Arc<AtomicUsize>,
}

impl Tasks {
    pub(crate) fn start() -> Rc<Self> {
        clock::enter();
        let mut builder = Builder::new_current_thread();
        let idle = Arc::new(Notify::new());
        let parked = idle.clone();
        builder.enable_all().on_thread_park(move || parked.notify_waiters());

        // The name is chosen inside `spawn_blocking`, whereas `on_thread_start` would count too late.
        let blocking_threads = Arc::new(AtomicUsize::new(0));
        let started = blocking_threads.clone();
        builder
            .thread_name_fn(move || format!("blocking-{}", started.fetch_add(1, Ordering::SeqCst)));
        let stopped = blocking_threads.clone();
        builder.thread_keep_alive(Duration::ZERO).on_thread_stop(move || {
            stopped.fetch_sub(1, Ordering::SeqCst);
        });

        let runtime = builder.build().expect("file descriptors are available");
        register(Self { runtime, idle, blocking_threads })
    }

    /// Returns the runtime for the futures of the test itself.
    pub(crate) fn of_test() -> Rc<Self> {
        let tasks = TEST_TASKS.with_borrow(Weak::upgrade).unwrap_or_else(Self::start);
        TEST_TASKS.set(Rc::downgrade(&tasks));
        tasks
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }
}

impl Actor for Tasks {
    fn run(&self) {
        self.runtime.block_on(async {
            // Yielding fires the timers that are due.
            tokio::task::yield_now().await;
            self.idle.notified().await;
        });

        // Blocking work takes no virtual time, so that no timeout depends on the machine's speed.
        while self.blocking_threads.load(Ordering::SeqCst) > 0 {
            thread::yield_now();
        }
    }

    fn has_work(&self) -> bool {
        self.runtime.metrics().global_queue_depth() > 0
    }
}

/// Runs all servers of the test until nothing more can happen at the current time.
pub fn run_until_idle() {
    let actors: Vec<_> = ACTORS.with_borrow(|all| all.iter().filter_map(Weak::upgrade).collect());
    for _ in 0..ROUNDS_MAX {
        actors.iter().for_each(|actor| actor.run());
        if !actors.iter().any(|actor| actor.has_work()) {
            return;
        }
    }
    panic!("the servers never become idle");
}

/// Moves the clock in one step, as if the machine had been suspended. It suits hours and days.
pub fn jump(duration: Duration) {
    run_until_idle();
    step(duration);
}

/// Lets time pass in small steps, so that periodic timers fire repeatedly.
pub fn advance(duration: Duration) {
    run_until_idle();
    let start = clock::elapsed();
    let end = start + duration;
    while clock::elapsed() < end {
        step(step_length(start).min(end - clock::elapsed()));
    }
}

fn step(length: Duration) {
    clock::set_elapsed(clock::elapsed() + length);
    run_until_idle();
}

/// Tokio does not reveal its next timer, so the steps grow with the time since `start`.
fn step_length(start: Duration) -> Duration {
    let waited_ms = (clock::elapsed() - start).as_millis();
    Duration::from_millis((waited_ms / 16).clamp(1, STEP_MAX_MS) as u64)
}

/// Lets time pass until `check` returns a value. The test fails after ten virtual minutes.
#[track_caller]
pub fn wait_for<T>(mut check: impl FnMut() -> Option<T>) -> T {
    run_until_idle();
    let start = clock::elapsed();
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(clock::elapsed() - start < WAIT_MAX, "the wait did not end within {WAIT_MAX:?}");
        step(step_length(start));
    }
}

/// Like [`wait_for`], for a condition.
#[track_caller]
pub fn wait_until(mut condition: impl FnMut() -> bool) {
    wait_for(|| condition().then_some(()));
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Returns the output of a future. Time passes only while the future and all servers are idle.
#[track_caller]
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let tasks = Tasks::of_test();
    let woken = Arc::new(WakeFlag(AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    let mut future = pin!(future);

    wait_for(|| {
        while woken.0.swap(false, Ordering::SeqCst) {
            let entered = tasks.handle().enter();
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            drop(entered);

            run_until_idle();
            if let Poll::Ready(output) = polled {
                return Some(output);
            }
        }
        None
    })
}

/// Calls a function that blocks until a server answers, such as one that uses
/// [`service::ServiceContext::block_on`]. It runs on a second thread, and no time passes.
pub fn run_blocking<T: Send>(function: impl FnOnce() -> T + Send) -> T {
    let elapsed = clock::elapsed();
    let result = thread::scope(|scope| {
        let second = scope.spawn(move || {
            clock::set_elapsed(elapsed);
            function()
        });
        while !second.is_finished() {
            run_until_idle();
            thread::yield_now();
        }
        second.join()
    });

    run_until_idle();
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
