//! Maps logs to their streams and queues, for tools that inspect a data directory without a broker.

use std::collections::BTreeMap;

use bytes::Bytes;
use catalog::Catalog;
use storage::{Engine, LogId, Table};

use crate::context::tables::{OpenError, TableScanner, table};

/// The table whose rows [`log_owners`] takes.
pub const CATALOG_TABLE: Table = table::CATALOG;

/// The resource that a log belongs to.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum LogOwner {
    /// A partition of a stream.
    #[display("stream {} partition {_1}", String::from_utf8_lossy(_0))]
    Stream(Bytes, usize),
    /// A queue.
    #[display("queue {}", String::from_utf8_lossy(_0).escape_debug())]
    Queue(Bytes),
}

pub(crate) fn load_catalog(engine: &dyn Engine) -> Result<Catalog, OpenError> {
    let mut catalog = Catalog::new();
    for (key, value) in TableScanner::new(engine, table::CATALOG).flatten() {
        if let Some(name) = Catalog::outdated_stream(&key, &value) {
            return Err(OpenError::OutdatedStream(String::from_utf8_lossy(&name).into_owned()));
        }
        catalog.restore(&key, value).map_err(|_| OpenError::Row(table::CATALOG))?;
    }
    Ok(catalog)
}

/// Returns a log id that is greater than that of every log in the engine.
pub(crate) fn next_log(engine: &dyn Engine) -> Result<u64, OpenError> {
    Ok(load_catalog(engine)?.allocate_log_id().0)
}

/// Returns the owner of each log, given the rows of the catalog table. Rows that this version
/// cannot decode are ignored.
pub fn log_owners(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> BTreeMap<LogId, LogOwner> {
    let mut catalog = Catalog::new();
    for (key, value) in rows {
        // A tool must also work on a damaged catalog. The log of such a row has no owner.
        let _ = catalog.restore(&key, value);
    }

    let streams = catalog.streams().flat_map(|stream| {
        stream.logs.iter().enumerate().flat_map(move |(index, log)| {
            let ids = [*log, stream.moves.stored_log(*log)];
            ids.map(|id| (LogId(id), LogOwner::Stream(stream.name.clone(), index)))
        })
    });
    let queues = catalog.queues().map(|queue| {
        let name = queue.declaration.name.clone();
        (LogId(queue.log), LogOwner::Queue(name))
    });
    streams.chain(queues).collect()
}
