//! Lets a service answer a request whose subject a stream of edge sync captures (ADR 112).
//!
//! A request and a JetStream publish look the same, and a client takes the first response. If the
//! message has subscribers, its acknowledgement is therefore held, and is sent only if none of them
//! replies. The connection remembers the result, so that it waits only once for the same subscribers.
//!
//! *Responders* identify the subject of a message and its subscribers. They count as a *service*
//! once one has replied, and as *unanswered* once an acknowledgement was held without a reply.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use broker_api::{Delivery, Reply, Responders};
use bytes::Bytes;
use model::budget::heap_bytes;
use model::render;
use model::subject::Subject;

use crate::call::Response;

/// The time for which an acknowledgement is held. Some clients wait only two seconds for it.
const HOLD_TIME: Duration = Duration::from_millis(1_500);
/// Maximum number of acknowledgements that a connection holds. Beyond it, the oldest is sent.
const HELD_ACKS_MAX: usize = 1_024;
/// Maximum number of services, and of sets of subscribers that do not reply, that a connection
/// remembers.
const REMEMBERED_MAX: usize = 64;
/// The value of `early_reply_inbox` while no reply is noted.
const NO_INBOX: u64 = 0;

/// A message that its subscribers may answer.
#[derive(Clone, Copy, Debug)]
struct SentMessage {
    /// The hash of the reply subject.
    inbox: u64,
    responders: Responders,
}

#[derive(Debug)]
struct HeldAck {
    message: SentMessage,
    due: Instant,
    response: Response,
}

impl HeldAck {
    fn heap_bytes(&self) -> usize {
        heap_bytes(self.response.to.len()) + heap_bytes(self.response.payload.len())
    }
}

#[derive(Debug, Default)]
struct State {
    held: VecDeque<HeldAck>,
    ack_bytes: usize,
    /// The subjects whose subscribers have replied.
    services: VecDeque<Responders>,
    /// The first and the last acknowledged message of each set of subscribers that has not replied in
    /// time. A late reply to one of them reveals a slow service.
    unanswered: VecDeque<[SentMessage; 2]>,
}

impl State {
    /// Removes the subscribers from `unanswered`, and returns their first message.
    fn take_unanswered(&mut self, responders: Responders) -> Option<SentMessage> {
        let mut known = self.unanswered.iter();
        let index =
            known.position(|[first, _]| first.responders.subscribers == responders.subscribers)?;
        self.unanswered.remove(index).map(|[first, _]| first)
    }

    fn on_answered(&mut self, responders: Responders) {
        self.take_unanswered(responders);
        self.held.retain(|ack| ack.message.responders != responders);
        self.ack_bytes = self.held.iter().map(HeldAck::heap_bytes).sum();
        remember(&mut self.services, responders);
    }

    /// Adds an acknowledgement. Returns the oldest one if that must make room.
    #[inline]
    fn hold(&mut self, held: HeldAck) -> Option<Response> {
        let is_full = self.held.len() == HELD_ACKS_MAX;
        let oldest = if is_full { self.release_oldest() } else { None };
        self.ack_bytes += held.heap_bytes();
        self.held.push_back(held);
        oldest.map(|ack| ack.response)
    }

    fn release_oldest(&mut self) -> Option<HeldAck> {
        let ack = self.held.pop_front()?;
        self.ack_bytes -= ack.heap_bytes();
        Some(ack)
    }
}

/// The acknowledgements of one connection that wait for the reply of a subscriber.
#[derive(Debug, Default)]
pub struct HeldAcks {
    /// The hash of the last inbox that got a message while a publish was in flight. A reply from
    /// another worker can overtake the result of its request.
    early_reply_inbox: u64,
    state: Option<Box<State>>,
}

impl HeldAcks {
    /// Decides whether the acknowledgement of a publish is sent, held or dropped. Returns the one
    /// to send now: `ack` itself, or the oldest held one if `ack` displaces it.
    /// Returns `None` if `ack` is dropped, or is held without displacing another.
    pub fn admit(&mut self, now: Instant, reply: &Reply, mut ack: Response) -> Option<Response> {
        // The broker reports `responders` only if subscribers could answer in place of the stream.
        let Reply::Stored(stored) = reply else { return Some(ack) };
        let Some(responders) = stored.responders else { return Some(ack) };
        let Ok(inbox) = render::nats::parse(&ack.to) else { return Some(ack) };
        let message = SentMessage { inbox: hash(&inbox), responders };
        let state = self.state.get_or_insert_default();

        // These subscribers have replied before, so the client gets their reply instead.
        if state.services.contains(&responders) {
            return None;
        }
        // A subscriber's reply has overtaken this acknowledgement, so the client has its response.
        if message.inbox == self.early_reply_inbox {
            self.early_reply_inbox = NO_INBOX;
            state.on_answered(responders);
            return None;
        }

        // These subscribers did not reply last time, so the client does not wait for them again.
        if let Some(first_unanswered) = state.take_unanswered(responders) {
            // Keep their first and their latest message, so that a late reply is still noticed.
            remember(&mut state.unanswered, [first_unanswered, message]);
            return Some(ack);
        }

        // Hold the acknowledgement, so that a subscriber can reply first. Copy its subject, which
        // would keep the read buffer alive.
        ack.to = Bytes::copy_from_slice(&ack.to);
        state.hold(HeldAck { message, due: now + HOLD_TIME, response: ack })
    }

    /// Finds the replies among the messages for the connection. `is_publishing` is `true` while the
    /// broker has not answered all of its publishes.
    pub fn on_deliveries(&mut self, deliveries: &[Delivery], is_publishing: bool) {
        let plain = deliveries.iter().filter(|delivery| delivery.message.envelope.is_none());
        let subjects = plain.filter_map(|delivery| delivery.message.subject());
        if is_publishing && let Some(inbox) = subjects.clone().rfind(|subject| subject.is_inbox()) {
            self.early_reply_inbox = hash(inbox);
        }

        let Some(state) = &mut self.state else { return };
        for inbox in subjects.map(hash) {
            let mut sent =
                state.held.iter().map(|ack| &ack.message).chain(state.unanswered.iter().flatten());
            if let Some(&message) = sent.find(|message| message.inbox == inbox) {
                state.on_answered(message.responders);
            }
        }
    }

    /// Returns the time at which [`Self::take_due`] has an acknowledgement.
    pub fn deadline(&self) -> Option<Instant> {
        Some(self.state.as_ref()?.held.front()?.due)
    }

    /// Returns the next acknowledgement whose message no subscriber has answered in time.
    pub fn take_due(&mut self, now: Instant) -> Option<Response> {
        if self.deadline()? > now {
            return None;
        }
        let state = self.state.as_mut()?;
        let HeldAck { message, response, .. } = state.release_oldest()?;
        let first = state.take_unanswered(message.responders).unwrap_or(message);
        remember(&mut state.unanswered, [first, message]);
        Some(response)
    }

    /// Returns the approximate heap memory in bytes.
    pub fn memory(&self) -> usize {
        self.state.as_ref().map_or(0, |state| {
            size_of::<State>()
                + state.ack_bytes
                + state.held.capacity() * size_of::<HeldAck>()
                + state.services.capacity() * size_of::<Responders>()
                + state.unanswered.capacity() * size_of::<[SentMessage; 2]>()
        })
    }
}

fn remember<T>(list: &mut VecDeque<T>, item: T) {
    list.truncate(REMEMBERED_MAX - 1);
    list.push_front(item);
}

fn hash(subject: &Subject) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(subject.as_bytes())
}
