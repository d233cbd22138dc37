//! Formats requests, replies and deliveries as text for client traces.

use broker_api::{
    Authenticate, BindTarget, Binding, Close, Credentials, Declare, Delete, Delivery, Reply,
    Request, StreamRef,
};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::subject::Subject;

use crate::transport::close::CloseReason;

/// Returns the subject that a request publishes to.
pub(crate) fn subject(request: &Request) -> Option<&Subject> {
    let Request::Publish(publish) = request else { return None };
    match &publish.to {
        Address::Subject(_, subject) => Some(subject),
        Address::Queue(_) => None,
    }
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn in_exchange(exchange: &Exchange) -> String {
    exchange.name().map(|name| format!(" in {name}")).unwrap_or_default()
}

fn stream(stream: &StreamRef) -> String {
    match stream {
        StreamRef::Name(name) => text(name),
        StreamRef::Id(id) => format!("{:032x}", u128::from_be_bytes(*id)),
    }
}

fn binding(Binding { source, target, filter, .. }: &Binding) -> String {
    let target = match target {
        BindTarget::Queue(name) => format!("queue {}", text(name)),
        BindTarget::Exchange(name) => format!("exchange {}", text(name)),
    };
    format!("{target} to {filter}{}", in_exchange(source))
}

fn authenticate(auth: &Authenticate) -> String {
    let how = match &auth.credentials {
        Credentials::None => "without credentials".to_owned(),
        Credentials::Password { user, .. } => format!("as {}", text(user)),
        Credentials::Token(_) => "with a token".to_owned(),
        Credentials::Nkey { key, .. } => format!("with nkey {}", text(key)),
        Credentials::Sasl { mechanism, .. } => format!("with {}", text(mechanism)),
        Credentials::Verified(login) => format!("again as {}", login.identity.user),
    };
    let client = text(&auth.client);
    let named = if client.is_empty() { client } else { format!(", client {client}") };
    format!("authenticate {how}{named}")
}

fn read(read: &broker_api::Read) -> String {
    let item = |item: &broker_api::ReadItem| {
        format!("{} partition {} from {}", stream(&item.stream), item.partition, item.offset)
    };
    let first: Vec<_> = read.items.iter().take(3).map(item).collect();
    let more = read.items.len() - first.len();
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("read {}{rest}", first.join(", "))
}

fn declare(declare: &Declare) -> String {
    match declare {
        Declare::Stream(stream) => format!("declare stream {}", text(&stream.name)),
        Declare::Exchange(exchange) => format!("declare exchange {}", text(&exchange.name)),
        Declare::Queue(queue) => format!("declare queue {}", text(&queue.name)),
        Declare::View(view) => format!("declare view {}", text(&view.name)),
        Declare::Partitions(add) => format!("add partitions to stream {}", stream(&add.stream)),
    }
}

pub(crate) fn request(request: &Request) -> String {
    match request {
        Request::Authenticate(auth) => authenticate(auth),
        Request::SelectTenant(name) => format!("select tenant {}", text(name)),
        Request::Publish(request) => publish(request),
        Request::PublishSystem(_) => "publish a system event".to_owned(),
        Request::Append(append) => {
            let (to, bytes) = (stream(&append.stream), append.batch.len());
            format!("append to {to} partition {}, {bytes} bytes", append.partition)
        }
        Request::Read(request) => read(request),
        Request::ListOffset(reference, partition, _) => {
            format!("list an offset of {} partition {partition}", stream(reference))
        }
        Request::Subscribe(request) => {
            format!("subscribe {}{}", request.filter, in_exchange(&request.exchange))
        }
        Request::Unsubscribe(number) => format!("unsubscribe {number}"),
        Request::LimitSubscription { number, remaining } => {
            format!("unsubscribe {number} after {remaining} messages")
        }
        Request::Tail(follow) => {
            let (reference, from) =
                (stream(&follow.stream), format!("{:?}", follow.from).to_lowercase());
            format!("tail {} of {reference} from {from}", follow.filter)
        }
        Request::Reread(reread) => format!("read {} messages again", reread.offsets.len()),
        Request::AttachSession(claim) => format!("attach session {}", text(&claim.name)),
        Request::DetachSession(_) => "detach session".to_owned(),
        Request::PutSessionState(_) => "write session state".to_owned(),
        Request::Settle(settle) => {
            format!("settle {} deliveries: {:?}", settle.tags.len(), settle.outcome)
        }
        Request::Declare(request) => declare(request),
        Request::Alter(alter) => format!("alter stream {}", stream(&alter.stream)),
        Request::Delete(Delete::Stream(reference)) => {
            format!("delete stream {}", stream(reference))
        }
        Request::Delete(Delete::Exchange { name, .. }) => format!("delete exchange {}", text(name)),
        Request::Delete(Delete::Queue { name, .. }) => format!("delete queue {}", text(name)),
        Request::Delete(Delete::ExclusiveQueues) => "delete own exclusive queues".to_owned(),
        Request::Bind(bound) => format!("bind {}", binding(bound)),
        Request::Unbind(bound) => format!("unbind {}", binding(bound)),
        Request::DescribeStreams { streams: None, .. } => "list streams".to_owned(),
        Request::DescribeStreams { streams: Some(streams), .. } => {
            let names: Vec<_> = streams.iter().take(10).map(stream).collect();
            format!("describe streams {}", names.join(", "))
        }
        Request::CallService(call) => {
            format!("call {} {}", text(&call.service), text(&call.operation))
        }
        Request::CheckPublishDenies(to)
        | Request::ApiCall(broker_api::ApiCall::Admit(to) | broker_api::ApiCall::Get(to, _)) => {
            match to {
                Address::Subject(_, subject) => format!("call {subject}"),
                Address::Queue(name) => format!("call queue {}", text(name)),
            }
        }
        Request::ApiCall(broker_api::ApiCall::Count { .. }) => "end a call".to_owned(),
        Request::Shard(_) => "route between shards".to_owned(),
        Request::Link(_) => "update link".to_owned(),
        Request::InspectStreams(_) => "inspect streams".to_owned(),
        Request::GetRecords(get) => format!("get records of {}", stream(&get.stream)),
        Request::WriteRecords(write) => format!("write {} records", write.records.len()),
        Request::PublishAtomic(atomic) => {
            format!("publish {} messages atomically", atomic.publishes.len())
        }
        Request::ReadCheckpoint(read) => {
            format!("read a checkpoint of {}", stream(&read.partition.stream))
        }
        Request::FindQueues(_) => "find the queues of a message".to_owned(),
        Request::FindPartition(_) => "find the stream of a subject".to_owned(),
        Request::DescribeQueue(name) => format!("describe queue {}", text(name)),
        Request::DescribeExchange(name) => format!("describe exchange {}", text(name)),
        Request::PurgeQueue(name) => format!("purge queue {}", text(name)),
        Request::PurgeStream(purge) => format!("purge stream {}", stream(&purge.stream)),
        Request::Consume(consume) => format!("consume queue {}", text(&consume.queue)),
        Request::Cancel(number) => format!("cancel consumer {number}"),
        Request::SetPrefetch { prefetch_id, size } => {
            format!("set prefetch to {size} ({prefetch_id})")
        }
        Request::Pull(pull) => format!("pull a message from queue {}", text(&pull.queue)),
        Request::Consumer(request) => {
            let name = &request.consumer;
            format!("use consumer {} of stream {}", text(&name.name), text(&name.stream))
        }
        Request::Coordinator(propose) => {
            format!("{:?} {} {}", propose.operation, text(&propose.coordinator), text(&propose.key))
                .to_lowercase()
        }
        Request::InitProducerId => "request a producer id".to_owned(),
        Request::DescribePolicy => "describe users".to_owned(),
        Request::ChangePolicy(_) => "change users".to_owned(),
    }
}

fn publish(request: &broker_api::Publish) -> String {
    let bytes = request.record.payload().len();
    match &request.to {
        Address::Subject(exchange, subject) => {
            format!("publish {subject}{}, {bytes} bytes", in_exchange(exchange))
        }
        Address::Queue(name) => format!("publish to queue {}, {bytes} bytes", text(name)),
    }
}

/// Describes an error or a successful authentication. Returns `None` for other replies.
pub(crate) fn reply(reply: &Reply) -> Option<String> {
    if let Reply::Error(error) = reply {
        return Some(format!("rejected: {error}"));
    }
    let Reply::Authenticated(identity) = reply else { return None };
    let user = if identity.user.is_empty() {
        String::new()
    } else {
        format!(" as {}", text(&identity.user))
    };
    Some(format!("authenticated{user}"))
}

pub(crate) fn delivery(delivery: &Delivery) -> String {
    let bytes = delivery.message.record.payload().len();
    let subject = delivery.message.subject().map(|subject| format!(" {subject}"));
    let last = if delivery.retained { ", retained" } else { "" };
    format!("receive{}, {bytes} bytes{last}", subject.unwrap_or_default())
}

/// Describes why a connection was closed.
pub(crate) fn close(reason: &CloseReason) -> String {
    match reason {
        CloseReason::Closed(Close::Done) => "closed".to_owned(),
        CloseReason::Closed(Close::Violation(why) | Close::Rejected(why)) => {
            format!("closed: {why}")
        }
        CloseReason::Closed(why) => format!("closed: {why:?}").to_lowercase(),
        CloseReason::PeerClosed => "closed by the client".to_owned(),
        CloseReason::Reset(error) => format!("socket error: {error}"),
        CloseReason::Slow | CloseReason::Stalled => "closed: slow consumer".to_owned(),
        CloseReason::Memory(_) => "closed: low memory".to_owned(),
        CloseReason::Panicked => "closed: internal server error".to_owned(),
        CloseReason::Tls(why) => format!("TLS error: {why}"),
        CloseReason::Gone => "gone".to_owned(),
    }
}
