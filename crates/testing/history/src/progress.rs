//! Checks that the run was complete, that no client has failed, and that all have resumed.

use std::collections::BTreeSet;

use crate::event::{Event, Outcome};
use crate::violation::{Guarantee, Violations};

/// Removes the number of a connection from a name.
fn writer(name: &str) -> &str {
    name.split_once('#').map_or(name, |(writer, _)| writer)
}

pub(crate) fn check(events: &[Event], found: &mut Violations) {
    let last = events.len();
    if events.last() != Some(&Event::Finished) {
        found.add(last, Guarantee::ValidHistory, "the history ends early".to_owned());
    }

    let healed = events.iter().rposition(|event| *event == Event::Healed).map_or(0, |at| at + 1);
    let mut writers = BTreeSet::new();
    let mut resumed = BTreeSet::new();
    for (line, event) in (1..).zip(events) {
        if let Event::Fatal { client, reason } = event {
            found.add(line, Guarantee::NoFatalError, format!("{client} has failed: {reason}"));
        } else if let Event::Producer { producer: name, .. } | Event::Write { key: name, .. } =
            event
        {
            writers.insert(writer(name));
        } else if line <= healed {
            // Only later acknowledgements show that the cluster has recovered.
        } else if let Event::Sent { id, outcome: Outcome::Ok, .. } = event {
            resumed.insert(writer(&id.0));
        } else if let Event::Written { key: name, outcome: Outcome::Ok, .. }
        | Event::Committed { producer: name, outcome: Outcome::Ok } = event
        {
            resumed.insert(writer(name));
        }
    }

    if writers.is_empty() {
        found.add(last, Guarantee::ValidHistory, "the history has no writer".to_owned());
    }
    for name in writers.difference(&resumed) {
        let text = format!("{name} got no acknowledgement after the last fault");
        found.add(last, Guarantee::Progress, text);
    }
}
