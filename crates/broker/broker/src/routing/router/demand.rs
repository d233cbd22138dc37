//! Finds the subscriptions and bindings that overlap a stream.

use model::index::Items;

use super::{RouteTarget, SubjectRouter};
use crate::routing::spread_demand::{Demand, StreamDemand, StreamSubjects};

impl SubjectRouter {
    /// Begins to count the entries that overlap a stream with these subjects, and returns their
    /// demand. `id` is the id of the stream's first log.
    pub(crate) fn count_demand(&mut self, id: u64, subjects: Vec<StreamSubjects>) -> Demand {
        if !self.spread.has(id, &subjects) {
            let stream = self.receivers_of(subjects);
            self.spread.insert(id, stream);
        }
        self.spread.of(id)
    }

    /// Returns the demand for a stream, without starting to count it.
    pub(crate) fn demand_for(&self, id: u64, subjects: Vec<StreamSubjects>) -> Demand {
        if self.spread.has(id, &subjects) {
            self.spread.of(id)
        } else {
            self.receivers_of(subjects).demand()
        }
    }

    /// Counts the entries whose filters overlap the subjects of a stream.
    fn receivers_of(&self, subjects: Vec<StreamSubjects>) -> StreamDemand {
        let mut stream = StreamDemand::default();
        for captured in &subjects {
            // An exchange without entries has no index.
            let Some(routes) = self.exchanges.get(&captured.exchange) else { continue };
            let mut add = |items: Items<'_, RouteTarget>| {
                items.for_each(|target| stream.count(target.demand(), 1));
            };
            match &captured.literal {
                Some(subject) => routes.index.matching_filters(subject, add),
                None => routes.index.for_each_filter(|filter, items| {
                    if filter.overlaps(&captured.filter) {
                        add(items);
                    }
                }),
            }
        }
        stream.subjects = subjects;
        stream
    }
}
