//! The order of the tasks of a conversation: one runs, and the others wait, oldest first.
//!
//! Nothing is stored here. After a restart, the tasks enter again.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use super::environment::lock;

/// The waiting tasks of a conversation by their sequence numbers.
type WaitingTasks = BTreeMap<u64, oneshot::Sender<()>>;

/// The conversations that have a running task.
#[derive(Debug, Default)]
pub(super) struct Conversations(Mutex<HashMap<String, WaitingTasks>>);

/// The place of a task in its conversation. Dropping the first place admits the next task.
#[derive(Debug)]
pub(super) struct ConversationTicket {
    conversations: Arc<Conversations>,
    key: String,
    sequence: u64,
    admission: Option<oneshot::Receiver<()>>,
}

impl Conversations {
    pub(super) fn enter(self: &Arc<Self>, key: String, sequence: u64) -> ConversationTicket {
        let mut all = lock(&self.0);
        let admission = all.get_mut(&key).map(|waiting| {
            let (admit, admission) = oneshot::channel();
            waiting.insert(sequence, admit);
            admission
        });
        all.entry(key.clone()).or_default();
        ConversationTicket { conversations: self.clone(), key, sequence, admission }
    }
}

impl ConversationTicket {
    pub(super) fn is_waiting(&self) -> bool {
        self.admission.is_some()
    }

    /// Completes once, when the task stops waiting. This method is cancel safe.
    pub(super) async fn admitted(&mut self) {
        let Some(admission) = &mut self.admission else { return std::future::pending().await };
        // The sender is dropped to admit the task.
        let _ = admission.await;
        self.admission = None;
    }
}

impl Drop for ConversationTicket {
    fn drop(&mut self) {
        let mut all = lock(&self.conversations.0);
        let Some(waiting) = all.get_mut(&self.key) else { return };
        let was_running = waiting.remove(&self.sequence).is_none();
        if was_running {
            // Dropping the sender of the oldest waiting task admits it.
            let has_successor = waiting.pop_first().is_some();
            if !has_successor {
                all.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn is_admitted(place: &mut ConversationTicket) -> bool {
        place.admitted().now_or_never().is_some()
    }

    #[test]
    fn oldest_waiting_task_follows_the_running_one() {
        let all = Arc::new(Conversations::default());
        let [running, mut newer, canceled, mut older] =
            [2, 4, 3, 1].map(|sequence| all.enter("a".to_owned(), sequence));
        assert!(!running.is_waiting() && !all.enter("b".to_owned(), 5).is_waiting());
        drop(canceled);
        assert!(!is_admitted(&mut older));
        drop(running);
        assert!(!is_admitted(&mut newer));
        // This task ends before it has noticed its admission.
        drop(older);
        assert!(is_admitted(&mut newer));
        drop(newer);
        assert!(lock(&all.0).is_empty());
    }
}
