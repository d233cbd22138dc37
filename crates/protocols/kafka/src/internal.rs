//! The messages between sessions and the coordinator that Kafka's protocol does not define.
//!
//! A command starts with its API key. The negative keys use these messages, in Kafka's flexible
//! encoding.

use broker_api::{
    Call, CoordinatorCommand, Operation, Read, RequestError, StreamRef, StreamStatus,
};
use bytes::Bytes;
use hashbrown::HashSet;
use kafka_codec::messages::DeleteGroupsResponse;
use kafka_codec::wire::{Field, Reader, Writer};
use kafka_codec::{ApiKey, ErrorCode, Limits, Message, Text, Uuid};

use crate::GROUP_MODULE;
use crate::task::TaskContext;

/// The key of a [`Resolution`], which is followed by the command of a heartbeat.
pub(crate) const RESOLVED_HEARTBEAT: i16 = -1;
/// The key of a [`ShareCommand`].
pub(crate) const SHARE_COMMAND: i16 = -2;
/// The keys of the admin API's commands, which have no body. The replies are a [`GroupSummary`] and
/// [`TransactionSummaries`].
pub(crate) const DESCRIBE_GROUP: i16 = -3;
pub(crate) const DESCRIBE_TRANSACTIONS: i16 = -4;
pub(crate) const ABORT_TRANSACTION: i16 = -5;
/// The number of topics per lookup. The broker rejects lookups of more than 10,000.
const TOPICS_PER_LOOKUP: usize = 1_000;

/// Defines structs whose fields are encoded in order.
macro_rules! encoded {
    ($($(#[$meta:meta])* struct $name:ident { $($(#[$doc:meta])* $field:ident: $kind:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub(crate) struct $name {
            $($(#[$doc])* pub(crate) $field: $kind,)*
        }

        impl kafka_codec::wire::Field for $name {
            const MIN_BYTES: usize = 1;

            fn read(
                reader: &mut kafka_codec::wire::Reader,
            ) -> Result<Self, kafka_codec::DecodeError> {
                Ok(Self { $($field: reader.read()?,)* })
            }

            fn write(&self, writer: &mut kafka_codec::wire::Writer) {
                $(writer.put(&self.$field);)*
            }
        }
    )*};
}
pub(crate) use encoded;

encoded! {
    /// A topic as the session has found it. A missing topic has no partitions.
    struct Topic {
        name: Text,
        id: Uuid,
        partitions: i32,
    }

    /// The reply to a heartbeat without a [`Resolution`]: what the session must look up.
    struct Lookup {
        /// The topics that the member subscribes to by name.
        names: Vec<Text>,
        /// The topics of the classic members, which cannot look them up themselves.
        others: Vec<Text>,
        /// The member's regular expression, if its matches must be refreshed.
        regex: Text,
    }

    /// The result of a [`Lookup`].
    struct Resolution {
        topics: Vec<Topic>,
        /// `true` if `matches` replaces the topics that the regular expression has matched.
        has_matches: bool,
        matches: Vec<Text>,
    }

    /// A group of any type. The type is empty if the group does not exist.
    struct GroupSummary {
        name: Text,
        group_type: Text,
        state: Text,
        members: i32,
        /// The topics in which a share group can have a position.
        topics: Vec<Topic>,
    }

    /// A partition of a topic.
    struct TopicPartition {
        topic: Text,
        partition: i32,
    }

    /// A transactional id and its latest transaction.
    struct TransactionSummary {
        id: Text,
        state: Text,
        is_open: bool,
        producer_id: i64,
        producer_epoch: i16,
        timeout_ms: i32,
        /// -1 if there has been no transaction.
        started_ms: i64,
        partitions: Vec<TopicPartition>,
    }

    /// The result of a command about transactions.
    struct TransactionSummaries {
        error_code: i16,
        transactions: Vec<TransactionSummary>,
    }

    /// A request for the state of a share group.
    struct ShareCommand {
        /// Topics in which the group is about to get a position. They create the group.
        added: Vec<Topic>,
        /// Topics whose positions are about to be deleted.
        removed: Vec<Text>,
        /// `true` to fail if the group has members.
        must_be_empty: bool,
        /// `true` to get the settings without the topics.
        needs_only_settings: bool,
    }

    /// The reply to a [`ShareCommand`].
    struct ShareState {
        error_code: i16,
        /// The topics in which the group could have a position before the command.
        topics: Vec<Topic>,
        /// For each of them, its number of partitions when the group began to read it.
        initial_partitions: Vec<i32>,
        lock_duration_ms: i32,
        delivery_limit: i32,
        locks_max: i32,
        allows_renewal: bool,
        /// The start in a new topic, as a timestamp of ListOffsets.
        start: i64,
        reads_uncommitted: bool,
    }
}

pub(crate) fn encode(value: &impl Field) -> Bytes {
    let is_flexible = true;
    let mut writer = Writer::new(0, is_flexible);
    writer.put(value);
    writer.into_bytes()
}

/// Decodes a value, and returns it with the bytes after it.
pub(crate) fn decode<T: Field>(bytes: Bytes) -> Option<(T, Bytes)> {
    let is_flexible = true;
    let mut reader = Reader::new(bytes, 0, is_flexible, &Limits::default());
    Some((reader.read().ok()?, reader.into_rest()))
}

/// Builds the request that sends `command` to the coordinator. `key` is authorized for `operation`.
pub(crate) fn coordinate(key: &Text, operation: Operation, command: Bytes) -> Call<Bytes> {
    let coordinator = GROUP_MODULE.into();
    let key = key.bytes().clone();
    Call::coordinator(CoordinatorCommand { coordinator, key, operation, command })
}

/// Encodes a Kafka request as a command, in the version of the client's request.
pub(crate) fn command_of<M: Message>(request: &M, cx: &TaskContext) -> Bytes {
    versioned_command(request, cx.version(), cx)
}

/// Encodes a Kafka request as a command.
pub(crate) fn versioned_command<M: Message>(request: &M, version: i16, cx: &TaskContext) -> Bytes {
    encoded_command(M::KEY, version, &request.encode(version), cx)
}

/// Encodes the body of a Kafka request as a command.
pub(crate) fn encoded_command(api: ApiKey, version: i16, body: &[u8], cx: &TaskContext) -> Bytes {
    let is_flexible = false;
    let mut command = Writer::new(version, is_flexible);
    command.put(&api.number());
    command.put(&version);
    command.put(&Text::from(format!("/{}", cx.peer.remote.ip().to_canonical())));
    command.put_nullable(cx.header.client_id.as_ref());
    command.put_slice(body);
    command.into_bytes()
}

/// Builds the request for a [`ShareCommand`].
pub(crate) fn share_request(
    group: &Text,
    operation: Operation,
    command: &ShareCommand,
) -> Call<Bytes> {
    coordinate(group, operation, [encode(&SHARE_COMMAND), encode(command)].concat().into())
}

/// Returns the coordinator's reply. `denied` is the code for a missing permission.
pub(crate) fn body(
    reply: Result<Bytes, RequestError>,
    denied: ErrorCode,
) -> Result<Bytes, ErrorCode> {
    reply.map_err(|error| {
        if error == RequestError::PermissionDenied {
            denied
        } else {
            ErrorCode::CoordinatorNotAvailable
        }
    })
}

/// Decodes the coordinator's response to a Kafka request.
pub(crate) fn response<M: Message>(
    reply: Result<Bytes, RequestError>,
    version: i16,
    denied: ErrorCode,
) -> Result<M, ErrorCode> {
    M::decode(body(reply, denied)?, version, &Limits::default())
        .map_err(|_| ErrorCode::CoordinatorNotAvailable)
}

/// Decodes the reply to a [`ShareCommand`]. The error is a Kafka error code.
pub(crate) fn share_state(reply: Result<Bytes, RequestError>) -> Result<ShareState, i16> {
    let state = decode::<ShareState>(body(reply, ErrorCode::GroupAuthorizationFailed)?);
    let (state, _) = state.ok_or(ErrorCode::CoordinatorNotAvailable)?;
    if state.error_code == 0 { Ok(state) } else { Err(state.error_code) }
}

/// Returns the topics of a deleted share group, which follow the response in the coordinator's reply.
pub(crate) fn deleted_topics(
    response: &DeleteGroupsResponse,
    version: i16,
    reply: &Bytes,
) -> Vec<Topic> {
    let rest = reply.slice(response.encode(version).len().min(reply.len())..);
    decode(rest).map(|(topics, _)| topics).unwrap_or_default()
}

/// Builds the requests that look up the distinct topics.
pub(crate) fn look_up(topics: impl Iterator<Item = StreamRef>) -> Vec<Call<Vec<StreamStatus>>> {
    let mut seen = HashSet::new();
    let topics: Vec<_> = topics.filter(|topic| seen.insert(topic.clone())).collect();
    let request = |part: &[StreamRef]| Call::describe_streams(Some(part.to_vec()), false);
    topics.chunks(TOPICS_PER_LOOKUP).map(request).collect()
}

/// Checks that the client can consume each topic, which a change of its offsets needs. The request is
/// sent at once, and the results have the order of the topics.
pub(crate) fn check_readable(
    topics: &[StreamRef],
    cx: &TaskContext,
) -> impl Future<Output = Vec<Result<(), ErrorCode>>> {
    let reply = cx.call(Call::read(Read::permission_check(topics.iter().cloned())));
    async move {
        let outcomes = reply.await.unwrap_or_default();
        let mut results = outcomes.into_iter().map(|outcome| outcome.authorization());
        let next = |_| match results.next() {
            Some(Ok(())) => Ok(()),
            Some(Err(RequestError::PermissionDenied)) => Err(ErrorCode::TopicAuthorizationFailed),
            Some(Err(_)) | None => Err(ErrorCode::CoordinatorNotAvailable),
        };
        (0..topics.len()).map(next).collect()
    }
}

pub(crate) fn by_name(name: &Text) -> StreamRef {
    StreamRef::Name(name.bytes().clone())
}

/// The results of topic lookups.
#[derive(Debug, Default)]
pub(crate) struct FoundTopics(hashbrown::HashMap<StreamRef, Result<Topic, ErrorCode>>);

impl FoundTopics {
    /// Collects the replies to [`look_up`], without those that have failed.
    pub(crate) fn new(replies: Vec<Result<Vec<StreamStatus>, RequestError>>) -> Self {
        let entry = |stream: StreamStatus| {
            let found = match &stream.error {
                // The coordinator's shard has no leader, and only it knows whether the topic exists.
                Some(RequestError::ShardUnavailable) => Err(ErrorCode::CoordinatorNotAvailable),
                Some(error) => Err(crate::error::code(error, &stream.requested)),
                None => Ok(Topic::of(&stream)),
            };
            (stream.requested, found)
        };
        Self(replies.into_iter().flat_map(Result::unwrap_or_default).map(entry).collect())
    }

    /// Looks up the topics of an offset commit. One that the client cannot consume has an error.
    pub(crate) async fn readable(mut topics: Vec<StreamRef>, cx: &TaskContext) -> Self {
        let mut seen = HashSet::new();
        topics.retain(|topic| seen.insert(topic.clone()));
        let checks = check_readable(&topics, cx);
        let mut found = Self::new(cx.calls.call_all(look_up(topics.iter().cloned())).await);
        for (topic, check) in topics.iter().zip(checks.await) {
            if let (Some(entry @ Ok(_)), Err(code)) = (found.0.get_mut(topic), check) {
                *entry = Err(code);
            }
        }
        found
    }

    pub(crate) fn get(&self, topic: &StreamRef) -> Result<&Topic, ErrorCode> {
        let found = self.0.get(topic).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        found.as_ref().map_err(|code| *code)
    }

    /// Returns a topic if it has the partition.
    pub(crate) fn partition(&self, topic: &StreamRef, partition: i32) -> Result<&Topic, ErrorCode> {
        let topic = self.get(topic)?;
        if topic.has_partition(partition) {
            Ok(topic)
        } else {
            Err(ErrorCode::UnknownTopicOrPartition)
        }
    }
}

impl Topic {
    pub(crate) fn has_partition(&self, partition: i32) -> bool {
        (0..self.partitions).contains(&partition)
    }

    pub(crate) fn of(stream: &StreamStatus) -> Self {
        let name = crate::metadata::text(&stream.name);
        let id = Uuid(stream.id);
        Self { name, id, partitions: stream.partitions.cast_signed() }
    }
}
