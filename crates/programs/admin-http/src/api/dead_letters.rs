//! Describes why a message is a dead letter. Queues record that in the properties of a message,
//! consumer groups in their protocol's properties, and pipelines and connectors in headers.

use admin_api::{Death, Failure, FailureKind};
use broker_api::Message;
use model::record::{self, Address, DeadLetterReason, Record};
use node::registry::protocols;
use service::task::Rejected;

use super::encoding::{Spelling, queue_name, spelled};

/// Returns the dead-letter history of a record, newest first.
pub(super) fn history(record: &Record) -> &[record::Death] {
    record.properties.as_ref().map_or(&[], |properties| &properties.deaths)
}

/// Returns the death that a republication reverses. Expiry is also how a retry queue passes a
/// message on, so the latest death for another reason takes precedence.
pub(super) fn failed_at(history: &[record::Death]) -> Option<usize> {
    if history.is_empty() {
        return None;
    }
    let failed = history.iter().position(|death| death.reason != DeadLetterReason::Expired);
    Some(failed.unwrap_or(0))
}

/// Converts the dead-letter history of a record.
pub(super) fn deaths(record: &Record) -> Vec<Death> {
    history(record).iter().map(death).collect()
}

/// Converts a death, the note that a queue has dead-lettered a message, to its API form.
fn death(death: &record::Death) -> Death {
    let (exchange, routing_key) = match &death.address {
        Address::Queue(name) => ("", queue_name(name)),
        Address::Subject(exchange, subject) => (
            broker::exchange_name(exchange).unwrap_or(protocols::SHARED_EXCHANGE),
            Spelling::RoutingKey.subject(subject),
        ),
    };

    Death {
        queue: queue_name(&death.queue),
        exchange: exchange.to_owned(),
        routing_key,
        reason: match death.reason {
            DeadLetterReason::Rejected => admin_api::DeadLetterReason::Rejected,
            DeadLetterReason::Expired => admin_api::DeadLetterReason::Expired,
            DeadLetterReason::MaxLength => admin_api::DeadLetterReason::MaxLength,
            DeadLetterReason::DeliveryLimit => admin_api::DeadLetterReason::DeliveryLimit,
        },
        count: death.count,
        time_ms: death.time_ms,
    }
}

/// A dead letter that is stored under a subject.
pub(super) enum StoredLetter {
    /// A consumer group has used up its retries.
    #[cfg(feature = "standard")]
    OfGroup(Box<protocols::GroupDeadLetter>),
    /// A pipeline or a connector with this name has rejected the record.
    OfTask(FailureKind, String, Box<Rejected>),
}

impl StoredLetter {
    /// Returns `None` unless the message is a dead letter.
    pub(super) fn of(message: &Message) -> Option<Self> {
        #[cfg(feature = "standard")]
        if let Some(letter) = protocols::GroupDeadLetter::of(message.subject()?, &message.record) {
            return Some(Self::OfGroup(Box::new(letter)));
        }
        let (task, rejected) = Rejected::of_letter(&message.record)?;
        let (kind, name) = match task.split_once(' ')? {
            ("pipeline", name) => (FailureKind::Pipeline, name),
            ("connector", name) => (FailureKind::Connector, name),
            _ => return None,
        };
        Some(Self::OfTask(kind, name.to_owned(), Box::new(rejected)))
    }
}

/// Returns the failure of a consumer group, a pipeline or a connector that a message reports.
pub(super) fn failure(message: &Message) -> Option<Failure> {
    Some(match StoredLetter::of(message)? {
        #[cfg(feature = "standard")]
        StoredLetter::OfGroup(letter) => letter.into_failure(),
        StoredLetter::OfTask(kind, name, rejected) => Failure {
            kind,
            name,
            origin: rejected.local_subject().as_ref().map(spelled).unwrap_or(rejected.subject),
            remote: rejected.is_remote,
            partition: rejected.position.map(|(partition, _)| partition),
            offset: rejected.position.map(|(_, offset)| offset),
            reason: Some(rejected.reason.text),
            attempts: None,
        },
    })
}
