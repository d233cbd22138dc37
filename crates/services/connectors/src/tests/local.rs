//! The server on which a connector runs, and the parts of its definition.

use std::sync::Arc;
use std::time::Duration;

use admin_api::ConnectorTestResult;
use broker_api::{
    AckLevel, Alter, GetRecords, Publish, ReadRequest, RecordBound, RecordSelector, Reply, Request,
    StreamDeclaration, StreamRef, StreamRequest, StreamStatus,
};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Header, Record};
use model::subject::Subject;
use security::TenantName;
use service::task::{Creator, Input, InputRecord, Start, SubjectTemplate, start_replay};
use service::{LocalClient, calls};
use testkit::{Options, TestServer, block_on, run_until_idle, wait_for};

use crate::{
    Column, ColumnType, Connector, Definition, Kind, Login, Mechanism, Remote, Table, Target,
};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const NOTHING: [&str; 0] = [];

pub(super) fn subject(text: &str) -> Subject {
    Subject::from_tokens(text.split('/')).unwrap()
}

pub(super) fn filter(text: &str) -> Filter {
    Filter::mqtt(&text.to_owned().into()).unwrap()
}

pub(super) fn template(text: &str) -> SubjectTemplate {
    SubjectTemplate::new(&subject(text)).unwrap()
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns a record with the header `k: v`.
pub(super) fn record(payload: &str) -> Record {
    let headers = vec![Header { name: "k".into(), value: Some("v".into()) }];
    Record { value: Some(payload.to_owned().into()), headers, ..Record::default() }
}

#[track_caller]
pub(super) fn header(record: &Record, name: &str) -> String {
    let header = record.headers.iter().find(|header| header.name == name).expect(name);
    text(header.value.as_ref().unwrap())
}

/// Returns the input of a sink, which is `out/#`.
pub(super) fn input() -> Input {
    Input {
        filter: filter("out/#").into(),
        stream: None,
        start: Start::First,
        only_with_sender: false,
    }
}

pub(super) fn definition(scheme: &str, kind: Kind) -> Definition {
    let login =
        Login { user: "u".to_owned(), password: "p".to_owned(), mechanism: Mechanism::Plain };
    Definition {
        name: "c".to_owned(),
        state_name: "c-1".to_owned(),
        tenant: TenantName::DEFAULT,
        kind,
        remote: Remote {
            scheme: scheme.to_owned(),
            addresses: vec!["far:1".to_owned()],
            path: "/path?token=hidden".to_owned(),
            tls: None,
            login: Some(login),
            authorization: None,
            client_id: None,
            timeout: 5 * SECOND,
            allowed_hosts: None,
            input: crate::InputAccount::default(),
        },
        dead_letter: subject("dead/a"),
        batch_size: 100,
        batch_timeout: Duration::ZERO,
    }
}

/// Returns a sink for the table `t`. Each column is `NAME SOURCE`, optionally followed by a type.
pub(super) fn table_sink(target: Target, columns: &[&str]) -> Definition {
    let columns = columns.iter().map(|column| {
        let words = Vec::from_iter(column.split(' '));
        let mut column = Column::new(words[0], words[1]).unwrap();
        column.kind = words
            .get(2)
            .map(|word| ColumnType::NAMES.iter().find(|(name, _)| name == word).unwrap().1);
        column
    });
    let table = Table { target, name: "t".to_owned(), columns: columns.collect() };
    definition("db", Kind::TableSink { input: input(), table })
}

/// Asks the remote system as a test without samples does.
pub(super) async fn probe(definition: &Definition) -> Result<(), service::task::TaskError> {
    crate::trial::probe(definition, &crate::table::Samples::default()).await.map(drop)
}

pub(super) fn sent(connector: &Connector) -> u64 {
    connector.monitor.status().sent
}

#[track_caller]
pub(super) fn assert_mentions(message: &str, part: &str) {
    assert!(message.contains(part), "expected {part:?} in {message:?}");
}

/// Waits until the connector shows a failure.
#[track_caller]
pub(super) fn assert_fails(connector: &Connector, part: &str) {
    assert_mentions(&wait_for(|| connector.monitor.status().error), part);
}

pub(super) fn stop(connector: &Connector) {
    connector.monitor.stop();
    run_until_idle();
}

/// A server with the streams `out`, `in` and `dead`, which capture the subjects below their names.
pub(super) struct Local {
    pub(super) client: LocalClient,
    pub(super) server: TestServer,
}

impl Local {
    /// Starts a server with these payloads on `out/a`.
    pub(super) fn new(payloads: &[&str]) -> Self {
        let mut options = Options::new("local", vec![Box::new(kafka::Kafka)]);
        options.configure = |broker| {
            broker.coordinators.push(Box::<schema_registry::RegistryCoordinator>::default())
        };
        let server = TestServer::start(options);
        let local = Self { client: server.client(""), server };

        for name in ["out", "in", "dead"] {
            local.declare(name);
        }
        local.publish(payloads);
        local
    }

    pub(super) fn memory(&self) -> Arc<model::budget::MemoryAccount> {
        self.server.context().broker(&TenantName::DEFAULT).unwrap().memory_account().clone()
    }

    /// Returns the bytes that are charged for services.
    pub(super) fn charged(&self) -> u64 {
        self.memory().usage_of(model::budget::MemoryClass::Services)
    }

    pub(super) fn crash_and_restart(self) -> Self {
        let server = self.server.crash_and_restart();
        Self { client: server.client(""), server }
    }

    #[track_caller]
    pub(super) fn execute(&self, request: Request) -> Reply {
        block_on(self.client.send(request)).unwrap()
    }

    pub(super) fn declare(&self, name: &'static str) {
        let filters = vec![filter(&format!("{name}/#"))];
        let stream =
            StreamDeclaration { name: name.into(), filters, partitions: 1, ..Default::default() };
        self.execute(Request::Stream(StreamRequest::Declare(Box::new(stream))));
    }

    pub(super) fn stream(&self, name: &'static str) -> StreamStatus {
        block_on(calls::describe_stream(&self.client, name.into())).unwrap()
    }

    pub(super) fn alter(&self, name: &'static str, change: fn(&mut Alter)) {
        let StreamStatus { id, retention, .. } = self.stream(name);
        let mut alter = Alter {
            stream: StreamRef::Id(id),
            retention,
            filters: None,
            options: None,
            dry_run: false,
        };
        change(&mut alter);
        self.execute(Request::Stream(StreamRequest::Alter(Box::new(alter))));
    }

    /// Makes the stream `in` refuse a payload of 1,000 bytes.
    pub(super) fn limit_size(&self) {
        self.alter("in", |alter| alter.retention.max_message_bytes = Some(500));
    }

    pub(super) fn publish(&self, payloads: &[&str]) {
        payloads.iter().for_each(|payload| self.publish_record(record(payload)));
    }

    pub(super) fn publish_record(&self, record: Record) {
        let record = Record { guarantee: DeliveryGuarantee::AtLeastOnce, ..record };
        let publish = Publish::new(Address::shared(subject("out/a")), record);
        self.execute(Request::Publish(Publish { ack_level: AckLevel::Stored, ..publish }));
    }

    pub(super) fn records(
        &self,
        stream: &'static str,
        partition: u32,
    ) -> Vec<broker_api::FoundRecord> {
        let get = GetRecords {
            stream: StreamRef::Name(stream.into()),
            partition,
            selector: RecordSelector::From(filter("#"), RecordBound::Offset(0)),
            batch: Some(1_000),
            max_bytes: u64::MAX,
            direct: false,
        };
        let reply = self.execute(Request::Read(ReadRequest::Records(get)));
        let Reply::Records(found) = reply else { panic!("{reply:?}") };
        found.records
    }

    pub(super) fn payloads(&self, stream: &'static str) -> Vec<String> {
        self.records(stream, 0).iter().map(|found| text(&found.record.payload())).collect()
    }

    pub(super) fn start(&self, definition: Definition) -> Arc<Connector> {
        let connector = Connector::start(&self.server.context(), definition, None);
        run_until_idle();
        connector
    }

    /// Starts a connector that a user with these grants has created.
    pub(super) fn start_as(&self, grants: &[&str], definition: Definition) -> Arc<Connector> {
        let context = self.server.context();
        let caller =
            context.caller(&TenantName::DEFAULT, self.server.put_user("", "ada", grants)).unwrap();
        let creator = Creator::restore(
            &context.broker(&TenantName::DEFAULT).unwrap(),
            caller.encode(),
            definition.destinations(),
        );
        Connector::start(&context, definition, Some(creator.unwrap()))
    }

    /// Tests a new connector with samples.
    pub(super) fn test(
        &self,
        definition: &Definition,
        samples: Vec<InputRecord>,
    ) -> ConnectorTestResult {
        let exists = false;
        block_on(crate::test(
            &self.server.context(),
            definition,
            &self.client,
            &self.client,
            samples,
            exists,
        ))
    }

    /// Tests a new connector with these payloads on `out/a`.
    pub(super) fn test_payloads(
        &self,
        definition: &Definition,
        payloads: &[&str],
    ) -> ConnectorTestResult {
        let sample = |payload: &&str| InputRecord {
            partition: 0,
            epoch: 0,
            offset: 0,
            subject: subject("out/a"),
            record: record(payload),
        };
        self.test(definition, payloads.iter().map(sample).collect())
    }

    pub(super) fn replay(&self, connector: &Connector) {
        start_replay(&connector.monitor, filter("dead/#"), vec![self.stream("dead")]);
        run_until_idle();
    }
}
