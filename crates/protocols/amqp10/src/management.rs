//! RabbitMQ's management over AMQP: requests in the style of HTTP on the link pair `/management`.
//!
//! A request has its method in `subject` and its path in `to`, and a response has its status in
//! `subject`. Changes run as methods of AMQP 0-9-1, so they have the same rules and permissions.

use std::sync::Arc;

use amqp::rules::{self, AmqpError, ExchangeInfo, Resource, SaslResponse};
use amqp_codec::{Method, ReplyCode, ShortStr, Table, TableRef, exchange, queue};
use amqp10_codec::message::{Properties, Property, Section, Sections};
use amqp10_codec::value::{self, Items, Value, Writer};
use broker_api::{
    Authenticate, Authenticated, BindTarget, Call, Calls, Node, Now, QueueStatus, QueueType,
    RequestError,
};
use bytes::{Bytes, BytesMut};
use percent_encoding::percent_decode_str;

use crate::fields::{escaped, to_map, to_table};

/// The connection that sends a request.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) node: Arc<Node>,
    pub(crate) now: Now,
    pub(crate) user: Vec<u8>,
    /// The name of the connection.
    pub(crate) name: Bytes,
    /// The virtual host, unless it is `/`.
    pub(crate) vhost: Option<Bytes>,
}

/// The result of a request.
#[derive(Debug)]
pub(crate) struct Response {
    /// The encoded response.
    pub(crate) message: Result<Bytes, AccessError>,
    pub(crate) renewed_login: Option<Authenticated>,
}

/// A failure that gets no response, as in RabbitMQ.
#[derive(Debug)]
pub(crate) enum AccessError {
    /// A permission is missing, which ends the session.
    Unauthorized(String),
    /// The new token is invalid, which closes the connection.
    Token(String),
}

enum Failure {
    Status(u16, String),
    Refused(AccessError),
}

/// The status and the body of a successful response.
enum Success {
    NoContent,
    Map(u16, Writer),
    List(Writer),
}

type Outcome<T = Success> = Result<T, Failure>;

fn invalid(text: impl Into<String>) -> Failure {
    Failure::Status(400, text.into())
}

/// Executes an encoded request.
pub(crate) async fn handle(calls: Calls, caller: Caller, request: Bytes) -> Response {
    let mut handler = Handler { calls, caller, renewed_login: None };
    let mut id = Value::Null;
    let outcome = match Sections::parse(&request) {
        Ok(sections) => {
            id = sections.properties.get(Property::MessageId);
            handler.route(&sections).await
        }
        Err(error) => Err(invalid(error.0)),
    };

    let message = match outcome {
        Ok(Success::NoContent) => Ok(response(id, 204, Value::Null)),
        Ok(Success::Map(status, map)) => Ok(response(id, status, Value::Map(map.items()))),
        Ok(Success::List(list)) => Ok(response(id, 200, Value::List(list.items()))),
        Err(Failure::Status(status, text)) => Ok(response(id, status, string(&text))),
        Err(Failure::Refused(refusal)) => Err(refusal),
    };
    Response { message, renewed_login: handler.renewed_login }
}

fn response(request_id: Value<'_>, status: u16, body: Value<'_>) -> Bytes {
    let status = status.to_string();
    let mut out = BytesMut::new();
    let mut properties = Properties::default();
    properties.set(Property::CorrelationId, request_id);
    properties.set(Property::Subject, string(&status));
    Section::Properties.put_fields(&mut out, &properties.0);

    let version = map(&[("http:response", string("1.1"))]);
    Section::ApplicationProperties.put(&mut out, Value::Map(version.items()));
    Section::AmqpValue.put(&mut out, body);
    out.freeze()
}

fn string(text: &str) -> Value<'_> {
    Value::String(text.as_bytes())
}

fn map(entries: &[(&str, Value<'_>)]) -> Writer {
    let mut map = Writer::default();
    entries.iter().for_each(|(name, value)| map.insert(string(name), *value));
    map
}

fn short(text: Vec<u8>) -> Outcome<ShortStr> {
    ShortStr::new(text).ok_or_else(|| invalid("a name or key is longer than 255 bytes"))
}

/// Decodes the name in a path. AMQP 0-9-1 would replace an empty name and remove line breaks.
fn path_name(segment: &str) -> Outcome<ShortStr> {
    let name: Vec<u8> = percent_decode_str(segment).collect();
    if name.is_empty() || name.contains(&b'\r') || name.contains(&b'\n') {
        return Err(invalid("a name must not be empty or contain a line break"));
    }
    short(name)
}

/// The map in the body of a request.
#[derive(Clone, Copy)]
struct Body<'a>(Items<'a>);

impl<'a> Body<'a> {
    fn of(body: Value<'a>) -> Outcome<Self> {
        let Value::Map(map) = body else {
            return Err(invalid("the body must be a valid map of at most 128 KiB"));
        };
        Ok(Self(map))
    }

    fn flag_or(self, name: &str, default: bool) -> Outcome<bool> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(default),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(_) => Err(invalid(format!("the field '{name}' must be a boolean"))),
        }
    }

    fn text(self, name: &str) -> Outcome<Option<ShortStr>> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text) | Value::Symbol(text)) => short(text.to_vec()).map(Some),
            Some(_) => Err(invalid(format!("the field '{name}' must be a string"))),
        }
    }

    fn arguments(self) -> Outcome<Table> {
        match self.0.get("arguments") {
            None | Some(Value::Null) => Ok(Table::default()),
            Some(Value::Map(map)) => {
                // The conversion omits the entries that a table cannot express.
                let table = to_table(map);
                if table.view().iter().count() != map.pairs().count() {
                    return Err(invalid("an argument has an unsupported name or type"));
                }
                Ok(table)
            }
            Some(_) => Err(invalid("the field 'arguments' must be a map")),
        }
    }
}

#[derive(Clone, Copy)]
enum BindingChange {
    Add,
    Remove,
}

/// The binding that a request names.
struct BindingSpec {
    source: ShortStr,
    destination: ShortStr,
    is_to_queue: bool,
    routing_key: ShortStr,
    arguments: Table,
}

impl BindingSpec {
    /// `names` are those of the source, the destination queue, the destination exchange and the key.
    fn new(names: [Outcome<Option<ShortStr>>; 4], arguments: Table) -> Outcome<Self> {
        let [source, queue, exchange, key] = names;
        let queue = queue?.filter(|name| !name.is_empty());
        let is_to_queue = queue.is_some();
        let (Some(source), Some(destination)) = (source?, queue.or(exchange?)) else {
            return Err(invalid("a binding needs a source and a destination"));
        };
        let routing_key = key?.unwrap_or_default();
        Ok(Self { source, destination, is_to_queue, routing_key, arguments })
    }

    fn from_body(body: Body<'_>) -> Outcome<Self> {
        let names = ["source", "destination_queue", "destination_exchange", "binding_key"];
        Self::new(names.map(|name| body.text(name)), body.arguments()?)
    }

    /// Parses a location or a query. Clients treat `args` as opaque, so it is the encoded table.
    fn from_parameters(text: &str, separator: char) -> Outcome<Self> {
        let get = |name: &str| {
            let mut pairs = text.split(separator);
            let value = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
            Some(percent_decode_str(value).collect::<Vec<u8>>())
        };
        let arguments = Table::checked(get("args").unwrap_or_default().into())
            .map_err(|_| invalid("'args' is invalid; use a location from GET /bindings"))?;
        let names = ["src", "dstq", "dste", "key"];
        Self::new(names.map(|name| get(name).map(short).transpose()), arguments)
    }

    fn into_method(self, change: BindingChange) -> Method {
        let Self { source, destination, is_to_queue, routing_key, arguments } = self;
        let reserved_1 = 0;
        let nowait = false;

        match change {
            BindingChange::Add if is_to_queue => queue::Bind {
                reserved_1,
                queue: destination,
                exchange: source,
                routing_key,
                nowait,
                arguments,
            }
            .into(),
            BindingChange::Remove if is_to_queue => queue::Unbind {
                reserved_1,
                queue: destination,
                exchange: source,
                routing_key,
                arguments,
            }
            .into(),
            BindingChange::Add => {
                exchange::Bind { reserved_1, destination, source, routing_key, nowait, arguments }
                    .into()
            }
            BindingChange::Remove => {
                exchange::Unbind { reserved_1, destination, source, routing_key, nowait, arguments }
                    .into()
            }
        }
    }

    /// Adds the description of the binding with these arguments to a list. Its `location` is the
    /// path with which a client deletes it.
    fn describe(&self, arguments: &Table, list: &mut Writer) {
        let (parameter, field) = match self.is_to_queue {
            true => ("dstq", "destination_queue"),
            false => ("dste", "destination_exchange"),
        };
        let names = [&self.source, &self.destination, &self.routing_key].map(ShortStr::as_bytes);
        let [source, to, key] = names.map(escaped);
        let table = escaped(arguments.as_bytes());
        let location = format!("/bindings/src={source};{parameter}={to};key={key};args={table}");

        let [source, to, key] = names.map(Value::text_or_binary);
        let mut add_entry = |arguments: Items<'_>| {
            let entry = map(&[
                ("source", source),
                (field, to),
                ("binding_key", key),
                ("arguments", Value::Map(arguments)),
                ("location", string(&location)),
            ]);
            list.push(Value::Map(entry.items()));
        };

        // A client finds its binding by comparing the arguments, including their types. The width
        // of integers is not stored, so list the binding with both 64-bit and 32-bit integers.
        let wide = to_map(arguments.view());
        let mut narrow = Writer::default();
        for item in wide.items() {
            let small = if let Value::I64(number) = item { number.try_into().ok() } else { None };
            narrow.push(small.map_or(item, Value::I32));
        }
        add_entry(wide.items());
        if narrow.items() != wide.items() {
            add_entry(narrow.items());
        }
    }
}

struct Handler {
    calls: Calls,
    caller: Caller,
    renewed_login: Option<Authenticated>,
}

impl Handler {
    /// Executes the operation that the method and the path of a request name.
    async fn route(&mut self, request: &Sections<'_>) -> Outcome {
        let method = String::from_utf8_lossy(request.subject().unwrap_or_default());
        let target = String::from_utf8_lossy(request.to().unwrap_or_default());
        let body = value::take(&mut request.body_value().unwrap_or_default()).unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let segments: Vec<&str> = path.splitn(5, '/').collect();

        let change: Method = match (&*method, &segments[..]) {
            ("GET", ["", "queues", name]) => return self.get_queue(&path_name(name)?, 200).await,
            ("PUT", ["", "queues", name]) => {
                return self.put_queue(path_name(name)?, Body::of(body)?).await;
            }
            ("DELETE", ["", "queues", name]) => {
                queue::Delete { queue: path_name(name)?, ..Default::default() }.into()
            }
            ("DELETE", ["", "queues", name, "messages"]) => {
                queue::Purge { queue: path_name(name)?, ..Default::default() }.into()
            }
            ("PUT", ["", "exchanges", name]) => {
                return self.put_exchange(path_name(name)?, Body::of(body)?).await;
            }
            ("DELETE", ["", "exchanges", name]) => {
                exchange::Delete { exchange: path_name(name)?, ..Default::default() }.into()
            }
            ("POST", ["", "bindings"]) => {
                BindingSpec::from_body(Body::of(body)?)?.into_method(BindingChange::Add)
            }
            ("DELETE", ["", "bindings", location]) => {
                BindingSpec::from_parameters(location, ';')?.into_method(BindingChange::Remove)
            }
            ("GET", ["", "bindings"]) => {
                let spec = BindingSpec::from_parameters(&query.replace('+', " "), '&')?;
                return self.get_bindings(&spec).await.map_err(|error| self.failure(error));
            }
            ("PUT", ["", "auth", "tokens"]) => return self.put_token(body).await,
            _ => return Err(invalid(format!("{method} {path} is not a management operation"))),
        };
        self.execute(change).await
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other codes mean an invalid request")]
    fn failure(&self, error: AmqpError) -> Failure {
        let is_denied = error.is_denied();
        let error = error.in_vhost(self.caller.vhost.as_deref()).with_user(&self.caller.user);
        let status = match error.code {
            _ if is_denied => return Failure::Refused(AccessError::Unauthorized(error.text)),
            ReplyCode::AccessRefused => 403,
            ReplyCode::NotFound => 404,
            ReplyCode::PreconditionFailed => 409,
            ReplyCode::ResourceError | ReplyCode::InternalError => 503,
            _ => 400,
        };
        Failure::Status(status, error.text)
    }

    async fn execute(&self, method: impl Into<Method>) -> Outcome {
        let method: Method = method.into();
        let result = rules::execute(&self.calls, &self.caller.node, self.caller.now, method).await;

        let Method::Queue(
            queue::Method::PurgeOk(queue::PurgeOk { message_count })
            | queue::Method::DeleteOk(queue::DeleteOk { message_count }),
        ) = result.map_err(|error| self.failure(error))?
        else {
            return Ok(Success::NoContent);
        };
        Ok(Success::Map(200, map(&[("message_count", Value::U64(message_count.into()))])))
    }

    async fn get_queue(&self, name: &ShortStr, status: u16) -> Outcome {
        let reply = self.calls.call(Call::describe_queue(name.clone().into_bytes())).await;
        let queue = reply.map_err(|cause| {
            let error = Resource::Queue(name.as_bytes()).rejected(&cause);
            self.failure(error.with_method((queue::CLASS_ID, queue::Declare::METHOD_ID)))
        })?;
        Ok(Success::Map(status, self.describe_queue(&queue)))
    }

    fn describe_queue(&self, queue: &QueueStatus) -> Writer {
        let declaration = &queue.declaration;
        let kind = match declaration.options() {
            options if options.is_stream => QueueType::Stream,
            options if options.store_all => QueueType::Quorum,
            _ => QueueType::Classic,
        };
        let table = Table::checked(declaration.arguments.clone()).unwrap_or_default();
        let mut arguments = to_map(table.view());
        if table.view().get("x-queue-type").is_none() {
            arguments.insert(string("x-queue-type"), string(kind.name()));
        }

        // Clients use the leader and the replicas to choose a node, and every node serves every queue.
        let node = &*format!("rabbit@{}", self.caller.node.name);
        map(&[
            ("name", Value::text_or_binary(&declaration.name)),
            ("vhost", Value::text_or_binary(self.caller.vhost.as_deref().unwrap_or(b"/"))),
            // RabbitMQ's clients declare exclusive queues as durable, and expect that flag back.
            ("durable", Value::Bool(declaration.durable || declaration.exclusive)),
            ("auto_delete", Value::Bool(declaration.auto_delete)),
            ("exclusive", Value::Bool(declaration.exclusive)),
            ("type", string(kind.name())),
            ("arguments", Value::Map(arguments.items())),
            ("leader", string(node)),
            ("replicas", Value::Array(Writer::strings([node]).items())),
            ("message_count", Value::U64(queue.ready)),
            ("consumer_count", Value::U32(queue.consumers)),
        ])
    }

    async fn put_queue(&self, name: ShortStr, body: Body<'_>) -> Outcome {
        let declare = queue::Declare {
            queue: name.clone(),
            durable: body.flag_or("durable", true)?,
            exclusive: body.flag_or("exclusive", false)?,
            auto_delete: body.flag_or("auto_delete", false)?,
            arguments: body.arguments()?,
            ..Default::default()
        };

        let status = if self.get_queue(&name, 200).await.is_ok() { 200 } else { 201 };
        self.execute(declare).await?;
        self.get_queue(&name, status).await
    }

    async fn put_exchange(&self, name: ShortStr, body: Body<'_>) -> Outcome {
        let durable = body.flag_or("durable", true)?;
        let declare = exchange::Declare {
            exchange: name,
            kind: body.text("type")?.unwrap_or(ShortStr::from_static("direct")),
            durable,
            auto_delete: body.flag_or("auto_delete", false)?,
            internal: body.flag_or("internal", false)?,
            arguments: body.arguments()?,
            ..Default::default()
        };

        self.execute(declare).await?;
        Ok(Success::NoContent)
    }

    /// Lists the bindings with the source, destination and key of `spec`, with any arguments.
    async fn get_bindings(&self, spec: &BindingSpec) -> Result<Success, AmqpError> {
        let object = Resource::Exchange(spec.source.as_bytes());
        let mut list = Writer::default();
        let mut source = rules::predeclared(spec.source.as_bytes());
        if source.is_none() {
            let request = Call::describe_exchange(spec.source.clone().into_bytes());
            source = match self.calls.call(request).await {
                Ok(status) => ExchangeInfo::of(&status.declaration),
                Err(RequestError::NotFound) => None,
                Err(cause) => return Err(object.rejected(&cause)),
            };
        }
        let Some(source) = source else { return Ok(Success::List(list)) };

        let target = match spec.is_to_queue {
            true => BindTarget::Queue(spec.destination.clone().into_bytes()),
            false => rules::bind_target(&spec.destination),
        };
        // The broker lists bindings by their identity, which is the encoded key followed by the
        // arguments. A binding without arguments therefore shows where they start.
        let key = spec.routing_key.as_bytes();
        let without_arguments = rules::binding(&source, target, key, TableRef::default())?;
        let key_bytes = without_arguments.identity.len();

        let reply = self.calls.call(Call::list_bindings(without_arguments)).await;
        let identities = reply.map_err(|cause| object.rejected(&cause))?;
        for identity in identities {
            let arguments = Table::checked(identity.slice(key_bytes..)).unwrap_or_default();
            spec.describe(&arguments, &mut list);
        }
        Ok(Success::List(list))
    }

    /// Replaces the credentials of the connection before they expire.
    async fn put_token(&mut self, body: Value<'_>) -> Outcome {
        let token = body.as_bytes().ok_or_else(|| invalid("the body must be the token"))?;
        let credentials = SaslResponse::new(&self.caller.user, token).credentials();
        let request = Authenticate::new(credentials, self.caller.name.clone());
        let reply = self.calls.call(Call::authenticate(request)).await;

        if let Ok(identity) = reply
            && (identity.user.is_empty() || identity.user == self.caller.user)
        {
            self.renewed_login = Some(identity);
            return Ok(Success::NoContent);
        }

        let text = "the new token was refused; it must be valid and name the same user and tenant";
        Err(Failure::Refused(AccessError::Token(text.to_owned())))
    }
}
