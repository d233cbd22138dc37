//! Lists and changes the policies of queues and exchanges (ADR 82).

use std::sync::{Arc, PoisonError, mpsc};

use broker_api::{AppliedPolicies, ConnId, Declare, Now, PolicyValue, ResourcePolicy};
use bytes::Bytes;
use model::reached_limits::exceeds;
use security::{Action, ChangeError, FilterCoverage, ResourceKind, Symbol, UserError};
use storage::{SubmitError, WriteBatch, WriteMode};

use crate::auth::caller::CallerInfo;
use crate::auth::creators::{Creators, RouteKey};
use crate::auth::permissions::describe_permission;
use crate::broker::Broker;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::access::authorize::check_permission;
use crate::context::Context;
use crate::context::sink::NullSink;
use crate::context::tables::{change_error, write_blocking};
use crate::queues::consumers::ConsumedQueue;
use crate::queues::declare::read_sizes;
use crate::request_context::RequestContext;
use crate::resource_policies::{MATCH_COST_KIB_MAX, MEMORY_MIB_MAX, ResourcePolicies};

/// The number of queues or exchanges that are changed while the broker's lock is held.
const SLICE: usize = 256;

impl Broker {
    /// Returns the policies and operator policies, by descending priority.
    pub fn resource_policies(&self) -> Vec<Arc<ResourcePolicy>> {
        self.lock().policies.all().to_vec()
    }

    /// Returns the effect of the policies on a queue or an exchange, or `None` if none applies.
    pub fn applied_policies(&self, declared: &Declare) -> Option<AppliedPolicies> {
        let policies = self.lock().policies.clone();
        policies.apply(&self.shared.protocols.0, declared)
    }

    /// Puts or removes the policy with a name and an operator flag. It blocks until the change is
    /// durable and all queues and exchanges have their new options.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] if a policy to remove does not exist, if there are too many, if their
    /// patterns are too costly, or if the write fails.
    /// Nothing changes then, unless only the retention of a stream queue was not stored.
    pub fn change_resource_policy(
        &self,
        id: (&str, bool),
        policy: Option<ResourcePolicy>,
        author: &CallerInfo,
        now: Now,
    ) -> Result<(), ChangeError> {
        let _guard = self.policies_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let (before, is_removal) = (self.lock().policies.clone(), policy.is_none());
        let (after, op) = before.with(id, policy);
        if is_removal && after.all().len() == before.all().len() {
            return Err(ChangeError::NotFound(format!("policy {:?}", id.0)));
        }
        let max = self.shared.node.get().limits.max_policies;
        if after.all().len() > before.all().len()
            && exceeds("policies per tenant", after.all().len(), max)
        {
            return Err(UserError::TooMany("policies (limits.max_policies)", max).into());
        }
        if !is_removal && after.match_cost() > MATCH_COST_KIB_MAX << 10 {
            let what = "KiB of compiled policy patterns, not counting plain prefixes such as ^jobs";
            return Err(UserError::TooMany(what, MATCH_COST_KIB_MAX).into());
        }
        let memory_mib_max = MEMORY_MIB_MAX * max.div_ceil(1024).max(1);
        if after.memory() > before.memory() && after.memory().div_ceil(1 << 20) > memory_mib_max {
            let what = "MiB of memory for policy patterns";
            return Err(UserError::TooMany(what, memory_mib_max).into());
        }
        // An operator policy defines no routes.
        let record_author = |creators: &mut Creators, ops: &mut Vec<_>| match (id, is_removal) {
            ((_, true), _) => {}
            ((name, false), true) => creators.remove(RouteKey::policy(name), ops),
            ((name, false), false) => {
                let principal = Some(author.principal().into());
                let key = RouteKey::policy(name);
                creators.record_principal(&self.shared.authorizer, principal, key, true, ops);
            }
        };
        let mut ops = vec![op];
        // The entry in memory changes only after the write has succeeded.
        record_author(&mut Creators::default(), &mut ops);
        ops.extend((is_removal && !id.1).then(|| RouteKey::policy(id.0).remove_op()));
        write_blocking(&*self.shared.engine, ops).map_err(change_error)?;
        record_author(&mut self.lock().creators, &mut Vec::new());
        // From here on, new queues and exchanges get the new options when they are declared.
        self.lock().policies = after.clone();
        let mut sink = NullSink;
        let cx = RequestContext::new(now, &mut sink, &self.shared, 0);
        self.apply_to_exchanges(&cx, &before, &after);
        let stored = self.apply_to_queues(&cx, &after);
        cx.wake_timer_worker();
        stored.map_err(change_error)
    }

    /// Matches the names without the lock, because that can take long.
    fn apply_to_queues(
        &self,
        cx: &RequestContext<'_>,
        policies: &ResourcePolicies,
    ) -> Result<(), SubmitError> {
        let mut after = Bytes::new();
        let (sender, results) = mpsc::channel();
        loop {
            let slice: Vec<_> = {
                let queues = &self.lock().queues;
                let slice = queues.after(&after).take(SLICE);
                slice
                    .filter_map(|it| Some((queues.id(&it.declaration.name)?, it.declared())))
                    .collect()
            };
            let Some((_, last)) = slice.last() else { break };
            after = last.name.clone();
            let effective = |(id, queue)| (id, policies.queue(&self.shared.protocols.0, &queue));
            let slice: Vec<_> = slice.into_iter().map(effective).collect();
            for (id, queue) in &slice {
                if queue.options().max_bytes.is_some() && self.lock().queues.lacks_sizes(*id) {
                    let sizes = read_sizes(&*self.shared.engine, *id);
                    self.lock().queues.set_sizes(*id, &sizes);
                }
            }
            let mut state = self.lock();
            let changes = slice.iter().flat_map(|(id, queue)| {
                state.topology_handler().set_effective_queue(cx, *id, queue)
            });
            let ops = changes.collect::<Vec<_>>();
            let sender = sender.clone();
            if !ops.is_empty() {
                // The lock keeps this write in order with later changes of the catalog.
                let batch = WriteBatch { ops, mode: WriteMode::Durable };
                self.shared.engine.submit(batch, Box::new(move |result| drop(sender.send(result))));
            }
        }
        drop(sender);
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    fn apply_to_exchanges(
        &self,
        cx: &RequestContext<'_>,
        old: &ResourcePolicies,
        new: &ResourcePolicies,
    ) {
        let mut after = Bytes::new();
        let protocols = &self.shared.protocols.0;
        loop {
            let slice: Vec<_> =
                self.lock().catalog.exchanges_after(&after).take(SLICE).cloned().collect();
            let Some(last) = slice.last() else { return };
            after = last.name.clone();
            for declared in &slice {
                let effective = new.exchange(protocols, declared);
                // An unchanged policy can have a new author.
                if effective != *declared || effective != old.exchange(protocols, declared) {
                    let mut state = self.lock();
                    if state.catalog.exchange(&declared.name) == Some(declared) {
                        state.queue_handler().set_effective_exchange(cx, declared);
                    }
                }
            }
        }
    }

    /// Returns the numbers and the queues of a connection's consumers.
    pub fn consumed_queues(&self, conn: ConnId) -> Vec<(u32, ConsumedQueue)> {
        let queues = &self.lock().queues;
        let queue = |(number, id)| Some((number, queues.get(id)?.consumed_by(conn, number)));
        queues.consumers_of(conn).filter_map(queue).collect()
    }

    /// Checks that the author could declare the routes of a policy on every queue or exchange that
    /// its pattern can match.
    ///
    /// # Errors
    ///
    /// Returns the missing permission, in the syntax of grants.
    pub fn check_policy_routes(author: &CallerInfo, policy: &ResourcePolicy) -> Result<(), String> {
        let is_plain = |prefix: &&str| {
            let mut bytes = prefix.split("\\.").flat_map(str::bytes);
            bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        let pattern = policy.pattern.as_str().trim_end_matches(".*");
        let prefix = pattern.strip_prefix('^').filter(is_plain).unwrap_or_default();
        let prefix = &prefix.replace("\\.", ".");
        let check_all = |action, kind, prefix: &str| {
            let names: Vec<_> = prefix.bytes().map(Symbol::Byte).chain([Symbol::Any]).collect();
            match author.permissions.coverage(action, kind, &names) {
                FilterCoverage::Full => Ok(()),
                FilterCoverage::Partial | FilterCoverage::None => {
                    Err(describe_permission((action, kind, format!("{prefix}**").as_bytes())))
                }
            }
        };
        for (key, value) in &policy.definition {
            let source = match key.as_str() {
                "dead-letter-exchange" | "dead-letter-routing-key" => ResourceKind::Queue,
                "alternate-exchange" => ResourceKind::Exchange,
                _ => continue,
            };
            check_all(Action::Consume, source, prefix)?;
            let (true, PolicyValue::Text(exchange)) = (key.ends_with("exchange"), value) else {
                // A queue's own exchange overrides that of the policy, so the key can lead anywhere.
                for kind in [ResourceKind::Exchange, ResourceKind::Queue, ResourceKind::Subject] {
                    check_all(Action::Publish, kind, "")?;
                }
                continue;
            };
            match exchange.as_str() {
                "" => check_all(Action::Publish, ResourceKind::Queue, "")?,
                "amq.topic" => check_all(Action::Publish, ResourceKind::Subject, "")?,
                name => check_permission(
                    &author.permissions,
                    (Action::Publish, ResourceKind::Exchange, name.as_bytes()),
                )?,
            }
        }
        Ok(())
    }
}

impl BrokerHandle {
    /// Returns `true` if a connection can perform an action on an admin area of policies in this
    /// tenant. It also needs some permission for the tenant's queues. For a change, the permission to
    /// describe them is not enough, because monitoring users have it in every tenant.
    pub fn can_access_policies(&mut self, conn: ConnId, action: Action, area: &str) -> bool {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let uses_queues = match action == Action::Describe {
            true => permissions.has_any_allow(ResourceKind::Queue),
            false => permissions.has_allow_beyond_describe(ResourceKind::Queue),
        };
        uses_queues && self.can_administer(conn, action, area)
    }
}
