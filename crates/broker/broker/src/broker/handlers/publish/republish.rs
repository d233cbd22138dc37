//! Publishes a stored record again under the subject that its stream's republish rule gives it.

use broker_api::{Publish, RecordOrigin};
use model::record::{DeliveryGuarantee, Record};
use model::subject::Subject;
use storage::LogId;

use crate::broker::handle::TenantHandle;
use crate::drops::{DropKind, DropLocation, count_drops};
use crate::publish::pending::{AckKind, PendingPublish, PublishOptions, PublishOrigin};
use crate::request_context::RequestContext;
use crate::routing::target::{TargetStream, is_private};

/// Maximum number of times that streams republish one message in a row. It ends a cycle of streams.
const REPUBLISHED_MAX: u8 = 4;

/// The position of a record that has just been committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommittedRecord {
    pub(crate) log: LogId,
    pub(crate) offset: u64,
    /// The offset of the previous record of its subject.
    pub(crate) previous: Option<u64>,
    /// See [`PublishOrigin::Republished`].
    pub(crate) republished: u8,
}

impl TenantHandle {
    /// Republishes the record of a publish, if its stream asks for that.
    pub(super) fn republish_published(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingPublish,
        previous: Option<u64>,
    ) {
        if let Some(stream) = pending.stream().filter(|stream| stream.options.republish.is_some())
            && let Some((log, offset)) = pending.record.position()
            && let Some(subject) = pending.message.subject()
        {
            let republished = pending.options().map_or(0, |options| options.origin.republished());
            let position = CommittedRecord { log, offset, previous, republished };
            let subject = stream.stored_subject(subject);
            let mut record = pending.message.record.clone();
            if pending.ack == AckKind::Position {
                // Only the stream's acknowledgement has made the original persistent.
                record.guarantee = DeliveryGuarantee::AtMostOnce;
            }
            self.republish(cx, stream, &subject, &record, position);
        }
    }

    /// Republishes a record that is stored under `subject`, if it matches the rule of its stream.
    pub(crate) fn republish(
        &mut self,
        cx: &mut RequestContext<'_>,
        stream: &TargetStream,
        subject: &Subject,
        stored: &Record,
        position: CommittedRecord,
    ) {
        let Some(rule) = stream.options.republish.as_deref() else { return };
        let Some(to) = rule.transform.apply(subject) else { return };
        // A record in the log of another stream is not subject to this rule.
        let Some(partition) = stream.logs.iter().position(|log| *log == position.log) else {
            return;
        };

        // Drop the copy if it has been republished too often, or if only a wildcard has made its
        // subject private. A publisher must not reach a private subject in that way.
        let is_unintended = to.is_private() && !is_private(rule.transform.destination());
        if is_unintended || position.republished >= REPUBLISHED_MAX {
            let reason = if is_unintended {
                "its republish rule leads to a private subject"
            } else {
                "it was republished too often; remove the cycle from the republish rules"
            };
            let location = DropLocation::Stream(&stream.name);
            return count_drops(cx, DropKind::RejectedSilently, 1, location, reason);
        }

        let origin = RecordOrigin {
            stream: &stream.name,
            partition: u32::try_from(partition).unwrap_or(u32::MAX),
            partitions: u32::try_from(stream.logs.len()).unwrap_or(u32::MAX),
            subject,
            offset: position.offset,
            previous: position.previous,
            headers_only: rule.headers_only,
        };
        let record = republished_record(cx, &origin, stored);

        let options = PublishOptions::of(PublishOrigin::Republished(position.republished + 1));
        self.publish_admitted(cx, None, options, Publish::new(stream.address_of(to), record));
    }
}

/// Returns the copy of a stored record that is republished. A protocol can add its origin.
#[inline]
fn republished_record(
    cx: &RequestContext<'_>,
    origin: &RecordOrigin<'_>,
    stored: &Record,
) -> Record {
    let mut protocols = cx.shared.protocols.0.iter();
    let annotated = protocols.find_map(|protocol| protocol.republished(origin, stored));
    let mut record = annotated.unwrap_or_else(|| stored.clone());

    if origin.headers_only {
        record.value = Some(bytes::Bytes::new());
    }
    if let Some(properties) = &mut record.properties {
        properties.reply_to = None;
    }
    record.retain = false;
    record.timestamp_ms = cx.now.unix_ms;
    record
}
