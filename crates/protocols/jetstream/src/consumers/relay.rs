//! Sends acknowledgements and flow control answers to the broker, or on to another server.
//!
//! Their subjects do not name a domain. If the consumer does not exist here, the message is
//! therefore published like any other, so that a leaf node connection can carry it.
//!
//! An *answer* is either of these messages from the client. A *reply* comes from the broker, and
//! a *response* goes to the client.

use broker_api::{
    AckOutcome, Acknowledgement, ConsumerName, ConsumerOperation, ConsumerRequest, Outbox, Publish,
    Reply, Request,
};
use bytes::Bytes;
use model::record::{Address, Record};
use model::render;

use super::flow::{is_missing, respond_status};
use super::{config, consumer_name, request};
use crate::call::{Context, Next};
use crate::name::StreamName;

/// Maximum number of consumers that a connection remembers as local.
const LOCAL_MAX: usize = 32;
/// Maximum number of acknowledgements in one request, which bounds its time under the broker lock.
const JOINED_ACKS_MAX: usize = 128;

/// An acknowledgement or a flow control answer.
pub(super) struct Answer<'a> {
    pub(super) stream: &'a str,
    pub(super) name: &'a str,
    /// `None` if the subject cannot be that of a local consumer.
    pub(super) operation: Option<ConsumerOperation>,
    /// `true` if the client waits for a confirmation.
    pub(super) confirm: bool,
    /// The offset up to which a flow control answer asks to acknowledge the messages.
    pub(super) ack_up_to: Option<u64>,
}

/// An answer that waits for the broker.
#[derive(Debug)]
pub(crate) enum Step {
    /// The broker looks for this stream and consumer. The message is kept in case it has none.
    Local {
        consumer: (String, String),
        message: Box<nats_codec::Publish>,
        confirm: bool,
        ack_up_to: Option<u64>,
    },
    /// The consumer is being described, because only one ack policy lets a flow control answer
    /// acknowledge the messages up to this offset.
    Describe { consumer: (String, String), offset: u64 },
    /// The message is being published for another server.
    Published { confirm: bool },
}

/// The streams and consumers that this connection has recently found on this server. Answers to
/// them need no reply from the broker. Each entry starts with the name of the stream in subjects.
#[derive(Debug, Default)]
pub(super) struct LocalConsumers(Vec<(String, ConsumerName)>);

impl LocalConsumers {
    pub(super) fn memory(&self) -> usize {
        self.0.iter().map(|entry| size_of_val(entry) + 2 * entry.0.len() + entry.1.name.len()).sum()
    }

    fn find(&self, stream: &str, name: &str) -> Option<&ConsumerName> {
        let (_, consumer) =
            self.0.iter().find(|(known, consumer)| known == stream && consumer.name == name)?;
        Some(consumer)
    }

    /// Remembers that a consumer is local, in place of the oldest one if the list is full.
    fn remember(&mut self, stream: String, name: &str) {
        if self.find(&stream, name).is_none() {
            let consumer = consumer_name(&StreamName::parse(&stream), name);
            self.0.truncate(LOCAL_MAX - 1);
            self.0.insert(0, (stream, consumer));
        }
    }

    /// Starts to handle the answer that was parsed from `message`.
    pub(super) fn send(
        &self,
        cx: &mut Context<'_, '_>,
        message: &nats_codec::Publish,
        answer: Option<Answer<'_>>,
    ) -> Next<Step> {
        let Some(Answer { stream, name, operation, confirm, ack_up_to }) = answer else {
            return Next::Done;
        };
        let Some(operation) = operation else { return publish(cx, message, confirm) };

        if !confirm
            && ack_up_to.is_none()
            && let Some(consumer) = self.find(stream, name)
        {
            send_oneway(cx.connection.out, consumer, operation);
            return Next::Done;
        }

        let request = request(&StreamName::parse(stream), name, operation);
        let consumer = (stream.to_owned(), name.to_owned());
        let message = Box::new(message.clone());
        Next::Request(request, Step::Local { consumer, message, confirm, ack_up_to })
    }

    /// Continues with the broker's reply to an acknowledgement or a flow control answer. `confirm`
    /// means that the client waits for a response.
    pub(super) fn resume(
        &mut self,
        cx: &mut Context<'_, '_>,
        step: Step,
        reply: &Reply,
    ) -> Next<Step> {
        match step {
            Step::Local { consumer, message, confirm, ack_up_to } => {
                // This server does not have the consumer. Publish the message, so that it can reach
                // another.
                if is_missing(reply) {
                    return publish(cx, &message, confirm);
                }
                // Clients take any response for a confirmation, so a failure gets none.
                if matches!(reply, Reply::Error(_)) {
                    return Next::Done;
                }

                // A flow control answer can ask to acknowledge the messages up to an offset. Look
                // up the consumer first, because only the ack policy `flow_control` allows that.
                if let Some(offset) = ack_up_to {
                    let (stream, name) = &consumer;
                    let describe =
                        request(&StreamName::parse(stream), name, ConsumerOperation::Describe);
                    return Next::Request(describe, Step::Describe { consumer, offset });
                }

                // The consumer has accepted the answer, so it is known to be on this server.
                let (stream, name) = consumer;
                self.remember(stream, &name);
                if confirm {
                    cx.respond(Bytes::new(), Bytes::new());
                }
            }

            Step::Describe { consumer: (stream, name), offset } => {
                if let Reply::Consumers(page) = reply
                    && let Some(status) = page.consumers.first()
                    && config::Config::of(status).has_flow_control_acks()
                {
                    let outcome = AckOutcome::Processed;
                    let ack = Acknowledgement { offset, outcome, confirm: false };
                    let ack = ConsumerOperation::Acknowledge(vec![ack]);
                    cx.connection.out.send_oneway(request(&StreamName::parse(&stream), &name, ack));
                }
            }

            Step::Published { confirm } => {
                // The server with the consumer sends the confirmation. If nobody has received the
                // message, the client gets the status "no responders" instead.
                let has_responders = matches!(reply, Reply::Published(to) if to.matched > 0);
                if confirm && !has_responders {
                    respond_status(cx, 503, "");
                }
            }
        }
        Next::Done
    }
}

/// Sends an answer that needs no reply. Consecutive acks for one consumer share a request.
fn send_oneway(out: &mut Outbox, consumer: &ConsumerName, mut operation: ConsumerOperation) {
    if let ConsumerOperation::Acknowledge(acks) = &mut operation
        && let Some((None, Request::Consumer(last))) = out.requests.last_mut()
        && last.consumer == *consumer
        && let ConsumerOperation::Acknowledge(earlier) = &mut last.operation
        && earlier.len() < JOINED_ACKS_MAX
    {
        earlier.append(acks);
        return;
    }
    let consumer = consumer.clone();
    out.send_oneway(Request::Consumer(Box::new(ConsumerRequest { consumer, operation })));
}

/// Publishes an answer with the permissions of the connection.
fn publish(cx: &Context<'_, '_>, message: &nats_codec::Publish, confirm: bool) -> Next<Step> {
    let private = cx.connection.private;
    let Ok(subject) = render::nats::parse(&message.subject) else { return Next::Done };
    let mut record = Record { value: Some(message.payload.clone()), ..Record::default() };
    if let Some(to) = cx.reply_to.and_then(|name| config::inbox(name, private)) {
        record.properties_mut().reply_to = Some(Address::Subject(to.exchange, to.subject));
    }
    if let Some(block) = message.headers.clone() {
        let protocol = model::fields::SourceProtocol::Nats;
        record.properties_mut().raw = Some(model::record::RawProperties { protocol, block });
    }

    let publish = Publish::new(Address::Subject(private.clone(), subject), record);
    Next::Request(Request::Publish(publish), Step::Published { confirm })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_acks_of_one_consumer_share_a_request() {
        let ack = Acknowledgement { offset: 0, outcome: AckOutcome::Processed, confirm: false };
        let acks = |count| ConsumerOperation::Acknowledge(vec![ack.clone(); count]);
        let mut out = Outbox::new();
        for stream in ["a"; JOINED_ACKS_MAX + 2].into_iter().chain(["a:1", "a"]) {
            send_oneway(&mut out, &consumer_name(&StreamName::parse(stream), "c"), acks(1));
        }
        assert_eq!(out.requests.len(), 4);
        for ((_, request), count) in out.requests.iter().zip([JOINED_ACKS_MAX, 2, 1, 1]) {
            assert!(matches!(request, Request::Consumer(sent) if sent.operation == acks(count)));
        }
    }
}
