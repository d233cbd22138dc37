//! One budget of memory for the node: what each class of it holds, counted in bytes.
//!
//! ```text
//! node -- classes (one counter each) -- parts that account into them: connections, queues, caches
//! ```
//!
//! Whoever holds memory adds and takes, or sets a class that it has measured; parts that measure the
//! same class have an account each. Nothing is refused here: the level says how full the budget is, and
//! what is due then is the business of those who ask. What is counted are the bytes that grow with use,
//! not those of the allocator or of code.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// What memory is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MemoryClass {
    /// Connections: their sessions, what was read of them and what they have not been sent yet.
    Connections,
    /// Publishes that wait for room.
    Inbound,
    /// Writes on their way to the disk.
    WriteQueue,
    /// The newest records, as the storage engine keeps them.
    TailCache,
    /// Blocks and indexes of files.
    IndexCache,
    /// Streams, subjects, subscriptions and routes.
    Routing,
    /// Sessions with what waits for them, group cursors, timers and waiting reads.
    Cursors,
    /// Messages that queues keep in memory.
    Queues,
    /// What the storage engine knows of logs, subjects, rows, cursors, references and producers.
    State,
    /// Last values.
    Retained,
}

impl MemoryClass {
    /// All classes with their names.
    pub const ALL: [(Self, &'static str); 10] = [
        (Self::Connections, "connections"),
        (Self::Inbound, "inbound"),
        (Self::WriteQueue, "lane"),
        (Self::TailCache, "tail_cache"),
        (Self::IndexCache, "index_cache"),
        (Self::Routing, "names"),
        (Self::Cursors, "cursors"),
        (Self::Queues, "queues"),
        (Self::State, "state"),
        (Self::Retained, "last_values"),
    ];
}

/// How full the budget is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PressureLevel {
    /// There is room.
    #[default]
    Normal,
    /// From 70 %: caches shrink.
    ShrinkCaches,
    /// From 80 %: what nobody was promised is not kept.
    DropTransient,
    /// From 90 %: publishing is refused.
    RejectPublishes,
    /// From 95 %: new connections are refused, and those that read slowest are closed.
    ShedConnections,
}

impl PressureLevel {
    /// Name, for the log and the metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Normal => "calm",
            Self::ShrinkCaches => "shrink",
            Self::DropTransient => "hold",
            Self::RejectPublishes => "refuse",
            Self::ShedConnections => "shed",
        }
    }
}

/// The counters and their limit.
#[derive(Debug)]
pub struct MemoryBudget {
    limit: u64,
    used: [AtomicU64; MemoryClass::ALL.len()],
}

impl Default for MemoryBudget {
    /// A budget without a limit.
    fn default() -> Self {
        Self::new(u64::MAX)
    }
}

impl MemoryBudget {
    /// A budget of so many bytes, with nothing used.
    pub fn new(limit: u64) -> Self {
        Self { limit: limit.max(1), used: [const { AtomicU64::new(0) }; MemoryClass::ALL.len()] }
    }

    /// Bytes that may be used.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// A share of the limit, in percent, but never more than `most`: for a limit of its own.
    pub fn share(&self, percent: u64, max: usize) -> usize {
        let share = u128::from(self.limit) * u128::from(percent) / 100;
        usize::try_from(share).unwrap_or(usize::MAX).min(max)
    }

    /// More bytes are held.
    pub fn add(&self, class: MemoryClass, bytes: usize) {
        self.counter(class).fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Fewer bytes are held.
    pub fn release(&self, class: MemoryClass, bytes: usize) {
        let counter = self.counter(class);
        let less = |used: u64| Some(used.saturating_sub(bytes as u64));
        // The closure always gives a value.
        let _ = counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }

    /// What a class that is measured as a whole holds now.
    pub fn set(&self, class: MemoryClass, bytes: u64) {
        self.counter(class).store(bytes, Ordering::Relaxed);
    }

    /// Bytes of one class.
    pub fn used_by(&self, class: MemoryClass) -> u64 {
        self.counter(class).load(Ordering::Relaxed)
    }

    /// Bytes of all classes.
    pub fn used(&self) -> u64 {
        self.used.iter().map(|used| used.load(Ordering::Relaxed)).fold(0, u64::saturating_add)
    }

    /// How full it is.
    pub fn level(&self) -> PressureLevel {
        let percent = u128::from(self.used()) * 100 / u128::from(self.limit);
        match percent {
            0..70 => PressureLevel::Normal,
            70..80 => PressureLevel::ShrinkCaches,
            80..90 => PressureLevel::DropTransient,
            90..95 => PressureLevel::RejectPublishes,
            95.. => PressureLevel::ShedConnections,
        }
    }

    fn counter(&self, class: MemoryClass) -> &AtomicU64 {
        // The array has a place for each class.
        &self.used[class as usize]
    }
}

/// What one of several parts holds of classes that all of them measure, as tenants do. It is taken back
/// when the account is dropped.
#[derive(Debug, Default)]
pub struct MemoryAccount {
    budget: Arc<MemoryBudget>,
    usage: [AtomicU64; MemoryClass::ALL.len()],
}

impl MemoryAccount {
    /// An account into this budget, with nothing held.
    pub fn new(budget: Arc<MemoryBudget>) -> Self {
        Self { budget, usage: [const { AtomicU64::new(0) }; MemoryClass::ALL.len()] }
    }

    /// What the part holds of a class now.
    pub fn set_usage(&self, class: MemoryClass, bytes: u64) {
        let before = self.usage[class as usize].swap(bytes, Ordering::Relaxed);
        // Wraps around where it is less than before, so that the sum is right in the end.
        self.budget.counter(class).fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Deref for MemoryAccount {
    type Target = MemoryBudget;

    fn deref(&self) -> &MemoryBudget {
        &self.budget
    }
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        for (class, _) in MemoryClass::ALL {
            self.set_usage(class, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_class_has_the_place_of_its_name() {
        for (index, (class, name)) in MemoryClass::ALL.into_iter().enumerate() {
            assert_eq!(class as usize, index, "{name}");
        }
    }

    #[test]
    fn the_level_follows_what_all_classes_hold() {
        let budget = MemoryBudget::new(1000);
        budget.set(MemoryClass::State, 600);
        assert_eq!(budget.level(), PressureLevel::Normal);
        budget.add(MemoryClass::Queues, 100);
        assert_eq!(budget.level(), PressureLevel::ShrinkCaches);
        budget.add(MemoryClass::Connections, 150);
        assert_eq!(budget.level(), PressureLevel::DropTransient);
        budget.add(MemoryClass::Connections, 60);
        assert_eq!(budget.level(), PressureLevel::RejectPublishes);
        budget.add(MemoryClass::WriteQueue, 5000);
        assert_eq!(budget.level(), PressureLevel::ShedConnections);
        budget.release(MemoryClass::WriteQueue, 6000);
        budget.release(MemoryClass::Connections, 210);
        assert_eq!(
            (budget.used(), budget.level()),
            (700, PressureLevel::ShrinkCaches),
            "never below zero"
        );
        assert_eq!(MemoryBudget::default().level(), PressureLevel::Normal);
    }

    #[test]
    fn what_several_parts_hold_adds_up_and_goes_with_them() {
        let budget = Arc::new(MemoryBudget::default());
        let (large, small) =
            (MemoryAccount::new(budget.clone()), MemoryAccount::new(budget.clone()));
        large.set_usage(MemoryClass::Queues, 5000);
        small.set_usage(MemoryClass::Queues, 30);
        small.set_usage(MemoryClass::Queues, 10);
        assert_eq!(budget.used_by(MemoryClass::Queues), 5010);
        drop(large);
        assert_eq!(budget.used_by(MemoryClass::Queues), 10);
    }

    #[test]
    fn a_share_has_a_ceiling() {
        assert_eq!(MemoryBudget::new(1 << 20).share(25, usize::MAX), 1 << 18);
        assert_eq!(MemoryBudget::default().share(25, 77), 77);
    }
}
