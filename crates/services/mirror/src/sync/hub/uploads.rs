//! Stores the batches that sites upload.

use broker_api::{RequestError, StreamViolation};
use model::subject::Subject;
use security::{Action, ResourceKind};
use service::{Caller, MemoryCharge, now_ms};

use super::requests::replies_of;
use super::{Hub, PREFIX, Tenant, summary_of};
use crate::error::CopyError;
use crate::requests::header;
use crate::sync::fitting::publish_fitting;
use crate::sync::frame::{Entry, Progress, Records, Upload};
use crate::sync::parts::{self, PartWriter};
use crate::sync::replies::is_reply;

/// The header that marks a record from the backlog.
const BACKLOG_HEADER: &str = "Sync-Backlog";
/// The header with the site's timestamp of a record that has got the time of the hub instead.
const TIMESTAMP_HEADER: &str = "Sync-Timestamp";
/// The time by which a record can be ahead of the hub's clock and keep its timestamp.
const CLOCK_TOLERANCE_MS: i64 = 1_000;

const WRONG_STREAM: RequestError = RequestError::Stream(StreamViolation::WrongStream);

impl Hub {
    /// Stores an uploaded batch together with the site's bookmark, and returns the progress at
    /// which the site continues. A batch that does not begin at the stored position is ignored.
    pub(super) async fn upload(
        &self,
        caller: &Caller,
        tenant: &Tenant,
        site: &str,
        upload: Upload,
        records: Records,
    ) -> Result<Progress, CopyError> {
        let (mut stored, _) = tenant.bookmark_of(site).await?;
        let before = stored.value.clone();
        let received = before.received(&upload.installation);
        if let Some(progress) = received.conflict(&upload) {
            return Ok(progress);
        }

        let mut entries = records.decode().map_err(CopyError::other)?;
        let mut memory = MemoryCharge::new(caller.memory.clone());
        let bytes: usize =
            entries.iter().map(|(_, entry)| size_of::<Entry>() + entry.memory()).sum();
        memory.try_add(2 * bytes).map_err(CopyError::other)?;
        let total = entries.len() as u64;

        Box::pin(tenant.accept_requests(site, &mut entries)).await?;
        let replies = replies_of(&upload, &entries);
        // This removes the replies, and the entries whose subjects become too long.
        let offsets = self.prefix_entries(caller, site, &mut entries, &upload)?;
        let delivered = Box::pin(self.deliver_replies(caller, tenant, site, replies)).await?;
        let mut skipped = total - entries.len() as u64 - delivered;

        let caller_client =
            if must_publish_as(caller, &entries) { Some(self.connect(caller)?) } else { None };
        let publisher = caller_client.as_ref().unwrap_or(&tenant.client);

        // Try to store the records and the new bookmark in one write. `publish_fitting` leaves out
        // the records that exceed a limit, and returns their number.
        let bookmark = |oversized| before.after(&upload, total, skipped + oversized);
        let mut outcome = publish_fitting(publisher, &mut stored, &entries, bookmark).await;

        // The write fails if other streams capture some records. Then split the batch by partition,
        // and write the part with the bookmark last, so that it covers only stored records.
        if outcome.as_ref().is_err_and(|error| error.is(&WRONG_STREAM)) {
            let reader = &tenant.client;
            let mut parts = parts::split(reader, offsets.into_iter().zip(entries)).await?;
            let last_part = parts.remove(stored.slot.partition()).unwrap_or_default();
            let last_part: Vec<Entry> = last_part.into_iter().map(|(_, entry)| entry).collect();
            let writer =
                PartWriter { reader, publisher, site, upload: &upload, received: &received };
            for (partition, part) in parts {
                skipped += writer.write(partition, part).await?;
            }

            let bookmark = |oversized| before.after(&upload, total, skipped + oversized);
            let client = if last_part.is_empty() { reader } else { publisher };
            outcome = publish_fitting(client, &mut stored, &last_part, bookmark).await;
        }
        skipped += outcome?;

        if stored.value.installations > before.installations.max(1) {
            tracing::info!("site {site} was installed again, and uploads a new buffer");
        }
        if skipped > 0 || !upload.dropped.is_empty() {
            tenant.report_drops(site, &upload.dropped, skipped);
        }
        tenant.update(site, |listed| {
            listed.summary = summary_of(&stored.value);
            listed.replies.on_stored(&upload);
        });
        Ok(stored.value.received(&upload.installation).progress)
    }

    /// Moves records below the prefix of their site, authorizes them, marks those of the backlog
    /// and corrects future timestamps. Replies are removed, and so is a record whose subject becomes
    /// too long. Returns the offsets that the others have in the site's buffer, as far as the upload
    /// lists them.
    fn prefix_entries(
        &self,
        caller: &Caller,
        site: &str,
        entries: &mut Vec<Entry>,
        upload: &Upload,
    ) -> Result<Vec<Option<u64>>, CopyError> {
        let mut sent_offsets = upload.lineage.offsets.iter().cloned().flatten();
        let mut kept_offsets = Vec::with_capacity(entries.len());
        let now_ms = now_ms();
        // The older records, whose upload the site has deferred, are at the end.
        let backlog_start = entries.len().saturating_sub(upload.from_backlog);
        let mut prefixed = Vec::with_capacity(entries.len());

        for (index, (subject, mut record)) in entries.drain(..).enumerate() {
            let offset = sent_offsets.next();
            if is_reply(&subject) {
                continue;
            }
            let name = [PREFIX.as_bytes(), site.as_bytes(), subject.as_bytes()].join(&b'/');
            let Ok(subject) = Subject::from_canonical(name.into()) else { continue };
            self.authorize(caller, &subject)?;

            if index >= backlog_start {
                record.headers.push(header(BACKLOG_HEADER, "true"));
            }
            // Replace a timestamp from the future with the hub's time. A read by time starts at the
            // first record that is late enough, so all such reads would otherwise start at this
            // one.
            if record.timestamp_ms > now_ms + CLOCK_TOLERANCE_MS {
                let site_ms = std::mem::replace(&mut record.timestamp_ms, now_ms);
                record.headers.push(header(TIMESTAMP_HEADER, site_ms.to_string()));
            }

            kept_offsets.push(offset);
            prefixed.push((subject, record));
        }
        *entries = prefixed;
        Ok(kept_offsets)
    }
}

/// Returns `true` if an upload must be published with the identity of its site.
fn must_publish_as(caller: &Caller, entries: &[Entry]) -> bool {
    // Only the broker knows the queues and exchanges that a subject is routed to.
    let has_route_denies = [ResourceKind::Queue, ResourceKind::Exchange]
        .into_iter()
        .any(|kind| caller.permissions.has_deny(Action::Publish, kind));
    // A retained message is delivered only while its publisher has the permission.
    entries.iter().any(|(_, record)| has_route_denies || record.retain)
}
