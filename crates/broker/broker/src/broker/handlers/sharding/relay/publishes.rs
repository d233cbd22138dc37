//! Tells a router when the earlier messages of a session can no longer be overtaken, so that the next
//! ones can change between the way through the home and the way around it (ADR 94).
//!
//! The home is the shard with the tenant's catalog, sessions and queues. A relay carries records
//! between it and a partition on another shard.

use broker_api::{PartitionRef, PublishStage, Reply, RequestError};
use catalog::Catalog;
use storage::{LogId, WriteMode};

use super::demand::DrainPurpose;
use super::send::sendable_end;
use crate::broker::handle::TenantHandle;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::order::Successor;
use crate::publish::pending_relay::RelayEvent;
use crate::request_context::RequestContext;
use crate::sharding::moves::ParkedRequest;
use crate::sharding::relay::confirmations::AwaitedRelay;
use crate::streams::registry::stream_name;

impl TenantHandle {
    /// Handles `ShardRequest::AwaitPublishes`.
    pub(crate) fn await_publishes(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        stage: PublishStage,
    ) {
        if let Some(parked) = self.parked.get_mut(&reply_to.conn) {
            return parked.push(ParkedRequest::AwaitPublishes(reply_to, stage));
        }
        if matches!(stage, PublishStage::Delivered(_)) {
            return self.on_publishes_stored(cx, reply_to, &stage);
        }

        self.submit_batch(cx.sink);
        // The empty write completes after the earlier ones, unless they wait for the bucket.
        // `on_publishes_stored` awaits those, but only if they belong to this connection.
        cx.submit(Vec::new(), WriteMode::Durable, cx.worker, move |result| match result {
            Ok(_) => RelayEvent::PublishesStored(reply_to, Box::new(stage)).into(),
            Err(error) => EventKind::Reply { reply_to, reply: Reply::Error(write_error(&error)) },
        });
    }

    /// Replies when the stored publishes of a connection have reached `stage`. The request fails if
    /// it would have to wait for a blocked publish, or for a relay that cannot forward its records.
    pub(super) fn on_publishes_stored(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        stage: &PublishStage,
    ) {
        let conn = reply_to.conn;
        // Wait until the results of the connection's writes are handled. Only then does `blocked`
        // below include the publishes of a failed write.
        if self.order.is_pending(conn) {
            let successor = Successor::Stage(reply_to, Box::new(stage.clone()));
            return self.order.add_successor(conn, successor);
        }

        let state = &mut *self.broker.lock();
        let needs_stored = matches!(stage, PublishStage::Stored | PublishStage::Forwarded(_));
        if needs_stored && state.blocked.contains(conn) {
            return cx.reject(reply_to, RequestError::ResourceExhausted);
        }

        // Register the relays that the reply must wait for.
        match stage {
            PublishStage::Stored => {}
            // Wait until the partition's shard has the records that the home has stored for it.
            PublishStage::Forwarded(partition) => {
                if let Some(log) = log_of(&state.catalog, partition)
                    && let Some(relay) = state.relays.ends.get(&log)
                    && let Some(end) =
                        cx.engine().bounds(log).map(|bounds| sendable_end(cx, bounds))
                    && relay.position < end
                {
                    if !relay.is_flowing() {
                        return cx.reject(reply_to, RequestError::ShardUnavailable);
                    }
                    let awaited = AwaitedRelay { log, drain: None, forwarded: end };
                    state.confirmations.wait_for(cx.now.instant, conn, vec![awaited]);
                }
            }
            // Wait until the home has the records that were written directly to these partitions.
            PublishStage::Delivered(partitions) => {
                let logs: Vec<_> = partitions
                    .iter()
                    .filter_map(|partition| log_of(&state.catalog, partition))
                    .collect();
                state.relay_handler().drain(cx, conn, logs.into_iter(), DrainPurpose::Queues);
            }
        }

        state.confirmation_handler().reply_after_relays(cx, reply_to, Reply::Done);
    }
}

fn log_of(catalog: &Catalog, partition: &PartitionRef) -> Option<LogId> {
    let stream = catalog.stream(stream_name(catalog, &partition.stream)?)?;
    stream.logs.get(partition.partition as usize).copied().map(LogId)
}
