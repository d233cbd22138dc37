//! The Kafka sink and source. They use no consumer group: the source keeps its offsets in its
//! checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use model::record::{Header, Record};
use rskafka::BackoffConfig;
use rskafka::chrono::DateTime;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, OffsetAt, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::{Record as KafkaRecord, RecordAndOffset};
use serde::{Deserialize, Serialize};
use service::now_ms;
use service::task::{InputRecord, Start, TaskError, TaskMonitor, encode_position};
use tokio::time::Instant;

use crate::connector_client::ConnectorClient;
use crate::sink::{Outgoing, Rejections, Sink};
use crate::source::{Incoming, Source};
use crate::{Mechanism, Remote};

/// Maximum size of a response in bytes.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// The bytes that a source requests from all partitions together.
const FETCH_BYTES: i32 = 1 << 20;
/// The time for which the fetches of all partitions together wait for records. A broker answers the
/// requests of a connection one after the other.
const FETCH_WAIT: Duration = Duration::from_millis(250);
/// Interval at which new partitions are detected.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The time without a fetch after which a source checks that its topic has not been replaced.
const CHECK_AFTER: Duration = Duration::from_secs(1);
/// The number of fetches of single batches that follow a transaction marker.
const SINGLE_FETCHES: u8 = 64;

/// The partitions of a remote topic.
struct Topic<'a> {
    remote: &'a Remote,
    name: &'a str,
    client: Client,
    partitions: Vec<PartitionClient>,
    refresh_at: Instant,
}

impl<'a> Topic<'a> {
    async fn connect(
        remote: &'a Remote,
        client_id: &str,
        name: &'a str,
    ) -> Result<Self, TaskError> {
        // The library retries briefly. The connector's own backoff covers longer failures, and
        // makes them visible.
        let deadline = Some(Duration::from_secs(1));
        let mut builder = ClientBuilder::new(remote.addresses.clone())
            .client_id(client_id)
            .max_message_size(RESPONSE_BYTES_MAX)
            .backoff_config(BackoffConfig { deadline, ..BackoffConfig::default() });
        if let Some(tls) = &remote.tls {
            builder = builder.tls_config(tls.rustls.clone());
        }
        if let Some(login) = &remote.login {
            let credentials = Credentials::new(login.user.clone(), login.password.clone());
            builder = builder.sasl_config(match login.mechanism {
                Mechanism::Plain => SaslConfig::Plain(credentials),
                Mechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
                Mechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
            });
        }
        let connect = async {
            let failed = |error| TaskError::failed(format!("connect to {remote}"), error);
            let client = builder.build().await.map_err(failed)?;
            let mut topic =
                Self { remote, name, client, partitions: Vec::new(), refresh_at: Instant::now() };
            // The request for the first partition creates the topic, if the cluster allows that.
            topic.add_partition().await?;
            topic.refresh().await?;
            Ok(topic)
        };
        remote.within_timeout(Box::pin(connect)).await
    }

    async fn add_partition(&mut self) -> Result<(), TaskError> {
        let (number, unknown) = (self.partitions.len() as i32, UnknownTopicHandling::Retry);
        let partition = self.client.partition_client(self.name, number, unknown).await;
        let partition = partition.map_err(|error| self.failed("open", &error))?;
        self.partitions.push(partition);
        Ok(())
    }

    async fn refresh(&mut self) -> Result<(), TaskError> {
        if Instant::now() < self.refresh_at {
            return Ok(());
        }
        let topics =
            self.client.list_topics().await.map_err(|error| self.failed("list", &error))?;
        let found = topics.iter().find(|topic| topic.name == self.name);
        let count = found.map_or(0, |topic| topic.partitions.len());
        while self.partitions.len() < count {
            self.add_partition().await?;
        }
        self.refresh_at = Instant::now() + REFRESH_INTERVAL;
        Ok(())
    }

    fn failed(&self, verb: &str, error: &Error) -> TaskError {
        TaskError::failed(format!("{verb} topic {} at {}", self.name, self.remote), error)
    }
}

/// Produces to a topic with `acks=all`.
pub(crate) struct KafkaSink<'a>(Topic<'a>);

impl<'a> KafkaSink<'a> {
    pub(crate) async fn connect(
        remote: &'a Remote,
        client_id: &str,
        topic: &'a str,
    ) -> Result<Self, TaskError> {
        Topic::connect(remote, client_id, topic).await.map(Self)
    }

    /// Sends one request. Returns the reason if the broker rejects its content.
    async fn produce(
        &self,
        partition: usize,
        records: &[(usize, KafkaRecord)],
    ) -> Result<Option<String>, TaskError> {
        let records = records.iter().map(|(_, record)| record.clone()).collect();
        let produce = async {
            match self.0.partitions[partition].produce(records, Compression::NoCompression).await {
                Ok(_) => Ok(None),
                Err(Error::ServerError {
                    protocol_error:
                        error @ (ProtocolError::MessageTooLarge
                        | ProtocolError::RecordListTooLarge
                        | ProtocolError::InvalidRecord
                        | ProtocolError::InvalidTimestamp),
                    ..
                }) => Ok(Some(format!("{} rejected the record: {error}", self.0.remote))),
                Err(error) => Err(self.0.failed("produce to", &error)),
            }
        };
        self.0.remote.within_timeout(Box::pin(produce)).await
    }

    async fn send_to(
        &self,
        partition: usize,
        records: Vec<(usize, KafkaRecord)>,
    ) -> Result<Rejections, TaskError> {
        let mut rejections = Vec::new();
        if records.len() > 1 && self.produce(partition, &records).await?.is_none() {
            return Ok(rejections);
        }
        // A rejected batch is repeated record by record, to find the cause.
        for one in records.chunks(1) {
            if let Some(reason) = self.produce(partition, one).await? {
                rejections.push((one[0].0, reason));
            }
        }
        Ok(rejections)
    }
}

impl Sink for KafkaSink<'_> {
    fn topic(&self, _: &InputRecord) -> Result<Option<String>, String> {
        Ok(Some(self.0.name.to_owned()))
    }

    async fn send(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError> {
        let remote = self.0.remote;
        remote.within_timeout(self.0.refresh()).await?;
        let mut partitions = BTreeMap::<usize, Vec<_>>::new();
        for (index, outgoing) in batch.iter().enumerate() {
            let record = to_kafka(&outgoing.input);
            let hash = murmur2(record.key.as_deref().unwrap_or_default()) & 0x7fff_ffff;
            partitions
                .entry(hash as usize % self.0.partitions.len())
                .or_default()
                .push((index, record));
        }
        let mut requests = Vec::new();
        for (partition, records) in partitions {
            requests.push(self.send_to(partition, records));
        }
        Ok(try_join_all(requests).await?.concat())
    }
}

/// Converts a record. Without a key, the subject is the key, so that each subject keeps its order.
fn to_kafka(InputRecord { subject, record, .. }: &InputRecord) -> KafkaRecord {
    let mut headers = BTreeMap::new();
    for Header { name, value } in &record.headers {
        let value = value.as_deref().unwrap_or_default().to_vec();
        headers.insert(String::from_utf8_lossy(name).into_owned(), value);
    }
    headers.insert("Robust-Subject".to_owned(), subject.as_bytes().to_vec());
    KafkaRecord {
        key: Some(record.key.as_deref().unwrap_or(subject.as_bytes()).to_vec()),
        value: record.value.as_deref().map(<[u8]>::to_vec),
        headers,
        timestamp: DateTime::from_timestamp_millis(record.timestamp_ms).unwrap_or_default(),
    }
}

/// The 32-bit MurmurHash2 with the seed of Kafka's default partitioner.
fn murmur2(key: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    let (words, rest) = key.as_chunks::<4>();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (word ^ (word >> 24)).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let word = rest.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

/// The checkpoint of a source.
#[derive(Debug, Serialize, Deserialize)]
struct SourcePosition {
    topic: String,
    /// The next offset in each partition.
    offsets: Vec<i64>,
    /// The offset and the [`fingerprint`] of the last record of each partition.
    #[serde(default)]
    last: Vec<Option<(i64, u32)>>,
}

/// Returns a hash that tells a record from another one at the same offset.
fn fingerprint(record: &KafkaRecord) -> u32 {
    let hash = |bytes: &Option<Vec<u8>>| murmur2(bytes.as_deref().unwrap_or_default());
    hash(&record.key).rotate_left(1)
        ^ hash(&record.value)
        ^ record.timestamp.timestamp_millis() as u32
}

/// Returns `true` if a response had a transaction marker. `rskafka` 0.6 cannot decode one, and has no
/// error type for it (ADR 63).
fn has_marker(error: &Error) -> bool {
    error.to_string().contains("Unknown control batch record version")
}

/// What the last fetches of a partition have shown.
#[derive(Clone, Copy, Default)]
struct FetchState {
    /// The high watermark.
    end: i64,
    /// The last fetch returned no record.
    is_empty: bool,
    /// The number of coming fetches that ask for a single batch.
    singles: u8,
}

/// The records of one fetch, the offset after them, and the new state.
type Fetched = (Vec<RecordAndOffset>, i64, FetchState);

/// Consumes all partitions of a topic.
pub(crate) struct KafkaSource<'a> {
    topic: Topic<'a>,
    monitor: Arc<TaskMonitor>,
    position: SourcePosition,
    states: Vec<FetchState>,
    /// The end of the last fetch.
    fetched_at: Option<Instant>,
    is_idle: bool,
}

impl<'a> KafkaSource<'a> {
    pub(crate) async fn connect(
        remote: &'a Remote,
        local: &mut ConnectorClient,
        name: &'a str,
        start: Start,
    ) -> Result<Self, TaskError> {
        let stored = local.position::<SourcePosition>()?.filter(|stored| stored.topic == name);
        let is_new = stored.is_none() && start == Start::New;
        let mut source = Self {
            topic: Topic::connect(remote, &local.client_id, name).await?,
            monitor: local.monitor.clone(),
            position: stored.unwrap_or(SourcePosition {
                topic: name.to_owned(),
                offsets: Vec::new(),
                last: Vec::new(),
            }),
            states: Vec::new(),
            fetched_at: None,
            is_idle: false,
        };
        let at = if is_new { OffsetAt::Latest } else { OffsetAt::Earliest };
        remote.within_timeout(source.add_offsets(at)).await?;
        if is_new {
            remote.within_timeout(Box::pin(source.note_previous_records())).await?;
        }
        local.save(&source.position).await?;
        Ok(source)
    }

    /// Takes the fingerprint of the record before the start in each partition, if there is one.
    async fn note_previous_records(&mut self) -> Result<(), TaskError> {
        for (index, partition) in self.topic.partitions.iter().enumerate() {
            let offset = (self.position.offsets[index] - 1).max(0);
            let previous = partition.fetch_records(offset, 1..2, 0).await.unwrap_or_default().0;
            let previous = previous.first().filter(|it| it.offset < self.position.offsets[index]);
            self.position.last[index] = previous.map(|it| (it.offset, fingerprint(&it.record)));
        }
        Ok(())
    }

    /// Finds the start of each partition that has no offset yet.
    async fn add_offsets(&mut self, at: OffsetAt) -> Result<(), TaskError> {
        let count = self.topic.partitions.len();
        while let Some(partition) = self.topic.partitions.get(self.position.offsets.len()) {
            let offset = partition.get_offset(at).await;
            self.position.offsets.push(offset.map_err(|error| self.topic.failed("read", &error))?);
        }
        self.states.resize(count, FetchState::default());
        self.position.last.resize(self.position.offsets.len(), None);
        Ok(())
    }

    /// Returns `true` if a partition has another record where the source has read its last one.
    async fn has_diverged(&self, index: usize) -> Result<bool, TaskError> {
        let Some((offset, hash)) = self.position.last[index] else { return Ok(false) };
        match self.topic.partitions[index].fetch_records(offset, 1..2, 0).await {
            // Compaction can have removed the record.
            Ok((records, _)) => Ok(records
                .first()
                .is_some_and(|first| first.offset == offset && fingerprint(&first.record) != hash)),
            Err(Error::ServerError { protocol_error: ProtocolError::OffsetOutOfRange, .. }) => {
                Ok(false)
            }
            Err(error) if has_marker(&error) => Ok(true),
            Err(error) => Err(self.topic.failed("read", &error)),
        }
    }

    /// Starts again in each of these partitions that was restored or created again, because the point
    /// at which the two histories diverge is unknown. Returns `true` if there are any.
    async fn restart_diverged(&mut self, indexes: Vec<usize>) -> Result<bool, TaskError> {
        let checks: Vec<_> = indexes.iter().map(|index| self.has_diverged(*index)).collect();
        let diverged = try_join_all(checks).await?;
        for (index, _) in
            indexes.into_iter().zip(&diverged).filter(|(_, is_diverged)| **is_diverged)
        {
            let first = self.first_offset(index).await?;
            (self.position.offsets[index], self.position.last[index]) = (first, None);
            self.states[index] = FetchState { end: first + 1, ..FetchState::default() };
            self.monitor
                .log_restart(format_args!("partition {index} of topic {}", self.topic.name));
        }
        Ok(diverged.contains(&true))
    }

    async fn first_offset(&self, index: usize) -> Result<i64, TaskError> {
        let first = self.topic.partitions[index].get_offset(OffsetAt::Earliest).await;
        first.map_err(|error| self.topic.failed("read", &error))
    }

    /// Fetches the next records of a partition.
    async fn fetch(&self, index: usize) -> Result<Fetched, TaskError> {
        let (partition, offset) = (&self.topic.partitions[index], self.position.offsets[index]);
        let count = self.topic.partitions.len() as i32;
        let wait_ms = if self.is_idle { FETCH_WAIT.as_millis() as i32 / count } else { 0 };
        let FetchState { end, is_empty, singles } = self.states[index];
        let is_single = singles > 0;
        let bytes = match (is_single, is_empty && offset < end) {
            // A broker returns exactly one batch if that exceeds the limit (KIP-74).
            (true, _) => 2,
            // The library hides a batch that compaction has emptied, and a large one can follow it.
            (false, true) => 16 * FETCH_BYTES,
            (false, false) => FETCH_BYTES / count + 4096,
        };
        match partition.fetch_records(offset, 1..bytes, wait_ms).await {
            Ok((records, end)) => {
                let is_empty = records.is_empty();
                let next = records.last().map_or(offset, |last| last.offset + 1);
                let state = FetchState {
                    end,
                    is_empty,
                    singles: if is_empty { 0 } else { singles.saturating_sub(1) },
                };
                Ok((records, next, state))
            }
            Err(error) if has_marker(&error) => {
                let next = offset + i64::from(is_single);
                let (end, singles) = (end.max(next + 1), SINGLE_FETCHES);
                Ok((Vec::new(), next, FetchState { end, is_empty, singles }))
            }
            Err(Error::ServerError { protocol_error: ProtocolError::OffsetOutOfRange, .. }) => {
                let first = self.first_offset(index).await?;
                self.monitor.count_expired((first - offset).max(0).unsigned_abs());
                Ok((Vec::new(), first, FetchState { end: first, ..FetchState::default() }))
            }
            Err(error) => Err(self.topic.failed("read", &error)),
        }
    }

    async fn fetch_all(&mut self) -> Result<Vec<Incoming>, TaskError> {
        if self.topic.refresh_at <= Instant::now() {
            // A new history of the same length shows in no fetch.
            self.fetched_at = None;
        }
        self.topic.refresh().await?;
        self.add_offsets(OffsetAt::Earliest).await?;
        let mut fetches = Vec::new();
        for index in 0..self.topic.partitions.len() {
            fetches.push(self.fetch(index));
        }
        let fetched = try_join_all(fetches).await?;
        // The library reconnects by itself, so any pause can hide a change to another history.
        let is_continuous = self.fetched_at.is_some_and(|at| at.elapsed() < CHECK_AFTER);
        let has_woken = |index: usize| {
            self.states[index].is_empty && fetched[index].1 > self.position.offsets[index]
        };
        let doubtful = (0..fetched.len()).filter(|it| !is_continuous || has_woken(*it)).collect();
        let has_restarted = self.restart_diverged(doubtful).await?;
        self.fetched_at = Some(Instant::now());
        self.is_idle = !has_restarted;
        if has_restarted {
            return Ok(Vec::new());
        }
        let name = self.topic.name;
        let subject = model::render::kafka::parse(name.as_bytes());
        let subject = subject.map_or_else(|_| name.to_owned(), |subject| subject.to_string());
        let mut batch = Vec::new();
        for (index, (records, next, state)) in fetched.into_iter().enumerate() {
            if let Some(last) = records.last() {
                self.position.last[index] = Some((last.offset, fingerprint(&last.record)));
            } else if next < self.position.offsets[index] {
                self.position.last[index] = None;
                self.monitor.log_restart(format_args!("partition {index} of topic {name}"));
            }
            self.is_idle &= next == self.position.offsets[index];
            (self.position.offsets[index], self.states[index]) = (next, state);
            batch.extend(records.into_iter().map(|RecordAndOffset { record, offset }| Incoming {
                topic: name.to_owned(),
                subject: Some(subject.clone()),
                position: Some((index as u32, offset.unsigned_abs())),
                record: from_kafka(record),
            }));
        }
        Ok(batch)
    }

    fn backlog(&self) -> u64 {
        let lags =
            self.states.iter().zip(&self.position.offsets).map(|(it, offset)| it.end - offset);
        lags.map(|lag| lag.max(0).unsigned_abs()).sum()
    }
}

impl Source for KafkaSource<'_> {
    async fn receive(&mut self) -> Result<Vec<Incoming>, TaskError> {
        let (remote, began, was_idle) = (self.topic.remote, Instant::now(), self.is_idle);
        let batch = remote.within_timeout(Box::pin(self.fetch_all())).await?;
        if was_idle && self.is_idle {
            // A broker can answer at once, for example while a transaction is open.
            tokio::time::sleep_until(began + FETCH_WAIT / 2).await;
        }
        let oldest_ms = batch.iter().map(|incoming| incoming.record.timestamp_ms).min();
        self.monitor.update(|status| {
            status.backlog = Some(self.backlog() + batch.len() as u64);
            status.oldest_age_ms =
                oldest_ms.map(|ms| now_ms().saturating_sub(ms).max(0).unsigned_abs());
        });
        Ok(batch)
    }

    fn position(&self) -> Result<Option<Bytes>, TaskError> {
        encode_position(&self.position).map(Some)
    }
}

/// The backlog of a source is known only while it is connected.
impl Drop for KafkaSource<'_> {
    fn drop(&mut self) {
        self.monitor.update(|status| (status.backlog, status.oldest_age_ms) = (None, None));
    }
}

fn from_kafka(KafkaRecord { key, value, headers, timestamp }: KafkaRecord) -> Record {
    let header =
        |(name, value): (String, Vec<u8>)| Header { name: name.into(), value: Some(value.into()) };
    Record {
        key: key.map(Into::into),
        value: value.map(Into::into),
        headers: headers.into_iter().map(header).collect(),
        timestamp_ms: timestamp.timestamp_millis().max(0),
        ..Record::default()
    }
}
