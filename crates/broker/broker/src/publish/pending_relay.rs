//! The events of the relay between shards, and its writes while they wait for their commits (ADR 92).

use broker_api::{PublishStage, Reply, RequestError};
use storage::{Committed, LogId, SubmitError};

use crate::context::sink::ReplyTo;
use crate::sharding::relay::transactions::RemoteAppend;
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::relay_message::{RelayAck, RelayStep};

/// Events that continue the work of the relay.
#[derive(Debug)]
pub(crate) enum RelayEvent {
    /// A log may have records to send.
    Send(LogId),
    /// A load has read the next step of a log, or has failed.
    Loaded(LogId, TenantChannel, Option<Box<RelayStep>>),
    /// A step has arrived. The worker of its log stores it.
    Receive(TenantChannel, Box<RelayStep>),
    /// The write of an end's floor has completed. The channel waits for it to confirm a start.
    FloorWritten { log: LogId, starts: Option<TenantChannel>, is_stored: bool },
    /// A binding is stored, so it can be confirmed when its relays have started.
    Bound(ReplyTo),
    /// The publishes that precede a `ShardRequest::AwaitPublishes` are stored.
    PublishesStored(ReplyTo, Box<PublishStage>),
    /// At home, the write of the row of a producer's transaction has completed.
    TransactionStored(LogId, i64, Option<RequestError>),
    /// At home, a transactional batch or a marker was not sent.
    NotSent(Box<RemoteAppend>, RequestError),
    /// On the partition, the write of a transactional batch or a marker has completed.
    Appended(Box<HostedAppend>),
}

/// A step that an end has accepted.
#[derive(Debug)]
pub(crate) struct PendingStep {
    pub(crate) log: LogId,
    pub(crate) channel: TenantChannel,
    /// The position in the sender's log after the accepted records.
    pub(crate) position: u64,
    /// The number and the size of the accepted records.
    pub(crate) count: u64,
    pub(crate) bytes: usize,
}

impl PendingStep {
    /// Creates a step without records.
    pub(crate) fn new(log: LogId, channel: TenantChannel, position: u64) -> Self {
        Self { log, channel, position, count: 0, bytes: 0 }
    }
}

/// The acknowledgement of a step, which is sent after the step's records have been delivered.
pub(crate) type PendingAck = (TenantChannel, RelayAck);

/// A transactional batch or a marker that a partition has got from the home.
#[derive(Debug)]
pub(crate) struct HostedAppend {
    pub(crate) channel: TenantChannel,
    pub(crate) id: u64,
    pub(crate) log: LogId,
    /// The bytes that the append can make readable.
    pub(crate) bytes: usize,
    /// The number of records, which is 0 for a marker.
    pub(crate) count: usize,
    /// The timestamp of the records, if the broker has set it.
    pub(crate) append_time_ms: Option<i64>,
    pub(crate) result: Result<Committed, SubmitError>,
}

impl HostedAppend {
    /// Returns the reply to the producer. `log_start` is the first offset of the log.
    pub(crate) fn reply(&self, log_start: u64) -> Reply {
        match self.result.as_ref().map(|committed| committed.appended.first()) {
            Ok(Some(appended)) => Reply::Appended(broker_api::Appended {
                base_offset: appended.base,
                log_start,
                duplicate: appended.duplicate,
                append_time_ms: self.append_time_ms,
                // The batch has come through the home, which cannot use the objects of this shard.
                may_upload: false,
            }),
            Ok(None) => Reply::Error(RequestError::UnknownOutcome),
            Err(error) => Reply::Error(crate::context::tables::write_error(error)),
        }
    }
}
