//! The rules that both versions of AMQP share: exchanges, declarations, logins and properties.

use std::sync::Arc;

use amqp_codec::{Frame, Limits, Method, decode};
use broker_api::{Calls, Node, Now, Outbox, Reply, Seed};
use bytes::BytesMut;

pub use crate::arguments::{
    MILLISECONDS_MAX, SUBSCRIPTION_SELECTOR, SUBSCRIPTION_TOPIC, exclusive_queue,
};
pub use crate::bind::binding;
use crate::connection::OpenConnection;
pub use crate::dead_letter::{deaths, is_history, reason as death_reason};
use crate::dispatch::unimplemented_method;
pub use crate::error::{AmqpError, Resource, too_large, unexpected_reply};
pub use crate::exchange::{
    ExchangeCache, ExchangeInfo, address, bind_target, default_address, exchange_types, origin,
    predeclared, private_binding,
};
pub use crate::field_map::{check as check_properties, split_block};
use crate::handshake::{ClientInfo, TuneParams};
pub use crate::handshake::{IMPERSONATOR, RABBITMQ_VERSION};
pub use crate::jms::{JMS_ARGUMENT, JMS_DEAD_LETTER_QUEUE, JMS_DEFAULT_PRIORITY};
pub use crate::names::NameGenerator;
pub use crate::publish::{Destination, publish_request};
pub use crate::reply::reply_error;
pub use crate::sasl::{SaslError, SaslResponse, read as read_sasl};
pub use crate::session::Context;
pub use crate::settle::{is_of_stream, requeue_all, settle};
pub use crate::stream::{StreamReader, origin as stream_origin};

/// Executes a method of the class `queue` or `exchange`, and returns its response. The method must
/// name its queue, and must not have `nowait`.
///
/// # Errors
///
/// Returns the exception that a 0-9-1 client would get.
pub async fn execute(
    calls: &Calls,
    node: &Arc<Node>,
    now: Now,
    method: impl Into<Method>,
) -> Result<Method, AmqpError> {
    const CHANNEL: u16 = 1;
    let method = method.into();
    let id = method.id();

    // A temporary connection runs the method. It generates no name, so the seed is not used.
    let names = NameGenerator::new(Seed([0; 32]));
    let client = ClientInfo::default();
    let params = TuneParams::default();
    let mut connection = Box::new(OpenConnection::new(node.clone(), names, client, params));
    let mut out = Outbox::new();
    let cx = &mut Context { now, out: &mut out };
    if let Method::Queue(method) = method {
        connection.queue_method(cx, CHANNEL, method)?;
    } else if let Method::Exchange(method) = method {
        connection.exchange_method(cx, CHANNEL, method)?;
    } else {
        return Err(unimplemented_method());
    }

    // Each step of the method waits for one request.
    while let Some(pending) = connection.pending_method.take() {
        let (_, request) = cx.out.requests.drain(..).next().ok_or_else(unexpected_reply)?;
        let reply = calls.call(request).await.unwrap_or_else(Reply::Error);
        let resumed = connection.resume(cx, CHANNEL, pending.step, &reply);
        resumed.map_err(|error| error.with_method(id))?;
    }

    // The connection has written the response as a frame.
    match decode(&mut BytesMut::from(&out.take_bytes()[..]), &Limits::default())? {
        Some(Frame::Method { method, .. }) => Ok(method),
        Some(_) | None => Err(unexpected_reply()),
    }
}
