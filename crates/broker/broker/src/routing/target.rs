//! Chooses the stream and partition that store a message.

use std::sync::Arc;

pub(crate) use broker_api::partition_hash as hash;
use broker_api::{ConnId, Durability, StreamOptions};
use bytes::Bytes;
use catalog::PredecessorLog;
use catalog::Stream;
use model::filter::{Filter, FilterToken};
use model::record::{Address, Exchange};
use model::render;
use model::subject::Subject;
use model::system_subjects::is_server_event;
use storage::{AppendRules, LogId, WriteMode};

/// The durability that adds nothing to the log's own, so that an append waits only as the log
/// requires.
pub(crate) const LOG_DEFAULT_MODE: WriteMode = WriteMode::Memory;

/// The parts of a stream's definition that the publish path needs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TargetStream {
    pub(crate) name: Bytes,
    pub(crate) filters: Vec<Filter>,
    pub(crate) logs: Vec<LogId>,
    /// The stream captures a single subject, so it is partitioned by key or publisher. Other
    /// streams are partitioned by subject, so that each view reads one log.
    pub(crate) single_subject: bool,
    /// The stream keeps its records only in memory.
    pub(crate) is_volatile: bool,
    /// The stream's maximum message size, if it sets one.
    pub(crate) max_message_bytes: Option<usize>,
    /// The byte limit of each partition, if it rejects new records.
    pub(crate) capacity_bytes: Option<u64>,
    /// A rule can reject or change an individual record, so publishes cannot share a write.
    pub(crate) checks_each_record: bool,
    /// The predecessor log, if some of the subjects were stored elsewhere before the stream was
    /// created.
    pub(crate) promoted: Option<PredecessorLog>,
    pub(crate) options: Arc<StreamOptions>,
    /// The rules for timestamps and payloads.
    pub(crate) record_rules: Option<Arc<broker_api::RecordRules>>,
    /// The rules of every append.
    pub(crate) rules: Option<Box<AppendRules>>,
}

impl TargetStream {
    /// Returns the exchange on which one of the stream's filters captures.
    pub(crate) fn exchange_of(&self, filter: &Filter) -> Exchange {
        capture_exchange(filter, self.options.private_exchange.as_ref())
    }

    /// Returns `true` if one of the stream's filters matches a subject.
    pub(crate) fn captures(&self, subject: &Subject) -> bool {
        self.filters.iter().any(|filter| filter.matches(subject))
    }

    /// Returns the address of a subject that the stream's rules have produced.
    pub(crate) fn address_of(&self, subject: Subject) -> Address {
        let private =
            if subject.is_private() { self.options.private_exchange.clone() } else { None };
        Address::Subject(private.unwrap_or(Exchange::SHARED), subject)
    }

    /// Returns the address under which a message is stored, if the stream's transform applies.
    pub(crate) fn transformed(&self, published: &Address) -> Option<Address> {
        let transform = self.options.transform.as_ref()?;
        let Address::Subject(_, subject) = published else { return None };
        Some(self.address_of(transform.apply(subject)?))
    }

    /// Returns the subject under which a published message is stored.
    pub(crate) fn stored_subject(&self, published: &Subject) -> Subject {
        let transform = self.options.transform.as_ref();
        transform.and_then(|rule| rule.apply(published)).unwrap_or_else(|| published.clone())
    }

    /// Returns `true` if a message with this key is partitioned by its publisher.
    pub(crate) fn partitions_by_publisher(&self, key: Option<&Bytes>) -> bool {
        self.single_subject && key.is_none() && self.logs.len() > 1
    }

    /// Returns the logs in which a message with this stored subject can be.
    pub(crate) fn possible_logs(&self, subject: &Subject) -> Vec<LogId> {
        if self.single_subject { self.logs.clone() } else { vec![self.log(subject, None, None)] }
    }

    /// Returns the log for a message. Messages of one publisher with the same subject and key go to
    /// the same log. `publisher` is a hash of the publisher's identity.
    pub(crate) fn log(
        &self,
        subject: &Subject,
        key: Option<&Bytes>,
        publisher: Option<u64>,
    ) -> LogId {
        let count = self.logs.len();
        // One log keeps the events of clients and sites in order.
        if count == 1 || is_server_event(subject.as_bytes()) {
            return self.logs[0];
        }

        let hash = match (self.single_subject, key, publisher) {
            (false, ..) => broker_api::subject_hash(subject),
            (true, Some(key), _) => hash(key),
            (true, None, publisher) => publisher.unwrap_or(0),
        };
        #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
        self.logs[(hash % count as u64) as usize]
    }
}

/// Returns the exchange on which a filter of a stream captures. `private` is the stream's
/// [`StreamOptions::private_exchange`].
pub fn capture_exchange(filter: &Filter, private: Option<&Exchange>) -> Exchange {
    match private {
        Some(exchange) if is_private(filter) => exchange.clone(),
        Some(_) | None => Exchange::SHARED,
    }
}

/// Returns `true` if a filter matches only subjects that are private to a protocol.
pub(crate) fn is_private(filter: &Filter) -> bool {
    matches!(filter.tokens().next(), Some(FilterToken::Literal([b'$', ..])))
}

/// Returns `true` if a filter names subjects that only the streams of a service can capture, and the
/// named stream is not one of them.
pub(crate) fn is_reserved_filter(filter: &Filter, stream: &[u8]) -> bool {
    if filter.names_site_replies() {
        return !broker_api::can_store_site_replies(stream);
    }
    matches!(filter.tokens().next(), Some(FilterToken::Literal(b"$mq9")))
        && !security::is_service_stream(stream)
}

/// Returns the rules that the settings of a stream impose on every append, if there are any.
pub(crate) fn append_rules(stream: &Stream) -> Option<Box<AppendRules>> {
    let options = &stream.options;
    let retention = &stream.retention;
    // With rules, a full stream accepts a record that replaces one of the same subject.
    let can_replace = retention.discard_new && retention.max_per_subject.is_some();
    let rules = AppendRules {
        is_closed: options.sealed,
        reject_at_subject_limit: options.discard_new_per_subject,
        reports_previous: options.republish.is_some(),
        compress: options.compress,
        ..AppendRules::default()
    };
    (can_replace || rules != AppendRules::default()).then(|| Box::new(rules))
}

/// Returns `true` if a stream rejects new records at a limit on their number or total size.
pub(crate) fn rejects_at_limit(stream: &Stream) -> bool {
    let retention = &stream.retention;
    retention.discard_new
        && retention.cleanup.expires()
        && retention.max_records.or(retention.max_bytes).is_some()
}

/// The hash of a publisher, which selects the partition of its messages without a key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PublisherHash {
    /// The hash is the same on every shard, like that of a session name.
    Stable(u64),
    /// The [`connection_hash`], which differs between shards.
    Connection(u64),
}

/// Returns a hash of a connection id.
pub(crate) fn connection_hash(conn: ConnId) -> u64 {
    u64::from(conn.slot) ^ (u64::from(conn.worker) << 20) ^ (u64::from(conn.generation) << 32)
}

/// Returns the subject of records that are written to a stream or view by name, as Kafka producers
/// do.
pub(crate) fn subject_of_stream(name: &[u8], stream: Option<&Stream>) -> Option<Subject> {
    if let Some(subject) = stream.and_then(Stream::single_subject) {
        return Some(subject);
    }
    match render::stream_name::parse(name) {
        Ok(subject) => Some(subject),
        Err(_) if stream.is_some_and(is_queue_stream) => catalog::queue_subject(name),
        Err(_) => None,
    }
}

/// See [`catalog::is_queue_stream`].
pub(crate) fn is_queue_stream(stream: &Stream) -> bool {
    catalog::is_queue_stream(&stream.name, &stream.options)
}

/// Extracts the parts of a stream's definition that the publish path needs.
pub(crate) fn target_stream_of(stream: &Stream) -> TargetStream {
    TargetStream {
        name: stream.name.clone(),
        filters: stream.filters.clone(),
        logs: stream.logs.iter().map(|log| LogId(*log)).collect(),
        single_subject: stream.single_subject().is_some(),
        is_volatile: stream.durability == Durability::Memory,
        max_message_bytes: stream.retention.max_message_bytes.map(|bytes| bytes as usize),
        capacity_bytes: if rejects_at_limit(stream) { stream.retention.max_bytes } else { None },
        checks_each_record: stream.retention.discard_new
            || stream.options.counter
            || stream.options.flush_interval_ms > 0
            || stream.options.transform.is_some()
            || append_rules(stream).is_some_and(|rules| !rules.is_unconditional()),
        promoted: stream.predecessor,
        options: stream.options.clone(),
        record_rules: stream.retention.rules.clone(),
        rules: append_rules(stream),
    }
}
