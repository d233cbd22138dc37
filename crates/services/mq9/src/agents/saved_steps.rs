//! The results that a handler has saved under a name, so that its next execution can skip the work.
//!
//! Each result is a value of its own in the store. It is written once, and takes no memory.

use std::collections::BTreeMap;

use admin_api::RawJson;

use super::environment::Environment;
use super::idempotency::derive_id;
use crate::error::{Error, Result};

/// The prefix of the keys in the store. The task's id and the hash of the name follow.
const KEY_PREFIX: &str = "saved/";
/// Maximum number and total size in bytes of the saved steps of a task.
const STEPS_MAX: usize = 1_000;
const BYTES_MAX: usize = 16 << 20;
/// The approximate memory of the key of a step, in bytes.
pub(super) const STEP_MEMORY: usize = 256;

pub(super) fn step_key(task_id: &str, name: &str) -> String {
    format!("{KEY_PREFIX}{task_id}/{}", derive_id(&[name]))
}

/// Returns the id of the task, if this is the key of a step.
pub(super) fn task_of(key: &str) -> Option<&str> {
    Some(key.strip_prefix(KEY_PREFIX)?.split_once('/')?.0)
}

/// The size in bytes of each saved step of a task, by its key.
#[derive(Debug, Default)]
pub(super) struct SavedSteps(BTreeMap<String, usize>);

impl SavedSteps {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn restore(&mut self, key: String, bytes: usize) {
        self.0.insert(key, bytes);
    }

    /// Stores the result of a new step durably.
    pub(super) async fn save(
        &mut self,
        env: &Environment,
        key: String,
        result: &RawJson,
    ) -> Result<()> {
        let bytes = result.get().len();
        if self.count() >= STEPS_MAX || self.0.values().sum::<usize>() + bytes > BYTES_MAX {
            let message = format!(
                "a task can save {STEPS_MAX} steps with {BYTES_MAX} bytes; save less, or divide \
                 the work into several tasks"
            );
            return Err(Error::limit("saved steps of a task", message));
        }
        env.store.put(&key, result).await?;
        self.0.insert(key, bytes);
        Ok(())
    }

    /// Schedules the deletion of the steps of a task that has ended.
    pub(super) fn discard(&self, env: &Environment) {
        self.0.keys().for_each(|key| env.expire_now(key, ""));
    }
}
