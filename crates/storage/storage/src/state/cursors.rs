//! The cursors of all logs, packed into pages (ADR 72).
//!
//! ```text
//! key    [name, with 1 after each 0][0][0][log: u64 BE]     sorts by name, then by log
//! value  [floor: varint]
//! ```

use std::borrow::Cow;

use bytes::Bytes;
use hashbrown::HashMap;
use model::packed::{PackedMap, put_varint, take_varint};

use crate::engine::{CursorState, LogId, StoredCursor};

/// Returns the key of a cursor.
pub(super) fn cursor_key(name: &[u8], log: LogId) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.len() + 24);
    for byte in name {
        key.push(*byte);
        if *byte == 0 {
            key.push(1);
        }
    }
    key.extend([0, 0]);
    key.extend(log.0.to_be_bytes());
    key
}

/// Returns the name and the log in a key.
pub(super) fn parse_cursor_key(key: &[u8]) -> (Bytes, LogId) {
    let (escaped, log) = key.split_last_chunk().expect("a key ends with its log");
    let mut bytes = escaped[..escaped.len() - 2].iter();
    let mut name = Vec::with_capacity(bytes.len());
    while let Some(byte) = bytes.next() {
        name.push(*byte);
        if *byte == 0 {
            bytes.next();
        }
    }
    (name.into_boxed_slice().into(), LogId(u64::from_be_bytes(*log)))
}

fn floor_only(mut value: &[u8]) -> CursorState {
    CursorState { floor: take_varint(&mut value), acked: Vec::new(), pending: Vec::new() }
}

/// The cursors of all logs. Most consist only of a floor.
#[derive(Debug, Default)]
pub(super) struct Cursors {
    floors: PackedMap,
    /// The cursors that have acknowledged ranges or pending records.
    detailed: HashMap<Box<[u8]>, CursorState>,
}

impl Cursors {
    pub(super) fn get(&self, name: &[u8], log: LogId) -> Option<Cow<'_, CursorState>> {
        let key = cursor_key(name, log);
        match self.detailed.get(&key[..]) {
            Some(state) => Some(Cow::Borrowed(state)),
            None => self.floors.get(&key).map(floor_only).map(Cow::Owned),
        }
    }

    /// Sets or removes a cursor, and returns its previous state.
    pub(super) fn set(
        &mut self,
        name: &[u8],
        log: LogId,
        state: Option<&CursorState>,
    ) -> Option<CursorState> {
        let key = cursor_key(name, log);
        let old_detailed = self.detailed.remove(&key[..]);
        let old_floor = match state {
            Some(state) => {
                let mut value = Vec::with_capacity(10);
                put_varint(&mut value, state.floor);
                if !state.acked.is_empty() || !state.pending.is_empty() {
                    self.detailed.insert(Box::from(&key[..]), state.clone());
                }
                self.floors.insert(&key, &value)
            }
            None => self.floors.remove(&key),
        };

        old_detailed.or_else(|| old_floor.as_deref().map(floor_only))
    }

    /// Iterates in order over the cursors from a name on.
    pub(super) fn scan(&self, from: &[u8]) -> impl Iterator<Item = StoredCursor> + use<'_> {
        let mut cursor = self.floors.seek(&cursor_key(from, LogId(0)));
        std::iter::from_fn(move || {
            let (key, value) = cursor.advance()?;
            let (name, log) = parse_cursor_key(key);
            let state = self.detailed.get(key).cloned().unwrap_or_else(|| floor_only(value));
            Some(StoredCursor { name, log, state })
        })
    }

    /// Iterates over the floors and names of the cursors on one log. It examines all cursors.
    pub(super) fn of_log(&self, log: LogId) -> impl Iterator<Item = (u64, Bytes)> + use<'_> {
        let mut cursor = self.floors.seek(&[]);
        std::iter::from_fn(move || {
            loop {
                let (key, mut value) = cursor.advance()?;
                if key.ends_with(&log.0.to_be_bytes()) {
                    return Some((take_varint(&mut value), parse_cursor_key(key).0));
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::suite::Generator;

    #[test]
    fn packed_cursors_agree_with_btree_map() {
        let mut random = Generator::new(5);
        let mut cursors = Cursors::default();
        let mut expected = BTreeMap::new();
        for step in 0..5_000 {
            let length = random.below(5);
            let bytes = (0..length).map(|_| random.below(3).to_le_bytes()[0]);
            let key = (bytes.collect::<Bytes>(), LogId(random.below(3) << 56 | random.below(2)));
            let acked = (0..random.below(2)).map(|_| step + 1..step + 3).collect();
            let state = CursorState { floor: step, acked, pending: Vec::new() };
            let state = (random.below(4) > 0).then_some(state);
            assert_eq!(cursors.get(&key.0, key.1).as_deref(), expected.get(&key));
            let before = match state.clone() {
                Some(state) => expected.insert(key.clone(), state),
                None => expected.remove(&key),
            };
            assert_eq!(cursors.set(&key.0, key.1, state.as_ref()), before);
            if step % 100 == 0 {
                let later = expected.range((key.0.clone(), LogId(0))..);
                let later = later.map(|((name, log), state)| StoredCursor {
                    name: name.clone(),
                    log: *log,
                    state: state.clone(),
                });
                assert!(cursors.scan(&key.0).eq(later));
                let own = expected.iter().filter(|((_, log), _)| *log == key.1);
                assert!(cursors.of_log(key.1).eq(own.map(|(at, it)| (it.floor, at.0.clone()))));
            }
        }
    }
}
