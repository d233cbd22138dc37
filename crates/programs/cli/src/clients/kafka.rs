//! A Kafka client for one topic. It produces batches to partition 0 with `acks=all`, or consumes
//! all partitions without a consumer group.

mod batch;

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_codec::messages::fetch_request::{FetchPartition, FetchRequest, FetchTopic};
use kafka_codec::messages::fetch_response::FetchResponse;
use kafka_codec::messages::list_offsets_request::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use kafka_codec::messages::list_offsets_response::ListOffsetsResponse;
use kafka_codec::messages::metadata_request::{MetadataRequest, MetadataRequestTopic};
use kafka_codec::messages::metadata_response::MetadataResponse;
use kafka_codec::messages::produce_request::{
    PartitionProduceData, ProduceRequest, TopicProduceData,
};
use kafka_codec::messages::produce_response::ProduceResponse;
use kafka_codec::messages::sasl_authenticate_request::SaslAuthenticateRequest;
use kafka_codec::messages::sasl_authenticate_response::SaslAuthenticateResponse;
use kafka_codec::messages::sasl_handshake_request::SaslHandshakeRequest;
use kafka_codec::messages::sasl_handshake_response::SaslHandshakeResponse;
use kafka_codec::wire::{Records, Writer};
use kafka_codec::{ApiKey, Limits, Message, RequestHeader, Text, frame};

use self::batch::Batch;
use super::credentials::Credentials;
use super::error::ClientError;
use super::{BenchClient, Event, Role};

/// The API versions predate flexible encoding and support record batches, so all current brokers
/// accept them.
const HANDSHAKE_VERSION: i16 = 1;
const AUTHENTICATE_VERSION: i16 = 0;
const METADATA_VERSION: i16 = 4;
const OFFSETS_VERSION: i16 = 1;
const FETCH_VERSION: i16 = 4;
const PRODUCE_VERSION: i16 = 7;
const TIMEOUT_MS: i32 = 30_000;
/// The `ListOffsets` timestamp that selects the log end offset.
const END: i64 = -1;
/// Error code `UNKNOWN_TOPIC_OR_PARTITION`.
const UNKNOWN_TOPIC: i16 = 3;
/// Error code `LEADER_NOT_AVAILABLE`.
const NO_LEADER: i16 = 5;
/// The value of `acks` that waits for all replicas in sync.
const ACKS_ALL: i16 = -1;
const FETCH_BYTES: i32 = 4 * 1024 * 1024;

/// The kind of a request in flight.
#[derive(Clone, Copy, Debug)]
enum RequestKind {
    Handshake,
    Authenticate,
    Metadata,
    Offsets,
    Fetch,
    /// A produce request with this many records.
    Produce(u64),
}

#[derive(Debug)]
pub(crate) struct Client {
    credentials: Option<Credentials>,
    topic: Text,
    consumes: bool,
    /// Whether metadata requests allow topic auto-creation.
    creates: bool,
    /// The next fetch offset of each partition.
    offsets: Vec<i64>,
    batch: Batch,
    batch_max: usize,
    correlation: i32,
    in_flight: VecDeque<RequestKind>,
    ready: bool,
    limits: Limits,
}

impl Client {
    pub(crate) fn new(credentials: Option<&Credentials>, role: &Role, batch_max: usize) -> Self {
        let (Role::Publisher { topic, .. } | Role::Subscriber { topic, .. }) = role;
        Self {
            credentials: credentials.cloned(),
            topic: Text::from(topic.replace('/', ".")),
            consumes: role.is_subscriber(),
            creates: true,
            offsets: Vec::new(),
            batch: Batch::default(),
            batch_max,
            correlation: 0,
            in_flight: VecDeque::new(),
            ready: false,
            limits: Limits::default(),
        }
    }

    /// Prevents a consumer from auto-creating its topic.
    pub(crate) fn without_consumer_auto_create(self) -> Self {
        Self { creates: !self.consumes, ..self }
    }

    /// Writes a request to `out`, and queues its kind, with which the response is later decoded.
    fn send_request(&mut self, kind: RequestKind, body: &[u8], out: &mut BytesMut) {
        let (api, version) = match kind {
            RequestKind::Handshake => (ApiKey::SaslHandshake, HANDSHAKE_VERSION),
            RequestKind::Authenticate => (ApiKey::SaslAuthenticate, AUTHENTICATE_VERSION),
            RequestKind::Metadata => (ApiKey::Metadata, METADATA_VERSION),
            RequestKind::Offsets => (ApiKey::ListOffsets, OFFSETS_VERSION),
            RequestKind::Fetch => (ApiKey::Fetch, FETCH_VERSION),
            RequestKind::Produce(_) => (ApiKey::Produce, PRODUCE_VERSION),
        };
        self.in_flight.push_back(kind);
        self.correlation = self.correlation.wrapping_add(1);

        let is_flexible = false;
        let mut writer = Writer::new(version, is_flexible);
        let header = RequestHeader {
            key: api.number(),
            version,
            correlation_id: self.correlation,
            client_id: Some(Text::from_static("robust-bench")),
        };
        header.write(api, &mut writer);
        let header = writer.into_bytes();

        let length = i32::try_from(header.len() + body.len()).unwrap_or(i32::MAX);
        out.put_i32(length);
        out.put_slice(&header);
        out.put_slice(body);
    }

    fn request_metadata(&mut self, out: &mut BytesMut) {
        let topic = MetadataRequestTopic { name: Some(self.topic.clone()), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: self.creates,
            ..Default::default()
        };
        self.send_request(RequestKind::Metadata, &request.encode(METADATA_VERSION), out);
    }

    fn request_offsets(&mut self, out: &mut BytesMut) {
        let partitions = (0..self.offsets.len()).map(|partition| ListOffsetsPartition {
            partition_index: index(partition),
            timestamp: END,
            ..Default::default()
        });
        let topic = ListOffsetsTopic { name: self.topic.clone(), partitions: partitions.collect() };
        let request =
            ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() };
        self.send_request(RequestKind::Offsets, &request.encode(OFFSETS_VERSION), out);
    }

    fn request_records(&mut self, out: &mut BytesMut) {
        let partitions =
            self.offsets.iter().enumerate().map(|(partition, offset)| FetchPartition {
                partition: index(partition),
                fetch_offset: *offset,
                partition_max_bytes: FETCH_BYTES,
                ..Default::default()
            });
        let topic = FetchTopic {
            topic: self.topic.clone(),
            partitions: partitions.collect(),
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: TIMEOUT_MS,
            min_bytes: 1,
            max_bytes: FETCH_BYTES,
            topics: vec![topic],
            ..Default::default()
        };
        self.send_request(RequestKind::Fetch, &request.encode(FETCH_VERSION), out);
    }

    /// Handles the response to a request of this kind, and sends the request that follows it.
    fn on_response(
        &mut self,
        kind: RequestKind,
        body: Bytes,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        let limits = self.limits;
        match kind {
            RequestKind::Handshake => {
                let response = decode::<SaslHandshakeResponse>(body, HANDSHAKE_VERSION, &limits)?;
                check_error_code("PLAIN", response.error_code)?;
                let plain = self.credentials.as_ref().map(Credentials::plain).unwrap_or_default();
                let request = SaslAuthenticateRequest { auth_bytes: Bytes::from(plain) };
                self.send_request(
                    RequestKind::Authenticate,
                    &request.encode(AUTHENTICATE_VERSION),
                    out,
                );
            }
            RequestKind::Authenticate => {
                let response =
                    decode::<SaslAuthenticateResponse>(body, AUTHENTICATE_VERSION, &limits)?;
                check_error_code("the credentials", response.error_code)?;
                self.request_metadata(out);
            }
            RequestKind::Metadata => {
                let response = decode::<MetadataResponse>(body, METADATA_VERSION, &limits)?;
                match response.topics.first().map_or(0, |topic| topic.error_code) {
                    UNKNOWN_TOPIC if !self.creates => {
                        return Err(ClientError::peer(format!("topic {} not found", self.topic)));
                    }
                    // The topic is still being created, so `on_metadata` asks again.
                    UNKNOWN_TOPIC | NO_LEADER => {}
                    error => check_error_code("the metadata request", error)?,
                }
                self.on_metadata(&response, out, sink);
            }
            RequestKind::Offsets => {
                let response = decode::<ListOffsetsResponse>(body, OFFSETS_VERSION, &limits)?;
                self.on_offsets(&response, out, sink)?;
            }

            RequestKind::Fetch => {
                let response = decode::<FetchResponse>(body, FETCH_VERSION, &limits)?;
                self.on_fetch(response, out, sink)?;
            }
            RequestKind::Produce(records) => {
                let response = decode::<ProduceResponse>(body, PRODUCE_VERSION, &limits)?;
                for partition in
                    response.responses.iter().flat_map(|topic| &topic.partition_responses)
                {
                    check_error_code("the produce request", partition.error_code)?;
                }
                sink(Event::Acked(records));
            }
        }
        Ok(())
    }

    /// Handles a metadata response, and repeats the request until all partitions have a leader.
    fn on_metadata(
        &mut self,
        response: &MetadataResponse,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) {
        let topic = response.topics.first().filter(|topic| topic.error_code == 0);
        let partitions = topic.map(|topic| topic.partitions.as_slice()).unwrap_or_default();
        let has_leaders = !partitions.is_empty()
            && partitions
                .iter()
                .all(|partition| partition.error_code == 0 && partition.leader_id >= 0);

        if !has_leaders {
            self.request_metadata(out);
        } else if self.consumes {
            self.offsets = vec![0; partitions.len()];
            self.request_offsets(out);
        } else if !self.ready {
            self.ready = true;
            sink(Event::Ready);
        }
    }

    /// Starts to fetch at the end offset of each partition.
    fn on_offsets(
        &mut self,
        response: &ListOffsetsResponse,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        let partitions = || response.topics.iter().flat_map(|topic| &topic.partitions);
        if partitions().any(|partition| partition.error_code == UNKNOWN_TOPIC) {
            // The topic is in the metadata, but its partitions do not exist yet.
            self.request_metadata(out);
            return Ok(());
        }

        for partition in partitions() {
            check_error_code("the offset request", partition.error_code)?;
            if let Some(offset) = partition_offset(&mut self.offsets, partition.partition_index) {
                *offset = partition.offset;
            }
        }

        self.ready = true;
        sink(Event::Ready);
        self.request_records(out);
        Ok(())
    }

    /// Reports the fetched records, and sends the next fetch request.
    fn on_fetch(
        &mut self,
        response: FetchResponse,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            check_error_code("the fetch request", partition.error_code)?;
            let Some(offset) = partition_offset(&mut self.offsets, partition.partition_index)
            else {
                continue;
            };
            let records = partition.records.map(Records::into_bytes).unwrap_or_default();
            *offset = batch::read(&records, *offset, &mut |value| {
                sink(Event::Message(value));
            })?;
        }

        self.request_records(out);
        Ok(())
    }
}

impl BenchClient for Client {
    fn open(&mut self, out: &mut BytesMut) {
        if self.credentials.is_some() {
            let request = SaslHandshakeRequest { mechanism: Text::from_static("PLAIN") };
            self.send_request(RequestKind::Handshake, &request.encode(HANDSHAKE_VERSION), out);
        } else {
            self.request_metadata(out);
        }
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        let invalid = |error| ClientError::peer(format!("invalid Kafka frame: {error}"));
        while let Some(frame) = frame::decode(input, &self.limits).map_err(invalid)? {
            // Skip the correlation id, because responses arrive in request order.
            let body = frame.slice(4.min(frame.len())..);
            let kind = self.in_flight.pop_front();
            let kind = kind.ok_or_else(|| {
                ClientError::peer("received a Kafka response without a pending request")
            })?;
            self.on_response(kind, body, out, sink)?;
        }
        Ok(())
    }

    fn publish(&mut self, payload: &[u8], out: &mut BytesMut) {
        self.batch.push(payload);
        if self.batch.count() >= self.batch_max {
            self.flush(out);
        }
    }

    fn flush(&mut self, out: &mut BytesMut) {
        let records = self.batch.count();
        if records == 0 {
            return;
        }

        let data =
            PartitionProduceData { index: 0, records: Some(Records::new(vec![self.batch.take()])) };
        let topic = TopicProduceData {
            name: self.topic.clone(),
            partition_data: vec![data],
            ..Default::default()
        };
        let request = ProduceRequest {
            acks: ACKS_ALL,
            timeout_ms: TIMEOUT_MS,
            topic_data: vec![topic],
            ..Default::default()
        };
        self.send_request(
            RequestKind::Produce(records as u64),
            &request.encode(PRODUCE_VERSION),
            out,
        );
    }
}

fn decode<M: Message>(body: Bytes, version: i16, limits: &Limits) -> Result<M, ClientError> {
    M::decode(body, version, limits)
        .map_err(|error| ClientError::peer(format!("invalid Kafka response: {error}")))
}

/// Returns an error that names `request` if the Kafka error code is not zero.
fn check_error_code(request: &str, error: i16) -> Result<(), ClientError> {
    if error == 0 {
        return Ok(());
    }
    Err(ClientError::peer(format!("the server rejected {request}: Kafka error code {error}")))
}

fn index(partition: usize) -> i32 {
    i32::try_from(partition).unwrap_or(i32::MAX)
}

fn partition_offset(offsets: &mut [i64], partition: i32) -> Option<&mut i64> {
    offsets.get_mut(usize::try_from(partition).ok()?)
}
