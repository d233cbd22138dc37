//! The order in which reads get their memory, on a virtual clock.

use model::budget::{MemoryBudget, MemoryClass};

use super::ReadSource::{Disk, ObjectStore};
use super::*;

const MIB: usize = 1 << 20;

/// Two tenants in a budget of 100 MiB, whose pools have a capacity of 6 MiB.
struct Node {
    memory: Arc<ReadMemory>,
    accounts: [Arc<MemoryAccount>; 2],
    tenants: [Arc<ReadAccount>; 2],
    now: Instant,
}

impl Node {
    fn new() -> Self {
        let memory = Arc::<ReadMemory>::default();
        let budget = Arc::new(MemoryBudget::new(100 << 20));
        let accounts = [(); 2].map(|()| Arc::new(MemoryAccount::new(budget.clone())));
        let tenants = accounts.clone().map(|account| ReadAccount::new(memory.clone(), account));
        Self { memory, accounts, tenants, now: Instant::now() }
    }

    /// Starts a read whose first request can have to wait.
    fn read(&self, tenant: usize, bytes: usize, source: ReadSource) -> TestRead {
        let mut read = TestRead { charge: self.tenants[tenant].begin(0), bytes: 0, wanted: 0 };
        self.request(&mut read, bytes, source);
        read
    }

    fn request(&self, read: &mut TestRead, bytes: usize, source: ReadSource) {
        read.bytes += bytes;
        read.wanted = bytes;
        self.memory.lock().request(read.charge.read.id, Request { bytes, source }, self.now);
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        self.memory.lock().poll(self.now);
    }

    fn set_output(&self, tenant: usize, mib: u64) {
        self.accounts[tenant].set_usage(MemoryClass::Connections, mib << 20);
    }
}

struct TestRead {
    charge: ReadCharge,
    /// The sum of its requests, and the last one.
    bytes: usize,
    wanted: usize,
}

impl TestRead {
    fn waits(&self) -> bool {
        self.charge.read.pools().is_waiting(self.charge.read.id)
    }
}

impl Drop for TestRead {
    fn drop(&mut self) {
        let read = &self.charge.read;
        if self.waits() {
            read.pools().cancel(read.id);
            self.bytes -= self.wanted;
        }
        read.pools().release(read.tenant, read.id, self.bytes);
    }
}

#[test]
fn buffer_is_charged_before_it_exists_and_until_it_or_its_read_ends() {
    let node = Node::new();
    let usage = || node.accounts[0].usage() as usize;
    let charge = node.tenants[0].begin(MIB);
    let result = charge.scope().run(|| {
        let mut reservation = reserve(5 * MIB, Disk).unwrap();
        assert_eq!(usage(), 5 * MIB);
        drop(reservation.attach(vec![0; 2 * MIB].into()));
        reservation.attach(vec![0; 3 * MIB].into()).slice(..1)
    });
    assert_eq!(usage(), 3 * MIB);
    drop(charge);
    assert_eq!(usage(), 0);
    drop(result);
}

#[test]
fn read_of_any_size_runs_alone_and_the_next_one_waits() {
    let node = Node::new();
    let first = node.read(0, 200 * MIB, Disk);
    let second = node.read(1, 200 * MIB, Disk);
    let small = node.read(0, 256 << 10, Disk);
    assert_eq!([first.waits(), second.waits(), small.waits()], [false, true, false]);
    drop(first);
    assert!(!second.waits());
}

#[test]
fn largest_read_continues_when_all_hold_memory_and_need_more() {
    let node = Node::new();
    let mut small = node.read(0, 2 * MIB, Disk);
    let mut large = node.read(1, 5 * MIB, Disk);
    node.request(&mut small, 10 * MIB, Disk);
    assert!(small.waits());
    node.request(&mut large, 10 * MIB, Disk);
    assert_eq!([small.waits(), large.waits()], [true, false]);
    drop(large);
    assert!(!small.waits());
}

#[test]
fn downloads_do_not_delay_local_reads() {
    let mut node = Node::new();
    let downloads = [(); 2].map(|()| node.read(0, 15 * MIB, ObjectStore));
    assert!(downloads[1].waits() && !node.read(0, 15 * MIB, Disk).waits());
    assert!(!node.memory.lock().is_store_stalled(node.now));
    node.advance(2);
    assert!(node.memory.lock().is_store_stalled(node.now));
}

#[test]
fn tenant_does_not_wait_for_the_backlog_of_another() {
    let node = Node::new();
    let running = node.read(0, 15 * MIB, Disk);
    let backlog: Vec<_> = (0..70).map(|_| node.read(0, 15 * MIB, Disk)).collect();
    let other = node.read(1, 15 * MIB, Disk);
    let is_backlogged = |read: &TestRead| node.memory.lock().is_backlogged(read.charge.read.id);
    assert!(is_backlogged(&backlog[69]) && !is_backlogged(&other));
    drop(running);
    assert!(!other.waits() && backlog.iter().all(TestRead::waits));
}

#[test]
fn large_read_waits_while_output_is_sent() {
    let node = Node::new();
    node.accounts[0].set_quota(50 << 20);
    node.set_output(0, 30);
    let read = node.read(0, 15 * MIB, Disk);
    assert!(read.waits() && !node.read(1, 15 * MIB, Disk).waits());
    node.set_output(0, 15);
    node.memory.lock().poll(node.now);
    assert!(!read.waits());
}

#[test]
fn stalled_receivers_delay_large_reads_only_once() {
    let mut node = Node::new();
    node.set_output(0, 70);
    let read = node.read(1, 15 * MIB, Disk);
    node.advance(1);
    assert!(read.waits());
    node.advance(1);
    assert!(!read.waits());
    drop(read);
    assert!(!node.read(1, 15 * MIB, Disk).waits());
}

#[test]
fn results_that_nobody_has_charged_slow_large_reads_down() {
    let mut node = Node::new();
    let charge = node.tenants[0].begin(0);
    let replies = charge.scope().run(|| reserve(95 * MIB, Disk).unwrap());
    drop(charge);
    for _ in 0..2 {
        let read = node.read(0, 15 * MIB, Disk);
        assert!(read.waits());
        node.advance(2);
        assert!(!read.waits());
    }
    drop(replies);
    assert!(!node.read(0, 15 * MIB, Disk).waits());
}

#[test]
fn download_stops_waiting_at_the_limit_of_its_thread() {
    let node = Node::new();
    let _running = node.read(0, 15 * MIB, ObjectStore);
    let charge = node.tenants[0].begin(0);
    let thread = ReaderThread { now: Instant::now, leave_pool: Rc::new(|| {}) };
    let download = || reserve(15 * MIB, ObjectStore).map(drop);
    let limited = || crate::limit_remote_wait(Duration::from_millis(1), download);
    assert_eq!(thread.run(|| charge.scope().run(limited)), Err(ReserveError));
}
