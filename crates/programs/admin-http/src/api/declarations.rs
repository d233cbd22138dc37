//! Declares queues, exchanges and bindings with the rules and the permissions that they have in AMQP
//! (ADR 22).

use std::sync::Arc;

use admin_api::{Code, ExchangeSpec, QueueSpec};
use broker_api::{Binding, Node, RequestError};

use super::executor::Executor;
use super::{ApiContext, ApiResult, HttpError};
use node::registry::protocols::queue_admin::{
    BindDestination, BindingSpec, Client, Declaration, Error, table,
};

impl From<Error> for HttpError {
    fn from(Error { status, reason }: Error) -> Self {
        Self::new(if status < 500 { Code::Invalid } else { Code::Unavailable }, reason)
    }
}

/// The declarations of one caller.
pub(super) struct Declarations<'a> {
    cx: &'a ApiContext,
    executor: Executor<&'a ApiContext>,
    node: Arc<Node>,
}

impl<'a> Declarations<'a> {
    pub(super) fn new(cx: &'a ApiContext) -> ApiResult<Self> {
        Ok(Self { cx, executor: Executor::new(cx), node: cx.services()?.config.node() })
    }

    /// Declares a queue whose `arguments` include those for its other settings.
    pub(super) async fn queue(&self, name: &str, spec: &QueueSpec) -> ApiResult<()> {
        let declaration = Declaration {
            name: checked_name(name)?,
            durable: spec.durable,
            auto_delete: spec.auto_delete,
            arguments: table(&spec.arguments)?,
        };
        let declared = self.client().declare_queue(declaration).await;
        declared.map_err(|error| self.not_declared(error, "queue", name))
    }

    /// Declares an exchange.
    pub(super) async fn exchange(&self, name: &str, spec: &ExchangeSpec) -> ApiResult<()> {
        let declaration = Declaration {
            name: checked_name(name)?,
            durable: spec.durable,
            auto_delete: spec.auto_delete,
            arguments: table(&spec.arguments)?,
        };
        let declared = self.client().declare_exchange(declaration, &spec.kind, spec.internal).await;
        declared.map_err(|error| self.not_declared(error, "exchange", name))
    }

    /// Binds a queue or an exchange to the source exchange, and returns the binding.
    pub(super) async fn binding(
        &self,
        source: &str,
        spec: &admin_api::BindingSpec,
    ) -> ApiResult<Binding> {
        let destination = match (&spec.queue, &spec.exchange) {
            (Some(queue), None) => BindDestination::Queue(checked_name(queue)?),
            (None, Some(exchange)) => BindDestination::Exchange(checked_name(exchange)?),
            _ => return Err(HttpError::invalid("specify exactly one of queue and exchange")),
        };
        let binding = BindingSpec {
            source: checked_name(source)?,
            destination,
            key: &spec.key,
            arguments: table(&spec.arguments)?,
        };

        let failed = |error: Error| match self.executor.take_rejection() {
            Some(rejection) => HttpError::new(rejection.code(), error.reason),
            None => error.into(),
        };
        self.client().bind(&binding).await.map_err(failed)?;
        self.client().resolve_binding(&binding).await.map_err(failed)
    }

    fn client(&self) -> Client<'_> {
        let vhost = self.cx.broker().tenant().grant_name();
        Client { broker: &self.executor, node: &self.node, vhost, user: self.cx.user() }
    }

    fn not_declared(&self, error: Error, kind: &str, name: &str) -> HttpError {
        let Some(rejection) = self.executor.take_rejection() else { return error.into() };
        match rejection.cause() {
            // A reserved name is looked up before it is rejected.
            Some(RequestError::NotFound) => error.into(),
            // Only the protocol can name the argument that differs.
            Some(RequestError::DifferentQueue(_) | RequestError::DifferentExchange(_)) => {
                rejection.for_resource(kind, name).hint(error.reason)
            }
            Some(_) | None => rejection.for_resource(kind, name),
        }
    }
}

/// Rejects line breaks, because the rules of AMQP would remove them and act on another name.
fn checked_name(name: &str) -> ApiResult<&str> {
    if name.contains(['\r', '\n']) {
        return Err(HttpError::invalid(format!("the name {name:?} has a line break")));
    }
    Ok(name)
}
