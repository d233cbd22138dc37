//! Sends requests to the JetStream API for the caller. The admin API therefore has the checks and the
//! permissions of that API, including the grants for its subjects (ADR 22).

use admin_api::Code;
use broker_api::{ConsumerName, ConsumerOperation, ConsumerStatus, Reply};
use driver::read_clocks;
use serde_json::Value;

use super::encoding::text;
use super::routes::consumers::operate;
use super::{ApiContext, ApiResult, HttpError};
use node::registry::protocols::{LocalCall, StreamName, is_client_consumer};

/// Executes a request and returns its response. `subject` follows `$JS.API.`, and `object` names the
/// resource in an error.
pub(super) async fn call(
    cx: &ApiContext,
    subject: &str,
    body: &Value,
    object: &str,
) -> ApiResult<Value> {
    let mut call = LocalCall::start(read_clocks(), cx.protocol_peer()?, subject, body);
    let mut rejection = None;
    while let Some((id, request)) = call.next_request() {
        let Some(id) = id else {
            cx.send_oneway(request);
            continue;
        };
        let reply = cx.request(request).await.unwrap_or_else(|error| {
            let reply = Reply::Error(error.broker_error());
            rejection = Some(error);
            reply
        });
        call.on_reply(read_clocks(), id, reply);
    }
    let (code, reason) = match (call.finish(), rejection) {
        (Some(Ok(response)), _) => return Ok(response),
        (Some(Err(error)), rejection) => {
            // JetStream also has the status 500 for many invalid requests.
            let code = match (error.code, rejection) {
                (404, _) => Code::NotFound,
                (_, Some(rejection)) => rejection.code(),
                (503, None) => Code::Unavailable,
                (_, None) => Code::Invalid,
            };
            (code, error.description)
        }
        (None, Some(rejection)) if rejection.cause().is_none() => return Err(rejection),
        (None, Some(rejection)) => {
            (rejection.code(), format!("$JS.API.{subject}: {}", rejection.into_message()))
        }
        (None, None) => (Code::Invalid, "the name is invalid".to_owned()),
    };
    Err(HttpError::new(code, format!("{object}: {reason}")))
}

/// A consumer, with the names by which the JetStream API knows it.
#[derive(Debug)]
pub(super) struct JetStreamConsumer {
    pub(super) stream: String,
    pub(super) name: String,
}

impl JetStreamConsumer {
    /// Names a consumer of a stream that has `partitions` partitions.
    pub(super) fn new(consumer: &ConsumerName, partitions: u32) -> ApiResult<Self> {
        let (name, partition) = (text(&consumer.name), consumer.partition);
        if name.contains('.') {
            return Err(HttpError::invalid(format!("consumer name {name:?} must not have a dot")));
        }
        if partition >= partitions {
            let message =
                format!("stream {:?} has no partition {partition}", text(&consumer.stream));
            return Err(HttpError::new(Code::NotFound, message));
        }
        let stream = StreamName::of_partition(consumer.stream.clone(), partition, partitions);
        Ok(Self { stream: stream.to_string(), name })
    }

    /// Returns an existing consumer. One that belongs to another protocol or to a mirror is a conflict.
    pub(super) async fn find(
        cx: &ApiContext,
        consumer: ConsumerName,
    ) -> ApiResult<(Self, ConsumerStatus)> {
        let status = operate(cx, consumer, ConsumerOperation::Describe).await?.consumers.pop();
        let status = status.ok_or_else(HttpError::unexpected_reply)?;
        if !is_client_consumer(&status.config.metadata) {
            let (name, stream) = (text(&status.consumer.name), text(&status.consumer.stream));
            let message = format!("{name:?} of stream {stream:?} is not a JetStream consumer");
            let hint = "it holds the position of a group, a mirror or a service";
            return Err(HttpError::conflict(message).hint(hint));
        }
        Ok((Self::new(&status.consumer, status.partitions)?, status))
    }

    /// Sends `$JS.API.CONSUMER.{verb}` for this consumer.
    pub(super) async fn call(&self, cx: &ApiContext, verb: &str, body: &Value) -> ApiResult<Value> {
        let Self { stream, name } = self;
        let object = format!("consumer {name:?} of stream {stream:?}");
        call(cx, &format!("CONSUMER.{verb}.{stream}.{name}"), body, &object).await
    }
}
