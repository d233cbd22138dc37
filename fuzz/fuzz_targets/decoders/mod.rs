//! The bodies of the fuzz targets that the server's integration tests also run on mutated seeds.
//! None of them may panic, hang or allocate without bound.

use std::sync::Arc;
use std::time::Instant;

use broker_api::{
    AccessRequest, Authenticated, ConnId, Input, Now, Outbox, Peer, Protocol, Reply, Request,
    RequestError, ScheduleRecord, Seed,
};
use bytes::{Bytes, BytesMut};
use model::fields::SourceProtocol;
use model::filter::Filter;
use model::record::{Exchange, Properties, RawProperties, Record};
use model::render;
use model::subject::Subject;
use security::{Mechanism, ScramServer};
use storage::batch::{self, BuiltBy, CheckLimits};
use storage::compression::{self, Codec, DecodeLimits};
use storage_journal::parts;

fn subject() -> Subject {
    render::nats::parse(b"a.b").expect("the subject is valid")
}

/// The messages of Raft, of the cluster's control connections and of shard channels.
pub(crate) fn cluster_frames(data: &[u8]) {
    let frame = Bytes::copy_from_slice(data);
    consensus::fuzz_frame(&frame);
    cluster::fuzz_frame(&frame);
    broker::fuzz_frame(&frame);
    let _ = wire::decode::<security::Identity>(&frame);
}

/// The content of replicated log entries, and the rows that they carry.
pub(crate) fn log_entries(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    storage_journal::fuzz_entry(&bytes);
    storage_journal::fuzz_transfer(&bytes);
    let _ = parts::decode_mutations(bytes.clone());
    let _ = parts::decode_batch_meta(bytes.clone(), 0);
    let _ = storage::sizes::decode(data);
    let _ = (security::User::decode(data), security::Role::decode(data));
    let _ = (security::Ban::decode(data), security::Quota::decode(data));
    // The first byte is the length of the key.
    let Some((length, rest)) = bytes.split_first() else { return };
    let Some((key, value)) = rest.split_at_checked(usize::from(*length)) else { return };
    let _ = parts::decode_row(&bytes.slice_ref(key), bytes.slice_ref(value));
    let _ = catalog::StreamRow::decode(key, bytes.slice_ref(value));
}

/// Record batches with their compression. The records of a valid batch must be readable.
pub(crate) fn record_batches(data: &[u8]) {
    let decode = DecodeLimits { bytes: 1 << 20, ..DecodeLimits::default() };
    for codec in (1..=4).filter_map(Codec::from_attributes) {
        let _ = compression::decode(codec, data, decode);
    }
    if let Some(placeholder) = batch::Placeholder::decode(data) {
        // The rest of the input is the staged batch.
        let staged = batch::length(data).and_then(|length| data.get(length..)).unwrap_or_default();
        let _ = placeholder.restore(staged.to_vec());
    }
    let mut sealed = data.to_vec();
    batch::reseal(&mut sealed);
    let sealed = Bytes::from(sealed);
    let Ok(checked) = batch::check(&sealed, &CheckLimits { decode, ..CheckLimits::default() })
    else {
        return;
    };
    let records = batch::records(&sealed).expect("a valid batch has records");
    assert_eq!(records.len(), checked.count as usize);
    for record in &records {
        let _ = [BuiltBy::Client, BuiltBy::Broker]
            .map(|built_by| storage::record::decode(&subject(), record, built_by));
    }
}

/// What a peer sends before it has logged in: PROXY headers, certificates and SCRAM messages.
pub(crate) fn handshakes(data: &[u8]) {
    driver::fuzz_proxy_header(data);
    let _ = driver::certificate::names(data);
    let mut lines = data.splitn(2, |byte| *byte == b'\n');
    if let Ok(mut server) =
        ScramServer::begin(Mechanism::Sha256, lines.next().unwrap_or_default(), &[0; 18])
    {
        server.challenge(&[], b"secret");
        assert!(server.finish(lines.next().unwrap_or_default()).is_err(), "no user exists");
    }
}

/// The S2 stream of a compressed leaf link.
pub(crate) fn leaf_compression(data: &[u8]) {
    leafnode::fuzz_compression(data);
}

/// Subjects, filters, subject transforms, regular expressions, password hashes and schedules.
pub(crate) fn expressions(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let text = String::from_utf8_lossy(data);
    let subjects = [
        render::mqtt::parse(&bytes),
        render::nats::parse(data),
        render::amqp::parse(data),
        render::kafka::parse(data),
    ];
    let filters =
        [Filter::mqtt(&bytes), Filter::nats(data), Filter::amqp(data), Filter::from_bytes(&bytes)];
    for filter in filters.iter().flatten() {
        let _ = (filter.to_mqtt(), filter.to_nats(), filter.to_amqp(), filter.to_kafka());
        let _ = subjects.iter().flatten().filter(|subject| filter.matches(subject)).count();
    }
    if let Some((source, destination)) = text.split_once(' ') {
        let _ = model::transform::SubjectTransform::parse(source, destination)
            .map(|it| it.apply(&subject()));
    }
    let _ = security::NameRegex::parse_small(&text).map(|regex| regex.is_match(data));
    let _ = security::PasswordHash::parse(&text);
    let raw = Some(RawProperties { protocol: SourceProtocol::Nats, block: bytes.clone() });
    let properties = Some(Properties { raw, ..Properties::default() }.into());
    let record = Record { properties, value: Some(bytes), ..Record::default() };
    if let Some(ScheduleRecord::Start(schedule)) =
        jetstream::read_schedule(&subject(), &record, &Exchange::SHARED)
    {
        let _ = schedule.next_after(1_800_000_000_000);
    }
}

/// The sessions of AMQP, Kafka and NATS, which decode more than their codecs: SASL, arguments,
/// headers and the JetStream API.
pub(crate) fn client_sessions(data: &[u8]) {
    match data.first() {
        Some(b'A') if data.get(4) == Some(&3) => session(&amqp10::Amqp10, data),
        Some(b'A') => session(&amqp::Amqp, data),
        Some(0) => session(&kafka::Kafka, data),
        Some(_) | None => session(&nats::Nats::default(), data),
    }
}

/// Passes bytes to a session. The broker accepts the client and rejects every other request.
pub(crate) fn session(protocol: &dyn Protocol, data: &[u8]) {
    let now = Now { instant: Instant::now(), unix_ms: 1 };
    let address = ([127, 0, 0, 1], 1).into();
    let peer = Peer {
        remote: address,
        local: address,
        listener_port: 0,
        seed: Seed([0; 32]),
        conn: ConnId { worker: 0, slot: 0, generation: 0 },
        auth_required: false,
        encrypted: false,
        node: Arc::default(),
    };
    let mut session = protocol.open(now, peer);
    let mut out = Outbox::new();
    let mut input = BytesMut::from(data);
    // A session can leave bytes unread until it has a reply.
    loop {
        let unread = input.len();
        let mut result = session.handle(now, Input::Bytes(&mut input), &mut out);
        let is_stuck = input.len() == unread && out.requests.is_empty();
        while result.is_ok() && !out.requests.is_empty() {
            let (Some(id), request) = out.requests.remove(0) else { continue };
            let reply = match matches!(request, Request::Access(AccessRequest::Authenticate(_))) {
                true => Reply::Authenticated(Authenticated::default()),
                false => Reply::Error(RequestError::NotFound),
            };
            result = session.handle(now, Input::Reply(id, reply), &mut out);
        }
        if result.is_err() || is_stuck {
            break;
        }
    }
    let _ = session.handle(now, Input::End, &mut out);
}
