//! Runs an operator's command in the background. With many partitions, groups or schemas, it takes longer
//! than an HTTP request may, so the operator repeats the request until it has the result.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use service::task::{TaskError, TaskMonitor};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// The time for which one request waits for the result.
const RESULT_WAIT: Duration = Duration::from_secs(10);
/// The time after the last request at which a result is outdated.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);

/// A command for the topics of a connector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyCommand {
    /// Copies only the schemas.
    CopySchemas,
    /// Promotes the topics if they are complete.
    Promote,
    /// Promotes the topics as they are.
    ForcePromote,
}

/// The reason why a [`CopyCommand`] is not done.
#[derive(Debug)]
pub enum CopyError {
    /// The command still runs, or a copy lacks records. Contains the description.
    Pending(String),
    /// A request has failed.
    Failed(TaskError),
}

impl From<TaskError> for CopyError {
    fn from(error: TaskError) -> Self {
        Self::Failed(error)
    }
}

#[derive(Debug)]
struct Started {
    command: CopyCommand,
    asked_at: Instant,
    task: JoinHandle<Result<(), CopyError>>,
}

/// Runs one command at a time. It ends when its connector is deleted or replaced.
#[derive(Debug)]
pub struct CopyCommands {
    monitor: Arc<TaskMonitor>,
    started: Mutex<Option<Started>>,
}

impl CopyCommands {
    pub(super) fn new(monitor: Arc<TaskMonitor>) -> Self {
        Self { monitor, started: Mutex::default() }
    }

    /// Starts `work` unless the same command is in progress, and waits for the result. It cancels any
    /// other command.
    ///
    /// # Errors
    ///
    /// Returns the error of the command, or [`CopyError::Pending`] if it continues.
    pub async fn run(
        &self,
        command: CopyCommand,
        work: BoxFuture<'static, Result<(), CopyError>>,
    ) -> Result<(), CopyError> {
        let asked_at = Instant::now();
        let mut slot = self.started.lock().await;
        let replaced = slot.take_if(|old| {
            let is_outdated = old.task.is_finished() && old.asked_at.elapsed() > RESULT_LIFETIME;
            old.command != command || is_outdated
        });
        if let Some(old) = replaced {
            old.task.abort();
        }

        let started = slot.get_or_insert_with(|| Started {
            command,
            asked_at,
            task: self.monitor.spawn(work),
        });
        started.asked_at = asked_at;

        let Ok(result) = timeout_at(asked_at + RESULT_WAIT, &mut started.task).await else {
            return Err(CopyError::Pending(
                "the command is still running on the server".to_owned(),
            ));
        };
        *slot = None;
        result.map_err(|error| TaskError::failed("complete the command", error))?
    }
}
