//! Runs blocking work through one type of task.
//!
//! Tokio instantiates several kilobytes of code for each type of closure that it runs (ADR 97).

use std::any::Any;

use tokio::task::JoinError;

type ErasedWork = Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>;

/// Like [`tokio::task::spawn_blocking`]: `work` starts at once, and continues if the future is
/// dropped.
///
/// # Errors
///
/// The future fails if `work` panics, or if the runtime stops before it has started.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: ErasedWork = Box::new(|| Box::new(work()));
    let task = tokio::task::spawn_blocking(work);

    async move {
        let Ok(result) = task.await?.downcast() else { unreachable!("the work returns a `T`") };
        Ok(*result)
    }
}
