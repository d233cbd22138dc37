//! Manages consumers and key-value buckets with the checks and the permissions of the JetStream API,
//! including the grants for its subjects (ADR 22).

use admin_api::{Code, ConsumerSettings};
use broker_api::{Call, ConsumerName, ConsumerStatus};
use serde_json::Value;

use super::encoding::text;
use super::executor::Executor;
use super::routes::consumers::call_consumer;
use super::{ApiContext, ApiResult, HttpError};
use node::registry::protocols::jetstream_admin::{Action, Client, Error};
#[cfg(feature = "standard")]
use node::registry::protocols::key_value::{Bucket, BucketSettings};
use node::registry::protocols::{StreamName, is_client_consumer};

/// One operation of the caller.
struct Operation<'a> {
    cx: &'a ApiContext,
    executor: Executor<&'a ApiContext>,
    /// The resource, as errors name it.
    object: String,
}

impl<'a> Operation<'a> {
    fn new(cx: &'a ApiContext, object: String) -> Self {
        Self { cx, executor: Executor::new(cx), object }
    }

    fn client(&self) -> ApiResult<Client<'_>> {
        Ok(Client::new(&self.executor, self.cx.protocol_peer()?))
    }

    /// Converts an error of the JetStream API. The broker's code is preferred, as it is more exact.
    fn failed(&self, error: Error) -> HttpError {
        let broker_code = match self.executor.take_rejection() {
            // An error without a cause is not an answer of the broker. Return it unchanged, because
            // its JetStream translation would look like one.
            Some(rejection) if rejection.cause().is_none() => return rejection,
            rejection => rejection.as_ref().map(HttpError::code),
        };

        let (code, reason) = match error {
            Error::InvalidName => (Code::Invalid, "the name is invalid".to_owned()),
            Error::NotAdmitted(subject, cause) => {
                (broker_code.unwrap_or(Code::PermissionDenied), format!("{subject}: {cause}"))
            }
            Error::Api(error) => {
                let code = match error.code {
                    404 => Code::NotFound,
                    503 => broker_code.unwrap_or(Code::Unavailable),
                    // JetStream also has the status 500 for many invalid requests.
                    _ => broker_code.unwrap_or(Code::Invalid),
                };
                (code, error.description)
            }
        };
        HttpError::new(code, format!("{}: {reason}", self.object))
    }
}

/// Creates a key-value bucket, unless it exists with the same settings.
#[cfg(feature = "standard")]
pub(super) async fn create_bucket(
    cx: &ApiContext,
    bucket: &Bucket,
    settings: &BucketSettings,
) -> ApiResult<()> {
    let operation = Operation::new(cx, format!("bucket {:?}", bucket.name()));
    let created = operation.client()?.create_bucket(bucket, settings).await;
    created.map_err(|error| operation.failed(error))
}

/// Deletes a key-value bucket.
#[cfg(feature = "standard")]
pub(super) async fn delete_bucket(cx: &ApiContext, bucket: &Bucket) -> ApiResult<()> {
    let operation = Operation::new(cx, format!("bucket {:?}", bucket.name()));
    let deleted = operation.client()?.delete_bucket(bucket).await;
    deleted.map_err(|error| operation.failed(error))
}

/// A consumer, with the names by which the JetStream API knows it.
#[derive(Debug)]
pub(super) struct JetStreamConsumer {
    stream: String,
    pub(super) name: String,
}

impl JetStreamConsumer {
    /// Names a consumer of a stream that has `partitions` partitions.
    pub(super) fn new(consumer: &ConsumerName, partitions: u32) -> ApiResult<Self> {
        let name = text(&consumer.name);
        let partition = consumer.partition;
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
        let status = call_consumer(cx, consumer, Call::describe_consumer).await?;
        if !is_client_consumer(&status.config.metadata) {
            let name = text(&status.consumer.name);
            let stream = text(&status.consumer.stream);
            let message = format!("{name:?} of stream {stream:?} is not a JetStream consumer");
            let hint = "it holds the position of a group, a mirror or a service";
            return Err(HttpError::conflict(message).hint(hint));
        }
        Ok((Self::new(&status.consumer, status.partitions)?, status))
    }

    /// Returns the configuration.
    pub(super) async fn settings(&self, cx: &ApiContext) -> ApiResult<ConsumerSettings> {
        let operation = self.operation(cx);
        let config = operation.client()?.consumer_config(&self.stream, &self.name).await;
        config.map(settings_of).map_err(|error| operation.failed(error))
    }

    /// Stores a configuration, and returns it with all defaults.
    pub(super) async fn put(
        &self,
        cx: &ApiContext,
        action: Action,
        settings: ConsumerSettings,
    ) -> ApiResult<ConsumerSettings> {
        // The JetStream API would replace another name silently.
        if settings.0.get("name").is_some_and(|name| !name.is_null() && *name != self.name) {
            return Err(HttpError::invalid("the name in the configuration differs from the path"));
        }

        let config = Value::from_iter(settings.0);
        let operation = self.operation(cx);
        let stored =
            operation.client()?.put_consumer(&self.stream, &self.name, &config, action).await;
        stored.map(settings_of).map_err(|error| operation.failed(error))
    }

    /// Makes the consumer continue at an offset.
    pub(super) async fn reset(&self, cx: &ApiContext, offset: u64) -> ApiResult<()> {
        let operation = self.operation(cx);
        let reset = operation.client()?.reset_consumer(&self.stream, &self.name, offset).await;
        reset.map_err(|error| operation.failed(error))
    }

    fn operation<'a>(&self, cx: &'a ApiContext) -> Operation<'a> {
        Operation::new(cx, format!("consumer {:?} of stream {:?}", self.name, self.stream))
    }
}

fn settings_of(config: Value) -> ConsumerSettings {
    let Value::Object(fields) = config else { unreachable!("a configuration is a struct") };
    ConsumerSettings(fields.into_iter().collect())
}
