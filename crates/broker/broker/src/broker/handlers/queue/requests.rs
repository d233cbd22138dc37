//! Passes each authorized request about queues and exchanges to its handler.

use broker_api::{ClientEventKind, ExchangeStatus, QueueRequest, Reply, RequestError};

use crate::broker::borrow::TopologyHandler;
use crate::broker::handlers::access::admission::Lifetime;
use crate::broker::handlers::access::audit::record_queue;
use crate::broker::handlers::client_events::{describe_consumer, report_subscription};
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::queues::clients::CONSUMER_BYTES;
use crate::request_context::RequestContext;
use crate::streams::registry::is_stream_queue;

impl TopologyHandler<'_> {
    pub(crate) fn queue_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: QueueRequest,
    ) {
        let conn = reply_to.conn;
        match request {
            QueueRequest::Declare(declare) => self.declare(cx, reply_to, declare),
            QueueRequest::Delete(delete) => self.delete(cx, reply_to, delete),
            QueueRequest::Bind(binding) => self.queue_handler().bind(cx, reply_to, binding),
            QueueRequest::Unbind(binding) => self.unbind_request(cx, reply_to, binding),
            QueueRequest::ListBindings(first) => cx.reply(reply_to, self.list_bindings(&first)),

            QueueRequest::Describe(name) => {
                let reply = self.queue_handler().describe_queue(cx, conn, &name);
                cx.reply(reply_to, reply);
            }
            QueueRequest::DescribeExchange(name) => {
                let reply = match self.catalog.exchange(&name) {
                    Some(exchange) => {
                        Reply::Exchange(ExchangeStatus { declaration: exchange.clone() })
                    }
                    None => Reply::Error(RequestError::NotFound),
                };
                cx.reply(reply_to, reply);
            }
            QueueRequest::Purge(name) => {
                let reply = match self.queues.usable(conn, &name) {
                    Ok(_) if is_stream_queue(self.catalog, &name) => {
                        Reply::Error(RequestError::Reserved)
                    }
                    Ok(id) => {
                        record_queue(cx, self.queues, conn, "purge queue", id);
                        Reply::Purged(self.queues.purge(cx, self.timers, id))
                    }
                    Err(error) => Reply::Error(error),
                };
                cx.reply(reply_to, reply);
            }

            QueueRequest::Consume(consume) => {
                let number = consume.number;
                let bytes =
                    CONSUMER_BYTES + consume.selector.as_deref().map_or(0, selector::memory);
                match self.admission().admit(cx, Lifetime::Connection, bytes) {
                    Ok(()) => self.queue_handler().consume(cx, reply_to, consume),
                    Err(error) => cx.reject(reply_to, error),
                }
                // If the request has failed to create a consumer, `describe` finds none, and no
                // event is reported.
                let describe = || describe_consumer(self.queues, conn, number);
                report_subscription(cx, conn, ClientEventKind::Subscribed, describe);
            }
            QueueRequest::Cancel(number) => {
                // The event comes first, because it describes the consumer that is removed.
                let describe = || describe_consumer(self.queues, conn, number);
                report_subscription(cx, conn, ClientEventKind::Unsubscribed, describe);
                self.queue_handler().cancel_request(cx, reply_to, number)
            }

            QueueRequest::SetPrefetch { prefetch_id, size } => {
                self.set_prefetch(cx, reply_to, prefetch_id, size)
            }
            QueueRequest::Credit { number, change } => self.queues.change_credit(
                cx,
                self.timers,
                self.connections,
                reply_to,
                number,
                change,
            ),
            QueueRequest::Browse(browse) => self.queues.start_browse(cx, reply_to, browse),
            QueueRequest::Pull(pull) => self.queue_handler().pull(cx, reply_to, &pull),
        }
    }
}
