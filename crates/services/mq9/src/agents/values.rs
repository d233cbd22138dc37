//! Stores the chunks of large inputs and results in the stream `mq9.values` (ADR 140).
//!
//! The subject of a chunk ends with `ID/OWNER/BYTES[/TASK]`, so a start reads only the list of
//! subjects.
//!
//! A worker can read the tasks of all its callers, and each of them can make it see any id. Its
//! permissions therefore never decide alone: it reads chunks for one task, and passes on only those
//! of that task and those whose receipts it has.

use std::sync::Arc;
use std::time::Duration;

use admin_api::RawJson;
use bytes::Bytes;
use futures_util::future::join_all;
use model::record::Record;
use security::{Denial, ResourceKind};
use serde::{Deserialize, Serialize};
use service::{Caller, now_ms};
use tokio::sync::Notify;

use super::chunk_index::{Chunk, ChunkIndex, HolderIds};
use super::environment::{Environment, Relation, invalid, millis, not_found};
use super::idempotency::derive_id;
use super::reference::{ChunkId, ChunkReceipt, Reference};
use super::runs::Runs;
use super::store::Store;
use super::stored_task::{split_reply_subject, strip_reply_prefix};
use super::tasks::Tasks;
use crate::error::{Error, ErrorKind, Result};
use crate::stream::InternalStream;

/// Maximum size of a chunk in bytes.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of the chunks of one request in bytes. A file of 100 MiB fits as base64.
pub const LARGE_BYTES_MAX: u64 = 140_000_000;
/// A new chunk waits for its task as long as a result is kept, within these bounds.
const UNUSED_MIN: Duration = Duration::from_secs(5);
const UNUSED_MAX: Duration = Duration::from_secs(3600);
/// The number of searches for unused chunks during that time.
const SEARCHES_PER_TIMEOUT: u32 = 20;
/// The number of chunks that are deleted at a time.
const REMOVAL_BATCH: usize = 64;
/// The percentage of a tenant's memory that the index of one user's chunks can use.
const USER_SHARE: u64 = 10;
/// The NATS header with the receipts of the chunks that a request passes on.
pub(super) const CHUNKS_HEADER: &str = "mq9-chunks";
/// Maximum length of that header in bytes, which bounds the time for hashing its receipts.
pub(super) const CHUNKS_HEADER_BYTES_MAX: usize = 256 << 10;
const STREAM: &str = "values";

/// The large values of a tenant.
#[derive(Debug)]
pub struct Values {
    env: Arc<Environment>,
    tasks: Arc<Tasks>,
    runs: Arc<Runs>,
    stream: InternalStream,
    added: Notify,
}

/// The chunks whose content or receipts a request has contained, in the order of their ids.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedChunks {
    ids: Vec<ChunkId>,
}

impl SharedChunks {
    pub(super) fn new(mut ids: Vec<ChunkId>) -> Self {
        ids.sort_unstable();
        Self { ids }
    }

    pub(super) fn contains(&self, id: ChunkId) -> bool {
        self.ids.binary_search(&id).is_ok()
    }
}

/// The work for which a NATS client reads a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadScope<'a> {
    /// The task that has this reply subject.
    Worker(&'a str),
    /// The task or run with this id.
    Task(&'a str),
}

fn owner_of(caller: &Caller) -> String {
    derive_id(&[&**caller.user()])
}

impl Values {
    pub(super) fn new(env: Arc<Environment>, tasks: Arc<Tasks>, runs: Arc<Runs>) -> Self {
        Self { env, tasks, runs, stream: InternalStream::new(STREAM), added: Notify::new() }
    }

    /// Lists the stored chunks. This must precede [`Store::load`], which finds their holders.
    pub(super) async fn load(store: &Store) -> Result<()> {
        for subject in InternalStream::new(STREAM).subjects(&store.client).await? {
            let subject = subject.to_string();
            let tokens: Vec<&str> = subject.split('/').collect();
            if let [_, _, id, owner, bytes, ..] = tokens[..]
                && let (Some(id), Ok(bytes)) = (ChunkId::parse(id.as_bytes()), bytes.parse::<u64>())
            {
                let task = tokens.get(5).copied();
                store.chunks().add(id, owner, task, bytes).is_stored = true;
            }
        }
        Ok(())
    }

    /// Fails if a user's chunks have no room for `added` more bytes, or for another holder.
    fn check_room(&self, index: &ChunkIndex, owner: &str, added: u64) -> Result<()> {
        let usage = index.usage.get(owner).copied().unwrap_or_default();
        let limit = if usage.bytes + added > self.env.mailboxes.limits().bytes_per_user {
            "mailbox bytes per user"
        } else if usage.memory > self.env.mailboxes.system().memory.share(USER_SHARE, usize::MAX) {
            "memory for a user's agents"
        } else {
            return Ok(());
        };
        let setting = model::reached_limits::setting(limit).unwrap_or_default();
        let remedy = format!("raise {setting} or lower agents.result_retention");
        Err(Error::limit(limit, format!("the user has too many large values; {remedy}")))
    }

    /// Stores a chunk of an MCP or A2A request, which only that request can pass on.
    ///
    /// # Errors
    ///
    /// Fails if the caller can neither invoke nor serve an agent, or at a limit.
    pub async fn put_for_request(&self, caller: &Caller, data: Bytes) -> Result<ChunkId> {
        self.put(caller, None, data).await.map(ChunkReceipt::id)
    }

    /// Returns the id of the task that has a reply subject, if the caller is its current worker.
    pub(super) fn task_of_worker<'a>(&self, caller: &Caller, reply_to: &'a str) -> Result<&'a str> {
        let (task, token) = split_reply_subject(strip_reply_prefix(reply_to)?);
        self.tasks.authorize_worker(caller, task, token)?;
        Ok(task)
    }

    /// Stores a chunk durably, optionally for the replies to a task. A repeated call returns the
    /// same receipt.
    pub(super) async fn put(
        &self,
        caller: &Caller,
        task: Option<&str>,
        data: Bytes,
    ) -> Result<ChunkReceipt> {
        let Environment { store, usage, key_locks, .. } = &*self.env;
        // The caller needs a grant for agents, or must already own an object such as a task.
        let has_grant = caller.permissions.has_allow_beyond_describe(ResourceKind::Agent);
        if !has_grant && !usage.contains(caller.user()) {
            let denial = Denial::Operation("store a large value for an agent".to_owned());
            return Err(self.env.deny(caller, denial));
        }
        if data.len() > CHUNK_BYTES {
            return Err(invalid(format!("a chunk has at most {CHUNK_BYTES} bytes")));
        }

        let owner = owner_of(caller);
        let bytes = data.len() as u64;
        let receipt = ChunkReceipt::new(&owner, task, &data);
        let id = receipt.id();
        let name = id.to_string();
        let _guard = key_locks.lock(&name).await;
        {
            let mut index = store.chunks();
            let added_bytes = if index.chunks.contains_key(&id) { 0 } else { bytes };
            self.check_room(&index, &owner, added_bytes)?;
            // Add the entry before the write, so that the garbage collection also finds a chunk
            // whose write has an unknown outcome.
            let chunk = index.add(id, &owner, task, bytes);
            if chunk.is_stored {
                return Ok(receipt);
            }
        }
        self.added.notify_one();

        let record = Record { value: Some(data), ..Record::default() };
        let size = bytes.to_string();
        let mut tokens = vec![name.as_str(), owner.as_str(), size.as_str()];
        tokens.extend(task);
        let mut appended = self.stream.append(&store.client, &tokens, record.clone()).await;
        // The first chunk creates the stream.
        if appended.as_ref().is_err_and(|error| error.kind == ErrorKind::NotFound) {
            let _creating = key_locks.lock(STREAM).await;
            self.stream.create(&store.client).await?;
            appended = self.stream.append(&store.client, &tokens, record).await;
        }

        store.chunks().add(id, &owner, task, bytes).is_stored = appended.is_ok();
        appended.map(|_| receipt)
    }

    /// Returns `true` if a chunk exists and meets a condition.
    fn is_chunk(&self, id: ChunkId, condition: impl FnOnce(&Chunk) -> bool) -> bool {
        self.env.store.chunks().chunks.get(&id).is_some_and(condition)
    }

    /// Returns the relations of a caller to the task and to the run of a holder, as far as the
    /// caller can read them.
    fn relations(&self, caller: &Caller, holder: HolderIds<'_>) -> [Option<Relation>; 2] {
        [self.tasks.relation(caller, holder.task), self.runs.relation(caller, holder.run)]
    }

    /// Returns `true` if the caller has stored a chunk, or can read a task or run that refers to it.
    /// This is enough only for the references that the server itself finds in such a task or run.
    pub fn can_read(&self, caller: &Caller, id: ChunkId) -> bool {
        let is_readable = |holder: HolderIds<'_>| self.relations(caller, holder) != [None, None];
        self.is_chunk(id, |chunk| {
            chunk.owner == owner_of(caller) || chunk.holder_ids().any(is_readable)
        })
    }

    /// Returns `true` if a task or run refers to a chunk, and the caller can read it other than as
    /// its worker. A worker must show the reply subject, because any mail can contain a task's id.
    fn is_observed(&self, caller: &Caller, task_or_run: &str, id: ChunkId) -> bool {
        let is_observed = |holder: HolderIds<'_>| {
            let relations = self.relations(caller, holder);
            let is_named = holder.task == task_or_run || holder.run == task_or_run;
            is_named && relations.into_iter().flatten().any(|relation| relation != Relation::Worker)
        };
        self.is_chunk(id, |chunk| chunk.holder_ids().any(is_observed))
    }

    fn belongs_to(&self, task: &str, id: ChunkId) -> bool {
        self.is_chunk(id, |chunk| chunk.belongs_to(task))
    }

    /// Returns `true` if a message has the secret reply subject of a task, and refers only to the
    /// chunks of that task. Any sender can write references into other messages.
    pub fn is_task_message(&self, payload: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct Message {
            reply_to: String,
        }
        let Ok(Message { reply_to }) = serde_json::from_slice(payload) else { return false };
        let Ok((task, token)) = strip_reply_prefix(&reply_to).map(split_reply_subject) else {
            return false;
        };
        let mut chunks = Reference::find_all(payload).flat_map(|(_, found)| found.chunks);
        self.tasks.active(task).is_some_and(|active| active.token().has_secret_of(token))
            && chunks.all(|id| self.belongs_to(task, id))
    }

    /// Reads a chunk whose id a client has sent.
    pub(super) async fn get_in_scope(
        &self,
        caller: &Caller,
        scope: ReadScope<'_>,
        id: ChunkId,
    ) -> Result<Bytes> {
        let is_in_scope = match scope {
            ReadScope::Worker(reply_to) => {
                self.belongs_to(self.task_of_worker(caller, reply_to)?, id)
            }
            ReadScope::Task(task_or_run) => self.is_observed(caller, task_or_run, id),
        };
        if !is_in_scope {
            let action = format!(
                "read chunk {id} for this task, or it has expired; a worker sends the reply_to of \
                 its task, and another reader the task_id"
            );
            return Err(self.env.deny(caller, Denial::Operation(action)));
        }
        self.get(caller, id).await
    }

    /// Reads a chunk of a task or run that the server is sending to the caller.
    ///
    /// # Errors
    ///
    /// Fails with the same error if the chunk does not exist and if the caller cannot read it,
    /// because an id can be computed from guessed content.
    pub async fn get(&self, caller: &Caller, id: ChunkId) -> Result<Bytes> {
        let store = &self.env.store;
        let name = id.to_string();
        if !self.can_read(caller, id) {
            let denial = Denial::Operation(format!("read chunk {id}, or it has expired"));
            return Err(self.env.deny(caller, denial));
        }
        self.stream.last(&store.client, &name).await?.map(|found| found.payload()).ok_or_else(
            || {
                // An administrator has purged the stream, so the next upload must write again.
                store.chunks().chunks.entry(id).and_modify(|chunk| chunk.is_stored = false);
                not_found("chunk", &name)
            },
        )
    }

    /// Fails unless a request can pass on a chunk. `answered` is the task to which it replies.
    ///
    /// A worker may copy a text that a caller has chosen, so a reference alone is never enough.
    fn check_passing(
        &self,
        shared: &SharedChunks,
        answered: Option<&str>,
        id: ChunkId,
    ) -> Result<()> {
        if shared.contains(id) || answered.is_some_and(|task| self.belongs_to(task, id)) {
            return Ok(());
        }
        Err(invalid(format!(
            "the request has a reference to chunk {id}; remove that text, or store the value and \
             send its receipt in the NATS header {CHUNKS_HEADER}"
        )))
    }

    /// Checks that the caller may pass on the references in a request, and delays their deletion.
    /// `shared` has the chunks whose receipts it has sent, and `answered` is the task to which it
    /// replies.
    pub(super) fn admit(
        &self,
        caller: &Caller,
        request: &impl Serialize,
        shared: &SharedChunks,
        answered: Option<&str>,
    ) -> Result<()> {
        let mut bytes = 0;
        for id in Reference::chunks_in(RawJson::of(request).get()) {
            self.check_passing(shared, answered, id)?;
            let can_read = self.can_read(caller, id);
            let mut index = self.env.store.chunks();
            let chunk = index.chunks.get_mut(&id).filter(|chunk| can_read && chunk.is_stored);
            let chunk = chunk.ok_or_else(|| unavailable(id))?;
            chunk.used_ms = now_ms();

            bytes += chunk.bytes;
            if bytes > LARGE_BYTES_MAX {
                return Err(invalid(format!("a value has at most {LARGE_BYTES_MAX} bytes")));
            }
            // The request adds no content, but its task or run becomes another holder of the chunk.
            let owner = chunk.owner.clone();
            self.check_room(&index, &owner, 0)?;
        }
        Ok(())
    }

    /// Deletes the chunks whose tasks and runs have expired or were never started.
    pub(super) async fn collect_garbage(self: Arc<Self>) {
        let store = &self.env.store;
        let timeout = self.env.options.result_retention.clamp(UNUSED_MIN, UNUSED_MAX);
        loop {
            if store.chunks().chunks.is_empty() {
                self.added.notified().await;
            }
            // The previous round can have released chunks that a retried run is about to refer to.
            // This pause lets that run finish its write before they are deleted.
            tokio::time::sleep(timeout / SEARCHES_PER_TIMEOUT).await;

            let before_ms = now_ms() - millis(timeout);
            let mut unused = Vec::new();
            for (id, chunk) in &store.chunks().chunks {
                if is_unused(chunk, before_ms) {
                    unused.push(*id);
                }
            }
            for batch in unused.chunks(REMOVAL_BATCH) {
                let removals: Vec<_> = batch.iter().map(|id| self.remove(*id, before_ms)).collect();
                if let Some(error) = join_all(removals).await.into_iter().find_map(Result::err) {
                    tracing::warn!("cannot delete unused records of mq9.values yet: {error}");
                    break;
                }
            }

            // Forget the references from deleted values. A later round deletes their chunks.
            store.chunks().release(|key| store.contains(key));
        }
    }

    async fn remove(&self, id: ChunkId, before_ms: i64) -> Result<()> {
        let store = &self.env.store;
        let name = id.to_string();
        let _guard = self.env.key_locks.lock(&name).await;
        match store.chunks().chunks.get_mut(&id) {
            Some(chunk) if is_unused(chunk, before_ms) => chunk.is_stored = false,
            Some(_) | None => return Ok(()),
        }
        self.stream.purge(&store.client, &name).await?;
        store.chunks().chunks.remove(&id);
        Ok(())
    }
}

fn unavailable(id: ChunkId) -> Error {
    invalid(format!("chunk {id} is not available; send the value again"))
}

fn is_unused(chunk: &Chunk, before_ms: i64) -> bool {
    chunk.holders.is_empty() && chunk.used_ms < before_ms
}
