//! A server on a virtual clock, and the steps that create, stop and repair readers of each kind.

use std::time::Duration;

use admin_api::{Cause, ConsumerHealth, ConsumerKind, ObjectKind, Problem, RocketMqGroupSpec};
use broker::ConsumerKey;
use broker_api::{
    AckLevel, BindTarget, Binding, Call, Declare, Durability, GroupPosition, Position, Publish,
    Pull, QueueDeclaration, QueueOptions, QueueRequest, Request, RequestError, Retention,
    StreamDeclaration, StreamOptions, StreamRef,
};
use bytes::Bytes;
use driver::{CallError, LocalClient};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use serde_json::{Value, json};
use testkit::{Connection, NatsClient, TestServer, block_on};

use crate::monitor::readers::{check, reader_health};
use crate::registry::protocols;

pub(super) const HOUR: Duration = Duration::from_secs(3_600);
pub(super) const STREAM: &str = "orders";
pub(super) const READER: &str = "billing";
const SHARED_FILTER: &str = "$queue/orders";

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(super) fn max_age(age: Duration) -> Retention {
    Retention { max_age_ms: Some(age.as_secs() * 1_000), ..Retention::default() }
}

pub(super) fn max_records(records: u64) -> Retention {
    Retention { max_records: Some(records), ..Retention::default() }
}

pub(super) fn stream(name: &str, filter: &str, retention: Retention) -> StreamDeclaration {
    StreamDeclaration {
        name: bytes(name),
        filters: vec![Filter::mqtt(&bytes(filter)).unwrap()],
        partitions: 1,
        retention,
        durability: Durability::Durable,
        options: StreamOptions::default(),
        dry_run: false,
    }
}

/// Returns a short text behind its length, as MQTT encodes it.
fn mqtt_text(text: &str) -> Vec<u8> {
    [&[0, text.len() as u8], text.as_bytes()].concat()
}

fn mqtt_packet(first_byte: u8, body: &[u8]) -> Vec<u8> {
    [&[first_byte, body.len() as u8], body].concat()
}

/// Returns a short text behind its length, as Kafka's flexible versions encode it.
fn kafka_text(text: &str) -> Vec<u8> {
    [&[text.len() as u8 + 1], text.as_bytes()].concat()
}

/// Lets time pass, and acknowledges the QoS 1 messages that arrive. Returns their number.
pub(super) fn acknowledge_all(session: &Connection) -> usize {
    testkit::advance(Duration::from_secs(1));
    let input = session.take();
    let mut rest = &input[..];
    let mut count = 0;
    while let [first_byte, length, after @ ..] = rest {
        let (body, next) = after.split_at(usize::from(*length));
        if first_byte & 0xF6 == 0x32 {
            let id_at = 2 + usize::from(body[1]);
            session.send(mqtt_packet(0x40, &body[id_at..id_at + 2]));
            count += 1;
        }
        rest = next;
    }
    count
}

struct Admin(LocalClient);

impl rocketmq::BrokerConnection for Admin {
    async fn call<T>(&self, call: impl Into<Call<T>> + Send) -> Result<T, RequestError> {
        self.0.request(call).await.map_err(|error| match error {
            CallError::Rejected(error) => error,
            CallError::Timeout => RequestError::UnknownOutcome,
        })
    }
}

pub(super) struct Fixture {
    pub(super) nats: NatsClient,
    admin: Admin,
    /// The connection of a session that acknowledges nothing.
    stuck_session: Option<Connection>,
    pub(super) server: TestServer,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self::on(TestServer::new(protocols::all()))
    }

    pub(super) fn with_stream(retention: Retention) -> Self {
        let fixture = Self::new();
        fixture.declare(stream(STREAM, STREAM, retention));
        fixture
    }

    fn on(server: TestServer) -> Self {
        let nats = NatsClient::connect(&server);
        Self { nats, admin: Admin(server.client("")), stuck_session: None, server }
    }

    pub(super) fn crash_and_restart(self) -> Self {
        Self::on(self.server.crash_and_restart())
    }

    #[track_caller]
    fn call<T>(&self, call: impl Into<Call<T>>) -> T {
        block_on(self.admin.0.request(call)).unwrap()
    }

    /// Runs one check of the readers.
    pub(super) fn check(&self) -> Vec<Problem> {
        let problems = check(&[self.server.tenants().clone()], testkit::unix_ms());
        testkit::run_until_idle();
        problems
    }

    /// Skips time, lets the periodic work run, and returns the problems in the order of their objects.
    pub(super) fn problems_after(&self, time: Duration) -> Vec<Problem> {
        testkit::jump(time);
        for _ in 0..4 {
            self.check();
            (0..11).for_each(|_| testkit::jump(Duration::from_secs(1)));
        }

        let mut problems = self.check();
        problems.sort_by_key(|problem| problem.object.clone());
        problems
    }

    /// Returns the causes without their topics, so that readers of all kinds have the same.
    pub(super) fn causes_after(&self, time: Duration) -> Vec<Cause> {
        let mut causes = Vec::from_iter(self.problems_after(time).into_iter().map(|it| it.cause));
        causes.iter_mut().for_each(|cause| cause.hide_names(|kind, _| kind != ObjectKind::Stream));
        causes
    }

    /// Like [`Self::causes_after`], but returns only the numbers of lost records.
    pub(super) fn losses_after(&self, time: Duration) -> Vec<u64> {
        let records = |cause| {
            if let Cause::RecordsLost { records, .. } = cause { Some(records) } else { None }
        };
        self.causes_after(time).into_iter().filter_map(records).collect()
    }

    pub(super) fn health(&self, key: &ConsumerKey) -> ConsumerHealth {
        reader_health(self.server.tenants().first(), key, |_, _| true)
    }

    pub(super) fn declare(&self, declaration: StreamDeclaration) {
        self.call(Call::declare_stream(declaration));
    }

    /// Publishes persistent messages, which all have the same key.
    pub(super) fn publish(&self, topic: &str, count: usize) {
        let to = Address::shared(model::render::mqtt::parse(&bytes(topic)).unwrap());
        let record = Record {
            key: Some(bytes("key")),
            value: Some(bytes("value")),
            guarantee: DeliveryGuarantee::AtLeastOnce,
            ..Record::default()
        };
        for _ in 0..count {
            let publish = Publish::new(to.clone(), record.clone());
            self.call(Call::publish(Publish { ack_level: AckLevel::Stored, ..publish }));
        }
    }

    /// Publishes a message that replaces the earlier ones of its subject.
    pub(super) fn roll_up(&self, subject: &str) {
        let inbox = self.nats.send_request(subject, &[("Nats-Rollup", "sub")], b"value");
        testkit::advance(Duration::from_millis(20));
        let replies = self.nats.take(inbox);
        assert!(replies[0].json()["error"].is_null(), "{}", replies[0].text());
    }

    /// Looks a view up, as a Kafka client does before it reads.
    pub(super) fn open_view(&self, name: &str) {
        self.call(Call::describe_streams(Some(vec![StreamRef::Name(bytes(name))]), false));
        self.end_offset(name);
    }

    pub(super) fn end_offset(&self, name: &str) -> u64 {
        let latest = Call::list_offset(StreamRef::Name(bytes(name)), 0, Position::Latest);
        self.call(latest).unwrap().offset
    }

    /// Commits an offset for a Kafka group without members.
    pub(super) fn commit(&self, group: &str, stream: &str, offset: u64) {
        let admin = protocols::all().iter().find_map(|protocol| protocol.group_admin()).unwrap();
        let position = GroupPosition { stream: bytes(stream), partition: 0, offset };
        let reply = self.call(Call::coordinator(admin.reset_offsets(group, &[position])));
        admin.decode_reset_offsets(reply).unwrap();
    }

    /// Creates a durable JetStream consumer with further settings.
    pub(super) fn add_consumer(&self, stream: &str, name: &str, mut config: Value) {
        config["durable_name"] = name.into();
        config["ack_policy"] = "explicit".into();
        let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{stream}.{name}");
        let reply = self.nats.request(&subject, json!({ "stream_name": stream, "config": config }));
        assert!(reply.json()["error"].is_null(), "{}", reply.text());
    }

    /// Takes and acknowledges the available records of a JetStream consumer. Returns their number.
    pub(super) fn consume(&self, stream: &str, name: &str) -> usize {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}");
        let inbox = self.nats.send_request(&subject, &[], br#"{"batch":500,"no_wait":true}"#);
        testkit::advance(Duration::from_millis(20));

        let mut messages = self.nats.take(inbox);
        messages.retain(|message| message.status().is_none());
        messages.iter().for_each(|message| self.nats.publish(&message.reply, "", &[], b""));
        messages.len()
    }

    /// Creates a durable queue that gets the messages of a topic.
    pub(super) fn add_queue(&self, name: &str, topic: &str, options: QueueOptions) {
        let options = Some(Box::new(options));
        let queue =
            QueueDeclaration { name: bytes(name), durable: true, options, ..<_>::default() };
        self.call(Request::Queue(QueueRequest::Declare(Declare::Queue(queue))));

        let filter = Filter::mqtt(&bytes(topic)).unwrap();
        self.call(Request::Queue(QueueRequest::Bind(Binding {
            source: Exchange::SHARED,
            target: BindTarget::Queue(bytes(name)),
            identity: filter.to_bytes(),
            filter,
            headers: None,
            durable: true,
            weight: 1,
        })));
    }

    /// Takes all messages of a queue, and returns their number.
    pub(super) fn drain(&self, queue: &str) -> usize {
        let pull = || self.call(Call::pull(Pull { queue: bytes(queue), no_ack: true }));
        std::iter::from_fn(pull).count()
    }

    /// Connects a persistent MQTT 3.1.1 session without a keep-alive, which subscribes with QoS 1.
    pub(super) fn subscribe(&self, client: &str, filter: &str) -> Connection {
        let session = self.server.connect("mqtt");
        let connect = [mqtt_text("MQTT"), vec![4, 0, 0, 0], mqtt_text(client)].concat();
        session.send(mqtt_packet(0x10, &connect));
        session.send(mqtt_packet(0x82, &[vec![0, 1], mqtt_text(filter), vec![1]].concat()));
        session
    }

    /// Lets a member of the consumer group [`READER`] subscribe to a topic (KIP-848).
    pub(super) fn join_group(&self, topic: &str) -> Connection {
        let header = vec![0, 68, 0, 1, 0, 0, 0, 1, 0, 0, 0];
        // The epoch is 0. The member has no instance id and no rack, and a rebalance timeout of 65 s.
        let member = [kafka_text("member"), vec![0, 0, 0, 0, 0, 0, 0, 1, 0, 0]].concat();
        // It has no pattern, no assignor and no partitions.
        let subscription = [vec![2], kafka_text(topic), vec![0, 0, 1, 0]].concat();
        self.call_kafka(&[header, kafka_text(READER), member, subscription].concat())
    }

    /// Lets a member of the share group [`READER`] subscribe to a topic (KIP-932).
    pub(super) fn join_share_group(&self, topic: &str) -> Connection {
        let header = vec![0, 76, 0, 1, 0, 0, 0, 1, 0, 0, 0];
        // The epoch is 0, and the member has no rack.
        let member = [kafka_text("member"), vec![0, 0, 0, 0, 0]].concat();
        let subscription = [vec![2], kafka_text(topic), vec![0]].concat();
        self.call_kafka(&[header, kafka_text(READER), member, subscription].concat())
    }

    /// Lets a member of the RocketMQ group [`READER`] subscribe to a topic, with a heartbeat.
    pub(super) fn join_rocketmq_group(&self, topic: &str) -> Connection {
        let header =
            json!({ "code": 34, "flag": 0, "opaque": 1, "language": "JAVA", "version": 0 });
        let subscription = json!({ "topic": topic, "subString": "*" });
        let group = json!({ "groupName": READER, "subscriptionDataSet": [subscription] });
        let body = json!({ "clientID": "member", "consumerDataSet": [group] });

        let header = header.to_string();
        let header_length = (header.len() as u32).to_be_bytes();
        let frame = [&header_length[..], header.as_bytes(), body.to_string().as_bytes()].concat();
        self.send_frame("rocketmq_remoting", &frame)
    }

    fn call_kafka(&self, request: &[u8]) -> Connection {
        self.send_frame("kafka", request)
    }

    /// Sends a request behind its length on a new connection, and waits for the response.
    fn send_frame(&self, protocol: &str, request: &[u8]) -> Connection {
        let client = self.server.connect(protocol);
        client.send([&(request.len() as u32).to_be_bytes()[..], request].concat());
        client.receive(|response| (!response.is_empty()).then_some(()));
        client
    }

    /// Sets the position of a share group with AlterShareGroupOffsets, which also creates the group.
    fn move_share_group(&self, offset: u64) {
        let header = vec![0, 91, 0, 0, 0, 0, 0, 1, 0, 0, 0];
        // The lists have one topic with partition 0, and each structure ends without tagged fields.
        let partition = [&[2, 0, 0, 0, 0][..], &offset.to_be_bytes(), &[0]].concat();
        let topic = [vec![2], kafka_text(STREAM), partition, vec![0]].concat();
        self.call_kafka(&[header, kafka_text(READER), topic, vec![0]].concat());
    }

    fn move_rocketmq_group(&self, offset: u64) {
        let position = GroupPosition { stream: bytes(STREAM), partition: 0, offset };
        block_on(rocketmq::groups::reset(&self.admin, READER, &[position])).unwrap();
    }

    /// Creates a reader of [`STREAM`] that will read nothing, and returns its key.
    pub(super) fn add_stopped_reader(&mut self, kind: ConsumerKind) -> ConsumerKey {
        let mut key = ConsumerKey::new(kind.as_str(), READER.as_bytes());
        match kind {
            ConsumerKind::Group => self.commit(READER, STREAM, 0),
            ConsumerKind::ShareGroup => self.move_share_group(0),
            ConsumerKind::RocketmqGroup => {
                let spec = RocketMqGroupSpec::default();
                block_on(rocketmq::groups::configure(&self.admin, READER, spec, None)).unwrap();
                self.move_rocketmq_group(0);
            }
            ConsumerKind::Consumer => {
                self.add_consumer(STREAM, READER, json!({}));
                key.partition = Some((bytes(STREAM), 0));
            }
            ConsumerKind::Queue => self.add_queue(READER, STREAM, QueueOptions::default()),
            ConsumerKind::SharedSubscription => {
                drop(self.subscribe(READER, SHARED_FILTER));
                key.name = bytes(SHARED_FILTER);
            }
            ConsumerKind::Session => self.stuck_session = Some(self.subscribe(READER, STREAM)),
        }
        testkit::advance(Duration::from_secs(1));
        key
    }

    /// Lets the reader of [`Self::add_stopped_reader`] pass all `count` records.
    pub(super) fn catch_up(&self, kind: ConsumerKind, count: usize) {
        match kind {
            ConsumerKind::Group => self.commit(READER, STREAM, count as u64),
            ConsumerKind::ShareGroup => self.move_share_group(count as u64),
            ConsumerKind::RocketmqGroup => self.move_rocketmq_group(count as u64),
            ConsumerKind::Consumer => assert_eq!(self.consume(STREAM, READER), count),
            ConsumerKind::Queue => assert_eq!(self.drain(READER), count),
            ConsumerKind::SharedSubscription => {
                assert_eq!(acknowledge_all(&self.subscribe(READER, SHARED_FILTER)), count);
            }
            ConsumerKind::Session => {
                assert_eq!(acknowledge_all(self.stuck_session.as_ref().unwrap()), count);
            }
        }
    }
}
