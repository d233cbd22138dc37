//! The subscriptions of the other server, and their numbers in the broker.

use std::collections::HashMap;

use broker_api::{LeafLinkSubscribe, Request, SessionRequest};
use bytes::Bytes;
use model::budget::{heap_bytes, slot_bytes};
use model::filter::{Filter, WildcardScope};
use model::record::Exchange;
use nats_codec::leaf::LeafInterest;

/// The subscriptions of a link.
///
/// Each has an even number. A leading wildcard also matches the private exchange, with the next
/// odd number. Numbers are not reused, because deliveries can be in flight.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    numbers: HashMap<LeafInterest, u32>,
    queues: HashMap<u32, Bytes>,
    next: u32,
    memory: usize,
}

fn entry_memory(interest: &LeafInterest) -> usize {
    let queue = |name: &Bytes| slot_bytes::<(u32, Bytes)>() + heap_bytes(name.len());
    slot_bytes::<(LeafInterest, u32)>()
        + heap_bytes(interest.subject.len())
        + interest.queue.as_ref().map_or(0, queue)
}

fn matches_both_exchanges(subject: &[u8]) -> bool {
    matches!(subject, b">" | b"*" | [b'*', b'.', ..])
}

impl Subscriptions {
    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn contains(&self, interest: &LeafInterest) -> bool {
        self.numbers.contains_key(interest)
    }

    /// Adds a subscription or changes its weight, and returns the subscriptions for the broker.
    /// Returns `None` if the link has used all numbers.
    pub(crate) fn add(
        &mut self,
        interest: &LeafInterest,
        filter: Filter,
        weight: u32,
        private: &Exchange,
    ) -> Option<Vec<LeafLinkSubscribe>> {
        let number = match self.numbers.get(interest) {
            Some(number) => *number,
            None => self.insert(interest)?,
        };
        let subscribe = |number, exchange, filter| LeafLinkSubscribe {
            number,
            exchange,
            filter,
            group: interest.queue.clone(),
            weight: u16::try_from(weight).unwrap_or(u16::MAX),
        };

        // Subjects that start with `$` are on the private exchange. A leading wildcard matches them
        // too, so it needs a second subscription there, with the next number.
        let is_private = interest.subject.starts_with(b"$");
        let exchange = if is_private { private.clone() } else { Exchange::SHARED };
        let mut requests = vec![subscribe(number, exchange, filter.clone())];
        if matches_both_exchanges(&interest.subject) {
            let filter = filter.with_scope(WildcardScope::All);
            requests.push(subscribe(number + 1, private.clone(), filter));
        }
        Some(requests)
    }

    fn insert(&mut self, interest: &LeafInterest) -> Option<u32> {
        let number = self.next;
        self.next = number.checked_add(2)?;

        // The copies do not keep the read buffer alive.
        let subject = Bytes::copy_from_slice(&interest.subject);
        let queue = interest.queue.as_deref().map(Bytes::copy_from_slice);
        if let Some(queue) = &queue {
            self.queues.insert(number, queue.clone());
        }
        self.numbers.insert(LeafInterest { subject, queue }, number);
        self.memory += entry_memory(interest);
        Some(number)
    }

    /// Removes a subscription, and returns the requests that end it in the broker.
    pub(crate) fn remove(&mut self, interest: &LeafInterest) -> Vec<Request> {
        let Some(number) = self.numbers.remove(interest) else { return Vec::new() };
        self.queues.remove(&number);
        self.memory -= entry_memory(interest);

        if self.numbers.len() < self.numbers.capacity() / 8 {
            self.numbers.shrink_to_fit();
            self.queues.shrink_to_fit();
        }

        let last = if matches_both_exchanges(&interest.subject) { number + 1 } else { number };
        (number..=last).map(|number| SessionRequest::Unsubscribe(number).into()).collect()
    }

    /// Returns the queue group of the subscription with this number.
    pub(crate) fn queue(&self, number: u32) -> Option<&Bytes> {
        self.queues.get(&(number & !1))
    }
}
