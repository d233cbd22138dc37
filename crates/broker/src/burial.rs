//! Dead letters: what a queue gives up is published anew, to where the queue sends it, with the
//! history of its deaths.
//!
//! ```text
//! given up -> routed as a publish -> [append of the copy + settle of the original] -> handed out
//! ```
//!
//! A copy that comes back to a queue where it died already is dropped, unless a receiver has
//! rejected it since: otherwise it would go round for ever.

use std::sync::Arc;

use bytes::Bytes;
use model::record::{Address, DEATHS_MAX, DeadLetterReason, Death, Record};
use model::render;
use protocol::{DeadLetter, Message};
use storage::{LogId, Op, SubmitError};

use crate::completion::{BrokerEvent, EventKind};
use crate::cursors::{DeadLetterRecord, DeadLetterWrite};
use crate::desk::BrokerHandle;
use crate::message::detach;
use crate::publish::{PendingPublish, PublishOptions, RoutedPublish, resolve_header_bindings};
use crate::queues::{LoadResult, PendingDeadLetter, load_entry, start_queue_ttl};
use crate::state::BrokerState;
use crate::stats::add;
use crate::turn::RequestContext;

/// Burials in one turn of a worker.
const DEAD_LETTERS_PER_ITERATION: usize = 256;

/// What is being buried.
#[derive(Debug)]
pub(crate) enum DeadLetterSource {
    Queue(PendingDeadLetter),
    Consumer(DeadLetterWrite),
}

impl DeadLetterSource {
    /// What settles it with its burial.
    pub(crate) fn settle_op(&self) -> Option<Op> {
        match self {
            Self::Queue(dead) => {
                let queue_offsets = vec![dead.entry.queue_offset()?];
                Some(Op::Settle { queue: LogId(dead.queue), queue_offsets })
            }
            Self::Consumer(write) => Some(write.settle_op()),
        }
    }

    fn reason(&self) -> DeadLetterReason {
        match self {
            Self::Queue(dead) => dead.reason,
            Self::Consumer(write) => write.reason,
        }
    }
}

impl BrokerHandle {
    /// Buries what queues gave up in this turn.
    pub(crate) fn publish_dead_letters(&mut self, cx: &mut RequestContext<'_>) {
        if !std::mem::take(&mut cx.dead_letters_pending) {
            return;
        }
        for _ in 0..DEAD_LETTERS_PER_ITERATION {
            let Some(dead) = self.broker.lock().next_dead_letter(cx) else { return };
            self.dead_letter_queue_entry(cx, dead);
        }
        cx.dead_letters_pending = false;
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::PublishDeadLetters));
    }

    fn dead_letter_queue_entry(&mut self, cx: &mut RequestContext<'_>, dead: PendingDeadLetter) {
        let message = match load_entry(cx, &dead.entry) {
            LoadResult::Found(message, _) => message,
            LoadResult::Missing => return self.broker.lock().discard_dead_letter(cx, &dead),
            LoadResult::Unreadable => {
                return self.broker.lock().on_dead_letter_unreadable(cx, dead);
            }
        };
        match dead_letter_copy(cx, (&dead.to, &dead.name, dead.reason), &message) {
            Some(copy) => self.publish_dead_letter(cx, copy, DeadLetterSource::Queue(dead)),
            None => self.broker.lock().discard_dead_letter(cx, &dead),
        }
    }

    /// Buries the next dead record of a group cursor.
    pub(crate) fn dead_letter_record(&mut self, cx: &mut RequestContext<'_>, cursor: u64) {
        let Some(record) = self.broker.lock().next_dead_record(cx, cursor) else { return };
        let DeadLetterRecord { write, message, name, to } = record;
        match dead_letter_copy(cx, (&to, &name, write.reason), &message) {
            Some(copy) => self.publish_dead_letter(cx, copy, DeadLetterSource::Consumer(write)),
            None => self.broker.lock().on_record_dead_lettered(cx, &write, false),
        }
    }

    fn publish_dead_letter(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut copy: Message,
        source: DeadLetterSource,
    ) {
        let route = self.route(cx, &copy.address);
        let routing_headers = if route.conditional.is_empty() {
            Vec::new()
        } else {
            let mut protocols = cx.shared.protocols.0.iter();
            protocols.find_map(|protocol| protocol.routing_headers(&copy)).unwrap_or_default()
        };
        let (mut queues, chained_routes) = resolve_header_bindings(&route, &routing_headers);
        let targets = {
            let state = self.broker.lock();
            if source.reason() != DeadLetterReason::Rejected {
                queues.to_mut().retain(|id| {
                    let name = state.queues.get(*id).map(|queue| &queue.declaration.name);
                    !name.is_some_and(|name| is_automatic_cycle(deaths(&copy.record), name))
                });
            }
            state.select_queues(&queues, &copy)
        };
        let Ok(targets) = targets else {
            return self.broker.lock().retry_dead_letter(cx, source, &SubmitError::Busy);
        };
        if targets.has_ttl {
            start_queue_ttl(cx, &mut copy.record);
        }
        detach(&mut copy);
        let routed = RoutedPublish {
            conn: None,
            request_id: None,
            message: Arc::new(copy),
            route,
            targets,
            chained_routes,
            dead_letter: Some(Box::new(source)),
        };
        self.persist(cx, routed, PublishOptions::stored());
    }

    /// The copy of a dead letter is on its way to storage.
    pub(crate) fn on_dead_letter_submitted(&mut self, pending: &PendingPublish) {
        if let Some(DeadLetterSource::Queue(_)) = pending.dead_letter.as_deref() {
            self.broker.lock().begin_dead_letter_write(pending.message.record.size());
        }
    }

    /// It is there, or was not taken.
    pub(crate) fn on_dead_letter_written(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
        result: Result<(), &SubmitError>,
    ) {
        let Some(source) = pending.dead_letter.take() else { return };
        let mut state = self.broker.lock();
        let dead = match *source {
            DeadLetterSource::Queue(dead) => dead,
            DeadLetterSource::Consumer(write) if result.is_ok() || pending.delivered => {
                return state.on_record_dead_lettered(cx, &write, true);
            }
            DeadLetterSource::Consumer(write) => return state.retry_dead_record(cx, &write),
        };
        state.end_dead_letter_write(cx, pending.message.record.size());
        match result {
            Ok(()) => {
                add(&cx.shared.counters.dead_lettered, 1);
                state.queues.release(dead.queue, &dead.entry);
            }
            Err(_) if pending.delivered => state.on_dead_letter_delivered(cx, &dead),
            Err(error) => state.on_dead_letter_failed(cx, dead, error),
        }
    }

    /// No copy of it is stored.
    pub(crate) fn on_dead_letter_unstored(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
    ) {
        let Some(source) = pending.dead_letter.take() else { return };
        let mut state = self.broker.lock();
        match (*source, pending.is_unrouted()) {
            (DeadLetterSource::Queue(dead), true) => state.discard_dead_letter(cx, &dead),
            (DeadLetterSource::Queue(dead), false) => state.on_dead_letter_delivered(cx, &dead),
            (DeadLetterSource::Consumer(write), unrouted) => {
                state.on_record_dead_lettered(cx, &write, !unrouted)
            }
        }
    }
}

impl BrokerState {
    fn retry_dead_letter(
        &mut self,
        cx: &mut RequestContext<'_>,
        source: DeadLetterSource,
        error: &SubmitError,
    ) {
        match source {
            DeadLetterSource::Queue(dead) => self.on_dead_letter_failed(cx, dead, error),
            DeadLetterSource::Consumer(write) => self.retry_dead_record(cx, &write),
        }
    }
}

fn deaths(record: &Record) -> &[Death] {
    record.properties.as_ref().map_or(&[], |properties| &properties.deaths)
}

/// Whether a message died in this queue before, and has not been rejected since.
fn is_automatic_cycle(deaths: &[Death], queue: &Bytes) -> bool {
    let last = deaths.iter().position(|death| death.queue == *queue);
    last.is_some_and(|last| deaths[..=last].iter().all(|d| d.reason != DeadLetterReason::Rejected))
}

/// The copy that is published, unless there is nowhere to publish it to.
fn dead_letter_copy(
    cx: &RequestContext<'_>,
    (to, name, reason): (&DeadLetter, &Bytes, DeadLetterReason),
    message: &Message,
) -> Option<Message> {
    let address = dead_letter_address(to, &message.address)?;
    let mut record = message.record.clone();
    record.retain = false;
    let properties = record.properties_mut();
    // The first death ends the publisher's limit on its time.
    properties.expires_at_ms = None;
    let lifetime = properties.queue_ttl.take();
    let known = properties.deaths.iter().position(|d| d.queue == *name && d.reason == reason);
    let death = match known {
        Some(at) => {
            let death = properties.deaths.remove(at);
            Death { count: death.count.saturating_add(1), ..death }
        }
        None => Death {
            queue: name.clone(),
            reason,
            count: 1,
            time_ms: cx.now.unix_ms,
            address: message.address.clone(),
            ttl_ms: lifetime.and_then(|lifetime| lifetime.ttl_ms),
            first: properties.deaths.is_empty(),
        },
    };
    properties.deaths.insert(0, death);
    (properties.deaths.len() <= DEATHS_MAX).then(|| Message::new(address, record, None))
}

/// Where a message goes that was published to `original`.
fn dead_letter_address(to: &DeadLetter, original: &Address) -> Option<Address> {
    Some(match (to, original) {
        (DeadLetter::To(address), _) => address.clone(),
        (DeadLetter::Within { exchange, private }, _) => {
            let subject = match original {
                Address::Subject(_, subject) => subject.clone(),
                Address::Queue(name) => render::queue_name::parse(name).ok()?,
            };
            let hidden = exchange.is_shared() && subject.is_private();
            Address::Subject(if hidden { private } else { exchange }.clone(), subject)
        }
        (DeadLetter::ByName, Address::Queue(name)) => Address::Queue(name.clone()),
        (DeadLetter::ByName, Address::Subject(_, subject)) => {
            Address::Queue(render::queue_name::to_bytes(subject).ok()?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn death(queue: &'static str, reason: DeadLetterReason) -> Death {
        Death {
            queue: Bytes::from(queue),
            reason,
            count: 1,
            time_ms: 0,
            address: Address::Queue(Bytes::from(queue)),
            ttl_ms: None,
            first: false,
        }
    }

    #[test]
    fn a_cycle_is_automatic_unless_a_receiver_rejected_on_the_way() {
        let q = Bytes::from("q");
        let expired = death("q", DeadLetterReason::Expired);
        assert!(!is_automatic_cycle(&[], &q));
        assert!(!is_automatic_cycle(&[death("other", DeadLetterReason::Expired)], &q));
        assert!(is_automatic_cycle(
            &[death("r", DeadLetterReason::MaxLength), expired.clone()],
            &q
        ));
        assert!(!is_automatic_cycle(
            &[death("r", DeadLetterReason::Rejected), expired.clone()],
            &q
        ));
        assert!(!is_automatic_cycle(&[death("q", DeadLetterReason::Rejected)], &q));
        assert!(
            is_automatic_cycle(&[expired, death("r", DeadLetterReason::Rejected)], &q),
            "before that"
        );
    }

    #[test]
    fn addresses_keep_the_subject_or_lose_it() {
        let name = |name: &'static str| Address::Queue(Bytes::from(name));
        let by_name = |original| dead_letter_address(&DeadLetter::ByName, &original);
        assert_eq!(by_name(name("q")), Some(name("q")));
        let subject = render::queue_name::parse(b"a.b").expect("a subject");
        let shared = Address::shared(subject);
        assert_eq!(by_name(shared.clone()), Some(name("a.b")));
        let (exchange, private) =
            (model::record::Exchange::SHARED, model::record::Exchange::named("p"));
        let within = DeadLetter::Within { exchange, private: private.clone() };
        assert_eq!(dead_letter_address(&within, &name("a.b")), Some(shared));
        let hidden = render::queue_name::parse(b"$a").expect("a subject");
        assert_eq!(
            dead_letter_address(&within, &name("$a")),
            Some(Address::Subject(private, hidden))
        );
    }
}
