//! The commands that sessions send to the coordinator, and its answers. Both are JSON.

use std::collections::BTreeMap;

use admin_api::RocketMqGroupSpec;
use broker_api::{Call, CoordinatorCommand, Operation};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::connection::BrokerConnection;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::topic::check_name;

/// The name of the coordinator and of its table.
pub(crate) const COORDINATOR: &str = "rocketmq";

/// The delays of the 18 levels of a delayed message, in seconds. Retries start at the third.
pub(crate) const DELAY_LEVELS: [u64; 18] =
    [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200];

/// The periods for which messages are counted, in milliseconds: a minute, an hour and a day.
pub(crate) const WINDOWS_MS: [i64; 3] = [60_000, 3_600_000, 86_400_000];

/// The settings of a topic that its stream does not have. They apply only to RocketMQ clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicSettings {
    /// The number of queues that producers use, if it is less than all.
    pub(crate) write_queues: Option<u32>,
    pub(crate) denies_reads: bool,
    pub(crate) denies_writes: bool,
    /// The mark by which tools select topics.
    pub(crate) is_ordered: bool,
    /// The options without an effect, as a JSON object or empty.
    pub(crate) stored: String,
}

/// A consumer or a producer, as tools show it. The names are those of the remoting protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientDetails {
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) language: String,
    pub(crate) version: u16,
    pub(crate) consume_type: Option<String>,
    pub(crate) message_model: Option<String>,
    pub(crate) consume_from_where: Option<String>,
    pub(crate) subscriptions: Vec<Subscription>,
}

/// The filter of a consumer for one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Subscription {
    pub(crate) topic: String,
    pub(crate) sub_string: String,
    pub(crate) expression_type: String,
}

impl Subscription {
    pub(crate) fn new(topic: String, is_sql: bool, expression: &str) -> Self {
        let expression_type = if is_sql { "SQL92" } else { "TAG" }.to_owned();
        Self { topic, sub_string: expression.to_owned(), expression_type }
    }
}

impl ClientDetails {
    /// Estimates the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        let each = |one: &Subscription| 128 + one.topic.len() + one.sub_string.len();
        256 + self.id.len() + self.subscriptions.iter().map(each).sum::<usize>()
    }
}

/// A remoting frame that the coordinator passes from one connection to another.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Frame {
    pub(crate) code: i32,
    pub(crate) remark: String,
    pub(crate) fields: BTreeMap<String, String>,
    /// The body in Base64.
    pub(crate) body: String,
}

impl Frame {
    /// Estimates the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        let fields = self.fields.iter().map(|(name, value)| 128 + name.len() + value.len());
        self.remark.len() + self.body.len() + fields.sum::<usize>()
    }
}

/// The settings of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupSettings {
    pub(crate) fifo: bool,
    pub(crate) max_retries: u32,
    pub(crate) retry_delays_ms: Vec<u64>,
    /// The options without an effect, as a JSON object or empty.
    pub(crate) stored: String,
}

impl Default for GroupSettings {
    fn default() -> Self {
        let retry_delays_ms = DELAY_LEVELS[2..].iter().map(|seconds| seconds * 1000).collect();
        Self { fifo: false, max_retries: 16, retry_delays_ms, stored: String::new() }
    }
}

/// One queue of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) stream: String,
    pub(crate) queue: u32,
}

impl Queue {
    pub(crate) fn new(stream: &[u8], queue: u32) -> Self {
        Self { stream: String::from_utf8_lossy(stream).into_owned(), queue }
    }
}

/// The location of a half message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transaction {
    pub(crate) topic: String,
    pub(crate) queue: Queue,
    /// The producers that can be asked for the outcome.
    pub(crate) owner: String,
    /// The Unix time of the next check in milliseconds.
    pub(crate) due_ms: i64,
    /// The producer has committed, but the message could not be stored. Each check tries again.
    pub(crate) is_committed: bool,
}

/// A command. The key of the request is the group, if the command has one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Creates the group if necessary, and notes that it has shared consumers on a stream. Answer:
    /// [`GroupSettings`].
    Open {
        stream: Option<String>,
    },
    /// Changes the settings, and [`GroupSettings::stored`] if that is given.
    Configure(RocketMqGroupSpec, Option<String>),
    /// Adds a client to the group. A client that divides the queues itself `rebalances`. Without
    /// `details`, the earlier ones remain.
    Join {
        client: String,
        rebalances: bool,
        details: Option<ClientDetails>,
    },
    Leave {
        client: String,
    },
    /// Answer: the ids of the members that divide the queues.
    Members,
    /// Answer: the [`ClientDetails`] of the members. Only one of them lists each subscribed topic.
    Consumers,
    /// Answer: the [`ClientDetails`] of the classic producers whose group has this name.
    Producers,
    /// Stores an offset, unless a [`Command::Reset`] still has to reach a consumer. Answer: `true` if
    /// it is stored.
    Commit(Queue, u64),
    /// Stores offsets, and tells the members that divide the queues.
    Reset(Vec<(Queue, u64)>),
    /// Answer: `true` for the first consumer that asks after a reset of the queue.
    TakeReset(Queue),
    /// Removes this offset, which a shared consumer has reached, unless members still commit.
    Release(Queue, u64),
    /// Selects whether the members whose queues the server assigns use POP.
    SetPop {
        stream: String,
        is_pop: bool,
    },
    /// Answer: that choice.
    IsPop {
        stream: String,
    },
    /// Counts messages that the group has received.
    Count {
        stream: String,
        messages: u64,
    },
    /// Answer: these counts in each of [`WINDOWS_MS`]. Without a stream, they cover all groups.
    Deliveries {
        stream: Option<String>,
    },
    /// Answer: the names of the groups that have a position in the stream.
    Readers {
        stream: String,
    },
    /// Stores the settings of a topic. The session checks the permission.
    ConfigureTopic {
        stream: String,
        settings: TopicSettings,
    },
    /// Answer: the [`TopicSettings`] of one stream or of all by their names, without default ones.
    Topics {
        stream: Option<String>,
    },
    /// Makes the connection the receiver of the [`Command::Answer`] with this token.
    Expect {
        token: u128,
        wait_ms: u32,
    },
    /// Does the same, and passes a frame to a classic member. Answer: `true` if the member exists.
    Ask {
        client: String,
        token: u128,
        wait_ms: u32,
        frame: Frame,
    },
    /// Passes a frame to the receiver of a token. Answer: `true` if there is one.
    Answer {
        token: u128,
        frame: Frame,
    },
    /// Answer: the committed offset, if there is one.
    Offset(Queue),
    /// Answer: the queues that the client has locked.
    Lock {
        client: String,
        queues: Vec<Queue>,
    },
    Unlock {
        client: String,
        queues: Vec<Queue>,
    },
    /// Answer: the names of all groups.
    List,
    /// Answer: [`GroupState`].
    Describe,
    /// Answer: the [`GroupState`] before the deletion.
    Delete,
    /// Starts or stops the checks of an owner's transactions on this connection.
    Produce {
        owner: String,
        is_active: bool,
        details: Option<ClientDetails>,
    },
    /// Updates a transaction, or opens it unless its owner has too many.
    Begin(u64, Transaction),
    /// Answer: the [`Transaction`], if it is open.
    Find(u64),
    Forget(u64),
    /// Answer: the connection's [`Event`]s, as soon as there is one.
    Poll,
}

/// The state of a group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GroupState {
    pub(crate) settings: GroupSettings,
    pub(crate) members: u32,
    pub(crate) offsets: Vec<(Queue, u64)>,
    /// The streams on which the group has shared consumers.
    pub(crate) streams: Vec<String>,
}

/// An event for a connection.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The members of this group have changed.
    Rebalance(String),
    /// Offsets of this group were reset.
    Reset(String),
    /// Another connection asks the peer.
    Question { token: u128, frame: Frame },
    /// An expected answer has arrived.
    Answer { token: u128, frame: Frame },
    /// A transaction is due for the check with this number.
    Check { id: u64, transaction: Transaction, number: u32 },
}

/// The reason why the coordinator rejects a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Rejection {
    NotFound,
    InUse,
    Limit,
    OpenTransactions,
    Malformed,
}

/// Sends a command for a group, which the broker authorizes.
pub(crate) async fn for_group<T: DeserializeOwned>(
    broker: &impl BrokerConnection,
    group: &str,
    command: &Command,
) -> Result<T> {
    check_name(group, Argument::Group)?;

    let operation = if matches!(
        command,
        Command::Describe
            | Command::Consumers
            | Command::Producers
            | Command::Deliveries { .. }
            | Command::Ask { .. }
    ) {
        Operation::Describe
    } else if matches!(command, Command::Delete) {
        Operation::Delete
    } else if matches!(command, Command::Configure(..) | Command::SetPop { .. }) {
        Operation::Alter
    } else {
        Operation::Use
    };
    execute(broker, group, operation, command).await
}

/// Sends a command that needs no permission. It concerns only the connection, a token, or a transaction
/// or topic that the broker protects.
pub(crate) async fn for_connection<T: DeserializeOwned>(
    broker: &impl BrokerConnection,
    command: &Command,
) -> Result<T> {
    execute(broker, "", Operation::ReadSettings, command).await
}

/// Sends a command that the broker authorizes as `operation` on `group`, and decodes its answer.
pub(crate) async fn execute<T: DeserializeOwned>(
    broker: &impl BrokerConnection,
    group: &str,
    operation: Operation,
    command: &Command,
) -> Result<T> {
    let request = Call::coordinator(CoordinatorCommand {
        coordinator: Bytes::from(COORDINATOR),
        key: Bytes::copy_from_slice(group.as_bytes()),
        operation,
        command: json(command),
    });

    let object = || match group {
        "" => "the groups and transactions".to_owned(),
        name => format!("group {name}"),
    };
    let failed = |error| Error::rejected(format_args!("access {}", object()), &error);
    let answer = broker.call(request).await.map_err(failed)?;

    let answer: std::result::Result<T, Rejection> =
        serde_json::from_slice(&answer).map_err(|_| Error::internal())?;
    answer.map_err(|rejection| match rejection {
        Rejection::NotFound => Error::new(ErrorKind::NotFound, format!("{} not found", object())),
        Rejection::InUse => Error::new(
            ErrorKind::Conflict,
            format!("{} has members; stop its consumers first", object()),
        ),
        Rejection::Limit => {
            let message =
                format!("failed to change {}: a limit or the memory budget is reached", object());
            Error::new(ErrorKind::Busy, message)
        }
        Rejection::OpenTransactions => Error::new(
            ErrorKind::Busy,
            "this producer group has too many open transactions; end some or raise memory.budget",
        ),
        Rejection::Malformed => Error::internal(),
    })
}

pub(crate) fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("the value has only text keys").into()
}
