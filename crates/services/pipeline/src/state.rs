//! The state of a pipeline. Each group, batch and birth is one entry of the bookmark (ADR 62).
//!
//! ```text
//! name   [kind: `g`, `b` or `s`][the group, or the subject of the batch or the birth]
//! value  JSON
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Plan;
use crate::clock::{ClockSteps, GroupClock};
use crate::sparkplug::Births;
use crate::window::Windows;

/// The first bytes of the names of entries.
pub(crate) const GROUP: u8 = b'g';
pub(crate) const BATCH: u8 = b'b';
pub(crate) const BIRTH: u8 = b's';
/// Maximum size of a birth's entry in bytes. After a restart, a larger birth comes from its certificate.
const STORED_BIRTH_BYTES_MAX: usize = 2 << 20;

/// The names of the entries that a commit changes, and their values unless they are deleted.
pub(crate) type Entries = Vec<(Bytes, Option<Bytes>)>;

/// The field names are short, because the entry of every group repeats them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    /// The input clock at the last record.
    #[serde(rename = "t")]
    pub(crate) seen_ms: i64,
    /// The last value that has passed `on_change`, and the input clock at that time.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub(crate) last: Option<(String, i64)>,
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub(crate) windows: Option<Windows>,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub(crate) clock: Option<Box<GroupClock>>,
    /// `true` if the group has been reported as silent.
    #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_silent: bool,
    /// The time of the group's timer. It can be earlier than the group's deadline.
    #[serde(skip)]
    pub(crate) timer_ms: Option<i64>,
    /// The part of the state's memory that the group accounts for.
    #[serde(skip)]
    pub(crate) bytes: usize,
}

impl Group {
    /// Returns the input clock at which the next window closes, or at which the group becomes silent
    /// or is forgotten.
    pub(crate) fn deadline_ms(&self, plan: &Plan) -> i64 {
        if let Some(silence) = &plan.definition.silence {
            let kept_ms = if self.is_silent { plan.definition.key_expiry_ms } else { 0 };
            return self.seen_ms + (silence.after_ms + kept_ms) as i64;
        }
        if let Some(window) = &plan.window
            && let Some(windows) = &self.windows
            && let Some(remaining_ms) = windows.remaining(window.geometry)
        {
            return self.seen_ms + remaining_ms + window.idle_ms;
        }
        self.seen_ms + plan.definition.key_expiry_ms as i64
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The JSON values, separated by commas.
    pub(crate) values: String,
    pub(crate) count: usize,
    /// The input clock at which the batch is published.
    pub(crate) due_ms: i64,
    /// The timestamp of the newest value.
    pub(crate) timestamp_ms: i64,
}

/// The part of the state that every commit stores.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct InputClock {
    /// The current time, which never decreases.
    pub(crate) ms: i64,
    /// The lead over the wall clock, which has stepped back by this time.
    pub(crate) lead_ms: i64,
    pub(crate) steps: ClockSteps,
}

/// The part of a processor that is stored in the bookmark.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) clock: InputClock,
    /// The groups are boxed, because the nodes of the map can be half empty.
    pub(crate) groups: BTreeMap<String, Box<Group>>,
    /// The incomplete batches by output subject.
    pub(crate) batches: BTreeMap<String, Batch>,
    pub(crate) births: Births,
}

/// The entries that have changed since the last commit.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The estimated memory of each entry, by its kind and its name.
    sizes: BTreeMap<(u8, String), usize>,
    /// The sum of the sizes. The encoded entries can be twice as large.
    pub(crate) bytes: usize,
}

impl Changes {
    pub(crate) fn note(&mut self, kind: u8, name: &str, bytes: usize) {
        self.bytes += bytes;
        self.bytes -= self.sizes.insert((kind, name.to_owned()), bytes).unwrap_or(0);
    }

    /// Encodes the changed entries. One that is gone, or a birth that is too large, has no value.
    pub(crate) fn encode(self, state: &State) -> serde_json::Result<Entries> {
        let mut entries = Entries::with_capacity(self.sizes.len());
        for (kind, name) in self.sizes.into_keys() {
            let value = match kind {
                GROUP => state.groups.get(&name).map(serde_json::to_vec),
                BATCH => state.batches.get(&name).map(serde_json::to_vec),
                _ => state.births.0.get(&name).map(serde_json::to_vec),
            };
            let value = value
                .transpose()?
                .filter(|json| kind != BIRTH || json.len() <= STORED_BIRTH_BYTES_MAX);
            let name = [&[kind][..], name.as_bytes()].concat();
            entries.push((name.into(), value.as_deref().map(Bytes::copy_from_slice)));
        }
        Ok(entries)
    }
}
