//! Checks that readers see a transaction only after its commit, and then completely.

use std::collections::{BTreeMap, BTreeSet};

use crate::event::{Event, MessageId, Outcome};
use crate::messages::Messages;
use crate::violation::{Guarantee, Violations};

struct Transaction<'a> {
    /// The lines of its [`Event::Begin`] and its [`Event::Commit`].
    begin: usize,
    commit: Option<usize>,
    outcome: Outcome,
    /// The ids and subjects.
    messages: Vec<(&'a MessageId, &'a String)>,
}

fn collect<'a>(events: &'a [Event], found: &mut Violations) -> Vec<Transaction<'a>> {
    let mut producers = BTreeMap::<&String, Vec<Transaction<'a>>>::new();
    for (line, event) in (1..).zip(events) {
        if let Event::Begin { producer } = event {
            let outcome = Outcome::Unknown;
            let messages = Vec::new();
            let new = Transaction { begin: line, commit: None, outcome, messages };
            producers.entry(producer).or_default().push(new);
        } else if let Event::Send { id, subject, .. } = event
            && let Some(open) = producers.get_mut(&id.0).and_then(|all| all.last_mut())
        {
            open.messages.push((id, subject));
        } else if let Event::Commit { producer } | Event::Committed { producer, .. } = event {
            match (producers.get_mut(producer).and_then(|all| all.last_mut()), event) {
                (Some(open), Event::Commit { .. }) if open.commit.is_none() => {
                    open.commit = Some(line);
                }
                (Some(open), Event::Committed { outcome, .. }) if open.commit.is_some() => {
                    open.outcome = *outcome;
                }
                _ => {
                    let text = format!("{producer} has no transaction that this event can end");
                    found.add(line, Guarantee::ValidHistory, text);
                }
            }
        }
    }
    producers.into_values().flatten().collect()
}

/// Also marks the messages of committed transactions as acknowledged, so that the other checks
/// report a lost commit.
pub(crate) fn check(events: &[Event], messages: &mut Messages<'_>, found: &mut Violations) {
    let mut readers = BTreeSet::new();
    let mut deliveries = BTreeMap::<&MessageId, BTreeMap<&String, usize>>::new();
    for (line, event) in (1..).zip(events) {
        if let Event::Reader { reader, subject, .. } = event {
            readers.insert((line, reader, subject));
        } else if let Event::Receive { reader, id, .. } = event {
            deliveries.entry(id).or_default().entry(reader).or_insert(line);
        }
    }

    for Transaction { begin, commit, outcome, messages: own } in collect(events, found) {
        let commit = if outcome == Outcome::Failed { None } else { commit };
        let mut delivered = None;
        let mut missing = None;
        for (id, subject) in own {
            if outcome == Outcome::Ok
                && let Some(message) = messages.0.get_mut(id)
            {
                message.outcome = Outcome::Ok;
            }

            let received = deliveries.remove(id).unwrap_or_default();
            for (reader, &line) in &received {
                if commit.is_some_and(|commit| commit < line) {
                    delivered = Some(id);
                } else {
                    let text = format!("{reader} received {id}, which was not committed");
                    found.add(line, Guarantee::NoAbortedRead, text);
                }
            }

            let mut due = readers
                .iter()
                .filter(|(line, _, read_subject)| *line < begin && *read_subject == subject);
            let without = due.find(|(_, reader, _)| !received.contains_key(reader));
            missing = missing.or(without.map(|(_, reader, _)| (reader, id)));
        }

        if let Some((delivered, (reader, id))) = delivered.zip(missing) {
            let text = format!("{delivered} was delivered, but {reader} never received {id}");
            found.add(begin, Guarantee::NoTornTransaction, text);
        }
    }
}
