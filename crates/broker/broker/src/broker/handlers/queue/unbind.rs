//! Removes bindings and exchanges for clients, so that queues still get the messages that were
//! acknowledged before (ADR 103).
//!
//! ```text
//! wait until the relays have brought those messages -> remove -> keep queues bound to withheld ones
//! ```
//!
//! A spread stream has partitions on other shards, whose records a relay brings to this one. A
//! withheld record waits for the end of its transaction before queues get it.

use std::collections::BTreeMap;

use broker_api::{BindTarget, Binding, Limit, QueueNotice, Reply, RequestError};
use bytes::Bytes;
use model::record::Exchange;
use model::subject::Subject;
use storage::{LogId, Op, WriteMode};

use crate::broker::borrow::TopologyHandler;
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::broker::handlers::access::audit::record_binding;
use crate::broker::handlers::queue::stream_queue::is_unrouted;
use crate::broker::handlers::sharding::relay::demand::wait_for_relays;
use crate::cleanup::{CleanupTask, Unbinding};
use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::sink::ReplyTo;
use crate::event::EventKind;
use crate::request_context::RequestContext;
use crate::routing::bindings::{declared_name, exchange_named};

/// The withheld records of one subject, and the queues that are bound to it.
#[derive(Default)]
struct WithheldSubject {
    /// The logs, each with the end of its withheld records.
    logs: Vec<(LogId, u64)>,
    queues: Vec<QueueId>,
}

impl TopologyHandler<'_> {
    /// Removes a binding for a client, unless its queue is exclusive to another connection.
    pub(crate) fn unbind_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        binding: Binding,
    ) {
        if let BindTarget::Queue(name) = &binding.target
            && self.queues.usable(reply_to.conn, name) == Err(RequestError::Locked)
        {
            return cx.reject(reply_to, RequestError::Locked);
        }
        if let Some(stored) = self.catalog.binding(&binding) {
            // Record the removal in the audit log.
            record_binding(cx, self.queues, reply_to.conn, "unbind", stored);
        }

        // Find the spread streams whose records can still be on their way to this binding.
        let streams = match self.catalog.binding(&binding) {
            None => Vec::new(),
            Some(stored) => match declared_name(&stored.source) {
                Some(name) => self.spread_inputs(cx, name),
                None => cx.shared.router.read().spread.overlapping(&stored.source, &stored.filter),
            },
        };
        self.unbind_after_relays(cx, reply_to, &streams, Unbinding::Binding(Box::new(binding)));
    }

    /// Handles `QueueRequest::ListBindings`, with which a client finds the binding to remove.
    pub(crate) fn list_bindings(&self, first: &Binding) -> Reply {
        const LISTED_BYTES_MAX: usize = 256 << 10;
        let later = self.catalog.bindings_after(Some(first), None).take_while(|binding| {
            (&binding.source, &binding.target) == (&first.source, &first.target)
                && binding.identity.starts_with(&first.identity)
        });

        let mut identities = Vec::new();
        let mut bytes = 0;
        for binding in self.catalog.binding(first).into_iter().chain(later) {
            bytes += catalog::memory::binding_memory(binding);
            if bytes > LISTED_BYTES_MAX {
                return Reply::Error(RequestError::Limit(Limit::BytesPerListOfBindings));
            }
            identities.push(binding.identity.clone());
        }
        Reply::Bindings(identities)
    }

    /// Deletes an exchange with its bindings for a client.
    pub(super) fn delete_exchange(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        name: Bytes,
        if_unused: bool,
    ) {
        let Some(exchange) = self.catalog.exchange(&name) else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        if exchange.builtin {
            return cx.reject(reply_to, RequestError::Reserved);
        }
        if if_unused && self.catalog.bindings_from(exchange_named(&name)).next().is_some() {
            return cx.reject(reply_to, RequestError::InUse);
        }

        if !exchange.durable {
            let deleted =
                QueueNotice::TransientDeleted(BindTarget::Exchange(exchange.name.clone()));
            cx.tell_node(reply_to.conn, deleted.into());
        }
        cx.record_change(reply_to.conn, "delete exchange", &name, String::new);
        let streams = self.spread_inputs(cx, &name);
        self.unbind_after_relays(cx, reply_to, &streams, Unbinding::Exchange { name, if_unused });
    }

    /// Returns the spread streams whose records may reach a declared exchange.
    fn spread_inputs(&self, cx: &RequestContext<'_>, name: &[u8]) -> Vec<u64> {
        if self.relays.streams.is_empty() {
            return Vec::new();
        }
        let target = BindTarget::Exchange(Bytes::copy_from_slice(name));
        let has_inputs = self.catalog.bindings_to(&target).next().is_some()
            || cx.shared.router.read().has_implicit_input(&exchange_named(name));
        if has_inputs { self.relays.streams.keys().copied().collect() } else { Vec::new() }
    }

    fn unbind_after_relays(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        streams: &[u64],
        unbinding: Unbinding,
    ) {
        self.queue_handler().relay_handler().drain_for_queues(cx, reply_to.conn, streams);
        let event = EventKind::Unbind(reply_to, unbinding);
        // The event is returned if there is no relay to wait for.
        if let Some(EventKind::Unbind(_, unbinding)) =
            wait_for_relays(self.confirmations, cx, reply_to, event)
        {
            self.finish_unbinding(cx, reply_to, unbinding);
        }
    }

    /// Removes a binding, or takes one step in the deletion of an exchange. A step removes some of
    /// the exchange's bindings and schedules the next step. The last one removes the exchange.
    pub(crate) fn finish_unbinding(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        unbinding: Unbinding,
    ) {
        // Records of open transactions reach queues only at the commit. Note the queues that are
        // bound now, so that `keep_bound` below can let them still get those records.
        let withheld = self.withheld_subjects(cx);
        if let Err(error) = self.check_unbinding(cx, &unbinding, &withheld) {
            return cx.reject(reply_to, error);
        }

        let mut queues = self.queue_handler();
        let (mut ops, reply) = match &unbinding {
            Unbinding::Binding(binding) => {
                (queues.unbind(cx, std::slice::from_ref(&**binding)), Some(Reply::Done))
            }
            Unbinding::Exchange { name, .. } => {
                match queues.shed_bindings(cx, &BindTarget::Exchange(name.clone())) {
                    // The exchange has more bindings, so a later step replies.
                    Some(ops) => (ops, None),
                    None => (queues.remove_exchange(cx, name), Some(Reply::Deleted(0))),
                }
            }
        };
        self.keep_bound(cx, withheld, &mut ops);

        if let Some(reply) = reply {
            return cx.reply_when_stored(reply_to, ops, reply);
        }
        cx.submit_detached(ops, WriteMode::Async);
        self.cleanup.push(cx, CleanupTask::Unbind(reply_to, unbinding));
    }

    /// Checks that an exchange is unused if it must be, and that there is memory to keep all queues
    /// bound that a removal can affect.
    fn check_unbinding(
        &self,
        cx: &RequestContext<'_>,
        unbinding: &Unbinding,
        withheld: &BTreeMap<Subject, WithheldSubject>,
    ) -> Result<(), RequestError> {
        match unbinding {
            // The binding of one queue needs no check. It was admitted, and adds at most one row
            // per partition.
            Unbinding::Binding(binding) if matches!(binding.target, BindTarget::Queue(_)) => Ok(()),
            Unbinding::Exchange { name, if_unused: true } => {
                let is_used = self.catalog.bindings_from(exchange_named(name)).next().is_some();
                if is_used { Err(RequestError::InUse) } else { Ok(()) }
            }
            Unbinding::Binding(_) | Unbinding::Exchange { .. } => {
                let rows_per_subject =
                    withheld.values().map(|subject| subject.logs.len() * subject.queues.len());
                match rows_per_subject.sum::<usize>() {
                    0 => Ok(()),
                    rows => self.admission().admit(cx, Lifetime::Shared, 2 * rows * ROW_BYTES),
                }
            }
        }
    }

    /// Returns the subjects whose records wait for the end of a transaction.
    ///
    /// Each comes with its logs, on this shard or another, and with the queues that are bound to it
    /// now. A subject without queues is left out.
    fn withheld_subjects(&self, cx: &RequestContext<'_>) -> BTreeMap<Subject, WithheldSubject> {
        let local = self
            .transactions
            .logs
            .iter()
            .filter(|(_, withheld)| !withheld.offsets.is_empty())
            .map(|(log, withheld)| (*log, &withheld.subject, withheld.offsets.end));
        let remote = self.relays.ends.iter().filter(|(_, end)| end.has_withheld());
        let remote =
            remote.filter_map(|(log, end)| Some((*log, end.subject.as_ref()?, end.withheld_end)));

        let mut subjects = BTreeMap::<Subject, WithheldSubject>::new();
        for (log, subject, end) in local.chain(remote) {
            if !is_unrouted(self.catalog, log, subject) {
                subjects.entry(subject.clone()).or_default().logs.push((log, end));
            }
        }

        subjects.retain(|subject, withheld| {
            withheld.queues = cx.shared.fresh_route(&Exchange::SHARED, subject).queues;
            !withheld.queues.is_empty()
        });
        subjects
    }

    /// Keeps the queues that have lost their route bound to the withheld records.
    fn keep_bound(
        &mut self,
        cx: &RequestContext<'_>,
        before: BTreeMap<Subject, WithheldSubject>,
        ops: &mut Vec<Op>,
    ) {
        let removals = ops.len();
        for (subject, WithheldSubject { logs, queues }) in before {
            let bound = cx.shared.fresh_route(&Exchange::SHARED, &subject).queues;
            for queue in queues.into_iter().filter(|queue| bound.binary_search(queue).is_err()) {
                let rows = logs.iter().map(|(log, end)| self.queues.keep_bound(queue, *log, *end));
                ops.extend(rows.flatten());
            }
        }

        // If rows were added, use the disk's reserve, so that a binding can be removed on a full
        // disk.
        if ops.len() > removals {
            ops.insert(0, Op::UseReserve);
        }
    }
}
