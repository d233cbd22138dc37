//! The interface to the origin of a mirror or a source.
//!
//! Every origin is read through one of its consumers, whose output arrives as deliveries to an
//! inbox. Only the form of the requests and of that output differs between the readers.

use std::time::Duration;

use broker_api::{ConsumerStart, Message, StreamSource};
use jetstream::{Timestamp, sequence};
use model::filter::Filter;
use model::record::{Exchange, Record};
use model::subject::Subject;
use serde_json::{Value, json};
use service::LocalClient;
use service::task::History;

use crate::error::CopyError;

/// The time after which a pull request without records is renewed.
pub(super) const PULL_WAIT: Duration = Duration::from_secs(30);
/// The time after which an unused temporary consumer is deleted.
pub(super) const INACTIVE_TIME: Duration = Duration::from_secs(30);

/// The time after which another server redelivers a record. The reader resets its consumer instead
/// of waiting for that, so the time is long: 22 hours, as in nats-server.
const ACK_WAIT_NANOS: u64 = 22 * 3_600 * 1_000_000_000;

/// The client that reads an origin, with the identity of the source's creator.
#[derive(Debug)]
pub(super) struct Connection<'a> {
    pub(super) client: LocalClient,
    pub(super) source: &'a StreamSource,
    /// The exchange of the subjects that start with `$`.
    pub(super) private: &'a Exchange,
    /// A random text that names the inbox and the temporary consumer.
    pub(super) token: String,
}

impl Connection<'_> {
    /// Returns the exchange of a subject.
    pub(super) fn exchange_of(&self, subject: &Subject) -> Exchange {
        if subject.is_private() { self.private.clone() } else { Exchange::SHARED }
    }

    /// Returns an inbox of this connection.
    pub(super) fn inbox(&self, purpose: &str) -> Result<Subject, CopyError> {
        let prefix = self.source.deliver_prefix.as_ref();
        let prefix = prefix.map_or(model::subject::INBOX, Subject::as_bytes);
        let name = [prefix, self.token.as_bytes(), purpose.as_bytes()].join(&b'/');
        Subject::from_canonical(name.into()).map_err(CopyError::other)
    }

    /// Subscribes to a subject.
    pub(super) async fn subscribe(&self, number: u32, to: &Subject) -> Result<(), CopyError> {
        let exchange = self.exchange_of(to);
        let filter = Filter::literal(to);
        crate::requests::subscribe(&self.client, number, exchange, filter).await
    }
}

/// The state of an origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// A text that changes when the stream is deleted and created again.
    pub(super) identity: String,
    pub(super) history: History,
    /// See [`History::start`].
    pub(super) start: u64,
    /// The number of partitions of a local stream.
    pub(super) partitions: u32,
    /// `false` for nats-server, which does not report epochs.
    pub(super) has_epochs: bool,
    /// `true` if the filters of the source select every record.
    pub(super) is_selected_whole: bool,
    /// `true` for interest and work-queue retention, where acknowledgements remove the records.
    pub(super) needs_acks: bool,
    /// See [`service::task::Gaps::pause_for`].
    pub(super) watch_pause: Option<Duration>,
    /// `true` if a record can replace an earlier one of its subject.
    pub(super) has_subject_limit: bool,
    /// `true` for work-queue retention, where the filters of the consumers cannot overlap.
    pub(super) is_work_queue: bool,
    /// The number of offsets within the bounds of a local stream that have no record, unless they are skipped.
    pub(super) holes: u64,
    /// `true` for a local stream that loses its records at a restart.
    pub(super) is_in_memory: bool,
}

impl Origin {
    /// Returns the id of the epoch of an offset, if it is known.
    pub(super) fn epoch_of(&self, offset: u64) -> Option<u64> {
        self.history.spans(offset..offset.saturating_add(1)).next_back()?.epoch
    }

    /// Replaces the state with a later one. Fails if the origin was replaced or restored in between, or
    /// has a new gap of unknown size, which the next attempt counts.
    pub(super) fn update(&mut self, later: Self) -> Result<(), CopyError> {
        if later.identity != self.identity
            || later.history.gap_mark != self.history.gap_mark
            || !later.history.continues(&self.history)
        {
            return Err(CopyError::Interrupted);
        }
        *self = later;
        Ok(())
    }
}

/// The settings of a pull consumer.
#[derive(Debug)]
pub(super) struct NewConsumer<'a> {
    pub(super) name: &'a str,
    pub(super) start: ConsumerStart,
    /// `true` for a consumer that survives restarts and expects acknowledgements.
    pub(super) is_stored: bool,
}

impl NewConsumer<'_> {
    /// Returns the configuration in the form of the JetStream API. Filters that have no NATS form
    /// are left out.
    pub(super) fn to_json(&self, source: &StreamSource) -> Value {
        let mut config = json!({
            "name": self.name,
            "description": "Reads the stream for a mirror or a source",
            "deliver_policy": "all",
        });

        if self.is_stored {
            config["durable_name"] = self.name.into();
            config["ack_policy"] = "explicit".into();
            config["ack_wait"] = ACK_WAIT_NANOS.into();
            config["max_ack_pending"] = (-1).into();
        } else {
            config["ack_policy"] = "none".into();
            config["mem_storage"] = true.into();
            config["num_replicas"] = 1.into();
            config["inactive_threshold"] = (INACTIVE_TIME.as_secs() * 1_000_000_000).into();
        }

        if let ConsumerStart::Offset(offset) = self.start {
            config["deliver_policy"] = "by_start_sequence".into();
            config["opt_start_seq"] = sequence(offset).into();
        } else if let ConsumerStart::Time(ms) = self.start {
            config["deliver_policy"] = "by_start_time".into();
            config["opt_start_time"] = Timestamp(ms).to_string().into();
        }

        let text = |filter: &Filter| Some(String::from_utf8_lossy(&filter.to_nats().ok()?).into());
        let filters: Vec<String> = source.filters.iter().filter_map(text).collect();
        match &filters[..] {
            [] => {}
            [filter] => config["filter_subject"] = filter.as_str().into(),
            _ => config["filter_subjects"] = filters.into(),
        }
        config
    }
}

/// The state of a consumer before its next delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConsumerState {
    /// The number of its deliveries so far.
    pub(super) sequence: u64,
    /// The number of records that it has not delivered.
    pub(super) backlog: u64,
    /// The offset at which it continues.
    pub(super) next: u64,
}

/// A record of the origin.
#[derive(Clone, Debug)]
pub(super) struct OriginRecord {
    pub(super) offset: u64,
    pub(super) subject: Subject,
    pub(super) record: Record,
}

/// One message from a consumer. `R` is the [`Reader::Receipt`].
#[derive(Debug)]
pub(super) enum Output<R> {
    /// A record, and the state of the consumer after it.
    Record(OriginRecord, ConsumerState, R),
    /// The consumer is idle after this many deliveries, and may be waiting for an answer.
    Heartbeat(Option<u64>, Option<R>),
    /// The pull request has ended, because its time has passed.
    Expired,
    /// The consumer was deleted, or has rejected the pull request.
    Failed(CopyError),
    /// The message has no meaning for the copy.
    Ignored,
}

/// The requests to an origin.
pub(super) trait Reader: Send + Sync {
    /// Identifies a record to acknowledge, or a flow control request to answer.
    type Receipt: Send + Sync;

    /// The time without any output after which a consumer counts as lost.
    const SILENCE_MAX: Duration;

    fn connection(&self) -> &Connection<'_>;

    /// Describes the origin.
    fn describe(&self) -> impl Future<Output = Result<Origin, CopyError>> + Send;

    /// Creates a pull consumer, unless it exists.
    fn create(
        &self,
        consumer: &NewConsumer<'_>,
    ) -> impl Future<Output = Result<ConsumerState, CopyError>> + Send;

    /// Makes a consumer start again at an offset, or at its first unacknowledged record.
    fn reset(
        &self,
        name: &str,
        to: Option<u64>,
    ) -> impl Future<Output = Result<ConsumerState, CopyError>> + Send;

    /// Requests at most `records` records for the subject `to`.
    fn pull(
        &self,
        name: &str,
        to: &Subject,
        records: u64,
    ) -> impl Future<Output = Result<(), CopyError>> + Send;

    /// Decodes a message that has arrived in the inbox.
    fn decode(&self, message: &Message) -> Output<Self::Receipt>;

    /// Acknowledges a record or answers a flow control request, without waiting. `skipped` has the
    /// ascending offsets of the records that were not copied.
    fn settle(&self, name: &str, receipt: Self::Receipt, skipped: &[u64]);

    /// Deletes a consumer, without waiting.
    fn delete(&self, name: &str);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_accepts_only_a_state_that_continues_it() {
        let origin = |identity: &str, end, epoch, gap_mark| Origin {
            identity: identity.to_owned(),
            history: History { end, epochs: vec![(epoch, 0)], gap_mark, ..History::default() },
            start: 0,
            partitions: 1,
            has_epochs: true,
            is_selected_whole: true,
            needs_acks: false,
            watch_pause: None,
            has_subject_limit: false,
            is_work_queue: false,
            holes: 0,
            is_in_memory: false,
        };
        let mut known = origin("a", 5, 1, 0);

        for other in
            [origin("b", 5, 1, 0), origin("a", 4, 1, 0), origin("a", 5, 2, 0), origin("a", 5, 1, 9)]
        {
            assert_eq!(known.update(other), Err(CopyError::Interrupted));
        }
        assert_eq!(known.update(origin("a", 6, 1, 0)), Ok(()));
        assert_eq!(known.history.end, 6);
    }

    #[test]
    fn temporary_consumer_expires_and_a_stored_one_has_no_limit() {
        let config = |is_stored| {
            NewConsumer { name: "c", start: ConsumerStart::First, is_stored }
                .to_json(&StreamSource::default())
        };

        assert_eq!(config(false)["inactive_threshold"], 30_000_000_000_u64);
        assert_eq!(config(true)["inactive_threshold"], Value::Null);
        assert_eq!(config(true)["durable_name"], "c");
        assert_eq!(config(true)["max_ack_pending"], -1);
    }
}
