//! The leader's download of an object that another node has uploaded.
//!
//! An object has the batches of several workers of that node, and their shard connections can end on
//! different workers here. The engine downloads an object only once, so they share the result.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use storage::{DownloadedObject, Engine};

use super::store::{WakeWorker, lock};

#[derive(Default)]
struct State {
    /// The workers of the shard connections that have asked for the object.
    workers: Vec<WakeWorker>,
    result: Option<Result<DownloadedObject, String>>,
}

/// While this value exists, the engine stores placeholders for the batches in the object.
#[derive(Default)]
pub(crate) struct Download(Mutex<State>);

model::opaque_debug!(Download);

impl Download {
    /// Adds a shard connection, whose worker is woken at the end. The first one starts the download.
    pub(crate) fn join(
        self: &Arc<Self>,
        engine: &dyn Engine,
        id: u64,
        length: u32,
        wake: WakeWorker,
    ) {
        let mut state = lock(&self.0);
        state.workers.push(wake);
        let is_first = state.workers.len() == 1;
        drop(state);

        if is_first {
            let download = self.clone();
            engine.download_staged(id, length, Box::new(move |result| download.finish(result)));
        }
    }

    fn finish(&self, result: Result<DownloadedObject, String>) {
        let mut state = lock(&self.0);
        state.result = Some(result);
        let workers = state.workers.clone();
        drop(state);
        workers.iter().for_each(|wake| wake());
    }

    /// Returns the content of the object or the error, once the download has ended.
    pub(crate) fn result(&self) -> Option<Result<Bytes, String>> {
        let state = lock(&self.0);
        let result = state.result.as_ref()?.as_ref();
        Some(result.map(|object| object.content.clone()).map_err(String::clone))
    }

    /// Returns the number of shard connections that have asked for the object.
    pub(crate) fn joined(&self) -> usize {
        lock(&self.0).workers.len()
    }
}
