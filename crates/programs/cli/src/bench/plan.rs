//! Assigns a role and a topic to each connection of a workload.

use std::ops::Range;

use super::options::{MqttVersion, Options, Scenario};
use crate::clients::credentials::Credentials;
use crate::clients::target::{Protocol, Target};
use crate::clients::{BenchClient, Role, SubscriptionScope, amqp, kafka, mqtt, nats};

const NO_PUBLISHERS: Range<u32> = 0..0;

/// One connection to open.
#[derive(Clone, Debug)]
pub(super) struct ConnectionSpec {
    pub(super) role: Role,
    /// The server address and protocol.
    pub(super) target: Target,
    /// The publisher's index into the progress counters; `None` for a subscriber.
    pub(super) publisher: Option<u32>,
    /// The publishers that a subscriber receives from, by their indexes.
    pub(super) sources: Range<u32>,
}

/// All connections of a run, and the number of deliveries expected per message.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) specs: Vec<ConnectionSpec>,
    pub(super) publishers: u32,
    pub(super) copies: u64,
}

/// Builds the plan. All topics start with `prefix`.
pub(super) fn build(options: &Options, publish: Target, consume: Target, prefix: &str) -> Plan {
    let publishers = match options.scenario {
        Scenario::Publish
        | Scenario::FanIn
        | Scenario::Pairs
        | Scenario::FanOut
        | Scenario::Queue => options.publishers,
        Scenario::Subscribe | Scenario::Connections => 0,
    };
    // Kafka has no wildcards, so a single topic replaces the topic tree.
    let has_kafka = [publish.protocol, consume.protocol].contains(&Protocol::Kafka);
    let mut specs = subscriber_specs(options, &consume, prefix, publishers, has_kafka);

    let shares_topic = match options.scenario {
        Scenario::FanOut | Scenario::Queue => true,
        Scenario::FanIn => has_kafka,
        Scenario::Publish | Scenario::Subscribe | Scenario::Pairs | Scenario::Connections => false,
    };
    let acknowledged = options.scenario == Scenario::Publish;
    specs.extend((0..publishers).map(|publisher| {
        let topic = if shares_topic { prefix.to_owned() } else { format!("{prefix}/{publisher}") };
        let role = Role::Publisher { topic, acknowledged };
        ConnectionSpec {
            role,
            target: publish.clone(),
            publisher: Some(number(publisher)),
            sources: NO_PUBLISHERS,
        }
    }));

    let deliveries_per_message =
        if options.scenario == Scenario::FanOut { options.subscribers as u64 } else { 1 };
    Plan { specs, publishers: number(publishers), copies: deliveries_per_message }
}

/// Plans the connections of the subscribers. `sources` is the range of the publishers whose
/// messages a subscriber expects. `has_kafka` means that either side uses Kafka, which has no
/// wildcards.
fn subscriber_specs(
    options: &Options,
    consume: &Target,
    prefix: &str,
    publishers: usize,
    has_kafka: bool,
) -> Vec<ConnectionSpec> {
    let subscriber = |topic: String, scope, sources| ConnectionSpec {
        role: Role::Subscriber { topic, scope },
        target: consume.clone(),
        publisher: None,
        sources,
    };
    let all_publishers = 0..number(publishers);
    let topic = prefix.to_owned();

    match options.scenario {
        Scenario::Publish => Vec::new(),
        Scenario::Subscribe => {
            let spec = subscriber("bench".to_owned(), SubscriptionScope::Subtree, NO_PUBLISHERS);
            vec![spec; options.subscribers]
        }
        Scenario::FanOut => {
            vec![subscriber(topic, SubscriptionScope::Exact, all_publishers); options.subscribers]
        }
        Scenario::Queue => {
            vec![subscriber(topic, SubscriptionScope::Shared, all_publishers); options.subscribers]
        }
        Scenario::FanIn if has_kafka => {
            vec![subscriber(topic, SubscriptionScope::Exact, all_publishers)]
        }
        Scenario::FanIn => vec![subscriber(topic, SubscriptionScope::Subtree, all_publishers)],
        Scenario::Pairs => (0..publishers)
            .map(|pair| {
                let own_publisher = number(pair)..number(pair + 1);
                subscriber(format!("{prefix}/{pair}"), SubscriptionScope::Exact, own_publisher)
            })
            .collect(),
        Scenario::Connections if has_kafka => {
            vec![subscriber(topic, SubscriptionScope::Exact, NO_PUBLISHERS); options.connections]
        }
        Scenario::Connections => (0..options.connections)
            .map(|index| {
                subscriber(format!("{prefix}/{index}"), SubscriptionScope::Exact, NO_PUBLISHERS)
            })
            .collect(),
    }
}
/// Creates the client for one planned connection. `run` and `number` make its client id unique.
pub(super) fn new_client(
    options: &Options,
    credentials: Option<&Credentials>,
    spec: &ConnectionSpec,
    run: u32,
    number: usize,
) -> Box<dyn BenchClient> {
    let role = &spec.role;
    match spec.target.protocol {
        Protocol::Mqtt => {
            let version = match options.mqtt_version {
                MqttVersion::V311 => mqtt_codec::Version::V311,
                MqttVersion::V5 => mqtt_codec::Version::V5,
            };
            let id = format!("bench-{run:08x}-{number}");
            Box::new(mqtt::Client::new(version, options.qos, id, credentials, role))
        }
        Protocol::Nats => Box::new(nats::Client::new(credentials, role)),
        Protocol::Kafka => Box::new(kafka::Client::new(credentials, role, options.batch)),
        Protocol::Amqp => Box::new(amqp::Client::new(credentials, role, options.persistent)),
    }
}

fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
