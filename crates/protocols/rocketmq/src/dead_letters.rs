//! The messages of the dead-letter topics, for the admin API.

use admin_api::{Failure, FailureKind};
use bytes::Bytes;
use model::record::Record;
use model::subject::Subject;

use crate::message::{Message, StoredMessage};
use crate::topic::{DEAD_LETTER_PREFIX, RETRY_PREFIX, stream_of, topic_of};

/// A message that a consumer group has given up on.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    /// The group.
    pub group: String,
    /// The topic to which the message was first sent.
    pub topic: String,
    message: Message,
}

impl DeadLetter {
    /// Returns `None` unless a group has moved the record to its dead-letter topic.
    pub fn of(subject: &Subject, record: &Record) -> Option<Self> {
        let group = topic_of(subject)?.strip_prefix(DEAD_LETTER_PREFIX)?.to_owned();
        let message = StoredMessage::of(&[], 0, 0, record).message;
        Some(Self { group, topic: message.system.original_topic.clone()?, message })
    }

    /// Describes the failure.
    pub fn into_failure(self) -> Failure {
        Failure {
            kind: FailureKind::RocketmqGroup,
            attempts: self.attempts(),
            name: self.group,
            origin: self.topic,
            remote: false,
            partition: None,
            offset: None,
            reason: None,
        }
    }

    /// Returns the number of deliveries. Only classic consumers record it in the message.
    pub fn attempts(&self) -> Option<u32> {
        Some(self.message.system.retries).filter(|attempts| *attempts > 0)
    }

    /// Returns the stream and the record that make only this group consume the message again, with
    /// all of its retries. Returns `None` unless its consumers are classic ones, because no others
    /// read the retry topic.
    pub fn for_retry_topic(&self) -> Option<(Bytes, Record)> {
        self.attempts()?;
        self.copy_for(&[RETRY_PREFIX, &self.group].concat(), Some(self.topic.clone()))
    }

    /// Returns the stream and the record that send the message to its original topic again.
    pub fn for_original_topic(&self) -> Option<(Bytes, Record)> {
        self.copy_for(&self.topic, None)
    }

    fn copy_for(&self, topic: &str, original_topic: Option<String>) -> Option<(Bytes, Record)> {
        let mut message = self.message.clone();
        message.system.retries = 0;
        message.system.original_topic = original_topic;
        Some((stream_of(topic).ok()?.0, message.into_record()))
    }
}

/// Returns the stream of a group's dead-letter topic.
pub(crate) fn stream_of_group(group: &str) -> Option<Bytes> {
    Some(stream_of(&[DEAD_LETTER_PREFIX, group].concat()).ok()?.0)
}
