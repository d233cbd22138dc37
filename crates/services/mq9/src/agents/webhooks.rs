//! Durable webhooks, through which a caller learns that a task asks a question or has ended (ADR 142).
//!
//! The webhooks of a task are one stored value, which also records their attempts. One async task
//! notifies them. It stores an attempt afterwards, so a notification can be repeated after a crash.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use admin_api::{AgentTask, RawJson};
use futures_util::future::BoxFuture;
use security::Action;
use serde::{Deserialize, Serialize};
use service::{Backoff, Caller};
use tokio::sync::{Notify, Semaphore};

use super::environment::{Environment, StoredCaller, check_length, encode_caller, invalid, lock};
use super::tasks::Tasks;
use super::usage::{ObjectKind, UserCharge};
use crate::error::{Error, ErrorKind, Result};

/// The prefix of the keys in the store. The id of the task follows it.
pub(super) const KEY_PREFIX: &str = "webhooks/";
/// Maximum number of webhooks of a task.
const WEBHOOKS_MAX: usize = 8;
/// Maximum length of the id of a webhook in bytes.
const ID_BYTES_MAX: usize = 256;
/// Maximum size of the URL and the credentials of a webhook as JSON, in bytes.
const SETTINGS_BYTES_MAX: usize = 8 << 10;
/// Maximum number of attempts to deliver one notification.
const ATTEMPTS_MAX: u32 = 10;
/// Maximum number of notifications that a tenant sends at a time.
const SENDING_MAX: usize = 16;
/// Maximum number of these for one user, whose slow receivers must not delay those of others.
const SENDING_PER_USER_MAX: usize = 4;
/// The first and the longest delay between two attempts.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The approximate memory of the async task while it waits.
const WATCHER_BYTES: usize = 4096;

/// A receiver of the notifications about one task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    /// The id, which is unique for the task and the user.
    pub id: String,
    /// The URL and the credentials, which only the [`Notifier`] reads.
    pub settings: RawJson,
}

/// The reason why a notification was not delivered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotifyError {
    /// Another attempt can succeed.
    #[error("{0}")]
    Failed(String),
    /// Another attempt would have the same result.
    #[error("{0}")]
    Rejected(String),
}

/// Sends notifications in the format of a protocol.
pub trait Notifier: Debug + Send + Sync {
    /// Checks the settings of a new webhook.
    ///
    /// # Errors
    ///
    /// Returns the reason why they are not accepted.
    fn check(&self, webhook: &Webhook) -> std::result::Result<(), String>;

    /// Makes one attempt, which takes a limited time, to send the state of a task.
    fn notify<'a>(
        &'a self,
        webhook: &'a Webhook,
        task: &'a AgentTask,
    ) -> BoxFuture<'a, std::result::Result<(), NotifyError>>;
}

/// Converts between a secret and its stored text. Both are the same if the server has no key.
pub trait SecretCipher: Debug + Send + Sync {
    /// Returns the stored text, which is valid only for this owner.
    ///
    /// # Errors
    ///
    /// Returns the reason why the secret cannot be encrypted.
    fn seal(&self, owner: &str, secret: String) -> std::result::Result<String, String>;

    /// Reverses [`Self::seal`].
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if the key is missing.
    fn open(&self, owner: &str, stored: &str) -> std::result::Result<OpenedSecret, String>;
}

/// A decrypted secret.
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub struct OpenedSecret {
    /// The plain text.
    pub secret: String,
    /// `false` if it must be stored again, because the key has changed.
    pub is_current: bool,
}

/// Identifies one question of a task, or its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Occasion {
    Question { turn: u32 },
    End,
}

impl Occasion {
    fn of(task: &AgentTask) -> Option<Self> {
        if task.state.is_finished() {
            Some(Self::End)
        } else if task.state.is_settled() {
            Some(Self::Question { turn: task.turn })
        } else {
            None
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    webhook: Webhook,
    user: String,
    caller: StoredCaller,
    /// The occasion of the last attempt.
    occasion: Option<Occasion>,
    /// The number of attempts that remain for that occasion.
    attempts_left: u32,
}

impl Entry {
    fn attempts_for(&self, occasion: Option<Occasion>) -> u32 {
        match occasion {
            None => 0,
            Some(_) if occasion == self.occasion => self.attempts_left,
            Some(_) => ATTEMPTS_MAX,
        }
    }
}

/// The webhooks of a task as they are stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct StoredWebhooks {
    #[serde(skip)]
    entries: Vec<Entry>,
    /// The JSON of `entries`, as the [`SecretCipher`] stores it.
    sealed: String,
    /// `true` if `sealed` does not have the current key.
    #[serde(skip)]
    is_outdated: bool,
    /// The user to whom the memory and the stored value are charged.
    user: String,
    /// The end of the task in Unix milliseconds, once nothing remains to be sent.
    finished_ms: Option<i64>,
}

/// The fields of [`StoredWebhooks`] that a restart needs.
#[derive(Debug, Deserialize)]
pub(super) struct RecoveredWebhooks {
    user: String,
    finished_ms: Option<i64>,
}

/// The step after a round of attempts.
enum Next {
    Retry,
    /// Waits until the task has another occasion than this one.
    Wait(Option<Occasion>),
    Stop,
}

/// The webhooks of a tenant's tasks. A user sees only its own, because they contain credentials.
#[derive(Debug)]
pub struct Webhooks {
    env: Arc<Environment>,
    tasks: Arc<Tasks>,
    /// The ids of the tasks that are watched, each with the signal for a new webhook.
    watched: Mutex<HashMap<String, Arc<Notify>>>,
    sending: Semaphore,
    /// The permits of each user, which the watchers of its tasks hold.
    sending_by_user: Mutex<HashMap<String, Weak<Semaphore>>>,
}

fn unavailable(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Unavailable, reason.to_string())
}

fn key(task_id: &str) -> String {
    format!("{KEY_PREFIX}{task_id}")
}

impl Webhooks {
    pub(super) fn new(env: Arc<Environment>, tasks: Arc<Tasks>) -> Self {
        let sending = Semaphore::new(SENDING_MAX);
        Self { env, tasks, watched: Mutex::default(), sending, sending_by_user: Mutex::default() }
    }

    /// Checks a webhook without storing it.
    ///
    /// # Errors
    ///
    /// Fails if notifications are disabled, or if the settings are not accepted.
    pub fn check(&self, webhook: &Webhook) -> Result<()> {
        check_length("the id of the webhook", &webhook.id, ID_BYTES_MAX)?;
        check_length("the webhook", webhook.settings.get(), SETTINGS_BYTES_MAX)?;
        let checked = self.notifier().and_then(|notifier| notifier.check(webhook));
        checked.map_err(|reason| invalid(format!("the webhook is not accepted: {reason}")))
    }

    fn notifier(&self) -> std::result::Result<&dyn Notifier, String> {
        let notifier = self.env.options.notifier.as_deref();
        notifier.ok_or_else(|| "the setting agents.push_hosts is empty".to_owned())
    }

    /// Adds or replaces a webhook. If the task asks a question or has ended, it is notified at once.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::check`], if the caller cannot read the task, or at a limit.
    pub async fn put(self: &Arc<Self>, caller: &Caller, id: &str, webhook: Webhook) -> Result<()> {
        self.check(&webhook)?;
        self.tasks.open(caller, Action::Consume, id).await?;
        let user = caller.user().as_ref().to_owned();
        let caller = encode_caller(caller);
        let entry = Entry { webhook, user, caller, occasion: None, attempts_left: 0 };
        let this = self.clone();
        let id = id.to_owned();
        self.env.complete(async move { this.add(id, entry).await }).await
    }

    /// Stores a webhook of a task, and wakes or starts the watcher of that task.
    async fn add(self: &Arc<Self>, id: String, new: Entry) -> Result<()> {
        let key = key(&id);
        let _guard = self.env.key_locks.lock(&key).await;
        let mut stored = self.load(&key).await?;
        if stored.entries.iter().any(|old| old.user == new.user && old.webhook == new.webhook) {
            return Ok(());
        }

        // A webhook replaces the one of the same user and id.
        stored.entries.retain(|old| old.user != new.user || old.webhook.id != new.webhook.id);
        if stored.entries.len() >= WEBHOOKS_MAX {
            let message = format!("task {id} has {WEBHOOKS_MAX} webhooks; delete one");
            return Err(Error::limit("webhooks per task", message));
        }

        let watcher = lock(&self.watched).get(&id).cloned();
        if let Some(watcher) = watcher {
            stored.entries.push(new);
            self.save(&key, &mut stored).await?;
            watcher.notify_one();
            return Ok(());
        }

        // The memory of a new watcher is reserved first, so that a rejection stores nothing.
        let charge = self.env.usage.reserve(&new.user, ObjectKind::Webhooks, WATCHER_BYTES)?;
        // This user now pays for the stored value, which has a notification to send again.
        stored.user = new.user.clone();
        stored.finished_ms = None;
        stored.entries.push(new);
        self.save(&key, &mut stored).await?;
        self.start(&id, &stored.user, charge);
        Ok(())
    }

    /// Returns the caller's webhooks for a task.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or the caller cannot read it.
    pub async fn list(&self, caller: &Caller, id: &str) -> Result<Vec<Webhook>> {
        self.tasks.open(caller, Action::Consume, id).await?;
        let entries = self.load(&key(id)).await?.entries.into_iter();
        Ok(entries
            .filter(|entry| entry.user == **caller.user())
            .map(|entry| entry.webhook)
            .collect())
    }

    /// Deletes a webhook of the caller, if it exists.
    ///
    /// # Errors
    ///
    /// Fails if the task does not exist or the caller cannot read it.
    pub async fn delete(self: &Arc<Self>, caller: &Caller, id: &str, webhook: &str) -> Result<()> {
        self.tasks.open(caller, Action::Consume, id).await?;
        let this = self.clone();
        let key = key(id);
        let user = caller.user().clone();
        let webhook = webhook.to_owned();
        let change = async move {
            let _guard = this.env.key_locks.lock(&key).await;
            let mut stored = this.load(&key).await?;
            let is_named = |entry: &Entry| entry.user == *user && entry.webhook.id == webhook;
            let Some(index) = stored.entries.iter().position(is_named) else { return Ok(()) };
            stored.entries.remove(index);
            this.save(&key, &mut stored).await
        };
        self.env.complete(change).await
    }

    async fn load(&self, key: &str) -> Result<StoredWebhooks> {
        let Some(mut stored) = self.env.store.get::<StoredWebhooks>(key).await? else {
            return Ok(StoredWebhooks::default());
        };
        let opened = self.env.options.cipher.open(key, &stored.sealed).map_err(unavailable)?;
        stored.entries = serde_json::from_str(&opened.secret).map_err(unavailable)?;
        stored.is_outdated = !opened.is_current;
        Ok(stored)
    }

    async fn save(&self, key: &str, stored: &mut StoredWebhooks) -> Result<()> {
        let entries = serde_json::to_string(&stored.entries).map_err(unavailable)?;
        stored.sealed = self.env.options.cipher.seal(key, entries).map_err(unavailable)?;
        self.env.store.put(key, stored).await
    }

    /// Stores those of the values again that do not have the current encryption key.
    pub(super) async fn move_to_current_key(self: Arc<Self>, keys: Vec<String>) {
        let mut count = 0;
        for key in keys {
            let _guard = self.env.key_locks.lock(&key).await;
            let result = match self.load(&key).await {
                Ok(mut stored) if stored.is_outdated => self.save(&key, &mut stored).await,
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => count += 1,
                Err(error) => tracing::warn!("failed to move {key} to the current key: {error}"),
            }
        }

        if count > 0 {
            self.env.store.erase_replaced().await;
            tracing::info!(count, "moved the secrets of push notifications to the current key");
        }
    }

    /// Continues with a stored value after a restart. The tasks must have been restored.
    pub(super) fn restore(self: &Arc<Self>, key: &str, found: &RecoveredWebhooks) {
        match found.finished_ms {
            Some(finished_ms) => self.env.retain_result(key, &found.user, finished_ms),
            None => {
                let charge =
                    self.env.usage.charge(&found.user, ObjectKind::Webhooks, WATCHER_BYTES);
                self.start(key.strip_prefix(KEY_PREFIX).unwrap_or(key), &found.user, charge);
            }
        }
    }

    fn start(self: &Arc<Self>, id: &str, user: &str, charge: UserCharge) {
        let added = Arc::new(Notify::new());
        lock(&self.watched).insert(id.to_owned(), added.clone());
        self.env.spawn(self.clone().watch(id.to_owned(), added, self.permits_of(user), charge));
    }

    fn permits_of(&self, user: &str) -> Arc<Semaphore> {
        let mut users = lock(&self.sending_by_user);
        if let Some(permits) = users.get(user).and_then(Weak::upgrade) {
            return permits;
        }
        users.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(SENDING_PER_USER_MAX));
        users.insert(user.to_owned(), Arc::downgrade(&permits));
        permits
    }

    /// Notifies the webhooks of a task until it has ended and no attempts remain.
    async fn watch(
        self: Arc<Self>,
        id: String,
        added: Arc<Notify>,
        user_permits: Arc<Semaphore>,
        _charge: UserCharge,
    ) {
        let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
        loop {
            // The state of a round takes memory only while it runs.
            let round = Box::pin(self.notify_all(&id, &user_permits));
            let next = round.await.unwrap_or_else(|error| {
                tracing::warn!(task = id, "cannot notify the webhooks of the task yet: {error}");
                Next::Retry
            });

            match next {
                Next::Retry => backoff.wait().await,
                Next::Wait(last) => {
                    backoff.reset();
                    tokio::select! {
                        () = self.wait_for_occasion(&id, last) => {}
                        () = added.notified() => {}
                    }
                }
                Next::Stop => return,
            }
        }
    }

    async fn wait_for_occasion(&self, id: &str, last: Option<Occasion>) {
        let Ok(Some(mut handle)) = self.tasks.find(id).await else { return };
        while Occasion::of(&handle.snapshot()).is_none_or(|occasion| Some(occasion) == last) {
            if !handle.changed().await {
                return;
            }
        }
    }

    /// Makes one attempt for each webhook that lacks the current state, and stores the results.
    async fn notify_all(&self, id: &str, user_permits: &Semaphore) -> Result<Next> {
        let key = key(id);
        let _user_permit = user_permits.acquire().await;
        // The permit also limits the memory of the tasks that are loaded.
        let _permit = self.sending.acquire().await;
        let task = self.tasks.find(id).await?.map(|handle| handle.details());
        // The occasion is the question or the end to report. An expired task counts as ended.
        let occasion = task.as_ref().map_or(Some(Occasion::End), Occasion::of);

        let entries = match self.load(&key).await {
            Ok(stored) => stored.entries,
            // Delete unreadable webhooks once their task has expired. Their encryption key can be
            // lost.
            Err(_) if task.is_none() => {
                self.env.store.delete(&[key]).await?;
                lock(&self.watched).remove(id);
                return Ok(Next::Stop);
            }
            Err(error) => return Err(error),
        };

        let mut attempted = Vec::new();
        for mut entry in entries {
            let attempts_left = entry.attempts_for(occasion);
            if attempts_left > 0 {
                entry.attempts_left = self.attempt(&entry, id, task.as_ref(), attempts_left).await;
                entry.occasion = occasion;
                attempted.push(entry);
            }
        }

        self.store_attempts(id, &key, task.as_ref(), occasion, attempted).await
    }

    /// Stores the attempted entries, and decides how the watcher continues. `task` is `None` if it
    /// has expired. `occasion` is its question or its end, if there is one to report.
    async fn store_attempts(
        &self,
        id: &str,
        key: &str,
        task: Option<&AgentTask>,
        occasion: Option<Occasion>,
        attempted: Vec<Entry>,
    ) -> Result<Next> {
        // Load the webhooks again, because they can have changed during the attempts.
        let _guard = self.env.key_locks.lock(key).await;
        let mut stored = self.load(key).await?;
        let has_attempted = !attempted.is_empty();
        for new in attempted {
            let is_same = |old: &&mut Entry| old.user == new.user && old.webhook == new.webhook;
            if let Some(old) = stored.entries.iter_mut().find(is_same) {
                *old = new;
            }
        }

        // The webhooks are finished once the task has ended and no notification is outstanding.
        let is_pending = stored.entries.iter().any(|entry| entry.attempts_for(occasion) > 0);
        stored.finished_ms = match task {
            // The time 0 makes the webhooks expire at once.
            None => Some(0),
            Some(task) if task.state.is_finished() && !is_pending => {
                Some(task.updated_ms.cast_signed())
            }
            Some(_) => None,
        };
        if has_attempted || stored.finished_ms.is_some() {
            self.save(key, &mut stored).await?;
        }

        let Some(finished_ms) = stored.finished_ms else {
            return Ok(if is_pending { Next::Retry } else { Next::Wait(occasion) });
        };
        self.env.retain_result(key, &stored.user, finished_ms);
        lock(&self.watched).remove(id);
        Ok(Next::Stop)
    }

    /// Uses one of `attempts`, and returns the number of those that are still needed.
    async fn attempt(
        &self,
        entry: &Entry,
        id: &str,
        task: Option<&AgentTask>,
        attempts: u32,
    ) -> u32 {
        let metrics = &self.env.options.metrics;
        match self.notify(entry, task).await {
            Ok(()) => metrics.notifications_delivered.add(1),
            Err(NotifyError::Failed(_)) if attempts > 1 => return attempts - 1,
            Err(error) => {
                metrics.notifications_failed.add(1);
                let task = id;
                let user = &entry.user;
                tracing::warn!(task, user, "a push notification was not delivered: {error}");
            }
        }
        0
    }

    /// Sends a notification, if the user who has asked for it can still read the task.
    async fn notify(
        &self,
        entry: &Entry,
        task: Option<&AgentTask>,
    ) -> std::result::Result<(), NotifyError> {
        let task = task.ok_or_else(|| NotifyError::Rejected("the task has expired".to_owned()))?;
        let convert = |error: Error| match error.kind == ErrorKind::Unavailable {
            true => NotifyError::Failed(error.message),
            false => NotifyError::Rejected(error.message),
        };

        let caller = self.env.restore_caller(&entry.caller).map_err(convert)?;
        // The invoker of a task needs no grant to read it, so the permissions do not show this.
        let broker = self.env.context.broker(&caller.tenant);
        if !broker.is_some_and(|broker| broker.is_active_user(&caller.identity)) {
            return Err(NotifyError::Rejected("the user is deleted or disabled".to_owned()));
        }
        self.tasks.open(&caller, Action::Consume, &task.task_id).await.map_err(convert)?;
        self.notifier().map_err(NotifyError::Rejected)?.notify(&entry.webhook, task).await
    }
}
