//! Restores the subject of a message that a stream has stored under a transformed one (ADR 104).
//!
//! A subscriber that reads the log must get the same messages as one that was connected.

use std::sync::Arc;

use broker_api::Message;
use catalog::Catalog;
use model::record::Address;
use model::subject::Subject;
use storage::batch::is_broker_built;
use storage::{LogId, StoredBatch};

use super::target::subject_of_stream;

/// The inverse of the subject transform of one log.
#[derive(Clone, Debug)]
pub(crate) struct InverseTransform {
    /// The stored and the published subject of a client's batch, which has no header for them.
    batches: Option<(Subject, Subject)>,
}

impl InverseTransform {
    /// Returns `None` if the log stores every record under its own subject.
    pub(crate) fn of(catalog: &Catalog, log: LogId) -> Option<Self> {
        let stream = catalog.transforming_stream(log.0)?;
        let Some(transform) = &stream.options.transform else {
            return Some(Self { batches: None });
        };
        // A batch for another captured subject must not pass for one with the stream's own subject.
        let is_unambiguous = |stored: &Subject| {
            let is_captured = stream.filters.iter().any(|filter| filter.matches(stored));
            stream.single_subject().is_some()
                || !(is_captured || transform.source_text().contains('*'))
        };
        let batches = subject_of_stream(&stream.name, Some(stream)).and_then(|published| {
            Some((transform.apply(&published).filter(is_unambiguous)?, published))
        });
        Some(Self { batches })
    }

    /// Gives the messages of clients' batches the published subject that other records store.
    pub(crate) fn complete(&self, batches: &[StoredBatch], messages: &mut [(u64, Arc<Message>)]) {
        let Some((stored, published)) = &self.batches else { return };
        for (offset, message) in messages {
            let batch = batches.get(batches.partition_point(|batch| batch.last < *offset));
            if batch.is_some_and(|batch| !is_broker_built(&batch.bytes))
                && message.subject() == Some(stored)
            {
                let mut record = message.record.clone();
                record.properties_mut().published_subject = Some(published.clone());
                *message = Arc::new(Message::new(message.address.clone(), record, None));
            }
        }
    }
}

/// Returns a stored message as it was published, or `None` if its subject has not changed. It applies
/// only to a log that has an [`InverseTransform`], because other logs can have copies of such records.
pub(crate) fn as_published(message: &Message) -> Option<Arc<Message>> {
    let published = message.record.properties.as_ref()?.published_subject.as_ref()?;
    // Only the subscribers of the shared exchange read logs.
    let address = Address::shared(published.clone());
    (!published.is_private()).then(|| Arc::new(Message::new(address, message.record.clone(), None)))
}
