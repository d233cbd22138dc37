//! Dispatches the frames and methods of an open connection to their handlers.

use amqp_codec::{Frame, Method, ReplyCode, access, basic, channel, confirm, connection, queue};
use broker_api::{
    AccessRequest, Close, Delete, QueueRequest, Request, SessionRequest, Settle, Settlement,
};

use crate::channel::{Channel, ChannelSlot, Expected};
use crate::connection::{Continuation, OpenConnection, PendingMethod, UncheckedPublishes};
use crate::error::{AmqpError, not_implemented, unexpected_frame};
use crate::session::{Context, Termination};

impl OpenConnection {
    /// Handles one frame. The content of a header or a body is moved out of `frame`. A method stays
    /// unchanged, so that the caller can reuse a decoded basic.publish.
    pub(crate) fn on_frame(
        &mut self,
        cx: &mut Context<'_>,
        frame: &mut Frame,
    ) -> Result<(), Termination> {
        let channel_number = match frame {
            Frame::Heartbeat => return Ok(()),
            Frame::Method { channel: 0, method } => {
                return self.execute_after_publishes(cx, 0, method.clone());
            }
            Frame::Header { channel: 0, .. } | Frame::Body { channel: 0, .. } => {
                return Err(unexpected_frame("content on channel 0").into());
            }
            Frame::Method { channel, .. }
            | Frame::Header { channel, .. }
            | Frame::Body { channel, .. } => *channel,
        };

        let channel = match self.channels.get_mut(&channel_number) {
            None => return self.on_unopened_channel(cx, channel_number, frame),
            Some(ChannelSlot::Closing) => {
                self.on_closing_channel(cx, channel_number, frame);
                return Ok(());
            }
            Some(ChannelSlot::Open(channel)) => channel,
        };

        let content_result = match frame {
            Frame::Heartbeat => return Ok(()),
            Frame::Method { method, .. } => {
                channel.assembler.check_method_allowed()?;
                return self.on_method_frame(cx, channel_number, method);
            }
            Frame::Header { header, .. } => {
                let size = header.body_size;
                channel
                    .assembler
                    .header(size, std::mem::take(&mut header.properties))
                    .and_then(|()| self.content_header(cx, channel_number, size))
            }
            Frame::Body { payload, .. } => {
                self.content_body(cx, channel_number, std::mem::take(payload))
            }
        };
        // Content belongs to a basic.publish, so its errors name that method.
        content_result.or_else(|error| self.on_error(cx, channel_number, Self::publish_id(), error))
    }

    /// Handles a method on an open channel. basic.publish and basic.ack, which come with each
    /// message, run at once. Other methods may have to wait for earlier publishes, so are copied.
    #[inline]
    fn on_method_frame(
        &mut self,
        cx: &mut Context<'_>,
        channel_number: u16,
        method: &Method,
    ) -> Result<(), Termination> {
        let result = if let Method::Basic(basic::Method::Publish(publish)) = method {
            self.publish_method(cx, channel_number, publish)
        } else if let Method::Basic(basic::Method::Ack(ack)) = method {
            self.ack(cx, channel_number, ack)
        } else {
            return self.execute_after_publishes(cx, channel_number, method.clone());
        };
        result.or_else(|error| self.on_error(cx, channel_number, method.id(), error))
    }

    /// Returns the error for a content header on a channel that does not expect one.
    pub(crate) fn unexpected_header(&mut self, number: u16) -> Option<AmqpError> {
        let assembler = &self.channel(number)?.assembler;
        let text = "expected method frame, got non method frame instead";
        (assembler.expected != Expected::Header).then(|| unexpected_frame(text))
    }

    /// Opens a channel on channel.open. Any other frame on an unopened channel is a connection
    /// error.
    fn on_unopened_channel(
        &mut self,
        cx: &mut Context<'_>,
        channel_number: u16,
        frame: &Frame,
    ) -> Result<(), Termination> {
        let Frame::Method { method, .. } = frame else {
            return Err(AmqpError::new(ReplyCode::ChannelError, "expected 'channel.open'").into());
        };
        let id = method.id();
        let Method::Channel(channel::Method::Open(_)) = method else {
            let error = AmqpError::new(ReplyCode::ChannelError, "expected 'channel.open'");
            return Err(error.with_method(id).into());
        };

        let max = self.params.channel_max;
        if channel_number > max {
            let text = format!(
                "number of channels opened ({}) has reached the negotiated channel_max ({max})",
                self.channels.len()
            );
            return Err(AmqpError::new(ReplyCode::NotAllowed, text).with_method(id).into());
        }

        let generation = self.next_generation();
        let opened = Channel::new(generation, self.node.channel_totals.clone());
        self.channels.insert(channel_number, ChannelSlot::Open(Box::new(opened)));
        cx.send(channel_number, channel::OpenOk::default());
        Ok(())
    }

    /// Handles a frame on a channel that the server has closed.
    fn on_closing_channel(&mut self, cx: &mut Context<'_>, number: u16, frame: &Frame) {
        let Frame::Method { method: Method::Channel(method), .. } = frame else { return };
        match method {
            channel::Method::CloseOk(_) => {
                self.channels.remove(&number);
                // Later denials then belong to the remaining channels.
                if self.unchecked != UncheckedPublishes::None {
                    self.await_authorization(cx, number, None);
                }
            }
            channel::Method::Close(_) => cx.send(number, channel::CloseOk {}),
            channel::Method::Open(_)
            | channel::Method::OpenOk(_)
            | channel::Method::Flow(_)
            | channel::Method::FlowOk(_) => {}
        }
    }

    /// Sends an empty request, whose reply follows the denial of any earlier publish.
    fn await_authorization(&mut self, cx: &mut Context<'_>, number: u16, then: Option<Method>) {
        let request = SessionRequest::Settle(Settle { tags: Vec::new(), outcome: Settlement::Ack });
        self.submit(cx, number, (0, 0), Continuation::AfterAuthorization(then), request);
    }

    /// Executes a method. A method that can observe the effect of publishes first waits for all
    /// earlier publishes.
    pub(crate) fn execute_after_publishes(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        method: Method,
    ) -> Result<(), Termination> {
        // A response without a request to the broker could precede the denial of a publish.
        if self.unchecked != UncheckedPublishes::None && is_answered_locally(&method) {
            self.await_authorization(cx, number, Some(method));
            return Ok(());
        }

        if depends_on_publishes(&method) && !self.publishes.is_empty() {
            let id = method.id();
            let step = Continuation::AfterPublishes(method);
            self.pending_method = Some(PendingMethod { channel: number, method: id, step });
            return Ok(());
        }
        self.execute(cx, number, method)
    }

    /// Executes a method or submits its request to the broker.
    pub(crate) fn execute(
        &mut self,
        cx: &mut Context<'_>,
        channel_number: u16,
        method: Method,
    ) -> Result<(), Termination> {
        if channel_number == 0 {
            return self.execute_connection_method(cx, &method);
        }
        if self.channel(channel_number).is_none() {
            // The channel was closed while the method was waiting.
            self.on_closing_channel(
                cx,
                channel_number,
                &Frame::Method { channel: channel_number, method },
            );
            return Ok(());
        }

        let id = method.id();
        let result = match method {
            Method::Connection(_) => Err(AmqpError::new(
                ReplyCode::CommandInvalid,
                "connection methods are only valid on channel 0",
            )),
            Method::Channel(method) => self.channel_method(cx, channel_number, method),
            Method::Access(access::Method::Request(_)) => {
                // Access tickets are obsolete, and are never checked.
                cx.send(channel_number, access::RequestOk { ticket: 1 });
                Ok(())
            }
            Method::Access(access::Method::RequestOk(_)) => Err(unimplemented_method()),
            Method::Exchange(method) => self.exchange_method(cx, channel_number, method),
            Method::Queue(method) => self.queue_method(cx, channel_number, method),
            Method::Basic(method) => self.basic_method(cx, channel_number, method),
            Method::Confirm(confirm::Method::Select(select)) => {
                self.select_confirms(cx, channel_number, &select)
            }
            Method::Confirm(confirm::Method::SelectOk(_)) => Err(unimplemented_method()),
            Method::Tx(method) => self.tx_method(cx, channel_number, &method),
        };
        result.or_else(|error| self.on_error(cx, channel_number, id, error))
    }

    fn select_confirms(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        select: &confirm::Select,
    ) -> Result<(), AmqpError> {
        if let Some(channel) = self.channel(number) {
            if channel.transaction.is_some() {
                let text = "cannot switch from tx to confirm mode";
                return Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
            }
            channel.confirms.get_or_insert_default();
        }
        self.uses_confirms = true;

        if !select.nowait {
            cx.send(number, confirm::SelectOk {});
        }
        Ok(())
    }

    fn channel_method(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        method: channel::Method,
    ) -> Result<(), AmqpError> {
        match method {
            channel::Method::Open(_) => {
                Err(AmqpError::new(ReplyCode::ChannelError, "second 'channel.open' seen"))
            }
            channel::Method::Flow(channel::Flow { active: true }) => {
                cx.send(number, channel::FlowOk { active: true });
                Ok(())
            }
            channel::Method::Flow(channel::Flow { active: false }) => {
                Err(not_implemented("active=false"))
            }
            channel::Method::Close(_) => {
                self.release_channel(cx, number);
                cx.send(number, channel::CloseOk {});
                Ok(())
            }
            // Ignore an unsolicited close-ok or flow-ok.
            channel::Method::CloseOk(_) | channel::Method::FlowOk(_) => Ok(()),
            channel::Method::OpenOk(_) => Err(unimplemented_method()),
        }
    }

    fn basic_method(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        method: basic::Method,
    ) -> Result<(), AmqpError> {
        match method {
            basic::Method::Publish(publish) => self.publish_method(cx, number, &publish),
            basic::Method::Ack(ack) => self.ack(cx, number, &ack),
            basic::Method::Nack(nack) => self.nack(cx, number, &nack),
            basic::Method::Reject(reject) => self.reject(cx, number, &reject),
            basic::Method::Recover(recover) => {
                self.recover(cx, number, recover.requeue)?;
                cx.send(number, basic::RecoverOk {});
                Ok(())
            }
            basic::Method::RecoverAsync(recover) => self.recover(cx, number, recover.requeue),
            basic::Method::Qos(qos) => self.qos(cx, number, &qos),
            basic::Method::Consume(consume) => self.consume(cx, number, consume),
            basic::Method::Cancel(cancel) => {
                self.cancel(cx, number, cancel);
                Ok(())
            }
            basic::Method::Get(get) => self.get(cx, number, get),
            // The client acknowledges a basic.cancel from the server.
            basic::Method::CancelOk(_) => Ok(()),
            basic::Method::QosOk(_)
            | basic::Method::ConsumeOk(_)
            | basic::Method::Return(_)
            | basic::Method::Deliver(_)
            | basic::Method::GetOk(_)
            | basic::Method::GetEmpty(_)
            | basic::Method::RecoverOk(_) => Err(unimplemented_method()),
        }
    }

    fn execute_connection_method(
        &mut self,
        cx: &mut Context<'_>,
        method: &Method,
    ) -> Result<(), Termination> {
        if let Method::Connection(connection::Method::Close(_)) = method {
            return self.close(cx);
        }
        if let Method::Connection(connection::Method::UpdateSecret(update)) = method {
            let request = Request::Access(AccessRequest::Authenticate(
                self.client.reauthenticate(&update.new_secret),
            ));
            self.submit(cx, 0, method.id(), Continuation::UpdateSecret, request);
            return Ok(());
        }

        let text = "unexpected method in connection state running";
        Err(AmqpError::new(ReplyCode::ChannelError, text).with_method(method.id()).into())
    }

    /// Handles connection.close. The connection's exclusive queues are deleted before close-ok is
    /// sent.
    fn close(&mut self, cx: &mut Context<'_>) -> Result<(), Termination> {
        self.release(cx);
        if !self.exclusive {
            cx.send(0, connection::CloseOk {});
            return Err(Termination::Close(Close::Done));
        }
        let id = (connection::CLASS_ID, connection::Close::METHOD_ID);
        self.submit(cx, 0, id, Continuation::Close, QueueRequest::Delete(Delete::ExclusiveQueues));
        Ok(())
    }
}

/// Returns `true` if a method must wait for the replies to all earlier publishes.
fn depends_on_publishes(method: &Method) -> bool {
    matches!(
        method,
        Method::Channel(channel::Method::Close(_))
            | Method::Connection(connection::Method::Close(_))
            | Method::Basic(basic::Method::Get(_))
            | Method::Queue(
                queue::Method::Declare(_) | queue::Method::Purge(_) | queue::Method::Delete(_)
            )
    )
}

/// Returns `true` if the session can send the response to a method without asking the broker.
fn is_answered_locally(method: &Method) -> bool {
    matches!(
        method,
        Method::Channel(channel::Method::Close(_) | channel::Method::Flow(_))
            | Method::Basic(basic::Method::Qos(_) | basic::Method::Recover(_))
            | Method::Exchange(amqp_codec::exchange::Method::Declare(_))
            | Method::Confirm(_)
            | Method::Tx(amqp_codec::transaction::Method::Select(_))
    )
}

/// Returns the error for a method that only servers send.
pub(crate) fn unimplemented_method() -> AmqpError {
    AmqpError::new(ReplyCode::CommandInvalid, "unimplemented method")
}
