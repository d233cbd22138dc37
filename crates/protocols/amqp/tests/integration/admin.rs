//! The operations of the HTTP APIs, against a broker with scripted replies.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use amqp::admin::{BindDestination, BindingSpec, Client, Declaration, Message, table};
use amqp_codec::{PropertyView, Table, TableWriter, Value};
use broker_api::{Node, Now, Reply, Request, RequestError, RequestExecutor};
use bytes::Bytes;
use serde_json::json;

use crate::harness::text;

/// A broker that fails the test if it gets more requests than it has replies.
#[derive(Debug)]
struct ScriptedBroker {
    replies: Mutex<VecDeque<Reply>>,
    node: Arc<Node>,
}

impl ScriptedBroker {
    fn new(replies: Vec<Reply>) -> Self {
        Self { replies: Mutex::new(replies.into()), node: Arc::default() }
    }

    fn rejecting(error: RequestError) -> Self {
        Self::new(vec![Reply::Error(error)])
    }

    fn client(&self) -> Client<'_> {
        Client { broker: self, node: &self.node, vhost: "shop", user: "ada" }
    }
}

impl RequestExecutor for ScriptedBroker {
    fn execute(&self, request: Request) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>> {
        let reply = self.replies.lock().expect("no panic").pop_front();
        Box::pin(std::future::ready(reply.unwrap_or_else(|| panic!("unexpected {request:?}"))))
    }

    fn send_oneway(&self, request: Request) {
        panic!("unexpected {request:?}");
    }

    fn now(&self) -> Now {
        Now { instant: Instant::now(), unix_ms: 0 }
    }
}

fn finish<T>(operation: impl Future<Output = T>) -> T {
    match pin!(operation).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the broker replies at once"),
    }
}

fn message(properties: &PropertyView<'_>) -> Message {
    Message {
        exchange: text(""),
        routing_key: text("jobs"),
        properties: properties.encode(),
        body: Bytes::new(),
    }
}

#[test]
fn denied_declaration_names_the_permission_the_vhost_and_the_user() {
    let broker = ScriptedBroker::rejecting(RequestError::PermissionDenied);
    let queue = Declaration {
        name: "jobs",
        durable: true,
        auto_delete: false,
        arguments: Table::default(),
    };

    let error = finish(broker.client().declare_queue(queue)).expect_err("a denial");
    assert_eq!(error.status, 403);
    assert_eq!(
        error.reason,
        "configure access to queue 'jobs' in vhost 'shop' refused for user 'ada'"
    );
}

#[test]
fn denied_get_names_the_read_permission() {
    let broker = ScriptedBroker::rejecting(RequestError::PermissionDenied);
    let error = finish(broker.client().get("jobs")).expect_err("a denial");
    assert_eq!(error.reason, "read access to queue 'jobs' in vhost 'shop' refused for user 'ada'");
}

#[test]
fn wildcard_binding_fails_when_its_second_request_fails() {
    let broker = ScriptedBroker::new(vec![Reply::Done, Reply::Error(RequestError::NotFound)]);
    let binding = BindingSpec {
        source: "amq.topic",
        destination: BindDestination::Queue("jobs"),
        key: "#",
        arguments: Table::default(),
    };
    assert_eq!(finish(broker.client().bind(&binding)).expect_err("no queue").status, 404);
}

#[test]
fn foreign_user_id_needs_the_impersonator_role() {
    let broker = ScriptedBroker::rejecting(RequestError::NotFound);
    let properties = PropertyView { user_id: Some(b"eve"), ..PropertyView::default() };
    let publish = |roles: &[String]| finish(broker.client().publish(message(&properties), roles));

    assert_eq!(publish(&[]).expect_err("a foreign user").status, 400);
    assert_eq!(publish(&[amqp::rules::IMPERSONATOR.to_owned()]), Ok(false));
}

#[test]
fn publish_fails_when_its_properties_exceed_a_frame() {
    let broker = ScriptedBroker::new(Vec::new());
    let headers = TableWriter::new().with("large", Value::LongStr(&vec![0; 128 << 10]));
    let properties = PropertyView { headers: Some(headers.view()), ..PropertyView::default() };

    let result = finish(broker.client().publish(message(&properties), &[]));
    assert_eq!(result.expect_err("a large frame").status, 400);
}

#[test]
fn table_has_the_depth_limit_of_the_codec() {
    let nested = |depth| (0..depth).fold(json!({}), |inner, _| json!({ "a": inner }));
    let is_accepted = |depth| table(nested(depth).as_object().expect("an object")).is_ok();
    assert!(is_accepted(amqp_codec::table::DEPTH_MAX));
    assert!(!is_accepted(amqp_codec::table::DEPTH_MAX + 1));
}
