//! The operations on queues, exchanges and messages that the HTTP APIs perform for their callers.
//! They have the rules and the error texts of a client's methods, but need no session (ADR 83).

use std::sync::Arc;

use amqp_codec::{Limits, Method, Properties, ReplyCode, ShortStr, Table, exchange, queue};
use broker_api::{
    BindTarget, Binding, Call, Calls, DeliveryTag, Node, Pull, Pulled, Request, RequestError,
    RequestExecutor, SessionRequest, Settle, Settlement, Unroutable,
};
use bytes::Bytes;
use serde_json::Value as Json;

use crate::error::{AmqpError, Resource, no_reply_consumer, too_large};
use crate::handshake::{IMPERSONATOR, stripped};
use crate::publish::{Destination, exchange_resource, publish_request, was_routed};
use crate::rules::{self, ExchangeInfo};
use crate::{deliver, field_map, json};

/// The bytes of a content header frame other than its properties (AMQP 0-9-1 §4.2.6.1).
const HEADER_FRAME_OVERHEAD: usize = 20;

/// A failed operation.
#[derive(Debug, PartialEq, Eq)]
pub struct Error {
    /// The HTTP status that stands for the reply code.
    pub status: u16,
    /// The reply text, without the name of the code.
    pub reason: String,
}

impl Error {
    fn invalid(reason: impl Into<String>) -> Self {
        Self { status: 400, reason: reason.into() }
    }
}

/// Converts a name or a key.
///
/// # Errors
///
/// Fails if it is longer than 255 bytes.
pub fn short(text: &str) -> Result<ShortStr, Error> {
    let too_long = || Error::invalid("a name or key is longer than 255 bytes");
    ShortStr::new(text.to_owned()).ok_or_else(too_long)
}

/// Converts arguments or headers.
///
/// # Errors
///
/// Fails if a client could not send the table.
pub fn table<'a>(
    entries: impl IntoIterator<Item = (&'a String, &'a Json)>,
) -> Result<Table, Error> {
    let too_long = || Error::invalid("arguments must be an object with names of up to 255 bytes");
    let table = json::to_table(entries).ok_or_else(too_long)?;
    Table::checked(table.as_bytes().clone())
        .map_err(|_| Error::invalid("the arguments or headers are nested too deeply"))
}

/// The settings that queues and exchanges have in common.
#[derive(Debug)]
pub struct Declaration<'a> {
    /// The name.
    pub name: &'a str,
    /// Whether the resource survives a restart.
    pub durable: bool,
    /// Whether the resource is deleted after its last use.
    pub auto_delete: bool,
    /// The arguments.
    pub arguments: Table,
}

/// The name of the resource to which a binding routes.
#[derive(Clone, Copy, Debug)]
pub enum BindDestination<'a> {
    /// A queue.
    Queue(&'a str),
    /// An exchange.
    Exchange(&'a str),
}

/// A binding as a user describes it.
#[derive(Debug)]
pub struct BindingSpec<'a> {
    /// The name of the source exchange.
    pub source: &'a str,
    /// The destination.
    pub destination: BindDestination<'a>,
    /// The binding key.
    pub key: &'a str,
    /// The arguments.
    pub arguments: Table,
}

/// A message to publish, or one from a queue.
#[derive(Debug)]
pub struct Message {
    /// The exchange, which is empty for the default exchange.
    pub exchange: ShortStr,
    /// The routing key.
    pub routing_key: ShortStr,
    /// The properties.
    pub properties: Properties,
    /// The body.
    pub body: Bytes,
}

/// The result of [`Client::get`].
#[derive(Debug)]
pub struct Received {
    /// The message.
    pub message: Message,
    /// The tag for [`Client::settle`].
    pub tag: Option<DeliveryTag>,
    /// Whether the message has been delivered before.
    pub redelivered: bool,
    /// The number of ready messages that remain in the queue.
    pub remaining: u64,
}

/// An authenticated caller in one virtual host. Each method fails with the exception that an AMQP
/// client would get, or with the reason why a client could not send it.
#[derive(Clone, Copy, Debug)]
pub struct Client<'a> {
    /// The caller's connection to the broker of the virtual host.
    pub broker: &'a dyn RequestExecutor,
    /// The settings of the node.
    pub node: &'a Arc<Node>,
    /// The name of the virtual host, for error texts.
    pub vhost: &'a str,
    /// The user name, which is empty for an anonymous caller.
    pub user: &'a str,
}

#[expect(clippy::missing_errors_doc, reason = "the type describes the errors of all methods")]
impl Client<'_> {
    /// Declares a queue.
    pub async fn declare_queue(&self, declaration: Declaration<'_>) -> Result<(), Error> {
        let Declaration { name, durable, auto_delete, arguments } = declaration;
        let queue = stripped(&short(name)?);
        if queue.is_empty() {
            return Err(Error::invalid("a queue needs a name"));
        }

        let declare =
            queue::Declare { queue, durable, auto_delete, arguments, ..Default::default() };
        self.execute(declare.into()).await
    }

    /// Declares an exchange of the type `kind`.
    pub async fn declare_exchange(
        &self,
        declaration: Declaration<'_>,
        kind: &str,
        internal: bool,
    ) -> Result<(), Error> {
        let Declaration { name, durable, auto_delete, arguments } = declaration;
        let declare = exchange::Declare {
            exchange: short(name)?,
            kind: short(kind)?,
            durable,
            auto_delete,
            internal,
            arguments,
            ..Default::default()
        };
        self.execute(declare.into()).await
    }

    /// Creates a binding.
    pub async fn bind(&self, binding: &BindingSpec<'_>) -> Result<(), Error> {
        let source = short(binding.source)?;
        let routing_key = short(binding.key)?;
        let arguments = binding.arguments.clone();

        let method = match binding.destination {
            BindDestination::Queue(name) => Method::from(queue::Bind {
                queue: short(name)?,
                exchange: source,
                routing_key,
                arguments,
                ..Default::default()
            }),
            BindDestination::Exchange(name) => Method::from(exchange::Bind {
                destination: short(name)?,
                source,
                routing_key,
                arguments,
                ..Default::default()
            }),
        };
        self.execute(method).await
    }

    /// Returns the form in which the broker stores a binding, which depends on the source's type.
    pub async fn resolve_binding(&self, binding: &BindingSpec<'_>) -> Result<Binding, Error> {
        let source = self.find_exchange(&short(binding.source)?).await?;
        let target = match binding.destination {
            BindDestination::Queue(name) => BindTarget::Queue(short(name)?.into_bytes()),
            BindDestination::Exchange(name) => rules::bind_target(&short(name)?),
        };
        rules::binding(&source, target, binding.key.as_bytes(), binding.arguments.view())
            .map_err(|error| self.failed(error))
    }

    /// Executes a method that [`rules::execute`] accepts.
    pub async fn execute(&self, method: Method) -> Result<(), Error> {
        let calls = Calls::default();
        let steps = rules::execute(&calls, self.node, self.broker.now(), method);
        calls.run(self.broker, steps).await.map(drop).map_err(|error| self.failed(error))
    }

    /// Publishes a mandatory message, and returns `true` if it was routed. The caller's `roles` can
    /// allow the `user_id` of another user.
    pub async fn publish(&self, message: Message, roles: &[String]) -> Result<bool, Error> {
        let name = message.exchange.clone();
        let exchange = if name.is_empty() { None } else { Some(self.find_exchange(&name).await?) };
        let request = self.publish_request(message, exchange.as_ref(), roles);
        let reply = self.broker.execute(request.map_err(|error| self.failed(error))?).await;

        let is_default_exchange = exchange.is_none();
        match was_routed(&reply, is_default_exchange) {
            Ok(is_routed) => Ok(is_routed),
            Err(RequestError::Reserved) => Err(self.failed(exchange_resource(&name).internal())),
            Err(
                rejection @ (RequestError::NotFound
                | RequestError::TooLarge(_)
                | RequestError::PermissionDenied),
            ) => Err(self.failed(exchange_resource(&name).rejected(rejection))),
            // A client would get basic.nack, which has no reason.
            Err(_) => Err(Error::invalid(
                "the message was rejected: a queue, the memory or the disk is full",
            )),
        }
    }

    /// Checks a message and builds its request. `None` is the default exchange.
    fn publish_request(
        &self,
        message: Message,
        exchange: Option<&ExchangeInfo>,
        roles: &[String],
    ) -> Result<Request, AmqpError> {
        let key = message.routing_key.as_bytes();
        let address = match exchange {
            Some(exchange) if exchange.internal => {
                return Err(exchange_resource(&message.exchange).internal());
            }
            Some(exchange) => rules::address(&exchange.id, key)?,
            None => rules::default_address(key),
        };

        // Refuse properties that exceed one frame, because they cannot be split for a consumer.
        let frame_bytes = message.properties.as_bytes().len() + HEADER_FRAME_OVERHEAD;
        if frame_bytes > Limits::default().frame_max as usize {
            return Err(AmqpError::new(ReplyCode::FrameError, "frame_too_large"));
        }
        let max_bytes = self.node.limits.message_limit().bytes;
        if message.body.len() > max_bytes {
            return Err(too_large(Some(message.body.len() as u64), max_bytes));
        }

        let view = message.properties.view();
        let is_impersonator = roles.iter().any(|role| role == IMPERSONATOR);
        let required_user_id = if is_impersonator { None } else { Some(self.user_name()) };
        field_map::check(&view, required_user_id)?;
        // Direct reply-to needs a consumer on the publisher's channel, and this caller has none.
        if view.reply_to == Some(field_map::DIRECT_REPLY_TO) {
            return Err(no_reply_consumer());
        }

        let to = Destination {
            address,
            has_bindings: exchange.is_some(),
            is_delayed: exchange.is_some_and(|exchange| exchange.is_delayed),
            unroutable: Unroutable::Returned,
        };
        let unix_ms = self.broker.now().unix_ms;
        let mut publish = publish_request(to, &message.properties, &view, message.body, unix_ms)?;
        // The publish fails if any matching queue is full, even if another one takes the message.
        publish.report_queue_drops = true;
        Ok(Request::Publish(publish))
    }

    /// Takes the next message of a queue, or returns `None` if none is ready. The message is
    /// requeued if the connection ends before it is acknowledged or rejected.
    pub async fn get(&self, queue: &str) -> Result<Option<Received>, Error> {
        let queue = stripped(&short(queue)?).into_bytes();
        let pulled = self.call(Call::pull(Pull { queue: queue.clone(), no_ack: false })).await;
        let pulled =
            pulled.map_err(|error| self.failed(Resource::Queue(&queue).get_rejected(&error)))?;
        let Some(pulled) = pulled else { return Ok(None) };

        let Pulled { delivery, remaining } = *pulled;
        let (exchange, routing_key) = rules::origin(&delivery.message.address);
        let properties = deliver::properties(&delivery, self.broker.now().unix_ms);
        let message = Message {
            exchange: ShortStr::new(Bytes::copy_from_slice(exchange)).unwrap_or_default(),
            routing_key: ShortStr::new(routing_key).unwrap_or_default(),
            properties: Properties::from_stored(properties.into_owned()),
            body: delivery.message.record.value.clone().unwrap_or_default(),
        };
        Ok(Some(Received {
            message,
            tag: delivery.tag,
            redelivered: delivery.redelivered,
            remaining,
        }))
    }

    /// Settles messages. Like basic.ack, it reports no failure, after which they are requeued.
    pub async fn settle(&self, tags: Vec<DeliveryTag>, outcome: Settlement) {
        self.broker.execute(SessionRequest::Settle(Settle { tags, outcome }).into()).await;
    }

    async fn find_exchange(&self, name: &ShortStr) -> Result<ExchangeInfo, Error> {
        if let Some(exchange) = rules::predeclared(name.as_bytes()) {
            return Ok(exchange);
        }

        let resource = Resource::Exchange(name.as_bytes());
        let status = self.call(Call::describe_exchange(name.clone().into_bytes())).await;
        let status = status.map_err(|error| self.failed(resource.rejected(&error)))?;
        ExchangeInfo::of(&status.declaration).ok_or_else(|| self.failed(resource.not_found()))
    }

    async fn call<T>(&self, call: Call<T>) -> Result<T, RequestError> {
        let calls = Calls::default();
        calls.run(self.broker, calls.call(call)).await
    }

    /// RabbitMQ's tools log in as `guest` where this server needs no login.
    fn user_name(&self) -> &[u8] {
        if self.user.is_empty() { b"guest" } else { self.user.as_bytes() }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other codes blame the request")]
    fn failed(&self, error: AmqpError) -> Error {
        let status = match error.code {
            ReplyCode::AccessRefused => 403,
            ReplyCode::NotFound => 404,
            ReplyCode::ResourceError | ReplyCode::InternalError => 503,
            _ => 400,
        };
        let error = error.in_vhost(Some(self.vhost.as_bytes())).with_user(self.user_name());
        Error { status, reason: error.text }
    }
}
