//! Checks everything that has an offset: all clients must see the same log, and it never shrinks.

use std::collections::{BTreeMap, BTreeSet};

use crate::event::{Event, MessageId};
use crate::messages::{Messages, ProducerOrder};
use crate::violation::{Guarantee, Violations};

#[derive(Default)]
struct Log<'a> {
    /// The message at each offset, and the line that has first shown it.
    records: BTreeMap<u64, (&'a MessageId, usize)>,
    /// The highest end that any answer has implied.
    end: u64,
}

pub(crate) fn check(events: &[Event], messages: &Messages<'_>, found: &mut Violations) {
    let mut logs = BTreeMap::<&str, Log<'_>>::new();
    let mut queries = BTreeMap::new();
    for (line, event) in (1..).zip(events) {
        if let Some((subject, offset, id)) = record(event, messages) {
            let log = logs.entry(subject).or_default();
            log.end = log.end.max(offset.saturating_add(1));
            let (first, _) = *log.records.entry(offset).or_insert((id, line));
            if first != id {
                let text = format!("offset {offset} of {subject} held {first}, and now holds {id}");
                found.add(line, Guarantee::StableOffset, text);
            }
        } else if let Event::QueryEnd { client, subject } = event {
            queries.insert(client, (subject, logs.entry(subject).or_default().end));
        } else if let Event::End { client, offset } = event {
            let Some((subject, known)) = queries.remove(client) else {
                found.add(line, Guarantee::ValidHistory, format!("{client} has no open query"));
                continue;
            };
            if *offset < known {
                let text =
                    format!("{subject} ends at {offset} for {client}, but had reached {known}");
                found.add(line, Guarantee::NoStaleRead, text);
            }
            let log = logs.entry(subject).or_default();
            log.end = log.end.max(*offset);
        }
    }

    for (subject, log) in &logs {
        let mut seen = BTreeSet::new();
        let mut order = ProducerOrder::default();
        for (offset, &(id, line)) in &log.records {
            if seen.insert(id) {
                if let Some(later) = order.overtaken(id, messages) {
                    let text =
                        format!("{id} is at offset {offset} of {subject}, after number {later}");
                    found.add(line, Guarantee::Order, text);
                }
            } else if messages.is_exactly_once(id) {
                let text = format!("{id} is stored again at offset {offset} of {subject}");
                found.add(line, Guarantee::NoDuplicate, text);
            }
        }
    }
}

/// Returns the subject, the offset and the message that an event shows.
fn record<'a>(event: &'a Event, messages: &Messages<'a>) -> Option<(&'a str, u64, &'a MessageId)> {
    if let Event::Sent { id, offset, .. } = event {
        return Some((messages.0.get(id)?.subject, (*offset)?, id));
    }
    let Event::Receive { subject, id, offset, .. } = event else { return None };
    Some((subject, (*offset)?, id))
}
