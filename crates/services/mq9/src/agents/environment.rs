//! The shared state of a tenant's agent services: the store, the mailboxes and the permission checks.

use std::cmp::Reverse;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use admin_api::RawJson;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use security::{Action, Decision, Denial, Identity, ResourceKind};
use serde::{Deserialize, Serialize};
use service::{Caller, MemoryCharge, ServiceContext, now_ms};
use tokio::task::JoinHandle;

use super::expiry::Expiring;
use super::idempotency::KeyLocks;
use super::options::AgentOptions;
use super::store::Store;
use super::usage::Usage;
use crate::error::{Error, ErrorKind, Result};
use crate::mailbox::Mailboxes;

/// The longest timeout of a task or run.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 86_400);
/// A denied action is shortened to this many bytes, because the caller chooses the name in it.
const DENIAL_BYTES_MAX: usize = 256;
/// Maximum nesting of a value. Common JSON parsers read 128 levels, and the messages add some.
const DEPTH_MAX: usize = 100;
/// The approximate memory of a result in the indexes, in bytes.
const RESULT_MEMORY: usize = 768;

/// The shared state of a tenant's agent services.
#[derive(Debug)]
pub(super) struct Environment {
    pub(super) context: ServiceContext,
    pub(super) mailboxes: Mailboxes,
    pub(super) options: AgentOptions,
    pub(super) store: Store,
    pub(super) usage: Arc<Usage>,
    pub(super) key_locks: KeyLocks,
}

/// The identity with which a task or run continues after a restart.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredCaller {
    /// The broker's encoding of the identity, in base64. It has no scope.
    identity: String,
    /// The roles to which the caller's token is limited.
    scope: Option<Vec<String>>,
}

impl Environment {
    /// Starts a task that ends when the tenant is closed.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        let mailboxes = self.mailboxes.clone();
        let task = Box::pin(task);
        self.context.spawn(async move {
            tokio::select! {
                biased;
                () = mailboxes.closed() => None,
                result = task => Some(result),
            }
        })
    }

    /// Runs a change to its end even if the caller stops waiting, so that the store and the memory
    /// agree.
    pub(super) async fn complete<T: Send + 'static>(
        &self,
        change: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        self.spawn(change).await.ok().flatten().unwrap_or_else(|| Err(closed()))
    }

    /// Fails, and records the denial, unless [`permits`] is true.
    pub(super) fn authorize(
        &self,
        caller: &Caller,
        action: Action,
        resource: &str,
        owner: &str,
    ) -> Result<()> {
        match permits(caller, action, resource, owner) {
            true => Ok(()),
            false => Err(self.deny(caller, Denial::lacks(action, ResourceKind::Agent, resource))),
        }
    }

    /// Records a denied action in the audit log, and returns its error.
    pub(super) fn deny(&self, caller: &Caller, denial: Denial) -> Error {
        let mut action = denial.to_string();
        action.truncate(action.floor_char_boundary(DENIAL_BYTES_MAX));
        let user = if caller.user().is_empty() { "anonymous" } else { &**caller.user() };
        let message = format!("permission denied: user {user} cannot {action}");
        self.context.audit_denial(caller, denial);
        Error::new(ErrorKind::Denied, message)
    }

    /// Charges memory for new data, if the budget has room.
    pub(super) fn reserve(&self, bytes: usize) -> Result<MemoryCharge> {
        let mut charge = self.charge(0);
        charge.try_add(bytes)?;
        Ok(charge)
    }

    /// Charges memory for data that was accepted earlier.
    pub(super) fn charge(&self, bytes: usize) -> MemoryCharge {
        let mut charge = MemoryCharge::new(self.mailboxes.system().memory.clone());
        charge.set(bytes);
        charge
    }

    /// Returns the caller that [`encode_caller`] has stored, with its current permissions.
    pub(super) fn restore_caller(&self, stored: &StoredCaller) -> Result<Caller> {
        let tenant = &self.mailboxes.system().tenant;
        let restore = || {
            let bytes = STANDARD.decode(&stored.identity).ok()?;
            let mut info = (*self.context.restore_caller(tenant, bytes.into())?).clone();
            let scope = stored.scope.clone().map(Arc::from);
            info.identity = Arc::new(Identity { scope, ..(*info.identity).clone() });
            self.context.refresh(&info.into())
        };
        restore().ok_or_else(|| {
            Error::new(ErrorKind::Denied, "the identity of the caller cannot be restored")
        })
    }

    /// Schedules a stored value for removal, without the retention time of a result.
    pub(super) fn expire_now(&self, key: &str, user: &str) {
        let finished_ms = 0;
        self.retain_result(key, user, finished_ms);
    }

    /// Schedules the removal of a user's result that was produced at `finished_ms`.
    pub(super) fn retain_result(&self, key: &str, user: &str, finished_ms: i64) {
        self.retain_with_memory(key, user, finished_ms, 0);
    }

    /// Like [`Self::retain_result`], for a result that keeps `bytes` in memory until its removal.
    pub(super) fn retain_with_memory(&self, key: &str, user: &str, finished_ms: i64, bytes: usize) {
        let memory = Reverse(RESULT_MEMORY + bytes);
        let at_ms = finished_ms.saturating_add(millis(self.options.result_retention));
        self.store.expire(Expiring { at_ms, memory, key: key.to_owned(), user: user.to_owned() });
    }
}

/// Returns `true` if a grant allows the action or the caller is the named owner, and no grant denies
/// it. A token with a scope has only the grants of its roles.
pub(super) fn permits(caller: &Caller, action: Action, resource: &str, owner: &str) -> bool {
    match caller.permissions.decide(action, ResourceKind::Agent, resource.as_bytes()) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => {
            !owner.is_empty() && owner == &**caller.user() && caller.identity.scope.is_none()
        }
    }
}

/// The reason for which a user can read a task or run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// The user has started it.
    Starter,
    /// The user's agent works on it for another user.
    Worker,
    /// The user only has a grant.
    Observer,
}

/// Returns `true` if the caller counts as the user who has started a task or run on a resource. A
/// token with a scope does so only where it could have started it.
pub(super) fn is_starter(caller: &Caller, starter: &str, resource: &str) -> bool {
    starter == &**caller.user()
        && (caller.identity.scope.is_none() || permits(caller, Action::Publish, resource, ""))
}

pub(super) fn encode_caller(caller: &Caller) -> StoredCaller {
    let scope = caller.identity.scope.as_deref().map(<[String]>::to_vec);
    StoredCaller { identity: STANDARD.encode(caller.encode()), scope }
}

pub(super) fn closed() -> Error {
    Error::new(ErrorKind::Unavailable, "the agent service of the tenant has stopped; try again")
}

pub(super) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

pub(super) fn not_found(kind: &str, name: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("{kind} {name} does not exist"))
}

/// Fails if a field of a request is longer than `max` bytes.
pub(super) fn check_length(field: &str, text: &str, max: usize) -> Result<()> {
    match text.len() <= max {
        true => Ok(()),
        false => Err(invalid(format!("{field} has {} bytes, but the limit is {max}", text.len()))),
    }
}

/// Returns a W3C trace context if it is valid. A receiver must ignore an invalid one (Trace Context,
/// section 3.2.2).
pub(super) fn check_traceparent(traceparent: Option<String>) -> Option<String> {
    let is_hex = |field: &str, length: usize| {
        field.len() == length && field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_id =
        |field: &str, length| is_hex(field, length) && field.bytes().any(|byte| byte != b'0');
    traceparent.filter(|text| match text.splitn(5, '-').collect::<Vec<_>>()[..] {
        [version, trace, parent, flags] => {
            is_hex(version, 2)
                && version != "ff"
                && is_id(trace, 32)
                && is_id(parent, 16)
                && is_hex(flags, 2)
        }
        _ => false,
    })
}

/// Fails if a field of a request is nested too deeply for the parsers of its readers.
pub(super) fn check_depth(field: &str, value: &RawJson) -> Result<()> {
    match value.depth() <= DEPTH_MAX {
        true => Ok(()),
        false => Err(invalid(format!("{field} is nested more than {DEPTH_MAX} levels deep"))),
    }
}

/// Fails unless a timeout is in the permitted range.
pub(super) fn check_timeout(timeout: Duration) -> Result<()> {
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(invalid("timeout_ms must be between 1 millisecond and 7 days"));
    }
    Ok(())
}

/// Returns the Unix time in milliseconds at which a timeout that starts now ends.
pub(super) fn deadline(timeout: Duration) -> Result<i64> {
    check_timeout(timeout)?;
    Ok(now_ms() + millis(timeout))
}

/// Returns the time that remains until a Unix time in milliseconds.
pub(super) fn until(unix_ms: i64) -> Duration {
    Duration::from_millis(unix_ms.saturating_sub(now_ms()).max(0).unsigned_abs())
}

pub(super) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns 96 bits from the system's random generator in hexadecimal.
pub(super) fn random_id() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::new(ErrorKind::Unavailable, format!("cannot generate an id: {error}"))
    })?;
    Ok(format!("{:024x}", u128::from_be_bytes(bytes) >> 32))
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
