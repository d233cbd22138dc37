//! Tenants. Each has its own broker on its own namespace of the shared engine, so it cannot name,
//! count or reach the resources of another. The default tenant always exists.
//!
//! A connection starts in the tenant of its listener port, or else in the default tenant. It moves
//! when its client authenticates as a user of another tenant. The default tenant stores the users,
//! roles and bans of all tenants.
//!
//! A protocol can have its own tenant, which takes the place of the default tenant for its clients.
//!
//! The broker of the default tenant is called `first`. In a cluster, shard 0 owns the list of tenants.
//! The glossary in `ARCHITECTURE.md` defines the home and the data shards.

pub(crate) mod daily_usage;
pub(crate) mod dispatcher;
mod handover;
mod history;
mod meta_copy;
pub(crate) mod overview;
pub(crate) mod reconcile;
mod shares;
pub(crate) mod slot;
mod storage_admin;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use broker_api::{Now, ShardId};
use bytes::Bytes;
use hashbrown::HashMap;
use security::{Identity, TenantName};
use storage::{Engine, Op, SubmitError, TenantEngine};
use thiserror::Error;

use self::meta_copy::MetaCopy;
use crate::broker::TenantBroker;
use crate::broker::close::ClosedTenant;
use crate::broker::options::TenantOptions;
use crate::context::reserved_logs::{CLIENT_HISTORY, HANDOVER, RESERVED_LOGS};
use crate::context::tables::{OpenError, each_row, table, write_blocking};
use crate::event::{BrokerEvent, EventKind, EventSender, LifecycleEvent};
use crate::log_owners::next_log;
use crate::peers::Peers;
use crate::sharding::shards::shard_channels::ShardChannels;
use crate::sharding::shards::{HAS_SHARDS, Shards};

/// Maximum number of a removed tenant's rows and logs that are deleted per write.
const CLEAR_BATCH: usize = 4_096;
/// The key of the next tenant id. It cannot collide with a tenant's row, because stored names are
/// not empty.
const NEXT: &[u8] = b"";
/// The bit in a stored tenant id that marks the tenant as being removed.
const DELETING: u32 = 1 << 31;

/// The id of a tenant's storage namespace. The default tenant has id 0.
pub type TenantId = u32;

/// The id of the default tenant.
pub const DEFAULT_TENANT_ID: TenantId = 0;

/// Sends the events of all tenants to workers, each tagged with its tenant id.
pub trait TenantEventSender: Send + Sync {
    /// Posts an event to a worker and wakes it. Must not block.
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent);
}

/// The event sender of one tenant's broker.
struct TenantSender(Arc<dyn TenantEventSender>, TenantId);

impl EventSender for TenantSender {
    fn post(&self, worker: u16, event: BrokerEvent) {
        self.0.post(worker, self.1, event);
    }
}

/// Creates the broker options. It is called once per tenant.
pub type OptionsFactory = Box<dyn Fn() -> TenantOptions + Send + Sync>;

/// Maps listener ports to tenants. A client's user or certificate can override the port's tenant.
pub type TenantPorts = Vec<(u16, TenantName)>;

/// An error from creating or removing a tenant.
#[derive(Debug, Error)]
pub enum TenantError {
    /// The name is invalid.
    #[error("invalid tenant name: use 1 to 255 bytes without control characters, other than /")]
    Name,
    /// The name is that of a protocol's own tenant, which only the configuration controls.
    #[error("tenant {0:?} is reserved for a protocol; change security.separate_protocols instead")]
    OfProtocol(String),
    /// A tenant with this name exists or is still being removed.
    #[error("tenant {0:?} already exists")]
    Exists(String),
    /// The tenant does not exist.
    #[error("tenant {0:?} not found")]
    NotFound(String),
    /// The tenant still has users. The fields are the tenant and one of them.
    #[error("tenant {0:?} still has users, such as {1:?}; remove them first")]
    HasUsers(String, String),
    /// The shard that should be the home does not exist.
    #[error("shard {0} not found; name a data shard of the cluster")]
    NoShard(ShardId),
    /// The limit on the number of tenants is reached.
    #[error("too many tenants; delete one or raise limits.max_tenants")]
    TooMany,
    /// The tenant's data could not be read or written.
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl From<SubmitError> for TenantError {
    fn from(error: SubmitError) -> Self {
        Self::Open(error.into())
    }
}

/// The brokers of all tenants.
pub struct Tenants {
    /// The broker of the default tenant.
    first: Arc<TenantBroker>,
    engine: Arc<dyn Engine>,
    events: Arc<dyn TenantEventSender>,
    options: OptionsFactory,
    node: broker_api::CurrentNode,
    workers: u16,
    ports: TenantPorts,
    /// See [`broker_api::Node::protocol_tenants`].
    protocol_tenants: BTreeMap<u8, TenantName>,
    others: RwLock<OtherTenants>,
    change_lock: Mutex<()>,
    meta: MetaCopy,
    handover: handover::HandoverProgress,
    ledger: Mutex<daily_usage::UsageLedger>,
}

impl Tenants {
    /// Opens the brokers of all tenants, and finishes any interrupted removals. It blocks, so call
    /// it before serving clients.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a tenant's broker cannot be opened.
    pub fn open(
        engine: Arc<dyn Engine>,
        events: Arc<dyn TenantEventSender>,
        workers: u16,
        ports: TenantPorts,
        options: OptionsFactory,
    ) -> Result<Arc<Self>, OpenError> {
        Self::open_shard(ShardId::META, engine, events, workers, ports, options)
    }

    /// Opens the brokers of the default tenant and all stored tenants on `shard`, and resumes
    /// interrupted deletions of tenants.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a tenant's broker cannot be opened.
    pub fn open_shard(
        shard: ShardId,
        engine: Arc<dyn Engine>,
        events: Arc<dyn TenantEventSender>,
        workers: u16,
        ports: TenantPorts,
        options: OptionsFactory,
    ) -> Result<Arc<Self>, OpenError> {
        let first_options = options();
        let channel_events = events.clone();
        let post = move |worker, event| {
            channel_events.post(worker, DEFAULT_TENANT_ID, BrokerEvent(EventKind::Shard(event)))
        };
        let node = first_options.node.clone();
        let shard_channels = ShardChannels::new(shard, node.clone(), Box::new(post));

        // The default tenant opens first, because the others share its users and connections.
        let sender = Arc::new(TenantSender(events.clone(), DEFAULT_TENANT_ID));
        let peers = Arc::new(Peers::new(workers));
        let home = shard_channels.default_home();
        let shards = Shards::new(shard_channels, DEFAULT_TENANT_ID, home);
        let first =
            TenantBroker::open_with_peers(engine.clone(), sender, first_options, peers, shards)?;
        first.set_workers(workers);

        let stored = read_tenants(&*engine)?;
        let meta = MetaCopy::open(&*engine, shard);
        let tenants = Self {
            first,
            engine,
            events,
            options,
            protocol_tenants: node.get().protocol_tenants.clone(),
            node,
            workers,
            ports,
            others: RwLock::default(),
            change_lock: Mutex::default(),
            meta,
            handover: handover::HandoverProgress::default(),
            ledger: Mutex::default(),
        };

        for TenantRow { name, number, is_deleting, home } in stored {
            if !is_deleting {
                tenants.open_tenant(name, number, home)?;
            } else {
                // This tenant's deletion was interrupted. `clear_removed` resumes it below.
                let removed = RemovedTenant { name, number, broker: None };
                tenants.write_others().removed.push(removed);
            }
        }
        tenants.clear_removed()?;
        if shard == ShardId::META {
            tenants.create_protocol_tenants()?;
        } else if HAS_SHARDS {
            // A data shard has a copy of shard 0's list of tenants. Open and delete its own to
            // match.
            tenants.follow_meta()?;
        }

        // Opening a broker removes the rows that describe the last clean shutdown. Wait for those
        // writes, because the rows are out of date as soon as a message is delivered.
        tenants.await_writes();
        Ok(Arc::new(tenants))
    }

    /// Creates the missing tenants of protocols, to which `limits.max_tenants` does not apply.
    fn create_protocol_tenants(&self) -> Result<(), OpenError> {
        for name in self.protocol_tenants.values() {
            if self.broker(name).is_some() {
                continue;
            }
            let name = name.grant_name();
            match self.store_and_open(name, self.first.home()) {
                Ok(()) => tracing::info!(
                    "created the tenant {name} for security.separate_protocols; data that its \
                     clients have stored earlier stays in the default tenant"
                ),
                Err(TenantError::Open(error)) => return Err(error),
                Err(error) => tracing::error!("failed to create the tenant {name}: {error}"),
            }
        }
        Ok(())
    }

    /// Returns the shard whose kernel this is.
    pub fn shard(&self) -> ShardId {
        self.shard_channels().own()
    }

    /// Returns the engine that all tenants share.
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Returns `false` on a new data shard until it has the users and the tenants of shard 0.
    pub fn has_metadata(&self) -> bool {
        self.meta.is_usable()
    }

    /// See [`Engine::rows_lost_at_ms`].
    pub fn rows_lost_at_ms(&self) -> Option<i64> {
        self.engine.rows_lost_at_ms()
    }

    fn shard_channels(&self) -> &Arc<ShardChannels> {
        &self.first.shared.shards.shard_channels
    }

    /// Returns the home of a tenant, or `None` if it does not exist.
    pub fn home_of(&self, name: &TenantName) -> Option<ShardId> {
        self.broker(name).map(|broker| broker.home())
    }

    /// Serializes the changes of tenants. Fails if they have been closed.
    fn lock_for_change(&self) -> Result<MutexGuard<'_, ()>, OpenError> {
        let guard = self.change_lock.lock().expect("lock is not poisoned");
        match self.first.shared.closed.load(Ordering::Relaxed) {
            true => Err(OpenError::Closed),
            false => Ok(guard),
        }
    }

    pub(crate) fn read_others(&self) -> RwLockReadGuard<'_, OtherTenants> {
        self.others.read().expect("lock is not poisoned")
    }

    fn write_others(&self) -> RwLockWriteGuard<'_, OtherTenants> {
        self.others.write().expect("lock is not poisoned")
    }

    /// Returns the broker of the default tenant, which also stores the users and roles.
    pub fn first(&self) -> &Arc<TenantBroker> {
        &self.first
    }

    /// Returns the broker of a tenant.
    pub fn broker(&self, tenant: &TenantName) -> Option<Arc<TenantBroker>> {
        let Some(name) = tenant.named() else { return Some(self.first.clone()) };
        let others = self.read_others();
        others.brokers.get(others.names.get(name)?).cloned()
    }

    /// Returns up to `limit` tenant names that sort after `after`. The default tenant is not
    /// listed.
    pub fn names(&self, after: &str, limit: usize) -> Vec<TenantName> {
        use std::ops::Bound::{Excluded, Unbounded};
        let others = self.read_others();
        let names = others.names.range::<str, _>((Excluded(after), Unbounded));
        names.take(limit).map(|(name, _)| TenantName::from(&**name)).collect()
    }

    /// Returns the tenant of an identity, or `None` if that tenant does not exist.
    fn tenant_of(&self, identity: &Identity) -> Option<TenantId> {
        match self.first.policy().tenant(identity).named() {
            None => Some(DEFAULT_TENANT_ID),
            Some(name) => self.read_others().names.get(name).copied(),
        }
    }

    /// Creates a tenant at the home of the default tenant. Blocks for its writes.
    ///
    /// # Errors
    ///
    /// Returns [`TenantError`] if the name is invalid or taken, the limit is reached or a write
    /// fails.
    ///
    /// # Panics
    ///
    /// Panics if an earlier tenant change panicked.
    pub fn create(&self, name: &str) -> Result<(), TenantError> {
        self.create_on(name, self.first.home())
    }

    /// Creates a tenant with the given home, which never changes. Call it on shard 0.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::create`], or if the shard does not exist.
    pub fn create_on(&self, name: &str, home: ShardId) -> Result<(), TenantError> {
        check_name(name)?;
        if home != self.first.home() && !self.shard_channels().data_shards().contains(&home) {
            return Err(TenantError::NoShard(home));
        }

        let _change_lock = self.lock_for_change()?;
        {
            let others = self.read_others();
            // Check the stored row, because a tenant that is being removed is no longer open, but
            // keeps its name until its data is deleted.
            if self.engine.get(table::TENANTS, name.as_bytes()).is_some() {
                return Err(TenantError::Exists(name.to_owned()));
            }
            if others.names.len() >= self.node.get().limits.max_tenants {
                model::reached_limits::report("tenants");
                return Err(TenantError::TooMany);
            }
        }

        self.store_and_open(name, home)
    }

    /// Stores a new tenant and opens its broker. No other change of tenants may run meanwhile.
    fn store_and_open(&self, name: &str, home: ShardId) -> Result<(), TenantError> {
        // The row `NEXT` is no tenant. It holds the next unused number.
        let next = self.engine.get(table::TENANTS, NEXT);
        let number = next.and_then(|next| next[..].try_into().ok()).map_or(1, u32::from_be_bytes);
        if number > TenantEngine::MAX {
            return Err(TenantError::TooMany);
        }
        self.first.write_meta(vec![
            next_number_row(number + 1),
            tenant_row(name.as_bytes(), Some((number, home))),
        ])?;
        Ok(self.open_tenant(name.into(), number, home)?)
    }

    /// Opens a tenant's broker, registers it under its name and id, and announces it to worker 0
    /// and the shard channels.
    fn open_tenant(
        &self,
        name: Arc<str>,
        number: TenantId,
        home: ShardId,
    ) -> Result<(), OpenError> {
        let engine = Arc::new(TenantEngine::new(self.engine.clone(), number));
        let events = Arc::new(TenantSender(self.events.clone(), number));
        // Streams from the configuration belong to the default tenant only.
        let tenant = TenantName::from(&*name);
        let options = TenantOptions { streams: Vec::new(), tenant, ..(self.options)() };
        // A tenant that was created on a single node has shard 0 as its stored home. In a cluster,
        // its data is on the default tenant's home instead. No data shard has a lower id than that,
        // so `max` changes no other home.
        let home = home.max(self.first.home());
        let shards = Shards::new(self.shard_channels().clone(), number, home);
        let peers = self.first.shared.peers.clone();
        let broker = TenantBroker::open_with_peers(engine, events, options, peers, shards)?;
        broker.set_workers(self.workers);

        self.first.share_policy_with(&broker);
        self.first.shared.audit.set_tenant_id(broker.tenant(), Some(number));
        let mut others = self.write_others();
        others.names.insert(name, number);
        self.first.shared.peers.named_tenants.store(others.names.len() as u64, Ordering::Relaxed);
        others.brokers.insert(number, broker);
        drop(others);

        // Worker 0 runs the tenant's timers and must learn that it exists.
        self.events.post(0, number, BrokerEvent(EventKind::Tick));
        if HAS_SHARDS {
            self.shard_channels().announce(number, home);
        }
        Ok(())
    }

    /// Removes a tenant and kicks its clients. [`Tenants::clear_removed`] deletes its data
    /// afterwards. Blocks for one write.
    ///
    /// # Errors
    ///
    /// Returns [`TenantError`] if the tenant does not exist or has users, or if the write fails.
    /// Nothing changes then.
    ///
    /// # Panics
    ///
    /// Panics if an earlier tenant change panicked.
    pub fn remove(&self, name: &str) -> Result<(), TenantError> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        let tenant = TenantName::from(name);
        if self.protocol_tenants.values().any(|of_protocol| *of_protocol == tenant) {
            return Err(TenantError::OfProtocol(name.to_owned()));
        }
        if let Some(user) = self.first.policy().user_of_tenant(&tenant) {
            return Err(TenantError::HasUsers(name.to_owned(), user.name.clone()));
        }
        let known =
            self.read_others().names.get_key_value(name).map(|(name, id)| (name.clone(), *id));
        let Some((name, number)) = known else {
            return Err(TenantError::NotFound(name.to_owned()));
        };

        let mut ops = vec![Op::UseReserve, self.removal_row(&name, number)];
        if self.shard_channels().is_cluster() {
            // A data shard deletes a tenant only when it gets this tombstone.
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let value = Bytes::copy_from_slice(name.as_bytes());
            ops.push(Op::Put { table: table::REMOVED_TENANTS, key, value });
        }
        self.first.write_meta(ops)?;
        self.close_tenant(name, number);
        Ok(())
    }

    /// Returns the row that marks a tenant as being removed.
    fn removal_row(&self, name: &str, number: TenantId) -> Op {
        tenant_row(
            name.as_bytes(),
            Some((number | DELETING, self.home_of(&name.into()).unwrap_or_default())),
        )
    }

    /// Closes the broker of a removed tenant. The caller holds the change lock.
    fn close_tenant(&self, name: Arc<str>, number: TenantId) {
        self.first.shared.audit.set_tenant_id(&TenantName::from(&*name), None);
        self.store_usage();

        let mut others = self.write_others();
        others.names.remove(&name);
        self.first.shared.peers.named_tenants.store(others.names.len() as u64, Ordering::Relaxed);
        if let Some(broker) = others.brokers.remove(&number) {
            broker.shared.shards.remove_tenant();
            others.removed.push(RemovedTenant {
                name,
                number,
                broker: Some(ClosedTenant::close(broker)),
            });
        }
        drop(others);
        announce(&*self.events, self.workers, number, LifecycleEvent::Closed { from_slot: 0 });
    }

    /// Closes the brokers of all tenants. Waits for a tenant change that is in progress.
    fn close(&self) -> Vec<ClosedTenant> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        let OtherTenants { brokers, removed, .. } = std::mem::take(&mut *self.write_others());
        let open = std::iter::once(self.first.clone()).chain(brokers.into_values());
        let mut closed: Vec<_> = open.map(ClosedTenant::close).collect();
        closed.extend(removed.into_iter().filter_map(|removed| removed.broker));
        self.shard_channels().close_all();
        announce(&*self.events, self.workers, 0, LifecycleEvent::Closed { from_slot: 0 });
        closed
    }

    /// Frees the removed tenants whose clients have disconnected and whose writes have completed,
    /// and deletes their data. Returns `true` if no removed tenant is left. The next start deletes
    /// any remainder. Blocks for its writes.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a read or write fails.
    ///
    /// # Panics
    ///
    /// Panics if an earlier tenant change panicked.
    pub fn clear_removed(&self) -> Result<bool, OpenError> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        // Take the list out, so that freeing a broker does not hold the lock that the workers need.
        let mut removed = std::mem::take(&mut self.write_others().removed);
        let mut result = Ok(());
        removed.retain_mut(|tenant| {
            // A tenant stays in the list until a later call can delete its data.
            if result.is_err() {
                return true;
            }
            let is_released = tenant.broker.as_mut().is_none_or(ClosedTenant::release);
            if !is_released {
                return true;
            }
            result = self.clear(&tenant.name, tenant.number);
            result.is_err()
        });

        let is_done = removed.is_empty();
        self.write_others().removed = removed;
        result.map(|()| is_done)
    }

    /// Deletes all data of a tenant, and then its row.
    fn clear(&self, name: &str, number: TenantId) -> Result<(), OpenError> {
        let engine = TenantEngine::new(self.engine.clone(), number);
        let log_id_end = next_log(&engine)?;
        // Drop the reserved logs separately, because `engine.clear` covers only the ids below
        // `log_id_end`.
        let reserved = RESERVED_LOGS.into_iter().chain([HANDOVER]).chain(CLIENT_HISTORY);
        for log in reserved.filter(|log| engine.bounds(*log).is_some()) {
            write_blocking(&engine, vec![Op::DropLog(log)])?;
        }

        // Delete the remaining data in batches, and wait for each write before the next.
        loop {
            let (sender, receiver) = std::sync::mpsc::channel();
            // The send cannot fail, because the receiver waits below.
            let is_last_write = engine.clear(
                log_id_end,
                CLEAR_BATCH,
                Box::new(move |result| drop(sender.send(result))),
            );
            receiver.recv().expect("the engine completes every write")?;
            if is_last_write {
                break;
            }
        }

        let ops = vec![tenant_row(name.as_bytes(), None)];
        // On shard 0, `write_meta` also sends the removal to the data shards.
        if self.shard() == ShardId::META {
            self.first.write_meta(ops)
        } else {
            write_blocking(&*self.engine, ops)
        }
    }

    fn brokers(&self) -> Vec<Arc<TenantBroker>> {
        let others = self.read_others();
        std::iter::once(&self.first).chain(others.brokers.values()).cloned().collect()
    }

    /// Disconnects the clients whose logins the authenticator no longer accepts as they are. Call it
    /// after the settings of the authenticator have changed.
    pub fn recheck_logins(&self) {
        for broker in self.brokers() {
            let shared = &broker.shared;
            if shared.closed.load(Ordering::Relaxed) {
                continue;
            }
            let can_change = |identity: &Identity| {
                identity.account_user.is_some() || identity.file_entry.is_some()
            };
            for conn in
                shared.authorizer.connections_of(|principal| can_change(&principal.identity))
            {
                shared.recheck_login(conn);
            }
        }
    }

    /// Performs [`Self::stop_deliveries`] and [`Self::record_clean_shutdown`]. It can block.
    pub fn flush(&self, now: Now) {
        for broker in self.brokers() {
            broker.flush_client_events(now);
        }
        self.stop_deliveries(now);
        self.record_clean_shutdown();
    }

    /// Stops the deliveries of stored and queued messages for good, and submits the buffered
    /// acknowledgements of all tenants. Requests can still be executed afterwards.
    pub fn stop_deliveries(&self, now: Now) {
        self.stop_staging();
        self.store_usage();
        for broker in self.brokers() {
            broker.stop_deliveries();
            broker.flush(now);
        }
    }

    /// Replicates the present and all later writes to bucket streams, so that neither a handover nor
    /// a shutdown waits for the object store (ADR 176). It does not block.
    pub fn stop_staging(&self) {
        for broker in self.brokers() {
            broker.shared.bucket_streams.stop(&*broker.shared.engine);
        }
    }

    /// Records that the stored state tells which messages were delivered. Call it after
    /// [`Self::stop_deliveries`]. It can block.
    pub fn record_clean_shutdown(&self) {
        TenantBroker::record_clean_shutdown(&*self.engine, &self.brokers());
    }

    /// Blocks until the writes that were submitted so far have completed or failed.
    fn await_writes(&self) {
        // The submitter of each write handles its failure.
        let _ = write_blocking(&*self.engine, Vec::new());
    }

    /// Returns the number of non-persistent messages in the queues of all tenants, including
    /// unacknowledged ones, that are lost when the tenants close. A handover has carried the others.
    pub fn transient_messages(&self) -> usize {
        let all: usize = self.brokers().iter().map(|broker| broker.transient_messages()).sum();
        self.handover.lost_messages(all)
    }
}

model::opaque_debug!(Tenants);

#[derive(Debug, Default)]
pub(crate) struct OtherTenants {
    names: BTreeMap<Arc<str>, TenantId>,
    pub(crate) brokers: HashMap<TenantId, Arc<TenantBroker>>,
    /// Removed tenants whose data is not yet deleted.
    removed: Vec<RemovedTenant>,
}

#[derive(Debug)]
struct RemovedTenant {
    name: Arc<str>,
    number: TenantId,
    /// `None` if the tenant was removed before the restart.
    broker: Option<ClosedTenant>,
}

/// Posts an event to the I/O workers and to the in-process clients, which have the next index.
fn announce(events: &dyn TenantEventSender, workers: u16, tenant: TenantId, event: LifecycleEvent) {
    for worker in 0..=workers {
        events.post(worker, tenant, BrokerEvent(EventKind::Lifecycle(event)));
    }
}

/// A decoded row of the table of tenants.
struct TenantRow {
    name: Arc<str>,
    /// The id without [`DELETING`]. In the row [`NEXT`], it is the first unused id.
    number: TenantId,
    is_deleting: bool,
    home: ShardId,
}

/// Returns the stored tenants, including those that are being removed.
fn read_tenants(engine: &dyn Engine) -> Result<Vec<TenantRow>, OpenError> {
    let mut tenants = Vec::new();
    each_row(engine, table::TENANTS, |key, value| {
        let Some(row) = read_tenant_row(&key, &value) else { return false };
        if key != NEXT {
            tenants.push(row);
        }
        true
    })?;
    Ok(tenants)
}

fn read_tenant_row(key: &[u8], value: &[u8]) -> Option<TenantRow> {
    let (number, home) = value.split_first_chunk()?;
    let number = u32::from_be_bytes(*number);
    let home = if home.is_empty() { 0 } else { u16::from_be_bytes(home.try_into().ok()?) };
    Some(TenantRow {
        name: std::str::from_utf8(key).ok()?.into(),
        number: number & !DELETING,
        is_deleting: number & DELETING != 0,
        home: ShardId(home),
    })
}

/// Returns the operation that stores the number and the home of a tenant, or removes its row.
fn tenant_row(name: &[u8], number: Option<(u32, ShardId)>) -> Op {
    let table = table::TENANTS;
    let key = Bytes::copy_from_slice(name);
    match number {
        Some((number, home)) => {
            let mut value = number.to_be_bytes().to_vec();
            if home != ShardId::META {
                value.extend(home.0.to_be_bytes());
            }
            Op::Put { table, key, value: value.into() }
        }
        None => Op::Remove { table, key },
    }
}

/// Returns the operation that stores the next unused tenant number.
fn next_number_row(number: TenantId) -> Op {
    let value = Bytes::copy_from_slice(&number.to_be_bytes());
    Op::Put { table: table::TENANTS, key: Bytes::copy_from_slice(NEXT), value }
}

/// Returns the key of the row with the newest epoch of an initiator.
fn epoch_key(peer: ShardId) -> Vec<u8> {
    format!("epoch/{peer}").into()
}

fn check_name(name: &str) -> Result<(), TenantError> {
    if TenantName::from(name).is_of_protocol() {
        return Err(TenantError::OfProtocol(name.to_owned()));
    }
    let possible = (1..=255).contains(&name.len())
        && !name.chars().any(char::is_control)
        && name != security::DEFAULT_TENANT;
    if possible { Ok(()) } else { Err(TenantError::Name) }
}
