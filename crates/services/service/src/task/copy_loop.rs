//! The loop that every mirror, source, upload, download, pipeline and connector runs (ADR 122).
//!
//! ```text
//! read a batch -> write it -> commit the position -> acknowledge it
//!       ^             ^------- rejected <-'                 |
//!       '---------------------------------------------------'
//! ```
//!
//! The loop has one batch at a time, so its memory does not depend on the backlog. A position is
//! committed only after its records are delivered, or together with them, and the origin is told only
//! after the commit. A failure at any point therefore loses nothing.

use std::convert::Infallible;

use broker_api::RequestError;
use futures_util::future::BoxFuture;

use super::Commit;
use crate::MemoryCharge;

/// The size in bytes at which a task completes a batch. It is below Kafka's default limit for a
/// request. A larger record is a batch of its own.
pub const BATCH_BYTES_MAX: usize = 512 << 10;

/// The steps of [`copy`] that depend on the origin and the destination.
///
/// An error in any step ends the loop. The task is then created again from its bookmark.
#[allow(clippy::missing_errors_doc, reason = "all steps fail alike, as described above")]
pub trait CopyTask: Send {
    /// The records of one round, with everything that the later steps need to know about them.
    type Batch: Send;
    /// The reason why the task has stopped.
    type Error: Send;

    /// Waits for the next batch. It can be empty, for example if only the position has moved.
    fn read(&mut self) -> impl Future<Output = Result<Self::Batch, Self::Error>> + Send;

    /// Returns the size of the records that the task holds for a batch, in bytes.
    fn batch_bytes(&self, batch: &Self::Batch) -> usize;

    /// Delivers the records that go to another system, and returns the commit of the position with the
    /// records that go to a local stream. Returns `None` if the position is unchanged, or if the other
    /// system stores it.
    fn write(
        &mut self,
        batch: &mut Self::Batch,
    ) -> impl Future<Output = Result<Option<Commit<'_>>, Self::Error>> + Send;

    /// Changes a batch whose commit has failed, so that it can be written again, or else fails. Unless
    /// the error is `UnknownOutcome`, the commit has stored nothing.
    fn on_rejection(
        &mut self,
        batch: &mut Self::Batch,
        error: RequestError,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Counts a batch that is safely stored, and confirms it to the origin.
    fn acknowledge(
        &mut self,
        batch: Self::Batch,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Runs a task until it fails, and charges its batches to `memory`.
///
/// # Errors
///
/// Returns the first error of a step.
pub fn copy<T: CopyTask>(
    task: &mut T,
    mut memory: Option<MemoryCharge>,
) -> BoxFuture<'_, Result<Infallible, T::Error>> {
    let mut charge = move |bytes| {
        if let Some(memory) = &mut memory {
            memory.set(bytes);
        }
    };

    Box::pin(async move {
        loop {
            let mut batch = task.read().await?;
            // The records also exist in an encoded form, or the origin is sending the next ones.
            charge(2 * task.batch_bytes(&batch));

            // The batch is written again until it is committed or needs no commit.
            loop {
                let commit = task.write(&mut batch).await?;
                let Some(commit) = commit else { break };
                let Err(error) = commit.execute().await else { break };
                task.on_rejection(&mut batch, error).await?;
                tokio::task::yield_now().await;
            }

            task.acknowledge(batch).await?;
            charge(0);
        }
    })
}
