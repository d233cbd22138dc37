//! Sends generated requests for every advertised API version and checks that the responses are well
//! formed.

use broker_api::{
    AccessRequest, Appended, Authenticated, Close, Declared, Limit, Located, ReadOutcome,
    ReadRequest, Reply, Request, RequestError, Retention, ServiceRequest, StreamPurged, StreamRef,
    StreamRequest, StreamStatus, WriteRequest,
};
use bytes::Bytes;
use kafka::advertised;
use kafka_codec::messages::ApiVersionsRequest;
use kafka_codec::sample::Sampler;
use kafka_codec::wire::{Reader, Writer};
use kafka_codec::{AnyRequest, AnyResponse, ApiKey, Limits, Records};

use security::{AccessPolicy, User};

use super::client::{TestClient, batch};

fn sample_error(bits: u64) -> RequestError {
    match bits % 8 {
        0 => RequestError::NotFound,
        1 => RequestError::OutOfRange,
        2 => RequestError::StorageUnavailable,
        3 => RequestError::InvalidRecord("bad"),
        4 => RequestError::Overlap(Bytes::from_static(b"other")),
        5 => RequestError::TooLarge(7),
        6 => RequestError::InvalidNumber,
        _ => RequestError::Limit(Limit::StreamsPerUser),
    }
}

fn status(stream: &StreamRef, bits: u64) -> StreamStatus {
    StreamStatus {
        requested: stream.clone(),
        name: match stream {
            StreamRef::Name(name) => name.clone(),
            StreamRef::Id(id) => Bytes::from(format!("of-{}", id[0])),
        },
        id: match stream {
            StreamRef::Name(_) => [9; 16],
            StreamRef::Id(id) => *id,
        },
        partitions: 3,
        internal: false,
        shards: Vec::new(),
        retention: Retention { max_age_ms: Some(bits), ..Retention::default() },
        error: bits.is_multiple_of(3).then(|| sample_error(bits / 3)),
    }
}

/// Simulates the coordinator with a random response in the command's version.
fn coordinator_response(command: &Bytes, seed: u64) -> Bytes {
    // The heartbeat of a member that leaves follows its own key and an empty resolution.
    let command = command.strip_prefix(&[0xff, 0xff, 1, 0, 1]).unwrap_or(command);
    let mut reader = Reader::new(Bytes::copy_from_slice(command), 0, false, &Limits::default());
    // Commands between a session and the coordinator have keys of their own.
    let Some(api) = ApiKey::from_number(reader.read().unwrap()) else { return Bytes::new() };
    let version: i16 = reader.read().unwrap();
    let mut writer = Writer::new(version, api.is_flexible(version));
    AnyResponse::sample(api, &mut Sampler::new(seed, version)).write(&mut writer);
    writer.into_bytes()
}

fn read_outcome(item: &broker_api::ReadItem, sampler: &mut Sampler) -> ReadOutcome {
    ReadOutcome {
        unstable: 0,
        stream: item.stream.clone(),
        partition: item.partition,
        error: sampler.bits().is_multiple_of(4).then(|| sample_error(sampler.bits())),
        end: sampler.bits(),
        start: 0,
        batches: vec![batch(4, 10), batch(0, 5000)],
        replica: None,
    }
}

/// Simulates a broker that occasionally rejects a request.
fn broker(request: &Request, seed: u64) -> Reply {
    let mut sampler = Sampler::new(seed, 0);
    let bits = sampler.bits();
    if bits.is_multiple_of(5) && !matches!(request, Request::Read(ReadRequest::Batches(_))) {
        return Reply::Error(sample_error(bits / 5));
    }
    match request {
        Request::Write(WriteRequest::Append(_)) => Reply::Appended(Appended {
            base_offset: bits,
            log_start: 3,
            duplicate: false,
            append_time_ms: None,
            may_upload: false,
        }),
        Request::Read(ReadRequest::Batches(read)) => {
            Reply::Read(read.items.iter().map(|item| read_outcome(item, &mut sampler)).collect())
        }
        Request::Read(ReadRequest::ListOffset(..)) => Reply::Located(
            bits.is_multiple_of(2).then_some(Located { offset: bits, timestamp_ms: 5 }),
        ),
        Request::Stream(StreamRequest::Describe { streams, .. }) => {
            let all = vec![StreamRef::Name(Bytes::from_static(b"a")); 4];
            let streams = streams.as_ref().unwrap_or(&all);
            Reply::Streams(streams.iter().map(|one| status(one, sampler.bits())).collect())
        }
        Request::Stream(StreamRequest::Declare(declaration)) => {
            Reply::Declared(Declared::Stream(Box::new(StreamStatus {
                error: None,
                ..status(&StreamRef::Name(declaration.name.clone()), 1)
            })))
        }
        Request::Stream(StreamRequest::Alter(alter)) => {
            Reply::Declared(Declared::Stream(Box::new(StreamStatus {
                error: None,
                ..status(&alter.stream, 1)
            })))
        }
        Request::Stream(StreamRequest::AddPartitions(add)) => {
            Reply::Declared(Declared::Stream(Box::new(status(&add.stream, 1))))
        }
        Request::Read(ReadRequest::Inspect(inspect))
            if inspect.detail == broker_api::StreamDetail::Producers =>
        {
            Reply::Producers(Vec::new())
        }
        Request::Read(ReadRequest::Inspect(_)) => {
            Reply::StreamDetails(broker_api::StreamPage::default())
        }
        Request::Write(WriteRequest::Purge(_)) => {
            Reply::StreamPurged(StreamPurged { records: 1, first: bits })
        }
        Request::Stream(StreamRequest::Delete(_)) => Reply::Deleted(0),
        Request::Stream(StreamRequest::Move(_)) => Reply::Done,
        Request::Stream(StreamRequest::ListMoves) => Reply::Moves(Vec::new()),
        Request::Service(ServiceRequest::InitProducerId) => Reply::ProducerId(7),
        Request::Service(ServiceRequest::Coordinator(command)) => {
            Reply::Coordinator(coordinator_response(&command.command, bits))
        }
        Request::Access(AccessRequest::DescribePolicy) => {
            let grants =
                ["allow consume,alter stream a", "deny all group b**", "allow all admin **"];
            let grants = grants.iter().map(|grant| grant.parse().unwrap()).collect();
            let mut policy = AccessPolicy::default();
            policy.put_user(User { grants, ..User::new("ada") }).unwrap();
            Reply::Policy(policy)
        }
        Request::Access(AccessRequest::ChangePolicy(changes)) => {
            Reply::PolicyChanged(vec![Ok(()); changes.len()])
        }
        Request::Access(AccessRequest::Authenticate(_)) => {
            Reply::Authenticated(Authenticated::default())
        }
        Request::Consumer(_) => Reply::Error(sample_error(bits)),
        Request::Publish(_)
        | Request::Write(_)
        | Request::Read(_)
        | Request::Stream(_)
        | Request::Session(_)
        | Request::Queue(_)
        | Request::Access(_)
        | Request::Service(_)
        | Request::Shard(_) => {
            panic!("unexpected request from a Kafka session: {request:?}")
        }
    }
}

/// Returns a random request. Half of the produce requests have batches that pass the session's
/// checks.
fn request(api: ApiKey, version: i16, seed: u64) -> AnyRequest {
    let mut request = AnyRequest::sample(api, &mut Sampler::new(seed, version));
    if let AnyRequest::Produce(produce) = &mut request
        && seed.is_multiple_of(2)
    {
        produce.transactional_id = None;
        produce.acks = -1;
        for topic in &mut produce.topic_data {
            for partition in &mut topic.partition_data {
                partition.records = Some(Records::from(batch(1, 100)));
            }
        }
    }
    if let AnyRequest::Fetch(fetch) = &mut request {
        fetch.session_id = 0;
    }
    request
}

#[test]
fn every_advertised_version_gets_a_well_formed_response() {
    for (api, versions) in advertised() {
        for version in versions {
            for seed in 0..60 {
                let mut client = TestClient::new();
                let request = request(api, version, seed);
                let silent = matches!(&request, AnyRequest::Produce(produce) if produce.acks == 0);
                let mut outcome = client.send(request, version);
                let mut step = seed << 8;
                let mut lacks_list = false;
                while outcome.is_ok() && !client.requests.is_empty() {
                    let (token, submitted) = client.requests.remove(0);
                    step += 1;
                    if let Some(token) = token {
                        let reply = broker(&submitted, step);
                        lacks_list = matches!(
                            (&submitted, &reply),
                            (
                                Request::Stream(StreamRequest::Describe { streams: None, .. }),
                                Reply::Error(_)
                            )
                        );
                        outcome = client.reply(token, reply);
                    }
                }
                if lacks_list && matches!(api, ApiKey::Metadata | ApiKey::DescribeTopicPartitions) {
                    assert!(matches!(outcome, Err(Close::Rejected(_))));
                    continue;
                }
                if silent {
                    assert!(client.received.is_empty());
                    assert!(matches!(outcome, Ok(()) | Err(Close::Rejected(_))));
                    continue;
                }
                outcome.unwrap_or_else(|close| panic!("{api:?} v{version}: {close:?}"));
                let (correlation, response) = client
                    .receive()
                    .unwrap_or_else(|| panic!("{api:?} v{version} seed {seed}: no response"));
                assert_eq!(correlation, 0);
                assert_eq!(response.key(), api);
                assert_eq!(client.receive(), None, "only one response");
            }
        }
    }
}

#[test]
fn api_versions_lists_the_advertised_ranges() {
    let mut client = TestClient::new();
    client.send(ApiVersionsRequest::default(), 4).unwrap();
    let AnyResponse::ApiVersions(response) = client.response() else { panic!() };
    let advertised_ranges: Vec<_> = response
        .api_keys
        .iter()
        .map(|one| (one.api_key, one.min_version, one.max_version))
        .collect();
    let expected: Vec<_> = advertised()
        .map(|(api, versions)| (api.number(), *versions.start(), *versions.end()))
        .collect();
    assert_eq!(advertised_ranges, expected);
    // Clients detect some features by the minimum version.
    assert!(
        advertised_ranges.contains(&(0, 0, 13)),
        "librdkafka compresses only if Produce begins at 0"
    );
    assert!(
        advertised_ranges.contains(&(11, 0, 9)),
        "librdkafka joins groups only if JoinGroup begins at 0"
    );
    assert!(advertised_ranges.contains(&(1, 4, 18)));
    assert!(response.finalized_features.iter().any(|one| one.name == "metadata.version"));
    assert!(response.supported_features.iter().any(|one| one.max_version == 2));
}
