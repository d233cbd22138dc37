//! The operations on consumers and key-value buckets that the admin API performs for its caller.
//!
//! They have the checks and the advisories of a client's requests. Each one names the subject of the
//! equivalent request, because a deny for that subject also applies over HTTP (ADR 22).

use broker_api::{ApiCall, Calls, Peer, ReadRequest, Reply, RequestError, RequestExecutor};
use model::record::{Address, Exchange};
use model::subject::Subject;
use serde_json::Value;

pub use crate::consumers::Action;
use crate::consumers::{self, Target};
use crate::error::{ApiError, ErrorCode};
use crate::key_value::{Bucket, BucketSettings};
use crate::objects::PRIVATE_EXCHANGE;
use crate::streams::{self, StreamConfig};
use crate::task::{ApiResult, TaskContext};

/// A failed operation.
#[derive(Debug, PartialEq, Eq)]
pub enum Error {
    /// A name cannot be part of a subject.
    InvalidName,
    /// The broker has not admitted a request to this subject.
    NotAdmitted(String, RequestError),
    /// The error that a client would get.
    Api(ApiError),
}

/// An authenticated caller. Streams are named as in the JetStream API, and the configuration of a
/// consumer is the JSON object that this API defines.
#[derive(Debug)]
pub struct Client<'a> {
    broker: &'a dyn RequestExecutor,
    peer: Peer,
    calls: Calls,
}

#[expect(clippy::missing_errors_doc, reason = "`Error` describes the errors of all methods")]
impl<'a> Client<'a> {
    /// Creates the client for the connection of `peer`.
    pub fn new(broker: &'a dyn RequestExecutor, peer: Peer) -> Self {
        Self { broker, peer, calls: Calls::default() }
    }

    /// Returns the configuration of a consumer.
    pub async fn consumer_config(&self, stream: &str, name: &str) -> Result<Value, Error> {
        let mut cx = self.admit(format!("$JS.API.CONSUMER.INFO.{stream}.{name}")).await?;
        let mut info = self.run(consumers::describe(&mut cx, &Target::new(stream, name))).await?;
        Ok(info["config"].take())
    }

    /// Creates or updates a consumer, and returns its configuration with all defaults.
    pub async fn put_consumer(
        &self,
        stream: &str,
        name: &str,
        config: &Value,
        action: Action,
    ) -> Result<Value, Error> {
        let mut cx = self.admit(format!("$JS.API.CONSUMER.CREATE.{stream}.{name}")).await?;
        let mut info =
            self.run(consumers::put_named(&mut cx, stream, name, config, action)).await?;
        Ok(info["config"].take())
    }

    /// Makes a consumer continue at an offset.
    pub async fn reset_consumer(&self, stream: &str, name: &str, offset: u64) -> Result<(), Error> {
        let mut cx = self.admit(format!("$JS.API.CONSUMER.RESET.{stream}.{name}")).await?;
        let target = Target::new(stream, name);
        self.run(consumers::reset(&mut cx, &target, Some(offset))).await.map(drop)
    }

    /// Creates a bucket, unless it exists with the same settings.
    pub async fn create_bucket(
        &self,
        bucket: &Bucket,
        settings: &BucketSettings,
    ) -> Result<(), Error> {
        let mut cx = self.admit(format!("$JS.API.STREAM.CREATE.{}", bucket.stream())).await?;
        let create = async {
            let config = StreamConfig::of_bucket(bucket, settings)?;
            let (name, config) = streams::check_config(&cx.peer.node, config)?;
            streams::declare(&mut cx, name, config).await
        };
        self.run(create).await.map(drop)
    }

    /// Deletes a bucket with all its keys.
    pub async fn delete_bucket(&self, bucket: &Bucket) -> Result<(), Error> {
        let stream = bucket.stream();
        let mut cx = self.admit(format!("$JS.API.STREAM.DELETE.{stream}")).await?;
        self.run(streams::delete(&mut cx, &stream)).await.map(drop)
    }

    /// Checks that the account has JetStream and that no deny forbids the subject. Returns the
    /// context without which no handler can run.
    async fn admit(&self, subject: String) -> Result<TaskContext, Error> {
        let private = Exchange::named(PRIVATE_EXCHANGE);
        let parsed = Subject::from_tokens(subject.split('.')).map_err(|_| Error::InvalidName)?;
        let admit = ApiCall::Admit(Address::Subject(private.clone(), parsed));

        let Reply::Error(error) = self.broker.execute(ReadRequest::ApiCall(admit).into()).await
        else {
            let unix_ms = self.broker.now().unix_ms;
            return Ok(TaskContext::local(self.peer.clone(), private, self.calls.clone(), unix_ms));
        };

        // `Reserved` is the broker's answer for an account without JetStream.
        let code = if error == RequestError::Reserved {
            ErrorCode::NOT_ENABLED
        } else if error == RequestError::ShardUnavailable {
            ErrorCode::UNAVAILABLE
        } else {
            return Err(Error::NotAdmitted(subject, error));
        };
        self.count(true);
        Err(Error::Api(code.into()))
    }

    async fn run(&self, handler: impl Future<Output = ApiResult>) -> Result<Value, Error> {
        let result = self.calls.run(self.broker, handler).await;
        self.count(result.is_err());
        result.map_err(Error::Api)
    }

    /// Adds an operation to the API statistics of the account.
    fn count(&self, failed: bool) {
        self.broker.send_oneway(ReadRequest::ApiCall(ApiCall::Count { failed }).into());
    }
}
