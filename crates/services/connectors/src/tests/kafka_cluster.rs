//! A Kafka cluster with one topic, whose state a test changes directly. Broker `b0` leads the even
//! partitions, and `b1` leads the odd ones and coordinates the groups.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use kafka_codec::messages::api_versions_response::ApiVersion;
use kafka_codec::messages::fetch_response::AbortedTransaction;
use kafka_codec::messages::{self as wire, AnyRequest, AnyResponse};
use kafka_codec::{ApiKey, ErrorCode, Limits, RequestHeader, Uuid, frame, response_frame};
use storage::batch::{self, BuiltBy, EncodedRecord, RecordView};

use super::local::{record, subject};
use super::network::listen;

pub(super) const TOPIC: &str = "a.b";
pub(super) const TIMESTAMP_MS: i64 = 1_799_999_999_000;
/// The value of a record whose transaction was aborted.
pub(super) const ABORTED: &str = "aborted";

#[derive(Default)]
pub(super) struct Partition {
    /// The value at each offset, including the removed ones.
    pub(super) values: Vec<String>,
    pub(super) start: usize,
    /// The leader epoch of all batches.
    pub(super) epoch: i32,
    pub(super) produced: Vec<RecordView>,
}

#[derive(Default)]
pub(super) struct State {
    /// 0 stands for a cluster without topic ids.
    pub(super) topic_id: u8,
    pub(super) partitions: Vec<Partition>,
    pub(super) retention_ms: &'static str,
    /// The name and the type of each group, and its offset in partition 0.
    pub(super) groups: Vec<(&'static str, &'static str, i64)>,
    /// Produce fails only for a batch with the value `bad`.
    pub(super) failure: Option<(ApiKey, ErrorCode)>,
    /// Whether the last request for the topic's metadata would have created it.
    pub(super) may_create: bool,
    /// Whether the last request for offsets has asked for stable ones.
    pub(super) requires_stable: bool,
}

pub(super) struct Cluster(Arc<Mutex<State>>);

impl Cluster {
    pub(super) fn start(partitions: &[&[&str]]) -> Self {
        let state =
            Arc::new(Mutex::new(State { topic_id: 1, retention_ms: "-1", ..State::default() }));
        let cluster = Self(state.clone());
        partitions.iter().for_each(|values| cluster.add_partition(values));

        listen(move |address| {
            let state = state.clone();
            let broker = ["b0:1", "b1:1"].iter().position(|known| *known == address);
            Box::new(move |input| {
                let limits = Limits::default();
                let split = RequestHeader::split(frame::decode(input, &limits).unwrap()?).unwrap();
                let RequestHeader { version, correlation_id, .. } = split.header;
                let (api, body) = split.body.unwrap();
                let request = AnyRequest::decode(api, version, body, &limits).unwrap();
                let response = state.lock().unwrap().respond(broker, request);
                Some(response_frame(correlation_id, version, &response).concat())
            })
        });
        cluster
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(super) fn add_partition(&self, values: &[&str]) {
        let values = values.iter().copied().map(str::to_owned).collect();
        self.state().partitions.push(Partition { values, ..Partition::default() });
    }

    /// Appends to partition 0.
    pub(super) fn append(&self, value: &str) {
        self.state().partitions[0].values.push(value.to_owned());
    }

    /// Gives the topic another history with one partition.
    pub(super) fn replace(&self, values: &[&str]) {
        self.state().partitions.clear();
        self.add_partition(values);
    }
}

/// Appends a default element, and returns it.
fn add<T: Default>(list: &mut Vec<T>) -> &mut T {
    list.push(T::default());
    list.last_mut().unwrap()
}

impl Partition {
    fn batch(&self, offset: usize) -> Vec<u8> {
        let value = &self.values[offset];
        let record = model::record::Record { key: Some("key".into()), ..record(value) };
        let tail =
            storage::record::encode(&model::record::Address::shared(subject("a/b")), &record);
        let mut bytes = batch::build(
            [EncodedRecord { offset: offset as u64, timestamp_ms: TIMESTAMP_MS, tail }],
            BuiltBy::Client,
        )
        .to_vec();
        bytes[12..16].copy_from_slice(&self.epoch.to_be_bytes());
        if value == ABORTED {
            // These bytes are the transactional flag and the producer id.
            bytes[22] |= 0x10;
            bytes[43..51].fill(0);
            batch::reseal(&mut bytes);
        }
        bytes
    }
}

impl State {
    fn code(&self, api: ApiKey) -> i16 {
        self.failure.filter(|(failing, _)| *failing == api).map_or(0, |(_, code)| code.number())
    }

    fn led_by(&mut self, broker: Option<usize>, index: i32) -> &mut Partition {
        assert_eq!(broker, Some(index as usize % 2), "the request must go to the leader");
        &mut self.partitions[index as usize]
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "connectors use few of the APIs")]
    fn respond(&mut self, broker: Option<usize>, request: AnyRequest) -> AnyResponse {
        let error_code = self.code(request.key());
        match request {
            AnyRequest::ApiVersions(_) => {
                let range = |api: &ApiKey| ApiVersion {
                    api_key: api.number(),
                    min_version: 0,
                    max_version: api.versions().1,
                };
                let api_keys = ApiKey::ALL.iter().map(range).collect();
                AnyResponse::ApiVersions(wire::ApiVersionsResponse {
                    api_keys,
                    ..Default::default()
                })
            }
            AnyRequest::SaslHandshake(_) => {
                AnyResponse::SaslHandshake(wire::SaslHandshakeResponse {
                    error_code,
                    ..Default::default()
                })
            }
            AnyRequest::SaslAuthenticate(request) => {
                let is_plain = request.auth_bytes == "\0u\0p";
                let auth_bytes = if is_plain { "" } else { "r=n,s=cw==,i=1000001" }.into();
                AnyResponse::SaslAuthenticate(wire::SaslAuthenticateResponse {
                    error_code,
                    auth_bytes,
                    ..Default::default()
                })
            }
            AnyRequest::Metadata(request) => self.metadata(&request),
            AnyRequest::Produce(request) => self.produce(broker, request),
            AnyRequest::Fetch(request) => self.fetch(broker, &request),
            AnyRequest::ListOffsets(request) => {
                let wanted = &request.topics[0].partitions[0];
                let log = self.led_by(broker, wanted.partition_index);
                let offset = if wanted.timestamp == -2 { log.start } else { log.values.len() };
                let mut response = wire::ListOffsetsResponse::default();
                add(&mut add(&mut response.topics).partitions).offset = offset as i64;
                AnyResponse::ListOffsets(response)
            }
            AnyRequest::DescribeConfigs(_) => {
                let mut response = wire::DescribeConfigsResponse::default();
                let result = add(&mut response.results);
                result.error_code = error_code;
                let config = add(&mut result.configs);
                config.name = "retention.ms".into();
                config.value = Some(self.retention_ms.into());
                AnyResponse::DescribeConfigs(response)
            }
            AnyRequest::ListGroups(_) => {
                let mut response = wire::ListGroupsResponse { error_code, ..Default::default() };
                let groups = if broker == Some(1) { &self.groups[..] } else { &[] };
                for &(name, kind, _) in groups {
                    let group = add(&mut response.groups);
                    group.group_id = name.into();
                    group.protocol_type = kind.into();
                }
                AnyResponse::ListGroups(response)
            }
            AnyRequest::OffsetFetch(request) => {
                self.requires_stable = request.require_stable;
                let group = self.groups.iter().find(|group| group.0 == request.group_id.as_str());
                let mut response = wire::OffsetFetchResponse::default();
                for name in ["other", TOPIC] {
                    let topic = add(&mut response.topics);
                    topic.name = name.into();
                    let partition = add(&mut topic.partitions);
                    partition.committed_offset = group.unwrap().2;
                    partition.error_code = error_code;
                }
                AnyResponse::OffsetFetch(response)
            }
            other => panic!("unexpected {:?}", other.key()),
        }
    }

    fn metadata(&mut self, request: &wire::MetadataRequest) -> AnyResponse {
        if request.topics.as_ref().is_some_and(|topics| !topics.is_empty()) {
            self.may_create = request.allow_auto_topic_creation;
        }
        let mut response = wire::MetadataResponse::default();
        for (node_id, host) in (0..).zip(["b0", "b1"]) {
            let broker = add(&mut response.brokers);
            broker.node_id = node_id;
            broker.host = host.into();
            broker.port = 1;
        }

        let topic = add(&mut response.topics);
        topic.error_code = self.code(ApiKey::Metadata);
        topic.topic_id = Uuid([self.topic_id; 16]);
        // Kafka lists the partitions in any order.
        for index in (0..self.partitions.len() as i32).rev() {
            let partition = add(&mut topic.partitions);
            partition.partition_index = index;
            partition.leader_id = index % 2;
        }
        AnyResponse::Metadata(response)
    }

    fn produce(&mut self, broker: Option<usize>, mut request: wire::ProduceRequest) -> AnyResponse {
        let topic = request.topic_data.remove(0);
        assert_eq!(request.acks, -1);
        assert_eq!(topic.name.as_str(), TOPIC);

        let mut response = wire::ProduceResponse::default();
        let results = &mut add(&mut response.responses).partition_responses;
        for data in topic.partition_data {
            let records = batch::records(&data.records.unwrap().into_bytes()).unwrap();
            let result = add(results);
            result.index = data.index;
            if records.iter().any(|record| record.value == Some("bad".into())) {
                result.error_code = self.code(ApiKey::Produce);
            } else {
                self.led_by(broker, data.index).produced.extend(records);
            }
        }
        AnyResponse::Produce(response)
    }

    /// Returns at most two records, all from the first partition that has any.
    fn fetch(&mut self, broker: Option<usize>, request: &wire::FetchRequest) -> AnyResponse {
        let mut response = wire::FetchResponse::default();
        let results = &mut add(&mut response.responses).partitions;
        let mut is_full = false;
        for wanted in &request.topics[0].partitions {
            let result = add(results);
            result.partition_index = wanted.partition;
            result.error_code = self.code(ApiKey::Fetch);
            let log = self.led_by(broker, wanted.partition);
            result.high_watermark = log.values.len() as i64;
            if request.isolation_level == 1 {
                result.aborted_transactions =
                    Some(vec![AbortedTransaction { producer_id: 0, first_offset: 0 }]);
            }

            let from = wanted.fetch_offset as usize;
            if !(log.start..=log.values.len()).contains(&from) {
                result.error_code = ErrorCode::OffsetOutOfRange.number();
            } else if ![-1, log.epoch].contains(&wanted.last_fetched_epoch) {
                result.diverging_epoch.end_offset = 0;
            } else if !is_full {
                let batches: Bytes =
                    (from..log.values.len()).take(2).flat_map(|at| log.batch(at)).collect();
                is_full = !batches.is_empty();
                result.records = Some(batches.into());
            }
        }
        AnyResponse::Fetch(response)
    }
}
