//! A webhook sink whose input is `$SYS/alarms`.
//!
//! An alarm matters most when the disk is full, stalled or has failed. Unlike other sinks, this one
//! therefore reads from memory, and continues if it cannot store its position. The position is the
//! [`AlarmMessage::time_ms`] of the last message that needs no further delivery.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use admin_api::StreamTaskState;
use broker_api::StreamRef;
use model::record::Record;
use model::subject::Subject;
use model::system_subjects::{ALARM_STREAM, ALARMS};
use service::task::{Input, InputRecord, Rejection, Start, TaskError, encode_position};
use service::{AlarmMessage, Backoff, ServiceContext, now_ms};
use tokio::time::timeout;

use crate::Definition;
use crate::connector_client::{ConnectorClient, commit_failed, read_bookmark};
use crate::webhook::WebhookSink;

const FIRST_RETRY: Duration = Duration::from_millis(500);
const LONGEST_RETRY: Duration = Duration::from_secs(30);
/// The time for which a write of the position can delay the next alarm.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which an idle sink checks its permission, and repeats a write that has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns `true` if the alarms are the whole input.
pub(crate) fn reads_alarms(input: &Input) -> bool {
    input.filter.to_string() == ALARMS
}

/// Returns the key of the bookmark with the position.
pub(crate) fn position_key(definition: &Definition) -> String {
    format!("connector/{}/alarms", definition.state_name)
}

/// The part of the sink that outlives an attempt.
#[derive(Debug)]
pub(crate) struct AlarmSink {
    started_ms: i64,
    position_ms: AtomicI64,
}

impl AlarmSink {
    pub(crate) fn new() -> Self {
        Self { started_ms: now_ms(), position_ms: AtomicI64::default() }
    }

    /// Posts each change of an alarm, until the connector loses its permission.
    pub(crate) async fn run(
        &self,
        context: &ServiceContext,
        local: &ConnectorClient,
        input: &Input,
        webhook: WebhookSink<'_>,
    ) -> Result<(), TaskError> {
        let (_, stored) = read_bookmark(&local.system, position_key(&local.definition)).await?;
        let mut stored_ms = stored.and_then(|json| serde_json::from_slice::<i64>(&json).ok());
        let first_ms = match (stored_ms, input.start) {
            // After the clock was set back, a position in the future would hide the new alarms.
            (Some(stored_ms), _) => stored_ms.min(now_ms()),
            (None, Start::New) => self.started_ms - 1,
            (None, Start::First) => 0,
        };
        self.position_ms.fetch_max(first_ms, Ordering::Relaxed);

        let monitor = &local.monitor;
        let mut messages = context.alarm_messages().subscribe();
        let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
        loop {
            authorize(local, input)?;
            let position_ms = self.position_ms.load(Ordering::Relaxed);
            if stored_ms != Some(position_ms) {
                match timeout(STORE_TIMEOUT, store_position(local, position_ms)).await {
                    Ok(Ok(())) => stored_ms = Some(position_ms),
                    outcome => tracing::debug!(?outcome, "failed to store the position of alarms"),
                }
            }

            let mut waiting = messages.borrow_and_update().clone();
            waiting.retain(|message| message.time_ms > position_ms);
            monitor.update(|status| status.backlog = Some(waiting.len() as u64));
            monitor.report_started();
            let Some(next) = waiting.first() else {
                monitor.set_state(StreamTaskState::Running);
                let _ = timeout(CHECK_INTERVAL, messages.changed()).await;
                continue;
            };

            let has_later = waiting.len() > 1;
            if let Err(error) = deliver(local, &webhook, next, has_later).await {
                let delay = backoff.next_delay();
                monitor.report_failure(error, delay);
                tokio::time::sleep(delay).await;
            } else {
                self.position_ms.store(next.time_ms, Ordering::Relaxed);
                backoff.reset();
            }
        }
    }
}

/// Posts a message once, and returns its rejection.
pub(crate) async fn post(
    webhook: &WebhookSink<'_>,
    message: &AlarmMessage,
) -> Result<Option<Rejection>, TaskError> {
    let value = Some(message.json.clone());
    let mut record = Record { value, timestamp_ms: message.time_ms, ..Record::default() };
    record.properties_mut().content_type = Some("application/json".into());
    let subject = Subject::from_tokens(ALARMS.split('/')).expect("the subject is valid");
    let offset = message.time_ms.cast_unsigned();
    let input = InputRecord { partition: 0, epoch: 0, offset, subject, record };
    webhook.post(&[input.into()]).await
}

/// Makes one attempt to post a message. After an error, the message must be posted again.
async fn deliver(
    local: &ConnectorClient,
    webhook: &WebhookSink<'_>,
    message: &AlarmMessage,
    has_later: bool,
) -> Result<(), TaskError> {
    match post(webhook, message).await? {
        None => local.monitor.update(|status| status.sent += 1),
        // The content of one alarm must not block the later ones. Until there is one, the status shows
        // the refusal.
        Some(Rejection::Refused { reason, .. }) if has_later => {
            local.monitor.count_dropped(1, &reason)
        }
        Some(rejection) => return Err(TaskError::other(rejection.describe().summary().to_owned())),
    }
    local.monitor.update(|status| status.received += 1);
    Ok(())
}

/// Checks that the connector could read the stream of alarms.
fn authorize(local: &ConnectorClient, input: &Input) -> Result<(), TaskError> {
    let stream = StreamRef::Name(ALARM_STREAM.into());
    let filter = input.filter.covering();
    let checked =
        local.client.with_handle(|handle, conn| handle.check_reads_all(conn, &stream, filter));
    if checked.is_ok() && local.definition.tenant.is_default() {
        return Ok(());
    }
    let cause = "it needs the default tenant, and a creator who has the grant `describe admin \
                 alarms` and no deny that hides objects, which an alarm could name";
    Err(TaskError::failed("read the alarms", cause).denied())
}

/// Reads the bookmark before each write, because the outcome of the previous write can be unknown.
async fn store_position(local: &ConnectorClient, position_ms: i64) -> Result<(), TaskError> {
    let (mut slot, _) = read_bookmark(&local.system, position_key(&local.definition)).await?;
    let value = encode_position(&position_ms)?;
    slot.write(&local.system, None, Vec::new(), Some(value)).await.map_err(commit_failed)
}
