//! Topics. A topic is a stream, and its queues are the stream's partitions.
//!
//! ```text
//! topic                        stream                  subject
//! orders                       orders                  orders
//! %RETRY%billing               rocketmq.retry.billing  rocketmq/retry/billing
//! %DLQ%billing                 rocketmq.dlq.billing    rocketmq/dlq/billing
//! %SUBJECT%factory%line1%temp  factory.line1.temp      factory/line1/temp
//! ```
//!
//! The last form is the stream's name with `%` for each dot (ADR 98). It names only the subjects
//! that the other forms cannot name, so a subject has at most one topic.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use broker_api::{
    Action, AddPartitions, ApiCall, Call, InspectStreams, Position, ReadRequest, RecordRules,
    Request, RequestError, Retention, StreamDeclaration, StreamDetail, StreamRef, StreamRequest,
    StreamSelector,
};
use bytes::Bytes;
use model::render::stream_name;
use model::subject::Subject;

use crate::client::Client;
use crate::commands::{self, Command, TopicSettings};
use crate::connection::{BrokerConnection, lock};
use crate::error::{Argument, Error, ErrorKind, Result};

pub(crate) const RETRY_PREFIX: &str = "%RETRY%";
pub(crate) const DEAD_LETTER_PREFIX: &str = "%DLQ%";
/// The prefix of a topic whose name spells the name of its stream.
pub(crate) const SUBJECT_PREFIX: &str = "%SUBJECT%";
/// The first token of the subjects of retry and dead-letter topics, and their second tokens.
const SYSTEM_TOKEN: &str = "rocketmq";
const SYSTEM_TOPICS: [(&str, &str); 2] = [(RETRY_PREFIX, "retry"), (DEAD_LETTER_PREFIX, "dlq")];
/// Maximum length of the name of a topic or group in bytes.
const NAME_BYTES_MAX: usize = 255;

/// The lowest number of queues of a topic that is created automatically. Each queue has one classic
/// consumer per group, so a single one would leave all other consumers idle.
pub(crate) const QUEUES_MIN: u32 = 4;

/// A topic that exists.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) stream: Bytes,
    /// The subject that producers publish to.
    pub(crate) subject: Subject,
    /// `false` if the stream does not capture that subject, so that producers cannot send to it.
    pub(crate) is_writable: bool,
    pub(crate) queues: u32,
    /// The stream's own limit on the size of a body in bytes.
    pub(crate) max_message_bytes: Option<usize>,
    pub(crate) settings: TopicSettings,
}

/// An entry of the list of topics.
pub(crate) struct ListedTopic {
    pub(crate) name: String,
    pub(crate) stream: String,
    pub(crate) queues: u32,
}

impl Topic {
    pub(crate) fn stream_ref(&self) -> StreamRef {
        StreamRef::Name(self.stream.clone())
    }

    /// Returns the name by which the coordinator knows the stream.
    pub(crate) fn stream_name(&self) -> String {
        String::from_utf8_lossy(&self.stream).into_owned()
    }

    /// Checks that the settings of the topic allow consumers.
    pub(crate) fn check_readable(&self) -> Result<()> {
        if !self.settings.denies_reads {
            return Ok(());
        }
        let message = format!("cannot consume topic {}: it lacks the read permission", self.name);
        Err(Error::new(ErrorKind::Denied, message))
    }

    /// Checks that the topic has a queue.
    pub(crate) fn queue(&self, queue: i64) -> Result<u32> {
        u32::try_from(queue).ok().filter(|queue| *queue < self.queues).ok_or_else(|| {
            let Self { name, queues, .. } = self;
            Error::invalid(
                Argument::Other,
                format!("topic {name} has {queues} queues and no queue {queue}"),
            )
        })
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"%|_-".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Checks the name of a topic or group.
pub(crate) fn check_name(name: &str, argument: Argument) -> Result<()> {
    if is_name(name) {
        return Ok(());
    }
    let message = format!(
        "invalid name \"{name:.NAME_BYTES_MAX$}\": use 1 to {NAME_BYTES_MAX} letters, digits, '%', '|', '_' or '-'"
    );
    Err(Error::invalid(argument, message))
}

/// Returns the stream and the subject of a topic name.
pub(crate) fn stream_of(name: &str) -> Result<(Bytes, Subject)> {
    check_name(name, Argument::Topic)?;
    let invalid = |reason: &dyn Display| {
        Error::invalid(Argument::Topic, format!("invalid topic name {name}: {reason}"))
    };

    let subject = if let Some(levels) = name.strip_prefix(SUBJECT_PREFIX) {
        stream_name::parse(levels.replace('%', ".").as_bytes())
    } else if let Some((kind, group)) = split_system_topic(name) {
        Subject::from_tokens([SYSTEM_TOKEN, kind, group])
    } else {
        Subject::from_tokens([name])
    };
    let subject = subject.map_err(|error| invalid(&error))?;
    if subject.is_inbox() {
        return Err(invalid(&"no stream can store the messages of an inbox"));
    }

    let stream = stream_name::to_bytes(&subject)
        .map_err(|error| invalid(&format_args!("the name of its stream would be {error}")))?;
    // A subject has only one topic, so every other spelling is rejected.
    match topic_of(&subject) {
        Some(canonical) if canonical == name => Ok((stream, subject)),
        Some(canonical) => Err(invalid(&format_args!("use the name {canonical} for this subject"))),
        None => Err(invalid(&"a subject that starts with $ is private to its protocol")),
    }
}

/// Returns the second token of the subject, and the group, of a retry or dead-letter topic.
fn split_system_topic(name: &str) -> Option<(&'static str, &str)> {
    SYSTEM_TOPICS.iter().find_map(|(prefix, kind)| Some((*kind, name.strip_prefix(prefix)?)))
}

/// Returns the topic of a subject, or `None` if the subject is private or too long.
pub fn topic_of(subject: &Subject) -> Option<String> {
    let stream = stream_name::to_bytes(subject).ok()?;
    if subject.is_private() {
        return None;
    }
    let prefixed = || format!("{SUBJECT_PREFIX}{}", String::from_utf8_lossy(&stream));
    let name = native_name(subject).unwrap_or_else(|| prefixed().replace('.', "%"));
    is_name(&name).then_some(name)
}

/// Returns the name that a subject has without [`SUBJECT_PREFIX`], if it has one.
fn native_name(subject: &Subject) -> Option<String> {
    let tokens: Vec<_> = subject.plain_tokens().collect();
    let tokens: Vec<&str> =
        tokens.iter().map(|token| str::from_utf8(token).ok()).collect::<Option<_>>()?;
    let name = match tokens[..] {
        [name] if !name.starts_with(SUBJECT_PREFIX) && split_system_topic(name).is_none() => {
            name.to_owned()
        }
        [SYSTEM_TOKEN, kind, group] => {
            [SYSTEM_TOPICS.iter().find(|(_, own)| *own == kind)?.0, group].concat()
        }
        _ => return None,
    };
    is_name(&name).then_some(name)
}

/// Returns the topic of a stream, or `None` if clients cannot name it.
pub fn topic_of_stream(stream: &[u8]) -> Option<String> {
    topic_of(&stream_name::parse(stream).ok()?)
}

/// Returns the topic of a stream that has another name than the topic that has created it, such as
/// `%DLQ%billing` for `rocketmq.dlq.billing`.
pub fn renamed_topic(stream: &[u8]) -> Option<String> {
    native_name(&stream_name::parse(stream).ok()?).filter(|topic| topic.as_bytes() != stream)
}

/// Describes a stream in an error message, by the name of its topic if it has one.
fn describe_stream(stream: &[u8]) -> String {
    match topic_of_stream(stream) {
        Some(topic) => format!("topic {topic}"),
        None => format!("stream {}", String::from_utf8_lossy(stream)),
    }
}

/// Returns a topic. If it does not exist, it is created with `create` queues, unless that is `None`.
pub(crate) async fn open(client: &Client, name: &str, create: Option<u32>) -> Result<Arc<Topic>> {
    let _order = client.topic_order.lock().await;
    let known = lock(&client.cache).topics.get(client.now(), name).cloned();
    if let Some(topic) = known {
        return Ok(topic);
    }

    let topic = match (Box::pin(inspect(client, name)).await, create) {
        (Err(error), Some(queues)) if error.kind == ErrorKind::TopicNotFound => {
            Box::pin(declare(client, name, queues)).await?;
            Box::pin(inspect(client, name)).await?
        }
        (found, _) => found?,
    };

    let topic = Arc::new(topic);
    let bytes = topic.settings.stored.len();
    lock(&client.cache).topics.insert(client, name.to_owned(), topic.clone(), bytes);
    Ok(topic)
}

/// Returns the number of queues with which a reference creates a topic, if the server allows that.
pub(crate) fn automatic(client: &Client, name: &str, queues_min: u32) -> Option<u32> {
    if split_system_topic(name).is_some() {
        return Some(1);
    }
    let node = &client.peer.node;
    node.auto_create_streams.then(|| node.default_partitions.max(queues_min))
}

/// Makes the next [`open`] ask the broker.
pub(crate) fn forget(client: &Client, name: &str) {
    lock(&client.cache).topics.remove(client.now(), &name.to_owned());
}

/// Asks the broker for a topic.
pub(crate) async fn inspect(client: &impl BrokerConnection, name: &str) -> Result<Topic> {
    let (stream, subject) = stream_of(name)?;
    let selector = StreamSelector::One(StreamRef::Name(stream.clone()), 0);
    let request = Call::inspect_streams(InspectStreams { selector, detail: StreamDetail::Bounds });
    let failed = |error| Error::rejected(format_args!("find topic {name}"), &error);
    let page = client.call(request).await.map_err(failed)?;
    let declaration = &page.partitions.first().ok_or_else(Error::internal)?.declaration;

    // If the stream captures a single subject, producers publish to that one, whatever its name.
    let subject = match &declaration.filters[..] {
        [only] => only.as_literal().unwrap_or(subject),
        _ => subject,
    };
    let is_writable =
        !subject.is_private() && declaration.filters.iter().any(|filter| filter.matches(&subject));

    let key = String::from_utf8_lossy(&stream).into_owned();
    let settings = settings(client, Some(key)).await?.into_values().next().unwrap_or_default();
    Ok(Topic {
        settings,
        name: name.to_owned(),
        stream,
        subject,
        is_writable,
        queues: declaration.partitions,
        max_message_bytes: declaration.retention.max_message_bytes.map(|bytes| bytes as usize),
    })
}

/// Returns the settings of one stream or of all, unless they are the default ones.
pub(crate) async fn settings(
    client: &impl BrokerConnection,
    stream: Option<String>,
) -> Result<BTreeMap<String, TopicSettings>> {
    commands::for_connection(client, &Command::Topics { stream }).await
}

/// Creates the stream of a topic. Returns `false` if it exists.
async fn declare(client: &Client, name: &str, queues: u32) -> Result<bool> {
    let declaration = StreamDeclaration {
        name: stream_of(name)?.0,
        partitions: queues,
        retention: Retention {
            rules: Some(RecordRules::inherited().into()),
            ..Retention::default()
        },
        ..StreamDeclaration::default()
    };

    match client.call(Request::Stream(StreamRequest::Declare(Box::new(declaration)))).await {
        Ok(_) => Ok(true),
        Err(RequestError::Exists) => Ok(false),
        Err(RequestError::Overlap(other)) => {
            let other = describe_stream(&other);
            let message = format!(
                "failed to create topic {name}: {other} already stores its subject; consume that instead"
            );
            Err(Error::invalid(Argument::Other, message))
        }
        Err(error) => Err(Error::rejected(format_args!("create topic {name}"), &error)),
    }
}

/// Creates a topic, or raises the number of its queues, and stores its settings.
pub(crate) async fn put(
    client: &Client,
    name: &str,
    queues: u32,
    settings: TopicSettings,
) -> Result<()> {
    let is_created = declare(client, name, queues).await?;
    let old = if is_created {
        TopicSettings::default()
    } else {
        alter_stream(client, name, queues, &settings).await?
    };

    if settings != old {
        let (stream, _) = stream_of(name)?;
        let stream = String::from_utf8_lossy(&stream).into_owned();
        let configure = Command::ConfigureTopic { stream, settings };
        commands::for_connection::<()>(client.broker(), &configure).await?;
    }
    forget(client, name);
    Ok(())
}

/// Raises the number of queues of an existing topic, and checks that the client may change its
/// settings if they differ. Returns the settings that it has so far.
async fn alter_stream(
    client: &Client,
    name: &str,
    queues: u32,
    settings: &TopicSettings,
) -> Result<TopicSettings> {
    let topic = inspect(client, name).await?;
    if queues < topic.queues {
        let message =
            format!("topic {name} has {} queues, and queues cannot be removed", topic.queues);
        return Err(Error::new(ErrorKind::Conflict, message));
    }

    if queues > topic.queues || *settings != topic.settings {
        // A request that adds no queue only checks the permission to alter the stream.
        let dry_run = queues == topic.queues;
        let add = AddPartitions { stream: topic.stream_ref(), total: queues, dry_run };
        match client.call(Request::Stream(StreamRequest::AddPartitions(add))).await {
            Ok(_) => {}
            // The broker rejects the unchanged number only after it has checked the permission.
            Err(RequestError::InvalidNumber) if dry_run => {}
            Err(error) => {
                return Err(Error::rejected(format_args!("change topic {name}"), &error));
            }
        }
    }
    Ok(topic.settings)
}

/// Deletes a topic with its messages, if it exists.
pub(crate) async fn delete(client: &Client, name: &str) -> Result<()> {
    forget(client, name);
    // The broker would also delete a view of this name, which is not a topic.
    let stream = match inspect(client, name).await {
        Err(error) if error.kind == ErrorKind::TopicNotFound => return Ok(()),
        Err(error) if error.kind == ErrorKind::Denied => {
            // This makes the audit log name the deletion, and not only the lookup.
            let attempt = ApiCall::Attempt(Action::Delete, StreamRef::Name(stream_of(name)?.0));
            let _denied = client.call(Request::Read(ReadRequest::ApiCall(attempt))).await;
            return Err(error);
        }
        found => found?.stream_ref(),
    };
    let deleted = client.call(Request::Stream(StreamRequest::Delete(stream))).await;
    deleted.map(drop).map_err(|error| Error::rejected(format_args!("delete topic {name}"), &error))
}

/// Returns the topics that the client can describe.
pub(crate) async fn list(client: &Client) -> Result<Vec<ListedTopic>> {
    let create = false;
    let reply = client.call(Call::describe_streams(None, create)).await;
    let streams = reply.map_err(|error| Error::rejected(format_args!("list topics"), &error))?;
    let streams = streams.iter().filter(|stream| !stream.internal);
    let topics = streams.filter_map(|listed| {
        let stream = String::from_utf8_lossy(&listed.name).into_owned();
        Some(ListedTopic {
            name: topic_of_stream(&listed.name)?,
            stream,
            queues: listed.partitions,
        })
    });
    Ok(topics.collect())
}

/// Returns the first offset and the end of a queue.
pub(crate) async fn bounds(client: &Client, topic: &Topic, queue: u32) -> Result<(u64, u64)> {
    let locate = |position| locate(client.broker(), &topic.stream, queue, position);
    tokio::try_join!(locate(Position::Earliest), locate(Position::Latest))
}

/// Returns the number of offsets from `offset` to the `end` of a queue, without those that the forced
/// promotion of a standby cluster has skipped.
pub(crate) async fn distance_to_end(
    broker: &impl BrokerConnection,
    stream: &Bytes,
    queue: u32,
    offset: u64,
    end: u64,
) -> Result<u64> {
    if end < Position::SKIPPED_IN_PROMOTION {
        return Ok(end.saturating_sub(offset));
    }
    let origin = locate(broker, stream, queue, Position::LagOrigin(offset)).await?;
    Ok(end.saturating_sub(origin))
}

/// Returns the offset of a position in a queue. A time after the last message gives the end.
pub(crate) async fn locate(
    broker: &impl BrokerConnection,
    stream: &Bytes,
    queue: u32,
    position: Position,
) -> Result<u64> {
    for position in [position, Position::Latest] {
        match broker.call(Call::list_offset(StreamRef::Name(stream.clone()), queue, position)).await
        {
            Ok(Some(located)) => return Ok(located.offset),
            Ok(None) => {}
            Err(error) => {
                let topic = describe_stream(stream);
                return Err(Error::rejected(format_args!("find an offset in {topic}"), &error));
            }
        }
    }
    Err(Error::internal())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(canonical: &str) -> Subject {
        Subject::from_canonical(canonical.to_owned().into()).expect("the subject is valid")
    }

    /// Checks both directions of the mapping.
    #[track_caller]
    fn check(name: &str, stream: &str, canonical: &str) {
        assert_eq!(stream_of(name), Ok((Bytes::from(stream.to_owned()), subject(canonical))));
        assert_eq!(topic_of(&subject(canonical)).as_deref(), Some(name));
        assert_eq!(topic_of_stream(stream.as_bytes()).as_deref(), Some(name));
    }

    #[track_caller]
    fn rejection(name: &str) -> String {
        let error = stream_of(name).expect_err("the name is invalid");
        assert_eq!(error.kind, ErrorKind::Invalid(Argument::Topic));
        error.message
    }

    #[test]
    fn name_without_a_prefix_is_one_level() {
        check("orders", "orders", "orders");
        check("eu%a|b", "eu_x25a_x7Cb", "eu%a|b");
        check("a_x2Eb", "a_x5F2Eb", "a_x2Eb");
        check("eu%%SUBJECT%a", "eu_x25_x25SUBJECT_x25a", "eu%%SUBJECT%a");
    }

    #[test]
    fn retry_and_dead_letter_topics_have_three_levels() {
        check("%DLQ%g", "rocketmq.dlq.g", "rocketmq/dlq/g");
        check("%RETRY%eu%g", "rocketmq.retry.eu_x25g", "rocketmq/retry/eu%g");
    }

    #[test]
    fn prefixed_name_spells_the_stream() {
        check("%SUBJECT%factory%line1%temp", "factory.line1.temp", "factory/line1/temp");
        check("%SUBJECT%shop%a_x2Eb", "shop.a_x2Eb", "shop/a.b");
        check("%SUBJECT%%a%", ".a.", "/a/");
        check("%SUBJECT%a_x2Eb", "a_x2Eb", "a.b");
        check("%SUBJECT%rocketmq%dlq%a_x2Eb", "rocketmq.dlq.a_x2Eb", "rocketmq/dlq/a.b");
    }

    #[test]
    fn level_that_starts_with_a_prefix_is_escaped() {
        check("%SUBJECT%_x25SUBJECT_x25a", "_x25SUBJECT_x25a", "%SUBJECT%a");
        check("%SUBJECT%_x25DLQ_x25g", "_x25DLQ_x25g", "%DLQ%g");
    }

    #[test]
    fn second_name_of_a_subject_is_rejected() {
        assert!(rejection("%SUBJECT%orders").contains("use the name orders "));
        assert!(rejection("%SUBJECT%rocketmq%dlq%g").contains("use the name %DLQ%g "));
    }

    #[test]
    fn private_subject_has_no_topic() {
        assert_eq!(topic_of(&subject("$SYS/a")), None);
        assert!(rejection("%SUBJECT%_x24SYS%a").contains("private"));
    }

    #[test]
    fn subject_has_no_topic_if_the_name_would_be_too_long() {
        let longest = format!("a/{}", "b".repeat(NAME_BYTES_MAX - SUBJECT_PREFIX.len() - 2));
        assert_eq!(topic_of(&subject(&longest)).map(|name| name.len()), Some(NAME_BYTES_MAX));
        assert_eq!(topic_of(&subject(&format!("{longest}b"))), None);
    }

    #[test]
    fn malformed_name_is_rejected() {
        for name in [
            "",
            "a.b",
            "a/b",
            "$SYS",
            "%SUBJECT%_INBOX%a",
            "%SUBJECT%",
            "%SUBJECT%a%b|c",
            "%SUBJECT%a%_xFF",
        ] {
            assert!(rejection(name).starts_with("invalid "), "{name}");
        }
    }

    #[test]
    fn every_short_subject_round_trips() {
        let parts = ["", "a", "/", ".", "%", "|", "_x", "2E", "%DLQ%", SUBJECT_PREFIX];
        let pairs: Vec<String> =
            parts.iter().flat_map(|first| parts.map(|second| [*first, second].concat())).collect();
        for (head, tail) in pairs.iter().flat_map(|a| pairs.iter().map(move |b| (a, b))) {
            let subject = subject(&format!("{head}{tail}"));
            let name = topic_of(&subject).expect("the subject is short and not private");
            assert_eq!(stream_of(&name).map(|(_, own)| own), Ok(subject), "{name}");
        }
    }

    #[test]
    fn only_a_stream_that_a_topic_of_another_name_has_created_is_renamed() {
        assert_eq!(renamed_topic(b"rocketmq.dlq.g").as_deref(), Some("%DLQ%g"));
        assert_eq!([renamed_topic(b"orders"), renamed_topic(b"a.b")], [None, None]);
    }
}
