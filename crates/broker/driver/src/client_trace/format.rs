//! Formats requests, replies and deliveries as text for client traces.

use broker_api::{
    AccessRequest, Authenticate, BindTarget, Binding, Close, Credentials, Declare, Delete,
    Delivery, QueueRequest, ReadRequest, Reply, Request, ServiceRequest, SessionRequest, StreamRef,
    StreamRequest, WriteRequest,
};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::render;
use model::subject::Subject;

use crate::transport::close::CloseReason;

/// Maximum number of partitions, and of streams, that the line of one request names.
const LISTED_PARTITIONS_MAX: usize = 3;
const LISTED_STREAMS_MAX: usize = 10;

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
    broker::exchange_name(exchange).map(|name| format!(" in {name}")).unwrap_or_default()
}

/// Formats a subject, as a routing key if its exchange is a declared one.
fn subject_in(exchange: &Exchange, subject: &Subject) -> String {
    let key = broker::exchange_name(exchange).and_then(|_| render::amqp::to_bytes(subject).ok());
    key.map_or_else(|| subject.to_string(), |key| text(&key)) + &in_exchange(exchange)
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
    let key = filter.to_amqp().map_or_else(|_| filter.to_string(), |key| text(&key));
    format!("{target} to {key}{}", in_exchange(source))
}

fn authenticate(auth: &Authenticate) -> String {
    let how = match &auth.credentials {
        Credentials::None => "without credentials".to_owned(),
        Credentials::Password { user, .. } => format!("as {}", text(user)),
        Credentials::Token(_) => "with a token".to_owned(),
        Credentials::Nkey { key, .. } => format!("with nkey {}", text(key)),
        Credentials::UserJwt(_) => "with a user JWT".to_owned(),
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
    let first: Vec<_> = read.items.iter().take(LISTED_PARTITIONS_MAX).map(item).collect();
    let more = read.items.len() - first.len();
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("read {}{rest}", first.join(", "))
}

fn declare(declare: &Declare) -> String {
    match declare {
        Declare::Exchange(exchange) => format!("declare exchange {}", text(&exchange.name)),
        Declare::Queue(queue) => format!("declare queue {}", text(&queue.name)),
    }
}

/// Returns `false` for the requests of routers and of the driver, which a trace omits.
pub(crate) fn is_from_client(request: &Request) -> bool {
    !matches!(request, Request::Shard(_) | Request::Session(SessionRequest::Report(_)))
}

pub(crate) fn request(request: &Request) -> String {
    match request {
        Request::Publish(request) => publish(request),
        Request::Write(request) => write_request(request),
        Request::Read(request) => read_request(request),
        Request::Stream(request) => stream_request(request),
        Request::Session(request) => session_request(request),
        Request::Queue(request) => queue_request(request),
        Request::Access(request) => access_request(request),
        Request::Service(request) => service_request(request),
        Request::Consumer(request) => {
            let name = &request.consumer;
            format!("use consumer {} of stream {}", text(&name.name), text(&name.stream))
        }
        Request::Shard(_) => "route between shards".to_owned(),
    }
}

fn write_request(request: &WriteRequest) -> String {
    match request {
        WriteRequest::PublishSystem(_) => "publish a system event".to_owned(),
        WriteRequest::Append(append) => {
            let to = stream(&append.stream);
            let bytes = append.batch.len();
            format!("append to {to} partition {}, {bytes} bytes", append.partition)
        }
        WriteRequest::Records(write) => format!("write {} records", write.records.len()),
        WriteRequest::PublishAtomic(atomic) => {
            format!("publish {} messages atomically", atomic.publishes.len())
        }
        WriteRequest::ReadBookmark(read) => {
            format!("read a checkpoint of {}", stream(&read.partition.stream))
        }
        WriteRequest::FindQueues(_) => "find the queues of a message".to_owned(),
        WriteRequest::FindPartition(_) => "find the stream of a subject".to_owned(),
        WriteRequest::Purge(purge) => format!("purge stream {}", stream(&purge.stream)),
    }
}

fn read_request(request: &ReadRequest) -> String {
    match request {
        ReadRequest::Batches(request) => read(request),
        ReadRequest::ListOffset(reference, partition, _) => {
            format!("list an offset of {} partition {partition}", stream(reference))
        }
        ReadRequest::Tail(follow) => {
            let reference = stream(&follow.stream);
            let from = format!("{:?}", follow.from).to_lowercase();
            format!("tail {} of {reference} from {from}", follow.filter)
        }
        ReadRequest::CountReceivers(_) => "count the receivers of a subject".to_owned(),
        ReadRequest::Reread(reread) => format!("read {} messages again", reread.offsets.len()),
        ReadRequest::ApiCall(broker_api::ApiCall::Attempt(action, _)) => {
            format!("attempt to {} a stream", action.as_str())
        }
        ReadRequest::ApiCall(broker_api::ApiCall::Count { .. }) => "end a call".to_owned(),
        ReadRequest::Inspect(_) => "inspect streams".to_owned(),
        ReadRequest::Records(get) => format!("get records of {}", stream(&get.stream)),
        ReadRequest::ApiCall(broker_api::ApiCall::Admit(to) | broker_api::ApiCall::Get(to, _)) => {
            call(to)
        }
    }
}

fn stream_request(request: &StreamRequest) -> String {
    match request {
        StreamRequest::Alter(alter) => format!("alter stream {}", stream(&alter.stream)),
        StreamRequest::Delete(reference) => {
            format!("delete stream {}", stream(reference))
        }
        StreamRequest::Describe { streams: None, .. } => "list streams".to_owned(),
        StreamRequest::Describe { streams: Some(streams), .. } => {
            let names: Vec<_> = streams.iter().take(LISTED_STREAMS_MAX).map(stream).collect();
            format!("describe streams {}", names.join(", "))
        }
        StreamRequest::Declare(stream) => format!("declare stream {}", text(&stream.name)),
        StreamRequest::DeclareView(view) => format!("declare view {}", text(&view.name)),
        StreamRequest::Move(request) => format!("move a partition of {}", text(&request.stream)),
        StreamRequest::InheritDenies(request) => format!("prepare copies to {}", request.subject),
        StreamRequest::ListMoves => "list moves".to_owned(),
        StreamRequest::AddPartitions(add) => {
            format!("add partitions to stream {}", stream(&add.stream))
        }
    }
}

fn session_request(request: &SessionRequest) -> String {
    match request {
        SessionRequest::Subscribe(request) => {
            format!("subscribe {}{}", request.filter, in_exchange(&request.exchange))
        }
        SessionRequest::Unsubscribe(number) => format!("unsubscribe {number}"),
        SessionRequest::LimitSubscription { number, remaining } => {
            format!("unsubscribe {number} after {remaining} messages")
        }
        SessionRequest::Attach(claim) => format!("attach session {}", text(&claim.name)),
        SessionRequest::Detach(_) => "detach session".to_owned(),
        SessionRequest::PutState(_) => "write session state".to_owned(),
        SessionRequest::Settle(settle) => {
            format!("settle {} deliveries: {:?}", settle.tags.len(), settle.outcome)
        }
        SessionRequest::Link(_) => "update link".to_owned(),
        SessionRequest::Report(_) => "report the client".to_owned(),
    }
}

fn queue_request(request: &QueueRequest) -> String {
    match request {
        QueueRequest::Declare(request) => declare(request),
        QueueRequest::Delete(Delete::Exchange { name, .. }) => {
            format!("delete exchange {}", text(name))
        }
        QueueRequest::Delete(Delete::Queue { name, .. }) => format!("delete queue {}", text(name)),
        QueueRequest::Delete(Delete::ExclusiveQueues) => "delete own exclusive queues".to_owned(),
        QueueRequest::Bind(bound) => format!("bind {}", binding(bound)),
        QueueRequest::ListBindings(bound) => format!("list bindings {}", binding(bound)),
        QueueRequest::Unbind(bound) => format!("unbind {}", binding(bound)),
        QueueRequest::Describe(name) => format!("describe queue {}", text(name)),
        QueueRequest::DescribeExchange(name) => format!("describe exchange {}", text(name)),
        QueueRequest::Purge(name) => format!("purge queue {}", text(name)),
        QueueRequest::Consume(consume) => format!("consume queue {}", text(&consume.queue)),
        QueueRequest::Cancel(number) => format!("cancel consumer {number}"),
        QueueRequest::Credit { number, change } => {
            format!("credit of consumer {number}: {change:?}")
        }
        QueueRequest::SetPrefetch { prefetch_id, size } => {
            format!("set prefetch to {size} ({prefetch_id})")
        }
        QueueRequest::Browse(browse) => format!("browse queue {}", text(&browse.queue)),
        QueueRequest::Pull(pull) => format!("pull a message from queue {}", text(&pull.queue)),
    }
}

fn access_request(request: &AccessRequest) -> String {
    match request {
        AccessRequest::Authenticate(auth) => authenticate(auth),
        AccessRequest::SelectTenant(name) => format!("select tenant {}", text(name)),
        AccessRequest::DescribePolicy => "describe users".to_owned(),
        AccessRequest::ChangePolicy(_) => "change users".to_owned(),
    }
}

fn service_request(request: &ServiceRequest) -> String {
    match request {
        ServiceRequest::Call(call) => {
            format!("call {} {}", text(&call.service), text(&call.operation))
        }
        ServiceRequest::Coordinator(propose) => {
            format!("{:?} {} {}", propose.operation, text(&propose.coordinator), text(&propose.key))
                .to_lowercase()
        }
        ServiceRequest::InitProducerId => "request a producer id".to_owned(),
    }
}

fn call(to: &Address) -> String {
    match to {
        Address::Subject(_, subject) => format!("call {subject}"),
        Address::Queue(name) => format!("call queue {}", text(name)),
    }
}

fn publish(request: &broker_api::Publish) -> String {
    let bytes = request.record.payload().len();
    match &request.to {
        Address::Subject(exchange, subject) => {
            format!("publish {}, {bytes} bytes", subject_in(exchange, subject))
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
    let subject = match &delivery.message.address {
        Address::Subject(exchange, subject) => format!(" {}", subject_in(exchange, subject)),
        Address::Queue(_) => String::new(),
    };
    let last = if delivery.retained { ", retained" } else { "" };
    format!("receive{subject}, {bytes} bytes{last}")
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
