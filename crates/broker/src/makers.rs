//! Who has made which streams and queues: what the quotas of users and of the tenant count.
//!
//! ```text
//! key = [kind: u8][name]    row = [user]
//! ```

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use meta::Catalog;
use protocol::RequestError;
use storage::{Engine, Op};

use crate::open::{OpenError, each_row};
use crate::pressure::stored_bytes;
use crate::state::table;
use crate::turn::RequestContext;

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OwnedKind {
    Stream,
    Queue,
}

impl OwnedKind {
    fn key(self, name: &[u8]) -> Bytes {
        let kind: &[u8] = match self {
            Self::Stream => b"s",
            Self::Queue => b"q",
        };
        [kind, name].concat().into()
    }
}

/// All that users have made and not removed.
#[derive(Debug, Default)]
pub(crate) struct ResourceOwners {
    /// The user, and whether there is a row.
    by_key: HashMap<Bytes, (Arc<str>, bool)>,
    counts: HashMap<(OwnedKind, Arc<str>), u64>,
    /// Streams and queues of all users.
    all: [u64; 2],
    /// Users whose streams hold as many bytes as they may.
    over_quota: HashSet<Arc<str>>,
}

impl ResourceOwners {
    pub(crate) fn restore(engine: &dyn Engine) -> Result<Self, OpenError> {
        let mut owners = Self::default();
        each_row(engine, table::OWNERS, |key, user| {
            let kind = match key.first() {
                Some(b's') => OwnedKind::Stream,
                Some(b'q') => OwnedKind::Queue,
                Some(_) | None => return false,
            };
            let Ok(user) = std::str::from_utf8(&user) else { return false };
            owners.add(kind, Bytes::copy_from_slice(&key), user.into(), true);
            true
        })?;
        Ok(owners)
    }

    fn add(&mut self, kind: OwnedKind, key: Bytes, user: Arc<str>, stored: bool) {
        *self.counts.entry((kind, user.clone())).or_default() += 1;
        self.all[kind as usize] += 1;
        self.by_key.insert(key, (user, stored));
    }

    /// Whether whoever asks may make one more.
    pub(crate) fn check(
        &self,
        cx: &RequestContext<'_>,
        kind: OwnedKind,
    ) -> Result<(), RequestError> {
        let Some((user, quota)) = cx.requesting_user() else { return Ok(()) };
        // It would take subjects from other streams, and then nothing that is published there.
        if kind == OwnedKind::Stream && self.over_quota.contains(&user) {
            return Err(RequestError::OverQuota);
        }
        let of_tenant = cx.shared.authorizer.tenant_quota();
        let (own, all, [of_user, of_all]) = match kind {
            OwnedKind::Stream => {
                (quota.streams, of_tenant.streams, ["streams per user", "streams of the tenant"])
            }
            OwnedKind::Queue => {
                (quota.queues, of_tenant.queues, ["queues per user", "queues of the tenant"])
            }
        };
        let count = self.counts.get(&(kind, user)).copied().unwrap_or_default();
        if own.is_some_and(|limit| count >= limit) {
            return Err(RequestError::Limit(of_user));
        }
        if all.is_some_and(|limit| self.all[kind as usize] >= limit) {
            return Err(RequestError::Limit(of_all));
        }
        Ok(())
    }

    /// Adds up what the streams of users with such a quota hold; whether some may store nothing more.
    pub(crate) fn update_usage(&mut self, cx: &RequestContext<'_>, catalog: &Catalog) -> bool {
        let of_streams = self.counts.keys().filter(|(kind, _)| *kind == OwnedKind::Stream);
        let mut left = cx.shared.authorizer.stored_bytes(of_streams.map(|(_, user)| user));
        if left.is_empty() && self.over_quota.is_empty() {
            return false;
        }
        for (key, (user, _)) in &self.by_key {
            if let Some(left) = left.get_mut(user)
                && let Some(name) = key.strip_prefix(b"s")
                && let Some(stream) = catalog.stream(name)
            {
                *left = left.saturating_sub(stored_bytes(cx, stream));
            }
        }
        let over_quota =
            left.into_iter().filter(|(_, left)| *left == 0).map(|(user, _)| user).collect();
        let before = std::mem::replace(&mut self.over_quota, over_quota);
        for user in self.over_quota.difference(&before) {
            tracing::warn!(
                ?user,
                "publishing to the streams of a user is refused: they hold as many bytes as its \
                 quota allows; let them keep less, or raise stored_bytes"
            );
        }
        for user in before.difference(&self.over_quota) {
            tracing::info!(?user, "publishing to the streams of a user goes on");
        }
        !self.over_quota.is_empty()
    }

    /// Whether a stream takes more, by the quota of whoever has made it.
    pub(crate) fn check_bytes(&self, stream: &[u8]) -> Result<(), RequestError> {
        if self.over_quota.is_empty() {
            return Ok(());
        }
        match self.by_key.get(&OwnedKind::Stream.key(stream)) {
            Some((user, _)) if self.over_quota.contains(user) => Err(RequestError::OverQuota),
            Some(_) | None => Ok(()),
        }
    }

    /// Whoever asks has made this; what is `kept` is known after a restart.
    pub(crate) fn record(
        &mut self,
        cx: &RequestContext<'_>,
        (kind, name): (OwnedKind, &[u8]),
        stored: bool,
        ops: &mut Vec<Op>,
    ) {
        let Some((user, _)) = cx.requesting_user() else { return };
        let key = kind.key(name);
        if stored {
            let value = Bytes::copy_from_slice(user.as_bytes());
            ops.push(Op::Put { table: table::OWNERS, key: key.clone(), value });
        }
        self.add(kind, key, user, stored);
    }

    /// It is gone.
    pub(crate) fn remove(&mut self, kind: OwnedKind, name: &[u8], ops: &mut Vec<Op>) {
        let key = kind.key(name);
        let Some((user, stored)) = self.by_key.remove(&key) else { return };
        self.all[kind as usize] -= 1;
        let of = (kind, user);
        if let Some(count) = self.counts.get_mut(&of) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&of);
            }
        }
        ops.extend(stored.then_some(Op::Remove { table: table::OWNERS, key }));
    }
}
