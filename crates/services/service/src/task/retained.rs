//! Turns the records that a task writes into retained messages (ADR 112).

use std::collections::HashSet;

use broker_api::{AckLevel, Publish, Request, RequestError};
use model::log_throttle::LogThrottle;
use model::record::{Address, Record};
use model::subject::Subject;

use crate::task::is_record_error;
use crate::{LocalClient, now_ms};

/// The number of retained messages that are written at a time.
const CONCURRENT_WRITES: usize = 256;

static WARNINGS: LogThrottle = LogThrottle::new(10);

/// Sets or clears the retained messages of a batch. Call it before the batch is stored with its
/// position, so that a crash in between repeats it.
///
/// # Errors
///
/// Returns the broker's error, unless its cause is a single record or a limit.
pub async fn set_retained(
    client: &LocalClient,
    records: &[(Subject, Record)],
) -> Result<(), RequestError> {
    // Only the last retained record of each subject needs a write.
    let mut seen = HashSet::new();
    let mut latest = Vec::new();
    for entry @ (subject, record) in records.iter().rev() {
        if record.retain && seen.insert(subject) {
            latest.push(entry);
        }
    }
    latest.reverse();

    for chunk in latest.chunks(CONCURRENT_WRITES) {
        let mut replies = Vec::with_capacity(chunk.len());
        for (subject, record) in chunk {
            let mut publish = Publish::new(Address::shared(subject.clone()), record.clone());
            publish.record.make_persistent();
            publish.ack_level = AckLevel::Stored;
            publish.retain_only = true;
            replies.push((subject, client.send(Request::Publish(publish))));
        }

        for (subject, reply) in replies {
            let Err(error) = reply.await else { continue };
            // The broker counts these rejections, and they must not stop the other records.
            if !is_record_error(&error) && !matches!(error, RequestError::Limit(_)) {
                return Err(error);
            }
            if let Some(suppressed) = WARNINGS.admit(now_ms()) {
                tracing::warn!(suppressed, "failed to retain the message on {subject}: {error}");
            }
        }
    }
    Ok(())
}
