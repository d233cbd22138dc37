//! The subject at which a connection receives the output of shared consumers. Each pull request has
//! its own last token.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use broker_api::{
    AckOutcome, ConsumerOutput, Delivery, Message, Request, SessionRequest, Subscribe,
};
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use tokio::sync::{OnceCell, mpsc};

use crate::connection::{BrokerConnection, Connection, lock};
use crate::error::{Error, Result};
use crate::leases::settle_oneway;

#[derive(Default)]
pub(crate) struct Inbox {
    /// The random second token, once the connection has subscribed.
    name: OnceCell<String>,
    pulls: Mutex<HashMap<u64, OpenPull>>,
}

struct OpenPull {
    sender: mpsc::UnboundedSender<Arc<Message>>,
    /// The broker has accepted the request.
    is_accepted: bool,
}

/// The output for one pull request. Records that nobody takes return to their consumer.
pub(crate) struct PullOutput<'a> {
    connection: &'a Connection,
    inbox: &'a Inbox,
    token: u64,
    pub(crate) to: broker_api::Inbox,
    pub(crate) messages: mpsc::UnboundedReceiver<Arc<Message>>,
}

impl Inbox {
    pub(crate) async fn open<'a>(&'a self, connection: &'a Connection) -> Result<PullOutput<'a>> {
        let name = self.name.get_or_try_init(|| Box::pin(subscribe(connection))).await?;
        let token = connection.next_id();
        let (sender, messages) = mpsc::unbounded_channel();
        let subject = Subject::from_canonical(format!("_INBOX/{name}/{token}").into());
        let subject = subject.map_err(|_| Error::internal())?;
        lock(&self.pulls).insert(token, OpenPull { sender, is_accepted: false });
        let to = broker_api::Inbox { exchange: Exchange::SHARED, subject };
        Ok(PullOutput { connection, inbox: self, token, to, messages })
    }

    /// Ends the output of the pull requests that a leader has accepted, because that leader is gone.
    pub(crate) fn end_accepted_pulls(&self) {
        lock(&self.pulls).retain(|_, pull| !pull.is_accepted);
    }

    pub(crate) fn deliver(&self, connection: &Connection, Delivery { message, .. }: &Delivery) {
        let token =
            message.subject().and_then(|to| to.as_bytes().rsplit(|byte| *byte == b'/').next());
        let token = token.and_then(|token| str::from_utf8(token).ok()?.parse::<u64>().ok());
        match token.and_then(|token| Some(lock(&self.pulls).get(&token)?.sender.clone())) {
            // Other clients can publish to an inbox, but not with an envelope.
            Some(pull) if message.envelope.is_some() => drop(pull.send(message.clone())),
            Some(_) | None => give_back(connection, message),
        }
    }
}

impl PullOutput<'_> {
    /// Records that the broker has accepted the request.
    pub(crate) fn set_accepted(&self) {
        if let Some(pull) = lock(&self.inbox.pulls).get_mut(&self.token) {
            pull.is_accepted = true;
        }
    }
}

impl Drop for PullOutput<'_> {
    fn drop(&mut self) {
        lock(&self.inbox.pulls).remove(&self.token);
        while let Ok(message) = self.messages.try_recv() {
            give_back(self.connection, &message);
        }
    }
}

/// Returns a delivered record to its consumer, which can deliver it again at once.
fn give_back(connection: &Connection, message: &Message) {
    if let Some(envelope) = &message.envelope
        && let ConsumerOutput::Record(record) = &envelope.output
    {
        settle_oneway(connection, envelope.consumer.clone(), record.offset, AckOutcome::Retry(0));
    }
}

async fn subscribe(connection: &Connection) -> Result<String> {
    let name = format!("{:032x}", connection.random());
    let filter = Filter::nats(format!("_INBOX.{name}.*").as_bytes());
    let subscribe = Subscribe::live(0, Exchange::SHARED, filter.map_err(|_| Error::internal())?);
    let subscribed = connection.call(Request::Session(SessionRequest::Subscribe(subscribe))).await;
    subscribed
        .map(|_| name)
        .map_err(|error| Error::rejected(format_args!("subscribe to an inbox"), &error))
}
