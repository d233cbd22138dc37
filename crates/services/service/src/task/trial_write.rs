//! Asks whether the stream of a subject takes records, and stores nothing.

use broker_api::{Call, FindPartition, NewRecord, RequestError, StreamViolation};
use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;

use crate::LocalClient;
use crate::task::{BookmarkSlot, TaskError};

/// Checks that `client` can store a record under a subject, for example because its stream is neither
/// sealed nor a read-only copy. The privileged client `system` finds that stream.
///
/// # Errors
///
/// Returns the error with which a task would fail to publish.
pub async fn check_destination(
    system: &LocalClient,
    client: &LocalClient,
    subject: &Subject,
) -> Result<(), TaskError> {
    let failed = |error: RequestError| TaskError::failed(format!("publish to {subject}"), error);

    // A record with a key and without a payload passes compaction and every schema.
    let key = Bytes::from_static(b"test");
    let record = Record { key: Some(key.clone()), ..Record::default() };
    let to = Address::shared(subject.clone());

    let find = FindPartition { to: to.clone(), key: Some(key.clone()) };
    let target = system.send(Call::find_partition(find)).await.map_err(failed)?;
    let (slot, _) = BookmarkSlot::read(system, target.reference(), key).await.map_err(failed)?;
    match slot.check(client, vec![NewRecord::new(to, record)]).await {
        // Only this kind of write needs the record to go to a known partition.
        Ok(()) | Err(RequestError::Stream(StreamViolation::WrongStream)) => Ok(()),
        Err(error) => Err(failed(error)),
    }
}
