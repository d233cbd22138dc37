//! Restores the subject of a message that a stream has stored under a transformed one (ADR 104).
//!
//! A subscriber that reads the log must get the same messages as one that was connected.

use std::sync::Arc;

use broker_api::Message;
use catalog::Catalog;
use model::record::Address;
use storage::LogId;

/// The inverse of the subject transform of one log. Other logs can have copies of transformed
/// records, which were not published to them under the original subject.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InverseTransform(());

impl InverseTransform {
    /// Returns `None` if the log stores every record under its own subject.
    pub(crate) fn of(catalog: &Catalog, log: LogId) -> Option<Self> {
        catalog.transforming_stream(log.0).map(|_| Self(()))
    }
}

/// Returns a stored message as it was published, or `None` if its subject has not changed. It applies
/// only to a log that has an [`InverseTransform`].
pub(crate) fn as_published(message: &Message) -> Option<Arc<Message>> {
    let published = message.record.properties.as_ref()?.published_subject.as_ref()?;
    // Only the subscribers of the shared exchange read logs.
    let address = Address::shared(published.clone());
    (!published.is_private()).then(|| Arc::new(Message::new(address, message.record.clone(), None)))
}
