//! Checks each reader's deliveries: nothing is lost, invented, repeated or reordered.

use std::collections::{BTreeMap, BTreeSet};

use crate::event::{Event, MessageId, Outcome};
use crate::messages::{Messages, ProducerOrder};
use crate::violation::{Guarantee, Violations};

struct Reader<'a> {
    line: usize,
    exactly_once: bool,
    ordered: bool,
    received: BTreeSet<&'a MessageId>,
    order: ProducerOrder<'a>,
}

pub(crate) fn check(events: &[Event], messages: &Messages<'_>, found: &mut Violations) {
    let mut readers = BTreeMap::new();
    for (line, event) in (1..).zip(events) {
        if let &Event::Reader { ref reader, ref subject, exactly_once, ordered } = event {
            let received = BTreeSet::new();
            let order = ProducerOrder::default();
            let new = Reader { line, exactly_once, ordered, received, order };
            readers.entry((reader, subject)).or_insert(new);
        }

        let Event::Receive { reader: name, subject, id, offset } = event else { continue };
        if let Some(reason) = phantom_reason(messages, id, subject, line) {
            found.add(line, Guarantee::NoPhantom, format!("{name} received {id}, which {reason}"));
        }

        let Some(reader) = readers.get_mut(&(name, subject)) else { continue };
        let is_first = reader.received.insert(id);
        if offset.is_some() {
            // The check of the log covers order and duplicates.
            continue;
        }

        if !is_first && reader.exactly_once && messages.is_exactly_once(id) {
            found.add(line, Guarantee::NoDuplicate, format!("{name} received {id} again"));
        }
        if is_first
            && reader.ordered
            && let Some(later) = reader.order.overtaken(id, messages)
        {
            found.add(line, Guarantee::Order, format!("{name} received {id} after number {later}"));
        }
    }

    for ((name, subject), reader) in &readers {
        for (id, message) in &messages.0 {
            let is_due = message.outcome == Outcome::Ok && message.line > reader.line;
            if is_due && message.subject == *subject && !reader.received.contains(id) {
                let text = format!("{id} was acknowledged, but {name} never received it");
                found.add(message.line, Guarantee::NoLoss, text);
            }
        }
    }
}

fn phantom_reason(
    messages: &Messages<'_>,
    id: &MessageId,
    subject: &str,
    line: usize,
) -> Option<&'static str> {
    match messages.0.get(id).filter(|message| message.line < line) {
        None => Some("was not sent"),
        Some(message) if message.subject != subject => Some("was sent to another subject"),
        Some(message) => (message.outcome == Outcome::Failed).then_some("was refused"),
    }
}
