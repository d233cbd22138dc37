//! Functions for queue tests that declare, publish, consume, pull and settle.

use broker_api::{
    BindTarget, Binding, Consume, CreditChange, Declare, Delivery, ExchangeDeclaration, Published,
    Pull, QueueDeclaration, QueueOptions, QueueRequest, Reply, Request, SessionRequest, Settle,
    Settlement,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange};

use crate::harness::{TestBroker, conn, message, payload};

pub fn queue(name: &'static str, durable: bool) -> QueueDeclaration {
    QueueDeclaration {
        name: Bytes::from_static(name.as_bytes()),
        durable,
        exclusive: false,
        auto_delete: false,
        arguments: Bytes::new(),
        options: None,
        default_type: None,
    }
}

/// Returns the declaration of a durable queue with options.
pub fn with(name: &'static str, options: QueueOptions) -> QueueDeclaration {
    QueueDeclaration { options: Some(Box::new(options)), ..queue(name, true) }
}

/// Creates a durable queue with options.
pub fn create_queue(broker: &mut TestBroker, name: &'static str, options: QueueOptions) {
    let reply = declare(broker, 1, with(name, options));
    assert!(matches!(reply, Reply::Declared(_)), "{reply:?}");
}

pub fn declare(broker: &mut TestBroker, number: u32, declaration: QueueDeclaration) -> Reply {
    broker
        .request(conn(number), QueueRequest::Declare(Declare::Queue(declaration)))
        .expect("answered")
}

pub fn send(
    broker: &mut TestBroker,
    queue: &'static str,
    body: &str,
    guarantee: DeliveryGuarantee,
) -> Published {
    let mut publish = message("unused", body, guarantee);
    publish.to = Address::Queue(Bytes::from_static(queue.as_bytes()));
    match broker.request(conn(9), Request::Publish(publish)) {
        Some(Reply::Published(published)) => published,
        other => panic!("{other:?}"),
    }
}

pub fn consume(broker: &mut TestBroker, number: u32, queue: &'static str, window: u32) -> Reply {
    broker.request(conn(number), QueueRequest::SetPrefetch { prefetch_id: 1, size: window });
    let consume = Consume {
        number: 1,
        queue: Bytes::from_static(queue.as_bytes()),
        no_ack: false,
        exclusive: false,
        priority: 0,
        prefetch_ids: vec![1],
        needs_credit: false,
        selector: None,
    };
    broker.request(conn(number), QueueRequest::Consume(consume)).expect("answered")
}

/// Starts a consumer of the queue `q` that needs credit, and gives it some.
pub fn consume_with_credit(broker: &mut TestBroker, number: u32, amount: u32) {
    consume_selected(broker, number, amount, None);
}

/// Like [`consume_with_credit`], with a selector.
pub fn consume_selected(broker: &mut TestBroker, number: u32, amount: u32, selector: Option<&str>) {
    let consume = Consume {
        number: 1,
        queue: Bytes::from_static(b"q"),
        no_ack: false,
        exclusive: false,
        priority: 0,
        prefetch_ids: Vec::new(),
        needs_credit: true,
        selector: selector.map(str::to_owned),
    };
    broker.request(conn(number), QueueRequest::Consume(consume));
    broker.request(conn(number), credit(CreditChange::Add(amount)));
}

pub fn credit(change: CreditChange) -> QueueRequest {
    QueueRequest::Credit { number: 1, change }
}

pub fn pull(
    broker: &mut TestBroker,
    number: u32,
    queue: &'static str,
) -> Option<(String, bool, u64)> {
    let pull = Pull { queue: Bytes::from_static(queue.as_bytes()), no_ack: true };
    match broker.request(conn(number), QueueRequest::Pull(pull)) {
        Some(Reply::Pulled(pulled)) => {
            pulled.map(|p| (payload(&p.delivery), p.delivery.redelivered, p.remaining))
        }
        other => panic!("{other:?}"),
    }
}

pub fn binding(source: Exchange, name: &'static str, filter: Filter) -> Binding {
    Binding {
        source,
        target: BindTarget::Queue(Bytes::from_static(name.as_bytes())),
        identity: filter.to_bytes(),
        filter,
        headers: None,
        durable: true,
        weight: 1,
    }
}

pub fn exchange(name: &'static str) -> ExchangeDeclaration {
    ExchangeDeclaration {
        name: Bytes::from_static(name.as_bytes()),
        kind: Bytes::from_static(b"kind"),
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: Bytes::new(),
        builtin: false,
        options: None,
    }
}

/// Publishes to a queue. Returns `false` if a limit rejects the message.
pub fn offer(
    broker: &mut TestBroker,
    queue: &'static str,
    body: &str,
    guarantee: DeliveryGuarantee,
) -> bool {
    let mut publish = message("unused", body, guarantee);
    publish.to = Address::Queue(Bytes::from_static(queue.as_bytes()));
    match broker.request(conn(9), Request::Publish(publish)) {
        Some(Reply::Published(_)) => true,
        Some(Reply::Error(broker_api::RequestError::Limit(_))) => false,
        other => panic!("{other:?}"),
    }
}

/// Pulls one message that needs an acknowledgement.
pub fn take(broker: &mut TestBroker, number: u32, queue: &'static str) -> Option<Delivery> {
    let pull = Pull { queue: Bytes::from_static(queue.as_bytes()), no_ack: false };
    match broker.request(conn(number), QueueRequest::Pull(pull)) {
        Some(Reply::Pulled(pulled)) => pulled.map(|pulled| pulled.delivery),
        other => panic!("{other:?}"),
    }
}

pub fn settle(broker: &mut TestBroker, number: u32, deliveries: &[Delivery], outcome: Settlement) {
    let tags = deliveries.iter().filter_map(|delivery| delivery.tag).collect();
    let reply = broker.request(conn(number), SessionRequest::Settle(Settle { tags, outcome }));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
}

/// Returns the number of ready messages, or `None` if the queue does not exist.
pub fn ready(broker: &mut TestBroker, queue: &'static str) -> Option<u64> {
    let request = Request::Queue(QueueRequest::Describe(Bytes::from_static(queue.as_bytes())));
    match broker.request(conn(1), request) {
        Some(Reply::Queue(status)) => Some(status.ready),
        Some(Reply::Error(broker_api::RequestError::NotFound)) => None,
        other => panic!("{other:?}"),
    }
}

/// Pulls all ready messages and returns their payloads.
pub fn drain(broker: &mut TestBroker, queue: &'static str) -> Vec<String> {
    std::iter::from_fn(|| pull(broker, 1, queue)).map(|(body, ..)| body).collect()
}
