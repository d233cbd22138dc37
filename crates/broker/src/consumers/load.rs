//! Loads the records of shared consumers that are not in memory (ADR 46).

use std::time::Duration;

use storage::{Engine, LogId, ReadError, ReadLimits};

use super::{ConsumerEvent, ConsumerTimer, SharedConsumer, SharedConsumers};
use crate::connections::ConnectionStates;
use crate::context::batch_cache::{BatchCache, Decoded, StepLimits};
use crate::context::ids::ConsumerId;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};
use crate::streams::single_records::{LoadResult, LoadedRecords, load_at};

/// Bytes per log read.
const READ_BYTES: usize = 256 * 1024;
/// Delay before an unreadable log is read again.
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The data that a consumer needs next.
#[derive(Clone, Copy, Debug)]
pub(super) enum ConsumerRead {
    /// The record at this offset, for a redelivery or a dead letter.
    Record(u64),
    /// The records from this offset on.
    Ahead(u64),
}

/// The result of a [`ConsumerRead`].
#[derive(Debug)]
pub(crate) enum ConsumerLoad {
    Record(LoadedRecords),
    Ahead(u64, Result<Decoded, ReadError>),
}

/// Reads and decodes the visible records from an offset on.
pub(super) fn read_ahead(
    engine: &dyn Engine,
    batches: &BatchCache,
    log: LogId,
    from: u64,
) -> Result<Decoded, ReadError> {
    let stored =
        engine.read(log, from, ReadLimits { max_bytes: READ_BYTES, include_pinned: false })?;
    Ok(batches.decode(&stored, from, StepLimits { records: usize::MAX, bytes: READ_BYTES }))
}

impl SharedConsumer {
    /// Returns one record, from the last load or from the log.
    pub(super) fn record_at(&mut self, cx: &impl Context, offset: u64) -> LoadResult {
        match self.loaded.get((self.log, offset)) {
            LoadResult::NotResident => load_at(cx, self.log, offset, false),
            loaded @ (LoadResult::Found(..) | LoadResult::Missing) => {
                self.loaded = LoadedRecords::default();
                loaded
            }
        }
    }

    /// Starts a load, unless one is running. The consumer is dispatched again when it completes.
    pub(super) fn start_load(
        &mut self,
        cx: &impl EventContext<ConsumerEvent>,
        id: ConsumerId,
        read: ConsumerRead,
    ) {
        if std::mem::replace(&mut self.is_loading, true) {
            return;
        }
        let log = self.log;
        cx.load(READ_BYTES, move |engine, batches| {
            let loaded = match read {
                ConsumerRead::Record(offset) => ConsumerLoad::Record(LoadedRecords::read(
                    engine,
                    batches,
                    &[(log, offset)],
                    false,
                )),
                ConsumerRead::Ahead(from) => {
                    ConsumerLoad::Ahead(from, read_ahead(engine, batches, log, from))
                }
            };
            ConsumerEvent::Loaded(id, Box::new(loaded))
        });
    }
}

impl SharedConsumers {
    /// Continues a consumer with the result of its load.
    pub(crate) fn on_loaded(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        id: ConsumerId,
        loaded: ConsumerLoad,
    ) {
        let Some(consumer) = self.map.get_mut(&id) else { return };
        consumer.is_loading = false;
        let has_failed = match loaded {
            ConsumerLoad::Record(loaded) => {
                consumer.loaded = loaded;
                consumer.loaded.is_empty()
            }
            ConsumerLoad::Ahead(from, Ok(step)) => {
                if from == consumer.acks.next() && consumer.read_ahead.is_empty() {
                    consumer.add_read_ahead(cx, step);
                }
                false
            }
            ConsumerLoad::Ahead(_, Err(error)) => matches!(error, ReadError::Unreadable(_)),
        };
        if has_failed {
            timers.schedule(cx, cx.now().instant + READ_RETRY_INTERVAL, ConsumerTimer(id));
        } else {
            self.redeliver_due(cx, timers, connections, id);
        }
    }
}
