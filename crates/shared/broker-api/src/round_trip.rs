//! Passes the values of the broker API through their encoding, as a link between nodes would. Tests
//! use it to show that no feature depends on sharing memory with the broker (ADR 45).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use model::record::{Address, Record};
use wire::Wire;

use crate::{Delivery, Message, Notice, Reply, Request};

/// The number of values that have been encoded and decoded in this process.
#[derive(Debug)]
pub struct RoundTripCounts {
    /// The number of requests.
    pub requests: AtomicU64,
    /// The number of replies.
    pub replies: AtomicU64,
    /// The number of deliveries.
    pub deliveries: AtomicU64,
    /// The number of notices.
    pub notices: AtomicU64,
}

static COUNTS: RoundTripCounts = RoundTripCounts {
    requests: AtomicU64::new(0),
    replies: AtomicU64::new(0),
    deliveries: AtomicU64::new(0),
    notices: AtomicU64::new(0),
};

/// Replaces values with their decoded encodings. Every method panics if a value cannot be decoded.
#[derive(Debug, Default)]
pub struct RoundTrips {
    /// The last delivered message.
    last_message: Weak<Message>,
    /// Its decoded copy.
    last_copy: Weak<Message>,
}

impl RoundTrips {
    /// Returns the counts of all instances.
    pub fn counts() -> &'static RoundTripCounts {
        &COUNTS
    }

    /// Encodes and decodes a request.
    pub fn request(&self, request: &Request) -> Request {
        counted(request, &COUNTS.requests)
    }

    /// Encodes and decodes a reply.
    pub fn reply(&self, reply: &Reply) -> Reply {
        counted(reply, &COUNTS.replies)
    }

    /// Encodes and decodes a notice.
    pub fn notice(&self, notice: &Notice) -> Notice {
        counted(notice, &COUNTS.notices)
    }

    /// Encodes and decodes a delivery. Consecutive deliveries of one message share its copy, because
    /// a link sends a message once for all its receivers.
    pub fn delivery(&mut self, delivery: Delivery) -> Delivery {
        let message = &delivery.message;
        // The position and the alias can have been set since the message was copied.
        if let Some(copy) = self.last_copy.upgrade()
            && self.last_message.as_ptr() == Arc::as_ptr(message)
            && copy.position.get() == message.position.get()
            && copy.reply_alias == message.reply_alias
        {
            let empty = Message::new(Address::Queue(Bytes::new()), Record::default(), None);
            let without_message = Delivery { message: Arc::new(empty), ..delivery };
            return Delivery { message: copy, ..counted(&without_message, &COUNTS.deliveries) };
        }

        let copy = counted(&delivery, &COUNTS.deliveries);
        self.last_message = Arc::downgrade(message);
        self.last_copy = Arc::downgrade(&copy.message);
        copy
    }
}

fn counted<T: Wire>(value: &T, count: &AtomicU64) -> T {
    count.fetch_add(1, Ordering::Relaxed);
    wire::decode(&wire::encode(value)).expect("every value of the broker API can be decoded")
}
