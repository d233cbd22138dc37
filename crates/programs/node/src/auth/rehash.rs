//! Replaces an imported hash with the server's own hashes after its user has logged in.
//!
//! The login does not wait for that, so a migrated fleet connects at the speed of its old hashes.
//! If a replacement is not stored, a later login repeats it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use broker::TenantBroker;
use security::{
    Change, Credential, CredentialError, Edit, Mechanism, SALT_BYTES, SCRAM_ITERATIONS,
};

use super::pool::ThreadPool;

/// Maximum number of passwords that wait to be hashed.
const QUEUE_CAPACITY: usize = 16_384;
/// Maximum number of users in one write.
const BATCH_USERS: usize = 200;

struct Job {
    user: String,
    imported: Credential,
    password: Vec<u8>,
}

/// The queue of the passwords that have matched an imported hash.
pub(super) struct Rehasher {
    pool: ThreadPool<Job>,
    waiting: Arc<AtomicUsize>,
}

impl Rehasher {
    pub(super) fn new(broker: Weak<TenantBroker>, threads: usize) -> Self {
        let waiting = Arc::<AtomicUsize>::default();
        let batch = Mutex::new(Vec::<Change>::new());
        let remaining = waiting.clone();
        let work = move |job: Job| {
            let change = if broker.strong_count() > 0 { job.into_change() } else { None };
            let mut batch = batch.lock().unwrap_or_else(PoisonError::into_inner);
            batch.extend(change);

            let is_last = remaining.fetch_sub(1, Ordering::Relaxed) == 1;
            if (is_last || batch.len() >= BATCH_USERS)
                && let Some(broker) = broker.upgrade()
            {
                let now = driver::read_clocks().unix_ms;
                broker.change_policies(std::mem::take(&mut *batch), &"$login".into(), now);
            }
        };

        Self { pool: ThreadPool::new("login-rehash", threads, QUEUE_CAPACITY, work), waiting }
    }

    /// Queues a password that matches the `imported` hash of a user.
    pub(super) fn submit(&self, user: &str, imported: &Credential, password: &[u8]) {
        let job =
            Job { user: user.to_owned(), imported: imported.clone(), password: password.to_vec() };
        self.waiting.fetch_add(1, Ordering::Relaxed);
        if self.pool.try_submit(job).is_err() {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Job {
    fn into_change(self) -> Option<Change> {
        let salt = self.imported.password_id(&self.user)?;
        let mut forms = vec![Credential::password(&self.password, &salt).ok()?];
        // An MQTT password can contain bytes that SCRAM does not allow.
        let scram = str::from_utf8(&self.password).ok().and_then(|text| scram_keys(text).ok());
        forms.extend(scram.into_iter().flatten());
        Some(Change::Edit(self.user, Edit::Rehash(self.imported, forms)))
    }
}

/// Derives the keys of both SCRAM mechanisms.
pub(super) fn scram_keys(password: &str) -> Result<[Credential; 2], CredentialError> {
    let keys = |mechanism| Credential::scram(mechanism, password, &random_salt(), SCRAM_ITERATIONS);
    Ok([keys(Mechanism::Sha256)?, keys(Mechanism::Sha512)?])
}

pub(super) fn random_salt() -> [u8; SALT_BYTES] {
    let mut salt = [0; SALT_BYTES];
    getrandom::fill(&mut salt).expect("the operating system provides random bytes");
    salt
}
