//! Translates exchange.* and queue.* methods to broker requests.

use amqp_codec::{ReplyCode, ShortStr, exchange, queue};
use broker_api::{
    BindTarget, Binding, Declare, Delete, ExchangeDeclaration, QueueDeclaration, QueueRequest,
    QueueType, Request,
};
use bytes::Bytes;

use crate::arguments::{self, QueueArguments};
use crate::bind;
use crate::connection::{BindDestination, BindRequest, Continuation, OpenConnection};
use crate::dispatch::unimplemented_method;
use crate::error::{AmqpError, Resource, default_exchange};
use crate::exchange::{
    ExchangeInfo, bind_target, direct_reply_inbox, invalid_name, predeclared, private_binding,
};
use crate::field_map::DIRECT_REPLY_TO;
use crate::handshake::stripped;
use crate::session::Context;

/// The name prefix that is reserved for the server.
const RESERVED: &[u8] = b"amq.";

fn id(class_id: u16, method_id: u16) -> (u16, u16) {
    (class_id, method_id)
}

impl OpenConnection {
    pub(crate) fn exchange_method(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        method: exchange::Method,
    ) -> Result<(), AmqpError> {
        match method {
            exchange::Method::Declare(declare) => self.declare_exchange(cx, number, &declare),
            exchange::Method::Delete(delete) => self.delete_exchange(cx, number, &delete),
            exchange::Method::Bind(bind) => {
                let bind = BindRequest {
                    source: stripped(&bind.source),
                    target: BindDestination::Exchange(stripped(&bind.destination)),
                    key: bind.routing_key.into_bytes(),
                    arguments: bind.arguments,
                    unbind: false,
                    nowait: bind.nowait,
                };
                self.bind(cx, number, bind)
            }
            exchange::Method::Unbind(unbind) => {
                let bind = BindRequest {
                    source: stripped(&unbind.source),
                    target: BindDestination::Exchange(stripped(&unbind.destination)),
                    key: unbind.routing_key.into_bytes(),
                    arguments: unbind.arguments,
                    unbind: true,
                    nowait: unbind.nowait,
                };
                self.bind(cx, number, bind)
            }
            exchange::Method::DeclareOk(_)
            | exchange::Method::DeleteOk(_)
            | exchange::Method::BindOk(_)
            | exchange::Method::UnbindOk(_) => Err(unimplemented_method()),
        }
    }

    pub(crate) fn queue_method(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        method: queue::Method,
    ) -> Result<(), AmqpError> {
        match method {
            queue::Method::Declare(declare) => self.declare_queue(cx, number, declare, None),
            queue::Method::Bind(bind) => {
                let queue = self.queue_name(number, &bind.queue)?;
                let key = binding_key(bind.routing_key, &bind.queue, &queue);
                let bind = BindRequest {
                    source: stripped(&bind.exchange),
                    target: BindDestination::Queue(queue),
                    key,
                    arguments: bind.arguments,
                    unbind: false,
                    nowait: bind.nowait,
                };
                self.bind(cx, number, bind)
            }
            queue::Method::Unbind(unbind) => {
                let queue = self.queue_name(number, &unbind.queue)?;
                let key = binding_key(unbind.routing_key, &unbind.queue, &queue);
                let bind = BindRequest {
                    source: stripped(&unbind.exchange),
                    target: BindDestination::Queue(queue),
                    key,
                    arguments: unbind.arguments,
                    unbind: true,
                    nowait: false,
                };
                self.bind(cx, number, bind)
            }

            queue::Method::Purge(purge) => {
                let name = self.queue_name(number, &purge.queue)?;
                let request = Request::Queue(QueueRequest::Purge(name.clone().into_bytes()));
                let step = Continuation::Purge { name, nowait: purge.nowait };
                let id = id(queue::CLASS_ID, queue::Purge::METHOD_ID);
                self.submit(cx, number, id, step, request);
                Ok(())
            }
            queue::Method::Delete(delete) => {
                let name = self.queue_name(number, &delete.queue)?;
                let request = Request::Queue(QueueRequest::Delete(Delete::Queue {
                    name: name.clone().into_bytes(),
                    if_unused: delete.if_unused,
                    if_empty: delete.if_empty,
                }));
                let step = Continuation::DeleteQueue { name, nowait: delete.nowait };
                let id = id(queue::CLASS_ID, queue::Delete::METHOD_ID);
                self.submit(cx, number, id, step, request);
                Ok(())
            }

            queue::Method::DeclareOk(_)
            | queue::Method::BindOk(_)
            | queue::Method::UnbindOk(_)
            | queue::Method::PurgeOk(_)
            | queue::Method::DeleteOk(_) => Err(unimplemented_method()),
        }
    }

    /// Resolves a queue name. An empty name refers to the last queue declared on the channel.
    pub(crate) fn queue_name(
        &mut self,
        number: u16,
        name: &ShortStr,
    ) -> Result<ShortStr, AmqpError> {
        let name = stripped(name);
        if !name.is_empty() {
            return Ok(name);
        }
        let last = self.channel(number).and_then(|channel| channel.last_queue.clone());
        last.ok_or_else(|| AmqpError::new(ReplyCode::NotFound, "no previously declared queue"))
    }

    fn declare_exchange(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        declare: &exchange::Declare,
    ) -> Result<(), AmqpError> {
        let id = id(exchange::CLASS_ID, exchange::Declare::METHOD_ID);
        let name = stripped(&declare.exchange);
        let nowait = declare.nowait;

        if declare.passive {
            return self.declare_exchange_passively(cx, number, name, nowait);
        }

        let kind = declare.kind.as_bytes();
        let arguments = arguments::exchange(declare.arguments.view(), name.as_bytes(), kind)?;
        if name.is_empty() {
            return Err(default_exchange());
        }
        let object = Resource::Exchange(name.as_bytes());
        arguments::check_size(&object, declare.arguments.view())?;
        let declaration = ExchangeDeclaration {
            name: name.clone().into_bytes(),
            kind: Bytes::copy_from_slice(kind),
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            arguments: arguments.stored,
            options: arguments.options,
            builtin: false,
        };

        // A predeclared exchange can be declared again, although its name is reserved.
        if let Some(existing) = predeclared(name.as_bytes()) {
            let existing = predeclared_declaration(&declaration, &existing);
            if let Some(error) = arguments::exchange_difference(&declaration, &existing) {
                return Err(error);
            }
            return self.send_exchange_declare_ok(cx, number, nowait);
        }
        if name.as_bytes().starts_with(RESERVED) {
            return Err(object.reserved());
        }
        if std::str::from_utf8(name.as_bytes()).is_err() {
            return Err(invalid_name());
        }

        let request = Request::Queue(QueueRequest::Declare(Declare::Exchange(declaration.clone())));
        self.submit(cx, number, id, Continuation::DeclareExchange { declaration, nowait }, request);
        Ok(())
    }

    /// Handles a passive exchange.declare, which only checks that the exchange exists.
    fn declare_exchange_passively(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        name: ShortStr,
        nowait: bool,
    ) -> Result<(), AmqpError> {
        let id = id(exchange::CLASS_ID, exchange::Declare::METHOD_ID);
        if name.is_empty() {
            return Err(default_exchange());
        }
        if predeclared(name.as_bytes()).is_some() {
            return self.send_exchange_declare_ok(cx, number, nowait);
        }
        let request = Request::Queue(QueueRequest::DescribeExchange(name.clone().into_bytes()));
        self.submit(cx, number, id, Continuation::CheckExchange { name, nowait }, request);
        Ok(())
    }

    pub(crate) fn send_exchange_declare_ok(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        nowait: bool,
    ) -> Result<(), AmqpError> {
        if !nowait {
            cx.send(number, exchange::DeclareOk {});
        }
        Ok(())
    }

    fn delete_exchange(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        delete: &exchange::Delete,
    ) -> Result<(), AmqpError> {
        let name = stripped(&delete.exchange);
        if name.is_empty() {
            return Err(default_exchange());
        }
        if name.as_bytes().starts_with(RESERVED) {
            return Err(Resource::Exchange(name.as_bytes()).undeletable());
        }

        let request = Request::Queue(QueueRequest::Delete(Delete::Exchange {
            name: name.clone().into_bytes(),
            if_unused: delete.if_unused,
        }));
        let step = Continuation::DeleteExchange { name, nowait: delete.nowait };
        let id = id(exchange::CLASS_ID, exchange::Delete::METHOD_ID);
        self.submit(cx, number, id, step, request);
        Ok(())
    }

    /// Binds or unbinds a queue or exchange. The source exchange is looked up first, because its
    /// type determines the filter.
    fn bind(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        bind: BindRequest,
    ) -> Result<(), AmqpError> {
        let to_default = matches!(&bind.target, BindDestination::Exchange(name) if name.is_empty());
        if bind.source.is_empty() || to_default {
            return Err(default_exchange());
        }
        arguments::check_size(&Resource::Exchange(bind.source.as_bytes()), bind.arguments.view())?;

        match predeclared(bind.source.as_bytes()) {
            Some(source) => self.bind_from(cx, number, &source, bind),
            None => {
                let request = Request::Queue(QueueRequest::DescribeExchange(
                    bind.source.clone().into_bytes(),
                ));
                let id = bind_id(&bind);
                self.submit(cx, number, id, Continuation::BindFrom(bind), request);
                Ok(())
            }
        }
    }

    /// Continues a bind or unbind once the source exchange is known.
    pub(crate) fn bind_from(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        source: &ExchangeInfo,
        bind: BindRequest,
    ) -> Result<(), AmqpError> {
        let target = match &bind.target {
            BindDestination::Queue(name) => BindTarget::Queue(name.clone().into_bytes()),
            BindDestination::Exchange(name) => bind_target(name),
        };
        let binding: Binding = bind::binding(source, target, &bind.key, bind.arguments.view())?;
        self.submit_binding(cx, number, bind, binding);
        Ok(())
    }

    /// Asks the broker to create or remove one binding.
    pub(crate) fn submit_binding(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        bind: BindRequest,
        binding: Binding,
    ) {
        let next = private_binding(&binding).map(Box::new);
        let request = if bind.unbind {
            Request::Queue(QueueRequest::Unbind(binding))
        } else {
            Request::Queue(QueueRequest::Bind(binding))
        };
        let id = bind_id(&bind);
        self.submit(cx, number, id, Continuation::Bind(bind, next), request);
    }

    /// Sends bind-ok or unbind-ok, unless `nowait` is set.
    pub(crate) fn send_bind_ok(&mut self, cx: &mut Context<'_>, number: u16, bind: &BindRequest) {
        if bind.nowait {
            return;
        }
        match (&bind.target, bind.unbind) {
            (BindDestination::Queue(_), false) => cx.send(number, queue::BindOk {}),
            (BindDestination::Queue(_), true) => cx.send(number, queue::UnbindOk {}),
            (BindDestination::Exchange(_), false) => cx.send(number, exchange::BindOk {}),
            (BindDestination::Exchange(_), true) => cx.send(number, exchange::UnbindOk {}),
        }
    }

    /// Handles queue.declare. `known_default` is the default queue type of the virtual host, if the
    /// broker has named it in its answer to an earlier attempt.
    pub(crate) fn declare_queue(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        declare: queue::Declare,
        known_default: Option<QueueType>,
    ) -> Result<(), AmqpError> {
        let id = id(queue::CLASS_ID, queue::Declare::METHOD_ID);
        let is_first_attempt = known_default.is_none();
        if !declare.passive && is_first_attempt {
            self.node.channel_totals.queues_declared.add(1);
        }

        let nowait = declare.nowait;
        let mut name = stripped(&declare.queue);
        // The pseudo-queue always exists, and reports no messages and one consumer.
        if name.as_bytes() == DIRECT_REPLY_TO {
            self.send_queue_declare_ok(cx, number, &name, nowait, 0, 1);
            return Ok(());
        }

        // The declaration of a direct reply-to address only looks up its inbox.
        let inbox = direct_reply_inbox(name.as_bytes());
        if declare.passive || inbox.is_some() {
            let name = self.queue_name(number, &name)?;
            let request = Request::Queue(QueueRequest::Describe(
                inbox.unwrap_or_else(|| name.clone().into_bytes()),
            ));
            self.submit(cx, number, id, Continuation::CheckQueue { name, nowait }, request);
            return Ok(());
        }

        // A generated name has the reserved prefix too, so the client's name is tested first.
        let reserved = name.as_bytes().starts_with(RESERVED);
        if name.is_empty() {
            name = ShortStr::new(self.names.queue()).unwrap_or_default();
        }
        let declaration = self.queue_declaration(&declare, &name, known_default)?;

        if reserved {
            // A queue with a reserved name can be declared only if it already exists.
            let request = Request::Queue(QueueRequest::Describe(name.into_bytes()));
            let step = Continuation::DeclareReserved { declaration, declare };
            self.submit(cx, number, id, step, request);
        } else {
            let request =
                Request::Queue(QueueRequest::Declare(Declare::Queue(declaration.clone())));
            let step = Continuation::DeclareQueue { declaration, declare };
            self.submit(cx, number, id, step, request);
        }
        Ok(())
    }

    /// Validates queue.declare and converts it to the broker's declaration.
    fn queue_declaration(
        &self,
        declare: &queue::Declare,
        name: &ShortStr,
        known_default: Option<QueueType>,
    ) -> Result<QueueDeclaration, AmqpError> {
        let object = Resource::Queue(name.as_bytes());
        arguments::check_size(&object, declare.arguments.view())?;
        arguments::check_replicas(&object, declare.arguments.view(), &self.node)?;

        let (arguments, default_type) =
            parse_queue_arguments(declare, name.as_bytes(), known_default)?;
        let is_stream = arguments.options.as_ref().is_some_and(|options| options.is_stream);
        if declare.auto_delete && is_stream {
            return Err(object.invalid_property("auto-delete"));
        }

        Ok(QueueDeclaration {
            name: name.clone().into_bytes(),
            // An exclusive queue ends with its connection.
            durable: declare.durable && !declare.exclusive,
            exclusive: declare.exclusive,
            auto_delete: declare.auto_delete,
            arguments: arguments.stored,
            options: arguments.options,
            default_type,
        })
    }

    /// Records the queue as the channel's last declared queue and sends declare-ok, unless `nowait`
    /// is set.
    pub(crate) fn send_queue_declare_ok(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        name: &ShortStr,
        nowait: bool,
        ready: u64,
        consumer_count: u32,
    ) {
        if let Some(channel) = self.channel(number) {
            channel.last_queue = Some(crate::consume::detached(name));
        }
        if !nowait {
            let message_count = u32::try_from(ready).unwrap_or(u32::MAX);
            cx.send(
                number,
                queue::DeclareOk { queue: name.clone(), message_count, consumer_count },
            );
        }
    }
}

/// Validates the arguments of queue.declare. If the queue gets the default type of its virtual
/// host, the result also has the type that was assumed for it.
fn parse_queue_arguments(
    declare: &queue::Declare,
    name: &[u8],
    known_default: Option<QueueType>,
) -> Result<(QueueArguments, Option<QueueType>), AmqpError> {
    let table = declare.arguments.view();
    if !arguments::has_default_type(declare) {
        return Ok((arguments::queue(table, name, declare.durable, declare.exclusive)?, None));
    }

    let parse_as =
        |kind| arguments::queue_of_type(table, name, kind).map(|parsed| (parsed, Some(kind)));
    if let Some(kind) = known_default {
        return parse_as(kind);
    }
    // The first attempt assumes a type for which the arguments are valid.
    parse_as(QueueType::Classic)
        .or_else(|classic_error| parse_as(QueueType::Stream).map_err(|_| classic_error))
}

/// Returns the key of queue.bind or queue.unbind. If the client has sent neither a queue name nor
/// a key, the key is the resolved name of the queue.
fn binding_key(key: ShortStr, sent_name: &ShortStr, resolved_name: &ShortStr) -> Bytes {
    let key = if sent_name.is_empty() && key.is_empty() { resolved_name.clone() } else { key };
    key.into_bytes()
}

fn bind_id(bind: &BindRequest) -> (u16, u16) {
    match (&bind.target, bind.unbind) {
        (BindDestination::Queue(_), false) => id(queue::CLASS_ID, queue::Bind::METHOD_ID),
        (BindDestination::Queue(_), true) => id(queue::CLASS_ID, queue::Unbind::METHOD_ID),
        (BindDestination::Exchange(_), false) => id(exchange::CLASS_ID, exchange::Bind::METHOD_ID),
        (BindDestination::Exchange(_), true) => id(exchange::CLASS_ID, exchange::Unbind::METHOD_ID),
    }
}

/// Returns the declaration of a predeclared exchange, for the equivalence check.
fn predeclared_declaration(
    requested: &ExchangeDeclaration,
    exchange: &ExchangeInfo,
) -> ExchangeDeclaration {
    ExchangeDeclaration {
        kind: Bytes::from_static(exchange.kind.name().as_bytes()),
        durable: true,
        auto_delete: false,
        internal: exchange.internal,
        builtin: true,
        arguments: Bytes::new(),
        options: None,
        ..requested.clone()
    }
}
