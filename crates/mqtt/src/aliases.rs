//! Topic aliases towards a client: a number in place of a topic name that it was sent before
//! (MQTT 5.0 §3.3.2.3.4).

use std::num::NonZeroU16;

use crate::subscriptions::hash;

/// Most aliases that are used, whatever the client takes; each keeps a topic name.
const ALIASES_MAX: u16 = 32;

/// Shorter topic names go as they are: an alias takes three bytes itself.
const TOPIC_BYTES_MIN: usize = 8;

/// The aliases of one connection. Each topic name has one place; the one that was sent last stands
/// there.
#[derive(Debug)]
pub(crate) struct OutboundAliases {
    maximum: u16,
    /// The topic names that the client knows; empty before the first.
    known: Box<[Box<[u8]>]>,
}

/// What stands for a topic name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Alias {
    pub(crate) number: NonZeroU16,
    /// The client has been told what it means.
    pub(crate) is_known: bool,
}

impl OutboundAliases {
    /// For a client with this Topic Alias Maximum; `None` if it takes none [MQTT-3.1.2-27].
    pub(crate) fn new(maximum: u16) -> Option<Box<Self>> {
        let aliases = Self { maximum: maximum.min(ALIASES_MAX), known: Box::default() };
        (maximum > 0).then(|| Box::new(aliases))
    }

    /// The alias of a topic name, if it is worth one.
    pub(crate) fn lookup(&self, topic: &[u8]) -> Option<Alias> {
        if topic.len() < TOPIC_BYTES_MIN {
            return None;
        }
        let slot = (hash(topic) % u64::from(self.maximum)) as u16;
        let known = self.known.get(usize::from(slot));
        // At most the maximum [MQTT-3.1.2-26] [MQTT-3.3.2-11].
        let number = NonZeroU16::new(slot + 1)?;
        Some(Alias { number, is_known: known.is_some_and(|known| **known == *topic) })
    }

    /// The client was sent a topic name with its alias.
    pub(crate) fn record(&mut self, alias: Alias, topic: &[u8]) {
        if self.known.is_empty() {
            self.known = vec![Box::default(); usize::from(self.maximum)].into();
        }
        if let Some(slot) = self.known.get_mut(usize::from(alias.number.get()) - 1) {
            *slot = topic.into();
        }
    }
}
