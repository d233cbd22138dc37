//! Finds the results that the output stream refuses, without storing any.

use broker_api::{NewRecord, RequestError, StreamViolation};
use model::record::{Address, Record};
use model::subject::Subject;
use service::LocalClient;
use service::task::{BookmarkSlot, Rejection, Rejections, Target, TaskError, is_record_error};

/// The output stream of a pipeline.
pub(crate) struct OutputCheck<'a> {
    pub(crate) client: &'a LocalClient,
    pub(crate) slot: &'a BookmarkSlot,
}

impl Target<(Subject, Record)> for OutputCheck<'_> {
    async fn send(&mut self, batch: &[(Subject, Record)]) -> Result<Rejections, TaskError> {
        let mut rejections = Vec::new();
        for (index, (to, record)) in batch.iter().enumerate() {
            let record = NewRecord::new(Address::shared(to.clone()), record.clone());
            if let Err(error) = self.slot.check(self.client, vec![record]).await {
                rejections.push((index, refusal(&error)?));
            }
        }
        Ok(rejections)
    }
}

/// Describes the error of a write. Fails unless one result can have caused it.
pub(crate) fn refusal(error: &RequestError) -> Result<Rejection, TaskError> {
    if *error == RequestError::Stream(StreamViolation::WrongStream) {
        let reason = "another stream than the pipeline's output stream captures the result";
        Ok(Rejection::refused(reason.to_owned()))
    } else if is_record_error(error) {
        Ok(Rejection::refused(format!("failed to store the result: {error}")))
    } else {
        Err(TaskError::failed("store the output", error))
    }
}
