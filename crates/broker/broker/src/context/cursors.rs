//! Reads the cursors that components keep in the storage engine.

use std::collections::BTreeMap;

use storage::{Engine, LogId};

/// Returns the floor of the named cursor on each log that has it.
pub(crate) fn cursor_floors(engine: &dyn Engine, cursor: &[u8]) -> BTreeMap<LogId, u64> {
    // The page grows until it reaches another cursor or the end of the list.
    let mut limit = 1;
    loop {
        let page = engine.cursors(cursor, limit).into_iter();
        let own: BTreeMap<_, _> = page
            .filter(|stored| stored.name == cursor)
            .map(|stored| (stored.log, stored.state.floor))
            .collect();
        if own.len() < limit {
            return own;
        }
        limit *= 16;
    }
}
