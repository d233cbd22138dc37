//! Reads stored messages again for a non-durable subscriber that could not buffer them (ADR 42).

use protocol::{ConnId, Delivery, Reply, RequestError, Reread, RereadBatch};
use storage::{LogId, ReadLimits};

use super::publish::deliver::live_delivery;
use crate::broker::handle::BrokerHandle;
use crate::context::EventContext;
use crate::context::batch_cache::StepLimits;
use crate::context::message::{detached, matched_in};
use crate::context::sink::ReplyTo;
use crate::event::EventKind;
use crate::request_context::RequestContext;

/// Approximate maximum bytes that one request reads.
const READ_BYTES: usize = 256 * 1024;
/// Bytes to read per offset if the offsets are close to each other.
const MESSAGE_BYTES: usize = 256;

impl BrokerHandle {
    pub(crate) fn reread(&mut self, cx: &RequestContext<'_>, reply_to: ReplyTo, reread: &Reread) {
        let mut batch = RereadBatch { covered: 0, deliveries: Vec::new() };
        let mut bytes = 0;
        while bytes < READ_BYTES
            && let Some(read) = self.reread_step(cx, reply_to.conn, reread, &mut batch)
        {
            bytes += read;
        }
        let reply = match batch.covered {
            0 => Reply::Error(RequestError::NotFound),
            _ => Reply::Reread(batch),
        };
        // The reply causes the next request, so it waits for the next event-loop iteration.
        cx.post(cx.worker, EventKind::Reply { reply_to, reply });
    }

    /// Reads the next requested offsets and returns the bytes read. Returns `None` if no offset is
    /// left, or if the next one is no longer stored.
    fn reread_step(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        reread: &Reread,
        batch: &mut RereadBatch,
    ) -> Option<usize> {
        let before = batch.covered;
        let rest = reread.offsets.get(before..)?;
        let (from, last) = (*rest.first()?, *rest.last()?);
        let is_dense = last.saturating_sub(from) < 4 * rest.len() as u64;
        let max_bytes = if is_dense { rest.len() * MESSAGE_BYTES } else { 1 };
        let limits = ReadLimits { max_bytes, include_pinned: true };
        let stored = cx.shared.engine.read(LogId(reread.source), from, limits).ok()?;
        let records = usize::try_from(last.saturating_sub(from) + 1).unwrap_or(usize::MAX);
        let step =
            cx.shared.batches.decode(&stored, from, StepLimits { records, bytes: READ_BYTES });
        for (offset, message) in step.messages {
            if reread.offsets.get(batch.covered) != Some(&offset) {
                continue;
            }
            batch.covered += 1;
            // The route leaves out the subscriptions that have ended or are no longer permitted.
            let Some((exchange, subject)) = matched_in(&message) else { continue };
            let mut route = self.subject_route(cx, &exchange, subject);
            if let Some(large) = &route.large {
                let mut own = large.route_to(conn.into());
                cx.shared.authorizer.filter_route(subject, &mut own);
                route = own.into();
            }
            if let Ok(index) = route.live.binary_search_by_key(&conn, |target| target.conn) {
                // A slice would keep the whole read in memory while the message is queued.
                let delivery =
                    live_delivery(&detached(&message), route.live[index].matched.clone());
                batch.deliveries.push(Delivery { settled: true, ..delivery });
            }
        }
        (batch.covered > before).then_some(step.bytes)
    }
}
