//! Requests to a running pipeline to forget a group that it watches for silence, such as a retired device.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use tokio::sync::oneshot;

/// The reason why a pipeline has not forgotten a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgetGroupError {
    /// The group is unknown, or the pipeline has no `silent_after`.
    #[error("the pipeline does not watch it for silence; its status lists the silent groups")]
    NotWatched,
    /// The next start would watch the group again.
    #[error("the definition names it; remove it from `groups` or `from`, or delete the pipeline")]
    Named,
    /// The pipeline has not confirmed the change.
    #[error("the pipeline is paused or failing; check its status, and try again when it runs")]
    NotRunning,
}

/// Gets the result of a request. A success is sent only after its commit.
pub(crate) type RetirementReply = oneshot::Sender<Result<(), ForgetGroupError>>;

/// The requests that wait for the pipeline. The admin API limits the number of its open requests.
#[derive(Debug, Default)]
pub(crate) struct Retirements(Mutex<VecDeque<(String, RetirementReply)>>);

impl Retirements {
    pub(crate) fn push(&self, group: &str, reply: RetirementReply) {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|(_, reply)| !reply.is_closed());
        waiting.push_back((group.to_owned(), reply));
    }

    /// Takes the next request whose caller still waits.
    pub(crate) fn pop(&self) -> Option<(String, RetirementReply)> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|(_, reply)| !reply.is_closed());
        waiting.pop_front()
    }
}
