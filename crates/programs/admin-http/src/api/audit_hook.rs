//! Records changes to streams, queues, exchanges and groups in the audit log.
//!
//! The events are derived from the broker requests, so that a handler cannot omit them.

use std::sync::Arc;
use std::time::Duration;

use broker::Actor;
use broker_api::{
    BindTarget, Binding, ConsumerOperation, ConsumerRequest, Declare, Delete, Operation, Request,
    StreamRef,
};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::encoding::text;
use crate::ServerStatus;

/// How long a response waits for its audit event. The wait makes the event visible to the caller's
/// next request, and the limit keeps a stalled disk from blocking the response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// An action in progress. It is also recorded when it is dropped, because it may take effect
/// although the caller disconnects before the response.
pub(super) struct AuditedAction {
    status: Arc<ServerStatus>,
    actor: Actor,
    /// `None` once the action has been recorded or rejected.
    action: Option<String>,
}

impl AuditedAction {
    /// Starts an action on the kernel that has this status.
    pub(super) fn new(status: Arc<ServerStatus>, actor: Actor, action: String) -> Self {
        Self { status, actor, action: Some(action) }
    }

    /// Records the action, unless it was rejected.
    pub(super) async fn end(mut self, was_rejected: bool) {
        if was_rejected {
            self.action = None;
        }
        if let Some(writing) = self.write() {
            // The panic hook has already logged a panic of the task.
            let _ = timeout(WRITE_TIMEOUT, writing).await;
        }
    }

    fn write(&mut self) -> Option<JoinHandle<()>> {
        let action = self.action.take()?;
        let (broker, actor) = (self.status.services()?.broker.clone(), self.actor.clone());
        #[cfg(feature = "standard")]
        if let Some(front) = self.status.cluster.get().filter(|_| !broker.is_home()) {
            return Some(tokio::spawn(send_to_shard_0(front.clone(), actor, action)));
        }
        let now = driver::read_clocks().unix_ms;
        Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = broker.record_audit(actor, now, &action) {
                tracing::warn!(%error, "failed to write audit event");
            }
        }))
    }
}

/// Records an action of a data shard on shard 0, which has the audit log.
#[cfg(feature = "standard")]
async fn send_to_shard_0(front: Arc<crate::ClusterFront>, actor: Actor, action: String) {
    use node::cluster::messages::{AdminRequest, receive};

    let (user, address) = (&*actor.identity.user, actor.address);
    let request = AdminRequest::Record { user: user.to_owned(), address, change: action.clone() };
    let sent = async { receive::<()>(&mut front.connect_patiently(0, &request).await?).await };
    if let Err(error) = sent.await {
        tracing::warn!(%error, user, ?address, action, "failed to send an audit event to shard 0");
    }
}

impl Drop for AuditedAction {
    fn drop(&mut self) {
        self.write();
    }
}

/// Describes a request in the terms of grants, or returns `None` if it is not audited.
pub(super) fn describe_request(request: &Request) -> Option<String> {
    let (action, name) = match request {
        Request::Declare(Declare::Stream(stream)) => ("create stream", text(&stream.name)),
        Request::Declare(Declare::Exchange(exchange)) => ("create exchange", text(&exchange.name)),
        Request::Declare(Declare::Queue(queue)) => ("create queue", text(&queue.name)),
        Request::Declare(Declare::View(view)) => ("create view", text(&view.name)),
        Request::Declare(Declare::Partitions(add)) => ("alter stream", stream(&add.stream)),
        Request::Alter(alter) => ("alter stream", stream(&alter.stream)),
        Request::Delete(Delete::Stream(name)) => ("delete stream", stream(name)),
        Request::Delete(Delete::Exchange { name, .. }) => ("delete exchange", text(name)),
        Request::Delete(Delete::Queue { name, .. }) => ("delete queue", text(name)),
        Request::PurgeQueue(queue) => ("purge queue", text(queue)),
        // The partition is omitted, so that the requests for all partitions merge into one event.
        Request::PurgeStream(purge) => ("purge stream", stream(&purge.stream)),
        Request::Bind(binding) => ("bind", describe_binding(binding)),
        Request::Unbind(binding) => ("unbind", describe_binding(binding)),
        Request::Coordinator(propose) => match propose.operation {
            Operation::Use | Operation::Alter => ("alter group", text(&propose.key)),
            Operation::Delete => ("delete group", text(&propose.key)),
            Operation::Transact => ("abort transaction", text(&propose.key)),
            Operation::DescribeTransaction => return None,
            Operation::Configure => ("alter settings", text(&propose.key)),
            Operation::AlterSchema => ("alter schema", text(&propose.key)),
            Operation::DeleteSchema => ("delete schema", text(&propose.key)),
            Operation::Describe | Operation::ReadSettings | Operation::InspectSettings => {
                return None;
            }
        },
        Request::Consumer(request) => describe_consumer(request)?,
        // Messages and queries are not audited. Changes of users and roles create their own events.
        Request::Authenticate(_)
        | Request::SelectTenant(_)
        | Request::Publish(_)
        | Request::PublishAtomic(_)
        | Request::Shard(_)
        | Request::PublishSystem(_)
        | Request::Append(_)
        | Request::Read(_)
        | Request::ListOffset(..)
        | Request::Subscribe(_)
        | Request::Unsubscribe(_)
        | Request::LimitSubscription { .. }
        | Request::Tail(_)
        | Request::Reread(_)
        | Request::CallService(_)
        | Request::AttachSession(_)
        | Request::DetachSession(_)
        | Request::PutSessionState(_)
        | Request::Settle(_)
        | Request::Delete(Delete::ExclusiveQueues)
        | Request::DescribeStreams { .. }
        | Request::CheckPublishDenies(_)
        | Request::ApiCall(_)
        | Request::Link(_)
        | Request::InspectStreams(_)
        | Request::GetRecords(_)
        | Request::WriteRecords(_)
        | Request::ReadCheckpoint(_)
        | Request::FindPartition(_)
        | Request::FindQueues(_)
        | Request::DescribeQueue(_)
        | Request::DescribeExchange(_)
        | Request::Consume(_)
        | Request::Cancel(_)
        | Request::SetPrefetch { .. }
        | Request::Pull(_)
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

fn describe_consumer(request: &ConsumerRequest) -> Option<(&'static str, String)> {
    let ConsumerRequest { consumer, operation, .. } = request;
    let action = if let ConsumerOperation::Pause(until) = operation {
        if until.is_some() { "pause consumer" } else { "resume consumer" }
    } else {
        matches!(operation, ConsumerOperation::Delete | ConsumerOperation::DeleteOwned(_))
            .then_some("delete consumer")?
    };
    Some((action, format!("{} of stream {}", text(&consumer.name), text(&consumer.stream))))
}

fn describe_binding(binding: &Binding) -> String {
    let (kind, name) = match &binding.target {
        BindTarget::Queue(name) => ("queue", name),
        BindTarget::Exchange(name) => ("exchange", name),
    };
    format!("{kind} {} to {}", text(name), binding.filter)
}
