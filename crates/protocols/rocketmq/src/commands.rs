//! The commands that sessions send to the coordinator, and its answers. Both are JSON.

use admin_api::RocketMqGroupSpec;
use broker_api::{CoordinatorCommand, Operation, Reply, Request, ServiceRequest};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::connection::Broker;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::topic::check_name;

/// The name of the coordinator and of its table.
pub(crate) const COORDINATOR: &str = "rocketmq";

/// The delays of the 18 levels of a delayed message, in seconds. Retries start at the third.
pub(crate) const DELAY_LEVELS: [u64; 18] =
    [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200];

/// The settings of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupSettings {
    pub(crate) fifo: bool,
    pub(crate) max_retries: u32,
    pub(crate) retry_delays_ms: Vec<u64>,
}

impl Default for GroupSettings {
    fn default() -> Self {
        let retry_delays_ms = DELAY_LEVELS[2..].iter().map(|seconds| seconds * 1000).collect();
        Self { fifo: false, max_retries: 16, retry_delays_ms }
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
    #[serde(default)]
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
    Configure(RocketMqGroupSpec),
    /// Adds a client to the group. A client that divides the queues itself `rebalances`.
    Join {
        client: String,
        rebalances: bool,
    },
    Leave {
        client: String,
    },
    /// Answer: the ids of the members that divide the queues.
    Members,
    Commit(Queue, u64),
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
    },
    /// Updates a transaction, or opens it unless its owner has too many. The number is a limit in bytes, which only
    /// the coordinator of an earlier version reads during a rolling upgrade.
    Begin(u64, Transaction, usize),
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
    broker: &impl Broker,
    group: &str,
    command: &Command,
) -> Result<T> {
    check_name(group, Argument::Group)?;
    let operation = if matches!(command, Command::Describe) {
        Operation::Describe
    } else if matches!(command, Command::Delete) {
        Operation::Delete
    } else if matches!(command, Command::Configure(_)) {
        Operation::Alter
    } else {
        Operation::Use
    };
    execute(broker, group, operation, command).await
}

/// Sends a command that needs no permission. It concerns only the connection, or a transaction whose
/// half message the broker protects.
pub(crate) async fn for_connection<T: DeserializeOwned>(
    broker: &impl Broker,
    command: &Command,
) -> Result<T> {
    execute(broker, "", Operation::ReadSettings, command).await
}

pub(crate) async fn execute<T: DeserializeOwned>(
    broker: &impl Broker,
    group: &str,
    operation: Operation,
    command: &Command,
) -> Result<T> {
    let request = Request::Service(ServiceRequest::Coordinator(CoordinatorCommand {
        coordinator: Bytes::from(COORDINATOR),
        key: Bytes::copy_from_slice(group.as_bytes()),
        operation,
        command: json(command),
    }));
    let object = || match group {
        "" => "the groups and transactions".to_owned(),
        name => format!("group {name}"),
    };
    let failed = |error| Error::rejected(format_args!("access {}", object()), &error);
    let Reply::Coordinator(answer) = broker.call(request).await.map_err(failed)? else {
        return Err(Error::unexpected_reply());
    };
    let answer: std::result::Result<T, Rejection> =
        serde_json::from_slice(&answer).map_err(|_| Error::unexpected_reply())?;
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
        Rejection::Malformed => Error::unexpected_reply(),
    })
}

pub(crate) fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("the value has only text keys").into()
}
