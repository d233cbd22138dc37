//! The creators of bindings, exchange options, dead-letter routes, republish rules and subject transforms (ADR 38).
//!
//! They move messages on behalf of their creator after it has disconnected, so its deny grants must
//! still apply to them. Nothing is recorded for anonymous clients while no user exists.
//!
//! ```text
//! key = [kind][the fields that identify the binding, or a name]    row = the principal
//! ```

use std::sync::{Arc, Mutex};

use broker_api::{BindTarget, Binding, ConnId};
use bytes::Bytes;
use catalog::row::{Reader, Writer};
use hashbrown::HashMap;
use model::budget::{heap_bytes, slot_bytes};
use security::{Action, Permissions};
use storage::{Engine, Op};

use super::authorizer::Authorizer;
use super::denies::has_deny;
use super::principal::Principal;
use crate::context::tables::{OpenError, each_row, table};

/// Identifies a binding, the dead-letter route of a queue, the options of an exchange, a policy,
/// or a rule of a stream.
#[derive(Debug)]
pub(crate) struct RouteKey(Bytes);

impl RouteKey {
    pub(crate) fn binding(binding: &Binding) -> Self {
        let (kind, target) = match &binding.target {
            BindTarget::Queue(name) => (b"q", name),
            BindTarget::Exchange(name) => (b"x", name),
        };
        let source = binding.source.name().unwrap_or_default().as_bytes();
        let key = Writer::default().bytes(kind).bytes(target).bytes(source);
        Self(Bytes::copy_from_slice(&key.bytes(&binding.identity).finish()))
    }

    pub(crate) fn dead_letters(queue: &[u8]) -> Self {
        Self::named(b"d", queue)
    }

    /// Identifies a queue without its own route, which a policy can give one.
    pub(crate) fn queue(name: &[u8]) -> Self {
        Self::named(b"o", name)
    }

    pub(crate) fn exchange(name: &[u8]) -> Self {
        Self::named(b"e", name)
    }

    pub(crate) fn republish(stream: &[u8]) -> Self {
        Self::named(b"r", stream)
    }

    pub(crate) fn transform(stream: &[u8]) -> Self {
        Self::named(b"t", stream)
    }

    pub(crate) fn policy(name: &str) -> Self {
        Self::named(b"p", name.as_bytes())
    }

    /// Returns the operation that removes the stored creator.
    pub(crate) fn remove_op(self) -> Op {
        Op::Remove { table: table::CREATORS, key: self.0 }
    }

    fn named(kind: &[u8], name: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(&Writer::default().bytes(kind).bytes(name).finish()))
    }
}

/// A client that has created routes.
#[derive(Debug)]
pub(crate) struct Creator {
    /// The principal, or `None` for an anonymous client.
    pub(crate) principal: Option<Arc<Principal>>,
    /// The encoded principal.
    row: Bytes,
    /// The permissions, with the policy epoch in which they were compiled.
    compiled: Mutex<Option<(u64, Arc<Permissions>)>>,
}

/// The clients whose deny grants apply to the dead letters of a queue.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterCreators {
    /// Those that have set the route, by a declaration or a policy.
    pub(crate) authors: Vec<Arc<Creator>>,
    /// The one that has declared the queue without a route. It has chosen only the destination,
    /// through names and keys.
    pub(crate) declarer: Option<Arc<Creator>>,
}

impl DeadLetterCreators {
    /// Appends the creators to the row of a deleted queue, which has no other entries any more.
    pub(crate) fn write(&self, row: Writer) -> Writer {
        let row = row.number(self.authors.len() as u64).flags(&[self.declarer.is_some()]);
        self.authors.iter().chain(&self.declarer).fold(row, |row, creator| row.bytes(&creator.row))
    }

    /// Reverses [`Self::write`].
    pub(crate) fn read(row: &mut Reader) -> Option<Self> {
        let authors = row.number().ok()?;
        let [has_declarer] = row.flags().ok()?;
        let mut next = || {
            let row = row.bytes().ok()?;
            let principal = Principal::decode(row.clone()).map(Arc::new);
            (row.is_empty() || principal.is_some())
                .then(|| Arc::new(Creator { principal, row, compiled: Mutex::default() }))
        };
        let authors = (0..authors).map(|_| next()).collect::<Option<_>>()?;
        Some(Self { authors, declarer: if has_declarer { Some(next()?) } else { None } })
    }
}

impl Creator {
    /// Returns the permissions whose denies apply to the creator's routes, even if it was deleted.
    pub(crate) fn permissions(&self, authorizer: &Authorizer) -> Arc<Permissions> {
        let mut compiled = self.compiled.lock().expect("lock is not poisoned");
        let epoch = authorizer.epoch();
        match &*compiled {
            Some((known, permissions)) if *known == epoch => permissions.clone(),
            Some(_) | None => {
                compiled.insert((epoch, authorizer.denies_of(&self.principal))).1.clone()
            }
        }
    }
}

#[derive(Debug)]
struct CreatorUsage {
    creator: Arc<Creator>,
    routes: usize,
    /// The permissions against which the creator's bindings were last checked.
    checked: Option<Arc<Permissions>>,
}

/// The creators of all routes.
#[derive(Debug, Default)]
pub(crate) struct Creators {
    /// The creator of each route, and whether the entry has a row.
    by_key: HashMap<Bytes, (Arc<Creator>, bool)>,
    /// The distinct creators, by their encoded principals.
    distinct: HashMap<Bytes, CreatorUsage>,
    /// The estimated memory of both maps in bytes.
    memory: usize,
}

fn route_memory(key: &[u8]) -> usize {
    slot_bytes::<(Bytes, (Arc<Creator>, bool))>() + heap_bytes(key.len())
}

/// Estimates the memory of a creator, which has its principal both encoded and decoded.
fn creator_memory(row: &[u8]) -> usize {
    /// The entry, the identity and the compiled permissions of a typical user.
    const CREATOR: usize = 1024;
    CREATOR + 2 * row.len()
}

impl Creators {
    pub(crate) fn restore(engine: &dyn Engine) -> Result<Self, OpenError> {
        let mut creators = Self::default();
        each_row(engine, table::CREATORS, |key, row| {
            let principal = Principal::decode(row.clone()).map(Arc::new);
            let is_valid = row.is_empty() || principal.is_some();
            let is_stored = true;
            creators.insert(Bytes::copy_from_slice(&key), &row, principal, is_stored);
            is_valid
        })?;
        Ok(creators)
    }

    /// Returns the rows that the routes without one would have, in the order of their keys.
    pub(crate) fn unstored_rows(&self) -> Vec<(Bytes, Bytes)> {
        let unstored = self.by_key.iter().filter(|(_, (_, is_stored))| !is_stored);
        let mut rows: Vec<_> =
            unstored.map(|(key, (creator, _))| (key.clone(), creator.row.clone())).collect();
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

    /// Records the client of a connection as the creator of a new route, and adds the operation
    /// that stores the entry if the route is durable. Returns `None` if nothing is recorded.
    pub(crate) fn record(
        &mut self,
        authorizer: &Authorizer,
        conn: ConnId,
        key: RouteKey,
        durable: bool,
        ops: &mut Vec<Op>,
    ) -> Option<Arc<Creator>> {
        self.record_principal(authorizer, authorizer.principal(conn), key, durable, ops)
    }

    /// Like [`Self::record`], for a client that need not be connected.
    pub(crate) fn record_principal(
        &mut self,
        authorizer: &Authorizer,
        principal: Option<Arc<Principal>>,
        RouteKey(key): RouteKey,
        durable: bool,
        ops: &mut Vec<Op>,
    ) -> Option<Arc<Creator>> {
        let principal = principal.filter(|known| !known.identity.is_anonymous());
        if principal.is_none() && !authorizer.has_users() {
            return None;
        }

        let row = principal.as_ref().map(|known| known.encode_with_client()).unwrap_or_default();
        if durable {
            ops.push(Op::Put { table: table::CREATORS, key: key.clone(), value: row.clone() });
        }
        Some(self.insert(key, &row, principal, durable))
    }

    /// Sets the creator of a route, in place of an earlier one. `row` is the encoded principal.
    fn insert(
        &mut self,
        key: Bytes,
        row: &[u8],
        principal: Option<Arc<Principal>>,
        stored: bool,
    ) -> Arc<Creator> {
        let row = Bytes::copy_from_slice(row);
        let usage = self.distinct.entry(row.clone()).or_insert_with(|| CreatorUsage {
            creator: Arc::new(Creator { principal, row, compiled: Mutex::default() }),
            routes: 0,
            checked: None,
        });
        usage.routes += 1;
        let is_new_creator = usage.routes == 1;
        if is_new_creator {
            self.memory += creator_memory(&usage.creator.row);
        }
        if !self.by_key.contains_key(&key) {
            self.memory += route_memory(&key);
        }

        let creator = usage.creator.clone();
        if let Some((replaced, _)) = self.by_key.insert(key, (creator.clone(), stored)) {
            self.release(&replaced);
        }
        creator
    }

    /// Removes the entry of a deleted route.
    pub(crate) fn remove(&mut self, RouteKey(key): RouteKey, ops: &mut Vec<Op>) {
        // A route that was created anonymously before the first user existed has no entry.
        let Some((creator, stored)) = self.by_key.remove(&key) else { return };
        debug_assert!(self.memory >= route_memory(&key), "the route was charged at its insertion");
        self.memory -= route_memory(&key);
        self.release(&creator);
        if stored {
            ops.push(RouteKey(key).remove_op());
        }
    }

    fn release(&mut self, creator: &Creator) {
        let Some(usage) = self.distinct.get_mut(&creator.row) else {
            debug_assert!(false, "a creator keeps its entry as long as it has a route");
            return;
        };
        usage.routes -= 1;
        if usage.routes == 0 {
            self.distinct.remove(&creator.row);
            self.memory -= creator_memory(&creator.row);
        }
    }

    /// Estimates the memory of all entries in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn get(&self, key: &RouteKey) -> Option<&Arc<Creator>> {
        self.by_key.get(&key.0).map(|(creator, _)| creator)
    }

    /// Returns `true` if a creator has or had deny grants and its permissions have changed since
    /// the last call, so that the routes must be checked again.
    pub(crate) fn take_changed(&mut self, authorizer: &Authorizer) -> bool {
        let mut changed = false;
        for CreatorUsage { creator, checked, .. } in self.distinct.values_mut() {
            let permissions = creator.permissions(authorizer);
            let denies = |permissions: &Permissions| {
                has_deny(permissions, Action::Publish) || has_deny(permissions, Action::Consume)
            };
            changed |= (denies(&permissions) || checked.as_deref().is_some_and(denies))
                && checked.as_ref() != Some(&permissions);
            *checked = Some(permissions);
        }
        changed
    }
}
