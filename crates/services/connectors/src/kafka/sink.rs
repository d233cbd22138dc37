//! The Kafka sink. It produces with `acks=all`, and has one request in flight for each leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kafka_codec::messages::ProduceRequest;
use kafka_codec::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_codec::{ApiKey, ErrorCode};
use model::batch_header::{HEADER_BYTES, LENGTH_FROM, MAGIC_AT};
use service::task::{InputRecord, Rejection, TaskError};
use storage::batch::{self, BuiltBy, EncodedRecord, put_varint};
use tokio::time::Instant;

use super::connection::Connection;
use super::source::{MissingTopic, bootstrap, check_code, find_metadata, read_metadata};
use super::{REFRESH_INTERVAL, murmur2};
use crate::Remote;
use crate::sink::{Outgoing, Rejections, Sink};

const SUBJECT_HEADER: &[u8] = b"Robust-Subject";
/// The last version of Produce that names its topics.
const PRODUCE_BY_NAME: i16 = 12;
const ACKS_ALL: i16 = -1;
/// The number of requests for the metadata of a topic that is being created, and their interval. The
/// connector's own backoff covers longer failures, and makes them visible.
const METADATA_ATTEMPTS: u32 = 10;
const METADATA_INTERVAL: Duration = Duration::from_millis(100);
/// The errors that blame the content of a batch.
const REJECTIONS: [ErrorCode; 4] = [
    ErrorCode::MessageTooLarge,
    ErrorCode::RecordListTooLarge,
    ErrorCode::InvalidRecord,
    ErrorCode::InvalidTimestamp,
];

/// A partition, and the indexes of its records in a batch.
type PartitionRecords = (usize, Vec<usize>);

/// Logs in at every leader of a topic, and checks that the user can write to it. Returns `false` if the
/// topic does not exist, and does not create it.
pub(crate) async fn probe_sink(
    remote: &Remote,
    client_id: &str,
    topic: &str,
) -> Result<bool, TaskError> {
    let mut connection = bootstrap(remote, client_id).await?;
    let metadata = find_metadata(&mut connection, topic, MissingTopic::Fail).await?;
    let Some(metadata) = metadata else { return Ok(false) };

    for address in BTreeSet::from_iter(metadata.leaders) {
        let mut connection = Connection::open(remote, &address, client_id).await?;
        // A broker checks the permission first. It then finds neither a partition nor a record.
        let records = Some(empty_batch().into());
        let partition_data = vec![PartitionProduceData { index: i32::MAX, records }];
        let codes = Destination { remote, topic }.request(&mut connection, partition_data).await?;

        let denied = ErrorCode::TopicAuthorizationFailed.number();
        if codes.values().any(|code| *code == denied) {
            check_code(&connection, topic, denied)?;
        }
    }
    Ok(true)
}

/// Returns the header of a batch of version 2 without records, whose checksum is invalid.
fn empty_batch() -> Bytes {
    let mut header = vec![0; HEADER_BYTES];
    header[LENGTH_FROM - 1] = (HEADER_BYTES - LENGTH_FROM) as u8;
    header[MAGIC_AT] = 2;
    header.into()
}

/// Produces to one topic.
pub(crate) struct KafkaSink<'a> {
    remote: &'a Remote,
    client_id: String,
    topic: &'a str,
    /// The address of the leader of each partition.
    leaders: Vec<Arc<str>>,
    connections: BTreeMap<Arc<str>, Connection<'a>>,
    refresh_at: Instant,
}

impl<'a> KafkaSink<'a> {
    pub(crate) async fn connect(
        remote: &'a Remote,
        client_id: &str,
        topic: &'a str,
    ) -> Result<Self, TaskError> {
        let mut sink = Self {
            remote,
            client_id: client_id.to_owned(),
            topic,
            leaders: Vec::new(),
            connections: BTreeMap::new(),
            refresh_at: Instant::now(),
        };
        Box::pin(sink.refresh()).await.map(|()| sink)
    }

    /// Reads the partitions, which creates the topic if the cluster allows that. It also closes the
    /// connections, so that none is used after the broker has closed it as idle.
    async fn refresh(&mut self) -> Result<(), TaskError> {
        self.connections.clear();
        let mut connection = bootstrap(self.remote, &self.client_id).await?;

        let mut attempts = 1;
        self.leaders = loop {
            let began = Instant::now();
            match read_metadata(&mut connection, self.topic, MissingTopic::Create).await {
                Ok(metadata) => break metadata.leaders,
                Err(_) if attempts < METADATA_ATTEMPTS && began.elapsed() < self.remote.timeout => {
                    attempts += 1;
                    tokio::time::sleep(METADATA_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        };
        self.refresh_at = Instant::now() + REFRESH_INTERVAL;
        Ok(())
    }
}

/// The part of a sink that the requests to several leaders share.
struct Destination<'a> {
    remote: &'a Remote,
    topic: &'a str,
}

impl Destination<'_> {
    /// Delivers the records of the partitions of one leader.
    async fn send_to(
        &self,
        connection: &mut Connection<'_>,
        batch: &[Outgoing],
        partitions: &[PartitionRecords],
    ) -> Result<Rejections, TaskError> {
        let mut rejections = Vec::new();
        let errors = self.produce(connection, batch, partitions).await?;
        for ((partition, indexes), error) in partitions.iter().zip(errors) {
            if error.is_none() {
                continue;
            }
            // A rejected batch is repeated record by record, to find the cause.
            for index in indexes {
                let single = [(*partition, vec![*index])];
                if let [Some(error)] = self.produce(connection, batch, &single).await?[..] {
                    let reason = format!("{} rejected the record: {error:?}", self.remote);
                    rejections.push((*index, Rejection::refused(reason)));
                }
            }
        }
        Ok(rejections)
    }

    /// Sends one request. Returns one entry for each of `partitions`: `None` if the broker has
    /// accepted its records, or the code with which it rejects their content. Any other error code
    /// fails the call.
    async fn produce(
        &self,
        connection: &mut Connection<'_>,
        batch: &[Outgoing],
        partitions: &[PartitionRecords],
    ) -> Result<Vec<Option<ErrorCode>>, TaskError> {
        let mut partition_data = Vec::new();
        for (partition, indexes) in partitions {
            let inputs = (0..).zip(indexes.iter().map(|index| &batch[*index].input));
            let records = inputs.map(|(offset, input)| EncodedRecord {
                offset,
                timestamp_ms: input.record.timestamp_ms,
                tail: encode(input),
            });
            let records = Some(batch::build(records, BuiltBy::Client).into());
            partition_data.push(PartitionProduceData { index: *partition as i32, records });
        }

        let codes = self.request(connection, partition_data).await?;
        let mut errors = Vec::new();
        for (partition, _) in partitions {
            let code = codes.get(&(*partition as i32));
            let code = *code.ok_or_else(|| connection.failed("it has omitted a partition"))?;
            let rejection = REJECTIONS.into_iter().find(|known| known.number() == code);
            if rejection.is_none() {
                check_code(connection, self.topic, code)?;
            }
            errors.push(rejection);
        }
        Ok(errors)
    }

    /// Sends one request, and returns the error code for each partition.
    async fn request(
        &self,
        connection: &mut Connection<'_>,
        partition_data: Vec<PartitionProduceData>,
    ) -> Result<BTreeMap<i32, i16>, TaskError> {
        let topic =
            TopicProduceData { name: self.topic.into(), partition_data, ..Default::default() };
        let request = ProduceRequest {
            transactional_id: None,
            acks: ACKS_ALL,
            timeout_ms: i32::try_from(self.remote.timeout.as_millis()).unwrap_or(i32::MAX),
            topic_data: vec![topic],
        };
        let version = connection.version(ApiKey::Produce, PRODUCE_BY_NAME)?;
        let response = Box::pin(connection.call(&request, version)).await?;

        let answers = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        Ok(answers.map(|answer| (answer.index, answer.error_code)).collect())
    }
}

impl Sink for KafkaSink<'_> {
    fn topic(&self, _: &InputRecord) -> Result<Option<String>, String> {
        Ok(Some(self.topic.to_owned()))
    }

    async fn send(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError> {
        if Instant::now() >= self.refresh_at {
            Box::pin(self.refresh()).await?;
        }

        let mut by_leader = BTreeMap::<Arc<str>, Vec<PartitionRecords>>::new();
        for (partition, indexes) in indexes_by_partition(batch, self.leaders.len()) {
            let leader = self.leaders[partition].clone();
            if !self.connections.contains_key(&leader) {
                let open = Connection::open(self.remote, &leader, &self.client_id);
                let connection = Box::pin(open).await?;
                self.connections.insert(leader.clone(), connection);
            }
            by_leader.entry(leader).or_default().push((partition, indexes));
        }

        let destination = Destination { remote: self.remote, topic: self.topic };
        let mut requests = Vec::new();
        for (leader, connection) in &mut self.connections {
            if let Some(partitions) = by_leader.get(leader) {
                requests.push(destination.send_to(connection, batch, partitions));
            }
        }
        Ok(try_join_all(requests).await?.concat())
    }
}

/// Groups the indexes of a batch by the partition to which the key of each record belongs.
fn indexes_by_partition(batch: &[Outgoing], partition_count: usize) -> BTreeMap<usize, Vec<usize>> {
    let mut partitions = BTreeMap::<usize, Vec<usize>>::new();
    for (index, outgoing) in batch.iter().enumerate() {
        // Kafka's default partitioner also clears the sign bit.
        let hash = murmur2(key(&outgoing.input)) & 0x7fff_ffff;
        partitions.entry(hash as usize % partition_count).or_default().push(index);
    }
    partitions
}

/// Without a key, the subject is the key, so that each subject keeps its order.
fn key(input: &InputRecord) -> &[u8] {
    input.record.key.as_deref().unwrap_or(input.subject.as_bytes())
}

/// Encodes the key, the value and the headers of a record, as in a record batch of version 2.
fn encode(input: &InputRecord) -> Vec<u8> {
    fn put(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
        put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i32));
        out.extend_from_slice(bytes.unwrap_or_default());
    }

    let headers = input.record.headers.iter().filter(|header| header.name != SUBJECT_HEADER);
    let mut out = Vec::with_capacity(input.record.size());
    put(&mut out, Some(key(input)));
    put(&mut out, input.record.value.as_deref());

    // The count includes the subject header, which comes last.
    put_varint(&mut out, headers.clone().count() as i32 + 1);
    for header in headers {
        put(&mut out, Some(String::from_utf8_lossy(&header.name).as_bytes()));
        put(&mut out, header.value.as_deref());
    }
    put(&mut out, Some(SUBJECT_HEADER));
    put(&mut out, Some(input.subject.as_bytes()));
    out
}
