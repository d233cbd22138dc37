//! Records the user that created each stream and queue, for user and tenant quotas.
//!
//! ```text
//! key = [kind: u8][name]    row = [user]
//! ```

use std::sync::Arc;

use broker_api::{ConnId, Limit, RequestError};
use bytes::Bytes;
use catalog::Catalog;
use hashbrown::{HashMap, HashSet};
use storage::{Engine, Op};

use super::resources::stored_bytes;
use crate::auth::authorizer::Authorizer;
use crate::context::Context;
use crate::context::tables::{OpenError, each_row, table};
use crate::user_usage::{Quantity, UserUsage};

/// The kinds of resources that count towards quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OwnedKind {
    Stream,
    Queue,
}

impl OwnedKind {
    fn key(self, name: &[u8]) -> Bytes {
        [self.key_prefix(), name].concat().into()
    }

    fn quantity(self) -> Quantity {
        match self {
            Self::Stream => Quantity::Streams,
            Self::Queue => Quantity::Queues,
        }
    }

    fn key_prefix(self) -> &'static [u8] {
        match self {
            Self::Stream => b"s",
            Self::Queue => b"q",
        }
    }
}

/// The owners of all existing streams and queues that users have created.
#[derive(Debug, Default)]
pub(crate) struct ResourceOwners {
    /// The owner of each resource, and whether the entry has a row.
    by_key: HashMap<Bytes, (Arc<str>, bool)>,
    counts: HashMap<(OwnedKind, Arc<str>), u64>,
    /// The bytes in the streams of each user with a storage quota, at the last update.
    stored_bytes: HashMap<Arc<str>, u64>,
    /// The sums of `counts` and `stored_bytes` over the tenants that have the same users.
    user_usage: Arc<UserUsage>,
    /// The numbers of streams and of queues over all users.
    tenant_counts: [u64; 2],
    /// Users whose streams have reached their storage quota.
    over_quota: HashSet<Arc<str>>,
    /// The streams whose kind of storage has reached the limit for the tenant.
    full_streams: HashSet<Bytes>,
}

/// The resources of a deleted tenant no longer count.
impl Drop for ResourceOwners {
    fn drop(&mut self) {
        self.set_stored_bytes(HashMap::new());
        for ((kind, user), count) in &self.counts {
            self.user_usage.adjust(kind.quantity(), user, *count, 0);
        }
    }
}

impl ResourceOwners {
    pub(crate) fn restore(
        engine: &dyn Engine,
        user_usage: Arc<UserUsage>,
    ) -> Result<Self, OpenError> {
        let mut owners = Self::default();
        owners.user_usage = user_usage;
        each_row(engine, table::OWNERS, |key, user| {
            let kind = match key.first() {
                Some(b's') => OwnedKind::Stream,
                Some(b'q') => OwnedKind::Queue,
                Some(_) | None => return false,
            };
            let Ok(user) = std::str::from_utf8(&user) else { return false };
            let stored = true;
            owners.add(kind, Bytes::copy_from_slice(&key), user.into(), stored);
            true
        })?;
        Ok(owners)
    }

    /// Returns the rows that the resources without one would have, in the order of their keys.
    pub(crate) fn unstored_rows(&self) -> Vec<(Bytes, Bytes)> {
        let unstored = self.by_key.iter().filter(|(_, (_, is_stored))| !is_stored);
        let mut rows: Vec<_> = unstored
            .map(|(key, (user, _))| (key.clone(), Bytes::copy_from_slice(user.as_bytes())))
            .collect();
        rows.sort_unstable();
        rows
    }

    /// Records that these rows, which a handover has stored, are removed again.
    pub(crate) fn forget_rows(&mut self, keys: &[Bytes]) {
        for key in keys {
            if let Some((_, is_stored)) = self.by_key.get_mut(key) {
                *is_stored = false;
            }
        }
    }

    fn add(&mut self, kind: OwnedKind, key: Bytes, user: Arc<str>, stored: bool) {
        *self.counts.entry((kind, user.clone())).or_default() += 1;
        self.user_usage.adjust(kind.quantity(), &user, 0, 1);
        self.tenant_counts[kind as usize] += 1;
        self.by_key.insert(key, (user, stored));
    }

    /// Checks that the requester's quotas allow one more resource of this kind.
    pub(crate) fn check(
        &self,
        authorizer: &Authorizer,
        requester: Option<ConnId>,
        kind: OwnedKind,
    ) -> Result<(), RequestError> {
        // Quotas apply neither to the server itself nor to anonymous clients.
        let Some(conn) = requester else { return Ok(()) };
        let Some(user) = authorizer.user(conn) else { return Ok(()) };
        let quota = authorizer.quota(conn);

        // A user over its storage quota gets no new stream, because that would capture subjects and
        // then reject other users' messages to them.
        if kind == OwnedKind::Stream && self.over_quota.contains(&user) {
            return Err(RequestError::OverQuota);
        }

        let tenant_quota = authorizer.tenant_quota();
        let (user_max, user_limit) = match kind {
            OwnedKind::Stream => (quota.streams, Limit::StreamsPerUser),
            OwnedKind::Queue => (quota.queues, Limit::QueuesPerUser),
        };
        let count = self.user_usage.get(kind.quantity(), &user);
        if user_max.is_some_and(|max| count >= max) {
            return Err(RequestError::Limit(user_limit));
        }

        let (tenant_max, tenant_limit) = match kind {
            OwnedKind::Stream => (tenant_quota.streams, Limit::StreamsPerTenant),
            OwnedKind::Queue => (tenant_quota.queues, Limit::QueuesPerTenant),
        };
        let tenant_count = self.tenant_counts[kind as usize];
        if tenant_max.is_some_and(|max| tenant_count >= max) {
            return Err(RequestError::Limit(tenant_limit));
        }
        Ok(())
    }

    /// Recomputes the storage usage of the users that have a storage quota. Returns `true` if any
    /// user has reached it.
    pub(crate) fn update_usage(
        &mut self,
        cx: &impl Context,
        authorizer: &Authorizer,
        catalog: &Catalog,
    ) -> bool {
        let of_streams = self.counts.keys().filter(|(kind, _)| *kind == OwnedKind::Stream);
        let quotas = authorizer.storage_quotas(of_streams.map(|(_, user)| user));
        if quotas.is_empty() && self.stored_bytes.is_empty() {
            return false;
        }

        let mut used_bytes: HashMap<_, u64> = quotas.keys().map(|user| (user.clone(), 0)).collect();
        for (key, (user, _)) in &self.by_key {
            if let Some(used) = used_bytes.get_mut(user)
                && let Some(name) = key.strip_prefix(OwnedKind::Stream.key_prefix())
                && let Some(stream) = catalog.stream(name)
            {
                *used += stored_bytes(cx, stream);
            }
        }
        self.set_stored_bytes(used_bytes);

        let over_quota = quotas
            .into_iter()
            .filter(|(user, quota)| self.user_usage.get(Quantity::StoredBytes, user) >= *quota)
            .map(|(user, _)| user)
            .collect();
        let before = std::mem::replace(&mut self.over_quota, over_quota);
        for user in self.over_quota.difference(&before) {
            tracing::warn!(
                ?user,
                "publishing blocked to the streams of a user: storage quota reached; lower \
                     the retention limits of the streams, or raise the user's stored_bytes \
                     quota"
            );
        }
        for user in before.difference(&self.over_quota) {
            tracing::info!(?user, "publishing resumed to the streams of a user");
        }
        !self.over_quota.is_empty()
    }

    fn set_stored_bytes(&mut self, by_user: HashMap<Arc<str>, u64>) {
        for (user, bytes) in &by_user {
            let before = self.stored_bytes.remove(user).unwrap_or(0);
            self.user_usage.adjust(Quantity::StoredBytes, user, before, *bytes);
        }
        // The remaining users have no quota or no stream any more.
        for (user, before) in std::mem::replace(&mut self.stored_bytes, by_user) {
            self.user_usage.adjust(Quantity::StoredBytes, &user, before, 0);
        }
    }

    /// Sets the streams that reject records whoever owns them. Returns `true` if there are any.
    pub(crate) fn set_full_streams(&mut self, streams: HashSet<Bytes>) -> bool {
        if self.full_streams.is_empty() && !streams.is_empty() {
            tracing::warn!(
                streams = streams.len(),
                "publishing blocked to streams: the tenant has reached jetstream.max_memory_bytes \
                 or jetstream.max_file_bytes, or its memory streams use half of memory.budget or \
                 of its memory quota; remove messages or raise the limit"
            );
        }
        self.full_streams = streams;
        !self.full_streams.is_empty()
    }

    /// Returns `true` if a stream rejects records whoever owns it.
    pub(crate) fn is_full(&self, stream: &[u8]) -> bool {
        self.full_streams.contains(stream)
    }

    /// Checks that a stream is not full, and that its owner is within its storage quota.
    pub(crate) fn check_bytes(&self, stream: &[u8]) -> Result<(), RequestError> {
        if self.is_full(stream) {
            return Err(RequestError::OverQuota);
        }
        if self.over_quota.is_empty() {
            return Ok(());
        }
        match self.by_key.get(&OwnedKind::Stream.key(stream)) {
            Some((user, _)) if self.over_quota.contains(user) => Err(RequestError::OverQuota),
            Some(_) | None => Ok(()),
        }
    }

    /// Records the requester as the owner of a resource. The entry is stored only if the resource
    /// is durable.
    pub(crate) fn record(
        &mut self,
        authorizer: &Authorizer,
        requester: Option<ConnId>,
        kind: OwnedKind,
        name: &[u8],
        stored: bool,
        ops: &mut Vec<Op>,
    ) {
        // The resources of the server and of anonymous clients have no owner.
        let Some(user) = requester.and_then(|conn| authorizer.user(conn)) else { return };
        let key = kind.key(name);
        if stored {
            let value = Bytes::copy_from_slice(user.as_bytes());
            ops.push(Op::Put { table: table::OWNERS, key: key.clone(), value });
        }
        self.add(kind, key, user, stored);
    }

    /// Returns the user who has created a resource, unless an anonymous client has.
    pub(crate) fn owner(&self, kind: OwnedKind, name: &[u8]) -> Option<&Arc<str>> {
        self.by_key.get(&kind.key(name)).map(|(user, _)| user)
    }

    /// Removes the entry of a deleted resource.
    pub(crate) fn remove(&mut self, kind: OwnedKind, name: &[u8], ops: &mut Vec<Op>) {
        let key = kind.key(name);
        // The resources of the server and of anonymous clients have no entry.
        let Some((user, stored)) = self.by_key.remove(&key) else { return };
        self.tenant_counts[kind as usize] -= 1;
        self.user_usage.adjust(kind.quantity(), &user, 1, 0);
        let count_key = (kind, user);
        if let Some(count) = self.counts.get_mut(&count_key) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&count_key);
            }
        }

        if stored {
            ops.push(Op::Remove { table: table::OWNERS, key });
        }
    }
}
