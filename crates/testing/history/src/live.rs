//! Checks the deliveries of live messages, which are not stored (MQTT QoS 0 and core NATS).
//!
//! A subscription gets the messages of each publisher once and in order. A message may be missing only
//! if the server of its publisher or of a possible receiver was interrupted while it was in flight,
//! or if the subscription may not have reached the home since such an interruption.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::event::{Event, MessageId, Outcome};
use crate::messages::{Message, Messages};
use crate::violation::{Guarantee, Violations};

/// A line behind the end of every history.
const NEVER: usize = usize::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Subscribing,
    Open,
    Unsubscribing,
    /// The server has confirmed the end in this line.
    Unsubscribed(usize),
    Disconnected,
}

#[derive(Debug)]
struct Subscription<'a> {
    reader: &'a str,
    subjects: &'a [String],
    audience: Audience<'a>,
    /// The lines of its [`Event::Subscribe`] and of its [`Event::Subscribed`].
    requested: usize,
    confirmed: usize,
    state: State,
    /// The number and the line of each message that it has received, by producer.
    received: BTreeMap<&'a str, Vec<(u64, usize)>>,
    /// The lines of all these deliveries, in ascending order.
    delivery_lines: Vec<usize>,
}

impl Subscription<'_> {
    /// Returns `true` if the subject matches, and the end was not confirmed before the message was sent.
    fn can_receive(&self, message: &Message<'_>) -> bool {
        let has_ended = matches!(self.state, State::Unsubscribed(line) if line < message.line);
        !has_ended && self.subjects.iter().any(|subject| subject == message.subject)
    }

    /// Returns the number and the line of the first message of the same producer that follows `id`.
    fn successor_of(&self, id: &MessageId) -> Option<(u64, usize)> {
        self.received.get(id.0.as_str())?.iter().copied().find(|(number, _)| *number > id.1)
    }
}

/// The subscriptions that together get one copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Audience<'a> {
    /// The subscription that was requested in this line.
    Single(usize),
    Group(&'a str),
}

#[derive(Debug, Default)]
struct LiveHistory<'a> {
    /// The server of each client.
    servers: BTreeMap<&'a str, &'a str>,
    /// The lines during which each server was interrupted.
    interruptions: BTreeMap<&'a str, Vec<Range<usize>>>,
    /// The subscriptions of each reader, oldest first.
    subscriptions: BTreeMap<&'a str, Vec<Subscription<'a>>>,
    /// The highest number that each reader has received from each producer.
    highest: BTreeMap<(&'a str, &'a str), u64>,
    /// The numbers that each audience has received from each producer.
    delivered: BTreeMap<(Audience<'a>, &'a str), BTreeSet<u64>>,
}

pub(crate) fn check(events: &[Event], messages: &Messages<'_>, found: &mut Violations) {
    let mut history = LiveHistory::default();
    for (line, event) in (1..).zip(events) {
        if let Event::Receive { reader, id, .. } = event {
            history.check_delivery(line, reader, id, messages, found);
        } else {
            history.apply(line, event);
        }
    }

    let mut by_producer = BTreeMap::<_, Vec<_>>::new();
    for (&id, message) in &messages.0 {
        by_producer.entry(id.0.as_str()).or_default().push((id, message));
    }
    for subscription in history.subscriptions.values().flatten() {
        if matches!(subscription.state, State::Subscribing | State::Unsubscribing) {
            let text =
                format!("{} got no answer while {:?}", subscription.reader, subscription.state);
            found.add(subscription.requested, Guarantee::Progress, text);
        }
        for (producer, sent) in &by_producer {
            history.check_gaps(subscription, producer, sent, found);
        }
    }
}

impl<'a> LiveHistory<'a> {
    fn apply(&mut self, line: usize, event: &'a Event) {
        if let Event::Connected { client, server } = event {
            self.servers.insert(client, server);
        } else if let Event::Interrupted { server } = event {
            self.interruptions.entry(server).or_default().push(line..NEVER);
        } else if let Event::Resumed { server } = event {
            for lines in self.interruptions.entry(server).or_default() {
                lines.end = lines.end.min(line);
            }
        } else if let Event::Subscribe { reader, subjects, group } = event {
            self.subscriptions.entry(reader).or_default().push(Subscription {
                reader,
                subjects,
                audience: group.as_deref().map_or(Audience::Single(line), Audience::Group),
                requested: line,
                confirmed: NEVER,
                state: State::Subscribing,
                received: BTreeMap::new(),
                delivery_lines: Vec::new(),
            });
        } else if let Event::Subscribed { reader } = event {
            self.advance(reader, line, State::Open);
        } else if let Event::Unsubscribe { reader } = event {
            self.advance(reader, line, State::Unsubscribing);
        } else if let Event::Unsubscribed { reader } = event {
            self.advance(reader, line, State::Unsubscribed(line));
        } else if let Event::Disconnected { reader } = event {
            self.advance(reader, line, State::Disconnected);
        }
    }

    /// Changes the state of a reader's newest subscription, unless that has ended.
    fn advance(&mut self, reader: &str, line: usize, state: State) {
        let newest = self.subscriptions.get_mut(reader).and_then(|all| all.last_mut());
        if let Some(subscription) = newest
            && !matches!(subscription.state, State::Unsubscribed(_))
        {
            subscription.state = state;
            if state == State::Open {
                subscription.confirmed = line;
            }
        }
    }

    fn check_delivery(
        &mut self,
        line: usize,
        reader: &'a str,
        id: &'a MessageId,
        messages: &Messages<'_>,
        found: &mut Violations,
    ) {
        let Some(subscriptions) = self.subscriptions.get_mut(reader) else { return };
        // The check of all readers reports a message that was never sent.
        let Some(message) = messages.0.get(id) else { return };
        let Some(subscription) = subscriptions.iter_mut().rfind(|it| it.can_receive(message))
        else {
            let text = format!("{reader} received {id} without a subscription");
            return found.add(line, Guarantee::NoPhantom, text);
        };

        let MessageId(producer, number) = id;
        subscription.received.entry(producer).or_default().push((*number, line));
        subscription.delivery_lines.push(line);
        let delivered = self.delivered.entry((subscription.audience, producer)).or_default();
        let highest = self.highest.entry((reader, producer)).or_default();
        if !delivered.insert(*number) {
            let text = format!("{reader} received {id}, which it or its group had received");
            found.add(line, Guarantee::NoDuplicate, text);
        } else if number < highest {
            let text = format!("{reader} received {id} after number {highest}");
            found.add(line, Guarantee::Order, text);
        }
        *highest = (*number).max(*highest);
    }

    /// Reports the first message of a producer that a subscription, or its group, has missed without
    /// a cause. `sent` has the producer's messages in the order of their numbers.
    fn check_gaps(
        &self,
        subscription: &Subscription<'a>,
        producer: &'a str,
        sent: &[(&MessageId, &Message<'_>)],
        found: &mut Violations,
    ) {
        // A message is due if a later one has arrived. For a subscription that lasts until the end,
        // an acknowledgement of that message or of a later one is enough.
        let received = subscription.received.get(producer).into_iter().flatten();
        let mut last_due = received.map(|(number, _)| *number).max();
        if subscription.state == State::Open {
            let acknowledged = sent.iter().rfind(|(_, message)| message.outcome == Outcome::Ok);
            last_due = last_due.max(acknowledged.map(|(id, _)| id.1));
        }

        let delivered = self.delivered.get(&(subscription.audience, producer));
        for (id, message) in sent.iter().take_while(|(id, _)| Some(id.1) <= last_due) {
            let is_missing = message.line > subscription.confirmed
                && delivered.is_none_or(|numbers| !numbers.contains(&id.1))
                && subscription.can_receive(message);
            if is_missing && !self.may_be_lost(subscription, id, message) {
                let text =
                    format!("{} has missed {id} without an interruption", subscription.reader);
                return found.add(message.line, Guarantee::NoLoss, text);
            }
        }
    }

    /// Returns `true` if an interruption or a disconnect explains that a message has not arrived.
    fn may_be_lost(
        &self,
        subscription: &Subscription<'_>,
        id: &MessageId,
        message: &Message<'_>,
    ) -> bool {
        // A will can be published before the server of its client notices the interruption.
        let overtaken_at = match subscription.successor_of(id) {
            Some((MessageId::WILL, _)) | None => NEVER,
            Some((_, line)) => line,
        };
        if self.is_interrupted(&id.0, message.line..overtaken_at) {
            return true;
        }

        let all = self.subscriptions.values().flatten();
        let members = all.filter(|it| it.audience == subscription.audience);
        if members.clone().any(|member| self.may_outlast_its_end(member, message.line)) {
            return true;
        }

        let mut receivers = members.filter(|it| it.can_receive(message));
        receivers.any(|receiver| {
            let end = match (receiver.successor_of(id), receiver.state) {
                (Some((_, line)), _) | (None, State::Unsubscribed(line)) => line,
                (None, State::Subscribing | State::Open | State::Unsubscribing) => NEVER,
                (None, State::Disconnected) => return true,
            };
            self.is_interrupted(receiver.reader, message.line.max(receiver.requested)..end)
                || self.may_be_in_transit(receiver, message.line)
        })
    }

    /// Returns `true` if a subscription can still be on its way to the home in a line. After an
    /// interruption, a server sends its subscriptions without waiting for them, so only a delivery or a
    /// confirmed end shows that one has arrived. One that never shows it is lost, which is no excuse.
    fn may_be_in_transit(&self, subscription: &Subscription<'_>, line: usize) -> bool {
        let lines = &subscription.delivery_lines;
        let (earlier, later) = lines.split_at(lines.partition_point(|other| *other < line));
        let has_arrived = !later.is_empty() || matches!(subscription.state, State::Unsubscribed(_));
        let last_sign = earlier.last().copied().unwrap_or(subscription.requested);
        has_arrived && self.is_interrupted(subscription.reader, last_sign..line)
    }

    /// Returns `true` if the home can still choose an ended subscription in a line. An interrupted
    /// server confirms the end without the home.
    fn may_outlast_its_end(&self, subscription: &Subscription<'_>, line: usize) -> bool {
        let State::Unsubscribed(end) = subscription.state else { return false };
        let mut interruptions = self.interruptions_of(subscription.reader);
        end < line && interruptions.any(|it| it.contains(&end) && it.contains(&line))
    }

    /// Returns `true` if the server of a client was interrupted in one of these lines.
    fn is_interrupted(&self, client: &str, lines: Range<usize>) -> bool {
        self.interruptions_of(client).any(|it| it.start < lines.end && lines.start < it.end)
    }

    fn interruptions_of(&self, client: &str) -> impl Iterator<Item = &Range<usize>> {
        let all = self.servers.get(client).and_then(|server| self.interruptions.get(server));
        all.into_iter().flatten()
    }
}
