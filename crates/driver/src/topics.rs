//! Messages counted by topic: of a few filters that are configured, whatever protocol they come and go
//! through. Without any it costs nothing.

use std::sync::atomic::{AtomicU64, Ordering};

use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Record};
use protocol::{Delivery, Message, Reply, Request};

use super::counters::{Counters, add};

/// Most filters: each is compared with every message.
pub const TOPICS_MAX: usize = 64;

/// What became of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// A client published it.
    In,
    /// It was given to a client.
    Out,
    /// It was not, as the client is too slow for it, or takes none so large.
    Dropped,
}

/// The counters of one filter.
#[derive(Debug)]
pub struct TopicCounters {
    /// Which messages.
    pub filter: Filter,
    /// By way, then by how hard their publisher had it tried: the QoS.
    counts: [[AtomicU64; 3]; 3],
}

impl TopicCounters {
    pub(super) fn new(filter: &Filter) -> Self {
        Self { filter: filter.clone(), counts: Default::default() }
    }

    /// How many went this way, by QoS.
    pub fn counts(&self, direction: Direction) -> [u64; 3] {
        self.counts[direction as usize].each_ref().map(|count| count.load(Ordering::Relaxed))
    }
}

impl Counters {
    pub(super) fn count_topic(&self, direction: Direction, address: &Address, record: &Record) {
        let Address::Subject(_, subject) = address else { return };
        let qos = match record.guarantee {
            DeliveryGuarantee::AtMostOnce => 0,
            DeliveryGuarantee::AtLeastOnce => 1,
            DeliveryGuarantee::ExactlyOnce => 2,
        };
        for topic in self.topics.iter().filter(|topic| topic.filter.matches(subject)) {
            topic.counts[direction as usize][qos].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts what clients publish.
    pub(super) fn count_published(&self, request: &Request) {
        if let Request::Publish(publish) = request
            && !self.topics.is_empty()
        {
            self.count_topic(Direction::In, &publish.to, &publish.record);
        }
    }

    /// Counts what a client of this protocol was not given.
    pub(super) fn count_dropped(&self, protocol: u16, message: &Message) {
        if let Some(totals) = self.protocols.get(usize::from(protocol)) {
            add(&totals.dropped_deliveries, 1);
        }
        self.count_topic(Direction::Dropped, &message.address, &message.record);
    }

    /// Counts what they are given.
    pub(super) fn count_delivered(&self, deliveries: &[Delivery]) {
        if !self.topics.is_empty() {
            let messages = deliveries.iter().map(|delivery| &delivery.message);
            messages.for_each(|one| self.count_topic(Direction::Out, &one.address, &one.record));
        }
    }

    /// The same of those in an answer.
    pub(super) fn count_tailed(&self, reply: &Reply) {
        if let Reply::TailBatch(batch) = reply
            && !self.topics.is_empty()
        {
            let messages = batch.messages.iter().map(|(_, message)| message);
            messages.for_each(|one| self.count_topic(Direction::Out, &one.address, &one.record));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn a_message_counts_for_each_filter_that_matches_it() {
        let filter =
            |text: &'static str| Filter::mqtt(&Bytes::from_static(text.as_bytes())).unwrap();
        let counters = Counters::new(0, 1, &[filter("a/#"), filter("a/b"), filter("c")]);
        let subject = model::render::mqtt::parse(&Bytes::from_static(b"a/b")).unwrap();
        let to = Address::shared(subject);
        let record = Record { guarantee: DeliveryGuarantee::AtLeastOnce, ..Record::default() };
        counters.count_topic(Direction::Out, &to, &record);
        counters.count_topic(Direction::Dropped, &to, &Record::default());
        let counts =
            |direction| counters.topics.iter().map(|one| one.counts(direction)).collect::<Vec<_>>();
        assert_eq!(counts(Direction::Out), [[0, 1, 0], [0, 1, 0], [0; 3]]);
        assert_eq!(counts(Direction::Dropped), [[1, 0, 0], [1, 0, 0], [0; 3]]);
        assert_eq!(counts(Direction::In), [[0; 3]; 3]);
    }
}
