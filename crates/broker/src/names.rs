//! Whose a log is, for tools that look at a data folder without a broker.

use std::collections::BTreeMap;

use bytes::Bytes;
use meta::Catalog;
use storage::{Engine, LogId, Table};

use crate::open::{OpenError, each_row};
use crate::state::table;

/// The table of the engine that [`log_owners`] reads.
pub const CATALOG_TABLE: Table = table::CATALOG;

/// Whose a log is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOwner {
    /// A partition of a stream.
    Stream(Bytes, usize),
    /// A queue.
    Queue(Bytes),
}

/// A number that no log of this engine has, nor any above it.
pub(crate) fn next_log(engine: &dyn Engine) -> Result<u64, OpenError> {
    let mut catalog = Catalog::new();
    each_row(engine, table::CATALOG, |key, value| catalog.restore(&key, value).is_ok())?;
    Ok(catalog.allocate_log_id().0)
}

/// The logs of the streams and queues in a catalogue, from the rows of its table; a row that this
/// version does not know names nothing.
pub fn log_owners(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> BTreeMap<LogId, LogOwner> {
    let mut catalog = Catalog::new();
    for (key, value) in rows {
        let _ = catalog.restore(&key, value);
    }
    let streams = catalog.streams().flat_map(|stream| {
        let logs = stream.logs.iter().enumerate();
        logs.map(|(index, log)| (LogId(*log), LogOwner::Stream(stream.name.clone(), index)))
    });
    let queues = catalog.queues().map(|queue| {
        let name = queue.declaration.name.clone();
        (LogId(queue.log), LogOwner::Queue(name))
    });
    streams.chain(queues).collect()
}
