//! The direct routes that a tenant's home has granted (ADR 95).
//!
//! A route is a copy of what the router knew about some subjects. A change that can concern one of
//! them revokes the route, which stays in the table until its publisher has closed it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use broker_api::{ConnId, DirectRouteId};
use bytes::Bytes;
use model::budget::heap_bytes;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;

/// The number of subjects that a changed filter is compared with. If more of them begin like the
/// filter, the others count as matching, so a change costs little however many routes there are.
const COMPARED_MAX: usize = 1024;

/// The estimated memory of a route without its lists, and of each of its subjects in the index.
const ROUTE_BYTES: usize = 320;
const SUBJECT_BYTES: usize = 192;

/// The route of one publisher.
#[derive(Debug)]
pub(crate) struct DirectRoute {
    pub(crate) id: DirectRouteId,
    /// The subjects in their canonical form.
    subjects: Vec<Bytes>,
    /// The connections that were invited.
    pub(crate) receivers: Vec<ConnId>,
    /// The largest payload and number of headers that were granted.
    pub(crate) limits: (usize, usize),
    /// The number of its revocation.
    revocation: Option<u64>,
}

impl DirectRoute {
    fn memory(&self) -> usize {
        let subjects =
            self.subjects.iter().map(|subject| SUBJECT_BYTES + heap_bytes(subject.len()));
        ROUTE_BYTES + subjects.sum::<usize>() + size_of_val(&self.receivers[..])
    }
}

/// The routes by their publishers.
#[derive(Debug, Default)]
pub(crate) struct DirectRoutes {
    routes: BTreeMap<ConnId, DirectRoute>,
    /// The publishers of each subject, without those whose routes are revoked. No set is empty.
    by_subject: BTreeMap<Bytes, BTreeSet<ConnId>>,
    /// The number of revocations so far, and those whose routes are still open.
    revocations: u64,
    open_revocations: BTreeSet<u64>,
    /// The revoked routes whose publishers have not been told, each with its number.
    unannounced: Vec<(ConnId, u32)>,
    memory: usize,
}

impl DirectRoutes {
    pub(crate) fn len(&self) -> usize {
        self.routes.len()
    }

    /// Estimates the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn get(&self, publisher: ConnId) -> Option<&DirectRoute> {
        self.routes.get(&publisher)
    }

    /// Adds a route without receivers, for a publisher that has none.
    pub(crate) fn insert(&mut self, publisher: ConnId, id: DirectRouteId, subjects: &[Subject]) {
        let subjects: Vec<_> =
            subjects.iter().map(|subject| Bytes::copy_from_slice(subject.as_bytes())).collect();
        for subject in &subjects {
            self.by_subject.entry(subject.clone()).or_default().insert(publisher);
        }
        let route =
            DirectRoute { id, subjects, receivers: Vec::new(), limits: (0, 0), revocation: None };
        self.memory += route.memory();
        self.routes.insert(publisher, route);
    }

    /// Records the connections that are invited to a new route, and its limits.
    pub(crate) fn set_grant(
        &mut self,
        publisher: ConnId,
        receivers: &[ConnId],
        limits: (usize, usize),
    ) {
        if let Some(route) = self.routes.get_mut(&publisher) {
            self.memory -= route.memory();
            route.receivers = receivers.to_vec();
            route.limits = limits;
            self.memory += route.memory();
        }
    }

    /// Removes the route of a publisher, if it has one.
    pub(crate) fn remove(&mut self, publisher: ConnId) {
        let Some(route) = self.routes.remove(&publisher) else { return };
        self.memory -= route.memory();
        match route.revocation {
            Some(number) => {
                self.open_revocations.remove(&number);
            }
            None => unindex(&mut self.by_subject, publisher, &route),
        }
    }

    /// Revokes the route of a publisher, unless it has none or that has happened.
    pub(crate) fn revoke(&mut self, publisher: ConnId) {
        let Some(route) = self.routes.get_mut(&publisher) else { return };
        if route.revocation.is_some() {
            return;
        }

        self.revocations += 1;
        route.revocation = Some(self.revocations);
        self.open_revocations.insert(self.revocations);
        self.unannounced.push((publisher, route.id.number));
        unindex(&mut self.by_subject, publisher, route);
    }

    /// Revokes the routes that have a subject.
    pub(crate) fn revoke_subject(&mut self, subject: &Subject) {
        let publishers = self.by_subject.get(subject.as_bytes()).cloned().unwrap_or_default();
        for publisher in publishers {
            self.revoke(publisher);
        }
    }

    /// Revokes the routes that a changed entry of the router can concern.
    #[inline]
    pub(crate) fn on_change(&mut self, exchange: &Exchange, filter: &Filter) {
        if !self.by_subject.is_empty() && exchange.is_shared() {
            for publisher in self.publishers_for(filter) {
                self.revoke(publisher);
            }
        }
    }

    fn publishers_for(&self, filter: &Filter) -> Vec<ConnId> {
        let prefix = filter.literal_prefix();
        let end = if filter.is_literal() { Bound::Included(&prefix[..]) } else { Bound::Unbounded };
        let rest = self.by_subject.range::<[u8], _>((Bound::Included(&prefix[..]), end));
        let candidates = rest.take_while(|(subject, _)| subject.starts_with(&prefix)).enumerate();
        candidates
            .filter(|(at, (subject, _))| *at >= COMPARED_MAX || filter.matches_canonical(subject))
            .flat_map(|(_, (_, publishers))| publishers.iter().copied())
            .collect()
    }

    /// Revokes the routes of the publishers on a worker.
    pub(crate) fn revoke_on_worker(&mut self, worker: u16) {
        let publishers: Vec<_> =
            self.routes.keys().copied().filter(|publisher| publisher.worker == worker).collect();
        for publisher in publishers {
            self.revoke(publisher);
        }
    }

    pub(crate) fn has_unannounced(&self) -> bool {
        !self.unannounced.is_empty()
    }

    pub(crate) fn take_unannounced(&mut self) -> Vec<(ConnId, u32)> {
        std::mem::take(&mut self.unannounced)
    }

    /// Returns the numbers of the oldest and of the newest revocation whose routes are still open.
    pub(crate) fn open_revocations(&self) -> Option<(u64, u64)> {
        Some((*self.open_revocations.first()?, *self.open_revocations.last()?))
    }
}

fn unindex(index: &mut BTreeMap<Bytes, BTreeSet<ConnId>>, publisher: ConnId, route: &DirectRoute) {
    for subject in &route.subjects {
        if let Some(publishers) = index.get_mut(subject)
            && publishers.remove(&publisher)
            && publishers.is_empty()
        {
            index.remove(subject);
        }
    }
}

#[cfg(test)]
mod tests {
    use broker_api::WorkerAddress;

    use super::*;

    fn routes(subjects: impl Iterator<Item = String>) -> DirectRoutes {
        let mut routes = DirectRoutes::default();
        for (subject, number) in subjects.zip(0..) {
            let subject = Filter::nats(subject.as_bytes()).unwrap().as_literal().unwrap();
            let id = DirectRouteId { source: WorkerAddress::default(), number };
            routes.insert(ConnId { worker: 0, slot: number, generation: 0 }, id, &[subject]);
        }
        routes
    }

    fn revoked(mut routes: DirectRoutes, filter: &str) -> Vec<u32> {
        routes.on_change(&Exchange::SHARED, &Filter::nats(filter.as_bytes()).unwrap());
        let revoked = routes.take_unannounced().into_iter().map(|(_, number)| number).collect();
        let publishers: Vec<_> = routes.routes.keys().copied().collect();
        publishers.into_iter().for_each(|publisher| routes.remove(publisher));
        assert!(routes.by_subject.is_empty() && routes.open_revocations().is_none());
        assert_eq!(routes.memory(), 0);
        revoked
    }

    #[test]
    fn filter_revokes_only_the_routes_that_it_matches() {
        let all = || routes(["a", "a.b", "a.b.c", "ab", "c.b"].map(String::from).into_iter());
        assert_eq!(revoked(all(), "a.b"), [1]);
        assert_eq!(revoked(all(), "a.>"), [1, 2]);
        assert_eq!(revoked(all(), "*.b"), [1, 4]);
        assert!(revoked(all(), "d.>").is_empty());
    }

    #[test]
    fn subjects_beyond_the_limit_count_as_matching() {
        let all = || routes((0..COMPARED_MAX + 5).map(|at| format!("a.{at}")));
        assert_eq!(revoked(all(), "*.none").len(), 5);
        assert_eq!(revoked(all(), "a").len(), 0);
    }
}
