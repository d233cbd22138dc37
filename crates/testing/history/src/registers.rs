//! Checks that registers are linearizable.
//!
//! Every write has its own value, so no search is needed (Gibbons and Korach, "Testing Shared
//! Memories", 1997). Take a write together with the reads of its value. If one of these operations
//! ends before another starts, the register must hold the value for the whole interval between them.
//! The history is linearizable unless another value must be present during such an interval.

use std::collections::BTreeMap;

use crate::event::{Event, Outcome};
use crate::violation::{Guarantee, Violations};

/// The lines of a write and of the reads of its value.
#[derive(Clone, Copy, Debug)]
struct Zone {
    first_end: usize,
    last_start: usize,
    is_refused: bool,
    is_read: bool,
}

impl Zone {
    const fn new(last_start: usize, first_end: usize) -> Self {
        Self { first_end, last_start, is_refused: false, is_read: false }
    }
}

type Register = BTreeMap<Option<u64>, Zone>;

pub(crate) fn check(events: &[Event], found: &mut Violations) {
    for (key, register) in collect(events, found) {
        let mut zones = Vec::new();
        for (value, zone) in register {
            if !zone.is_refused {
                zones.push((value, zone));
            } else if zone.is_read {
                let text = format!("{key} was read as {value:?}, whose write was refused");
                found.add(zone.last_start, Guarantee::NoPhantom, text);
            }
        }
        // Two values conflict if each has an operation that ends before one of the other starts.
        zones.sort_by_key(|(_, zone)| zone.first_end);
        for (at, (value, zone)) in zones.iter().enumerate() {
            let later = zones[at + 1..].iter();
            let mut inside = later.take_while(|(_, other)| other.first_end < zone.last_start);
            if let Some((other, _)) = inside.find(|(_, other)| zone.first_end < other.last_start) {
                let text = format!("{key} was read as {value:?} after it had become {other:?}");
                found.add(zone.last_start, Guarantee::NoStaleRead, text);
            }
        }
    }
}

fn collect<'a>(events: &'a [Event], found: &mut Violations) -> BTreeMap<&'a String, Register> {
    let mut registers = BTreeMap::<_, Register>::new();
    let mut reads = BTreeMap::new();
    let empty = || Register::from([(None, Zone::new(0, 0))]);

    for (line, event) in (1..).zip(events) {
        if let Event::Write { key, value } = event {
            let register = registers.entry(key).or_insert_with(empty);
            if register.insert(Some(*value), Zone::new(line, usize::MAX)).is_some() {
                found.add(line, Guarantee::ValidHistory, format!("{key} gets {value} twice"));
            }
        } else if let Event::Written { key, value, outcome } = event {
            let register = registers.entry(key).or_insert_with(empty);
            match (register.get_mut(&Some(*value)), outcome) {
                (Some(zone), Outcome::Ok) => zone.first_end = zone.first_end.min(line),
                (Some(zone), Outcome::Failed) => zone.is_refused = true,
                (Some(_), Outcome::Unknown) => {}
                (None, _) => {
                    let text = format!("the write of {value} to {key} has only a result");
                    found.add(line, Guarantee::ValidHistory, text);
                }
            }
        } else if let Event::Read { client, key } = event {
            reads.insert(client, (key, line));
        } else if let Event::Value { client, value } = event {
            let Some((key, start)) = reads.remove(client) else {
                found.add(line, Guarantee::ValidHistory, format!("{client} has no open read"));
                continue;
            };
            let Some(zone) = registers.entry(key).or_insert_with(empty).get_mut(value) else {
                let text = format!("{key} was read as {value:?}, which was not written");
                found.add(line, Guarantee::NoPhantom, text);
                continue;
            };

            zone.first_end = zone.first_end.min(line);
            zone.last_start = zone.last_start.max(start);
            zone.is_read = true;
        }
    }
    registers
}
