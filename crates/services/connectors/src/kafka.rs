//! The Kafka sink, which uses `rskafka`, and the modules of the Kafka source (ADR 63).

mod batches;
mod connection;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use model::record::Header;
use rskafka::BackoffConfig;
use rskafka::chrono::DateTime;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record as KafkaRecord;
use service::task::{InputRecord, TaskError};
use tokio::time::Instant;

pub(crate) use self::source::KafkaSource;
use crate::sink::{Outgoing, Rejections, Sink};
use crate::{Mechanism, Remote};

/// Maximum size of a response in bytes.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Interval at which new partitions are detected.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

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
