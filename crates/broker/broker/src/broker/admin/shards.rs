//! The shard of a broker, the waits for other shards, and the copy of users, roles and bans (ADR 91).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, Login, Now, RequestError, ShardId};
use bytes::Bytes;
use security::{Ban, Quota};
use storage::{LogId, Op};

use crate::auth::AuthEvent;
use crate::auth::authenticator::LoginStatus;
use crate::auth::authorizer::login::{LoginEffect, LoginOrigin, Membership, NewLogin};
use crate::auth::bans::restore_bans;
use crate::auth::policy_store::{refresh_policy, restore_policy};
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::context::sink::ConnectionSink;
use crate::context::tables::{OpenError, table};
use crate::request_context::RequestContext;
use crate::sharding::shards::message::{CopiedTable, Query};

impl TenantBroker {
    /// Returns the shard that has the tenant's catalog, sessions and queues.
    pub fn home(&self) -> ShardId {
        self.shared.shards.home()
    }

    /// Returns `true` if this broker runs on the tenant's home. Only then can services use it.
    pub fn is_home(&self) -> bool {
        self.shared.shards.is_home()
    }

    /// Calls `then` on any thread when the data shards have applied the earlier changes of tenants,
    /// users, roles and bans. It waits for at most a few seconds, and the argument is `false` if a
    /// shard is missing. Only shard 0 makes such changes.
    pub fn after_shards_applied(&self, then: impl FnOnce(bool) + Send + 'static) {
        let no_new_changes = &[];
        self.shared.shards.shard_channels.commit_meta(no_new_changes, Box::new(then));
    }

    /// Returns `true` if partitions of the tenant are on other shards, or can be.
    pub fn has_spread_streams(&self) -> bool {
        self.shared.shards.has_spread_streams()
    }

    /// Asks the other shards for the current offsets and sizes of the tenant's partitions, which are
    /// otherwise up to a second old. `then` runs on any thread, after at most ten seconds.
    pub fn refresh_reports(&self, then: impl FnOnce() + Send + 'static) {
        let shards = &self.shared.shards;
        let mut queries = Vec::new();
        if shards.is_home() {
            queries
                .extend(shards.channels().into_iter().map(|channel| (channel.peer, Query::Report)));
        }
        shards.query_all(queries, |_| then());
    }

    /// Returns the number of partitions of client streams whose records this kernel stores.
    pub(crate) fn stored_partitions(&self) -> usize {
        let state = self.lock();
        let logs = state
            .catalog
            .streams()
            .filter(|stream| !stream.internal)
            .flat_map(|stream| &stream.logs);
        logs.filter(|log| self.shared.shards.is_local(LogId(**log))).count()
    }

    /// Writes rows of the Meta Service and sends them to the data shards. Blocks for the write.
    pub(crate) fn write_meta(&self, ops: Vec<Op>) -> Result<(), OpenError> {
        let shard_channels = &self.shared.shards.shard_channels;
        let copied = if shard_channels.is_cluster() { ops.clone() } else { Vec::new() };
        crate::context::tables::write_blocking(&*self.shared.engine, ops)?;
        if !copied.is_empty() {
            shard_channels.commit_meta(&copied, Box::new(drop));
        }
        Ok(())
    }

    /// Applies the copied rows with these keys to the brokers of all tenants on a data shard.
    pub(crate) fn apply_meta(&self, keys: &[(CopiedTable, Bytes)]) -> Result<(), OpenError> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        let engine = &*self.shared.engine;
        let keys_in = |table| {
            keys.iter().filter(move |(key_table, _)| *key_table == table).map(|(_, key)| key)
        };

        if keys_in(CopiedTable::Security).next().is_some() {
            let refreshed = refresh_policy(engine, self.policy(), keys_in(CopiedTable::Security));
            let policy = match refreshed {
                Some(policy) => policy,
                None => restore_policy(engine)?,
            };
            self.for_all_tenants(|broker| broker.apply_policy(policy.clone()));
        }

        self.apply_copied_bans(keys_in(CopiedTable::Bans))
    }

    /// Applies the ban rows with these keys, and kicks the clients that they match.
    fn apply_copied_bans<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), OpenError> {
        let engine = &*self.shared.engine;
        // `None` stands for a ban that was removed, or whose row cannot be decoded.
        let stored = |key: &Bytes| Ban::decode(&engine.get(table::BANS, key)?).ok();
        let changed: Vec<Option<Ban>> = keys.map(stored).collect();
        if changed.is_empty() {
            return Ok(());
        }

        // Bans can be added one by one. After a removal or a failure, load the whole table instead.
        let with_additions = || {
            let mut bans = self.bans();
            for ban in &changed {
                bans.put(ban.clone()?).ok()?;
            }
            Some(bans)
        };
        let bans = match with_additions() {
            Some(bans) => bans,
            None => restore_bans(engine)?,
        };
        self.for_all_tenants(|broker| broker.shared.authorizer.set_bans(bans.clone()));

        for target in changed.into_iter().flatten().map(|ban| Arc::new(ban.who)) {
            self.for_all_tenants(|broker| {
                for worker in 0..broker.shared.handles.load(Ordering::Relaxed) {
                    broker.shared.post(worker, AuthEvent::Banned(target.clone()));
                }
            });
        }
        Ok(())
    }
}

impl TenantHandle {
    /// Gives a connection the identity with which it has logged in on another shard. If that
    /// changes its permissions, its existing activity is authorized again.
    pub(crate) fn adopt(
        &mut self,
        now: Now,
        conn: ConnId,
        login: Login,
        sink: &mut dyn ConnectionSink,
    ) -> Result<(), RequestError> {
        self.permissions.invalidate(conn);
        let shared = &self.broker.shared;
        let Some(identity) = login.identity else {
            if login.must_authenticate {
                shared.authorizer.require_authentication(conn, Quota::default());
            } else {
                // Make the connection anonymous by removing its entry. It stays connected.
                shared.authorizer.on_disconnect(conn);
            }
            return Ok(());
        };

        if shared.login_status(&identity) == LoginStatus::Revoked {
            return Err(RequestError::PermissionDenied);
        }

        let origin = LoginOrigin::Adopted(Membership {
            is_counted: login.is_counted,
            has_selected_tenant: login.has_selected_tenant,
        });
        let login = NewLogin { identity, client: login.client, address: login.address, origin };
        let effect = shared.authorizer.log_in(conn, login, now.unix_ms)?;
        // Check again now that the login is registered, so that it cannot miss a concurrent change
        // of the settings.
        shared.recheck_login(conn);

        if effect == LoginEffect::PermissionsChanged {
            self.with_context(now, sink, |handle, cx| handle.on_permissions_renewed(cx, conn));
        }
        Ok(())
    }

    /// Runs a handler of the shard channels, and then the work that it has deferred.
    pub(crate) fn with_context(
        &mut self,
        now: Now,
        sink: &mut dyn ConnectionSink,
        handler: impl FnOnce(&mut Self, &mut RequestContext<'_>),
    ) {
        if self.is_closed() {
            return;
        }
        self.submit_batch(sink);
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        handler(self, &mut cx);
        self.run_deferred(&mut cx);
    }
}
