//! Restores the subject of a message that a stream has stored under a transformed one (ADR 104).
//!
//! A subscriber that reads the log must get the same messages as one that was connected.

use std::sync::Arc;

use broker_api::Message;
use catalog::Catalog;
use model::record::Address;
use model::subject::Subject;
use storage::LogId;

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
        let transform = stream.options.transform.as_ref();
        let batches = subject_of_stream(&stream.name, Some(stream))
            .and_then(|published| Some((transform?.apply(&published)?, published)));
        Some(Self { batches })
    }

    /// Returns a stored message as it was published, or `None` if its subject has not changed.
    pub(crate) fn apply(&self, message: &Message) -> Option<Arc<Message>> {
        let stored = message.subject()?;
        let of_batch = self.batches.as_ref().filter(|(known, _)| known == stored);
        let own = message.record.properties.as_ref().and_then(|all| all.published_subject.as_ref());
        let published = own.or(of_batch.map(|(_, published)| published))?;
        // Only the subscribers of the shared exchange read logs.
        let address = Address::shared(published.clone());
        (!published.is_private())
            .then(|| Arc::new(Message::new(address, message.record.clone(), None)))
    }
}
