//! Declares queues, exchanges and bindings on an in-process AMQP channel. The admin API therefore has
//! the checks and the permissions of that protocol (ADRs 22 and 83).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use admin_api::{Code, ExchangeSpec, QueueSpec};
use broker_api::{Binding, Now, Protocol, QueueRequest, Reply, Request, Session};
use rabbitmq_management::{ApiError, BoxFuture, BrokerClient, Channel};
use serde_json::{Value, json};

use super::{ApiContext, ApiResult, HttpError};

/// The caller's connection to one tenant, for an in-process session.
#[derive(Clone)]
pub(super) struct SessionClient {
    cx: Arc<ApiContext>,
    observed: Arc<Mutex<Observed>>,
}

/// What the requests of a session tell beyond its own answers.
#[derive(Default)]
struct Observed {
    /// The last error of the broker.
    rejection: Option<HttpError>,
    /// The first binding that the session has requested.
    binding: Option<Binding>,
}

impl SessionClient {
    pub(super) fn new(cx: Arc<ApiContext>) -> Self {
        Self { cx, observed: Arc::default() }
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a channel for a request about the resources with these names.
    async fn channel(&self, names: &[&str]) -> ApiResult<Channel> {
        // The session would remove these characters, and act on another name.
        if let Some(name) = names.iter().find(|name| name.contains(['\r', '\n'])) {
            return Err(HttpError::invalid(format!("the name {name:?} has a line break")));
        }
        let tenant = self.cx.broker().tenant().to_string();
        let vhost = if tenant.is_empty() { security::DEFAULT_TENANT } else { &tenant };
        let opened = Channel::open_on(Box::new(self.clone()), self.cx.describe(), vhost).await;
        opened.map_err(|error| self.failed(error))
    }

    /// Converts the exception of a channel. The broker's error has the more exact code.
    fn failed(&self, ApiError { status, reason }: ApiError) -> HttpError {
        let own = if status < 500 { Code::Invalid } else { Code::Unavailable };
        HttpError::new(self.observed().rejection.as_ref().map_or(own, HttpError::code), reason)
    }

    /// Like [`Self::failed`], for the declaration of a resource.
    fn not_declared(&self, error: ApiError, kind: &str, name: &str) -> HttpError {
        // The session looks a reserved name up before it rejects it.
        let rejection = self.observed().rejection.take().filter(|it| !it.is(Code::NotFound));
        match rejection {
            Some(rejection) if error.reason.starts_with("inequivalent") => {
                rejection.for_resource(kind, name).hint(error.reason)
            }
            Some(rejection) => rejection.for_resource(kind, name),
            None => self.failed(error),
        }
    }
}

impl BrokerClient for SessionClient {
    fn request(&self, request: Request) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            if let Request::Queue(QueueRequest::Bind(binding)) = &request {
                self.observed().binding.get_or_insert_with(|| binding.clone());
            }
            self.cx.request(request).await.unwrap_or_else(|error| {
                let reply = Reply::Error(error.broker_error());
                self.observed().rejection = Some(error);
                reply
            })
        })
    }

    fn open(&self, protocol: &dyn Protocol) -> Option<Box<dyn Session>> {
        Some(protocol.open(self.now(), self.cx.protocol_peer().ok()?))
    }

    fn now(&self) -> Now {
        driver::read_clocks()
    }
}

/// Declares a queue whose `arguments` include those for its other settings.
pub(super) async fn queue(cx: Arc<ApiContext>, name: &str, spec: &QueueSpec) -> ApiResult<()> {
    let client = SessionClient::new(cx);
    let mut channel = client.channel(&[name]).await?;
    let declared = rabbitmq_management::declare_queue(&mut channel, name, &json!(spec)).await;
    declared.map_err(|error| client.not_declared(error, "queue", name))
}

/// Declares an exchange.
pub(super) async fn exchange(cx: Arc<ApiContext>, name: &str, to: &ExchangeSpec) -> ApiResult<()> {
    let (client, mut body) = (SessionClient::new(cx), json!(to));
    body["type"] = to.kind.as_str().into();
    let mut channel = client.channel(&[name]).await?;
    let declared = rabbitmq_management::declare_exchange(&mut channel, name, &body).await;
    declared.map_err(|error| client.not_declared(error, "exchange", name))
}

/// Binds a queue or an exchange to the source exchange, and returns the binding.
pub(super) async fn binding(cx: Arc<ApiContext>, to: admin_api::BindingSpec) -> ApiResult<Binding> {
    let (source, kind, name) = match (&to.source, &to.queue, &to.exchange) {
        (Some(source), Some(queue), None) => (source.as_str(), "queue", queue.as_str()),
        (Some(source), None, Some(exchange)) => (source.as_str(), "exchange", exchange.as_str()),
        _ => return Err(HttpError::invalid("specify exactly one of queue and exchange")),
    };
    let client = SessionClient::new(cx);
    let body: Value = json!({ "routing_key": to.key, "arguments": to.arguments });
    let mut channel = client.channel(&[source, name]).await?;
    let bound = rabbitmq_management::bind(&mut channel, source, kind, name, &body).await;
    bound.map_err(|error| client.failed(error))?;
    client.observed().binding.take().ok_or_else(HttpError::unexpected_reply)
}
