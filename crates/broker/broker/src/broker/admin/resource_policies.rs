//! Lists and changes the policies of queues and exchanges (ADR 82).

use std::sync::{Arc, PoisonError, mpsc};

use broker_api::{AppliedPolicies, ConnId, Declare, Now, PolicyKind, PolicyValue, ResourcePolicy};
use bytes::Bytes;
use model::reached_limits::exceeds;
use security::{Action, ChangeError, Denial, FilterCoverage, ResourceKind, Symbol, UserError};
use storage::{Op, SubmitError, WriteBatch, WriteMode};

use crate::auth::caller::CallerInfo;
use crate::auth::creators::{Creators, RouteKey};
use crate::auth::permissions::lacks_permission;
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::authorize::check_permission;
use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::reserve::ReserveUse;
use crate::context::sink::NullSink;
use crate::context::tables::{change_error, write_blocking};
use crate::queues::consumers::ConsumedQueue;
use crate::queues::declare::read_sizes;
use crate::request_context::RequestContext;
use crate::resource_policies::{MATCH_COST_KIB_MAX, MEMORY_MIB_MAX, ResourcePolicies};

/// The number of queues or exchanges that are changed while the broker's lock is held.
const SLICE: usize = 256;

impl TenantBroker {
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
        id: (&str, PolicyKind),
        policy: Option<ResourcePolicy>,
        author: &CallerInfo,
        now: Now,
    ) -> Result<(), ChangeError> {
        let _guard = self.policies_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let (name, _) = id;
        let is_removal = policy.is_none();
        let before = self.lock().policies.clone();
        let (after, op) = before.with(id, policy);
        if is_removal && after.all().len() == before.all().len() {
            return Err(ChangeError::NotFound(format!("policy {name:?}")));
        }
        self.check_policy_limits(&before, &after, is_removal)?;

        self.store_resource_policy(id, op, is_removal, author)?;

        // From here on, new queues and exchanges get the new options when they are declared.
        self.lock().policies = after.clone();
        let mut sink = NullSink;
        let cx = RequestContext::new(now, &mut sink, &self.shared, 0);
        self.apply_to_exchanges(&cx, &before, &after);
        let stored = self.apply_to_queues(&cx, &after);
        cx.wake_timer_worker();
        stored.map_err(change_error)
    }

    /// Writes the change `op` of a policy with the row of its author. The author's entry in memory
    /// changes only after the write has succeeded.
    fn store_resource_policy(
        &self,
        (name, kind): (&str, PolicyKind),
        op: Op,
        is_removal: bool,
        author: &CallerInfo,
    ) -> Result<(), ChangeError> {
        let engine = &*self.shared.engine;
        let write = |mut ops| {
            self.shared.resources.use_reserve(engine, ReserveUse::Settings, &mut ops);
            write_blocking(engine, ops).map_err(change_error)
        };

        let mut ops = vec![op];
        if kind == PolicyKind::Operator {
            // An operator policy defines no routes, so its author is not recorded.
            write(ops)?;
        } else if is_removal {
            ops.push(RouteKey::policy(name).remove_op());
            write(ops)?;
            self.lock().creators.remove(RouteKey::policy(name), &mut Vec::new());
        } else {
            // Record the author twice: in a temporary table to get its row, and after the write in
            // the real table, where the row is discarded.
            self.record_policy_author(&mut Creators::default(), name, author, &mut ops);
            write(ops)?;
            self.record_policy_author(&mut self.lock().creators, name, author, &mut Vec::new());
        }
        Ok(())
    }

    /// Checks the number of policies, and the matching cost and the memory of their patterns.
    fn check_policy_limits(
        &self,
        before: &ResourcePolicies,
        after: &ResourcePolicies,
        is_removal: bool,
    ) -> Result<(), ChangeError> {
        /// The memory limit is `MEMORY_MIB_MAX` for every this many permitted policies, rounded up.
        const POLICIES_PER_BLOCK: usize = 1024;

        let policies_max = self.shared.node.get().limits.max_policies;
        if after.all().len() > before.all().len()
            && exceeds("policies per tenant", after.all().len(), policies_max)
        {
            return Err(UserError::TooMany("policies (limits.max_policies)", policies_max).into());
        }

        // A removal cannot raise the cost, so allow it even if the rest exceeds the limit.
        if !is_removal && after.match_cost() > MATCH_COST_KIB_MAX << 10 {
            let what = "KiB of compiled policy patterns, not counting plain prefixes such as ^jobs";
            return Err(UserError::TooMany(what, MATCH_COST_KIB_MAX).into());
        }

        let memory_mib_max = MEMORY_MIB_MAX * policies_max.div_ceil(POLICIES_PER_BLOCK).max(1);
        if after.memory() > before.memory() && after.memory().div_ceil(1 << 20) > memory_mib_max {
            let what = "MiB of memory for policy patterns";
            return Err(UserError::TooMany(what, memory_mib_max).into());
        }
        Ok(())
    }

    fn record_policy_author(
        &self,
        creators: &mut Creators,
        policy: &str,
        author: &CallerInfo,
        ops: &mut Vec<Op>,
    ) {
        let principal = Some(author.principal().into());
        let key = RouteKey::policy(policy);
        let is_durable = true;
        creators.record_principal(&self.shared.authorizer, principal, key, is_durable, ops);
    }

    /// Gives all queues the options that follow from the policies, and waits for the writes.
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
                    .filter_map(|queue| {
                        Some((queues.id(&queue.declaration.name)?, queue.declared()))
                    })
                    .collect()
            };
            let Some((_, last)) = slice.last() else { break };
            after = last.name.clone();

            // The names are matched without the lock, because that can take long.
            let with_policies =
                |(id, queue)| (id, policies.queue(&self.shared.protocols.0, &queue));
            let effective_queues: Vec<_> = slice.into_iter().map(with_policies).collect();
            // A byte limit needs the sizes of the messages that are already in the queue.
            for (id, queue) in &effective_queues {
                if queue.options().max_bytes.is_some() {
                    self.load_missing_sizes(*id);
                }
            }

            let mut state = self.lock();
            let changes = effective_queues.iter().flat_map(|(id, queue)| {
                state.topology_handler().set_effective_queue(cx, *id, queue)
            });
            let mut ops = changes.collect::<Vec<_>>();
            let sender = sender.clone();
            if !ops.is_empty() {
                cx.use_reserve(ReserveUse::Settings, &mut ops);
                // Submit under the lock, so that no later change of the catalog overtakes this
                // write.
                let batch = WriteBatch { ops, mode: WriteMode::Durable };
                self.shared.engine.submit(batch, Box::new(move |result| drop(sender.send(result))));
            }
        }

        // The iteration ends when every write has completed and dropped its sender.
        drop(sender);
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Reads the sizes of a queue's messages, without holding the lock. A limit on bytes needs
    /// them, and a restored queue can lack them.
    fn load_missing_sizes(&self, id: QueueId) {
        if self.lock().queues.lacks_sizes(id) {
            let sizes = read_sizes(&*self.shared.engine, id);
            self.lock().queues.set_sizes(id, &sizes);
        }
    }

    /// Gives all exchanges the options that follow from the new policies.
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
            let Some(last) = slice.last() else { break };
            after = last.name.clone();

            for declared in &slice {
                let effective = new.exchange(protocols, declared);
                // Update an exchange that a policy affects even if its options stay the same,
                // because the policy can have a new author.
                let has_policy = effective != *declared;
                if has_policy || effective != old.exchange(protocols, declared) {
                    let mut state = self.lock();
                    // The exchange can have been deleted or replaced while the lock was released.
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
    pub fn check_policy_routes(author: &CallerInfo, policy: &ResourcePolicy) -> Result<(), Denial> {
        let prefix = literal_prefix(policy.pattern.as_str());

        let check_names_with_prefix = |action, kind, prefix: &str| {
            let names: Vec<_> = prefix.bytes().map(Symbol::Byte).chain([Symbol::Any]).collect();
            match author.permissions.coverage(action, kind, &names) {
                FilterCoverage::Full => Ok(()),
                FilterCoverage::Partial | FilterCoverage::None => {
                    Err(lacks_permission(action, kind, format!("{prefix}**").as_bytes()))
                }
            }
        };

        for (key, value) in &policy.definition {
            let source = match key.as_str() {
                "dead-letter-exchange" | "dead-letter-routing-key" => ResourceKind::Queue,
                "alternate-exchange" => ResourceKind::Exchange,
                _ => continue,
            };
            check_names_with_prefix(Action::Consume, source, &prefix)?;

            let check_publish_to_all = |kind| check_names_with_prefix(Action::Publish, kind, "");
            if key.ends_with("exchange")
                && let PolicyValue::Text(exchange) = value
            {
                // The default exchange leads to all queues, and `amq.topic` to all subjects.
                match exchange.as_str() {
                    "" => check_publish_to_all(ResourceKind::Queue)?,
                    "amq.topic" => check_publish_to_all(ResourceKind::Subject)?,
                    name => check_permission(
                        &author.permissions,
                        Action::Publish,
                        ResourceKind::Exchange,
                        name.as_bytes(),
                    )?,
                }
            } else {
                // A routing key needs the permission to publish everywhere, because a queue can
                // combine it with any dead-letter exchange of its own.
                for kind in [ResourceKind::Exchange, ResourceKind::Queue, ResourceKind::Subject] {
                    check_publish_to_all(kind)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the prefix of all names that a pattern such as `^jobs\..*` matches. It is empty if the
/// pattern has another form.
fn literal_prefix(pattern: &str) -> String {
    let prefix = pattern.trim_end_matches(".*").strip_prefix('^').unwrap_or_default();
    let mut bytes = prefix.split("\\.").flat_map(str::bytes);
    let is_literal = bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_literal { prefix.replace("\\.", ".") } else { String::new() }
}

impl TenantHandle {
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
