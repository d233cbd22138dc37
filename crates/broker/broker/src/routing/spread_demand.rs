//! Counts the subscriptions and bindings that overlap each stream with partitions on other shards.
//! The relay brings the records of such a stream to the home only while there are any (ADR 92).
//!
//! The home is the shard that owns the tenant's catalog, and the relay copies records between it
//! and the shard of a partition.

use std::collections::{BTreeMap, BTreeSet};

use hashbrown::HashMap;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;

/// The form in which the receivers at home need the records of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// There is no receiver.
    #[default]
    None,
    /// All receivers end with the kernel and take the records from memory.
    Live,
    /// A receiver can read the records later, so the home must store them.
    Stored,
}

/// The subjects that the records of a stream can have on one exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamSubjects {
    pub(super) exchange: Exchange,
    pub(super) filter: Filter,
    /// The only subject of a filter without wildcards.
    pub(super) literal: Option<Subject>,
}

impl StreamSubjects {
    pub(crate) fn new(exchange: Exchange, filter: Filter) -> Self {
        Self { exchange, literal: filter.as_literal(), filter }
    }

    fn overlaps(&self, exchange: &Exchange, filter: &Filter) -> bool {
        self.exchange == *exchange
            && match &self.literal {
                Some(subject) => filter.matches(subject),
                None => filter.overlaps(&self.filter),
            }
    }
}

/// The router's entries that overlap a stream. Each counts once per filter of the stream.
#[derive(Debug, Default)]
pub(super) struct StreamDemand {
    pub(super) subjects: Vec<StreamSubjects>,
    live: usize,
    stored: usize,
}

impl StreamDemand {
    pub(super) fn demand(&self) -> Demand {
        match (self.stored, self.live) {
            (0, 0) => Demand::None,
            (0, _) => Demand::Live,
            _ => Demand::Stored,
        }
    }

    pub(super) fn count(&mut self, demand: Demand, change: isize) {
        match demand {
            Demand::None => {}
            Demand::Live => self.live = self.live.saturating_add_signed(change),
            Demand::Stored => self.stored = self.stored.saturating_add_signed(change),
        }
    }
}

/// The demand for each stream, by the id of its first log. It is empty outside a tenant's home.
#[derive(Debug, Default)]
pub(crate) struct SpreadDemand {
    streams: BTreeMap<u64, StreamDemand>,
    /// The streams that have a filter for exactly this subject.
    by_subject: HashMap<Subject, Vec<u64>>,
    with_wildcards: BTreeSet<u64>,
}

impl SpreadDemand {
    pub(crate) fn of(&self, stream: u64) -> Demand {
        self.streams.get(&stream).map_or(Demand::None, StreamDemand::demand)
    }

    /// Returns the streams that can have records for a filter, in ascending order.
    pub(crate) fn overlapping(&self, exchange: &Exchange, filter: &Filter) -> Vec<u64> {
        if self.streams.is_empty() {
            return Vec::new();
        }
        let overlaps = |stream: &StreamDemand| {
            stream.subjects.iter().any(|subjects| subjects.overlaps(exchange, filter))
        };
        let Some(subject) = filter.as_literal() else {
            // A filter with wildcards must be compared with every stream.
            return self
                .streams
                .iter()
                .filter(|(_, stream)| overlaps(stream))
                .map(|(id, _)| *id)
                .collect();
        };

        let candidates = self.by_subject.get(&subject).into_iter().flatten();
        let mut ids: Vec<u64> = candidates.chain(&self.with_wildcards).copied().collect();
        ids.retain(|id| self.streams.get(id).is_some_and(overlaps));
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Counts an entry that was added to the router (1) or removed from it (-1).
    pub(super) fn count(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        demand: Demand,
        by: isize,
    ) {
        if demand == Demand::None {
            return;
        }

        for id in self.overlapping(exchange, filter) {
            let Some(stream) = self.streams.get_mut(&id) else {
                debug_assert!(false, "only known streams overlap a filter");
                continue;
            };
            let overlapping =
                stream.subjects.iter().filter(|captured| captured.overlaps(exchange, filter));
            stream.count(demand, by * overlapping.count().cast_signed());
        }
    }

    pub(super) fn has(&self, id: u64, subjects: &[StreamSubjects]) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.subjects == subjects)
    }

    pub(super) fn insert(&mut self, id: u64, stream: StreamDemand) {
        self.remove(id);
        for subjects in &stream.subjects {
            match &subjects.literal {
                Some(subject) => self.by_subject.entry(subject.clone()).or_default().push(id),
                None => {
                    self.with_wildcards.insert(id);
                }
            }
        }
        self.streams.insert(id, stream);
    }

    /// Stops counting the demand for a stream, if it is counted.
    pub(crate) fn remove(&mut self, id: u64) {
        let Some(stream) = self.streams.remove(&id) else { return };
        self.with_wildcards.remove(&id);
        for subject in stream.subjects.iter().filter_map(|captured| captured.literal.as_ref()) {
            // The list is gone if an earlier filter of the stream had the same subject.
            let Some(ids) = self.by_subject.get_mut(subject) else { continue };
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.by_subject.remove(subject);
            }
        }
    }
}
