//! The summaries by which the tasks of a tenant are listed. The tasks themselves stay in the store.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use admin_api::{TaskQuery, TaskState};
use security::Action;
use service::Caller;

use super::environment::{Relation, invalid};
use super::progress::{Parties, Progress};
use crate::error::Result;

/// The approximate memory of a summary, and of a set of parties, in bytes.
const SUMMARY_BYTES: usize = 192;
const PARTIES_BYTES: usize = 384;

#[derive(Debug)]
struct Summary {
    parties: Arc<Parties>,
    state: TaskState,
    created_ms: u64,
    updated_ms: u64,
    /// The hashes of the ids. Their seed is secret, so a caller cannot cause a collision.
    context: u64,
    run: u64,
}

/// The place of a task in a list. Greater positions come first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    time_ms: u64,
    pub(super) id: String,
}

impl Position {
    /// Returns the `after` value of the page that follows this task.
    pub(super) fn cursor(&self) -> String {
        format!("{}.{}", self.time_ms, self.id)
    }
}

fn parse_cursor(cursor: &str) -> Result<(u64, &str)> {
    let parsed = cursor.split_once('.').and_then(|(time, id)| Some((time.parse().ok()?, id)));
    parsed.ok_or_else(|| invalid("after must be the value of next from the previous page"))
}

#[derive(Debug, Default)]
pub(super) struct TaskIndex {
    tasks: HashMap<Box<str>, Summary>,
    /// Most tasks have the same parties as many others.
    parties: HashSet<Arc<Parties>>,
    seed: RandomState,
}

impl TaskIndex {
    pub(super) fn memory(&self) -> usize {
        self.tasks.len() * SUMMARY_BYTES + self.parties.len() * PARTIES_BYTES
    }

    pub(super) fn relation(&self, caller: &Caller, id: &str) -> Option<Relation> {
        self.tasks.get(id)?.parties.relation(caller)
    }

    /// Adds or updates a task.
    pub(super) fn insert(&mut self, progress: &Progress) {
        let task = &progress.task;
        let parties = progress.parties();
        self.remove(&task.task_id);
        let parties = self.parties.get(&parties).cloned().unwrap_or_else(|| Arc::new(parties));
        self.parties.insert(parties.clone());
        let summary = Summary {
            parties,
            state: task.state,
            created_ms: task.created_ms,
            updated_ms: task.updated_ms,
            context: self.seed.hash_one(&task.context_id),
            run: self.seed.hash_one(&task.run_id),
        };
        self.tasks.insert(task.task_id.as_str().into(), summary);
    }

    pub(super) fn remove(&mut self, id: &str) {
        // The last two references are that of the removed task and that of the set.
        if let Some(Summary { parties, .. }) = self.tasks.remove(id)
            && Arc::strong_count(&parties) == 2
        {
            self.parties.remove(&parties);
        }
    }

    /// Returns the first `limit` matches after the query's cursor that the caller can read, and the
    /// number of matches on all pages.
    pub(super) fn search(
        &self,
        caller: &Caller,
        query: &TaskQuery,
        limit: usize,
    ) -> Result<(Vec<Position>, u64)> {
        let after = query.after.as_deref().filter(|after| !after.is_empty());
        let after = after.map(parse_cursor).transpose()?;

        // A summary has only the hashes of these ids.
        let hash_of = |id: &Option<String>| id.is_some().then(|| self.seed.hash_one(id));
        let context = hash_of(&query.context_id);
        let run = hash_of(&query.run_id);
        let matches = |task: &Summary| {
            // A query can name a second acceptable state in `or_state`.
            let has_wanted_state = query
                .state
                .is_none_or(|state| state == task.state || query.or_state == Some(task.state));
            has_wanted_state
                && context.is_none_or(|context| context == task.context)
                && run.is_none_or(|run| run == task.run)
                && query.updated_after_ms.is_none_or(|time| time <= task.updated_ms)
                && query.agent.as_ref().is_none_or(|agent| *agent == task.parties.resource)
                && task.parties.permit(caller, Action::Consume)
        };

        // The top of this heap is its oldest task, which is removed when the page overflows.
        let mut newest = BinaryHeap::new();
        let mut total = 0;
        for (id, task) in self.tasks.iter().filter(|(_, task)| matches(task)) {
            total += 1;
            let time =
                if query.by_update == Some(true) { task.updated_ms } else { task.created_ms };
            if after.is_none_or(|after| (time, &**id) < after) {
                newest.push(Reverse((time, &**id)));
            }
            if newest.len() > limit {
                newest.pop();
            }
        }

        let sorted = newest.into_sorted_vec().into_iter();
        let page = sorted.map(|Reverse((time_ms, id))| Position { time_ms, id: id.to_owned() });
        Ok((page.collect(), total))
    }
}
