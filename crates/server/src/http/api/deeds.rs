//! What callers do to streams, queues, spaces and groups, for the audit log. It is seen in the requests
//! to the broker, so that no handler can forget it.

use std::sync::Arc;
use std::time::Duration;

use broker::{Actor, Broker};
use protocol::{BindTarget, Binding, Declare, Delete, Operation, Request, StreamRef};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::content::text;

/// How long an answer waits for the audit log, so that whoever looks there next finds the event. A disk
/// that hangs holds nobody up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Something that a caller has asked for. It is written down when this is dropped, too: whoever hangs
/// up before the answer may have done it nevertheless.
pub(super) struct AuditedAction {
    broker: Arc<Broker>,
    actor: Actor,
    /// `None` once it is written down, or was refused.
    action: Option<String>,
}

impl AuditedAction {
    /// It is about to be done; `broker` has the audit log.
    pub(super) fn new(broker: Arc<Broker>, actor: Actor, action: String) -> Self {
        Self { broker, actor, action: Some(action) }
    }

    /// Writes it down, unless it was refused.
    pub(super) async fn end(mut self, was_rejected: bool) {
        if was_rejected {
            self.action = None;
        }
        if let Some(writing) = self.write() {
            // A panic there has been told.
            let _ = timeout(WRITE_TIMEOUT, writing).await;
        }
    }

    fn write(&mut self) -> Option<JoinHandle<()>> {
        let action = self.action.take()?;
        let (broker, actor) = (self.broker.clone(), self.actor.clone());
        let now = driver::read_clocks().unix_ms;
        Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = broker.record_audit(actor, now, &action) {
                tracing::warn!(%error, "the audit log takes no events");
            }
        }))
    }
}

impl Drop for AuditedAction {
    fn drop(&mut self) {
        self.write();
    }
}

/// What a request does, in the words of grants, if it is for the audit log.
pub(super) fn describe_request(request: &Request) -> Option<String> {
    let (action, name) = match request {
        Request::Declare(Declare::Stream(stream)) => ("create stream", text(&stream.name)),
        Request::Declare(Declare::Exchange(space)) => ("create space", text(&space.name)),
        Request::Declare(Declare::Queue(queue)) => ("create queue", text(&queue.name)),
        Request::Alter(alter) => ("alter stream", stream(&alter.stream)),
        Request::Delete(Delete::Stream(name)) => ("delete stream", stream(name)),
        Request::Delete(Delete::Exchange { name, .. }) => ("delete space", text(name)),
        Request::Delete(Delete::Queue { name, .. }) => ("delete queue", text(name)),
        Request::PurgeQueue(queue) => ("purge queue", text(queue)),
        // One event counts its partitions, of which there may be thousands.
        Request::PurgeStream(purge) => ("purge stream", stream(&purge.stream)),
        Request::Bind(binding) => ("bind", describe_binding(binding)),
        Request::Unbind(binding) => ("unbind", describe_binding(binding)),
        Request::Coordinator(propose) => match propose.operation {
            Operation::Use => ("alter group", text(&propose.key)),
            Operation::Delete => ("delete group", text(&propose.key)),
            Operation::Describe => return None,
        },
        // Messages and looks are no deeds; changes of users and roles come with their own events.
        Request::Authenticate(_)
        | Request::SelectTenant(_)
        | Request::Publish(_)
        | Request::PublishSystem(_)
        | Request::Append(_)
        | Request::Read(_)
        | Request::ListOffset(..)
        | Request::Subscribe(_)
        | Request::Unsubscribe(_)
        | Request::Tail(_)
        | Request::AttachSession(_)
        | Request::DetachSession(_)
        | Request::PutSessionState(_)
        | Request::Settle(_)
        | Request::Delete(Delete::ExclusiveQueues)
        | Request::DescribeStreams { .. }
        | Request::DescribeQueue(_)
        | Request::DescribeExchange(_)
        | Request::Consume(_)
        | Request::Cancel(_)
        | Request::SetPrefetch { .. }
        | Request::Pull(_)
        | Request::OpenCursor(_)
        | Request::PullCursor(_)
        | Request::CloseCursor(_)
        | Request::InitProducerId
        | Request::DescribePolicy
        | Request::ChangePolicy(_) => return None,
    };
    Some(format!("{action} {name}"))
}

fn stream(stream: &StreamRef) -> String {
    match stream {
        StreamRef::Name(name) => text(name),
        StreamRef::Id(id) => format!("{:032x}", u128::from_be_bytes(*id)),
    }
}

fn describe_binding(binding: &Binding) -> String {
    let (kind, name) = match &binding.target {
        BindTarget::Queue(name) => ("queue", name),
        BindTarget::Exchange(name) => ("space", name),
    };
    format!("{kind} {} to {}", text(name), binding.filter)
}
